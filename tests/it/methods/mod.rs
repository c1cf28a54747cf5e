//! Tests the `state_machine` attribute.

mod calls;
mod compile_errors;
