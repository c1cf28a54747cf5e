//! Scans the write-ahead log at startup, and distinguishes a torn tail from corruption.
//!
//! Trailing zeros in a segment are unused space. Any other bytes that fail to decode count as a
//! torn tail, the normal result of a crash during a write, only if all of these hold:
//!
//! - They are in the last non-empty segment, and not below the durable watermark.
//! - No later record states that they were already durable. Other intact records may follow,
//!   because a disk may persist the sectors of one group in any order.
//! - Part of the record was never written: its end marker is zero, or all of its bytes within one
//!   sector are zero.
//!
//! The sector rule comes from etcd's WAL (`wal/decoder.go`, `isTornEntry`), which also preallocates
//! its segments. Anything else is reported as [`Corruption`], with the record's file and offset.
//!
//! The scan modifies nothing. Its caller truncates the [`TornTail`], and
//! [`WalRepair`](super::repair::WalRepair) repairs corruption.

use std::{
    io,
    path::{Path, PathBuf},
};

use super::{
    file_system::{self, FileSystem, OpenMode},
    log_dir::UNKNOWN_WATERMARK,
    records::{
        DecodedRecord, HEADER_BYTES, RecordLocation, WalRecord, checkpoint_position, declared_len,
        decode, plausible_record_len,
    },
    segments::SegmentDir,
};
use crate::{
    error::{Corruption, StartError},
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
};

/// How many bytes may be checksummed in the search for a valid record after an invalid one. A torn
/// tail is limited to one group of writes, so exhausting this budget indicates corruption.
pub(super) const SEARCH_BUDGET_BYTES: usize = 512 << 20;
/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// The result of scanning one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ScannedSegment {
    pub(crate) path: PathBuf,
    pub(crate) start: u64,
    /// The position after the last valid record.
    pub(crate) end: u64,
    /// The torn write that follows the last valid record, if any.
    pub(crate) torn_tail: Option<TornTail>,
}

/// The remains of an interrupted write that was never acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TornTail {
    pub(crate) bytes: u64,
    pub(crate) reason: String,
}

/// Scans the segments at `paths` in order, and passes every record to `on_record`. An error from
/// `on_record` is reported as corruption. The result omits empty segments at the end.
pub(crate) fn scan(
    SegmentDir { files: fs, dir }: &SegmentDir,
    paths: &[PathBuf],
    watermark: u64,
    on_record: impl FnMut(&WalRecord, RecordLocation) -> Result<(), String>,
) -> Result<Vec<ScannedSegment>, StartError> {
    scan_with(&|path| sync_and_read(&**fs, path), dir, paths, watermark, on_record)
}

/// Like [`scan`], but gets each segment's bytes from `read`.
pub(super) fn scan_with(
    read: &dyn Fn(&Path) -> io::Result<Vec<u8>>,
    dir: &Path,
    paths: &[PathBuf],
    watermark: u64,
    mut on_record: impl FnMut(&WalRecord, RecordLocation) -> Result<(), String>,
) -> Result<Vec<ScannedSegment>, StartError> {
    let mut scanned: Vec<ScannedSegment> = Vec::new();
    let mut first_empty: Option<&Path> = None;
    for path in paths {
        let bytes =
            read(path).map_err(|e| StartError::io(format!("read {}", path.display()), e))?;
        let used_bytes = used_len(&bytes);
        let previous = scanned.last();
        if used_bytes == 0 {
            first_empty = first_empty.or(Some(path));
            continue;
        }

        if let Some(first_empty) = first_empty {
            let reason = format!(
                "this segment is empty, although the later segment {} contains data",
                path.display()
            );
            return Err(corruption(first_empty, 0, reason));
        }
        if let Some(ScannedSegment { torn_tail: Some(tail), path: file, start, end }) = previous {
            let reason = format!("{}; more files follow, so this is not a torn write", tail.reason);
            return Err(corruption(file, end - start, reason));
        }

        let start = segment_start(path, &bytes, previous)?;
        scanned.push(scan_segment(path, start, &bytes, used_bytes, watermark, &mut on_record)?);
    }

    let end = scanned.last().map_or(0, |file| file.end);
    // Injected bug: accept a log that has lost acknowledged data.
    if end < watermark && watermark != UNKNOWN_WATERMARK && !bug_injected(Bug::CorruptionTruncated)
    {
        let reason = format!(
            "acknowledged data is missing. The log was acknowledged up to byte {watermark}, but \
             ends at byte {end}"
        );
        return Err(match scanned.last() {
            Some(last) => corruption(&last.path, end - last.start, reason),
            None => corruption(dir, 0, format!("{reason}, because all segment files are missing")),
        });
    }
    Ok(scanned)
}

fn corruption(file: &Path, offset: u64, reason: String) -> StartError {
    Corruption { file: file.to_owned(), offset, reason }.into()
}

/// Returns the length of `bytes` without trailing zeros.
pub(crate) fn used_len(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// Returns a segment's start position, and checks that it continues the previous segment.
pub(crate) fn segment_start(
    path: &Path,
    bytes: &[u8],
    previous: Option<&ScannedSegment>,
) -> Result<u64, StartError> {
    let declared = checkpoint_position(bytes);
    match (previous, declared) {
        (Some(ScannedSegment { end, .. }), None) => Ok(*end),
        (Some(ScannedSegment { end, .. }), Some(declared)) if *end == declared => Ok(declared),
        // The oldest segment's checkpoint cannot be torn: it was durable before any earlier segment
        // was removed.
        (None, Some(declared)) if decode(bytes, declared).is_ok() => Ok(declared),
        (None, _) => {
            Err(corruption(path, 0, "the segment does not begin with a checkpoint".into()))
        }
        // The checkpoint is valid, so a segment is missing or the previous one is truncated.
        (Some(previous), Some(declared)) if decode(bytes, declared).is_ok() => {
            let end = previous.end;
            let reason = format!(
                "the segment ends at log position {end}, but the next file, {}, begins at \
                 position {declared}",
                path.display()
            );
            Err(corruption(&previous.path, end - previous.start, reason))
        }
        // The checkpoint is invalid. Scanning the segment decides whether it is torn or corrupt.
        (Some(ScannedSegment { end, .. }), Some(_)) => Ok(*end),
    }
}

/// Scans the records of one segment, which begins at log position `start_position`. `used_bytes` is
/// its length without trailing zeros.
pub(crate) fn scan_segment(
    path: &Path,
    start_position: u64,
    bytes: &[u8],
    used_bytes: usize,
    watermark: u64,
    on_record: &mut impl FnMut(&WalRecord, RecordLocation) -> Result<(), String>,
) -> Result<ScannedSegment, StartError> {
    let mut offset = 0;
    let mut torn_tail = None;
    while offset < used_bytes {
        let position = start_position + offset as u64;
        match decode(&bytes[offset..], position) {
            Ok(DecodedRecord { record, location, .. }) => {
                if (offset == 0) != matches!(record, WalRecord::Checkpoint(_)) {
                    let reason = "a segment must have exactly one checkpoint, as its first record";
                    return Err(corruption(path, offset as u64, reason.into()));
                }
                on_record(&record, location)
                    .map_err(|reason| corruption(path, offset as u64, reason))?;
                offset += location.length as usize;
            }
            Err(error) => {
                let invalid =
                    InvalidRecord { segment_bytes: bytes, offset, used_bytes, start_position };
                if let Some(reason) = invalid.corruption_evidence(watermark) {
                    return Err(corruption(path, offset as u64, format!("{error}; {reason}")));
                }
                torn_tail = Some(TornTail { bytes: (used_bytes - offset) as u64, reason: error });
                break;
            }
        }
    }
    Ok(ScannedSegment {
        path: path.to_owned(),
        start: start_position,
        end: start_position + offset as u64,
        torn_tail,
    })
}

/// An offset in a segment at which decoding failed.
pub(super) struct InvalidRecord<'a> {
    pub(super) segment_bytes: &'a [u8],
    pub(super) offset: usize,
    /// The segment's length without trailing zeros.
    pub(super) used_bytes: usize,
    /// The segment's start position.
    pub(super) start_position: u64,
}

impl InvalidRecord<'_> {
    /// Returns the evidence that this is corruption, or `None` if it is a torn tail.
    pub(super) fn corruption_evidence(&self, watermark: u64) -> Option<String> {
        let position = self.start_position + self.offset as u64;
        if bug_injected(Bug::CorruptionTruncated) {
            // Injected bug: treat all corruption as a torn tail.
            return None;
        }
        if watermark == UNKNOWN_WATERMARK {
            return Some(
                "acknowledged data may be affected, because the file `witness`, which records how \
                 much had been acknowledged, is corrupt too"
                    .into(),
            );
        }
        if position < watermark {
            return Some(format!(
                "acknowledged data is affected, because the first {watermark} bytes of the log \
                 had been acknowledged"
            ));
        }

        let mut budget_bytes = SEARCH_BUDGET_BYTES;
        // Search for a later record that was written after this one had been fsynced.
        let durable_threshold = if bug_injected(Bug::TearIsDamage) {
            // Injected bug: count any later record, so that a torn write is reported as corruption.
            0
        } else {
            position
        };
        for offset in self.offset + 1..self.used_bytes {
            let bytes = &self.segment_bytes[offset..];
            let candidate_position = self.start_position + offset as u64;
            let Some(record_len) =
                plausible_record_len(bytes, candidate_position, durable_threshold)
            else {
                continue;
            };
            if decode(bytes, candidate_position)
                .is_ok_and(|found| found.durable_position > durable_threshold)
            {
                return Some(format!(
                    "this is not a torn write, because a later record, at byte {offset}, shows \
                     that the damaged data had already been fsynced"
                ));
            }

            budget_bytes = budget_bytes.saturating_sub(record_len);
            if budget_bytes == 0 {
                return Some(
                    "this is not a torn write, because too much data follows the damaged record"
                        .into(),
                );
            }
        }

        (!self.is_torn()).then(|| "the record is complete, so this is not a torn write".into())
    }

    /// Returns whether the record's end marker or one of its sectors was never written.
    fn is_torn(&self) -> bool {
        let end = self.offset
            + declared_len(&self.segment_bytes[self.offset..]).unwrap_or(HEADER_BYTES as usize);
        let Some(record) = self.segment_bytes.get(self.offset..end) else { return true };
        let bytes_to_sector_end = SECTOR_BYTES - self.offset % SECTOR_BYTES;
        let (first, others) = record.split_at(bytes_to_sector_end.min(record.len()));
        let unwritten = |part: &[u8]| part.iter().all(|byte| *byte == 0);
        record.ends_with(&[0]) || unwritten(first) || others.chunks(SECTOR_BYTES).any(unwritten)
    }
}

/// Fsyncs and reads a segment. After a process crash, its entries may be only in the page cache,
/// and they must be durable before the node acknowledges them.
fn sync_and_read(fs: &dyn FileSystem, path: &Path) -> io::Result<Vec<u8>> {
    // `Whole` opens the file read-only, for one sequential read.
    let file = fs.open(path, OpenMode::Whole)?;
    file.sync()?;
    file_system::read_all(&*file)
}

#[cfg(test)]
mod tests;
