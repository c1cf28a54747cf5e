//! Tests power failures around a segment that a rotation cuts short. The simulator never cuts one.

use std::{collections::BTreeMap, path::PathBuf};

use super::*;

const SEGMENT_BYTES: usize = 2 << 20;
/// Five of these fill the first segment, and they are too small to count as a bulk load.
const RECORD_BYTES: usize = 200 << 10;
const SECTOR_BYTES: usize = 512;

/// Maps each path to its index in [`DiskState::files`].
type Names = BTreeMap<PathBuf, usize>;

/// A file system in memory that knows what is durable. Directories are implicit.
#[derive(Clone, Debug, Default)]
struct Disk(Arc<Mutex<DiskState>>);

#[derive(Debug, Default)]
struct DiskState {
    files: Vec<Content>,
    names: Names,
    /// The other states of `names` since the last fsync of a directory.
    earlier_names: Vec<Names>,
    /// If set, every change is followed by all power failures, which these records must survive.
    acknowledged: Option<Vec<Record>>,
}

#[derive(Debug, Default)]
struct Content {
    current: Vec<u8>,
    durable: Vec<u8>,
}

#[derive(Debug)]
struct File(Disk, usize);

impl Content {
    fn after_crash(&self, keeps_length: bool, keeps_sector: fn(usize) -> bool) -> Self {
        let mut bytes = self.durable.clone();
        if keeps_length {
            resize(&mut bytes, self.current.len());
        }
        let sectors = bytes.chunks_mut(SECTOR_BYTES).zip(self.current.chunks(SECTOR_BYTES));
        for (_, (old, new)) in sectors.enumerate().filter(|(nth, _)| keeps_sector(*nth)) {
            let length = old.len().min(new.len());
            old[..length].copy_from_slice(&new[..length]);
        }
        Self { current: bytes.clone(), durable: bytes }
    }
}

impl DiskState {
    fn assert_survives_power_failures(&self, acknowledged: &[Record]) {
        let sector_choices: [fn(usize) -> bool; 3] = [|_| false, |nth| nth % 2 == 1, |_| true];
        for names in self.earlier_names.iter().chain([&self.names]) {
            for keeps_length in [false, true] {
                for keeps_sector in sector_choices {
                    let files =
                        self.files.iter().map(|it| it.after_crash(keeps_length, keeps_sector));
                    let image =
                        Self { files: files.collect(), names: names.clone(), ..Self::default() };
                    Disk(Arc::new(Mutex::new(image))).assert_loads(acknowledged);
                }
            }
        }
    }

    fn names_mut(&mut self) -> &mut Names {
        self.earlier_names.push(self.names.clone());
        &mut self.names
    }
}

impl Disk {
    fn open_log(&self) -> Wal {
        let log_dir =
            LogDir::open_in(Arc::new(self.clone()), Path::new("wal"), LogEngine::Wal, None);
        open(log_dir.unwrap(), SEGMENT_BYTES as u64, AllocatorMode::Manual).unwrap().engine
    }

    /// Asserts that the log opens with the `acknowledged` records, accepts another, and opens again.
    fn assert_loads(&self, acknowledged: &[Record]) {
        let log = self.open_log();
        let mut records = log.read(0..u64::MAX, u64::MAX).unwrap();
        assert!(records.starts_with(acknowledged), "only {} records are left", records.len());

        let next = record(1, records.len() as u64, 64);
        append(&log, std::slice::from_ref(&next));
        records.push(next);
        drop(log);
        assert!(self.open_log().read(0..u64::MAX, u64::MAX).unwrap() == records);
    }

    fn change(&self, change: impl FnOnce(&mut DiskState)) -> io::Result<()> {
        let mut state = self.0.lock();
        change(&mut state);
        if let Some(acknowledged) = &state.acknowledged {
            state.assert_survives_power_failures(acknowledged);
        }
        Ok(())
    }
}

impl FileSystem for Disk {
    fn open(&self, file: &Path, mode: OpenMode) -> io::Result<Arc<dyn RandomAccessFile>> {
        let mut state = self.0.lock();
        if !state.names.contains_key(file) {
            if matches!(mode, OpenMode::Whole | OpenMode::Existing) {
                return Err(io::ErrorKind::NotFound.into());
            }
            let index = state.files.len();
            state.files.push(Content::default());
            state.names_mut().insert(file.to_owned(), index);
        }
        Ok(Arc::new(File(self.clone(), state.names[file])))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(self.0.lock().names.keys().filter(|file| file.parent() == Some(dir)).cloned().collect())
    }

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(|state| {
            let names = state.names_mut();
            let index = names.remove(from).unwrap();
            names.insert(to.to_owned(), index);
        })
    }

    fn remove(&self, file: &Path) -> io::Result<()> {
        self.change(|state| state.names_mut().retain(|name, _| name != file))
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.change(|state| state.names_mut().retain(|name, _| !name.starts_with(dir)))
    }

    fn sync_names(&self, _: &Path) -> io::Result<()> {
        self.change(|state| state.earlier_names.clear())
    }

    fn forget(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
}

impl RandomAccessFile for File {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let start = usize::try_from(offset).unwrap();
        let state = self.0.0.lock();
        let bytes = state.files[self.1].current.get(start..start + buffer.len());
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let start = usize::try_from(offset).unwrap();
        let end = start + bytes.len();
        self.0.change(|state| {
            let current = &mut state.files[self.1].current;
            resize(current, end.max(current.len()));
            current[start..end].copy_from_slice(bytes);
        })
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.0.0.lock().files[self.1].current.len() as u64)
    }

    fn set_length(&self, bytes: u64) -> io::Result<()> {
        let length = usize::try_from(bytes).unwrap();
        self.0.change(|state| resize(&mut state.files[self.1].current, length))
    }

    fn sync(&self) -> io::Result<()> {
        self.0.change(|state| {
            let Content { current, durable } = &mut state.files[self.1];
            durable.clone_from(current);
        })
    }
}

/// Like `Vec::resize`, which is slow in a debug build.
fn resize(bytes: &mut Vec<u8>, length: usize) {
    bytes.truncate(length);
    bytes.extend_from_slice(&vec![0; length - bytes.len()]);
}

/// Fails the power at each step of a rotation to a cut segment, whose first record has `first_bytes`.
fn assert_rotation_survives(first_bytes: usize) {
    let disk = Disk::default();
    let log = disk.open_log();
    // The segment is recycled, so old data follows the cut.
    let spare = disk.open(Path::new("wal/log/spare"), OpenMode::Created).unwrap();
    spare.write_all_at(&vec![7; SEGMENT_BYTES], 0).unwrap();
    spare.sync().unwrap();
    disk.sync_names(Path::new("wal/log")).unwrap();

    // The allocator falls behind after two thirds of the next segment.
    let mut records = Vec::from_iter((0..5).map(|index| record(1, index, RECORD_BYTES)));
    records[..4].chunks(1).for_each(|record| append(&log, record));
    while log.step() {}
    append(&log, &records[4..]);
    log.writer.lock().allocator.hurry();

    disk.0.lock().acknowledged = Some(records.clone());
    records.push(record(1, 5, first_bytes));
    append(&log, &records[5..]);
    disk.0.lock().acknowledged = None;
    assert!((1 << 20..3 << 19).contains(&log.writer.lock().segment_bytes), "the segment is cut");
    disk.0.lock().assert_survives_power_failures(&records);

    // A segment that is no longer the last one must not end in old data.
    while log.writer.lock().segment_number == 2 {
        records.push(record(1, records.len() as u64, RECORD_BYTES));
        append(&log, &records[records.len() - 1..]);
    }
    disk.0.lock().assert_survives_power_failures(&records);
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn cut_segment_survives_a_power_failure_at_every_step() {
    assert_rotation_survives(RECORD_BYTES);
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn record_that_extends_a_cut_segment_survives_a_power_failure_at_every_step() {
    assert_rotation_survives(3 << 19);
}
