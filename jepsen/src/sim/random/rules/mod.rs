//! Catches an unguarded rule change or an incompatible type, for `Test::check_rules`.
//!
//! A [`folder`] holds a [`file`] for each release, one for each method that was added later, and
//! one for each schema. The check compares the schemas and [replays](replay) the other files. It
//! then [records](record) whatever they do not cover.
//!
//! # Invariants
//!
//! - A file is never changed or replaced, and none is written while another fails. The only way to
//!   accept a changed rule is to delete a file, which a review shows.
//! - A replay depends only on the file and the state machine, so the generator is free to change.
//! - The check passes only if a command of the current release has changed the state in a replay.

mod file;
mod folder;
mod record;
mod replay;
mod runner;
mod tree;

use std::{collections::BTreeSet, path::Path, sync::Arc};

use sixbells::StateMachine;

use self::{
    file::RuleFile,
    folder::Folder,
    record::Recorder,
    replay::{Coverage, replay},
    runner::Runner,
};
use super::{Random, guard::unless_hung, values::Name};
use crate::{golden, types::history};

/// The result of a check in which no file has failed.
struct Checked {
    /// A line for each replayed file.
    summary: String,
    /// A line for each method that the files do not reach.
    gaps: String,
    /// The name and the content of a file that must be added.
    recorded: Option<(String, RuleFile)>,
}

/// Returns a summary of the replays, or the message with which the test must fail.
pub(in crate::sim) fn check<S: StateMachine>(
    path: &Path,
    random: Random<S>,
    setup: Vec<S::Command>,
) -> Result<String, String> {
    let folder = Folder::read::<S>(path)?;
    let new_schema = history::check::<S>(&folder.schemas)?;

    let runner = Arc::new(Runner::<S>::new());
    let work = {
        let runner = runner.clone();
        move || replay_and_record(&folder, &runner, random, setup)
    };
    let Checked { summary, gaps, recorded } =
        unless_hung(&runner.progress, work).unwrap_or_else(|| Err(runner.describe_hang()))?;

    let mut created = Vec::new();
    if let Some(schema) = new_schema {
        let path = path.join(schema.name);
        golden::create(&path, &schema.text)?;
        created.push(format!("the schema in {}", path.display()));
    }
    if let Some((name, file)) = recorded {
        let path = path.join(name);
        golden::create(&path, &file.to_text())?;
        created.push(format!("{} sequences in {}", file.sequences.len(), path.display()));
    }

    if created.is_empty() {
        return Ok(summary + &gaps);
    }
    let files = if created.len() == 1 { "file" } else { "files" };
    let created = created.join(" and ");
    Err(format!("recorded {created}. Commit the {files}, then run the test again\n{gaps}"))
}

fn replay_and_record<S: StateMachine>(
    folder: &Folder,
    runner: &Runner<S>,
    random: Random<S>,
    setup: Vec<S::Command>,
) -> Result<Checked, String> {
    let (summary, mut coverage) = replay_all(folder, runner)?;
    let mut recorder = Recorder::new(runner, random, setup)?;

    let mut recorded = None;
    if let Some((name, file)) = record_missing(folder, &mut recorder, &coverage) {
        let passed = replay(runner, &file).map_err(|change| {
            change.describe(&name, S::RELEASE, "The sequence passed when it was recorded.")
        })?;
        coverage.extend(passed.coverage);
        recorded = Some((name, file));
    }

    let gaps = recorder.gaps(&coverage.effective);
    if coverage.called.is_empty() {
        return Err(format!(
            "nothing could be recorded: every command panics, or the state does not survive a \
             snapshot. Run `Test::quick_run` to find the cause\n{gaps}"
        ));
    }
    if coverage.effective.is_empty() {
        return Err(format!(
            "no command changed the state, so a recording would check no rule\n{gaps}"
        ));
    }
    Ok(Checked { summary, gaps: gaps + &how_to_record_again::<S>(&recorder, &coverage), recorded })
}

/// Returns a line for each file, and what the files of the current release cover.
fn replay_all<S: StateMachine>(
    folder: &Folder,
    runner: &Runner<S>,
) -> Result<(String, Coverage), String> {
    let mut summary = String::new();
    let mut coverage = Coverage::default();
    for (name, file) in &folder.rules {
        let release = file.header.release;
        let passed = replay(runner, file)
            .map_err(|change| change.describe(name, release, &folder.remedy::<S>(name, release)))?;
        summary += &format!("  {name}: {passed}\n");
        if release == S::RELEASE && !passed.is_mostly_skipped() {
            coverage.extend(passed.coverage);
        }
    }

    // Calls that leave the state empty cover nothing.
    if coverage.effective.is_empty() {
        coverage.called.clear();
    }
    Ok((summary, coverage))
}

/// Records the methods that `coverage` lacks, and names the file.
fn record_missing<S: StateMachine>(
    folder: &Folder,
    recorder: &mut Recorder<'_, S>,
    coverage: &Coverage,
) -> Option<(String, RuleFile)> {
    let missing: BTreeSet<Name> = recorder.methods.difference(&coverage.called).copied().collect();
    let (label, file) = if coverage.called.is_empty() {
        ("all", recorder.record(None))
    } else {
        // A file of its own, so that reworking the method never means deleting a released record.
        (*missing.first()?, recorder.record(Some(&missing)))
    };

    // A new method that always panics has no rule yet. The summary names it.
    if file.sequences.is_empty() {
        return None;
    }
    Some((folder.unused_name(S::RELEASE, label), file))
}

/// Completes the remedy for an unreached method, because new options leave the files as they are.
fn how_to_record_again<S: StateMachine>(recorder: &Recorder<'_, S>, coverage: &Coverage) -> String {
    if recorder.methods.is_subset(&coverage.effective) {
        return String::new();
    }
    format!(
        "  to record with new options, make sure that this test passes, then delete the .txt files \
         of release {}\n",
        S::RELEASE
    )
}
