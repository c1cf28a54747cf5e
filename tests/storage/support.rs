//! Shared helpers for the storage tests: seeded random writes, comparison with an in-memory model,
//! and access to the log's files.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    time::Duration,
};

use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use sixbells::{
    Corruption, StartError,
    storage::{
        FlushCallback, LogEngine, LogId, LogState, LogStore, MemoryLog, Record, Vote,
        open_log_sized,
    },
};

/// Returns the step size for sampling corruption cases: `default_step`, or 1 (every case) if
/// `SIXBELLS_LONG` is 1.
pub(crate) fn sampling_step(default_step: usize) -> usize {
    if std::env::var("SIXBELLS_LONG").is_ok_and(|value| value == "1") { 1 } else { default_step }
}

pub(crate) const ENGINES: [LogEngine; 2] = [LogEngine::Wal, LogEngine::Sled];
/// A small segment size, so that the WAL rolls over often.
pub(crate) const SEGMENT_BYTES: u64 = 64 << 10;

pub(crate) fn open(engine: LogEngine, dir: &Path) -> Result<Arc<dyn LogStore>, StartError> {
    open_log_sized(engine, dir, SEGMENT_BYTES)
}

/// Issues a write and waits for its `FlushCallback` callback.
pub(crate) fn wait_durable(write: impl FnOnce(FlushCallback)) -> io::Result<()> {
    let (tx, rx) = mpsc::channel();
    write(Box::new(move |result| tx.send(result).unwrap()));
    rx.recv_timeout(Duration::from_mins(1)).expect("the write's callback was never called")
}

/// Returns a generator seeded from `SIXBELLS_SEED`, or else from `fallback`. Prints a replay
/// command, which is shown if the test fails. `test` must be a substring of the test's name.
pub(crate) fn seeded_rng(test: &str, fallback: u64) -> StdRng {
    let seed = std::env::var("SIXBELLS_SEED").ok().and_then(|s| s.parse().ok()).unwrap_or(fallback);
    println!("replay: SIXBELLS_SEED={seed} cargo test --test storage {test}");
    StdRng::seed_from_u64(seed)
}

pub(crate) fn id(term: u64, index: u64) -> LogId {
    LogId { term, index }
}

/// Returns an entry whose payload is derived from its term and index.
pub(crate) fn record(term: u64, index: u64, length: usize) -> Record {
    let word = (term << 32 ^ index).wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes();
    let payload: Vec<u8> = word.iter().copied().cycle().take(length).collect();
    Record { id: id(term, index), payload: Bytes::from(payload) }
}

/// One write operation on a log.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Append(Vec<Record>),
    Vote(Vote),
    Committed(LogId),
    Truncate(Option<LogId>),
    Purge(LogId),
}

impl Step {
    pub(crate) fn submit(&self, log: &dyn LogStore, done: FlushCallback) {
        match self.clone() {
            Step::Append(records) => log.append(records, done),
            Step::Vote(vote) => log.save_vote(vote, done),
            Step::Truncate(last) => log.truncate_after(last, done),
            Step::Purge(upto) => log.purge(upto, done),
            Step::Committed(committed) => {
                log.save_committed(committed);
                // `save_committed` has no callback, so use an empty append as a barrier.
                log.append(Vec::new(), done);
            }
        }
    }

    pub(crate) fn apply(&self, log: &dyn LogStore) {
        wait_durable(|done| self.submit(log, done)).unwrap();
    }

    /// Splits this step into its atomic parts. A crash can interrupt an append after any entry.
    pub(crate) fn atomic_parts(&self) -> Vec<Step> {
        match self {
            Step::Append(records) => {
                records.iter().map(|record| Step::Append(vec![record.clone()])).collect()
            }
            Step::Vote(_) | Step::Committed(_) | Step::Truncate(_) | Step::Purge(_) => {
                vec![self.clone()]
            }
        }
    }

    /// Returns a random step that is valid for `log`: usually an append, and sometimes a vote,
    /// commit, truncation or purge.
    pub(crate) fn random(rng: &mut StdRng, log: &dyn LogStore, length_max: usize) -> Step {
        let LogState { vote, purged, last, .. } = log.state();
        let first = purged.map_or(0, |p| p.index + 1);
        let end = last.map_or(0, |l| l.index + 1);
        let term = vote.map_or(1, |v| v.term).max(last.map_or(1, |l| l.term));
        let log_id_at = |index: u64| log.read(index..index + 1, u64::MAX).unwrap()[0].id;
        match rng.random_range(0..12) {
            0 => Step::Vote(Vote {
                term: term + 1,
                voted_for: rng.random_range(1..4),
                committed: rng.random(),
            }),
            1 if end > first => Step::Committed(log_id_at(rng.random_range(first..end))),
            2 if end > first => Step::Truncate(Some(log_id_at(
                end.saturating_sub(rng.random_range(1..40)).max(first),
            ))),
            3 | 4 if end > first + 200 => {
                Step::Purge(log_id_at(rng.random_range(first..end.saturating_sub(100))))
            }
            _ => {
                let count = rng.random_range(1..=64);
                let length = rng.random_range(0..length_max);
                Step::Append((end..end + count).map(|i| record(term, i, length)).collect())
            }
        }
    }
}

/// Returns the log's state and all of its entries.
pub(crate) fn content(log: &dyn LogStore) -> (LogState, Vec<Record>) {
    (log.state(), log.read(0..u64::MAX, u64::MAX).unwrap())
}

/// Asserts that two logs are equal, reporting only the first difference.
pub(crate) fn assert_same(found: &dyn LogStore, expected: &dyn LogStore, context: &str) {
    assert_eq!(found.state(), expected.state(), "{context}");
    let ((_, found), (_, expected)) = (content(found), content(expected));
    let differs = found.iter().zip(&expected).find(|(a, b)| a != b).map(|(a, b)| (a.id, b.id));
    assert_eq!(differs, None, "{context}");
    assert_eq!(found.len(), expected.len(), "{context}");
}

/// Applies `acked` to `model`, followed by as much of `unacked` as it takes to match `found`.
/// Panics if no prefix matches. Leaves `model` in the matching state.
pub(crate) fn assert_matches_prefix(
    found: &dyn LogStore,
    acked: &[Step],
    unacked: &[Step],
    model: &MemoryLog,
) {
    for step in acked {
        step.apply(model);
    }
    let found_content = content(found);
    let mut parts = unacked.iter().flat_map(Step::atomic_parts);
    while content(model) != found_content {
        let Some(part) = parts.next() else {
            panic!(
                "holds {:?} with {} entries, which no prefix of its writes explains; acknowledged \
                 {}, unacknowledged {}",
                found_content.0,
                found_content.1.len(),
                acked.len(),
                unacked.len()
            );
        };
        part.apply(model);
    }
}

/// Applies random steps to the log in `dir` and to a model. Returns the model and the steps.
pub(crate) fn build_random_log(
    engine: LogEngine,
    dir: &Path,
    rng: &mut StdRng,
    steps: usize,
    length_max: usize,
) -> (MemoryLog, Vec<Step>) {
    let (log, model) = (open(engine, dir).unwrap(), MemoryLog::new());
    let mut list = Vec::new();
    for _ in 0..steps {
        let step = Step::random(rng, &*log, length_max);
        step.apply(&*log);
        step.apply(&model);
        list.push(step);
    }
    (model, list)
}

pub(crate) fn expect_corruption(
    result: Result<Arc<dyn LogStore>, StartError>,
    context: &str,
) -> Corruption {
    match result {
        Err(StartError::Damaged(corruption)) => corruption,
        other => panic!("{context}: expected corruption, found {other:?}"),
    }
}

/// Lists the files under `dir` recursively, in sorted order.
pub(crate) fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { found.extend(files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

/// Lists the WAL segments that contain records, oldest first.
pub(crate) fn wal_segments(dir: &Path) -> Vec<PathBuf> {
    let mut found = files(dir);
    found.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    found.retain(|path| !record_bytes(path).is_empty());
    found
}

/// Returns a segment's records without the trailing zeros. Each record header contains the record's
/// length, and its last byte is never zero.
pub(crate) fn record_bytes(file: &Path) -> Vec<u8> {
    let mut bytes = fs::read(file).unwrap();
    let mut end = 0;
    while let Some(header) = bytes.get(end..end + 17).filter(|header| header[16] != 0) {
        let length = u32::from_le_bytes(*header[4..].first_chunk().unwrap());
        end += 17 + usize::try_from(length).unwrap() + 1;
    }
    bytes.truncate(end);
    bytes
}

pub(crate) fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_dir(&path, &target);
        } else {
            fs::copy(&path, &target).unwrap();
        }
    }
}
