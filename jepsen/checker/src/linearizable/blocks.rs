//! Blocks in an order, where times do not say all.
//!
//! In go intervals, of which one must come before another exactly if its `f` lies before the other's `s`, and further
//! pairs that must stand in their order. Out comes an order, or a cycle. The intervals alone have cycles of two at most
//! (see [`super::zones`]); with the pairs they may be longer, so they are sorted topologically.
//!
//! `O(n log n)`: the pairs that the intervals make are never listed. A block is free of them as soon as no other one that
//! is left has an `f` before its `s`, and it stays free.

/// When a block must be over, and when it cannot be over yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Interval {
    pub(super) f: u64,
    pub(super) s: u64,
}

/// Why one block must come before the next of a cycle: its number, and that of the pair unless times say so.
pub(super) type Step = (u32, Option<u32>);

/// An order of the blocks; the error is a cycle, in the order in which its blocks must come before each other.
pub(super) fn order(intervals: &[Interval], pairs: &[(u32, u32)]) -> Result<Vec<u32>, Vec<Step>> {
    let mut sorting = Sorting::new(intervals, pairs);
    let mut order = Vec::with_capacity(intervals.len());
    while let Some(block) = sorting.next() {
        order.push(block);
    }
    if order.len() == intervals.len() { Ok(order) } else { Err(sorting.cycle()) }
}

struct Sorting<'a> {
    intervals: &'a [Interval],
    pairs: &'a [(u32, u32)],
    /// Blocks by `f`, and how many of them are surely placed.
    by_f: Vec<(u64, u32)>,
    over: usize,
    /// Where the one after the first that is left may stand.
    after: usize,
    /// Blocks by `s`, and how many of them are free of the others' times.
    by_s: Vec<(u64, u32)>,
    begun: usize,
    free: Vec<bool>,
    placed: Vec<bool>,
    /// By block: the pairs in which it is the first, and in how many it is the second, of those left.
    followers: Vec<Vec<u32>>,
    waits: Vec<u32>,
    ready: Vec<u32>,
}

impl<'a> Sorting<'a> {
    fn new(intervals: &'a [Interval], pairs: &'a [(u32, u32)]) -> Self {
        let count = intervals.len();
        let mut by_f: Vec<(u64, u32)> = intervals.iter().map(|block| block.f).zip(0..).collect();
        let mut by_s: Vec<(u64, u32)> = intervals.iter().map(|block| block.s).zip(0..).collect();
        by_f.sort_unstable();
        by_s.sort_unstable();
        let (mut followers, mut waits) = (vec![Vec::new(); count], vec![0; count]);
        for (pair, (first, second)) in (0..).zip(pairs) {
            followers[*first as usize].push(pair);
            waits[*second as usize] += 1;
        }
        let (free, placed) = (vec![false; count], vec![false; count]);
        let (over, after, begun, ready) = (0, 1, 0, Vec::new());
        Self {
            intervals,
            pairs,
            by_f,
            over,
            after,
            by_s,
            begun,
            free,
            placed,
            followers,
            waits,
            ready,
        }
    }

    fn next(&mut self) -> Option<u32> {
        self.release();
        let block = self.ready.pop()?;
        self.placed[block as usize] = true;
        for pair in std::mem::take(&mut self.followers[block as usize]) {
            let second = self.pairs[pair as usize].1;
            self.waits[second as usize] -= 1;
            self.when_ready(second);
        }
        Some(block)
    }

    /// Frees the blocks that no other one's times hold back any more.
    fn release(&mut self) {
        let [least, second] = self.least();
        let Some((f, block)) = least else { return };
        while let Some((_, free)) = self.by_s.get(self.begun).copied().filter(|(s, _)| *s <= f) {
            self.begun += 1;
            self.set_free(free);
        }
        // Its own `f` does not hold it back.
        if second.is_none_or(|(f, _)| self.intervals[block as usize].s <= f) {
            self.set_free(block);
        }
    }

    fn set_free(&mut self, block: u32) {
        if !std::mem::replace(&mut self.free[block as usize], true) {
            self.when_ready(block);
        }
    }

    fn when_ready(&mut self, block: u32) {
        if self.free[block as usize] && self.waits[block as usize] == 0 {
            self.ready.push(block);
        }
    }

    /// Of the blocks that are left, the two with the least `f`.
    fn least(&mut self) -> [Option<(u64, u32)>; 2] {
        let is_placed =
            |at: usize| self.by_f.get(at).is_some_and(|(_, block)| self.placed[*block as usize]);
        while is_placed(self.over) {
            self.over += 1;
        }
        self.after = self.after.max(self.over + 1);
        while is_placed(self.after) {
            self.after += 1;
        }
        [self.over, self.after].map(|at| self.by_f.get(at).copied())
    }

    /// Finds a cycle when no block can come next. Each block that is left then has another one before it, so a walk backwards comes round.
    fn cycle(&mut self) -> Vec<Step> {
        let [least, second] = self.least();
        let mut held_by: Vec<Option<u32>> = vec![None; self.placed.len()];
        for (pair, (first, second)) in (0..).zip(self.pairs) {
            if !self.placed[*first as usize] {
                held_by[*second as usize] = Some(pair);
            }
        }
        let before = |block: u32| -> Option<Step> {
            let holds =
                |other: &(u64, u32)| other.1 != block && other.0 < self.intervals[block as usize].s;
            let by_time = least.filter(holds).or(second.filter(holds));
            let by_pair =
                || held_by[block as usize].map(|pair| (self.pairs[pair as usize].0, Some(pair)));
            by_time.map(|(_, other)| (other, None)).or_else(by_pair)
        };
        let mut seen = vec![usize::MAX; self.placed.len()];
        let mut way: Vec<Step> = Vec::new();
        let mut at = least.map(|(_, block)| block);
        while let Some(block) = at {
            if seen[block as usize] != usize::MAX {
                let mut cycle = way.split_off(seen[block as usize]);
                cycle.reverse();
                return cycle;
            }
            seen[block as usize] = way.len();
            let step = before(block);
            way.extend(step);
            at = step.map(|(other, _)| other);
        }
        debug_assert!(false, "a block that nothing holds back was left");
        way
    }
}
