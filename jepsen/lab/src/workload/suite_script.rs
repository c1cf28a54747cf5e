//! Runs a workload's suite on real processes, as for bank, claim, counter, append and lock.
//!
//! The typed operations are checked for linearizability, with the state machine as the
//! specification. Likely orders are tried before a full search, and each is verified by replay.
//!
//! The guarantees of eventual mode are checked in [`analysis`](crate::eventual::analysis).

use std::{collections::BTreeSet, fmt::Debug};

use rand::rngs::SmallRng;
use sixbells::{
    Time,
    runtime::{Runtime, TokioRuntime},
};
use sixbells_checker::{
    OpError, Verdict,
    budget::Budget,
    history::{Completion, Event},
    report::Check,
};
use sixbells_jepsen::{
    generator,
    internal::{replay, replay::Typed},
};
use sixbells_test::generator::rng;

use super::{Action, Evidence, Generator, Reply, Request, Script, Workload, history_format};
use crate::machine::Workbench;

/// Adapts a workload's suite to a [`Script`].
#[derive(Clone, Copy, Debug)]
pub struct SuiteScript {
    /// The workload.
    pub workload: Workload,
    /// The run's seed.
    pub seed: u64,
}

impl Script for SuiteScript {
    fn is_watched(&self) -> bool {
        self.workload == Workload::Watch
    }

    fn setup(&self) -> Vec<Action> {
        self.workload
            .suite()
            .setup
            .into_iter()
            .map(|command| action(Request::Write(command)))
            .collect()
    }

    fn generator(&self, worker: u64) -> Box<dyn Generator> {
        let inner = (self.workload.suite().generator)();
        Box::new(SuiteWorker { inner, rng: rng(self.seed, worker) })
    }

    fn completion(&self, action: &Action, reply: &Reply) -> Completion {
        history_format::completion(&action.invocation, &action.request, reply)
    }

    fn final_reads(&self, nodes: &[u64], _events: &[Event]) -> Vec<(u64, Action)> {
        let queries = self.workload.suite().final_reads;
        let mut reads = Vec::new();
        for &node in nodes {
            for query in &queries {
                reads.push((node, action(Request::Read(query.clone()))));
            }
        }
        reads
    }

    fn check(&self, evidence: &Evidence<'_>, budget: &mut Budget) -> Result<Vec<Check>, OpError> {
        let verdict = check_linearizable(evidence, budget);
        let name = format!("linearizable ({})", self.workload);
        Ok(vec![Check { name, verdict, details: serde_json::Value::Null }])
    }
}

/// Checks linearizability by trying the applied order, then the invocation order, then a search.
fn check_linearizable(evidence: &Evidence<'_>, budget: &mut Budget) -> Verdict {
    let Evidence { clock, typed, order, .. } = *evidence;
    // In eventual mode, the final order need not respect real time. If the commands commute, as
    // increments do, the invocation order is still a witness and avoids the search.
    let by_invocation = invocation_order(typed, order);
    let likely = [order, &by_invocation]
        .into_iter()
        .find(|order| replay::follow(typed, order, clock).is_ok());
    replay::check(typed, likely.unwrap_or(order), clock, budget).verdict
}

/// Returns the numbers of the applied commands, sorted by invocation time.
fn invocation_order(typed: &[Typed<Workbench>], order: &[u64]) -> Vec<u64> {
    let applied: BTreeSet<u64> = order.iter().copied().collect();
    let mut writes: Vec<_> = typed.iter().filter(|write| applied.contains(&write.number)).collect();
    writes.sort_by_key(|write| write.invoked);
    writes.into_iter().map(|write| write.number).collect()
}

/// The generator for one worker of a [`SuiteScript`].
struct SuiteWorker {
    inner: Box<dyn generator::Generator<Workbench>>,
    rng: SmallRng,
}

impl Debug for SuiteWorker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SuitedWorker").finish_non_exhaustive()
    }
}

impl Generator for SuiteWorker {
    fn next_operation(&mut self) -> Action {
        let wall_time_ms = u64::try_from(TokioRuntime::wall().as_millis()).unwrap_or(u64::MAX);
        action(self.inner.next_at(&mut self.rng, Time::from_millis(wall_time_ms)))
    }

    fn observe(&mut self, action: &Action, reply: &Reply) {
        self.inner.observe(&action.request, reply);
    }
}

pub(super) fn action(request: Request) -> Action {
    Action { invocation: history_format::invocation(&request), request }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sixbells_checker::history::Clock;
    use sixbells_jepsen::internal::replay::Act;

    use super::*;
    use crate::machine::{Answer, Command, Query, Response};

    fn typed(number: u64, act: Act<Workbench>) -> Typed<Workbench> {
        let (invoked, returned) = (number * 10, Some(number * 10 + 5));
        Typed { process: number, number, node: None, invoked, returned, act }
    }

    fn verdict(writes: [Command; 2], query: Query, answer: Answer) -> &'static str {
        let [first, second] = writes;
        let write = |command| Act::Write { command, response: Some(Response::Done) };
        let read = Act::Read { query, answer: Some(answer) };
        let typed = [typed(1, write(first)), typed(2, write(second)), typed(3, read)];
        let evidence =
            Evidence { clock: Clock::Nanoseconds, operations: &[], typed: &typed, order: &[2, 1] };
        let mut budget = Budget::new(Duration::from_mins(1), usize::MAX);
        check_linearizable(&evidence, &mut budget).word()
    }

    /// In each history, the nodes applied the two writes in the reverse of real-time order.
    #[test]
    fn reordered_writes_are_invalid_only_if_observable() {
        let add = |by| Command::Increment { key: 1, by };
        assert_eq!(verdict([add(1), add(2)], Query::Count(1), Answer::Count(3)), "valid");
        assert_eq!(verdict([add(1), add(2)], Query::Count(1), Answer::Count(2)), "invalid");
        let append = |value| Command::Append { key: 1, value };
        let list = Answer::List(vec![2, 1]);
        assert_eq!(verdict([append(1), append(2)], Query::List(1), list), "invalid");
    }

    #[test]
    fn generator_is_deterministic_and_labels_operations() {
        let operations = |seed| {
            let mut worker = SuiteScript { workload: Workload::Bank, seed }.generator(1);
            let mut values = Vec::new();
            for _ in 0..50 {
                let Action { invocation, request } = worker.next_operation();
                assert_eq!(invocation.f == "pay", matches!(request, Request::Write(_)));
                values.push(invocation.value());
            }
            values
        };
        assert_eq!(operations(7), operations(7));
        assert_ne!(operations(7), operations(8));
    }
}
