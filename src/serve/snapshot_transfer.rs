//! Snapshots on their way between nodes, in pieces.
//!
//! Owns both ends of a transfer: [`send`] reads the file piece by piece, [`Inbox`] puts the pieces of
//! each sender together and has the whole verified.
//!
//! Invariants
//! - Pieces of one transfer come in order; one at any other offset ends the transfer, and the sender
//!   starts again from the beginning. The last piece is empty and says: install it.
//! - At most one transfer per sender is open, and nothing is handed over before its checksum is
//!   verified. A file that was handed over to be installed is never written to again.
//! - A piece is durable before the next one is sent, and a rest comes in between: the next sync of a log on the
//!   receiver's disk waits for one piece at most. So pieces are short, unless longer ones take hardly longer.
//! - A piece is waited for no longer than a batch of entries; only installing may take long, and is
//!   waited for as long as the receiver answers at all. A partition costs seconds, not
//!   `snapshot_timeout`.
//! - The sender verifies its file while it reads it, so damage is found on the node whose disk has it.
//! - Memory: one piece at a time at either end.
//! - Where there was no room for a snapshot, the next ones are refused at their first piece, see [`NoRoom`].
//!
//! Does not: decide who needs a snapshot, install one, or resume a broken transfer.

use std::{collections::BTreeMap, io, sync::PoisonError, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::sync::Mutex;

use super::{
    no_room::NoRoom,
    warnings::{Cause, Warnings},
};
use crate::{
    base::{
        codec,
        config::Config,
        error::{Error, is_full, overloaded},
        fact::{Explained, Fact},
        runtime::{Instant, Runtime, Select2},
    },
    storage::{Pieces, Receiving, SnapshotFile, Snapshots},
    transport::{
        CallError, Kind, Lane, Message, Peer, Transport,
        rpc::{self, Chunk},
    },
};

/// The reply to a [`Chunk`].
#[derive(Serialize, Deserialize)]
pub(crate) enum SnapshotReply<T> {
    /// Received; the next piece starts here.
    Next(u64),
    /// All pieces were received and the snapshot was installed or found to be old; this is what the
    /// receiver has to say to that.
    Done(T),
}

/// The node that sends a snapshot.
pub(crate) struct Sender {
    pub(crate) node: u64,
    /// Its vote, if it has one.
    pub(crate) vote: Bytes,
    /// The number of its cluster, or 0.
    pub(crate) cluster: u64,
}

/// Why a snapshot did not arrive.
#[derive(Debug)]
pub(crate) enum Undelivered {
    /// The sender's own file is damaged. The sender has to write a new one.
    Damaged(Explained),
    Failed(Error),
}

impl<E: Into<Error>> From<E> for Undelivered {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// A snapshot that cannot be written again may fill the disk each time, so it is tried no more often.
const RENEWAL: Duration = Duration::from_secs(60);

/// When a node last replaced a damaged snapshot.
#[derive(Debug)]
pub(crate) struct Renewal<R: Runtime>(std::sync::Mutex<Option<R::Instant>>);

impl<R: Runtime> Default for Renewal<R> {
    fn default() -> Self {
        Self(std::sync::Mutex::default())
    }
}

impl<R: Runtime> Renewal<R> {
    /// Warns of the damage. Says whether the node is to write a new snapshot now.
    pub(crate) fn is_due(&self, warnings: &Warnings<R>, damage: &Explained) -> bool {
        let text = format!(
            "the disk has changed this node's snapshot, so the node writes a new one from its state ({damage})"
        );
        warnings.raise(Cause::Damaged, text);
        let (mut last, now) =
            (self.0.lock().unwrap_or_else(PoisonError::into_inner), R::Instant::now());
        let is_due = last.is_none_or(|last| now - last >= RENEWAL);
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}

/// Sends a snapshot, and returns what the receiver says.
pub(crate) async fn send<R: Runtime, T: DeserializeOwned>(
    transport: &dyn Transport,
    peer: &Peer,
    Sender { node: from, vote, cluster }: Sender,
    file: SnapshotFile,
    config: &Config,
) -> Result<T, Undelivered> {
    let deadline = R::Instant::now() + config.snapshot_timeout;
    let total = file.bytes;
    let unreadable = |e: io::Error| match Fact::of_io(&e) {
        Fact::Damaged => Undelivered::Damaged(Explained::of_io(&e)),
        _ => overloaded("disk", format!("read snapshot: {e}")).into(),
    };
    let (mut offset, mut pieces, piece_bytes) = (0, None, config.snapshot_chunk_bytes);
    while R::Instant::now() < deadline {
        let (source, opened) = (file.clone(), pieces.take());
        let read = R::blocking(move || {
            let mut pieces: Pieces = opened.map_or_else(|| source.pieces(), Ok)?;
            pieces.next(piece_bytes).map(|bytes| (bytes, pieces))
        });
        let (bytes, opened) = read.await.and_then(|read| read).map_err(unreadable)?;
        pieces = Some(opened);
        let sent = offset + bytes.len() as u64;
        let chunk = Chunk { from, vote: vote.clone(), offset, total, bytes };
        let (kind, body) = (Kind::Snapshot, codec::encode(&chunk).into());
        let request = Message { kind, request: cluster.into(), body };
        let reply = if offset < total {
            transport.call(peer, Lane::Snapshot, request, config.append_timeout).await?
        } else {
            let remaining = deadline - R::Instant::now();
            let installed = transport.call(peer, Lane::Snapshot, request, remaining);
            let silent = silence::<R>(transport, peer, config.append_timeout);
            match R::select2(installed, silent).await {
                Select2::First(reply) => reply?,
                Select2::Second(error) => return Err(error.into()),
            }
        };
        match rpc::read_reply::<SnapshotReply<T>>(&reply)? {
            SnapshotReply::Next(next) if next == sent && next > offset => {
                offset = next;
            }
            SnapshotReply::Next(next) => {
                return Err(
                    Error::invalid(format!("piece at {offset} answered with {next}")).into()
                );
            }
            SnapshotReply::Done(said) => return Ok(said),
        }
    }
    let late = Fact::Deadline.because(format!("{offset} of {total} bytes were sent in time"));
    Err(Error::of(Error::Unknown, late).into())
}

/// Returns when the peer does not answer at all any more.
async fn silence<R: Runtime>(
    transport: &dyn Transport,
    peer: &Peer,
    timeout: Duration,
) -> CallError {
    loop {
        R::sleep(timeout).await;
        let probe = Message { kind: Kind::Probe, request: 0, body: Bytes::new() };
        if let Err(error) = transport.call(peer, Lane::Control, probe, timeout).await {
            return error;
        }
    }
}

/// Transfers open at once: more are leftovers.
const TRANSFERS_MAX: usize = 4;

/// Transfers on their way in.
#[derive(Debug)]
pub(crate) struct Inbox {
    shelf: Mutex<Option<Shelf>>,
}

#[derive(Debug)]
struct Shelf {
    snapshots: Snapshots,
    open: BTreeMap<u64, Transfer>,
    /// Files that were whole: their names are not used again, for they may be waiting to be installed.
    whole: u64,
    no_room: NoRoom,
}

#[derive(Debug)]
struct Transfer {
    name: u64,
    receiving: Receiving,
}

impl Inbox {
    pub(crate) fn new(snapshots: Snapshots) -> Self {
        let shelf =
            Shelf { snapshots, open: BTreeMap::new(), whole: 0, no_room: NoRoom::default() };
        Self { shelf: Mutex::new(Some(shelf)) }
    }

    /// The node's snapshots, unless it has stopped.
    pub(crate) async fn snapshots(&self) -> Option<Snapshots> {
        self.shelf.lock().await.as_ref().map(|shelf| shelf.snapshots.clone())
    }

    /// Lets go of the disk; takes nothing more.
    pub(crate) async fn close(&self) {
        *self.shelf.lock().await = None;
    }

    /// Takes a piece. With the last one the snapshot is whole, and is returned, verified; before,
    /// the offset of the next piece.
    pub(crate) async fn take<R: Runtime>(
        &self,
        chunk: Chunk,
    ) -> io::Result<Result<SnapshotFile, u64>> {
        let mut shelf = self.shelf.lock().await;
        let shelf = shelf.as_mut().ok_or_else(|| io::Error::other("the node is stopping"))?;
        if chunk.offset == 0
            && let Some(reason) = shelf.no_room.refuses()
        {
            return Err(io::Error::new(io::ErrorKind::StorageFull, reason));
        }
        let (from, snapshots, open) = (chunk.from, shelf.snapshots.clone(), &mut shelf.open);
        let transfer = open.remove(&from);
        if open.len() >= TRANSFERS_MAX {
            open.pop_first();
        }
        let free = || (shelf.whole..).find(|name| open.values().all(|other| other.name != *name));
        let name = transfer.as_ref().map(|transfer| transfer.name).or_else(free).unwrap_or(from);
        let step = R::blocking(move || {
            let mut receiving = match transfer {
                _ if chunk.offset == 0 => snapshots.receive(name)?,
                Some(Transfer { receiving, .. }) if receiving.bytes() == chunk.offset => receiving,
                _ => return Err(io::Error::other("out of order; start again")),
            };
            if chunk.bytes.is_empty() && chunk.offset == chunk.total {
                return receiving.finish().map(Step::Whole);
            }
            receiving.append(&chunk.bytes)?;
            Ok(Step::Open(receiving))
        })
        .await?;
        if let Err(error) = &step
            && is_full(error)
        {
            shelf.no_room.found(error.to_string());
        }
        Ok(match step? {
            Step::Whole(file) => {
                shelf.whole = shelf.whole.max(name + 1);
                shelf.no_room = NoRoom::default();
                Ok(file)
            }
            Step::Open(receiving) => {
                let next = receiving.bytes();
                shelf.open.insert(from, Transfer { name, receiving });
                Err(next)
            }
        })
    }
}

enum Step {
    Open(Receiving),
    Whole(SnapshotFile),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::runtime::{AsyncRuntime, TokioRuntime};

    #[tokio::test(start_paused = true)]
    async fn a_damaged_snapshot_is_written_again_once_a_minute_at_most() {
        let (renewal, warnings) = (Renewal::<TokioRuntime>::default(), Warnings::default());
        let is_due = || renewal.is_due(&warnings, &Fact::Damaged.because("a checksum"));
        assert_eq!([is_due(), is_due()], [true, false]);
        TokioRuntime::sleep(RENEWAL).await;
        assert!(is_due());
    }
}
