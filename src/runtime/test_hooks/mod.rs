//! Hooks that let the simulator change the behaviour of the library.
//!
//! An [injected bug](injected_bugs) breaks a guarantee, to show that the test kit detects it. A
//! [`buggify`] point takes a legal but unusual path. `apply_cost` makes `apply` take simulated
//! time. All three are compiled out without the `plant` feature.

#[cfg(any(test, feature = "plant"))]
pub(crate) mod apply_cost;
pub(crate) mod buggify;
pub(crate) mod dry_run;
pub(crate) mod injected_bugs;
