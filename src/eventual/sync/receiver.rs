//! The sync request of anti-entropy replication, and its handler.
//!
//! Every build understands [`SyncRequest`]. The extensions [`SyncRequestExt`] and
//! [`SendOnceExt`] are appended only for peers whose protocol version supports them.
//!
//! # Invariants
//!
//! - Received operations are durable before the response is sent.
//! - An operation waits for the operations that its request omits. If they do not arrive in time,
//!   or the request has to wait too often, the rest of it is dropped. The response then tells the
//!   sender to include them.
//! - Long replays run in the background, so client requests do not wait for them. They run one at a
//!   time and always complete, even if the sender has timed out.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, oneshot};

use crate::{
    compat::protocol_version::{self, RELAY_PROTOCOL, Versions},
    encoding::codec,
    error::Error,
    eventual::{
        context::EventualContext,
        log::{Operation, response::LoggedResponse},
        replica::{
            Replica, batch::Dependency, digest::SyncDigest,
            tentative_log::background_replay::BackgroundReplay,
        },
        requests::dispatch::decode_request,
        store::{FsyncReceiver, ReplicaStore},
    },
    runtime::{self, Instant, Runtime},
    status::eventual::VersionVector,
    test_hooks::buggify::{BuggifyPoint, buggify},
    transport::{Kind, Message},
};

/// The maximum number of parts in which a request is applied. Each part can force a replay.
const PARTS_MAX: usize = 4;

/// Replays of at least this many commands run on another thread.
const BACKGROUND_REPLAY_MIN: u64 = 2_000;

/// A sync request: the sender's digest, and operations that the receiver is missing.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::eventual) struct SyncRequest {
    pub(in crate::eventual) digest: SyncDigest,
    pub(in crate::eventual) operations: Vec<Operation>,
}

/// The fields that protocol version 11 added to a sync request.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::eventual) struct SyncRequestExt {
    /// The tentative response to each operation, where known.
    pub(in crate::eventual) responses: Vec<Option<LoggedResponse>>,
    /// For each author, how far its revocation notices have been acknowledged.
    pub(in crate::eventual) acked_notices: VersionVector,
    /// Whether the sender has stopped accepting writes because it is leaving.
    pub(in crate::eventual) is_draining: bool,
}

/// The fields that protocol version 13 added to a sync request.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::eventual) struct SendOnceExt {
    /// The operations that the request omits, because their authors send them directly.
    pub(in crate::eventual) dependencies: Vec<Dependency>,
    /// The members whose operations the sender asks the receiver to pass on.
    pub(in crate::eventual) wanted_members: BTreeSet<u64>,
    /// Whether the request comes through a relay, so that the sender's operations do not.
    pub(in crate::eventual) is_relayed: bool,
}

impl SyncRequest {
    /// Encodes the request without a [`SendOnceExt`]. The header word tells the receiver which
    /// extensions follow, and is 0 if there are none.
    pub(in crate::eventual) fn to_message(&self, ext: Option<&SyncRequestExt>) -> Message {
        let header = protocol_version::pack_versions(RELAY_PROTOCOL - 1, 0);
        let (request, body) = match ext {
            Some(ext) => (header, codec::encode(&(self, ext))),
            None => (0, codec::encode(self)),
        };
        Message { kind: Kind::Sync, request, body: body.into() }
    }

    /// Encodes the request with both extensions.
    pub(in crate::eventual) fn to_send_once_message(
        &self,
        ext: &SyncRequestExt,
        send_once: &SendOnceExt,
    ) -> Message {
        let body = codec::encode(&(self, ext, send_once)).into();
        Message { kind: Kind::Sync, request: protocol_version::REQUEST_HEADER, body }
    }
}

/// Decodes a sync request and the extensions that its header word announces.
fn decode_sync_request(
    header: u128,
    body: &Bytes,
) -> Result<(SyncRequest, SyncRequestExt, SendOnceExt), Error> {
    if header == 0 {
        return Ok((decode_request(body)?, SyncRequestExt::default(), SendOnceExt::default()));
    }
    if Versions::from_header(header).requester < RELAY_PROTOCOL {
        let (sync_request, ext) = decode_request(body)?;
        return Ok((sync_request, ext, SendOnceExt::default()));
    }
    decode_request(body)
}

/// Removes the first `count` operations from a request, and returns them as a request of their own.
fn split_off_front(
    sync_request: &mut SyncRequest,
    ext: &mut SyncRequestExt,
    count: usize,
) -> (SyncRequest, SyncRequestExt) {
    let operations = sync_request.operations.drain(..count).collect();
    let responses = ext.responses.drain(..count.min(ext.responses.len())).collect();
    (
        SyncRequest { digest: sync_request.digest.clone(), operations },
        SyncRequestExt { responses, acked_notices: ext.acked_notices.clone(), ..*ext },
    )
}

/// Checks that this replica may accept a sync request.
fn check_sync_request(replica: &Replica, sync_request: &SyncRequest) -> Result<(), Error> {
    if replica.awaits_first_handshake() {
        return Err(Error::Unavailable(
            "this node is new and has not heard from its peers yet".into(),
        ));
    }
    replica.check_same_members(&sync_request.digest)?;
    replica.check_sync_sender(&sync_request.digest, &sync_request.operations)
}

/// Merges the operations that peers send into the replica.
pub(in crate::eventual) struct SyncReceiver<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ReplicaStore<R>>,
    /// Serializes the merging of peers' operations.
    merge_lock: Arc<tokio::sync::Mutex<()>>,
    /// Notified when a peer's operations have been applied.
    operations_arrived: Notify,
}

impl<R: Runtime> SyncReceiver<R> {
    pub(in crate::eventual) fn new(
        ctx: Arc<EventualContext<R>>,
        store: Arc<ReplicaStore<R>>,
    ) -> Self {
        Self { ctx, store, merge_lock: Arc::default(), operations_arrived: Notify::new() }
    }

    /// Handles a sync request, and returns our digest once its operations are durable.
    pub(in crate::eventual) async fn handle_sync(
        self: &Arc<Self>,
        header: u128,
        body: &Bytes,
    ) -> Result<SyncDigest, Error> {
        let (mut sync_request, mut ext, send_once) = decode_sync_request(header, body)?;
        let SendOnceExt { dependencies, wanted_members, is_relayed } = send_once;
        let config = &self.ctx.config;
        let deadline = R::Instant::now() + config.heartbeat.min(config.append_timeout / 4);
        let total = sync_request.operations.len();
        let mut fsyncs = Vec::new();

        // Apply each part as soon as it is ready. Waiting for all of a request's dependencies could
        // deadlock, because two requests may each contain operations that the other one needs.
        loop {
            let arrived = self.operations_arrived.notified();
            let ready = self.store.replica().ready_count(&dependencies).unwrap_or(total).min(total);
            let count = ready.saturating_sub(total - sync_request.operations.len());
            if count == 0 && ready < total && R::timeout_at(deadline, arrived).await.is_ok() {
                continue;
            }

            let (part, part_ext) = split_off_front(&mut sync_request, &mut ext, count);
            fsyncs.push(if count == 0 {
                self.apply_sync_request(part, part_ext, None)?
            } else {
                self.merge_operations(part, part_ext).await?
            });
            if count == 0 || ready == total || fsyncs.len() == PARTS_MAX {
                break;
            }
        }

        for fsync_rx in fsyncs {
            self.store.wait_for_fsync(fsync_rx).await?;
        }

        let sender = sync_request.digest.node_id;
        let clock = &self.ctx.wall_clock;
        self.store.with_replica(|replica| {
            replica.set_wanted_members(sender, wanted_members);
            if !is_relayed {
                replica.record_direct_request(sender, clock.uptime_ms());
            }
            Ok(replica.next_digest(clock.now_ms()))
        })
    }

    /// Applies a request's operations under the merge lock, replaying in the background if needed.
    async fn merge_operations(
        self: &Arc<Self>,
        sync_request: SyncRequest,
        ext: SyncRequestExt,
    ) -> Result<FsyncReceiver, Error> {
        let guard = self.merge_lock.clone().lock_owned().await;
        let min_commands =
            if buggify(BuggifyPoint::SmallBatch) { 1 } else { BACKGROUND_REPLAY_MIN };
        let replay = self.store.with_replica(|replica| {
            Ok(check_sync_request(replica, &sync_request)
                .map(|()| replica.prepare_replay(&sync_request.operations, min_commands)))
        })??;
        let Some(replay) = replay else {
            return self.apply_sync_request(sync_request, ext, None);
        };

        let this = self.clone();
        let (sender, receiver) = oneshot::channel();
        runtime::spawn::<R>(async move {
            // If the background replay fails, the inline replay hits the same failure and handles
            // it.
            let replayed = R::blocking(move || replay.run()).await.ok().flatten();
            drop(sender.send(this.apply_sync_request(sync_request, ext, replayed)));
            drop(guard);
        });
        receiver.await.map_err(|_dropped| Error::Stopped("it was shut down".into()))?
    }

    /// Applies and logs a sync request. Returns a receiver for the fsync.
    fn apply_sync_request(
        &self,
        sync_request: SyncRequest,
        ext: SyncRequestExt,
        replayed: Option<BackgroundReplay>,
    ) -> Result<FsyncReceiver, Error> {
        let node = self.ctx.identity.node;
        let (fsync_tx, fsync_rx) = oneshot::channel();
        let log = self.store.log().ok_or_else(|| Error::Stopped("it was shut down".into()))?;

        self.store.with_replica(|replica| {
            if let Err(refused) = check_sync_request(replica, &sync_request) {
                return Ok(Err(refused));
            }

            let ids: Vec<_> =
                sync_request.operations.iter().map(|o| (o.author, o.sequence)).collect();
            let mut responses = ids.into_iter().zip(ext.responses);
            let mut received = Vec::new();
            for operation in replica.receive_with_replay(sync_request.operations, replayed)? {
                let id = (operation.author, operation.sequence);
                let mut logged =
                    responses.find(|(other, _)| *other == id).and_then(|(_, logged)| logged);
                if operation.author.node == node {
                    // This node accepted the operation on an earlier disk, and may have delivered
                    // its revocation notice then. Drop the response, so that the notice is not
                    // repeated.
                    log.mark_responses_incomplete();
                    logged = None;
                }
                if let Some(logged) = &logged {
                    replica.record_response(&operation, logged.clone());
                }
                received.push((operation, logged));
            }

            replica.on_request_digest(sync_request.digest, ext.is_draining)?;
            log.merge_acks(ext.acked_notices);
            log.append_remote(received, self.store.flush_callback(replica, fsync_tx));
            Ok(Ok(()))
        })??;

        self.operations_arrived.notify_waiters();
        self.ctx.finality_wakeup.notify_one();
        self.ctx.peer_exchanged.notify_waiters();
        Ok(fsync_rx)
    }
}
