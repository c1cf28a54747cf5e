//! Corrupts a log at random and repairs it from an intact copy. Afterwards, the log must either
//! equal the original or still be rejected.

use std::{fs, sync::mpsc};

use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::*;
use crate::storage::{FlushCallback, LogStore, Vote, open_log_sized};

const FILE_BYTES: u64 = 8 << 10;

fn write_and_wait(write: impl FnOnce(FlushCallback)) {
    let (done, synced) = mpsc::channel();
    write(Box::new(move |result| done.send(result).unwrap()));
    synced.recv().unwrap().unwrap();
}

/// Writes three terms with commits, truncations and a purge across several segments. Returns the
/// vote and the entries.
fn write_log(dir: &Path) -> (Option<Vote>, Vec<Record>) {
    let log = open_log_sized(LogEngine::Wal, dir, FILE_BYTES).unwrap();
    let entry = |term, index: u64| Record {
        id: LogId { term, index },
        payload: format!("entry {index} of term {term}, ").repeat(1 + (index % 9) as usize).into(),
    };
    for index in 0..180 {
        let term = 1 + index / 70;
        if index % 70 == 0 {
            if index > 0 {
                let last = log.state().last;
                write_and_wait(|done| log.append(vec![entry(term - 1, index)], done));
                write_and_wait(|done| log.truncate_after(last, done));
            }
            write_and_wait(|done| {
                log.save_vote(Vote { term, voted_for: 2, committed: true }, done);
            });
        }
        write_and_wait(|done| log.append(vec![entry(term, index)], done));
        log.save_committed(LogId { term, index });
        if index == 150 {
            write_and_wait(|done| log.purge(LogId { term: 1, index: 30 }, done));
        }
    }
    vote_and_entries(&*log)
}

fn vote_and_entries(log: &dyn LogStore) -> (Option<Vote>, Vec<Record>) {
    let state = log.state();
    (state.vote, log.read(state.first_index()..state.next_index(), u64::MAX).unwrap())
}

fn repair_log(dir: &Path, peer_entries: &[Record]) {
    let mut repair = WalRepair::open(dir, &mut |_, _| {}).unwrap();
    while let Some(range) = repair.first_corrupt_range() {
        let from_peer = |wanted: Range<u64>| {
            let from_peer = peer_entries.iter().filter(|record| wanted.contains(&record.id.index));
            range.repair_from_peer(&from_peer.cloned().collect::<Vec<_>>()).ok()
        };
        let Some(bytes) = range.repair_locally().or_else(|| from_peer(range.indexes_to_fetch()?))
        else {
            return;
        };
        repair.patch(&bytes).unwrap();
    }
}

/// Corrupts the log `cases` times, and returns how often the repair succeeded.
fn count_repaired(cases: u64, corrupt: impl Fn(&mut SmallRng, &mut [u8])) -> u64 {
    let dir = tempfile::tempdir().unwrap();
    let original = write_log(dir.path());
    let paths = fs::read_dir(dir.path().join("wal/log")).unwrap().map(|file| file.unwrap().path());
    let mut files: Vec<_> = paths.map(|path| (fs::read(&path).unwrap(), path)).collect();
    files.retain(|(bytes, path)| {
        used_len(bytes) > 0 && path.extension().is_some_and(|it| it == "wal")
    });
    files.sort_by(|one, other| one.1.cmp(&other.1));
    assert!(files.len() > 2);
    let is_repaired = |seed: &u64| {
        let mut rng = SmallRng::seed_from_u64(*seed);
        let (good, path) = &files[rng.random_range(0..files.len())];
        let mut bad = good.clone();
        corrupt(&mut rng, &mut bad[..used_len(good)]);
        fs::write(path, bad).unwrap();
        repair_log(dir.path(), &original.1);
        let found = match open_log_sized(LogEngine::Wal, dir.path(), FILE_BYTES) {
            Ok(log) => Some(vote_and_entries(&*log)),
            Err(StartError::Damaged(_)) => None,
            Err(error) => panic!("seed {seed}: {error}"),
        };
        assert!(found.as_ref().is_none_or(|found| *found == original), "seed {seed}: log differs");
        fs::write(path, good).unwrap();
        found.is_some()
    };
    (0..cases).filter(is_repaired).count() as u64
}

/// The two truncated entries cannot be repaired, because no other log has them.
#[test]
#[ignore = "slow: run by .ci/run"]
fn repairs_bit_flip() {
    let flip = |rng: &mut SmallRng, bytes: &mut [u8]| {
        bytes[rng.random_range(0..bytes.len())] ^= 1 << rng.random_range(0..8);
    };
    let repaired = count_repaired(200, flip);
    assert!(repaired >= 192, "{repaired} of 200");
}

#[test]
fn repairs_lost_sector_of_entries() {
    let wipe = |rng: &mut SmallRng, bytes: &mut [u8]| {
        let sector = rng.random_range(0..bytes.len().div_ceil(512));
        let fill = if rng.random() { 0 } else { rng.random() };
        bytes.chunks_mut(512).nth(sector).unwrap().fill(fill);
    };
    let repaired = count_repaired(100, wipe);
    assert!((55..100).contains(&repaired), "{repaired} of 100");
}

/// A corrupt range may hide a truncation, so the entries on its two sides may be inconsistent.
#[test]
fn reads_never_span_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let (_, original) = write_log(dir.path());
    let repair = WalRepair::open(dir.path(), &mut |_, _| {}).unwrap();
    let (path, offset) = repair.locate(repair.scan.entries[&100].location.position).unwrap();
    let (path, mut bytes) = (path.to_owned(), fs::read(path).unwrap());
    drop(repair);
    bytes[usize::try_from(offset).unwrap() + 40] ^= 1;
    fs::write(path, bytes).unwrap();
    let repair = WalRepair::open(dir.path(), &mut |_, _| {}).unwrap();
    let read = |range| repair.entries(range, u64::MAX).unwrap();
    assert_eq!([read(90..110), read(101..110)], [&original[59..69], &original[70..79]]);
    assert_eq!([read(100..110), read(30..40)], [[], []], "returned corrupt or purged entries");
}
