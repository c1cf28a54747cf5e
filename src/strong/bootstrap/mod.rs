//! Cluster bootstrap: the *founders*, which are the nodes in `peers`, agree on the first entry.
//!
//! 1. Every founder without a log polls all the others, in rounds.
//! 2. Once all respond with the same `peers` and without a log, the lowest ID is the *coordinator*.
//!    If some founders have a backup to restore, the lowest of those is.
//! 3. The coordinator begins an *attempt* under a new cluster ID, commits to it, and asks the others
//!    to commit too. A commitment is durable, and names the attempt and the coordinator's disk.
//! 4. Once all have committed, and know each other's schemas, the coordinator polls again. If it is
//!    still the coordinator, and the disks are the same, it *founds* the cluster: it stores the first
//!    entry, or the backup.
//!
//! Without a backup, every founder must also have permission, from its settings or from [`init`].
//!
//! A coordinator abandons its attempt if it restarts, or if a poll contradicts step 2. It then
//! releases its own commitment. The other founders release theirs when they see that.
//!
//! # Why this is safe
//!
//! Any founder can restart at any moment, with other settings or on another volume, so two of them
//! can coordinate at once.
//!
//! - **One cluster ID has one history.** Only the process that drew an ID founds a cluster under it,
//!   and only once.
//! - **No disk founds two clusters.** A cluster needs a commitment from every founder, and a node
//!   has at most one. Nothing replaces a commitment, and it is released only if the coordinator's
//!   own disk shows that the attempt has ended without a cluster. So a volume that returns with an
//!   older cluster cannot take members from a newer one, and a founder that has lost its disk
//!   cannot form a second cluster with the others.
//! - **The right backup is restored.** The last poll follows the last commitment, so it sees every
//!   backup that was present then. A directory that was started with a backup does not start
//!   without one, so a restart cannot hide a backup from that poll.
//!
//! If the coordinator's disk is gone, nobody can tell whether its cluster formed and acknowledged
//! writes. The founders then wait, and ask the operator to decide.
//!
//! The argument assumes that a volume is never rolled back or copied, and that every founder follows
//! these rules. `tests/model` checks [`rules`] exhaustively, and `cargo jepsen sim --careless`
//! checks the running code.

mod commitment;
mod from_backup;
mod init;
mod poll;
pub(super) mod restore;
mod rules;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use self::{
    restore::PendingRestore,
    rules::{Coordination, Poll, Step},
};
use super::{
    addresses::tracker::AddressTracker, context::NodeContext, probe::Prober, raft::errors,
    shared::POLL_INTERVAL, snapshots::SnapshotService, split_brain::fence::SplitBrainFence,
};
use crate::{
    error::Error,
    runtime::{Instant, Runtime, sync::Mutex},
    status::strong::Member,
    transport::rpc::FounderDisks,
    types::{
        affiliation::{Affiliation, Attempt},
        ids::{DiskId, NodeId},
    },
    why::warnings::WarningKind,
};

/// The polling interval when this node cannot bootstrap the cluster itself.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The initial polling interval. Members that are started together come up within milliseconds.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(5);

const FORBIDDEN: &str = "all founders have empty data directories. If the cluster ever had data, \
    mount its volumes or restore a backup. Otherwise, run `sixbells init` to form it";

/// The state of this process's part in the bootstrap.
struct Progress<R: Runtime> {
    /// When this node started waiting for the other founders.
    waiting_since: R::Instant,
    coordination: Option<Coordination>,
}

/// When the next round of the bootstrap is due.
enum NextRound {
    Now,
    Soon,
    /// This node can only watch for a change.
    Later,
    /// This node has founded the cluster.
    Never,
}

/// Forms a new cluster with the other founders, either empty or from a backup.
pub(crate) struct Bootstrap<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    prober: Arc<Prober<R>>,
    addresses: Arc<AddressTracker<R>>,
    snapshots: Arc<SnapshotService<R>>,
    fence: Arc<SplitBrainFence>,
    /// The backup to bootstrap the cluster from, until the restore has finished.
    pending_restore: Mutex<Option<PendingRestore>>,
    /// The disks on which `sixbells init` has allowed an empty cluster.
    permit: Mutex<Option<FounderDisks>>,
    /// Held from a decision to change the cluster ID until the change is durable.
    affiliation_lock: tokio::sync::Mutex<()>,
}

impl<R: Runtime> Bootstrap<R> {
    pub(super) fn new(
        ctx: &Arc<NodeContext<R>>,
        prober: &Arc<Prober<R>>,
        addresses: &Arc<AddressTracker<R>>,
        snapshots: &Arc<SnapshotService<R>>,
        fence: &Arc<SplitBrainFence>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            prober: prober.clone(),
            addresses: addresses.clone(),
            snapshots: snapshots.clone(),
            fence: fence.clone(),
            pending_restore: Mutex::default(),
            permit: Mutex::default(),
            affiliation_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Takes part in the bootstrap, as the coordinator if that role falls to this node. Returns
    /// once the node has a log, or is closed.
    pub(super) async fn run(&self) -> Result<(), Error> {
        let mut interval = FIRST_POLL_INTERVAL;
        let mut progress = Progress { waiting_since: R::Instant::now(), coordination: None };

        while !self.is_initialized() {
            match self.run_round(&mut progress).await? {
                NextRound::Now => {}
                NextRound::Soon => {
                    R::sleep(interval).await;
                    interval = POLL_INTERVAL.min(interval * 2);
                }
                NextRound::Later => R::sleep(IDLE_POLL_INTERVAL).await,
                NextRound::Never => break,
            }
            if self.ctx.is_closed() {
                return Ok(());
            }
        }

        self.clear_waiting_warnings();
        self.warn_if_backup_unused();
        self.finish_restore().await;
        self.wait_for_first_entry().await;
        Ok(())
    }

    async fn run_round(&self, progress: &mut Progress<R>) -> Result<NextRound, Error> {
        let node_id = self.ctx.identity.node;
        self.review_commitment(progress.coordination.as_ref()).await;

        // A replica that has found a cluster claims its position instead.
        let has_found_cluster = self.ctx.reported_voters().is_some();
        if has_found_cluster {
            self.clear_waiting_warnings();
        }
        if has_found_cluster || !self.ctx.cluster_meta.peers.contains_key(&node_id) {
            progress.coordination = None;
            return Ok(NextRound::Later);
        }

        let poll = self.poll_founders(progress.waiting_since).await;
        let coordination = progress.coordination.as_ref();
        let step = rules::next_step(node_id, self.may_bootstrap(&poll), &poll, coordination);
        let forbidden = (step == Step::Forbidden).then(|| FORBIDDEN.into());
        self.ctx.warnings.set(WarningKind::BootstrapForbidden, forbidden);

        match step {
            Step::Wait => {
                self.ctx.warnings.clear(WarningKind::BootstrapBlocked);
                Ok(NextRound::Soon)
            }
            Step::StandBy | Step::Forbidden => {
                self.ctx.warnings.clear(WarningKind::BootstrapBlocked);
                self.ctx.warnings.clear(WarningKind::RestoreFailed);
                // Release an abandoned attempt at once, because the others are waiting for that.
                match progress.coordination.take() {
                    Some(_) => Ok(NextRound::Now),
                    None => Ok(NextRound::Later),
                }
            }
            Step::Begin(_) if progress.coordination.take().is_some() => Ok(NextRound::Now),
            Step::Begin(disks) => {
                progress.coordination = self.begin_attempt(disks).await;
                Ok(self.collect_commitments(progress, &poll).await)
            }
            Step::Collect => Ok(self.collect_commitments(progress, &poll).await),
            Step::Found => self.found_cluster(&poll).await,
        }
    }

    /// Commits to a new attempt. Returns `None` if this node is not free to do so.
    async fn begin_attempt(&self, disks: BTreeMap<NodeId, DiskId>) -> Option<Coordination> {
        let attempt = Attempt {
            // ID 0 means that a node has no cluster ID.
            cluster_id: 1 + R::random_below(u64::MAX - 1),
            coordinator: self.ctx.identity.node,
            coordinator_disk: self.ctx.identity.disk,
        };
        if let Err(error) = self.commit(attempt, self.ctx.cluster_meta.peers.clone()).await {
            let reason = match self.ctx.cluster_meta.affiliation() {
                Affiliation::Committed(held)
                    if held.coordinator_disk != attempt.coordinator_disk =>
                {
                    format!(
                        "has agreed to an attempt of node {0}, which has not given it up. If this \
                         lasts, restart node {0}. If that does not help, and no founder has data, \
                         restart all founders on empty data directories. If the cluster was being \
                         restored, first restore the backup again",
                        held.coordinator
                    )
                }
                _ => failure_reason(&error),
            };
            self.warn_bootstrap_blocked(attempt.coordinator, &reason);
            return None;
        }
        Some(Coordination { attempt, disks, all_committed: false })
    }

    /// Asks the other founders to commit to this node's attempt, until one of them does not.
    async fn collect_commitments(&self, progress: &mut Progress<R>, poll: &Poll) -> NextRound {
        let Some(coordination) = &mut progress.coordination else { return NextRound::Later };
        let Attempt { cluster_id, coordinator, .. } = coordination.attempt;

        // Ask those first that have a cluster ID, so that a refusal leaves the others uncommitted.
        let mut others = Vec::from_iter(&self.ctx.cluster_meta.peers);
        others.retain(|(node, _)| **node != coordinator);
        others.sort_by_key(|(node, _)| poll[node].is_some_and(|founder| founder.cluster_id == 0));

        for (node, addr) in others {
            let reason = match self.prober.probe_with_identity(*node, addr, cluster_id).await {
                Ok(reply) if coordination.is_commitment(*node, &self.to_founder(&reply)) => {
                    continue;
                }
                Ok(_) => "has joined another cluster, or restarted on another volume".into(),
                Err(error) => failure_reason(&error),
            };
            self.warn_bootstrap_blocked(*node, &reason);
            return NextRound::Soon;
        }

        self.ctx.warnings.clear(WarningKind::BootstrapBlocked);
        coordination.all_committed = true;
        NextRound::Now
    }

    /// Stores the cluster's first entry, or the backup.
    async fn found_cluster(&self, poll: &Poll) -> Result<NextRound, Error> {
        let members = self.ctx.cluster_meta.peers.iter().filter_map(|(node, addr)| {
            Some((*node, Member { addr: addr.clone(), disk: poll[node]?.disk_id }))
        });
        let members: BTreeMap<NodeId, Member> = members.collect();
        self.fence.record_bootstrap(self.ctx.uptime.now_us());

        if !self.is_restoring() {
            self.ctx.raft.initialize(members).await.map_err(|e| errors::bootstrap_failed(&e))?;
            return Ok(NextRound::Never);
        }

        match self.bootstrap_from_backup(members).await {
            Ok(()) => {
                self.finish_restore().await;
                Ok(NextRound::Never)
            }
            Err(error @ Error::Stopped(_)) => Err(error),
            Err(error) => {
                let text = format!(
                    "the cluster cannot form: node {} cannot restore the backup. Cause: {}",
                    self.ctx.identity.node,
                    error.message_without_outcome()
                );
                self.ctx.warnings.raise(WarningKind::RestoreFailed, text);
                Ok(NextRound::Later)
            }
        }
    }

    /// Whether this node is in a cluster. A founder is only once it has a log, because a vote does
    /// not show that the cluster's data has reached anyone.
    pub(super) fn is_initialized(&self) -> bool {
        self.ctx.has_log() || (self.has_voted() && !self.ctx.cluster_meta.is_founding_member())
    }

    fn has_voted(&self) -> bool {
        // A restore stores a vote of its own before the backup, and a crash can come in between.
        let vote = self.ctx.log.upgrade().and_then(|log| log.state().vote);
        vote.is_some_and(|vote| vote.term > 0) && !self.is_restoring()
    }

    /// Warns while this node is one of several members, but has only itself in `peers`.
    pub(super) fn update_lone_founder_warning(&self) {
        let id = self.ctx.identity.node;
        let is_at_risk = self.ctx.may_bootstrap
            && self.ctx.cluster_meta.peers.keys().eq([&id])
            && self.ctx.membership().nodes().count() > 1;
        let (list, remedy) = match self.ctx.replica {
            Some(_) => ("as a replica", "the whole list"),
            None => ("in `peers`", "`join` instead of `peers`"),
        };
        let text = is_at_risk.then(|| {
            format!(
                "node {id} lists only itself {list}, so it would form a second cluster if it lost \
                 its disk. Restart it with {remedy}, or with SIXBELLS_BOOTSTRAP=false"
            )
        });
        self.ctx.warnings.set(WarningKind::LoneFounder, text);
    }

    fn warn_bootstrap_blocked(&self, node: NodeId, reason: &str) {
        let text = format!("the cluster cannot form: node {node} {reason}");
        self.ctx.warnings.raise(WarningKind::BootstrapBlocked, text);
    }

    /// Clears the warnings that explain why no cluster has formed.
    fn clear_waiting_warnings(&self) {
        let warnings = &self.ctx.warnings;
        for node in self.ctx.cluster_meta.peers.keys() {
            warnings.clear(WarningKind::PeerMismatch(*node));
            warnings.clear(WarningKind::AwaitedFounder(*node));
        }
        warnings.clear(WarningKind::BootstrapForbidden);
        warnings.clear(WarningKind::BootstrapBlocked);
        warnings.clear(WarningKind::BootstrapStalled);
        warnings.clear(WarningKind::RestoreFailed);
    }
}

/// Returns the text of `error` for use after "node N" in a warning. A refusal or unavailability
/// error is reduced to its own message.
fn failure_reason(error: &Error) -> String {
    match error {
        Error::Refused(_) | Error::Unavailable(_) => error.to_coded().text,
        error => error.to_string(),
    }
}
