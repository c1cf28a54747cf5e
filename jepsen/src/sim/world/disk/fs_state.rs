//! The state of a simulated file system: its files, directory entries and free space.
//!
//! Directory updates are visible immediately, but become durable only when their directory is
//! fsynced. This module implements the fault model described in [`disk`](super). It knows nothing
//! about logs or snapshots, and its caller decides when faults occur.

use std::{collections::BTreeMap, io, mem};

use rand::{RngExt, seq::IndexedRandom};

use super::content::FileContent;
use crate::sim::world::{self, Stream};

#[derive(Clone, Debug, Default)]
pub(super) struct FsState {
    /// File contents by inode number.
    files: BTreeMap<u64, FileContent>,
    /// The visible directory entries, from path to inode number.
    names: BTreeMap<String, u64>,
    /// The directory entries that have been fsynced.
    durable_names: BTreeMap<String, u64>,
    /// The directory updates that are not durable yet, in order.
    pending_updates: Vec<DirUpdate>,
    last_inode: u64,
    pub(super) powered_off: bool,
    pub(super) fail_next_sync: bool,
    /// The free space in bytes, or `None` if it is unlimited.
    pub(super) free_bytes: Option<u64>,
    /// The size of the volume. Unlike with `free_bytes`, a removed file frees its space.
    pub(super) capacity: Option<u64>,
}

#[derive(Clone, Debug)]
enum DirUpdate {
    Create(String, u64),
    Rename(String, String, u64),
    Remove(String),
}

/// Returns the parent directory of `name`. The root is the empty string.
fn parent(name: &str) -> &str {
    name.rsplit_once('/').map_or("", |(parent, _)| parent)
}

impl DirUpdate {
    fn is_in(&self, dir: &str) -> bool {
        let (DirUpdate::Create(name, _) | DirUpdate::Rename(name, ..) | DirUpdate::Remove(name)) =
            self;
        parent(name) == dir
    }

    fn apply(self, names: &mut BTreeMap<String, u64>) {
        match self {
            DirUpdate::Create(name, file) => drop(names.insert(name, file)),
            DirUpdate::Rename(from, to, file) => {
                names.remove(&from);
                names.insert(to, file);
            }
            DirUpdate::Remove(name) => drop(names.remove(&name)),
        }
    }
}

fn not_found(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("no file {name}"))
}

/// Returns a random number from zero up to and including the argument.
pub(super) fn random_up_to(max: usize) -> usize {
    world::draw(Stream::Disk, |rng| rng.random_range(0..=max))
}

fn chance(probability: f64) -> bool {
    world::draw(Stream::Disk, |rng| rng.random_bool(probability))
}

impl FsState {
    pub(super) fn used_bytes(&self) -> u64 {
        self.names
            .values()
            .filter_map(|file| self.files.get(file))
            .map(|it| it.allocated.total_bytes())
            .sum()
    }

    pub(super) fn unused_capacity(&self) -> Option<u64> {
        Some(self.capacity?.saturating_sub(self.used_bytes()))
    }

    /// Erases all files, but keeps the power state. Inode numbers are not reused, so handles to
    /// erased files stay invalid.
    pub(super) fn wipe(&mut self) {
        let powered_off = self.powered_off;
        let last_inode = self.last_inode;
        *self = Self { powered_off, last_inode, ..Self::default() };
    }

    /// Returns the inode number and contents of a file. The number is stable across renames.
    pub(super) fn file(&mut self, name: &str) -> io::Result<(u64, &mut FileContent)> {
        let id = *self.names.get(name).ok_or_else(|| not_found(name))?;
        Ok((id, self.files.get_mut(&id).ok_or_else(|| not_found(name))?))
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.names.keys()
    }

    /// Returns the total length of the files whose paths start with `prefix`.
    pub(super) fn bytes_under(&self, prefix: &str) -> u64 {
        let entries = self.names.iter().filter(|(name, _)| name.starts_with(prefix));
        let files = entries.filter_map(|(_, inode)| self.files.get(inode));
        files.map(|file| file.bytes.len() as u64).sum()
    }

    fn update_dir(&mut self, change: DirUpdate) {
        change.clone().apply(&mut self.names);
        self.pending_updates.push(change);
    }

    /// Looks up a file by inode number.
    pub(super) fn file_by_inode(&mut self, inode: u64) -> io::Result<&mut FileContent> {
        self.files.get_mut(&inode).ok_or_else(|| not_found("of this number"))
    }

    /// Creates an empty file or directory, and returns its inode number.
    pub(super) fn create(&mut self, name: &str) -> u64 {
        self.last_inode += 1;
        self.files.insert(self.last_inode, FileContent::default());
        self.update_dir(DirUpdate::Create(name.to_owned(), self.last_inode));
        self.last_inode
    }

    pub(super) fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        let (file, _) = self.file(from)?;
        self.update_dir(DirUpdate::Rename(from.to_owned(), to.to_owned(), file));
        Ok(())
    }

    pub(super) fn remove(&mut self, name: &str) -> io::Result<()> {
        self.file(name)?;
        self.update_dir(DirUpdate::Remove(name.to_owned()));
        Ok(())
    }

    /// Makes the pending updates of `dir` durable.
    pub(super) fn sync_names(&mut self, dir: &str) {
        for change in mem::take(&mut self.pending_updates) {
            match change.is_in(dir) {
                true => change.apply(&mut self.durable_names),
                false => self.pending_updates.push(change),
            }
        }
    }

    /// Writes at `offset`, or appends if it is `None`. On a full disk, writes the prefix that fits
    /// and returns an error.
    pub(super) fn write(
        &mut self,
        file: u64,
        bytes: &[u8],
        offset: Option<usize>,
    ) -> io::Result<()> {
        let free_bytes = self.free_bytes.or(self.unused_capacity()).unwrap_or(u64::MAX);
        let free_bytes = usize::try_from(free_bytes).unwrap_or(usize::MAX);
        let content = self.file_by_inode(file)?;
        let offset = offset.unwrap_or(content.bytes.len());
        let writable = bytes.len().min(content.allocated.writable_bytes(offset, free_bytes));

        let allocated_before = content.allocated.total_bytes();
        content.write(&bytes[..writable], offset);
        let newly_allocated = content.allocated.total_bytes() - allocated_before;
        if let Some(free_bytes) = &mut self.free_bytes {
            *free_bytes -= newly_allocated;
        }

        match writable == bytes.len() {
            true => Ok(()),
            false => {
                world::reach("a disk was full");
                Err(io::Error::new(io::ErrorKind::StorageFull, "No space left on device"))
            }
        }
    }

    pub(super) fn sync(&mut self, file: u64) -> io::Result<()> {
        let fails = mem::take(&mut self.fail_next_sync);
        let content = self.file_by_inode(file)?;
        if fails {
            content.fail_to_sync();
            world::reach("an fsync failed");
            return Err(io::Error::other("input/output error while syncing"));
        }
        content.sync();
        Ok(())
    }

    /// Drops the cache of the files under `dir`, so that reads return the on-disk data. For the
    /// root, subdirectories are excluded.
    pub(super) fn drop_cache(&mut self, dir: &str) {
        let below = |name: &&String| parent(name) == dir || name.starts_with(&format!("{dir}/"));
        let files: Vec<u64> =
            self.names.iter().filter(|(name, _)| below(name)).map(|(_, file)| *file).collect();
        for file in files {
            if let Some(content) = self.files.get_mut(&file) {
                content.drop_cache();
            }
        }
    }

    pub(super) fn lose_power(&mut self) {
        self.powered_off = true;
        for change in mem::take(&mut self.pending_updates) {
            match chance(0.5) {
                true => change.apply(&mut self.durable_names),
                false => world::reach("a directory update was lost"),
            }
        }
        // If a directory's own entry is lost, so are its contents.
        let all = self.durable_names.clone();
        let is_reachable = |name: &String| {
            let ancestors = name.match_indices('/').map(|(end, _)| &name[..end]);
            ancestors.into_iter().all(|dir| all.contains_key(dir))
        };
        self.durable_names.retain(|name, _| is_reachable(name));
        self.names = self.durable_names.clone();
        let kept: Vec<u64> = self.names.values().copied().collect();
        self.files.retain(|file, _| kept.contains(file));
        self.files.values_mut().for_each(FileContent::lose_power);
    }

    /// Flips one durable bit in a file that satisfies the predicate. Returns the file name and byte
    /// offset.
    pub(super) fn flip_bit(
        &mut self,
        is_eligible: impl Fn(&str) -> bool,
    ) -> Option<(String, usize)> {
        let names: Vec<String> =
            self.names.keys().filter(|name| is_eligible(name)).cloned().collect();
        let mut candidates = Vec::new();
        for name in names {
            let (_, content) = self.file(&name).ok()?;
            // Trailing zeros in a log file are preallocated space rather than data.
            let bytes = if name.contains('/') { content.used_bytes() } else { content.bytes.len() };
            let durable: Vec<usize> =
                (0..bytes).filter(|offset| content.is_durable(*offset)).collect();
            if !durable.is_empty() {
                candidates.push((name, durable));
            }
        }
        let (name, durable) = world::draw(Stream::Disk, |rng| candidates.choose(rng).cloned())?;
        let offset = *world::draw(Stream::Disk, |rng| durable.choose(rng))?;
        self.file(&name).ok()?.1.bytes[offset] ^= 1 << random_up_to(7);
        Some((name, offset))
    }
}
