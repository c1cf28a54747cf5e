//! The test that keeps a changed rule from reaching production without a guard.
//!
//! In your own package, add `#[cfg(test)] mod tests;` to `main.rs`, make `sixbells-jepsen` a
//! dev-dependency, and pass `"rules"` as the folder. Here, `cargo test --test examples` runs it.

use sixbells_jepsen::sim::Test;

use crate::bank::Bank;

#[test]
fn rules_change_only_behind_a_guard() {
    Test::<Bank>::random().check_rules("../examples/deploy/rules");
}
