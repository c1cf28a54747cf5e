//! Catches a rule that has changed without a guard, for `Test::check_rules`.
//!
//! A folder holds a [`file`] for each release, and one for each method that was added later. The
//! check [replays](replay) all of them, and then [records](record) the methods that have no file
//! for the current release. Only this module touches the disk.
//!
//! # Invariants
//!
//! - A file is never changed or replaced, and none is written while another fails. The only way to
//!   accept a changed rule is to delete a file, which a review shows.
//! - A replay depends only on the file and the state machine, so the generator is free to change.

mod file;
mod record;
mod replay;
mod runner;
mod tree;

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use sixbells::StateMachine;

use self::{file::RuleFile, record::Recorder, runner::Runner};
use super::{Random, guard::unless_hung, values::Name};

/// The approximate size of the file for a release.
const RELEASE_FILE_BYTES: usize = 200_000;

/// The approximate size of the file for a method that was added later.
const METHOD_FILE_BYTES: usize = 50_000;

/// Returns a summary of the replays, or the message with which the test must fail.
pub(in crate::sim) fn check<S: StateMachine>(
    folder: &Path,
    random: Random<S>,
    setup: Vec<S::Command>,
) -> Result<String, String> {
    let runner = Arc::new(Runner::<S>::new());
    let work = {
        let runner = runner.clone();
        let folder = folder.to_owned();
        move || replay_and_record(&folder, &runner, random, setup)
    };
    unless_hung(&runner.progress, work).unwrap_or_else(|| Err(runner.describe_hang()))
}

fn replay_and_record<S: StateMachine>(
    folder: &Path,
    runner: &Runner<S>,
    random: Random<S>,
    setup: Vec<S::Command>,
) -> Result<String, String> {
    let files = list_files(folder).map_err(|e| format!("cannot list {}: {e}", folder.display()))?;
    let is_release_recorded = files.iter().any(|(release, _)| *release == S::RELEASE);

    let mut summary = String::new();
    let mut covered = BTreeSet::new();
    for (release, path) in files {
        let name = path.display().to_string();
        let bytes = fs::read(&path).map_err(|error| format!("cannot read {name}: {error}"))?;
        let file = RuleFile::parse(&bytes).map_err(|error| format!("{name} {error}"))?;
        replay::check_origin::<S>(&file, &name, release)?;

        let passed = replay::replay(runner, &file)
            .map_err(|change| change.describe(&name, release, is_release_recorded))?;
        summary += &format!("  {name}: {passed}\n");
        if release == S::RELEASE {
            covered.extend(passed.methods);
        }
    }

    let mut recorder = Recorder::new(runner, random, setup)?;
    record_missing(folder, &mut recorder, &covered)?;
    Ok(summary + &recorder.gaps())
}

/// Records the current release if it has no file, and otherwise the methods that its files do not
/// cover. Fails if it has written a file.
fn record_missing<S: StateMachine>(
    folder: &Path,
    recorder: &mut Recorder<'_, S>,
    covered: &BTreeSet<Name>,
) -> Result<(), String> {
    let release_path = folder.join(format!("{}.txt", S::RELEASE));
    let missing: BTreeSet<Name> = recorder.methods.difference(covered).copied().collect();

    let (path, file) = if !release_path.exists() {
        (release_path, recorder.record(None, RELEASE_FILE_BYTES))
    } else if let Some(method) = missing.first() {
        // A file of its own, so that reworking the method never means deleting a released record.
        let method = method.replace(|letter: char| !letter.is_alphanumeric(), "_");
        let path = folder.join(format!("{}-{method}.txt", S::RELEASE));
        (path, recorder.record(Some(&missing), METHOD_FILE_BYTES))
    } else {
        return Ok(());
    };

    let gaps = recorder.gaps();
    match file.sequences.len() {
        0 if covered.is_empty() => Err(format!(
            "nothing could be recorded: every command panics, or the state does not survive a \
             snapshot. Run `Test::quick_run` to find the cause\n{gaps}"
        )),
        // A new method that always panics has no rule yet. The summary names it.
        0 => Ok(()),
        count => {
            save(folder, &path, &file)?;
            let name = path.display();
            Err(format!(
                "recorded {count} sequences in {name}. Commit the file, then run the test again\n{gaps}"
            ))
        }
    }
}

/// Returns the files that are named like `4.txt` or `4-Gift.txt`, with their releases.
///
/// The newest release comes first, because a deleted guard is the likely cause only if all newer
/// files pass. Within a release, `4.txt` comes first, because it is the one not to delete.
fn list_files(folder: &Path) -> io::Result<Vec<(u32, PathBuf)>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut files = Vec::new();
    for entry in entries {
        let entry = entry?;
        if let Some(stem) = entry.file_name().to_string_lossy().strip_suffix(".txt")
            && let Some(Ok(release)) = stem.split('-').next().map(str::parse)
        {
            files.push((release, entry.path()));
        }
    }
    files.sort_by_key(|(release, path)| (Reverse(*release), path.with_extension("")));
    Ok(files)
}

fn save(folder: &Path, path: &Path, file: &RuleFile) -> Result<(), String> {
    let name = path.display();
    let written = fs::create_dir_all(folder)
        .and_then(|()| fs::File::create_new(path))
        .and_then(|mut out| out.write_all(file.to_text().as_bytes()));
    written.map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists if path.exists() => format!(
            "the calls of the method in {name} no longer decode. Give its new parameters a \
             `#[serde(default)]`. Only if no cluster has run the method, delete {name}."
        ),
        _ => format!("cannot write {name}: {error}"),
    })
}
