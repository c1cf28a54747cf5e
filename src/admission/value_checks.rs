//! The checks that need more than a comparison of field names: of the values inside opaque types,
//! and of the layout of bincode.

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    command::opaque_check::{self, OpaqueCheck},
    encoding::payload::{Encoding, encoding_of},
    error::{Error, ErrorCode},
    machine::erased::MachineVtable,
    schema::{Schema, history::SchemaHistory, previous_build::PreviousBuild},
};

/// Checks the running build against the logged commands, and against those that it admits.
pub(super) struct ValueChecks {
    machine: MachineVtable,
    pub(super) previous: Option<PreviousBuild>,
    pub(super) opaque: Arc<OpaqueCheck>,
    has_opaque_commands: bool,
    /// Why this build must not start if the cluster uses bincode.
    pub(super) layout_rejection: Option<String>,
}

impl ValueChecks {
    /// `stored` must not have recorded the running build yet.
    pub(super) fn new(machine: MachineVtable, stored: &SchemaHistory, has_data: bool) -> Self {
        let current = (machine.app_schema)();
        let previous = PreviousBuild::of(stored).filter(|_| has_data);
        let last = previous.as_ref().map(|build| &build.schema);

        // An unchanged application keeps the removals that it made before nodes had the check.
        let may_inherit = has_data && last.is_none_or(|last| last == current);
        let inherited =
            stored.opaque_removals.clone().or_else(|| (!may_inherit).then(BTreeSet::new));
        let layout_rejection = last.and_then(|last| {
            let rejection = current.state.layout_rejection(&last.state);
            rejection.or_else(|| current.command.layout_rejection(&last.command))
        });
        Self {
            machine,
            previous,
            opaque: Arc::new(OpaqueCheck::new(inherited)),
            has_opaque_commands: current.command.hides_fields(),
            layout_rejection,
        }
    }

    pub(super) fn needs_log_scan(&self) -> bool {
        self.layout_rejection.is_some() || self.may_have_logged_opaque_values()
    }

    fn may_have_logged_opaque_values(&self) -> bool {
        self.has_opaque_commands
            || self.previous.as_ref().is_some_and(|build| build.schema.command.hides_fields())
    }

    /// Returns why this build must not replay a logged command.
    pub(super) fn rejection_reason(&self, command: &[u8]) -> Option<String> {
        // The library's own proposals have an empty command.
        if command.is_empty() {
            return None;
        }
        if encoding_of(command) == Encoding::Bincode {
            return self.layout_rejection.clone();
        }
        if !self.may_have_logged_opaque_values() {
            return None;
        }

        let current = (self.machine.app_schema)();
        let traced = || match &self.previous {
            Some(build) => {
                &ignored_paths(&build.schema.command, command)
                    | &build.parameters_missing_from(current)
            }
            None => ignored_paths(&current.command, command),
        };
        let name = self.opaque.dropped_parameter(self.machine, command, traced)?;
        Some(opaque_check::refusal("a command in the log", &name))
    }

    /// Rejects a command with a value inside an opaque type that this node would ignore.
    pub(super) fn validate_command(&self, command: &[u8]) -> Result<(), Error> {
        if !self.has_opaque_commands {
            return Ok(());
        }
        let traced = || ignored_paths(&(self.machine.app_schema)().command, command);
        let Some(name) = self.opaque.dropped_parameter(self.machine, command, traced) else {
            return Ok(());
        };
        Err(Error::refused(
            ErrorCode::OlderRelease,
            format!(
                "the node would ignore `{name}` in this command because its types have no such \
                 field. To use the field, upgrade the nodes first. If the field was removed on \
                 purpose, list \"{name}\" in `StateMachine::MAY_LOSE`"
            ),
        ))
    }

    /// Stores the inherited removals in `history`.
    pub(super) fn finish_start(&self, history: &mut SchemaHistory) {
        let names = self.opaque.finish_start();
        let state = &(self.machine.app_schema)().state;
        if self.has_opaque_commands || state.hides_fields() {
            history.opaque_removals = Some(names);
        }
    }
}

fn ignored_paths(schema: &Schema, command: &[u8]) -> BTreeSet<String> {
    schema.check_value(command).ignored_fields.into_iter().map(|field| field.path).collect()
}
