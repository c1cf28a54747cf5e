//! Compares the state that an offline replay has reached with a node's record.

use std::io;

use super::RunningBuild;
use crate::{
    command::applier::Applier, error::panic::catch_panic, machine::erased::MachineVtable,
    storage::state_record::StateRecord,
};

/// How a replayed state relates to the recorded one.
#[derive(Debug)]
pub(crate) enum Comparison {
    Equal,
    /// The path is empty if the difference is outside any named field.
    Differs {
        field: String,
    },
    /// No difference was found, but for this reason, not every field could be compared.
    Impossible(String),
}

/// Compares `state` with `recorded`, which must be from the same log position. This is slow.
pub(crate) fn compare_with_record(
    machine: MachineVtable,
    state: &Applier,
    recorded: &StateRecord,
) -> Comparison {
    // The build ID is not compared, so there is no need to read the executable.
    let build = RunningBuild::new(machine, Some(0));
    let hashed = catch_panic(|| build.record_of(recorded.position, state));
    let replayed = match hashed.map_err(io::Error::other).flatten() {
        Ok(replayed) => replayed,
        Err(error) => return Comparison::Impossible(format!("hashing the state failed: {error}")),
    };

    if let Some(field) = recorded.differing_field(&replayed) {
        return Comparison::Differs { field: field.to_owned() };
    }
    if let Some(fields) = build.uncompared_fields(recorded) {
        return Comparison::Impossible(format!(
            "this build cannot compare {fields} with the record"
        ));
    }
    match build.field_types().keys().find(|path| !recorded.fields.contains_key(*path)) {
        Some(path) => Comparison::Impossible(format!("the recorded state has no field `{path}`")),
        None => Comparison::Equal,
    }
}
