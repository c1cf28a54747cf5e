//! Agreement on the [`ClusterVersion`]: the command encoding and the application version.
//!
//! A version change is an ordinary operation with a position in the order. Later operations are
//! applied under that version, on every member and in every replay. Each member proposes the change
//! on its own, and it does not matter whose proposal comes first.
//!
//! This does not keep a new kind of command from reaching members that cannot decode it;
//! `StateMachine::since` does. A member that receives one anyway stops serving until it is
//! upgraded.
//!
//! # Invariants
//!
//! - An application version is proposed only after every member has reported running it or a later
//!   one.
//! - Writes never wait for an RPC. They rely on what each member last reported.
//! - A cluster whose first command preceded any version operation stays unversioned.
//! - In clusters created by older builds, operations before the first agreed version keep the
//!   application version that first applied them. The log records it as
//!   `OperationLogEntry::InitialAppVersion`.

use std::sync::Arc;

use bytes::Bytes;

use crate::{
    command::{
        proposal::{Proposal, ProposalKind},
        version::ClusterVersion,
    },
    encoding::payload::Payload,
    error::Error,
    eventual::{
        context::EventualContext,
        log::OperationLogEntry,
        propose::{Proposer, REOPEN_SESSIONS_SINCE, Token},
        protocol::ProtocolState,
        store::ProtocolStore,
    },
    handle::require_runtime,
    runtime::{Instant, Runtime},
    types::ids::random_request_id,
};

/// Proposes the initial cluster version and later upgrades.
pub(crate) struct VersionNegotiator<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
    proposer: Arc<Proposer<R>>,
}

impl<R: Runtime> VersionNegotiator<R> {
    pub(crate) fn new(
        ctx: Arc<EventualContext<R>>,
        store: Arc<ProtocolStore<R>>,
        proposer: Arc<Proposer<R>>,
    ) -> Self {
        Self { ctx, store, proposer }
    }

    /// Encodes a command in the cluster's encoding.
    pub(crate) async fn encode_command(
        &self,
        command: &dyn Payload,
        deadline: R::Instant,
    ) -> Result<Bytes, Error> {
        require_runtime::<R>()?;
        let version = self.ensure_cluster_version(deadline).await?;
        command.encode(version.encoding).map_err(Error::invalid)
    }

    /// Returns the cluster version, proposing the initial one if necessary.
    ///
    /// # Errors
    /// After any error except `Stopped`, the client's command is known not to have been applied.
    pub(crate) async fn ensure_cluster_version(
        &self,
        deadline: R::Instant,
    ) -> Result<ClusterVersion, Error> {
        match self.store.inspect(|protocol| protocol.cluster_version())? {
            Some(version) => Ok(version),
            None => Box::pin(self.propose_initial_version(deadline)).await,
        }
    }

    /// Proposes a new cluster's first version.
    async fn propose_initial_version(&self, deadline: R::Instant) -> Result<ClusterVersion, Error> {
        // The proposal waits until this node has joined. Members report their versions meanwhile.
        let request_id = random_request_id::<R>();
        let build_proposal = |protocol: &ProtocolState| {
            Proposal::new(request_id, ProposalKind::SetVersion(self.initial_version(protocol)), &[])
        };
        let result =
            self.proposer.build_and_accept(build_proposal, &mut Token::default(), deadline).await;

        match (self.store.inspect(|protocol| protocol.cluster_version())?, result) {
            // Either our proposal or another member's took effect.
            (Some(version), _) => Ok(version),
            // Only our proposal's outcome is unknown. The client's command was never submitted.
            (None, Err(Error::Unknown(reason))) => Err(Error::Unavailable(reason)),
            (None, Err(error)) => Err(error),
            (None, Ok(_)) => self.store.inspect(|protocol| self.initial_version(protocol)),
        }
    }

    /// Returns the version with which a new cluster should start.
    fn initial_version(&self, protocol: &ProtocolState) -> ClusterVersion {
        let encoding = self.ctx.machine.encoding;
        match protocol.peers().min_app_version(self.ctx.machine.app_version) {
            Some(app_version) => ClusterVersion::with_agreed_app_version(encoding, app_version),
            // A member that has not reported a version may run an older one, so leave the
            // application version unset. `propose_app_version_upgrade` raises it later.
            None => ClusterVersion { encoding, app_version: 0 },
        }
    }

    /// Logs that all members support the reopening of sessions, once they do. A node that restarts
    /// during a partition could not find that out again.
    pub(crate) async fn record_agreed_protocol(&self) {
        let version = REOPEN_SESSIONS_SINCE;
        if self.store.log().is_none_or(|log| log.agreed_protocol() >= version)
            || self.store.inspect(|protocol| protocol.is_joining()) != Ok(false)
        {
            return;
        }

        let mut peers = self.ctx.membership().members.ids();
        peers.remove(&self.ctx.identity.node);
        // A member that is down may be about to return with the previous build.
        let are_reachable =
            peers.iter().all(|node| self.store.protocol().peers().is_reachable(*node));
        if are_reachable
            && self.ctx.member_versions.all_support(peers.iter(), version) == Some(true)
        {
            // On failure, the next run of this node logs it again.
            let _ = self.store.persist_metadata(OperationLogEntry::AgreedProtocol(version)).await;
        }
    }

    /// Proposes a higher application version once all members run it.
    pub(crate) async fn propose_app_version_upgrade(&self) {
        let upgrade = self.store.with_protocol(|protocol| {
            let release = protocol.peers().min_app_version(self.ctx.machine.app_version);
            let upgrade = release.filter(|release| !protocol.has_agreed_app_version(*release));
            Ok(protocol.cluster_version().zip(upgrade))
        });
        let Ok(Some((version, release))) = upgrade else { return };
        let version = ClusterVersion::with_agreed_app_version(version.encoding, release);
        let proposal =
            Proposal::new(random_request_id::<R>(), ProposalKind::SetVersion(version), &[]);
        let deadline = R::Instant::now() + self.ctx.config.request_timeout;
        // On failure, the maintenance loop retries.
        if self.proposer.accept_local(proposal, &mut Token::default(), deadline).await.is_ok() {
            tracing::info!(release, "all members now run this application version");
        }
    }
}
