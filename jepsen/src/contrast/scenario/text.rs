//! The terminal report, and the sentences that it shares with the page.

use super::{
    CUSTOMERS, HEAL_AT, NODES, OPENING_BALANCE, PARTITION_AT, STALENESS_BOUND, WITHDRAWAL,
    analysis::{Analysis, Comparison, PartitionSide, Phase},
    guarantees::Guarantee,
    recording::{Reply, Withdrawal, error_kind},
};
use crate::{
    checker::Verdict,
    contrast::{describe::capitalize, grid::Grid},
    terminal::{ColorChoice, Tone},
};

/// Explains the rows of the availability table.
pub(super) const STRADDLING_NOTE: &str =
    "A straddling request was in flight when the network was cut or healed.";

/// The report: the result first, then the measurements behind it.
pub(crate) fn report(comparison: &Comparison, color: ColorChoice) -> String {
    let mut out = introduction(comparison).join("\n") + "\n";
    for analysis in comparison.modes() {
        out += &format!("\n{}\n", color.paint(Tone::Strong, &headline(analysis)));
        for line in summary_lines(analysis) {
            out += &format!("  {line}\n");
        }
    }

    let service = service_table(comparison, "Reads + 2 withdrawals").text();
    let failures = failure_table(comparison, "Failures").text();
    let matrix = matrix_table(comparison).text();
    out += &format!("\n{service}{STRADDLING_NOTE}\n\n{failures}\n{matrix}");
    let bound = STALENESS_BOUND.as_secs();
    out + &format!("The staleness bound is {bound} s. The page links to each counterexample.\n")
}

pub(super) fn introduction(comparison: &Comparison) -> [String; 2] {
    let [majority, minority] = CUSTOMERS;
    [
        format!(
            "{} {} hold an account with a balance of {OPENING_BALANCE}. Node {} and its clients \
             are cut off for {} s.",
            NODES.len(),
            comparison.testbed,
            comparison.strong.recording.partition.isolated,
            (HEAL_AT - PARTITION_AT).as_secs()
        ),
        format!(
            "{majority} (majority side) and {minority} (minority side) each try to withdraw \
             {WITHDRAWAL}."
        ),
    ]
}

/// Whether the minority served most of its requests during the partition.
pub(super) fn is_available(analysis: &Analysis) -> bool {
    let stats = analysis.client_stats(PartitionSide::Minority, Phase::During);
    stats.succeeded * 2 > stats.attempts
}

pub(super) fn headline(analysis: &Analysis) -> String {
    let result = match (&analysis.linearizable, is_available(analysis)) {
        (Verdict::Valid { .. }, false) => "stayed consistent and gave up availability",
        (Verdict::Valid { .. }, true) => "stayed consistent and available",
        (Verdict::Invalid { .. }, true) => "stayed available and gave up consistency",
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

/// The response that a customer received.
pub(super) fn response(withdrawal: &Withdrawal) -> String {
    match &withdrawal.request.result {
        Ok(Reply::Declined) => "declined".to_owned(),
        Ok(_) => "acknowledged".to_owned(),
        Err(error) if error.is_definite() => format!("failed ({})", error_kind(error)),
        Err(_) => "ended with an unknown outcome".to_owned(),
    }
}

pub(super) fn withdrawals(analysis: &Analysis) -> String {
    let describe = |withdrawal: &Withdrawal| {
        let verb = if withdrawal.request.result.is_ok() { "was " } else { "" };
        let revoked = if withdrawal.revoked.is_some() { ", then revoked" } else { "" };
        format!("{}'s withdrawal {verb}{}{revoked}.", withdrawal.customer, response(withdrawal))
    };
    analysis.recording.withdrawals.iter().map(describe).collect::<Vec<_>>().join(" ")
}

fn summary_lines(analysis: &Analysis) -> [String; 4] {
    let served = |group| analysis.client_stats(group, Phase::During).available();
    let ending = match &analysis.recording.converged {
        Some(account) => format!("All nodes ended with a balance of {}.", account.balance),
        None => "The nodes did not converge.".to_owned(),
    };
    [
        format!(
            "During the partition, the minority served {}% of its requests and the majority {}%.",
            served(PartitionSide::Minority),
            served(PartitionSide::Majority)
        ),
        withdrawals(analysis),
        format!("Acknowledged withdrawals total {}. {ending}", analysis.withdrawn()),
        format!(
            "The history is {}, with {} stale reads.",
            linearizability(analysis),
            stale_reads(analysis)
        ),
    ]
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

fn matrix_table(comparison: &Comparison) -> Grid {
    let mut grid = Grid::new("Read method", &Guarantee::ALL.map(Guarantee::name));
    for analysis in comparison.modes() {
        for row in &analysis.matrix {
            let cells = row.cells.iter().map(|(guarantee, cell)| {
                cell.label(guarantee.is_required_of(row.method)).to_owned()
            });
            grid.push(format!("{} {}", analysis.recording.mode, row.method.name()), cells);
        }
    }
    grid
}
