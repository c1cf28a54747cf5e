//! Tests for tables on a full or corrupt disk.

use std::{
    assert_matches, io,
    path::PathBuf,
    sync::atomic::{AtomicU64, Ordering},
};

use super::*;
use crate::{
    error::ErrorCode,
    storage::{DiskFile, DiskReader, RandomAccessFile},
};

/// A disk whose reported free space is set by the test.
#[derive(Debug)]
struct LimitedDisk(OsDisk, Arc<AtomicU64>);

impl Disk for LimitedDisk {
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.0.create(name)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskReader>> {
        self.0.open(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        self.0.names()
    }

    fn sync_names(&self) -> io::Result<()> {
        self.0.sync_names()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path(name)
    }

    fn open_in_place(&self, name: &str) -> io::Result<Option<Arc<dyn RandomAccessFile>>> {
        self.0.open_in_place(name)
    }

    fn free(&self) -> Option<u64> {
        Some(self.1.load(Ordering::Relaxed))
    }
}

/// Overwrites and rejected checkpoints must not inflate the estimate, and freed pages must count.
#[test]
#[ignore = "slow: run by .ci/run"]
fn checkpoints_resume_when_space_is_available() {
    const MB: u64 = 1 << 20;
    let (dir, free) = (tempfile::tempdir().unwrap(), Arc::new(AtomicU64::new(u64::MAX)));
    let disk: Arc<dyn Disk> =
        Arc::new(LimitedDisk(OsDisk::open(dir.path()).unwrap(), free.clone()));
    let (checkpointer, mut shop) = (Checkpointer::from_disk(&disk).unwrap().0, Shop::default());
    let write = |shop: &mut Shop, ids: std::ops::Range<u64>| {
        shop.orders.extend(ids.map(|id| (id, "x".repeat(2_000))));
    };
    let try_checkpoint = |shop: &Shop, mb: u64| {
        free.store(mb * MB, Ordering::Relaxed);
        let (clone, frozen) = checkpointer.freeze(|| shop.clone());
        match checkpointer.checkpoint(&frozen, header(1), clone) {
            Ok(done) => matches!(done, CheckpointOutcome::Saved(_)),
            Err(error) if error.kind() == io::ErrorKind::StorageFull => false,
            Err(error) => panic!("{error}"),
        }
    };
    write(&mut shop, 0..4_000);
    assert!(try_checkpoint(&shop, 1_000));
    for _ in 0..10 {
        write(&mut shop, 0..500);
        assert!(!try_checkpoint(&shop, 5), "500 orders need 2 MiB on top of the 4 MiB reserve");
    }
    assert!(try_checkpoint(&shop, 7));
    shop.orders.retain(|id, _| *id < 1_000);
    assert!(try_checkpoint(&shop, 5), "a removal needs next to nothing");
    write(&mut shop, 0..1_000);
    assert!(try_checkpoint(&shop, 5), "the file has free pages");
}

/// Flips a bit of `bytes` in every selected page that contains them, then reopens the file.
fn with_flipped_bit(
    dir: &Path,
    bytes: &[u8],
    is_wanted: impl Fn(&[u8]) -> bool,
) -> (Arc<dyn Disk>, Arc<Checkpointer>, Shop) {
    let (file, mut flipped) = (dir.join("tables"), 0);
    let mut content = std::fs::read(&file).unwrap();
    for page in content.chunks_mut(4_096).filter(|page| is_wanted(page)) {
        if let Some(at) = page.windows(bytes.len()).position(|found| found == bytes) {
            page[at + 6] ^= 0x10;
            flipped += 1;
        }
    }
    assert!(flipped > 0);
    std::fs::write(&file, content).unwrap();
    let (disk, checkpointer, found) = open(dir);
    (disk, checkpointer, found.unwrap().1)
}

/// The first byte of a redb page identifies it as a leaf.
const LEAF: u8 = 1;

fn panics<T>(read: impl FnOnce() -> T) -> bool {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(read)).is_err()
}

/// Reporting the row as absent would make this member diverge, and an insert would duplicate it.
#[test]
fn corrupt_key_does_not_hide_its_row() {
    let reads: [fn(&mut Orders); 4] = [
        |orders| drop(orders.get(&1_057)),
        |orders| drop(orders.insert(1_057, String::new())),
        |orders| drop(orders.range(1_057..=1_057).next()),
        |orders| drop(orders.range(1_057..=1_057).next_back()),
    ];
    for read in reads {
        let dir = tempfile::tempdir().unwrap();
        drop(saved_shop(dir.path(), 2_000));
        let key = [1_057_u64.to_be_bytes(), 1_058_u64.to_be_bytes()].concat();
        let (_disk, checkpointer, mut shop) =
            with_flipped_bit(dir.path(), &key, |page| page[0] == LEAF);
        assert!(panics(|| read(&mut shop.orders)));
        assert_eq!(checkpointer.fatal_error().unwrap().code, ErrorCode::Damaged);
    }
}

fn scrub_all(checkpointer: &Checkpointer) -> usize {
    std::iter::successors(Some(ScrubCursor::default()), |from| {
        checkpointer.scrub(from.clone(), 10_000)
    })
    .count()
}

#[test]
fn scrub_detects_corrupt_page() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, checkpointer, shop) = saved_shop(dir.path(), 2_000);
    assert!(scrub_all(&checkpointer) > 10 && checkpointer.fatal_error().is_none());
    drop((shop, checkpointer, disk));
    let (_disk, checkpointer, _shop) = with_flipped_bit(dir.path(), b"order 1057", |_| true);
    scrub_all(&checkpointer);
    assert_eq!(checkpointer.fatal_error().unwrap().code, ErrorCode::Damaged);
}

/// A corrupt page during a checkpoint must stop the node, not pass as a serialization error.
#[test]
fn checkpoint_reports_corrupt_page() {
    let dir = tempfile::tempdir().unwrap();
    drop(saved_shop(dir.path(), 2_000));
    let file = dir.path().join("tables");
    let mut bytes = std::fs::read(&file).unwrap();
    let contains_row = |page: &&mut [u8]| page.windows(10).any(|text| text == b"order 1500");
    bytes.chunks_mut(4_096).filter(contains_row).for_each(|page| page[3] ^= 0x40);
    std::fs::write(&file, bytes).unwrap();
    let (_disk, checkpointer, found) = open(dir.path());
    let mut shop = found.unwrap().1;
    drop(shop.orders.split_off(&5));
    let (clone, frozen) = checkpointer.freeze(|| shop.clone());
    assert_matches!(
        checkpointer.checkpoint(&frozen, header(2), clone).unwrap(),
        CheckpointOutcome::DiskFailed(_)
    );
    assert_eq!(checkpointer.fatal_error().unwrap().code, ErrorCode::Damaged);
}

#[test]
fn checksum_detects_flipped_bit() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, checkpointer, _) = open(dir.path());
    save(&checkpointer, 1, &shop(2_000));
    drop((disk, checkpointer));
    let file = dir.path().join("tables");
    let mut bytes = std::fs::read(&file).unwrap();
    let text = b"order 57";
    for at in 0..bytes.len() - text.len() {
        if bytes[at..].starts_with(text) {
            bytes[at + 7] ^= 1;
        }
    }
    std::fs::write(&file, bytes).unwrap();
    let (_disk, checkpointer, found) = open(dir.path());
    let shop = found.unwrap().1;
    assert_eq!(shop.orders.get(&1_900).unwrap(), "order 1900");
    let read = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| shop.orders.get(&57)));
    assert!(read.is_err());
    let reason = checkpointer.fatal_error().unwrap();
    assert!(reason.text.contains("checksum") && reason.text.contains("tables"), "{reason}");
    assert_eq!(reason.code, ErrorCode::Damaged);
}

/// A corrupt page must be recorded as corruption, instead of only failing each query.
#[test]
fn scan_reports_corrupt_page() {
    const PAGE: usize = 4_096;
    let dir = tempfile::tempdir().unwrap();
    let (disk, checkpointer, _) = open(dir.path());
    save(&checkpointer, 1, &shop(2_000));
    drop((disk, checkpointer));
    let file = dir.path().join("tables");
    let mut bytes = std::fs::read(&file).unwrap();
    let contains_row = |page: &&mut [u8]| page.windows(10).any(|text| text == b"order 1057");
    // Corrupt the row count in the page header.
    bytes.chunks_mut(PAGE).filter(contains_row).for_each(|page| page[3] ^= 0x40);
    std::fs::write(&file, bytes).unwrap();
    let (_disk, checkpointer, found) = open(dir.path());
    let shop = found.unwrap().1;
    let read =
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| shop.orders.iter().count()));
    assert!(read.is_err());
    let reason = checkpointer.fatal_error().unwrap();
    assert!(reason.code == ErrorCode::Damaged && reason.text.contains("a page"), "{reason}");
}

/// A checkpoint to an unlinked file must fail. Otherwise the log would be purged, and the next
/// startup would find no data.
#[test]
fn checkpoint_fails_if_file_was_removed_or_replaced() {
    for is_replaced in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (_disk, checkpointer, shop) = saved_shop(dir.path(), 10);
        let file = dir.path().join("tables");
        let copy = std::fs::read(&file).unwrap();
        std::fs::remove_file(&file).unwrap();
        if is_replaced {
            std::fs::write(&file, copy).unwrap();
        }
        let (clone, frozen) = checkpointer.freeze(|| shop.clone());
        let error = checkpointer.checkpoint(&frozen, header(2), clone).unwrap_err().to_string();
        assert!(error.contains("removed or replaced"), "{error}");
        assert_eq!(shop.orders.iter().count(), 10, "a backup can still be taken");
    }
}

/// A corrupt pointer can lead to a page of valid rows, which must not make a key appear absent.
#[test]
fn lookup_detects_misplaced_page() {
    for elsewhere in [&b"order 0500"[..], b"order 1900"] {
        let dir = tempfile::tempdir().unwrap();
        let (disk, checkpointer, _) = open(dir.path());
        let orders = (0..2_000).map(|id| (id, format!("order {id:04}"))).collect();
        save(&checkpointer, 1, &Shop { orders, ..Shop::default() });
        drop((disk, checkpointer));
        let file = dir.path().join("tables");
        let mut bytes = std::fs::read(&file).unwrap();
        let page = |text: &[u8]| {
            4_096 * (bytes.windows(10).position(|found| found == text).unwrap() / 4_096)
        };
        let (from, to) = (page(elsewhere), page(b"order 1057"));
        bytes.copy_within(from..from + 4_096, to);
        std::fs::write(&file, bytes).unwrap();
        let (_disk, checkpointer, found) = open(dir.path());
        let shop = found.unwrap().1;
        assert!(panics(|| shop.orders.get(&1_057)));
        assert_eq!(checkpointer.fatal_error().unwrap().code, ErrorCode::Damaged);
    }
}

/// An empty leaf has no row whose checksum could fail, and its neighbours look adjacent.
#[test]
fn zeroed_leaf_header_does_not_hide_rows() {
    let reads: [fn(&mut Orders); 4] = [
        |orders| drop(orders.get(&1_057)),
        |orders| drop(orders.insert(1_057, String::new())),
        |orders| orders.range(500..1_500).for_each(drop),
        |orders| orders.range(500..1_500).rev().for_each(drop),
    ];
    for read in reads {
        let dir = tempfile::tempdir().unwrap();
        drop(saved_shop(dir.path(), 2_000));
        let file = dir.path().join("tables");
        let mut bytes = std::fs::read(&file).unwrap();
        let contains_row = |page: &&mut [u8]| page.windows(10).any(|text| text == b"order 1057");
        bytes.chunks_mut(4_096).filter(contains_row).for_each(|page| page[2..4].fill(0));
        std::fs::write(&file, bytes).unwrap();

        let (_disk, checkpointer, found) = open(dir.path());
        let mut shop = found.unwrap().1;
        assert!(panics(|| read(&mut shop.orders)));
        assert_eq!(checkpointer.fatal_error().unwrap().code, ErrorCode::Damaged);
    }
}
