//! Negotiates a new cluster's initial [`ClusterVersion`], and downgrades commands from a newer
//! application version: the member with the oldest version decodes and re-encodes them.
//!
//! The version fixes the command encoding and the application version. The leader proposes it on
//! demand, just before the first command.
//!
//! # Invariants
//!
//! - Nothing is proposed until the version is known.
//! - A version is proposed only if every member can decode the entry. For an unreachable member,
//!   the version that it reported during the bootstrap counts.
//! - A cluster whose first command was logged without a version keeps [`ClusterVersion::LEGACY`]'s
//!   encoding.

use std::sync::Arc;

use bytes::Bytes;

use super::VersionGate;
use crate::{
    command::{
        proposal::{Proposal, ProposalKind},
        version::ClusterVersion,
    },
    encoding::payload::Payload,
    error::Error,
    runtime::Runtime,
    strong::context::cluster_view::Leader,
    types::ids::random_request_id,
};

impl<R: Runtime> VersionGate<R> {
    /// Has the member with the oldest application version re-encode `command`. Retries until
    /// `deadline` while that is not possible, and fails if the re-encoding loses information.
    pub(crate) async fn downgrade_with_retry(
        &self,
        command: &dyn Payload,
        encoded: Bytes,
        deadline: R::Instant,
    ) -> Result<Bytes, Error> {
        loop {
            match self.downgrade_command(encoded.clone(), deadline).await {
                Err(Error::Unavailable(_) | Error::NotLeader { .. })
                    if self.ctx.back_off(deadline).await => {}
                downgraded => return downgraded?.into_replacement_for(command),
            }
        }
    }

    /// Checks the split-brain fence and returns the cluster version, before proposing on this node.
    ///
    /// If there is no version yet, the leader negotiates one, and other nodes return `NotLeader`.
    pub(crate) async fn check_fence_and_ensure_version(
        self: &Arc<Self>,
        deadline: R::Instant,
    ) -> Result<ClusterVersion, Error> {
        self.fence.check_write()?;
        match (self.ctx.state.version(), self.ctx.leader()) {
            (Some(version), _) => Ok(version),
            (None, Leader::Local) => Box::pin(self.negotiate_version(deadline)).await,
            (None, Leader::Remote(id, member)) => {
                Err(Error::NotLeader { leader: Some((id, member.addr)) })
            }
            (None, Leader::Unknown) => Err(Error::NotLeader { leader: None }),
        }
    }

    /// Proposes the initial version unless one exists. Runs on the leader.
    ///
    /// If a member's build does not support versions, proposes nothing and returns
    /// `ClusterVersion::LEGACY`.
    pub(crate) async fn negotiate_version(
        self: &Arc<Self>,
        deadline: R::Instant,
    ) -> Result<ClusterVersion, Error> {
        // A caller that is no longer polled must not hold the lock.
        let gate = self.clone();
        let version = self.ctx.spawner.run(async move { gate.negotiate_in_turn(deadline).await });
        version.await.unwrap_or_else(|_closed| Err(Error::shut_down()))
    }

    async fn negotiate_in_turn(&self, deadline: R::Instant) -> Result<ClusterVersion, Error> {
        let _guard = self.version_lock.lock().await;
        // The callers that waited for the lock must not each run a barrier in turn.
        if let Some(version) = self.ctx.state.version() {
            return Ok(version);
        }

        // An earlier leader may have committed a version that this node has not applied yet.
        self.barrier.read_barrier(random_request_id::<R>(), deadline).await?;
        if let Some(version) = self.ctx.state.version() {
            return Ok(version);
        }

        let app_version = self.lowest_app_version().await;
        // `lowest_app_version` has probed the members, which may have revealed that this cluster
        // was bootstrapped by accident while the real one exists, which raises the fence.
        self.fence.check_write()?;
        let Some(app_version) = app_version else { return Ok(ClusterVersion::LEGACY) };

        let version = ClusterVersion { encoding: self.ctx.machine.encoding, app_version };
        let proposal =
            Proposal::new(random_request_id::<R>(), ProposalKind::SetVersion(version), &[]);
        let proposals = vec![proposal];
        let now_us = self.ctx.uptime.now_us();

        let node_id = self.ctx.identity.node;
        let membership = self.ctx.membership();
        let mut peers = membership.nodes().map(|(node, _)| *node).filter(|node| *node != node_id);
        // A timestamp on this entry enables timestamps for the cluster.
        let result = if peers.all(|node| self.supports_timestamps(node)) {
            self.proposals.submit_timestamped(proposals, now_us)
        } else {
            self.proposals.submit(proposals, now_us)
        };
        let result = R::timeout_at(deadline, result).await;
        result.map_or(Err(Error::NotLeader { leader: None }), |result| {
            self.ctx.result_or_stopped(result)
        })?;

        tracing::info!(
            encoding = %version.encoding,
            "the members have agreed on the encoding of the application's data"
        );
        Ok(version)
    }

    /// Whether a member is known to decode timestamps. Only such builds report their wall clock or
    /// their schema. The schema is stored on disk, so it also counts after this node has restarted.
    fn supports_timestamps(&self, node: u64) -> bool {
        self.ctx.clock.has_sample(node) || self.ctx.schemas.member_fingerprint(node).is_some()
    }

    /// A lower bound on the application version of a member that has not responded since this node
    /// started, or `None` if it may not support versions.
    fn assumed_app_version(&self, node: u64) -> Option<u32> {
        if self.ctx.schemas.member_fingerprint(node).is_some() {
            // Do not assume a version that no member has run. Its schema would be unknown, so no
            // command could be downgraded to it.
            return self.ctx.schemas.oldest_app_version();
        }
        // Only builds that support versions assign a cluster ID.
        (self.ctx.cluster_meta.cluster_id() != 0).then_some(0)
    }

    /// The lowest application version of any member, or `None` if one does not support versions.
    async fn lowest_app_version(&self) -> Option<u32> {
        let polled = self.poll_app_versions().await;
        let cached = self.schema_checker.reported_app_versions();
        // For a member that did not respond, use the version that it last reported.
        let app_versions = polled.into_iter().map(|(node, app_version)| {
            app_version.or_else(|| {
                cached.get(&node).copied().unwrap_or_else(|| self.assumed_app_version(node))
            })
        });
        // `None` sorts first, so one member without version support makes the result `None`.
        app_versions.min().flatten()
    }
}
