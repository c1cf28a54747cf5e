//! One pass of the frontier search over an object's events.
//!
//! An invocation adds its call to every configuration. A return expands each configuration until
//! the returning call is linearized, and then prunes the resulting frontier.
//!
//! Configurations are expanded in order of the number of crashed calls that they used. Of several
//! paths to one configuration, the pass therefore keeps the one with the fewest.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use hashbrown::HashSet;
use hashbrown::hash_set::Entry;
use rustc_hash::FxBuildHasher;

use super::super::footprint::{table_bytes, vec_bytes};
use super::super::machine::{Machine, NO_ID, TimedCall, to_u32};
use super::bit_set::BitSet;
use super::config::{FrontierConfig, SortKey, split_optional, truncate_beam};
use super::crashed::{CrashedCalls, CrashedGroup};
use super::in_flight::InFlightCalls;
use super::path::{Linearized, PathTree, ROOT};
use super::visited::Visited;
use crate::budget::{Budget, Exhausted};
use crate::collection::sort_by_u64_key;

/// The result of a pass.
#[derive(Debug)]
pub(super) enum PassResult {
    /// The pass reached the end. Holds paths of surviving configurations, most promising first.
    Finished(Vec<Vec<(Linearized, u32)>>),
    /// The frontier became empty at `event`. This proves a violation unless the beam discarded
    /// configurations.
    Stuck { event: u32, truncated: bool },
    /// More calls are in flight than there are slots.
    OverCapacity,
    /// The pass reached its step limit.
    OutOfSteps,
}

/// The invocation or return of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CallEvent {
    pub(crate) call: u32,
    pub(crate) is_return: bool,
}

/// Each configuration is tested for dominance against at most this many of the best ones with the
/// same state. More comparisons would prune little, at quadratic cost.
const DOMINANCE_CHECKS_MAX: usize = 192;
/// The number of configurations expanded per unit of beam width. It exceeds 1 because intermediate
/// configurations do not enter the frontier.
const EXPANSION_FACTOR: usize = 4;
/// The maximum number of paths returned. If one overuses crashed calls, another may not.
const PATHS_MAX: usize = 16;

/// The input of a pass.
#[derive(Clone, Copy)]
pub(super) struct PassInput<'a> {
    pub(super) calls: &'a [TimedCall],
    /// Maps each tied call to its predecessor in the same process.
    pub(super) tie_predecessors: &'a BTreeMap<u32, u32>,
    pub(super) crashed: &'a CrashedCalls,
}

/// The state of a pass, with room for `64 * L` calls in flight and `64 * N` counted crashed calls.
pub(super) struct FrontierPass<'a, 'm, const L: usize, const N: usize> {
    pub(super) machine: &'a mut Machine<'m>,
    pub(super) calls: &'a [TimedCall],
    tie_predecessors: &'a BTreeMap<u32, u32>,
    /// The calls that are the predecessor in a tie.
    with_tied_successor: BTreeSet<u32>,
    pub(super) crashed: &'a CrashedCalls,
    /// The beam width: the maximum number of configurations kept.
    width: usize,
    pub(super) window: InFlightCalls<L>,
    /// The slot of each call while it is in flight.
    pub(super) slots: Vec<usize>,
    /// For each group of crashed calls, the number that have become available so far.
    crashed_available: Vec<usize>,
    /// The groups that have calls available and have not expired, in ascending order.
    live_groups: Vec<usize>,
    /// The current frontier.
    pub(super) configs: Vec<FrontierConfig<L, N>>,
    /// The candidates for the next frontier.
    candidates: Vec<FrontierConfig<L, N>>,
    /// A buffer for sorting the candidates by state and cost.
    sort_keys: Vec<SortKey>,
    /// Deduplicates the candidates.
    emitted: HashSet<FrontierConfig<L, N>, FxBuildHasher>,
    /// The intermediate configurations already queued at this event.
    visited: Visited<L, N>,
    /// The configurations to expand, each with a flag that is set if its last step was an
    /// unobserved blind write. They have all used the same number of crashed calls.
    queue: Vec<(bool, FrontierConfig<L, N>)>,
    /// The previous contents of `queue`, which have used one crashed call less.
    cheaper: Vec<(bool, FrontierConfig<L, N>)>,
    paths: PathTree,
    event: u32,
    /// Whether a limit has discarded any configuration, which makes a failure inconclusive.
    truncated: bool,
    steps_left: u64,
    pub(super) charged_bytes: usize,
}

impl<'a, 'm, const L: usize, const N: usize> FrontierPass<'a, 'm, L, N> {
    pub(super) fn new(
        machine: &'a mut Machine<'m>,
        input: PassInput<'a>,
        width: usize,
        steps_left: u64,
    ) -> Self {
        let initial = FrontierConfig {
            state: 0,
            unlinearized: BitSet::EMPTY,
            optional: BitSet::EMPTY,
            crashed_used: BitSet::EMPTY,
            crashed_total: 0,
            last_step: ROOT,
        };

        let PassInput { calls, tie_predecessors, crashed } = input;
        Self {
            machine,
            calls,
            tie_predecessors,
            with_tied_successor: tie_predecessors.values().copied().collect(),
            crashed,
            width,
            window: InFlightCalls::new(),
            slots: vec![0; calls.len()],
            crashed_available: vec![0; crashed.groups.len()],
            live_groups: Vec::new(),
            configs: vec![initial],
            candidates: Vec::new(),
            sort_keys: Vec::new(),
            emitted: HashSet::default(),
            visited: Visited::default(),
            queue: Vec::new(),
            cheaper: Vec::new(),
            paths: PathTree::default(),
            event: 0,
            truncated: false,
            steps_left,
            charged_bytes: 0,
        }
    }

    /// Runs the pass and releases its memory. Also returns the number of unused steps.
    pub(super) fn execute(
        mut self,
        events: &[CallEvent],
        budget: &mut Budget,
    ) -> Result<(PassResult, u64), Exhausted> {
        let result = self.process_events(events, budget);
        if !matches!(result, Ok(PassResult::Finished(_)))
            && let Some(event) = events.get(self.event as usize).filter(|event| event.is_return)
        {
            budget.record_stuck(self.calls[event.call as usize].returned);
        }
        budget.release(self.charged_bytes);
        Ok((result?, self.steps_left))
    }

    pub(super) fn process_events(
        &mut self,
        events: &[CallEvent],
        budget: &mut Budget,
    ) -> Result<PassResult, Exhausted> {
        budget.check_deadline()?;
        let mut expiries: Vec<(u32, usize)> = self
            .crashed
            .groups
            .iter()
            .enumerate()
            .map(|(index, k)| (k.useful_until, index))
            .collect();
        expiries.sort_unstable();
        let mut expiries = expiries.into_iter().peekable();

        for (number, event) in (0_u32..).zip(events) {
            self.event = number;
            while let Some((_, group)) = expiries.next_if(|(expiry, _)| *expiry < number) {
                self.on_expiry(group);
            }
            if !event.is_return {
                if !self.on_invoke(event.call, budget)? {
                    return Ok(PassResult::OverCapacity);
                }
                continue;
            }

            self.on_return(event.call, budget)?;
            if self.steps_left == 0 {
                return Ok(PassResult::OutOfSteps);
            }
            if self.configs.is_empty() {
                return Ok(PassResult::Stuck { event: number, truncated: self.truncated });
            }
            self.paths.collect_garbage(self.configs.iter_mut().map(|config| &mut config.last_step));
            self.charge(budget)?;
        }

        sort_by_u64_key(&mut self.configs, |config| config.cost().into());
        let ends = self.configs.iter().take(PATHS_MAX);
        Ok(PassResult::Finished(ends.map(|config| self.paths.path_to(config.last_step)).collect()))
    }

    /// Updates the memory charged to the budget.
    fn charge(&mut self, budget: &mut Budget) -> Result<(), Exhausted> {
        let emitted = &self.emitted;
        let sets = table_bytes::<FrontierConfig<L, N>>(emitted.len(), emitted.capacity())
            + self.visited.bytes();
        // The frontier is copied while it is being expanded.
        let lists = 2 * vec_bytes(&self.configs)
            + vec_bytes(&self.candidates)
            + vec_bytes(&self.queue)
            + vec_bytes(&self.cheaper);
        let bytes = self.paths.bytes() + sets + lists;
        budget.release(self.charged_bytes);
        self.charged_bytes = bytes;
        budget.charge(bytes)
    }

    /// Makes `count` more calls available to a group, unless it has expired.
    pub(super) fn add_crashed(&mut self, group: usize, count: usize) {
        if count == 0 || self.crashed.groups[group].useful_until < self.event {
            return;
        }
        if let Err(position) = self.live_groups.binary_search(&group) {
            self.live_groups.insert(position, group);
        }
        self.crashed_available[group] += count;
        if !self.is_counted(group) {
            self.clear_count(group);
        }
    }

    fn is_counted(&self, group: usize) -> bool {
        self.crashed_available[group] <= self.crashed.groups[group].bits.len()
    }

    /// Forgets how many calls of a group were used, so that configurations that differ only in that
    /// count merge.
    fn clear_count(&mut self, group: usize) {
        let mask = self.crashed.mask(group);
        for config in &mut self.configs {
            config.crashed_used = config.crashed_used.without(&mask);
        }
    }

    /// Retires a group. If its calls join another group, those already used count as used there.
    fn on_expiry(&mut self, group: usize) {
        let Ok(position) = self.live_groups.binary_search(&group) else { return };
        self.live_groups.remove(position);

        if let Some(joined) = self.crashed.groups[group].joins {
            self.add_crashed(joined, self.crashed_available[group]);
            if self.is_counted(joined) && self.live_groups.contains(&joined) {
                let mask = self.crashed.mask(group);
                for config in &mut self.configs {
                    let used = config.crashed_used;
                    let bits = self.crashed.groups[joined].bits.clone();
                    let free = bits.filter(|bit| !used.contains(*bit));
                    for bit in free.take(used.intersection(&mask).count() as usize) {
                        config.crashed_used.insert(bit);
                    }
                }
            }
        }
        self.clear_count(group);
    }

    /// Handles an invocation. Returns `false` if there is no free slot.
    fn on_invoke(&mut self, call: u32, budget: &mut Budget) -> Result<bool, Exhausted> {
        let TimedCall { class, .. } = self.calls[call as usize];
        if !self.calls[call as usize].is_completed() {
            if let Some(group) = self.crashed.group_of(class) {
                let CrashedGroup { useful_until, joins, .. } = self.crashed.groups[group];
                let has_expired = useful_until < self.event;
                self.add_crashed(if has_expired { joins.unwrap_or(group) } else { group }, 1);
            }
            return Ok(true);
        }
        let predecessor =
            self.tie_predecessors.get(&call).map(|predecessor| self.slots[*predecessor as usize]);
        let tied = predecessor.is_some() || self.with_tied_successor.contains(&call);
        let Some(slot) = self.window.insert(call, self.calls, self.machine, tied) else {
            return Ok(false);
        };
        if let Some(predecessor) = predecessor {
            self.window.set_predecessor(slot, predecessor);
        }
        self.slots[call as usize] = slot;
        if let Some(predecessor) = predecessor {
            self.resolve_optional(predecessor);
        }
        for config in &mut self.configs {
            config.unlinearized.insert(slot);
        }
        if self.machine.is_read(class) {
            self.linearize_all_reads(budget)?;
        }
        Ok(true)
    }

    /// Splits the configurations in which the write in `slot` is optional. Another call must now
    /// follow that write, so it matters whether the write has been linearized.
    fn resolve_optional(&mut self, slot: usize) {
        split_optional(&mut self.configs, slot);
        if self.configs.len() > self.width.saturating_mul(EXPANSION_FACTOR) {
            self.truncated = true;
            sort_by_u64_key(&mut self.configs, |config| config.cost().into());
            self.configs.truncate(self.width);
        }
    }

    /// Linearizes the matching reads in every configuration.
    fn linearize_all_reads(&mut self, budget: &mut Budget) -> Result<(), Exhausted> {
        let mut configs = std::mem::take(&mut self.configs);
        for config in &mut configs {
            self.linearize_reads(config, budget)?;
        }
        self.configs = configs;
        Ok(())
    }

    /// Linearizes the reads that match the state of `config`. Returns whether there were any.
    fn linearize_reads(
        &mut self,
        config: &mut FrontierConfig<L, N>,
        budget: &mut Budget,
    ) -> Result<bool, Exhausted> {
        let mut observed = false;
        loop {
            let mut rescan = false;
            for read in config.unlinearized.intersection(&self.window.reads).iter() {
                let class = self.calls[self.window.call(read) as usize].class;
                if self.window.is_unblocked(read, &config.unlinearized)
                    && self.machine.step(config.state, class, budget)? != NO_ID
                {
                    config.unlinearized = config.unlinearized.without(&BitSet::singleton(read));
                    observed = true;
                    // This may have unblocked a tied read that the loop has already skipped.
                    rescan = !self.window.constrained().is_empty();
                }
            }
            if !rescan {
                return Ok(observed);
            }
        }
    }

    /// Handles a return, keeping only configurations in which the call has been linearized.
    fn on_return(&mut self, call: u32, budget: &mut Budget) -> Result<(), Exhausted> {
        let slot = self.slots[call as usize];
        self.candidates.clear();
        clear_or_replace(&mut self.emitted);
        self.visited.clear();
        let configs = std::mem::take(&mut self.configs);
        let mut to_expand = Vec::new();
        for config in &configs {
            let unlinearized = config.unlinearized.contains(slot);
            if !unlinearized {
                self.emit(*config, slot);
            }
            if unlinearized || config.optional.contains(slot) {
                to_expand.push(*config);
            }
        }
        self.configs = configs;
        self.expand_cheapest_first(to_expand, slot, budget)?;
        let had_ties = !self.window.constrained().is_empty();
        self.window.remove(slot);
        self.prune(budget)?;
        if had_ties { self.linearize_all_reads(budget) } else { Ok(()) }
    }

    /// Finds all minimal extensions of `roots` that linearize the call in `slot`, in order of the
    /// number of crashed calls used.
    fn expand_cheapest_first(
        &mut self,
        mut roots: Vec<FrontierConfig<L, N>>,
        slot: usize,
        budget: &mut Budget,
    ) -> Result<(), Exhausted> {
        if !roots.is_sorted_by_key(|root| root.crashed_total) {
            sort_by_u64_key(&mut roots, |root| root.crashed_total.into());
        }
        let mut expansions_left = self.width.saturating_mul(EXPANSION_FACTOR * roots.len());
        let mut roots = roots.into_iter().peekable();

        self.cheaper.clear();
        loop {
            let next_total = self.cheaper.first().map(|(_, config)| config.crashed_total + 1);
            let Some(total) = next_total.or(roots.peek().map(|root| root.crashed_total)) else {
                return Ok(());
            };

            self.queue.clear();
            while let Some(root) = roots.next_if(|root| root.crashed_total == total) {
                let start = self.queue.len();
                self.enqueue(false, root);
                self.expand_completed(start, slot, budget)?;
            }

            for index in 0..self.cheaper.len() {
                if expansions_left == 0 || self.steps_left == 0 {
                    self.truncated = true;
                    break;
                }
                let (unobserved_write, config) = self.cheaper[index];
                let start = self.queue.len();
                self.expand_crashed(config, unobserved_write, slot, budget)?;
                self.expand_completed(start, slot, budget)?;
                expansions_left = expansions_left.saturating_sub(1 + self.queue.len() - start);
            }

            if !self.crashed.groups.is_empty() {
                std::mem::swap(&mut self.cheaper, &mut self.queue);
            }
        }
    }

    fn enqueue(&mut self, unobserved_write: bool, config: FrontierConfig<L, N>) {
        if self.visited.insert(unobserved_write, config) {
            self.queue.push((unobserved_write, config));
        }
    }

    /// Extends the queued configurations from index `start` on with completed calls, until the call
    /// in `slot` is linearized.
    fn expand_completed(
        &mut self,
        start: usize,
        slot: usize,
        budget: &mut Budget,
    ) -> Result<(), Exhausted> {
        let max_candidates = self.candidates.len().saturating_add(self.width);
        let max_expansions = self.width.saturating_mul(EXPANSION_FACTOR);

        let mut index = start;
        while let Some(&(unobserved_write, config)) = self.queue.get(index) {
            if self.candidates.len() >= max_candidates
                || index - start >= max_expansions
                || self.steps_left == 0
            {
                self.truncated = true;
                self.queue.truncate(index);
                break;
            }
            index += 1;
            self.charge(budget)?;

            let available = config.unlinearized.union(&config.optional).without(&self.window.reads);
            for other in available.iter() {
                let class = self.calls[self.window.call(other) as usize].class;
                let redundant = unobserved_write && self.window.blind_writes.contains(other);
                let unblocked = self.window.is_unblocked(other, &config.unlinearized);
                if redundant || !unblocked || !self.window.is_first_in_class(other, &available) {
                    continue;
                }
                let mut next = config;
                let mask = BitSet::singleton(other);
                next.unlinearized = next.unlinearized.without(&mask);
                next.optional = next.optional.without(&mask);
                let linearized = Linearized::Call(self.window.call(other));
                self.apply(next, class, linearized, slot, budget)?;
            }
        }
        Ok(())
    }

    /// Tries to extend `config` with one call from each available group of crashed calls.
    fn expand_crashed(
        &mut self,
        config: FrontierConfig<L, N>,
        unobserved_write: bool,
        slot: usize,
        budget: &mut Budget,
    ) -> Result<(), Exhausted> {
        let available = config.unlinearized.union(&config.optional).without(&self.window.reads);
        for index in 0..self.live_groups.len() {
            let group = self.live_groups[index];
            let class = self.crashed.groups[group].class;
            if unobserved_write && self.machine.is_blind_write(class) {
                continue;
            }

            let mut next = config;
            if self.is_counted(group) {
                let bits = self.crashed.groups[group].bits.clone();
                let mut usable = bits.take(self.crashed_available[group]);
                let Some(bit) = usable.find(|bit| !config.crashed_used.contains(*bit)) else {
                    continue;
                };
                next.crashed_used.insert(bit);
            }

            // Prefer an identical completed call. It must be linearized anyway, and the crashed
            // call remains available.
            let same_class =
                |other: usize| self.calls[self.window.call(other) as usize].class == class;
            if available.without(self.window.constrained()).iter().any(same_class) {
                continue;
            }

            next.crashed_total += 1;
            let linearized = Linearized::CrashedGroup(to_u32(group));
            self.apply(next, class, linearized, slot, budget)?;
        }
        Ok(())
    }

    /// Applies a call that has already been removed from `config`. Emits the result if the call in
    /// `slot` is now linearized, and queues it if further steps may be needed.
    fn apply(
        &mut self,
        mut config: FrontierConfig<L, N>,
        class: u32,
        linearized: Linearized,
        slot: usize,
        budget: &mut Budget,
    ) -> Result<(), Exhausted> {
        budget.poll()?;
        self.steps_left = self.steps_left.saturating_sub(1);
        let was_unlinearized = self.was_unlinearized(&config, slot, &linearized);
        let state = self.machine.step(config.state, class, budget)?;
        let overwrites = self.machine.is_blind_write(class);
        let is_crashed = matches!(linearized, Linearized::CrashedGroup(_));
        // A crashed call that leaves the state unchanged can be omitted.
        let no_effect = state == config.state && !overwrites && is_crashed;
        if state == NO_ID || no_effect {
            return Ok(());
        }

        config.state = state;
        if overwrites {
            let constrained = self.window.constrained();
            let absorbed =
                config.unlinearized.intersection(&self.window.blind_writes).without(constrained);
            config.unlinearized = config.unlinearized.without(&absorbed);
            config.optional = config.optional.union(&absorbed);
        }
        let observed = self.linearize_reads(&mut config, budget)?;
        config.last_step = self.paths.add(linearized, self.event, config.last_step);

        // A tied write is useful even if unobserved, because it may unblock its successor.
        let may_unblock = matches!(linearized, Linearized::Call(call) if self.is_constrained(call));
        let unobserved_write = overwrites && !observed && !may_unblock;
        let unlinearized = config.unlinearized.contains(slot);
        let optional = config.optional.contains(slot);
        // Emit only if this step linearized or absorbed the returning call. Any other step can wait
        // for a later event. So can a crashed write that absorbed it, because the returning write
        // can then be linearized in its place.
        if !unlinearized && (was_unlinearized && !is_crashed || !optional) {
            self.emit(config, slot);
        }

        if unlinearized || optional {
            self.enqueue(unobserved_write, config);
        }
        Ok(())
    }

    fn is_constrained(&self, call: u32) -> bool {
        self.window.constrained().contains(self.slots[call as usize])
    }

    /// Whether the call in `slot` had yet to be linearized before this step.
    fn was_unlinearized(
        &self,
        config: &FrontierConfig<L, N>,
        slot: usize,
        linearized: &Linearized,
    ) -> bool {
        config.unlinearized.contains(slot)
            || *linearized == Linearized::Call(self.window.call(slot))
    }

    /// Adds a configuration in which the call in `slot` is linearized to the next frontier.
    fn emit(&mut self, mut config: FrontierConfig<L, N>, slot: usize) {
        config.optional = config.optional.without(&BitSet::singleton(slot));
        match self.emitted.entry(config) {
            Entry::Vacant(entry) => drop(entry.insert()),
            Entry::Occupied(entry) if entry.get().crashed_total <= config.crashed_total => return,
            // Pruning will drop the earlier candidate, whose path used more crashed calls.
            Entry::Occupied(_) => drop(self.emitted.replace(config)),
        }
        self.candidates.push(config);
    }

    /// Builds the next frontier: drops dominated configurations, then applies the beam width.
    fn prune(&mut self, budget: &mut Budget) -> Result<(), Exhausted> {
        self.sort_keys.clear();
        for (index, config) in self.candidates.iter().enumerate() {
            self.sort_keys.push((config.state, config.cost(), to_u32(index)));
        }
        self.sort_keys.sort_unstable();
        self.configs.clear();
        let mut start = 0;
        for (_, _, index) in &self.sort_keys {
            let config = &self.candidates[*index as usize];
            if self.configs.get(start).is_some_and(|first| first.state != config.state) {
                start = self.configs.len();
            }
            budget.poll()?;
            self.steps_left = self.steps_left.saturating_sub(1);
            let pending = &self.window.pending;
            let reads = &self.window.reads;
            let mut better = self.configs[start..].iter().take(DOMINANCE_CHECKS_MAX);
            if !better.any(|kept| kept.dominates(config, pending, reads)) {
                self.configs.push(*config);
            }
        }
        if self.configs.len() > self.width {
            self.truncated = true;
            // An unlimited supply of crashed puts reaches as many versions as the beam has room
            // for. If they filled it, no width would ever keep two configurations of one state.
            let is_key = self.machine.is_finite() && !self.machine.is_register();
            let diverse = if is_key { self.width / 2 } else { self.width };
            truncate_beam(&mut self.configs, self.width, diverse);
        }
        Ok(())
    }
}

/// Clears a set. Clearing takes time proportional to capacity, so an oversized set is replaced.
fn clear_or_replace<T: std::hash::Hash + Eq>(set: &mut HashSet<T, FxBuildHasher>) {
    if set.capacity() > 64 + 32 * set.len() {
        *set = HashSet::default();
    } else {
        set.clear();
    }
}
