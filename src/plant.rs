//! Hooks for the test kit: injected bugs, buggify points, clock skew and slow user code.
//!
//! Each [`Bug`] is a plausible implementation mistake that the test kit must detect. A buggify
//! point, as in FoundationDB, forces a legal but unusual path. The functions that enable the hooks
//! exist only with the `plant` Cargo feature (as in "to plant a bug").

pub use crate::runtime::test_hooks::{dry_run::is_dry_run, injected_bugs::Bug};
#[cfg(any(test, feature = "plant"))]
pub use crate::runtime::{
    clock_skew::set_clock_skew,
    test_hooks::{
        apply_cost::{get_stuck, set_apply_cost_hook, set_copy_cost_hook, set_query_cost_hook},
        buggify::{BuggifyPoint, set_buggify_hook},
        injected_bugs::{bug_injected, inject_bug},
    },
};
