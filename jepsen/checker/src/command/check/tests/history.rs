//! Generates histories by running clients against a simulated store, on a coarse clock.

use rand::RngExt;
use rand::rngs::SmallRng;

use crate::history::Outcome;

/// An argument or result, independent of its notation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Data {
    Nil,
    /// The result of an update that returns nothing.
    Done,
    Bool(bool),
    Amount(i64),
    /// A value that may be renamed.
    Opaque(usize),
    /// A string that consists of these opaque pieces.
    Text(Vec<usize>),
    /// The function of a micro-operation.
    Function(&'static str),
    List(Vec<Data>),
}

pub(super) const EMPTY: Data = Data::Text(Vec::new());

impl Data {
    pub(super) fn items(&self) -> &[Data] {
        match self {
            Data::List(items) => items,
            _ => &[],
        }
    }

    /// Whether `is_match` holds for this value, or for any value in it.
    pub(super) fn any(&self, is_match: &impl Fn(&Data) -> bool) -> bool {
        is_match(self) || self.items().iter().any(|item| item.any(is_match))
    }
}

/// An operation. A history lists them in the order of their invocations.
#[derive(Clone, Debug)]
pub(super) struct Op {
    /// `None` if the client is not recorded.
    pub(super) client: Option<usize>,
    /// A client gets a new process after an unknown outcome, once the tick of its last success is
    /// over. So does each anonymous operation.
    pub(super) process: usize,
    pub(super) f: &'static str,
    pub(super) key: Option<usize>,
    pub(super) input: Data,
    /// Meaningless unless the outcome is `ok`.
    pub(super) result: Data,
    pub(super) invoked: u64,
    pub(super) returned: u64,
    pub(super) outcome: Outcome,
}

impl Op {
    pub(super) fn is_ok(&self) -> bool {
        self.outcome == Outcome::Ok
    }
}

/// Whether operation `first` precedes `second` in their process.
pub(super) fn precedes_in_process(history: &[Op], first: usize, second: usize) -> bool {
    history[first].is_ok() && history[first].process == history[second].process && first < second
}

/// Whether operation `first` is known to have ended before `second` began.
pub(super) fn precedes(history: &[Op], first: usize, second: usize) -> bool {
    history[first].is_ok() && history[first].returned < history[second].invoked
        || precedes_in_process(history, first, second)
}

/// The system under test.
pub(super) trait Store {
    /// Returns the function, key and argument of a new operation.
    fn request(&mut self, rng: &mut SmallRng) -> (&'static str, Option<usize>, Data);

    /// Executes a step of `op`, and returns whether that was the last.
    fn execute(&mut self, rng: &mut SmallRng, op: &mut Op) -> bool;
}

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    Idle,
    Invoked(usize),
    Executed(usize),
}

/// Runs `count` operations.
pub(super) fn run_clients(rng: &mut SmallRng, store: &mut impl Store, count: usize) -> Vec<Op> {
    let clients = rng.random_range(1..=4);
    let steps_per_tick = pick(rng, &[1, 2, 4, 8, 20]);
    let fault_rate =
        pick(rng, &[0.0, 0.0, 1.0, 2.0]) / f64::from(u32::try_from(count.max(8)).unwrap());
    let anonymous_rate = pick(rng, &[0.0, 0.0, 0.3]);

    let mut history: Vec<Op> = Vec::new();
    let mut phases = vec![Phase::Idle; clients];
    let mut processes: Vec<usize> = (0..clients).collect();
    let mut step = steps_per_tick;
    while history.len() < count || phases.iter().any(|phase| *phase != Phase::Idle) {
        step += 1;
        let now = step / steps_per_tick;
        let client = rng.random_range(0..clients);
        phases[client] = match phases[client] {
            Phase::Idle if history.len() == count => Phase::Idle,
            Phase::Idle => {
                let index = history.len();
                let (f, key, input) = store.request(rng);
                let is_faulty = rng.random_bool(fault_rate);
                let faults = [Outcome::Info, Outcome::Info, Outcome::Fail];
                let outcome = if is_faulty { pick(rng, &faults) } else { Outcome::Ok };
                let is_anonymous = rng.random_bool(anonymous_rate);
                let own = history.iter().filter(|op| op.process == processes[client]);
                let last_success = own.clone().rfind(|op| op.is_ok());
                let mut since_success = own.rev().take_while(|op| !op.is_ok());
                if since_success.any(|op| op.outcome == Outcome::Info)
                    && last_success.is_none_or(|op| op.returned < now)
                {
                    processes[client] = clients + 2 * index + 1;
                }
                history.push(Op {
                    client: (!is_anonymous).then_some(client),
                    process: if is_anonymous { clients + 2 * index } else { processes[client] },
                    f,
                    key,
                    input,
                    result: Data::Nil,
                    invoked: now,
                    returned: now,
                    outcome,
                });
                Phase::Invoked(index)
            }
            Phase::Invoked(index) => {
                let op = &mut history[index];
                let is_lost = op.outcome == Outcome::Fail || !op.is_ok() && rng.random_bool(0.4);
                let is_done = is_lost || store.execute(rng, op);
                if is_done { Phase::Executed(index) } else { Phase::Invoked(index) }
            }
            Phase::Executed(index) => {
                history[index].returned = now;
                Phase::Idle
            }
        };
    }
    history
}

pub(super) fn pick<T: Clone>(rng: &mut SmallRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())].clone()
}

/// Removes, swaps or inserts an element. An inserted one is one of `values`.
pub(super) fn corrupt_list(rng: &mut SmallRng, list: &mut Vec<Data>, values: &[Data]) {
    match rng.random_range(0..3) {
        0 if !list.is_empty() => drop(list.remove(rng.random_range(0..list.len()))),
        1 if list.len() > 1 => {
            let index = rng.random_range(1..list.len());
            list.swap(index - 1, index);
        }
        _ => list.insert(rng.random_range(0..=list.len()), pick(rng, values)),
    }
}
