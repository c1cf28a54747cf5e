//! Tests that malformed input from users and peers is rejected without harm.

mod fuzz_corpus;
mod handshake_errors;
mod malformed_requests;
mod nesting;
mod untrusted_text;
