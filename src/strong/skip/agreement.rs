//! Runs the agreement on a skip: polls the members, and performs the steps that the rules choose.
//!
//! A pledge or a decision is durable before any other member can see it.

use std::{io, sync::Arc, time::Duration};

use futures_util::future::join_all;

use super::{
    rules::{self, Stances, Step},
    service::{SkipResponder, StartupListener},
    skip_error,
};
use crate::{
    error::{CodedError, Error, ErrorCode, StartError},
    runtime::{Instant, Runtime, sync::Mutex},
    status::{skip::Stance, strong::Member},
    storage::{
        ClusterMeta, Disk, Identity,
        skip_files::{self, CommandId},
    },
    strong::raft::panic_journal::RUNBOOK,
    transport::{
        HandshakeInfo, Lane, Peer, Transport, audit,
        rpc::{self, Members, Rpc},
    },
};

/// How long to wait for the operator to restart the other members.
const TIMEOUT: Duration = Duration::from_mins(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to keep responding after the outcome is known. Startup may fail right afterwards, and
/// the other members still need this node's stance.
const LINGER: Duration = Duration::from_secs(3);

/// The members did not agree to skip the command.
struct NotSkipped {
    reason: String,
}

/// This node's part in the agreement on one command.
pub(super) struct Agreement<'a> {
    pub(super) command: CommandId,
    pub(super) identity: &'a Identity,
    pub(super) cluster_meta: &'a ClusterMeta,
    pub(super) disk: &'a Arc<dyn Disk>,
    pub(super) transport: Arc<dyn Transport>,
}

impl Agreement<'_> {
    /// Returns once the skip is decided. `skipped` lists the commands that were skipped earlier.
    pub(super) async fn run<R: Runtime>(
        self,
        stance: Stance,
        members: Members,
        skipped: &[CommandId],
    ) -> Result<StartupListener, StartError> {
        let command = self.command;
        let responder = Arc::new(SkipResponder {
            handshake: HandshakeInfo::from_cluster_meta(self.cluster_meta),
            disk_id: self.identity.disk,
            command,
            skipped: skipped.to_vec(),
            stance: Mutex::new(stance),
            members: Mutex::new(members),
        });
        let listener = StartupListener::start(self.transport.clone(), responder.clone()).await?;
        let outcome = self.poll_until_decided::<R>(&responder).await.map_err(skip_error)?;
        let audited = outcome.as_ref().map_err(|failure| Error::invalid(&failure.reason));
        audit::log_local_op(&format!("skip command {command}"), &audited);
        if responder.members.lock().keys().any(|node| *node != self.identity.node) {
            R::sleep(LINGER).await;
        }
        outcome.map(|()| listener).map_err(|NotSkipped { reason }| {
            StartError::Config(format!("cannot skip command {command}: {reason}. See {RUNBOOK}"))
        })
    }

    async fn poll_until_decided<R: Runtime>(
        &self,
        responder: &SkipResponder,
    ) -> io::Result<Result<(), NotSkipped>> {
        let command = self.command;
        let deadline = R::Instant::now() + TIMEOUT;
        let mut logged_reason = String::new();

        loop {
            let disk = self.disk.clone();
            match rules::next_step(self.identity.node, &self.poll_all(responder).await) {
                Step::Wait(reason) if R::Instant::now() < deadline => {
                    if reason != logged_reason {
                        tracing::warn!("waiting to skip command {command}: {reason}");
                        logged_reason = reason;
                    }
                    R::sleep(POLL_INTERVAL).await;
                }
                Step::Wait(reason) | Step::FailToStart(reason) => {
                    return Ok(Err(NotSkipped { reason }));
                }
                Step::Abort(reason) => {
                    R::blocking(move || skip_files::set_pledge(&*disk, None)).await??;
                    return Ok(Err(NotSkipped { reason }));
                }
                Step::Pledge => {
                    R::blocking(move || skip_files::set_pledge(&*disk, Some(&command))).await??;
                    if let Stance::Undecided(evidence) = &mut *responder.stance.lock() {
                        evidence.is_pledged = true;
                    }
                }
                Step::Decide => {
                    let skipped = [&responder.skipped[..], &[command]].concat();
                    R::blocking(move || {
                        skip_files::write_skipped(&*disk, &skipped)?;
                        skip_files::set_pledge(&*disk, None)
                    })
                    .await??;
                    *responder.stance.lock() = Stance::Skipped;
                    tracing::warn!("all members have agreed to skip command {command}");
                    return Ok(Ok(()));
                }
            }
        }
    }

    /// Returns the stances of all known members, and learns of further members from them.
    async fn poll_all(&self, responder: &SkipResponder) -> Stances {
        let members = responder.members.lock().clone();
        let request = rpc::Skip { command: self.command, members: members.clone() };
        let others = members.iter().filter(|(node, _)| **node != self.identity.node);
        let polls =
            others.map(async |(node, member)| (*node, self.poll(*node, member, &request).await));
        let mut stances: Stances = join_all(polls).await.into_iter().collect();
        for stance in stances.values() {
            if let Ok(Stance::Undecided(evidence)) = stance {
                responder.members.lock().extend(evidence.members.clone());
            }
        }
        stances.insert(self.identity.node, Ok(responder.stance.lock().clone()));
        stances
    }

    /// Polls a member at its address in the membership. If that fails, tries its address in the
    /// configured `peers`, which may be newer.
    async fn poll(
        &self,
        node: u64,
        member: &Member,
        request: &rpc::Skip,
    ) -> Result<Stance, CodedError> {
        let poll_at = async |addr: &String| {
            // Connect without the peer's disk ID, which identifies its data directory. A waiting
            // peer accepts this connection without its usual checks, so Raft must not reuse it.
            // Raft's own connections always specify a disk ID, which keeps the two apart.
            let peer = Peer { addr: addr.clone(), node: Some(node), disk: None };
            let call = request.clone().call(&*self.transport, &peer, Lane::Client, POLL_TIMEOUT);
            let reply = call.await.map_err(|error| error.reason())?;
            let (disk_id, stance) = reply.map_err(|error| error.to_coded())?;
            if disk_id != member.disk {
                return Err(ErrorCode::OtherDisk.with_message("it has a different data directory"));
            }
            Ok(stance)
        };

        match (poll_at(&member.addr).await, self.cluster_meta.peers.get(&node)) {
            (Err(_), Some(configured)) if *configured != member.addr => poll_at(configured).await,
            (stance, _) => stance,
        }
    }
}
