//! Tests that data written by released builds can still be read in full.
//!
//! Each directory in `tests/compat/data` is named after the commit that wrote it. To add fixtures for
//! a new format, run
//! `SIXBELLS_KEEP=$PWD/tests/compat/data/<commit> cargo test --test compat -- --ignored
//! data_of_this_release`.

use std::{future::pending, path::Path, pin::pin, time::Duration};

use futures_util::future::{Either, select};
use sixbells::{
    Builder, Handle, LogEngine,
    runtime::{AsyncRuntime, TokioRuntime},
};

use tokio::sync::Notify;

use crate::support::{
    fixture_machine::{Command, Shop, check_state},
    real_time, tar, with_retries,
};

/// The directory that holds the fixtures of released builds.
const FIXTURES_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/data");

/// The environment variable that names a directory in which to save this build's fixtures.
const SAVE_DIR_VAR: &str = "SIXBELLS_KEEP";

/// The four kinds of data directory, as (name, whether it uses strong mode, log engine).
const DATA_DIR_KINDS: [(&str, bool, LogEngine); 4] = [
    ("strong-wal", true, LogEngine::Wal),
    ("strong-sled", true, LogEngine::Sled),
    ("eventual-wal", false, LogEngine::Wal),
    ("eventual-sled", false, LogEngine::Sled),
];

/// The file name of the backup within a set of fixtures.
const BACKUP: &str = "shop.backup";

async fn check_fixtures(dir: &Path) {
    if dir.join(BACKUP).is_file() {
        println!("{} {BACKUP}", dir.display());
        let node = builder(dir, "restored", LogEngine::Wal).restore(dir.join(BACKUP));
        let node = node.start().await.unwrap();
        with_retries(async || node.handle().read(()).await).await;
        check_state(&node.handle()).await;
        node.shutdown().await;
    }
    for (kind, is_strong, engine) in
        DATA_DIR_KINDS.into_iter().filter(|kind| dir.join(kind.0).is_dir())
    {
        println!("{} {kind}", dir.display());
        let node = builder(dir, kind, engine);
        if is_strong {
            let node = node.start().await.unwrap();
            check_state(&node.handle()).await;
            node.shutdown().await;
        } else {
            let node = node.start_eventual().await.unwrap();
            check_state(&node.handle()).await;
            node.shutdown().await;
        }
    }
}

fn builder(dir: &Path, kind: &str, engine: LogEngine) -> Builder<Shop> {
    real_time::single_node(dir.join(kind)).log_engine(engine)
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn data_of_every_release_is_readable() {
    let releases: Vec<_> = std::fs::read_dir(FIXTURES_DIR).unwrap().collect();
    assert!(!releases.is_empty());
    for release in releases {
        let (dir, release) = (tempfile::tempdir().unwrap(), release.unwrap().path());

        for file in std::fs::read_dir(&release).unwrap() {
            let file = file.unwrap().path();
            let name = file.file_name().unwrap().to_str().unwrap();
            if name == BACKUP {
                std::fs::copy(&file, dir.path().join(BACKUP)).unwrap();
            } else if name.ends_with(".tar.gz") {
                tar::unpack(&file, dir.path());
            }
        }

        let opened = std::fs::read_dir(dir.path()).unwrap().count();
        // The test kit's own tests replay the recorded rules.
        let has_rules = release.join("rules").is_dir();
        assert!(opened > 0 || has_rules, "{}: there is nothing to open", release.display());
        check_fixtures(dir.path()).await;
    }
}

/// Writes the commands that produce `fixture_machine::EXPECTED`.
async fn run_workload(shop: &Handle<Shop>) {
    for round in 0..300 {
        let item = format!("item {}", round % 7);
        shop.write(Command::Put { item: item.clone(), count: 5 }).await.unwrap();
        shop.write_once_checked(&format!("order {round}"), Command::Take(item, 2)).await.unwrap();
        if round % 5 == 0 {
            shop.write(Command::Note(vec![7; round])).await.unwrap();
        }
    }
}

/// Also generates the fixtures that later builds must be able to read.
#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn data_of_this_release_is_readable() {
    let dir = tempfile::tempdir().unwrap();

    for (kind, is_strong, engine) in DATA_DIR_KINDS {
        let node = builder(dir.path(), kind, engine);
        if is_strong {
            let node = node.start().await.unwrap();
            run_workload(&node.handle()).await;

            // Run a leader task, so that both the log and the snapshot contain a fencing token.
            let task_started = Notify::new();
            let leader_task = node.while_leading(async |_| {
                task_started.notify_one();
                pending::<()>().await;
            });
            assert!(matches!(
                select(pin!(leader_task), pin!(task_started.notified())).await,
                Either::Right(_)
            ));
            node.snapshot().await.unwrap();
            node.backup(dir.path().join(BACKUP)).await.unwrap();
            node.shutdown().await;
        } else {
            let node = node.start_eventual().await.unwrap();

            // After a second, the log records the protocol version and this consumer.
            for _ in 0..2 {
                let mut notices = node.revoked_answers(0);
                let polled = TokioRuntime::timeout(Duration::from_millis(1_500), notices.next());
                assert!(polled.await.is_err(), "a single node revokes nothing");
            }
            run_workload(&node.handle()).await;
            node.shutdown().await;
        }

        if let Ok(save_dir) = std::env::var(SAVE_DIR_VAR) {
            tar::pack(format!("{save_dir}/{kind}.tar.gz"), dir.path(), kind);
            std::fs::copy(dir.path().join(BACKUP), Path::new(&save_dir).join(BACKUP)).unwrap();
        }
    }

    check_fixtures(dir.path()).await;
}
