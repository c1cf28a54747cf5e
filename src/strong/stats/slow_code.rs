//! Reports slow calls to the application's `apply`, `tick` and `query`.
//!
//! A slow call increments a metric and raises a warning that names the command or query. The
//! admin port shows warnings, so a name comes only from the schema, and never from the value.
//! [`watchdog`](crate::runtime::watchdog) keeps the node responsive during such calls.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    command::batch::ProposalBatch,
    runtime::{Runtime, watchdog},
    schema::Schema,
    telemetry::metric,
    why::warnings::{WarningKind, Warnings},
};

/// A call that takes at least this long is reported, since it delays other requests.
pub(crate) const SLOW_CALL_THRESHOLD: Duration = Duration::from_millis(200);

/// The maximum number of command names to list for a slow batch.
const NAMES_MAX: usize = 3;

/// How long user code took for one entry, excluding the wait for the state lock.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ApplyTiming {
    /// The time in `StateMachine::tick`, which fires the timers that are due.
    pub(crate) tick: Duration,
    /// The time to apply all commands in the entry.
    pub(crate) apply: Duration,
}

/// Reports the slower of an entry's `tick` and `apply`, if it exceeds the threshold.
pub(crate) fn check_apply<R: Runtime>(
    warnings: &Warnings<R>,
    commands: &Schema,
    batch: &ProposalBatch,
    timing: ApplyTiming,
) {
    if timing.tick.max(timing.apply) < SLOW_CALL_THRESHOLD {
        return;
    }
    if timing.tick > timing.apply {
        return report_slow_call(warnings, "tick", "", 1, timing.tick);
    }
    // Internal proposals, such as opening a session, carry no command.
    let proposals = || batch.proposals().filter(|proposal| !proposal.command().is_empty());
    let names: BTreeSet<&str> =
        proposals().filter_map(|proposal| commands.variant_of(proposal.command())).collect();
    let names = Vec::from_iter(names.into_iter().take(NAMES_MAX));
    report_slow_call(warnings, "apply", &names.join("` or `"), proposals().count(), timing.apply);
}

/// Reports a slow query.
pub(crate) fn report_query<R: Runtime>(
    warnings: &Warnings<R>,
    queries: &Schema,
    query: &[u8],
    elapsed: Duration,
) {
    report_slow_call(warnings, "query", queries.variant_of(query).unwrap_or_default(), 1, elapsed);
}

/// Reports a slow closure of `Node::read_with`, which delays commands as a query does.
pub(crate) fn report_read_with<R: Runtime>(warnings: &Warnings<R>, elapsed: Duration) {
    report_slow_call(warnings, "query", "read_with", 1, elapsed);
}

/// Counts and warns of a slow call to `method`. `name` is the command or query, or empty.
/// `elapsed` is the total for all `calls`, because the commands of an entry are timed together.
fn report_slow_call<R: Runtime>(
    warnings: &Warnings<R>,
    method: &'static str,
    name: &str,
    calls: usize,
    elapsed: Duration,
) {
    watchdog::on_slow_call();
    metric::SLOW_CODE.add_labelled(&[("op", method)], 1);
    let subject = if name.is_empty() { String::new() } else { format!(" for `{name}`") };
    let total = if calls > 1 { format!(" (total for {calls} commands)") } else { String::new() };
    let text = format!(
        "`{method}` took {} ms{subject}{total}, which delays other requests; do less work in each \
         call",
        elapsed.as_millis()
    );
    warnings.raise(WarningKind::SlowCode, text);
}
