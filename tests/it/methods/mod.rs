//! Tests the `state_machine` attribute.

mod compile_errors;
