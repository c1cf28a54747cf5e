//! The inputs and outputs of a simulated [`world`](crate::sim::world).
//!
//! A simulation is fully determined by its [`Settings`] and its main future. It produces
//! [`RunStats`], and a [`Stop`] reason if the future did not complete.

use std::{collections::BTreeMap, fmt, time::Duration};

use sixbells::Mode;

use crate::sim::{Host, Observation, world::bug_kind::Bug};

/// An independent stream of random numbers. Draws from one stream do not affect the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stream {
    /// Task scheduling.
    Schedule,
    /// Message delays and losses.
    Network,
    /// Disk latency, and which writes survive a crash.
    Disk,
    /// Random numbers requested by the code under test.
    Program,
    /// The client workload.
    Load,
    /// Fault injection.
    Nemesis,
}

/// The reason why a simulation ended before its main future completed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Deadlock: no task is ready and no timer is pending.
    Stalled,
    /// The observer halted the run.
    Halted,
    /// Livelock: too many steps ran without simulated time advancing.
    Endless,
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Stop::Stalled => "deadlock: all tasks are blocked and no timer is pending",
            Stop::Halted => "halted",
            Stop::Endless => "step limit exceeded, probably because of a livelock",
        })
    }
}

/// A callback that receives every event with its time. It returns `true` to halt the run.
pub type Observer = Box<dyn FnMut(Duration, &Observation) -> bool>;

/// The trace hash, statistics and coverage of a simulation.
#[derive(Debug, Default)]
pub struct RunStats {
    /// A hash of all traced events and their times. Comparable only within one build.
    pub hash: u64,
    /// The elapsed simulated time.
    pub simulated: Duration,
    /// The number of task polls.
    pub steps: u64,
    /// The hit count of each coverage point.
    pub reached: BTreeMap<&'static str, u64>,
    /// The host and message of each task panic.
    pub panics: Vec<(Host, String)>,
}

/// The settings of a simulation.
#[derive(Default)]
pub struct Settings {
    /// The seed for all random streams.
    pub seed: u64,
    /// The cluster's consistency mode.
    pub mode: Mode,
    /// Whether ready tasks run in random order instead of FIFO order.
    pub shuffle: bool,
    /// Whether states and responses are compared by content instead of byte for byte.
    pub compares_content: bool,
    /// Receives every event.
    pub observer: Option<Observer>,
    /// The bug to inject into the simulator's own components, such as the state machine wrapper.
    pub planted: Option<Bug>,
    /// Receives one line per traced event.
    pub log: Option<Box<dyn FnMut(String)>>,
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings").field("seed", &self.seed).finish_non_exhaustive()
    }
}
