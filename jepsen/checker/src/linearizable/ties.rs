//! Preserves process order when a coarse clock gives events the same timestamp.
//!
//! If one call returns in the tick in which another is invoked, the two are concurrent unless they
//! belong to the same process. In that case they are [tied](super).
//!
//! This module replaces an object's timestamps with ranks. If only one process has ties in a tick,
//! ranks can express them: that process's events go after the other processes' invocations and
//! before their returns. If several processes do, any ranking would also order calls of different
//! processes, so the ties are returned as explicit constraints for the algorithms to enforce.

use std::collections::BTreeMap;

use super::object::NEVER;
use crate::collection::Map;

/// The ranks that replace an object's timestamps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ranks {
    /// The invocation and return rank of each call.
    pub(super) spans: Vec<(u64, u64)>,
    /// Maps each tied call to its predecessor in the same process, unless ranks already order the
    /// two.
    pub(super) tie_predecessors: BTreeMap<u32, u32>,
}

/// Ranks calls given as `(process, invoked, returned)`. The calls of each process must be in
/// program order.
pub(super) fn rank(calls: &[(u64, u64, u64)]) -> Ranks {
    let mut last: Map<u64, u32> = Map::default();
    // The ties in each tick.
    let mut ties: Map<u64, Vec<(u32, u32)>> = Map::default();
    for (index, &(process, invoked, returned)) in (0_u32..).zip(calls) {
        if let Some(tie_predecessors) = last.get(&process)
            && calls[*tie_predecessors as usize].2 == invoked
        {
            ties.entry(invoked).or_default().push((*tie_predecessors, index));
        }
        // A crashed call never returns, so it precedes nothing.
        if returned != NEVER {
            last.insert(process, index);
        }
    }
    let mut tie_predecessors = BTreeMap::new();
    let mut sole_process: Map<u64, u64> = Map::default();
    for (tick, pairs) in ties {
        let process = calls[pairs[0].0 as usize].0;
        if pairs.iter().all(|(call, _)| calls[*call as usize].0 == process) {
            sole_process.insert(tick, process);
        } else {
            tie_predecessors.extend(pairs.into_iter().map(|(first, second)| (second, first)));
        }
    }
    Ranks { spans: rank_events(calls, &sole_process), tie_predecessors }
}

/// Ranks the events. Within a tick, invocations come first and returns last. If `sole_process`
/// names a process for the tick, that process's events go in between, in program order.
fn rank_events(calls: &[(u64, u64, u64)], sole_process: &Map<u64, u64>) -> Vec<(u64, u64)> {
    let mut events = Vec::with_capacity(2 * calls.len());
    for (index, &(process, invoked, returned)) in calls.iter().enumerate() {
        let phase = |time: u64, otherwise: u8| {
            if sole_process.get(&time) == Some(&process) { 1 } else { otherwise }
        };
        events.push((invoked, phase(invoked, 0), index, false));
        if returned != NEVER {
            events.push((returned, phase(returned, 2), index, true));
        }
    }
    events.sort_unstable();

    let mut spans = vec![(0, NEVER); calls.len()];
    let mut rank = 0;
    let mut last = (0, 0);
    for (time, phase, index, is_return) in events {
        // Each event of the tied process gets its own rank. The tick's other invocations share one,
        // as do its other returns.
        if (time, phase) != last || phase == 1 {
            rank += 1;
            last = (time, phase);
        }
        if is_return {
            spans[index].1 = rank;
        } else {
            spans[index].0 = rank;
        }
    }
    spans
}

#[cfg(test)]
mod tests {
    use super::*;

    fn precedes(ranks: &Ranks, one: usize, other: usize) -> bool {
        ranks.spans[one].1 < ranks.spans[other].0
            || ranks.tie_predecessors.get(&u32::try_from(other).unwrap())
                == Some(&u32::try_from(one).unwrap())
    }

    /// In tick 5, process 1 has a tie, process 2 invokes a call, and process 3 completes one.
    #[test]
    fn ranks_express_ties_of_a_single_process() {
        let calls = [(1, 0, 5), (3, 1, 5), (2, 5, 9), (1, 5, 7)];
        let ranks = rank(&calls);
        assert!(ranks.tie_predecessors.is_empty());
        assert!(precedes(&ranks, 0, 3));
        for (one, other) in [(0, 2), (1, 2), (1, 3)] {
            assert!(!precedes(&ranks, one, other) && !precedes(&ranks, other, one), "{ranks:?}");
        }
    }

    #[test]
    fn ties_of_two_processes_become_explicit_constraints() {
        let calls = [(1, 0, 5), (2, 0, 5), (1, 5, 9), (2, 5, 9)];
        let ranks = rank(&calls);
        assert!(precedes(&ranks, 0, 2) && precedes(&ranks, 1, 3));
        assert!(!precedes(&ranks, 0, 3) && !precedes(&ranks, 1, 2));
        assert_eq!(ranks.tie_predecessors.len(), 2);
    }
}
