//! Tests the offline tools. The CLI's tests cover their output.

mod inspect;
mod load_and_save;
mod log;
mod random_rewinds;
mod rewind;
mod rewind_builds;
mod torn_copies;

use std::{
    cell::Cell,
    collections::BTreeMap,
    fmt::Debug,
    fs, mem,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use sixbells::{
    At, Config, LogEngine, StartError, StateMachine, Table, Time,
    offline::{self, LogReader, LoggedCommand},
    storage::{Disk, LogId, LogStore, OsDisk, open_log},
};
use tempfile::TempDir;

use crate::support::{Cluster, Hosts, eventually, tar, with_retries};

thread_local! {
    /// Makes every command panic, as another build might.
    static PANICS: Cell<bool> = const { Cell::new(false) };
    /// Makes every timer count twice, as a build with an edited rule might.
    static HAS_EDITED_RULE: Cell<bool> = const { Cell::new(false) };
}

/// Counts the leases on each key, until the latest one expires.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Leases<const RELEASE: u32 = 1> {
    counts: Table<u64, u64>,
    expiry: BTreeMap<u64, Time>,
    ticks: u64,
}

/// A command's position, and the state that it saw.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Seen {
    position: u64,
    state: String,
}

impl<const RELEASE: u32> StateMachine for Leases<RELEASE> {
    const RELEASE: u32 = RELEASE;

    /// A key, and the lease's duration in milliseconds.
    type Command = (u64, u64);
    type Response = Seen;
    type Query = ();
    type Answer = String;

    fn data_name() -> &'static str {
        "Leases"
    }

    fn apply(&mut self, command: (u64, u64)) -> Seen {
        self.apply_at(command, &At::with_order(0))
    }

    fn apply_at(&mut self, (key, ms): (u64, u64), at: &At) -> Seen {
        assert!(!PANICS.get(), "a bug");
        let seen = Seen { position: at.order(), state: self.query(()) };
        self.counts.insert(key, self.counts.get(&key).unwrap_or(0) + 1);
        self.expiry.insert(key, at.time() + Duration::from_millis(ms));
        seen
    }

    fn due(&self) -> Option<Time> {
        self.expiry.values().min().copied()
    }

    fn tick(&mut self, at: &At) {
        self.ticks += if HAS_EDITED_RULE.get() { 2 } else { 1 };
        self.expiry.retain(|_, expiry| *expiry > at.time());
        self.counts.retain(|key, _| self.expiry.contains_key(key));
    }

    fn query(&self, (): ()) -> String {
        serde_json::to_string(self).unwrap()
    }
}

/// A build that lacks the fields of [`Leases`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Forgetful {
    ticks: u64,
}

impl StateMachine for Forgetful {
    const RELEASE: u32 = 1;

    type Command = (u64, u64);
    type Response = ();
    type Query = ();
    type Answer = ();

    fn data_name() -> &'static str {
        "Leases"
    }

    fn apply(&mut self, _: (u64, u64)) {}
    fn query(&self, (): ()) {}
}

const HOUR_MS: u64 = 3_600_000;

/// Three nodes with real files. Their logs are in memory, so that the clock can be paused.
struct Production<S: StateMachine = Leases> {
    name: String,
    cluster: Cluster<S>,
    dir: TempDir,
}

impl Production {
    async fn start(name: &str) -> Self {
        Self::start_build(name).await
    }

    async fn write(&self, key: u64) -> Seen {
        self.cluster.node(1).handle().write((key, HOUR_MS)).await.unwrap()
    }
}

impl<S: StateMachine> Production<S> {
    async fn start_build(name: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let mut hosts = Hosts::new(3, Config::default());
        hosts.use_real_disks(dir.path());
        Self::start_on(hosts, dir, name).await
    }

    async fn start_on(hosts: Hosts, dir: TempDir, name: &str) -> Self {
        let mut cluster = Cluster::on(hosts);
        for id in 1..=3 {
            cluster.start_with(id, cluster.builder(id).cluster(name)).await.unwrap();
        }
        with_retries(async || cluster.node(1).read_with(|_| ()).await).await;
        Self { name: name.into(), cluster, dir }
    }

    /// Stops any running nodes, and starts all of them with the build `T`.
    async fn deploy<T: StateMachine>(mut self) -> Production<T> {
        if !self.cluster.nodes.is_empty() {
            self.stop().await;
        }
        let hosts = mem::replace(&mut *self.cluster, Hosts::new(0, Config::default()));
        Production::start_on(hosts, self.dir, &self.name).await
    }

    /// Takes a backup on node `id`, which also moves that node's snapshot.
    async fn backup(&self, id: u64, name: &str) -> PathBuf {
        let file = self.dir.path().join(name);
        with_retries(async || self.cluster.node(id).backup(&file).await).await;
        file
    }

    async fn stop(&mut self) {
        let applied = self.cluster.status(self.cluster.leader().await).applied;
        let has_applied = |id| self.cluster.status(id).applied >= applied;
        eventually("all nodes have caught up", || (1..=3).all(has_applied)).await;
        for id in 1..=3 {
            self.cluster.shut_down(id).await;
        }
    }

    /// Returns a complete data directory with the files and the log of a stopped node.
    fn copy(&self, id: u64) -> TempDir {
        let copy = TempDir::new().unwrap();
        let disk = OsDisk::open(&self.dir.path().join(id.to_string())).unwrap();
        for name in disk.names().unwrap() {
            fs::copy(disk.path(&name), copy.path().join(name)).unwrap();
        }

        let original = &self.cluster.storage[&id].log;
        let log = open_log(LogEngine::Wal, copy.path()).unwrap();
        if let Some(purged) = original.state().purged {
            log.purge(purged, Box::new(drop));
        }
        log.append(original.read(0..u64::MAX, u64::MAX).unwrap(), Box::new(drop));
        log.save_committed(original.state().committed.unwrap());
        copy
    }
}

/// The outcome of a rewind that has written its backup.
#[derive(Debug)]
struct Rewound<S> {
    state: S,
    unverified: Option<String>,
}

fn try_rewind<S: StateMachine>(
    copy: &TempDir,
    position: u64,
    base: Option<&Path>,
) -> Result<Rewound<S>, StartError> {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("rewound");
    let result = offline::rewind::<S>(copy, position, base, &file);
    assert_eq!(fs::read_dir(&dir).unwrap().count(), usize::from(result.is_ok()));
    let unverified = result?.unverified;
    Ok(Rewound { state: offline::load::<S>(file).unwrap().state, unverified })
}

/// Returns the state before `position`, and asserts that the rewind has verified it.
fn rewind<const RELEASE: u32>(
    copy: &TempDir,
    position: u64,
    base: Option<&Path>,
) -> Result<String, StartError> {
    let rewound = try_rewind::<Leases<RELEASE>>(copy, position, base)?;
    assert_eq!(rewound.unverified, None);
    Ok(rewound.state.query(()))
}

/// Asserts that a rewind is unverified because of `cause`, and returns its state.
#[track_caller]
fn assert_unverified<S>(result: Result<Rewound<S>, StartError>, cause: &str) -> S {
    let Rewound { state, unverified } = result.unwrap();
    assert!(unverified.as_ref().is_some_and(|reason| reason.contains(cause)), "{unverified:?}");
    state
}

fn index_of(position: u64) -> u64 {
    position >> 12
}

/// Opens the log in `dir`, and passes it to `edit` with the ID of the entry at `index`.
fn edit_log(dir: &TempDir, index: u64, edit: impl FnOnce(&dyn LogStore, LogId)) {
    let log = open_log(LogEngine::Wal, dir.path()).unwrap();
    edit(&*log, log.read(index..index + 1, u64::MAX).unwrap()[0].id);
}

fn purge_through(dir: &TempDir, index: u64) {
    edit_log(dir, index, |log, id| log.purge(id, Box::new(drop)));
}

fn logged_commands(dir: &Path) -> Result<Vec<LoggedCommand>, StartError> {
    let mut reader = LogReader::open(dir)?;
    let mut all = Vec::new();
    while let Some(commands) = reader.next_commands()? {
        all.extend(commands);
    }
    Ok(all)
}

/// Returns each released build's fixture with this name.
fn fixtures(name: &str) -> Vec<PathBuf> {
    let releases = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/data")).unwrap();
    let files = releases.map(|release| release.unwrap().path().join(name));
    let files = Vec::from_iter(files.filter(|file| file.exists()));
    assert!(files.len() >= 5, "only {files:?}");
    files
}

fn unpack(archive: &Path) -> TempDir {
    let dir = TempDir::new().unwrap();
    tar::run("xzf", archive, &["--strip-components=1", "-C", dir.path().to_str().unwrap()]);
    dir
}

#[track_caller]
fn assert_fails(result: Result<impl Debug, StartError>, cause: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(cause), "{error}");
}
