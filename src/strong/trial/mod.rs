//! Keeps a call that panics or hangs out of the log, by trying each entry on a copy of the state.
//!
//! With [`catch_panics`](crate::Builder::catch_panics), the leader keeps a private copy of the state
//! that runs ahead of the log. It applies each entry to that copy before it appends the entry. If a
//! command fails, the leader replaces it by a no-op, makes a new copy, and tries the entry again. If
//! `tick` fails, the leader [removes the entry's timestamp](timer_pause) instead.
//! Each command thus runs twice on the leader, which also [compares the two responses](responses).
//!
//! The trial misses a panic if `apply` is nondeterministic, or if the copy is inexact or cannot be
//! made. Such a panic stops the nodes that apply the entry.
//!
//! # Invariants
//!
//! - The trial only decides what enters the log, so a wrong verdict cannot lose a write.
//! - A tried entry is logged only directly after the entries that its copy included; see
//!   [`placement`].
//! - A caller learns of a verdict only once the entry commits in the copy's term, so a deposed
//!   leader's verdict never counts. A command that a slow trial has skipped has no verdict, and its
//!   caller may be told so at once.
//! - A command is told that it panicked only if the calls before it in its trial were logged, or
//!   belong to the same batch of its caller.
//! - An entry whose trial was inconclusive is never logged.
//! - An entry that has lost its timestamp holds no command that reads the time. Only a trial can
//!   show that, so such a command is never logged untried.

mod muted_log;
mod placement;
mod recent_panics;
mod responses;
mod run;
mod state_copy;
mod step;
mod stuck_trials;
mod timer_pause;
mod unordered;

use std::{collections::BTreeSet, mem, pin::pin, sync::Arc, time::Duration};

use openraft::async_runtime::watch::WatchReceiver;

use self::{
    placement::{Placement, Placer},
    recent_panics::RecentPanics,
    state_copy::{Fault, Prediction, StateCopy},
    step::{Attempt, Remedy, Step, next_step},
    stuck_trials::Call,
    timer_pause::TimerPause,
};
pub(super) use self::{responses::Expectation, stuck_trials::StuckTrials};
#[cfg(any(test, feature = "plant"))]
use crate::runtime::test_hooks::apply_cost::{copy_cost, simulate_call};
use crate::{
    command::{
        applier::{DueCheck, TrialRefusal},
        batch::offset_in_entry,
        version::ClusterVersion,
    },
    error::{CodedError, Error, panic::PanickedCommand},
    machine::clone_check::Fidelity,
    runtime::{Runtime, watchdog::run_user_code},
    strong::{
        backpressure::proposal_queue::{InflightBatch, ProposalQueue},
        context::NodeContext,
    },
    telemetry::metric,
    types::{
        ids::{LogId, Term},
        time::Time,
    },
    why::warnings::WarningKind,
};

/// Writes pause during a copy, so a failed copy or `tick` is repeated after this many copy times.
const COPY_RETRY_FACTOR: u32 = 20;
const COPY_RETRY_DELAY_MIN: Duration = Duration::from_secs(1);

/// A copy that pauses writes for longer than this raises a warning.
const SLOW_COPY: Duration = Duration::from_millis(500);

const SLOW_COPY_ADVICE: &str = "shrink the state, move large collections into tables, or turn \
                                `catch_panics` off. See docs/runbook.md#slow-copy";

/// How often to look at the log while a new copy waits for it to be applied.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// An entry that has passed its trial, and that the copy now includes.
pub(super) struct TriedEntry<'a, R: Runtime> {
    pub(super) expectation: Expectation<R>,
    pub(super) placement: Placement<'a>,
}

impl<R: Runtime> TriedEntry<'_, R> {
    /// Returns the log ID that Raft must find directly before this entry, if it has to check that.
    pub(super) fn required_predecessor(&self) -> Option<LogId> {
        let previous = self.expectation.prediction().previous();
        matches!(self.placement, Placement::Checked).then_some(previous)
    }
}

/// Tries the entries of the proposer's task.
pub(super) struct Trial<'a, R: Runtime> {
    ctx: &'a NodeContext<R>,
    proposals: &'a ProposalQueue,
    stuck_trials: &'a Arc<StuckTrials>,
    copy: Option<StateCopy<R>>,
    /// The uptime from which a copy that has failed may be repeated.
    retry_copy_at: Duration,
    timer_pause: Option<TimerPause>,
    recent_panics: RecentPanics,
    placer: Placer,
}

impl<'a, R: Runtime> Trial<'a, R> {
    pub(super) fn new(
        ctx: &'a NodeContext<R>,
        proposals: &'a ProposalQueue,
        stuck_trials: &'a Arc<StuckTrials>,
    ) -> Self {
        Self {
            ctx,
            proposals,
            stuck_trials,
            copy: None,
            retry_copy_at: Duration::ZERO,
            timer_pause: None,
            recent_panics: RecentPanics::default(),
            placer: Placer::default(),
        }
    }

    pub(super) fn has_copy(&self) -> bool {
        self.copy.is_some()
    }

    /// Refuses the commands of `entry` that fail, removes `time` if it fires a timer that fails, and
    /// restricts the entry to the copy's term. Returns `None` if the entry is to be appended without
    /// a verdict.
    ///
    /// # Errors
    /// A definite error, in which case the entry must not be appended.
    pub(super) async fn try_entry(
        &mut self,
        entry: &mut InflightBatch,
        time: &mut Option<Time>,
    ) -> Result<Option<TriedEntry<'a, R>>, Error> {
        let Some(version) = self.no_op_version(*time) else { return Ok(None) };
        self.discard_outdated_copy().await;
        if self.copy.is_none() {
            if !self.may_call_application(entry, *time).await? {
                return Ok(None);
            }
            self.make_copy(entry).await?;
        }

        // A `due` that hangs after a whole entry has no culprit to refuse, so allow only one.
        let is_due_stuck = self.stuck_trials.calls().contains(&run::DUE);
        let mut due_check =
            if is_due_stuck { DueCheck::AfterEachCommand } else { DueCheck::AfterEntry };
        // The commands before this offset have passed a trial.
        let mut passed_until = 0;

        loop {
            self.remove_known_failures(entry, time, passed_until, version)?;
            let Some(mut copy) = self.copy.take() else { break };
            copy.set_due_check(due_check);
            let term = copy.last.term;
            let predecessor = copy.prediction();

            let started = self.uptime();
            let verdict = run::run(self.ctx, self.stuck_trials, copy, entry, *time, version).await;
            let trial_time = self.uptime() - started;

            let placement = self.placer.place(self.ctx, entry).await;
            let last_log_index = self.ctx.raft.metrics().borrow_watched().last_log_index;
            let is_copy_wrong = predecessor.is_wrong(last_log_index);
            let attempt = Attempt { has_timestamp: time.is_some(), due_check, is_copy_wrong };

            let remedy = match next_step(verdict, attempt) {
                Step::Append(copy, outcomes) => {
                    let prediction = self.on_passed(copy, *time);
                    let expectation = Expectation::new(self.ctx, prediction, outcomes);
                    return Ok(Some(TriedEntry { expectation, placement }));
                }
                Step::Reject => return Err(inconclusive_error()),
                Step::Discard(verdict) => {
                    drop(placement);
                    drop(R::blocking(move || drop(verdict)).await);
                    self.make_copy(entry).await?;
                    continue;
                }
                Step::Repeat(remedy) => remedy,
            };
            // A membership change must not wait for a new copy.
            drop(placement);

            // A table also panics if its file is unreadable, which is not the application's fault.
            if let Some(reason) = self.ctx.state.checkpointer.fatal_error() {
                return Err(self.stop(reason));
            }
            self.report(&remedy);
            let copy_time = self.make_copy(entry).await?;

            match remedy {
                Remedy::RefuseCommand(command, fault) => {
                    passed_until = offset_in_entry(command.position);
                    self.refuse_culprit(entry, command, &fault, trial_time + copy_time, version);
                }
                Remedy::RefuseTimeReaders(positions) => {
                    self.refuse_time_readers(entry, &positions, copy_time, version)?;
                }
                Remedy::PauseTimers(fault) => {
                    let pause = TimerPause::new(term, fault, self.retry_at(copy_time), trial_time);
                    self.timer_pause = Some(pause);
                    entry.withdraw_panics(0, TrialRefusal::Withdrawn);
                    self.remove_timestamp(entry, time)?;
                }
                Remedy::FindCulpritOfDue if self.has_copy() => {
                    due_check = DueCheck::AfterEachCommand;
                }
                Remedy::FindCulpritOfDue | Remedy::RejectEntry => return Err(due_error()),
            }
        }

        self.pass_untried(entry, time).map(|()| None)
    }

    /// Restricts `entry` to the term of the copy, if there is one, and removes the calls that earlier
    /// trials have ruled out.
    fn remove_known_failures(
        &mut self,
        entry: &mut InflightBatch,
        time: &mut Option<Time>,
        passed_until: usize,
        version: ClusterVersion,
    ) -> Result<(), Error> {
        let Some(copy) = &self.copy else { return Ok(()) };
        let term = copy.last.term;
        if !entry.restrict_to_term(term) {
            return Err(self.ctx.not_leader_error());
        }

        // Every entry calls `due`, so no refusal of a command would keep another thread from hanging.
        let stuck = self.stuck_trials.calls();
        if run::DUE.is_method_stuck(&stuck) {
            return Err(due_error());
        }
        if copy.tick_at(*time).is_some_and(|tick| !self.may_try_tick(tick, &stuck, term)) {
            self.remove_timestamp(entry, time)?;
        }
        self.refuse_suspended(entry, &stuck, passed_until, version);
        Ok(())
    }

    fn on_passed(&mut self, copy: StateCopy<R>, time: Option<Time>) -> Prediction {
        if time.is_some() && self.timer_pause.take().is_some() {
            self.ctx.warnings.clear(WarningKind::TimersPaused);
        }
        self.copy.insert(copy).prediction()
    }

    /// Lets an entry into the log without a verdict, unless timers are paused. Its timestamp would then
    /// stop every node, and without one, its commands might read a stale time.
    fn pass_untried(
        &mut self,
        entry: &mut InflightBatch,
        time: &mut Option<Time>,
    ) -> Result<(), Error> {
        let term = self.ctx.raft.metrics().borrow_watched().current_term;
        self.timer_pause.take_if(|pause| pause.term != term);
        if self.timer_pause.is_none() && (time.is_some() || self.ctx.state.cluster_time().is_none())
        {
            return Ok(());
        }

        self.remove_timestamp(entry, time)?;
        if entry.commands().next().is_some() {
            let text =
                "timers are paused, and the leader cannot copy the state to try this command";
            return Err(Error::Unavailable(text.into()));
        }
        Ok(())
    }

    /// Returns `false` if `entry` has no command, and fires no timer in the term to which this then
    /// restricts it.
    async fn may_call_application(
        &self,
        entry: &mut InflightBatch,
        time: Option<Time>,
    ) -> Result<bool, Error> {
        let has_command = entry.commands().next().is_some();
        if has_command || time.is_none() {
            return Ok(has_command);
        }
        let term = self.wait_until_applied(entry).await?;
        let now = time.max(self.ctx.state.cluster_time());
        let is_due = self.ctx.state.next_timer().is_some_and(|due| Some(due) <= now);
        Ok(is_due || !entry.restrict_to_term(term))
    }

    /// Returns `false` while timers have to stay paused.
    fn may_try_tick(&mut self, tick: Call, stuck: &[Call], term: Term) -> bool {
        if tick.refusal(stuck).is_some() {
            let retry_at = Duration::ZERO;
            self.timer_pause = Some(TimerPause { term, retry_at, fault: Fault::Stuck });
            return false;
        }
        self.timer_pause.as_ref().is_none_or(|pause| self.uptime() >= pause.retry_at)
    }

    /// Keeps `entry` from firing a timer. Fails if nothing is then left to append.
    fn remove_timestamp(
        &self,
        entry: &InflightBatch,
        time: &mut Option<Time>,
    ) -> Result<(), Error> {
        *time = None;
        // Writes that are admitted from now on may be the first to get a timestamp again.
        self.ctx.stale_entries.on_pause(self.ctx.uptime.now_us());
        if let Some(pause) = &self.timer_pause {
            pause.warn(self.ctx);
        }
        if entry.is_empty() { Err(Error::Unavailable("timers are paused".into())) } else { Ok(()) }
    }

    fn stop(&self, reason: CodedError) -> Error {
        self.ctx.state.fail(reason.clone());
        Error::stopped(reason)
    }

    fn retry_at(&self, copy_time: Duration) -> Duration {
        self.uptime() + COPY_RETRY_DELAY_MIN.max(COPY_RETRY_FACTOR * copy_time)
    }

    /// Returns the version that a no-op repeats, unless a member may be too old to apply a no-op.
    fn no_op_version(&self, time: Option<Time>) -> Option<ClusterVersion> {
        let state = &self.ctx.state;
        if time.is_none() && !state.with_cached_summary(|state| state.has_cluster_version).ok()? {
            return None;
        }
        state.version()
    }

    pub(super) async fn discard_outdated_copy(&mut self) {
        let ctx = self.ctx;
        if let Some(copy) = self.copy.take_if(|copy| is_outdated(ctx, copy)) {
            drop(R::blocking(move || drop(copy)).await);
        }
    }

    /// Copies the state once it includes everything before `entry`. Returns how long copying took.
    async fn make_copy(&mut self, entry: &InflightBatch) -> Result<Duration, Error> {
        if self.uptime() < self.retry_copy_at {
            return Ok(Duration::ZERO);
        }
        self.wait_until_applied(entry).await?;

        let started = self.uptime();
        let mut copying = pin!(copy_state(self.ctx));
        self.copy = loop {
            if let Ok(copy) = R::timeout(SLOW_COPY, &mut copying).await {
                break copy;
            }
            self.warn_of_running_copy(self.uptime() - started);
        };
        let copy_time = self.uptime() - started;
        self.report_copy_time(copy_time);

        if self.copy.is_none() {
            self.retry_copy_at = self.retry_at(copy_time);
        }
        self.warn_about_copy();
        Ok(copy_time)
    }

    fn warn_of_running_copy(&self, elapsed: Duration) {
        let text = format!(
            "writes are paused, because node {} has been copying the state for `catch_panics` for \
             {:.1} s",
            self.ctx.identity.node,
            elapsed.as_secs_f64()
        );
        let advice = Some(SLOW_COPY_ADVICE.into());
        self.ctx.warnings.raise_with_advice(WarningKind::RunningCopy, text, advice);
    }

    fn report_copy_time(&self, copy_time: Duration) {
        let seconds = copy_time.as_secs_f64();
        metric::STATE_COPY.record(seconds);
        if copy_time > SLOW_COPY {
            let text = format!(
                "writes were paused for {seconds:.1} s in the last minute, while node {} copied \
                 the state for `catch_panics`",
                self.ctx.identity.node
            );
            let advice = Some(SLOW_COPY_ADVICE.into());
            self.ctx.warnings.raise_with_advice(WarningKind::SlowCopy, text, advice);
        }
        self.ctx.warnings.clear(WarningKind::RunningCopy);
    }

    fn warn_about_copy(&self) {
        let warnings = &self.ctx.warnings;
        let Some(copy) = &self.copy else {
            let text = "`catch_panics` has no effect while the state cannot be serialized and \
                        deserialized. See docs/serialization.md";
            return warnings.raise(WarningKind::UntriedCommands, text.into());
        };

        warnings.clear(WarningKind::UntriedCommands);
        if copy.fidelity == Fidelity::Inexact {
            let text = "`catch_panics` may misjudge a command, because a value in the state changes \
                        when it is serialized and deserialized. See docs/serialization.md";
            warnings.raise(WarningKind::InexactCopy, text.into());
        }
    }

    /// Waits until this leader has applied everything before `entry`, and returns its term.
    async fn wait_until_applied(&self, entry: &InflightBatch) -> Result<Term, Error> {
        while self.ctx.ensure_running().is_ok()
            && self.ctx.live_leader() == Some(self.ctx.identity.node)
            && !placement::is_lease_expired(self.ctx)
        {
            if entry.is_alone_in_flight()
                && let Some(term) = self.ctx.fully_applied_term()
            {
                return Ok(term);
            }
            drop(R::timeout(POLL_INTERVAL, self.proposals.changed.notified()).await);
        }
        Err(self.ctx.not_leader_error())
    }

    /// Refuses, without a trial, the commands of methods whose panics take too much of the time, and
    /// those that the `stuck` calls bar. A suspension spares the commands before the offset
    /// `passed_until`, because they cost no copy, and later verdicts depend on them.
    fn refuse_suspended(
        &self,
        entry: &mut InflightBatch,
        stuck: &[Call],
        passed_until: usize,
        version: ClusterVersion,
    ) {
        let methods = self.recent_panics.suspended_methods(self.uptime());
        if methods.is_empty() && stuck.is_empty() {
            return;
        }
        for (offset, call) in self.calls_of(entry) {
            let suspension = if offset < passed_until { None } else { methods.get(&call.method) };
            if let Some(refusal) = call.refusal(stuck).or(suspension.copied()) {
                entry.refuse(offset, refusal, version);
            }
        }
    }

    fn refuse_culprit(
        &mut self,
        entry: &mut InflightBatch,
        command: PanickedCommand,
        fault: &Fault,
        lost_time: Duration,
        version: ClusterVersion,
    ) {
        let offset = offset_in_entry(command.position);
        match fault {
            Fault::Stuck => entry.refuse(offset, TrialRefusal::Stuck, version),
            Fault::Panicked(_) => {
                entry.refuse(offset, TrialRefusal::Panicked, version);
                let reason = TrialRefusal::MethodPanics;
                self.recent_panics.record(command.variant, reason, lost_time, self.uptime());
            }
        }
    }

    fn refuse_time_readers(
        &mut self,
        entry: &mut InflightBatch,
        positions: &[u64],
        mut copy_time: Duration,
        version: ClusterVersion,
    ) -> Result<(), Error> {
        let offsets: BTreeSet<usize> = positions.iter().copied().map(offset_in_entry).collect();
        let mut readers = self.calls_of(entry);
        readers.retain(|(offset, _)| offsets.contains(offset));
        // A command has changed its position with `At::and_order`.
        if readers.is_empty() {
            return Err(TrialRefusal::ReadsTime.into());
        }

        for (offset, call) in readers {
            entry.refuse(offset, TrialRefusal::ReadsTime, version);
            let copy_time = mem::take(&mut copy_time);
            self.recent_panics.record(
                call.method,
                TrialRefusal::ReadsTime,
                copy_time,
                self.uptime(),
            );
        }
        Ok(())
    }

    /// The commands of `entry`, with their offsets.
    fn calls_of(&self, entry: &InflightBatch) -> Vec<(usize, Call)> {
        let machine = self.ctx.machine;
        entry.commands().map(|(offset, command)| (offset, run::call_of(machine, command))).collect()
    }

    fn report(&mut self, remedy: &Remedy) {
        match remedy {
            Remedy::RefuseCommand(command, Fault::Panicked(message)) => {
                self.report_command(*command, message);
            }
            Remedy::PauseTimers(Fault::Panicked(message))
                if self.recent_panics.should_log(Some("tick"), message, self.uptime()) =>
            {
                run_user_code(|| {
                    tracing::error!("`tick` or `due` panicked, so timers are paused: {message}");
                });
            }
            _ => {}
        }
    }

    fn report_command(&mut self, command: PanickedCommand, message: &str) {
        metric::COMMAND_PANICS.add(1);
        if self.recent_panics.should_log(command.variant, message, self.uptime()) {
            run_user_code(|| tracing::error!("{command} panicked, and was refused: {message}"));
        }

        // A warning leaves the node, so it omits the message, which may hold application data.
        let node = self.ctx.identity.node;
        let warning =
            format!("{command} panicked on node {node} in the last minute, and was refused");
        self.ctx.warnings.raise(WarningKind::CommandPanicked(command.variant), warning);
    }

    fn uptime(&self) -> Duration {
        Duration::from_micros(self.ctx.uptime.now_us())
    }
}

fn due_error() -> Error {
    Error::Unavailable("`due` panics or hangs on the leader's copy of the state".into())
}

fn inconclusive_error() -> Error {
    let text = "the leader could not try this write, because it is shutting down or cannot decode a \
                command in the same log entry. Retry it";
    Error::Unavailable(text.into())
}

async fn copy_state<R: Runtime>(ctx: &NodeContext<R>) -> Option<StateCopy<R>> {
    #[cfg(any(test, feature = "plant"))]
    simulate_call::<R>(copy_cost, ctx.identity.node).await;
    let state = ctx.state.clone();
    R::blocking(move || StateCopy::of(&state)).await.ok().flatten()
}

fn is_outdated<R: Runtime>(ctx: &NodeContext<R>, copy: &StateCopy<R>) -> bool {
    // A copy keeps the table pages of its checkpoint from being reused, and its own rows in memory.
    if copy.checkpoint != ctx.state.checkpointer.last_log_id() {
        return true;
    }

    let metrics = ctx.raft.metrics();
    let metrics = metrics.borrow_watched();
    metrics.current_leader != Some(ctx.identity.node)
        || metrics.current_term != copy.last.term
        || copy.prediction().is_wrong(metrics.last_log_index)
}
