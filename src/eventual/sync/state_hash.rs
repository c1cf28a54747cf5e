//! Logs hashes of the final state, periodically and at shutdown.
//!
//! At the next startup, the replica compares the last hash with its replayed state to detect an
//! incompatible change to `apply`.
//!
//! Each hash is identified by the number of final operations that it covers.

use std::{sync::Arc, time::Duration};

use crate::{
    command::state_hash::StateHash,
    eventual::{
        context::EventualContext,
        log::{FinalStateHash, OperationLogEntry},
        replica::tentative_log::ReplicaState,
        store::ReplicaStore,
    },
    runtime::Runtime,
    storage::ignore_flush_result,
};

/// How long a shutdown waits for the hash.
const SHUTDOWN_HASH_TIMEOUT: Duration = Duration::from_secs(3);

/// Writes hashes of the final state to the operation log.
pub(in crate::eventual) struct StateHashLogger<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ReplicaStore<R>>,
}

impl<R: Runtime> StateHashLogger<R> {
    pub(in crate::eventual) fn new(
        ctx: Arc<EventualContext<R>>,
        store: Arc<ReplicaStore<R>>,
    ) -> Self {
        Self { ctx, store }
    }

    /// Logs a state hash if it is newer than the last logged one.
    pub(in crate::eventual) fn log_state_hash(&self, count: u64, hash: &StateHash) {
        // Ignore the error: a stopped node must not write anyway.
        let _ = self.store.with_replica(|_replica| {
            if let Some(log) = self.store.log()
                && self.is_newer_than_logged_hash(count)
            {
                // Older builds hash sets in iteration order. Inverting the fingerprint makes them
                // ignore this hash, as if it belonged to another schema.
                let fingerprint = self.ctx.schemas.fingerprints().state;
                let state_hash = FinalStateHash {
                    op_count: count,
                    hash: hash.value,
                    schema_fingerprint: if hash.has_sets { !fingerprint } else { fingerprint },
                };
                log.save_metadata(OperationLogEntry::StateHash(state_hash), ignore_flush_result());
            }
            Ok(())
        });
    }

    fn is_newer_than_logged_hash(&self, count: u64) -> bool {
        let logged = self.store.log().and_then(|log| log.state_hash());
        count > logged.map_or(0, |logged| logged.op_count)
    }

    /// Hashes the final state during shutdown, and logs the hash.
    pub(in crate::eventual) async fn hash_on_shutdown(&self) {
        let state = self.store.with_replica(|replica| {
            if self.ctx.config.state_hash_entries > 0
                && self.is_newer_than_logged_hash(replica.tentative().final_count())
            {
                Ok(Some(replica.final_state()?.0.capture_guarded()))
            } else {
                Ok(None)
            }
        });
        let Ok(Some(ReplicaState { applier, op_count: count })) = state else { return };
        // Skip the hash if it times out, if its thread fails, or if the state cannot be hashed.
        if let Ok(Ok(Ok(hash))) =
            R::timeout(SHUTDOWN_HASH_TIMEOUT, R::blocking(move || StateHash::of(&applier))).await
        {
            self.log_state_hash(count, &hash);
        }
    }
}
