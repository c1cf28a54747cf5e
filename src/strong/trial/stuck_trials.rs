//! Tracks the trials that the leader has stopped waiting for, because their threads cannot be ended.
//!
//! Each such thread holds a copy of the state, and may use a whole core. So its input is refused
//! while it runs, and so is any method that has [`THREADS_PER_METHOD_MAX`] of them. A call that
//! returns was only slow, and raises the [time limit](StuckTrials::limit).

use std::{
    collections::{BTreeMap, BTreeSet},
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

#[derive(Debug, Default)]
pub(crate) struct StuckTrials(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    running: Vec<Call>,
    /// For each method, the last stuck call that has returned, and how long it took.
    returned: BTreeMap<Method, (StuckTrial, Duration)>,
    last_term: Option<Term>,
}

impl StuckTrials {
    pub(super) fn on_stuck(&self, call: Call, term: Term) {
        let mut inner = self.0.lock();
        inner.running.push(call);
        inner.last_term = inner.last_term.max(Some(term));
    }

    /// Records that a stuck thread has ended. `returned_after` is `None` if its call has failed, which
    /// does not show that more time would help.
    pub(super) fn on_end(&self, trial: StuckTrial, returned_after: Option<Duration>) {
        let mut inner = self.0.lock();
        if let Some(index) = inner.running.iter().position(|call| *call == trial.call) {
            inner.running.remove(index);
        }
        if let Some(took) = returned_after {
            inner.returned.insert(trial.call.method, (trial, took));
        }
    }

    /// Returns how long `call` may run in a trial: twice as long as its method's last stuck call took.
    ///
    /// The limit is capped, so that a node that is blocked again still hands over in time. Only the
    /// retries of one call raise the cap, so that even a very slow call succeeds in the end.
    pub(super) fn limit(&self, call: Call, request_timeout: Duration) -> Duration {
        let Some((last, took)) = self.0.lock().returned.get(&call.method).copied() else {
            return request_timeout;
        };
        let base = if last.call == call { last.limit } else { request_timeout };
        (2 * took).min(LIMIT_FACTOR_MAX * base)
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

    #[test]
    fn a_thread_bars_its_input_until_it_ends() {
        let trials = StuckTrials::default();
        let refusal = |method, input| call(method, input).refusal(&trials.calls());

        get_stuck(&trials, 1);
        assert_eq!([refusal("A", 1), refusal("A", 2)], [Some(TrialRefusal::Stuck), None]);

        let second = get_stuck(&trials, 2);
        assert_eq!([refusal("A", 3), refusal("B", 1)], [Some(TrialRefusal::MethodStuck), None]);

        trials.on_end(second, None);
        assert_eq!([refusal("A", 1), refusal("A", 2)], [Some(TrialRefusal::Stuck), None]);
    }

    #[test]
    fn a_call_that_returns_raises_the_limit_of_its_method_up_to_a_cap() {
        let trials = StuckTrials::default();
        let limits_after = |secs: Option<u64>| {
            trials.on_end(get_stuck(&trials, 1), secs.map(Duration::from_secs));
            let calls = [call("A", 1), call("A", 2), call("B", 1)];
            calls.map(|call| trials.limit(call, TIMEOUT).as_secs())
        };

        assert_eq!(limits_after(None), [5, 5, 5]);
        assert_eq!(limits_after(Some(12)), [24, 24, 5]);
        assert_eq!(limits_after(Some(50)), [100, 40, 5]);
        assert_eq!(limits_after(Some(3_600)), [800, 40, 5]);
    }
}
