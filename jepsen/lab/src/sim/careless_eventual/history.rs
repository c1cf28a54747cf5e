//! The state machine of the careless operator, and the checks on what its clients observe.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sixbells::{At, StateMachine};
use sixbells_jepsen::internal::{Host, exemptions::Exemption, world};

use super::Lineage;

pub(super) type WriteId = u64;

/// An applied write, and the application version that it was applied under.
pub(super) type Entry = (WriteId, u32);

/// Lists its writes, and responds with their position, so that every reordering revokes a response.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Journal<const VERSION: u32>(Vec<Entry>);

impl<const VERSION: u32> StateMachine for Journal<VERSION> {
    type Command = WriteId;
    type Response = usize;
    type Query = ();
    type Answer = Vec<Entry>;

    const RELEASE: u32 = VERSION;

    fn apply(&mut self, write: WriteId) -> usize {
        self.0.push((write, 0));
        self.0.len() - 1
    }

    fn apply_at(&mut self, write: WriteId, at: &At) -> usize {
        self.0.push((write, at.release()));
        self.0.len() - 1
    }

    fn query(&self, (): ()) -> Vec<Entry> {
        self.0.clone()
    }
}

/// A node on one of its volumes. After a forced recovery, each side can know a node ID by another
/// volume.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Author {
    pub(super) node: Host,
    pub(super) volume: usize,
}

/// A write that a node has acknowledged.
struct Acknowledged {
    author: Author,
    position: usize,
}

/// The responses, notices and final states of a run.
#[derive(Default)]
pub(super) struct History {
    last_write: WriteId,
    acknowledged: BTreeMap<WriteId, Acknowledged>,
    /// Each notice, with the membership under which it was delivered.
    notices: Vec<(WriteId, Lineage)>,
    /// The longest final state that any node has shown under each membership.
    final_states: BTreeMap<Lineage, Vec<Entry>>,
}

impl History {
    pub(super) fn next_write(&mut self) -> WriteId {
        self.last_write += 1;
        self.last_write
    }

    pub(super) fn on_response(&mut self, write: WriteId, author: Author, position: usize) {
        self.acknowledged.insert(write, Acknowledged { author, position });
    }

    pub(super) fn on_notice(&mut self, write: WriteId, lineage: Lineage) {
        self.notices.push((write, lineage));
    }

    /// Checks that a node's final state agrees with every earlier one on the same side.
    pub(super) fn on_final_state(
        &mut self,
        node: Host,
        lineage: Lineage,
        state: Vec<Entry>,
    ) -> Result<(), String> {
        for (other, earlier) in &self.final_states {
            let is_same_side = other.is_subset(&lineage) || lineage.is_subset(other);
            if is_same_side && !state.starts_with(earlier) && !earlier.starts_with(&state) {
                return Err(format!(
                    "two final histories: node {node} has {state:?}, but {earlier:?} was final before"
                ));
            }
        }

        let longest = self.final_states.entry(lineage).or_default();
        if state.len() > longest.len() {
            *longest = state;
        }
        Ok(())
    }

    /// Returns whether every membership that was seen is an ancestor of `side`, or `side` itself.
    pub(super) fn has_only_side(&self, side: &Lineage) -> bool {
        self.final_states.keys().all(|lineage| lineage.is_subset(side))
    }

    /// Checks the state that the members of `side` have converged to. `intact` are those members.
    pub(super) fn check_outcome(
        &self,
        side: &Lineage,
        state: &[Entry],
        intact: &BTreeSet<Author>,
    ) -> Result<(), String> {
        for (lineage, earlier) in &self.final_states {
            if state.starts_with(earlier) {
                continue;
            }
            if lineage.is_subset(side) {
                return Err(format!("final writes were lost: {earlier:?} is {state:?}"));
            }
            Exemption::StoppedSide.record_once();
        }

        for (write, Acknowledged { author, position }) in &self.acknowledged {
            let node = author.node;
            let Some(final_position) = state.iter().position(|(id, _)| id == write) else {
                if intact.contains(author) {
                    return Err(format!("write {write} of the intact node {node} was lost"));
                }
                Exemption::UnreplicatedWrite.record();
                continue;
            };

            let expected = if final_position == *position {
                0..=0
            } else if intact.contains(author) {
                world::reach("a response was revoked");
                1..=1
            } else {
                world::reach("a successor had to deliver a notice");
                1..=usize::MAX
            };

            let notices = self.notices.iter();
            let count =
                notices.filter(|(id, lineage)| id == write && lineage.is_subset(side)).count();
            if !expected.contains(&count) {
                return Err(format!(
                    "{count} notices for write {write}: node {node} responded with {position}, and \
                     the final response is {final_position}"
                ));
            }
            if count > 1 {
                Exemption::RepeatedNotice.record();
            }
        }
        Ok(())
    }
}
