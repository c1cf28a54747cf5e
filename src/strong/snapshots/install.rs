//! Installs a snapshot that the leader sends in chunks.
//!
//! # Invariants
//!
//! - openraft only gets snapshots that this node has decoded successfully.
//! - A snapshot is durable before the log is truncated for it. The node enters the sender's term
//!   before it looks for a conflict, so a deposed leader cannot add one afterwards.
//! - A snapshot is acknowledged only once the entries that it covers would survive a crash.
//! - A resent final chunk gets the original response, so a lost response does not restart the
//!   transfer.

use std::io;

use openraft::{alias::VoteOf, async_runtime::watch::WatchReceiver, raft::AppendEntriesRequest};

use super::SnapshotService;
use crate::{
    error::{CodedError, Error, ErrorCode},
    runtime::{
        Runtime, low_priority,
        test_hooks::{
            buggify::{self, BuggifyPoint, buggify},
            injected_bugs::{Bug, bug_injected},
        },
    },
    storage::SnapshotFile,
    strong::raft::{errors, state_machine::to_snapshot, types::TypeConfig},
    transport::{
        rpc::{SnapshotChunk, decode_request},
        transfer::{
            snapshot_receiver::{ChunkOutcome, reject_snapshot},
            snapshot_sender::SnapshotReply,
        },
    },
    why::warnings::WarningKind,
};

/// The final chunk of the last installed snapshot, and the vote that was returned for it.
pub(crate) type LastInstall<R> = tokio::sync::Mutex<Option<(SnapshotChunk, VoteOf<TypeConfig<R>>)>>;

impl<R: Runtime> SnapshotService<R> {
    /// Handles a snapshot chunk. The final chunk is empty and triggers the install.
    pub(crate) async fn handle_snapshot_chunk(
        &self,
        chunk: SnapshotChunk,
    ) -> Result<SnapshotReply<VoteOf<TypeConfig<R>>>, Error> {
        if chunk.offset == 0 {
            // A new transfer starts, so forget the cached response to the last one. Use `try_lock`
            // to avoid waiting for an install that is still running.
            drop(self.last_install.try_lock().map(|mut last_install| last_install.take()));
        }
        if !chunk.bytes.is_empty() {
            return self.receive_chunk(chunk).await;
        }
        let mut last_install = self.last_install.lock().await;
        // If this final chunk is a resend, repeat the response instead of installing again.
        if let Some((last, vote)) = last_install.take()
            && last == chunk
            && !self.snapshot_receiver.is_receiving_from(chunk.from).await
        {
            *last_install = Some((last, vote));
            return Ok(SnapshotReply::Done(vote));
        }
        let reply = self.receive_chunk(chunk.clone()).await?;
        if let SnapshotReply::Done(vote) = &reply {
            *last_install = Some((chunk, *vote));
        }
        Ok(reply)
    }

    /// Writes a chunk to disk, and installs the snapshot once it is complete.
    async fn receive_chunk(
        &self,
        chunk: SnapshotChunk,
    ) -> Result<SnapshotReply<VoteOf<TypeConfig<R>>>, Error> {
        let vote = decode_request(&chunk.vote)?;
        let from = chunk.from;
        let received = self.snapshot_receiver.receive_chunk::<R>(chunk).await;
        let reject = |error: io::Error| reject_snapshot(&self.ctx.warnings, from, &error);

        let file = match received.map_err(reject)? {
            ChunkOutcome::Incomplete { next_offset } => {
                return Ok(SnapshotReply::Next(next_offset));
            }
            ChunkOutcome::Complete(file) => file,
        };

        self.follow_sender(vote).await?;
        let file = self.prepare_install(from, file).await.map_err(reject)?;
        let compaction = &self.ctx.compaction;
        let has_backlog = || compaction.unapplied.is_full() && self.ctx.ensure_running().is_ok();
        // openraft applies all queued entries before it installs a snapshot. If there are
        // many, let the apply loop load the snapshot now and skip them.
        let file = compaction.snapshot_offer.offer::<R>(file, has_backlog).await;

        let stopped = |error: io::Error| Error::stopped(CodedError::from_io(&error));
        let snapshot = to_snapshot::<R>(file.clone()).map_err(stopped)?;
        // In simulation, delay the install to expose races.
        if buggify(BuggifyPoint::InstallWaits) {
            buggify::random_delay::<R>().await;
        }
        let installed = self.ctx.raft.install_full_snapshot(vote, snapshot).await;

        // If openraft ignored the snapshot or its sender as stale, the state that
        // `prepare_install` decoded would leak.
        drop(self.ctx.state.lock_staged_state().take());
        // Remove the temporary file. This does nothing if the snapshot was installed.
        let discarded = R::blocking(move || file.discard()).await;
        discarded.and_then(|discarded| discarded).map_err(stopped)?;
        let response = installed.map_err(|e| self.ctx.raft_stopped(&e))?;
        Ok(SnapshotReply::Done(response.vote))
    }

    /// Passes the sender's vote to openraft as a heartbeat, in case no real one has arrived.
    ///
    /// From then on, only leaders that have the snapshot's entries can append. A deposed leader could
    /// otherwise add a conflicting entry after [`prepare_install`](Self::prepare_install) found none.
    async fn follow_sender(&self, vote: VoteOf<TypeConfig<R>>) -> Result<(), Error> {
        if self.ctx.raft.metrics().borrow_watched().vote >= vote {
            return Ok(());
        }
        let heartbeat = AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        // A rejection means that this node is in a later term, which serves as well.
        let reply = self.ctx.raft.append_entries(heartbeat).await;
        reply.map(drop).map_err(|e| self.ctx.raft_stopped(&errors::into_fatal(e)))
    }

    /// Decodes a snapshot ahead of openraft, for which a decode error is fatal, and persists it
    /// first if it conflicts with the log.
    ///
    /// On a conflict, openraft truncates the log to the local commit index before it installs the
    /// snapshot. That can discard committed entries, including membership changes. After a crash in
    /// between, this node could help elect a leader under an outdated membership.
    async fn prepare_install(&self, from: u64, file: SnapshotFile) -> io::Result<SnapshotFile> {
        let state = self.ctx.state.clone();
        let incoming = file.clone();
        let staged = low_priority::<R, _>(move || state.stage_snapshot(&incoming))
            .await
            .and_then(|staged| staged);
        if let Err(error) = staged {
            // Cleanup is best effort.
            let _ = R::blocking(move || file.discard()).await;
            // An I/O error with a known code is a disk problem. For any other error, assume that
            // the sender runs a different application version.
            if ErrorCode::from_io(&error) != ErrorCode::Unknown {
                return Err(error);
            }
            let text = format!(
                "the snapshot from node {from} cannot be read. This node cannot catch up until \
                 both nodes run the same application version. Cause: {error}"
            );
            self.ctx.warnings.raise(WarningKind::Undecodable, text);
            return Err(io::Error::other(ErrorCode::Unreadable.with_message(error.to_string())));
        }

        let (Some(last), Some(log)) = (file.meta.last, self.ctx.log.upgrade()) else {
            return Ok(file);
        };
        // Injected bug `TruncateBeforeSnapshot`: truncate the log before the snapshot is durable.
        if bug_injected(Bug::TruncateBeforeSnapshot) {
            return Ok(file);
        }

        let snapshots = self.snapshot_receiver.snapshots().await;
        let persisted = R::blocking(move || {
            let local = log.read(last.index..last.index.saturating_add(1), u64::MAX)?;
            let conflicts_with_log = local.first().is_some_and(|local| local.id != last);
            match (conflicts_with_log, snapshots) {
                (true, Some(snapshots)) => snapshots.publish(file),
                _ => Ok(file),
            }
        });
        persisted.await?
    }
}
