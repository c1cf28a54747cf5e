//! The scenario's HTML page: the three runs, the advice, and then the details of the reads.

use sixbells::Mode;
use sixbells_checker::{Verdict, page::escape};

use super::{
    DEADLINE, OPENING_BALANCE, REQUEST_INTERVAL, STALENESS_BOUND,
    analysis::{Analysis, Comparison, PartitionSide, Tally},
    chart,
    experiments::LINK_DELAY,
    files,
    guarantees::{Cell, Guarantee},
    text,
};
use crate::contrast::{
    Finding,
    html::{banner, document, figure},
};

/// The legend of the steady writes.
const WRITE_LEGEND: [(&str, &str); 5] = [
    ("final", "write became final"),
    ("tentative", "write tentative until the fault ended"),
    ("failed", "failed"),
    ("unknown", "outcome unknown"),
    ("slow", "served after a wait"),
];

pub(super) fn html(comparison: &Comparison, replay: &str) -> String {
    let mut body =
        format!("<p class='lead'>{}</p>\n", escape(&text::introduction(comparison).join(" ")));
    let outcome = comparison.outcome();
    if outcome != Finding::AsExpected {
        body += &banner(&outcome);
    }
    body += &format!("<div class='cards'>{}</div>\n", comparison.modes().map(card).concat());

    let read_legend =
        [("ok", "read served"), ("stale", "stale: lacks the withdrawal that became final")];
    body += &figure(&chart::partition(comparison), &[&WRITE_LEGEND[..], &read_legend].concat());
    body += &outage(comparison);
    body += &wide_area(comparison);
    body += "<h2>Which mode to choose</h2>\n";
    body += &format!("<div class='panel'>{}</div>\n", text::ADVICE.join("<br>"));

    body += &format!(
        "<h2>Availability during the partition</h2>\n<p>Every {} ms, a client at each node reads \
         the balance and increments a counter, with a deadline of {} s. No earlier write changes an \
         increment's response, so none is revoked. The charts draw each request at its start, and \
         the table counts only what succeeded before the network healed. In strong mode the isolated \
         node was the leader, so the majority first had to elect a new one.</p>\n",
        REQUEST_INTERVAL.as_millis(),
        DEADLINE.as_secs(),
    );
    body += &text::partition_table(comparison).html();
    body += &matrix(comparison);

    body += "<h2>Read latency around the partition</h2>\n<p>A straddling read was in flight when \
             the network was cut or healed, so it is not counted under &ldquo;during&rdquo; here. \
             The latencies are those of the successful reads.</p>\n";
    body += &text::service_table(comparison, "side and phase").html();
    body += "<h2>Failed reads by kind</h2>\n";
    body += &text::failure_table(comparison, "side").html();

    body += "<h2>Check the histories yourself</h2>\n<p>Run <code>cargo jepsen check --model \
             cas-register</code> on <a href='strong.jsonl'>strong.jsonl</a> or \
             <a href='eventual.jsonl'>eventual.jsonl</a>.</p>\n";
    document("Strong and eventual consistency compared", replay, &body)
}

fn outage(comparison: &Comparison) -> String {
    format!(
        "<h2>One node down</h2>\n<p>Strong mode needs only a majority, so it carries on. Eventual \
         mode needs every node to make a write final, so <b>nothing becomes final until the node \
         returns or is removed</b>. The other nodes acknowledge tentative writes up to a limit, and \
         then reject writes. {} The run is simulated, and the dead node was strong mode's leader.</p>\n{}{}",
        text::limit_note(),
        figure(&chart::outage(comparison), &WRITE_LEGEND),
        text::outage_table(comparison).html()
    )
}

fn wide_area(comparison: &Comparison) -> String {
    format!(
        "<h2>Write latency between distant sites</h2>\n<p>This simulated run has no fault. A \
         message between two nodes takes {} ms each way, and each client is next to its node. \
         Strong mode responds once a majority has the write. Eventual mode responds once the \
         client's own node has it, but that response is tentative.</p>\n{}",
        LINK_DELAY.as_millis(),
        text::latency_table(comparison).html()
    )
}

/// Summarizes one mode. The figures that show what it gave up are highlighted.
fn card(analysis: &Analysis) -> String {
    let tone = |is_good| if is_good { "good" } else { "bad" };
    let figure = |value: String, label: &str, is_good| {
        format!("<p><b class='{}'>{value}</b>{label}</p>", tone(is_good))
    };
    let share = |tally: Tally, label: &str, other: Tally, other_label: &str| {
        let label = format!("{label}; {}% {other_label}", other.percent());
        figure(format!("{}%", tally.percent()), &label, tally.is_most())
    };

    let [minority_acknowledged, minority_final] = analysis.steady_writes(PartitionSide::Minority);
    let [majority_acknowledged, majority_final] = analysis.steady_writes(PartitionSide::Majority);
    let withdrawn = analysis.withdrawn();
    let mut label = format!("withdrawn from a balance of {OPENING_BALANCE}");
    for withdrawal in analysis.recording.withdrawals.iter().filter(|w| w.write.is_revoked()) {
        label += &format!("; {} later revoked", withdrawal.customer.amount);
    }
    if let Some(account) = &analysis.recording.converged {
        label += &format!(", leaving {}", account.balance);
    }
    let figures = [
        share(
            minority_acknowledged,
            "of minority writes <em>acknowledged</em>",
            minority_final,
            "final",
        ),
        share(
            majority_final,
            "of majority writes <em>final</em> during the partition",
            majority_acknowledged,
            "acknowledged",
        ),
        figure(withdrawn.to_string(), &label, withdrawn <= OPENING_BALANCE),
    ];
    let rule = match analysis.recording.mode {
        Mode::Strong => {
            "A write is <b>final</b> when it is acknowledged, because a majority has agreed on its \
             order. No response is ever revoked. On the minority side, writes and \
             <code>read</code> fail; <code>read_local</code> answers, but can be stale."
        }
        Mode::Eventual => {
            "Every write is <b>tentative</b> until all nodes have it and agree on its order. Until \
             then, it is <b>revoked if an earlier write arrives and changes its result, even on \
             the majority side</b>."
        }
    };

    let is_violated = matches!(analysis.linearizable, Verdict::Invalid { .. });
    format!(
        "<section class='panel'><h2>{}</h2><div class='figures'>{}</div><p>{rule}</p>\
         <p>The history of withdrawals and <code>read</code> is <b class='{}'>{}</b>, with {} stale reads. \
         <a href='{}.html'>See {}</a></p></section>\n",
        text::headline(analysis),
        figures.concat(),
        tone(matches!(analysis.linearizable, Verdict::Valid { .. })),
        text::linearizability(analysis),
        text::stale_reads(analysis),
        analysis.recording.mode,
        if is_violated { "the violation" } else { "the checker's timeline" },
    )
}

fn matrix(comparison: &Comparison) -> String {
    let mut out = format!(
        "<h2>Properties of each read method</h2>\n<p>Measured in the partition run, on one counter \
         per method. Client 1 increments it on the majority side and reads it on both sides. Client \
         2 reads it at the isolated node. The staleness bound is {} s. A counterexample disproves a \
         property; one run cannot prove it, so &ldquo;guaranteed&rdquo; refers to the design.</p>\n\
         <div class='panel'><table>\n<tr><th>method</th>",
        STALENESS_BOUND.as_secs()
    );
    for guarantee in Guarantee::ALL {
        out += &format!("<th>{}</th>", guarantee.name());
    }
    out += "</tr>\n";

    for analysis in comparison.modes() {
        let mode = analysis.recording.mode;
        for row in &analysis.matrix {
            let method = row.method.name();
            out += &format!(
                "<tr><th scope='row'><code>{method}</code><small>{mode} mode</small></th>"
            );
            for (guarantee, cell) in &row.cells {
                let (class, detail) = match cell {
                    Cell::Held { reads } => ("good", format!("{reads} reads checked")),
                    Cell::Violated(explanation) => {
                        let path = files::counterexample(mode, row.method, *guarantee);
                        let title = escape(&explanation.sentence);
                        ("bad", format!("<a href='{path}' title='{title}'>counterexample</a>"))
                    }
                    Cell::NotExercised => ("", "no relevant read".to_owned()),
                    Cell::Undecided(why) => ("", escape(why)),
                };
                let label = cell.label(guarantee.is_required_of(row.method));
                out += &format!("<td class='{class}'>{label}<small>{detail}</small></td>");
            }
            out += "</tr>\n";
        }
    }
    out + "</table></div>\n"
}
