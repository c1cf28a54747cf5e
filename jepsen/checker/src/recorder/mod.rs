//! Records the operations of concurrent Rust code in a test.
//!
//! Create one [`Recorder`] per history and one [`Client`] per thread or task. Clients record each
//! invocation and its response, using your own input and output types. The resulting [`Call`]s can
//! be passed to [`check`].
//!
//! ```
//! use std::sync::atomic::{AtomicU64, Ordering};
//! use sixbells_checker::{model::Spec, recorder::Recorder};
//!
//! let (counter, recorder) = (AtomicU64::new(0), Recorder::new());
//! std::thread::scope(|threads| {
//!     for _ in 0..2 {
//!         threads.spawn(|| {
//!             let mut client = recorder.client();
//!             client.call((), || counter.fetch_add(1, Ordering::Relaxed))
//!         });
//!     }
//! });
//! recorder.assert_linearizable(&Spec::new(0, |count: &u64, _: &(), answer: Option<&u64>| {
//!     answer.is_none_or(|answer| answer == count).then_some(count + 1)
//! }));
//! ```
//!
//! # Guarantees and limits
//!
//! - Recording never causes a false violation. If one call is recorded as preceding another, it
//!   *happens before* the other in the memory model. An atomic counter enforces this: each return
//!   increments it, and each invocation reads it. Timestamps alone would not suffice, because a
//!   `Release` store may become visible only after its thread has read the clock.
//! - Recording can hide a violation. Recorded intervals are about 10 ns longer than the true ones,
//!   and the counter synchronizes the threads, which can mask a missing fence.
//! - A call that was dropped, panicked or is still running has an unknown outcome. Its client
//!   continues under a new process ID.
//!
//! The counter is the only point of contention between threads. To record Jepsen-style events
//! instead of typed calls, use [`history::Recorder`](crate::history::Recorder).

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::budget::Budget;
use crate::call::Call;
use crate::evidence::{UNCHANGED_STATE, changes_initial_state, too_few_successes};
use crate::linearizable::check;
use crate::model::Model;
use crate::report::Report;

/// Time limit of [`Recorder::assert_linearizable`].
const ASSERT_TIME: Duration = Duration::from_mins(1);
/// Memory limit of [`Recorder::assert_linearizable`].
const ASSERT_BYTES: usize = 1 << 30;

/// A history that is being recorded. Clones record into the same history.
#[derive(Debug)]
pub struct Recorder<I, O> {
    shared: Arc<RecorderState<I, O>>,
}

#[derive(Debug)]
struct RecorderState<I, O> {
    /// A logical clock, incremented by every return and every snapshot of the history.
    clock: CachePadded<AtomicU64>,
    start: Instant,
    next_process: AtomicU64,
    /// The number of calls that failed, which the journals omit.
    failures: AtomicUsize,
    journals: Mutex<Vec<Arc<Journal<I, O>>>>,
}

/// Pads a value to its own cache lines, to avoid false sharing.
#[derive(Debug, Default)]
#[repr(align(128))]
struct CachePadded<T>(T);

/// The calls of one client. The lock is uncontended, except while a snapshot is taken.
type Journal<I, O> = CachePadded<Mutex<Vec<JournalEntry<I, O>>>>;

#[derive(Clone, Debug)]
struct JournalEntry<I, O> {
    process: u64,
    input: I,
    invoked: EventTime,
    response: Option<RecordedResponse<O>>,
}

#[derive(Clone, Debug)]
struct RecordedResponse<O> {
    output: O,
    returned: EventTime,
    log_index: Option<u64>,
}

/// The logical and real time of an event.
#[derive(Clone, Copy, Debug)]
struct EventTime {
    /// The logical clock. A return happens before every invocation that read a higher value.
    logical: u64,
    /// Nanoseconds since the recorder was created. Used for display, not for precedence.
    nanos: u64,
}

impl<I, O> Clone for Recorder<I, O> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }
}

impl<I, O> Default for Recorder<I, O> {
    fn default() -> Self {
        Self::new()
    }
}

impl<I, O> Recorder<I, O> {
    /// Starts an empty history.
    pub fn new() -> Self {
        let shared = RecorderState {
            clock: CachePadded::default(),
            start: Instant::now(),
            next_process: AtomicU64::new(0),
            failures: AtomicUsize::new(0),
            journals: Mutex::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Creates a client for one thread or task.
    pub fn client(&self) -> Client<I, O> {
        let journal = Arc::new(CachePadded(Mutex::default()));
        lock(&self.shared.journals).push(Arc::clone(&journal));
        let process = self.shared.fresh_process();
        Client { shared: Arc::clone(&self.shared), journal, process }
    }
}

impl<I: Clone, O: Clone> Recorder<I, O> {
    /// Returns a consistent snapshot of the history, in invocation order. Calls still in flight
    /// have an unknown outcome.
    pub fn calls(&self) -> Vec<Call<I, O>> {
        // This increment is the cut-off of the snapshot. A client reads the counter while it holds
        // its journal lock, so every earlier invocation is in a journal by the time we lock it.
        let cutoff = self.shared.clock.0.fetch_add(1, Ordering::AcqRel);
        let mut entries = Vec::new();
        for journal in lock(&self.shared.journals).iter() {
            let journal = lock(&journal.0);
            entries.extend(journal.iter().filter(|entry| entry.invoked.logical <= cutoff).cloned());
        }
        for entry in &mut entries {
            entry.response.take_if(|response| response.returned.logical > cutoff);
        }
        into_ordered_calls(entries)
    }

    /// Asserts that the calls recorded so far are linearizable.
    ///
    /// # Panics
    ///
    /// Panics with an explanation and the conflicting calls if the history is not linearizable.
    ///
    /// Also panics if there was almost nothing to check: fewer than 100 calls succeeded and they
    /// are less than 10% of all calls, or no call changed the state of the model. So does a check
    /// that exceeds 60 s or 1 GiB. To accept such a history, or for other limits, pass
    /// [`calls`](Self::calls) to [`check`].
    #[track_caller]
    pub fn assert_linearizable<M: Model<Input = I, Output = O>>(&self, model: &M) {
        let calls = self.calls();
        let attempts = calls.len() + self.shared.failures.load(Ordering::Relaxed);
        let witness = check(&calls, model, &mut Budget::new(ASSERT_TIME, ASSERT_BYTES)).unwrap();

        let successes = calls.iter().filter(|call| call.returned.is_some()).count();
        if let Some(shortfall) = too_few_successes(successes, attempts) {
            panic!("{}: {shortfall}", Report::WEAK_EVIDENCE);
        }

        let initial = model.initial();
        let mut steps = witness.orders.iter().flat_map(|order| &order.calls);
        assert!(
            steps.any(|call| changes_initial_state(model, &initial, &calls[*call as usize])),
            "{}: {UNCHANGED_STATE}",
            Report::WEAK_EVIDENCE
        );
    }
}

impl<I, O> RecorderState<I, O> {
    fn elapsed_nanos(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn fresh_process(&self) -> u64 {
        self.next_process.fetch_add(1, Ordering::Relaxed)
    }

    /// Timestamps an invocation. Call this as late as possible. The `Acquire` load keeps the
    /// operation from being reordered before it.
    fn invocation_time(&self) -> EventTime {
        let nanos = self.elapsed_nanos();
        EventTime { logical: self.clock.0.load(Ordering::Acquire), nanos }
    }

    /// Timestamps a return. Call this as early as possible. The `Release` increment keeps the
    /// operation from being reordered after it.
    fn return_time(&self) -> EventTime {
        let logical = self.clock.0.fetch_add(1, Ordering::AcqRel);
        EventTime { logical, nanos: self.elapsed_nanos() }
    }
}

/// Ignores poisoning. Every mutation is a single step, so a panic cannot corrupt the list.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sorts the calls by logical time, and adjusts their real times to agree with that order.
fn into_ordered_calls<I, O>(entries: Vec<JournalEntry<I, O>>) -> Vec<Call<I, O>> {
    // On a tie, invocations come first, because they read the counter before the return advanced
    // it.
    let mut events: Vec<(u64, bool, u64, usize)> = Vec::with_capacity(2 * entries.len());
    for (index, entry) in entries.iter().enumerate() {
        events.push((entry.invoked.logical, false, entry.invoked.nanos, index));
        let returned = entry.response.as_ref().map(|response| response.returned);
        events.extend(returned.map(|timestamp| (timestamp.logical, true, timestamp.nanos, index)));
    }
    events.sort_unstable();

    // An invocation reads the time before the counter, and a return reads it afterwards. If the
    // thread was preempted in between, an invocation looks too early and a return too late. First,
    // cap each time at the earliest return that follows it.
    let mut earliest_return = u64::MAX;
    for (_, is_return, time, _) in events.iter_mut().rev() {
        earliest_return = if *is_return { earliest_return.min(*time) } else { earliest_return };
        *time = earliest_return.min(*time);
    }

    // Then make the times strictly increasing.
    let mut last = 0;
    let mut calls: Vec<Call<I, O>> = entries.into_iter().map(Call::from).collect();
    for (_, is_return, time, index) in events {
        last = time.max(last + 1);
        if is_return {
            calls[index].returned = Some(last);
        } else {
            calls[index].invoked = last;
        }
    }

    calls.sort_unstable_by_key(|call| call.invoked);
    calls
}

impl<I, O> From<JournalEntry<I, O>> for Call<I, O> {
    fn from(entry: JournalEntry<I, O>) -> Self {
        let JournalEntry { process, input, invoked, response } = entry;
        let returned = response.as_ref().map(|response| response.returned.nanos);
        let log_index = response.as_ref().and_then(|response| response.log_index);
        let output = response.map(|response| response.output);
        Call { process, input, output, invoked: invoked.nanos, returned, log_index }
    }
}

/// Records the sequential calls of one thread or task.
#[derive(Debug)]
pub struct Client<I, O> {
    shared: Arc<RecorderState<I, O>>,
    journal: Arc<Journal<I, O>>,
    process: u64,
}

impl<I, O> Client<I, O> {
    /// Records an invocation. Call this before sending the request, then complete the returned
    /// [`Invocation`], which can be held across an `.await`.
    pub fn invoke(&mut self, input: I) -> Invocation<'_, I, O> {
        let mut journal = lock(&self.journal.0);
        if journal
            .last()
            .is_some_and(|last| last.process == self.process && last.response.is_none())
        {
            // The last call may still be running, and a process makes one call at a time.
            self.process = self.shared.fresh_process();
        }
        journal.reserve(1);
        let process = self.process;
        let invoked = self.shared.invocation_time();
        journal.push(JournalEntry { process, input, invoked, response: None });
        drop(journal);
        Invocation { client: self }
    }

    /// Runs and records an infallible call. If `call` panics, the outcome is recorded as unknown.
    pub fn call(&mut self, input: I, call: impl FnOnce() -> O) -> O
    where
        O: Clone,
    {
        let invocation = self.invoke(input);
        let output = call();
        invocation.ok(output.clone());
        output
    }

    /// Runs and records a fallible call. `definite` must return `true` only if the error proves
    /// that the call had no effect. Return `false` for a timeout, or when in doubt.
    ///
    /// # Errors
    /// Returns the error from `call`.
    pub fn try_call<E>(
        &mut self,
        input: I,
        call: impl FnOnce() -> Result<O, E>,
        definite: impl FnOnce(&E) -> bool,
    ) -> Result<O, E>
    where
        O: Clone,
    {
        let invocation = self.invoke(input);
        let result = call();
        match &result {
            Ok(output) => invocation.ok(output.clone()),
            Err(error) if definite(error) => invocation.fail(),
            Err(_) => invocation.info(),
        }
        result
    }
}

/// A call in flight. Dropping it records an unknown outcome.
#[derive(Debug)]
#[must_use = "an invocation that is never completed is recorded with an unknown outcome"]
pub struct Invocation<'a, I, O> {
    client: &'a mut Client<I, O>,
}

impl<I, O> Invocation<'_, I, O> {
    /// Records that the call succeeded and returned `output`.
    pub fn ok(self, output: O) {
        self.complete(output, None);
    }

    /// Like [`ok`](Self::ok), but also records the replicated log index at which the call was
    /// applied or read. The index speeds up the check, and is verified rather than trusted.
    pub fn ok_at(self, output: O, log_index: u64) {
        self.complete(output, Some(log_index));
    }

    /// Records that the call had no effect and never will.
    pub fn fail(self) {
        lock(&self.client.journal.0).pop();
        self.client.shared.failures.fetch_add(1, Ordering::Relaxed);
    }

    /// Records an unknown outcome: the call may have taken effect, or may still do so.
    #[doc(alias = "indeterminate", alias = "timeout")]
    pub fn info(self) {}

    fn complete(self, output: O, log_index: Option<u64>) {
        let returned = self.client.shared.return_time();
        // This call is the last entry, because we hold the exclusive borrow of its client.
        if let Some(entry) = lock(&self.client.journal.0).last_mut() {
            entry.response = Some(RecordedResponse { output, returned, log_index });
        }
    }
}

#[cfg(test)]
mod tests;
