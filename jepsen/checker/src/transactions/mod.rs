//! Checks the isolation level of transactions over lists or registers.
//!
//! Push operations with values such as `[[:append 7 3] [:r 8 [1 2]]]` into [`Transactions`]. The
//! resulting [`Judgement`] lists the anomalies, the weakest level that fails and the strongest that
//! holds.
//!
//! The method follows Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from Experimental
//! Observations" (VLDB 2020): reads reveal dependencies between transactions, and a dependency
//! cycle is an anomaly. The checker also uses the ordering constraints that the level implies,
//! which lets it detect stale reads of blind writes.
//!
//! Building the graph and detecting cycles typically takes near-linear time. If the reads leave the
//! order of writes open, a bounded search looks for a valid order.
//!
//! - An *invalid* verdict names the transactions that prove it.
//! - A *valid* verdict is also proved: by the absence of cycles for lists, and by replaying an
//!   order for registers. If neither verdict can be proved, the result is unknown.
//! - A transaction with an unknown outcome is treated as committed if any of its writes was read.
//!
//! Predicate reads, as in `SELECT ... WHERE`, are not checked.

mod causal;
mod cycles;
mod dirty_writes;
mod edges;
mod explanation;
mod graph;
mod history;
mod level;
mod list_append;
mod order_search;
mod psi;
mod rw_register;
#[cfg(test)]
mod tests;

use crate::history::{Clock, Operation, Outcome};
use crate::{Explanation, OpError, Verdict};

use self::causal::VisibilityResult;
use self::cycles::{DependencyCycle, find_cycles};
use self::edges::{EdgeList, WR};
pub use self::explanation::{CycleExplanation, StepExplanation};
use self::graph::{Edge, Graph};
pub use self::history::Workload;
use self::history::{DirectAnomaly, TxnHistory};
pub use self::level::{Anomaly, Cycle, Fault, Level, Order};
use self::level::{COMMON_LEVELS, CycleRule};
use self::order_search::{Isolation, OrderResult};

/// A history of transactions.
#[doc(alias = "elle", alias = "serializability")]
#[derive(Debug)]
pub struct Transactions {
    history: TxnHistory,
}

/// The result of checking transactions against a consistency level.
#[derive(Clone, Debug)]
pub struct Judgement {
    /// The verdict, with a description of the anomalies.
    pub verdict: Verdict,
    /// The forbidden anomalies found, excluding those implied by another one in the list.
    pub anomalies: Vec<Anomaly>,
    /// The weakest of the common levels that fails.
    pub fails: Option<Level>,
    /// The strongest common level below `fails`.
    pub holds: Option<Level>,
    /// A short dependency cycle for each cycle anomaly.
    pub cycles: Vec<CycleExplanation>,
}

/// The result of checking one level.
struct LevelResult {
    anomalies: Vec<Anomaly>,
    cycles: Vec<DependencyCycle>,
    /// The non-cycle anomalies, including those that the level allows.
    direct: Vec<DirectAnomaly>,
    /// Transactions that have no valid order although no single cycle shows it, and a message
    /// template.
    unorderable: Option<(Vec<u32>, &'static str)>,
    /// The reason why the check was inconclusive, if it was.
    unknown: Option<String>,
}

impl Transactions {
    /// Creates an empty history.
    pub fn new(workload: Workload) -> Self {
        Self { history: TxnHistory::new(workload) }
    }

    /// Adds a completed transaction. Transactions may be added in any order.
    ///
    /// # Errors
    /// Fails if the operation is not a well-formed transaction of this workload.
    pub fn push(&mut self, operation: &Operation) -> Result<(), OpError> {
        let pushed = self.history.push(operation);
        pushed.map_err(|reason| OpError { index: operation.index, reason })
    }

    /// Returns the invocation time of each transaction, and its return time if it committed.
    #[cfg(feature = "cli")]
    pub(crate) fn spans(&self) -> impl Iterator<Item = (u64, Option<u64>)> + Clone {
        self.history
            .txns
            .iter()
            .map(|txn| (txn.invoked, (txn.returned != history::NEVER).then_some(txn.returned)))
    }

    /// Applies `convert`, which must preserve order, to all timestamps.
    #[cfg(feature = "cli")]
    pub(crate) fn convert_times(&mut self, convert: impl Fn(u64) -> u64) {
        for txn in &mut self.history.txns {
            txn.invoked = convert(txn.invoked);
            if txn.returned != history::NEVER {
                txn.returned = convert(txn.returned);
            }
        }
    }

    /// Checks the history against `level`.
    pub fn check(mut self, level: Level, clock: Clock) -> Judgement {
        let history = &mut self.history;
        let count = history.txns.len();
        let unknown = |why: String| Judgement {
            verdict: Verdict::Unknown { why },
            anomalies: Vec::new(),
            fails: None,
            holds: None,
            cycles: Vec::new(),
        };
        if let Some(why) = history.uncheckable.take() {
            return unknown(why);
        }
        if history.iter().all(|(_, txn, ops)| ops.is_empty() || txn.outcome != Outcome::Ok) {
            return unknown("no transaction is known to have read or written anything".into());
        }

        let analysis = TxnAnalysis::new(history);
        let requested = analysis.check_with_fallback(history, &level);
        if requested.anomalies.is_empty() {
            return match requested.unknown {
                Some(why) => unknown(why),
                None => Judgement {
                    verdict: Verdict::Valid { operations: count, partitions: history.keys.len() },
                    anomalies: Vec::new(),
                    fails: None,
                    holds: Some(level),
                    cycles: Vec::new(),
                },
            };
        }

        // Find the weakest common level that fails, and the strongest before it that holds.
        let mut fails = None;
        let mut holds = None;
        for candidate in COMMON_LEVELS.iter().filter_map(|name| name.parse::<Level>().ok()) {
            let result = analysis.check_with_fallback(history, &candidate);
            match (result.anomalies.is_empty(), result.unknown) {
                (true, None) => holds = Some(candidate),
                (true, Some(_)) => {}
                (false, _) => {
                    fails = Some(candidate);
                    break;
                }
            }
        }

        let cycles = explanation::explain_cycles(history, clock, &requested);
        // Levels are only partially ordered. Report the requested level unless the failing one is
        // weaker.
        let fails = fails.filter(|fails| level.implies(fails)).unwrap_or(level);
        let explanation = explanation::explain(history, clock, &requested, &cycles, fails, holds);
        let verdict = Verdict::Invalid { explanation };
        Judgement { verdict, anomalies: requested.anomalies, fails: Some(fails), holds, cycles }
    }
}

/// What can be inferred from the values alone, independently of the level.
struct TxnAnalysis {
    /// Whether each transaction committed.
    committed: Vec<bool>,
    /// The dependency edges of a list workload. Those of registers depend on the level.
    edges: Option<EdgeList>,
    /// The edges of internally inconsistent reads.
    inconsistent_edges: Vec<Edge>,
}

impl TxnAnalysis {
    fn new(history: &mut TxnHistory) -> Self {
        if history.workload == Workload::ListAppend {
            let (edges, committed, inconsistent_edges) = list_append::analyse(history);
            return Self { committed, edges: Some(edges), inconsistent_edges };
        }
        let committed = rw_register::infer_committed(history);
        rw_register::report_anomalies(history, &committed);
        Self { committed, edges: None, inconsistent_edges: Vec::new() }
    }

    /// Checks `level`. If that is inconclusive, tries strict serializability, which implies every
    /// level and is often easier to prove.
    fn check_with_fallback(&self, history: &mut TxnHistory, level: &Level) -> LevelResult {
        let result = self.check_level(history, level);
        if result.unknown.is_none() || !result.anomalies.is_empty() || *level == Level::STRICT {
            return result;
        }
        let strict = self.check_level(history, &Level::STRICT);
        if strict.anomalies.is_empty() && strict.unknown.is_none() { strict } else { result }
    }

    /// Builds the graph for `level` and looks for anomalies. If there are none, tries to prove that
    /// the level holds.
    fn check_level(&self, history: &mut TxnHistory, level: &Level) -> LevelResult {
        if history.workload == Workload::ListAppend && level.cycles == Cycle::G0 {
            return check_dirty_writes(history, level);
        }

        let anomaly_count = history.anomalies.len();
        // If the level allows internally inconsistent reads, they create dependencies like any
        // other read.
        let include_inconsistent = !level.forbids(Fault::Internal);
        let (mut edges, versions) = match &self.edges {
            Some(edges) => {
                let mut edges =
                    EdgeList { edges: edges.edges.clone(), node_count: edges.node_count };
                if include_inconsistent {
                    edges.edges.extend(&self.inconsistent_edges);
                }
                (edges, None)
            }
            None if level.cycles <= Cycle::G1c => (
                rw_register::write_read_edges(history, &self.committed, include_inconsistent),
                Some(Vec::new()),
            ),
            None => {
                let (versions, positions) =
                    rw_register::versions(history, &self.committed, include_inconsistent);
                let edges = rw_register::dependency_edges(
                    history,
                    &self.committed,
                    &versions,
                    &positions,
                    level.order,
                );
                (edges, Some(versions))
            }
        };
        edges.add_order(history, &self.committed, level.order);
        let is_included = |node: u32| self.committed.get(node as usize).copied().unwrap_or(true);
        edges.edges.retain(|(from, to, _)| is_included(*from) && is_included(*to));

        let graph = Graph::new(edges.node_count as usize, &edges.edges);
        let (cycles, is_conclusive) = find_cycles(&graph, level);
        let mut anomalies = forbidden_anomalies(history, level, &cycles);
        // Anomalies derived from this level's assumptions must not leak into other levels.
        let direct = history.anomalies.clone();
        history.anomalies.truncate(anomaly_count);

        let mut unknown = None;
        let mut unorderable = None;
        if anomalies.is_empty() && level.rule != CycleRule::Any {
            match causal::check(history, &self.committed, level.order, &edges) {
                VisibilityResult::Holds => {}
                VisibilityResult::Violated(txns) => {
                    anomalies.push(Anomaly::Cycle(Cycle::Single, Order::None));
                    let text = match history.workload {
                        Workload::ListAppend => {
                            "the last of these transactions observed the first, but missed one of \
                             its appends"
                        }
                        Workload::RwRegister => {
                            "the last of these transactions observed the first, but also read a \
                             value that the first had overwritten"
                        }
                    };
                    unorderable = Some((txns, text));
                }
                VisibilityResult::TooLarge => {
                    unknown = Some(
                        "there are too many processes to track which writes each transaction \
                         observed"
                            .to_owned(),
                    );
                }
            }
            return LevelResult { anomalies, cycles, direct, unorderable, unknown };
        }
        if anomalies.is_empty() && !is_conclusive {
            unknown = Some(
                "there are too many cycles in the dependency graph to check each one for read skew"
                    .to_owned(),
            );
            return LevelResult { anomalies, cycles, direct, unorderable, unknown };
        }

        // An acyclic graph is not enough if it leaves the order of some writes open.
        let (versions, known) = match versions {
            Some(versions) => (Some(versions), Vec::new()),
            // Under snapshot isolation, the order of two appends matters even if neither was read.
            None if matches!(level.cycles, Cycle::Single | Cycle::Nonadjacent) => {
                list_append::versions(history, &self.committed)
                    .map_or((None, Vec::new()), |(versions, known)| (Some(versions), known))
            }
            None => (None, Vec::new()),
        };
        if anomalies.is_empty()
            && let Some(versions) = &versions
        {
            // A serial order must respect every edge, including anti-dependencies.
            let known = if level.cycles == Cycle::G2 { edges.edges.clone() } else { known };
            match self.search_order(history, level, versions, known, edges.node_count) {
                OrderResult::Valid => {}
                OrderResult::Impossible(cycle, txns, text) => {
                    anomalies.push(Anomaly::Cycle(cycle.min(level.cycles), Order::None));
                    unorderable = Some((txns, text));
                }
                OrderResult::Inconclusive => {
                    let why = "found neither a cycle nor an order that explains all reads, \
                               because the order of blind writes is unknown. Make each \
                               transaction read a key before writing it, or use `list-append`";
                    unknown = Some(why.to_owned());
                }
            }
        }
        LevelResult { anomalies, cycles, direct, unorderable, unknown }
    }

    /// Searches for an execution order that satisfies `level`.
    fn search_order(
        &self,
        history: &TxnHistory,
        level: &Level,
        versions: &[rw_register::Versions],
        known: Vec<Edge>,
        nodes: u32,
    ) -> OrderResult {
        let count = history.txns.len();
        match level.cycles {
            // At these levels, any write order that is consistent with the acyclic graph is valid.
            Cycle::G0 | Cycle::G1c => return OrderResult::Valid,
            Cycle::G2 => {
                return order_search::search(
                    versions,
                    count,
                    nodes,
                    &known,
                    Isolation::Serializable,
                );
            }
            Cycle::Single | Cycle::Nonadjacent => {}
        }

        let mut edges = EdgeList::new(count);
        edges.edges = known;
        for version in versions.iter().flat_map(|versions| &versions.all) {
            if let Some(writer) = version.writer {
                version.readers.iter().for_each(|reader| edges.add(writer, *reader, WR));
            }
        }
        edges.add_order(history, &self.committed, level.order);

        match order_search::search(
            versions,
            count,
            edges.node_count,
            &edges.edges,
            Isolation::Snapshot,
        ) {
            // Snapshot isolation would have implied the weaker parallel snapshot isolation, which
            // now needs its own search.
            OrderResult::Impossible(..) | OrderResult::Inconclusive
                if level.cycles == Cycle::Single =>
            {
                psi::search(versions, count)
            }
            // A violation that parallel snapshot isolation allows is a long fork, not read skew.
            OrderResult::Impossible(cycle, txns, text)
                if cycle <= Cycle::Single && psi::search(versions, count) == OrderResult::Valid =>
            {
                OrderResult::Impossible(Cycle::Nonadjacent, txns, text)
            }
            order => order,
        }
    }
}

/// Checks lists at a level that allows aborted reads.
fn check_dirty_writes(history: &TxnHistory, level: &Level) -> LevelResult {
    let (cycles, unknown) = match dirty_writes::find(history, level) {
        Ok(cycles) => (cycles, None),
        Err(dirty_writes::Undecided::Ambiguous) => {
            let why = "the reads disagree on the order of a list, and only some of the orders show \
                       a dirty write. Check `read-committed` to see where they disagree";
            (Vec::new(), Some(why.to_owned()))
        }
        Err(dirty_writes::Undecided::TooManyChoices) => {
            let why = "the reads disagree on the order of too many lists to rule out a dirty \
                       write. Check `read-committed` to see where they disagree";
            (Vec::new(), Some(why.to_owned()))
        }
    };
    let anomalies = forbidden_anomalies(history, level, &cycles);
    LevelResult { anomalies, cycles, direct: history.anomalies.clone(), unorderable: None, unknown }
}

/// Returns the distinct anomalies of `cycles`, and those of `history` that `level` forbids.
fn forbidden_anomalies(
    history: &TxnHistory,
    level: &Level,
    cycles: &[DependencyCycle],
) -> Vec<Anomaly> {
    let faults = history.anomalies.iter().map(|direct| direct.fault);
    let faults = faults.filter(|fault| level.forbids(*fault)).map(Anomaly::Fault);
    let mut anomalies: Vec<Anomaly> =
        faults.chain(cycles.iter().map(|found| found.anomaly)).collect();
    anomalies.sort_unstable();
    anomalies.dedup();
    anomalies
}

impl LevelResult {
    /// Returns the sorted history indexes of the transactions involved in the anomalies.
    fn culprits(&self, history: &TxnHistory) -> Vec<usize> {
        let mut culprits: Vec<usize> = self
            .cycles
            .iter()
            .flat_map(|found| &found.cycle)
            .filter_map(|(from, ..)| Some(history.txns.get(*from as usize)?.index))
            .collect();
        for anomaly in &self.anomalies {
            let direct = self.direct.iter().find(|direct| Anomaly::Fault(direct.fault) == *anomaly);
            let txns = direct.iter().flat_map(|direct| &direct.txns);
            let txns = txns.chain(self.unorderable.iter().flat_map(|(txns, _)| txns));
            culprits.extend(txns.map(|txn| history.txns[*txn as usize].index));
        }
        culprits.sort_unstable();
        culprits.dedup();
        culprits
    }
}

/// Builds an explanation that is not tied to a single key.
fn explanation(sentence: String, operations: Vec<String>, culprits: Vec<usize>) -> Explanation {
    Explanation { key: None, sentence, operations, culprits }
}
