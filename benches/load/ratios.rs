//! The summary of the `writes` rows, which relates each to other measurements of the same run.

use sixbells::Mode;
use sixbells_gauge::{Setup, ValueType};

/// The settings of one cluster and its values.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Case {
    pub(crate) setup: Setup,
    pub(crate) value_type: ValueType,
    pub(crate) value_bytes: usize,
}

/// The write throughput of one case at one concurrency level.
pub(crate) struct Throughput {
    pub(crate) case: Case,
    pub(crate) clients: usize,
    pub(crate) writes_per_second: f64,
    /// The commands per second of one caller of `write_many`.
    pub(crate) write_many_per_second: Option<f64>,
    /// The bytes per second of each plain writer.
    pub(crate) plain_bytes_per_second: Option<f64>,
}

/// Formats one line for each of `all`. A hyphen stands for a ratio whose other side was not
/// measured.
pub(crate) fn table(all: &[Throughput]) -> String {
    let mut table = format!(
        "{:<26}{:>7}{:>8}{:>8}{:>9}{:>10}{:>8}{:>8}{:>11}{:>7}{:>12}\n",
        "cluster",
        "type",
        "clients",
        "value B",
        "writes/s",
        "/smallest",
        "/strong",
        "MB/s",
        "plain MB/s",
        "/plain",
        "many/writes"
    );
    let smallest = all.iter().map(|row| row.case.value_bytes).min().unwrap_or(0);
    let cell = |value: Option<f64>| value.map_or("-".into(), |value| format!("{value:.2}"));
    for row in all {
        let Throughput { case, clients, writes_per_second, .. } = *row;
        let relative_to = |other: Case| {
            let other = all.iter().find(|row| row.case == other && row.clients == clients)?;
            Some(writes_per_second / other.writes_per_second)
        };
        let bytes_per_second = writes_per_second * case.value_bytes as f64;
        table += &format!(
            "{:<26}{:>7}{clients:>8}{:>8}{writes_per_second:>9.0}{:>10}{:>8}{:>8}{:>11}{:>7}{:>12}\n",
            case.setup.to_string(),
            case.value_type,
            case.value_bytes,
            cell(relative_to(Case { value_bytes: smallest, ..case })),
            cell(relative_to(Case { setup: Setup { mode: Mode::Strong, ..case.setup }, ..case })),
            cell(Some(bytes_per_second / 1e6)),
            cell(row.plain_bytes_per_second.map(|plain| plain / 1e6)),
            cell(row.plain_bytes_per_second.map(|plain| bytes_per_second / plain)),
            cell(row.write_many_per_second.map(|many| many / writes_per_second)),
        );
    }
    table
}
