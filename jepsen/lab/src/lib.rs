//! The programs with which sixbells tests itself. `cargo jepsen` runs them.
//!
//! They build on the simulator of [`sixbells_jepsen`], which is all that a user's tests compile.
//!
//! | Module | Purpose |
//! |---|---|
//! | `machine` | The state machines under test |
//! | [`workload`] | The operations that clients send to them |
//! | `eventual` | Checks the histories of eventual mode |
//! | [`sim`] | Runs simulated clusters: scenarios, sweeps, injected bugs and diagnoses |
//! | [`processes`] | Runs clusters of real processes |
//! | [`contrast`] | Compares the two modes, on either kind of cluster |
//! | [`command`] | The command line |

// These macros panic on a closed pipe; use `outln!` and `errln!`.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod command;
pub mod contrast;
pub mod processes;
pub mod sim;
pub mod workload;

mod charts;
mod eventual;
mod machine;
mod platform;
