//! Checks a history against a [`StateMachine`](sixbells::StateMachine).
//!
//! [`replay`] checks typed operations by replaying them in log order, and [`service`] checks the
//! histories of a user's running service.

mod encoded_state;
mod machine_model;
#[doc(hidden)]
pub(crate) mod replay;
pub(crate) mod service;

pub(crate) use sixbells_checker::{Explanation, Verdict, budget, call, linearizable};
