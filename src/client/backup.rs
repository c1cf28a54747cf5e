//! Downloads a backup to a local file, chunk by chunk.
//!
//! All chunks come from one node. If the connection breaks, the download resumes at the same
//! offset. If the node fails, the download starts over with a new backup from the next node. The
//! file format is defined in `storage::backup`.

use std::{
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use super::{
    backend::ClientCore,
    request::{TimeoutPolicy, any_node_at},
    retry_loop::is_less_specific,
};
use crate::{
    error::Error,
    runtime::{BoxFuture, Instant, Runtime},
    storage::Backup,
    transport::{
        rpc::{self, BackupChunk, Rpc},
        transfer::backup::{Progress, save},
    },
    types::ids::random_request_id,
};

/// The maximum number of attempts for the first chunk.
const FIRST_CHUNK_ATTEMPTS: usize = 3;

/// How long to retry a later chunk, and the delay between attempts. The node retains the backup for
/// a minute.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Timeouts for the first chunk, which includes taking a snapshot, and for each later chunk.
const FIRST_CHUNK_TIMEOUT: Duration = Duration::from_mins(30);
const CHUNK_TIMEOUT: Duration = Duration::from_mins(1);

impl<R: Runtime> ClientCore<R> {
    /// Downloads a backup to `path` from the first node that can provide all of it.
    pub(super) async fn fetch_backup(
        &self,
        path: PathBuf,
        progress: Progress<'_>,
    ) -> Result<Backup, Error> {
        let mut last_error = Error::Unavailable("no address was given".into());
        let mut is_from_node = false;
        let addrs = self.addrs_by_health();
        for addr in &addrs {
            self.skip_useless_hosts(addr).await;
            let backup_id = random_request_id::<R>();
            let is_last_node = addrs.last() == Some(addr);
            let has_replied = AtomicBool::new(false);
            let fetch = |offset| -> BoxFuture<'_, _> {
                Box::pin(self.fetch_chunk(addr, backup_id, offset, is_last_node, &has_replied))
            };
            match save::<R>(&path, progress, &fetch).await {
                // The local file cannot be written, or the node rejected the request. Give up.
                Err(error @ Error::Refused(_)) => return Err(error),
                Err(error) if is_less_specific(&error, &last_error) => {}
                // A node's own explanation, such as a lost quorum, covers the unreachable nodes.
                Err(_) if is_from_node && !has_replied.load(Relaxed) => {}
                Err(error) => {
                    last_error = error;
                    is_from_node = has_replied.load(Relaxed);
                }
                Ok(saved) => return Ok(saved),
            }
        }
        Err(last_error)
    }

    /// Fetches the chunk at `offset`, retrying if the connection fails. A silent node is retried
    /// only if no other node is left. Sets `has_replied` once the node replies.
    async fn fetch_chunk(
        &self,
        addr: &str,
        backup_id: u128,
        offset: u64,
        is_last_node: bool,
        has_replied: &AtomicBool,
    ) -> Result<BackupChunk, Error> {
        let request = rpc::Backup { id: backup_id, offset }.with_header(backup_id);
        // The node takes a snapshot before it sends the first chunk.
        let timeout = if offset == 0 { FIRST_CHUNK_TIMEOUT } else { CHUNK_TIMEOUT };
        let deadline = R::Instant::now() + RESUME_TIMEOUT;
        let mut attempts = 0;

        loop {
            let to = any_node_at(addr);
            let cluster_id = self.current_cluster_id();
            let now = R::Instant::now();
            let reply = self.call_monitored(
                &to,
                cluster_id,
                request.clone(),
                TimeoutPolicy::Download,
                now,
                timeout,
            );
            let error = match reply.await {
                Ok(reply) => {
                    has_replied.store(true, Relaxed);
                    return rpc::Backup::read_reply(&reply);
                }
                Err(failure) => Error::from(failure),
            };

            // Keep trying to resume a download in progress. Otherwise retry a few times, and only
            // if the request was sent.
            attempts += 1;
            let may_resume = offset > 0 && R::Instant::now() < deadline;
            if may_resume || (!error.is_definite() && attempts < FIRST_CHUNK_ATTEMPTS) {
                R::sleep(RETRY_DELAY).await;
                if is_last_node || !self.selector().detector.is_silent(addr) {
                    continue;
                }
            }

            return Err(match error {
                // A backup changes nothing, so its outcome is never unknown.
                Error::Unknown(reason) => Error::Unavailable(reason),
                error => error,
            });
        }
    }
}
