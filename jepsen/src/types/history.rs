//! Compares the current schema with all the schemas that `Test::check_rules` has recorded.

use std::{collections::BTreeSet, fs, path::PathBuf};

use sixbells::{ContentHash, StateMachine};

use super::{SchemaFile, compare};

/// The file for a schema that has none yet.
pub(crate) struct NewSchema {
    /// Includes a hash of the schema, so that two branches do not record conflicting files.
    pub(crate) name: String,
    pub(crate) text: String,
}

/// Checks each of `files` as [`check`](super::check) does, and prints the notes. Returns the current
/// schema if no file has it. An error is the message with which the test must fail.
#[expect(clippy::print_stdout, reason = "the test harness captures only this macro")]
pub(crate) fn check<S: StateMachine>(files: &[PathBuf]) -> Result<Option<NewSchema>, String> {
    let current = SchemaFile::for_machine::<S>();
    // Some notes concern only the current types, so they apply even without a file.
    let mut notes = lines(&compare::<S>(&current).1);
    let mut errors = BTreeSet::new();
    let mut incompatible = Vec::new();
    let mut is_recorded = false;

    for path in files {
        let name = path.display().to_string();
        let text = fs::read_to_string(path).map_err(|e| format!("cannot read {name}: {e}"))?;
        let previous = SchemaFile::parse(&text).map_err(|error| {
            format!("{name} is not a valid schema file: {error}. Restore it from version control")
        })?;

        let (new_errors, new_notes) = compare::<S>(&previous);
        notes.extend(lines(&new_notes));
        if !new_errors.is_empty() {
            errors.extend(lines(&new_errors));
            incompatible.push(name);
        }
        is_recorded |= SchemaFile { release: current.release, ..previous } == current;
    }

    print!("{}", String::from_iter(notes));
    if !incompatible.is_empty() {
        return Err(format!(
            "the current schema is incompatible with an earlier one:\n{}\
             See docs/upgrades.md#schema-evolution. Only if no cluster has data or callers from \
             that schema, delete {}.",
            String::from_iter(errors),
            incompatible.join(" and ")
        ));
    }
    if is_recorded {
        return Ok(None);
    }

    let text = current.to_text();
    let hash = ContentHash::of(&text).value() >> 32;
    Ok(Some(NewSchema { name: format!("{}-schema-{hash:08x}.json", S::RELEASE), text }))
}

fn lines(text: &str) -> BTreeSet<String> {
    text.split_inclusive('\n').map(str::to_owned).collect()
}
