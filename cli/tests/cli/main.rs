//! Tests that run the `sixbells` binary.

#![cfg(test)]

mod closed_pipe;
mod interrupted;
#[cfg(feature = "tls")]
mod secret;
mod unreachable;
