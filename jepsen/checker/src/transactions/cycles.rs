//! Finds and classifies the dependency cycles that a consistency level forbids.
//!
//! As in Elle (see [`super`]), strongly connected components show where cycles exist, and a
//! breadth-first search then extracts a short one of each class. A class is skipped if a more
//! severe one that implies it was found. G0 implies G1c, G-single implies G-nonadjacent, which
//! implies G2, and each implies its `-process` and `-realtime` variants.
//!
//! For every class except G-single, existence is decided in linear time, and the step limit only
//! affects how short the reported cycle is. G-single needs a search from each anti-dependency edge,
//! which is quadratic at worst. If that reaches the limit, [`find_cycles`] reports an incomplete
//! search, so the limit never hides an anomaly.

use super::edges::{LINK, ORDER, RW, WR, WW};
use super::graph::{Components, Edge, Graph, Label};
use super::level::{Anomaly, Cycle, CycleRule, Level, Order};

/// The maximum number of edges that the path searches may visit for one class.
const STEPS_MAX: usize = 50_000_000;

/// The number of cycles of one class to find before choosing the shortest.
const CANDIDATES_MAX: usize = 64;

/// A cycle in the dependency graph, and its classification.
#[derive(Clone, Debug)]
pub(super) struct DependencyCycle {
    pub(super) anomaly: Anomaly,
    pub(super) cycle: Vec<Edge>,
}

/// The states of a path search: whether or not the last dependency was an anti-dependency.
const AFTER_RW: usize = 0;
const AFTER_OTHER: usize = 1;

/// Returns the cycles that `level` forbids, and whether the result is conclusive. If it is not, a
/// G-single cycle may have been missed.
pub(super) fn find_cycles(graph: &Graph, level: &Level) -> (Vec<DependencyCycle>, bool) {
    let all_labels = WW | WR | RW | ORDER | LINK;
    let components = graph.components(all_labels);
    if components.count == 0 {
        return (Vec::new(), true);
    }

    // Most transactions are in no cycle, so keep only the edges within a component.
    let edges: Vec<Edge> =
        graph.all_edges().filter(|(from, to, _)| components.same(*from, *to)).collect();
    let subgraph = Graph::new(graph.node_count() as usize, &edges);

    let orders: &[Order] = match level.order {
        Order::None => &[Order::None],
        order => &[Order::None, order],
    };
    let mut found: Vec<DependencyCycle> = Vec::new();
    let mut is_conclusive = true;
    for order in orders {
        for cycle in [Cycle::G0, Cycle::G1c, Cycle::Single, Cycle::Nonadjacent, Cycle::G2] {
            let anomaly = Anomaly::Cycle(cycle, *order);
            let implied = found.iter().any(|found| implies(found.anomaly, anomaly));
            if cycle > level.cycles || implied {
                continue;
            }

            let order_mask = if *order == Order::None { 0 } else { ORDER };
            match find_cycle_of_class(&subgraph, &edges, cycle, order_mask, level.rule) {
                Ok(None) => {}
                Ok(Some(path)) => {
                    // If the G-single search hit its limit, this search may find that cycle
                    // instead.
                    let is_single = path.iter().filter(|(.., label)| *label == RW).count() == 1;
                    let anomaly = match cycle {
                        Cycle::Nonadjacent if is_single => Anomaly::Cycle(Cycle::Single, *order),
                        _ => anomaly,
                    };
                    found.push(DependencyCycle { anomaly, cycle: path });
                }
                Err(StepLimitReached) => is_conclusive = false,
            }
        }
    }

    let is_conclusive = is_conclusive || !found.is_empty() || level.cycles > Cycle::Single;
    (found, is_conclusive)
}

/// A search reached its step limit before it found anything.
pub(super) struct StepLimitReached;

/// Returns the components that contain cycles without adjacent anti-dependencies. Node `n` is split
/// into `2n`, which is entered by an anti-dependency, and `2n + 1`, which is entered by any other
/// edge. Anti-dependencies leave only from the latter.
fn nonadjacent_components(graph: &Graph, non_rw_mask: Label) -> Components {
    let state = |node: u32, state: usize| 2 * node + u32::from(state == AFTER_OTHER);
    let mut edges = Vec::new();
    for (from, to, label) in graph.all_edges() {
        if label == LINK {
            edges.extend(
                [AFTER_RW, AFTER_OTHER].map(|before| (state(from, before), state(to, before), 1)),
            );
        } else if label == RW {
            edges.push((state(from, AFTER_OTHER), state(to, AFTER_RW), 1));
        } else if label & non_rw_mask != 0 {
            edges.extend(
                [AFTER_RW, AFTER_OTHER]
                    .map(|before| (state(from, before), state(to, AFTER_OTHER), 1)),
            );
        }
    }
    Graph::new(2 * graph.node_count() as usize, &edges).components(1)
}

/// Whether every history with the anomaly `one` also has `other`.
pub(super) fn implies(one: Anomaly, other: Anomaly) -> bool {
    let (Anomaly::Cycle(one, order), Anomaly::Cycle(other, other_order)) = (one, other) else {
        return one == other;
    };
    let has_no_rw = |cycle| matches!(cycle, Cycle::G0 | Cycle::G1c);
    has_no_rw(one) == has_no_rw(other)
        && one <= other
        && (order == other_order || order == Order::None)
}

/// Finds a short cycle of one class, assuming that there is none of a more severe class.
fn find_cycle_of_class(
    graph: &Graph,
    edges: &[Edge],
    cycle: Cycle,
    order_mask: Label,
    rule: CycleRule,
) -> Result<Option<Vec<Edge>>, StepLimitReached> {
    let non_rw_mask = match cycle {
        Cycle::G0 => WW | order_mask,
        _ => WW | WR | order_mask,
    };
    // The labels allowed on the first edge, and on the path back to its source.
    let first_mask = if matches!(cycle, Cycle::G0 | Cycle::G1c) { non_rw_mask } else { RW };
    let return_mask = match (cycle, rule) {
        (Cycle::Single, CycleRule::Causal | CycleRule::Atomic) => WR | order_mask,
        _ => non_rw_mask,
    };
    let step = |state: usize, label: Label| match label {
        // Leaving an auxiliary node continues the previous edge.
        LINK => Some(state),
        RW => match cycle {
            Cycle::G0 | Cycle::G1c | Cycle::Single => None,
            Cycle::Nonadjacent => (state == AFTER_OTHER).then_some(AFTER_RW),
            Cycle::G2 => Some(AFTER_RW),
        },
        _ => (label & return_mask != 0).then_some(AFTER_OTHER),
    };

    let cycle_mask = match cycle {
        Cycle::G0 | Cycle::G1c => non_rw_mask | LINK,
        Cycle::Single => return_mask | RW | LINK,
        _ => non_rw_mask | RW | LINK,
    };
    let components = graph.components(cycle_mask);
    // This filter also applies to G-single, which has no adjacent anti-dependencies either.
    let nonadjacent = matches!(cycle, Cycle::Single | Cycle::Nonadjacent)
        .then(|| nonadjacent_components(graph, non_rw_mask));
    let may_close = |(from, to, label): &&Edge| {
        let is_nonadjacent =
            nonadjacent.as_ref().is_none_or(|nonadjacent| nonadjacent.same(2 * from + 1, 2 * to));
        label & first_mask != 0 && is_nonadjacent && components.same(*from, *to)
    };

    // For the other classes, the components prove that a cycle exists, so allow enough steps to
    // find one.
    let mut budget =
        if cycle == Cycle::Single { STEPS_MAX } else { STEPS_MAX.max(4 * edges.len()) };
    let mut shortest: Option<Vec<Edge>> = None;
    let mut tries = CANDIDATES_MAX;
    for edge in edges.iter().filter(may_close) {
        let (from, to, label) = *edge;
        let start = if label == RW { AFTER_RW } else { AFTER_OTHER };
        let accepts = |state: usize| cycle != Cycle::Nonadjacent || state == AFTER_OTHER;
        let path = graph.shortest_path(to, from, start, step, accepts, &mut budget);
        let Some(mut path) = path else {
            match (budget, &shortest) {
                (0, None) => return Err(StepLimitReached),
                (0, Some(_)) => break,
                _ => continue,
            }
        };

        let length = |path: &[Edge]| path.iter().filter(|(.., label)| *label != LINK).count();
        if cycle == Cycle::Single && rule == CycleRule::Atomic && length(&path) > 1 {
            continue;
        }
        path.insert(0, *edge);
        if shortest.as_ref().is_none_or(|shortest| length(&path) < length(shortest)) {
            shortest = Some(path);
        }
        tries -= 1;
        if tries == 0 {
            break;
        }
    }
    Ok(shortest)
}
