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
//! | `bug` | Lists the injected bugs that the checks must catch |
//! | `cluster` | Starts, stops and administers the nodes |
//! | `client` | Sends the generator's operations and records the history |
//! | `invariants` | Checks safety and liveness |
//! | `nemesis` | Injects faults |
//! | `workload` | Tests every request method, leader tasks, change feeds and waiters in the background |
//! | `scenarios` | Runs multi-step procedures, such as a restore or a forced recovery |
//! | `run` | Executes one plan and returns the verdict |
//! | `summary` | Summarizes what a test's runs covered |
//! | `campaign` | Runs many seeds in parallel, guided by coverage |
//! | `diagnosis` | Checks that `sixbells why` identifies known faults |
//! | `test` | Tests a user's state machine |
//!
//! # Invariants
//!
//! - The seed determines every random choice and the order of all events. With a given build, a
//!   seed produces the same trace hash on every thread and in every process.
//! - A crash stops all tasks of a host at once.
//! - The simulator never waits for real time.

pub mod test;

// Public for the kit's binary and tests.
#[doc(hidden)]
pub mod bug;
#[doc(hidden)]
pub mod campaign;
#[doc(hidden)]
pub mod case;
#[doc(hidden)]
pub mod plan;
#[doc(hidden)]
pub mod run;
#[doc(hidden)]
pub mod world;

pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod diagnosis;
mod exemptions;
pub(crate) mod invariants;
pub(crate) mod nemesis;
mod random;
pub(crate) mod scenarios;
pub(crate) mod seeds;
mod summary;
pub(crate) mod workload;

#[doc(hidden)]
pub use self::{
    cluster::address,
    world::{
        network::{Links, SimNetwork},
        observation::Host,
        runtime::SimRuntime,
    },
};
pub(crate) use self::{
    plan::Plan,
    world::observation::{LoggedEntry, Observation, OpOutcome, Replica},
};
#[doc(inline)]
pub use self::{
    plan::fault::{Fault, Kind},
    test::Test,
};
#[doc(inline)]
pub use crate::generator::{Generator, Op, OpResult};
