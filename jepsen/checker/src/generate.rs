//! Generates synthetic register histories, for testing and benchmarking checkers.
//!
//! Clients issue calls back to back. Each call takes effect at a random point in its interval, so
//! the history is linearizable by construction. A crashed call takes effect with probability 1/2,
//! at some time after its invocation. As in Jepsen, its client then continues under a new process
//! ID: the old ID plus the number of clients.
//!
//! With [`Shape::stale`], one late read returns a value that was overwritten before the read began.
//! If values repeat, another write may have restored it, so the history *may* still be
//! linearizable.
//!
//! Equal parameters give equal histories on every machine, and timestamps never decrease.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::history::{Event, EventType, Process, Value};

/// The parameters of a generated history.
#[derive(Clone, Debug, PartialEq)]
pub struct Shape {
    /// The number of operations.
    pub operations: usize,
    /// The number of concurrent clients.
    pub clients: u64,
    /// The number of registers. With more than one, values are `[key value]`.
    pub keys: u32,
    /// The number of distinct values to write, or `None` to make every write to a key unique.
    pub values: Option<u32>,
    /// Weights of reads, writes and compare-and-sets.
    pub mix: [u32; 3],
    /// The fraction of operations with an unknown outcome, from 0 to 1.
    pub crash: f64,
    /// Whether to inject one stale read.
    pub stale: bool,
    /// The seed for all random choices.
    pub seed: u64,
}

impl Default for Shape {
    fn default() -> Self {
        Self {
            operations: 1000,
            clients: 5,
            keys: 1,
            values: None,
            mix: [50, 50, 0],
            crash: 0.0,
            stale: false,
            seed: 1,
        }
    }
}

// The history is built in memory, so reject sizes that could not fit.
const OPERATIONS_MAX: usize = 100_000_000;
const CLIENTS_MAX: u64 = 1_000_000;
const KEYS_MAX: u32 = 10_000_000;
/// The mean duration of a call, in nanoseconds.
const MEAN_CALL_NANOS: f64 = 1_000_000.0;
/// The mean delay until a crashed call takes effect, as a multiple of [`MEAN_CALL_NANOS`].
const CRASH_DELAY_FACTOR: f64 = 3.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GeneratedOp {
    Read,
    Write(i64),
    Cas(Option<i64>, i64),
}

#[derive(Clone, Debug)]
struct GeneratedCall {
    process: u64,
    key: u32,
    op: GeneratedOp,
    /// The value that a read returned.
    observed: Option<i64>,
    /// `false` only for a compare-and-set that found a different value.
    succeeded: bool,
    invoked: u64,
    returned: u64,
    crashed: bool,
}

/// A step of the simulation. Steps with equal times run in the order in which they were scheduled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SimStep {
    Invoke { client: u64 },
    Apply { call: usize },
    Complete { call: usize, client: u64 },
}

/// A generated history in compact form, from which events are produced on demand.
#[derive(Clone, Debug)]
pub struct GeneratedHistory {
    keyed: bool,
    calls: Vec<GeneratedCall>,
    /// `(time, operation, is_completion)` for each event, in order.
    timeline: Vec<(u64, usize, bool)>,
}

/// A discrete-event simulation of clients that call correct registers.
struct HistoryGenerator<'a> {
    shape: &'a Shape,
    rng: SmallRng,
    /// Pending steps as `(time, sequence number, step)`, earliest first.
    queue: BinaryHeap<Reverse<(u64, u64, SimStep)>>,
    sequence: u64,
    calls: Vec<GeneratedCall>,
    processes: Vec<u64>,
    states: Vec<Option<i64>>,
    last_unique_values: Vec<i64>,
    /// `(time, operation, is_completion)` for each event, in order.
    timeline: Vec<(u64, usize, bool)>,
}

impl Shape {
    /// A thousand reads and writes of one register by twenty clients; no value is written twice.
    pub const UNIQUE: Self = Self {
        operations: 1_000,
        clients: 20,
        keys: 1,
        values: None,
        mix: [50, 50, 0],
        crash: 0.0,
        stale: false,
        seed: 1,
    };

    /// Like [`UNIQUE`](Self::UNIQUE), but with five clients, five values and compare-and-set.
    pub const FIVE: Self = Self { values: Some(5), mix: [40, 30, 30], clients: 5, ..Self::UNIQUE };

    /// Generates a history, and returns its events.
    ///
    /// # Errors
    /// Fails if the parameters are invalid, or the requested stale read cannot be injected.
    pub fn events(&self) -> Result<Vec<Event>, String> {
        Ok(self.generate()?.events().collect())
    }

    /// Generates a history in compact form.
    ///
    /// # Errors
    /// Fails if the parameters are invalid, or the requested stale read cannot be injected.
    pub fn generate(&self) -> Result<GeneratedHistory, String> {
        self.validate()?;
        let keys = usize::try_from(self.keys).map_err(|error| error.to_string())?;
        let mut generator = HistoryGenerator {
            shape: self,
            rng: SmallRng::seed_from_u64(self.seed),
            queue: BinaryHeap::new(),
            sequence: 0,
            calls: Vec::with_capacity(self.operations),
            processes: (0..self.clients).collect(),
            states: vec![None; keys],
            last_unique_values: vec![0; keys],
            timeline: Vec::with_capacity(2 * self.operations),
        };
        for client in 0..self.clients {
            let time = generator.random_duration(1.0);
            generator.schedule(time, SimStep::Invoke { client });
        }
        generator.run();
        if self.stale {
            generator.inject_stale_read()?;
        }
        let HistoryGenerator { calls, timeline, .. } = generator;
        Ok(GeneratedHistory { keyed: self.keys > 1, calls, timeline })
    }

    fn validate(&self) -> Result<(), String> {
        let total: u64 = self.mix.iter().map(|weight| u64::from(*weight)).sum();
        let invalid = [
            (self.clients == 0, "there must be at least one client"),
            (self.keys == 0, "there must be at least one key"),
            (self.values == Some(0), "there must be at least one value"),
            (total == 0, "the mix must have a weight above 0"),
            (u32::try_from(total).is_err(), "the weights of the mix must add up to less than 2^32"),
            (self.operations > OPERATIONS_MAX, "at most 100 million operations are supported"),
            (self.clients > CLIENTS_MAX, "at most one million clients are supported"),
            (self.keys > KEYS_MAX, "at most ten million keys are supported"),
            (!(0.0..=1.0).contains(&self.crash), "the crash fraction must be between 0 and 1"),
        ];
        match invalid.into_iter().find(|(invalid, _)| *invalid) {
            Some((_, message)) => Err(message.to_owned()),
            None => Ok(()),
        }
    }
}

impl HistoryGenerator<'_> {
    fn schedule(&mut self, time: u64, step: SimStep) {
        self.sequence += 1;
        self.queue.push(Reverse((time, self.sequence, step)));
    }

    /// Samples an exponential duration with a mean of `mean` times [`MEAN_CALL_NANOS`], and adds 1
    /// µs.
    fn random_duration(&mut self, mean: f64) -> u64 {
        let uniform: f64 = self.rng.random_range(f64::EPSILON..1.0);
        truncate_nanos(-uniform.ln() * mean * MEAN_CALL_NANOS) + 1000
    }

    fn run(&mut self) {
        while let Some(Reverse((now, _, step))) = self.queue.pop() {
            match step {
                SimStep::Invoke { client } => self.invoke(now, client),
                SimStep::Apply { call } => self.apply(call),
                SimStep::Complete { call, client } => {
                    self.timeline.push((now, call, true));
                    if self.calls[call].crashed {
                        let place = usize::try_from(client).unwrap_or(0);
                        self.processes[place] += self.shape.clients;
                    }
                    self.schedule(now + 1, SimStep::Invoke { client });
                }
            }
        }
    }

    fn invoke(&mut self, now: u64, client: u64) {
        let call = self.calls.len();
        if call >= self.shape.operations {
            return;
        }

        let key = self.rng.random_range(0..self.shape.keys);
        let op = self.random_op(key);
        let duration = self.random_duration(1.0);
        let crashed = self.rng.random_bool(self.shape.crash);
        let process = self.processes[usize::try_from(client).unwrap_or(0)];

        let returned = now + duration;
        self.calls.push(GeneratedCall {
            process,
            key,
            op,
            observed: None,
            succeeded: true,
            invoked: now,
            returned,
            crashed,
        });
        self.timeline.push((now, call, false));

        // A call that crashed may take effect much later, or never.
        if !crashed {
            let time = now + self.rng.random_range(0..duration);
            self.schedule(time, SimStep::Apply { call });
        } else if self.rng.random_bool(0.5) {
            let time = now + self.random_duration(CRASH_DELAY_FACTOR);
            self.schedule(time, SimStep::Apply { call });
        }
        self.schedule(returned, SimStep::Complete { call, client });
    }

    fn random_op(&mut self, key: u32) -> GeneratedOp {
        let [reads, writes, swaps] = self.shape.mix;
        let roll = self.rng.random_range(0..reads + writes + swaps);
        let state = self.states[key as usize];
        if roll < reads {
            return GeneratedOp::Read;
        }
        if roll < reads + writes {
            return GeneratedOp::Write(self.next_value(key));
        }
        // Usually expect the current value, so that many compare-and-sets succeed.
        let current = state.is_some() && self.rng.random_bool(0.7);
        let from = if current { state } else { Some(self.random_expected_value(key)) };
        GeneratedOp::Cas(from, self.next_value(key))
    }

    fn next_value(&mut self, key: u32) -> i64 {
        match self.shape.values {
            Some(values) => i64::from(self.rng.random_range(0..values)),
            None => {
                self.last_unique_values[key as usize] += 1;
                self.last_unique_values[key as usize]
            }
        }
    }

    fn random_expected_value(&mut self, key: u32) -> i64 {
        match self.shape.values {
            Some(values) => i64::from(self.rng.random_range(0..values)),
            None => (self.last_unique_values[key as usize] - self.rng.random_range(0..3)).max(0),
        }
    }

    fn apply(&mut self, call: usize) {
        let call = &mut self.calls[call];
        let state = &mut self.states[call.key as usize];
        match call.op {
            GeneratedOp::Read => call.observed = *state,
            GeneratedOp::Write(value) => *state = Some(value),
            GeneratedOp::Cas(from, to) => {
                call.succeeded = *state == from;
                if call.succeeded {
                    *state = Some(to);
                }
            }
        }
    }

    /// Makes a read in the last tenth of the history return a value overwritten before it began.
    fn inject_stale_read(&mut self) -> Result<(), String> {
        let [reads, writes, _] = self.shape.mix;
        if reads == 0 || writes == 0 {
            return Err(
                "cannot inject a stale read: the mix must include both reads and writes".to_owned()
            );
        }

        let mut writes: Vec<Vec<(u64, u64, i64)>> = vec![Vec::new(); self.states.len()];
        for call in self.calls.iter().filter(|call| !call.crashed) {
            if let GeneratedOp::Write(value) = call.op {
                let write = (call.returned, call.invoked, value);
                writes[call.key as usize].push(write);
            }
        }
        writes.iter_mut().for_each(|writes| writes.sort_unstable());

        let last_tenth = self.calls.len() - self.calls.len() / 10;
        let mut candidates: Vec<usize> = (last_tenth..self.calls.len())
            .filter(|&index| {
                self.calls[index].op == GeneratedOp::Read && !self.calls[index].crashed
            })
            .collect();

        while !candidates.is_empty() {
            let index = self.rng.random_range(0..candidates.len());
            let candidate = &mut self.calls[candidates.swap_remove(index)];
            let writes = &writes[candidate.key as usize];
            let completed = writes.partition_point(|(returned, ..)| *returned < candidate.invoked);
            let Some(&(_, invoked, last)) = writes[..completed].last() else { continue };
            let before = writes[..completed].iter().rev();
            let old = before.filter(|(returned, _, value)| *returned < invoked && *value != last);
            if let Some(&(_, _, old)) = old.take(200).last() {
                candidate.observed = Some(old);
                return Ok(());
            }
        }

        Err("cannot inject a stale read into the last 10% of the history: more operations are \
             needed"
            .to_owned())
    }
}

impl GeneratedHistory {
    /// Iterates over the events in order. They are built lazily, because they need much more memory
    /// than the compact history.
    pub fn events(&self) -> impl ExactSizeIterator<Item = Event> {
        self.timeline.iter().enumerate().map(|(index, &(time, call, is_completion))| {
            let event = self.calls[call].event(is_completion, self.keyed);
            Event { index: index as u64, time: Some(time), ..event }
        })
    }
}

impl GeneratedCall {
    fn event(&self, is_completion: bool, keyed: bool) -> Event {
        let event_type = match is_completion {
            false => EventType::Invoke,
            true if self.crashed => EventType::Info,
            true if !self.succeeded => EventType::Fail,
            true => EventType::Ok,
        };
        let (f, value) = match self.op {
            GeneratedOp::Read if event_type == EventType::Ok => {
                ("read", Value::from(self.observed))
            }
            GeneratedOp::Read => ("read", Value::Nil),
            GeneratedOp::Write(value) => ("write", Value::Int(value)),
            GeneratedOp::Cas(from, to) => ("cas", Value::pair(from, to)),
        };
        let value = if keyed { Value::pair(i64::from(self.key), value) } else { value };
        Event::new(Process::Client(self.process), event_type, f, value)
    }
}

fn truncate_nanos(duration: f64) -> u64 {
    // The duration is non-negative and far below 2^64.
    #[expect(clippy::cast_possible_truncation, reason = "fractions of a nanosecond do not matter")]
    #[expect(clippy::cast_sign_loss, reason = "durations are non-negative")]
    let nanos = duration as u64;
    nanos
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::pairing::pair;

    #[test]
    fn generation_is_deterministic_and_matches_parameters() {
        let shape = Shape {
            operations: 500,
            clients: 7,
            keys: 3,
            values: Some(4),
            mix: [40, 30, 30],
            crash: 0.1,
            stale: true,
            seed: 5,
        };
        let events = shape.events().unwrap();
        assert_eq!(events, shape.events().unwrap());
        assert!(events.windows(2).all(|pair| pair[0].time <= pair[1].time));
        let (_, operations) = pair(&events).unwrap();
        assert_eq!(operations.len(), 500);
        let count = |f: &str| operations.iter().filter(|o| o.f == f).count();
        assert!(count("read") > 150 && count("write") > 100 && count("cas") > 100);
        let crashed = operations.iter().filter(|o| o.returned.is_none()).count();
        assert!((20..90).contains(&crashed), "{crashed}");
        assert!(Shape { clients: 0, ..shape.clone() }.events().is_err());
        assert!(Shape { crash: 2.0, ..shape }.events().is_err());
    }
}
