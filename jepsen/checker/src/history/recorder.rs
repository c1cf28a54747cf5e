//! Records a Jepsen-style history in memory during a test.
//!
//! All tasks share one [`Recorder`], and each client task owns a [`Worker`].
//!
//! - Timestamps are taken under the lock that orders events, so they never decrease.
//! - The recorded interval of an operation contains its true interval. Recording can therefore hide
//!   a violation of a few microseconds, but cannot cause a false one.
//! - After `info`, the operation may still be executing, so the worker switches to a new process
//!   ID. As in Jepsen, this is its old ID plus the concurrency.
//! - If a worker is dropped with an operation in flight, that operation's outcome is unknown.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use smol_str::SmolStr;

use super::{Details, Event, EventType, Process, Value};

/// A history under construction, shared by all tasks of a test.
#[derive(Debug)]
pub struct Recorder {
    start: Instant,
    concurrency: u64,
    events: Mutex<Vec<Event>>,
}

/// How an operation ended, as its client saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Completion {
    /// The operation took effect and returned this value.
    Ok(Value),
    /// The operation definitely had no effect. Holds the error message.
    Fail(String),
    /// The outcome is unknown, for example after a timeout. Holds the error message.
    Info(String),
}

impl Recorder {
    /// Starts an empty history for `concurrency` workers. Panics if `concurrency` is 0.
    pub fn new(concurrency: u64) -> Arc<Self> {
        assert!(concurrency > 0, "concurrency must be at least 1");
        Arc::new(Self { start: Instant::now(), concurrency, events: Mutex::default() })
    }

    /// Creates the worker for one client task. Panics unless `number` is in `0..concurrency`.
    pub fn worker(self: &Arc<Self>, number: u64) -> Worker {
        assert!(
            number < self.concurrency,
            "worker {number} is out of range for {} workers",
            self.concurrency
        );
        Worker { recorder: Arc::clone(self), process: number, in_flight: None }
    }

    /// Records a nemesis event, such as an injected fault.
    pub fn nemesis(&self, f: &str, value: Value) {
        self.push(Process::Nemesis, EventType::Info, EventData::new(f, value));
    }

    /// Nanoseconds since the history began.
    pub fn elapsed(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns a copy of the events recorded so far.
    pub fn events(&self) -> Vec<Event> {
        self.lock().clone()
    }

    fn push(&self, process: Process, event_type: EventType, entry: EventData) {
        let mut events = self.lock();
        let time = Some(self.elapsed());
        let index = events.len() as u64;
        let EventData { f, value, log_index, details } = entry;
        let details = details.boxed();
        events.push(Event { index, time, process, event_type, f, value, log_index, details });
    }

    /// Ignores poisoning. The only mutation is a single push, so a panic cannot corrupt the list.
    fn lock(&self) -> MutexGuard<'_, Vec<Event>> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The fields of an event that the caller supplies.
#[derive(Clone, Debug)]
struct EventData {
    f: SmolStr,
    value: Value,
    log_index: Option<u64>,
    details: Details,
}

impl EventData {
    fn new(f: &str, value: Value) -> Self {
        Self { f: SmolStr::new(f), value, log_index: None, details: Details::default() }
    }
}

/// Records the operations of one client task.
#[derive(Debug)]
pub struct Worker {
    recorder: Arc<Recorder>,
    process: u64,
    in_flight: Option<EventData>,
}

impl Worker {
    /// Returns the worker's current process ID.
    pub fn process(&self) -> u64 {
        self.process
    }

    /// Records an invocation. Call this before sending the request.
    ///
    /// # Panics
    ///
    /// If the worker's previous operation was not completed.
    pub fn invoke(&mut self, f: &str, value: Value) {
        assert!(
            self.in_flight.is_none(),
            "process {} already has an operation in flight",
            self.process
        );
        let entry = EventData::new(f, value);
        self.in_flight = Some(entry.clone());
        self.recorder.push(Process::Client(self.process), EventType::Invoke, entry);
    }

    /// Records the completion of the operation in flight. Call this after receiving the response.
    /// `node` and `request` optionally identify the responding node and the request ID that it
    /// logged.
    ///
    /// # Panics
    ///
    /// If no operation is in flight.
    pub fn complete(
        &mut self,
        completion: Completion,
        node: Option<String>,
        request: Option<String>,
    ) {
        self.finish(completion, node, request, None);
    }

    /// Like [`Self::complete`], but also records the replicated log index at which the operation
    /// was applied or read.
    ///
    /// # Panics
    ///
    /// If no operation is in flight.
    pub fn complete_at(
        &mut self,
        log_index: u64,
        completion: Completion,
        node: Option<String>,
        request: Option<String>,
    ) {
        self.finish(completion, node, request, Some(log_index));
    }

    fn finish(
        &mut self,
        completion: Completion,
        node: Option<String>,
        request: Option<String>,
        log_index: Option<u64>,
    ) {
        let in_flight = self.in_flight.take();
        assert!(in_flight.is_some(), "process {} has no operation to complete", self.process);
        let Some(mut entry) = in_flight else { return };

        entry.log_index = log_index;
        entry.details.node = node.map(SmolStr::from);
        entry.details.request = request.map(SmolStr::from);
        let event_type = match completion {
            Completion::Ok(value) => {
                entry.value = value;
                EventType::Ok
            }
            Completion::Fail(error) => {
                entry.details.error = Some(error.into());
                EventType::Fail
            }
            Completion::Info(error) => {
                entry.details.error = Some(error.into());
                EventType::Info
            }
        };

        self.recorder.push(Process::Client(self.process), event_type, entry);
        if event_type == EventType::Info {
            self.process += self.recorder.concurrency;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::pairing::{Outcome, pair};
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn concurrent_workers_record_well_formed_history() {
        let recorder = Recorder::new(4);
        let mut tasks = tokio::task::JoinSet::new();
        for number in 0..4 {
            let mut worker = recorder.worker(number);
            tasks.spawn(async move {
                for round in 0..50 {
                    worker.invoke("write", Value::Int(round));
                    tokio::task::yield_now().await;
                    let completion = match round % 10 {
                        0 => Completion::Info("timed out".to_owned()),
                        5 => Completion::Fail("no leader".to_owned()),
                        _ => Completion::Ok(Value::Int(round)),
                    };
                    worker.complete(completion, Some("1".to_owned()), None);
                }
            });
        }
        tasks.join_all().await;
        let events = recorder.events();
        assert_eq!(events.len(), 400);
        assert!(events.iter().zip(events.iter().skip(1)).all(|(a, b)| a.time <= b.time));
        assert!(events.iter().enumerate().all(|(position, e)| e.index == position as u64));
        let (_, operations) = pair(&events).unwrap();
        let count = |outcome| operations.iter().filter(|o| o.outcome == outcome).count();
        assert_eq!((count(Outcome::Info), count(Outcome::Fail)), (20, 20));
    }

    #[test]
    fn worker_gets_new_process_id_after_info() {
        let recorder = Recorder::new(3);
        let mut worker = recorder.worker(1);
        for expected in [1, 4, 7] {
            assert_eq!(worker.process(), expected);
            worker.invoke("read", Value::Nil);
            worker.complete(Completion::Info("crashed".to_owned()), None, None);
        }
    }
}
