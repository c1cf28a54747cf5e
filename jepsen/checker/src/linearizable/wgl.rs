//! The Wing-Gong-Lowe (WGL) algorithm: a depth-first linearizability search for any model.
//!
//! This is Wing and Gong's backtracking search with the memoization from Lowe, "Testing for
//! linearizability" (Concurrency and Computation 29(4), 2017), as in Knossos's `knossos.wgl`. It
//! picks a call whose predecessors are all linearized, applies it to the model, and backtracks when
//! no call fits. No configuration (the set of linearized calls and the state) is visited twice.
//! Time and memory are exponential in the number of concurrent and crashed calls at worst.
//!
//! These optimizations apply:
//!
//! - The search succeeds once all completed calls are linearized. Crashed calls are tried last, and
//!   only the earliest unused one of each class.
//! - A read that matches the state is linearized immediately, without trying alternatives. It does
//!   not change the state, so postponing it cannot help.
//! - Calls are tried in order of return time, and only the first of each class.
//! - A memo key omits the fully linearized prefix of the history. Its size thus depends on the
//!   concurrent and crashed calls rather than on the history's length, unless one call spans the
//!   whole history.
//!
//! Precedence is real-time order, plus process order for tied calls. Backtracking must restore the
//! event list, the bit sets and the state exactly. On failure, the search reports only how far its
//! deepest branch got, which is the starting point for shrinking.

use std::collections::BTreeMap;

use hashbrown::HashSet;
use rustc_hash::FxBuildHasher;

use super::footprint::{ALLOCATION_BYTES, table_bytes};
use super::frontier::SearchResult;
use super::machine::{Machine, NO_ID, TimedCall, to_u32};
use super::object::NEVER;
use crate::budget::{Budget, Exhausted, STEPS_PER_LOOK};

/// The sentinel node of the circular event list.
const HEAD: u32 = 0;
/// No call.
const NONE: u32 = u32::MAX;

/// Scanning this many crashed calls counts as an extra step. Otherwise the steps would get slower
/// with the length of the history, and this search would take most of the time of a race.
const SCANNED_PER_STEP: u64 = 128;

/// A call to linearize, as an index into either the completed or the crashed calls.
#[derive(Clone, Copy, Debug)]
enum Choice {
    Call(u32),
    Crashed(u32),
}

/// Where to look for the next choice.
#[derive(Clone, Copy, Debug)]
enum Cursor {
    /// After the completed call with this return time and invocation event.
    Call(u64, u32),
    /// At the crashed call with this index.
    Crashed(u32),
}

#[derive(Clone, Copy, Debug)]
struct Frame {
    choice: Choice,
    state_before: u32,
    /// Whether this is an eagerly linearized read, which has no alternatives to try.
    forced: bool,
}

/// A resumable depth-first search for one object.
pub(super) struct DepthFirstSearch<'a, 'm> {
    machine: Machine<'m>,
    calls: &'a [TimedCall],
    /// Maps each tied call to its predecessor in the same process.
    tie_predecessors: BTreeMap<u32, u32>,
    completed: Vec<u32>,
    crashed: Vec<u32>,
    /// For each crashed call, the previous crashed call of the same class.
    previous_in_class: Vec<u32>,
    /// The events of the unlinearized calls in time order, as a doubly linked list. Completed call
    /// `i` has invocation event `2i + 1` and return event `2i + 2`.
    next: Vec<u32>,
    previous: Vec<u32>,
    /// A bit set of the completed calls that are linearized.
    linearized: Vec<u64>,
    linearized_count: usize,
    /// All completed calls before this index are linearized.
    linearized_prefix: usize,
    crashed_used: Vec<u64>,
    state: u32,
    visited: HashSet<Box<[u64]>, FxBuildHasher>,
    /// The heap size of the memo keys in bytes, excluding the hash table.
    memo_bytes: usize,
    charged_bytes: usize,
    stack: Vec<Frame>,
    cursor: Cursor,
    /// The latest return time at which any branch got stuck.
    furthest_return: u64,
    /// The number of candidates examined. Each may scan all calls in flight, so the deadline is
    /// also checked within a step.
    examined: u64,
    /// The number of crashed calls, or words of their bit set, that the last step scanned.
    scanned: u64,
}

impl<'a, 'm> DepthFirstSearch<'a, 'm> {
    pub(super) fn new(
        machine: Machine<'m>,
        calls: &'a [TimedCall],
        tie_predecessors: BTreeMap<u32, u32>,
    ) -> Self {
        let all = 0..to_u32(calls.len());
        let (completed, crashed): (Vec<u32>, Vec<u32>) =
            all.partition(|call| calls[*call as usize].is_completed());
        let mut latest = BTreeMap::new();
        let previous_in_class = (0_u32..)
            .zip(&crashed)
            .map(|(index, call)| latest.insert(calls[*call as usize].class, index).unwrap_or(NONE));
        let previous_in_class = previous_in_class.collect();
        let (next, previous) = build_event_list(calls, &completed);

        Self {
            state: 0,
            machine,
            calls,
            tie_predecessors,
            linearized: vec![0; completed.len().div_ceil(64)],
            crashed_used: vec![0; crashed.len().div_ceil(64)],
            completed,
            crashed,
            previous_in_class,
            cursor: Cursor::Call(0, HEAD),
            next,
            previous,
            linearized_count: 0,
            linearized_prefix: 0,
            visited: HashSet::default(),
            memo_bytes: 0,
            charged_bytes: 0,
            stack: Vec::new(),
            furthest_return: 0,
            examined: 0,
            scanned: 0,
        }
    }

    /// Continues for at most `steps` steps. Returns [`SearchResult::Unfinished`] if there is no
    /// result yet.
    pub(super) fn attempt(
        &mut self,
        steps: u64,
        budget: &mut Budget,
    ) -> Result<SearchResult, Exhausted> {
        if self.stack.is_empty() {
            self.linearize_reads(budget)?;
            self.cursor = Cursor::Call(0, HEAD);
        }

        let mut steps_left = steps;
        while self.linearized_count < self.completed.len() {
            if steps_left == 0 {
                return Ok(SearchResult::Unfinished);
            }
            steps_left = steps_left.saturating_sub(1 + self.scanned / SCANNED_PER_STEP);
            self.scanned = 0;
            budget.poll()?;

            if let Some((choice, state)) = self.choose(budget)? {
                self.apply(choice, state, false);
                if self.memoize(budget)? {
                    self.linearize_reads(budget)?;
                    self.cursor = Cursor::Call(0, HEAD);
                    continue;
                }
            }
            match self.backtrack() {
                Some(cursor) => self.cursor = cursor,
                None => return Ok(SearchResult::Refuted { until: self.furthest_return }),
            }
        }

        Ok(SearchResult::Order(self.stack.iter().map(|frame| self.call(frame.choice)).collect()))
    }

    /// Returns the first return time that no branch has passed.
    pub(super) fn stuck_at(&self) -> u64 {
        self.furthest_return.max(self.first_return())
    }

    /// Returns the memory of the search and its machine to the budget.
    pub(super) fn release_memory(&mut self, budget: &mut Budget) {
        self.machine.release_memory(budget);
        budget.release(std::mem::take(&mut self.charged_bytes));
        self.visited = HashSet::default();
    }

    fn call(&self, choice: Choice) -> u32 {
        match choice {
            Choice::Call(index) => self.completed[index as usize],
            Choice::Crashed(index) => self.crashed[index as usize],
        }
    }

    fn timed(&self, choice: Choice) -> TimedCall {
        self.calls[self.call(choice) as usize]
    }

    /// Returns the next choice from the cursor, and the resulting state. Reads are skipped, because
    /// the matching ones are already linearized.
    fn choose(&mut self, budget: &mut Budget) -> Result<Option<(Choice, u32)>, Exhausted> {
        let from = match self.cursor {
            Cursor::Call(returned, event) => {
                match self.choose_completed((returned, event), budget)? {
                    Some(choice) => return Ok(Some(choice)),
                    None => 0,
                }
            }
            Cursor::Crashed(index) => index,
        };

        let first_return = self.first_return();
        for index in from..to_u32(self.crashed.len()) {
            let choice = Choice::Crashed(index);
            let TimedCall { class, invoked, .. } = self.timed(choice);
            if invoked > first_return {
                break;
            }
            self.scanned += 1;
            let previous = self.previous_in_class[index as usize];
            // An identical call cannot substitute for this one while its tied predecessor blocks
            // it.
            let previous_available = previous != NONE
                && !is_set(&self.crashed_used, previous)
                && self.is_unblocked(Choice::Crashed(previous));
            if is_set(&self.crashed_used, index) || previous_available || !self.is_unblocked(choice)
            {
                continue;
            }

            let state = self.machine.step(self.state, class, budget)?;
            if state != NO_ID && state != self.state {
                return Ok(Some((choice, state)));
            }
        }

        self.furthest_return = self.furthest_return.max(first_return);
        Ok(None)
    }

    /// Returns the applicable completed call that returns first, among those after `tried`.
    fn choose_completed(
        &mut self,
        tried: (u64, u32),
        budget: &mut Budget,
    ) -> Result<Option<(Choice, u32)>, Exhausted> {
        let mut best: Option<((u64, u32), u32)> = None;
        let mut event = self.next[HEAD as usize];
        while is_invocation(event) {
            let choice = Choice::Call(call_index(event));
            let TimedCall { class, returned, .. } = self.timed(choice);
            let key = (returned, event);
            self.examined += 1;
            if self.examined.is_multiple_of(STEPS_PER_LOOK) {
                budget.check_deadline()?;
            }

            let is_better = key > tried && best.is_none_or(|(best, _)| key < best);
            if is_better
                && !self.machine.is_read(class)
                && self.is_unblocked(choice)
                && self.is_first_in_class(event)
            {
                let state = self.machine.step(self.state, class, budget)?;
                if state != NO_ID {
                    best = Some((key, state));
                }
            }
            event = self.next[event as usize];
        }
        Ok(best.map(|((_, event), state)| (Choice::Call(call_index(event)), state)))
    }

    /// Whether the call's tied predecessor, if any, has been linearized.
    fn is_unblocked(&self, choice: Choice) -> bool {
        let call = self.call(choice);
        self.tie_predecessors.is_empty()
            || self.tie_predecessors.get(&call).is_none_or(|predecessor| {
                self.completed
                    .binary_search(predecessor)
                    .is_ok_and(|index| is_set(&self.linearized, to_u32(index)))
            })
    }

    /// Whether the call returns first among the candidates of its class. The list is in invocation
    /// order, so all candidates must be scanned.
    fn is_first_in_class(&self, event: u32) -> bool {
        // With ties, identical calls are not necessarily interchangeable.
        if !self.tie_predecessors.is_empty() {
            return true;
        }
        let TimedCall { class, returned, .. } = self.timed(Choice::Call(call_index(event)));
        let mut other = self.next[HEAD as usize];
        while is_invocation(other) {
            let candidate = self.timed(Choice::Call(call_index(other)));
            if candidate.class == class && (candidate.returned, other) < (returned, event) {
                return false;
            }
            other = self.next[other as usize];
        }
        true
    }

    /// Returns the earliest return time of an unlinearized call. No call invoked after that time
    /// can be linearized yet.
    fn first_return(&self) -> u64 {
        let mut event = self.next[HEAD as usize];
        while is_invocation(event) {
            event = self.next[event as usize];
        }
        match event {
            HEAD => NEVER,
            event => self.timed(Choice::Call(call_index(event))).returned,
        }
    }

    /// Linearizes every candidate read that matches the state.
    fn linearize_reads(&mut self, budget: &mut Budget) -> Result<(), Exhausted> {
        let mut event = self.next[HEAD as usize];
        while is_invocation(event) {
            let choice = Choice::Call(call_index(event));
            let class = self.timed(choice).class;
            if self.machine.is_read(class)
                && self.is_unblocked(choice)
                && self.machine.step(self.state, class, budget)? != NO_ID
            {
                budget.poll()?;
                self.apply(choice, self.state, true);
                // Removing the read may have unblocked other calls, so rescan.
                event = self.next[HEAD as usize];
            } else {
                event = self.next[event as usize];
            }
        }
        Ok(())
    }

    /// Memoizes the current configuration. Returns `false` if it was already visited.
    fn memoize(&mut self, budget: &mut Budget) -> Result<bool, Exhausted> {
        let start = self.linearized_prefix / 64;
        let mut words = vec![start as u64, u64::from(self.state)];
        words.extend(&self.crashed_used);
        self.scanned += self.crashed_used.len() as u64;
        let mut remaining = self.linearized_count - start * 64;
        for word in &self.linearized[start..] {
            if remaining == 0 {
                break;
            }
            words.push(*word);
            remaining -= word.count_ones() as usize;
        }
        let words = words.into_boxed_slice();
        let bytes = words.len() * 8 + ALLOCATION_BYTES;
        let is_new = self.visited.insert(words);
        if is_new {
            self.memo_bytes += bytes;
        }
        self.charge(budget)?;
        Ok(is_new)
    }

    /// Updates the memory charged to the budget.
    fn charge(&mut self, budget: &mut Budget) -> Result<(), Exhausted> {
        let visited = table_bytes::<Box<[u64]>>(self.visited.len(), self.visited.capacity());
        budget.release(self.charged_bytes);
        self.charged_bytes = visited + self.memo_bytes;
        budget.charge(self.charged_bytes)?;
        // Leave half of the memory for the frontier search, which races against this one.
        if self.charged_bytes > budget.bytes_max() / 2 {
            Err(Exhausted::Memory(budget.bytes_max()))
        } else {
            Ok(())
        }
    }

    /// Linearizes a call. A completed call's events are unlinked from the list.
    fn apply(&mut self, choice: Choice, state: u32, forced: bool) {
        self.stack.push(Frame { choice, state_before: self.state, forced });
        self.state = state;
        match choice {
            Choice::Call(index) => {
                self.linearized[index as usize / 64] |= 1 << (index % 64);
                self.linearized_count += 1;
                while self.linearized_prefix < self.completed.len()
                    && is_set(&self.linearized, to_u32(self.linearized_prefix))
                {
                    self.linearized_prefix += 1;
                }
                for event in [invoke_event(index), return_event(index)] {
                    let before = self.previous[event as usize];
                    let after = self.next[event as usize];
                    self.next[before as usize] = after;
                    self.previous[after as usize] = before;
                }
            }
            Choice::Crashed(index) => self.crashed_used[index as usize / 64] |= 1 << (index % 64),
        }
    }

    /// Undoes choices up to and including the last unforced one, and returns the cursor for its
    /// alternatives. Returns `None` if the search is exhausted.
    fn backtrack(&mut self) -> Option<Cursor> {
        loop {
            let frame = self.stack.pop()?;
            self.state = frame.state_before;
            let after = match frame.choice {
                Choice::Call(index) => {
                    self.linearized[index as usize / 64] &= !(1 << (index % 64));
                    self.linearized_count -= 1;
                    self.linearized_prefix = self.linearized_prefix.min(index as usize);
                    // Relink the events in the reverse order of unlinking.
                    for event in [return_event(index), invoke_event(index)] {
                        let before = self.previous[event as usize];
                        let after = self.next[event as usize];
                        self.next[before as usize] = event;
                        self.previous[after as usize] = event;
                    }
                    Cursor::Call(self.timed(frame.choice).returned, invoke_event(index))
                }
                Choice::Crashed(index) => {
                    self.crashed_used[index as usize / 64] &= !(1 << (index % 64));
                    Cursor::Crashed(index + 1)
                }
            };
            if !frame.forced {
                return Some(after);
            }
        }
    }
}

/// Builds the event list in time order. At equal times, invocations sort before returns, which
/// makes the calls concurrent.
fn build_event_list(calls: &[TimedCall], completed: &[u32]) -> (Vec<u32>, Vec<u32>) {
    let mut events = Vec::with_capacity(completed.len() * 2);
    for (index, call) in (0_u32..).zip(completed) {
        let TimedCall { invoked, returned, .. } = calls[*call as usize];
        events.push((invoked, false, invoke_event(index)));
        events.push((returned, true, return_event(index)));
    }
    events.sort_unstable();
    let mut next = vec![HEAD; events.len() + 1];
    let mut previous = vec![HEAD; events.len() + 1];
    let mut last = HEAD;
    for (_, _, event) in events {
        next[last as usize] = event;
        previous[event as usize] = last;
        last = event;
    }
    previous[HEAD as usize] = last;
    (next, previous)
}

fn invoke_event(index: u32) -> u32 {
    2 * index + 1
}

fn return_event(index: u32) -> u32 {
    2 * index + 2
}

fn is_invocation(event: u32) -> bool {
    event % 2 == 1
}

fn call_index(event: u32) -> u32 {
    (event - 1) / 2
}

fn is_set(words: &[u64], index: u32) -> bool {
    words[index as usize / 64] >> (index % 64) & 1 == 1
}
