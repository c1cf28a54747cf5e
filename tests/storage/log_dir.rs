//! Tests opening a log directory that is locked, has an unknown format, or belongs to another
//! engine.

use std::{
    assert_matches, fs,
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
};

use sixbells::{
    StartError,
    storage::{LogEngine, open_log},
};

use crate::support::*;

const DIR: &str = "SIXBELLS_HOLD_DIR";
const ENGINE: &str = "SIXBELLS_HOLD_ENGINE";

/// Two processes would corrupt a shared log, so the second is locked out until the first exits.
#[test]
fn directory_is_locked_against_other_processes() {
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "log_dir::subprocess_main", "--ignored", "--nocapture"])
            .env(DIR, dir.path())
            .env(ENGINE, engine.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().contains("@held")), "the child never held the log");
        match open(engine, dir.path()) {
            Err(StartError::Locked(locked)) => assert!(locked.starts_with(dir.path())),
            other => panic!("{engine}: expected a locked directory, found {other:?}"),
        }
        drop(child.stdin.take());
        child.wait().unwrap();
        open(engine, dir.path()).unwrap();
    }
}

/// The lock also applies within one process, until the log is dropped.
#[test]
fn directory_is_locked_within_process() {
    // In parallel, because the second `open` waits several seconds for the lock.
    std::thread::scope(|scope| {
        for engine in ENGINES {
            scope.spawn(move || {
                let dir = tempfile::tempdir().unwrap();
                let log = open(engine, dir.path()).unwrap();
                assert_matches!(open(engine, dir.path()), Err(StartError::Locked(_)));
                drop(log);
                open(engine, dir.path()).unwrap();
            });
        }
    });
}

#[test]
#[ignore = "not a test: started as a subprocess by the tests in this file"]
fn subprocess_main() {
    let Ok(dir) = std::env::var(DIR) else { return };
    let engine: LogEngine = std::env::var(ENGINE).unwrap().parse().unwrap();
    let log = open(engine, Path::new(&dir)).unwrap();
    println!("@held");
    // Hold the lock until the parent closes stdin.
    std::io::stdin().read_line(&mut String::new()).unwrap();
    drop(log);
}

fn expect_foreign(engine: LogEngine, dir: &Path) -> String {
    match open_log(engine, dir) {
        Err(error @ StartError::Foreign { .. }) => error.to_string(),
        other => panic!("{engine}: expected a foreign directory, found {other:?}"),
    }
}

#[test]
fn unknown_format_or_wrong_engine_is_rejected() {
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        Step::Append(vec![record(1, 0, 10)]).apply(&*open(engine, dir.path()).unwrap());
        let log_dir = dir.path().join(engine.to_string());
        let format = log_dir.join("format");
        let original_format = fs::read_to_string(&format).unwrap();

        fs::write(&format, format!("sixbells-log {engine} 9 and more that is new\n")).unwrap();
        assert!(expect_foreign(engine, dir.path()).contains("version 9"));
        fs::write(&format, "somebody else's\n").unwrap();
        expect_foreign(engine, dir.path());
        fs::remove_file(&format).unwrap();
        assert!(expect_foreign(engine, dir.path()).contains("format"));
        fs::write(&format, &original_format).unwrap();

        // Opening with the other engine must not create an empty log, which would lose the vote.
        let other = ENGINES.into_iter().find(|other| *other != engine).unwrap();
        expect_foreign(other, dir.path());
        fs::rename(&log_dir, dir.path().join(other.to_string())).unwrap();
        assert!(expect_foreign(other, dir.path()).contains(&engine.to_string()));
        fs::rename(dir.path().join(other.to_string()), &log_dir).unwrap();

        let watermark_file = log_dir.join("witness");
        let saved_watermark = fs::read(&watermark_file).unwrap();
        fs::remove_file(&watermark_file).unwrap();
        assert_eq!(
            expect_corruption(open(engine, dir.path()), "no watermark").file,
            watermark_file
        );
        fs::write(&watermark_file, &saved_watermark).unwrap();
        assert_eq!(open(engine, dir.path()).unwrap().state().last, Some(id(1, 0)));
    }
}

/// Without the watermark, a torn write cannot be told from lost data, so only a log that has neither
/// is accepted.
#[test]
fn corrupt_watermark_is_replaced_only_if_every_record_is_intact() {
    let dir = tempfile::tempdir().unwrap();
    let watermark_file = dir.path().join("wal/witness");
    let append = Step::Append(vec![record(1, 0, 10), record(1, 1, 10)]);
    append.apply(&*open(LogEngine::Wal, dir.path()).unwrap());
    let intact = fs::read(&watermark_file).unwrap();

    for corrupt in [&[0; 12][..], &[], &[7; 40]] {
        fs::write(&watermark_file, corrupt).unwrap();
        assert_eq!(open(LogEngine::Wal, dir.path()).unwrap().state().last, Some(id(1, 1)));
        assert_eq!(fs::read(&watermark_file).unwrap(), intact);
    }

    let segment = wal_segments(dir.path()).pop().unwrap();
    let records = record_bytes(&segment);
    fs::write(&segment, &records[..records.len() - 1]).unwrap();
    fs::write(&watermark_file, [0; 12]).unwrap();
    assert_eq!(expect_corruption(open(LogEngine::Wal, dir.path()), "a torn record").file, segment);
}

/// sled hides a lost suffix, which only the watermark exposes.
#[test]
fn sled_log_is_rejected_with_corrupt_watermark() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(LogEngine::Sled, dir.path()).unwrap());
    let watermark_file = dir.path().join("sled/witness");
    fs::write(&watermark_file, [0; 12]).unwrap();
    let corruption = expect_corruption(open(LogEngine::Sled, dir.path()), "no watermark");
    assert_eq!(corruption.file, watermark_file);
}

/// A crash during creation leaves files but no acknowledged data, so the log is created again.
#[test]
fn interrupted_creation_is_retried() {
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        drop(open(engine, dir.path()).unwrap());
        let log_dir = dir.path().join(engine.to_string());
        fs::rename(log_dir.join("format"), log_dir.join("creating")).unwrap();
        Step::Append(vec![record(1, 0, 10)]).apply(&*open(engine, dir.path()).unwrap());
        assert_eq!(open(engine, dir.path()).unwrap().state().last, Some(id(1, 0)));
    }
}

#[test]
fn engine_names_round_trip() {
    for engine in ENGINES {
        assert_eq!(engine.to_string().parse(), Ok(engine));
    }
    assert!("rocks".parse::<LogEngine>().is_err());
    assert_eq!(LogEngine::default(), LogEngine::Wal);
}

/// A forked child shares its parent's file descriptors until it calls `exec`. If one thread spawns
/// a process while another closes the log, the lock therefore stays held for a moment.
#[test]
fn open_waits_for_briefly_held_lock() {
    for engine in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let log = open(engine, dir.path()).unwrap();
        let (opened, closed) = std::thread::scope(|scope| {
            let closing = scope.spawn(|| {
                std::thread::park_timeout(std::time::Duration::from_millis(100));
                drop(log);
            });
            (open(engine, dir.path()), closing.join())
        });
        closed.unwrap();
        opened.unwrap();
    }
}
