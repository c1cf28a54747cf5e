//! Partitions a history by object.
//!
//! This is a counting sort. One pass counts each object's calls, and a second moves each call to
//! its position. Both read the history sequentially, which is cache-friendly.
//!
//! An object's calls are sorted by invocation time, then by their rank from [`ties`], then by
//! history order. Crashed reads and objects without a completed call are omitted, because they
//! cannot affect the verdict.

use super::erased::{CallMeta, ErasedHistory};
use super::object::NEVER;
use super::ties;
use crate::collection::Map;

/// The calls of a history, grouped by object.
#[derive(Debug)]
pub(super) struct Partitions {
    /// The end offset of each object's calls. They start where the previous object's calls end.
    ends: Vec<usize>,
    /// The history indexes of the calls, contiguous for each object.
    pub(super) calls: Vec<u32>,
    /// For each object, whether a process may have invoked a call in the tick in which its previous
    /// call returned.
    has_ties: Vec<bool>,
    /// Whether any call has a log index.
    pub(super) has_log_indexes: bool,
    /// For each object, its number of calls and whether any of them completed.
    sizes: Vec<(usize, bool)>,
    /// The object of each call.
    object_of: Vec<u32>,
    last_returns: LastReturns,
    last_invoked: u64,
    /// Whether the calls were added in invocation order.
    is_sorted: bool,
}

/// The object ID of an omitted call.
const OMITTED: u32 = u32::MAX;

impl Partitions {
    /// Creates an empty partitioning with capacity for `calls` calls.
    pub(super) fn with_capacity(calls: usize) -> Self {
        Self {
            ends: Vec::new(),
            calls: Vec::new(),
            has_ties: Vec::new(),
            has_log_indexes: false,
            sizes: Vec::new(),
            object_of: Vec::with_capacity(calls),
            last_returns: LastReturns::default(),
            last_invoked: 0,
            is_sorted: true,
        }
    }

    /// Adds the next call of the history, or omits it if `object` is `None`. Fails if the call's
    /// timestamps are invalid.
    #[inline(always)]
    pub(super) fn add(&mut self, call: &CallMeta, object: Option<u32>) -> Result<(), String> {
        let end = call.returned.unwrap_or(call.invoked);
        if end < call.invoked || end >= u64::MAX - 1 {
            return Err(timestamp_error(self.object_of.len(), call));
        }
        self.is_sorted &= self.last_invoked <= call.invoked;
        self.last_invoked = call.invoked;
        self.has_log_indexes |= call.log_index.is_some();
        let Some(object) = object else {
            self.object_of.push(OMITTED);
            return Ok(());
        };
        if object as usize == self.sizes.len() {
            self.sizes.push((0, false));
            self.has_ties.push(false);
        }
        let size = &mut self.sizes[object as usize];
        *size = (size.0 + 1, size.1 || call.returned.is_some());
        self.object_of.push(object);
        self.has_ties[object as usize] |= self.last_returns.record(call, object);
        Ok(())
    }

    /// Groups and sorts the calls, once all of them have been added.
    pub(super) fn finish(&mut self, history: &dyn ErasedHistory) {
        let mut offsets = Vec::with_capacity(self.sizes.len());
        let mut total = 0;
        for (size, has_completed) in &self.sizes {
            offsets.push(total);
            total += if *has_completed { *size } else { 0 };
            self.ends.push(total);
        }
        self.calls.resize(total, 0);
        for (call, object) in (0_u32..).zip(&self.object_of) {
            if *object == OMITTED || !self.sizes[*object as usize].1 {
                continue;
            }
            let position = &mut offsets[*object as usize];
            self.calls[*position] = call;
            *position += 1;
        }
        if !self.is_sorted {
            self.sort_by_invocation(history);
        }
        self.sort_ties(history);
    }

    /// Sorts each object's calls by invocation time.
    fn sort_by_invocation(&mut self, history: &dyn ErasedHistory) {
        let mut begin = 0;
        for end in &self.ends {
            let call_indexes = &mut self.calls[begin..*end];
            sort_by_keys(
                call_indexes,
                call_indexes.iter().map(|call| history.meta(*call).invoked).collect(),
            );
            begin = *end;
        }
    }

    /// Sorts the calls of each object with tied timestamps by their rank from [`ties`].
    fn sort_ties(&mut self, history: &dyn ErasedHistory) {
        for object in (0..self.ends.len()).filter(|object| self.has_ties[*object]) {
            let range = self.range(object);
            let call_indexes = &mut self.calls[range];
            let ranks = ties::rank(&times(history, call_indexes));
            sort_by_keys(call_indexes, ranks.spans.iter().map(|span| span.0).collect());
        }
    }

    /// Returns the number of objects, including omitted ones.
    pub(super) fn object_count(&self) -> usize {
        self.ends.len()
    }

    /// Iterates over the objects that have calls to check.
    pub(super) fn objects(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.ends.len()).filter(|object| !self.range(*object).is_empty())
    }

    /// Whether timestamps alone may fail to capture process order for this object.
    pub(super) fn has_ties(&self, object: usize) -> bool {
        self.has_ties[object]
    }

    /// Returns the range of an object's calls within the grouped calls.
    fn range(&self, object: usize) -> std::ops::Range<usize> {
        let begin = object.checked_sub(1).map_or(0, |tie_predecessors| self.ends[tie_predecessors]);
        begin..self.ends[object]
    }

    /// Returns the history indexes of an object's calls.
    pub(super) fn calls_of(&self, object: usize) -> &[u32] {
        &self.calls[self.range(object)]
    }
}

/// Stably sorts `call_indexes` by the corresponding `keys`.
fn sort_by_keys(call_indexes: &mut [u32], keys: Vec<u64>) {
    let mut keyed: Vec<(u64, u32, u32)> = Vec::with_capacity(call_indexes.len());
    for ((position, key), slot) in (0..).zip(keys).zip(call_indexes.iter()) {
        keyed.push((key, position, *slot));
    }
    keyed.sort_unstable();
    call_indexes.iter_mut().zip(keyed).for_each(|(slot, (.., call))| *slot = call);
}

/// Formats the error for a call with invalid timestamps.
#[cold]
fn timestamp_error(index: usize, call: &CallMeta) -> String {
    let CallMeta { process, invoked, returned, .. } = *call;
    if returned.is_some_and(|returned| returned < invoked) {
        format!("call {index} of process {process} returned before it was invoked")
    } else {
        format!("call {index} of process {process} has no timestamp")
    }
}

/// Returns `(process, invoked, returned)` for each call, as [`ties::rank`] expects.
pub(super) fn times(history: &dyn ErasedHistory, call_indexes: &[u32]) -> Vec<(u64, u64, u64)> {
    call_indexes
        .iter()
        .map(|call| {
            let CallMeta { process, invoked, returned, .. } = history.meta(*call);
            (process, invoked, returned.unwrap_or(NEVER))
        })
        .collect()
}

/// The last completed call of a process.
#[derive(Clone, Copy, Debug)]
struct LastCall {
    returned: u64,
    object: u32,
    /// Whether the call began and ended in the tick in which its predecessor returned. The next
    /// call may then be tied to that predecessor, which can be on another object.
    extends_tie: bool,
}

/// The last completed call of each process.
#[derive(Debug, Default)]
struct LastReturns(Map<u64, LastCall>);

impl LastReturns {
    /// Records a call. Returns whether its process may have completed another call on `object` in
    /// the tick in which this one was invoked.
    #[inline]
    fn record(&mut self, call: &CallMeta, object: u32) -> bool {
        let previous =
            self.0.get(&call.process).copied().filter(|last| last.returned == call.invoked);
        if let Some(returned) = call.returned {
            let extends_tie = previous.is_some() && returned == call.invoked;
            self.0.insert(call.process, LastCall { returned, object, extends_tie });
        }
        previous.is_some_and(|last| last.object == object || last.extends_tie)
    }
}
