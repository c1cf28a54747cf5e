//! Rewrites Jepsen's `drain` operation as dequeues.
//!
//! A drain is not atomic: the client dequeues until the queue is empty, and returns the elements.
//! It becomes one dequeue per element, and a last one that finds the queue empty, which exposes
//! lost elements. The times of these dequeues are unknown, and guessing them could produce a false
//! violation:
//!
//! - If no other process completes an operation on the queue during the drain, everything that took
//!   effect meanwhile could equally have done so at the end of the drain. The dequeues are placed
//!   there, where process order keeps them in sequence.
//! - Otherwise each dequeue spans the whole drain, so their relative order is not checked.
//! - A drain with an unknown outcome may have removed any number of elements.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::mem::take;

use super::{ENQUEUES, Queue, is_empty_marker};
use crate::OpError;
use crate::collection::sort_by_u64_key;
use crate::history::{Operation, Outcome, Value};

/// A summary of the operations on one queue.
#[derive(Default)]
struct QueueActivity {
    enqueues: usize,
    /// The return time and process of each successful operation, sorted.
    returns: Vec<(u64, u64)>,
}

impl QueueActivity {
    /// Whether another process completed an operation between the start of `drain` and `end`.
    fn interleaves_with(&self, drain: &Operation, end: u64) -> bool {
        let first = self.returns.partition_point(|(time, _)| *time < drain.invoked);
        let mut during = self.returns[first..].iter().take_while(|(time, _)| *time < end);
        during.any(|(_, process)| *process != drain.process)
    }
}

impl Queue {
    /// Replaces each of Jepsen's `drain` operations with the dequeues that it performed.
    /// `operations` must be sorted by invocation time. Set `keyed` if values are `[key value]`.
    ///
    /// # Errors
    /// Fails if a successful drain did not return a list.
    pub fn expand_drains(
        operations: &[Operation],
        keyed: bool,
    ) -> Result<Cow<'_, [Operation]>, OpError> {
        if !operations.iter().any(is_drain) {
            return Ok(Cow::Borrowed(operations));
        }
        let mut queues: BTreeMap<Option<&Value>, QueueActivity> = BTreeMap::new();
        for operation in operations.iter().filter(|operation| operation.outcome != Outcome::Fail) {
            let queue = queues.entry(split_key(&operation.input, keyed).0).or_default();
            queue.enqueues += usize::from(ENQUEUES.contains(&&*operation.f));
            queue.returns.extend(operation.returned.map(|time| (time, operation.process)));
        }
        queues.values_mut().for_each(|queue| queue.returns.sort_unstable());
        let mut expanded = Vec::with_capacity(operations.len());
        for operation in operations {
            if is_drain(operation) {
                let queue = queues.entry(split_key(&operation.input, keyed).0).or_default();
                expanded.extend(to_dequeues(operation, keyed, queue)?);
            } else {
                expanded.push(operation.clone());
            }
        }
        sort_by_u64_key(&mut expanded, |operation| operation.invoked);
        Ok(Cow::Owned(expanded))
    }
}

fn is_drain(operation: &Operation) -> bool {
    operation.f == "drain" && operation.outcome != Outcome::Fail
}

fn split_key(value: &Value, keyed: bool) -> (Option<&Value>, &Value) {
    match value.as_pair() {
        Some((key, value)) if keyed => (Some(key), value),
        _ => (None, value),
    }
}

fn to_dequeues(
    drain: &Operation,
    keyed: bool,
    queue: &mut QueueActivity,
) -> Result<Vec<Operation>, OpError> {
    let with_key = |source: &Value, value: &Value| match split_key(source, keyed).0 {
        Some(key) => Value::pair(key.clone(), value.clone()),
        None => value.clone(),
    };
    let dequeue = |element: &Value, invoked| Operation {
        f: "dequeue".into(),
        input: with_key(&drain.input, &Value::Nil),
        value: with_key(&drain.value, element),
        invoked,
        log_index: None,
        details: drain.details.clone(),
        ..*drain
    };

    let Some(end) = drain.returned else {
        // The first crashed drain can account for every element, so later ones need no dequeues.
        return Ok(vec![dequeue(&Value::Nil, drain.invoked); take(&mut queue.enqueues)]);
    };
    let elements = match split_key(&drain.value, keyed).1.untagged() {
        Value::Vector(elements) | Value::List(elements) => elements.as_slice(),
        marker @ Value::Keyword(_) if is_empty_marker(marker) => &[],
        other => {
            let reason = format!("a drain must return the list of dequeued elements, not {other}");
            return Err(OpError { index: drain.index, reason });
        }
    };
    let invoked = if queue.interleaves_with(drain, end) { drain.invoked } else { end };
    Ok(elements.iter().chain([&Value::Nil]).map(|element| dequeue(element, invoked)).collect())
}
