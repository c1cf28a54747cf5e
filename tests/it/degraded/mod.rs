//! Tests clusters in which something is slow but has not failed.

mod apply;
mod blocked_worker;
mod code;
mod disks;
mod fairness;
mod members;
mod network;
mod readers;
