//! The history of client operations in a simulated run.
//!
//! [`Record`] collects invocations and completions. They can be converted to typed operations for
//! the `replay` checker, or to events for other checkers and history
//! files.
//!
//! The history follows Jepsen's conventions:
//!
//! - An invocation is recorded before the request is sent, and a completion after the response
//!   arrives.
//! - An operation is `fail` only if its error is definite. Any other error, or no response, is
//!   `info`.
//! - After `info`, the client continues under a new process ID, because the old process still has
//!   an operation in flight.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use sixbells::{Error, StateMachine};

use crate::{
    checker::replay::{Act, Typed},
    generator::{Op, OpResult},
    history::{Details, Event, EventType, Process, Value},
    sim::{Host, Observation, OpOutcome, plan::RoutingPolicy, world},
};

/// The base of client host IDs, and the stride between the process IDs of one client.
pub const CLIENT_ID_BASE: Host = 1_000;

/// One operation in the history.
#[derive(Clone, Debug)]
pub struct Entry<S: StateMachine> {
    /// The operation number, which starts at 1 and is unique within the run.
    pub number: u64,
    /// The logical process that performed the operation.
    pub process: u64,
    /// The client's host.
    pub client: Host,
    /// The node that the client tried first.
    pub node: Host,
    /// The client's routing policy.
    pub routing: RoutingPolicy,
    /// The command or query.
    pub op: Op<S>,
    /// The invocation time, in nanoseconds.
    pub invoked: u64,
    /// The completion time and the result, or `None` if the operation never completed.
    pub ended: Option<(u64, Result<OpResult<S>, Error>)>,
}

impl<S: StateMachine> Entry<S> {
    /// Returns the operation's outcome.
    pub fn end(&self) -> OpOutcome {
        match &self.ended {
            Some((_, Ok(_))) => OpOutcome::Ok,
            Some((_, Err(error))) if error.is_definite() => OpOutcome::Fail,
            Some((_, Err(_))) | None => OpOutcome::Info,
        }
    }
}

/// The history of a run. Clones share the same history.
#[derive(Clone)]
pub struct Record<S: StateMachine>(Arc<Mutex<Vec<Entry<S>>>>);

impl<S: StateMachine> Default for Record<S> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<S: StateMachine> fmt::Debug for Record<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Record").field(&self.lock().len()).finish()
    }
}

fn now_ns() -> u64 {
    u64::try_from(world::now().as_nanos()).unwrap_or(u64::MAX)
}

impl<S: StateMachine> Record<S> {
    fn lock(&self) -> MutexGuard<'_, Vec<Entry<S>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number that the next invocation will get.
    pub fn next_number(&self) -> u64 {
        self.lock().len() as u64 + 1
    }

    /// Records an invocation, and returns its operation number.
    pub fn invoke(
        &self,
        client: Host,
        process: u64,
        op: Op<S>,
        route: (Host, RoutingPolicy),
    ) -> u64 {
        let write = matches!(op, Op::Write(_));
        let number = {
            let mut entries = self.lock();
            let number = entries.len() as u64 + 1;
            let (node, routing) = route;
            entries.push(Entry {
                number,
                process,
                client,
                node,
                routing,
                op,
                invoked: now_ns(),
                ended: None,
            });
            number
        };

        world::trace("invoke", number, || format!("operation {number} of client {client}"));
        world::observe(&Observation::Invoked { client, operation: number, write });
        number
    }

    /// Backdates an invocation, which allows the operation to be linearized that much earlier.
    pub fn backdate_invocation(&self, number: u64, by: Duration) {
        let index = usize::try_from(number.saturating_sub(1)).unwrap_or(usize::MAX);
        if let Some(entry) = self.lock().get_mut(index) {
            let by = u64::try_from(by.as_nanos()).unwrap_or(u64::MAX);
            entry.invoked = entry.invoked.saturating_sub(by);
        }
    }

    /// Records a completion, and returns its outcome.
    pub fn complete(
        &self,
        client: Host,
        number: u64,
        result: Result<OpResult<S>, Error>,
    ) -> OpOutcome {
        world::trace("complete", number, || format!("operation {number}: {result:?}"));
        let end = {
            let mut entries = self.lock();
            let index = usize::try_from(number.saturating_sub(1)).unwrap_or(usize::MAX);
            let Some(entry) = entries.get_mut(index) else { return OpOutcome::Info };
            entry.ended = Some((now_ns(), result));
            entry.end()
        };
        world::reach(match end {
            OpOutcome::Ok => "an operation succeeded",
            OpOutcome::Fail => "an operation definitely failed",
            OpOutcome::Info => "an operation had an unknown outcome",
        });
        world::observe(&Observation::Completed { client, operation: number, end });
        end
    }

    /// Returns the number of client operations in flight. Operations issued on a node are excluded,
    /// because they never complete if that node crashes.
    pub fn in_flight(&self) -> usize {
        let is_in_flight =
            |entry: &&Entry<S>| entry.client >= CLIENT_ID_BASE && entry.ended.is_none();
        self.lock().iter().filter(is_in_flight).count()
    }

    /// Returns a copy of all operations recorded so far.
    pub fn entries(&self) -> Vec<Entry<S>> {
        self.lock().clone()
    }
}

/// Converts the history for the replay checker, leaving out operations that definitely failed.
pub fn typed<S: StateMachine>(entries: &[Entry<S>]) -> Vec<Typed<S>> {
    let not_failed = entries.iter().filter(|entry| entry.end() != OpOutcome::Fail);
    not_failed
        .map(|entry| {
            let mut act = Act::from(entry.op.clone());
            let result =
                entry.ended.as_ref().and_then(|(at, result)| Some((*at, result.as_ref().ok()?)));
            let returned =
                result.and_then(|(at, result)| result.clone().answers(&mut act).then_some(at));
            let node = Some(entry.node.to_string());
            let Entry { process, number, invoked, .. } = *entry;
            Typed { process, number, node, invoked, returned, act }
        })
        .collect()
}

/// Converts the history to events whose values are the `Debug` output of operations and results.
pub fn events<S: StateMachine>(entries: &[Entry<S>]) -> Vec<Event> {
    let mut events = Vec::new();
    for entry in entries {
        let f = match &entry.op {
            Op::Write(_) => "write",
            Op::Read(_) => "read",
        };
        let event = |time, event_type, value, error: Option<String>| {
            let request = Some(entry.number.to_string().into());
            let details = Details { node: None, request, error: error.map(Into::into) };
            let process = Process::Client(entry.process);
            let event = Event::new(process, event_type, f, Value::Text(value));
            Event { time: Some(time), details: details.boxed(), ..event }
        };

        let op = format!("{:?}", entry.op);
        events.push((entry.invoked, 0, event(entry.invoked, EventType::Invoke, op.clone(), None)));
        if let Some((at, result)) = &entry.ended {
            let (event_type, value, error) = match (entry.end(), result) {
                (OpOutcome::Ok, Ok(op_result)) => {
                    (EventType::Ok, format!("{op} -> {op_result:?}"), None)
                }
                (OpOutcome::Fail, Err(error)) => (EventType::Fail, op, Some(error.to_string())),
                (_, result) => (EventType::Info, op, Some(format!("{result:?}"))),
            };
            events.push((*at, 1, event(*at, event_type, value, error)));
        }
    }

    // At equal times, sort completions after invocations, so that those operations stay concurrent.
    events.sort_by_key(|(at, is_completion, event)| (*at, *is_completion, event.process));
    let numbered = events.into_iter().enumerate();
    numbered.map(|(index, (_, _, event))| Event { index: index as u64, ..event }).collect()
}
