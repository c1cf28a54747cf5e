//! Tests of the simulated disk's fault model. Each test runs on host 1 of a separate simulation.

use std::collections::BTreeSet;

use super::*;
use crate::sim::world::{RunStats, Settings, World};

type SharedObservations = Arc<Mutex<Vec<Observation>>>;

fn ms(from: u64, to: u64) -> Range<Duration> {
    Duration::from_millis(from)..Duration::from_millis(to)
}

/// Runs `main` with an empty disk in a new simulation.
fn run<T>(seed: u64, main: impl FnOnce(&SimDisk) -> T) -> T {
    run_observed(seed, main).0
}

fn run_observed<T>(seed: u64, main: impl FnOnce(&SimDisk) -> T) -> (T, Vec<Observation>, RunStats) {
    let observations = SharedObservations::default();
    let sink = observations.clone();
    let observer = Box::new(move |_, observation: &Observation| {
        sink.lock().unwrap().push(observation.clone());
        false
    });
    let settings = Settings { seed, observer: Some(observer), ..Settings::default() };
    let (result, stats) = World::run(settings, async {
        world::boot(1);
        main(&SimDisk::new(1, ms(10, 20)))
    });
    let observations = observations.lock().unwrap().clone();
    (result.unwrap(), observations, stats)
}

fn read(disk: &SimDisk, name: &str) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    disk.open(name)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Creates a file without an fsync.
fn create(disk: &SimDisk, name: &str, bytes: &[u8]) -> Box<dyn DiskFile> {
    let mut file = disk.create(name).unwrap();
    file.write_all(bytes).unwrap();
    file
}

/// Creates a file, and fsyncs both the file and its directory.
fn create_durable(disk: &SimDisk, name: &str, bytes: &[u8]) -> Box<dyn DiskFile> {
    let mut file = create(disk, name, bytes);
    file.sync().unwrap();
    disk.sync_names().unwrap();
    file
}

fn lose_power(disk: &SimDisk) {
    disk.crash();
    disk.boot();
}

#[test]
fn process_exit_keeps_unsynced_writes() {
    for seed in 0..50 {
        run(seed, |disk| {
            drop(create(disk, "a", b"one"));
            drop(create(disk, "b", b"two"));
            drop(create(disk, "c", b"three"));
            disk.rename("a", "d").unwrap();
            disk.remove("b").unwrap();
            disk.exit();
            assert_eq!(disk.names().unwrap(), ["c", "d"]);
            assert_eq!(read(disk, "c").unwrap(), b"three");
            assert_eq!(read(disk, "d").unwrap(), b"one");
        });
    }
}

/// After two unsynced writes, each sector independently holds one of the versions that it has had.
#[test]
fn power_loss_keeps_any_version_of_dirty_sectors() {
    let sector = |version: u8| vec![version; content::SECTOR_BYTES];
    let file = |versions: [u8; 4]| versions.map(sector).concat();
    let mut outcomes = BTreeSet::new();
    for seed in 0..3_000 {
        outcomes.insert(run(seed, |disk| {
            drop(create_durable(disk, "file", &file([1; 4])));
            let inode = disk.lock().fs.file("file").unwrap().0;
            disk.write(inode, &file([2; 4])[content::SECTOR_BYTES..], Some(content::SECTOR_BYTES))
                .unwrap();
            disk.write(
                inode,
                &file([3; 4])[2 * content::SECTOR_BYTES..],
                Some(2 * content::SECTOR_BYTES),
            )
            .unwrap();
            lose_power(disk);
            let bytes = read(disk, "file").unwrap();
            let versions: Vec<u8> = bytes.iter().step_by(content::SECTOR_BYTES).copied().collect();
            assert_eq!(bytes, versions.iter().copied().map(sector).collect::<Vec<_>>().concat());
            versions
        }));
    }
    let expected: BTreeSet<Vec<u8>> =
        (0..18).map(|n| vec![1, 1 + n % 2, 1 + n / 2 % 3, 1 + n / 6 % 3]).collect();
    assert_eq!(outcomes, expected);
}

#[test]
fn unsynced_append_may_be_truncated_or_zeroed() {
    let (mut lengths, mut holes) = (BTreeSet::new(), 0);
    for seed in 0..1_000 {
        run(seed, |disk| {
            let mut file = create_durable(disk, "file", &[1; 700]);
            file.write_all(&[2; 1_300]).unwrap();
            lose_power(disk);
            let recovered = read(disk, "file").unwrap();
            assert!(recovered.starts_with(&[1; 700]) && recovered.len() <= 2_000, "seed {seed}");
            assert!(recovered[700..].iter().all(|byte| [0, 2].contains(byte)), "seed {seed}");
            lengths.insert(recovered.len());
            holes += u32::from(recovered[700..].contains(&0));
        });
    }
    assert!(lengths.contains(&700) && lengths.contains(&2_000) && lengths.len() > 100);
    assert!(holes > 50, "{holes}");
}

#[test]
fn unsynced_length_change_survives_whole_or_not_at_all() {
    let length_after_power_loss = |_: &SimDisk| {
        let mut file = content::FileContent::default();
        file.set_length(1_000);
        file.sync();
        file.set_length(2_000);
        file.set_length(4_000);
        file.set_length(3_000);
        file.lose_power();
        file.bytes.len()
    };
    let lengths: BTreeSet<_> = (0..200).map(|seed| run(seed, length_after_power_loss)).collect();
    assert_eq!(lengths, [1_000, 2_000, 3_000].into());
}

#[test]
fn repeated_power_loss_never_grows_a_file() {
    for seed in 0..100 {
        run(seed, |disk| {
            let mut file = create_durable(disk, "file", b"kept");
            file.write_all(b"torn").unwrap();
            let mut before = 8;
            for _ in 0..5 {
                lose_power(disk);
                let recovered = read(disk, "file").unwrap();
                assert!(
                    recovered.starts_with(b"kept") && recovered.len() <= before,
                    "seed {seed}: {recovered:?}"
                );
                before = recovered.len();
            }
        });
    }
}

#[test]
fn any_subset_of_unsynced_directory_updates_survives() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..200 {
        run(seed, |disk| {
            create_durable(disk, "from", b"moved");
            create_durable(disk, "old", b"removed");
            create(disk, "new", b"created").sync().unwrap();
            disk.rename("from", "to").unwrap();
            disk.remove("old").unwrap();
            lose_power(disk);
            let names = disk.names().unwrap();
            let contents =
                [("from", "moved"), ("to", "moved"), ("old", "removed"), ("new", "created")];
            for (name, content) in contents {
                if names.iter().any(|existing| existing == name) {
                    assert_eq!(read(disk, name).unwrap(), content.as_bytes(), "seed {seed}");
                } else {
                    assert_eq!(read(disk, name).unwrap_err().kind(), io::ErrorKind::NotFound);
                }
            }
            let both = names.iter().filter(|name| ["from", "to"].contains(&name.as_str())).count();
            assert_eq!(both, 1, "a file that is renamed always has a name: {names:?}");
            outcomes.insert(names.clone());

            lose_power(disk);
            assert_eq!(disk.names().unwrap(), names, "surviving entries are durable");
        });
    }
    assert_eq!(outcomes.len(), 8, "each of three updates may survive independently: {outcomes:?}");
}

#[test]
fn synced_directory_updates_survive_power_loss() {
    for seed in 0..100 {
        run(seed, |disk| {
            create_durable(disk, "a", b"old");
            create_durable(disk, "b", b"other");
            create(disk, "a", b"new").sync().unwrap();
            disk.remove("b").unwrap();
            disk.rename("a", "c").unwrap();
            disk.sync_names().unwrap();
            lose_power(disk);
            assert_eq!(disk.names().unwrap(), ["c"], "seed {seed}");
            assert_eq!(read(disk, "c").unwrap(), b"new", "seed {seed}");
        });
    }
}

#[test]
fn rename_replaces_file_atomically() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..100 {
        outcomes.insert(run(seed, |disk| {
            create_durable(disk, "file", b"old");
            create(disk, "temporary", b"new").sync().unwrap();
            disk.sync_names().unwrap();
            disk.rename("temporary", "file").unwrap();
            lose_power(disk);
            read(disk, "file").unwrap()
        }));
    }
    assert_eq!(outcomes, BTreeSet::from([b"old".to_vec(), b"new".to_vec()]));
}

#[test]
fn retried_fsync_does_not_restore_lost_sectors() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..200 {
        for (power_loss, retry) in [(false, false), (false, true), (true, false), (true, true)] {
            run(seed, |disk| {
                let mut file = create_durable(disk, "file", &[1; 2 * content::SECTOR_BYTES]);
                let mut other = create_durable(disk, "other", b"");
                let inode = disk.lock().fs.file("file").unwrap().0;
                let new = [2; 2 * content::SECTOR_BYTES];
                disk.write(inode, &new, Some(0)).unwrap();
                disk.fail_next_sync();
                assert!(file.sync().is_err());
                assert_eq!(read(disk, "file").unwrap(), new, "the data is still cached");
                other.write_all(b"safe").unwrap();
                other.sync().unwrap();
                if retry {
                    file.sync().unwrap();
                }
                match power_loss {
                    true => lose_power(disk),
                    false => disk.exit(),
                }
                let found = read(disk, "file").unwrap();
                outcomes.insert((found[0], found[content::SECTOR_BYTES]));
                lose_power(disk);
                assert_eq!(read(disk, "file").unwrap(), found, "seed {seed}: data was not durable");
                assert_eq!(read(disk, "other").unwrap(), b"safe", "only one sync failed");
            });
        }
    }
    assert_eq!(outcomes, BTreeSet::from([(1, 1), (1, 2), (2, 1), (2, 2)]));
}

#[test]
fn full_disk_writes_prefix_and_fails() {
    run(1, |disk| {
        let mut file = create_durable(disk, "file", b"kept");
        disk.fill(6);
        file.write_all(b"1234").unwrap();
        let full = file.write_all(b"5678").unwrap_err();
        assert_eq!(full.kind(), io::ErrorKind::StorageFull);
        assert_eq!(read(disk, "file").unwrap(), b"kept123456");
        let inode = disk.lock().fs.file("file").unwrap().0;
        disk.write(inode, b"KEPT", Some(0)).unwrap();
        disk.write(inode, b"kept", Some(0)).unwrap();
        file.sync().unwrap();
        disk.free();
        file.write_all(b"78").unwrap();
        lose_power(disk);
        assert!(read(disk, "file").unwrap().starts_with(b"kept123456"), "it was synced");
    });
}

/// Runs four steps, which take five disk operations, and returns whether each step succeeded.
fn run_four_steps(disk: &SimDisk) -> Vec<bool> {
    let inode = disk.lock().fs.file("file").unwrap().0;
    let mut file = SimFile { disk: disk.clone(), file: inode };
    vec![
        file.write_all(b"0123456789").is_ok(),
        file.sync().is_ok(),
        disk.rename("file", "moved").and_then(|()| disk.rename("moved", "file")).is_ok(),
        disk.sync_names().is_ok(),
    ]
}

#[test]
fn scheduled_power_failure_disables_disk_until_boot() {
    // The third step renames the file twice, so it counts as two operations.
    for (allowed, done) in [(0, 0), (1, 1), (2, 2), (3, 2), (4, 3)] {
        let ((), _, stats) = run_observed(allowed.into(), |disk| {
            create_durable(disk, "file", b"kept");
            disk.crash_after(allowed);
            let expected: Vec<bool> = (0..4).map(|at| at < done).collect();
            assert_eq!(run_four_steps(disk), expected, "after {allowed}");
            assert!(!world::is_alive(1), "a power failure kills the host");
            assert!(disk.create("new").is_err() && disk.remove("file").is_err());
            assert!(disk.names().is_err(), "reads fail without power");
            assert!(disk.open("file").is_err());
            disk.exit();
            assert!(disk.names().is_err(), "a process exit does not restore power");

            world::boot(1);
            disk.boot();
            assert!(
                read(disk, "file").or_else(|_| read(disk, "moved")).unwrap().starts_with(b"kept")
            );
            drop(create(disk, "file", b""));
            assert_eq!(run_four_steps(disk), [true; 4], "the power fails only once");
        });
        assert!(stats.panics.is_empty());
    }
}

#[test]
fn power_failure_tears_write() {
    let mut lengths = BTreeSet::new();
    for seed in 0..500 {
        let recovered = run(seed, |disk| {
            let mut file = create_durable(disk, "file", b"");
            disk.crash_after(0);
            file.write_all(&[1; 4 * content::SECTOR_BYTES]).unwrap_err();
            disk.boot();
            read(disk, "file").unwrap()
        });
        lengths.insert(recovered.iter().filter(|byte| **byte == 1).count() / content::SECTOR_BYTES);
    }
    assert!((0..4).all(|sectors| lengths.contains(&sectors)), "{lengths:?}");
}

#[test]
fn heal_cancels_pending_faults() {
    run(1, |disk| {
        let mut file = create_durable(disk, "file", b"");
        disk.fail_next_sync();
        disk.fill(0);
        disk.crash_after(0);
        disk.slow(1_000);
        disk.heal();
        file.write_all(b"written").unwrap();
        file.sync().unwrap();
        assert!(ms(10, 20).contains(&disk.sync_time()));
        lose_power(disk);
        assert_eq!(read(disk, "file").unwrap(), b"written");
    });
}

#[test]
fn restart_cancels_scheduled_power_failure() {
    run(1, |disk| {
        disk.crash_after(0);
        disk.exit();
        drop(create(disk, "file", b"written"));
        assert!(world::is_alive(1));
        disk.crash_after(0);
        lose_power(disk);
        drop(create(disk, "file", b"written"));
        assert!(world::is_alive(1));
    });
}

#[test]
fn bit_rot_flips_one_durable_bit_read_at_startup() {
    let mut bits = BTreeSet::new();
    for seed in 0..300 {
        run(seed, |disk| {
            assert_eq!(disk.rot(), None, "the disk is empty");
            drop(create_durable(disk, "temporary-1", b"no node reads this"));
            drop(create(disk, "other", b"not synced"));
            assert_eq!(disk.rot(), None, "temporary and unsynced data is exempt");
            drop(create_durable(disk, "file", &[0; 16]));
            assert_eq!(disk.rot().as_deref(), Some("file"));
            let corrupted: u128 =
                u128::from_le_bytes(read(disk, "file").unwrap().try_into().unwrap());
            assert_eq!(corrupted.count_ones(), 1, "seed {seed}");
            bits.insert(corrupted.trailing_zeros());
            assert_eq!(read(disk, "temporary-1").unwrap(), b"no node reads this");
            assert_eq!(read(disk, "other").unwrap(), b"not synced");
        });
    }
    assert!(bits.len() > 100, "{bits:?}");
}

#[test]
fn wipe_erases_files_and_keeps_power_state() {
    let ((), observations, _) = run_observed(1, |disk| {
        let mut lost = create_durable(disk, "file", b"synced");
        disk.crash();
        disk.wipe();
        assert!(disk.create("file").is_err(), "its power is still off");
        disk.boot();
        assert_eq!(disk.names().unwrap(), Vec::<String>::new());
        drop(create_durable(disk, "file", b"again"));
        assert!(lost.write_all(b"who").is_err(), "the handle refers to an erased file");
        lose_power(disk);
        assert_eq!(read(disk, "file").unwrap(), b"again");
    });
    assert_eq!(observations, [Observation::Wiped { node: 1 }]);
}

#[test]
fn slow_or_stalled_disk_increases_fsync_latency() {
    run(1, |disk| {
        let times: BTreeSet<Duration> = (0..50).map(|_| disk.sync_time()).collect();
        assert!(times.len() > 40 && times.iter().all(|time| ms(10, 20).contains(time)));
        disk.slow(3);
        assert!((0..50).all(|_| ms(30, 60).contains(&disk.sync_time())));
        world::stall_disk(1, Duration::from_secs(1));
        assert!((0..50).all(|_| ms(1_030, 1_060).contains(&disk.sync_time())));
        world::stall_disk(2, Duration::from_secs(9));
        assert!(ms(1_030, 1_060).contains(&disk.sync_time()), "stalls are per host");
    });
}

#[test]
fn snapshot_is_observed_on_rename() {
    let (hash, observations, stats) = run_observed(1, |disk| {
        drop(create_durable(disk, "temporary-1", b"state"));
        drop(create_durable(disk, "temporary-2", b"identity"));
        disk.rename("temporary-2", "identity").unwrap();
        disk.rename("temporary-1", "snapshot-2-1f-built").unwrap();
        digest(b"state".to_vec())
    });
    let (name, last) = ("snapshot-2-1f-built".to_owned(), LogId { term: 2, index: 31 });
    assert_eq!(observations, [Observation::Snapshot { node: 1, name, last, hash }]);
    assert_eq!(stats.reached.get("a snapshot was built"), Some(&1));
}

#[test]
fn clones_share_disk_and_readers_keep_old_contents() {
    run(1, |disk| {
        let mut file = create(disk, "file", b"before");
        let mut reader = disk.clone().open("file").unwrap();
        file.write_all(b" after").unwrap();
        disk.clone().remove("file").unwrap();
        assert_eq!(disk.names().unwrap(), Vec::<String>::new());
        file.write_all(b" it was removed").unwrap();
        let mut read = Vec::new();
        reader.read_to_end(&mut read).unwrap();
        assert_eq!(read, b"before");
        assert_eq!(disk.path("file"), PathBuf::from("(disk of node 1)/file"));
    });
}
