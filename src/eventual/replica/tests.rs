//! Tests of the replication protocol, without real I/O.

mod clients;
mod convergence;
mod relay;
mod reordering;
mod safety;
