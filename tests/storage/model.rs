//! Model-based tests: applies scripted and random writes to a log, and compares it with an
//! in-memory log before and after reopening.

use std::{
    sync::{
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
};

use sixbells::storage::{LogEngine, MemoryLog, Vote, open_log};

use crate::support::*;

/// Covers the edge cases of every kind of write, reopening the log after each. Acknowledged data
/// must be unchanged, and removed entries must not reappear.
#[test]
fn every_write_survives_reopening() {
    let vote = |term, voted_for, committed| Step::Vote(Vote { term, voted_for, committed });
    let entries = |term, range: std::ops::Range<u64>| {
        Step::Append(range.map(|index| record(term, index, 100)).collect())
    };
    let script = [
        vote(1, 1, false),
        vote(2, 2, false),
        // Another candidate won this term.
        vote(2, 3, true),
        entries(1, 0..1),
        entries(1, 1..20),
        Step::Append(vec![]),
        Step::Truncate(Some(id(1, 30))),
        Step::Truncate(Some(id(1, 19))),
        Step::Truncate(Some(id(1, 12))),
        entries(2, 13..18),
        Step::Committed(id(2, 14)),
        Step::Purge(id(1, 5)),
        Step::Purge(id(1, 3)),
        // Truncate in the middle of a batch.
        Step::Truncate(Some(id(2, 15))),
        Step::Append(vec![record(3, 16, 0), record(3, 17, 3 << 20), record(3, 18, 70_000)]),
        Step::Truncate(Some(id(3, 17))),
        Step::Purge(id(3, 16)),
        vote(7, 1, true),
        Step::Truncate(Some(id(3, 16))),
        entries(4, 17..30),
        Step::Truncate(None),
        entries(9, 17..40),
        // Install a peer's snapshot, which has an earlier term and ends beyond the log.
        Step::Purge(id(8, 100)),
        entries(9, 101..120),
        Step::Purge(id(9, 119)),
        entries(9, 120..121),
    ];
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let model = MemoryLog::new();
        for (i, step) in script.iter().enumerate() {
            let log = open(engine, dir.path()).unwrap();
            step.apply(&*log);
            step.apply(&model);
            assert_same(&*log, &model, &format!("{engine}, step {i}"));
            drop(log);
            let log = open(engine, dir.path()).unwrap();
            assert_same(&*log, &model, &format!("{engine}, reopened after step {i}"));
        }
    }
}

/// Runs long random scripts with segment rollover, several writes in flight, and reopening.
#[test]
fn random_scripts_match_in_memory_model() {
    for engine in ENGINES {
        let mut rng = seeded_rng("random_scripts", 11);
        let dir = tempfile::tempdir().unwrap();
        let model = MemoryLog::new();
        for round in 0..8 {
            let log = open(engine, dir.path()).unwrap();
            assert_same(&*log, &model, &format!("{engine}, reopened in round {round}"));
            for _ in 0..60 {
                let step = Step::random(&mut rng, &*log, 2000);
                step.submit(&*log, Box::new(|result| result.unwrap()));
                step.apply(&model);
            }
            assert_same(&*log, &model, &format!("{engine}, in flight in round {round}"));
            wait_durable(|done| log.append(vec![], done)).unwrap();
            assert_same(&*log, &model, &format!("{engine}, round {round}"));
        }
    }
}

/// A read can start while a truncation is still queued. sled then rewrites the slot being read.
#[test]
fn queued_truncation_does_not_fail_reads_of_other_entries() {
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let fill = Step::Append((0..100).map(|i| record(1, i, 600)).collect());
        fill.apply(&*open(engine, dir.path()).unwrap());
        let log = open(engine, dir.path()).unwrap();

        for round in 0..40 {
            // Hold the writer in a callback until the readers have started.
            let (release, released) = mpsc::channel();
            let (hold, held) = mpsc::channel();
            let wait = move |_| {
                hold.send(()).unwrap();
                released.recv().unwrap();
            };
            log.purge(id(1, round), Box::new(wait));
            held.recv().unwrap();
            log.truncate_after(Some(id(1, 98 - round)), Box::new(Result::unwrap));

            let is_done = AtomicBool::new(false);
            thread::scope(|scope| {
                for _ in 0..4 {
                    scope.spawn(|| {
                        while !is_done.load(Ordering::Relaxed) {
                            assert_eq!(log.read(50..51, 0).unwrap(), [record(1, 50, 600)]);
                        }
                    });
                }
                release.send(()).unwrap();
                let flushed = wait_durable(|done| log.append(vec![], done));
                is_done.store(true, Ordering::Relaxed);
                flushed.unwrap();
            });
        }
    }
}

/// A read returns the existing entries that fit in the byte limit, but always at least one of them.
#[test]
fn reads_respect_byte_limit_and_log_bounds() {
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let fill = Step::Append((0..50).map(|i| record(1, i, 100)).collect());
        fill.apply(&*open(engine, dir.path()).unwrap());
        let log = open(engine, dir.path()).unwrap();
        Step::Append((50..100).map(|i| record(1, i, 100)).collect()).apply(&*log);
        let count = |range, bytes| log.read(range, bytes).unwrap().len();
        assert_eq!(count(0..100, u64::MAX), 100, "{engine}");
        assert_eq!(count(45..55, u64::MAX), 10, "spans entries on disk and in memory");
        assert_eq!(count(0..100, 0), 1);
        assert_eq!(count(0..100, 1000), 10);
        assert_eq!(count(45..100, 1000), 10);
        assert_eq!(count(100..200, 1000), 0);
        let backwards = std::ops::Range { start: 7, end: 3 };
        assert_eq!(count(backwards, 1000), 0);
    }
}

/// Entries can be several MiB. sled would move values that large to blob files, which it does not
/// fsync.
#[test]
#[ignore = "slow: run by .ci/run"]
fn large_entries_stay_in_synced_files() {
    for engine in ENGINES {
        let mut rng = seeded_rng("large_entries", 5);
        let dir = tempfile::tempdir().unwrap();
        let (log, model) = (open_log(engine, dir.path()).unwrap(), MemoryLog::new());
        for length in [5 << 20, 64 << 10, 7 << 10, 200_000, 1 << 20] {
            let end = log.state().last.map_or(0, |last| last.index + 1);
            let step = Step::Append((end..end + 3).map(|i| record(1, i, length)).collect());
            step.apply(&*log);
            step.apply(&model);
        }
        for _ in 0..100 {
            let step = Step::random(&mut rng, &*log, 9000);
            step.apply(&*log);
            step.apply(&model);
        }
        drop(log);
        if engine == LogEngine::Sled {
            assert!(files(&dir.path().join("sled/log/blobs")).is_empty(), "unsynced files");
        }
        assert_same(&*open_log(engine, dir.path()).unwrap(), &model, "large entries");
    }
}

/// A truncation makes sled merge leaves, which can then exceed the size at which they are split.
/// sled applies a batch in random order, so the leaves differ in every round.
#[test]
#[ignore = "slow: run by .ci/run"]
fn merged_sled_leaves_stay_in_synced_files() {
    let dir = tempfile::tempdir().unwrap();
    let log = open_log(LogEngine::Sled, dir.path()).unwrap();
    for index in 0..300 {
        let entries = vec![record(1, index, 150_000), record(1, index + 1, 150_000)];
        Step::Append(entries).apply(&*log);
        Step::Truncate(Some(id(1, index))).apply(&*log);
        assert!(files(&dir.path().join("sled/log/blobs")).is_empty(), "unsynced files");
    }
}

/// Purging must reclaim disk space.
#[test]
fn regularly_purged_log_stays_small() {
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let log = open(engine, dir.path()).unwrap();
        for batch in 0..400_u64 {
            let first = batch * 32;
            Step::Append((first..first + 32).map(|i| record(1, i, 500)).collect()).apply(&*log);
            if batch > 10 {
                Step::Purge(id(1, first - 10 * 32)).apply(&*log);
            }
        }
        drop(log);
        let bytes: u64 = files(dir.path()).iter().map(|file| file.metadata().unwrap().len()).sum();
        // Of the 6.4 MB written, 160 KB are still live.
        assert!(bytes < 4 << 20, "{engine} holds {bytes} bytes");
        assert_eq!(open(engine, dir.path()).unwrap().state().last, Some(id(1, 400 * 32 - 1)));
    }
}
