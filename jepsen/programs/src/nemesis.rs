//! The nemesis schedule, which decides when to inject and heal each fault.
//!
//! [`Nemesis`] yields one [`NemesisStep`] per interval, alternating between injecting a fault and
//! healing it. It has its own RNG, so the schedule does not depend on the workload. The test runner
//! executes the steps.
//!
//! Faults come in rounds. The first round has one fault of each kind, so that a short run sees them
//! all. Each later round isolates every node in turn, because the leader is not known, and then
//! tries one other partition shape. Every second kill stops all nodes, starting with the first.

use std::collections::BTreeSet;

use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::partition::{Link, Shape, links_of};

/// A kind of fault that `--nemesis` can enable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Fault {
    /// Partition the network, mostly by isolating each node in turn.
    Partition,
    /// Kill one node or all nodes, then restart them with only their on-disk state.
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

    /// Returns how often this fault occurs in each round after the first.
    fn count_per_round(self, nodes: usize) -> usize {
        if self == Fault::Partition { nodes + 1 } else { 1 }
    }
}

/// Returns the number of faults in the first two rounds.
pub(crate) fn faults_in_two_rounds(kinds: &[Fault], nodes: usize) -> usize {
    kinds.iter().map(|kind| 1 + kind.count_per_round(nodes)).sum()
}

/// The nodes in a random order, which repeats.
#[derive(Debug, Default)]
struct Rotation(Vec<usize>);

impl Rotation {
    fn next(&mut self, nodes: usize, rng: &mut SmallRng) -> usize {
        if self.0.is_empty() {
            self.0.extend(0..nodes);
            self.0.shuffle(rng);
        }
        self.0.rotate_left(1);
        self.0.first().copied().unwrap_or(0)
    }
}

/// One action of the nemesis. Nodes are identified by index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NemesisStep {
    /// Cuts these links. The string names the partition's shape.
    Partition(&'static str, BTreeSet<Link>),
    Kill(Vec<usize>),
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
    /// The rest of this round, with the next fault last.
    remaining: Vec<Fault>,
    /// The number of the current round, from 1.
    round: u64,
    isolated: Rotation,
    killed: Rotation,
    paused: Rotation,
    /// Whether the previous kill stopped all nodes.
    has_killed_all: bool,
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
        Self {
            rng,
            kinds,
            remaining: Vec::new(),
            round: 0,
            isolated: Rotation::default(),
            killed: Rotation::default(),
            paused: Rotation::default(),
            has_killed_all: false,
            interval,
            next_step_at,
            active: None,
        }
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
            self.plan_round(nodes);
        }
        let fault = self.remaining.pop()?;
        let step = match fault {
            Fault::Kill => self.next_kill(nodes),
            Fault::Pause => NemesisStep::Pause(self.paused.next(nodes, &mut self.rng)),
            Fault::Delay => NemesisStep::Delay,
            Fault::Partition => self.next_partition(nodes)?,
        };

        self.active = Some(fault);
        Some(step)
    }

    fn plan_round(&mut self, nodes: usize) {
        let mut kinds = self.kinds.clone();
        kinds.shuffle(&mut self.rng);
        self.round += 1;

        if self.round == 1 {
            // Kill last, so that the nodes have data to lose.
            kinds.sort_by_key(|kind| *kind != Fault::Kill);
            self.remaining = kinds;
        } else {
            // No other fault comes between the partitions, or it could move the leader out of turn.
            let repeat = |kind: Fault| std::iter::repeat_n(kind, kind.count_per_round(nodes));
            self.remaining = kinds.into_iter().flat_map(repeat).collect();
        }
    }

    fn next_kill(&mut self, nodes: usize) -> NemesisStep {
        // A node that restarts alone can copy its peers' memory, so only this tests durability.
        self.has_killed_all = !self.has_killed_all;
        if self.has_killed_all {
            NemesisStep::Kill((0..nodes).collect())
        } else {
            NemesisStep::Kill(vec![self.killed.next(nodes, &mut self.rng)])
        }
    }

    /// Returns `None` if there is only one node.
    fn next_partition(&mut self, nodes: usize) -> Option<NemesisStep> {
        let node_ids: Vec<u64> = (0..nodes as u64).collect();
        let is_last_of_round = self.remaining.last() != Some(&Fault::Partition);
        if is_last_of_round && self.round > 1 {
            let shapes = Shape::ALL.into_iter().filter(|shape| *shape != Shape::Primaries);
            let shape = *shapes.collect::<Vec<_>>().choose(&mut self.rng)?;
            // Some shapes need more nodes.
            if let Ok(links) = shape.links(&node_ids, &mut self.rng, None) {
                return Some(NemesisStep::Partition(shape.name(), links));
            }
        }

        let node = self.isolated.next(nodes, &mut self.rng);
        let links = links_of(&[node as u64], &node_ids);
        (!links.is_empty()).then(|| NemesisStep::Partition(Shape::One.name(), links))
    }

    /// Stops the schedule, and returns the fault that still needs healing, if any.
    pub(crate) fn stop(&mut self) -> Option<Fault> {
        self.kinds.clear();
        self.active.take()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use rand::SeedableRng;

    use super::*;

    /// Maelstrom's documented commands run for only 10 s, and must still see a partition.
    #[test]
    fn first_partition_starts_immediately() {
        let first = |seed, kinds| Nemesis::new(SmallRng::seed_from_u64(seed), kinds, 10).poll(0, 5);
        for seed in 0..8 {
            assert_matches!(
                first(seed, vec![Fault::Partition, Fault::Kill]),
                Some(NemesisStep::Partition(..))
            );
        }
        assert_eq!(first(1, vec![Fault::Kill]), None);
    }

    fn first_two_rounds(seed: u64, kinds: &[Fault], nodes: usize) -> Vec<NemesisStep> {
        let mut nemesis = Nemesis::new(SmallRng::seed_from_u64(seed), kinds.to_vec(), 0);
        let steps = std::iter::from_fn(|| nemesis.poll(0, nodes));
        steps.step_by(2).take(faults_in_two_rounds(kinds, nodes)).collect()
    }

    #[test]
    fn every_node_is_isolated_without_another_fault_in_between() {
        let isolation = |node| NemesisStep::Partition("one", links_of(&[node], &[0, 1, 2]));
        for seed in 0..20 {
            let steps = first_two_rounds(seed, &[Fault::Kill, Fault::Partition, Fault::Pause], 3);
            let isolates_all =
                |three: &[NemesisStep]| (0..3).all(|node| three.contains(&isolation(node)));
            assert!(steps.windows(3).any(isolates_all), "seed {seed}: {steps:?}");
        }
    }

    #[test]
    fn first_kill_stops_every_node_and_the_second_only_one() {
        let steps = first_two_rounds(1, &[Fault::Kill], 3);
        assert_eq!(steps[0], NemesisStep::Kill(vec![0, 1, 2]));
        assert_matches!(&steps[1], NemesisStep::Kill(nodes) if nodes.len() == 1, "{steps:?}");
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
