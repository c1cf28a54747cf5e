//! Checks recorded histories of a sixbells service, with its own state machine as the model.

use std::process::ExitCode;

use sixbells::StateMachine;

use super::machine_model::MachineModel;

/// The entry point of a program that checks whether histories of the service `S` are linearizable.
///
/// The program takes the files and options of `sixbells-checker check`, except `--model`, and has
/// the same reports and exit codes. Put it in `examples/check.rs`, for example:
///
/// ```no_run
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Bank;
/// # impl sixbells::StateMachine for Bank {
/// #     type Command = ();
/// #     type Response = ();
/// #     type Query = ();
/// #     type Answer = ();
/// #     fn apply(&mut self, (): ()) {}
/// #     fn query(&self, (): ()) {}
/// # }
/// fn main() -> std::process::ExitCode {
///     sixbells_jepsen::check_histories::<Bank>()
/// }
/// ```
///
/// Record a command as a `write` and a query as a `read`. The `input` and `output` are your own
/// types, as `serde_json` writes them. If a call returns an error, set `type` to `fail` if the error
/// [is definite](sixbells::Error::is_definite), and to `info` otherwise.
///
/// ```json
/// {"client":1,"f":"write","input":{"Deposit":["ann",5]},"output":{"Ok":5},"call":10,"return":20}
/// {"client":2,"f":"write","input":{"Deposit":["bob",1]},"type":"info","call":15}
/// {"client":1,"f":"read","input":{"Balance":"ann"},"output":5,"call":30,"return":40}
/// ```
///
/// If the commands and queries on different keys are independent, add a `key` field to every
/// record. Each key is then checked on its own state, which is much faster.
///
/// # What it cannot check
///
/// - **Timers and time.** The model never calls [`tick`](StateMachine::tick), and calls
///   [`apply`](StateMachine::apply) without the cluster's time, log index or client. A result that
///   depends on any of them is reported as a violation. Use [`sim::Test`](crate::sim::Test) for
///   such a service.
/// - **Mistakes in `apply` and `query`**, because they define the correct results.
/// - **Weaker guarantees.** Leave local and bounded-staleness reads out of the history. Eventual
///   mode is not linearizable.
/// - **A cluster that already has data.** The model starts from `S::default()`, so the history must
///   include every command since then, all handled by this version of `S`.
///
/// The search tries commands in orders that never occurred. If `apply` panics on one of them, the
/// program exits with 255.
pub fn check_histories<S: StateMachine>() -> ExitCode {
    sixbells_checker::command::main_with(&MachineModel::<S>::for_files())
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, time::Duration};

    use serde::{Deserialize, Serialize};
    use sixbells_checker::OpError;

    use super::*;
    use crate::{
        checker::{Verdict, budget::Budget, linearizable},
        history::{Format, Operations},
    };

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Bank(BTreeMap<String, u64>);

    #[derive(Clone, Debug, Serialize, Deserialize)]
    enum Command {
        Deposit(String, u64),
    }

    impl StateMachine for Bank {
        type Command = Command;
        type Response = u64;
        type Query = String;
        type Answer = Option<u64>;

        fn apply(&mut self, Command::Deposit(account, amount): Command) -> u64 {
            let balance = self.0.entry(account).or_default();
            *balance += amount;
            *balance
        }

        fn query(&self, account: String) -> Option<u64> {
            self.0.get(&account).copied()
        }
    }

    /// Checks a deposit of 5 and a deposit of 1 that timed out, followed by a read of `balance`.
    fn check(balance: &str) -> Result<Verdict, OpError> {
        let history = r#"
            {"client":1,"f":"write","input":{"Deposit":["ann",5]},"output":5,"call":1,"return":2}
            {"client":2,"f":"write","input":{"Deposit":["ann",1]},"type":"info","call":3}
            {"client":1,"f":"read","input":"ann","output":BALANCE,"call":4,"return":5}"#;
        let Operations { operations, clock, .. } =
            Operations::parse("history", &history.replace("BALANCE", balance), Format::Auto)
                .unwrap();
        let model = &mut MachineModel::<Bank>::for_files();
        let budget = &mut Budget::new(Duration::MAX, 1 << 28);
        linearizable::check_operations(model, &operations, clock, &[], budget).map(Verdict::from)
    }

    #[test]
    fn command_with_an_unknown_outcome_may_or_may_not_be_applied() {
        for balance in ["5", "6"] {
            assert_eq!(check(balance).unwrap().word(), "valid");
        }
    }

    #[test]
    fn violation_is_explained_in_the_types_of_the_service() {
        let Ok(Verdict::Invalid { explanation }) = check("null") else { panic!("no violation") };
        for part in [r#"process 1 sent the query "ann" and got None"#, r#"{"ann":5} or {"ann":6}"#]
        {
            assert!(explanation.sentence.contains(part), "{explanation}");
        }
    }

    #[test]
    fn result_of_another_type_is_an_input_error() {
        let error = check(r#""five""#).unwrap_err();
        assert!(error.reason.starts_with("cannot read the answer: invalid type"), "{error}");
    }
}
