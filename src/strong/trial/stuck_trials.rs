//! Tracks the trials that the leader has stopped waiting for, because their threads cannot be ended.
//!
//! Each such thread holds a copy of the state, and may use a whole core. So its input is refused
//! while it runs, and so is any method that has [`THREADS_PER_METHOD_MAX`] of them. A thread that
//! ends shows that its call was only slow, and raises the [time limit](StuckTrials::limit).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Weak,
    time::Duration,
};

use crate::{
    command::applier::TrialRefusal,
    runtime::{
        Runtime,
        sync::{Mutex, MutexGuard},
    },
    strong::{context::NodeContext, shared::stats::apply_progress::RunningCall},
    types::ids::Term,
    why::warnings::WarningKind,
};

/// With two, one bad input does not suspend its method.
const THREADS_PER_METHOD_MAX: usize = 2;

/// `tick`, `due`, or a variant of the command type. `None` if that type is not an enum.
pub(super) type Method = Option<&'static str>;

/// A call into the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) method: Method,
    /// Tells the calls of one method apart.
    pub(super) input: u64,
}

#[derive(Debug)]
pub(super) struct StuckTrial {
    pub(super) call: Call,
    /// The time limit that the call has outlasted.
    pub(super) limit: Duration,
    /// A value that is dropped when the thread ends.
    pub(super) thread: Weak<RunningCall>,
}

#[derive(Debug, Default)]
pub(crate) struct StuckTrials(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    running: Vec<StuckTrial>,
    /// For each method, the last stuck trial that has ended.
    ended: BTreeMap<Method, StuckTrial>,
    last_term: Option<Term>,
}

impl StuckTrials {
    pub(super) fn record(&self, trial: StuckTrial, term: Term) {
        let mut inner = self.lock();
        inner.running.push(trial);
        inner.last_term = inner.last_term.max(Some(term));
    }

    /// Returns how long `call` may run in a trial.
    ///
    /// The limit doubles with each retry of one slow call. For the other calls of its method, it doubles
    /// only once, so that a node that is blocked again and again still hands over quickly.
    pub(super) fn limit(&self, call: Call, request_timeout: Duration) -> Duration {
        match self.lock().ended.get(&call.method) {
            Some(ended) if ended.call == call => 2 * ended.limit,
            Some(_) => 2 * request_timeout,
            None => request_timeout,
        }
    }

    /// The term in which a trial last got stuck.
    pub(crate) fn last_term(&self) -> Option<Term> {
        self.lock().last_term
    }

    /// The calls that are still running.
    pub(super) fn calls(&self) -> Vec<Call> {
        self.lock().running.iter().map(|trial| trial.call).collect()
    }

    /// Raises or clears the warning about the calls that are still running.
    pub(crate) fn update_warning<R: Runtime>(&self, ctx: &NodeContext<R>) {
        let calls = self.calls();
        let methods: BTreeSet<_> =
            calls.iter().map(|call| call.method.unwrap_or("apply")).collect();
        let text = (!methods.is_empty()).then(|| {
            format!(
                "a call of `{}` on node {} has outlasted `request_timeout`, and is still running",
                Vec::from_iter(methods).join("` and of `"),
                ctx.identity.node
            )
        });
        ctx.warnings.set_without_logging(WarningKind::StuckTrial, text);
    }

    /// Locks the list, and removes the threads that have ended.
    fn lock(&self) -> MutexGuard<'_, Inner> {
        let mut inner = self.0.lock();
        let Inner { running, ended, .. } = &mut *inner;
        for trial in running.extract_if(.., |trial| trial.thread.strong_count() == 0) {
            ended.insert(trial.call.method, trial);
        }
        inner
    }
}

impl Call {
    /// Returns why this call must not be tried while the `stuck` ones are running.
    pub(super) fn refusal(self, stuck: &[Call]) -> Option<TrialRefusal> {
        if stuck.contains(&self) {
            return Some(TrialRefusal::Stuck);
        }
        self.is_method_stuck(stuck).then_some(TrialRefusal::MethodStuck)
    }

    pub(super) fn is_method_stuck(self, stuck: &[Call]) -> bool {
        stuck.iter().filter(|call| call.method == self.method).count() >= THREADS_PER_METHOD_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_thread_bars_its_input_until_it_ends_and_then_raises_the_limit_of_its_method() {
        let trials = StuckTrials::default();
        let call = |method, input| Call { method: Some(method), input };
        let refusal = |method, input| call(method, input).refusal(&trials.calls());
        let timeout = Duration::from_secs(5);
        let limit_of = |method, input| trials.limit(call(method, input), timeout).as_secs();
        let get_stuck = |input| {
            let thread = Arc::default();
            let limit = trials.limit(call("A", input), timeout);
            let trial =
                StuckTrial { call: call("A", input), limit, thread: Arc::downgrade(&thread) };
            trials.record(trial, 1);
            thread
        };

        let _endless = get_stuck(1);
        assert_eq!([refusal("A", 1), refusal("A", 2)], [Some(TrialRefusal::Stuck), None]);

        let slow = get_stuck(2);
        assert_eq!([refusal("A", 3), refusal("B", 1)], [Some(TrialRefusal::MethodStuck), None]);

        drop(slow);
        assert_eq!(refusal("A", 2), None);
        assert_eq!([limit_of("A", 2), limit_of("A", 3), limit_of("B", 2)], [10, 10, 5]);

        drop(get_stuck(2));
        assert_eq!([limit_of("A", 2), limit_of("A", 3)], [20, 10]);
    }
}
