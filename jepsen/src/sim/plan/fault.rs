//! The faults and admin operations that a simulation can inject.
//!
//! A [`Fault`] is plain data: a [`Kind`] with its parameters, which usually include a target
//! ([`FaultTarget`]). The [`plan`](crate::sim::plan) schedules faults, and the
//! nemesis injects them.

use std::{fmt, str::FromStr, time::Duration};

use rand::{RngExt, rngs::SmallRng, seq::IndexedRandom};
use serde::{Deserialize, Serialize};

use super::operator_action::OperatorAction;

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
    /// Rolls a node's disk back to an older copy.
    OlderDisk(FaultTarget),
    /// Starts a clone of a node's disk on another host.
    CopiedDisk(FaultTarget),
    /// Restarts a node on an empty disk, which must be refused, and then gives it its own disk back.
    ReturningDisk(FaultTarget),
    /// Isolates a node. Each side then tries to remove a member of the other side.
    RemoveBoth(FaultTarget),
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
    /// One step of the random sequence of admin operations that ends a run.
    Order {
        /// The operator's action.
        order: OperatorAction,
        /// Whether the next action starts without waiting for this one to complete.
        hurry: bool,
    },
    /// Enables the buggify points in the bit mask, so that the library takes rare code paths
    /// frequently. Requires the `plant` feature.
    RareBranches(u64),
    /// Isolates a node while both sides accept writes, and decommissions it when the partition
    /// heals.
    Close(FaultTarget),
    /// Isolates a node whose wall clock is behind, and then restarts it with the clock ahead by the
    /// given duration.
    WrongStart(FaultTarget, Duration),
}

macro_rules! kinds {
    ($($kind:ident $name:literal),* $(,)?) => {
        /// The kind of a [`Fault`], without its parameters.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Kind { $(#[doc = concat!("See [`Fault::", stringify!($kind), "`].")] $kind),* }

        impl Kind {
            /// All fault kinds.
            pub const ALL: &[Kind] = &[$(Kind::$kind),*];

            /// Returns the name used on the command line.
            pub fn name(self) -> &'static str {
                match self { $(Kind::$kind => $name),* }
            }

            /// Returns the coverage point that a run hits when a fault of this kind fires.
            pub fn reached(self) -> &'static str {
                match self { $(Kind::$kind => concat!("fault: ", $name)),* }
            }
        }
    };
}

kinds! {
    Kill "kill", Power "power", PowerDuring "power-during", Blackout "blackout", Pause "pause",
    Partition "partition", Loss "loss", Duplicates "duplicates", SlowLinks "slow-links",
    Resets "resets", ClockRate "clock-rate", ClockJump "clock-jump", Skew "skew",
    SyncFails "sync-fails", DiskFull "disk-full", SlowDisk "slow-disk", Stall "stall", Rot "rot",
    LostDisk "lost-disk", Move "move", Add "add", Remove "remove", Transfer "transfer", Snapshots "snapshots",
    Restart "restart", RollingRestart "rolling-restart", Upgrade "upgrade", Backup "backup", Recover "recover",
    WrongDate "wrong-date", OlderDisk "older-disk", CopiedDisk "copied-disk", ReturningDisk "returning-disk",
    RemoveBoth "remove-both", Refusal "refusal", MoveAll "move-all", MoveMost "move-most", SplitBrain "split-brain", FreshStart "fresh-start",
    Order "orders", RareBranches "rare-branches", Close "close", WrongStart "wrong-start",
}

impl Kind {
    /// Kinds that can be planned for the healed cluster, where they must succeed.
    pub const CALM: &[Kind] = &[
        Kind::Transfer,
        Kind::Snapshots,
        Kind::Add,
        Kind::Remove,
        Kind::LostDisk,
        Kind::RollingRestart,
        Kind::Backup,
        Kind::Recover,
        Kind::OlderDisk,
        Kind::CopiedDisk,
        Kind::ReturningDisk,
    ];

    /// Scenarios that end a run, in addition to [`Kind::Recover`]. A plan has at most one, and only
    /// if it has three or more nodes.
    pub const ENDINGS: &[Kind] =
        &[Kind::MoveAll, Kind::MoveMost, Kind::SplitBrain, Kind::FreshStart];

    /// Kinds that apply only to eventual mode.
    pub const EVENTUAL: &[Kind] = &[
        Kind::OlderDisk,
        Kind::CopiedDisk,
        Kind::ReturningDisk,
        Kind::RemoveBoth,
        Kind::Close,
        Kind::WrongStart,
    ];

    /// Kinds that eventual-mode plans draw after the basic ones, so that enabling them does not
    /// change the faults that a seed has already drawn.
    pub const EVENTUAL_LATER: &[Kind] =
        &[Kind::RemoveBoth, Kind::Backup, Kind::Upgrade, Kind::WrongStart, Kind::Close];

    /// Kinds that apply only to strong mode, unless they are also in [`Kind::EVENTUAL_LATER`].
    pub const STRONG: &[Kind] = &[
        Kind::Rot,
        Kind::LostDisk,
        Kind::Move,
        Kind::Add,
        Kind::Remove,
        Kind::Transfer,
        Kind::Snapshots,
        Kind::Upgrade,
        Kind::Backup,
        Kind::Recover,
        Kind::MoveAll,
        Kind::MoveMost,
        Kind::SplitBrain,
        Kind::FreshStart,
        Kind::Order,
    ];

    /// Generates a fault of this kind with random parameters, for a cluster of `nodes` nodes.
    pub fn draw(self, rng: &mut SmallRng, nodes: u64) -> Fault {
        let number = rng.random_range(0..1_000);
        let target = if rng.random_bool(0.5) {
            FaultTarget::Leader
        } else {
            FaultTarget::Follower(rng.random_range(0..nodes))
        };

        match self {
            Kind::Kill => Fault::Kill(target),
            Kind::Power => Fault::Power(target),
            Kind::PowerDuring => Fault::PowerDuring(target, rng.random_range(1..60)),
            Kind::Blackout => Fault::Blackout,
            Kind::Pause => Fault::Pause(target),
            Kind::Partition => Fault::Partition(random_partition(rng, target, number)),
            Kind::Loss => Fault::Loss(rng.random_range(0.01..0.4)),
            Kind::Duplicates => Fault::Duplicates(rng.random_range(0.05..0.5)),
            Kind::SlowLinks => {
                Fault::SlowLinks(target, Duration::from_millis(rng.random_range(20..800)))
            }
            Kind::Resets => Fault::Resets(target),
            Kind::ClockRate => {
                Fault::ClockRate(target, *[0.3, 0.7, 1.4, 3.0].choose(rng).unwrap_or(&2.0))
            }
            Kind::ClockJump => {
                Fault::ClockJump(target, Duration::from_millis(rng.random_range(10..60_000)))
            }
            Kind::Skew => Fault::Skew,
            Kind::SyncFails => Fault::SyncFails(target),
            Kind::DiskFull => Fault::DiskFull(target, rng.random_range(0..4_000)),
            Kind::SlowDisk => Fault::SlowDisk(target, rng.random_range(5..100)),
            Kind::Stall => Fault::Stall(target),
            Kind::Rot => Fault::Rot(target),
            Kind::LostDisk => Fault::LostDisk(target),
            Kind::Move => Fault::Move(target),
            Kind::Add => Fault::Add,
            Kind::Remove => Fault::Remove(target),
            Kind::Transfer => Fault::Transfer(number),
            Kind::Snapshots => Fault::Snapshots,
            Kind::Restart => Fault::Restart(target),
            Kind::RollingRestart => Fault::RollingRestart,
            Kind::Upgrade => Fault::Upgrade,
            Kind::Backup => Fault::Backup(target),
            Kind::RemoveBoth => Fault::RemoveBoth(target),
            Kind::Close => Fault::Close(target),
            Kind::WrongStart => {
                let seconds = [60, 86_400, 300 * 86_400, 80 * 365 * 86_400];
                Fault::WrongStart(target, Duration::from_secs(*seconds.choose(rng).unwrap_or(&60)))
            }
            Kind::Recover => Fault::Recover,
            Kind::WrongDate => {
                Fault::WrongDate(target, Duration::from_secs(rng.random_range(1..7_200)))
            }
            Kind::OlderDisk => Fault::OlderDisk(target),
            Kind::CopiedDisk => Fault::CopiedDisk(target),
            Kind::ReturningDisk => Fault::ReturningDisk(target),
            Kind::Refusal => Fault::Refusal(random_partition(rng, target, number)),
            Kind::MoveAll => Fault::MoveAll,
            Kind::MoveMost => Fault::MoveMost(target),
            Kind::SplitBrain => {
                let splits = [Split::Refused, Split::CutOff, Split::Grown];
                Fault::SplitBrain(target, *splits.choose(rng).unwrap_or(&Split::CutOff))
            }
            Kind::FreshStart => Fault::FreshStart(target),
            Kind::Order => Fault::Order { order: OperatorAction::random(rng), hurry: false },
            Kind::RareBranches => Fault::RareBranches(rng.random()),
        }
    }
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
    *cuts.choose(rng).unwrap_or(&PartitionShape::Alone(target))
}

impl Fault {
    /// Returns the fault's kind.
    pub fn kind(&self) -> Kind {
        match self {
            Fault::Kill(_) => Kind::Kill,
            Fault::Power(_) => Kind::Power,
            Fault::PowerDuring(..) => Kind::PowerDuring,
            Fault::Blackout => Kind::Blackout,
            Fault::Pause(_) => Kind::Pause,
            Fault::Partition(_) => Kind::Partition,
            Fault::Loss(_) => Kind::Loss,
            Fault::Duplicates(_) => Kind::Duplicates,
            Fault::SlowLinks(..) => Kind::SlowLinks,
            Fault::Resets(_) => Kind::Resets,
            Fault::ClockRate(..) => Kind::ClockRate,
            Fault::ClockJump(..) => Kind::ClockJump,
            Fault::Skew => Kind::Skew,
            Fault::SyncFails(_) => Kind::SyncFails,
            Fault::DiskFull(..) => Kind::DiskFull,
            Fault::SlowDisk(..) => Kind::SlowDisk,
            Fault::Stall(_) => Kind::Stall,
            Fault::Rot(_) => Kind::Rot,
            Fault::LostDisk(_) => Kind::LostDisk,
            Fault::Move(_) => Kind::Move,
            Fault::Add => Kind::Add,
            Fault::Remove(_) => Kind::Remove,
            Fault::Transfer(_) => Kind::Transfer,
            Fault::Snapshots => Kind::Snapshots,
            Fault::Restart(_) => Kind::Restart,
            Fault::RollingRestart => Kind::RollingRestart,
            Fault::Upgrade => Kind::Upgrade,
            Fault::Backup(_) => Kind::Backup,
            Fault::RemoveBoth(_) => Kind::RemoveBoth,
            Fault::Close(_) => Kind::Close,
            Fault::WrongStart(..) => Kind::WrongStart,
            Fault::Recover => Kind::Recover,
            Fault::WrongDate(..) => Kind::WrongDate,
            Fault::OlderDisk(_) => Kind::OlderDisk,
            Fault::CopiedDisk(_) => Kind::CopiedDisk,
            Fault::ReturningDisk(_) => Kind::ReturningDisk,
            Fault::Refusal(_) => Kind::Refusal,
            Fault::MoveAll => Kind::MoveAll,
            Fault::MoveMost(_) => Kind::MoveMost,
            Fault::SplitBrain(..) => Kind::SplitBrain,
            Fault::FreshStart(_) => Kind::FreshStart,
            Fault::Order { .. } => Kind::Order,
            Fault::RareBranches(_) => Kind::RareBranches,
        }
    }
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
