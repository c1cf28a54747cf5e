//! Stores the results: the page, every history, and the timelines that the page links to.

use std::{fs, io, path::Path};

use sixbells::Mode;
use sixbells_checker::{
    Verdict,
    history::{Format, file},
};

use super::{
    analysis::Comparison,
    guarantees::{Cell, Guarantee},
    history::History,
    page,
    recording::ReadMethod,
};

/// Writes all results into `folder`.
pub(crate) fn write(comparison: &Comparison, folder: &Path, replay: &str) -> io::Result<()> {
    fs::create_dir(folder.join("matrix"))?;
    for analysis in comparison.modes() {
        let mode = analysis.recording.mode;
        write_history(&folder.join(format!("{mode}.jsonl")), &analysis.history)?;
        let subject = format!("{mode} mode, account balance (a withdrawal is a cas)");
        let verdict = match analysis.double_withdrawal() {
            Some(explanation) => Verdict::Invalid { explanation },
            None => analysis.linearizable.clone(),
        };
        let timeline = analysis.history.timeline(&subject, "linearizability", verdict);
        fs::write(folder.join(format!("{mode}.html")), timeline)?;
        for row in &analysis.matrix {
            let method = row.method.name();
            write_history(&folder.join(format!("matrix/{mode}-{method}.jsonl")), &row.history)?;
            for (guarantee, cell) in &row.cells {
                let Cell::Violated(explanation) = cell else { continue };
                let verdict = Verdict::Invalid { explanation: explanation.clone() };
                let subject = format!("{mode} mode, {method}");
                let timeline = row.history.timeline(&subject, guarantee.name(), verdict);
                fs::write(folder.join(counterexample(mode, row.method, *guarantee)), timeline)?;
            }
        }
    }
    fs::write(folder.join("contrast.html"), page::html(comparison, replay))
}

/// The path of a counterexample's timeline, relative to the page.
pub(super) fn counterexample(mode: Mode, method: ReadMethod, guarantee: Guarantee) -> String {
    format!("matrix/{mode}-{}-{}.html", method.name(), guarantee.name().replace(' ', "-"))
}

fn write_history(path: &Path, history: &History) -> io::Result<()> {
    let mut bytes = Vec::new();
    file::write(&mut bytes, &history.events, Format::Jsonl)?;
    fs::write(path, bytes)
}
