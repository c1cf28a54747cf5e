//! The interface of a workload that runs on real processes.
//!
//! A [`Script`] generates [`Action`]s, translates their replies into history events, chooses the
//! final reads, and checks the resulting [`Evidence`]. It performs no I/O: [`crate::processes::client::load`]
//! paces and sends the requests.
//!
//! Client errors are classified as `fail` or `info` only in [`failed`], and only by
//! [`sixbells::Error::is_definite`].

use std::fmt::Debug;

use sixbells_checker::{
    OpError,
    budget::Budget,
    history::{Clock, Completion, Event, Operation},
    report::Check,
};
use sixbells_jepsen::{
    generator::{Op, OpResult},
    internal::replay::Typed,
};
use sixbells_test::generator::Invocation;

use crate::machine::Workbench;

/// The generator and checkers of a workload on real processes.
pub trait Script: Debug + Send + Sync {
    /// Returns the operations to run before the first fault, in order.
    fn setup(&self) -> Vec<Action> {
        Vec::new()
    }

    /// Whether the run includes a `Mirror` that checks watches
    /// and change feeds.
    fn is_watched(&self) -> bool {
        false
    }

    /// Whether the checks depend on cluster time, which requires a majority of correct wall clocks.
    fn goes_by_time(&self) -> bool {
        false
    }

    /// Creates the generator for one worker.
    fn generator(&self, worker: u64) -> Box<dyn Generator>;

    /// Translates a reply into the completion to record in the history.
    fn completion(&self, action: &Action, reply: &Reply) -> Completion;

    /// Returns the final reads, each with the node to send it to. They are retried until they
    /// succeed.
    fn final_reads(&self, nodes: &[u64], events: &[Event]) -> Vec<(u64, Action)>;

    /// Runs the workload's checkers.
    ///
    /// # Errors
    /// Fails if the history contains a malformed operation.
    fn check(&self, evidence: &Evidence<'_>, budget: &mut Budget) -> Result<Vec<Check>, OpError>;
}

/// The input to a workload's checkers.
#[derive(Clone, Copy, Debug)]
pub struct Evidence<'a> {
    /// The clock of the history's timestamps.
    pub clock: Clock,
    /// The history.
    pub operations: &'a [Operation],
    /// The history in the state machine's own types, without definite failures.
    pub typed: &'a [Typed<Workbench>],
    /// The numbers of the commands in the order in which the nodes applied them, or empty if
    /// unknown.
    pub order: &'a [u64],
}

/// Generates an endless sequence of operations for one worker.
pub trait Generator: Debug + Send {
    /// Returns the next operation.
    fn next_operation(&mut self) -> Action;

    /// Called with each reply that the worker receives.
    fn observe(&mut self, action: &Action, reply: &Reply);
}

/// A request together with its representation in the history.
#[derive(Clone, Debug)]
pub struct Action {
    /// The invocation to record in the history.
    pub invocation: Invocation,
    /// The request to send to the cluster.
    pub request: Request,
}

/// A command or query for the `Workbench`.
pub type Request = Op<Workbench>;

/// The result of a [`Request`].
pub type Reply = OpResult<Workbench>;

/// Classifies a client error as `fail` if it is definite, and as `info` otherwise.
pub fn failed(error: &sixbells::Error) -> Completion {
    match error.is_definite() {
        true => Completion::Fail(error.to_string()),
        false => Completion::Info(error.to_string()),
    }
}

/// Classifies a reply of the wrong type as `info`, because the operation may have taken effect.
pub(super) fn unexpected_reply(reply: &Reply) -> Completion {
    Completion::Info(format!("unexpected response: {reply:?}"))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// Recording an unknown outcome as `fail` causes false violations, and recording a definite
    /// failure as `info` hides real ones.
    #[test]
    fn only_a_definite_error_is_a_failure() {
        let definite = sixbells::Error::NotLeader { leader: None };
        assert_matches!(failed(&definite), Completion::Fail(_));
        let unknown = sixbells::Error::Unknown("timed out".into());
        assert_matches!(failed(&unknown), Completion::Info(_));
        assert_matches!(failed(&sixbells::Error::SessionExpired), Completion::Info(_));
    }
}
