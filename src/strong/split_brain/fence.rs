//! The state that requests check to see whether they must be rejected because of a split brain.
//!
//! [`SplitBrainFence`] has two levels:
//!
//! - The *write fence* rejects commands, new sessions and the start of a leader task. It is up
//!   while both an original cluster and its fork may be serving.
//! - The *read-write fence* also rejects linearizable and bounded-staleness reads, and everything
//!   else that needs a read barrier: new watches, backups, membership changes and leadership
//!   transfers on request. It is up if this cluster was bootstrapped by accident on empty disks,
//!   because its state is then not the real one.
//!
//! Local (stale) reads are never fenced, because they promise nothing about freshness. Nor are
//! status requests and Raft's own RPCs.
//!
//! The fence also stores the evidence on which it is raised. The decision to raise it is made by
//! `SplitBrainGuard`, from incoming messages, and by `SplitBrainDetector`, from polls. Evidence
//! expires, so the fence lifts once the other cluster is gone. All times are in microseconds of
//! uptime.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering},
};

use tokio::sync::Notify;

use super::rules::ForkedCluster;
use crate::{
    error::{Error, ErrorCode},
    runtime::sync::{Mutex, MutexGuard},
    status::strong::Member,
    types::ids::{ClusterId, NodeId},
};

/// How long a `ForeignContact` counts as evidence. A live member reconnects within seconds. A node
/// reports a contact to its peers for half of this time, and they keep the report for another half,
/// so no report outlasts the contact.
pub(super) const CONTACT_TTL_US: u64 = 30_000_000;

/// The time allowed for another member to restart. It is used in several ways:
///
/// - A leader that is seen less than this long after startup does not count for `had_leader`.
/// - A fork's claim that this node was removed is believed only after this long.
/// - A write fence lasts this long after it was last confirmed.
/// - Evidence that is passed between nodes expires after a half or a third of this time, so that it
///   expires before the sender's write fence does.
const RESTART_GRACE_US: u64 = 15_000_000;

/// How long a cluster counts as new, even if clients have written to it. If it was bootstrapped by
/// accident, a running member of the real cluster connects to it within this time.
const NEW_CLUSTER_PERIOD_US: u64 = 10_000_000;

/// A connection from a member of another cluster that expected a different disk ID. It suggests
/// that the other cluster is older, and that this one was bootstrapped by accident on empty disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ForeignContact {
    /// The node that made the connection.
    pub(super) from: u64,
    /// The node that was contacted: this one, or the peer that reported the contact.
    pub(super) to: u64,
    pub(super) at_us: u64,
}

/// How long to keep polling a fork after its last response.
const FORK_TTL_US: u64 = 3_600_000_000;

/// A fork that was recovered from one of this cluster's members. Its voters are remembered, because
/// they can keep serving after that member stops.
#[derive(Clone, Debug)]
pub(crate) struct KnownFork {
    pub(crate) cluster_id: ClusterId,
    pub(crate) voters: BTreeMap<NodeId, Member>,
    pub(crate) last_seen_us: u64,
}

/// What this node has observed about conflicting clusters.
#[derive(Debug, Default)]
struct SplitBrainEvidence {
    /// The known forks, keyed by the member that each was recovered from.
    forks: BTreeMap<u64, KnownFork>,
    /// The last contact from another cluster with this node.
    direct_contact: Option<ForeignContact>,
    /// The last such contact that a peer reported.
    reported_contact: Option<ForeignContact>,
    /// When this node last took part in bootstrapping its cluster.
    bootstrap_us: Option<u64>,
    /// When this node last had first-hand evidence that the original cluster is serving.
    original_seen_us: Option<u64>,
    /// When this node last had a live leader.
    leader_seen_us: u64,
    /// The members seen in this cluster since its last long period without a leader.
    members_seen: BTreeSet<u64>,
    /// When each fork's leader last confirmed that it rejects writes, keyed by recovered member.
    fork_fenced_us: BTreeMap<u64, u64>,
}

/// Which requests this node rejects because of a split brain, and why.
#[derive(Debug, Default)]
pub(crate) struct SplitBrainFence {
    /// Whether any fence may be up. This lets nearly every request skip the locks.
    may_be_up: AtomicBool,
    /// Set on a recovered node until its first split-brain check after startup.
    first_check_pending: AtomicBool,
    /// Why writes are fenced, and when that was last confirmed.
    write_fence: Mutex<Option<(String, u64)>>,
    /// Why both reads and writes are fenced.
    read_write_fence: Mutex<Option<String>>,
    /// Notified when the read-write fence goes up, so that it is persisted without delay.
    pub(crate) read_write_fence_raised: Notify,
    /// The members that now belong to a fork.
    forked_members: Mutex<BTreeSet<NodeId>>,
    /// When a fork first claimed that this node was removed.
    removal_claimed_us: Mutex<Option<u64>>,
    /// Whether this node has had a leader at least `RESTART_GRACE_US` after startup, which shows
    /// that its cluster is alive.
    had_leader: AtomicBool,
    evidence: Mutex<SplitBrainEvidence>,
}

impl SplitBrainFence {
    /// Creates the fence. If `is_recovered`, the node belongs to a fork and starts with writes
    /// fenced, because the original cluster may still exist.
    pub(crate) fn new(is_recovered: bool) -> Self {
        Self {
            may_be_up: AtomicBool::new(is_recovered),
            first_check_pending: AtomicBool::new(is_recovered),
            ..Self::default()
        }
    }

    /// Locks the set of members that now belong to a fork.
    pub(crate) fn forked_members(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.forked_members.lock()
    }

    /// Whether this node has had a leader at least `RESTART_GRACE_US` after startup.
    pub(crate) fn had_leader(&self) -> bool {
        self.had_leader.load(Ordering::Relaxed)
    }

    /// Checks that read barriers and bounded-staleness reads are allowed.
    ///
    /// # Errors
    /// `Unavailable`, which is definite, if the read-write fence is up.
    pub(crate) fn check_read(&self) -> Result<(), Error> {
        if !self.may_be_up.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.read_write_fence.lock().clone().map_or(Ok(()), |reason| {
            Err(Error::Unavailable(ErrorCode::SecondCluster.with_message(reason)))
        })
    }

    /// Like [`check_read`](Self::check_read), but also fails if only writes are fenced. On a
    /// recovered node, it returns `NotLeader` until the first split-brain check has run.
    pub(crate) fn check_write(&self) -> Result<(), Error> {
        if !self.may_be_up.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.check_read()?;
        if self.first_check_pending.load(Ordering::Relaxed) {
            // This error makes the caller retry, here or on another node.
            return Err(Error::NotLeader { leader: None });
        }
        self.write_fence.lock().clone().map_or(Ok(()), |(reason, _)| {
            Err(Error::Unavailable(ErrorCode::SplitBrain.with_message(reason)))
        })
    }

    /// Why this node is fenced, if either fence is up.
    pub(crate) fn reason(&self) -> Option<String> {
        let read_write_reason = self.read_write_fence.lock().clone();
        read_write_reason.or_else(|| self.write_fence.lock().clone().map(|(reason, _)| reason))
    }

    /// Records that the cluster has a leader. Just after startup this proves nothing, because the
    /// node may only remember the leader from its persisted vote.
    pub(crate) fn record_leader_seen(&self, now_us: u64) {
        self.had_leader.fetch_or(now_us >= RESTART_GRACE_US, Ordering::Relaxed);
        let mut evidence = self.evidence.lock();
        // After a long time without a leader, earlier sightings no longer show that this cluster
        // has been serving continuously.
        let previously_seen_us = std::mem::replace(&mut evidence.leader_seen_us, now_us);
        if now_us.saturating_sub(previously_seen_us) >= RESTART_GRACE_US {
            evidence.members_seen.clear();
        }
    }

    /// Records that a member responded as part of this cluster.
    pub(super) fn record_member_seen(&self, member_id: NodeId) {
        self.evidence.lock().members_seen.insert(member_id);
    }

    pub(crate) fn record_fork(&self, member_id: NodeId, fork: KnownFork) {
        self.evidence.lock().forks.insert(member_id, fork);
    }

    /// Drops the forks that have not responded for a long time, and returns the rest.
    pub(crate) fn recent_forks(&self, now_us: u64) -> BTreeMap<u64, KnownFork> {
        let mut evidence = self.evidence.lock();
        evidence.forks.retain(|_, fork| now_us.saturating_sub(fork.last_seen_us) < FORK_TTL_US);
        evidence.forks.clone()
    }

    /// Records that the leader of `member_id`'s fork has fenced its writes.
    pub(crate) fn record_fork_fenced(&self, member_id: NodeId, now_us: u64) {
        self.evidence.lock().fork_fenced_us.insert(member_id, now_us);
    }

    /// Summarizes the evidence about the fork that was recovered from `member_id`.
    pub(crate) fn assess_fork(
        &self,
        member_id: NodeId,
        has_leader_and_added_voters: bool,
        now_us: u64,
    ) -> ForkedCluster {
        let evidence = self.evidence.lock();
        // This works like a lease: the fork stays fenced for `RESTART_GRACE_US` after its
        // confirmation, and this node relies on that for only half as long.
        let is_fenced = evidence
            .fork_fenced_us
            .get(&member_id)
            .is_some_and(|at_us| now_us.saturating_sub(*at_us) < RESTART_GRACE_US / 2);
        let original_kept_leader = evidence.members_seen.contains(&member_id)
            && now_us.saturating_sub(evidence.leader_seen_us) < RESTART_GRACE_US;
        ForkedCluster { has_leader_and_added_voters, is_fenced, original_kept_leader }
    }

    /// Records first-hand evidence that the original cluster is serving.
    pub(crate) fn record_original_serving(&self, now_us: u64) {
        self.evidence.lock().original_seen_us = Some(now_us);
    }

    /// Whether this node has recent first-hand evidence that the original is serving. Probe
    /// responses carry this flag, and make the other members fence their writes. Peers' reports are
    /// not relayed, or they would circulate and never expire.
    pub(crate) fn saw_original_serving(&self, now_us: u64) -> bool {
        self.evidence
            .lock()
            .original_seen_us
            .is_some_and(|at_us| now_us.saturating_sub(at_us) < RESTART_GRACE_US / 3)
    }

    /// Records that this node is taking part in a bootstrap.
    pub(crate) fn record_bootstrap(&self, now_us: u64) {
        self.evidence.lock().bootstrap_us = Some(now_us);
    }

    /// Whether this process took part in the bootstrap, and that was either moments ago or the
    /// read-write fence is up. A fenced cluster stays new, so its fence does not lift with age.
    pub(super) fn is_new_cluster(&self, now_us: u64) -> bool {
        let is_fenced = self.read_write_fence.lock().is_some();
        self.evidence
            .lock()
            .bootstrap_us
            .is_some_and(|at_us| is_fenced || now_us.saturating_sub(at_us) < NEW_CLUSTER_PERIOD_US)
    }

    /// Records that an older cluster has contacted this node.
    pub(super) fn record_direct_contact(&self, contact: ForeignContact) {
        self.evidence.lock().direct_contact = Some(contact);
    }

    /// Records a peer's report that an older cluster has contacted it.
    pub(super) fn record_reported_contact(&self, contact: ForeignContact) {
        self.evidence.lock().reported_contact = Some(contact);
    }

    /// The member of another cluster that recently contacted this node directly. Probe responses
    /// report it to peers. Peers' reports are not relayed, or they would circulate and never
    /// expire.
    pub(crate) fn contacted_by(&self, now_us: u64) -> Option<u64> {
        self.evidence
            .lock()
            .direct_contact
            .filter(|contact| now_us.saturating_sub(contact.at_us) <= CONTACT_TTL_US / 2)
            .map(|contact| contact.from)
    }

    /// The recent contact with this node or, failing that, with a peer.
    pub(super) fn recent_contact(&self, now_us: u64) -> Option<ForeignContact> {
        let evidence = self.evidence.lock();
        let is_recent =
            |contact: &ForeignContact, limit_us| now_us.saturating_sub(contact.at_us) <= limit_us;
        let direct = evidence.direct_contact.filter(|contact| is_recent(contact, CONTACT_TTL_US));
        direct
            .or(evidence.reported_contact.filter(|contact| is_recent(contact, CONTACT_TTL_US / 2)))
    }

    /// Records a fork's claim that this node was removed, and returns whether to believe it.
    ///
    /// The claim is believed once it is [`RESTART_GRACE_US`] old, unless `had_leader` shows that
    /// this node's own cluster is alive.
    pub(crate) fn accept_removal_claim(&self, now_us: u64) -> bool {
        let since = *self.removal_claimed_us.lock().get_or_insert(now_us);
        !self.had_leader.load(Ordering::Relaxed) && now_us - since >= RESTART_GRACE_US
    }

    /// Raises the read-write fence with the given reason, or lifts it if `reason` is `None`.
    pub(super) fn set_read_write_fence(&self, reason: Option<String>) {
        let mut read_write_fence = self.read_write_fence.lock();
        self.may_be_up.fetch_or(reason.is_some(), Ordering::Relaxed);
        if read_write_fence.is_none() && reason.is_some() {
            self.read_write_fence_raised.notify_one();
        }
        *read_write_fence = reason;
    }

    /// Raises or renews the write fence. This also counts as the first check after startup.
    pub(crate) fn fence_writes(&self, reason: String, now_us: u64) {
        *self.write_fence.lock() = Some((reason, now_us));
        self.first_check_pending.store(false, Ordering::Relaxed);
        self.may_be_up.store(true, Ordering::Relaxed);
    }

    /// Lifts the write fence unless it was recently confirmed, and returns whether it is down. The
    /// delay covers the case where the other cluster is only between leaders. This also counts as
    /// the first check after startup.
    pub(crate) fn try_unfence_writes(&self, now_us: u64) -> bool {
        let read_write_fence = self.read_write_fence.lock();
        let mut write_fence = self.write_fence.lock();
        write_fence
            .take_if(|(_, confirmed_us)| now_us.saturating_sub(*confirmed_us) >= RESTART_GRACE_US);
        self.first_check_pending.store(false, Ordering::Relaxed);
        self.may_be_up
            .store(read_write_fence.is_some() || write_fence.is_some(), Ordering::Relaxed);
        write_fence.is_none()
    }
}
