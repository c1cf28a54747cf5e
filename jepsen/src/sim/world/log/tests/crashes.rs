//! Randomized crash tests of the log, with and without injected bugs.
//!
//! Each run submits random writes, injects a disk fault, and reopens the log. The log must recover
//! a prefix of the writes that includes all acknowledged ones. Each injected bug must violate this
//! for some seed.

use std::panic::catch_unwind;

use rand::RngExt;

use super::*;
use crate::sim::world::bug_kind::LogBug;

fn random_below(end: u64) -> u64 {
    world::draw(Stream::Load, |rng| rng.random_range(0..end))
}

/// Picks a random write that is valid in the log's current state.
fn next_write(fixture: &LogFixture) -> LogOp {
    let state = fixture.log.state();
    let term = state.vote.map_or(1, |vote| vote.term);
    let next = state.last.map_or(0, |last| last.index + 1);
    let from = state.purged.map_or(0, |purged| purged.index + 1);
    let stored = fixture.log.read(from + random_below(4)..u64::MAX, 0).unwrap_or_default();
    match (random_below(10), stored.first()) {
        (0, _) => LogOp::Vote(vote(term + 1)),
        (1, Some(entry)) => LogOp::Truncate(Some(entry.id)),
        (2, Some(entry)) => LogOp::Committed(entry.id),
        (3, Some(entry)) => LogOp::Purge(entry.id),
        (4, _) => LogOp::Append(Vec::new()),
        _ => LogOp::Append(entries(term, next..next + 1 + random_below(30))),
    }
}

/// Runs one crash test, and checks what the log recovers.
async fn crash_test(bug: Option<LogBug>) -> Result<(), String> {
    let mut fixture = LogFixture::new(bug);
    let fault_at = random_below(20);
    for step in 0..20 {
        if step == fault_at {
            match random_below(4) {
                0 => fixture.disk.fail_next_sync(),
                1 => fixture.disk.fill(random_below(9_000)),
                2 => fixture.disk.crash_after(u32::try_from(random_below(30)).unwrap()),
                _ => fixture.disk.slow(4),
            }
        }
        let write = next_write(&fixture);
        fixture.write(write);
        SimRuntime::sleep(Duration::from_micros(random_below(6_000))).await;
    }
    let completions = fixture.completions();
    let numbers: Vec<usize> = completions.iter().map(|(number, _)| *number).collect();
    assert!(
        numbers.is_sorted_by(|a, b| a < b),
        "each write completes once, in order: {completions:?}"
    );
    let durable = completions.iter().position(|(_, durable)| !durable).unwrap_or(completions.len());
    assert!(completions[durable..].iter().all(|(_, durable)| !durable), "the first error is final");
    let power_loss = !world::is_alive(1) || random_below(2) == 0;
    fixture.crash(power_loss);
    if random_below(3) == 0 {
        // Fail the power again during recovery.
        fixture.disk.crash_after(u32::try_from(random_below(12)).unwrap());
        let opened = SimLog::open(1, &fixture.disk, bug);
        if let (Err(error), true) = (opened, world::is_alive(1)) {
            return Err(error.to_string());
        }
        fixture.crash(true);
    }
    fixture.log = SimLog::open(1, &fixture.disk, bug).map_err(|error| error.to_string())?;
    match fixture.has_acknowledged_prefix() {
        true => Ok(()),
        false => Err(format!(
            "acknowledged {} writes, recovered {:?}",
            fixture.last_acknowledged(),
            fixture.matching_prefixes()
        )),
    }
}

/// The bug to inject, either into the library or into the simulator's wrapper.
#[derive(Clone, Copy, Debug)]
enum BugUnderTest {
    Nothing,
    Wrapper(LogBug),
    Library(plant::Bug),
}

/// Runs a crash test for each seed, and yields its failure, if any.
fn crash_tests(injected: BugUnderTest, seeds: Range<u64>) -> impl Iterator<Item = Option<String>> {
    let (wrapper, library) = match injected {
        BugUnderTest::Nothing => (None, None),
        BugUnderTest::Wrapper(bug) => (Some(bug), None),
        BugUnderTest::Library(bug) => (None, Some(bug)),
    };
    seeds.map(move |seed| {
        plant::inject_bug(library);
        // With a bug, the next write may violate the log's preconditions and panic.
        let result = catch_unwind(|| run(seed, crash_test(wrapper)).0);
        plant::inject_bug(None);
        let failure = result.unwrap_or_else(|_| Err("the run panicked".into())).err();
        failure.map(|reason| format!("seed {seed}: {reason}"))
    })
}

#[test]
fn random_crashes_never_lose_acknowledged_writes() {
    assert_eq!(
        crash_tests(BugUnderTest::Nothing, 0..super::seed_count(200, 3_000)).flatten().next(),
        None
    );
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn crash_tests_cover_every_disk_fault() {
    let mut hashes = BTreeSet::new();
    let mut reached = BTreeSet::new();
    for seed in 0..400 {
        let (elapsed, _, stats) = run(seed, async {
            crash_test(None).await.unwrap();
            world::now()
        });
        assert!(elapsed < Duration::from_millis(150));
        hashes.insert(stats.hash);
        reached.extend(stats.reached.into_keys());
    }
    assert_eq!(hashes.len(), 400, "each seed produces a different run");
    let every_fault = [
        "a disk was full",
        "a failed fsync lost a sector",
        "a failed fsync persisted a sector",
        "sectors were written out of order",
        "a log write failed",
        "a directory update was lost",
        "an fsync failed",
        "a write was torn",
        "power failed during a disk operation",
    ];
    assert_eq!(reached, BTreeSet::from(every_fault));
}

#[test]
fn crash_tests_catch_every_injected_bug() {
    use plant::Bug as Lib;
    let wrapper = [
        LogBug::UnsyncedLog,
        LogBug::UnsyncedVote,
        LogBug::SyncErrorIgnored,
        LogBug::EnospcSwallowed,
    ];
    let library = [
        Lib::TornTail,
        Lib::TearIsDamage,
        Lib::LogFilesOverlap,
        Lib::LogNameUnsynced,
        Lib::LogFileUnsynced,
        Lib::TruncationNotDurable,
    ];
    for injected in
        wrapper.map(BugUnderTest::Wrapper).into_iter().chain(library.map(BugUnderTest::Library))
    {
        assert!(
            crash_tests(injected, 0..3_000).any(|failure| failure.is_some()),
            "{injected:?} was not detected"
        );
        assert!(
            crash_tests(injected, 0..30).any(|failure| failure.is_none()),
            "{injected:?} always fails"
        );
    }
}

/// Counts the seeds, out of 100, in which a power loss 1 ms after `next` loses acknowledged data.
fn count_losses(bug: Option<LogBug>, next: &LogOp) -> usize {
    let loses_data = |seed| {
        let next = next.clone();
        let lost = run(seed, async {
            let mut fixture = LogFixture::new(bug);
            fixture.write(LogOp::Append(entries(1, 0..2)));
            fixture.wait_for_sync().await;
            fixture.write(next);
            SimRuntime::sleep(Duration::from_millis(1)).await;
            fixture.restart(true).is_err() || !fixture.has_acknowledged_prefix()
        });
        lost.0
    };
    (0..100).filter(|seed| loses_data(*seed)).count()
}

/// If one injected bug also had another's effect, catching it would not show that its own effect is
/// detected.
#[test]
fn injected_bugs_have_distinct_effects() {
    let (append, vote) = (LogOp::Append(entries(1, 2..4)), LogOp::Vote(vote(1)));
    assert!(count_losses(Some(LogBug::UnsyncedLog), &append) > 10);
    assert_eq!(count_losses(Some(LogBug::UnsyncedLog), &vote), 0);
    assert!(count_losses(Some(LogBug::UnsyncedVote), &vote) > 10);
    assert_eq!(count_losses(Some(LogBug::UnsyncedVote), &append), 0);
    for bug in [None, Some(LogBug::SyncErrorIgnored), Some(LogBug::EnospcSwallowed)] {
        assert_eq!(count_losses(bug, &append), 0, "{bug:?}");
        assert_eq!(count_losses(bug, &vote), 0, "{bug:?}");
    }
}

/// After a failed fsync, the page cache holds data that is not on disk. A log that recovers from
/// the cache reports entries that the next power loss removes.
#[test]
fn recovery_bypasses_page_cache() {
    let lost = |bug| {
        plant::inject_bug(bug);
        let loses_data = |seed| {
            let lost = run(seed, async {
                let mut fixture = LogFixture::new(None);
                fixture.write(LogOp::Append(entries(1, 0..2)));
                fixture.wait_for_sync().await;
                fixture.disk.fail_next_sync();
                fixture.write(LogOp::Append(entries(1, 2..30)));
                fixture.wait_for_sync().await;
                fixture.restart(false).unwrap();
                let found = fixture.log.state().last;
                // The node relies on the recovered entries, so they must survive a power loss.
                fixture.restart(true).is_err() || fixture.log.state().last < found
            });
            lost.0
        };
        let lost = (0..100).filter(|seed| loses_data(*seed)).count();
        plant::inject_bug(None);
        lost
    };
    assert_eq!(lost(None), 0);
    assert!(lost(Some(plant::Bug::CacheBelieved)) > 10);
}
