//! Limits the memory that committed entries take while they wait to be applied.
//!
//! openraft reads about a thousand entries ahead of `apply`, whatever their size. With large
//! commands and a slow `apply`, that would take gigabytes. So openraft gets placeholders for large
//! entries, and the state machine reads each of them again when its turn comes.

use std::{io, ops::Range, sync::Arc};

use openraft::{EntryPayload, alias::EntryOf};

use super::types::{TypeConfig, log_id_from_raft, payload_bytes, to_entry};
use crate::{
    command::batch::ProposalBatch,
    runtime::{
        Runtime,
        test_hooks::buggify::{BuggifyPoint, buggify},
    },
    storage::LogStore,
    strong::stats::NodeStats,
};

/// The mean size of the entries up to which they wait in memory.
const LOADED_BYTES_MAX: u64 = 16 << 10;

/// Replaces the batches of one read by placeholders if they are large. They may share a buffer, so
/// keeping the small ones among them would free nothing.
pub(super) fn unload_if_large<R: Runtime>(entries: &mut [EntryOf<TypeConfig<R>>]) {
    let bytes: u64 = entries.iter().map(payload_bytes::<R>).sum();
    // In simulation, sometimes treat small entries as large.
    if bytes <= LOADED_BYTES_MAX * entries.len() as u64 && !buggify(BuggifyPoint::CacheMiss) {
        return;
    }
    for entry in entries {
        if let EntryPayload::Normal(batch) = &mut entry.payload {
            *batch = ProposalBatch::placeholder();
        }
    }
}

/// Returns the whole entry, from the log if `entry` holds a placeholder.
pub(super) async fn reload<R: Runtime>(
    entry: EntryOf<TypeConfig<R>>,
    log: &Arc<dyn LogStore>,
    stats: &NodeStats<R>,
) -> io::Result<EntryOf<TypeConfig<R>>> {
    if !matches!(&entry.payload, EntryPayload::Normal(batch) if batch.is_placeholder()) {
        return Ok(entry);
    }
    let id = log_id_from_raft::<R>(&entry.log_id);
    let stored = read_entries(log, stats, id.index..id.index + 1, u64::MAX).await?.pop();
    stored
        .filter(|stored| stored.log_id == entry.log_id)
        .ok_or_else(|| io::Error::other(format!("the committed entry {id} is not in the log")))
}

/// Reads up to `bytes_max` of entries from the cache, or on a miss, from the disk. `u64::MAX` means
/// that the caller needs the whole range.
pub(super) async fn read_entries<R: Runtime>(
    store: &Arc<dyn LogStore>,
    stats: &NodeStats<R>,
    range: Range<u64>,
    bytes_max: u64,
) -> io::Result<Vec<EntryOf<TypeConfig<R>>>> {
    // In simulation, sometimes read only one entry, or bypass the cache.
    let is_small = bytes_max != u64::MAX && buggify(BuggifyPoint::SmallBatch);
    let bytes_max = if is_small { 1 } else { bytes_max };
    let cached = store.read_recent(range.clone(), bytes_max);
    let records = match cached.filter(|_| !buggify(BuggifyPoint::CacheMiss)) {
        Some(records) => records,
        None => {
            let store = store.clone();
            let read = R::blocking(move || store.read(range, bytes_max)).await?;
            read.map_err(|error| stats.record_disk_error(error))?
        }
    };
    records.into_iter().map(to_entry::<R>).collect()
}
