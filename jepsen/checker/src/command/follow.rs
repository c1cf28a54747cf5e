//! Online checking for `--follow`, which stops at the first violation in a growing file.
//!
//! Following also ends on a signal, or when the file has not grown for `--idle` seconds. Operations
//! that are still in flight then have an unknown outcome. [`Stream`] discards operations once they
//! are checked, so memory use depends on the operations that are pending or crashed.
//!
//! The offline checker is authoritative. It must confirm and explain every suspected violation. It
//! also decides if the online check was approximate, or if events arrived out of time order.
//!
//! Append and transaction models are not supported, because they need all reads up front.

use std::io;
use std::path::Path;
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use std::thread;
use std::time::{Duration, Instant};

use crate::Verdict;
use crate::budget::{Budget, Exhausted};
use crate::call::Call;
use crate::collection::Map;
use crate::history::follow::Tail;
use crate::history::pairing::{Paired, Pairing};
use crate::history::{
    Clock, Event, Format, InputError, Operation, Outcome, Process, Skipped, SmolStr, TimeField,
};
use crate::linearizable::{DEFAULT_BATCH_SIZE, NEVER, Stream};
use crate::model::{Action, HistoryModel};
use crate::report::Check;

use signal_hook::consts::TERM_SIGNALS;

use super::BadArguments;
use super::evidence::Evidence;
use super::offline::{ModelConfig, ModelName, ModelVisitor, lowercase_name};

/// The interval at which the file is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The interval at which partial batches are checked. It exceeds a writer's usual gap between
/// lines.
const FLUSH_INTERVAL: Duration = Duration::from_millis(400);
/// The maximum number of operations to buffer behind one that has not completed.
const BUFFERED_OPS_MAX: usize = 1_000_000;

/// The options for following one file.
pub(super) struct FollowOptions<'a> {
    pub(super) file: &'a Path,
    pub(super) format: Format,
    pub(super) model: ModelConfig,
    /// The history is over when the file has not grown for this long.
    pub(super) idle_timeout: Option<Duration>,
    pub(super) memory: usize,
    pub(super) time_field: TimeField,
}

/// How following a file ended.
pub(super) enum FollowOutcome {
    /// The final result, which is valid or unknown.
    Finished { check: Box<Check>, skipped: Skipped, others: Vec<SmolStr>, evidence: Evidence },
    /// No violation was found, but an offline check must confirm that.
    NeedsOfflineCheck,
    /// The events have explicit key fields. Restart with a keyed model.
    NeedsKeyedModel,
    /// An operation of this process could not be linearized. An offline check must confirm that.
    SuspectedViolation { process: u64 },
}

impl FollowOptions<'_> {
    /// Follows the file until there is a result, the file is idle, or a signal arrives.
    pub(super) fn run(self) -> anyhow::Result<FollowOutcome> {
        if self.model.name == ModelName::Append || self.model.name.transaction_workload().is_some()
        {
            let reason = "--follow does not support this model, which needs to see every read \
                          before it can start: check the complete file without --follow";
            return Err(BadArguments(reason.to_owned()).into());
        }
        if self.model.name == ModelName::Custom {
            let reason = "--follow does not support a custom model: check the complete file \
                          without --follow";
            return Err(BadArguments(reason.to_owned()).into());
        }
        if self.model.name == ModelName::VersionedKv {
            let reason =
                "--follow does not support versions: check the complete file without --follow";
            return Err(BadArguments(reason.to_owned()).into());
        }
        follow_loop(&self)
    }
}

/// A [`Stream`] with its model type erased.
trait OnlineChecker {
    /// The name of the model.
    fn name(&mut self) -> String;

    /// Adds a completed operation. Fails if the model cannot parse it.
    fn push(&mut self, operation: &Operation) -> Result<(), String>;

    /// Checks the history up to `horizon`. Returns the process of an operation that cannot be
    /// linearized, if there is one.
    fn advance(&mut self, horizon: u64, budget: &mut Budget) -> Result<Option<u64>, Exhausted>;

    /// Sets how many operations an object buffers before they are checked.
    fn set_batch_size(&mut self, operations: usize);

    /// Returns the current counters.
    fn progress(&self) -> Progress;
}

/// The counters of an online check.
struct Progress {
    /// The number of completed operations that have not been checked yet.
    waiting: usize,
    checked: u64,
    objects: usize,
    /// Whether the check was exact, so that all accepted operations are linearizable.
    exact: bool,
}

impl<M: HistoryModel> OnlineChecker for Stream<M> {
    fn name(&mut self) -> String {
        self.model_mut().name().to_owned()
    }

    fn push(&mut self, operation: &Operation) -> Result<(), String> {
        let action = Action::of(operation);
        if self.model_mut().reports_failure(&action) {
            return Ok(());
        }
        let (input, output) = self.model_mut().read(&action)?;
        let Operation { process, invoked, returned, log_index, .. } = *operation;
        Stream::push(self, Call { process, input, output, invoked, returned, log_index });
        Ok(())
    }

    fn advance(&mut self, horizon: u64, budget: &mut Budget) -> Result<Option<u64>, Exhausted> {
        Ok(Stream::advance(self, horizon, budget)?.map(|call| call.process))
    }

    fn set_batch_size(&mut self, operations: usize) {
        self.set_batch_size(operations);
    }

    fn progress(&self) -> Progress {
        Progress {
            waiting: self.waiting(),
            checked: self.judged(),
            objects: self.objects(),
            exact: self.is_exact(),
        }
    }
}

/// Creates the online checker for the selected model.
struct OnlineCheckerFactory;

impl ModelVisitor for OnlineCheckerFactory {
    type Result = Box<dyn OnlineChecker>;

    fn visit<M: HistoryModel + 'static>(self, model: M) -> Self::Result {
        Box::new(Stream::new(model))
    }
}

/// Registers handlers for termination signals, and returns the flag that they set.
fn register_signal_handlers() -> io::Result<Arc<AtomicBool>> {
    let interrupted = Arc::new(AtomicBool::new(false));
    #[cfg(unix)]
    signal_hook::flag::register(signal_hook::consts::SIGHUP, Arc::clone(&interrupted))?;
    for &signal in TERM_SIGNALS {
        signal_hook::flag::register(signal, Arc::clone(&interrupted))?;
    }
    Ok(interrupted)
}

fn follow_loop(options: &FollowOptions<'_>) -> anyhow::Result<FollowOutcome> {
    let interrupted = register_signal_handlers()?;
    let mut tail =
        Tail::new(options.file, options.format).with_times_in(options.time_field.clone());
    let mut session = FollowSession::new(options);
    let mut last_growth = Instant::now();
    let mut last_flush = Instant::now();

    loop {
        let update = tail.poll()?;
        if tail.keyed() && !options.model.has_keys() {
            return Ok(FollowOutcome::NeedsKeyedModel);
        }
        if update.restarted {
            session = FollowSession::new(options);
        }

        if !update.events.is_empty() || update.more {
            last_growth = Instant::now();
        }
        if let Some(outcome) = session.on_events(update.events)? {
            return Ok(outcome);
        }
        if update.more {
            continue;
        }

        if last_flush.elapsed() >= FLUSH_INTERVAL {
            last_flush = Instant::now();
            if let Some(outcome) = session.flush(last_growth.elapsed() >= FLUSH_INTERVAL)? {
                return Ok(outcome);
            }
        }

        let idle = options.idle_timeout.is_some_and(|idle| last_growth.elapsed() >= idle);
        if idle || interrupted.load(Ordering::Relaxed) {
            break;
        }
        thread::sleep(POLL_INTERVAL);
    }

    let others = tail.others().to_vec();
    let (events, skipped) = tail.finish()?;
    if let Some(outcome) = session.on_events(events)? {
        return Ok(outcome);
    }
    session.finish(skipped, others)
}

/// Pairs incoming events, and feeds completed operations to the online checker.
struct FollowSession {
    name: String,
    model: ModelConfig,
    pairing: Option<Pairing>,
    stream: Box<dyn OnlineChecker>,
    /// The operations in flight, by position in invocation order.
    in_flight: Map<usize, Operation>,
    invocations: usize,
    latest_time: u64,
    /// The highest horizon passed to the checker.
    checked_until: u64,
    /// Whether an invocation arrived with a timestamp before that horizon.
    saw_late_invocation: bool,
    /// Whether a value had a tag. Only an offline check finds values that differ in nothing else.
    saw_tag: bool,
    evidence: Evidence,
    budget: Budget,
}

impl FollowSession {
    fn new(options: &FollowOptions<'_>) -> Self {
        Self {
            name: options.file.display().to_string(),
            model: options.model.clone(),
            pairing: None,
            stream: options.model.with_model(OnlineCheckerFactory),
            in_flight: Map::default(),
            invocations: 0,
            latest_time: 0,
            checked_until: 0,
            saw_late_invocation: false,
            saw_tag: false,
            evidence: Evidence::default(),
            budget: Budget::new(Duration::MAX, options.memory),
        }
    }

    /// Processes new events. Returns a result if following should stop.
    fn on_events(&mut self, events: Vec<Event>) -> anyhow::Result<Option<FollowOutcome>> {
        if events.is_empty() {
            return Ok(None);
        }

        for event in events.into_iter().filter(|event| event.process != Process::Nemesis) {
            let clock = match event.time {
                Some(_) => Clock::Nanoseconds,
                None => Clock::Positions,
            };
            let pairing = self.pairing.get_or_insert_with(|| Pairing::new(clock));
            match pairing
                .push(event)
                .map_err(|error| self.input_error(error.position, &error.reason))?
            {
                Paired::Nemesis(_) => {}
                Paired::Invoked(mut operation) => {
                    lowercase_name(&mut operation);
                    self.latest_time = self.latest_time.max(operation.invoked);
                    self.saw_late_invocation |= operation.invoked < self.checked_until;
                    self.in_flight.insert(self.invocations, operation);
                    self.invocations += 1;
                }
                Paired::Ended(number, completion) => {
                    self.latest_time = self.latest_time.max(completion.time);
                    if let Some(mut operation) = self.in_flight.remove(&number) {
                        operation.complete(completion);
                        self.push(operation)?;
                    }
                }
            }
        }

        self.advance(self.horizon())
    }

    /// Passes a completed operation to the checker, unless it definitely had no effect.
    fn push(&mut self, mut operation: Operation) -> anyhow::Result<()> {
        self.model.nest_cas(&mut operation);
        self.evidence.record(&self.model, &operation);
        self.saw_tag |= crate::tags::has_tag(&operation);
        if operation.outcome == Outcome::Fail {
            return Ok(());
        }
        let pushed = self.stream.push(&operation);
        Ok(pushed.map_err(|reason| self.input_error(operation.index, &reason))?)
    }

    /// Checks partial batches too. If the file is `quiet` and nothing is in flight, this includes
    /// the operations at the latest timestamp.
    fn flush(&mut self, quiet: bool) -> anyhow::Result<Option<FollowOutcome>> {
        let horizon = if quiet && self.in_flight.is_empty() {
            self.latest_time.saturating_add(1)
        } else {
            self.horizon()
        };
        self.stream.set_batch_size(1);
        let outcome = self.advance(horizon)?;
        self.stream.set_batch_size(DEFAULT_BATCH_SIZE);
        Ok(outcome)
    }

    /// Returns a time such that every operation invoked before it has completed.
    fn horizon(&self) -> u64 {
        self.in_flight.values().map(|operation| operation.invoked).min().unwrap_or(self.latest_time)
    }

    fn advance(&mut self, horizon: u64) -> anyhow::Result<Option<FollowOutcome>> {
        self.checked_until = self.checked_until.max(horizon);
        let verdict = match self.stream.advance(horizon, &mut self.budget) {
            Ok(None) if self.stream.progress().waiting <= BUFFERED_OPS_MAX => return Ok(None),
            Ok(None) => {
                let oldest = self.in_flight.iter().min_by_key(|(number, _)| **number);
                let oldest = oldest.map_or(0, |(_, operation)| operation.process);
                let buffered = self.stream.progress().waiting;
                Verdict::Unknown {
                    why: format!(
                        "{buffered} operations cannot be checked because an operation of process \
                         {oldest} has not completed"
                    ),
                }
            }
            Ok(Some(process)) => return Ok(Some(FollowOutcome::SuspectedViolation { process })),
            Err(why) => Verdict::Unknown { why: why.to_string() },
        };
        let skipped = Skipped::default();
        let others = Vec::new();
        Ok(Some(FollowOutcome::Finished {
            check: Box::new(self.build_check(verdict)),
            skipped,
            others,
            evidence: self.evidence,
        }))
    }

    /// Checks all remaining operations at the end of the history.
    fn finish(mut self, skipped: Skipped, others: Vec<SmolStr>) -> anyhow::Result<FollowOutcome> {
        for number in 0..self.invocations {
            let Some(mut operation) = self.in_flight.remove(&number) else { continue };
            operation.give_up();
            self.push(operation)?;
        }
        if let Some(outcome) = self.advance(NEVER)? {
            return Ok(outcome);
        }
        let Progress { checked, objects, exact, .. } = self.stream.progress();
        if self.saw_late_invocation || self.saw_tag || !exact {
            return Ok(FollowOutcome::NeedsOfflineCheck);
        }
        let verdict = match checked {
            0 => Verdict::Unknown { why: "no operations were recorded".to_owned() },
            count => Verdict::Valid {
                operations: usize::try_from(count).unwrap_or(usize::MAX),
                partitions: objects,
            },
        };
        Ok(FollowOutcome::Finished {
            check: Box::new(self.build_check(verdict)),
            skipped,
            others,
            evidence: self.evidence,
        })
    }

    fn build_check(&mut self, verdict: Verdict) -> Check {
        let name = format!("linearizable ({}), followed", self.stream.name());
        Check { name, verdict, details: serde_json::Value::Null }
    }

    fn input_error(&self, position: usize, reason: &str) -> InputError {
        let reason = format!("event {position}: {reason}");
        InputError { name: self.name.clone(), line: 0, reason }
    }
}
