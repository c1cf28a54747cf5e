//! Scans a corrupt write-ahead log, and repairs it in place.
//!
//! Unlike a normal load, [`WalRepair`] continues past corruption. A record's checksum covers its
//! position, so the scan can resynchronize at the next intact record. It collects the intact
//! entries and the first corrupt range. [`CorruptRange`] builds the replacement for that range, and
//! normal load afterwards decides whether the log is usable.
//!
//! A corrupt range's [`Anchor`] is the first entry ID after it, which shows which entries were
//! lost.
//!
//! # Invariants
//!
//! - Only corrupt records are overwritten, so a crash during a repair cannot make things worse.
//! - Records other than entries, such as votes, exist on no peer. They are repaired if flipping a
//!   single bit restores their checksum.
//! - Entries that are returned together were in this log at the same time. A read never spans a
//!   corrupt range, which could hide a truncation.

use std::{
    collections::BTreeMap,
    io,
    ops::{ControlFlow, Range},
    path::{Path, PathBuf},
};

use bytes::Bytes;

use super::{
    LogEngine, LogState, Record,
    corrupt_range::{Anchor, CorruptRange},
    file_system::{OpenMode, read_file},
    log_dir::LogDir,
    records::{
        self, DecodedRecord, LogChange, NON_ENTRY_BYTES_MAX, RecordLocation, WalRecord,
        checkpoint_position, decode, plausible_record_len,
    },
    scan::{InvalidRecord, SEARCH_BUDGET_BYTES, used_len},
    segments::{self, SegmentDir},
};
use crate::{
    error::{Corruption, StartError},
    types::ids::{LogId, LogIndex, Term},
};

/// A log that is open for repair. It holds the directory lock.
#[derive(Debug)]
pub(crate) struct WalRepair {
    log_dir: LogDir,
    scan: RepairScan,
}

/// The findings of one scan.
#[derive(Debug, Default)]
struct RepairScan {
    /// The segments, by start position.
    segments: BTreeMap<u64, PathBuf>,
    entries: BTreeMap<LogIndex, IntactEntry>,
    state: LogState,
    /// The fsynced position stored in the header of the last intact record.
    durable_position: u64,
    /// The number of corrupt ranges seen.
    corrupt_range_count: usize,
    /// The first corrupt range, unless its position is unknown.
    first_corrupt: Option<CorruptRange>,
    /// Whether the first corrupt range is still waiting for its anchor.
    is_awaiting_anchor: bool,
    /// The position and corrected bytes of each record with a single flipped bit.
    corrections: Vec<(u64, Vec<u8>)>,
}

/// An entry whose checksum is valid.
#[derive(Clone, Copy, Debug)]
struct IntactEntry {
    term: Term,
    location: RecordLocation,
    /// The number of corrupt ranges before this entry.
    corrupt_ranges_before: usize,
}

impl WalRepair {
    /// Scans the log in a data directory, and corrects single-bit errors in records other than
    /// entries. Calls `on_entry` for every intact entry.
    pub(crate) fn open(
        dir: &Path,
        on_entry: &mut dyn FnMut(LogId, &[u8]),
    ) -> Result<Self, StartError> {
        let log_dir = LogDir::open(&dir.join(LogEngine::Wal.to_string()), LogEngine::Wal)?;
        let mut repair = Self { log_dir, scan: RepairScan::default() };
        repair.rescan(on_entry).map_err(|e| StartError::io("scan the log", e))?;
        Ok(repair)
    }

    /// Returns the first corrupt range, if it may be repairable.
    pub(crate) fn first_corrupt_range(&self) -> Option<&CorruptRange> {
        self.scan.first_corrupt.as_ref()
    }

    /// Returns the last purged entry.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.scan.state.purged
    }

    /// Returns whether the log is free of corruption and contains entry `id`.
    pub(crate) fn is_intact_and_contains(&self, id: LogId) -> bool {
        let RepairScan { entries, corrupt_range_count, state, .. } = &self.scan;
        let has_entry = entries.get(&id.index).is_some_and(|entry| entry.term == id.term);
        *corrupt_range_count == 0 && has_entry && id.index >= state.first_index()
    }

    /// Returns whether the corruption cannot be located in the log, as when a segment's checkpoint
    /// is destroyed.
    pub(crate) fn is_beyond_repair(&self) -> bool {
        self.scan.corrupt_range_count > 0 && self.scan.first_corrupt.is_none()
    }

    /// Overwrites the first corrupt range with `bytes`, and rescans the log.
    pub(crate) fn patch(&mut self, bytes: &[u8]) -> io::Result<()> {
        let range = self.first_corrupt_range().filter(|range| range.bytes.len() == bytes.len());
        let position = range
            .ok_or_else(|| {
                io::Error::other(
                    "the replacement records do not match the size of the corrupt region",
                )
            })?
            .position;
        self.overwrite(position, bytes)?;
        self.rescan(&mut |_, _| {})?;
        match self.first_corrupt_range().is_some_and(|range| range.position <= position) {
            true => Err(io::Error::other(
                "the log is still corrupt after being rewritten; the disk may be dropping writes",
            )),
            false => Ok(()),
        }
    }

    /// Reads entries from the start of `range`, stopping at corruption or before the payloads would
    /// exceed `bytes_max`. Returns nothing if the first entry alone exceeds it.
    pub(crate) fn entries(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Record>> {
        let RepairScan { entries, state, .. } = &self.scan;
        if range.start < state.first_index() {
            return Ok(Vec::new()); // The entry was purged.
        }
        let Some(first) = entries.get(&range.start) else { return Ok(Vec::new()) };
        let mut records = Vec::new();
        let mut bytes = 0;
        for intact in range.map_while(|index| entries.get(&index)) {
            bytes += intact.location.payload_bytes();
            if intact.corrupt_ranges_before != first.corrupt_ranges_before || bytes > bytes_max {
                break;
            }
            let (file, offset) = self.locate(intact.location.position)?;
            let mut buffer = vec![0; intact.location.length as usize];
            self.log_dir.fs.open(file, OpenMode::Existing)?.read_exact_at(&mut buffer, offset)?;
            let entry = records::decode_entry(&Bytes::from(buffer), intact.location.position);
            records.push(entry.map_err(|reason| Corruption {
                file: file.into(),
                offset,
                reason,
            })?);
        }
        Ok(records)
    }

    /// Scans all segments, and writes back the single-bit corrections.
    fn rescan(&mut self, on_entry: &mut dyn FnMut(LogId, &[u8])) -> io::Result<()> {
        let segment_dir =
            SegmentDir { files: self.log_dir.fs.clone(), dir: self.log_dir.engine_dir() };
        let mut scan = RepairScan::default();
        for path in segments::list(&segment_dir)? {
            let mut bytes = read_file(&*segment_dir.files, &path)?;
            scan.scan_segment(path, &mut bytes, self.log_dir.watermark(), on_entry);
        }
        if let Some(range) = &mut scan.first_corrupt {
            range.purged = scan.state.purged;
        }
        self.scan = scan;
        self.scan
            .corrections
            .iter()
            .try_for_each(|(position, bytes)| self.overwrite(*position, bytes))
    }

    fn overwrite(&self, position: u64, bytes: &[u8]) -> io::Result<()> {
        let (path, offset) = self.locate(position)?;
        let file = self.log_dir.fs.open(path, OpenMode::Existing)?;
        file.write_all_at(bytes, offset)?;
        file.sync()?;
        tracing::warn!(
            file = %path.display(),
            offset,
            bytes = bytes.len(),
            "corruption in the log was repaired; check this disk"
        );
        Ok(())
    }

    /// Maps a log position to its segment and file offset.
    fn locate(&self, position: u64) -> io::Result<(&Path, u64)> {
        let file = self.scan.segments.range(..=position).next_back();
        let (start, path) =
            file.ok_or_else(|| io::Error::other("no segment contains this log position"))?;
        Ok((path, position - start))
    }
}

impl RepairScan {
    /// Scans one segment, correcting single-bit errors in `bytes`. `watermark` is the position up
    /// to which the log is known to have been fsynced.
    fn scan_segment(
        &mut self,
        path: PathBuf,
        bytes: &mut [u8],
        watermark: u64,
        on_entry: &mut dyn FnMut(LogId, &[u8]),
    ) {
        let used_bytes = used_len(bytes);
        if used_bytes == 0 {
            return;
        }

        // Read the start position from the checkpoint, correcting one flipped bit if necessary.
        // Without that position, no checksum in the segment can be verified.
        let verified_start = |bytes: &[u8]| {
            checkpoint_position(bytes)
                .filter(|start_position| decode(bytes, *start_position).is_ok())
        };
        let Some(start_position) = verified_start(bytes)
            .or_else(|| verified_start(&find_bit_flip(bytes, verified_start)?))
        else {
            return self.on_corruption(None);
        };
        self.segments.insert(start_position, path);

        let mut offset = 0;
        while offset < used_bytes {
            let position = start_position + offset as u64;
            if let Ok(decoded) = decode(&bytes[offset..], position) {
                let end = offset + decoded.location.length as usize;
                if let (WalRecord::Entry(_), Some((id, payload))) =
                    (decoded.record, records::unchecked_entry(&bytes[offset..end]))
                {
                    on_entry(id, payload);
                }
                self.on_record(&decoded);
                offset = end;
                continue;
            }

            // Leave a torn tail to the normal load.
            if (InvalidRecord { segment_bytes: bytes, offset, used_bytes, start_position })
                .corruption_evidence(watermark)
                .is_none()
            {
                return;
            }

            if let Some(record) = correct_bit_flip(&bytes[offset..], position) {
                bytes[offset..offset + record.len()].copy_from_slice(&record);
                self.corrections.push((position, record));
                continue;
            }

            let end = next_intact_offset(&bytes[..used_bytes], offset, start_position);
            self.on_corruption(Some((position, &bytes[offset..end])));
            offset = end;
        }
    }

    /// Records a corrupt range, with its position and bytes if they are known.
    fn on_corruption(&mut self, corrupt: Option<(u64, &[u8])>) {
        let is_first = self.corrupt_range_count == 0;
        self.corrupt_range_count += 1;
        // Records after a second corrupt range cannot show which entries the first one held.
        self.is_awaiting_anchor = is_first;
        if is_first && let Some((position, bytes)) = corrupt {
            self.first_corrupt = Some(CorruptRange {
                position,
                bytes: bytes.to_vec(),
                state_before: self.state,
                durable_position: self.durable_position,
                anchor: None,
                markers: Vec::new(),
                has_later_vote: false,
                max_later_term: 0,
                purged: None,
            });
        }
    }

    /// Processes an intact record, and notes what it reveals about the first corrupt range.
    fn on_record(&mut self, DecodedRecord { record, durable_position, location }: &DecodedRecord) {
        self.durable_position = *durable_position;
        if let Some(range) = &mut self.first_corrupt {
            // A checkpoint counts too, because it contains the vote.
            range.has_later_vote |=
                matches!(record, WalRecord::Checkpoint(_) | WalRecord::Change(LogChange::Vote(_)));

            // If there is only one corrupt range, it must have held any commit or purge record (a
            // marker) that this checkpoint reflects but the scan has not seen.
            if let (WalRecord::Checkpoint(checkpoint), 1) = (record, self.corrupt_range_count) {
                let committed =
                    checkpoint.committed.filter(|_| checkpoint.committed != self.state.committed);
                let purged = checkpoint.purged.filter(|_| checkpoint.purged != self.state.purged);
                range.markers.extend(committed.map(LogChange::Committed));
                range.markers.extend(purged.map(LogChange::Purge));
            }

            let anchor_search = match *record {
                WalRecord::Entry(id) => {
                    range.max_later_term = range.max_later_term.max(id.term);
                    ControlFlow::Break(Some(Anchor::Next(id)))
                }
                WalRecord::Checkpoint(state) => ControlFlow::Break(state.last.map(Anchor::Last)),
                // These may move the end of the log, so later entries cannot serve as an anchor.
                WalRecord::Change(LogChange::TruncateAfter(_)) => ControlFlow::Break(None),
                WalRecord::Change(LogChange::Purge(upto))
                    if Some(upto) > range.state_before.last =>
                {
                    ControlFlow::Break(None)
                }
                WalRecord::Change(_) => ControlFlow::Continue(()),
            };
            if self.is_awaiting_anchor
                && let ControlFlow::Break(anchor) = anchor_search
            {
                range.anchor = anchor;
                self.is_awaiting_anchor = false;
            }
        }

        // After lost records, a truncation or purge may not fit the state, and applying it would
        // panic.
        let is_valid = match *record {
            WalRecord::Entry(id) => {
                // If this index was seen before, a truncation was lost. Drop the old suffix.
                drop(self.entries.split_off(&id.index));
                self.entries.insert(
                    id.index,
                    IntactEntry {
                        term: id.term,
                        location: *location,
                        corrupt_ranges_before: self.corrupt_range_count,
                    },
                );
                true
            }
            WalRecord::Change(LogChange::TruncateAfter(last)) => {
                drop(self.entries.split_off(&last.map_or(0, |last| last.index + 1)));
                self.state.may_truncate_after(last)
            }
            WalRecord::Change(LogChange::Purge(upto)) => self.state.may_purge(upto),
            WalRecord::Checkpoint(_) | WalRecord::Change(_) => true,
        };
        if is_valid {
            record.apply_to(&mut self.state);
        }
    }
}

/// Flips each bit in the first `NON_ENTRY_BYTES_MAX` bytes in turn, until `validate` returns
/// `Some`. Returns those bytes with that bit flipped.
fn find_bit_flip<T>(bytes: &[u8], validate: impl Fn(&[u8]) -> Option<T>) -> Option<Vec<u8>> {
    let mut window: Vec<u8> =
        bytes.iter().zip(0..NON_ENTRY_BYTES_MAX).map(|(byte, _)| *byte).collect();
    for bit in 0..window.len() * 8 {
        window[bit / 8] ^= 1 << (bit % 8);
        if validate(&window).is_some() {
            return Some(window);
        }
        window[bit / 8] ^= 1 << (bit % 8);
    }
    None
}

/// Corrects a single flipped bit in the record at the start of `bytes`, unless it is an entry.
fn correct_bit_flip(bytes: &[u8], position: u64) -> Option<Vec<u8>> {
    let length = |bytes: &[u8]| {
        let decoded = decode(bytes, position).ok()?;
        (!matches!(decoded.record, WalRecord::Entry(_))).then_some(decoded.location.length as usize)
    };
    let mut record = find_bit_flip(bytes, length)?;
    record.truncate(length(&record)?);
    Some(record)
}

/// Returns the offset of the next intact record after `corrupt_offset`. Returns the end of the
/// segment if there is none, or if the search exhausts its budget.
fn next_intact_offset(file: &[u8], corrupt_offset: usize, start_position: u64) -> usize {
    let mut budget_bytes = SEARCH_BUDGET_BYTES;
    for offset in corrupt_offset + 1..file.len() {
        let bytes = &file[offset..];
        let position = start_position + offset as u64;
        let Some(record_len) = plausible_record_len(bytes, position, 0) else { continue };
        if decode(bytes, position).is_ok() {
            return offset;
        }
        let Some(left) = budget_bytes.checked_sub(record_len) else { break };
        budget_bytes = left;
    }
    file.len()
}

#[cfg(test)]
mod tests;
