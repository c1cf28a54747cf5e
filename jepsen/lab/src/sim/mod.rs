//! The simulations of sixbells itself.
//!
//! | Module | Purpose |
//! |---|---|
//! | `scenarios` | Procedures, workloads and checks that a run performs in addition to its plan |
//! | [`case`] | Runs and shrinks a plan with its scenarios |
//! | [`bug`] | Lists the injected bugs that the checks must catch |
//! | [`campaign`] | Runs many seeds in parallel, guided by coverage |
//! | `careless`, `careless_eventual` | Let a careless operator run a cluster from its first start |
//! | `diagnosis` | Checks that `sixbells why` identifies known faults |

pub mod bug;
pub mod campaign;
pub(crate) mod careless;
pub(crate) mod careless_eventual;
pub mod case;
pub(crate) mod diagnosis;
pub(crate) mod scenarios;
