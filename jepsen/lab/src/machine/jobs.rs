//! [`Jobs`], the state machine for `sim --waiters`: job queues with guards and with wakes.
//!
//! The simulator wraps each query and answer in an enum of its own. So that the library still finds
//! the arguments and the count inside, the query is a struct and the answer is a bare number.

use std::{sync::Arc, time::Duration};

use rand::{RngExt, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use sixbells::{At, StateMachine, Time};
use sixbells_jepsen::generator::{Op, Suite};

pub(crate) const QUEUES: usize = 2;

/// The queue whose two guards share a named line. In the other queue, their lines race.
const QUEUE_WITH_LINE: usize = 1;

/// The most jobs in a queue, which drops any further ones. A named line may give one turn at a
/// time, and each turn may last a second, so a longer backlog could outlast a liveness check.
const WAITING_MAX: u64 = 16;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Jobs {
    queues: [Queue; QUEUES],
    /// The start time and the queue of each delayed job.
    delayed: Vec<(Time, usize)>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Queue {
    waiting: u64,
    taken: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Put {
        queue: usize,
        count: u64,
    },
    /// Lets a timer add one job.
    PutLater {
        queue: usize,
        delay: Duration,
    },
    /// Returns the number of the oldest job, if there is one.
    Take {
        queue: usize,
        guard: Count,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Query {
    pub(crate) queue: usize,
    pub(crate) count: Count,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Count {
    Waiting,
    /// 1 if any job is waiting. As a guard, it allows one turn at a time.
    AnyWaiting,
    Taken,
}

impl Query {
    /// Returns the queries that together show the state of the queues.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let counts = [Count::Waiting, Count::Taken];
        (0..QUEUES).flat_map(move |queue| counts.map(|count| Self { queue, count }))
    }
}

impl Jobs {
    /// Returns the operations of the plan's clients, which never wait. They also take jobs, which
    /// wastes the turns of waiters, and keeps the queues short.
    pub(crate) fn suite() -> Suite<Self> {
        let next = |rng: &mut SmallRng| {
            let queue = rng.random_range(0..QUEUES);
            let delay = Duration::from_millis(rng.random_range(1..500));
            match rng.random_range(0..10) {
                0 => Op::Write(Command::Put { queue, count: rng.random_range(1..=4) }),
                1 | 2 => Op::Write(Command::PutLater { queue, delay }),
                3..6 => Op::Write(Command::Take { queue, guard: Count::Waiting }),
                _ => Op::Read(Query { queue, count: Count::Taken }),
            }
        };
        Suite {
            setup: Vec::new(),
            generator: Arc::new(move || Box::new(next)),
            invariants: Vec::new(),
            final_reads: Query::all().collect(),
            is_user_machine: false,
        }
    }

    fn put(&mut self, queue: usize, count: u64, at: &At) {
        let waiting = &mut self.queues[queue].waiting;
        *waiting = WAITING_MAX.min(*waiting + count);
        at.wake(queue);
    }

    fn take(&mut self, queue: usize, at: &At) -> Option<u64> {
        let Queue { waiting, taken } = &mut self.queues[queue];
        *waiting = waiting.checked_sub(1)?;
        *taken += 1;
        // The other queues forget this hint, which must only delay their watches.
        if queue == 0 {
            at.wake(queue);
        }
        Some(*taken)
    }
}

impl StateMachine for Jobs {
    type Command = Command;
    type Response = Option<u64>;
    type Query = Query;
    type Answer = u64;

    fn waits_for(command: &Command) -> Option<Query> {
        let Command::Take { queue, guard } = *command else { return None };
        Some(Query { queue, count: guard })
    }

    fn line_of(command: &Command) -> Option<u64> {
        matches!(command, Command::Take { queue: QUEUE_WITH_LINE, .. }).then_some(0)
    }

    fn apply(&mut self, command: Command) -> Option<u64> {
        self.apply_at(command, &At::default())
    }

    fn apply_at(&mut self, command: Command, at: &At) -> Option<u64> {
        match command {
            Command::Put { queue, count } => self.put(queue, count, at),
            Command::PutLater { queue, delay } => self.delayed.push((at.time() + delay, queue)),
            Command::Take { queue, .. } => return self.take(queue, at),
        }
        None
    }

    fn due(&self) -> Option<Time> {
        self.delayed.iter().map(|(start, _)| *start).min()
    }

    fn tick(&mut self, at: &At) {
        let due = Vec::from_iter(self.delayed.extract_if(.., |(start, _)| *start <= at.time()));
        for (_, queue) in due {
            self.put(queue, 1, at);
        }
    }

    fn query(&self, Query { queue, count }: Query) -> u64 {
        match count {
            Count::Waiting => self.queues[queue].waiting,
            Count::AnyWaiting => self.queues[queue].waiting.min(1),
            Count::Taken => self.queues[queue].taken,
        }
    }
}

#[cfg(test)]
mod tests {
    use sixbells::wakes;
    use sixbells_jepsen::internal::machine::instrumented::{Numbered, Subject};

    use super::*;

    /// A lost wake fails no simulation, which would then no longer test wakes.
    #[test]
    fn hints_reach_the_library_through_the_wrapper() {
        let numbered = |command| Numbered::<Jobs> { number: 1, command };
        let take = numbered(Command::Take { queue: 1, guard: Count::Waiting });
        let guard = <Subject<Jobs>>::waits_for(&take).unwrap();
        assert_eq!(<Subject<Jobs>>::line_of(&take), Some(0));

        let mut subject = <Subject<Jobs>>::default();
        let put = numbered(Command::Put { queue: 1, count: 3 });
        let (_, woken) = wakes::collect(|| subject.apply(put));
        assert!(wakes::keys_of(&guard).iter().any(|key| woken.contains(key)));
        assert_eq!(wakes::turns(&subject.query(guard)), Some(3));
    }
}
