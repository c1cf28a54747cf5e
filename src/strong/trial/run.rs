//! Runs one trial on another thread, and limits how long the leader waits for it.
//!
//! A trial has two limits:
//!
//! - If one call outlasts `Config::request_timeout`, that call fails as
//!   [stuck](super::stuck_trials).
//! - If the entry outlasts half of that time, the trial skips the remaining commands, and no-ops
//!   replace them. A leader that alone is slow thus gets to log an entry, on which a follower can
//!   overtake it. The first command, and a batch that has begun, are always tried to their end.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;

use super::{
    state_copy::{Culprit, Fault, StateCopy, Verdict},
    stuck_trials::{Call, Ending, StuckTrial, StuckTrials},
};
use crate::{
    command::{
        batch::{ProposalBatch, offset_in_entry, position},
        version::ClusterVersion,
    },
    error::panic::PanickedCommand,
    machine::erased::MachineVtable,
    runtime::{Instant, Runtime, watchdog::run_user_code},
    strong::{
        backpressure::proposal_queue::{InflightBatch, is_command},
        context::NodeContext,
        stats::apply_progress::RunningCall,
    },
    types::{
        ids::{NodeId, Term},
        time::Time,
    },
    why::warnings::WarningKind,
};

/// The call to `due` after an entry.
pub(super) const DUE: Call = Call { method: Some("due"), input: 0 };

/// How often to look at which command is running.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

pub(super) async fn run<R: Runtime>(
    ctx: &NodeContext<R>,
    stuck_trials: &Arc<StuckTrials>,
    copy: StateCopy<R>,
    entry: &mut InflightBatch,
    time: Option<Time>,
    version: ClusterVersion,
) -> Verdict<R> {
    let index = copy.last.index + 1;
    let batch = entry.encode(time);
    let mut trial = RunningTrial::new(ctx, stuck_trials, &copy, batch.clone());
    let started = trial.position_since;
    let lease = Arc::downgrade(&copy.lease);
    let mut thread = Box::pin(apply(ctx.identity.node, copy, batch, trial.call.clone()));

    let verdict = loop {
        if let Ok(verdict) = R::timeout(PROGRESS_INTERVAL, &mut thread).await {
            break verdict;
        }
        if let Some((culprit, stuck)) = trial.record_if_stuck() {
            lease.upgrade().inspect(|lease| lease.abandon());
            report_stuck_trial(ctx, stuck_trials);
            ctx.spawner.spawn(wait_for_end(
                stuck_trials.clone(),
                stuck,
                trial.position_since,
                thread,
            ));
            break Verdict::Failed(culprit, Fault::Stuck);
        }
        if R::Instant::now() - started >= trial.timeout / 2
            && let Some(running) = trial.position
            && let Some(cut) = entry.next_cut(offset_in_entry(running))
        {
            trial.call.ask_to_stop_at(position(index, cut));
        }
    };

    if let Some(cut) = trial.call.stopped_at() {
        entry.cut_short(offset_in_entry(cut), version);
    }

    // A shorter trial may have spent most of its time waiting for a thread.
    let elapsed = R::Instant::now() - started;
    if elapsed >= PROGRESS_INTERVAL {
        ctx.stats.apply_window.record_trial(entry.commands().count(), elapsed);
    }
    verdict
}

/// Raises the warning at once, because a caller that is refused may ask `why`. Logs from another task,
/// because a blocked log writer may be what the call is stuck on.
fn report_stuck_trial<R: Runtime>(ctx: &NodeContext<R>, stuck_trials: &StuckTrials) {
    stuck_trials.update_warning(ctx);
    if let Some(warning) = ctx.warnings.message(WarningKind::StuckTrial) {
        ctx.spawner.spawn(async move { run_user_code(|| tracing::warn!("{warning}")) });
    }
}

/// Waits for the thread of a stuck call that began at `started`, and records how it has ended.
async fn wait_for_end<R: Runtime>(
    stuck_trials: Arc<StuckTrials>,
    stuck: StuckTrial,
    started: R::Instant,
    thread: BoxFuture<'static, Verdict<R>>,
) {
    let ending = match thread.await {
        Verdict::Passed(..) => Ending::Returned,
        Verdict::Inconclusive => Ending::Interrupted,
        Verdict::Failed(..) | Verdict::ReadStaleTime(_) => Ending::Failed,
    };
    stuck_trials.on_end(stuck, ending, R::Instant::now() - started);
    run_user_code(|| tracing::info!("a call that outlasted `request_timeout` has ended"));
}

/// Watches the thread of a trial.
struct RunningTrial<R: Runtime> {
    call: Arc<RunningCall>,
    /// The position that was last seen running. `None` before and after the proposals.
    position: Option<u64>,
    position_since: R::Instant,

    batch: ProposalBatch,
    tick: Option<Call>,
    term: Term,
    timeout: Duration,
    machine: MachineVtable,
    stuck_trials: Arc<StuckTrials>,
}

impl<R: Runtime> RunningTrial<R> {
    fn new(
        ctx: &NodeContext<R>,
        stuck_trials: &Arc<StuckTrials>,
        copy: &StateCopy<R>,
        batch: ProposalBatch,
    ) -> Self {
        Self {
            tick: copy.tick_at(batch.time()),
            term: copy.last.term,
            call: Arc::default(),
            position: None,
            position_since: R::Instant::now(),
            batch,
            timeout: ctx.config.request_timeout,
            machine: ctx.machine,
            stuck_trials: stuck_trials.clone(),
        }
    }

    /// Notes which call is running, and records it as stuck if it has outlasted its limit.
    fn record_if_stuck(&mut self) -> Option<(Culprit, StuckTrial)> {
        let position = self.call.position();
        if position != self.position {
            self.position = position;
            self.position_since = R::Instant::now();
        }

        let elapsed = R::Instant::now() - self.position_since;
        if elapsed < self.timeout {
            return None;
        }
        let (culprit, call) = self.running_call();
        let limit = self.stuck_trials.limit(call, self.timeout);
        if elapsed < limit {
            return None;
        }

        self.stuck_trials.on_stuck(call, self.term);
        Some((culprit, StuckTrial { call, limit }))
    }

    fn running_call(&self) -> (Culprit, Call) {
        let Some(position) = self.position else { return (Culprit::Due, DUE) };
        // A command never shares its position with a `tick`.
        if let Some(tick) = self.tick
            && offset_in_entry(position) == 0
        {
            return (Culprit::Tick, tick);
        }

        // Outside a command, only the call to `due` that looks for an expired timer can run.
        let proposal = self.batch.proposals().nth(offset_in_entry(position));
        let Some(proposal) = proposal.filter(is_command) else { return (Culprit::Due, DUE) };
        let call = call_of(self.machine, proposal.command());
        (Culprit::Command(PanickedCommand { position, variant: call.method }), call)
    }
}

pub(super) fn call_of(machine: MachineVtable, command: &[u8]) -> Call {
    let method = (machine.app_schema)().command.variant_of(command);
    Call { method, input: crc32fast::hash(command).into() }
}

#[cfg(not(any(test, feature = "plant")))]
async fn apply<R: Runtime>(
    _node: NodeId,
    copy: StateCopy<R>,
    batch: ProposalBatch,
    call: Arc<RunningCall>,
) -> Verdict<R> {
    R::blocking(move || copy.apply(batch, &call)).await.unwrap_or(Verdict::Inconclusive)
}

/// Also spends the simulated time that the test hooks charge for the calls.
#[cfg(any(test, feature = "plant"))]
async fn apply<R: Runtime>(
    node: NodeId,
    copy: StateCopy<R>,
    batch: ProposalBatch,
    call: Arc<RunningCall>,
) -> Verdict<R> {
    use crate::runtime::test_hooks::apply_cost::{apply_cost, simulate_call, take_stuck_call};

    let is_charged = !apply_cost(node).is_zero();
    if is_charged {
        for (offset, proposal) in batch.proposals().enumerate() {
            let position = position(copy.last.index + 1, offset);
            if !call.skips(position) && !proposal.command().is_empty() {
                call.begin(position);
                simulate_call::<R>(apply_cost, node).await;
            }
        }
    }

    let work = move || (copy.apply(batch, &call), take_stuck_call());
    let result = if is_charged { Ok(work()) } else { R::blocking(work).await };
    let Ok((verdict, stuck_call)) = result else { return Verdict::Inconclusive };
    if let Some(stuck_call) = stuck_call {
        stuck_call.simulate::<R>(node).await;
    }
    verdict
}
