//! A node's status in strong mode, based only on its local state.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{
    encoding::payload::Encoding,
    types::{ids::LogId, text::printable, time::Time},
};

/// A leader that no majority has acknowledged for this long is considered deposed. This is longer
/// than an election takes.
pub(crate) const QUORUM_ACK_TIMEOUT: Duration = Duration::from_secs(2);

/// A node's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Role {
    /// Accepts commands and replicates them. A leader that is partitioned from the majority keeps
    /// this role but cannot commit; see [`Status::leads_a_quorum`].
    Leader,
    /// Replicates the leader's log, or is waiting for a leader.
    Follower,
    /// Is requesting votes in an election.
    Candidate,
    /// Replicates the log but does not vote: a reader, or a new member that is catching up.
    #[doc(alias("non-voter", "read replica"))]
    Learner,
    /// The node has stopped.
    Stopped,
}

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's address, as `host:port`.
    pub addr: String,
    /// A random ID that the node generated when it initialized its data directory.
    ///
    /// A node that returns with a different ID has lost its votes and log entries, so the other
    /// members reject it.
    pub disk: u64,
}

/// The status of a node in strong mode, from that node's point of view.
///
/// A partitioned or lagging node may have a stale view of the cluster. `Display` gives a one-line
/// summary.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Status {
    /// The cluster's name.
    pub cluster: String,
    /// The node's ID.
    pub id: u64,
    /// The node's role.
    pub role: Role,
    /// The leader, if this node knows one and is in contact with it in both directions.
    pub leader: Option<u64>,
    /// The node's current term.
    pub term: u64,
    /// The index of the last entry in the node's log, which may not be durable yet.
    pub last_log_index: Option<u64>,
    /// The last entry that the node knows to be committed.
    #[doc(alias = "commit index")]
    pub committed: Option<LogId>,
    /// The last entry that the node has applied to its state.
    pub applied: Option<LogId>,
    /// The last entry included in the node's latest snapshot.
    pub snapshot: Option<LogId>,
    /// The last entry removed by log compaction.
    pub purged: Option<LogId>,
    /// The voting members, by node ID.
    pub voters: BTreeMap<u64, Member>,
    /// The non-voting members, by node ID: readers, and new members awaiting promotion.
    pub learners: BTreeMap<u64, Member>,
    /// On the leader, each other member's replication lag in log entries. Members that have not
    /// responded to this leader yet are omitted.
    pub lag: BTreeMap<u64, u64>,
    /// On the leader, milliseconds since a majority (quorum) last acknowledged it. `None` before
    /// the first acknowledgement, and 0 if the leader is the only voter.
    pub quorum_ack_age_ms: Option<u64>,
    /// The number of client sessions retained for deduplication.
    pub sessions: u64,
    /// The number of idempotency keys retained for deduplication.
    pub idempotency_keys: u64,
    /// The number of retries that this process has deduplicated.
    pub duplicates: u64,
    /// The last log index at which this node's state hash matched another member's. See
    /// [`Config::state_hash_entries`](crate::Config::state_hash_entries).
    pub agreed: Option<u64>,
    /// The reason the node stopped, or `None` if it is running.
    pub fault: Option<String>,
    /// Problems that have not stopped the node, such as too little disk space for a snapshot.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The cluster's encoding for commands and state. `None` before the first command.
    #[serde(default)]
    pub encoding: Option<Encoding>,
    /// The application version that all members have agreed on. See
    /// [`StateMachine::RELEASE`](crate::StateMachine::RELEASE).
    #[serde(default)]
    pub release: u32,
    /// The progress of a [restore](crate::Builder::restore) in percent, or `None` if no restore is
    /// running. The cluster forms only after the restore finishes.
    #[serde(default)]
    pub restoring: Option<u8>,
    /// This node's estimate of the current cluster time, as [`At::time`](crate::At::time) would
    /// return it. `None` before the first command.
    #[serde(default)]
    pub time: Option<Time>,
    /// The [`learners`](Self::learners) that are readers and are not awaiting promotion. See
    /// [`Node::add_reader`](crate::Node::add_reader).
    #[serde(default)]
    pub readers: BTreeSet<u64>,
    /// On the leader, the number of committed log entries that each member has not applied yet,
    /// including the leader itself. Unlike [`lag`](Self::lag), this reveals a slow `apply`. It is
    /// measured about once per second. Members that have not responded recently are omitted.
    #[serde(default)]
    pub apply_lag: BTreeMap<u64, u64>,
    /// The application version that this node runs, or `None` if its sixbells build does not report
    /// it. While it is above [`release`](Self::release), an upgrade is unfinished.
    #[serde(default)]
    pub running_release: Option<u32>,
    /// The application version at which a replay of this node's log begins, or `None` if unknown.
    /// It reaches [`release`](Self::release) once a snapshot covers that version's activation. When
    /// it has done so on **every** member, the version's `at.release()` guards can be deleted.
    #[serde(default)]
    pub snapshot_release: Option<u32>,
}

impl Status {
    /// Returns whether this node is the leader and a majority (including itself) acknowledged it
    /// less than `within` ago.
    ///
    /// A partitioned leader keeps [`Role::Leader`], so the role alone does not show whether a node
    /// can commit. One second is a good value for `within`, because it exceeds the default election
    /// timeout. A new leader needs one round trip before this returns `true`.
    ///
    /// For up to `within` after a failover, both the old and the new leader may return `true`. The
    /// one with the higher [`term`](Self::term) is the current leader.
    #[doc(alias = "is_leader")]
    pub fn leads_a_quorum(&self, within: Duration) -> bool {
        self.role == Role::Leader
            && self.quorum_ack_age_ms.is_some_and(|age| Duration::from_millis(age) < within)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::Candidate => "candidate",
            Role::Learner => "learner",
            Role::Stopped => "stopped",
        })
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} of {:?}: {} in term {}", self.id, self.cluster, self.role, self.term)?;
        match self.leader {
            Some(leader) if leader == self.id => {}
            Some(leader) => write!(f, ", leader is node {leader}")?,
            None => f.write_str(", no leader known")?,
        }
        let index = |id: &Option<LogId>| id.map_or("none".into(), |id| id.index.to_string());
        write!(
            f,
            "; applied {}, committed {}, snapshot {}",
            index(&self.applied),
            index(&self.committed),
            index(&self.snapshot)
        )?;
        write!(f, "; voters {:?}", self.voters.keys().collect::<Vec<_>>())?;
        if !self.learners.is_empty() {
            write!(f, ", learners {:?}", self.learners.keys().collect::<Vec<_>>())?;
        }
        for (peer, lag) in self.lag.iter().filter(|(_, lag)| **lag > 0) {
            write!(f, "; node {peer} lags by {lag} entries")?;
        }
        if let Some(time) = self.time {
            write!(f, "; time {time}")?;
        }
        if let Some(percent) = self.restoring {
            write!(f, "; restoring a backup, {percent} % done")?;
        }
        if let Some(fault) = &self.fault {
            write!(f, "; stopped: {}", printable(fault))?;
        }
        self.warnings.iter().try_for_each(|warning| write!(f, "; warning: {}", printable(warning)))
    }
}
