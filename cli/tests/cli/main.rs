//! Tests that run the `sixbells` binary.

#![cfg(test)]

mod backup;
mod call;
mod closed_pipe;
mod cluster;
mod init;
mod interrupted;
mod members;
mod offline;
mod production;
#[cfg(feature = "tls")]
mod secret;
mod unreachable;
mod wait_to_stop;
