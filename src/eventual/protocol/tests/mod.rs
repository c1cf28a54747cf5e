//! Tests of the replication protocol, without real I/O.

mod batch;
mod clients;
mod convergence;
mod reordering;
mod safety;
