//! Tests segment preallocation, recycling and removal on a real disk.

use std::fs;

use super::*;
use crate::{runtime::yield_thread, storage::OsFiles};

fn segment_dir(dir: &Path) -> SegmentDir {
    SegmentDir { files: Arc::new(OsFiles), dir: dir.to_owned() }
}

fn start(dir: &Path) -> SegmentAllocator {
    SegmentAllocator::start(segment_dir(dir), AllocatorMode::Thread).unwrap()
}

#[test]
fn removed_segment_is_recycled() {
    let dir = tempfile::tempdir().unwrap();
    let allocator = start(dir.path());
    let next_segment = |number| {
        allocator.start_allocation(number, 3 << 20);
        allocator.wait_for_segment().unwrap()
    };
    let (first, second) = (next_segment(1), next_segment(2));
    let used = OsFiles.open(&first.path, OpenMode::Existing).unwrap();
    used.write_all_at(&[7; 5 << 20], 0).unwrap();
    allocator.remove(vec![first.path]);
    let third = next_segment(3);
    allocator.remove(vec![second.path]);
    // The open handle to the first segment now refers to the third.
    assert_eq!(used.length().unwrap(), 3 << 20);
    let content = fs::read(&third.path).unwrap();
    assert!(content.len() == 3 << 20 && content.iter().all(|byte| *byte == 0));
    assert_eq!(segment_number(&third.path).unwrap(), 3);
    drop(allocator);
    assert_eq!(list(&segment_dir(dir.path())).unwrap(), [third.path]);
    // The second segment remains as the spare.
    assert_eq!(dir.path().read_dir().unwrap().count(), 2);
}

/// Old records that survived in a recycled segment would look like corruption after a restart.
#[test]
fn recycled_segment_is_zeroed_without_filling() {
    const BYTES: usize = 4 << 20;
    for parts in [0, 1, 40] {
        let dir = tempfile::tempdir().unwrap();
        let probe = OsFiles.open(&dir.path().join("probe"), OpenMode::Created).unwrap();
        let is_supported = probe.zero_range(0, BLOCK_BYTES as u64).is_ok();
        fs::write(dir.path().join(SPARE_FILE), vec![7; BYTES]).unwrap();
        let allocator = start(dir.path());
        allocator.start_allocation(1, BYTES as u64);
        allocator.fill_to(parts);
        allocator.skip_filling();
        let segment = allocator.wait_for_segment().unwrap();
        assert_eq!(segment.unfilled_from.is_some(), is_supported);
        assert!(fs::read(segment.path).unwrap() == vec![0; BYTES], "after {parts} parts");
    }
}

/// On a disk whose writes take 2 ms, the zeros would stall the log for an election timeout.
#[test]
fn rotation_does_not_wait_for_zeros() {
    const BYTES: usize = 4 << 20;
    let dir = tempfile::tempdir().unwrap();
    let probe = OsFiles.open(&dir.path().join("probe"), OpenMode::Created).unwrap();
    let is_supported = probe.zero_range(0, BLOCK_BYTES as u64).is_ok();
    fs::write(dir.path().join(SPARE_FILE), vec![7; BYTES]).unwrap();
    let allocator = start(dir.path());

    allocator.start_allocation(1, BYTES as u64);
    let segment = allocator.wait_for_segment().unwrap();
    assert_eq!(segment.unfilled_from, is_supported.then_some(0));
    assert!(fs::read(segment.path).unwrap() == vec![0; BYTES]);

    allocator.start_allocation(2, BYTES as u64);
    allocator.fill_to(PREALLOC_PARTS);
    let segment = allocator.allocated.recv().unwrap().unwrap();
    assert_eq!(segment.unfilled_from, None, "a segment that nobody waits for is filled");
}

/// Replicas rotate at the same time. If three of them share a disk and each fills 16 MiB in one go,
/// write latency rises to 13-40 ms for about 100 ms.
#[test]
fn preallocation_is_incremental() {
    const BYTES: usize = 4 << 20;
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(SPARE_FILE), vec![7; BYTES]).unwrap();
    let allocator = start(dir.path());
    allocator.start_allocation(1, BYTES as u64);
    for parts in [1, 2, 50] {
        allocator.fill_to(parts);
        let expected =
            BYTES * usize::try_from(parts).unwrap() / usize::try_from(PREALLOC_PARTS).unwrap();
        let zeros = || {
            let bytes = fs::read(dir.path().join(PENDING_FILE)).unwrap_or_default();
            bytes.iter().take_while(|byte| **byte == 0).count()
        };
        let watch = Stopwatch::start();
        while zeros() < expected && watch.elapsed_secs() < 60.0 {
            yield_thread();
        }
        assert_eq!(zeros(), expected, "after {parts} parts");
    }
    // Once the log waits for the segment, it ends with its zeros.
    let segment = allocator.wait_for_segment().unwrap();
    assert_eq!((segment.bytes, segment.unfilled_from), (BYTES as u64 * 50 / PREALLOC_PARTS, None));
    assert!(fs::read(segment.path).unwrap() == vec![0; usize::try_from(segment.bytes).unwrap()]);
}

/// Removing 24 segments back to back after a snapshot takes about 100 ms, and raises write latency
/// to as much as 18 ms.
#[test]
fn throttled_removal_does_not_delay_allocation() {
    const FILES: u32 = 50;
    let dir = tempfile::tempdir().unwrap();
    let paths: Vec<_> = (0..FILES).map(|n| dir.path().join(format!("{n}.wal"))).collect();
    paths.iter().for_each(|path| fs::write(path, "x").unwrap());
    let remaining = || paths.iter().filter(|path| path.exists()).count();
    let (allocator, watch) = (start(dir.path()), Stopwatch::start());
    allocator.remove(paths.clone());
    allocator.start_allocation(100, 1);
    allocator.wait_for_segment().unwrap();
    assert!(remaining() > 0, "allocation waited for all removals: {watch:?}");
    while remaining() > 0 && watch.elapsed_secs() < 60.0 {
        yield_thread();
    }
    assert_eq!(remaining(), 0, "in {watch:?}");
    // The first segment is removed immediately, and the second right after the allocation.
    let min_seconds = f64::from(FILES - 2) * 0.02;
    assert!(watch.elapsed_secs() >= min_seconds, "{watch:?}");
}

#[test]
fn hard_linked_segment_is_not_recycled() {
    let dir = tempfile::tempdir().unwrap();
    let [log, copy] = ["1.wal", "copy"].map(|name| dir.path().join(name));
    fs::write(&log, "entries").unwrap();
    fs::hard_link(&log, &copy).unwrap();
    recycle_or_remove(&segment_dir(dir.path()), &log).unwrap();
    allocate(&segment_dir(dir.path()), 2, 1).unwrap();
    assert!(!log.exists());
    assert_eq!(fs::read_to_string(copy).unwrap(), "entries");
}

/// Incoming jobs must not restart the removal delay, or the backlog would never shrink under load.
#[test]
fn removal_continues_during_preallocation() {
    let dir = tempfile::tempdir().unwrap();
    let paths: Vec<_> = (0..10).map(|n| dir.path().join(format!("{n}.wal"))).collect();
    paths.iter().for_each(|path| fs::write(path, "x").unwrap());
    let allocator = start(dir.path());
    allocator.start_allocation(100, 1 << 20);
    allocator.remove(paths.clone());
    let watch = Stopwatch::start();
    while paths.iter().any(|path| path.exists()) && watch.elapsed_secs() < 60.0 {
        allocator.fill_to(1);
        yield_thread();
    }
    assert!(watch.elapsed_secs() < 60.0);
}

/// On a full disk, a partly filled segment cannot be completed, but the spare has all its blocks.
#[test]
fn spare_replaces_partly_filled_segment() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(PENDING_FILE), "half").unwrap();
    fs::write(dir.path().join(SPARE_FILE), vec![7; 1 << 16]).unwrap();
    let path = allocate(&segment_dir(dir.path()), 1, 1 << 16).unwrap().path;
    assert_eq!(fs::read(&path).unwrap(), vec![0; 1 << 16]);
    assert_eq!(dir.path().read_dir().unwrap().count(), 1);
}

/// Small segments fill up faster than one per removal interval. Unless each allocation also
/// triggers a removal, the disk eventually fills up.
#[test]
fn each_allocation_triggers_a_removal() {
    let dir = tempfile::tempdir().unwrap();
    let paths: Vec<_> = (0..20).map(|n| dir.path().join(format!("{n}.wal"))).collect();
    paths.iter().for_each(|path| fs::write(path, "x").unwrap());
    let allocator = start(dir.path());
    allocator.remove(paths.clone());
    for number in 100..121 {
        allocator.start_allocation(number, 1);
        allocator.wait_for_segment().unwrap();
    }
    // The removal triggered by the last allocation may still be in progress.
    let left = paths.iter().filter(|path| path.exists()).count();
    assert!(left <= 1, "{left} files");
}

/// Allocation succeeds again after a transient failure, such as a full disk.
#[test]
fn allocator_survives_failure() {
    let dir = tempfile::tempdir().unwrap();
    let log_dir = dir.path().join("log");
    let allocator = start(&log_dir);
    allocator.start_allocation(1, 1);
    let error = allocator.wait_for_segment().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::NotFound);
    assert!(error.to_string().contains(&log_dir.display().to_string()), "{error}");
    fs::create_dir(&log_dir).unwrap();
    allocator.remove(vec![log_dir.join("none")]);
    allocator.start_allocation(1, 1);
    assert_eq!(allocator.wait_for_segment().unwrap().bytes, BLOCK_BYTES as u64);
}

/// Removing a newer segment first would leave a gap, and the log would fail to open.
#[test]
fn segments_are_removed_oldest_first() {
    let dir = tempfile::tempdir().unwrap();
    let [stuck, older, newer] = ["stuck", "1.wal", "2.wal"].map(|name| dir.path().join(name));
    [&older, &newer].iter().for_each(|path| fs::write(path, "x").unwrap());
    // Make the removal fail: a directory cannot be unlinked, and the spare prevents recycling.
    fs::create_dir_all(stuck.join("inside")).unwrap();
    fs::write(dir.path().join(SPARE_FILE), "x").unwrap();
    let paths = VecDeque::from([stuck.clone()]);
    let mut removals = RemovalQueue {
        segment_dir: segment_dir(dir.path()),
        paths,
        last_attempt_failed: false,
        last_attempt: None,
    };
    removals.remove_one();
    assert_eq!(
        (removals.paths.len(), removals.next_delay()),
        (1, Duration::MAX),
        "must not retry on a timer"
    );
    let allocator = start(dir.path());
    allocator.remove(vec![stuck.clone(), older.clone()]);
    allocator.remove(vec![newer.clone()]);
    drop(allocator);
    assert!(older.exists() && newer.exists());
    fs::remove_dir_all(&stuck).unwrap();
    let allocator = start(dir.path());
    allocator.remove(vec![stuck, older.clone(), newer.clone()]);
    drop(allocator);
    assert!(!older.exists() && !newer.exists());
}
