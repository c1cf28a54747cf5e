//! Keeps a node from dropping a value that the schemas cannot show.
//!
//! Nothing tells whether an opaque type has changed, so a node checks every state that it loads,
//! its log at every start, and every command that it admits. See [`stored_values`] for the method.
//! Fields that both schemas list are left to the schema check, which knows their defaults.

use std::{collections::BTreeSet, io};

use super::{
    loss_check::{IncompatibleState, Reread},
    stored_state,
};
use crate::{
    encoding::payload::{self, sampler::Sampler, token_reader::TokenReader},
    error::panic::catch_panic,
    machine::erased::{DynStateMachine, MachineVtable},
    runtime::sync::Mutex,
    schema::{
        Incompatibility,
        app_schema::WriterSchema,
        stored_values::{self, is_listed},
    },
};

/// The check of one node, which all copies of its state share.
#[derive(Debug)]
pub(crate) struct OpaqueCheck {
    /// The names of the fields that the application had removed before nodes had this check.
    inherited: Mutex<BTreeSet<String>>,
    /// Whether the fields that are found are added to `inherited`, instead of being refused.
    is_inheriting: Mutex<bool>,
}

impl OpaqueCheck {
    /// Without `inherited` names, the check collects them until [`finish_start`](Self::finish_start).
    pub(crate) fn new(inherited: Option<BTreeSet<String>>) -> Self {
        Self {
            is_inheriting: Mutex::new(inherited.is_none()),
            inherited: Mutex::new(inherited.unwrap_or_default()),
        }
    }

    /// Returns the inherited names, which the directory must record.
    pub(crate) fn finish_start(&self) -> BTreeSet<String> {
        *self.is_inheriting.lock() = false;
        self.inherited.lock().clone()
    }

    /// Adds the inherited names of the member that this node joins.
    pub(crate) fn inherit(&self, names: impl IntoIterator<Item = String>) {
        self.inherited.lock().extend(names);
    }

    /// Returns the first of the `dropped` names that is neither in `may_lose` nor inherited.
    fn undeclared(&self, dropped: BTreeSet<String>, may_lose: &BTreeSet<String>) -> Option<String> {
        let mut undeclared = dropped.into_iter().filter(|it| !is_listed(may_lose, it.as_bytes()));
        let mut inherited = self.inherited.lock();
        if *self.is_inheriting.lock() {
            inherited.extend(undeclared);
            return None;
        }
        undeclared.find(|name| !inherited.contains(name))
    }

    /// Returns the name of a field whose value `machine` would drop from `command`. `exempt` returns
    /// the paths that other checks cover.
    pub(crate) fn dropped_parameter(
        &self,
        machine: MachineVtable,
        command: &[u8],
        exempt: impl FnOnce() -> BTreeSet<String>,
    ) -> Option<String> {
        let reencode = |command: &[u8]| -> Result<Vec<u8>, String> {
            let command = payload::with_msgpack_prefix(command);
            let bytes = catch_panic(|| (machine.reencode_command)(&command))?;
            let bytes = bytes.map_err(|error| error.to_string())?;
            Ok(payload::strip_msgpack_prefix(&bytes).unwrap_or_default().to_vec())
        };
        let command = payload::strip_msgpack_prefix(command)?;
        let dropped = stored_values::dropped_fields(command, &reencode);
        if dropped.is_empty() {
            return None;
        }
        self.undeclared(dropped, &(&exempt() | &(machine.app_schema)().may_lose))
    }

    /// Fails if `loaded` lacks a value that `writer` has saved. `reread` must start at the state
    /// machine's MessagePack.
    pub(super) fn check_state(
        &self,
        loaded: &dyn DynStateMachine,
        writer: &WriterSchema,
        reread: Reread<'_>,
    ) -> io::Result<()> {
        let reader = loaded.app_schema();
        if !reader.state.hides_fields() && !writer.state.hides_fields() {
            return Ok(());
        }

        let mut sample = Vec::new();
        reread(&mut |input| {
            let mut sampler = Sampler::new(input, stored_state::SAMPLE_BYTES);
            TokenReader::new(&mut sampler).skip_values(1)?;
            sample = sampler.into_sample();
            Ok(())
        })?;
        // The reader may have buffered a part of the trailer.
        let sample = stored_values::values(&sample).next().unwrap_or_default();

        let differences = writer.state_schemas().flat_map(|it| reader.state.differences(it));
        let traced = differences.filter(|diff| matches!(diff.harm, Incompatibility::Gone(_)));
        let mut exempt = reader.may_lose.clone();
        exempt.extend(traced.map(|diff| diff.place));

        match self.undeclared(stored_state::dropped_fields(loaded, sample), &exempt) {
            Some(name) => Err(IncompatibleState::error(refusal("the saved state", &name))),
            None => Ok(()),
        }
    }
}

/// Explains that `subject` has a value in the field `name`, which the running build would drop.
pub(crate) fn refusal(subject: &str, name: &str) -> String {
    format!(
        "{subject} has a value in the field `{name}`, which this application version would drop. \
         The data is untouched. Run a version that has the field. If it was renamed, add \
         `#[serde(alias = \"{name}\")]`. To discard its values instead, list \"{name}\" in \
         `StateMachine::MAY_LOSE`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_start_inherits_removals() {
        let names = |name: &str| BTreeSet::from([name.to_owned()]);
        let check = OpaqueCheck::new(None);
        assert_eq!(check.undeclared(names("tip"), &BTreeSet::new()), None);
        let inherited = check.finish_start();

        for check in [check, OpaqueCheck::new(Some(inherited))] {
            assert_eq!(check.undeclared(names("tip"), &BTreeSet::new()), None);
            assert_eq!(check.undeclared(names("fee"), &BTreeSet::new()), Some("fee".to_owned()));
            assert_eq!(check.undeclared(names("fee"), &names("Card.fee")), None);
        }
    }
}
