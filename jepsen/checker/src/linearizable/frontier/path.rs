//! Records how each configuration was reached, and reconstructs a linearization from that path.
//!
//! Paths share prefixes, so their steps form a tree. A step records which call took effect at which
//! event. Reads and absorbed writes have no steps, because [`LinearizationBuilder::build`] can
//! derive their positions.

use std::collections::BTreeMap;

use super::super::footprint::vec_bytes;
use super::super::machine::{Machine, NO_ID, TimedCall, to_u32};
use super::super::object::NEVER;
use super::crashed::{CountRequest, CrashedCalls};
use crate::budget::{Budget, Exhausted};

/// The parent of a path's first step.
pub(super) const ROOT: u32 = u32::MAX;
/// Set in a step that refers to a group of crashed calls rather than to one call.
const GROUP_FLAG: u32 = 1 << 31;

/// What a step linearized: a completed call, or some call from a group of crashed calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Linearized {
    Call(u32),
    CrashedGroup(u32),
}

#[derive(Clone, Copy, Debug)]
struct PathStep {
    linearized: u32,
    event: u32,
    parent: u32,
}

/// The steps of all paths, each linked to its parent.
#[derive(Debug, Default)]
pub(super) struct PathTree {
    steps: Vec<PathStep>,
    /// The number of steps that survived the last garbage collection.
    live_after_gc: usize,
}

/// The minimum number of steps before garbage collection is worthwhile.
const GC_THRESHOLD: usize = 1 << 18;

impl PathTree {
    pub(super) fn add(&mut self, linearized: Linearized, event: u32, parent: u32) -> u32 {
        let linearized = match linearized {
            Linearized::Call(call) => call,
            Linearized::CrashedGroup(group) => group | GROUP_FLAG,
        };
        self.steps.push(PathStep { linearized, event, parent });
        to_u32(self.steps.len() - 1)
    }

    pub(super) fn bytes(&self) -> usize {
        vec_bytes(&self.steps)
    }

    /// If the tree has grown enough, drops the steps that are unreachable from `leaves`, and
    /// updates `leaves` to the new indexes.
    pub(super) fn collect_garbage<'a>(&mut self, leaves: impl Iterator<Item = &'a mut u32>) {
        if self.steps.len() < GC_THRESHOLD.max(2 * self.live_after_gc) {
            return;
        }

        // Mark the steps that some leaf can reach.
        let mut leaves: Vec<&mut u32> = leaves.collect();
        let mut new_index = vec![ROOT; self.steps.len()];
        for leaf in &leaves {
            let mut index = **leaf;
            while index != ROOT && new_index[index as usize] == ROOT {
                new_index[index as usize] = 0;
                index = self.steps[index as usize].parent;
            }
        }

        // A parent precedes its children, so it has its new index by the time they move.
        let mut kept = 0;
        for index in 0..self.steps.len() {
            if new_index[index] == ROOT {
                continue;
            }
            let mut step = self.steps[index];
            if step.parent != ROOT {
                step.parent = new_index[step.parent as usize];
            }
            new_index[index] = to_u32(kept);
            self.steps[kept] = step;
            kept += 1;
        }
        self.steps.truncate(kept);
        self.live_after_gc = kept;

        for leaf in &mut leaves {
            if **leaf != ROOT {
                **leaf = new_index[**leaf as usize];
            }
        }
    }

    /// Returns the steps from the root to `end`, each with the event at which it was taken.
    pub(super) fn path_to(&self, end: u32) -> Vec<(Linearized, u32)> {
        let mut path = Vec::new();
        let mut index = end;
        while index != ROOT {
            let PathStep { linearized, event, parent } = self.steps[index as usize];
            let linearized = match linearized & GROUP_FLAG {
                0 => Linearized::Call(linearized),
                _ => Linearized::CrashedGroup(linearized & !GROUP_FLAG),
            };
            path.push((linearized, event));
            index = parent;
        }
        path.reverse();
        path
    }
}

/// The groups to count, because a path used more crashed calls than were available.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Overused(pub(super) Vec<CountRequest>);

/// Converts a path into a linearization.
pub(super) struct LinearizationBuilder<'a> {
    pub(super) calls: &'a [TimedCall],
    /// The indexes of each call's invocation and return events.
    pub(super) spans: &'a [(u32, u32)],
    /// Maps each tied call to its predecessor in the same process.
    pub(super) tie_predecessors: &'a BTreeMap<u32, u32>,
    pub(super) crashed: &'a CrashedCalls,
}

impl LinearizationBuilder<'_> {
    /// Builds the linearization from resolved steps. Calls without a step are inserted as early as
    /// possible: a read as soon as the state matches, and an absorbed write just before the next
    /// blind write.
    pub(super) fn build(
        &self,
        steps: &[(u32, u32)],
        machine: &mut Machine<'_>,
        budget: &mut Budget,
    ) -> Result<Vec<u32>, Exhausted> {
        let mut states = vec![0];
        for (call, _) in steps {
            let state = states[states.len() - 1];
            let class = self.calls[*call as usize].class;
            states.push(machine.step(state, class, budget)?);
        }

        let (mut reads, mut absorbed) = self.assign_gaps(steps, &states, machine, budget)?;
        reads.sort_unstable();
        absorbed.sort_unstable();
        let mut reads = reads.into_iter().peekable();
        let mut absorbed = absorbed.into_iter().peekable();

        let mut order = Vec::with_capacity(self.calls.len());
        for gap in 0..states.len() {
            while let Some((_, _, read)) = reads.next_if(|(index, _, _)| *index == gap) {
                order.push(read);
            }
            while let Some((_, write)) = absorbed.next_if(|(index, _)| *index == gap) {
                order.push(write);
            }
            if let Some((call, _)) = steps.get(gap) {
                order.push(*call);
            }
        }
        Ok(order)
    }

    /// Resolves each step to a `(call, event)` pair. A step of a crashed-call group gets the
    /// group's earliest unused call.
    pub(super) fn resolve_steps(
        &self,
        path: &[(Linearized, u32)],
    ) -> Result<Vec<(u32, u32)>, Overused> {
        let groups = &self.crashed.groups;
        let mut is_used = vec![false; self.calls.len()];
        let mut is_in_path = vec![false; groups.len()];
        // For each group, a position before which all calls are used.
        let mut next = vec![0_usize; groups.len()];
        // For each overused group, the number of calls that were available at its last overuse.
        let mut overused = BTreeMap::new();
        let mut steps = Vec::with_capacity(path.len());
        for &(linearized, event) in path {
            let group = match linearized {
                Linearized::Call(call) => {
                    steps.push((call, event));
                    continue;
                }
                Linearized::CrashedGroup(group) => group as usize,
            };

            is_in_path[group] = true;
            let members = &groups[group].calls;
            let available = members.partition_point(|member| member.available_from <= event);
            while next[group] < available && is_used[members[next[group]].call as usize] {
                next[group] += 1;
            }
            if next[group] == available {
                overused.insert(group, available);
                continue;
            }
            let call = members[next[group]].call;
            is_used[call as usize] = true;
            steps.push((call, event));
        }
        if overused.is_empty() {
            return Ok(steps);
        }

        let mut requests: Vec<_> =
            overused.iter().map(|(&group, &calls)| CountRequest { group, calls }).collect();
        // A counted group is overused only if it got calls that were used before they joined it.
        for (index, group) in groups.iter().enumerate() {
            let Some(joined) = group.joins else { continue };
            let was_counted = |available: &usize| *available <= groups[joined].bits.len();
            if is_in_path[index] && overused.get(&joined).is_some_and(was_counted) {
                requests.push(CountRequest { group: index, calls: group.calls.len() });
            }
        }
        Err(Overused(requests))
    }

    /// Assigns each completed call without a step to a gap, where gap `i` precedes step `i`.
    /// Returns the reads as `(gap, invocation, call)` and the writes as `(gap, call)`.
    #[expect(clippy::type_complexity, reason = "the only caller sorts and merges both lists")]
    fn assign_gaps(
        &self,
        steps: &[(u32, u32)],
        states: &[u32],
        machine: &mut Machine<'_>,
        budget: &mut Budget,
    ) -> Result<(Vec<(usize, u32, u32)>, Vec<(usize, u32)>), Exhausted> {
        // For each call, its gap. For a call with a step, this is the gap after that step.
        let mut gaps: Vec<Option<usize>> = vec![None; self.calls.len()];
        for (index, (call, _)) in steps.iter().enumerate() {
            gaps[*call as usize] = Some(index + 1);
        }

        let mut read_gaps = Vec::new();
        let mut absorbed = Vec::new();
        for (index, call) in self.calls.iter().enumerate() {
            if gaps[index].is_some() || call.returned == NEVER {
                continue;
            }
            let (invoked, returned) = self.spans[index];
            let is_read = machine.is_read(call.class);
            let mut gap = steps.partition_point(|(_, event)| *event < invoked);
            let number = to_u32(index);
            if let Some(predecessor) = self.tie_predecessors.get(&number) {
                // A read cannot go between an absorbed write and the write that overwrites it.
                let follows_absorbed =
                    is_read && absorbed.iter().any(|(_, absorbed)| absorbed == predecessor);
                gap = gap
                    .max(gaps[*predecessor as usize].unwrap_or(0) + usize::from(follows_absorbed));
            }

            while gap < states.len() {
                let fits = if is_read {
                    machine.step(states[gap], call.class, budget)? != NO_ID
                } else {
                    steps.get(gap).is_some_and(|(next, _)| {
                        machine.is_blind_write(self.calls[*next as usize].class)
                    })
                };
                if fits || steps.get(gap).is_some_and(|(_, event)| *event > returned) {
                    break;
                }
                gap += 1;
            }

            gaps[index] = Some(gap);
            if is_read {
                read_gaps.push((gap, invoked, number));
            } else {
                absorbed.push((gap, number));
            }
        }
        Ok((read_gaps, absorbed))
    }
}
