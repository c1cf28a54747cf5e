//! Online linearizability checking of a history that is still growing.
//!
//! The caller pushes each call once its outcome is recorded, and advances a *horizon* up to which
//! the history is complete. Each object runs the [`frontier`] search in batches, and saves its
//! configurations in between ([`SavedConfig`]). Memory use therefore depends on the concurrent and
//! crashed calls, not on the length of the history. A batch contains every call invoked before the
//! horizon, and leaves returns beyond the horizon to the next batch.
//!
//! The result is approximate in both directions. An accepted history is linearizable only if
//! [`Stream::is_exact`] holds, because crashed calls beyond a limit are treated as an unlimited
//! supply, and tied calls as concurrent. A reported violation may be spurious if the frontier
//! exceeded the beam width, so confirm it with [`check`](super::check).

use super::frontier::{self, BatchOutcome, CallEvent, Checkpoint, SavedConfig};
use super::interned::{InternedStates, Interner};
use super::machine::{ClassifiedCalls, Machine, StateSpace, TimedCall, to_u32};
use super::object::{NEVER, Object, ObjectCall};
use crate::budget::{Budget, Exhausted};
use crate::call::Call;
use crate::collection::{Map, sort_by_u64_key};
use crate::model::Model;

/// The default number of calls that an object buffers before they are checked.
pub(crate) const DEFAULT_BATCH_SIZE: usize = 128;
/// The maximum number of configurations kept per object.
const BEAM_WIDTH: usize = 1 << 12;
/// The maximum number of crashed calls per object that are counted exactly.
const CRASHED_MAX: usize = 512;

/// An incremental checker for a history that is still being recorded.
///
/// Its results are approximate (see [`is_exact`](Self::is_exact)). Confirm a reported violation
/// with [`check`](super::check), which also explains it.
#[derive(Debug)]
pub struct Stream<M: Model> {
    model: M,
    keys: Interner<M::Key>,
    /// The objects, indexed by key ID.
    objects: Vec<StreamObject<M>>,
    batch_size: usize,
    exact: bool,
    checked: u64,
    /// The time at which each process's last call returned.
    last_return: Map<u64, u64>,
}

/// A call of a model.
type CallOf<M> = Call<<M as Model>::Input, <M as Model>::Output>;

/// The incremental state of one object.
#[derive(Debug)]
struct StreamObject<M: Model> {
    /// The calls that have not been checked yet, unsorted.
    unchecked: Vec<CallOf<M>>,
    /// The calls kept from earlier batches: first the crashed ones, then those still in flight.
    retained: Vec<CallOf<M>>,
    /// The model state of each saved configuration.
    states: Vec<M::State>,
    frontier: SavedFrontier,
}

/// The frontier at the end of an object's last batch.
#[derive(Debug)]
struct SavedFrontier {
    /// The number of crashed calls.
    crashed: usize,
    /// The number of calls in flight.
    pending: usize,
    configurations: Vec<StreamConfig>,
}

/// A saved configuration, which refers to calls by their index among the calls in flight or among
/// the crashed calls.
#[derive(Clone, Debug, Default)]
struct StreamConfig {
    /// The state's ID. States are interned again for each batch.
    state: u32,
    unlinearized: Vec<usize>,
    optional: Vec<usize>,
    crashed_used: Vec<usize>,
}

impl<M: Model> Stream<M> {
    /// Creates a checker with an empty history.
    pub fn new(model: M) -> Self {
        let keys = Interner::default();
        let objects = Vec::new();
        let returned = Map::default();
        Self {
            model,
            keys,
            objects,
            batch_size: DEFAULT_BATCH_SIZE,
            exact: true,
            checked: 0,
            last_return: returned,
        }
    }

    /// Checks an object once it has `calls` pending calls. Smaller batches find violations sooner,
    /// but cost more.
    pub fn in_batches_of(self, calls: usize) -> Self {
        Self { batch_size: calls.max(1), ..self }
    }

    /// Like [`in_batches_of`](Self::in_batches_of), but for a stream that is already in use.
    #[cfg(feature = "cli")]
    pub(crate) fn set_batch_size(&mut self, calls: usize) {
        self.batch_size = calls.max(1);
    }

    /// Returns the model, for parsing operations.
    pub fn model_mut(&mut self) -> &mut M {
        &mut self.model
    }

    /// Whether the calls accepted so far were checked without any approximation.
    pub fn is_exact(&self) -> bool {
        self.exact
    }

    /// Returns the number of calls that have not been checked yet.
    pub fn waiting(&self) -> usize {
        self.objects.iter().map(|object| object.unchecked.len()).sum()
    }

    /// Returns the number of objects seen.
    pub fn objects(&self) -> usize {
        self.objects.len()
    }

    /// Returns the number of calls accepted.
    pub fn judged(&self) -> u64 {
        self.checked
    }

    /// Adds a call that has completed or crashed.
    pub fn push(&mut self, call: CallOf<M>) {
        let previous_return = match call.returned {
            Some(returned) => self.last_return.insert(call.process, returned),
            None => self.last_return.get(&call.process).copied(),
        };
        // The stream ignores the order of tied calls, so a tie makes it inexact.
        self.exact &= previous_return != Some(call.invoked);
        if call.returned.is_none() && self.model.read_only(&call.input) {
            return;
        }
        let (object, is_new) = self.keys.intern(self.model.key(&call.input));
        if is_new {
            self.objects.push(StreamObject::new(self.model.initial()));
        }
        self.objects[object as usize].unchecked.push(call);
    }

    /// Checks the history up to `horizon`. Every call invoked before `horizon` must have been
    /// pushed. Returns a call that could not be linearized, if any, after which the stream must not
    /// be used.
    ///
    /// # Errors
    /// Fails if the budget is exceeded.
    pub fn advance(
        &mut self,
        horizon: u64,
        budget: &mut Budget,
    ) -> Result<Option<CallOf<M>>, Exhausted> {
        for object in &mut self.objects {
            let must_flush = horizon == NEVER && object.frontier.pending > 0
                || self.batch_size == 1 && object.has_return_before(horizon);
            let min_batch = if horizon == NEVER { 1 } else { self.batch_size };
            if object.unchecked.len() < min_batch && !must_flush {
                continue;
            }
            let newly_crashed =
                object.unchecked.iter().filter(|call| call.returned.is_none()).count();
            self.exact &= object.frontier.crashed + newly_crashed <= CRASHED_MAX;
            let bytes_before = budget.bytes_taken();
            let result = object.check_batch(&self.model, horizon, budget);
            budget.release(budget.bytes_taken().saturating_sub(bytes_before));
            match result? {
                BatchOutcome::Accepted(checked) => self.checked += checked,
                BatchOutcome::Stuck(call) => return Ok(Some(call)),
            }
        }
        Ok(None)
    }
}

impl<M: Model> StreamObject<M> {
    /// Creates an object with an empty history.
    fn new(initial: M::State) -> Self {
        let frontier =
            SavedFrontier { crashed: 0, pending: 0, configurations: vec![StreamConfig::default()] };
        Self { unchecked: Vec::new(), retained: Vec::new(), states: vec![initial], frontier }
    }

    /// Whether a call that was in flight after the last batch has returned before `horizon`.
    fn has_return_before(&self, horizon: u64) -> bool {
        self.retained.iter().any(|call| call.returned.is_some_and(|returned| returned < horizon))
    }

    /// Checks the calls invoked before `horizon`. Returns the number of new calls accepted.
    fn check_batch(
        &mut self,
        model: &M,
        horizon: u64,
        budget: &mut Budget,
    ) -> Result<BatchOutcome<u64, CallOf<M>>, Exhausted> {
        // The search uses the crashed calls of each class in invocation order.
        sort_by_u64_key(&mut self.unchecked, |call| call.invoked);
        let batch_len = self.unchecked.partition_point(|call| call.invoked < horizon);
        let mut calls = std::mem::take(&mut self.retained);
        calls.extend(self.unchecked.drain(..batch_len));

        let object = to_object(&calls);
        let (mut states, classes) = InternedStates::new(model, &object);
        for (state, configuration) in self.states.drain(..).zip(&mut self.frontier.configurations) {
            configuration.state = states.intern(state);
        }
        let retained = match self.frontier.advance(&mut states, classes, horizon, budget)? {
            BatchOutcome::Accepted(retained) => retained,
            BatchOutcome::Stuck(stuck) => {
                return Ok(BatchOutcome::Stuck(calls[stuck as usize].clone()));
            }
        };

        for configuration in &self.frontier.configurations {
            self.states.push(states.state(configuration.state).clone());
        }
        self.retained.extend(retained.iter().map(|index| calls[*index as usize].clone()));
        Ok(BatchOutcome::Accepted(batch_len as u64))
    }
}

impl SavedFrontier {
    /// Advances the frontier to `horizon`. The input lists earlier crashed calls in invocation
    /// order, then the calls in flight, then the new calls.
    ///
    /// Returns the calls to keep for the next batch.
    fn advance(
        &mut self,
        states: &mut dyn StateSpace,
        ClassifiedCalls { effects, calls: mut timed }: ClassifiedCalls,
        horizon: u64,
        budget: &mut Budget,
    ) -> Result<BatchOutcome<Vec<u32>>, Exhausted> {
        let new = self.crashed + self.pending;
        for (index, call) in timed.iter_mut().enumerate() {
            // Time 0 is reserved for crashed calls from earlier batches.
            call.invoked = if index < self.crashed { 0 } else { call.invoked.saturating_add(1) };
            call.returned = call.returned.saturating_add(1);
        }

        let events = batch_events(&timed, self.crashed, new, horizon.saturating_add(1));
        let groups = CrashedByClass::new(&timed);
        let saved: Vec<SavedConfig> =
            self.configurations.iter().map(|c| c.to_saved(self.crashed, &groups)).collect();
        let pending: Vec<u32> = (to_u32(self.crashed)..to_u32(new)).collect();
        let mut machine = Machine::for_model(effects, states);
        let start = Checkpoint { pending, configs: saved };
        let outcome =
            frontier::check_batch(&mut machine, &timed, &events, &start, BEAM_WIDTH, budget)?;
        let Checkpoint { pending, configs: saved } = match outcome {
            BatchOutcome::Accepted(end) => end,
            BatchOutcome::Stuck(stuck) => return Ok(BatchOutcome::Stuck(stuck)),
        };

        let mut retained: Vec<u32> = (0..to_u32(timed.len()))
            .filter(|index| !timed[*index as usize].is_completed())
            .collect();
        let position = |calls: &[u32]| -> Vec<usize> {
            calls.iter().filter_map(|call| pending.iter().position(|p| p == call)).collect()
        };
        let configurations = saved.iter().map(|c| StreamConfig {
            state: c.state,
            unlinearized: position(&c.unlinearized),
            optional: position(&c.optional),
            crashed_used: groups.to_indexes(&c.crashed_used, &retained),
        });
        self.configurations = configurations.collect();
        self.crashed = retained.len();
        self.pending = pending.len();
        retained.extend(pending);
        Ok(BatchOutcome::Accepted(retained))
    }
}

impl StreamConfig {
    fn to_saved(&self, crashed: usize, groups: &CrashedByClass) -> SavedConfig {
        let calls = |calls: &[usize]| calls.iter().map(|index| to_u32(crashed + index)).collect();
        let unlinearized = calls(&self.unlinearized);
        let optional = calls(&self.optional);
        SavedConfig {
            state: self.state,
            unlinearized,
            optional,
            crashed_used: groups.to_counts(&self.crashed_used),
        }
    }
}

/// The crashed calls, grouped by class. Groups are numbered by first occurrence, which must match
/// the frontier search.
struct CrashedByClass {
    /// The calls of each group.
    calls: Vec<Vec<u32>>,
}

impl CrashedByClass {
    fn new(timed: &[TimedCall]) -> Self {
        let mut group_ids: Map<u32, usize> = Map::default();
        let mut calls: Vec<Vec<u32>> = Vec::new();
        for (index, call) in (0_u32..).zip(timed).filter(|(_, call)| !call.is_completed()) {
            let group = *group_ids.entry(call.class).or_insert_with(|| {
                calls.push(Vec::new());
                calls.len() - 1
            });
            calls[group].push(index);
        }
        Self { calls }
    }

    /// Converts a list of crashed calls into `(group, count)` pairs.
    fn to_counts(&self, used: &[usize]) -> Vec<(usize, usize)> {
        let count = |calls: &Vec<u32>| {
            calls.iter().filter(|call| used.contains(&(**call as usize))).count()
        };
        let counts = self.calls.iter().map(count).enumerate();
        counts.filter(|(_, count)| *count > 0).collect()
    }

    /// Converts `(group, count)` pairs into the earliest calls of each group, as indexes into
    /// `crashed`.
    fn to_indexes(&self, counts: &[(usize, usize)], crashed: &[u32]) -> Vec<usize> {
        let first = counts.iter().flat_map(|(group, count)| &self.calls[*group][..*count]);
        first.filter_map(|call| crashed.binary_search(call).ok()).collect()
    }
}

fn to_object<I, O>(calls: &[Call<I, O>]) -> Object<'_, I, O> {
    let calls = calls.iter().map(|call| ObjectCall {
        input: &call.input,
        output: call.answer(),
        invoked: call.invoked,
        returned: call.returned.unwrap_or(NEVER),
    });
    Object { calls: calls.collect() }
}

/// Returns the unprocessed events before `horizon`. The calls in flight start at index `pending`,
/// and the new calls at index `new`. At equal times, invocations sort before returns, which makes
/// the calls concurrent.
fn batch_events(timed: &[TimedCall], pending: usize, new: usize, horizon: u64) -> Vec<CallEvent> {
    let mut events = Vec::new();
    for (index, call) in timed.iter().enumerate().skip(pending) {
        if index >= new {
            events.push((call.invoked, false, to_u32(index)));
        }
        if call.is_completed() && call.returned < horizon {
            events.push((call.returned, true, to_u32(index)));
        }
    }
    events.sort_unstable();
    events.into_iter().map(|(_, is_return, call)| CallEvent { call, is_return }).collect()
}
