//! The sending side of anti-entropy replication.
//!
//! Each peer has its own task, with one size-limited request in flight, so a slow or unreachable
//! peer cannot delay the others. A request carries our digest and the operations that the peer is
//! missing, in arrival order. The response is the peer's digest.
//!
//! Local writes wake the tasks immediately. Otherwise they run every
//! [`Config::heartbeat`](crate::Config::heartbeat), because finality needs fresh closed timestamps
//! even when there are no writes. Operations from other nodes wait for the next exchange, since the
//! peer will probably receive them from their author first.
//!
//! An *operation* is a timestamped write, and its *author* is the incarnation (one run of a node)
//! that accepted it. A *closed timestamp* is a node's promise to assign only higher timestamps from
//! then on. A *digest* summarizes which operations a replica has, and carries its closed timestamp.
//! The `buggify` calls provoke rare timings in simulation.

use std::{collections::BTreeMap, sync::Arc};

use tokio::sync::Notify;

use super::{
    peer_errors::PeerErrorLog,
    receiver::{SYNC_EXT_PROTOCOL, SyncRequest, SyncRequestExt},
};
use crate::{
    error::Error,
    error_code::ErrorCode,
    eventual::{
        context::EventualContext,
        log::{Operation, OperationLogEntry},
        members::{handshake::HandshakeService, membership::Replicator, probe::PeerProber},
        replica::digest::SyncDigest,
        snapshots::compaction::SnapshotService,
        store::ReplicaStore,
    },
    runtime::{self, Instant, Runtime, sync::Mutex},
    status::eventual::VersionVector,
    storage::ignore_flush_result,
    test_hooks::buggify::{self, BuggifyPoint, buggify},
    transfer::send_window::SendWindow,
    transport::{Peer, rpc},
};

/// Runs one replication task for each peer.
pub(in crate::eventual) struct SyncSender<R: Runtime> {
    context: Arc<EventualContext<R>>,
    store: Arc<ReplicaStore<R>>,
    prober: Arc<PeerProber<R>>,
    handshakes: Arc<HandshakeService<R>>,
    snapshots: Arc<SnapshotService<R>>,
}

impl<R: Runtime> SyncSender<R> {
    pub(in crate::eventual) fn new(
        context: Arc<EventualContext<R>>,
        store: Arc<ReplicaStore<R>>,
        prober: Arc<PeerProber<R>>,
        handshakes: Arc<HandshakeService<R>>,
        snapshots: Arc<SnapshotService<R>>,
    ) -> Self {
        Self { context, store, prober, handshakes, snapshots }
    }

    /// Replicates to one peer until it is removed or moves, or this node stops.
    async fn replication_loop(self: Arc<Self>, replicator: Arc<Replicator>) {
        let node = replicator.node_id;
        let peer = &replicator.peer;
        // After a failure, send no operations until a handshake succeeds. Building a batch for an
        // unreachable peer on every attempt would cost more than the writes themselves.
        let mut is_connected = false;
        let mut retried_mismatch = false;
        let mut window = SendWindow::new(&self.context.config);
        let mut errors = PeerErrorLog::<R>::default();
        while self.context.check_running().is_ok() && self.is_current_replicator(&replicator) {
            let result = self.replicate_once(node, peer, is_connected, &mut window).await;
            // The memberships differ. Retry once with a handshake, which reconciles them, before
            // marking the peer as unreachable.
            if is_connected
                && !retried_mismatch
                && result.as_ref().is_err_and(|error| error.code() == ErrorCode::Invalid)
            {
                (is_connected, retried_mismatch) = (false, true);
                continue;
            }
            // Allow another such retry only after a full exchange has succeeded.
            retried_mismatch &= !(is_connected && result.is_ok());
            // After startup, writes wait until this node has tried to contact every peer once.
            let completed_first_attempts = self.store.with_replica(|replica| {
                let before = replica.peer_awaiting_first_attempt();
                replica.record_reachability(node, result.is_ok());
                Ok(before.is_some() && replica.peer_awaiting_first_attempt().is_none())
            });
            if completed_first_attempts == Ok(true) {
                self.handshakes.detect_disk_rollback();
                self.context.writes_unblocked.notify_waiters();
            }
            self.context.peer_exchanged.notify_waiters();
            match result {
                Ok(has_more) => {
                    errors = PeerErrorLog::default();
                    replicator.set_last_error(None);
                    if !is_connected || has_more {
                        is_connected = true;
                        continue;
                    }
                    let woken = replicator.wake.notified();
                    // Continue on a wakeup or at the next heartbeat, whichever comes first.
                    let _ = R::timeout(self.context.config.heartbeat, woken).await;
                }
                // The peer has finalized the order past our operations, so they can never be
                // merged.
                Err(error) if error.code() == ErrorCode::TooLate => {
                    return self.context.halt(error.to_coded());
                }
                Err(error) => {
                    is_connected = false;
                    if !errors.record(self.context.identity.node, node, &error) {
                        let message =
                            self.prober.duplicate_node_message(&format!("reported by node {node}"));
                        return self.context.halt(ErrorCode::Replaced.with_message(message));
                    }
                    replicator.set_last_error(Some(error));
                    R::sleep(self.context.config.heartbeat).await;
                }
            }
        }
    }

    /// Runs one exchange with a peer. If `is_connected` is false, it starts with a handshake and
    /// sends only the digest. Returns whether more operations are waiting to be sent.
    async fn replicate_once(
        &self,
        node: u64,
        peer: &Peer,
        is_connected: bool,
        window: &mut SendWindow,
    ) -> Result<bool, Error> {
        if !is_connected {
            self.handshakes.handshake(node, peer).await?;
        }
        if is_connected && self.store.with_replica(|replica| Ok(replica.needs_snapshot(node)))? {
            self.snapshots.send_snapshot(peer).await?;
        }
        let bytes_max = self.context.config.append_bytes_max.min(window.bytes());
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let bytes_max = if buggify(BuggifyPoint::SmallBatch) { 1 } else { bytes_max };
        let sent_uptime_ms = self.context.wall_clock.uptime_ms();
        let (sync_request, ext, is_draining) = self.store.with_replica(|replica| {
            let operations =
                if is_connected { replica.next_batch_for(node, bytes_max) } else { Vec::new() };
            let is_draining = replica.is_draining();
            let ext = replica.peer_supports(node, SYNC_EXT_PROTOCOL).then(|| {
                let sent = |o: &Operation| replica.response_of(o).cloned();
                let acked = self.store.log().map(|log| log.acked_notices()).unwrap_or_default();
                SyncRequestExt {
                    responses: operations.iter().map(sent).collect(),
                    acked_notices: acked,
                    is_draining,
                }
            });
            Ok((
                SyncRequest {
                    digest: replica.next_digest(self.context.wall_clock.now_ms()),
                    operations,
                },
                ext,
                is_draining,
            ))
        })?;
        let sent = !sync_request.operations.is_empty();
        let request = sync_request.to_message(ext.as_ref());
        if buggify(BuggifyPoint::NewsWait) {
            buggify::random_delay::<R>().await;
        }
        // A request without operations says nothing about throughput, so it must not affect the
        // send window, which sizes the next batch.
        let bytes = if sent { request.body.len() as u64 } else { 0 };
        let timeout =
            buggify::maybe_shorten::<R>(BuggifyPoint::MemberGivesUp, window.timeout(bytes));
        let sent_at = R::Instant::now();
        let reply = self.context.call_peer(peer, request, timeout).await;
        window.record(bytes, sent_at.elapsed(), reply.is_ok());
        let reply = reply?;
        let received_uptime_ms = self.context.wall_clock.uptime_ms();
        let digest: SyncDigest = rpc::read_reply(&reply)?;
        if self.store.with_replica(|replica| Ok(replica.needs_handshake(node, digest.author())))? {
            self.handshakes.handshake(node, peer).await?;
        }
        let has_more = self.store.with_replica(|replica| {
            if let Err(refused) = replica.check_same_members(&digest) {
                return Ok(Err(refused));
            }
            let [sent_ms, received_ms] = [sent_uptime_ms, received_uptime_ms]
                .map(|uptime| self.context.wall_clock.wall_ms_at(uptime));
            replica.record_clock_sample(node, digest.wall_ms, sent_ms, received_ms);
            replica.on_response_digest(digest)?;
            // The peer counts this node as a member, so clear any record that an earlier run was
            // removed. An `Excluded` entry with an empty vector does that.
            if replica.clear_exclusion()
                && let Some(log) = self.store.log()
            {
                log.save_metadata(
                    OperationLogEntry::Excluded { replicated: VersionVector::new() },
                    ignore_flush_result(),
                );
            }
            if is_draining {
                replica.record_leave_ack(node);
            }
            Ok(Ok(sent && !replica.next_batch_for(node, 1).is_empty()))
        })?;
        self.context.finality_wakeup.notify_one();
        has_more
    }

    /// Starts a replication task for each new or moved member, and makes obsolete tasks exit.
    pub(in crate::eventual) fn reconcile_replicators(self: &Arc<Self>) {
        let membership = &mut *self.context.membership();
        let peers = membership
            .members
            .nodes
            .iter()
            .filter(|(node, _)| **node != self.context.identity.node);
        let peers: BTreeMap<u64, String> = peers.map(|(node, at)| (*node, at.clone())).collect();
        membership.replicators.retain(|node, replicator| {
            let is_current = peers.get(node) == Some(&replicator.peer.addr);
            replicator.wake.notify_one();
            is_current
        });
        for (node, addr) in peers {
            membership.replicators.entry(node).or_insert_with(|| {
                let peer = Peer { addr, node: Some(node), disk: None };
                let replicator = Arc::new(Replicator {
                    node_id: node,
                    peer,
                    wake: Notify::new(),
                    last_error: Mutex::default(),
                });
                runtime::spawn::<R>(self.clone().replication_loop(replicator.clone()));
                replicator
            });
        }
    }

    /// Returns `false` once the peer has been removed or has changed its address.
    fn is_current_replicator(&self, replicator: &Arc<Replicator>) -> bool {
        self.context
            .membership()
            .replicators
            .get(&replicator.node_id)
            .is_some_and(|current| Arc::ptr_eq(current, replicator))
    }
}
