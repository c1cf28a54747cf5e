//! The sending side of anti-entropy replication.
//!
//! Each peer has its own task, with one size-limited request in flight, so after startup a slow
//! or unreachable peer cannot delay the others. A request carries our digest and a
//! [batch](crate::eventual::protocol::batch) of operations that the peer is missing. The response
//! is the peer's digest, and the operations that it has [staged](super::stage). If the direct link
//! is down, the digests go through a [relay](crate::eventual::relay), and the peer gets the
//! operations from its neighbours.
//!
//! Local writes wake the tasks immediately. Otherwise they run every
//! [`Config::heartbeat`](crate::Config::heartbeat), because finality needs fresh closed timestamps
//! even when there are no writes. Other members' operations do not wake the tasks.
//!
//! The `buggify` calls provoke rare timings in simulation.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use futures_util::future::select;
use tokio::sync::Notify;

use super::peer_errors::PeerErrorLog;
use crate::{
    error::{Error, ErrorCode},
    eventual::{
        context::{EventualContext, membership_state::Replicator},
        log::OperationLogEntry,
        membership::{handshake::HandshakeService, probe::PeerProber},
        protocol::{
            ProtocolState,
            batch::{Batch, OverdueTimer},
        },
        relay::RelayService,
        snapshots::compaction::SnapshotService,
        store::ProtocolStore,
        types::digest::contains_op,
        wire::{
            digest_base::{self, DigestBase},
            sync::{LinkExt, SyncMessage, SyncRequest, SyncResponse, VectorEncoding},
        },
    },
    runtime::{
        Instant, Runtime,
        sync::Mutex,
        test_hooks::buggify::{self, BuggifyPoint, buggify},
    },
    status::eventual::VersionVector,
    storage::ignore_flush_result,
    transport::{Peer, rpc, transfer::send_window::SendWindow},
    types::ids::NodeId,
};

/// How many heartbeats an operation or a sync request may be late before other members pass on
/// the operations of its sender.
const OVERDUE_HEARTBEATS: u32 = 4;

/// What a replication task remembers between its exchanges with a peer.
struct LinkState {
    window: SendWindow,
    timer: OverdueTimer,
    /// The base that the peer has acknowledged.
    base: Option<DigestBase>,
    /// The operations that the peer has staged, according to its latest response.
    staged: VersionVector,
    /// Whether the peer takes no more operations for now.
    is_full: bool,
}

/// Runs one replication task for each peer.
pub(crate) struct SyncSender<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
    prober: Arc<PeerProber<R>>,
    handshakes: Arc<HandshakeService<R>>,
    snapshots: Arc<SnapshotService<R>>,
    relay: Arc<RelayService<R>>,
    next_base_id: AtomicU64,
}

impl<R: Runtime> SyncSender<R> {
    pub(crate) fn new(
        ctx: Arc<EventualContext<R>>,
        store: Arc<ProtocolStore<R>>,
        prober: Arc<PeerProber<R>>,
        handshakes: Arc<HandshakeService<R>>,
        snapshots: Arc<SnapshotService<R>>,
        relay: Arc<RelayService<R>>,
    ) -> Self {
        Self { ctx, store, prober, handshakes, snapshots, relay, next_base_id: AtomicU64::new(0) }
    }

    /// Replicates to one peer, and maintains the route to it for as long.
    async fn serve_peer(self: Arc<Self>, replicator: Arc<Replicator>) {
        let replication = pin!(self.replication_loop(&replicator));
        select(replication, pin!(self.relay.maintain_route(&replicator))).await;
        self.ctx.transport.clear_route(&replicator.peer);
    }

    /// Replicates to one peer until it is removed or moves, or this node stops.
    async fn replication_loop(&self, replicator: &Arc<Replicator>) {
        let node = replicator.node_id;
        let peer = &replicator.peer;
        // After a failure, send no operations until a handshake succeeds. Building a batch for an
        // unreachable peer on every attempt would cost more than the writes themselves.
        let mut is_connected = false;
        let mut retried_mismatch = false;
        let mut is_first_attempt = self.store.protocol().peers().awaiting_first_attempt().is_some();
        let mut link = LinkState {
            window: SendWindow::new(&self.ctx.config),
            timer: OverdueTimer::new(self.overdue_ms()),
            base: None,
            staged: VersionVector::new(),
            is_full: false,
        };
        let mut errors = PeerErrorLog::<R>::default();

        while self.ctx.ensure_running().is_ok() && self.is_current_replicator(replicator) {
            is_connected &= !replicator.needs_handshake.swap(false, Ordering::Relaxed);
            let result = self.replicate_once(node, peer, is_connected, &mut link).await;

            // Before the first write, also try through a relay. This peer may be the only one that
            // knows that our disk is the wrong one, or was rolled back.
            if std::mem::take(&mut is_first_attempt) && result.is_err() {
                let has_route = self.relay.find_initial_route(replicator).await;
                if has_route {
                    replicator.exchange_failed.notify_one();
                    continue;
                }
            }

            // The memberships differ, or the peer has restarted and lost our base. Retry once with a
            // handshake, which resolves both, before marking the peer as unreachable.
            if is_connected
                && !retried_mismatch
                && result.as_ref().is_err_and(|error| error.code() == ErrorCode::Invalid)
            {
                is_connected = false;
                retried_mismatch = true;
                continue;
            }
            // Allow another such retry only after a full exchange has succeeded.
            retried_mismatch &= !(is_connected && result.is_ok());

            self.record_exchange(node, &result);

            match result {
                Ok(has_more) => {
                    errors = PeerErrorLog::default();
                    replicator.set_last_error(None);
                    self.relay.on_exchange_succeeded(peer);
                    if !is_connected || has_more {
                        is_connected = true;
                        continue;
                    }
                    let woken = replicator.wake.notified();
                    // Continue on a wakeup or at the next heartbeat, whichever comes first.
                    let _ = R::timeout(self.ctx.config.heartbeat, woken).await;
                }
                // The peer has finalized the order past our operations, so they can never be
                // merged.
                Err(error) if error.code() == ErrorCode::TooLate => {
                    return self.ctx.halt(ErrorCode::TooLate.with_message(format!(
                        "{}. Node {node} can never accept it. Run `sixbells members replace` with a \
                         new ID and an empty directory. To list the writes that may be lost, \
                         run `sixbells unreplicated` on the old directory",
                        error.to_coded().text
                    )));
                }
                Err(error) => {
                    is_connected = false;
                    if !errors.record(self.ctx.identity.node, node, &error) {
                        let message =
                            self.prober.duplicate_node_message(&format!("reported by node {node}"));
                        return self.ctx.halt(ErrorCode::Replaced.with_message(message));
                    }
                    replicator.set_last_error(Some(error));
                    replicator.exchange_failed.notify_one();
                    R::sleep(self.ctx.config.heartbeat).await;
                }
            }
        }
    }

    /// Records whether a peer was reached, and wakes the tasks that wait for an exchange.
    fn record_exchange<T>(&self, node: NodeId, result: &Result<T, Error>) {
        // After startup, writes wait until this node has tried to contact every peer once.
        let completed_first_attempts = self.store.with_protocol(|protocol| {
            let before = protocol.peers().awaiting_first_attempt();
            protocol.peers_mut().record_reachability(node, result.is_ok());
            Ok(before.is_some() && protocol.peers().awaiting_first_attempt().is_none())
        });
        if completed_first_attempts == Ok(true) {
            self.handshakes.detect_disk_rollback();
            self.ctx.writes_unblocked.notify_waiters();
        }
        self.ctx.peer_exchanged.notify_waiters();
    }

    /// Runs one exchange with a peer. If `is_connected` is false, it starts with a handshake and
    /// sends only the digest. Returns whether more operations are waiting to be sent.
    async fn replicate_once(
        &self,
        node: NodeId,
        peer: &Peer,
        is_connected: bool,
        link: &mut LinkState,
    ) -> Result<bool, Error> {
        let LinkState { window, timer, base, staged, is_full } = link;
        if !is_connected {
            *base = None;
            self.handshakes.handshake(node, peer).await?;
        }

        // Send no data until every peer has had the chance to refuse our disk.
        let may_send =
            is_connected && self.store.protocol().peers().awaiting_first_attempt().is_none();
        let has_route = || self.ctx.transport.relay_for(peer).is_some();
        let was_relayed = has_route();
        if may_send
            && !was_relayed
            && !*is_full
            && self.store.inspect(|protocol| protocol.needs_snapshot(node))?
        {
            self.snapshots.send_snapshot(peer).await?;
        }

        let is_relayed = was_relayed || has_route();
        let bytes_max = self.ctx.config.append_bytes_max.min(window.bytes());
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let bytes_max = if buggify(BuggifyPoint::SmallBatch) { 1 } else { bytes_max };
        let sent_uptime_ms = self.ctx.wall_clock.uptime_ms();
        let (mut request, mut ext, durable_count) = self.store.with_protocol(|protocol| {
            let batch = if may_send && !is_relayed && !*is_full {
                protocol.batch_for(node, bytes_max, timer.overdue_count(), staged)
            } else {
                // Unless this is a relay, a batch may follow, which a merge should wait for.
                Batch { has_more: !is_relayed, ..Batch::default() }
            };
            let (request, ext) = self.build_request(protocol, batch, is_relayed);
            protocol.peers_mut().on_request_sent(node);
            Ok((request, ext, protocol.arrivals().durable_count()))
        })?;

        // If the exchange fails, the next one drops the base, which the peer may never have received.
        let request_base =
            digest_base::shorten_request(&mut request, &mut ext.vectors, base.take());
        let base = base.insert(request_base);
        let is_draining = request.is_draining;
        let last_sent = request.operations.last().map(|last| (last.author, last.sequence));
        let sent = last_sent.is_some();
        let request = SyncMessage { request, link: ext }.encode();

        if buggify(BuggifyPoint::NewsWait) {
            buggify::random_delay::<R>().await;
        }
        // A request without operations says nothing about throughput, so it must not affect the
        // send window, which sizes the next batch.
        let bytes = if sent { request.body.len() as u64 } else { 0 };
        let timeout =
            buggify::maybe_shorten::<R>(BuggifyPoint::MemberGivesUp, window.timeout(bytes));
        let sent_at = R::Instant::now();
        let reply = self.ctx.call_peer(peer, request, timeout).await;
        window.record(bytes, sent_at.elapsed(), reply.is_ok());
        let reply = reply?;

        let received_uptime_ms = self.ctx.wall_clock.uptime_ms();
        let mut response: SyncResponse = rpc::read_reply(&reply)?;
        base.expand_response(&mut response);
        let digest = response.digest;
        *staged = response.staged;
        *is_full = response.is_full;
        if self.store.inspect(|protocol| protocol.peers().needs_handshake(node, digest.author()))? {
            self.handshakes.handshake(node, peer).await?;
        }

        let is_incomplete = last_sent.is_some_and(|(author, sequence)| {
            !contains_op(&digest.version_vector, author, sequence)
                && !contains_op(staged, author, sequence)
        });
        if is_incomplete {
            timer.suspend_omission(received_uptime_ms);
        }
        if is_connected {
            timer.on_response(sent_uptime_ms, durable_count);
        } else {
            timer.on_reconnect(sent_uptime_ms, durable_count);
        }

        // A first response, which may confirm the founders' membership, follows a handshake.
        let members = (!is_connected).then(|| self.ctx.membership().members.clone());
        let has_more = self.store.with_protocol(|protocol| {
            if let Err(refused) = protocol.check_same_members(&digest) {
                return Ok(Err(refused));
            }

            let [sent_ms, received_ms] = [sent_uptime_ms, received_uptime_ms]
                .map(|uptime| self.ctx.wall_clock.wall_ms_at(uptime));
            protocol.record_clock_sample(node, digest.wall_ms, sent_ms, received_ms);
            protocol.on_response_digest(digest)?;

            self.clear_exclusion(protocol);
            if let Some(members) = members
                && protocol.peers().awaiting_first_response().is_none()
                && !protocol.awaits_init()
                && let Some(log) = self.store.log()
            {
                log.save_founders(members);
            }

            if is_draining {
                protocol.record_leave_ack(node, is_relayed);
            }
            Ok(Ok(sent
                && !*is_full
                && !protocol
                    .batch_for(node, 0, timer.overdue_count(), staged)
                    .operations
                    .is_empty()))
        })?;

        self.ctx.finality_wakeup.notify_one();
        let has_more = has_more?;

        self.handshakes.ask_to_record_disk(node, peer).await?;
        Ok(has_more)
    }

    /// Clears any record that an earlier run was removed, once a peer counts this node as a member.
    fn clear_exclusion(&self, protocol: &mut ProtocolState) {
        if protocol.clear_exclusion()
            && let Some(log) = self.store.log()
        {
            // An empty vector cancels the earlier entry.
            log.save_metadata(
                OperationLogEntry::Excluded { replicated: VersionVector::new() },
                ignore_flush_result(),
            );
        }
    }

    /// Builds a sync request with complete vectors.
    fn build_request(
        &self,
        protocol: &mut ProtocolState,
        batch: Batch,
        is_relayed: bool,
    ) -> (SyncRequest, LinkExt) {
        let Batch { operations, dependencies, has_more } = batch;
        let arrivals = protocol.arrivals();
        let request = SyncRequest {
            responses: operations.iter().map(|o| arrivals.response_of(o).cloned()).collect(),
            operations,
            acked_notices: self.store.log().map(|log| log.acked_notices()).unwrap_or_default(),
            is_draining: protocol.is_draining(),
            digest: protocol.next_digest(self.ctx.wall_clock.now_ms()),
        };

        let silent_since_ms = self.ctx.wall_clock.uptime_ms() - self.overdue_ms();
        let ext = LinkExt {
            dependencies,
            wanted_members: protocol.peers().silent_members(silent_since_ms),
            is_relayed,
            has_more,
            vectors: VectorEncoding::NewBase(self.next_base_id.fetch_add(1, Ordering::Relaxed)),
        };
        (request, ext)
    }

    fn overdue_ms(&self) -> i64 {
        let delay = self.ctx.config.heartbeat.saturating_mul(OVERDUE_HEARTBEATS);
        i64::try_from(delay.as_millis()).unwrap_or(i64::MAX)
    }

    /// Starts a replication task for each new or moved member, and makes obsolete tasks exit.
    pub(crate) fn reconcile_replicators(self: &Arc<Self>) {
        let membership = &mut *self.ctx.membership();
        let peers =
            membership.members.nodes.iter().filter(|(node, _)| **node != self.ctx.identity.node);
        let peers: BTreeMap<NodeId, String> = peers.map(|(node, at)| (*node, at.clone())).collect();
        membership.replicators.retain(|node, replicator| {
            let is_current = peers.get(node) == Some(&replicator.peer.addr);
            replicator.needs_handshake.store(true, Ordering::Relaxed);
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
                    needs_handshake: AtomicBool::new(false),
                    exchange_failed: Notify::new(),
                    last_error: Mutex::default(),
                });
                self.ctx.supervisor.spawn::<R>(self.clone().serve_peer(replicator.clone()));
                replicator
            });
        }
    }

    /// Returns `false` once the peer has been removed or has changed its address.
    fn is_current_replicator(&self, replicator: &Arc<Replicator>) -> bool {
        self.ctx
            .membership()
            .replicators
            .get(&replicator.node_id)
            .is_some_and(|current| Arc::ptr_eq(current, replicator))
    }
}
