//! Ensures that no option is ignored silently: each is applied, rejected, or noted in the report.

use super::{CheckArgs, DEFAULT_MEMORY_MIB, DEFAULT_TIMEOUT_SECONDS};
use crate::command::BadArguments;
use crate::command::offline::ModelName;
use crate::history::{Clock, InputHints, Value};

impl CheckArgs {
    /// Rejects options that contradict the model.
    pub(super) fn check_model_options(&self) -> Result<(), BadArguments> {
        let is_transactional = self.model().transaction_workload().is_some();
        let has_initial = self.initial != Value::Nil;
        let reason = if is_transactional && (self.keyed || self.nil_unknown || has_initial) {
            "--keyed, --initial and --nil-unknown do not apply to transactions: each \
             micro-operation has its own key, and a read of nil means that the key was never written"
        } else if !is_transactional && self.consistency.is_some() {
            "--consistency requires --model list-append or --model rw-register"
        } else if self.model() == ModelName::Counter
            && !matches!(self.initial, Value::Nil | Value::Int(_))
        {
            "--initial must be an integer for --model counter"
        } else {
            return Ok(());
        };
        Err(BadArguments(reason.to_owned()))
    }

    /// Returns a note for each option that had no effect on the check of a complete history.
    pub(super) fn unused_options(&self, clock: Clock, hints: InputHints) -> Vec<String> {
        let mut notes = self.unused_by_model();
        if clock == Clock::Positions {
            notes.extend(unused(
                &[("--time-unit", self.time_unit.is_some())],
                "a history without timestamps",
            ));
        }
        if hints.has_records {
            notes.extend(unused(
                &[("--time-field", self.time_field.is_some())],
                "a history with one record per operation",
            ));
        }
        notes
    }

    /// Returns a note for each option that had no effect on a verdict that was reached online.
    pub(super) fn unused_by_follow(&self) -> Vec<String> {
        let options = [
            ("--timeout", self.timeout != DEFAULT_TIMEOUT_SECONDS),
            ("--time-unit", self.time_unit.is_some()),
            ("--explain", self.explain),
        ];
        [self.unused_by_model(), unused(&options, "--follow")].concat()
    }

    fn unused_by_model(&self) -> Vec<String> {
        let options: &[_] = match self.model() {
            ModelName::Register
            | ModelName::CasRegister
            | ModelName::Kv
            | ModelName::VersionedKv
            | ModelName::Counter => &[],
            ModelName::Custom if self.model_command.is_some() => {
                &[("--nil-unknown", self.nil_unknown)]
            }
            ModelName::Set
            | ModelName::Queue
            | ModelName::Append
            | ModelName::Mutex
            | ModelName::FencedMutex
            | ModelName::Custom => {
                &[("--initial", self.initial != Value::Nil), ("--nil-unknown", self.nil_unknown)]
            }
            ModelName::ListAppend | ModelName::RwRegister => &[
                ("--timeout", self.timeout != DEFAULT_TIMEOUT_SECONDS),
                ("--memory", self.memory != DEFAULT_MEMORY_MIB),
                ("--explain", self.explain),
            ],
        };
        unused(options, "this model")
    }
}

/// Returns a note for each of the `options` that is set.
fn unused(options: &[(&str, bool)], subject: &str) -> Vec<String> {
    let set = options.iter().filter(|(_, is_set)| *is_set);
    set.map(|(name, _)| format!("{name} was not used: it does not apply to {subject}")).collect()
}
