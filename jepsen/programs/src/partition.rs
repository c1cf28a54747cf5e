//! Network partition topologies.
//!
//! [`Shape::links`] computes the directed [`Link`]s to cut, as a pure function of the nodes, an RNG
//! and the leader (if known). It never cuts a node off from itself. If a shape would cut nothing,
//! it returns the reason instead of an empty set, so that the caller can skip the partition.

use std::collections::BTreeSet;
use std::fmt;

use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, RngExt};

/// A directed link: the traffic that one node initiates towards another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    /// The source node.
    pub from: u64,
    /// The destination node.
    pub to: u64,
}

/// The topology of a network partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shape {
    /// Isolates one node.
    One,
    /// Separates a bare majority from the remaining nodes.
    Majority,
    /// Every node sees a majority, but no two nodes see the same one.
    MajoritiesRing,
    /// Separates fewer than a third of the nodes from the rest.
    MinorityThird,
    /// Splits the nodes in half. With an odd number of nodes, one side is larger.
    Halves,
    /// Splits the nodes in half, except for one node that stays connected to both sides.
    Bridge,
    /// Isolates the leader.
    Primaries,
    /// Cuts either the inbound or the outbound links of one node.
    OneWay,
}

impl Shape {
    /// Every shape.
    pub const ALL: [Shape; 8] = [
        Shape::One,
        Shape::Majority,
        Shape::MajoritiesRing,
        Shape::MinorityThird,
        Shape::Halves,
        Shape::Bridge,
        Shape::Primaries,
        Shape::OneWay,
    ];

    /// Returns the name used in histories and reports.
    pub fn name(self) -> &'static str {
        match self {
            Shape::One => "one",
            Shape::Majority => "majority",
            Shape::MajoritiesRing => "majorities-ring",
            Shape::MinorityThird => "minority-third",
            Shape::Halves => "halves",
            Shape::Bridge => "bridge",
            Shape::Primaries => "primaries",
            Shape::OneWay => "one-way",
        }
    }

    /// Chooses the links to cut. Fails if there are too few nodes for this shape, or if it needs a
    /// leader and none is known.
    pub fn links(
        self,
        nodes: &[u64],
        rng: &mut impl Rng,
        leader: Option<u64>,
    ) -> Result<BTreeSet<Link>, String> {
        let mut nodes = nodes.to_vec();
        nodes.shuffle(rng);
        let count = nodes.len();
        let links = match self {
            Shape::One => split(&nodes, 1),
            Shape::Majority => split(&nodes, count - (count / 2 + 1).min(count)),
            Shape::MajoritiesRing => majorities_ring(&nodes),
            Shape::MinorityThird => split(&nodes, count.saturating_sub(1) / 3),
            Shape::Halves => split(&nodes, count / 2),
            Shape::Bridge => split(nodes.get(1..).unwrap_or_default(), count.saturating_sub(1) / 2),
            Shape::Primaries => match leader {
                Some(leader) if nodes.contains(&leader) => {
                    nodes.sort_by_key(|node| *node != leader);
                    split(&nodes, 1)
                }
                _ => return Err("no leader is known".to_owned()),
            },
            Shape::OneWay => one_way(&nodes, rng, leader),
        };

        if links.is_empty() {
            Err(format!("{count} nodes are too few for a {self} partition"))
        } else {
            Ok(links)
        }
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

/// Returns all links from and to the nodes in `isolated`.
#[doc(hidden)]
pub fn links_of(isolated: &[u64], nodes: &[u64]) -> BTreeSet<Link> {
    let all = nodes.iter().flat_map(|from| nodes.iter().map(|to| Link { from: *from, to: *to }));
    all.filter(|link| {
        link.from != link.to && [link.from, link.to].iter().any(|n| isolated.contains(n))
    })
    .collect()
}

/// Cuts the first `count` nodes off from the rest, in both directions.
fn split(nodes: &[u64], count: usize) -> BTreeSet<Link> {
    let (one, other) = nodes.split_at(count.min(nodes.len()));
    let pairs = one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b)));
    pairs.flat_map(|(a, b)| [Link { from: a, to: b }, Link { from: b, to: a }]).collect()
}

/// Arranges the nodes in a ring, where each receives only from the majority centred on itself.
fn majorities_ring(nodes: &[u64]) -> BTreeSet<Link> {
    let count = nodes.len();
    let majority = count / 2 + 1;
    let mut links = BTreeSet::new();
    for (index, &to) in nodes.iter().enumerate() {
        let first = index + count - majority / 2;
        let visible: Vec<u64> =
            (first..first + majority).map(|index| nodes[index % count]).collect();
        let hidden = nodes.iter().filter(|node| !visible.contains(node));
        links.extend(hidden.map(|&from| Link { from, to }));
    }
    links
}

/// Cuts either the inbound or the outbound links of a random node.
///
/// The leader initiates Raft's traffic. If it is known, this therefore cuts the leader's outbound
/// links or a follower's inbound links, because the opposite directions carry nothing.
fn one_way(nodes: &[u64], rng: &mut impl Rng, leader: Option<u64>) -> BTreeSet<Link> {
    let Some(chosen) = nodes.choose(rng).copied() else {
        return BTreeSet::new();
    };
    let (node, cut_inbound) = match leader.filter(|leader| nodes.contains(leader)) {
        Some(leader) => (chosen, chosen != leader),
        None => (chosen, rng.random_bool(0.5)),
    };
    let others = nodes.iter().filter(|other| **other != node);
    others
        .map(|other| {
            if cut_inbound {
                Link { from: *other, to: node }
            } else {
                Link { from: node, to: *other }
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

    fn links(shape: Shape, count: u64, seed: u64) -> Result<BTreeSet<Link>, String> {
        let nodes: Vec<u64> = (1..=count).collect();
        shape.links(&nodes, &mut SmallRng::seed_from_u64(seed), Some(2))
    }

    /// Returns the nodes that can reach `to`, including itself.
    fn visible_nodes(links: &BTreeSet<Link>, count: u64, to: u64) -> BTreeSet<u64> {
        (1..=count).filter(|&from| !links.contains(&Link { from, to })).collect()
    }

    /// Returns the sorted sizes of the components of a complete partition.
    fn component_sizes(links: &BTreeSet<Link>, count: u64) -> Vec<usize> {
        let sets: BTreeSet<_> = (1..=count).map(|node| visible_nodes(links, count, node)).collect();
        let mut sizes: Vec<_> = sets.iter().map(BTreeSet::len).collect();
        sizes.sort_unstable();
        sizes
    }

    #[test]
    fn complete_partitions_have_expected_component_sizes() {
        for seed in 0..50 {
            assert_eq!(component_sizes(&links(Shape::One, 5, seed).unwrap(), 5), [1, 4]);
            assert_eq!(component_sizes(&links(Shape::Majority, 5, seed).unwrap(), 5), [2, 3]);
            assert_eq!(component_sizes(&links(Shape::Majority, 4, seed).unwrap(), 4), [1, 3]);
            assert_eq!(component_sizes(&links(Shape::Halves, 4, seed).unwrap(), 4), [2, 2]);
            assert_eq!(component_sizes(&links(Shape::MinorityThird, 7, seed).unwrap(), 7), [2, 5]);
            let primaries = links(Shape::Primaries, 5, seed).unwrap();
            assert_eq!(visible_nodes(&primaries, 5, 2), BTreeSet::from([2]));
            assert_eq!(component_sizes(&primaries, 5), [1, 4]);
        }
    }

    #[test]
    fn ring_gives_each_node_a_distinct_majority() {
        for (count, majority) in [(3, 2), (4, 3), (5, 3), (7, 4)] {
            for seed in 0..20 {
                let links = links(Shape::MajoritiesRing, count, seed).unwrap();
                let sets: Vec<_> =
                    (1..=count).map(|node| visible_nodes(&links, count, node)).collect();
                for (index, set) in sets.iter().enumerate() {
                    assert_eq!(set.len(), majority);
                    assert!(set.contains(&(index as u64 + 1)), "a node must reach itself");
                }
                let distinct: BTreeSet<_> = sets.iter().collect();
                assert_eq!(distinct.len(), sets.len());
            }
        }
    }

    #[test]
    fn bridge_node_connects_both_halves() {
        for seed in 0..20 {
            let links = links(Shape::Bridge, 5, seed).unwrap();
            let sizes: Vec<_> = (1..=5).map(|node| visible_nodes(&links, 5, node).len()).collect();
            assert_eq!(sizes.iter().filter(|size| **size == 5).count(), 1);
            assert_eq!(sizes.iter().filter(|size| **size == 3).count(), 4);
        }
    }

    #[test]
    fn a_one_way_cut_never_cuts_both_ways() {
        for seed in 0..50 {
            let links = links(Shape::OneWay, 3, seed).unwrap();
            assert_eq!(links.len(), 2);
            assert!(links.iter().all(|l| !links.contains(&Link { from: l.to, to: l.from })));
            assert!(links.iter().any(|l| l.from == 2), "must cut a link from the leader");
        }
    }

    #[test]
    fn impossible_shape_returns_an_error() {
        for (shape, count) in [(Shape::MinorityThird, 3), (Shape::Majority, 2), (Shape::Bridge, 2)]
        {
            assert!(links(shape, count, 1).unwrap_err().contains("too few"), "{shape}");
        }
        for shape in Shape::ALL {
            assert!(links(shape, 1, 1).is_err() && links(shape, 0, 1).is_err(), "{shape}");
        }
        let mut rng = SmallRng::seed_from_u64(1);
        let leaderless = Shape::Primaries.links(&[1, 2, 3], &mut rng, None);
        assert!(leaderless.unwrap_err().contains("no leader"));
    }
}
