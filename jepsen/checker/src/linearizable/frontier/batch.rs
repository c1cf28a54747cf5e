//! Suspends and resumes the frontier search between batches of events.
//!
//! At the end of a batch, each configuration is saved as a [`SavedConfig`], which does not depend
//! on slot or bit assignments. The next batch resumes from those configurations and the calls in
//! flight. A history can thus be checked while it grows, without keeping its completed calls.
//!
//! Crashed calls from earlier batches must have invocation time 0, which is how they are
//! recognized. The search must not assume anything about events after the end of its batch.

use super::bit_set::BitSet;
use super::config::FrontierConfig;
use super::pass::{CallEvent, FrontierPass, PassResult};
use super::path::ROOT;
use crate::budget::{Budget, Exhausted};

/// A configuration saved between batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SavedConfig {
    pub(crate) state: u32,
    /// The calls in flight that have yet to be linearized.
    pub(crate) unlinearized: Vec<u32>,
    /// The writes in flight that may either count as overwritten or take effect later.
    pub(crate) optional: Vec<u32>,
    /// Pairs of a crashed-call group and the number of its calls that took effect.
    pub(crate) crashed_used: Vec<(usize, usize)>,
}

/// The result of checking one batch.
pub(crate) enum BatchOutcome<T, C = u32> {
    /// The history is linearizable so far.
    Accepted(T),
    /// This call cannot be linearized.
    Stuck(C),
}

/// The state of the search between two batches.
pub(crate) struct Checkpoint {
    /// The calls in flight.
    pub(crate) pending: Vec<u32>,
    pub(crate) configs: Vec<SavedConfig>,
}

impl<const L: usize, const N: usize> FrontierPass<'_, '_, L, N> {
    /// Restores the state at the end of the previous batch. Returns `None` if there are too many
    /// calls in flight.
    pub(super) fn resume(mut self, start: &Checkpoint) -> Option<Self> {
        for call in &start.pending {
            let slot = self.window.insert(*call, self.calls, self.machine, false)?;
            self.slots[*call as usize] = slot;
        }

        self.configs.clear();
        for saved in &start.configs {
            let mut bits = [BitSet::EMPTY; 2];
            for (bits, calls) in bits.iter_mut().zip([&saved.unlinearized, &saved.optional]) {
                calls.iter().for_each(|call| bits.insert(self.slots[*call as usize]));
            }
            let mut crashed_used = BitSet::EMPTY;
            for (group, count) in &saved.crashed_used {
                let bits = self.crashed.groups[*group].bits.clone();
                bits.take(*count).for_each(|bit| crashed_used.insert(bit));
            }

            let [unlinearized, optional] = bits;
            self.configs.push(FrontierConfig {
                state: saved.state,
                unlinearized,
                optional,
                crashed_used,
                crashed_total: crashed_used.count(),
                last_step: ROOT,
            });
        }

        // Crashed calls from earlier batches are available from the start.
        for (index, group) in self.crashed.groups.iter().enumerate() {
            let old = group.calls.iter().filter(|old| self.calls[old.call as usize].invoked == 0);
            self.add_crashed(index, old.count());
        }
        Some(self)
    }

    /// Processes a batch of events, and returns the state for the next batch.
    pub(super) fn run_batch(
        mut self,
        events: &[CallEvent],
        budget: &mut Budget,
    ) -> Result<BatchOutcome<Checkpoint>, Exhausted> {
        let result = self.process_events(events, budget);
        budget.release(self.charged_bytes);
        if let PassResult::Stuck { event, .. } = result? {
            return Ok(BatchOutcome::Stuck(events[event as usize].call));
        }

        let calls =
            |bits: &BitSet<L>| bits.iter().map(|slot| self.window.call(slot)).collect::<Vec<_>>();
        let saved = self.configs.iter().map(|config| SavedConfig {
            state: config.state,
            unlinearized: calls(&config.unlinearized),
            optional: calls(&config.optional),
            crashed_used: (0..self.crashed.groups.len())
                .map(|group| {
                    (
                        group,
                        config.crashed_used.intersection(&self.crashed.mask(group)).count()
                            as usize,
                    )
                })
                .filter(|(_, count)| *count > 0)
                .collect(),
        });
        let pending = calls(&self.window.pending);
        Ok(BatchOutcome::Accepted(Checkpoint { pending, configs: saved.collect() }))
    }
}
