//! Tests compatibility between versions of the library and of the application.
//!
//! Each version of an application is another state machine type, which makes this binary slow to
//! compile. Only `cargo test --test compat` builds it. `tests/it/upgrades` has the common cases.

mod bincode_layout;
mod data_dirs;
mod defaults;
mod deployments;
mod everyday_edits;
mod incompatible_data;
mod method_evolution;
mod opaque_values;
mod released;
mod rollback;
mod schema_evolution;
mod state_fields;
mod undeclared_removals;

#[expect(dead_code, unused_imports, reason = "shared with tests/it")]
#[path = "../it/support/mod.rs"]
mod support;
