//! Decides serializability or snapshot isolation when the version order is only partly known.
//!
//! With blind writes, an acyclic dependency graph proves nothing, because it omits the edges
//! between unordered writes. The history is valid only if some order of the transactions gives
//! every read its result.
//!
//! We start from a topological order of the known edges, and maintain it as edges are added (Pearce
//! and Kelly, "A Dynamic Topological Sort Algorithm for Directed Acyclic Graphs", ACM JEA 11). If
//! another write falls between a read and the write that it observed, that write must move either
//! after the read or before the observed write. If one of those edges would close a cycle, the
//! other is forced. If both would, no order exists. If neither would, we have to guess.
//!
//! The problem is NP-complete (see Biswas and Enea, "On the Complexity of Checking Transactional
//! Consistency", OOPSLA 2019), so rounds and guesses are limited. For small histories, the search
//! backtracks over its guesses. For large ones, a wrong guess makes the result inconclusive.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use super::edges::{ORDER, RW, WW};
use super::graph::{Edge, Graph, Label};
use super::level::Cycle;
use super::rw_register::Versions;
use crate::collection::Map;

/// The maximum number of nodes for which the search backtracks.
const BACKTRACK_NODES_MAX: usize = 200;
/// The maximum number of guesses while backtracking.
const GUESSES_MAX: usize = 20_000;
/// The maximum number of passes over all keys in one search branch.
const ROUNDS_MAX: usize = 200;

/// The result of searching for a valid order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OrderResult {
    /// A valid order exists.
    Valid,
    /// Every write order leads to a forbidden cycle. Holds the class of cycle, the transactions
    /// involved and a message template.
    Impossible(Cycle, Vec<u32>, &'static str),
    /// The search found no order, and no proof that there is none.
    Inconclusive,
}

/// A topological order that is maintained as edges are added. Under snapshot isolation, each
/// transaction has a start node, where it reads, and a commit node, where it writes.
#[derive(Clone, Debug)]
struct TopologicalOrder {
    /// The initial graph and its transpose, shared between search branches.
    known: Rc<[Graph; 2]>,
    /// The added edges, by source.
    added_outgoing: Map<u32, Vec<(u32, Label)>>,
    /// The added edges, by target.
    added_incoming: Map<u32, Vec<(u32, Label)>>,
    /// The position of each node in the order.
    position: Vec<u32>,
    snapshots: bool,
}

impl TopologicalOrder {
    /// Iterates over the target and label of each outgoing edge.
    fn edges_from(&self, node: u32) -> impl Iterator<Item = (u32, Label)> + '_ {
        self.known[0]
            .edges(node, Label::MAX)
            .chain(self.added_outgoing.get(&node).into_iter().flatten().copied())
    }

    /// Iterates over the source and label of each incoming edge.
    fn edges_to(&self, node: u32) -> impl Iterator<Item = (u32, Label)> + '_ {
        self.known[1]
            .edges(node, Label::MAX)
            .chain(self.added_incoming.get(&node).into_iter().flatten().copied())
    }

    fn start_node(&self, txn: u32) -> u32 {
        if self.snapshots { 2 * txn } else { txn }
    }

    fn commit_node(&self, txn: u32) -> u32 {
        if self.snapshots { 2 * txn + 1 } else { txn }
    }

    fn txn(&self, node: u32) -> u32 {
        if self.snapshots { node / 2 } else { node }
    }

    /// Whether `to` is reachable from `from`.
    fn reaches(&self, from: u32, to: u32) -> bool {
        let end = self.position[to as usize];
        let mut seen = Map::default();
        let mut stack = vec![from];
        while let Some(node) = stack.pop() {
            if node == to {
                return true;
            }
            let next = self.edges_from(node).map(|(next, _)| next);
            stack.extend(next.filter(|next| {
                self.position[*next as usize] <= end && seen.insert(*next, ()).is_none()
            }));
        }
        false
    }

    /// Adds an edge and repairs the order. Returns `false`, without changing anything, if the edge
    /// would close a cycle.
    fn add_edge(&mut self, from: u32, to: u32, label: u8) -> bool {
        if from == to {
            return false;
        }

        let low = self.position[to as usize];
        let high = self.position[from as usize];
        if low < high {
            // The edge points backwards. Between its endpoints, collect the descendants of `to` and
            // the ancestors of `from`, then reassign their positions with the ancestors first.
            let mut descendants = vec![to];
            let mut seen = Map::default();
            seen.insert(to, ());
            let mut index = 0;
            while index < descendants.len() {
                for (next, _) in self.edges_from(descendants[index]) {
                    if next == from {
                        return false;
                    }
                    if self.position[next as usize] < high && seen.insert(next, ()).is_none() {
                        descendants.push(next);
                    }
                }
                index += 1;
            }

            let mut ancestors = vec![from];
            seen.insert(from, ());
            let mut index = 0;
            while index < ancestors.len() {
                for (next, _) in self.edges_to(ancestors[index]) {
                    if self.position[next as usize] > low && seen.insert(next, ()).is_none() {
                        ancestors.push(next);
                    }
                }
                index += 1;
            }

            let sort_by_position = |nodes: &mut Vec<u32>| {
                nodes.sort_unstable_by_key(|node| self.position[*node as usize]);
            };
            sort_by_position(&mut descendants);
            sort_by_position(&mut ancestors);
            ancestors.extend(descendants);
            let mut positions: Vec<u32> =
                ancestors.iter().map(|node| self.position[*node as usize]).collect();
            positions.sort_unstable();
            for (node, position) in ancestors.into_iter().zip(positions) {
                self.position[node as usize] = position;
            }
        }

        self.added_outgoing.entry(from).or_default().push((to, label));
        self.added_incoming.entry(to).or_default().push((from, label));
        true
    }

    /// Returns the minimum number of anti-dependencies on a path from `from` to `to`.
    fn min_anti_dependencies(&self, from: u32, to: u32) -> usize {
        let mut fewest = vec![usize::MAX; self.position.len()];
        let mut queue = VecDeque::from([(from, 0)]);
        while let Some((node, count)) = queue.pop_front() {
            if fewest[node as usize] <= count {
                continue;
            }
            fewest[node as usize] = count;
            for (next, label) in self.edges_from(node) {
                if label == RW {
                    queue.push_back((next, count + 1));
                } else {
                    queue.push_front((next, count));
                }
            }
        }
        fewest[to as usize]
    }
}

/// Two edges, one of which every valid order must respect.
type EdgeChoice = [(u32, u32, u8); 2];

/// The isolation level that an order must satisfy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Isolation {
    Serializable,
    Snapshot,
}

/// Searches for a valid order that respects the acyclic `known` edges.
pub(super) fn search(
    versions: &[Versions],
    transactions: usize,
    nodes: u32,
    known: &[Edge],
    isolation: Isolation,
) -> OrderResult {
    let snapshots = isolation == Isolation::Snapshot;
    // Under snapshot isolation, auxiliary nodes are numbered after the start and commit nodes.
    let node_count = if snapshots { transactions + nodes as usize } else { nodes as usize };
    let position = |node: u32, is_commit: bool| match (snapshots, (node as usize) < transactions) {
        (false, _) => node,
        (true, true) => 2 * node + u32::from(is_commit),
        (true, false) => node + u32::try_from(transactions).unwrap_or(0),
    };

    let start_to_commit = (0..).take(if snapshots { transactions } else { 0 });
    let start_to_commit =
        start_to_commit.map(|txn| (position(txn, false), position(txn, true), ORDER));
    // Each known edge runs from its source's commit to its target's start.
    let known =
        known.iter().map(|(from, to, label)| (position(*from, true), position(*to, false), *label));
    let mut edges: Vec<Edge> = start_to_commit.chain(known).collect();

    let forward = Graph::new(node_count, &edges);
    let Some(position) = forward.topological_positions() else { return OrderResult::Inconclusive };
    edges.iter_mut().for_each(|(from, to, _)| std::mem::swap(from, to));
    let known = Rc::new([forward, Graph::new(node_count, &edges)]);
    drop(edges);
    let topo = TopologicalOrder {
        known,
        added_outgoing: Map::default(),
        added_incoming: Map::default(),
        position,
        snapshots,
    };

    let mut guesses = GUESSES_MAX;
    solve(versions, topo, &mut guesses)
}

/// Adds edges until the order has no conflicts, or until a conflict cannot be resolved.
fn solve(versions: &[Versions], mut topo: TopologicalOrder, guesses: &mut usize) -> OrderResult {
    let can_backtrack = topo.position.len() <= BACKTRACK_NODES_MAX;
    // A large history cannot undo a guess, so guess only when no edge is forced.
    let mut guessed = false;
    let mut may_guess = false;
    for _ in 0..ROUNDS_MAX {
        let mut undecided = None;
        let mut changed = false;
        for versions in versions {
            // A new edge may resolve or create other conflicts, which the next round picks up.
            for pair in adjacent_versions(versions, &topo) {
                let Some(choice) = find_conflict(versions, pair, &topo) else { continue };
                let possible = choice.map(|(from, to, _)| !topo.reaches(to, from));
                let (from, to, label) = match possible {
                    [true, true] if !may_guess => {
                        undecided.get_or_insert(choice);
                        continue;
                    }
                    [false, false] if guessed => return OrderResult::Inconclusive,
                    [false, false] => return explain_conflict(&topo, &choice),
                    [true, _] => choice[0],
                    [false, true] => choice[1],
                };
                guessed |= possible == [true, true];
                topo.add_edge(from, to, label);
                changed = true;
            }
        }

        match undecided {
            None if !changed => return OrderResult::Valid,
            Some(choice) if !changed && can_backtrack => {
                return try_both(versions, &topo, choice, guesses);
            }
            Some(_) if !changed => may_guess = true,
            _ => {}
        }
    }
    OrderResult::Inconclusive
}

/// Tries each edge of `choice`. A failure in one branch depends on its guess, so the message only
/// lists the transactions from both branches.
fn try_both(
    versions: &[Versions],
    topo: &TopologicalOrder,
    choice: EdgeChoice,
    guesses: &mut usize,
) -> OrderResult {
    let mut class = Cycle::G0;
    let mut culprits = BTreeSet::new();
    let mut is_conclusive = true;
    for (from, to, label) in choice {
        let Some(left) = guesses.checked_sub(1) else { return OrderResult::Inconclusive };
        *guesses = left;
        let mut next = topo.clone();
        next.add_edge(from, to, label);
        match solve(versions, next, guesses) {
            OrderResult::Valid => return OrderResult::Valid,
            OrderResult::Impossible(cycle, txns, _) => {
                class = class.max(cycle);
                culprits.extend(txns.into_iter().chain([topo.txn(from), topo.txn(to)]));
            }
            OrderResult::Inconclusive => is_conclusive = false,
        }
    }

    let text = "in every possible write order, one of these transactions read a value that was \
                not visible to it";
    if is_conclusive {
        OrderResult::Impossible(class, culprits.into_iter().collect(), text)
    } else {
        OrderResult::Inconclusive
    }
}

/// Returns the pairs of versions that are adjacent in the current order.
fn adjacent_versions(versions: &Versions, topo: &TopologicalOrder) -> Vec<[usize; 2]> {
    let mut written: Vec<(u32, usize)> = Vec::with_capacity(versions.all.len());
    for (index, version) in versions.all.iter().enumerate().skip(1) {
        written.extend(
            version.writer.map(|writer| (topo.position[topo.commit_node(writer) as usize], index)),
        );
    }
    written.sort_unstable();
    let before = std::iter::once(0).chain(written.iter().map(|(_, index)| *index));
    before.zip(written.iter().map(|(_, index)| *index)).map(|(one, other)| [one, other]).collect()
}

/// Detects a conflict between adjacent versions: the older is read after the newer is written, or
/// their writers overlap under snapshot isolation. Returns the two edges that can resolve it, the
/// less disruptive one first.
fn find_conflict(
    versions: &Versions,
    pair: [usize; 2],
    topo: &TopologicalOrder,
) -> Option<EdgeChoice> {
    let [version, next] = pair.map(|index| &versions.all[index]);
    let next = next.writer?;
    let start = topo.start_node(next);
    let commit = topo.commit_node(next);
    if let Some(writer) = version.writer.filter(|_| topo.snapshots)
        && topo.position[topo.commit_node(writer) as usize] > topo.position[start as usize]
    {
        return Some([
            (topo.commit_node(writer), start, WW),
            (commit, topo.start_node(writer), WW),
        ]);
    }
    let is_stale = |reader: &&u32| {
        **reader != next
            && topo.position[topo.start_node(**reader) as usize] > topo.position[commit as usize]
    };
    let reader = (topo.start_node(*version.readers.iter().find(is_stale)?), commit, RW);
    // No write can precede the initial version, so there is only one option.
    let Some(writer) = version.writer else { return Some([reader, reader]) };
    Some([reader, (commit, topo.start_node(writer), WW)])
}

/// Describes a conflict in which both edges close a cycle, using the less severe of the two
/// classes.
fn explain_conflict(topo: &TopologicalOrder, choice: &EdgeChoice) -> OrderResult {
    let classify = |(from, to, label): &(u32, u32, u8)| {
        let rw_count =
            topo.min_anti_dependencies(*to, *from).saturating_add(usize::from(*label == RW));
        match rw_count {
            0 => Cycle::G1c,
            1 => Cycle::Single,
            _ if topo.snapshots => Cycle::Nonadjacent,
            _ => Cycle::G2,
        }
    };

    let txn = |node: u32| topo.txn(node);
    let [(one, next, label), (_, writer, _)] = *choice;
    let (txns, text) = match label {
        WW => (
            vec![txn(one), txn(next)],
            "{0} and {1} wrote to the same key, and neither can have ended before the other began",
        ),
        // The initial version has no writer, so there was no second edge.
        _ if choice[0] == choice[1] => (
            vec![txn(one), txn(next)],
            "{0} found nothing in a key that {1} wrote, but other dependencies order that write \
             before that read",
        ),
        _ => (
            vec![txn(one), txn(next), txn(writer)],
            "{1} wrote a key that {0} read, but can be ordered neither after {0} nor before {2}, \
             whose write {0} saw",
        ),
    };
    OrderResult::Impossible(classify(&choice[0]).max(classify(&choice[1])), txns, text)
}
