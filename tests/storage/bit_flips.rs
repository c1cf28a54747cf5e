//! Tests that a flipped bit anywhere in the log directory is either detected or harmless.

use std::{fs, path::Path, sync::Arc};

use rand::{RngExt, rngs::StdRng};
use sixbells::{
    StartError,
    storage::{LogEngine, LogStore, MemoryLog},
};

use crate::support::*;

/// Every bit of the WAL is protected by a checksum, by its position, or by the durable watermark.
#[test]
fn bit_flip_in_wal_is_detected() {
    let mut rng = seeded_rng("bit_flip_in_wal", 21);
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    build_random_log(LogEngine::Wal, dir.path(), &mut rng, 60, 150);
    let segments = wal_segments(dir.path());
    assert!(segments.len() > 1, "the log must have several files");
    let last = segments.last().unwrap();
    for n in (0..400).step_by(sampling_step(5)) {
        let segment = &segments[rng.random_range(0..segments.len())];
        let (mut bytes, end) = (fs::read(segment).unwrap(), record_bytes(segment).len());
        // Favor the very end of the log, where a corrupt length looks like a torn write.
        let from = if n % 4 == 0 && segment == last { end.saturating_sub(120) } else { 0 };
        let offset = rng.random_range(from..end);
        bytes[offset] ^= 1 << rng.random_range(0..8);
        let _ = fs::remove_dir_all(copy.path());
        copy_dir(dir.path(), copy.path());
        let file = copy.path().join(segment.strip_prefix(dir.path()).unwrap());
        fs::write(&file, bytes).unwrap();
        let corruption = expect_corruption(open(LogEngine::Wal, copy.path()), "a flipped bit");
        assert_eq!(corruption.file, file, "bit in byte {offset}: {corruption}");
        assert!(
            corruption.offset <= offset as u64 && offset as u64 - corruption.offset < 300,
            "{offset}: {corruption}"
        );
    }
}

/// Data after the last record of the last segment was never acknowledged, so it is discarded. In an
/// earlier segment it is corruption, because the log continues in the next segment.
#[test]
fn bit_flip_after_records_is_harmless_only_in_last_segment() {
    let mut rng = seeded_rng("bit_flip_after_records", 24);
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (model, _) = build_random_log(LogEngine::Wal, dir.path(), &mut rng, 60, 150);
    let segments = wal_segments(dir.path());
    for _ in 0..40 {
        let segment = &segments[rng.random_range(0..segments.len())];
        let (mut bytes, end) = (fs::read(segment).unwrap(), record_bytes(segment).len());
        if end == bytes.len() {
            continue;
        }
        let offset = rng.random_range(end..bytes.len());
        bytes[offset] ^= 1 << rng.random_range(0..8);
        let _ = fs::remove_dir_all(copy.path());
        copy_dir(dir.path(), copy.path());
        let file = copy.path().join(segment.strip_prefix(dir.path()).unwrap());
        fs::write(&file, bytes).unwrap();
        let opened = open(LogEngine::Wal, copy.path());
        match segment == segments.last().unwrap() {
            true => assert_same(&*opened.unwrap(), &model, "after the last record"),
            false => assert_eq!(expect_corruption(opened, "after the last record").file, file),
        }
    }
}

/// If a power failure left a stale watermark, only the last record may be treated as a torn write.
#[test]
fn bit_flip_with_stale_watermark_loses_at_most_last_record() {
    let mut rng = seeded_rng("bit_flip_with_stale_watermark", 22);
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    drop(open(LogEngine::Wal, dir.path()).unwrap());
    let saved_watermark = fs::read(dir.path().join("wal/witness")).unwrap();
    let entries: Vec<Step> = (0..40).map(|i| Step::Append(vec![record(1, i, 30)])).collect();
    let log = open(LogEngine::Wal, dir.path()).unwrap();
    entries.iter().for_each(|step| step.apply(&*log));
    drop(log);
    fs::write(dir.path().join("wal/witness"), saved_watermark).unwrap();
    let segment = wal_segments(dir.path()).pop().unwrap();
    let (intact, end) = (fs::read(&segment).unwrap(), record_bytes(&segment).len());
    for _ in (0..300).step_by(sampling_step(5)) {
        let mut bytes = intact.clone();
        let offset = rng.random_range(0..end);
        bytes[offset] ^= 1 << rng.random_range(0..8);
        let _ = fs::remove_dir_all(copy.path());
        copy_dir(dir.path(), copy.path());
        fs::write(copy.path().join(segment.strip_prefix(dir.path()).unwrap()), bytes).unwrap();
        if let Ok(log) = open(LogEngine::Wal, copy.path()) {
            let model = MemoryLog::new();
            assert_matches_prefix(&*log, &entries[..39], &entries[39..], &model);
        }
    }
}

/// On its own, sled silently drops data or panics after such corruption. With our checks on top, a
/// successful open must return exactly what was acknowledged.
#[test]
fn bit_flip_in_sled_is_detected_or_harmless() {
    let (mut detected, mut harmless) = (0, 0);
    for (steps, length_max, flips) in [(60, 150, 160), (100, 2000, 60)] {
        let mut rng = seeded_rng("bit_flip_in_sled", 23);
        let dir = tempfile::tempdir().unwrap();
        let (model, _) = build_random_log(LogEngine::Sled, dir.path(), &mut rng, steps, length_max);
        flip_sled(dir.path(), &mut rng, flips, |opened, copy, offset| match opened {
            Ok(log) => {
                assert_same(&*log, &model, &format!("bit in byte {offset}"));
                harmless += 1;
            }
            error => {
                let corruption = expect_corruption(error, &format!("bit in byte {offset}"));
                assert_eq!(corruption.file, copy.join("sled/log/db"));
                // The error must persist after sled has truncated its file to the readable part.
                expect_corruption(open(LogEngine::Sled, copy), "opened again");
                detected += 1;
            }
        });
    }
    println!("{detected} detected, {harmless} harmless");
    assert!(detected > 0);
}

/// If a power failure left a stale watermark, a lost tail cannot be detected. The log must still
/// either fail to open or be a prefix of the writes, without gaps or stale entries.
#[test]
#[ignore = "slow: run by .ci/run"]
fn bit_flip_in_sled_with_stale_watermark_loads_as_prefix() {
    let mut rng = seeded_rng("bit_flip_in_sled_with_stale_watermark", 25);
    let dir = tempfile::tempdir().unwrap();
    drop(open(LogEngine::Sled, dir.path()).unwrap());
    let saved_watermark = fs::read(dir.path().join("sled/witness")).unwrap();
    let (_, steps) = build_random_log(LogEngine::Sled, dir.path(), &mut rng, 60, 1500);
    fs::write(dir.path().join("sled/witness"), saved_watermark).unwrap();
    let (mut rejected, mut prefixes) = (0, 0);
    flip_sled(dir.path(), &mut rng, 60, |opened, _, _| match opened {
        Ok(log) => {
            assert_matches_prefix(&*log, &[], &steps, &MemoryLog::new());
            prefixes += 1;
        }
        error => {
            expect_corruption(error, "a flipped bit");
            rejected += 1;
        }
    });
    println!("{rejected} detected, {prefixes} loaded as a prefix");
}

/// Opens copies of a sled directory, each with a bit flipped in the main file.
fn flip_sled(
    dir: &Path,
    rng: &mut StdRng,
    count: usize,
    mut check: impl FnMut(Result<Arc<dyn LogStore>, StartError>, &Path, usize),
) {
    let copy = tempfile::tempdir().unwrap();
    copy_dir(dir, copy.path());
    open(LogEngine::Sled, copy.path()).expect("an intact copy opens");
    let intact = fs::read(dir.join("sled/log/db")).unwrap();
    let used = intact.iter().rposition(|byte| *byte != 0).unwrap();
    for _ in (0..count).step_by(sampling_step(5)) {
        let mut bytes = intact.clone();
        let offset = rng.random_range(0..=used);
        bytes[offset] ^= 1 << rng.random_range(0..8);
        fs::remove_dir_all(copy.path()).unwrap();
        copy_dir(dir, copy.path());
        fs::write(copy.path().join("sled/log/db"), bytes).unwrap();
        check(open(LogEngine::Sled, copy.path()), copy.path(), offset);
    }
}

/// Covers the small files next to the log, such as the format file and the watermark.
#[test]
fn bit_flip_in_metadata_files_is_detected_or_harmless() {
    for engine in ENGINES {
        let mut rng = seeded_rng("bit_flip_in_metadata_files", 24);
        let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (model, _) = build_random_log(engine, dir.path(), &mut rng, 10, 150);
        for file in files(dir.path()) {
            let intact = fs::read(&file).unwrap();
            let name = file.file_name().unwrap().to_string_lossy().into_owned();
            if intact.is_empty() || intact.len() > 4096 || name.ends_with(".wal") {
                continue;
            }
            for _ in 0..20 {
                let mut bytes = intact.clone();
                flip_random_bit(&mut rng, &mut bytes);
                let _ = fs::remove_dir_all(copy.path());
                copy_dir(dir.path(), copy.path());
                fs::write(copy.path().join(file.strip_prefix(dir.path()).unwrap()), bytes).unwrap();
                match open(engine, copy.path()) {
                    Ok(log) => assert_same(&*log, &model, &name),
                    Err(StartError::Damaged(_) | StartError::Foreign { .. }) => {}
                    Err(other) => panic!("{engine}, {name}: {other}"),
                }
            }
        }
    }
}

fn flip_random_bit(rng: &mut StdRng, bytes: &mut [u8]) {
    let offset = rng.random_range(0..bytes.len());
    bytes[offset] ^= 1 << rng.random_range(0..8);
}
