//! Negotiates a new cluster's initial [`ClusterVersion`], and downgrades commands from a newer
//! application version: the member with the oldest version decodes and re-encodes them.
//!
//! The version fixes the command encoding and the application version. The leader proposes it on
//! demand, just before the first command.
//!
//! # Invariants
//!
//! - Nothing is proposed until the version is known.
//! - The application version is the lowest of any member. For an unreachable member, the version
//!   that it last reported counts, or else a lower bound.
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

        let version = ClusterVersion { encoding: self.ctx.machine.encoding, app_version };
        let proposal =
            Proposal::new(random_request_id::<R>(), ProposalKind::SetVersion(version), &[]);
        // The timestamp on this entry starts cluster time.
        let result = self.proposals.submit_timestamped(vec![proposal], self.ctx.uptime.now_us());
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

    /// A lower bound on the application version of a member that has not reported one.
    fn assumed_app_version(&self, node: u64) -> u32 {
        if self.ctx.schemas.member_fingerprint(node).is_none() {
            return 0;
        }
        // Do not assume a version that no member has run. Its schema would be unknown, so no
        // command could be downgraded to it.
        self.ctx.schemas.oldest_app_version().unwrap_or(0)
    }

    /// The lowest application version of any member.
    async fn lowest_app_version(&self) -> u32 {
        let polled = self.poll_app_versions().await;
        let cached = self.schema_checker.reported_app_versions();
        // For a member that did not respond, use the version that it last reported.
        let app_versions = polled.into_iter().map(|(node, app_version)| {
            let reported = app_version.or_else(|| *cached.get(&node)?);
            reported.unwrap_or_else(|| self.assumed_app_version(node))
        });
        app_versions.min().unwrap_or(0)
    }
}
