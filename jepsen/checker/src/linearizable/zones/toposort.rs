//! Topological sort of zones under additional ordering constraints.
//!
//! Each block of the [zone algorithm](super) has an interval, and must precede another block
//! if its earliest return is before that block's latest invocation. With only those constraints,
//! any cycle implies a cycle of two blocks, so a sort and a scan suffice. Process order adds
//! explicit edges, which can form longer cycles, so this module runs a full topological sort. It
//! returns an order or a cycle.
//!
//! The cost is `O(n log n)` because the real-time edges are never materialized. A block has no
//! real-time predecessor left once no other remaining block has a return before its latest
//! invocation, and removing more blocks cannot change that.

/// The earliest return and the latest invocation among the calls of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ZoneBounds {
    pub(super) min_return: u64,
    pub(super) max_invoke: u64,
}

/// A block in a cycle, and the index of the explicit edge to the next block. The edge is `None` if
/// real time orders the two.
pub(super) type BlockEdge = (u32, Option<u32>);

/// Sorts the blocks by real time and by the explicit edges in `edges`. On failure, returns a cycle
/// in which each block must precede the next.
pub(super) fn topological_sort(
    intervals: &[ZoneBounds],
    edges: &[(u32, u32)],
) -> Result<Vec<u32>, Vec<BlockEdge>> {
    let mut sorter = BlockSorter::new(intervals, edges);
    let mut order = Vec::with_capacity(intervals.len());
    while let Some(block) = sorter.place_next() {
        order.push(block);
    }
    if order.len() == intervals.len() { Ok(order) } else { Err(sorter.find_cycle()) }
}

/// The state of a topological sort.
struct BlockSorter<'a> {
    intervals: &'a [ZoneBounds],
    edges: &'a [(u32, u32)],
    /// The blocks, sorted by earliest return.
    by_return: Vec<(u64, u32)>,
    /// A cursor into `by_return` at the first unplaced block.
    first_unplaced: usize,
    /// A cursor into `by_return` at the second unplaced block.
    second_unplaced: usize,
    /// The blocks, sorted by latest invocation.
    by_invocation: Vec<(u64, u32)>,
    /// A cursor into `by_invocation`. The blocks before it have no real-time predecessor left.
    unblocked_count: usize,
    /// For each block, whether all its real-time predecessors are placed.
    unblocked: Vec<bool>,
    placed: Vec<bool>,
    /// For each block, the indexes of its outgoing explicit edges.
    outgoing: Vec<Vec<u32>>,
    /// For each block, the number of incoming explicit edges from unplaced blocks.
    in_degree: Vec<u32>,
    ready: Vec<u32>,
}

impl<'a> BlockSorter<'a> {
    fn new(intervals: &'a [ZoneBounds], edges: &'a [(u32, u32)]) -> Self {
        let count = intervals.len();
        let mut by_return: Vec<(u64, u32)> =
            intervals.iter().map(|block| block.min_return).zip(0..).collect();
        let mut by_invocation: Vec<(u64, u32)> =
            intervals.iter().map(|block| block.max_invoke).zip(0..).collect();
        by_return.sort_unstable();
        by_invocation.sort_unstable();

        let mut outgoing = vec![Vec::new(); count];
        let mut in_degree = vec![0; count];
        for (edge, (first, second)) in (0..).zip(edges) {
            outgoing[*first as usize].push(edge);
            in_degree[*second as usize] += 1;
        }

        Self {
            intervals,
            edges,
            by_return,
            first_unplaced: 0,
            second_unplaced: 1,
            by_invocation,
            unblocked_count: 0,
            unblocked: vec![false; count],
            placed: vec![false; count],
            outgoing,
            in_degree,
            ready: Vec::new(),
        }
    }

    /// Places and returns a block that has no predecessor left.
    fn place_next(&mut self) -> Option<u32> {
        self.unblock_by_time();
        let block = self.ready.pop()?;
        self.placed[block as usize] = true;
        for edge in std::mem::take(&mut self.outgoing[block as usize]) {
            let successor = self.edges[edge as usize].1;
            self.in_degree[successor as usize] -= 1;
            self.enqueue_if_ready(successor);
        }
        Some(block)
    }

    /// Marks the blocks whose real-time predecessors have all been placed.
    fn unblock_by_time(&mut self) {
        let [earliest, second] = self.seek_earliest_two();
        let Some((min_return, block)) = earliest else { return };
        while let Some((_, unblocked)) = self
            .by_invocation
            .get(self.unblocked_count)
            .copied()
            .filter(|(max_invoke, _)| *max_invoke <= min_return)
        {
            self.unblocked_count += 1;
            self.unblock(unblocked);
        }
        // A block is not its own predecessor, so compare the earliest block with the runner-up.
        if second
            .is_none_or(|(min_return, _)| self.intervals[block as usize].max_invoke <= min_return)
        {
            self.unblock(block);
        }
    }

    fn unblock(&mut self, block: u32) {
        if !std::mem::replace(&mut self.unblocked[block as usize], true) {
            self.enqueue_if_ready(block);
        }
    }

    fn enqueue_if_ready(&mut self, block: u32) {
        if self.unblocked[block as usize] && self.in_degree[block as usize] == 0 {
            self.ready.push(block);
        }
    }

    /// Advances the cursors, and returns the two unplaced blocks with the earliest returns.
    fn seek_earliest_two(&mut self) -> [Option<(u64, u32)>; 2] {
        let is_placed = |index: usize| {
            self.by_return.get(index).is_some_and(|(_, block)| self.placed[*block as usize])
        };
        while is_placed(self.first_unplaced) {
            self.first_unplaced += 1;
        }
        self.second_unplaced = self.second_unplaced.max(self.first_unplaced + 1);
        while is_placed(self.second_unplaced) {
            self.second_unplaced += 1;
        }
        [self.first_unplaced, self.second_unplaced].map(|index| self.by_return.get(index).copied())
    }

    /// Finds a cycle once the sort is stuck. Every unplaced block then has an unplaced predecessor,
    /// so following predecessors must revisit a block.
    fn find_cycle(&mut self) -> Vec<BlockEdge> {
        let [earliest, second] = self.seek_earliest_two();
        let mut incoming: Vec<Option<u32>> = vec![None; self.placed.len()];
        for (edge, (first, second)) in (0..).zip(self.edges) {
            if !self.placed[*first as usize] {
                incoming[*second as usize] = Some(edge);
            }
        }

        let predecessor = |block: u32| -> Option<BlockEdge> {
            let precedes = |other: &(u64, u32)| {
                other.1 != block && other.0 < self.intervals[block as usize].max_invoke
            };
            let by_time = earliest.filter(precedes).or(second.filter(precedes));
            by_time.map(|(_, other)| (other, None)).or_else(|| {
                incoming[block as usize].map(|edge| (self.edges[edge as usize].0, Some(edge)))
            })
        };

        let mut seen = vec![usize::MAX; self.placed.len()];
        let mut path: Vec<BlockEdge> = Vec::new();
        let mut current = earliest.map(|(_, block)| block);
        while let Some(block) = current {
            if seen[block as usize] != usize::MAX {
                let mut cycle = path.split_off(seen[block as usize]);
                cycle.reverse();
                return cycle;
            }
            seen[block as usize] = path.len();
            let step = predecessor(block);
            path.extend(step);
            current = step.map(|(other, _)| other);
        }
        debug_assert!(false, "an unplaced block has no predecessor");
        path
    }
}
