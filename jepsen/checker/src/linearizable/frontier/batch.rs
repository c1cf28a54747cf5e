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
pub(in super::super) struct SavedConfig {
    pub(in super::super) state: u32,
    /// The calls in flight that have yet to be linearized.
    pub(in super::super) unlinearized: Vec<u32>,
    /// The writes in flight that may either count as overwritten or take effect later.
    pub(in super::super) optional: Vec<u32>,
    /// Pairs of a crashed-call group and the number of its calls that took effect.
    pub(in super::super) crashed_used: Vec<(usize, usize)>,
}

/// The calls in flight and the configurations at the end of a batch, or the call that could not be
/// linearized.
pub(super) type BatchOutcome = Result<(Vec<u32>, Vec<SavedConfig>), u32>;

impl<const L: usize, const N: usize> FrontierPass<'_, '_, L, N> {
    /// Restores the state at the end of the previous batch. Returns `None` if there are too many
    /// calls in flight.
    pub(super) fn resume(mut self, pending: &[u32], saved: &[SavedConfig]) -> Option<Self> {
        for call in pending {
            let slot = self.window.insert(*call, self.calls, self.machine, false)?;
            self.slots[*call as usize] = slot;
        }

        self.configs.clear();
        for saved in saved {
            let mut bits = [BitSet::EMPTY; 2];
            for (bits, calls) in bits.iter_mut().zip([&saved.unlinearized, &saved.optional]) {
                calls.iter().for_each(|call| bits.insert(self.slots[*call as usize]));
            }
            let mut crashed_used = BitSet::EMPTY;
            for (group, count) in &saved.crashed_used {
                let base = self.crashed.groups[*group].first_bit;
                base.into_iter()
                    .flat_map(|base| base..base + count)
                    .for_each(|bit| crashed_used.insert(bit));
            }

            let [unlinearized, optional] = bits;
            self.configs.push(FrontierConfig {
                state: saved.state,
                unlinearized,
                optional,
                crashed_used,
                crashed_total: 0,
                last_step: ROOT,
            });
        }

        // Crashed calls from earlier batches are available from the start.
        for (index, group) in self.crashed.groups.iter().enumerate() {
            let old = group.calls.iter().filter(|call| self.calls[**call as usize].invoked == 0);
            self.crashed_invoked[index] = old.count();
        }
        Some(self)
    }

    /// Processes a batch of events, and returns the state for the next batch.
    pub(super) fn run_batch(
        mut self,
        events: &[CallEvent],
        budget: &mut Budget,
    ) -> Result<BatchOutcome, Exhausted> {
        let result = self.process_events(events, budget);
        budget.give(self.charged_bytes);
        if let PassResult::Stuck { event, .. } = result? {
            return Ok(Err(events[event as usize].call));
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
        Ok(Ok((calls(&self.window.pending), saved.collect())))
    }
}
