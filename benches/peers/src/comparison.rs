//! Collects each system's results, and formats the comparison as Markdown or as a chart.
//!
//! Each figure is the median across rounds. A ratio divides a median of sixbells by another system's
//! median from the same run. Missing results appear as hyphens, and a column without any results is
//! omitted. `docs/images/chart.py` reads the first table, once it is in `docs/performance.md`.

use std::time::Duration;

use sixbells_gauge::{Line, OpKind, Row, median, svg};

use crate::{FEW, MANY, STEADY_IN_FLIGHT};

/// The label of the fixed-rate row, in which every system receives the same load.
pub(crate) const STEADY: &str = "steady";

const HEADER_LINES: usize = 2;

/// Caveats to print below the tables.
const HIQLITE_NOTE: &str = "\nhiqlite: the first write may be stored on only one node. Failover \
    is probed with new clients every 250 ms; a long-lived client takes longer to recover.\n";

/// The results of all rounds for one system and one kind of client.
#[derive(Default)]
pub(crate) struct Column {
    /// Times from spawning the processes to the first acknowledged write.
    pub(crate) starts: Vec<Duration>,
    pub(crate) rows: Vec<Row>,
    /// The physical limits of the rows that have one.
    pub(crate) limits: Vec<Row>,
    /// Times from killing the leader to the next acknowledged write.
    pub(crate) failovers: Vec<Duration>,
    pub(crate) resident_mib: Option<f64>,
}

impl Column {
    fn median(&self, label: &str, clients: usize, metric: impl Fn(&Row) -> f64) -> Option<f64> {
        let matching = self.rows.iter().filter(|row| row.what == label && row.clients == clients);
        median(matching.map(metric).filter(|value| value.is_finite()))
    }

    fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.starts.is_empty() && self.failovers.is_empty()
    }

    fn line(&self, name: &str, verb: OpKind) -> Line {
        let mut clients: Vec<usize> = self.rows.iter().map(|row| row.clients).collect();
        clients.sort_unstable();
        clients.dedup();
        let what = verb.to_string();
        let throughput = |n: usize| Some((n as f64, self.median(&what, n, |r| r.ops_per_second)?));
        Line {
            name: format!("{name}, {verb}"),
            points: clients.into_iter().filter_map(throughput).collect(),
        }
    }
}

/// The results of one system.
#[derive(Default)]
pub(crate) struct Results {
    /// Callers inside the nodes' processes, spread over all nodes.
    pub(crate) embedded: Column,
    /// Remote clients that are spread over all nodes.
    pub(crate) spread: Column,
    /// Remote clients of the leader. Also holds the figures that do not depend on the placement.
    pub(crate) leader: Column,
}

/// The results of all systems.
#[derive(Default)]
pub(crate) struct Comparison {
    pub(crate) sixbells: Results,
    pub(crate) etcd: Results,
    /// Empty unless the `hiqlite` feature is enabled.
    pub(crate) hiqlite: Results,
    pub(crate) etcd_version: String,
    pub(crate) hiqlite_version: &'static str,
    /// The rounds in which hiqlite failed, and which therefore lack some of its results.
    pub(crate) hiqlite_aborted_rounds: Vec<usize>,
}

/// Extracts one figure from a column, or `None` if it was not measured.
type Extractor = Box<dyn Fn(&Column) -> Option<f64>>;

/// Returns the label, the unit and the extractor of each table row.
fn metrics(clients: &[usize]) -> Vec<(String, &'static str, Extractor)> {
    let mut metrics = Vec::new();
    let mut add = |label: &str, unit, extract| metrics.push((label.to_owned(), unit, extract));
    let median = |label: &str, clients, metric: fn(&Row) -> f64| -> Extractor {
        let label = label.to_owned();
        Box::new(move |column| column.median(&label, clients, metric))
    };
    let writes = OpKind::Write.to_string();
    for clients in clients {
        let plural = if *clients == 1 { "" } else { "s" };
        let label = format!("Writes/s, {clients} client{plural}");
        add(&label, "", median(&writes, *clients, |row| row.ops_per_second));
    }
    let reads = median(&OpKind::Read.to_string(), MANY, |row| row.ops_per_second);
    add("Linearizable reads/s, 256 clients", "", reads);
    add("Median write latency, 1 client", " ms", median(&writes, FEW, |row| row.p50_ms));
    add("p99 write latency, 256 clients", " ms", median(&writes, MANY, |row| row.p99_ms));
    let steady = median(STEADY, STEADY_IN_FLIGHT, |row| row.p50_ms);
    add("Median write latency at a fixed 1,000 writes/s", " ms", steady);
    let steady = median(STEADY, STEADY_IN_FLIGHT, |row| row.p99_ms);
    add("p99 write latency at a fixed 1,000 writes/s", " ms", steady);
    let cpu = median(&writes, MANY, |row| row.cpu_us_per_op);
    add("CPU time per write, summed over all nodes, 256 clients", " µs", cpu);
    add("Failover time", " ms", Box::new(|column| median_ms(&column.failovers)));
    add(
        "Time from startup to the first write",
        " ms",
        Box::new(|column| median_ms(&column.starts)),
    );
    add("Memory per node after a bulk load", " MiB", Box::new(|column| column.resident_mib));
    metrics
}

fn median_ms(times: &[Duration]) -> Option<f64> {
    median(times.iter().map(|time| time.as_secs_f64() * 1e3))
}

impl Comparison {
    /// Returns the columns that have results, with their headings.
    fn columns(&self) -> Vec<(String, &Column)> {
        let Self { sixbells, hiqlite, etcd, hiqlite_version, etcd_version, .. } = self;
        let mut columns = vec![
            ("sixbells, embedded".into(), &sixbells.embedded),
            ("sixbells, spread".into(), &sixbells.spread),
            (format!("hiqlite {hiqlite_version}, embedded"), &hiqlite.embedded),
            (format!("etcd {etcd_version}, spread"), &etcd.spread),
            ("sixbells, at leader".into(), &sixbells.leader),
            (format!("hiqlite {hiqlite_version}, at leader"), &hiqlite.leader),
            (format!("etcd {etcd_version}, at leader"), &etcd.leader),
        ];
        columns.retain(|(_, column)| !column.is_empty());
        columns
    }

    /// Returns the heading, the numerator and the denominator of each ratio. Both sides have the
    /// same placement.
    fn pairs(&self) -> Vec<(&'static str, &Column, &Column)> {
        let Self { sixbells, hiqlite, etcd, .. } = self;
        let mut pairs = vec![
            ("sixbells / hiqlite, embedded", &sixbells.embedded, &hiqlite.embedded),
            ("sixbells / hiqlite, at leader", &sixbells.leader, &hiqlite.leader),
            ("sixbells, embedded / etcd, spread", &sixbells.embedded, &etcd.spread),
            ("sixbells / etcd, spread", &sixbells.spread, &etcd.spread),
            ("sixbells / etcd, at leader", &sixbells.leader, &etcd.leader),
        ];
        pairs.retain(|(_, ours, theirs)| !ours.is_empty() && !theirs.is_empty());
        pairs
    }

    /// Returns the physical limits for each placement. They are the same for all systems.
    fn limits(&self) -> [Column; 2] {
        let Self { sixbells, hiqlite, etcd, .. } = self;
        let merge = |columns: &[&Column]| Column {
            rows: columns.iter().flat_map(|column| column.limits.clone()).collect(),
            ..Column::default()
        };
        [
            merge(&[&sixbells.embedded, &sixbells.spread, &hiqlite.embedded, &etcd.spread]),
            merge(&[&sixbells.leader, &hiqlite.leader, &etcd.leader]),
        ]
    }

    /// Formats tables of medians, ratios and physical limits, for `docs/performance.md`.
    pub(crate) fn markdown(&self, clients: &[usize]) -> String {
        let columns = self.columns();
        let pairs = self.pairs();
        let limit_columns = self.limits();

        let mut medians = header("Measurement", columns.iter().map(|(name, _)| name.as_str()));
        let mut ratios = header("Ratio", pairs.iter().map(|(name, ..)| *name));
        let mut limits = header("Physical limit", ["spread", "at leader"].into_iter());
        for (label, unit, extract) in metrics(clients) {
            let figure = |column| Some(format!("{}{unit}", rounded(extract(column)?)));
            medians += &table_row(&label, columns.iter().map(|(_, column)| figure(column)));
            limits += &table_row(&label, limit_columns.iter().map(figure));
            let ratio = |ours, theirs| Some(rounded(extract(ours)? / extract(theirs)?));
            ratios += &table_row(&label, pairs.iter().map(|(_, ours, theirs)| ratio(ours, theirs)));
        }

        let mut tables = vec![medians, ratios, limits];
        tables.retain(|table| table.lines().count() > HEADER_LINES);
        let mut text = tables.join("\n");
        if !self.hiqlite.leader.is_empty() {
            text += HIQLITE_NOTE;
        }
        for round in &self.hiqlite_aborted_rounds {
            text += &format!("\nhiqlite failed in round {round}, so it has fewer samples.\n");
        }
        text
    }

    pub(crate) fn plot(&self) -> anyhow::Result<String> {
        let mut lines = Vec::new();
        for verb in [OpKind::Write, OpKind::Read] {
            lines.extend(self.columns().iter().map(|(name, column)| column.line(name, verb)));
        }
        Ok(svg("Three nodes, 128-byte values", "clients", "requests/s", &lines)?)
    }
}

fn header<'a>(label: &str, headings: impl ExactSizeIterator<Item = &'a str>) -> String {
    let rule = "---|".repeat(headings.len() + 1);
    format!("{}|{rule}\n", table_row(label, headings.map(|heading| Some(heading.to_owned()))))
}

/// Formats a row, or nothing if all of its cells are empty.
fn table_row(label: &str, cells: impl Iterator<Item = Option<String>>) -> String {
    let cells: Vec<String> = cells.map(|cell| cell.unwrap_or_else(|| "-".into())).collect();
    if cells.iter().all(|cell| cell == "-") {
        return String::new();
    }
    format!("| {label} | {} |\n", cells.join(" | "))
}

/// Formats a number with thousands separators, and no decimals from 100 upwards.
fn rounded(value: f64) -> String {
    let mut text = match value {
        100.0.. => format!("{value:.0}"),
        10.0.. => return format!("{value:.1}"),
        0.1.. => return format!("{value:.2}"),
        _ => return format!("{value:.3}"),
    };
    for position in (1..text.len().saturating_sub(2)).rev().step_by(3) {
        text.insert(position, ',');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn column(writes_per_second: &[f64]) -> Column {
        let row = |ops_per_second: &f64| Row {
            what: OpKind::Write.to_string(),
            clients: MANY,
            value_bytes: 128,
            ops_per_second: *ops_per_second,
            p50_ms: 1.0,
            p99_ms: 1.0,
            p99_median_ms: 1.0,
            p999_ms: 1.0,
            max_ms: 1.0,
            cpu_us_per_op: 1.0,
            syncs_per_second: 1.0,
            syncs_per_op: 1.0,
            written_per_byte: 1.0,
            resident_mib: 1.0,
            errors: 0,
            stolen_percent: 0.0,
        };
        Column { rows: writes_per_second.iter().map(row).collect(), ..Column::default() }
    }

    #[test]
    fn tables_show_medians_and_ratios_of_equal_placements() {
        let mut comparison = Comparison {
            sixbells: Results {
                embedded: column(&[9e4, 11e4]),
                leader: column(&[5e4]),
                ..Results::default()
            },
            hiqlite: Results { embedded: column(&[2e3]), ..Results::default() },
            etcd: Results { spread: column(&[5e3]), leader: column(&[1e4]), ..Results::default() },
            etcd_version: "3.4".into(),
            hiqlite_version: "0.15",
            hiqlite_aborted_rounds: vec![2],
        };
        comparison.sixbells.leader.failovers.push(Duration::from_millis(400));
        let text = comparison.markdown(&[FEW, MANY]);
        for expected in [
            "| hiqlite 0.15, embedded | etcd 3.4, spread | sixbells, at leader | etcd 3.4, at leader |",
            "| Writes/s, 256 clients | 100,000 | 2,000 | 5,000 | 50,000 | 10,000 |\n",
            "| Failover time | - | - | - | 400 ms | - |\n",
            "| Writes/s, 256 clients | 50.0 | 20.0 | 5.00 |\n",
            "hiqlite failed in round 2",
        ] {
            assert!(text.contains(expected), "{expected:?} is missing from:\n{text}");
        }
    }

    #[test]
    fn a_single_system_has_limits_but_no_ratios() {
        let leader = Column { limits: column(&[4e4]).rows, ..column(&[1e4]) };
        let etcd = Results { leader, ..Results::default() };
        let text = Comparison { etcd, ..Comparison::default() }.markdown(&[MANY]);
        assert!(text.contains("| Writes/s, 256 clients | 10,000 |\n"), "{text}");
        assert!(text.contains("| Writes/s, 256 clients | - | 40,000 |\n"), "{text}");
        assert!(!text.contains("Ratio") && !text.contains("Failover"), "{text}");
    }

    #[test]
    fn numbers_are_rounded_and_grouped() {
        let numbers = [0.0123, 0.534, 12.34, 999.4, 999.6, 1_234_567.0].map(rounded);
        assert_eq!(numbers, ["0.012", "0.53", "12.3", "999", "1,000", "1,234,567"]);
    }
}
