//! Tests opening a log with truncated or missing files.

use std::{
    fs::{self, OpenOptions},
    path::Path,
};

use rand::RngExt;
use sixbells::storage::{LogEngine, MemoryLog};

use crate::support::*;

fn truncate_file(file: &Path, length: u64) {
    OpenOptions::new().write(true).open(file).unwrap().set_len(length).unwrap();
}

/// Every byte of this log was acknowledged, so losing any of it is corruption. A voter that forgets
/// its vote could help elect two leaders.
#[test]
fn truncating_acknowledged_data_is_corruption() {
    let mut rng = seeded_rng("truncating_acknowledged_data", 3);
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    build_random_log(LogEngine::Wal, dir.path(), &mut rng, 20, 150);
    let last = wal_segments(dir.path()).pop().unwrap();
    let length = record_bytes(&last).len() as u64;
    for cut_bytes in 1..300.min(length) {
        let _ = fs::remove_dir_all(copy.path());
        copy_dir(dir.path(), copy.path());
        let file = copy.path().join(last.strip_prefix(dir.path()).unwrap());
        truncate_file(&file, length - cut_bytes);
        let corruption = expect_corruption(open(LogEngine::Wal, copy.path()), "a truncated tail");
        assert_eq!(corruption.file, file);
        assert!(corruption.offset <= length - cut_bytes, "{corruption}");
    }
}

/// After a power failure, the tail may be torn and the durable watermark may be stale. The
/// loaded log must be a prefix of the writes, and must accept further appends.
#[test]
fn unacknowledged_torn_tail_loads_as_prefix() {
    let mut rng = seeded_rng("torn_tail", 4);
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let acked = [Step::Append((0..8).map(|i| record(1, i, 20)).collect())];
    let unacked: Vec<Step> = (8..40)
        .map(|i| Step::Append(vec![record(2, i, rng.random_range(0..40))]))
        .chain([Step::Purge(id(1, 2)), Step::Truncate(Some(id(2, 30)))])
        .collect();
    acked[0].apply(&*open(LogEngine::Wal, dir.path()).unwrap());
    let watermark_file = dir.path().join("wal/witness");
    let saved_watermark = fs::read(&watermark_file).unwrap();
    let log = open(LogEngine::Wal, dir.path()).unwrap();
    unacked.iter().for_each(|step| step.apply(&*log));
    drop(log);
    fs::write(&watermark_file, saved_watermark).unwrap();

    let last = wal_segments(dir.path()).pop().unwrap();
    let length = record_bytes(&last).len() as u64;
    for cut_bytes in (0..500).step_by(sampling_step(7)) {
        let _ = fs::remove_dir_all(copy.path());
        copy_dir(dir.path(), copy.path());
        truncate_file(
            &copy.path().join(last.strip_prefix(dir.path()).unwrap()),
            length - cut_bytes,
        );
        let log = open(LogEngine::Wal, copy.path()).unwrap();
        let model = MemoryLog::new();
        assert_matches_prefix(&*log, &acked, &unacked, &model);
        // Only the truncated records may be lost. Each record takes at least 34 bytes.
        let lost = 39 - content(&*log).1.last().unwrap().id.index;
        assert!(lost <= 9 + cut_bytes / 34 + 1, "{lost} entries lost by {cut_bytes} bytes");

        let end = log.state().last.unwrap().index + 1;
        let more = Step::Append(vec![record(3, end, 10)]);
        more.apply(&*log);
        more.apply(&model);
        drop(log);
        assert_same(&*open(LogEngine::Wal, copy.path()).unwrap(), &model, "after truncation");
    }
}

/// A partial record of any length after the acknowledged records is a torn write.
#[test]
fn partial_record_after_acknowledged_data_is_discarded() {
    let mut rng = seeded_rng("partial_record", 6);
    let dir = tempfile::tempdir().unwrap();
    let (model, _) = build_random_log(LogEngine::Wal, dir.path(), &mut rng, 10, 150);
    let last = wal_segments(dir.path()).pop().unwrap();
    let half = {
        let other = tempfile::tempdir().unwrap();
        Step::Append(vec![record(9, 0, 50)]).apply(&*open(LogEngine::Wal, other.path()).unwrap());
        let bytes = record_bytes(&wal_segments(other.path())[0]);
        bytes[bytes.len() - 84..].to_vec()
    };
    let intact = record_bytes(&last);
    for length in 1..half.len() {
        fs::write(&last, [&intact[..], &half[..length]].concat()).unwrap();
        assert_same(&*open(LogEngine::Wal, dir.path()).unwrap(), &model, "half a record");
        assert_eq!(record_bytes(&last), intact, "the partial record is removed from the file");
        fs::write(&last, [&intact[..], &half[..length], &[0; 600]].concat()).unwrap();
        assert_same(&*open(LogEngine::Wal, dir.path()).unwrap(), &model, "followed by zeros");
    }
}

/// Whichever segment is missing or truncated, the error names that segment or a neighbor.
#[test]
fn missing_or_truncated_segment_is_corruption() {
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let log = open(LogEngine::Wal, dir.path()).unwrap();
    for i in 0..600 {
        log.append(vec![record(1, i, 1000)], Box::new(|result| result.unwrap()));
    }
    wait_durable(|done| log.append(vec![], done)).unwrap();
    drop(log);
    let segments = wal_segments(dir.path());
    assert!(segments.len() > 5, "{} files", segments.len());
    for (i, segment) in segments.iter().enumerate() {
        let name = segment.strip_prefix(dir.path()).unwrap();
        for keep in [None, Some(0), Some(1), Some(40_000)] {
            let _ = fs::remove_dir_all(copy.path());
            copy_dir(dir.path(), copy.path());
            let file = copy.path().join(name);
            match keep {
                None => fs::remove_file(&file).unwrap(),
                Some(keep) if keep >= record_bytes(segment).len() as u64 => continue,
                Some(keep) => truncate_file(&file, keep),
            }
            let corruption = expect_corruption(open(LogEngine::Wal, copy.path()), "a short file");
            let before =
                copy.path().join(segments[i.saturating_sub(1)].strip_prefix(dir.path()).unwrap());
            let after = copy
                .path()
                .join(segments[(i + 1) % segments.len()].strip_prefix(dir.path()).unwrap());
            assert!(
                [&file, &before, &after].contains(&&corruption.file),
                "{name:?} {keep:?}: {corruption}"
            );
        }
    }
}

/// Truncating sled's file is either detected or leaves the log's contents unchanged.
#[test]
fn truncated_sled_file_is_detected_or_harmless() {
    let mut rng = seeded_rng("truncated_sled_file", 8);
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (model, _) = build_random_log(LogEngine::Sled, dir.path(), &mut rng, 40, 150);
    let db = dir.path().join("sled/log/db");
    let length = db.metadata().unwrap().len();
    let used = fs::read(&db).unwrap().iter().rposition(|byte| *byte != 0).unwrap() as u64 + 1;
    let (mut detected, mut harmless) = (0, 0);
    let random = (0..40).map(|_| rng.random_range(0..length)).collect::<Vec<_>>();
    for keep in (used.saturating_sub(120)..used).chain(random).step_by(sampling_step(4)) {
        let _ = fs::remove_dir_all(copy.path());
        copy_dir(dir.path(), copy.path());
        truncate_file(&copy.path().join("sled/log/db"), keep);
        match open(LogEngine::Sled, copy.path()) {
            Ok(log) => {
                assert_same(&*log, &model, &format!("truncated to {keep} of {length}"));
                harmless += 1;
            }
            error => {
                let corruption = expect_corruption(error, "a truncated file");
                assert_eq!(corruption.file, copy.path().join("sled/log/db"));
                detected += 1;
            }
        }
    }
    println!("{detected} detected, {harmless} harmless");
    assert!(detected > 0);
}
