//! Consistency checkers, which turn a history into a verdict.
//!
//! This module re-exports the general-purpose checkers of [`sixbells_checker`] and adds three for
//! sixbells. [`replay`] checks typed operations by replaying them on a
//! [`StateMachine`](sixbells::StateMachine) in log order. [`eventual`] checks the guarantees of
//! eventual mode. [`convergence`] compares the final states of the members.

pub(crate) mod convergence;
mod encoded_state;
pub(crate) mod eventual;
mod machine_model;
pub(crate) mod replay;
pub(crate) mod service;

pub(crate) use sixbells_checker::{
    Explanation, OpError, Verdict, budget, call, linearizable, set, stats,
};
