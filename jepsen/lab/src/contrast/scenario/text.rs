//! The terminal report, and the sentences that it shares with the page.

use std::time::Duration;

use sixbells::{Config, Error};
use sixbells_checker::{
    Verdict,
    terminal::{ColorChoice, Tone},
};

use super::{
    ALICE, BOB, FAULT, NODES, OPENING_BALANCE, REQUEST_INTERVAL,
    analysis::{Analysis, Comparison, PartitionSide, Phase, Tally},
    experiments::{LINK_DELAY, TENTATIVE_MAX},
    recording::{Reply, Withdrawal, Write, error_kind},
};
use crate::contrast::{
    describe::capitalize,
    grid::Grid,
    measure::{format_duration, percentile},
};

/// When to choose each mode.
pub(crate) const ADVICE: [&str; 2] = [
    "Choose strong mode if no response may be revoked, or writes must become final with a node down.",
    "Choose eventual mode if a distant or cut-off site must accept writes, and you can undo revoked ones.",
];

/// The report: the result first, then the measurements behind it. With the verdict and the advice,
/// it must fit one screen, so the details are only on the page.
pub(crate) fn report(comparison: &Comparison, color: ColorChoice) -> String {
    let mut out = introduction(comparison).join("\n") + "\n";
    for analysis in comparison.modes() {
        out += &format!("\n{}\n", color.paint(Tone::Strong, &headline(analysis)));
        for line in summary_lines(analysis) {
            out += &format!("  {line}\n");
        }
    }

    let partition = partition_table(comparison).text();
    let outage = outage_table(comparison).text();
    let latency = latency_table(comparison).text();
    out + &format!("\n{partition}\n{outage}{}\n\n{latency}", limit_note())
}

pub(super) fn introduction(comparison: &Comparison) -> [String; 2] {
    [
        format!(
            "{} {} hold an account with a balance of {OPENING_BALANCE}. Node {} and its clients \
             are cut off for {} s.",
            NODES.len(),
            comparison.testbed,
            comparison.strong.recording.partition.isolated,
            (FAULT.end - FAULT.start).as_secs()
        ),
        format!(
            "{} (minority side) tries to withdraw {}. Then {} (majority side) tries to withdraw {}.",
            BOB.name, BOB.amount, ALICE.name, ALICE.amount
        ),
    ]
}

/// States that the outage lowers a limit, and how long the default would last.
pub(super) fn limit_note() -> String {
    let default = Config::default().tentative_operations_max;
    let writes_per_second = (NODES.len() - 1) as f64 / REQUEST_INTERVAL.as_secs_f64();
    let hours = default as f64 / writes_per_second / 3600.0;
    format!(
        "This run lowers tentative_operations_max to {TENTATIVE_MAX}. At this load, the default \
         of {default} would last {hours:.1} hours."
    )
}

/// Whether the minority acknowledged most of its writes during the partition.
fn is_available(analysis: &Analysis) -> bool {
    let [acknowledged, _] = analysis.steady_writes(PartitionSide::Minority);
    acknowledged.is_most()
}

pub(super) fn headline(analysis: &Analysis) -> String {
    let result = match (&analysis.linearizable, is_available(analysis)) {
        (Verdict::Valid { .. }, false) => {
            "stayed consistent and gave up availability on the minority side"
        }
        (Verdict::Valid { .. }, true) => "stayed consistent and available",
        (Verdict::Invalid { .. }, true) => "stayed available on both sides and gave up consistency",
        (Verdict::Invalid { .. }, false) => "was neither consistent nor available",
        (Verdict::Unknown { .. }, _) => "could not be checked",
    };
    capitalize(&format!("{} mode {result}", analysis.recording.mode))
}

pub(super) fn linearizability(analysis: &Analysis) -> &'static str {
    match analysis.linearizable {
        Verdict::Valid { .. } => "linearizable",
        Verdict::Invalid { .. } => "not linearizable",
        Verdict::Unknown { .. } => "undecided",
    }
}

pub(super) fn stale_reads(analysis: &Analysis) -> usize {
    analysis.recording.reads.iter().filter(|read| analysis.is_stale(read)).count()
}

/// The response that a customer received, and what became of it.
pub(super) fn fate(write: &Write) -> String {
    match (&write.request.result, write.settled) {
        (Err(error), _) if error.is_definite() => format!("failed ({})", error_kind(error)),
        (Err(_), _) => "ended with an unknown outcome".to_owned(),
        (Ok(Reply::Declined), _) => "was declined".to_owned(),
        (Ok(_), None) => "stayed tentative".to_owned(),
        (Ok(_), Some(settled)) if settled.is_revoked => "was tentative, then revoked".to_owned(),
        (Ok(_), Some(settled)) if settled.at > write.request.end => {
            "was tentative, then final".to_owned()
        }
        (Ok(_), Some(_)) => "was final".to_owned(),
    }
}

fn summary_lines(analysis: &Analysis) -> [String; 3] {
    let withdrawals =
        analysis.recording.withdrawals.iter().map(|Withdrawal { customer, write }| {
            format!("{}'s withdrawal {}.", customer.name, fate(write))
        });
    let ending = match &analysis.recording.converged {
        Some(account) => format!("All nodes ended with a balance of {}.", account.balance),
        None => "The nodes did not converge.".to_owned(),
    };
    [
        withdrawals.collect::<Vec<_>>().join(" "),
        format!("Acknowledged withdrawals total {}. {ending}", analysis.withdrawn()),
        format!(
            "The history is {}, with {} stale reads.",
            linearizability(analysis),
            stale_reads(analysis)
        ),
    ]
}

/// What each side served during the partition.
pub(super) fn partition_table(comparison: &Comparison) -> Grid {
    let mut grid = Grid::new("During the partition", &["strong", "eventual"]);
    for (group, side) in PartitionSide::ALL {
        let writes = comparison.modes().map(|analysis| write_cell(analysis.steady_writes(group)));
        grid.push(format!("{side}: write"), writes);

        let reads = comparison.modes().map(|analysis| {
            let partition = &analysis.recording.partition.during;
            format!("{} served", Tally::served(analysis.reads(group), partition))
        });
        grid.push(format!("{side}: read"), reads);
    }

    let local_reads = comparison.modes().map(|Analysis { recording, .. }| {
        format!("{} served", Tally::served(&recording.local_reads, &recording.partition.during))
    });
    grid.push("minority: read_local".to_owned(), local_reads);
    grid
}

/// What the other nodes did with their writes while one node was down.
pub(super) fn outage_table(comparison: &Comparison) -> Grid {
    let outages = comparison.modes().map(|analysis| &analysis.experiments.outage.writes);
    let writes = outages.map(|writes| write_cell(Tally::acknowledged_and_final(writes, &FAULT)));
    let rejections = outages.map(|writes| {
        let mut requests = writes.iter().map(|write| &write.request);
        match requests.find(|request| matches!(request.result, Err(Error::Overloaded(_)))) {
            Some(first) => {
                let delay = first.start.saturating_sub(FAULT.start).as_secs_f64();
                format!("after {delay:.0} s (limit lowered to {TENTATIVE_MAX})")
            }
            None => "never".to_owned(),
        }
    });
    let rows = [("other nodes: write", writes), ("writes rejected", rejections)];
    Grid::by_mode("With one node down", rows.map(|(label, cells)| (label.to_owned(), cells)))
}

fn write_cell([acknowledged, finalized]: [Tally; 2]) -> String {
    format!("{acknowledged} acknowledged, {} final", finalized.succeeded)
}

/// The median write latency on the wide-area network.
pub(super) fn latency_table(comparison: &Comparison) -> Grid {
    let row = |label: &str, end: fn(&Write) -> Option<Duration>| {
        (label.to_owned(), comparison.modes().map(|analysis| latency_cell(analysis, end)))
    };
    let rows = [
        row("p50 to the response", |write| {
            write.request.result.is_ok().then_some(write.request.end)
        }),
        row("p50 to finality", Write::final_at),
    ];
    Grid::by_mode(&format!("Writes, {} ms links", LINK_DELAY.as_millis()), rows)
}

/// The median time until `end`. A follower needs one more round trip, so it has its own figure.
fn latency_cell(analysis: &Analysis, end: fn(&Write) -> Option<Duration>) -> String {
    let leader = analysis.experiments.wide_area_leader;
    let mut at_leader = Vec::new();
    let mut elsewhere = Vec::new();
    for write in &analysis.experiments.wide_area.writes {
        let Some(end) = end(write) else { continue };
        let latencies =
            if Some(write.request.node) == leader { &mut at_leader } else { &mut elsewhere };
        latencies.push(end - write.request.start);
    }

    let [at_leader, elsewhere] = [at_leader, elsewhere].map(|mut latencies| {
        latencies.sort_unstable();
        if latencies.is_empty() {
            "-".to_owned()
        } else {
            format_duration(percentile(&latencies, 50))
        }
    });
    match leader {
        Some(_) => format!("{at_leader} (leader), {elsewhere} (follower)"),
        None => elsewhere,
    }
}

/// One row per side and phase: its label, then availability and latency in each mode.
pub(super) fn service_table(comparison: &Comparison, title: &str) -> Grid {
    let columns = ["strong: served", "p50 / p99", "eventual: served", "p50 / p99"];
    let mut grid = Grid::new(title, &columns);
    for (group, side) in PartitionSide::ALL {
        for (phase, when) in Phase::ALL {
            let cells = comparison.modes().into_iter().flat_map(|analysis| {
                let stats = analysis.client_stats(group, phase);
                [stats.format_availability(), stats.format_latency()]
            });
            grid.push(format!("{side}, {when}"), cells);
        }
    }
    grid
}

/// One row per side: its label, then the failures by kind in each mode.
pub(super) fn failure_table(comparison: &Comparison, title: &str) -> Grid {
    let rows = PartitionSide::ALL.map(|(group, side)| {
        let cells = comparison.modes().map(|analysis| {
            let failures = analysis.failures(group);
            let kinds: Vec<_> =
                failures.iter().map(|(kind, count)| format!("{kind}: {count}")).collect();
            if kinds.is_empty() { "none".to_owned() } else { kinds.join(", ") }
        });
        (side.to_owned(), cells)
    });
    Grid::by_mode(title, rows)
}
