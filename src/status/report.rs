//! The diagnostic report that each member contributes to a [diagnosis](crate::why).
//!
//! Other builds may know more or fewer fields, so reports are encoded by field name, and missing
//! fields take their defaults. Each error message comes with an [`ErrorCode`].
//!
//! Field names are part of the wire format. In them, a `fact` is an error code, and a `way` is the
//! network path to a peer.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

use super::{
    cause::Cause, healing::Occupant, health::Health, log_reach::LogReach, strong::Status,
    tls::TlsStatus,
};
use crate::{
    error::{CodedError, ErrorCode},
    types::ids::{LogId, NodeId},
};

/// One member's diagnostic data in strong mode: its status, connectivity and recent load.
///
/// [`Why`](crate::Why) derives its findings from the reports of all reachable members.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The member's status.
    pub status: Status,
    /// The random ID that tells the member's cluster from others of the same name, or 0 if unknown.
    #[serde(default)]
    pub cluster_id: u64,
    /// Identifies the member's process. It differs after each restart, and between copies of a data
    /// directory. 0 if unknown.
    #[serde(default)]
    pub incarnation: u64,
    /// The peers whose node ID and address now belong to another cluster, with that cluster's ID.
    #[serde(default)]
    pub in_other_cluster: BTreeMap<u64, u64>,
    /// The member's wall-clock time, in milliseconds since the Unix epoch.
    #[doc(alias = "wall_time")]
    #[serde(default)]
    pub date_ms: u64,
    /// A lower bound on how far the member's wall clock is ahead of the clock of the node that
    /// collected the report, in milliseconds. Negative if it is behind.
    #[serde(default)]
    pub ahead_ms: i64,
    /// The member's uptime, in milliseconds.
    #[serde(default)]
    pub up_ms: u64,
    /// The `peers` list that the member was started with.
    #[serde(default)]
    pub peers: BTreeMap<u64, String>,
    /// The member's current address, if it differs from the address in the membership.
    #[serde(default)]
    pub moved_to: Option<String>,
    /// For each peer, the round-trip time in microseconds, or the error if it is unreachable.
    #[doc(alias = "rtt")]
    #[serde(default)]
    pub ways: BTreeMap<u64, Result<u64, String>>,
    /// The peers whose probes reached this member in the last few seconds.
    #[serde(default)]
    pub heard: Vec<u64>,
    /// Per-second statistics for the last two minutes, oldest first.
    #[serde(default)]
    pub seconds: Vec<StatsSample>,
    /// How long the current log write has been pending, in microseconds.
    #[serde(default)]
    pub log_waits_us: u64,
    /// Outgoing snapshot transfers that have failed, by recipient.
    #[serde(default)]
    pub snapshots: BTreeMap<u64, SnapshotSendFailure>,
    /// Outgoing snapshot transfers in progress, by recipient.
    #[serde(default)]
    pub copies: BTreeMap<u64, SnapshotProgress>,
    /// The stop reasons that peers reported to this member before they exited.
    #[doc(alias = "peer_stop_reasons")]
    #[serde(default)]
    pub last_words: BTreeMap<u64, String>,
    /// How long a membership change has been incomplete, in milliseconds: either in joint
    /// consensus, or with a caught-up learner awaiting promotion.
    #[serde(default)]
    pub changing_ms: Option<u64>,
    /// Free space on the file system that holds the data directory.
    #[serde(default)]
    pub disk_free_bytes: Option<u64>,
    /// The number of requests in flight.
    #[serde(default)]
    pub in_flight: u64,
    /// The limit on requests in flight.
    #[serde(default)]
    pub in_flight_max: u64,
    /// A description of the limit that caused the member's latest rejection, however long ago.
    #[serde(default)]
    pub last_limit_reached: Option<String>,
    /// The longest round trip to a majority that a leader can tolerate, in microseconds.
    #[serde(default)]
    pub round_trip_max_us: u64,
    /// The member's active warnings, with their causes.
    #[doc(alias = "warnings")]
    #[serde(default)]
    pub troubles: Vec<MemberWarning>,
    /// The error code of [`Status::fault`].
    #[serde(default)]
    pub fault_fact: Option<ErrorCode>,
    /// The error code for each unreachable peer in [`ways`](Self::ways).
    #[serde(default)]
    pub way_facts: BTreeMap<u64, ErrorCode>,
    /// The error code for each stop reason in [`last_words`](Self::last_words).
    #[serde(default)]
    pub last_facts: BTreeMap<u64, ErrorCode>,
    /// The leader's ID, if this member receives its messages but cannot send requests to it.
    #[serde(default)]
    pub follows: Option<u64>,
    /// Whether the member has no leader and is unreachable at its address in the membership.
    #[serde(default)]
    pub is_misplaced: bool,
    /// The parameters for a forced recovery from this member, if it cannot reach a majority and the
    /// unreachable voters may be lost.
    #[serde(default)]
    pub recovery: Option<Recovery>,
    /// How long the oldest committed entry has been waiting for `apply`, in microseconds.
    #[serde(default)]
    pub apply_delay_us: u64,
    /// How long the current call to `apply` or `tick` has been running, in microseconds.
    #[serde(default)]
    pub apply_running_us: u64,
    /// On the leader, how long the oldest unfinished write has been in the log, in microseconds.
    #[serde(default)]
    pub write_delay_us: u64,
    /// The result of the member's readiness check, which includes the liveness check.
    #[serde(default)]
    pub readiness: Health,
    /// The member's [preferred leader](crate::Builder::prefer_leader).
    #[serde(default)]
    pub preferred_leader: Option<u64>,
    /// The peers that are replaying their log at startup, each with the number of entries left.
    #[serde(default)]
    pub replaying: BTreeMap<u64, u64>,
    /// The member's position in the list, if it is a [replica](crate::Node::replica).
    #[serde(default)]
    pub position: Option<u64>,
    /// Whether the member has [`catch_panics`](crate::Builder::catch_panics).
    #[serde(default)]
    pub(crate) catches_panics: Option<bool>,
    /// The voters at whose address this member has met another data directory.
    #[serde(default)]
    pub(crate) occupants: BTreeMap<u64, Occupant>,
    /// The member's TLS settings, or `None` if its transport does not report them.
    #[serde(default)]
    pub tls: Option<TlsStatus>,
    /// How far back the member's log would reach, or `None` if it has not grown in the last hour.
    #[serde(default)]
    pub log_reach: Option<LogReach>,
    /// Whether the member has restarted too recently to know the rate of writes.
    #[serde(default)]
    pub(crate) is_log_rate_unknown: bool,
    /// Whether the member would form a cluster if all disks were empty.
    #[serde(default)]
    pub(crate) may_bootstrap: Option<bool>,
}

/// The parameters for a forced recovery after quorum loss.
///
/// `Display` gives the value for `SIXBELLS_RECOVER`. Forced recovery can lose acknowledged writes,
/// and a node cannot tell a lost member from a partitioned one. Read [`docs/recovery.md`] first.
///
/// [`docs/recovery.md`]: https://docs.rs/crate/sixbells/latest/source/docs/recovery.md
#[doc(alias("forced recovery", "disaster recovery"))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Recovery {
    /// The members that the surviving node cannot reach.
    pub lost: Vec<u64>,
    /// The last entry in the surviving node's log.
    pub last: LogId,
}

impl Recovery {
    /// Explains how to force recovery on `survivor`, with the risks ahead of the setting.
    pub(crate) fn instructions(&self, survivor: &str) -> String {
        format!(
            "last resort: forced recovery can lose acknowledged writes, and causes split brain \
             if the unreachable voters are still running. Continue only if those voters are \
             permanently lost, and not just restarting or partitioned. Read docs/recovery.md, \
             then restart {survivor} with {}",
            self.setting()
        )
    }

    pub(crate) fn setting(&self) -> String {
        format!("SIXBELLS_RECOVER={self}")
    }
}

impl fmt::Display for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lost: Vec<String> = self.lost.iter().map(u64::to_string).collect();
        write!(f, "{}@{}", lost.join(","), self.last)
    }
}

/// One member's statistics for a one-second interval.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename = "Second")]
#[non_exhaustive]
pub struct StatsSample {
    /// The member's Raft term.
    pub term: u64,
    /// The leader, if the member knew of one.
    pub leader: Option<u64>,
    /// Whether the term began with a leadership transfer, as far as this member knows.
    pub is_handed_over: bool,
    /// The number of commands applied.
    pub commands: u64,
    /// How many of those commands were duplicates: retries, or repeats of an idempotency key.
    pub repeated: u64,
    /// The number of automatic retries of commands without an idempotency key.
    pub resent: u64,
    /// The number of retries that waited for an earlier attempt that was still in flight. They do
    /// not reach the log, so `commands` and `repeated` exclude them.
    pub joined: u64,
    /// The number of commands rejected because of overload or because there was no leader.
    pub refused: u64,
    /// The number of commands whose outcome is unknown.
    pub failed: u64,
    /// Median commit latency, in microseconds.
    pub commit_p50_us: Option<u64>,
    /// 99th-percentile commit latency, in microseconds.
    pub commit_p99_us: Option<u64>,
    /// 99th-percentile log write latency, including fsync, in microseconds.
    #[doc(alias = "fsync")]
    pub sync_p99_us: Option<u64>,
}

/// The failed attempts to send a snapshot to a member.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename = "Sending")]
#[non_exhaustive]
pub struct SnapshotSendFailure {
    /// Milliseconds since the first attempt failed.
    pub for_ms: u64,
    /// The number of failed attempts.
    pub failures: u64,
    /// The error message of the latest attempt.
    pub reason: String,
    /// The error code of the latest attempt.
    pub fact: Option<ErrorCode>,
}

/// The progress of a snapshot transfer to a member.
#[doc(alias = "snapshot transfer")]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename = "Copying")]
#[non_exhaustive]
pub struct SnapshotProgress {
    /// Milliseconds since the transfer started.
    pub for_ms: u64,
    /// The number of bytes delivered. After the last byte, the recipient still has to load the
    /// snapshot.
    pub sent_bytes: u64,
    /// The snapshot's size. `None` while the sender is writing or verifying it.
    pub bytes: Option<u64>,
    /// Whether the sender still has all log entries after the snapshot. If not, the recipient will
    /// need another snapshot.
    pub is_log_kept: bool,
}

/// A warning raised by a member, with its cause.
#[doc(alias = "warning")]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
#[serde(rename = "Trouble")]
pub struct MemberWarning {
    /// The category of the problem.
    pub cause: Cause,
    /// The human-readable message.
    pub text: String,
}

impl Report {
    /// Returns the address that the member advertises, if it knows one.
    pub fn addr(&self) -> Option<&str> {
        let Status { id, voters, learners, .. } = &self.status;
        let recorded = voters.get(id).or(learners.get(id)).map(|member| &member.addr);
        self.moved_to.as_ref().or(recorded).or(self.peers.get(id)).map(String::as_str)
    }

    /// Creates a report with only a status.
    pub(crate) fn from_status(status: Status) -> Self {
        Self {
            status,
            cluster_id: 0,
            incarnation: 0,
            in_other_cluster: BTreeMap::new(),
            date_ms: 0,
            ahead_ms: 0,
            up_ms: 0,
            peers: BTreeMap::new(),
            moved_to: None,
            ways: BTreeMap::new(),
            heard: Vec::new(),
            seconds: Vec::new(),
            log_waits_us: 0,
            snapshots: BTreeMap::new(),
            copies: BTreeMap::new(),
            last_words: BTreeMap::new(),
            changing_ms: None,
            disk_free_bytes: None,
            in_flight: 0,
            in_flight_max: 0,
            last_limit_reached: None,
            round_trip_max_us: 0,
            troubles: Vec::new(),
            fault_fact: None,
            way_facts: BTreeMap::new(),
            last_facts: BTreeMap::new(),
            follows: None,
            is_misplaced: false,
            recovery: None,
            apply_delay_us: 0,
            apply_running_us: 0,
            write_delay_us: 0,
            readiness: Health::default(),
            preferred_leader: None,
            replaying: BTreeMap::new(),
            position: None,
            catches_panics: None,
            occupants: BTreeMap::new(),
            tls: None,
            log_reach: None,
            is_log_rate_unknown: false,
            may_bootstrap: None,
        }
    }

    /// Adds the peers' round-trip times or errors, and their stop reasons.
    pub(crate) fn with_peers(
        mut self,
        peer_rtts: BTreeMap<NodeId, Result<u64, CodedError>>,
        stop_reasons: BTreeMap<NodeId, CodedError>,
    ) -> Self {
        for (node, rtt) in peer_rtts {
            self.way_facts.extend(rtt.as_ref().err().map(|reason| (node, reason.code)));
            self.ways.insert(node, rtt.map_err(|reason| reason.text));
        }
        for (node, CodedError { code, text, .. }) in stop_reasons {
            self.last_facts.insert(node, code);
            self.last_words.insert(node, text);
        }
        self
    }

    /// Returns the peers that this member cannot reach, with the errors.
    pub(crate) fn unreachable_peers(&self) -> impl Iterator<Item = (NodeId, CodedError)> {
        let failed = self.ways.iter().filter_map(|(node, rtt)| Some((node, rtt.as_ref().err()?)));
        failed.map(|(node, text)| (*node, with_reported_code(self.way_facts.get(node), text)))
    }

    /// Returns the stop reasons that peers have reported to this member.
    pub(crate) fn stopped_peers(&self) -> impl Iterator<Item = (NodeId, CodedError)> {
        let all = self.last_words.iter();
        all.map(|(node, text)| (*node, with_reported_code(self.last_facts.get(node), text)))
    }

    /// Returns the reason that this member stopped, if it has.
    pub(crate) fn fault(&self) -> Option<CodedError> {
        Some(with_reported_code(self.fault_fact.as_ref(), self.status.fault.as_ref()?))
    }

    /// Returns the samples of the last `seconds` seconds, newest first.
    pub(crate) fn recent_samples(&self, seconds: usize) -> impl Iterator<Item = &StatsSample> {
        self.seconds.iter().rev().take(seconds)
    }
}

/// Pairs a message with the error code that a report has beside it.
pub(crate) fn with_reported_code(code: Option<&ErrorCode>, text: &str) -> CodedError {
    code.copied().unwrap_or(ErrorCode::Unknown).with_message(text)
}
