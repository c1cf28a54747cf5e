//! Formats the results of a [`Contrast`] as a table with one column per mode.

use sixbells::Mode;
use sixbells_checker::{Verdict, faults::FaultInterval};
use sixbells_jepsen::internal::OpOutcome;

use super::{
    Contrast, Side,
    grid::Grid,
    measure::{format_duration, percentile},
};
use crate::workload::Workload;

/// A label, and its value in strong and in eventual mode.
pub(crate) type Row = (String, [String; 2]);

/// The rows that apply to the workload.
pub(crate) fn rows(contrast: &Contrast) -> Vec<Row> {
    let sides = [&contrast.strong, &contrast.eventual];
    let row = |label: &str, value: &dyn Fn(&Side) -> String| (label.to_owned(), sides.map(value));
    let expected = if contrast.setting.workload.commutes() {
        "linearizable (reads only at the end)"
    } else {
        "not linearizable"
    };
    // A session client waits for its node to catch up, so its latency is reported separately.
    let plan = contrast.setting.plan(Mode::Eventual);
    let during_faults = |side: &Side, sessions: bool| {
        side.stats_where(|attempt| attempt.is_from_session_client(&plan) == sessions)
            .0
            .format_latency()
    };

    let mut rows = vec![
        ("expected".to_owned(), ["linearizable".to_owned(), expected.to_owned()]),
        row("linearizable", &|side| linearizable(&side.linearizable)),
        row("other guarantees", &guarantees),
        row("operations in the load phase", &|side| {
            let (during, outside) = side.bills();
            (during.attempts + outside.attempts).to_string()
        }),
        row("failed / outcome unknown", &|side| {
            let count = |end| {
                side.attempts.iter().filter(|a| a.invoked < side.healed && a.end == end).count()
            };
            format!("{} / {}", count(OpOutcome::Fail), count(OpOutcome::Info))
        }),
        row("succeeded without faults", &|side| side.bills().1.format_availability()),
        row("succeeded during faults", &|side| side.bills().0.format_availability()),
        row("p50 / p99 without faults", &|side| side.bills().1.format_latency()),
        row("p50 / p99 during faults, plain clients", &|side| during_faults(side, false)),
        row("p50 / p99 during faults, session clients", &|side| during_faults(side, true)),
        row("responses revoked in the whole run", &|side| {
            format!("{} of {}", side.revoked.len(), side.acknowledged())
        }),
        row("money overspent", &|side| side.overspent().to_string()),
        row("stale reads", &|side| {
            let stale = side.staleness.stale();
            let all = side.staleness.ages.len();
            let worst = side.staleness.worst().map_or(0, |age| age.missed);
            if all == 0 {
                "-".to_owned()
            } else {
                format!("{stale} of {all}, up to {worst} writes behind")
            }
        }),
        row("reorderings observed", &|side| side.reordered.len().to_string()),
        row("replication lag p50 / p99", &|side| {
            if side.visible.is_empty() {
                return "-".to_owned();
            }
            let p50 = format_duration(percentile(&side.visible, 50));
            let p99 = format_duration(percentile(&side.visible, 99));
            format!("{p50} / {p99}")
        }),
        row("time to converge after healing", &|side| {
            side.converged.map_or("-".to_owned(), format_duration)
        }),
        row("times a node applied each command", &|side| {
            side.applies.map_or("-".to_owned(), |applies| format!("{applies:.1}"))
        }),
    ];
    for (index, clients) in ["without a token", "with a token"].into_iter().enumerate() {
        let value = |side: &Side| {
            let result = &side.sessions[index];
            format!("{} of {} reads", result.lapses.len(), result.judged)
        };
        rows.push(row(&format!("session anomalies {clients}"), &value));
    }

    let workload = contrast.setting.workload;
    rows.retain(|(label, values)| match label.as_str() {
        "money overspent" => workload == Workload::Bank,
        "reorderings observed" => workload == Workload::Append,
        // Omit measurements for which this workload has no data.
        _ => values.iter().any(|values| values != "-" && values != "0 of 0 reads"),
    });
    rows
}

/// Availability and latency during each fault that was injected in both modes, excluding session
/// clients.
pub(crate) fn faults(contrast: &Contrast) -> Vec<Row> {
    let Contrast { strong, eventual, .. } = contrast;
    let plan = contrast.setting.plan(Mode::Eventual);
    let during = |side: &Side, fault: &FaultInterval| {
        let period = fault.from..fault.to.unwrap_or(side.healed);
        let (stats, _) =
            side.stats_where(|a| period.contains(&a.invoked) && !a.is_from_session_client(&plan));
        if stats.succeeded == 0 {
            return stats.format_availability();
        }
        format!("{}, p99 {}", stats.format_availability(), format_duration(stats.p99))
    };

    let mut unmatched: Vec<&FaultInterval> = eventual.bands.iter().collect();
    let mut rows = Vec::new();
    for fault in &strong.bands {
        let Some(index) =
            unmatched.iter().position(|other| fault_label(other) == fault_label(fault))
        else {
            continue;
        };
        let other = unmatched.remove(index);
        let seconds = |time: u64| time as f64 / 1e9;
        let from = seconds(fault.from);
        let to = seconds(fault.to.unwrap_or(strong.healed));
        let period = format!("{from:.1} to {to:.1} s, {}", fault_label(fault));
        rows.push((period, [during(strong, fault), during(eventual, other)]));
    }
    rows
}

fn linearizable(verdict: &Verdict) -> String {
    match verdict {
        Verdict::Valid { .. } => "yes".to_owned(),
        Verdict::Invalid { .. } => "no".to_owned(),
        Verdict::Unknown { .. } => "unknown".to_owned(),
    }
}

pub(super) fn fault_label(fault: &FaultInterval) -> String {
    if fault.detail.is_empty() {
        fault.name.clone()
    } else {
        format!("{}: {}", fault.name, fault.detail)
    }
}

fn guarantees(side: &Side) -> String {
    match (&side.promises, side.mode) {
        (Err(_), _) => "VIOLATED",
        (Ok(()), Mode::Strong) => "held: replicas agree",
        (Ok(()), Mode::Eventual) => "held: converged, exactly once",
    }
    .to_owned()
}

/// The table as plain text.
pub(crate) fn text(contrast: &Contrast) -> String {
    Grid::by_mode("", rows(contrast)).text()
}
