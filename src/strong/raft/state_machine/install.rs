//! Replaces the state with a snapshot from the leader, or with one that was fetched from a peer.

use std::io;

use openraft::{EntryPayload, alias::StoredMembershipOf};

use super::{PendingPeerSnapshot, StateMachineStore};
use crate::{
    command::loss_check::IncompatibleState,
    error::ErrorCode,
    runtime::{Runtime, low_priority, spawn, sync::MutexGuard},
    storage::SnapshotFile,
    strong::raft::{
        state::{ReplicatedState, StateSummary, UndecodableEntry},
        types::{RaftPayload, TypeConfig, log_id_to_raft},
    },
    types::{ids::LogId, text::format_optional},
    why::warnings::WarningKind,
};

impl<R: Runtime> StateMachineStore<R> {
    /// Installs a snapshot that openraft has accepted from the leader.
    pub(super) async fn install(&self, file: SnapshotFile) -> io::Result<()> {
        let state = self.state.clone();
        let snapshots = self.snapshots.clone();
        // The node applies nothing meanwhile, so this does not run at low priority.
        let read = R::blocking(move || {
            // The snapshot was normally decoded (staged) when it was received.
            let staged = state
                .lock_staged_state()
                .take()
                .filter(|new_state| new_state.applied() == file.meta.last);
            // A snapshot fetched from a peer may already have taken the state further.
            let is_stale = state
                .with_cached_summary(StateSummary::applied)
                .is_ok_and(|applied| applied >= file.meta.last);
            let mut new_state = match staged {
                _ if is_stale => None,
                None => Some(state.decode_snapshot(&file)?),
                staged => staged,
            };

            // Publishing gives the file its final name and retires older snapshots. It must follow
            // decoding, so that the old snapshot survives if this one is unreadable. It must be
            // durable before we return, because openraft purges the log next.
            let file = snapshots.publish(file)?;
            if let Some(new_state) = &mut new_state {
                new_state.install_tables(&state.checkpointer)?;
            }
            io::Result::Ok((file, new_state))
        });
        let (file, new_state) =
            read.await?.map_err(|error| self.shared.stats.record_disk_error(error))?;
        tracing::info!(last = %format_optional(file.meta.last), bytes = file.bytes, "snapshot installed");

        if let Some(new_state) = new_state {
            self.replace_state(&file, new_state, None)?;
        }
        self.finish_skipping(&file);
        self.on_new_snapshot(&file);
        Ok(())
    }

    /// Gets past an undecodable entry by installing a snapshot from a peer that has applied it.
    pub(super) async fn install_peer_snapshot(
        &self,
        id: LogId,
        UndecodableEntry(error): UndecodableEntry,
    ) -> io::Result<()> {
        let Some(fetcher) = &self.fetcher else { return Err(error) };
        let members = self.state.with_cached_summary(|state| state.membership().clone());
        let members = members.map_err(io::Error::other)?;

        let cluster_app_version = self.state.version().map_or(0, |version| version.app_version);
        // A guess at which application version wrote the entry, for the operator.
        let writer = fetcher.infer_writer_version(&members, cluster_app_version).await;
        let text = format!(
            "{error}. {writer}. To skip the entry, this node is requesting a snapshot from the \
             other members"
        );
        self.shared.warnings.raise(WarningKind::Undecodable, text);

        let stop_with = |advice: String| {
            let reason = ErrorCode::Unreadable.with_message(format!("{error}. {writer}. {advice}"));
            self.state.fail(reason.clone());
            io::Error::new(error.kind(), reason)
        };
        let stop = |failure: &str, cause: String| {
            let advice = writer.advice();
            stop_with(format!(
                "To recover, {advice}. (Automatic recovery failed because {failure}: {cause})"
            ))
        };
        let fetched = fetcher.fetch_from_any::<R>(&self.snapshots, &members, id).await;
        let file = fetched.map_err(|reason| stop("no member provided a snapshot", reason))?;

        let state = self.state.clone();
        let snapshots = self.snapshots.clone();
        let read = R::blocking(move || {
            let mut new_state = state.decode_snapshot(&file)?;
            let file = snapshots.publish(file)?;
            new_state.install_tables(&state.checkpointer)?;
            io::Result::Ok((file, new_state))
        });
        let (file, new_state) = read.await?.map_err(|error| match error.kind() {
            _ if IncompatibleState::is_cause_of(&error) => {
                stop_with(format!("Another member's snapshot cannot replace the entry: {error}"))
            }
            io::ErrorKind::InvalidData if ErrorCode::from_io(&error) != ErrorCode::Damaged => {
                stop("another member's snapshot cannot be read either", error.to_string())
            }
            _ => self.shared.stats.record_disk_error(error),
        })?;
        let last = new_state.applied().map_or(id.index, |last| last.index);
        tracing::info!(last, "skipped an undecodable entry by installing a peer's snapshot");

        let stored = self.state.with_state(|state| state.stored_membership().clone());
        let membership = stored.map_err(io::Error::other)?;
        // openraft considers this entry applied once this returns, so only later ones need
        // skipping.
        let skip_through_index = (last > id.index).then_some(last);
        self.replace_state(&file, new_state, skip_through_index)?;
        match skip_through_index {
            None => self.on_new_snapshot(&file),
            Some(_) => {
                *self.pending_peer_snapshot() =
                    Some(PendingPeerSnapshot { file, last_delivered: id, membership });
            }
        }
        Ok(())
    }

    pub(super) fn pending_peer_snapshot(&self) -> MutexGuard<'_, Option<PendingPeerSnapshot<R>>> {
        self.pending_peer_snapshot.lock()
    }

    /// Records an entry that was not applied because a peer's snapshot covers it, and exposes the
    /// peer's snapshot once openraft has reached its end.
    pub(super) fn on_covered_entry(&self, id: LogId, payload: &RaftPayload) {
        let mut pending = self.pending_peer_snapshot();
        if let Some(pending) = &mut *pending {
            pending.last_delivered = id;
            if let EntryPayload::Membership(membership) = payload {
                let id = Some(log_id_to_raft::<R>(id));
                let membership = membership.clone();
                pending.membership = StoredMembershipOf::<TypeConfig<R>>::new(id, membership);
            }
        }
        if let Some(PendingPeerSnapshot { file, .. }) =
            pending.take_if(|snapshot| snapshot.file.meta.last <= Some(id))
        {
            self.on_new_snapshot(&file);
        }
    }

    /// Replaces the state with that of a snapshot that is already durable, and drops the old one in
    /// the background. `skip_through_index` is the snapshot's last index if openraft has yet to
    /// deliver entries up to it.
    pub(super) fn replace_state(
        &self,
        file: &SnapshotFile,
        new_state: ReplicatedState<R>,
        skip_through_index: Option<u64>,
    ) -> io::Result<()> {
        let last_command = new_state.applier().last_command_bound();
        let old = self.state.replace(new_state, skip_through_index)?;
        self.shared.change_buffer.reset(file.meta.last.map_or(0, |last| last.index), last_command);
        spawn::<R>(async move { drop(low_priority::<R, _>(move || drop(old)).await) });
        self.shared.warnings.clear(WarningKind::Undecodable);
        self.snapshots.spawn_gc::<R>();
        Ok(())
    }
}
