//! Deterministic simulation of a whole cluster on one thread.
//!
//! To test your own state machine, start with [`Test`] and the guide in [`mod@test`]. The other
//! modules implement the simulator.
//!
//! # How the simulator is organized
//!
//! Nodes and clients run the real code. Only their environment is simulated.
//!
//! | Module | Purpose |
//! |---|---|
//! | `world` | Simulates time, randomness, task scheduling, the network and disks |
//! | `cluster` | Starts, stops and administers the nodes |
//! | `plan` | Generates a run's settings and fault schedule from a seed, and shrinks failures |
//! | `client` | Sends the generator's operations and records the history |
//! | `workload` | Tests every request method, leader tasks and change feeds in the background |
//! | `nemesis` | Defines and injects faults |
//! | `scenarios` | Runs multi-step procedures, such as a restore or a forced recovery |
//! | `invariants` | Checks safety and liveness |
//! | `run` | Executes one plan and returns the verdict |
//! | `campaign` | Runs many seeds in parallel, guided by coverage |
//! | `bug` | Lists the injected bugs that the checks must catch |
//! | `diagnosis` | Checks that `sixbells why` identifies known faults |
//!
//! # Invariants
//!
//! - The seed determines every random choice and the order of all events. With a given build, a
//!   seed produces the same trace hash on every thread and in every process.
//! - A crash stops all tasks of a host at once.
//! - The simulator never waits for real time.

pub mod test;

// Public for the kit's binary and tests, and for compatibility.
#[doc(hidden)]
pub mod bug;
#[doc(hidden)]
pub mod campaign;
#[doc(hidden)]
pub mod client;
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod diagnosis;
#[doc(hidden)]
pub mod invariants;
#[doc(hidden)]
pub mod nemesis;
#[doc(hidden)]
pub mod plan;
#[doc(hidden)]
pub mod run;
#[doc(hidden)]
pub mod scenarios;
#[doc(hidden)]
pub mod world;

mod summary;
mod workload;

#[doc(inline)]
pub use self::{
    nemesis::fault::{Fault, Kind},
    test::Test,
};
#[doc(inline)]
pub use crate::generator::{Generator, Op, OpResult};

#[doc(hidden)]
pub use self::{
    client::history::Entry,
    invariants::observation::{Host, LoggedEntry, Observation, OpOutcome, Replica},
    plan::Plan,
    world::{
        network::{Links, MessageFault, SimNetwork},
        runtime::SimRuntime,
    },
};

#[doc(hidden)]
pub use crate::deprecated::sim::*;
