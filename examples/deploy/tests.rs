//! The test that keeps an unguarded rule change or an incompatible type from reaching production.
//!
//! In your own package, add `#[cfg(test)] mod tests;` to `main.rs`, make `sixbells-jepsen` a
//! dev-dependency, and pass `"rules"` as the folder. Here, `cargo test --test examples` runs it.

use sixbells_jepsen::sim::Test;

use crate::bank::Bank;

#[test]
fn upgrades_safely() {
    Test::<Bank>::random().check_rules("../examples/deploy/rules");
}
