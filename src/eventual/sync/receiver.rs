//! The receiving side of anti-entropy replication.
//!
//! A request's operations are merged at once if that is cheap. Otherwise they are
//! [staged](super::stage), and a task merges them later.
//!
//! # Invariants
//!
//! - Received operations are durable or staged before the response is sent.
//! - An operation waits for the operations that its request omits. If they do not arrive in time,
//!   or the request has to wait too often, the rest of it is dropped. The response then tells the
//!   sender to include them.
//! - Long replays run in the background, so client requests do not wait for them. They run one at a
//!   time and always complete, even if the sender has timed out.
//! - The lock of the stages is taken before that of the protocol state.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};

use super::stage::Stage;
use crate::{
    error::Error,
    eventual::{
        context::EventualContext,
        protocol::{
            MergeCost, ProtocolState, batch::Dependency,
            tentative_log::background_replay::BackgroundReplay,
        },
        store::{FsyncReceiver, ProtocolStore},
        wire::{
            digest_base::{self, DigestBase},
            sync::{Delivery, LinkExt, SyncMessage, SyncRequest, SyncResponse},
        },
    },
    runtime::{
        Instant, Runtime,
        sync::Mutex,
        test_hooks::buggify::{BuggifyPoint, buggify},
    },
    status::eventual::{ReplicaId, VersionVector},
    transport::{Message, rpc},
    types::ids::{NodeId, RequestId},
};

/// The maximum number of parts in which a request is applied. Each part can force a replay.
const PARTS_MAX: usize = 4;

/// Replays of at least this many commands run on another thread.
const BACKGROUND_REPLAY_MIN: u64 = 2_000;

/// A merge of at least this many commands belongs to a backlog if its operations are
/// [`BACKLOG_LATE_MS`] late. A replay takes no longer than its commands took the first time, so the
/// other merges are short even if `apply` is slow.
const BACKLOG_COMMANDS_MIN: u64 = 100;
const BACKLOG_LATE_MS: u64 = 250;

/// A sender has fallen silent if it sends no operation for this many `append_timeout`s. On a slow
/// link, the batch after a lost one arrives about two of them late.
const SILENCE_TIMEOUTS: u32 = 4;

/// The operations of a request that have not been merged or staged yet.
struct Incoming {
    rest: Delivery,
    /// The number of operations that the request had.
    total: usize,
    dependencies: Vec<Dependency>,
    /// Whether the sender has further operations for this node.
    has_more: bool,
}

/// The next operations of a request whose dependencies are all here.
enum Part {
    /// There are none.
    Empty,
    Staged,
    /// They are cheap enough to merge before the response.
    Ready(Delivery),
}

/// Where the operations to merge come from.
#[derive(Clone)]
enum Source {
    /// A request that is being handled, whose other fields take effect with the operations.
    Request { acked_notices: VersionVector, is_draining: bool },
    /// A stage. The other fields of its requests took effect when they arrived.
    Stage { is_backlog: bool },
}

/// Checks that this node may accept operations or a digest from their sender.
fn check_delivery(
    protocol: &ProtocolState,
    delivery: &Delivery,
    source: &Source,
) -> Result<(), Error> {
    if protocol.awaits_first_handshake() {
        return Err(Error::Unavailable(
            "this node is new and has not heard from its peers yet".into(),
        ));
    }
    if !delivery.operations.is_empty() {
        protocol.ensure_members_confirmed()?;
    }
    // If the sender has lost its disk, the members may finalize without its staged operations.
    if matches!(source, Source::Stage { .. })
        && !protocol.peers().is_latest_run(delivery.digest.author())
    {
        return Err(Error::Unavailable("the sender has restarted".into()));
    }
    protocol.check_same_members(&delivery.digest)?;
    protocol.check_sync_sender(&delivery.digest, &delivery.operations)
}

/// Merges peers' operations into the protocol state.
pub(crate) struct SyncReceiver<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
    /// Serializes the merging of peers' operations.
    merge_lock: Arc<tokio::sync::Mutex<()>>,
    /// Whether a background replay holds `merge_lock`.
    is_replaying: AtomicBool,
    /// Notified when a peer's operations or its digest have been applied.
    operations_arrived: Notify,
    /// The stages, by sender. Each has a task that merges it and then removes it.
    stages: Mutex<BTreeMap<ReplicaId, Stage>>,
    /// Each peer's latest base.
    bases: Mutex<BTreeMap<NodeId, Arc<DigestBase>>>,
}

impl<R: Runtime> SyncReceiver<R> {
    pub(crate) fn new(ctx: Arc<EventualContext<R>>, store: Arc<ProtocolStore<R>>) -> Self {
        Self {
            ctx,
            store,
            merge_lock: Arc::default(),
            is_replaying: AtomicBool::new(false),
            operations_arrived: Notify::new(),
            stages: Mutex::default(),
            bases: Mutex::default(),
        }
    }

    /// Handles a sync request.
    pub(crate) async fn handle_sync(
        self: &Arc<Self>,
        id: RequestId,
        header: u128,
        body: &Bytes,
    ) -> Message {
        match SyncMessage::decode(header, body) {
            Ok(SyncMessage { request, link }) => {
                rpc::reply(id, &self.receive_on_link(request, link).await)
            }
            Err(error) => rpc::reply::<()>(id, &Err(error)),
        }
    }

    /// Receives a replication task's request, whose vectors are relative to a base.
    async fn receive_on_link(
        self: &Arc<Self>,
        mut request: SyncRequest,
        link: LinkExt,
    ) -> Result<SyncResponse, Error> {
        let sender = request.digest.node_id;
        let known = self.bases.lock().get(&sender).cloned();
        let base = digest_base::expand_request(&mut request, link.vectors, known)?;

        let mut response = self.receive(request, link).await?;

        base.shorten_response(&mut response);
        let mut bases = self.bases.lock();
        bases.retain(|node, _| response.digest.members.contains(node));
        bases.insert(sender, base);
        Ok(response)
    }

    /// Merges or stages a request's operations, and returns once the merged ones are durable.
    async fn receive(
        self: &Arc<Self>,
        request: SyncRequest,
        link: LinkExt,
    ) -> Result<SyncResponse, Error> {
        let SyncRequest { digest, operations, responses, acked_notices, is_draining } = request;
        let source = Source::Request { acked_notices, is_draining };
        let sender = digest.author();
        let LinkExt { dependencies, wanted_members, is_relayed, has_more, .. } = link;
        let mut incoming = Incoming {
            total: operations.len(),
            rest: Delivery::new(digest, operations, responses),
            dependencies,
            has_more,
        };

        // Apply each part as soon as it is ready. Waiting for all of a request's dependencies could
        // deadlock, because two requests may each contain operations that the other one needs.
        let config = &self.ctx.config;
        let deadline = R::Instant::now() + config.heartbeat.min(config.append_timeout / 4);
        let mut fsyncs = Vec::new();
        while fsyncs.len() < PARTS_MAX {
            let arrived = self.operations_arrived.notified();
            let part = self.take_part(&mut incoming, &source)?;
            let is_done = incoming.rest.operations.is_empty();
            let is_empty = matches!(part, Part::Empty);
            if is_empty && !is_done && R::timeout_at(deadline, arrived).await.is_ok() {
                continue;
            }

            fsyncs.push(match part {
                Part::Ready(delivery) => self.merge(delivery, source.clone()).await?,
                Part::Empty | Part::Staged => {
                    self.apply(incoming.rest.split_off_front(0), source.clone(), None)?
                }
            });
            if is_empty || is_done {
                break;
            }
        }
        for fsync_rx in fsyncs {
            self.store.wait_for_fsync(fsync_rx).await?;
        }

        // Read the stage first. If it is merged in between, the digest has its operations.
        let (staged, is_full) = match self.stages.lock().get(&sender) {
            Some(stage) => (stage.staged().clone(), stage.is_full()),
            None => (VersionVector::new(), false),
        };
        let clock = &self.ctx.wall_clock;
        self.store.with_protocol(|protocol| {
            protocol.peers_mut().set_wanted_members(sender.node, wanted_members);
            if !is_relayed {
                protocol.peers_mut().record_direct_request(sender.node, clock.uptime_ms());
            }
            // The exchange must succeed meanwhile, or the sender would not use this node as a relay.
            let is_full = is_full || protocol.ensure_members_confirmed().is_err();
            Ok(SyncResponse { digest: protocol.next_digest(clock.now_ms()), staged, is_full })
        })
    }

    /// Takes the operations whose dependencies are here, and stages them if their merge should wait.
    ///
    /// This holds the lock of the stages throughout. Otherwise a stage could be dropped after it has
    /// satisfied a dependency, and an operation would be merged before one that its author had seen.
    fn take_part(
        self: &Arc<Self>,
        incoming: &mut Incoming,
        source: &Source,
    ) -> Result<Part, Error> {
        let sender = incoming.rest.digest.author();
        let mut stages = self.stages.lock();
        let protocol = self.store.protocol();

        let staged = stages.get(&sender).map(Stage::staged);
        let ready = protocol.ready_count(&incoming.dependencies, staged).unwrap_or(usize::MAX);
        let taken = incoming.total - incoming.rest.operations.len();
        let count = ready.min(incoming.total).saturating_sub(taken);
        let has_more = incoming.has_more;
        if count == 0 {
            if let Some(stage) = stages.get_mut(&sender) {
                stage.on_request(&incoming.rest.digest, has_more);
            }
            return Ok(Part::Empty);
        }

        let delivery = incoming.rest.split_off_front(count);
        let MergeCost { commands, late_ms } = protocol.merge_cost(&delivery.operations);
        let is_backlog = has_more || commands >= BACKLOG_COMMANDS_MIN && late_ms >= BACKLOG_LATE_MS;
        let should_wait = is_backlog
            || commands >= BACKGROUND_REPLAY_MIN
            || stages.contains_key(&sender)
            || self.is_replaying.load(Ordering::Relaxed);
        if !should_wait {
            return Ok(Part::Ready(delivery));
        }

        check_delivery(&protocol, &delivery, source)?;
        let now_ms = self.ctx.wall_clock.uptime_ms();
        let stage = stages.entry(sender).or_insert_with(|| {
            self.ctx.supervisor.spawn::<R>(self.clone().stage_loop(sender));
            Stage::new(delivery.digest.clone(), protocol.stage_capacity(), now_ms)
        });
        stage.on_request(&delivery.digest, has_more);
        if is_backlog {
            stage.mark_backlog();
        }
        stage.push(delivery, protocol.version_vector(), now_ms);
        Ok(Part::Staged)
    }

    /// Merges the stage of `sender` whenever that is due, until it is empty or a merge is refused.
    async fn stage_loop(self: Arc<Self>, sender: ReplicaId) {
        while let Some((delivery, source)) = self.next_staged(sender).await {
            let merged = match self.merge(delivery, source).await {
                Ok(fsync_rx) => self.store.wait_for_fsync(fsync_rx).await,
                Err(error) => Err(error),
            };

            let mut stages = self.stages.lock();
            match stages.get_mut(&sender) {
                Some(stage) if merged.is_ok() && stage.has_waiting() => stage.end_merge(),
                // After a refusal, the waiting operations lack their predecessors, so they go too.
                // The sender learns the reason when it sends them again.
                _ => return drop(stages.remove(&sender)),
            }
        }
    }

    /// Waits until the merge of the stage of `sender` is due, and takes its waiting operations.
    async fn next_staged(&self, sender: ReplicaId) -> Option<(Delivery, Source)> {
        let silence = self.ctx.config.append_timeout.saturating_mul(SILENCE_TIMEOUTS);
        let silence_ms = i64::try_from(silence.as_millis()).unwrap_or(i64::MAX);
        loop {
            let arrived = self.operations_arrived.notified();
            let delay_ms = {
                let mut stages = self.stages.lock();
                let stage = stages.get_mut(&sender)?;
                let now_ms = self.ctx.wall_clock.uptime_ms();
                let delay_ms = stage.merge_delay_ms(&self.store.protocol(), silence_ms, now_ms);
                let Some(delay_ms) = delay_ms else {
                    let source = Source::Stage { is_backlog: stage.is_backlog() };
                    return Some((stage.start_merge(), source));
                };
                delay_ms
            };
            // Decide again after the next request, or once the sender has fallen silent.
            let _ = R::timeout(Duration::from_millis(delay_ms.unsigned_abs()), arrived).await;
        }
    }

    /// Applies operations under the merge lock, replaying in the background if needed.
    async fn merge(
        self: &Arc<Self>,
        delivery: Delivery,
        source: Source,
    ) -> Result<FsyncReceiver, Error> {
        let guard = self.merge_lock.clone().lock_owned().await;
        // If `apply` is slow, even a short backlog would keep clients and the sender waiting for the
        // protocol lock.
        let is_backlog = matches!(source, Source::Stage { is_backlog: true });
        let min_commands =
            if is_backlog || buggify(BuggifyPoint::SmallBatch) { 1 } else { BACKGROUND_REPLAY_MIN };
        let replay = self.store.with_protocol(|protocol| {
            Ok(check_delivery(protocol, &delivery, &source)
                .map(|()| protocol.prepare_replay(&delivery.operations, min_commands)))
        })??;
        let Some(replay) = replay else {
            return self.apply(delivery, source, None);
        };

        let this = self.clone();
        let (sender, receiver) = oneshot::channel();
        self.is_replaying.store(true, Ordering::Relaxed);
        self.ctx.supervisor.spawn::<R>(async move {
            // If the background replay fails, the inline replay hits the same failure and handles
            // it.
            let replayed = R::blocking(move || replay.run()).await.ok().flatten();
            let applied = this.apply(delivery, source, replayed);
            this.is_replaying.store(false, Ordering::Relaxed);
            drop(sender.send(applied));
            drop(guard);
        });
        receiver.await.map_err(|_dropped| Error::shut_down())?
    }

    /// Applies and logs a delivery. Returns a receiver for the fsync.
    fn apply(
        &self,
        delivery: Delivery,
        source: Source,
        replayed: Option<BackgroundReplay>,
    ) -> Result<FsyncReceiver, Error> {
        let node = self.ctx.identity.node;
        let (fsync_tx, fsync_rx) = oneshot::channel();
        let log = self.store.log().ok_or_else(Error::shut_down)?;

        self.store.with_protocol(|protocol| {
            if let Err(refused) = check_delivery(protocol, &delivery, &source) {
                return Ok(Err(refused));
            }

            let Delivery { digest, operations, responses } = delivery;
            let ids: Vec<_> = operations.iter().map(|o| (o.author, o.sequence)).collect();
            let mut responses = ids.into_iter().zip(responses);
            let mut received = Vec::new();
            for operation in protocol.receive_with_replay(operations, replayed)? {
                let id = (operation.author, operation.sequence);
                let logged =
                    responses.find(|(other, _)| *other == id).and_then(|(_, logged)| logged);
                if operation.author.node == node {
                    // This node accepted the operation on an earlier disk.
                    log.mark_responses_incomplete();
                }
                if let Some(logged) = &logged {
                    protocol.arrivals_mut().record_response(id, logged.clone());
                }
                received.push((operation, logged));
            }

            if let Source::Request { acked_notices, is_draining } = source {
                protocol.on_request_digest(digest, is_draining)?;
                log.merge_acks(acked_notices);
                if is_draining {
                    // The sender may never report these acknowledgements again.
                    log.flush_acks();
                }
            }
            log.append_remote(received, self.store.flush_callback(protocol, fsync_tx));
            Ok(Ok(()))
        })??;

        self.operations_arrived.notify_waiters();
        self.ctx.finality_wakeup.notify_one();
        self.ctx.peer_exchanged.notify_waiters();
        Ok(fsync_rx)
    }
}
