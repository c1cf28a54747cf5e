//! Renders a [`Contrast`] as a self-contained HTML page.
//!
//! The page shows the verdict, the table, each client's requests over time, the replication lag
//! and the revocations. It has no scripts, and its content depends only on the results.

use std::collections::{BTreeMap, BTreeSet};

use sixbells_checker::page::escape;
use sixbells_jepsen::internal::{OpOutcome, replay::Act};

use super::{
    Contrast, Side, describe,
    describe::capitalize,
    grid::Grid,
    html::{banner, document, figure},
    mode_result::Attempt,
    table,
};
use crate::charts::svg::Svg;

// Chart dimensions, in SVG units.
const WIDTH: f64 = 1_120.0;
const LEFT: f64 = 80.0;
const ROW: f64 = 18.0;
/// How many revocations are listed individually.
const LISTED_MAX: usize = 12;
/// A successful request that took longer than this is drawn as slow.
const SLOW_MS: u64 = 500;

/// Renders the page. `replay` is the command that repeats the run.
pub(crate) fn html(contrast: &Contrast, replay: &str) -> String {
    let mut body = banner(&contrast.outcome());
    body += &format!("<p>In eventual mode, {}.</p>\n", escape(&contrast.example()));
    body += &Grid::by_mode("", table::rows(contrast)).html();
    for note in contrast.notes() {
        body += &format!("<p class='muted'>{}</p>\n", code_spans(note));
    }
    for side in [&contrast.strong, &contrast.eventual] {
        body += &format!("<h2>Requests in {} mode</h2>\n{}", side.mode, timeline(side));
    }
    body += "<h2>Successful requests during each fault</h2>\n<p>Eventual mode has no leader, so \
             faults aimed at the leader hit its first running node. Session clients are \
             excluded.</p>\n";
    body += &Grid::by_mode("fault", table::faults(contrast)).html();
    body += &replication_lag(contrast);
    body += &staleness(contrast);
    body += &revocations(&contrast.eventual);
    let setting = &contrast.setting;
    let title = format!("The {} workload in both modes, seed {}", setting.workload, setting.seed);
    document(&title, replay, &body)
}

/// Escapes `text`, and marks up its backquoted parts as code.
fn code_spans(text: &str) -> String {
    let parts = text.split('`').map(escape).enumerate();
    parts
        .map(|(index, part)| if index % 2 == 1 { format!("<code>{part}</code>") } else { part })
        .collect()
}

/// Draws one row per client, from the first request until the last fault was healed.
fn timeline(side: &Side) -> String {
    let attempts = || side.attempts.iter().filter(|attempt| attempt.invoked < side.healed);
    let clients: BTreeSet<u64> = attempts().map(|attempt| attempt.client).collect();
    let start = attempts().map(|attempt| attempt.invoked).min().unwrap_or(0);
    let end = side.healed.max(start + 1);
    let x = |time: u64| {
        LEFT + (WIDTH - LEFT) * (time.clamp(start, end) - start) as f64 / (end - start) as f64
    };
    let height = ROW * clients.len() as f64;

    let mut svg = Svg::default();
    for band in &side.bands {
        let span = x(band.from)..x(band.to.unwrap_or(end));
        svg.rect("band", span, 0.0..height, &table::fault_label(band));
    }

    let revoked: BTreeSet<u64> = side.revoked.iter().map(|revoked| revoked.number).collect();
    let stale = side.staleness.ages.iter().filter(|age| age.missed > 0);
    let stale: BTreeSet<u64> = stale.map(|age| side.operations[age.read].number).collect();
    let acts: BTreeMap<_, _> = side.operations.iter().map(|op| (op.number, &op.act)).collect();
    for (row, client) in clients.iter().enumerate() {
        let y = row as f64 * ROW;
        svg.text("muted", 0.0, y + 13.0, &format!("client {client}"));
        for attempt in attempts().filter(|attempt| attempt.client == *client) {
            let class = if revoked.contains(&attempt.number) {
                "revoked"
            } else if stale.contains(&attempt.number) {
                "stale"
            } else {
                outcome_class(attempt)
            };
            let action = match acts.get(&attempt.number) {
                Some(Act::Write { command, .. }) => describe::describe_command(command),
                Some(Act::Read { .. }) => "read".to_owned(),
                None => "request".to_owned(),
            };
            let span = x(attempt.invoked)..x(attempt.ended.unwrap_or(end));
            svg.rect(class, span, y + 2.0..y + ROW - 2.0, &format!("{action} ({class})"));
        }
    }
    for time in (0..10).map(|tenth| start + (end - start) * tenth / 10) {
        svg.text("middle muted", x(time), height + 16.0, &format!("{:.1} s", time as f64 / 1e9));
    }

    let slow = format!("succeeded after more than {SLOW_MS} ms");
    let legend = [
        ("ok", "succeeded"),
        ("slow", &slow),
        ("revoked", "acknowledged, then revoked"),
        ("stale", "stale read"),
        ("failed", "failed"),
        ("unknown", "outcome unknown"),
        ("band", "fault"),
    ];
    let svg = svg.finish(WIDTH, height + 20.0, "Each client's requests over time");
    figure(&svg, &legend)
}

/// The CSS class for a request's outcome. Clients retry, so an outage often ends in a slow success.
fn outcome_class(attempt: &Attempt) -> &'static str {
    let is_slow = attempt.ended.is_some_and(|ended| ended > attempt.invoked + SLOW_MS * 1_000_000);
    match attempt.end {
        OpOutcome::Ok if is_slow => "slow",
        OpOutcome::Ok => "ok",
        OpOutcome::Fail => "failed",
        OpOutcome::Info => "unknown",
    }
}

/// Plots the distribution of replication lag, which only the simulator can measure.
fn replication_lag(contrast: &Contrast) -> String {
    const HEIGHT: f64 = 160.0;
    let sides = [&contrast.strong, &contrast.eventual];
    let Some(longest) = sides.iter().filter_map(|side| side.visible.last()).max() else {
        return String::new();
    };
    let longest = longest.as_secs_f64().max(0.001);

    let mut svg = Svg::default();
    svg.path("axis", &format!("M{LEFT},0 V{HEIGHT} H{WIDTH}"));
    svg.text("end muted", LEFT - 8.0, 12.0, "100%");
    svg.text("end muted", LEFT - 8.0, HEIGHT, "0%");
    svg.text("muted", LEFT, HEIGHT + 16.0, "0 s");
    svg.text("end muted", WIDTH, HEIGHT + 16.0, &format!("{longest:.3} s"));

    for side in sides {
        let mut path = format!("M{LEFT},0");
        for (index, delay) in side.visible.iter().enumerate() {
            let x = LEFT + (WIDTH - LEFT) * delay.as_secs_f64() / longest;
            let y = HEIGHT * (index + 1) as f64 / side.visible.len() as f64;
            path += &format!(" H{x:.1} V{y:.1}");
        }
        svg.path(&format!("curve {}", side.mode), &path);
    }

    let svg = svg.finish(WIDTH, HEIGHT + 20.0, "Replication lag in both modes");
    format!(
        "<h2>Replication lag</h2>\n<p>The share of writes that another node has not applied yet, by \
         time since their acknowledgement.</p>\n{}",
        figure(&svg, &[("strong", "strong"), ("eventual", "eventual")])
    )
}

fn staleness(contrast: &Contrast) -> String {
    let [strong, eventual] = [&contrast.strong, &contrast.eventual].map(|s| s.staleness.curve());
    let ages: BTreeSet<u64> = strong.iter().chain(&eventual).map(|(age, _)| *age).collect();
    if ages.is_empty() {
        return String::new();
    }
    let mut rows = Vec::new();
    for age in ages {
        let share = |curve: &[(u64, f64)]| {
            let found = curve.iter().find(|(at, _)| *at == age);
            found.map_or("-".to_owned(), |(_, share)| format!("{:.1}%", share * 100.0))
        };
        rows.push((format!("from {age} ms"), [share(&strong), share(&eventual)]));
    }
    let table = Grid::by_mode("age of the latest write", rows).html();
    format!("<h2>Reads that missed the latest write</h2>\n{table}")
}

fn revocations(side: &Side) -> String {
    if side.revoked.is_empty() {
        return String::new();
    }
    let mut out = "<h2>Revoked responses</h2>\n<ul>\n".to_owned();
    for revocation in side.revoked.iter().take(LISTED_MAX) {
        out += &format!(
            "<li>{}.</li>\n",
            escape(&capitalize(&describe::describe_revocation(side, revocation)))
        );
    }
    if side.revoked.len() > LISTED_MAX {
        out += &format!("<li>And {} more.</li>\n", side.revoked.len() - LISTED_MAX);
    }
    out + "</ul>\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_waited_out_a_fault_is_drawn_as_slow() {
        let class = |ms: u64, end| {
            let ended = Some(ms * 1_000_000);
            outcome_class(&Attempt { client: 0, invoked: 0, ended, end, number: 1 })
        };
        assert_eq!(class(10, OpOutcome::Ok), "ok");
        assert_eq!(class(2_000, OpOutcome::Ok), "slow");
        assert_eq!(class(2_000, OpOutcome::Fail), "failed");
    }
}
