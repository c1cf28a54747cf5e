//! Application version negotiation during a rolling upgrade.
//!
//! Each member reports its application version (`RELEASE`). Once all run a newer one, the leader
//! commits it as the cluster's version, and from that entry on `apply_at` may use the new
//! behaviour. Until then, a command from a newer version is *downgraded*: the member with the
//! oldest version decodes and re-encodes it.
//!
//! # Invariants
//!
//! - The cluster's version advances only after every member has reported it, except for unreachable
//!   readers.
//! - A member whose version is older than the cluster's stops. See `Applier`.
//! - Only a node that knows the membership downgrades commands.
//! - A command that needs a new version is accepted only once that version is in the log, after
//!   which no member can roll back.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join_all;

use super::VersionGate;
use crate::{
    command::{
        proposal::{Proposal, ProposalKind},
        version::ClusterVersion,
    },
    encoding::payload::downgrade::DowngradedCommand,
    error::{Error, ErrorCode},
    runtime::{
        Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    schema::history::Readability,
    strong::context::cluster_view::Leader,
    types::ids::{NodeId, random_request_id},
    why::warnings::WarningKind,
};

impl<R: Runtime> VersionGate<R> {
    /// Advances the cluster's application version if every member runs a newer one and cluster time
    /// is enabled. Runs on the leader.
    pub(crate) async fn advance_cluster_app_version(&self) {
        let Some(version) = self.ctx.state.version() else { return };
        if self.ctx.machine.app_version <= version.app_version {
            return;
        }
        // The new version may rely on cluster time, so that must be enabled first.
        if self.ctx.state.cluster_time().is_none() {
            return;
        }
        // Hold the lock so that no member with an older version is added after the check.
        let _guard = self.ctx.membership_change_lock.lock().await;
        let app_versions = self.poll_app_versions().await;
        // `None` sorts first, so a member that did not respond blocks the change.
        let Some(release) = app_versions.into_values().min().flatten() else { return };
        if release <= version.app_version {
            return;
        }
        let proposal = Proposal::new(
            random_request_id::<R>(),
            ProposalKind::SetVersion(ClusterVersion { app_version: release, ..version }),
            &[],
        );
        let result = self.proposals.submit(vec![proposal], self.ctx.uptime.now_us());
        if matches!(R::timeout(self.ctx.config.request_timeout, result).await, Ok(Ok(Ok(_)))) {
            tracing::info!(release, "all members now run this application version");
        }
    }

    /// Polls every member's application version. The value is `None` if a member does not respond.
    ///
    /// Unreachable readers are omitted. They stop if they return with an outdated version.
    pub(super) async fn poll_app_versions(&self) -> BTreeMap<NodeId, Option<u32>> {
        let membership = self.ctx.membership();
        let timeout = self.ctx.config.election_timeout.start;
        let probes = membership.nodes().map(async |(node, member)| {
            if *node == self.ctx.identity.node {
                return (*node, Some(self.ctx.machine.app_version));
            }
            let probe = R::timeout(timeout, self.prober.probe_member(*node, member)).await;
            (*node, probe.ok().and_then(Result::ok).and_then(|probe| probe.app_version))
        });
        let app_versions = join_all(probes).await;
        let readers = self.ctx.reader_ids();
        // One slow response is not enough to count a reader as unreachable.
        let is_down_replica = |node| {
            readers.contains(&node)
                && self.ctx.warnings.message(WarningKind::Unresponsive(node)).is_some()
        };
        app_versions
            .into_iter()
            .filter(|(node, app_version)| app_version.is_some() || !is_down_replica(*node))
            .collect()
    }

    /// Returns `command` as decoded and re-encoded by a member that runs the cluster's application
    /// version, which is the oldest one allowed.
    ///
    /// If no such member is reachable, this node re-encodes the command, provided that the recorded
    /// schemas show that every member can decode it. If the command needs the next version, the
    /// leader first tries to advance the cluster to that version.
    pub(crate) async fn downgrade_command(
        &self,
        command: Bytes,
        deadline: R::Instant,
    ) -> Result<DowngradedCommand, Error> {
        // A node that has applied nothing does not know the membership.
        let Some(ClusterVersion { app_version: cluster_release, .. }) = self.ctx.state.version()
        else {
            return Err(Error::NotLeader { leader: None });
        };
        // If this node runs the cluster's version, no member is older, because older ones stop.
        // Injected bug `CommandUnread`: do not check that other versions can decode the command.
        if self.ctx.machine.app_version == cluster_release || bug_injected(Bug::CommandUnread) {
            return self.reencode_locally(&command);
        }

        // Try a member that last reported the cluster's version before polling them all.
        let peer_on_cluster_version = self.schema_checker.find_peer_on_app_version(cluster_release);
        if let Some(node) = peer_on_cluster_version {
            match self.schema_checker.reencode_on_peer(node, command.clone(), deadline).await {
                Ok(reencoded) if reencoded.app_version == cluster_release => return Ok(reencoded),
                Err(error @ Error::Refused(_)) => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }

        let app_versions = self.poll_app_versions().await;
        if let Some((node, _)) =
            app_versions.iter().find(|(_, app_version)| **app_version == Some(cluster_release))
        {
            return self.schema_checker.reencode_on_peer(*node, command, deadline).await;
        }

        // No reachable member runs the cluster's version, so rely on the recorded schemas. They do
        // not list the fields inside an opaque type.
        let has_hidden_fields = (self.ctx.machine.app_schema)().command.has_hidden_fields(&command);
        let decodes_with = |fingerprint: Option<u64>| {
            !has_hidden_fields
                && fingerprint.is_some_and(|fingerprint| {
                    self.ctx.schemas.predict_decoding(fingerprint, &command)
                        == Readability::Readable
                })
        };
        // An unreachable member may still run that version, so its schema must decode the command.
        let mut unreachable = app_versions.iter().filter(|(_, app_version)| app_version.is_none());
        if let Some((unreachable, _)) =
            unreachable.find(|(node, _)| !decodes_with(self.ctx.schemas.member_fingerprint(**node)))
        {
            return Err(Error::unavailable(format!(
                "node {unreachable} is not responding and may be on application version \
                 {cluster_release}, which might not support this command. Start that node, or \
                 remove it from the cluster"
            )));
        }

        // Until the next version is in the log, a member may roll back and replay this command, so
        // the current version must support it. The exception is a cluster without cluster time,
        // where the version never advances and waiting would block the command forever.
        if decodes_with(self.ctx.schemas.app_version_fingerprint(cluster_release))
            || self.ctx.state.cluster_time().is_none()
        {
            return self.reencode_locally(&command);
        }

        // The command needs the next version, so accept it only once the cluster has switched.
        if matches!(self.ctx.leader(), Leader::Local) {
            self.advance_cluster_app_version().await;
        }
        if self
            .ctx
            .state
            .version()
            .is_some_and(|version| version.app_version == self.ctx.machine.app_version)
        {
            self.reencode_locally(&command)
        } else {
            Err(Error::unavailable(format!(
                "the cluster has not switched to the next version yet. It is still on application \
                 version {cluster_release}, which might not support this command"
            )))
        }
    }

    /// Decodes and re-encodes a command with this node's application. Rejects an unknown command.
    pub(crate) fn reencode_locally(&self, command: &[u8]) -> Result<DowngradedCommand, Error> {
        let node = self.ctx.identity.node;
        let release = self.ctx.machine.app_version;
        let command = (self.ctx.machine.reencode_command)(command).map_err(|e| {
            Error::refused(
                ErrorCode::OlderRelease,
                format!(
                    "node {node} runs application version {release}, which does not know this \
                     command: {e}"
                ),
            )
        })?;
        Ok(DowngradedCommand { command, node_id: node, app_version: release })
    }
}
