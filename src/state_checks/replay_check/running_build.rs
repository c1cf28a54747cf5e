//! Identifies the running build, and describes its states in a form that other builds can compare.

use std::{collections::BTreeMap, io, sync::OnceLock};

use crate::{
    command::applier::Applier,
    encoding::payload::hasher::ListOrder,
    machine::{erased::MachineVtable, table::with_cached_hashes},
    schema::{app_schema::fingerprint, field_types::FieldType},
    storage::{
        executable,
        state_record::{LENGTH_SUFFIX, RecordedField, StateRecord, field_of},
    },
    types::ids::LogId,
};

/// The executable and the state machine that a node runs.
pub(super) struct RunningBuild {
    machine: MachineVtable,
    /// Stands in for the checksum of the executable.
    simulated_executable: Option<u64>,
    field_types: OnceLock<BTreeMap<String, FieldType>>,
}

impl RunningBuild {
    pub(super) fn new(machine: MachineVtable, simulated_executable: Option<u64>) -> Self {
        Self { machine, simulated_executable, field_types: OnceLock::new() }
    }

    /// Returns the build ID, or `None` if the executable cannot be read. This may block.
    pub(super) fn id(&self) -> Option<u64> {
        let executable = self.simulated_executable.or_else(executable::checksum)?;
        // The type's name tells apart two versions that one test binary contains.
        Some(fingerprint(&(executable, (self.machine.type_name)())))
    }

    /// Returns each field's type by path.
    pub(super) fn field_types(&self) -> &BTreeMap<String, FieldType> {
        let schema = (self.machine.app_schema)();
        self.field_types.get_or_init(|| schema.state.field_types(schema.app_version))
    }

    /// Names the outermost fields of `recorded` that this build cannot compare in full, if any.
    pub(super) fn uncompared_fields(&self, recorded: &StateRecord) -> Option<String> {
        let mut uncompared: Vec<&str> = Vec::new();
        for (path, old) in &recorded.fields {
            let has_fields = || recorded.fields.keys().any(|inner| is_inside(inner, path));
            let is_compared = match self.field_types().get(path) {
                Some(new) => new.fingerprint == old.ty || new.is_struct && has_fields(),
                // The entry for a length is no field of its own.
                None => field_of(path) != path,
            };
            if !is_compared && !uncompared.iter().any(|outer| is_inside(path, outer)) {
                uncompared.push(path);
            }
        }

        match uncompared[..] {
            [] => None,
            [""] => Some("the state".to_owned()),
            _ => Some(format!("`{}`", uncompared.join("`, `"))),
        }
    }

    /// Hashes the application's state, which is slow. The sessions are left out, because they hold
    /// responses, and because a newer sixbells may represent them differently.
    pub(super) fn record_of(&self, position: LogId, state: &Applier) -> io::Result<StateRecord> {
        let hashes =
            with_cached_hashes(|| state.machine().field_hashes(ListOrder::IgnoredInSets, None))?;
        state.verify_hashed_copy(&hashes)?;
        let mut by_path = BTreeMap::from_iter(hashes.paths());
        by_path.insert(String::new(), hashes.hash);

        let lengths = BTreeMap::from_iter(hashes.lengths());
        let mut fields = BTreeMap::new();
        for (path, field) in self.field_types() {
            // A field's hash is the sum over its values, of which an empty collection has none.
            let hash = by_path.get(path).copied().unwrap_or(0);
            fields.insert(path.clone(), RecordedField { ty: field.fingerprint, hash });
            if let Some(ty) = field.collection {
                let hash = lengths.get(path).copied().unwrap_or(0);
                fields.insert(format!("{path}{LENGTH_SUFFIX}"), RecordedField { ty, hash });
            }
        }
        let app_version = self.machine.app_version;
        Ok(StateRecord { position, build_id: self.id(), app_version, fields })
    }
}

/// Returns whether the field at `path` is a part of the one at `outer`.
fn is_inside(path: &str, outer: &str) -> bool {
    match path.strip_prefix(outer) {
        None | Some("") => false,
        Some(rest) => outer.is_empty() || rest.starts_with('.'),
    }
}
