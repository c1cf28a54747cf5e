//! A backup, fetched from one node to a file.
//!
//! Invariants
//! - All of it comes from one node. If that one fails, the next one is asked for a backup of its own.
//! - If the connection breaks on the way, the transfer goes on where it was.
//!
//! Does not: know the file's layout; `storage::backup` does.

use std::{path::PathBuf, time::Duration};

use bytes::Bytes;

use super::{
    attempt::says_less,
    engine::Remote,
    request::{Failure, peer},
};
use crate::{
    base::{
        BoxFuture, codec,
        error::Error,
        ids::request_id,
        runtime::{Instant, Runtime},
    },
    serve::backup::{Piece, Progress, save},
    storage::Backup,
    transport::{
        Kind, Lane, Message,
        rpc::{self, Admin},
    },
};

/// How often the first piece is asked for.
const ATTEMPTS: usize = 3;

/// How long a later piece is asked for, and the pause before each new attempt. The node keeps the backup for a minute.
const BREAK_MAX: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(200);

/// How long a node may take for a snapshot, and for a piece of it.
const SNAPSHOT_MAX: Duration = Duration::from_secs(30 * 60);
const PIECE_MAX: Duration = Duration::from_secs(60);

impl<R: Runtime> Remote<R> {
    pub(super) async fn fetch_backup(
        &self,
        path: PathBuf,
        progress: Progress<'_>,
    ) -> Result<Backup, Error> {
        let mut failed = Error::Unavailable("no address was given".into());
        let everybody = self.candidates().all();
        for addr in &everybody {
            let backup = request_id::<R>();
            let piece =
                |offset| -> BoxFuture<'_, _> { Box::pin(self.fetch_piece(addr, backup, offset)) };
            match save::<R>(&path, progress, &piece).await {
                // The file, and no node is to blame for that.
                Err(error @ Error::Refused(_)) => return Err(error),
                Err(error) if says_less(&error, &failed) => {}
                Err(error) => failed = error,
                Ok(saved) => return Ok(saved),
            }
        }
        Err(failed)
    }

    async fn fetch_piece(&self, addr: &str, id: u128, offset: u64) -> Result<Piece, Error> {
        let body = Bytes::from(codec::encode(&Admin::Backup { id, offset }));
        // Before the first piece, the node takes a snapshot.
        let patience = if offset == 0 { SNAPSHOT_MAX } else { PIECE_MAX };
        let (until, mut attempts) = (R::Instant::now() + BREAK_MAX, 0);
        loop {
            let message = Message { kind: Kind::Admin, request: id, body: body.clone() };
            let (to, cluster) = (peer(addr), self.cluster());
            let reply =
                self.transport.call_explained(cluster, &to, Lane::Client, message, patience);
            let error = match reply.await {
                Ok(reply) => return rpc::read_reply(&reply),
                Err(error) => error,
            };
            attempts += 1;
            if offset > 0 && R::Instant::now() < until {
                R::sleep(PAUSE).await;
            } else if !error.was_sent() || attempts >= ATTEMPTS {
                return Err(match Failure::Call(error).into() {
                    // A backup has no effect.
                    Error::Unknown(reason) => Error::Unavailable(reason),
                    error => error,
                });
            }
        }
    }
}
