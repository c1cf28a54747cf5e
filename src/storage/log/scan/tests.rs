//! Tests the distinction between torn tails and corruption on small synthetic segments.

use std::{assert_matches, sync::Arc};

use bytes::Bytes;

use super::*;
use crate::{
    storage::{
        OsFiles,
        log::{LogState, Record, records::RecordEncoder},
    },
    types::ids::LogId,
};

/// The size of a test segment, including its zero padding.
const FILE_BYTES: usize = 16 << 10;

/// Builds a segment one write group at a time.
struct SegmentBuilder {
    start: u64,
    bytes: Vec<u8>,
    state: LogState,
    durable: u64,
}

impl SegmentBuilder {
    fn new(start: u64, state: LogState) -> Self {
        let mut this = Self { start, bytes: Vec::new(), state, durable: start };
        this.group(|writer| {
            writer.checkpoint(&state);
        });
        this
    }

    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    fn group(&mut self, put: impl FnOnce(&mut RecordEncoder<'_>)) {
        let mut out = Vec::new();
        put(&mut RecordEncoder {
            out: &mut out,
            position: self.end(),
            durable_position: self.durable,
        });
        self.bytes.extend(out);
        self.durable = self.end();
    }

    /// Appends one group of entries with the given payload lengths.
    fn entries(&mut self, lengths: &[usize]) {
        let mut last = self.state.last;
        self.group(|writer| {
            for length in lengths {
                let id = LogId { term: 1, index: last.map_or(0, |last| last.index + 1) };
                writer.entry(&Record { id, payload: Bytes::from(vec![7; *length]) });
                last = Some(id);
            }
        });
        self.state.last = last;
    }

    fn padded(&self) -> Vec<u8> {
        let mut bytes = self.bytes.clone();
        bytes.resize(FILE_BYTES.max(bytes.len()), 0);
        bytes
    }
}

type ScanResult = Result<(Vec<ScannedSegment>, usize), StartError>;

fn scan_segments(files: &[&[u8]], watermark: u64) -> ScanResult {
    let dir = tempfile::tempdir().unwrap();
    let write = |(n, bytes): (usize, &&[u8])| {
        let path = dir.path().join(n.to_string());
        std::fs::write(&path, bytes).unwrap();
        path
    };
    let paths: Vec<_> = files.iter().enumerate().map(write).collect();
    let mut count = 0;
    let segment_dir = SegmentDir { files: Arc::new(OsFiles), dir: dir.path().to_owned() };
    let scanned = scan(&segment_dir, &paths, watermark, |_, _| {
        count += 1;
        Ok(())
    })?;
    Ok((scanned, count))
}

#[track_caller]
fn assert_corrupt_at(outcome: ScanResult, name: &str, offset: usize) {
    match outcome {
        Err(StartError::Damaged(corruption)) => {
            let found = corruption.file.file_name().unwrap().to_string_lossy().into_owned();
            assert_eq!((found.as_str(), corruption.offset), (name, offset as u64), "{corruption}");
        }
        other => panic!("expected corruption, found {other:?}"),
    }
}

/// A crash may preserve any subset of the unsynced sectors.
#[test]
fn torn_group_is_truncated_unless_acknowledged() {
    let mut file = SegmentBuilder::new(0, LogState::default());
    file.entries(&[40]);
    let (good, end) = (file.bytes.len(), file.end());
    file.entries(&[900, 10, 2000]);
    let intact = file.padded();
    let sectors = good / SECTOR_BYTES..file.bytes.len().div_ceil(SECTOR_BYTES);
    for missing in 1..1_u32 << sectors.len() {
        let mut bytes = intact.clone();
        for (_, sector) in sectors.clone().enumerate().filter(|(n, _)| missing >> n & 1 == 1) {
            let from = (sector * SECTOR_BYTES).max(good);
            bytes[from..(sector + 1) * SECTOR_BYTES].fill(0);
        }
        let (scanned, count) = scan_segments(&[&bytes], end).unwrap();
        // Intact records at the start of the group are kept.
        assert!(scanned[0].end >= end && count >= 2, "{missing:b}: {scanned:?}");
        let torn = usize::try_from(scanned[0].end).unwrap();
        assert!(scanned[0].torn_tail.is_some() || bytes[torn..].iter().all(|byte| *byte == 0));
        assert_corrupt_at(scan_segments(&[&bytes], file.end()), "0", torn);
    }
}

/// Only the later records reveal that corruption in the middle of the log is not a torn tail.
#[test]
fn later_record_proves_corruption() {
    let mut file = SegmentBuilder::new(0, LogState::default());
    file.entries(&[40]);
    let bad = file.bytes.len();
    file.entries(&[600, 5]);
    file.entries(&[10]);
    for bit in [1, 5, 40] {
        let mut bytes = file.padded();
        bytes[bad + bit] ^= 4;
        assert_corrupt_at(scan_segments(&[&bytes], 0), "0", bad);
        bytes[bad..bad + 600].fill(0);
        assert_corrupt_at(scan_segments(&[&bytes], 0), "0", bad);
    }
}

#[test]
fn complete_record_is_never_torn() {
    let mut file = SegmentBuilder::new(0, LogState::default());
    file.entries(&[40]);
    let bad = file.bytes.len();
    file.entries(&[1500, 5]);
    let mut bytes = file.padded();
    bytes[bad + 700] ^= 4;
    assert_corrupt_at(scan_segments(&[&bytes], 0), "0", bad);
    bytes[bad + 700] ^= 4;
    bytes[0] ^= 1;
    assert_corrupt_at(scan_segments(&[&bytes], 0), "0", 0);
}

/// A purged log has one segment left, and a stale watermark. If a bit flip in its checkpoint were
/// treated as a torn write, the log would restart empty and lose its vote.
#[test]
fn first_checkpoint_is_never_torn() {
    let file = SegmentBuilder::new(70_000, LogState::default());
    for bit in 0..file.bytes.len() * 8 {
        let mut bytes = file.padded();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert_corrupt_at(scan_segments(&[&bytes], 100), "0", 0);
    }
}

/// Each of the payload's 60,000 rows resembles a record header. Checksumming them all would exhaust
/// the search budget, and keep the node from starting after a power failure.
#[test]
fn torn_payload_resembling_headers_is_truncated() {
    let mut file = SegmentBuilder::new(0, LogState::default());
    let bad = file.bytes.len();
    let row = [&7_u32.to_le_bytes()[..], &100_000_u32.to_le_bytes(), &0_u64.to_le_bytes(), &[1]];
    let payload = Bytes::from(row.concat().repeat(60_000));
    let id = LogId { term: 1, index: 0 };
    file.group(|writer| {
        writer.entry(&Record { id, payload });
    });
    let mut bytes = file.padded();
    bytes[51_200..51_712].fill(0);
    let (scanned, _) = scan_segments(&[&bytes], 0).unwrap();
    assert_eq!(scanned[0].end, bad as u64);
    assert_eq!(scanned[0].torn_tail.as_ref().unwrap().bytes, (file.bytes.len() - bad) as u64);
}

#[test]
fn segments_must_be_contiguous() {
    let mut one = SegmentBuilder::new(0, LogState::default());
    one.entries(&[40, 50]);
    let mut two = SegmentBuilder::new(one.end(), one.state);
    two.entries(&[60]);
    let (first, second, zeros) = (one.padded(), two.padded(), vec![0; FILE_BYTES]);
    let (scanned, count) = scan_segments(&[&first, &second, &zeros, &zeros], two.end()).unwrap();
    assert_eq!((scanned.len(), count), (2, 5));
    assert_eq!((scanned[1].start, scanned[1].end), (one.end(), two.end()));
    assert_eq!(scan_segments(&[&first, &zeros], one.end()).unwrap().1, 3);

    assert_corrupt_at(scan_segments(&[&zeros, &second], 0), "0", 0);
    assert_corrupt_at(scan_segments(&[&first, &zeros], one.end() + 1), "0", one.bytes.len());
    assert_corrupt_at(scan_segments(&[&first, &zeros, &second], 0), "1", 0);
    // The first segment ends with a partial record, or lacks its last record entirely.
    let short = &first[..one.bytes.len() - 9];
    assert_corrupt_at(scan_segments(&[short, &second], 0), "0", short.len() - 75);
    let less = [&first[..short.len() - 75], &zeros].concat();
    assert_corrupt_at(scan_segments(&[&less, &second], 0), "0", short.len() - 75);
    assert_matches!(scan_segments(&[], 1), Err(StartError::Damaged(_)));

    // The first group in a new segment is torn, including the checkpoint that shares its fsync.
    let mut torn = second.clone();
    torn[..SECTOR_BYTES].fill(0);
    torn[600] = 1;
    let (scanned, _) = scan_segments(&[&first, &torn], one.end()).unwrap();
    assert_eq!((scanned[1].start, scanned[1].end), (one.end(), one.end()));
    assert_eq!(scanned[1].torn_tail.as_ref().unwrap().bytes, 601);
    assert_corrupt_at(scan_segments(&[&first, &torn], two.end()), "1", 0);
}
