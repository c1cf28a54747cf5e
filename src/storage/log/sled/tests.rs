//! Tests the integrity checks on top of sled. The tests modify the database directly, to simulate
//! sled losing or resurrecting data without noticing.

use bytes::Bytes;

use super::*;
use crate::storage::log::{LogEngine, LogState, Vote};

fn record(term: u64, index: u64) -> Record {
    Record { id: LogId { term, index }, payload: Bytes::from(vec![7; 10]) }
}

fn append(term: u64, range: Range<u64>) -> LogOp {
    LogOp::Append(range.map(|index| record(term, index)).collect())
}

fn reopen(dir: &Path) -> Result<OpenedEngine<SledEngine>, StartError> {
    open(LogDir::open(dir, LogEngine::Sled)?)
}

/// Writes slots 0..5, 5..10 and 10..15 and a vote, applies `change`, and reopens the log.
fn reopen_after(change: impl FnOnce(&Db)) -> Result<LogState, String> {
    let dir = tempfile::tempdir().unwrap();
    let opened = reopen(dir.path()).unwrap();
    let vote = Vote { term: 4, voted_for: 1, committed: true };
    for op in [append(1, 0..5), append(1, 5..10), append(2, 10..15), LogOp::SaveVote(vote)] {
        opened.engine.write_ops(&[op]).unwrap();
        opened.engine.sync().unwrap();
    }
    change(&opened.engine.db);
    drop(opened);
    match reopen(dir.path()) {
        Ok(opened) => Ok(opened.state),
        Err(StartError::Damaged(corruption)) => {
            assert_eq!(corruption.file, dir.path().join("log/db"));
            Err(corruption.reason)
        }
        Err(other) => panic!("{other}"),
    }
}

/// A failed startup on a full disk must not prevent later startups.
#[test]
fn open_removes_partial_sled_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let opened = reopen(dir.path()).unwrap();
    opened.engine.write(&[append(1, 0..5)], Durability::Synced).unwrap();
    drop(opened);
    fs::write(dir.path().join("log/snap.00000000FFFFFFFF.generating"), "").unwrap();
    assert_eq!(reopen(dir.path()).unwrap().state.last, Some(LogId { term: 1, index: 4 }));
}

#[test]
fn unmodified_log_reopens() {
    assert_eq!(reopen_after(|_| ()).unwrap().last, Some(LogId { term: 2, index: 14 }));
}

#[test]
fn detects_missing_slot() {
    for first in [0, 5, 10] {
        let reason = reopen_after(|db| drop(db.remove(slot_key(first, 0)).unwrap())).unwrap_err();
        assert!(reason.contains("entr"), "{reason}");
    }
}

/// The slot has a valid checksum, index and terms, but is an outdated version.
#[test]
fn detects_stale_slot() {
    let stale = (5..10).map(|i| Record { payload: Bytes::from_static(b"old"), ..record(1, i) });
    let (_, bytes) = sled_format::encode_slot(&stale.collect::<Vec<_>>());
    let reason =
        reopen_after(|db| drop(db.insert(slot_key(5, 0), &bytes[..]).unwrap())).unwrap_err();
    assert!(reason.contains("do not match its meta"), "{reason}");
}

#[test]
fn detects_extra_slot() {
    let (_, bytes) = sled_format::encode_slot(&[record(2, 15)]);
    let reason =
        reopen_after(|db| drop(db.insert(slot_key(15, 0), &bytes[..]).unwrap())).unwrap_err();
    assert!(reason.contains("do not match its meta"), "{reason}");
}

#[test]
fn detects_missing_or_corrupt_metadata() {
    let reason = reopen_after(|db| drop(db.remove(META_KEY).unwrap())).unwrap_err();
    assert!(reason.contains("meta record is missing"), "{reason}");
    let flip = |db: &Db| {
        let mut meta = db.get(META_KEY).unwrap().unwrap().to_vec();
        meta[20] ^= 1;
        db.insert(META_KEY, meta).unwrap();
    };
    assert!(reopen_after(flip).unwrap_err().contains("checksum"));
}

/// A large group is split into batches. Each is atomic, and is durable before the next one starts.
#[test]
fn large_group_is_split_into_batches() {
    let dir = tempfile::tempdir().unwrap();
    let opened = reopen(dir.path()).unwrap();
    let large = |index| Record { payload: Bytes::from(vec![1; 1 << 20]), ..record(1, index) };
    let ops = [
        LogOp::Append((0..12).map(large).collect()),
        // Truncate in the middle of a slot that the same group creates.
        append(1, 12..20),
        LogOp::TruncateAfter(Some(LogId { term: 1, index: 15 })),
        append(2, 16..18),
        LogOp::Purge(LogId { term: 1, index: 13 }),
    ];
    opened.engine.write_ops(&ops).unwrap();
    let batches = opened.engine.lock().meta.batch_seq;
    assert!(batches > 3, "{batches}");
    assert_eq!(LogDir::peek_watermark(dir.path(), LogEngine::Sled).unwrap(), batches - 1);
    let found = opened.engine.read(14..99, u64::MAX).unwrap();
    assert_eq!(
        found.iter().map(|r| (r.id.term, r.id.index)).collect::<Vec<_>>(),
        [(1, 14), (1, 15), (2, 16), (2, 17)]
    );
    opened.engine.sync().unwrap();
    drop(opened);
    let opened = reopen(dir.path()).unwrap();
    assert_eq!((opened.first_index, opened.state.last), (14, Some(LogId { term: 2, index: 17 })));
}

/// A large purge takes several batches. A crash between them is not corruption, and the next purge
/// removes the leftovers.
#[test]
#[ignore = "slow: run by .ci/run"]
fn reopens_after_interrupted_purge() {
    for upto in [LogId { term: 1, index: 2700 }, LogId { term: 3, index: 9000 }] {
        let dir = tempfile::tempdir().unwrap();
        let opened = reopen(dir.path()).unwrap();
        // Separate writes give each entry its own slot.
        for index in 0..3000 {
            opened.engine.write_ops(&[append(1, index..index + 1)]).unwrap();
        }
        // Simulate a crash after the purge's first batch.
        let mut batch = SledBatch::new(opened.engine.lock().clone());
        batch.index.meta.apply(&LogOp::Purge(upto));
        (0..1000).for_each(|first| batch.remove_slot(first));
        batch.commit(&opened.engine.db).unwrap();
        opened.engine.db.flush().unwrap();
        drop(opened);
        let opened = reopen(dir.path()).unwrap();
        assert_eq!(opened.state.purged, Some(upto));
        assert_eq!(opened.first_index, upto.index + 1);
        let next = LogId { term: 3, index: upto.index + 1 };
        if upto.index == 9000 {
            opened.engine.write_ops(&[append(3, next.index..next.index + 9)]).unwrap();
        }
        opened.engine.write_ops(&[LogOp::Purge(LogId { term: 3, ..next })]).unwrap();
        assert!(opened.engine.lock().slots.keys().all(|first| *first > upto.index));
        drop(opened);
        assert_eq!(reopen(dir.path()).unwrap().first_index, next.index + 1);
    }
}
