//! The nemesis schedule, which decides when to inject and heal each fault.
//!
//! [`Nemesis`] yields one [`NemesisStep`] per interval, alternating between injecting a fault and
//! healing it. It has its own RNG, so the schedule does not depend on the workload. The test runner
//! executes the steps.

use std::collections::BTreeSet;

use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::partition::{Link, Shape};

/// A kind of fault that `--nemesis` can enable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Fault {
    /// Partition the network between nodes.
    Partition,
    /// Kill a node, then restart it with only its on-disk state.
    Kill,
    /// Suspend a node's process, then resume it.
    Pause,
    /// Add 150 ms of latency between nodes.
    Delay,
}

/// The latency that [`Fault::Delay`] adds, in milliseconds.
pub(crate) const DELAY_MS: u64 = 150;

impl Fault {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Fault::Partition => "partition",
            Fault::Kill => "kill",
            Fault::Pause => "pause",
            Fault::Delay => "delay",
        }
    }
}

/// One action of the nemesis. Nodes are identified by index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NemesisStep {
    /// Cuts these links. The string names the partition's shape.
    Partition(&'static str, BTreeSet<Link>),
    Kill(usize),
    Pause(usize),
    Delay,
    /// Heals the fault that the previous step injected.
    Heal(Fault),
}

/// Schedules faults, one at a time. Times are nanoseconds since the workload started.
#[derive(Debug)]
pub(crate) struct Nemesis {
    rng: SmallRng,
    kinds: Vec<Fault>,
    /// The kinds not yet injected in this round. Each round uses every kind once, so none starves.
    remaining: Vec<Fault>,
    interval: u64,
    next_step_at: u64,
    active: Option<Fault>,
}

impl Nemesis {
    pub(crate) fn new(rng: SmallRng, kinds: Vec<Fault>, interval: u64) -> Self {
        // Inject the first fault immediately, unless it has to be a kill: a node that has only just
        // started has no data to lose.
        let next_step_at =
            if kinds.iter().all(|kind| *kind == Fault::Kill) { interval / 2 } else { 0 };
        Self { rng, kinds, remaining: Vec::new(), interval, next_step_at, active: None }
    }

    /// Returns the time of the next step, or `None` if no faults are enabled.
    pub(crate) fn next_step_at(&self) -> Option<u64> {
        (!self.kinds.is_empty()).then_some(self.next_step_at)
    }

    /// Returns the next step if it is due at `now`, and advances the schedule.
    pub(crate) fn poll(&mut self, now: u64, nodes: usize) -> Option<NemesisStep> {
        if self.kinds.is_empty() || now < self.next_step_at {
            return None;
        }
        self.next_step_at = self.next_step_at.saturating_add(self.interval);
        if let Some(fault) = self.active.take() {
            return Some(NemesisStep::Heal(fault));
        }

        if self.remaining.is_empty() {
            self.remaining.clone_from(&self.kinds);
            self.remaining.shuffle(&mut self.rng);
            // In the first round, kill last, so that the node has data to lose.
            if self.next_step_at == self.interval {
                self.remaining.sort_by_key(|kind| *kind != Fault::Kill);
            }
        }
        let fault = self.remaining.pop()?;

        let node_ids: Vec<u64> = (0..nodes as u64).collect();
        let node = usize::try_from(*node_ids.choose(&mut self.rng)?).ok()?;
        let step = match fault {
            Fault::Kill => NemesisStep::Kill(node),
            Fault::Pause => NemesisStep::Pause(node),
            Fault::Delay => NemesisStep::Delay,
            Fault::Partition => {
                // Skip the shape that isolates the leader, because the leader is not known.
                let shapes = Shape::ALL.into_iter().filter(|shape| *shape != Shape::Primaries);
                let shapes: Vec<Shape> = shapes.collect();
                let shape = *shapes.choose(&mut self.rng)?;
                // Some shapes need more nodes. Fall back to halves, which needs only two.
                let links = shape.links(&node_ids, &mut self.rng, None);
                match links.or_else(|_| Shape::Halves.links(&node_ids, &mut self.rng, None)) {
                    Ok(links) => NemesisStep::Partition(shape.name(), links),
                    Err(_single_node) => return None,
                }
            }
        };

        self.active = Some(fault);
        Some(step)
    }

    /// Stops the schedule, and returns the fault that still needs healing, if any.
    pub(crate) fn stop(&mut self) -> Option<Fault> {
        self.kinds.clear();
        self.active.take()
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    /// Maelstrom's documented commands run for only 10 s, and must still see a partition.
    #[test]
    fn first_partition_starts_immediately() {
        let first = |seed, kinds| Nemesis::new(SmallRng::seed_from_u64(seed), kinds, 10).poll(0, 5);
        for seed in 0..8 {
            assert!(matches!(
                first(seed, vec![Fault::Partition, Fault::Kill]),
                Some(NemesisStep::Partition(..))
            ));
        }
        assert_eq!(first(1, vec![Fault::Kill]), None);
    }

    #[test]
    fn each_fault_is_healed_before_the_next() {
        let kinds = vec![Fault::Partition, Fault::Kill, Fault::Pause];
        let mut faults = Nemesis::new(SmallRng::seed_from_u64(1), kinds, 10);
        let mut kill_flags = BTreeSet::new();
        for round in 1..20 {
            let step = faults.poll(round * 10 - 10, 5).unwrap();
            assert_eq!(matches!(step, NemesisStep::Heal(_)), round % 2 == 0, "{step:?}");
            kill_flags.insert(matches!(step, NemesisStep::Kill(_)));
        }
        assert_eq!(kill_flags.len(), 2);
        assert!(faults.stop().is_some() && faults.poll(1_000, 5).is_none());
    }
}
