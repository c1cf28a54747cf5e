//! The shared benchmark harness: runs clusters of real processes under load, and measures them.
//!
//! | Start at | Purpose |
//! |---|---|
//! | [`System`], [`Connection`] | The interfaces to a system under test |
//! | [`Sixbells`], [`serve`], [`Values`] | A sixbells cluster, its nodes and its state machine |
//! | [`Value`], [`Store`] | The Rust types of values, and their state machines |
//! | [`ConfigOverrides`] | Overrides of the default node configuration |
//! | [`Processes`], [`Resources`] | Process control, resource usage and free resources |
//! | [`Link`], [`DelayQueue`] | Added latency |
//! | [`CpuLayout`] | CPU pinning and utilization |
//! | [`Load`] | Closed-loop and open-loop load generation |
//! | [`measure`] | Throughput, latency and resource usage, as one table row |
//! | [`Embedded`], [`measure_embedded`] | The same, with callers inside the nodes' processes |
//! | [`first_write`], [`failover`] | Downtime at startup and during leader changes |
//! | [`bare`], [`quorum`] | Raw disk and network latency, as a lower bound |
//! | [`plain_writers`] | Raw disk throughput, as a baseline for large values |
//! | [`svg`] | Line charts |
//! | [`Baseline`] | Regression checks for instruction counts |
//!
//! Clients run in the benchmark process and normally share cores with the nodes, so the results
//! describe the whole machine. Only open-loop latencies are corrected for coordinated omission:
//! they are measured from each request's scheduled start.
//!
//! To benchmark another system, implement [`System`] for it.

#![expect(
    clippy::disallowed_methods,
    reason = "benchmarks use the real clock and runtime; `runtime` is for the library"
)]

mod baseline;
mod cores;
mod delay_queue;
mod embedded;
mod limits;
mod link;
mod load;
mod measurement;
mod median;
mod node;
mod outage;
mod plain_writers;
mod plot;
mod process;
mod raw_io;
mod resources;
mod sixbells;
mod state_machine;
mod system;
mod value;

pub use self::{
    baseline::{Baseline, BaselineReport, InstructionCount},
    cores::{CpuLayout, CpuSample, CpuUsage, pin},
    delay_queue::{DelayQueue, take_mean_overshoot},
    embedded::{Embedded, handle_load_command, measure_embedded},
    limits::ConfigOverrides,
    link::Link,
    load::{Keys, Load, LoadResult, OpKind, Plan, StopCondition, drive, drive_on},
    measurement::{Row, measure, measure_during, measure_on, preload},
    median::median,
    node::serve,
    outage::{Durations, failover, first_write, transfer},
    plain_writers::plain_writers,
    plot::{Line, svg},
    process::{
        Footprint, Memory, Processes, ResourceUsage, allocation_count, free_addrs, temp_data_dir,
        until_signal,
    },
    raw_io::{bare, quorum},
    resources::{Resources, open_files_max},
    sixbells::{ClientFactory, PausedNode, RecoveryTimes, Setup, Sixbells},
    state_machine::{Store, Values, ValuesHandle},
    system::{Connection, System, connections},
    value::{Blob, Shared, Value, ValueType},
};
