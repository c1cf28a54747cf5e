//! Pairs invocations with their completions to form [`Operation`]s.
//!
//! [`pair`] processes a whole history. [`Pairing`] works incrementally, and keeps only the current
//! state of each process.
//!
//! - An operation without a completion is treated as `info`, because it may have taken effect.
//! - `returned` is `None` exactly for `info` operations, which are concurrent with every later
//!   operation.
//! - Times are nanoseconds if every event has a timestamp, and positions in the history if none
//!   has. A mixture is rejected, because events without a timestamp could not be ordered.
//! - Equal timestamps are concurrent across processes, and keep their order within a process.
//! - With timestamps, only the events of each process need to be in order, so per-client files can
//!   be concatenated.
//!
//! A malformed history is rejected with the position of the offending event. Examples are a
//! completion without an invocation, two operations in flight in one process, a process reused
//! after `info`, and time going backwards within a process. A process may continue after `info`
//! only within the tick of its last known outcome, because a new process would not follow that.

#[cfg(test)]
mod tests;

use hashbrown::HashMap;
use rustc_hash::FxBuildHasher;
use smol_str::SmolStr;

use super::{Details, Event, EventType, Process, Value};

/// How an operation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// The operation took effect.
    Ok,
    /// The operation definitely had no effect.
    Fail,
    /// The operation may or may not have taken effect.
    #[doc(alias = "indeterminate")]
    Info,
}

/// The unit of a history's timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clock {
    /// Nanoseconds since the test began.
    Nanoseconds,
    /// Event positions, for histories without timestamps.
    Positions,
}

impl Clock {
    /// Returns `Nanoseconds` if every client event has a timestamp, and `Positions` otherwise.
    pub fn of(events: &[Event]) -> Self {
        let mut clients = events.iter().filter(|event| event.process != Process::Nemesis);
        if clients.all(|event| event.time.is_some()) {
            Clock::Nanoseconds
        } else {
            Clock::Positions
        }
    }
}

/// A client operation: an invocation paired with its completion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// Position of the invocation in the history.
    pub index: usize,
    /// The invoking process.
    pub process: u64,
    /// The operation name.
    pub f: SmolStr,
    /// The argument of the call.
    pub input: Value,
    /// The completion's value if the outcome is `ok`, and the argument otherwise.
    pub value: Value,
    /// The invocation time, on the history's [`Clock`].
    pub invoked: u64,
    /// The completion time, or `None` if the outcome is unknown.
    pub returned: Option<u64>,
    /// Whether the operation took effect.
    pub outcome: Outcome,
    /// The replicated log index at which the operation was applied or read, if known.
    pub log_index: Option<u64>,
    /// Optional metadata.
    pub details: Option<Box<Details>>,
}

impl Operation {
    /// Returns the node that handled the request, if known.
    pub fn node(&self) -> Option<&str> {
        self.details.as_ref()?.node.as_deref()
    }

    /// Returns the request ID that the node logged, if known.
    pub fn request(&self) -> Option<&str> {
        self.details.as_ref()?.request.as_deref()
    }

    /// Why the operation failed, or why its outcome is unknown.
    pub fn error(&self) -> Option<&str> {
        self.details.as_ref()?.error.as_deref()
    }

    /// Returns the argument of a mutating operation. The completion may repeat or omit the
    /// argument; any other value is an error.
    pub fn argument(&self) -> Result<&Value, String> {
        let repeated = self.value.untagged() == self.input.untagged();
        if self.outcome == Outcome::Ok && self.value != Value::Nil && !repeated {
            Err(format!(
                "process {} invoked {} {} and completed it with {}; the completion must repeat the \
                 argument or omit it",
                self.process, self.f, self.input, self.value
            ))
        } else {
            Ok(&self.input)
        }
    }

    /// Fills in the outcome, result and return time from a completion.
    pub fn complete(&mut self, completion: CompletionData) {
        self.outcome = completion.outcome;
        self.returned = (completion.outcome != Outcome::Info).then_some(completion.time);
        match completion.outcome {
            Outcome::Ok => self.value = completion.value,
            Outcome::Fail | Outcome::Info => self.give_up(),
        }
        self.log_index = completion.log_index.or(self.log_index);
        // Prefer the completion's metadata, because the client may have been redirected.
        if let Some(mut later) = completion.details {
            if let Some(earlier) = self.details.take() {
                later.node = later.node.or(earlier.node);
                later.request = later.request.or(earlier.request);
            }
            self.details = Some(later);
        } else if let Some(details) = &mut self.details {
            details.error = None;
        }
    }

    /// Marks the operation as one that will never be completed: its value is its argument.
    pub fn give_up(&mut self) {
        self.value.clone_from(&self.input);
    }
}

/// The data of a completion event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompletionData {
    /// Whether the operation took effect.
    pub outcome: Outcome,
    /// The completion time, on the history's [`Clock`].
    pub time: u64,
    /// The returned value.
    pub value: Value,
    /// The index in a replicated log, where known.
    pub log_index: Option<u64>,
    /// Optional metadata.
    pub details: Option<Box<Details>>,
}

/// An event that makes the history malformed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PairingError {
    /// Position of the offending event.
    pub position: usize,
    /// A description of the error.
    pub reason: String,
}

/// The result of [`Pairing::push`].
#[derive(Debug)]
pub enum Paired {
    /// A new operation. Until it completes, its value is nil and its outcome is unknown.
    Invoked(Operation),
    /// The completion of an operation, identified by its 0-based position in invocation order.
    Ended(usize, CompletionData),
    /// A nemesis event.
    Nemesis(Event),
}

/// Joins completions to invocations, event by event.
#[derive(Clone, Debug)]
pub struct Pairing {
    clock: Clock,
    /// The number of events processed.
    position: usize,
    /// The number of invocations processed.
    invocations: usize,
    in_flight: usize,
    /// Whether the first client event had a timestamp. Only used with [`Clock::Positions`].
    has_timestamps: Option<bool>,
    processes: HashMap<u64, ProcessState, FxBuildHasher>,
}

/// The state of a client process.
#[derive(Clone, Debug)]
enum ProcessState {
    /// An operation is in flight, identified by its position in invocation order.
    InFlight { number: usize, invoked: u64, f: SmolStr, last_return: Option<u64> },
    /// The last operation completed with a known outcome.
    Idle { returned: u64 },
    /// The last operation had an unknown outcome, so the process must not be reused after the tick
    /// of its last known one.
    Crashed { last_return: Option<u64> },
}

impl Pairing {
    /// Starts pairing a history that uses `clock`.
    pub fn new(clock: Clock) -> Self {
        let processes = HashMap::default();
        Self { clock, position: 0, invocations: 0, in_flight: 0, has_timestamps: None, processes }
    }

    /// Returns the number of events processed.
    pub fn position(&self) -> usize {
        self.position
    }

    /// Returns the number of operations that have no completion yet.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Processes the next event. After an error, the history cannot be checked.
    pub fn push(&mut self, event: Event) -> Result<Paired, PairingError> {
        let position = self.position;
        self.position += 1;
        let Process::Client(process) = event.process else { return Ok(Paired::Nemesis(event)) };
        let time = match (self.clock, event.time) {
            (Clock::Positions, time) => {
                if *self.has_timestamps.get_or_insert(time.is_some()) == time.is_some() {
                    Ok(position as u64)
                } else {
                    Err("some events have a timestamp and others have none: add one to every \
                             event, or remove them all"
                        .to_owned())
                }
            }
            (Clock::Nanoseconds, Some(time)) => Ok(time),
            (Clock::Nanoseconds, None) => Err(format!(
                "this event of process {process} has no timestamp, but earlier events do"
            )),
        };
        let paired = time.and_then(|time| match event.event_type {
            EventType::Invoke => self.on_invocation(position, process, event, time),
            EventType::Ok => self.on_completion(Outcome::Ok, process, event, time),
            EventType::Fail => self.on_completion(Outcome::Fail, process, event, time),
            EventType::Info => self.on_completion(Outcome::Info, process, event, time),
        });
        paired.map_err(|reason| PairingError { position, reason })
    }

    fn on_invocation(
        &mut self,
        index: usize,
        process: u64,
        event: Event,
        time: u64,
    ) -> Result<Paired, String> {
        let number = self.invocations;
        let last_return = match self.processes.get(&process) {
            Some(ProcessState::Crashed { last_return }) if *last_return != Some(time) => {
                return Err(format!(
                    "process {process} is reused after an :info; use a new process ID after an \
                     unknown outcome"
                ));
            }
            Some(ProcessState::InFlight { .. }) => {
                return Err(format!("process {process} already has an operation in flight"));
            }
            Some(ProcessState::Idle { returned }) if time < *returned => {
                let reason = "invoked an operation before its previous operation returned: check \
                              the timestamps, and that no two clients share a process ID";
                return Err(format!("process {process} {reason}"));
            }
            Some(ProcessState::Idle { returned }) => Some(*returned),
            Some(ProcessState::Crashed { last_return }) => *last_return,
            None => None,
        };
        let f = event.f.clone();
        let state = ProcessState::InFlight { number, invoked: time, f, last_return };
        self.processes.insert(process, state);

        self.invocations += 1;
        self.in_flight += 1;
        let mut details = event.details;
        if let Some(details) = &mut details {
            details.error = None;
        }
        Ok(Paired::Invoked(Operation {
            index,
            process,
            f: event.f,
            input: event.value,
            value: Value::Nil,
            invoked: time,
            returned: None,
            outcome: Outcome::Info,
            log_index: event.log_index,
            details,
        }))
    }

    fn on_completion(
        &mut self,
        outcome: Outcome,
        process: u64,
        event: Event,
        time: u64,
    ) -> Result<Paired, String> {
        let state = self.processes.get_mut(&process);
        let Some((state, (number, invoked, f, last_return))) =
            state.and_then(|state| match state {
                ProcessState::InFlight { number, invoked, f, last_return } => {
                    let call = (*number, *invoked, std::mem::take(f), *last_return);
                    Some((state, call))
                }
                ProcessState::Idle { .. } | ProcessState::Crashed { .. } => None,
            })
        else {
            return Err(format!("process {process} completes an operation it never invoked"));
        };

        if f != event.f {
            return Err(format!("process {process} invoked {f} but completed {}", event.f));
        }
        if time < invoked {
            return Err(format!(
                "process {process} completed an operation before it invoked it: check the \
                 timestamps"
            ));
        }

        *state = match outcome {
            Outcome::Ok | Outcome::Fail => ProcessState::Idle { returned: time },
            Outcome::Info => ProcessState::Crashed { last_return },
        };
        self.in_flight -= 1;
        let Event { value, log_index, details, .. } = event;
        let completion = CompletionData { outcome, time, value, log_index, details };
        Ok(Paired::Ended(number, completion))
    }
}

/// Collects the output of a [`Pairing`] into a sorted list of operations.
#[derive(Debug)]
pub(super) struct OperationCollector {
    pairing: Pairing,
    operations: Vec<Operation>,
    pub(super) nemesis_events: u64,
}

impl OperationCollector {
    pub(super) fn new(clock: Clock) -> Self {
        Self { pairing: Pairing::new(clock), operations: Vec::new(), nemesis_events: 0 }
    }

    pub(super) fn reserve(&mut self, operations: usize) {
        self.operations.reserve(operations);
    }

    pub(super) fn push(&mut self, event: Event) -> Result<(), PairingError> {
        match self.pairing.push(event)? {
            Paired::Invoked(operation) => self.operations.push(operation),
            Paired::Ended(number, completion) => self.operations[number].complete(completion),
            Paired::Nemesis(_) => self.nemesis_events += 1,
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> (Clock, Vec<Operation>) {
        for state in self.pairing.processes.values() {
            if let ProcessState::InFlight { number, .. } = state {
                self.operations[*number].give_up();
            }
        }
        let sort_key = |operation: &Operation| (operation.invoked, operation.index);
        if !self.operations.is_sorted_by_key(sort_key) {
            self.operations.sort_by_key(sort_key);
        }
        (self.pairing.clock, self.operations)
    }
}

/// Pairs `events` into operations, sorted by invocation time.
pub fn pair(events: &[Event]) -> Result<(Clock, Vec<Operation>), PairingError> {
    collect_operations(Clock::of(events), events.len(), events.iter().cloned())
}

/// Like [`pair`], but consumes the events instead of cloning them.
pub fn pair_owned(events: Vec<Event>) -> Result<(Clock, Vec<Operation>), PairingError> {
    collect_operations(Clock::of(&events), events.len(), events.into_iter())
}

fn collect_operations(
    clock: Clock,
    count: usize,
    events: impl Iterator<Item = Event>,
) -> Result<(Clock, Vec<Operation>), PairingError> {
    let mut collector = OperationCollector::new(clock);
    collector.reserve(count.div_ceil(2));
    for event in events {
        collector.push(event)?;
    }
    Ok(collector.finish())
}
