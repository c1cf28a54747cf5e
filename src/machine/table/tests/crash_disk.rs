//! An in-memory disk that records what a power cut would leave of it.

use std::{collections::BTreeMap, fmt, io, io::Write, path::PathBuf, sync::Arc};

use super::Lcg;
use crate::{
    runtime::sync::Mutex,
    storage::{Disk, DiskFile, DiskReader, MemoryDisk, RandomAccessFile},
};

const SECTOR_BYTES: usize = 512;

/// The contents of a directory, by file name.
pub(super) type Image = BTreeMap<String, Vec<u8>>;

/// Clones share their files.
#[derive(Clone, Default)]
pub(super) struct CrashDisk(Arc<Mutex<DiskState>>);

#[derive(Default)]
struct DiskState {
    inodes: Vec<Inode>,
    names: BTreeMap<String, usize>,
    durable_names: BTreeMap<String, usize>,
    bytes_read: usize,
    /// Set while power cuts are recorded.
    random: Option<Lcg>,
    power_cuts: Vec<Image>,
}

#[derive(Default)]
struct Inode {
    bytes: Vec<u8>,
    durable: Vec<u8>,
}

impl Inode {
    /// Keeps either version of the length and of each sector.
    fn after_power_cut(&self, random: &mut Lcg) -> Vec<u8> {
        let mut bytes = self.durable.clone();
        if random.below(2) == 0 {
            bytes.truncate(self.bytes.len());
            bytes.append(&mut vec![0; self.bytes.len() - bytes.len()]);
        }
        for (old, new) in bytes.chunks_mut(SECTOR_BYTES).zip(self.bytes.chunks(SECTOR_BYTES)) {
            if random.below(2) == 0 {
                let len = old.len().min(new.len());
                old[..len].copy_from_slice(&new[..len]);
            }
        }
        bytes
    }
}

impl DiskState {
    /// Records a power cut just before an fsync. It may lose any part of the unsynced changes, so
    /// it stands for all earlier points since the last fsync too.
    fn record_power_cut(&mut self) {
        let Some(random) = &mut self.random else { return };
        let mut image = Image::new();
        for (number, inode) in self.inodes.iter().enumerate() {
            let names = if random.below(2) == 0 { &self.names } else { &self.durable_names };
            if let Some((name, _)) = names.iter().find(|(_, named)| **named == number) {
                image.insert(name.clone(), inode.after_power_cut(random));
            }
        }
        self.power_cuts.push(image);
    }
}

impl CrashDisk {
    pub(super) fn from_image(image: Image) -> Self {
        let mut state = DiskState::default();
        for (name, bytes) in image {
            state.names.insert(name, state.inodes.len());
            state.inodes.push(Inode { durable: bytes.clone(), bytes });
        }
        state.durable_names = state.names.clone();
        Self(Arc::new(Mutex::new(state)))
    }

    /// Returns what killing the process would leave.
    pub(super) fn image(&self) -> Image {
        let DiskState { names, inodes, .. } = &*self.0.lock();
        names.iter().map(|(name, inode)| (name.clone(), inodes[*inode].bytes.clone())).collect()
    }

    /// Returns the results of a power cut before each fsync of `work`, and of one after it.
    pub(super) fn power_cuts(&self, seed: u64, work: impl FnOnce()) -> Vec<Image> {
        self.0.lock().random = Some(Lcg(seed));
        work();

        let mut state = self.0.lock();
        state.record_power_cut();
        state.random = None;
        std::mem::take(&mut state.power_cuts)
    }

    pub(super) fn bytes_read(&self) -> usize {
        self.0.lock().bytes_read
    }
}

impl fmt::Debug for CrashDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CrashDisk")
    }
}

impl Disk for CrashDisk {
    fn create(&self, _: &str) -> io::Result<Box<dyn DiskFile>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskReader>> {
        let copy = MemoryDisk::default();
        copy.create(name)?.write_all(self.image().get(name).ok_or(io::ErrorKind::NotFound)?)?;
        copy.open(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let names = &mut self.0.lock().names;
        let inode = names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        names.insert(to.into(), inode);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.lock().names.remove(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(())
    }

    fn names(&self) -> io::Result<Vec<String>> {
        Ok(self.0.lock().names.keys().cloned().collect())
    }

    fn sync_names(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        state.record_power_cut();
        state.durable_names = state.names.clone();
        Ok(())
    }

    fn path(&self, name: &str) -> PathBuf {
        name.into()
    }

    fn open_in_place(&self, name: &str) -> io::Result<Option<Arc<dyn RandomAccessFile>>> {
        let DiskState { names, inodes, .. } = &mut *self.0.lock();
        let inode = *names.entry(name.into()).or_insert_with(|| {
            inodes.push(Inode::default());
            inodes.len() - 1
        });
        Ok(Some(Arc::new(CrashFile { disk: self.clone(), inode })))
    }
}

#[derive(Debug)]
struct CrashFile {
    disk: CrashDisk,
    inode: usize,
}

impl RandomAccessFile for CrashFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut state = self.disk.0.lock();
        state.bytes_read += buffer.len();
        let start = usize::try_from(offset).unwrap();
        let bytes = state.inodes[self.inode].bytes.get(start..start + buffer.len());
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let start = usize::try_from(offset).unwrap();
        self.disk.0.lock().inodes[self.inode].bytes[start..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.disk.0.lock().inodes[self.inode].bytes.len() as u64)
    }

    fn set_length(&self, length: u64) -> io::Result<()> {
        self.disk.0.lock().inodes[self.inode].bytes.resize(usize::try_from(length).unwrap(), 0);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.0.lock();
        state.record_power_cut();
        let inode = &mut state.inodes[self.inode];
        inode.durable.clone_from(&inode.bytes);
        Ok(())
    }
}
