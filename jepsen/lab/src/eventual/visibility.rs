//! Determines which writes were visible to each read of a [`Workbench`].
//!
//! Workloads write unique values, so a value identifies its write. A read of a set or a list
//! reveals every write that it observed. A read of a register reveals only the last one, and may
//! have observed any earlier write too. A write that is rejected in the final order has no effect,
//! so no read can miss it.
//!
//! Counters, locks and accounts are not supported, because their values do not identify a write.

use std::collections::{BTreeMap, BTreeSet};

use sixbells::StateMachine;
use sixbells_jepsen::internal::replay::{Act, Typed};

use crate::machine::{Answer, Command, Query, Response, Workbench};

/// The target of a read or a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ObjectKey {
    Register(i64),
    List(i64),
    Set,
}

/// A write that took effect in the final order.
#[derive(Clone, Copy, Debug)]
pub(super) struct EffectiveWrite {
    /// The write's position in the final order.
    pub(super) position: usize,
    /// The write's index in the history.
    pub(super) operation: usize,
    /// When the write was acknowledged, if it was.
    pub(super) returned: Option<u64>,
    /// Whether a tentative order could have rejected the write, leaving it without a visible
    /// effect.
    pub(super) conditional: bool,
}

/// The writes that a read observed, as positions in the final order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ObservedWrites {
    /// The write at this position and possibly those before it, or no writes.
    Prefix(Option<usize>),
    /// Exactly these writes.
    Exactly(BTreeSet<usize>),
    /// Unknown, because the read returned the value of a write that was later revoked.
    RevokedValue,
}

impl ObservedWrites {
    /// Whether the read may have observed the write at this position.
    pub(super) fn may_contain(&self, position: usize) -> bool {
        match self {
            ObservedWrites::Prefix(last) => last.is_some_and(|last| position <= last),
            ObservedWrites::Exactly(positions) => positions.contains(&position),
            ObservedWrites::RevokedValue => true,
        }
    }

    /// Whether the read definitely observed the write at this position.
    pub(super) fn definitely_contains(&self, position: usize) -> bool {
        match self {
            // A write that is earlier in the final order may have been invoked only after the read,
            // or on the other side of a partition.
            ObservedWrites::Prefix(last) => *last == Some(position),
            ObservedWrites::Exactly(positions) => positions.contains(&position),
            ObservedWrites::RevokedValue => false,
        }
    }
}

/// An index of the writes that took effect, used to determine which of them each read observed.
#[derive(Debug)]
pub(crate) struct Visibility<'a> {
    pub(super) operations: &'a [Typed<Workbench>],
    /// The writes to each object, in the final order.
    writes: BTreeMap<ObjectKey, Vec<EffectiveWrite>>,
    /// The position in the final order of the write that produced each value.
    positions: BTreeMap<(ObjectKey, i64), usize>,
}

fn written_value(command: &Command) -> Option<(ObjectKey, i64)> {
    match *command {
        Command::Write { key, value } => Some((ObjectKey::Register(key), value)),
        Command::Cas { key, to, .. } => Some((ObjectKey::Register(key), to)),
        Command::Append { key, value } => Some((ObjectKey::List(key), value)),
        Command::Add(element) => Some((ObjectKey::Set, element)),
        _ => None,
    }
}

fn read_target(query: &Query) -> Option<ObjectKey> {
    match *query {
        Query::Register(key) => Some(ObjectKey::Register(key)),
        Query::List(key) => Some(ObjectKey::List(key)),
        Query::Set => Some(ObjectKey::Set),
        _ => None,
    }
}

impl<'a> Visibility<'a> {
    /// Replays the final `order` and indexes the writes that take effect.
    pub(crate) fn new(operations: &'a [Typed<Workbench>], order: &[u64]) -> Self {
        let index_by_number: BTreeMap<u64, usize> =
            operations.iter().enumerate().map(|(index, o)| (o.number, index)).collect();
        let mut machine = Workbench::default();
        let mut visibility =
            Self { operations, writes: BTreeMap::new(), positions: BTreeMap::new() };
        for (position, number) in order.iter().enumerate() {
            let Some(&operation) = index_by_number.get(number) else { continue };
            let Typed { returned, act: Act::Write { command, .. }, .. } = &operations[operation]
            else {
                continue;
            };
            if machine.apply(command.clone()) == Response::Done
                && let Some((object, value)) = written_value(command)
            {
                let conditional = matches!(command, Command::Cas { .. });
                let effect =
                    EffectiveWrite { position, operation, returned: *returned, conditional };
                visibility.writes.entry(object).or_default().push(effect);
                visibility.positions.insert((object, value), position);
            }
        }
        visibility
    }

    /// Returns the history index, object and observed writes of each completed read of a register,
    /// set or list.
    pub(super) fn reads(&self) -> impl Iterator<Item = (usize, ObjectKey, ObservedWrites)> {
        self.operations.iter().enumerate().filter_map(|(index, operation)| {
            let Act::Read { query, answer: Some(answer) } = &operation.act else { return None };
            operation.returned?;
            let object = read_target(query)?;
            Some((index, object, self.observed_writes(object, answer)?))
        })
    }

    fn observed_writes(&self, object: ObjectKey, answer: &Answer) -> Option<ObservedWrites> {
        let position = |value: &i64| self.positions.get(&(object, *value)).copied();
        match answer {
            Answer::Register(None) => Some(ObservedWrites::Prefix(None)),
            Answer::Register(Some(value)) => {
                Some(position(value).map_or(ObservedWrites::RevokedValue, |position| {
                    ObservedWrites::Prefix(Some(position))
                }))
            }
            Answer::Set(values) | Answer::List(values) => {
                Some(ObservedWrites::Exactly(values.iter().filter_map(position).collect()))
            }
            _ => None,
        }
    }

    /// Returns the writes to `object`, in the final order.
    pub(super) fn writes_to(&self, object: ObjectKey) -> impl Iterator<Item = EffectiveWrite> {
        self.writes.get(&object).into_iter().flatten().copied()
    }

    /// Returns the writes to `object` that were acknowledged before the given time, in the final
    /// order.
    pub(super) fn acknowledged_before(
        &self,
        object: ObjectKey,
        time: u64,
    ) -> impl Iterator<Item = EffectiveWrite> {
        self.writes_to(object)
            .filter(move |effect| effect.returned.is_some_and(|returned| returned < time))
    }
}
