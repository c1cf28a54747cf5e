//! Jepsen-style fault injection and consistency checking for distributed systems in any language.
//!
//! `sixbells-test` starts the nodes, runs a workload, injects faults and checks the recorded
//! history. It supports two kinds of system:
//!
//! - **Network services**, described by a TOML file: `sixbells-test SERVICE.toml`.
//! - **[Maelstrom](https://github.com/jepsen-io/maelstrom) nodes**, which exchange JSON lines on
//!   stdin and stdout: `sixbells-test -w lin-kv --bin NODE`. The workloads, options and exit codes
//!   follow Maelstrom's.
//!
//! # Guarantees
//!
//! - The seed determines requests, latencies and faults, but not the nodes' internal behaviour.
//! - A request without a response has an unknown outcome, because it may still have taken effect.
//! - No node process outlives the test, even if the tester itself is killed (see `reaper`).
//!
//! # Modules
//!
//! - [`command`] is the command-line entry point.
//! - `maelstrom` drives a Maelstrom test on one thread. `node` manages a process, `network` delays
//!   and drops messages, and `builtin_services` implements built-in services such as `lin-kv`.
//! - `workload` generates requests and checks their responses.
//! - `nemesis` schedules faults, and [`partition`] defines the partition topologies.
//! - `service_runner` drives a test of a network service.
//! - [`store`] saves test artifacts, and [`generator`] generates register and set operations. The
//!   sixbells test kit uses both.

// On other systems, report one error and compile nothing else, so that import errors do not bury
// it. The error is in an attribute, because `cfg` removes everything that follows it.
#![cfg_attr(not(unix), doc = compile_error!("sixbells-test requires Linux or macOS; try WSL 2"))]
#![cfg(unix)]
// These macros panic on a closed pipe; use `outln!` and `errln!`.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod builtin_services;
pub mod command;
mod deprecated;
pub mod generator;
mod maelstrom;
mod message;
mod nemesis;
mod network;
mod node;
mod options;
pub mod partition;
mod reaper;
mod service_runner;
pub mod store;
mod time;
mod workload;
