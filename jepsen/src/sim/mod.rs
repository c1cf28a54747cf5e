//! Deterministic simulation of a whole cluster on one thread.
//!
//! To test your own state machine, start with [`Test`] and the guide in [`mod@test`]. The other
//! modules implement the simulator.
//!
//! # How the simulator is organized
//!
//! Nodes and clients run the real code. Only their environment is simulated. A module may import
//! only from the rows above its own. A test reads this table and enforces that.
//!
//! | Module | Purpose |
//! |---|---|
//! | `world` | Simulates time, randomness, task scheduling, the network and disks |
//! | `exemptions` | Lists the cases that the checks excuse, and counts their uses |
//! | `random` | Invents calls to a user's state machine, and tries them without a cluster |
//! | `plan` | Defines the faults, generates a run's schedule from a seed, and shrinks failures |
//! | `cluster` | Starts, stops and administers the nodes |
//! | `client` | Sends the generator's operations and records the history |
//! | `invariants` | Checks safety and liveness |
//! | `nemesis` | Injects faults |
//! | `workload` | Tests leader tasks, change feeds and embedded reads in the background |
//! | `scenarios` | Runs multi-step procedures, such as a restore or a forced recovery |
//! | `run` | Executes one plan and returns the verdict |
//! | `summary` | Summarizes what a test's runs covered |
//! | `seeds` | Runs seeds in parallel |
//! | `precompiled` | Compiles the code that every user's test needs |
//! | `test` | Tests a user's state machine |
//!
//! # Invariants
//!
//! - The seed determines every random choice and the order of all events. With a given build, a
//!   seed produces the same trace hash on every thread and in every process.
//! - A crash stops all tasks of a host at once.
//! - The simulator never waits for real time.

pub mod test;

mod random;
mod summary;

// The lab uses these through `crate::internal`.
#[doc(hidden)]
#[expect(missing_debug_implementations)]
pub(crate) mod client;
#[doc(hidden)]
#[expect(missing_debug_implementations)]
pub(crate) mod cluster;
#[doc(hidden)]
pub(crate) mod exemptions;
#[doc(hidden)]
pub(crate) mod invariants;
#[doc(hidden)]
pub(crate) mod nemesis;
#[doc(hidden)]
pub(crate) mod plan;
#[doc(hidden)]
pub(crate) mod precompiled;
#[doc(hidden)]
#[expect(missing_debug_implementations)]
pub(crate) mod run;
#[doc(hidden)]
#[expect(missing_debug_implementations)]
pub(crate) mod scenarios;
#[doc(hidden)]
pub(crate) mod seeds;
#[doc(hidden)]
pub(crate) mod workload;
#[doc(hidden)]
pub(crate) mod world;

pub(crate) use self::world::{
    network::{Link, SimNetwork},
    observation::{Host, LoggedEntry, Observation, OpOutcome, Replica},
    runtime::SimRuntime,
};
#[doc(inline)]
pub use self::{
    plan::fault::{Fault, FaultTarget, Kind, PartitionShape, Split},
    test::Test,
};
#[doc(inline)]
pub use crate::generator::{Generator, Op, OpResult};
