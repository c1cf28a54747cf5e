//! Identifies the running build, and describes its states in a form that other builds can compare.

use std::{collections::BTreeMap, io, sync::OnceLock};

use crate::{
    command::applier::Applier,
    encoding::payload::hasher::ListOrder,
    machine::{erased::MachineVtable, table::with_cached_hashes},
    schema::app_schema::fingerprint,
    storage::{
        executable,
        state_record::{RecordedField, StateRecord},
    },
    types::ids::LogId,
};

/// The executable and the state machine that a node runs.
pub(super) struct RunningBuild {
    machine: MachineVtable,
    /// Stands in for the checksum of the executable.
    simulated_executable: Option<u64>,
    field_types: OnceLock<BTreeMap<String, u64>>,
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

    /// Returns the fingerprint of each field's type by path.
    pub(super) fn field_types(&self) -> &BTreeMap<String, u64> {
        let schema = (self.machine.app_schema)();
        self.field_types.get_or_init(|| schema.state.field_types(schema.app_version))
    }

    /// Hashes the application's state, which is slow. The sessions are left out, because they hold
    /// responses, and because a newer sixbells may represent them differently.
    pub(super) fn record_of(&self, position: LogId, state: &Applier) -> io::Result<StateRecord> {
        let hashes =
            with_cached_hashes(|| state.machine().field_hashes(ListOrder::IgnoredInSets, None))?;
        state.verify_hashed_copy(&hashes)?;
        let mut by_path = BTreeMap::from_iter(hashes.paths());
        by_path.insert(String::new(), hashes.hash);

        let fields = self.field_types().iter().map(|(path, &ty)| {
            // A field's hash is the sum over its values, of which an empty collection has none.
            let hash = by_path.get(path).copied().unwrap_or(0);
            (path.clone(), RecordedField { ty, hash })
        });
        let app_version = self.machine.app_version;
        Ok(StateRecord { position, build_id: self.id(), app_version, fields: fields.collect() })
    }
}
