//! Simulates copying the data directory of a node that keeps running.
//!
//! A [`Timeline`] holds the directory's files at several moments. A *torn* copy reads them one by
//! one while time passes, so it can move to the next moment between two files or inside one.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use rand::{RngExt, rngs::StdRng, seq::SliceRandom};
use sixbells::{
    LogEngine,
    storage::{LogStore, open_log_sized},
};
use tempfile::TempDir;

use super::{Production, index_of};
use crate::support::with_retries;

/// Small enough that a short history fills and purges several segments.
const SEGMENT_BYTES: u64 = 1_024;

/// The contents of each file, by its path in the data directory.
type Files = BTreeMap<PathBuf, Vec<u8>>;

pub(super) struct Timeline {
    node_id: u64,
    /// A log on disk that follows the node's, which is in memory.
    log_dir: TempDir,
    moments: Vec<Files>,
}

impl Timeline {
    pub(super) fn new(node_id: u64) -> Self {
        Self { node_id, log_dir: TempDir::new().unwrap(), moments: Vec::new() }
    }

    /// Adds the current moment, with the log purged through `purged_position`.
    pub(super) async fn record(&mut self, production: &Production, purged_position: u64) {
        let node = production.cluster.node(self.node_id);
        with_retries(async || node.read_with(|_| ()).await).await;

        let source = &production.cluster.storage[&self.node_id].log;
        let log = open_log_sized(LogEngine::Wal, self.log_dir.path(), SEGMENT_BYTES).unwrap();
        let next_index = log.state().last.map_or(0, |last| last.index + 1);
        let committed = source.state().committed.unwrap();
        for record in source.read(next_index..committed.index + 1, u64::MAX).unwrap() {
            let id = record.id;
            log.append(vec![record], Box::new(drop));
            log.save_committed(id);
        }
        let purged = index_of(purged_position);
        log.purge(source.read(purged..purged + 1, u64::MAX).unwrap()[0].id, Box::new(drop));
        drop(log);

        let mut files = Files::new();
        for dir in [&production.dir.path().join(self.node_id.to_string()), self.log_dir.path()] {
            read_files(dir, Path::new(""), &mut files);
        }
        self.moments.push(files);
    }

    pub(super) fn whole_copy(&self, moment: usize) -> TempDir {
        write_files(&self.moments[moment])
    }

    /// Copies the files in a random order. Most copies take the log last, as the manual advises.
    pub(super) fn torn_copy(&self, rng: &mut StdRng) -> TempDir {
        let paths = BTreeSet::from_iter(self.moments.iter().flat_map(Files::keys));
        let mut paths = Vec::from_iter(paths);
        paths.shuffle(rng);
        let takes_log_last = rng.random_bool(0.7);
        if takes_log_last {
            paths.sort_by_key(|path| path.starts_with("wal/log").then_some(*path));
        }

        let last = self.moments.len() - 1;
        let mut now = rng.random_range(0..last);
        let mut copy = Files::new();
        for path in paths {
            // Only the last two moments have the commands that the test rewinds to.
            if takes_log_last && path.starts_with("wal/log") {
                now = now.max(last - 1);
            }
            let Some(mut bytes) = self.moments[now].get(path).cloned() else { continue };

            // A file that has been deleted in the meantime stays readable.
            if now < last
                && let Some(later) = self.moments[now + 1].get(path).filter(|it| **it != bytes)
                && rng.random_bool(0.4)
            {
                bytes = tear(&bytes, later, rng);
                now += 1;
            }
            copy.insert(path.clone(), bytes);
        }
        write_files(&copy)
    }
}

/// Returns the start of `earlier` and the rest of `later`, split where they differ.
fn tear(earlier: &[u8], later: &[u8], rng: &mut StdRng) -> Vec<u8> {
    let shared_len = earlier.len().min(later.len());
    let mut offsets = Vec::from_iter((0..shared_len).filter(|at| earlier[*at] != later[*at]));
    offsets.push(shared_len);
    let offset = offsets[rng.random_range(0..offsets.len())];
    [&earlier[..offset], &later[offset..]].concat()
}

fn read_files(root: &Path, subdir: &Path, files: &mut Files) {
    for entry in fs::read_dir(root.join(subdir)).unwrap().map(Result::unwrap) {
        let path = subdir.join(entry.file_name());
        if entry.path().is_dir() {
            read_files(root, &path, files);
        } else if let Ok(bytes) = fs::read(entry.path()) {
            // The node's temporary files may vanish after the listing.
            files.insert(path, bytes);
        }
    }
}

fn write_files(files: &Files) -> TempDir {
    let dir = TempDir::new().unwrap();
    for (path, bytes) in files {
        let path = dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
    dir
}
