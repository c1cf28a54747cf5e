//! Checks histories against the user's own model, written in Rust or run as a program.

use std::time::Duration;

use super::CheckArgs;
use crate::command::external::{ExternalModel, Limits};
use crate::command::offline::{CheckResults, OfflineCheck};
use crate::command::{BadArguments, hints};
use crate::history::Operation;
use crate::model::HistoryModel;
use crate::report::Exit;

/// Checks the operations of one history. This hides the model's type from the rest of the command.
pub(super) type CustomCheck<'a> =
    &'a dyn Fn(OfflineCheck<'_>, &[Operation]) -> anyhow::Result<CheckResults>;

impl CheckArgs {
    /// Runs the command with a model written in Rust.
    pub(crate) fn run_with<M>(&self, model: &M) -> anyhow::Result<Exit>
    where
        M: HistoryModel + Clone + 'static,
    {
        if self.model.is_some() || self.model_command.is_some() {
            let reason = "this program has its own model: omit --model and --model-command";
            return Err(BadArguments(reason.to_owned()).into());
        }
        self.check_files(Some(
            &|check, operations| Ok(check.run_custom(model.clone(), operations)?),
        ))
    }

    /// Runs the command with the model that the program `command` implements.
    pub(super) fn run_with_program(&self, command: &str) -> anyhow::Result<Exit> {
        let limits = Limits {
            timeout: Duration::from_secs(self.timeout),
            memory: self.memory.saturating_mul(1 << 20),
        };
        let started = ExternalModel::start(command, &self.initial, limits);

        // A failure to start is reported for each history, so that it reaches the output files.
        self.check_files(Some(&|check, operations| {
            let model = started.clone().map_err(BadArguments)?;
            let results = model.check(check, operations);
            model.confirm_replies().map_err(BadArguments)?;
            let hint = model.take_unknown_outcome_hint();
            let mut results = results?;
            if let Some(hint) = hint {
                results.checks.iter_mut().for_each(|check| hints::append(check, &hint));
            }
            Ok(results)
        }))
    }
}
