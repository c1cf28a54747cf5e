//! How a new cluster agrees on its [`ClusterVersion`], before the first command.
//!
//! In: callers that have something to propose, or a command to encode. Out: the version.
//!
//! Invariants
//! - Nothing is proposed before the version is known.
//! - A version is proposed only if every member can read it. Of a member that does not answer now, what it said when the cluster
//!   formed counts.
//! - A cluster whose first command came without a version has none.
//!
//! Does not: change the version; `releases` does.

use std::{sync::PoisonError, time::Duration};

use bytes::Bytes;
use openraft::async_runtime::Instant;

use crate::{
    base::{
        BoxFuture,
        error::Error,
        ids::request_id,
        payload::{Encoding, Payload},
        runtime::Runtime,
    },
    command::{
        proposal::{Origin, Proposal},
        version::ClusterVersion,
    },
    strong::{Leader, Strong},
};

/// How long to look at what was applied before the leader is asked again.
const PAUSE: Duration = Duration::from_millis(50);

impl<R: Runtime> Strong<R> {
    /// The bytes of a command, as the cluster writes them.
    pub(in crate::strong) async fn encoded(
        &self,
        command: &dyn Payload,
        deadline: R::Instant,
    ) -> Result<Bytes, Error> {
        let version = self.version(deadline).await?;
        let encoded = command.encode(version.encoding);
        let encoded = encoded.map_err(Error::invalid)?;
        if command.release() <= version.release || version.encoding == Encoding::Bincode {
            return Ok(if self.programs.differ() {
                self.programs.without_defaults(&encoded)
            } else {
                encoded
            });
        }
        // Only while the members run different releases.
        Box::pin(self.translated(command, encoded, deadline)).await
    }

    async fn translated(
        &self,
        command: &dyn Payload,
        encoded: Bytes,
        deadline: R::Instant,
    ) -> Result<Bytes, Error> {
        loop {
            match self.reread(encoded.clone(), deadline).await {
                Err(Error::Unavailable(_) | Error::NotLeader { .. })
                    if self.pause(deadline).await => {}
                reread => return reread?.instead_of(command),
            }
        }
    }

    /// The cluster's version.
    ///
    /// # Errors
    /// Definite, but that the node has stopped.
    pub(in crate::strong) async fn version(
        &self,
        deadline: R::Instant,
    ) -> Result<ClusterVersion, Error> {
        match self.state.version() {
            Some(version) => Ok(version),
            None => self.find_version(deadline).await,
        }
    }

    /// The cluster's version, for a caller that is about to propose here. If there is none yet, a leader agrees on one, and any other
    /// node returns `NotLeader`. Fails while this node refuses writes.
    pub(in crate::strong) async fn version_to_propose(
        &self,
        deadline: R::Instant,
    ) -> Result<ClusterVersion, Error> {
        self.refusals.may_write()?;
        match (self.state.version(), self.leader()) {
            (Some(version), _) => Ok(version),
            (None, Leader::Here) => Box::pin(self.agree_on_version(deadline)).await,
            (None, Leader::There(id, member)) => {
                Err(Error::NotLeader { leader: Some((id, member.addr)) })
            }
            (None, Leader::Unknown) => Err(Error::NotLeader { leader: None }),
        }
    }

    /// Boxed, for it is needed seldom, and opens a session, which needs a version.
    fn find_version(&self, deadline: R::Instant) -> BoxFuture<'_, Result<ClusterVersion, Error>> {
        Box::pin(self.look_for_version(deadline))
    }

    async fn look_for_version(&self, deadline: R::Instant) -> Result<ClusterVersion, Error> {
        let _permit = self.own.admit(0)?;
        // One for all rounds: a new one has always changed.
        let mut applied = self.raft.watch_apply_progress();
        loop {
            self.works()?;
            self.refusals.may_write()?;
            let found = match self.leader() {
                Leader::Here => self.agree_on_version(deadline).await.map(Some),
                // The leader opens no session without a version.
                Leader::There(..) => {
                    self.ticket(request_id::<R>(), deadline).await.map(|_| self.state.version())
                }
                Leader::Unknown => Ok(None),
            };
            match found {
                Ok(Some(version)) => return Ok(version),
                Err(error @ (Error::Stopped(_) | Error::Refused(_))) => return Err(error),
                Ok(None) | Err(_) => {}
            }
            if let Some(version) = self.state.version() {
                return Ok(version);
            }
            if R::Instant::now() + PAUSE >= deadline {
                return Err(Error::NotLeader { leader: None });
            }
            let _ = R::timeout(PAUSE, applied.changed()).await;
        }
    }

    /// Proposes a version as the leader, if there is none yet.
    async fn agree_on_version(&self, deadline: R::Instant) -> Result<ClusterVersion, Error> {
        let _alone = self.agreeing.lock().await;
        // What earlier leaders proposed may not be applied here yet.
        self.barrier(request_id::<R>(), deadline).await?;
        if let Some(version) = self.state.version() {
            return Ok(version);
        }
        let release = self.release_of_all().await;
        // The members have just said whether an older cluster calls them.
        self.refusals.may_write()?;
        let Some(release) = release else { return Ok(ClusterVersion::FIRST) };
        let version = ClusterVersion { encoding: self.machine.encoding, release };
        let proposal = Proposal::new(request_id::<R>(), Origin::Agree(version), &[]);
        let (proposals, now_us) = (vec![proposal], self.vitals.now_us());
        let (own, membership) = (self.identity.node, self.membership());
        let mut others = membership.nodes().map(|(node, _)| *node).filter(|node| *node != own);
        let written = match others.all(|node| self.clock.knows(node)) {
            true => self.proposals.submit_timed(proposals, now_us),
            false => self.proposals.submit(proposals, now_us),
        };
        let written = R::timeout_at(deadline, written).await;
        written.map_or(Err(Error::NotLeader { leader: None }), |written| self.settled(written))?;
        tracing::info!(encoding = %version.encoding, "the members have agreed on an encoding");
        Ok(version)
    }

    /// The lowest release of the members' programs. `None` if one cannot read versions.
    async fn release_of_all(&self) -> Option<u32> {
        let now = self.releases().await;
        let said = self.said.lock().unwrap_or_else(PoisonError::into_inner);
        // If a member has said nothing to this process, the cluster formed before the process started. Only releases of sixbells that
        // know cluster numbers give a cluster one; with a number, the member is taken to read versions. Its release of the service is
        // unknown, and counts as 0.
        let silent = (self.belonging.cluster() != 0).then_some(0);
        let all = now
            .into_iter()
            .map(|(node, release)| release.or_else(|| said.get(&node).copied().unwrap_or(silent)));
        all.min().flatten()
    }
}
