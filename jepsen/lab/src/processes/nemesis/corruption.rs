//! Corrupts data directories and checks how a node responds.
//!
//! A [`Directory`] holds the files of a killed node, and a [`Damage`] corrupts one of them. The
//! corruption is determined by a seed and the directory, and always changes at least one byte.
//!
//! [`judge`] compares a node started on the corrupt copy with one started on an intact copy, and
//! returns an [`Outcome`]. The node must never keep running if it has lost an acknowledged write or
//! its vote, or has data that was never written.

use std::{
    fmt, fs,
    fs::File,
    io,
    io::Write,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use sixbells::{
    Config, Environment, LogEngine, Node, StartError,
    runtime::TokioRuntime,
    storage::{Identity, OsDisk, Vote, open_log},
    transport::memory::MemoryNetwork,
};
use sixbells_jepsen::internal::machine::instrumented::{Answer, Question};
use tokio::time::{sleep, timeout};

use crate::{machine, machine::Query, processes::cluster::Tested};

/// How long a node may take to serve reads or report an error.
const STARTUP_TIMEOUT: Duration = Duration::from_mins(1);

/// The maximum length of a copied range: larger than a torn write, and smaller than a file.
const RANGE_MAX: usize = 4 << 10;

/// The size of a write that a disk can lose.
const PAGE_BYTES: usize = 4 << 10;

/// The distance between the first keys of range scans. Every page has more rows than this.
const KEYS_PER_SCAN: usize = 10;

/// An in-memory copy of a node's data directory.
#[derive(Debug)]
pub(crate) struct Directory {
    files: Vec<FileCopy>,
}

#[derive(Debug)]
struct FileCopy {
    /// The path relative to the data directory.
    name: PathBuf,
    /// The contents, without trailing zeros.
    bytes: Vec<u8>,
    /// The file length, including trailing zeros.
    length: u64,
}

/// A corruption of one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Damage {
    /// Flips one bit, given as `(byte offset, bit)`.
    Flip(usize, u8),
    /// Truncates the file to this length.
    Cut(usize),
    /// Copies a range within the file, given as `(source offset, target offset, length)`.
    Repeat(usize, usize, usize),
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Damage::Flip(at, bit) => write!(f, "bit {bit} of byte {at} flipped"),
            Damage::Cut(at) => write!(f, "truncated to {at} bytes"),
            Damage::Repeat(from, to, bytes) => {
                write!(f, "{bytes} bytes copied from offset {from} to offset {to}")
            }
        }
    }
}

impl Damage {
    fn random(rng: &mut SmallRng, bytes: usize) -> Self {
        // Favour the end of the file, where corruption could be mistaken for a torn write.
        let from = if rng.random_bool(0.25) { bytes.saturating_sub(200) } else { 0 };
        let offset = rng.random_range(from..bytes);
        match rng.random_range(0..4) {
            0 | 1 => Damage::Flip(offset, rng.random_range(0..8)),
            2 => Damage::Cut(offset),
            _ => {
                let from = rng.random_range(0..bytes);
                let max_len = RANGE_MAX.min(bytes - from.max(offset));
                Damage::Repeat(from, offset, rng.random_range(1..=max_len))
            }
        }
    }

    /// Applies the corruption, and returns whether the contents changed.
    fn apply(&self, bytes: &mut Vec<u8>, length: &mut u64) -> bool {
        let before = bytes.clone();
        match *self {
            Damage::Flip(offset, bit) => bytes[offset] ^= 1 << bit,
            Damage::Cut(offset) => {
                bytes.truncate(offset);
                *length = offset as u64;
            }
            Damage::Repeat(from, to, count) => bytes.copy_within(from..from + count, to),
        }
        *bytes != before
    }
}

impl Directory {
    /// Reads the data directory of a stopped node.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub(crate) fn read(dir: &Path) -> io::Result<Self> {
        let mut files = Vec::new();
        let mut pending_dirs = vec![dir.to_owned()];
        while let Some(next) = pending_dirs.pop() {
            for entry in fs::read_dir(next)? {
                let path = entry?.path();
                if path.is_dir() {
                    pending_dirs.push(path);
                    continue;
                }
                let mut bytes = fs::read(&path)?;
                let length = bytes.len() as u64;
                bytes
                    .truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
                let name = path.strip_prefix(dir).map_err(io::Error::other)?.to_owned();
                files.push(FileCopy { name, bytes, length });
            }
        }
        files.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(Self { files })
    }

    /// Writes an intact copy to `dir`.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub(crate) fn write(&self, dir: &Path) -> io::Result<()> {
        self.files.iter().try_for_each(|file| file.write(dir))
    }

    /// Writes a copy with one corrupt file to `dir`, and returns that file and its corruption.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub(crate) fn write_damaged(&self, dir: &Path, seed: u64) -> io::Result<(PathBuf, Damage)> {
        let mut rng = SmallRng::seed_from_u64(seed);
        let non_empty: Vec<&FileCopy> =
            self.files.iter().filter(|file| !file.bytes.is_empty()).collect();
        let large: Vec<&FileCopy> =
            non_empty.iter().copied().filter(|file| file.bytes.len() > 512).collect();
        // Most of the tables file is unused space, so it takes more cases to hit live data.
        let tables = non_empty.iter().find(|file| file.name == Path::new("tables"));
        let tables = tables.filter(|_| rng.random_bool(0.7));
        loop {
            // Half of the time, choose only among the large files, which hold the data.
            let candidates =
                if rng.random_bool(0.5) && !large.is_empty() { &large } else { &non_empty };
            let chosen =
                tables.or_else(|| candidates.choose(&mut rng)).ok_or(io::ErrorKind::NotFound)?;
            let mut bytes = chosen.bytes.clone();
            let mut length = chosen.length;
            let damage = Damage::random(&mut rng, bytes.len());
            if !damage.apply(&mut bytes, &mut length) {
                continue;
            }
            self.files
                .iter()
                .filter(|file| file.name != chosen.name)
                .try_for_each(|f| f.write(dir))?;
            FileCopy { name: chosen.name.clone(), bytes, length }.write(dir)?;
            return Ok((chosen.name.clone(), damage));
        }
    }

    /// Writes a copy to `dir` in which one page of the tables or of their checksums is as it was in
    /// `earlier`. Returns that file and the page's offset.
    pub(crate) fn write_with_lost_page(
        &self,
        earlier: &Self,
        dir: &Path,
        seed: u64,
    ) -> io::Result<(PathBuf, usize)> {
        let mut written = Vec::new();
        for old in &earlier.files {
            if old.name.with_extension("") == Path::new("tables")
                && let Some(new) = self.files.iter().find(|new| new.name == old.name)
            {
                let offsets = (0..new.bytes.len()).step_by(PAGE_BYTES);
                let changed = offsets.filter(|offset| old.page(*offset) != new.page(*offset));
                written.extend(changed.map(|offset| (old, new, offset)));
            }
        }
        let chosen = written.choose(&mut SmallRng::seed_from_u64(seed));
        let &(old, new, offset) = chosen.ok_or(io::ErrorKind::NotFound)?;

        let mut bytes = new.bytes.clone();
        bytes.splice(offset..bytes.len().min(offset + PAGE_BYTES), old.page(offset));
        self.write(dir)?;
        FileCopy { name: new.name.clone(), bytes, length: new.length }.write(dir)?;
        Ok((new.name.clone(), offset))
    }
}

impl FileCopy {
    /// Returns the page at `offset`, with zeros beyond the end of the file.
    fn page(&self, offset: usize) -> Vec<u8> {
        let rest = self.bytes.get(offset..).unwrap_or_default();
        let mut page = rest[..rest.len().min(PAGE_BYTES)].to_vec();
        page.resize(PAGE_BYTES, 0);
        page
    }

    fn write(&self, dir: &Path) -> io::Result<()> {
        let path = dir.join(&self.name);
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut file = File::create(path)?;
        file.write_all(&self.bytes)?;
        file.set_len(self.length)
    }
}

/// The settings needed to start a node on a copy of its data directory.
#[derive(Clone, Debug)]
pub(crate) struct Name {
    /// The cluster name.
    pub cluster: String,
    /// The node's address.
    pub address: String,
    /// The log storage engine.
    pub engine: LogEngine,
}

/// The state that a node recovered from its data directory.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RecoveredState {
    /// The vote stored in the log when it was opened.
    pub vote: Option<Vote>,
    /// The numbers of the applied commands, in order.
    pub order: Vec<u64>,
}

/// The outcome of starting a node on a corrupt data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The node failed to start, or stopped, with an error that identifies the file.
    Refused,
    /// The node runs, and lost only a suffix of unacknowledged commands.
    Cut,
    /// The node recovered all of its data.
    Harmless,
    /// The node misbehaved as described.
    Wrong(String),
}

/// Starts a node on `dir` and returns the state that it recovered.
///
/// # Errors
/// Returns the node's error if it fails to start, or stops.
pub(crate) async fn start(name: &Name, dir: &Path) -> anyhow::Result<RecoveredState> {
    start_with_rows(name, dir, 0).await.map(|(state, _)| state)
}

/// The value that [`start_with_rows`] expects in every row. It is also the row's padding in bytes.
pub(crate) const ROW: i64 = 100;

/// Like [`start`], but also reads the table rows `0..rows` with lookups and range scans. Returns
/// the first key whose lookup or scan has a wrong result.
///
/// # Errors
/// See [`start`].
pub(crate) async fn start_with_rows(
    name: &Name,
    dir: &Path,
    rows: i64,
) -> anyhow::Result<(RecoveredState, Option<i64>)> {
    let log = open_log(name.engine, dir)?;
    let disk = OsDisk::open(dir)?;
    let vote = log.state().vote;

    let address = name.address.clone();
    let network = MemoryNetwork::default();
    let transport =
        Box::new(move |identity: &Identity| network.node::<TokioRuntime>(address, identity));
    let config = Config {
        heartbeat: Duration::from_millis(20),
        election_timeout: Duration::from_millis(60)..Duration::from_millis(100),
        ..Config::default()
    };
    let builder = Node::<Tested>::builder(1).cluster(&name.cluster).config(config);
    let builder = builder.peers([(1, name.address.clone())]).log_engine(name.engine);
    let builder = builder.catch_panics(false);
    let node = builder.start_on(Environment { disk: Arc::new(disk), log, transport }).await?;

    let handle = node.handle();
    let read_with_retry = async |query: Question<_>| loop {
        match handle.read(query.clone()).await {
            Ok(answer) => return answer,
            Err(_) => sleep(Duration::from_millis(5)).await,
        }
    };
    let read = async {
        let Answer::Order(order) = read_with_retry(Question::Order).await else { return None };
        // Use point lookups, because a corrupt key misdirects a search but not necessarily a scan.
        for key in 0..rows {
            let row = read_with_retry(Question::Machine(Query::Row(key))).await;
            if !matches!(row, Answer::Machine(machine::Answer::Register(Some(ROW)))) {
                return Some((order, Some(key)));
            }
        }
        for from in (0..rows).step_by(KEYS_PER_SCAN) {
            let scan = read_with_retry(Question::Machine(Query::Rows(from))).await;
            let Answer::Machine(machine::Answer::List(found)) = scan else { return None };
            if !is_complete_scan(&found, from, rows) {
                return Some((order, Some(from)));
            }
        }
        Some((order, None))
    };

    let found = tokio::select! {
        found = timeout(STARTUP_TIMEOUT, read) => found.ok().flatten().context("the node neither served requests nor reported an error"),
        reason = node.stopped() => Err(anyhow::Error::msg(reason)),
    };
    node.shutdown().await;
    found.map(|(order, wrong_key)| (RecoveredState { vote, order }, wrong_key))
}

/// Whether the result of [`Query::Rows`] has exactly the rows `from..end` below `end`. The table of
/// the odd keys comes first.
fn is_complete_scan(found: &[i64], from: i64, end: i64) -> bool {
    let keys =
        [1, 0].into_iter().flat_map(|parity| (from..end).filter(move |key| key % 2 == parity));
    found.chunks(2).filter(|row| row[0] < end).eq(keys.map(|key| [key, ROW]))
}

impl RecoveredState {
    /// Returns the first of the `acknowledged` commands that this state lacks.
    pub(crate) fn first_lost(&self, acknowledged: &[u64]) -> Option<u64> {
        let mut present = self.order.clone();
        present.sort_unstable();
        acknowledged.iter().copied().find(|number| present.binary_search(number).is_err())
    }
}

/// Classifies the result of starting on a corrupt copy, by comparing it with the state from an
/// intact copy and with the acknowledged commands.
pub(crate) fn judge(
    found: &anyhow::Result<RecoveredState>,
    intact: &RecoveredState,
    acknowledged: &[u64],
    dir: &Path,
) -> Outcome {
    let found = match found {
        Ok(found) => found,
        Err(error) => {
            let text = format!("{error:#}");
            let names_a_file = text.contains(&dir.display().to_string())
                || matches!(error.downcast_ref(), Some(StartError::Damaged(_)));
            if names_a_file {
                return Outcome::Refused;
            }
            return Outcome::Wrong(format!(
                "the node's error does not name the corrupt file: {text}"
            ));
        }
    };

    if let Some(lost) = found.first_lost(acknowledged) {
        return Outcome::Wrong(format!("acknowledged command {lost} was lost"));
    }
    if !intact.order.starts_with(&found.order) {
        return Outcome::Wrong("the node has commands that differ from those written".into());
    }
    if found.vote.partial_cmp(&intact.vote) == Some(std::cmp::Ordering::Less) {
        return Outcome::Wrong(format!(
            "the vote regressed from {:?} to {:?}",
            intact.vote, found.vote
        ));
    }
    if found.order.len() < intact.order.len() { Outcome::Cut } else { Outcome::Harmless }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn recovered(term: u64, order: &[u64]) -> RecoveredState {
        let vote = Some(Vote { term, voted_for: 1, committed: true });
        RecoveredState { vote, order: order.to_vec() }
    }

    #[test]
    fn recovery_must_keep_vote_and_acknowledged_prefix() {
        let (intact, dir) = (recovered(2, &[1, 2, 3, 4]), Path::new("/data"));
        let outcome = |found: RecoveredState| judge(&Ok(found), &intact, &[1, 3], dir);
        assert_eq!(outcome(intact.clone()), Outcome::Harmless);
        assert_eq!(outcome(recovered(2, &[1, 2, 3])), Outcome::Cut);
        for wrong in
            [recovered(2, &[1, 2]), recovered(2, &[1, 3, 2, 4]), recovered(1, &[1, 2, 3, 4])]
        {
            assert_matches!(outcome(wrong.clone()), Outcome::Wrong(_), "{wrong:?}");
        }
        let refused =
            |text: &str| judge(&Err(anyhow::Error::msg(text.to_owned())), &intact, &[], dir);
        assert_eq!(refused("/data/identity: its checksum does not fit"), Outcome::Refused);
        assert_matches!(refused("its checksum does not fit"), Outcome::Wrong(_));
    }

    #[test]
    fn corruption_is_deterministic_and_changes_one_file() {
        let (dir, one, other) = (
            tempfile::tempdir().unwrap(),
            tempfile::tempdir().unwrap(),
            tempfile::tempdir().unwrap(),
        );
        fs::create_dir(dir.path().join("log")).unwrap();
        fs::write(dir.path().join("identity"), "who").unwrap();
        let log: Vec<u8> = (0..3_000_u32).flat_map(u32::to_le_bytes).chain([0; 5_000]).collect();
        fs::write(dir.path().join("log/1"), &log).unwrap();
        let directory = Directory::read(dir.path()).unwrap();
        for seed in 0..200 {
            let damage = directory.write_damaged(one.path(), seed).unwrap();
            assert_eq!(directory.write_damaged(other.path(), seed).unwrap(), damage);
            let same = |name: &str| {
                let file = fs::read(one.path().join(name)).unwrap();
                assert_eq!(file, fs::read(other.path().join(name)).unwrap());
                file == fs::read(dir.path().join(name)).unwrap()
            };
            let changed = ["identity", "log/1"].map(|name| !same(name));
            assert_eq!(changed, ["identity", "log/1"].map(|name| damage.0 == Path::new(name)));
        }
    }
}
