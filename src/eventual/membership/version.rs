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
//!   one. A cluster's first version operation is proposed only if every member's build can decode
//!   version operations. A member that has not connected within `CONNECT_TIMEOUT` is assumed to run
//!   this build.
//! - Writes never wait for an RPC. They rely on what each member last reported.
//! - A cluster whose first command preceded any version operation stays unversioned.
//! - In clusters created by older builds, operations before the first agreed version keep the
//!   application version that first applied them. The log records it as
//!   `OperationLogEntry::InitialAppVersion`.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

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
        propose::{Proposer, Token},
        store::ProtocolStore,
    },
    handle::require_runtime,
    runtime::{Instant, Runtime},
    transport::{Caller, peer_versions::PeerVersions, protocol_version::CLUSTER_VERSION_PROTOCOL},
    types::ids::{NodeId, random_request_id},
};

/// How long a new cluster waits for all members to connect, and how often it checks.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Proposes the initial cluster version and later upgrades.
pub(crate) struct VersionNegotiator<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
    proposer: Arc<Proposer<R>>,
    peer_versions: PeerVersions,
}

impl<R: Runtime> VersionNegotiator<R> {
    pub(crate) fn new(
        ctx: Arc<EventualContext<R>>,
        store: Arc<ProtocolStore<R>>,
        proposer: Arc<Proposer<R>>,
    ) -> Self {
        Self { ctx, store, proposer, peer_versions: PeerVersions::default() }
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

    /// Proposes a new cluster's first version. Returns the legacy version instead if a member's
    /// build cannot decode the proposal.
    async fn propose_initial_version(&self, deadline: R::Instant) -> Result<ClusterVersion, Error> {
        let connect_deadline = deadline.min(R::Instant::now() + CONNECT_TIMEOUT);
        let mut others = self.ctx.membership().members.ids();
        others.remove(&self.ctx.identity.node);
        let all_support = loop {
            match self.peer_versions.all_support(others.iter(), CLUSTER_VERSION_PROTOCOL) {
                Some(all_support) => break all_support,
                None if R::Instant::now() >= connect_deadline => break true,
                None => R::sleep(POLL_INTERVAL).await,
            }
        };
        if !all_support {
            return Ok(ClusterVersion::LEGACY);
        }

        // Members that have not reported a version may run an older one. In that case, leave the
        // application version unset. `propose_app_version_upgrade` raises it later.
        let app_version = self
            .store
            .inspect(|protocol| protocol.peers().min_app_version(self.ctx.machine.app_version))?;
        let version = match app_version {
            Some(app_version) => {
                ClusterVersion::with_agreed_app_version(self.ctx.machine.encoding, app_version)
            }
            None => ClusterVersion { encoding: self.ctx.machine.encoding, app_version: 0 },
        };

        let proposal =
            Proposal::new(random_request_id::<R>(), ProposalKind::SetVersion(version), &[]);
        let result = self.proposer.accept_local(proposal, &mut Token::default(), deadline).await;
        match (self.store.inspect(|protocol| protocol.cluster_version())?, result) {
            // Either our proposal or another member's took effect.
            (Some(version), _) => Ok(version),
            // Only our proposal's outcome is unknown. The client's command was never submitted.
            (None, Err(Error::Unknown(reason))) => Err(Error::Unavailable(reason)),
            (None, result) => result.map(|_| version),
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

    /// The peers that have connected to this process.
    pub(crate) fn callers(&self) -> BTreeSet<NodeId> {
        self.peer_versions.callers()
    }

    /// Records the protocol version of a peer that has connected.
    pub(crate) fn on_peer_connected(&self, caller: Caller) {
        self.peer_versions.on_connected(caller.node, caller.handshake_info().reads);
    }
}
