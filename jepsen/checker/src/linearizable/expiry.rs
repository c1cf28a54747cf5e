//! Finds the time after which a crashed update of a key needs no attention of its own.
//!
//! A crashed call may take effect at any later time, so a search would otherwise try all earlier
//! crashed calls at every step, and take quadratic time. They cannot simply be dropped, because any
//! write may explain a refusal or a version.
//!
//! A value is *dead* once no call can tell it from other values any more: every completed call
//! that reads it, expects it or was refused it has returned, and no crashed compare-and-set can
//! turn it into a live value. Three rules follow, none of which changes the verdict:
//!
//! 1. Puts of dead values are interchangeable if they have the same condition. They join one class.
//! 2. A compare-and-set from a dead value changes nothing that a call can see, so it expires.
//! 3. An update expires once its condition can never hold again.
//!
//! If calls mention versions, every write is visible. Rule 2 then does not hold, and the value that
//! a crashed compare-and-set expects never dies. A linearization rarely needs such a call, though.
//! The search therefore starts with *early* expiries, which apply the rule anyway, and switches to
//! the exact ones before it reports a violation.

use std::collections::BinaryHeap;

use super::erased::{CallSpan, ErasedHistory};
use super::machine::{Expiries, Expiry, TimedCall};
use super::object::NEVER;
use crate::collection::Map;
use crate::datum::Datum;
use crate::model::{AccessKind, ValueAccess};

/// The value and version on which an update is conditional.
type Condition = (Option<Datum>, Option<u64>);

/// A call, with what it does to its key.
type KeyCall = (TimedCall, ValueAccess);

/// Returns the expiry of each class of crashed calls. `timed` has the class and interval of each of
/// the `spans`. The result is empty for other models.
pub(super) fn by_class(
    history: &dyn ErasedHistory,
    spans: &[CallSpan],
    timed: &[TimedCall],
) -> Expiries {
    if timed.iter().all(TimedCall::is_completed) {
        return Expiries::default();
    }
    let mut calls = Vec::new();
    let mut has_versions = false;
    for (span, call) in spans.iter().zip(timed) {
        let Some(mut access) = history.value_access(span.call) else { return Expiries::default() };
        if !span.is_completed() {
            access.returned_version = None;
        }
        has_versions |= access.expected_version.or(access.returned_version).is_some();
        calls.push((*call, access));
    }

    let unversioned = expiries(&calls, &Lifetimes::new(&calls, DeadWrites::Invisible));
    if !has_versions {
        return Expiries { exact: unversioned, early: None };
    }
    let exact = expiries(&calls, &Lifetimes::new(&calls, DeadWrites::Visible));
    let early = (unversioned != exact).then_some(unversioned);
    Expiries { exact, early }
}

fn expiries(calls: &[KeyCall], lifetimes: &Lifetimes) -> Map<u32, Expiry> {
    let crashed = || calls.iter().filter(|(call, _)| !call.is_completed());
    let condition = |access: &ValueAccess| (access.effect.observes, access.expected_version);

    // For each condition, the class whose value dies first is the one that the others join.
    let mut first_to_die: Map<Condition, (u64, u32)> = Map::default();
    for (call, access) in crashed().filter(|(_, access)| access.kind == AccessKind::Put) {
        let candidate = (lifetimes.written_value_dies(access), call.class);
        let first = first_to_die.entry(condition(access)).or_insert(candidate);
        *first = candidate.min(*first);
    }

    let mut expiries = Map::default();
    for (call, access) in crashed() {
        let mut expiry = Expiry { time: lifetimes.update_expires(access), joins: None };
        if access.kind == AccessKind::Put {
            let (_, class) = first_to_die[&condition(access)];
            let dies = lifetimes.written_value_dies(access);
            if class != call.class && dies < expiry.time {
                expiry = Expiry { time: dies, joins: Some(class) };
            }
        }
        expiries.insert(call.class, expiry);
    }
    expiries
}

/// Whether a call can notice that one dead value replaced another.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DeadWrites {
    Visible,
    Invisible,
}

/// How long the values and versions of a key matter.
struct Lifetimes {
    dead_writes: DeadWrites,
    /// The time after which each value is dead. Other values are dead from the start.
    deaths: Map<Datum, u64>,
    /// The time by which all writes of each value have returned.
    last_writes: Map<Datum, u64>,
    /// The completed writes, by invocation time.
    writes: FirstReturn,
    /// The completed calls, by the version that they show. Empty if a delete may reset the version.
    versions: FirstReturn,
}

impl Lifetimes {
    fn new(calls: &[KeyCall], dead_writes: DeadWrites) -> Self {
        let mut last_writes = Map::default();
        let mut writes = Vec::new();
        let mut versions = Vec::new();
        for (call, access) in calls {
            if let Some(value) = access.effect.writes {
                let last = last_writes.entry(value).or_insert(0);
                *last = call.returned.max(*last);
                writes.push((call.invoked, call.returned));
            }
            if let Some(version) = access.version_after() {
                versions.push((version, call.returned));
            }
        }
        if calls.iter().any(|(_, access)| access.kind == AccessKind::Delete) {
            versions.clear();
        }

        Self {
            dead_writes,
            deaths: deaths(calls, dead_writes),
            last_writes,
            writes: FirstReturn::new(writes),
            versions: FirstReturn::new(versions),
        }
    }

    fn dies(&self, value: Datum) -> u64 {
        self.deaths.get(&value).copied().unwrap_or(0)
    }

    fn written_value_dies(&self, update: &ValueAccess) -> u64 {
        update.effect.writes.map_or(NEVER, |value| self.dies(value))
    }

    /// Returns the time after which `update` is impossible or invisible, by rules 2 and 3.
    fn update_expires(&self, update: &ValueAccess) -> u64 {
        let mut time = NEVER;
        if let Some(version) = update.expected_version {
            time = self.versions.above(version);
        }
        if let Some(value) = update.effect.observes {
            let last_write = self.last_writes.get(&value).copied().unwrap_or(0);
            time = time.min(self.writes.above(last_write));
            if self.dead_writes == DeadWrites::Invisible {
                time = time.min(self.dies(value));
            }
        }
        time
    }
}

/// Returns the time after which each value that a call names is dead.
fn deaths(calls: &[KeyCall], dead_writes: DeadWrites) -> Map<Datum, u64> {
    let mut named = BinaryHeap::new();
    // For each value, the values that a crashed compare-and-set can turn into it.
    let mut sources: Map<Datum, Vec<Datum>> = Map::default();
    for (call, access) in calls {
        let Some(value) = access.named_value() else { continue };
        match access.effect.writes {
            Some(written) if !call.is_completed() && dead_writes == DeadWrites::Invisible => {
                sources.entry(written).or_default().push(value);
            }
            _ => named.push((call.returned, value)),
        }
    }

    // Visit the latest times first, so that the first time found for a value is final.
    let mut deaths = Map::default();
    while let Some((time, value)) = named.pop() {
        deaths.entry(value).or_insert(time);
        let sources = sources.remove(&value).unwrap_or_default();
        named.extend(sources.into_iter().map(|source| (time, source)));
    }
    deaths
}

/// Finds the first return among the calls whose sort key exceeds a bound.
struct FirstReturn(Vec<(u64, u64)>);

impl FirstReturn {
    /// Takes each call's sort key and return time.
    fn new(mut calls: Vec<(u64, u64)>) -> Self {
        calls.sort_unstable();
        let mut first = NEVER;
        for (_, returned) in calls.iter_mut().rev() {
            first = first.min(*returned);
            *returned = first;
        }
        Self(calls)
    }

    fn above(&self, bound: u64) -> u64 {
        let index = self.0.partition_point(|(key, _)| *key <= bound);
        self.0.get(index).map_or(NEVER, |(_, returned)| *returned)
    }
}
