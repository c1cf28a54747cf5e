//! Draws both modes on one time axis, as SVG.
//!
//! In the partition, each side has a lane with its withdrawal, and with the steady writes, the
//! balance reads and the local state at the customer's node. The outage has only steady writes.

use std::{ops::Range, time::Duration};

use super::{
    END, FAULT, NODES, REQUEST_INTERVAL,
    analysis::{Analysis, Comparison, PartitionSide},
    recording::{Account, Request, Withdrawal, Write, error_kind},
    seconds, text,
};
use crate::{charts::svg::Svg, contrast::describe::capitalize};

const WIDTH: f64 = 1120.0;
/// The horizontal extent of the time axis.
const LEFT: f64 = 226.0;
const RIGHT: f64 = WIDTH - 14.0;

// Heights.
const AXIS: f64 = 42.0;
const HEADING: f64 = 30.0;
/// A row of requests, with the gap below it.
const TICKS: f64 = 16.0;
/// A row of labelled periods, with the gap below it.
const BAR: f64 = 24.0;
const LANE: f64 = 2.0 * (TICKS + BAR) + 10.0;

/// An upper estimate of a character's width, used to decide whether a label fits.
const CHARACTER: f64 = 7.0;

fn x(time: Duration) -> f64 {
    LEFT + (RIGHT - LEFT) * time.min(END).div_duration_f64(END)
}

pub(super) fn partition(comparison: &Comparison) -> String {
    let mode_height = HEADING + 2.0 * LANE;
    let height = AXIS + 2.0 * mode_height;
    let isolated = comparison.strong.recording.partition.isolated;
    let mut svg =
        canvas(height, &format!("Partition: node {isolated} and its clients are cut off"));

    let mut y = AXIS;
    for analysis in comparison.modes() {
        draw_heading(&mut svg, analysis, y);
        y += HEADING;
        for withdrawal in &analysis.recording.withdrawals {
            draw_lane(&mut svg, analysis, withdrawal, y);
            y += LANE;
        }
    }
    svg.finish(WIDTH, height, "Withdrawals, writes, reads and balances over time in both modes")
}

pub(super) fn outage(comparison: &Comparison) -> String {
    let mode_height = 3.0 * TICKS;
    let height = AXIS + 2.0 * mode_height;
    let killed = comparison.strong.experiments.killed;
    let mut svg = canvas(height, &format!("Node {killed} is down"));

    let mut top = AXIS;
    for analysis in comparison.modes() {
        draw_heading(&mut svg, analysis, top);
        let mut y = top + 10.0;
        for node in NODES.into_iter().filter(|node| *node != killed) {
            draw_row_name(&mut svg, y + 10.0, &format!("node {node}"));
            draw_writes(&mut svg, &analysis.experiments.outage.writes, node, y);
            y += TICKS;
        }
        top += mode_height;
    }
    svg.finish(WIDTH, height, "Writes over time in both modes, while one node is down")
}

/// Starts a chart with the time axis and the period of the fault.
fn canvas(height: f64, fault: &str) -> Svg {
    let mut svg = Svg::default();
    svg.rect("band", x(FAULT.start)..x(FAULT.end), 0.0..height, "");
    svg.text("middle muted", x(FAULT.start / 2), 17.0, "Healthy");
    svg.text("middle bold partition", x((FAULT.start + FAULT.end) / 2), 17.0, fault);
    svg.text("middle muted", x((FAULT.end + END) / 2), 17.0, "Healed");
    for second in (0..=END.as_secs()).step_by(5) {
        svg.text("middle muted", x(Duration::from_secs(second)), 35.0, &format!("{second} s"));
    }
    svg
}

fn draw_heading(svg: &mut Svg, analysis: &Analysis, top: f64) {
    svg.path("axis", &format!("M0,{top} H{WIDTH}"));
    svg.text("heading", 0.0, top + 22.0, &capitalize(&format!("{} mode", analysis.recording.mode)));
}

fn draw_row_name(svg: &mut Svg, baseline: f64, name: &str) {
    svg.text("end muted", LEFT - 8.0, baseline, name);
}

fn draw_lane(svg: &mut Svg, analysis: &Analysis, withdrawal: &Withdrawal, top: f64) {
    let node = withdrawal.write.request.node;
    let side = match analysis.group(node) {
        PartitionSide::Majority => "Majority",
        PartitionSide::Minority => "Minority",
    };
    svg.text("bold", 0.0, top + 35.0, side);
    svg.text("muted", 0.0, top + 51.0, &format!("node {node}"));
    svg.path("axis", &format!("M72,{top} h-5 v{} h5", LANE - 14.0));

    draw_withdrawal(svg, withdrawal, top);
    draw_row_name(svg, top + BAR + 10.0, "other writes");
    draw_writes(svg, &analysis.recording.steady.writes, node, top + BAR);
    draw_reads(svg, analysis, node, top + BAR + TICKS);
    draw_states(svg, analysis, node, top + BAR + 2.0 * TICKS);
}

/// Draws the response as tentative until it is final or revoked.
fn draw_withdrawal(svg: &mut Svg, Withdrawal { customer, write }: &Withdrawal, y: f64) {
    let name = format!("{} withdraws {}", customer.name, customer.amount);
    svg.text("end bold", LEFT - 8.0, y + 14.5, &name);
    let request = &write.request;
    if !request.is_acknowledged() {
        svg.rect(failure_class(request), x(request.start)..x(request.start) + 3.0, y..y + 20.0, "");
        svg.text("bold bad", x(request.start) + 9.0, y + 14.5, &text::fate(write));
        return;
    }

    let settled_at = write.settled.map_or(END, |settled| settled.at);
    if settled_at > request.end {
        draw_bar(svg, "state pending", request.end..settled_at, y, "tentative response");
    }
    if write.is_revoked() {
        draw_bar(svg, "state undone", settled_at..END, y, "REVOKED");
    } else if write.settled.is_some() {
        draw_bar(svg, "state settled", settled_at..END, y, "final");
    }
}

fn draw_writes(svg: &mut Svg, writes: &[Write], node: u64, y: f64) {
    for write in writes.iter().filter(|write| write.request.node == node) {
        let request = &write.request;
        let mut result = format!("write {}", text::fate(write));
        let class = match write.final_at() {
            _ if request.result.is_err() => failure_class(request),
            Some(at) => {
                result += &format!(" at {}", seconds(at));
                if request.end < FAULT.end && FAULT.end <= at {
                    "tentative"
                } else if is_slow(request) {
                    "slow"
                } else {
                    "final"
                }
            }
            None => "tentative",
        };
        draw_tick(svg, class, request, y, &result);
    }
}

fn draw_reads(svg: &mut Svg, analysis: &Analysis, node: u64, y: f64) {
    draw_row_name(svg, y + 10.0, "read");
    for read in analysis.recording.reads.iter().filter(|read| read.node == node) {
        let value = read.value().unwrap_or_default();
        let (class, result) = match &read.result {
            Err(error) => ("failed", format!("read failed ({})", error_kind(error))),
            Ok(_) if analysis.is_stale(read) => ("stale", format!("stale read of {value}")),
            Ok(_) if is_slow(read) => {
                ("slow", format!("read {value} after {}", seconds(read.end - read.start)))
            }
            Ok(_) => ("ok", format!("read {value}")),
        };
        draw_tick(svg, class, read, y, &result);
    }
}

/// The class of a write that was not acknowledged.
fn failure_class(write: &Request) -> &'static str {
    if write.result.as_ref().is_err_and(|error| !error.is_definite()) {
        "unknown"
    } else {
        "failed"
    }
}

fn is_slow(request: &Request) -> bool {
    request.end - request.start > REQUEST_INTERVAL
}

/// Draws a request in the slot of [`REQUEST_INTERVAL`] in which it started.
fn draw_tick(svg: &mut Svg, class: &str, request: &Request, y: f64, result: &str) {
    let width = x(REQUEST_INTERVAL) - LEFT;
    let left = LEFT + width * request.start.div_duration_f64(REQUEST_INTERVAL).floor();
    // Failures are also shorter, so that they do not differ by colour alone.
    let height = if request.result.is_ok() { y..y + 12.0 } else { y + 3.5..y + 8.5 };
    let tooltip = format!("{}: {result}", seconds(request.start));
    svg.rect(class, left + 1.0..left + width - 1.0, height, &tooltip);
}

/// Draws the node's local state, and marks where it lacks the withdrawal that became final.
fn draw_states(svg: &mut Svg, analysis: &Analysis, node: u64, y: f64) {
    draw_row_name(svg, y + 14.0, "read_local");
    let Some(samples) = analysis.recording.states.get(&node) else { return };
    for (span, account) in spans(samples) {
        let label = match account.paid.as_slice() {
            [] => account.balance.to_string(),
            paid => format!("{}, paid {}", account.balance, paid.join(" and ")),
        };
        let stale_from = match analysis.lasting_withdrawal() {
            Some(Withdrawal { customer, write }) if !account.paid.contains(&customer.name) => {
                write.request.end.max(span.start)
            }
            _ => END,
        };

        // The state is only sampled, so a brief lag means nothing.
        if span.end <= stale_from + 2 * REQUEST_INTERVAL {
            let class = if account.paid.is_empty() { "state" } else { "state paid" };
            draw_bar(svg, class, span, y, &label);
        } else if stale_from == span.start {
            draw_bar(svg, "state diverged", span, y, &label);
        } else {
            draw_bar(svg, "state", span.start..stale_from, y, &label);
            draw_bar(svg, "state diverged", stale_from..span.end, y, &format!("still {label}"));
        }
    }
}

/// Draws a period, with its label if that fits.
fn draw_bar(svg: &mut Svg, class: &str, span: Range<Duration>, y: f64, label: &str) {
    svg.rect(class, x(span.start)..x(span.end) - 1.5, y..y + 20.0, label);
    if x(span.end) - x(span.start) > label.len() as f64 * CHARACTER {
        svg.text("", x(span.start) + 7.0, y + 14.5, label);
    }
}

/// Pairs each state with the period during which the node held it.
fn spans(samples: &[(Duration, Account)]) -> impl Iterator<Item = (Range<Duration>, &Account)> {
    let ends = samples.iter().skip(1).map(|(time, _)| *time).chain([END]);
    samples.iter().zip(ends).map(|((start, account), end)| (*start..end, account))
}
