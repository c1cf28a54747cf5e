//! Tracks the trials that the leader has stopped waiting for, because their threads cannot be ended.
//!
//! Each such thread holds a copy of the state, and may use a whole core. So its input is refused
//! while it runs, and so is any method that has [`THREADS_PER_METHOD_MAX`] of them. A call that
//! returns was only slow, and raises the [time limit](StuckTrials::limit). A call that is ended
//! because its tables have expired may be slow too, and raises the limit of its own retries.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use crate::{
    command::applier::TrialRefusal,
    runtime::{Runtime, sync::Mutex},
    strong::context::NodeContext,
    types::ids::Term,
    why::warnings::WarningKind,
};

/// With two, one bad input does not suspend its method.
const THREADS_PER_METHOD_MAX: usize = 2;

/// By how much one slow call can raise a time limit. Its node may just have been frozen.
const LIMIT_FACTOR_MAX: u32 = 8;

/// How many interrupted calls are remembered.
const INTERRUPTED_CALLS_MAX: usize = 16;

/// `tick`, `due`, or a variant of the command type. `None` if that type is not an enum.
pub(super) type Method = Option<&'static str>;

/// A call into the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) method: Method,
    /// Tells the calls of one method apart.
    pub(super) input: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct StuckTrial {
    pub(super) call: Call,
    /// The time limit that the call has outlasted.
    pub(super) limit: Duration,
}

/// How the thread of a stuck call has ended.
#[derive(Clone, Copy, Debug)]
pub(super) enum Ending {
    Returned,
    /// The lease on the tables has expired, so nobody knows whether the call would have returned.
    Interrupted,
    /// The call has failed, which does not show that more time would help.
    Failed,
}

#[derive(Debug, Default)]
pub(crate) struct StuckTrials(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    running: Vec<Call>,
    /// For each method, the last stuck call that has returned, and how long it took.
    returned: BTreeMap<Method, (StuckTrial, Duration)>,
    /// The latest interrupted calls, each with the limit for its next attempt.
    interrupted: VecDeque<StuckTrial>,
    last_term: Option<Term>,
}

impl Inner {
    fn method_limit(&self, call: Call, request_timeout: Duration) -> Duration {
        let Some(&(last, took)) = self.returned.get(&call.method) else { return request_timeout };
        let base = if last.call == call { last.limit } else { request_timeout };
        raised_limit(base, took)
    }
}

fn raised_limit(limit: Duration, took: Duration) -> Duration {
    (2 * took).min(LIMIT_FACTOR_MAX * limit)
}

impl StuckTrials {
    pub(super) fn on_stuck(&self, call: Call, term: Term) {
        let mut inner = self.0.lock();
        inner.running.push(call);
        inner.last_term = inner.last_term.max(Some(term));
    }

    /// Records that a stuck thread has ended, `took` after its call began.
    pub(super) fn on_end(&self, trial: StuckTrial, ending: Ending, took: Duration) {
        let mut inner = self.0.lock();
        if let Some(index) = inner.running.iter().position(|call| *call == trial.call) {
            inner.running.remove(index);
        }
        inner.interrupted.retain(|earlier| earlier.call != trial.call);

        match ending {
            Ending::Returned => drop(inner.returned.insert(trial.call.method, (trial, took))),
            Ending::Interrupted => {
                let limit = raised_limit(trial.limit, took);
                inner.interrupted.push_front(StuckTrial { limit, ..trial });
                inner.interrupted.truncate(INTERRUPTED_CALLS_MAX);
            }
            Ending::Failed => {}
        }
    }

    /// Returns how long `call` may run in a trial: twice as long as its method's last stuck call
    /// took, or as it ran itself before it was interrupted.
    ///
    /// The limit is capped, so that a node that is blocked again still hands over in time. Only the
    /// retries of one call raise the cap, so that even a very slow call succeeds in the end.
    pub(super) fn limit(&self, call: Call, request_timeout: Duration) -> Duration {
        let inner = self.0.lock();
        let limit = inner.method_limit(call, request_timeout);
        let interrupted = inner.interrupted.iter().find(|trial| trial.call == call);
        interrupted.map_or(limit, |trial| limit.max(trial.limit))
    }

    /// The term in which a trial last got stuck.
    pub(crate) fn last_term(&self) -> Option<Term> {
        self.0.lock().last_term
    }

    /// The calls that are still running.
    pub(super) fn calls(&self) -> Vec<Call> {
        self.0.lock().running.clone()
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
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    fn call(method: &'static str, input: u64) -> Call {
        Call { method: Some(method), input }
    }

    fn get_stuck(trials: &StuckTrials, input: u64) -> StuckTrial {
        let call = call("A", input);
        trials.on_stuck(call, 1);
        StuckTrial { call, limit: trials.limit(call, TIMEOUT) }
    }

    /// Ends a stuck call. Returns the limits of that call, of another input and of another method.
    fn limits_after(trials: &StuckTrials, ending: Ending, secs: u64) -> [u64; 3] {
        trials.on_end(get_stuck(trials, 1), ending, Duration::from_secs(secs));
        [call("A", 1), call("A", 2), call("B", 1)].map(|call| trials.limit(call, TIMEOUT).as_secs())
    }

    #[test]
    fn a_thread_bars_its_input_until_it_ends() {
        let trials = StuckTrials::default();
        let refusal = |method, input| call(method, input).refusal(&trials.calls());

        get_stuck(&trials, 1);
        assert_eq!([refusal("A", 1), refusal("A", 2)], [Some(TrialRefusal::Stuck), None]);

        let second = get_stuck(&trials, 2);
        assert_eq!([refusal("A", 3), refusal("B", 1)], [Some(TrialRefusal::MethodStuck), None]);

        trials.on_end(second, Ending::Failed, TIMEOUT);
        assert_eq!([refusal("A", 1), refusal("A", 2)], [Some(TrialRefusal::Stuck), None]);
    }

    #[test]
    fn a_call_that_returns_raises_the_limit_of_its_method_up_to_a_cap() {
        let trials = StuckTrials::default();
        assert_eq!(limits_after(&trials, Ending::Failed, 12), [5, 5, 5]);
        assert_eq!(limits_after(&trials, Ending::Returned, 12), [24, 24, 5]);
        assert_eq!(limits_after(&trials, Ending::Returned, 50), [100, 40, 5]);
        assert_eq!(limits_after(&trials, Ending::Returned, 3_600), [800, 40, 5]);
    }

    #[test]
    fn an_interrupted_call_raises_only_its_own_limit_until_it_fails() {
        let trials = StuckTrials::default();
        assert_eq!(limits_after(&trials, Ending::Interrupted, 6), [12, 5, 5]);
        assert_eq!(limits_after(&trials, Ending::Interrupted, 13), [26, 5, 5]);
        assert_eq!(limits_after(&trials, Ending::Interrupted, 3_600), [208, 5, 5]);
        assert_eq!(limits_after(&trials, Ending::Failed, 300), [5, 5, 5]);
    }
}
