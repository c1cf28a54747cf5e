//! Decides parallel snapshot isolation (PSI) by searching for a version order for each key.
//!
//! If two transactions write the same key, the later one must observe the earlier one and
//! everything that it observed. PSI thus holds if and only if there are version orders under which
//! every dependency cycle has at least two anti-dependencies (Cerone and Gotsman, "Analysing
//! Snapshot Isolation", PODC 2016).
//!
//! A read-modify-write directly follows the version that it read, so a key's versions form
//! *chains*, and only the order of the chains is unknown. The search guesses that order from a
//! topological sort. If a forbidden cycle results, one of the guesses on it is wrong. A single
//! guess is reversed, and with several, the search branches on which one to reverse.
//!
//! Success means that a complete order was checked, and failure that every branch was refuted. The
//! worst case is exponential, so the search has a step limit, beyond which it is inconclusive. The
//! caller must already have ruled out lost updates and forbidden cycles among the known edges.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use super::cycles::StepLimitReached;
use super::edges::{WR, WW};
use super::graph::{Edge, Graph, Label};
use super::level::Cycle;
use super::order_search::OrderResult;
use super::rw_register::{Version, Versions};
use crate::collection::Map;

/// The maximum number of edges visited, over all branches.
const STEPS_MAX: usize = 50_000_000;

/// The label of an edge between two chains whose order is only guessed.
const GUESS: Label = 128;

/// The head of the chain that starts at the initial version, which precedes all other chains.
const INITIAL_HEAD: u32 = u32::MAX;

const NO_ORDER: &str = "when two transactions write the same key, one must observe the other and \
                        its dependencies; in every possible write order, one of these \
                        transactions missed a write that it had to see, or depends on itself";

/// Consecutive versions of a key.
#[derive(Clone, Copy, Debug)]
struct VersionChain<'a> {
    /// The writer of the first version.
    head: u32,
    last: &'a Version,
}

/// A guessed order of two chains. Each edge runs from the last writer of one chain to the first
/// writer of the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct OrderGuess {
    /// The edge for the guessed order.
    edge: (u32, u32),
    /// The edge for the opposite order.
    reversed: (u32, u32),
}

/// A cycle that the level forbids.
#[derive(Debug)]
struct Conflict {
    guesses: Vec<OrderGuess>,
    /// The transactions on the cycle, and those that justify its edges.
    txns: BTreeSet<u32>,
}

/// The edges between chains that a search branch has fixed, each with the transactions that justify
/// it.
type Branch = Map<(u32, u32), Rc<BTreeSet<u32>>>;

/// An anti-dependency: a reader, the writer of the next version, and the guess that it depends on,
/// if any. The writer must not be visible to the reader.
type AntiDependency = (u32, u32, Option<OrderGuess>);

/// The state shared by all search branches.
struct PsiSearch<'a> {
    txn_count: usize,
    edges: Vec<Edge>,
    anti_dependencies: Vec<AntiDependency>,
    /// The chains of each key that has more than one, starting with the initial chain.
    unordered_chains: Vec<Vec<VersionChain<'a>>>,
    steps_left: usize,
}

/// Searches for version orders that satisfy PSI, for `txn_count` transactions.
pub(super) fn search(versions: &[Versions], txn_count: usize) -> OrderResult {
    let mut search = PsiSearch {
        txn_count,
        edges: Vec::new(),
        anti_dependencies: Vec::new(),
        unordered_chains: Vec::new(),
        steps_left: STEPS_MAX,
    };
    versions.iter().for_each(|versions| search.add_key(versions));

    let mut branches = vec![Branch::default()];
    let mut culprits = BTreeSet::new();
    while let Some(mut branch) = branches.pop() {
        let Some(conflicts) = search.conflicts(&branch) else { return OrderResult::Inconclusive };
        let fewest = conflicts.iter().min_by_key(|one| (one.guesses.len(), one.txns.len()));
        let Some(Conflict { guesses, txns }) = fewest else { return OrderResult::Valid };
        match guesses.len() {
            0 => culprits.extend(txns),
            1 => {
                for Conflict { guesses, txns } in conflicts {
                    if let [only] = guesses[..] {
                        branch.entry(only.reversed).or_insert_with(|| Rc::new(txns));
                    }
                }
                branches.push(branch);
            }
            several => {
                search.steps_left =
                    search.steps_left.saturating_sub(several * (branch.len() + several));
                if search.steps_left == 0 {
                    return OrderResult::Inconclusive;
                }
                let evidence = Rc::new(txns.clone());
                for guess in guesses {
                    let mut reversed = branch.clone();
                    reversed.insert(guess.reversed, Rc::clone(&evidence));
                    branches.push(reversed);
                    branch.insert(guess.edge, Rc::clone(&evidence));
                }
            }
        }
    }
    OrderResult::Impossible(Cycle::Single, culprits.into_iter().collect(), NO_ORDER)
}

impl<'a> PsiSearch<'a> {
    /// Adds the known dependencies and the chains of one key.
    fn add_key(&mut self, versions: &'a Versions) {
        let all = &versions.all;
        let written: Map<u32, usize> =
            all.iter().enumerate().filter_map(|(index, one)| Some((one.writer?, index))).collect();
        let mut has_predecessor = vec![false; all.len()];
        let mut next = vec![None; all.len()];
        for (index, Version { writer, readers }) in all.iter().enumerate() {
            let others = readers.iter().filter(|reader| Some(**reader) != *writer);
            self.edges.extend(others.clone().filter_map(|to| Some(((*writer)?, *to, WR))));
            next[index] = if index < versions.ordered {
                Some(index + 1)
            } else {
                others.clone().find_map(|reader| written.get(reader).copied())
            };
            if let Some(next) = next[index] {
                has_predecessor[next] = true;
                all[next].writer.into_iter().for_each(|to| self.add_overwrite(&all[index], to));
            }
        }

        let last = |first: usize| {
            let chain = std::iter::successors(Some(first), |index| next[*index]).take(all.len());
            &all[chain.last().unwrap_or(first)]
        };
        let heads = (1..all.len()).filter(|index| !has_predecessor[*index]);
        let chains: Vec<VersionChain<'a>> = heads
            .filter_map(|index| Some(VersionChain { head: all[index].writer?, last: last(index) }))
            .collect();

        // The initial chain precedes all others.
        let first = last(0);
        self.edges.extend(chains.iter().filter_map(|to| Some((first.writer?, to.head, WW))));
        if !chains.is_empty() {
            let first = VersionChain { head: INITIAL_HEAD, last: first };
            self.unordered_chains.push([first].into_iter().chain(chains).collect());
        }
    }

    /// Records that `writer` directly overwrote `version`.
    fn add_overwrite(&mut self, version: &Version, writer: u32) {
        self.edges.extend(version.writer.map(|previous| (previous, writer, WW)));
        self.anti_dependencies.extend(version.readers.iter().map(|reader| (*reader, writer, None)));
    }

    /// Guesses an order that is consistent with `branch`, and returns its forbidden cycles. Returns
    /// `None` if the step limit is reached.
    fn conflicts(&mut self, branch: &Branch) -> Option<Vec<Conflict>> {
        let mut edges = self.edges.clone();
        edges.extend(branch.keys().map(|(from, to)| (*from, *to, WW)));
        let mut anti_dependencies = self.anti_dependencies.clone();
        let mut guesses: Map<(u32, u32), OrderGuess> = Map::default();
        let mut positions = Graph::new(self.txn_count, &edges).topological_positions();
        if let Some(positions) = &positions {
            for chains in &mut self.unordered_chains {
                chains[1..].sort_unstable_by_key(|chain| positions[chain.head as usize]);
                for (one, other) in chains.iter().zip(&chains[1..]) {
                    let guess = one.guess(other).filter(|guess| !branch.contains_key(&guess.edge));
                    if let Some(guess @ OrderGuess { edge: (from, to), .. }) = guess {
                        edges.push((from, to, GUESS));
                        guesses.insert(guess.edge, guess);
                    }
                    anti_dependencies
                        .extend(one.last.readers.iter().map(|from| (*from, other.head, guess)));
                }
            }
        }

        let graph = Graph::new(self.txn_count, &edges);
        self.steps_left =
            self.steps_left.checked_sub(self.txn_count + edges.len() + anti_dependencies.len())?;
        positions = positions.and_then(|_| graph.topological_positions());

        let conflict = |path: Vec<Edge>, guess: Option<OrderGuess>| {
            let guessed = path.iter().filter(|(.., label)| *label == GUESS);
            let guessed = guessed.filter_map(|(from, to, _)| guesses.get(&(*from, *to)).copied());
            let guesses: BTreeSet<OrderGuess> = guessed.chain(guess).collect();
            let mut txns: BTreeSet<u32> = path.iter().flat_map(|edge| [edge.0, edge.1]).collect();
            for evidence in path.iter().filter_map(|(from, to, _)| branch.get(&(*from, *to))) {
                txns.extend(evidence.iter());
            }
            txns.extend(guess.iter().map(|guess| guess.edge.0));
            Conflict { guesses: guesses.into_iter().collect(), txns }
        };

        let mut found = Vec::new();
        if let Some(positions) = positions {
            for (reader, writer, guess) in anti_dependencies {
                let not_after_reader =
                    |txn: u32| positions[txn as usize] <= positions[reader as usize];
                if reader != writer && not_after_reader(writer) {
                    let path = path_with_fewest_guesses(
                        &graph,
                        writer,
                        reader,
                        not_after_reader,
                        &mut self.steps_left,
                    )
                    .ok()?;
                    found.extend(path.map(|path| conflict(path, guess)));
                }
            }
        } else {
            // There are cycles even without anti-dependencies. Report one per component, through
            // its most recently added edge.
            let components = graph.components(Label::MAX);
            let mut done = BTreeSet::new();
            for edge @ (from, to, _) in edges.into_iter().rev() {
                if components.same(from, to) && done.insert(components.id_of(from)) {
                    let inside = |txn: u32| components.same(txn, from);
                    let path =
                        path_with_fewest_guesses(&graph, to, from, inside, &mut self.steps_left)
                            .ok()?;
                    found.extend(path.map(|path| conflict([path, vec![edge]].concat(), None)));
                }
            }
            if found.is_empty() {
                return None;
            }
        }

        let txn_total: usize = found.iter().map(|conflict| conflict.txns.len()).sum();
        self.steps_left = self.steps_left.checked_sub(txn_total)?;
        Some(found)
    }
}

impl VersionChain<'_> {
    /// Returns the guess that `other` follows this chain, or `None` if that order is already known.
    fn guess(&self, other: &Self) -> Option<OrderGuess> {
        let edge = (self.last.writer?, other.head);
        let reversed = (other.last.writer?, self.head);
        (self.head != INITIAL_HEAD).then_some(OrderGuess { edge, reversed })
    }
}

/// Finds the path with the fewest guessed edges, by 0-1 breadth-first search.
fn path_with_fewest_guesses(
    graph: &Graph,
    from: u32,
    to: u32,
    may_pass: impl Fn(u32) -> bool,
    steps: &mut usize,
) -> Result<Option<Vec<Edge>>, StepLimitReached> {
    let mut reached: Map<u32, Edge> = Map::default();
    let mut queue = VecDeque::from([(from, from, WW)]);
    while let Some(edge @ (_, txn, _)) = queue.pop_front() {
        if reached.try_insert(txn, edge).is_err() {
            continue;
        }
        if txn == to {
            let back = std::iter::successors(Some(edge), |edge| reached.get(&edge.0).copied());
            return Ok(Some(back.take_while(|edge| edge.1 != from).collect()));
        }
        for (next, label) in graph.edges(txn, Label::MAX) {
            *steps = steps.checked_sub(1).ok_or(StepLimitReached)?;
            match (may_pass(next), label) {
                (false, _) => {}
                (true, GUESS) => queue.push_back((txn, next, label)),
                (true, _) => queue.push_front((txn, next, label)),
            }
        }
    }
    Ok(None)
}
