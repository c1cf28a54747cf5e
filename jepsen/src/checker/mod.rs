//! Consistency checkers, which turn a history into a verdict.
//!
//! This module re-exports the general-purpose checkers of [`sixbells_checker`] and adds three for
//! sixbells. [`replay`] checks typed operations by replaying them on a
//! [`StateMachine`](sixbells::StateMachine) in log order. [`eventual`] checks the guarantees of
//! eventual mode. [`convergence`] compares the final states of the members.

pub mod convergence;
mod encoded_state;
pub mod eventual;
mod machine_model;
pub mod replay;
pub(crate) mod service;

pub use sixbells_checker::{Explanation, OpError, Verdict, budget, call, linearizable, set, stats};
