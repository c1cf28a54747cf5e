//! Hooks for the test kit: injected bugs, buggify points, clock skew and slow user code.
//!
//! Each [`Bug`] is a plausible implementation mistake that the test kit must detect. A buggify
//! point, as in FoundationDB, forces a legal but unusual path. The functions that enable the hooks
//! exist only with the `plant` Cargo feature (as in "to plant a bug").

pub use crate::test_hooks::injected_bugs::Bug;
#[cfg(any(test, feature = "plant"))]
pub use crate::{
    runtime::clock_skew::set_clock_skew,
    test_hooks::{
        apply_cost::{set_apply_cost_hook, set_query_cost_hook},
        buggify::{BuggifyPoint, set_buggify_hook},
        injected_bugs::{bug_injected, inject_bug},
    },
};

// Aliases for code that uses the names from earlier releases.
#[cfg(any(test, feature = "plant"))]
#[doc(hidden)]
pub use self::{
    BuggifyPoint as Branch, bug_injected as planted, inject_bug as plant,
    set_buggify_hook as steer, set_clock_skew as set_date_ahead,
};
