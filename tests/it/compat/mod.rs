//! Tests compatibility between versions of the library and of the application.

mod bincode_layout;
mod defaults;
mod deployments;
mod everyday_edits;
mod incompatible_data;
mod opaque_values;
mod released;
mod rollback;
mod schema_evolution;
mod state_fields;
mod undeclared_removals;
mod upgrades;
