//! The faults and admin operations that a simulation can inject.
//!
//! A [`Fault`] is plain data: a [`Kind`] with its parameters, which usually include a target
//! (`FaultTarget`). The `plan` schedules faults, and the
//! nemesis injects them. A new fault needs a variant of [`Fault`], a row in the table of kinds, and
//! an arm in `nemesis::inject`.

use std::{fmt, num::NonZeroU32, str::FromStr, time::Duration};

use rand::{RngExt, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use sixbells::Mode;

use super::{millis, one_of};

/// The target of a fault. It is resolved to a node when the fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FaultTarget {
    /// The current leader.
    Leader,
    /// A running node other than the leader. The index wraps around.
    Follower(u64),
}

/// The shape of a network partition. A `u64` parameter is the seed for shuffling the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartitionShape {
    /// One node is isolated from its peers in both directions.
    Alone(FaultTarget),
    /// One node's messages to its peers are dropped.
    Mute(FaultTarget),
    /// Messages to one node from its peers are dropped.
    Deaf(FaultTarget),
    /// The nodes are split into two random halves.
    Halves(u64),
    /// Two halves cannot reach each other, but both can reach one bridge node.
    Bridge(u64),
    /// Every node reaches a different majority, as in Jepsen's majorities ring.
    Ring(u64),
    /// The link between two nodes is cut.
    Pair(u64),
    /// One node is partitioned from all clients.
    Clients(FaultTarget),
}

/// The circumstances in which recovery is forced on a node whose peers are still alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Split {
    /// The peers reject the node's connections.
    Refused,
    /// The node is partitioned from its peers.
    CutOff,
    /// The node is partitioned from its peers, and a new node joins it during the partition.
    Grown,
}

/// A fault or an admin operation, with its parameters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Fault {
    /// Kills a process (`kill -9`) and restarts it when the fault ends. Unsynced writes survive.
    Kill(FaultTarget),
    /// Cuts one host's power. Writes that were not fsynced may be lost or torn.
    Power(FaultTarget),
    /// Cuts one host's power during disk I/O, after the given number of disk operations.
    PowerDuring(FaultTarget, u32),
    /// Cuts the power of all hosts.
    Blackout,
    /// Pauses a process, as with `SIGSTOP` and `SIGCONT`.
    Pause(FaultTarget),
    /// Partitions the network.
    Partition(PartitionShape),
    /// Drops messages with the given probability.
    Loss(f64),
    /// Duplicates messages with the given probability. A duplicate may arrive much later.
    Duplicates(f64),
    /// Delays all messages to and from one host by up to the given duration.
    SlowLinks(FaultTarget, Duration),
    /// Resets one host's connections repeatedly.
    Resets(FaultTarget),
    /// Makes one host's clock run at the given rate.
    ClockRate(FaultTarget, f64),
    /// Makes one host's clock jump forward.
    ClockJump(FaultTarget, Duration),
    /// Slows the leader's clock, speeds up all others, and partitions the leader from its peers but
    /// not from clients. Lease-based reads would return stale data under this fault.
    Skew,
    /// Makes the next fsync fail.
    SyncFails(FaultTarget),
    /// Runs out of disk space after the given number of bytes, until the fault ends.
    DiskFull(FaultTarget, u64),
    /// Multiplies the fsync latency by the given factor.
    SlowDisk(FaultTarget, u32),
    /// Blocks disk operations until the fault ends.
    Stall(FaultTarget),
    /// Flips a bit on a stopped node's disk. The node must refuse to start, and is then replaced.
    Rot(FaultTarget),
    /// Restarts a node with an empty disk under its old ID. The cluster must reject the node, which
    /// is then replaced.
    LostDisk(FaultTarget),
    /// Restarts a node with its existing disk at a new address.
    Move(FaultTarget),
    /// Adds a voter.
    Add,
    /// Removes a member.
    Remove(FaultTarget),
    /// Transfers leadership to another voter. The index wraps around.
    Transfer(u64),
    /// Takes a snapshot on every node.
    Snapshots,
    /// Restarts a node gracefully.
    Restart(FaultTarget),
    /// Restarts all nodes gracefully, one at a time.
    RollingRestart,
    /// Restarts the next node on the new application version. It has no effect unless the cluster
    /// started on an old version.
    Upgrade,
    /// Takes a backup through a node. After the run, the last backups are restored and checked.
    Backup(FaultTarget),
    /// Sets one host's wall clock ahead by the given duration, until the fault ends.
    WrongDate(FaultTarget, Duration),
    /// Loses a majority of the disks and forces a recovery on a surviving node. Ends the run.
    Recover,
    /// Rejects connections on some links instead of dropping messages, as a node with a different
    /// secret would.
    Refusal(PartitionShape),
    /// Changes all addresses at once, and configures every node with the new ones. Ends the run.
    MoveAll,
    /// Changes all addresses but one at once. Each node is configured with only its own new
    /// address. Ends the run.
    MoveMost(FaultTarget),
    /// Provokes a split brain by forcing a recovery on a node whose peers are alive. Ends the run.
    SplitBrain(FaultTarget, Split),
    /// Restarts a node with an empty disk and itself as its only peer. Ends the run.
    FreshStart(FaultTarget),
    /// Enables the buggify points in the bit mask, so that the library takes rare code paths
    /// frequently. Requires the `plant` feature.
    RareBranches(u64),
    /// Limits the links between one node and its peers to the given number of bytes per second.
    Bandwidth(FaultTarget, NonZeroU32),
    /// Makes each `apply` call on one host take the given duration, or until the fault ends.
    /// Requires the `plant` feature.
    SlowApply(FaultTarget, Duration),
    /// Makes each linearizable read on one host take the given duration, which delays `apply`.
    /// Requires the `plant` feature.
    SlowQuery(FaultTarget, Duration),
}

/// When in a run a kind of fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The mode does not support it.
    Never,
    /// During the safety phase, on the main schedule.
    Safety,
    /// During the safety phase, on a schedule of its own, so that it overlaps the other faults.
    Overlay,
    /// Like `Overlay`, but with few faults, which last long enough for a slow leader to transfer
    /// its leadership.
    Slowdown,
    /// On the healed cluster, where it must succeed.
    Liveness,
    SafetyAndLiveness,
    /// As the last step of a run.
    Ending,
}

impl Phase {
    /// Whether the fault is one of a plan's timed steps.
    pub fn is_timed(self) -> bool {
        matches!(self, Self::Safety | Self::Overlay | Self::Slowdown | Self::SafetyAndLiveness)
    }
}

macro_rules! kinds {
    (|$rng:ident, $target:ident, $number:ident|
        $($kind:ident $name:literal, $strong:ident, $eventual:ident $(, $($parameter:expr),+)?;)*
    ) => {
        /// The kind of a [`Fault`], without its parameters.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Kind { $(#[doc = concat!("See [`Fault::", stringify!($kind), "`].")] $kind),* }

        impl Kind {
            /// All fault kinds.
            pub const ALL: &[Kind] = &[$(Kind::$kind),*];

            /// Returns the fault's name, such as `slow-disk`.
            pub fn name(self) -> &'static str {
                match self { $(Kind::$kind => $name),* }
            }

            /// Returns the coverage point that a run hits when a fault of this kind fires.
            #[doc(hidden)]
            pub fn coverage_point(self) -> &'static str {
                match self { $(Kind::$kind => concat!("fault: ", $name)),* }
            }

            #[doc(hidden)]
            pub fn phase(self, mode: Mode) -> Phase {
                match (self, mode) {
                    $((Kind::$kind, Mode::Strong) => Phase::$strong,
                    (Kind::$kind, Mode::Eventual) => Phase::$eventual,)*
                }
            }

            /// Generates a fault of this kind with random parameters, for a cluster of `nodes` nodes.
            pub fn draw(self, $rng: &mut SmallRng, nodes: u64) -> Fault {
                let $number = $rng.random_range(0..1_000);
                let $target = FaultTarget::draw($rng, nodes);
                match self { $(Kind::$kind => Fault::$kind $(($($parameter),+))?),* }
            }
        }

        impl Fault {
            /// Returns the fault's kind.
            pub fn kind(&self) -> Kind {
                match self { $(Fault::$kind { .. } => Kind::$kind),* }
            }
        }
    };
}

// Each row has the variant, its name, its phase in strong and in eventual mode, and its parameters.
//
// Eventual mode has no leader, and changes its membership in scenarios of its own. It may lose the
// writes on a lost disk, and a backup has every acknowledged write only once the members converge.
kinds! { |rng, target, number|
    Kill "kill", Safety, Safety, target;
    Power "power", Safety, Safety, target;
    PowerDuring "power-during", Safety, Safety, target, rng.random_range(1..60);
    Blackout "blackout", Safety, Safety;
    Pause "pause", Safety, Safety, target;
    Partition "partition", Safety, Safety, random_partition(rng, target, number);
    Loss "loss", Safety, Safety, rng.random_range(0.01..0.4);
    Duplicates "duplicates", Safety, Safety, rng.random_range(0.05..0.5);
    SlowLinks "slow-links", Safety, Safety, target, millis(rng.random_range(20..800));
    Resets "resets", Safety, Safety, target;
    ClockRate "clock-rate", Safety, Safety, target, one_of(rng, [0.3, 0.7, 1.4, 3.0]);
    ClockJump "clock-jump", Safety, Safety, target, millis(rng.random_range(10..60_000));
    Skew "skew", Safety, Safety;
    SyncFails "sync-fails", Safety, Safety, target;
    DiskFull "disk-full", Safety, Safety, target, rng.random_range(0..4_000);
    SlowDisk "slow-disk", Safety, Safety, target, rng.random_range(5..100);
    Stall "stall", Safety, Safety, target;
    Rot "rot", Safety, Never, target;
    LostDisk "lost-disk", SafetyAndLiveness, Never, target;
    Move "move", Safety, Never, target;
    Add "add", SafetyAndLiveness, Never;
    Remove "remove", SafetyAndLiveness, Never, target;
    Transfer "transfer", SafetyAndLiveness, Never, number;
    Snapshots "snapshots", SafetyAndLiveness, Never;
    Restart "restart", Safety, Safety, target;
    RollingRestart "rolling-restart", SafetyAndLiveness, Safety;
    Upgrade "upgrade", Safety, Overlay;
    Backup "backup", SafetyAndLiveness, Liveness, target;
    Recover "recover", Ending, Never;
    WrongDate "wrong-date", Safety, Safety, target, Duration::from_secs(rng.random_range(1..7_200));
    Refusal "refusal", Overlay, Overlay, random_partition(rng, target, number);
    MoveAll "move-all", Ending, Never;
    MoveMost "move-most", Ending, Never, target;
    SplitBrain "split-brain", Ending, Never,
        target, one_of(rng, [Split::Refused, Split::CutOff, Split::Grown]);
    FreshStart "fresh-start", Ending, Never, target;
    RareBranches "rare-branches", Overlay, Overlay, rng.random();
    Bandwidth "bandwidth", Slowdown, Slowdown, target, kib(one_of(rng, [1, 4, 16]));
    SlowApply "slow-apply", Slowdown, Never,
        target, one_of(rng, [millis(20), millis(500), Duration::MAX]);
    SlowQuery "slow-query", Slowdown, Never, target, millis(one_of(rng, [300, 3_500]));
}

impl FaultTarget {
    /// Picks the leader half of the time, and otherwise one of the followers.
    #[doc(hidden)]
    pub fn draw(rng: &mut SmallRng, nodes: u64) -> Self {
        if rng.random_bool(0.5) { Self::Leader } else { Self::Follower(rng.random_range(0..nodes)) }
    }
}

/// Converts a number of KiB to bytes.
pub fn kib(count: u32) -> NonZeroU32 {
    NonZeroU32::new(count * 1_024).unwrap_or(NonZeroU32::MIN)
}

fn random_partition(rng: &mut SmallRng, target: FaultTarget, shuffle_seed: u64) -> PartitionShape {
    let cuts = [
        PartitionShape::Alone(target),
        PartitionShape::Mute(target),
        PartitionShape::Deaf(target),
        PartitionShape::Halves(shuffle_seed),
        PartitionShape::Bridge(shuffle_seed),
        PartitionShape::Ring(shuffle_seed),
        PartitionShape::Pair(shuffle_seed),
        PartitionShape::Clients(target),
    ];
    one_of(rng, cuts)
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Kind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Kind::ALL.iter().copied().find(|kind| kind.name() == name).ok_or_else(|| {
            let names: Vec<&str> = Kind::ALL.iter().map(|kind| kind.name()).collect();
            format!("unknown fault {name:?}; expected one of: {}", names.join(", "))
        })
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn kind_round_trips_through_fault_and_name() {
        let mut rng = SmallRng::seed_from_u64(1);
        for kind in Kind::ALL {
            assert_eq!(kind.draw(&mut rng, 3).kind(), *kind);
            assert_eq!(kind.name().parse(), Ok(*kind));
        }
        assert!("fire".parse::<Kind>().unwrap_err().contains("kill, power"));
    }
}
