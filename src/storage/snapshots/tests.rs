//! Tests snapshot files that are transferred, truncated, corrupted, superseded or discarded.

use super::*;
use crate::{
    runtime::{YIELD_COUNT, sync::Mutex},
    storage::MemoryDisk,
};

impl SnapshotState for Vec<u8> {
    fn layout(&self) -> SnapshotLayout {
        SnapshotLayout::Plain
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(self)
    }

    fn into_read_back_check(self) -> io::Result<ReadBackCheck> {
        Ok(Box::new(move |saved| {
            let mut back = Vec::new();
            saved.read_to_end(&mut back)?;
            if back == self { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
        }))
    }
}

/// A state that fails to save, as on a full disk.
struct DiskFullState;

impl SnapshotState for DiskFullState {
    fn layout(&self) -> SnapshotLayout {
        SnapshotLayout::Compressed
    }

    fn save(&self, _out: &mut dyn Write) -> io::Result<()> {
        Err(io::Error::other("disk full"))
    }

    fn into_read_back_check(self) -> io::Result<ReadBackCheck> {
        Ok(Box::new(|_saved| Ok(())))
    }
}

fn meta(index: u64) -> SnapshotMeta {
    let last = Some(LogId { term: 2, index });
    SnapshotMeta { last, membership: Bytes::from_static(b"members") }
}

fn state(file: &SnapshotFile) -> Vec<u8> {
    let mut state = Vec::new();
    file.load(ReadPacing::FullSpeed, |input| input.read_to_end(&mut state).map(drop)).unwrap();
    state
}

#[test]
fn only_newest_snapshot_is_kept() {
    let disk = Arc::new(MemoryDisk::default());
    let (snapshots, none) = SnapshotStore::open(disk.clone()).unwrap();
    assert!(none.is_none());
    snapshots.build(meta(5), b"five".to_vec()).unwrap();
    snapshots.build(meta(300), b"three hundred".to_vec()).unwrap();
    assert_eq!(disk.names().unwrap().len(), 1);

    let (_, found) = SnapshotStore::open(disk).unwrap();
    let found = found.unwrap();
    assert_eq!((found.meta.clone(), found.origin), (meta(300), SnapshotOrigin::Built));
    assert_eq!(state(&found), b"three hundred");
}

#[test]
fn receiver_verifies_chunked_transfer() {
    let (sender, _) = SnapshotStore::open(Arc::new(MemoryDisk::default())).unwrap();
    let sent = sender.build(meta(9), vec![7; 1000]).unwrap();
    let (receiver, _) = SnapshotStore::open(Arc::new(MemoryDisk::default())).unwrap();
    for corrupt in [false, true] {
        let mut receiving = receiver.receive(1).unwrap();
        let mut reader = sent.reader().unwrap();
        while receiving.received_bytes() < sent.bytes {
            let mut chunk = reader.read_chunk(64).unwrap().to_vec();
            if corrupt && receiving.received_bytes() > 500 {
                chunk[0] ^= 1;
            }
            receiving.append(&chunk).unwrap();
        }
        let finished = receiving.finish();
        assert_eq!(finished.is_err(), corrupt);
        if let Ok(file) = finished {
            let file = receiver.publish(file).unwrap();
            assert_eq!((state(&file), &file.meta), (vec![7; 1000], &meta(9)));
        }
    }
}

/// A transfer must complete even if newer snapshots are taken in the meantime, or a lagging
/// follower would never catch up.
#[test]
fn transfer_survives_newer_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let on_disk: Arc<dyn Disk> = Arc::new(crate::storage::OsDisk::open(dir.path()).unwrap());
    for disk in [Arc::new(MemoryDisk::default()), on_disk] {
        let (snapshots, _) = SnapshotStore::open(disk.clone()).unwrap();
        let old = snapshots.build(meta(5), vec![5; 500]).unwrap();
        let mut reader = old.reader().unwrap();
        let mut sent = reader.read_chunk(100).unwrap().to_vec();
        snapshots.build(meta(6), vec![6; 500]).unwrap();
        assert!(old.reader().is_err(), "the old file is gone");
        sent.extend(reader.read_chunk(1 << 20).unwrap());
        let mut receiving = snapshots.receive(1).unwrap();
        receiving.append(&sent).unwrap();
        assert_eq!(receiving.finish().unwrap().meta, meta(5));
    }
}

/// One snapshot is built while another is installed, and both delete the same predecessor.
#[test]
fn retiring_missing_file_succeeds() {
    let disk = Arc::new(MemoryDisk::default());
    let (snapshots, _) = SnapshotStore::open(disk.clone()).unwrap();
    ignore_not_found(snapshots.open_files.retire(&*disk, "snapshot-of-old")).unwrap();
}

/// Discarding deletes a received snapshot, unless it has been published.
#[test]
fn discard_deletes_only_unpublished_file() {
    let disk = Arc::new(MemoryDisk::default());
    let (snapshots, _) = SnapshotStore::open(disk.clone()).unwrap();
    let sent = snapshots.build(meta(5), b"state".to_vec()).unwrap();
    let receive = || {
        let mut receiving = snapshots.receive(1).unwrap();
        receiving.append(&sent.reader().unwrap().read_chunk(1 << 20).unwrap()).unwrap();
        receiving.finish().unwrap()
    };
    receive().discard().unwrap();
    assert_eq!(disk.names().unwrap().len(), 1);
    let received = receive();
    let published = snapshots.publish(received.clone()).unwrap();
    received.discard().unwrap();
    assert_eq!(state(&published), b"state");
}

#[test]
fn detects_every_bit_flip_and_truncation() {
    let disk = Arc::new(MemoryDisk::default());
    let (snapshots, _) = SnapshotStore::open(disk.clone()).unwrap();
    let file = snapshots.build(meta(5), b"state".to_vec()).unwrap();
    let good = file.reader().unwrap().read_chunk(1 << 20).unwrap();
    let put = |bytes: &[u8]| disk.create(&file.name).unwrap().write_all(bytes).unwrap();
    for bit in 0..good.len() * 8 {
        let mut bad = good.to_vec();
        bad[bit / 8] ^= 1 << (bit % 8);
        put(&bad);
        let error = SnapshotStore::open(disk.clone()).unwrap_err().to_string();
        assert!(error.contains(&file.name), "bit {bit}: {error}");
    }
    for cut in 0..good.len() {
        put(&good[..cut]);
        assert!(SnapshotStore::open(disk.clone()).is_err(), "cut at {cut}");
    }
}

#[test]
fn partial_files_are_deleted() {
    let disk = Arc::new(MemoryDisk::default());
    let (snapshots, _) = SnapshotStore::open(disk.clone()).unwrap();
    snapshots.build(meta(5), b"state".to_vec()).unwrap();
    assert!(snapshots.build(meta(6), DiskFullState).is_err());
    let names = disk.names().unwrap();
    assert!(!names.iter().any(|name| name.starts_with(TEMP_PREFIX)), "{names:?}");
    snapshots.receive(3).unwrap().append(b"half").unwrap();
    let (_, found) = SnapshotStore::open(disk.clone()).unwrap();
    assert_eq!(found.unwrap().meta, meta(5));
    assert_eq!(disk.names().unwrap().len(), 1);
}

/// A file that tracks its current and peak number of unsynced bytes.
#[derive(Clone, Default)]
struct SyncTrackingFile(Arc<Mutex<(usize, usize)>>);

impl Write for SyncTrackingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (current, peak) = &mut *self.0.lock();
        *current += bytes.len();
        *peak = (*peak).max(*current);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl DiskFile for SyncTrackingFile {
    fn sync(&mut self) -> io::Result<()> {
        self.0.lock().0 = 0;
        Ok(())
    }
}

/// A single fsync of a 1 GB snapshot stalls the log's fsyncs, and delays writes by over 100 ms.
#[test]
fn large_file_is_synced_incrementally() {
    let file = SyncTrackingFile::default();
    let mut writer = IncrementalSyncWriter::new(Box::new(file.clone()));
    for _ in 0..100 {
        writer.write_all(&vec![7; 300_000]).unwrap();
    }
    let (current, peak) = *file.0.lock();
    assert!(
        current < SYNC_INTERVAL_BYTES && peak < SYNC_INTERVAL_BYTES + 300_000,
        "{current} and {peak} bytes"
    );
    writer.sync().unwrap();
    assert_eq!(file.0.lock().0, 0);
}

#[test]
fn each_received_chunk_is_synced() {
    let file = SyncTrackingFile::default();
    let (snapshots, _) = SnapshotStore::open(Arc::new(MemoryDisk::default())).unwrap();
    let growing = Box::new(file.clone());
    let mut receiving =
        PartialSnapshot { snapshots, name: "any".into(), file: growing, received_bytes: 0 };
    for bytes in [1, 1_000, SYNC_INTERVAL_BYTES] {
        receiving.append(&vec![7; bytes]).unwrap();
        assert_eq!(file.0.lock().0, 0, "chunk of {bytes} bytes");
    }
}

/// A follower that reads a received snapshot without yielding delays a leader on the same CPUs.
#[test]
fn reads_yield_except_at_startup() {
    let count_yields = |work: &mut dyn FnMut()| {
        let before = YIELD_COUNT.get();
        work();
        YIELD_COUNT.get() - before
    };
    let disk = Arc::new(MemoryDisk::default());
    let (snapshots, _) = SnapshotStore::open(disk.clone()).unwrap();
    let file = snapshots.build(meta(5), vec![7; 1 << 20]).unwrap();
    let mut receiving = Some(snapshots.receive(1).unwrap());
    let bytes = file.reader().unwrap().read_chunk(2 << 20).unwrap();
    receiving.as_mut().unwrap().append(&bytes).unwrap();
    assert_eq!(count_yields(&mut || drop(receiving.take().unwrap().finish().unwrap())), 16);
    assert_eq!(count_yields(&mut || drop(SnapshotStore::open(disk.clone()).unwrap())), 0);
    for (pacing, expected) in [(ReadPacing::Cooperative, 16), (ReadPacing::FullSpeed, 0)] {
        let mut sink = io::sink();
        let mut load = || file.load(pacing, |input| io::copy(input, &mut sink).map(drop)).unwrap();
        assert_eq!(count_yields(&mut load), expected, "{pacing:?}");
    }
}
