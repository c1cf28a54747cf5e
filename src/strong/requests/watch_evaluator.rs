//! Evaluates the watched queries, and notifies the watchers whose result has changed.
//!
//! After a state change, a *round* evaluates every watched query in turn. The queries that a
//! command has [woken](crate::At::wake) do not wait for the round. While the wakes find every
//! change, the rounds are *relaxed*: they start later and use less of the CPU, so that they do not
//! delay the notifications of woken queries.
//!
//! # Invariants
//!
//! - Identical queries are evaluated once per state change, however many watchers there are and
//!   however often they poll.
//! - Every state change is followed by a round, so no watcher misses the final result, whatever
//!   the commands wake.
//! - Rounds and wakes each have their own share of the CPU, so neither can starve the other.
//! - All work is done in short steps, so no number of watches delays the node's heartbeats.

use std::{mem, pin::pin, sync::Arc, time::Duration};

use futures_util::future::join;
use openraft::async_runtime::Select2;
use tokio::sync::Notify;

use crate::{
    error::Error,
    runtime::{Instant, Runtime, yield_now},
    status::watch::WatchEvent,
    strong::{
        context::NodeContext,
        waiting::watch_registry::{Evaluation, Pass, WatchRegistry, Watcher},
    },
    why::warnings::WarningKind,
};

/// How long to evaluate queries before sleeping. Requests wait meanwhile.
const TIME_SLICE: Duration = Duration::from_micros(250);

/// How many rounds in a row must find no change before the next ones are relaxed.
const ROUNDS_UNTIL_RELAXED: u32 = 4;

/// How long to evaluate woken queries before sleeping.
const WAKE_BURST: Duration = Duration::from_millis(1);

/// The bounds on a sleep, which delays watch events.
const SLEEP_MIN: Duration = Duration::from_millis(1);
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// How long a round may sleep in total before its notifications count as late.
const SLOW_ROUND: Duration = Duration::from_secs(4);

/// How many watchers of one query to notify before letting other tasks run.
const NOTIFY_BATCH: usize = 64;

/// Runs the evaluations that the [`WatchRegistry`] asks for.
pub(crate) struct WatchEvaluator<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    prune_requested: Notify,
}

/// A kind of evaluation, which sleeps in proportion to its work so that it keeps to its share of a
/// core.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Schedule {
    /// The queries that commands and timers have woken.
    Woken,
    /// A round that may be the only way to find a change.
    Round,
    /// A round while the wakes find every change.
    RelaxedRound,
}

impl Schedule {
    /// Returns the ratio of sleep time to evaluation time.
    fn sleep_ratio(self) -> u32 {
        match self {
            Self::Woken => 3,         // 1/4 of a core
            Self::Round => 15,        // 1/16
            Self::RelaxedRound => 63, // 1/64
        }
    }

    /// Returns how long to sleep after evaluating queries for `busy`.
    fn sleep_after(self, busy: Duration) -> Duration {
        (busy * self.sleep_ratio()).clamp(SLEEP_MIN, SLEEP_MAX)
    }
}

/// The progress of the rounds.
#[derive(Default)]
struct Rounds {
    current: Option<Pass>,
    /// The log position at which the latest round started.
    position: u64,
    /// How long that round has slept. Only planned sleeps count, so that a paused process does not
    /// blame its watches.
    slept: Duration,
    /// Whether the round directly before it was slow.
    was_slow: bool,
    /// How many rounds have ended since one found a change.
    ended_since_change: u32,
}

impl Rounds {
    fn start_if_changed(&mut self, position: u64) {
        if position != self.position {
            self.current = Some(Pass::new(position));
            self.position = position;
            self.slept = Duration::ZERO;
        }
    }

    fn finish(&mut self) {
        self.current = None;
        self.was_slow = self.slept >= SLOW_ROUND;
        self.ended_since_change = self.ended_since_change.saturating_add(1);
    }
}

/// Whether an evaluation had news for any watcher.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    Change,
    NoChange,
}

impl<R: Runtime> WatchEvaluator<R> {
    pub(crate) fn new(ctx: &Arc<NodeContext<R>>) -> Self {
        Self { ctx: ctx.clone(), prune_requested: Notify::new() }
    }

    fn watches(&self) -> &WatchRegistry {
        &self.ctx.state.watches
    }

    /// Evaluates and prunes the watched queries, until Raft stops.
    pub(crate) async fn watch_loop(&self) {
        let others = join(self.wake_loop(), self.prune_loop());
        R::select2(pin!(others), pin!(self.round_loop())).await;
        self.watches().close();
    }

    /// Evaluates the queries that commands and timers wake.
    async fn wake_loop(&self) {
        let mut busy = Duration::ZERO;
        loop {
            let started = R::Instant::now();
            let Some(evaluation) = self.watches().next_woken() else {
                self.watches().woken.notified().await;
                // The time without work counts as sleep.
                busy = busy.saturating_sub(started.elapsed() / Schedule::Woken.sleep_ratio());
                continue;
            };

            self.evaluate(evaluation).await;
            busy += started.elapsed();
            if busy >= WAKE_BURST {
                R::sleep(Schedule::Woken.sleep_after(mem::take(&mut busy))).await;
            }
        }
    }

    /// Runs a round after each state change, and evaluates the queries that become due.
    async fn round_loop(&self) {
        let mut applied = self.ctx.watch_applied();
        let mut rounds = Rounds::default();
        loop {
            let started = R::Instant::now();
            let mut has_worked = false;
            while started.elapsed() < TIME_SLICE && self.step(&mut rounds).await {
                has_worked = true;
            }

            if has_worked || started.elapsed() >= TIME_SLICE {
                let sleep = self.round_schedule(&rounds).sleep_after(started.elapsed());
                rounds.slept += sleep;
                R::sleep(sleep).await;
                continue;
            }

            rounds.was_slow = false;
            let due = self.watches().due.notified();
            if self.watches().is_idle() {
                due.await;
            } else if let Select2::First(Err(_ended)) =
                R::select2(pin!(applied.changed()), pin!(due)).await
            {
                return;
            }

            // Let the response to the write and the woken notifications leave first.
            if self.round_schedule(&rounds) == Schedule::RelaxedRound {
                R::sleep(SLEEP_MIN).await;
            }
        }
    }

    fn round_schedule(&self, rounds: &Rounds) -> Schedule {
        if rounds.ended_since_change >= ROUNDS_UNTIL_RELAXED && self.watches().uses_wakes() {
            Schedule::RelaxedRound
        } else {
            Schedule::Round
        }
    }

    /// Evaluates one query that is due and one of the round, so that neither kind can starve the
    /// other. Returns whether there was any.
    async fn step(&self, rounds: &mut Rounds) -> bool {
        let due = self.watches().next_due();
        let was_due = due.is_some();
        if let Some(evaluation) = due {
            self.evaluate(evaluation).await;
        }

        if rounds.current.is_none() {
            // If the state has failed, a round takes the error to the watchers.
            rounds.start_if_changed(self.ctx.applied_position().unwrap_or(u64::MAX));
        }
        let is_late = rounds.was_slow || rounds.slept >= SLOW_ROUND;
        let Some(round) = &mut rounds.current else { return was_due };
        let Some(evaluation) = self.watches().next_in_round(round) else {
            rounds.finish();
            return was_due || !self.watches().is_idle();
        };

        let query = evaluation.query.clone();
        let found = self.evaluate(evaluation).await;
        if found == Found::Change && !self.watches().is_woken_since(&query, round) {
            rounds.ended_since_change = 0;
            if is_late {
                self.warn_of_late_notification(&query);
            }
        }
        true
    }

    fn warn_of_late_notification(&self, query: &[u8]) {
        let subject = match self.ctx.state.app_schema.query.variant_of(query) {
            None => String::new(),
            Some(name) => format!(" for `{name}`"),
        };
        let text = format!(
            "watch notifications{subject} are delayed, because node {} needs more than {} s to \
             evaluate {} distinct watched queries; in each command that changes the result, pass \
             one of the query's arguments to `at.wake`",
            self.ctx.identity.node,
            SLOW_ROUND.as_secs(),
            self.watches().query_count(),
        );
        self.ctx.warnings.raise(WarningKind::SlowWatches, text);
    }

    /// Evaluates one query, notifies the watchers whose result is out of date, and parks the rest.
    async fn evaluate(&self, mut evaluation: Evaluation) -> Found {
        let Evaluation { query, watchers, .. } = &mut evaluation;
        if watchers.is_empty() {
            return Found::NoChange;
        }

        let any_outdated =
            |current| watchers.iter().any(|watcher| watcher.cursor.is_superseded_by(current));
        let result = self.ctx.state.blocking_query_lock().query_for_watch(query, &any_outdated);
        match result {
            Ok((cursor, None)) => {
                self.watches().park(evaluation, Some(cursor));
                Found::NoChange
            }
            Ok((cursor, Some(query_result))) => {
                let outdated =
                    watchers.extract_if(.., |watcher| watcher.cursor.is_superseded_by(cursor));
                let outdated = outdated.collect();
                self.deliver(evaluation, outdated, Ok(WatchEvent { cursor, query_result })).await;
                Found::Change
            }
            Err(error) => {
                let failed = mem::take(watchers);
                self.deliver(evaluation, failed, Err(error)).await;
                Found::NoChange
            }
        }
    }

    /// Parks `evaluation`, and sends its `outcome` to the `recipients`.
    async fn deliver(
        &self,
        mut evaluation: Evaluation,
        recipients: Vec<Watcher>,
        outcome: Result<WatchEvent, Error>,
    ) {
        if recipients.iter().any(|watcher| watcher.sender.is_closed()) {
            evaluation.missed = Some(outcome.clone());
        }
        self.watches().park(evaluation, outcome.as_ref().ok().map(|event| event.cursor));

        for (count, watcher) in (1..).zip(recipients) {
            // A send fails if its watcher was cancelled, which is harmless.
            drop(watcher.sender.send(outcome.clone()));
            if count % NOTIFY_BATCH == 0 {
                yield_now().await;
            }
        }
    }

    /// Asks for dropped watches to be freed. While nothing is written, no round would remove them.
    pub(crate) fn request_pruning(&self) {
        if !self.watches().is_idle() {
            self.prune_requested.notify_one();
        }
    }

    async fn prune_loop(&self) {
        loop {
            self.prune_requested.notified().await;
            let mut pass = Pass::new(0);
            while self.watches().prune(&mut pass) {
                R::sleep(4 * SLEEP_MIN).await;
            }
        }
    }
}
