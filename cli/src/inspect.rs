//! `sixbells inspect`: shows what a backup contains.

use std::{
    io::{self, IsTerminal},
    path::Path,
};

use sixbells::offline::{self, BackupSummary, Size};

use crate::{
    Cli, output,
    render::{Progress, one_line, table},
};

pub(crate) fn print_state(file: &Path, quotes_unsafe_integers: bool) -> anyhow::Result<()> {
    let write_json =
        if quotes_unsafe_integers { offline::write_quoted_json } else { offline::write_json };
    let progress = Progress::default();
    // The progress line would overwrite the JSON on a terminal.
    let shows_progress = !io::stdout().is_terminal();
    output::stream(|out| {
        write_json(file, out, &|done, total| {
            if shows_progress {
                progress.update(done, total);
            }
        })?;
        // End the progress line before a program such as jq starts to print.
        drop(progress);
        Ok(writeln!(out)?)
    })
}

pub(crate) fn print_summary(cli: &Cli, file: &Path) -> anyhow::Result<()> {
    let progress = Progress::default();
    let summary = offline::summarize(file, &|done, total| progress.update(done, total))?;
    drop(progress);

    let text = if cli.json {
        serde_json::to_string(&summary)? + "\n"
    } else {
        format!("{}\n{}", metadata(&summary), sizes(&summary))
    };
    output::stream(|out| Ok(out.write_all(text.as_bytes())?))
}

fn metadata(summary: &BackupSummary) -> String {
    let backup = &summary.backup;
    let lines = [
        ("cluster", backup.cluster.clone()),
        ("state machine", summary.name.clone().unwrap_or_default()),
        ("version", summary.version.to_string()),
        ("last entry", backup.last.to_string()),
        ("last write", summary.time.clone().unwrap_or_default()),
        ("encoding", backup.encoding.to_string()),
        ("stored", format!("{} bytes, checksums verified", backup.bytes)),
    ];
    let known = lines.iter().filter(|(_, value)| !value.is_empty());
    known.map(|(label, value)| format!("{label:15}{}\n", one_line(value))).collect()
}

fn sizes(summary: &BackupSummary) -> String {
    let mut rows = Vec::from_iter(summary.state.map(|size| row("state", size)));
    rows.extend(summary.fields.iter().map(|(name, size)| row(&format!("  {name}"), *size)));
    rows.push(row("sessions", summary.sessions));
    rows.push(row("idempotency keys", summary.idempotency_keys));
    rows.push(row("total, uncompressed", Size { bytes: summary.total_bytes, items: None }));
    table(["part", "bytes", "items"], (0..).zip(rows).collect())
}

fn row(name: &str, Size { bytes, items }: Size) -> [String; 3] {
    [name.to_owned(), bytes.to_string(), items.map(|items| items.to_string()).unwrap_or_default()]
}
