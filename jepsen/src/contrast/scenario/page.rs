//! The scenario's HTML page: the result, the timeline, the measurements and the guarantee matrix.

use super::{
    DEADLINE, OPENING_BALANCE, READ_INTERVAL, STALENESS_BOUND,
    analysis::{Analysis, Comparison, PartitionSide, Phase},
    chart, files,
    guarantees::{Cell, Guarantee},
    text,
};
use crate::{
    checker::Verdict,
    contrast::{
        Finding,
        html::{banner, document, figure},
    },
    page::escape,
};

pub(super) fn html(comparison: &Comparison, replay: &str) -> String {
    let mut body =
        format!("<p class='lead'>{}</p>\n", escape(&text::introduction(comparison).join(" ")));
    let outcome = comparison.outcome();
    if outcome != Finding::AsExpected {
        body += &banner(&outcome);
    }
    body += &format!("<div class='cards'>{}</div>\n", comparison.modes().map(card).concat());

    let legend = [
        ("ok", "read served"),
        ("slow", "served after a wait"),
        ("stale", "served a stale balance"),
        ("failed", "read failed"),
        ("state diverged", "state differs from the majority's"),
    ];
    body += &figure(&chart::svg(comparison), &legend);
    body += &matrix(comparison);

    body += &format!(
        "<h2>Availability and read latency</h2>\n<p>A client at each node reads the balance every \
         {} ms, with a deadline of {} s. The two withdrawals are the only writes. {} The chart \
         draws each request at its start. In strong mode the isolated node was the leader, so the \
         majority first had to elect a new one.</p>\n",
        READ_INTERVAL.as_millis(),
        DEADLINE.as_secs(),
        text::STRADDLING_NOTE
    );
    body += &text::service_table(comparison, "side and phase").html();
    body += "<h2>Failures by kind</h2>\n";
    body += &text::failure_table(comparison, "side").html();

    body += "<h2>Check the histories yourself</h2>\n<p>Run <code>cargo jepsen check --model \
             cas-register</code> on <a href='strong.jsonl'>strong.jsonl</a> or \
             <a href='eventual.jsonl'>eventual.jsonl</a>.</p>\n";
    document("One partition, two consistency modes", replay, &body)
}

/// Summarizes one mode. The figures that show what it gave up are highlighted.
fn card(analysis: &Analysis) -> String {
    let tone = |is_good| if is_good { "good" } else { "bad" };
    let figure = |value: String, label: &str, is_good| {
        format!("<p><b class='{}'>{value}</b>{label}</p>", tone(is_good))
    };

    let served = analysis.client_stats(PartitionSide::Minority, Phase::During).available();
    let withdrawn = analysis.withdrawn();
    let stale = text::stale_reads(analysis);
    let figures = [
        figure(
            format!("{served}%"),
            "of minority requests served in the partition",
            text::is_available(analysis),
        ),
        figure(
            withdrawn.to_string(),
            &format!("withdrawn from a balance of {OPENING_BALANCE}"),
            withdrawn <= OPENING_BALANCE,
        ),
        figure(stale.to_string(), "stale reads", stale == 0),
    ];

    let is_violated = matches!(analysis.linearizable, Verdict::Invalid { .. });
    format!(
        "<section class='panel'><h2>{}</h2><div class='figures'>{}</div><p>The history is \
         <b class='{}'>{}</b>. <a href='{}.html'>See {}</a></p></section>\n",
        text::headline(analysis),
        figures.concat(),
        tone(matches!(analysis.linearizable, Verdict::Valid { .. })),
        text::linearizability(analysis),
        analysis.recording.mode,
        if is_violated { "the violation" } else { "the checker's timeline" },
    )
}

fn matrix(comparison: &Comparison) -> String {
    let mut out = format!(
        "<h2>Properties of each read method</h2>\n<p>Measured during the same run, on one counter \
         per method. Client 1 increments it on the majority side and reads it on both sides. Client \
         2 reads it at the isolated node. The staleness bound is {} s. A counterexample disproves a \
         property; one run cannot prove it.</p>\n<div class='panel'><table>\n<tr><th>method</th>",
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
