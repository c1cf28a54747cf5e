//! Tests distributed programs in any language: starts them, carries their messages, breaks them, and judges their answers.
//!
//! A program reads messages as lines of JSON from its standard input, and writes others to its standard output. This is the protocol of
//! [Maelstrom](https://github.com/jepsen-io/maelstrom), and so are the workloads, options and exit codes. These are the parts, in the order in which
//! data passes through them:
//!
//! - [`command`] is the command line.
//! - `run` is one test, from the first start to the report. One thread does it all.
//! - `node` is a program that runs. `network` carries messages, late or never. `service` answers those to `lin-kv` and others.
//! - `workload` says what clients ask, and what the answers must be.
//! - `faults` says what breaks, and when; [`partition`] has the shapes.
//! - `system` tests real services, which a file describes. Their clients dial them.
//! - [`store`] keeps what a test leaves behind, and [`generator`] makes operations on registers and sets. The test kit of sixbells uses both.
//!
//! Invariants
//! - The seed decides requests, delays and faults. What happens inside a program is its own.
//! - No answer is not a failure: such an operation may have happened.
//! - When a test is over, no program of it is left. `keeper` sees to that if the tester is killed.

pub mod command;
mod faults;
pub mod generator;
mod keeper;
mod message;
mod network;
mod node;
mod options;
pub mod partition;
mod run;
mod service;
pub mod store;
mod system;
mod time;
mod workload;
