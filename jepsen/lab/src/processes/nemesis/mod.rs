//! The nemesis: fault injection for clusters of real processes.
//!
//! A [`Schedule`] picks faults from a seed, and injects and heals them through a [`Target`], which
//! controls the processes and sockets. [`partition`] computes the links that a partition cuts, and
//! `coverage` counts the faults that fired. `proxy` cuts or delays a link, and `corruption`
//! corrupts data directories.
//!
//! # Invariants
//!
//! - Every choice depends only on the seed, the nodes and the current leader.
//! - At most one fault is active at a time, and none remains when the schedule ends.
//! - Each step is recorded in the history with a `result` of `installed`, `healed`, `skipped` (with
//!   the reason) or `failed`.
//! - A run does not pass if a requested fault never fired. A partition or delay counts as fired
//!   only if it affected traffic.

pub(crate) mod corruption;
pub(crate) mod coverage;
pub(crate) mod proxy;
pub(crate) mod schedule;

use std::{collections::BTreeSet, fmt, future::Future, str::FromStr, time::Duration};

pub use coverage::Coverage;
pub use partition::Link;
pub(crate) use partition::Shape;
pub use schedule::Schedule;
pub(crate) use sixbells_test::partition;

/// A kind of fault, as named on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// Kills processes with SIGKILL, and restarts them later.
    Kill,
    /// Pauses processes with SIGSTOP, and resumes them later.
    Pause,
    /// Cuts network links.
    Partition,
    /// Adds 150 ms to the round-trip time of network links.
    Delay,
    /// Adds 1.2 s to every fsync.
    SlowDisk,
    /// Removes, adds or replaces a member, or transfers leadership.
    Members,
    /// Skews wall clocks by one second to two hours, in either direction. Timers are unaffected.
    Clock,
    /// Makes fsyncs hang without an error. Healing shuts the processes down and restarts them.
    HungDisk,
    /// Kills or shuts down processes, and restarts them immediately.
    Restart,
}

impl Fault {
    /// The basic faults. The others require additional support from the [`Target`].
    pub const ALL: [Fault; 4] = [Fault::Kill, Fault::Pause, Fault::Partition, Fault::Delay];

    /// Returns the fault's name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Fault::Kill => "kill",
            Fault::Pause => "pause",
            Fault::Partition => "partition",
            Fault::Delay => "delay",
            Fault::SlowDisk => "slow-disk",
            Fault::Members => "members",
            Fault::Clock => "clock",
            Fault::HungDisk => "hung-disk",
            Fault::Restart => "restart",
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let more = [Fault::SlowDisk, Fault::HungDisk, Fault::Restart, Fault::Members, Fault::Clock];
        Fault::ALL.into_iter().chain(more).find(|fault| fault.name() == name).ok_or_else(|| {
            format!(
                "unknown fault `{name}`; expected kill, restart, pause, partition, delay, \
                 slow-disk, hung-disk, members or clock"
            )
        })
    }
}

/// A membership change or leadership transfer. It targets a machine, on which each new member gets
/// a new node ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// Removes the member, and later adds a new one.
    Remove,
    /// Deletes the member's data, and later replaces the member with a new one.
    Replace,
    /// Transfers leadership to the member.
    Transfer,
}

/// A cluster in which the nemesis can inject faults.
///
/// An error from any method is a failure of the harness, and ends the run. All methods that heal
/// must be idempotent. For example, healing also starts nodes that may be running.
pub trait Target: Sync {
    /// Returns the IDs of all nodes, in a fixed order.
    fn nodes(&self) -> Vec<u64>;

    /// Returns the current leader, if known. The result may be stale by the time it is used.
    fn leader(&self) -> impl Future<Output = Option<u64>> + Send;

    /// Kills a process and waits for it to exit.
    fn kill(&self, node: u64) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Restarts a killed process with its existing data.
    fn start(&self, node: u64) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Pauses a process.
    fn pause(&self, node: u64) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Resumes a paused process.
    fn resume(&self, node: u64) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Slows down a node's disk, or restores its normal speed.
    fn slow_disk(&self, node: u64, slow: bool) -> impl Future<Output = anyhow::Result<()>> + Send {
        let _disk = (node, slow);
        async { anyhow::bail!("this target does not support the slow-disk fault") }
    }

    /// Makes a node's fsyncs hang until [`Target::slow_disk`] is called with `false`.
    fn hang_disk(&self, node: u64) -> impl Future<Output = anyhow::Result<()>> + Send {
        let _disk = node;
        async { anyhow::bail!("this target does not support the hung-disk fault") }
    }

    /// Shuts a process down gracefully and waits for it to exit.
    fn shut_down(&self, node: u64) -> impl Future<Output = anyhow::Result<()>> + Send {
        self.kill(node)
    }

    /// Offsets a node's wall clock by `ahead_ms`, which may be negative. Zero removes the skew.
    #[doc(alias = "clock skew")]
    fn set_date(
        &self,
        node: u64,
        ahead_ms: i64,
    ) -> impl Future<Output = anyhow::Result<()>> + Send {
        let _date = (node, ahead_ms);
        async { anyhow::bail!("this target does not support the clock fault") }
    }

    /// Starts a membership change, for example by removing the member.
    fn begin_change(
        &self,
        node: u64,
        change: Change,
    ) -> impl Future<Output = anyhow::Result<()>> + Send {
        let _change = (node, change);
        async { anyhow::bail!("this target does not support the members fault") }
    }

    /// Completes a membership change, after which every machine runs a member again.
    fn end_change(
        &self,
        node: u64,
        change: Change,
    ) -> impl Future<Output = anyhow::Result<()>> + Send {
        self.begin_change(node, change)
    }

    /// Cuts `links` and heals all others.
    fn block(&self, links: &BTreeSet<Link>) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Adds a one-way latency of `by` to `links`, and heals all others.
    fn delay(
        &self,
        links: &BTreeSet<Link>,
        by: Duration,
    ) -> impl Future<Output = anyhow::Result<()>> + Send {
        let _long = (links, by);
        async { anyhow::bail!("this target does not support the delay fault") }
    }

    /// Heals all links immediately. Returns the number of bytes and connections that were affected
    /// since [`Target::block`] or [`Target::delay`]. Zero means that the fault had no effect.
    fn heal(&self) -> impl Future<Output = anyhow::Result<u64>> + Send;
}
