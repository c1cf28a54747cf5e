//! Records the order in which the state machines apply commands.
//!
//! The first node to apply a position defines its command, and that record is never overwritten.
//! The oracles compare all other nodes against it. A position that is known only from a restored
//! snapshot has a history hash, but no command until a node applies it.

use std::collections::BTreeMap;

/// The record of one position in the applied order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    /// The operation number, if a node has been observed applying this position.
    pub command: Option<u64>,
    /// A hash of all commands and responses so far, in order.
    pub chain: u64,
}

/// The applied commands by position, starting at 1.
#[derive(Clone, Debug, Default)]
pub(crate) struct AppliedOrder {
    steps: BTreeMap<u64, Step>,
    positions: BTreeMap<u64, u64>,
}

impl AppliedOrder {
    /// Records that a node applied `command` at `position`.
    pub(super) fn apply(&mut self, position: u64, command: u64, chain: u64) {
        let step = self.steps.entry(position).or_insert(Step { command: None, chain });
        step.command.get_or_insert(command);
        self.positions.entry(command).or_insert(position);
    }

    /// Records that a node restored a state at `position`.
    pub(super) fn restore(&mut self, position: u64, chain: u64) {
        self.steps.entry(position).or_insert(Step { command: None, chain });
    }

    /// Returns the record of `position`.
    pub(crate) fn step(&self, position: u64) -> Option<Step> {
        self.steps.get(&position).copied()
    }

    /// Returns the position at which `command` was first applied.
    pub(crate) fn position(&self, command: u64) -> Option<u64> {
        self.positions.get(&command).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_record_of_position_wins() {
        let mut order = AppliedOrder::default();
        order.restore(2, 22);
        order.apply(1, 70, 11);
        order.apply(2, 71, 22);
        order.apply(2, 72, 99);
        assert_eq!(order.step(2), Some(Step { command: Some(71), chain: 22 }));
        assert_eq!((order.position(70), order.position(71)), (Some(1), Some(2)));
    }
}
