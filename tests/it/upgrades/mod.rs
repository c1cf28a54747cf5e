//! Tests the common cases of upgrading the application or the library. `tests/compat` has the
//! others.

mod previous_release;
mod rolling;
mod schema_evolution;
