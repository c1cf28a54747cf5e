//! `sixbells init`: an operator's permission to form one empty cluster.
//!
//! Founders that have all lost their volumes look like founders on their first start. Unless they
//! were started with `bootstrap(true)`, they wait until an operator tells the two apart, in the
//! steps of [`init`].
//!
//! # Why this is safe
//!
//! A permit only stands in for the `bootstrap` setting, which the protocol already lets change at
//! any moment. So `init` cannot form a second cluster from the same disks, or bypass a backup. It
//! remains to show that a permit cannot form an empty cluster in place of one that was lost.
//!
//! - **A permit names the disk of every founder.** A coordinator uses it only while its poll shows
//!   exactly those disks, and another founder only for a coordinator on one of them. A lost volume
//!   is replaced by one with a new disk ID, which voids every permit that a failed `init` has left
//!   behind, and every request that is still in the network.
//! - **A permit is used at most once,** because no disk founds two clusters.
//! - **A refused `init` leaves no permit,** because the check precedes the first one.
//! - **A permit is never stored,** so it does not survive a restart, and no copy of a volume has it.
//!
//! An `init` that fails after its first permit reports an unknown outcome: the disks that the
//! operator saw empty may still form their cluster.

use futures_util::future::join_all;

use super::{Bootstrap, failure_reason, rules::Poll};
use crate::{
    error::Error,
    runtime::{Instant, Runtime},
    strong::shared::POLL_INTERVAL,
    transport::{
        init::{self, FORMATION_TIMEOUT, FOUNDERS_TIMEOUT, cluster_exists, unfinished},
        rpc::{self, FounderDisks},
    },
    types::{
        affiliation::Attempt,
        ids::{DiskId, NodeId},
    },
};

impl<R: Runtime> Bootstrap<R> {
    /// Returns the founders' disks, if they may form an empty cluster. Changes nothing.
    pub(crate) async fn handle_prepare_init(&self) -> Result<FounderDisks, Error> {
        let deadline = R::Instant::now() + FOUNDERS_TIMEOUT;
        loop {
            match self.find_empty_disks().await {
                Err(Error::Unavailable(_)) if self.ctx.back_off(deadline).await => {}
                result => return result,
            }
        }
    }

    /// Lets the founders form a cluster on `disks`, and waits until they have.
    pub(crate) async fn handle_init(&self, disks: FounderDisks) -> Result<(), Error> {
        init::check_same_disks(&self.find_empty_disks().await?, &disks)?;

        // The lowest ID coordinates. It comes last, so that the others do not turn it down.
        for (node, addr) in self.ctx.cluster_meta.peers.iter().rev() {
            if let Err(error) = self.send_permit(*node, addr, disks.clone()).await {
                return Err(init::unconfirmed(*node, addr, &failure_reason(&error)));
            }
        }

        let deadline = R::Instant::now() + FORMATION_TIMEOUT;
        while !self.ctx.has_applied_entry().map_err(rpc::stopped_as_unknown)? {
            if R::Instant::now() >= deadline || self.ctx.is_closed() {
                return Err(unfinished(&self.ctx.no_leader_reason()));
            }
            R::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Keeps a permit for `disks`, if this node's disk is among them.
    pub(crate) fn handle_permit(&self, disks: FounderDisks) -> Result<(), Error> {
        init::check_permit(&self.ctx.identity, &disks)?;
        *self.permit.lock() = Some(disks);
        Ok(())
    }

    /// Whether this node lets the founders in `poll` form an empty cluster.
    pub(super) fn may_bootstrap(&self, poll: &Poll) -> bool {
        let disks = poll.iter().map(|(node, founder)| Some((*node, founder.as_ref()?.disk_id)));
        let Some(disks) = disks.collect::<Option<FounderDisks>>() else { return false };
        self.ctx.may_bootstrap || *self.permit.lock() == Some(disks)
    }

    /// Whether this node lets the coordinator of `attempt` form an empty cluster.
    pub(super) fn may_bootstrap_with(&self, attempt: &Attempt) -> bool {
        let permit = self.permit.lock();
        let permitted_disk = permit.as_ref().and_then(|disks| disks.get(&attempt.coordinator));
        self.ctx.may_bootstrap || permitted_disk == Some(&attempt.coordinator_disk)
    }

    /// Asks every founder for its disk. Fails with `Unavailable` only if no founder that responds
    /// rules out an empty cluster.
    async fn find_empty_disks(&self) -> Result<FounderDisks, Error> {
        let id = self.ctx.identity.node;
        let peers = &self.ctx.cluster_meta.peers;
        if self.is_initialized() {
            return Err(cluster_exists(&format!("node {id} is in it")));
        }
        if self.ctx.reported_voters().is_some() {
            return Err(cluster_exists("the other replicas are in it"));
        }
        if !peers.contains_key(&id) {
            return Err(Error::invalid(format!(
                "node {id} is waiting to join a cluster, and cannot form one. Send `sixbells init` \
                 to a node that is in its own `peers`"
            )));
        }

        let disks = peers.iter().map(async |(node, addr)| {
            Ok::<_, Error>((*node, self.find_empty_disk(*node, addr).await?))
        });
        init::collect_disks(join_all(disks).await)
    }

    async fn find_empty_disk(&self, node: NodeId, addr: &str) -> Result<DiskId, Error> {
        if node == self.ctx.identity.node {
            let contacted_by = self.fence.contacted_by(self.ctx.uptime.now_us());
            check_founder(node, self.is_restoring(), contacted_by)?;
            return Ok(self.ctx.identity.disk);
        }

        let info = match self.prober.probe_node(node, addr).await {
            Ok(info) => info,
            // A replica that has healed runs at this address under another ID.
            Err(_) if self.identify(addr).await.is_some_and(|info| info.initialized) => {
                return Err(cluster_exists(&format!("the node at {addr} is in it")));
            }
            Err(error) => return Err(init::founder_down(node, addr, &failure_reason(&error))),
        };
        if info.initialized {
            return Err(cluster_exists(&format!("node {node} is in it")));
        }
        if let Some(mismatch) = self.peer_list_mismatch(node, &info.peers) {
            return Err(init::peers_differ(&mismatch));
        }
        check_founder(node, info.has_backup, info.disk_mismatch_from)?;
        Ok(info.disk_id)
    }

    async fn send_permit(
        &self,
        node: NodeId,
        addr: &str,
        disks: FounderDisks,
    ) -> Result<(), Error> {
        if node == self.ctx.identity.node {
            return self.handle_permit(disks);
        }
        let timeout = self.ctx.config.append_timeout;
        init::send_permit(&*self.ctx.transport, node, addr, disks, timeout).await
    }
}

/// Fails if the empty founder `node` should get data from a backup, or from the cluster of the
/// member that it was `contacted_by`.
fn check_founder(
    node: NodeId,
    has_backup: bool,
    contacted_by: Option<NodeId>,
) -> Result<(), Error> {
    if has_backup {
        return Err(Error::invalid(format!(
            "node {node} is restoring a backup, which needs no `sixbells init`. If the cluster does \
             not form, run `sixbells why`"
        )));
    }
    match contacted_by {
        Some(member) => Err(cluster_exists(&format!(
            "its node {member} expects node {node} on another data directory"
        ))),
        None => Ok(()),
    }
}
