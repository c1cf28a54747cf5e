//! Tests of when the log acknowledges writes, and what it recovers after a restart.
//!
//! Each test runs on host 1 of a separate simulation.

use std::collections::BTreeSet;

use bytes::Bytes;
use sixbells::plant;

use self::model::{LogOp, ReferenceLog};
use super::*;
use crate::sim::{
    SimRuntime,
    world::{RunStats, Settings, World},
};
use sixbells::runtime::AsyncRuntime;

mod crashes;
mod model;

/// The sequence number of each completed write, and whether it succeeded.
type Completions = Arc<Mutex<Vec<(usize, bool)>>>;

/// A log under test, with a record of its writes and their completions.
struct LogFixture {
    disk: SimDisk,
    log: SimLog,
    bug: Option<LogBug>,
    completions: Completions,
    /// All submitted writes, in order.
    writes: Vec<LogOp>,
}

fn ms(from: u64, to: u64) -> Range<Duration> {
    Duration::from_millis(from)..Duration::from_millis(to)
}

fn id(term: u64, index: u64) -> LogId {
    LogId { term, index }
}

/// Builds entries of `term` with distinct payloads of varying length.
fn entries(term: u64, range: Range<u64>) -> Vec<Record> {
    let payload = |index| {
        let times = 3 + usize::try_from(index % 5 * 10).unwrap();
        Bytes::from(format!("entry {index} of {term}").repeat(times))
    };
    range.map(|index| Record { id: id(term, index), payload: payload(index) }).collect()
}

fn vote(term: u64) -> Vote {
    Vote { term, voted_for: 1, committed: term.is_multiple_of(2) }
}

impl LogFixture {
    fn new(bug: Option<LogBug>) -> Self {
        world::boot(1);
        let disk = SimDisk::new(1, ms(2, 8));
        let log = SimLog::open(1, &disk, bug).unwrap();
        Self { disk, log, bug, completions: Completions::default(), writes: Vec::new() }
    }

    /// Submits a write, and records its completion.
    fn write(&mut self, write: LogOp) {
        self.writes.push(write.clone());
        let (number, completions) = (self.writes.len(), self.completions.clone());
        let done: FlushCallback =
            Box::new(move |done| completions.lock().unwrap().push((number, done.is_ok())));
        let log = &self.log;
        world::on(1, || match write {
            LogOp::Append(records) => log.append(records, done),
            LogOp::Vote(vote) => log.save_vote(vote, done),
            LogOp::Committed(upto) => log.save_committed(upto),
            LogOp::Truncate(last) => log.truncate_after(last, done),
            LogOp::Purge(upto) => log.purge(upto, done),
        });
    }

    async fn wait_for_sync(&self) {
        SimRuntime::sleep(Duration::from_secs(1)).await;
    }

    fn completions(&self) -> Vec<(usize, bool)> {
        self.completions.lock().unwrap().clone()
    }

    /// Returns the sequence number of the last acknowledged write.
    fn last_acknowledged(&self) -> usize {
        let completions = self.completions();
        completions
            .iter()
            .filter(|(_, durable)| *durable)
            .map(|(number, _)| *number)
            .max()
            .unwrap_or(0)
    }

    /// Kills the process, optionally with a power loss, and boots the host again.
    fn crash(&self, power_loss: bool) {
        world::kill(1);
        match power_loss {
            true => self.disk.crash(),
            false => self.disk.exit(),
        }
        self.disk.heal();
        world::boot(1);
        self.disk.boot();
    }

    /// Calls [`Self::crash`], then reopens the log.
    fn restart(&mut self, power_loss: bool) -> Result<(), StartError> {
        self.crash(power_loss);
        self.log = SimLog::open(1, &self.disk, self.bug)?;
        Ok(())
    }

    /// Returns every `n` for which the log equals the model after the first `n` writes, possibly
    /// followed by part of the next append.
    fn matching_prefixes(&self) -> Vec<usize> {
        let actual = (self.log.state(), self.log.read(0..u64::MAX, u64::MAX).unwrap());
        let mut model = ReferenceLog::default();
        let mut matching = Vec::new();
        let mut compare = |model: &ReferenceLog, number| {
            if (model.state, model.read(0..u64::MAX, u64::MAX)) == actual {
                matching.push(number);
            }
        };
        compare(&model, 0);
        for (number, write) in self.writes.iter().enumerate() {
            if let LogOp::Append(records) = write {
                for record in records {
                    model.apply(&LogOp::Append(vec![record.clone()]));
                    compare(&model, number);
                }
            } else {
                model.apply(write);
            }
            compare(&model, number + 1);
        }
        matching
    }

    /// Whether the log holds a prefix of the writes that includes all acknowledged ones.
    fn has_acknowledged_prefix(&self) -> bool {
        let acknowledged = self.last_acknowledged();
        self.matching_prefixes().iter().any(|number| *number >= acknowledged)
    }
}

fn run<T>(seed: u64, main: impl Future<Output = T>) -> (T, Vec<Observation>, RunStats) {
    let observations = Arc::new(Mutex::new(Vec::new()));
    let sink = observations.clone();
    let observer = Box::new(move |_, observation: &Observation| {
        sink.lock().unwrap().push(observation.clone());
        false
    });
    let settings = Settings { seed, observer: Some(observer), ..Settings::default() };
    let (result, stats) = World::run(settings, main);
    let observations = observations.lock().unwrap().clone();
    (result.unwrap(), observations, stats)
}

#[test]
fn writes_are_acknowledged_only_after_fsync() {
    let (early, observations, _) = run(1, async {
        let mut fixture = LogFixture::new(None);
        fixture.write(LogOp::Append(entries(1, 0..2)));
        fixture.write(LogOp::Vote(vote(1)));
        assert_eq!(fixture.log.state().last, Some(id(1, 1)), "unsynced entries are readable");
        assert_eq!(
            fixture.log.read(0..9, 0).unwrap(),
            entries(1, 0..1),
            "reads at least one entry"
        );
        assert_eq!(fixture.log.read_recent(1..9, 999), Some(entries(1, 1..2)));
        SimRuntime::sleep(Duration::from_millis(1)).await;
        let early = fixture.completions();
        fixture.wait_for_sync().await;
        assert_eq!(fixture.completions(), [(1, true), (2, true)]);
        early
    });
    assert_eq!(early, [], "an fsync takes longer than 1 ms");
    let first = LogState { last: Some(id(1, 1)), ..LogState::default() };
    let both = LogState { vote: Some(vote(1)), ..first };
    let log = entries(1, 0..2).iter().map(summarize_entry).collect();
    assert_eq!(
        observations,
        [
            Observation::Started { node: 1, state: LogState::default(), log: Vec::new() },
            Observation::Appended { node: 1, entries: log },
            Observation::Voted { node: 1, vote: vote(1) },
            Observation::Synced { node: 1, state: first },
            Observation::Promised { node: 1, state: first },
            Observation::Synced { node: 1, state: both },
            Observation::Promised { node: 1, state: both },
        ]
    );
}

#[test]
fn writes_during_fsync_share_next_fsync() {
    for seed in 0..50 {
        let ((), observed, _) = run(seed, async {
            let mut fixture = LogFixture::new(None);
            for index in 0..20 {
                fixture.write(LogOp::Append(entries(1, index..index + 1)));
            }
            fixture.wait_for_sync().await;
            let all: Vec<(usize, bool)> = (1..=20).map(|number| (number, true)).collect();
            assert_eq!(fixture.completions(), all, "each write completes once, in order");
        });
        let synced = |observed: &&Observation| matches!(observed, Observation::Synced { .. });
        assert_eq!(observed.iter().filter(synced).count(), 2, "writes 2 to 20 share one fsync");
    }
}

#[test]
fn commit_index_is_persisted_with_next_write() {
    for (barrier, kept) in [(false, None), (true, Some(id(1, 1)))] {
        let ((), observed, _) = run(1, async {
            let mut fixture = LogFixture::new(None);
            fixture.write(LogOp::Append(entries(1, 0..2)));
            fixture.wait_for_sync().await;
            fixture.write(LogOp::Committed(id(1, 1)));
            if barrier {
                fixture.write(LogOp::Append(Vec::new()));
            }
            fixture.wait_for_sync().await;
            assert_eq!(fixture.log.state().committed, Some(id(1, 1)));
            fixture.restart(true).unwrap();
            assert_eq!(fixture.log.state().committed, kept);
            assert_eq!(fixture.log.state().last, Some(id(1, 1)));
        });
        let synced = |observed: &&Observation| matches!(observed, Observation::Synced { .. });
        assert_eq!(observed.iter().filter(synced).count(), 1 + usize::from(barrier));
        assert!(observed.contains(&Observation::Committed { node: 1, upto: id(1, 1) }));
    }
}

#[test]
fn recovers_truncations_purges_votes_and_commit_index() {
    let ((), observations, _) = run(1, async {
        let mut fixture = LogFixture::new(None);
        fixture.write(LogOp::Append(entries(1, 0..10)));
        fixture.write(LogOp::Truncate(Some(id(1, 5))));
        fixture.write(LogOp::Truncate(Some(id(1, 8))));
        fixture.write(LogOp::Append(entries(2, 6..9)));
        fixture.write(LogOp::Vote(vote(2)));
        fixture.write(LogOp::Vote(vote(3)));
        fixture.write(LogOp::Committed(id(2, 6)));
        fixture.write(LogOp::Purge(id(1, 3)));
        fixture.write(LogOp::Purge(id(1, 2)));
        fixture.wait_for_sync().await;
        for power_loss in [false, true] {
            fixture.restart(power_loss).unwrap();
            let state = fixture.log.state();
            assert_eq!((state.vote, state.committed), (Some(vote(3)), Some(id(2, 6))));
            assert_eq!((state.purged, state.last), (Some(id(1, 3)), Some(id(2, 8))));
            let expected = [entries(1, 4..6), entries(2, 6..9)].concat();
            assert_eq!(fixture.log.read(0..99, u64::MAX).unwrap(), expected);
            assert_eq!(fixture.log.read(5..7, u64::MAX).unwrap(), expected[1..3]);
            assert_eq!(fixture.log.read(7..7, u64::MAX).unwrap(), []);
        }
    });
    assert!(observations.contains(&Observation::Truncated { node: 1, last: Some(id(1, 5)) }));
    assert!(observations.contains(&Observation::Purged { node: 1, upto: id(1, 3) }));
}

#[test]
fn emptied_log_continues_from_purged_position() {
    run(1, async {
        let mut fixture = LogFixture::new(None);
        fixture.write(LogOp::Append(entries(1, 0..4)));
        fixture.write(LogOp::Truncate(None));
        fixture.wait_for_sync().await;
        fixture.restart(true).unwrap();
        assert_eq!(fixture.log.state(), LogState::default());

        fixture.write(LogOp::Append(entries(2, 0..2)));
        fixture.write(LogOp::Purge(id(3, 7)));
        fixture.wait_for_sync().await;
        fixture.restart(true).unwrap();
        let state = fixture.log.state();
        assert_eq!((state.purged, state.last), (Some(id(3, 7)), Some(id(3, 7))));
        assert_eq!(fixture.log.read(0..99, u64::MAX).unwrap(), []);
        fixture.write(LogOp::Append(entries(3, 8..9)));
        fixture.write(LogOp::Truncate(None));
        assert_eq!(fixture.log.state(), state, "truncation stops at the purged position");
    });
}

/// Opening a log must make its contents durable, because the node relies on them.
#[test]
fn recovered_entries_survive_later_power_loss() {
    let mut lengths = BTreeSet::new();
    for seed in 0..200 {
        run(seed, async {
            let mut fixture = LogFixture::new(None);
            for index in 0..10 {
                fixture.write(LogOp::Append(entries(1, index..index + 1)));
                SimRuntime::sleep(Duration::from_micros(500)).await;
            }
            // The last writes have not been fsynced yet.
            fixture.restart(seed % 2 == 0).unwrap();
            let (state, log) = (fixture.log.state(), fixture.log.read(0..99, u64::MAX).unwrap());
            lengths.insert(log.len());
            for _ in 0..3 {
                fixture.restart(true).unwrap();
                assert_eq!(fixture.log.state(), state, "seed {seed}");
                assert_eq!(fixture.log.read(0..99, u64::MAX).unwrap(), log, "seed {seed}");
            }
        });
    }
    assert!(lengths.len() > 2, "too little variation between seeds: {lengths:?}");
}

#[test]
fn torn_tail_is_truncated_and_appends_continue() {
    let (mut ends, mut reached) = (BTreeSet::new(), BTreeSet::new());
    for seed in 0..300 {
        let ((), _, stats) = run(seed, async {
            let mut fixture = LogFixture::new(None);
            fixture.write(LogOp::Append(entries(1, 0..3)));
            fixture.wait_for_sync().await;
            fixture.write(LogOp::Append(entries(1, 3..30)));
            fixture.restart(true).unwrap();
            let next = fixture.log.state().last.unwrap().index + 1;
            assert_eq!(
                fixture.log.read(0..99, u64::MAX).unwrap(),
                entries(1, 0..next),
                "seed {seed}"
            );
            ends.insert(next);
            fixture.write(LogOp::Append(entries(2, next..next + 1)));
            fixture.wait_for_sync().await;
            fixture.restart(true).unwrap();
            assert_eq!(fixture.log.state().last, Some(id(2, next)), "seed {seed}");
        });
        reached.extend(stats.reached.into_keys());
    }
    assert!(ends.contains(&3) && ends.contains(&30) && ends.len() > 5, "{ends:?}");
    for torn in ["a write was torn", "sectors were written out of order"] {
        assert!(reached.contains(torn), "{reached:?}");
    }
}

#[test]
fn corruption_is_reported_with_file_and_offset() {
    for seed in 0..300 {
        run(seed, async {
            let mut fixture = LogFixture::new(None);
            fixture.write(LogOp::Append(entries(1, 0..3)));
            fixture.write(LogOp::Vote(vote(1)));
            fixture.write(LogOp::Append(entries(1, 3..4)));
            fixture.wait_for_sync().await;
            world::kill(1);
            fixture.disk.exit();
            let (file, offset) = fixture.disk.flip_bit().unwrap();
            let corrupted = fixture.disk.read_all(&file);
            world::boot(1);
            let error = SimLog::open(1, &fixture.disk, None).unwrap_err();
            match error {
                StartError::Damaged(damage) => {
                    assert_eq!(damage.file, fixture.disk.path(&file), "seed {seed}");
                    let distance = offset.abs_diff(usize::try_from(damage.offset).unwrap());
                    assert!(distance < 1_000, "seed {seed}: corrupted byte {offset}; {damage}");
                }
                // The flipped bit was in the format's name or version.
                StartError::Foreign { file: named, .. } => {
                    assert_eq!(named, fixture.disk.path(&file), "seed {seed}");
                }
                error => panic!("seed {seed}: {error}"),
            }
            assert_eq!(
                fixture.disk.read_all(&file),
                corrupted,
                "the corrupt file must not be modified"
            );
        });
    }
}

#[test]
fn fsync_failure_fails_pending_and_later_writes() {
    for seed in 0..100 {
        let ((), observed, stats) = run(seed, async {
            let mut fixture = LogFixture::new(None);
            fixture.write(LogOp::Append(entries(1, 0..1)));
            fixture.wait_for_sync().await;
            fixture.disk.fail_next_sync();
            fixture.write(LogOp::Append(entries(1, 1..2)));
            fixture.write(LogOp::Append(entries(1, 2..3)));
            fixture.wait_for_sync().await;
            assert_eq!(fixture.completions(), [(1, true), (2, false), (3, false)]);
            fixture.write(LogOp::Vote(vote(1)));
            assert_eq!(fixture.completions()[3..], [(4, false)]);
            fixture.restart(seed % 2 == 0).unwrap();
            assert!(fixture.has_acknowledged_prefix(), "seed {seed}");
            let found = (fixture.log.state(), fixture.log.read(0..99, u64::MAX).unwrap());
            fixture.restart(true).unwrap();
            let again = (fixture.log.state(), fixture.log.read(0..99, u64::MAX).unwrap());
            assert_eq!(again, found, "seed {seed}: the recovered data was not durable");
        });
        let acknowledged =
            |observed: &&Observation| matches!(observed, Observation::Promised { .. });
        assert_eq!(observed.iter().filter(acknowledged).count(), 1);
        assert_eq!(stats.reached.get("a log write failed"), Some(&1));
    }
}

#[test]
fn full_disk_fails_log_which_reopens_once_space_is_freed() {
    for seed in 0..60 {
        run(seed, async {
            let mut fixture = LogFixture::new(None);
            fixture.disk.fill(seed * 1_000);
            let mut next = 0;
            while next < 2_000 && fixture.completions().iter().all(|(_, durable)| *durable) {
                fixture.write(LogOp::Append(entries(1, next..next + 20)));
                next += 20;
                SimRuntime::sleep(Duration::from_millis(9)).await;
            }
            assert!((40..2_000).contains(&next), "the first segment is preallocated: {next}");
            fixture.restart(seed % 2 == 0).unwrap();
            assert!(fixture.has_acknowledged_prefix(), "seed {seed}");
            let next = fixture.log.state().last.unwrap().index + 1;
            fixture.write(LogOp::Append(entries(2, next..next + 300)));
            fixture.wait_for_sync().await;
            assert_eq!(fixture.completions().last(), Some(&(fixture.writes.len(), true)));
        });
    }
}

#[test]
fn power_failure_at_any_operation_keeps_acknowledged_writes() {
    let mut acknowledged = BTreeSet::new();
    for seed in 0..seed_count(60, 300) {
        run(seed, async {
            let mut fixture = LogFixture::new(None);
            fixture.disk.crash_after(u32::try_from(seed % 60).unwrap());
            for index in 0..60 {
                fixture.write(LogOp::Append(entries(1, index * 9..index * 9 + 9)));
                SimRuntime::sleep(Duration::from_millis(9)).await;
            }
            assert!(!world::is_alive(1));
            acknowledged.insert(fixture.last_acknowledged());
            // The power failure has already killed the host.
            world::boot(1);
            fixture.disk.boot();
            fixture.log = SimLog::open(1, &fixture.disk, None).unwrap();
            assert!(fixture.has_acknowledged_prefix(), "seed {seed}: {:?}", fixture.log.state());
        });
    }
    assert!(acknowledged.contains(&0) && acknowledged.len() > 10, "{acknowledged:?}");
}

/// Creating a log takes many disk operations. Whichever one is interrupted, the next process must
/// be able to open or recreate the log.
#[test]
fn survives_power_failure_during_creation() {
    let mut interrupted = 0;
    for seed in 0..400 {
        run(seed, async {
            world::boot(1);
            let disk = SimDisk::new(1, ms(2, 8));
            disk.crash_after(u32::try_from(seed % 40).unwrap());
            let created = SimLog::open(1, &disk, None).is_ok();
            interrupted += u32::from(!created);
            disk.crash();
            world::kill(1);
            world::boot(1);
            disk.boot();
            let log = SimLog::open(1, &disk, None).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
            assert_eq!(log.state(), LogState::default());
        });
    }
    assert!((100..400).contains(&interrupted), "{interrupted}");
}

/// The number of seeds to run: `few` by default, or `all` if `SIXBELLS_LONG` is 1.
fn seed_count(few: u64, all: u64) -> u64 {
    if std::env::var("SIXBELLS_LONG").is_ok_and(|value| value == "1") { all } else { few }
}
