//! A directed graph with labelled edges, and the standard algorithms on it.
//!
//! Strongly connected components and each shortest path take linear time, and the topological sort
//! adds a logarithmic factor. Nothing is recursive, because a dependency chain can be a million
//! nodes long.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

/// The type of an edge. Each type is one bit, so a set of types is a mask.
pub(super) type Label = u8;

/// An edge: `(source, target, label)`.
pub(super) type Edge = (u32, u32, Label);

/// An immutable graph in compressed sparse row form.
#[derive(Debug, Default)]
pub(super) struct Graph {
    /// The offset of each node's first edge, followed by the total number of edges.
    offsets: Vec<u32>,
    targets: Vec<u32>,
    labels: Vec<Label>,
}

/// No node.
const NONE: u32 = u32::MAX;

impl Graph {
    pub(super) fn new(nodes: usize, edges: &[Edge]) -> Self {
        let mut offsets = vec![0_u32; nodes + 1];
        for (from, ..) in edges {
            offsets[*from as usize + 1] += 1;
        }
        for node in 0..nodes {
            offsets[node + 1] += offsets[node];
        }
        let mut next = offsets.clone();
        let mut targets = vec![0; edges.len()];
        let mut labels = vec![0; edges.len()];
        for (from, target, label) in edges {
            let position = &mut next[*from as usize];
            (targets[*position as usize], labels[*position as usize]) = (*target, *label);
            *position += 1;
        }
        Self { offsets, targets, labels }
    }

    pub(super) fn node_count(&self) -> u32 {
        u32::try_from(self.offsets.len().saturating_sub(1)).unwrap_or(NONE)
    }

    /// Iterates over the outgoing edges of `node` whose label is in `mask`.
    pub(super) fn edges(&self, node: u32, mask: Label) -> impl Iterator<Item = (u32, Label)> + '_ {
        let range = self.offsets[node as usize] as usize..self.offsets[node as usize + 1] as usize;
        let edges = self.targets[range.clone()].iter().zip(&self.labels[range]);
        edges.map(|(to, label)| (*to, *label)).filter(move |(_, label)| label & mask != 0)
    }

    /// Iterates over all edges.
    pub(super) fn all_edges(&self) -> impl Iterator<Item = Edge> + '_ {
        (0..self.node_count())
            .flat_map(|node| self.edges(node, Label::MAX).map(move |(to, label)| (node, to, label)))
    }

    /// Returns each node's position in a topological order that prefers lower node IDs, or `None`
    /// if there is a cycle.
    pub(super) fn topological_positions(&self) -> Option<Vec<u32>> {
        let mut in_degree = vec![0_u32; self.node_count() as usize];
        self.targets.iter().for_each(|to| in_degree[*to as usize] += 1);
        let roots = (0..).zip(&in_degree).filter(|(_, in_degree)| **in_degree == 0);
        let mut ready: BinaryHeap<Reverse<u32>> = roots.map(|(node, _)| Reverse(node)).collect();
        let mut positions = vec![NONE; in_degree.len()];
        let mut next = 0;
        while let Some(Reverse(node)) = ready.pop() {
            positions[node as usize] = next;
            next += 1;
            for (to, _) in self.edges(node, Label::MAX) {
                in_degree[to as usize] -= 1;
                if in_degree[to as usize] == 0 {
                    ready.push(Reverse(to));
                }
            }
        }
        (next == self.node_count()).then_some(positions)
    }

    /// Computes the strongly connected components over the edges in `mask`, with Tarjan's
    /// algorithm.
    pub(super) fn components(&self, mask: Label) -> Components {
        let nodes = self.node_count() as usize;
        let mut discovery = vec![0_u32; nodes];
        let mut lowlink = vec![0_u32; nodes];
        let mut component_of = vec![NONE; nodes];
        let mut path = Vec::new();
        let mut stack = Vec::new();
        let mut count = 0;
        let mut next = 1;
        let mut done = vec![false; nodes];

        for root in 0..self.node_count() {
            if discovery[root as usize] != 0 {
                continue;
            }
            path.push((root, self.offsets[root as usize]));
            (discovery[root as usize], lowlink[root as usize]) = (next, next);
            next += 1;
            stack.push(root);

            while let Some((node, cursor)) = path.last_mut() {
                let node = *node as usize;
                if *cursor < self.offsets[node + 1] {
                    let edge = *cursor as usize;
                    *cursor += 1;
                    if self.labels[edge] & mask == 0 {
                        continue;
                    }
                    let to = self.targets[edge];
                    if discovery[to as usize] == 0 {
                        (discovery[to as usize], lowlink[to as usize]) = (next, next);
                        next += 1;
                        stack.push(to);
                        path.push((to, self.offsets[to as usize]));
                    } else if !done[to as usize] {
                        lowlink[node] = lowlink[node].min(discovery[to as usize]);
                    }
                    continue;
                }

                // This node is done. It closes a component unless it reaches an ancestor.
                path.pop();
                if let Some((parent, _)) = path.last() {
                    lowlink[*parent as usize] = lowlink[*parent as usize].min(lowlink[node]);
                }
                if lowlink[node] == discovery[node] {
                    let begin =
                        stack.iter().rposition(|other| *other as usize == node).unwrap_or(0);
                    let is_trivial = stack.len() - begin == 1;
                    for member in stack.drain(begin..) {
                        done[member as usize] = true;
                        component_of[member as usize] = if is_trivial { NONE } else { count };
                    }
                    count += u32::from(!is_trivial);
                }
            }
        }
        Components { component_of, count }
    }

    /// Finds a shortest path whose labels are accepted by a finite automaton, by breadth-first
    /// search.
    ///
    /// The automaton starts in `initial`, `step` is its transition function, and `accepts`
    /// identifies its accepting states. Returns `None` if there is no such path or `budget` reaches
    /// zero.
    pub(super) fn shortest_path(
        &self,
        from: u32,
        to: u32,
        initial: usize,
        step: impl Fn(usize, Label) -> Option<usize>,
        accepts: impl Fn(usize) -> bool,
        budget: &mut usize,
    ) -> Option<Vec<Edge>> {
        let mut parents: crate::collection::Map<(u32, usize), (u32, usize, Label)> =
            Default::default();
        let mut queue = VecDeque::from([(from, initial)]);
        parents.insert((from, initial), (NONE, 0, 0));

        while let Some((node, state)) = queue.pop_front() {
            if node == to && accepts(state) {
                let mut path = Vec::new();
                let mut current = (node, state);
                while let Some((parent, state, label)) = parents.get(&current).copied()
                    && parent != NONE
                {
                    path.push((parent, current.0, label));
                    current = (parent, state);
                }
                path.reverse();
                return Some(path);
            }

            for (next, label) in self.edges(node, Label::MAX) {
                *budget = budget.saturating_sub(1);
                if *budget == 0 {
                    return None;
                }
                let Some(next_state) = step(state, label) else { continue };
                parents.entry((next, next_state)).or_insert_with(|| {
                    queue.push_back((next, next_state));
                    (node, state, label)
                });
            }
        }
        None
    }
}

/// The strongly connected components that have more than one node.
#[derive(Debug)]
pub(super) struct Components {
    component_of: Vec<u32>,
    pub(super) count: u32,
}

impl Components {
    /// Whether both nodes are in the same component.
    pub(super) fn same(&self, one: u32, other: u32) -> bool {
        self.contains(one) && self.component_of[one as usize] == self.component_of[other as usize]
    }

    /// Returns the ID of the node's component.
    pub(super) fn id_of(&self, node: u32) -> u32 {
        self.component_of[node as usize]
    }

    /// Whether the node is in a component, and hence on a cycle.
    pub(super) fn contains(&self, node: u32) -> bool {
        self.component_of[node as usize] != NONE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn components_and_paths_respect_label_mask() {
        let edges = [(0, 1, 1), (1, 2, 1), (2, 0, 2), (2, 3, 1), (3, 4, 1), (4, 3, 1)];
        let graph = Graph::new(5, &edges);
        let all = graph.components(3);
        assert_eq!(all.count, 2);
        assert!(all.same(0, 2) && !all.same(2, 3) && all.same(3, 4));
        let some = graph.components(1);
        assert!(!some.contains(0) && some.same(3, 4));
        let path = |from, to, mask| {
            let step = |state, label| (label & mask != 0).then_some(state);
            graph.shortest_path(from, to, 1, step, |_| true, &mut 1_000).map(|path| path.len())
        };
        assert_eq!((path(0, 4, 1), path(3, 0, 3), path(2, 1, 3)), (Some(4), None, Some(2)));
    }

    #[test]
    fn long_chain_does_not_overflow_stack() {
        let edges: Vec<Edge> = (0..1_000_000).map(|n| (n, (n + 1) % 1_000_000, 1)).collect();
        assert_eq!(Graph::new(1_000_000, &edges).components(1).count, 1);
        assert_eq!(Graph::new(1_000_000, &edges[1..]).components(1).count, 0);
    }
}
