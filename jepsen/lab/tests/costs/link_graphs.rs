//! The availability guarantee, under every combination of lasting link faults.
//!
//! A *core* is a majority of voters that all reach each other in both directions. If there is one,
//! the cluster has a stable leader within 5 s, and every node with a two-way link to it serves.
//!
//! A graph lists its broken links, each as a pair of nodes. Node 0 is the leader at the start.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use sixbells::{Config, ErrorCode, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{Host, Link, SimRuntime};

use crate::{
    LAN, WRITE, ms,
    testbed::{Hardware, Request, Setup, Testbed},
};

const RECOVERY_TIME: Duration = Duration::from_secs(5);

/// Longer than the backoff after a handover and the time to decide on another one.
const STABLE_TIME: Duration = Duration::from_secs(10);

/// What happens on a broken link `(from, to)`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    /// All messages are lost, in both directions.
    Cut,
    /// The requests and replies that `from` sends are lost.
    Lost,
    /// The calls that `from` makes are refused, as by a firewall that rejects packets.
    Refused,
    /// The calls that `from` makes time out, as with a firewall that drops packets.
    Filtered,
}

const ONE_WAY_FAULTS: [Fault; 3] = [Fault::Lost, Fault::Refused, Fault::Filtered];

#[derive(Debug)]
struct Graph {
    voters: usize,
    fault: Fault,
    broken: Vec<(usize, usize)>,
}

impl Graph {
    fn new(voters: usize, fault: Fault, broken: &[(usize, usize)]) -> Self {
        Self { voters, fault, broken: broken.to_vec() }
    }

    /// Returns every graph, except those that only renumber the followers of another.
    fn all(voters: usize, fault: Fault) -> Vec<Self> {
        let normalize = |from: usize, to: usize| {
            if fault == Fault::Cut { (from.min(to), from.max(to)) } else { (from, to) }
        };
        let mut links = BTreeSet::new();
        for from in 0..voters {
            links.extend((0..voters).filter(|to| *to != from).map(|to| normalize(from, to)));
        }

        let mut seen = BTreeSet::<BTreeSet<_>>::new();
        let mut graphs = Vec::new();
        for broken in subsets(&Vec::from_iter(links)) {
            if seen.contains(&BTreeSet::from_iter(broken.clone())) {
                continue;
            }
            for number in renumberings(voters) {
                let renumbered = broken.iter().map(|&(a, b)| normalize(number[a], number[b]));
                seen.insert(renumbered.collect());
            }
            graphs.push(Self { voters, fault, broken });
        }
        graphs
    }

    fn is_linked(&self, a: usize, b: usize) -> bool {
        !self.broken.contains(&(a, b)) && !self.broken.contains(&(b, a))
    }

    fn has_core(&self) -> bool {
        subsets(&Vec::from_iter(0..self.voters)).iter().any(|nodes| {
            2 * nodes.len() > self.voters
                && nodes.iter().all(|a| nodes.iter().all(|b| self.is_linked(*a, *b)))
        })
    }

    /// Returns `node` and the nodes with a two-way link to it, if they are a majority.
    fn majority_around(&self, node: usize) -> Option<Vec<usize>> {
        let linked = Vec::from_iter((0..self.voters).filter(|other| self.is_linked(node, *other)));
        (2 * linked.len() > self.voters).then_some(linked)
    }

    fn inject(&self, testbed: &Testbed, hosts: &[Host]) {
        for &(from, to) in &self.broken {
            let link = Link { from: hosts[from], to: hosts[to] };
            match self.fault {
                Fault::Cut => testbed.network.cut_both(link.from, link.to),
                Fault::Lost => testbed.network.partition([link]),
                Fault::Refused => testbed.network.refuse_because(ErrorCode::NotListening, [link]),
                Fault::Filtered => testbed.network.filter([link]),
            }
        }
    }
}

fn subsets<T: Copy>(items: &[T]) -> Vec<Vec<T>> {
    let mut subsets = vec![Vec::new()];
    for item in items {
        for mut subset in subsets.clone() {
            subset.push(*item);
            subsets.push(subset);
        }
    }
    subsets
}

/// Returns the permutations of `0..voters` that leave node 0 in place.
fn renumberings(voters: usize) -> Vec<Vec<usize>> {
    if voters == 1 {
        return vec![vec![0]];
    }
    let mut all = Vec::new();
    for shorter in renumberings(voters - 1) {
        for position in 1..voters {
            let mut longer = shorter.clone();
            longer.insert(position, voters - 1);
            all.push(longer);
        }
    }
    all
}

async fn check_guarantee(testbed: &Testbed, graph: &Graph) -> Result<(), String> {
    let hosts = testbed.leader_and_followers();
    let first_term = testbed.term();
    graph.inject(testbed, &hosts);

    // Requests on the old leader make the logs differ, and cause heartbeats of their own.
    for _ in 0..10 {
        drop(testbed.at(hosts[0]).send(WRITE));
        drop(testbed.at(hosts[0]).send(Request::Read));
        SimRuntime::sleep(RECOVERY_TIME / 10).await;
    }
    let term = testbed.term();
    if graph.majority_around(0).is_some() && term != first_term {
        return Err("a working leader was replaced".into());
    }

    if graph.has_core() {
        let leader = testbed.leader_and_followers()[0];
        let leader = hosts.iter().position(|host| *host == leader).unwrap();
        let linked = graph.majority_around(leader).ok_or("no leader is linked to a majority")?;
        let requests = linked.iter().flat_map(|node| {
            [WRITE, Request::Read].map(|request| testbed.at(hosts[*node]).send(request))
        });
        let results = SimRuntime::timeout(ms(500), join_all(requests)).await;
        if !matches!(&results, Ok(results) if results.iter().all(Result::is_ok)) {
            return Err(format!("not all of nodes {linked:?} serve: {results:?}"));
        }
    }

    // Without a core, an election may come late, but leadership must not go round in circles.
    SimRuntime::sleep(STABLE_TIME).await;
    let later_terms = testbed.term() - term;
    if later_terms > u64::from(!graph.has_core()) {
        return Err(format!("{later_terms} more terms began after the recovery"));
    }
    Ok(())
}

fn assert_guarantee(hardware: Hardware, graphs: &[Graph]) {
    let mut failures = Vec::new();
    for (seed, graph) in (1..).zip(graphs) {
        let setup =
            Setup { voters: graph.voters as u64, ..Setup::new(hardware, Config::default()) };
        if let Err(error) = setup.run(seed, async |testbed| check_guarantee(testbed, graph).await) {
            failures.push(format!("seed {seed}, {graph:?}: {error}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn leader_without_a_quorum_lets_the_others_elect() {
    assert_guarantee(
        LAN,
        &[
            Graph::new(4, Fault::Cut, &[(0, 1), (0, 2)]),
            Graph::new(5, Fault::Cut, &[(0, 1), (0, 2), (0, 3), (1, 2), (1, 3)]),
            Graph::new(5, Fault::Cut, &[(0, 1), (0, 2), (0, 3), (1, 2), (1, 3), (1, 4)]),
        ],
    );
}

/// On a long link, reads send heartbeats that bypass openraft.
#[test]
fn distant_leader_without_a_quorum_lets_the_others_elect() {
    for round_trip in [ms(20), ms(80)] {
        let graph = Graph::new(4, Fault::Cut, &[(0, 1), (0, 2)]);
        assert_guarantee(Hardware { fsync: ms(5), round_trip }, &[graph]);
    }
}

#[test]
fn leader_with_only_one_way_links_is_replaced() {
    let graphs = ONE_WAY_FAULTS.map(|fault| {
        [
            Graph::new(3, fault, &[(1, 0), (2, 0)]),
            Graph::new(3, fault, &[(0, 1), (2, 0)]),
            Graph::new(3, fault, &[(0, 1), (1, 0), (2, 0)]),
        ]
    });
    assert_guarantee(LAN, graphs.as_flattened());
}

#[test]
fn leader_stays_if_no_other_voter_would_do_better() {
    assert_guarantee(
        LAN,
        &[
            Graph::new(3, Fault::Cut, &[(0, 1)]),
            Graph::new(3, Fault::Filtered, &[(1, 0)]),
            // Each node can call only the next one.
            Graph::new(3, Fault::Refused, &[(1, 0), (2, 1), (0, 2)]),
        ],
    );
}

#[test]
#[ignore = "exhaustive: run by .ci/long"]
fn every_link_graph_keeps_the_guarantee() {
    let symmetric = [3, 4, 5].map(|voters| Graph::all(voters, Fault::Cut));
    let directed = ONE_WAY_FAULTS.map(|fault| Graph::all(3, fault));
    let graphs = Vec::from_iter(symmetric.into_iter().chain(directed).flatten());

    assert_eq!(graphs.len(), 6 + 20 + 90 + 3 * 36);
    assert_eq!(graphs.iter().filter(|graph| graph.has_core()).count(), 5 + 8 + 55 + 3 * 21);

    let is_long = std::env::var("SIXBELLS_LONG").is_ok_and(|value| value == "1");
    let stride = if is_long { 1 } else { 10 };
    assert_guarantee(LAN, &Vec::from_iter(graphs.into_iter().step_by(stride)));
}
