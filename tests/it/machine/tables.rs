//! Tests state machines with on-disk tables: migration, catch-up, compatibility and corruption.

use std::{collections::BTreeMap, path::Path};

use serde::{Deserialize, Serialize};
use sixbells::{
    Config, ErrorCode, Handle, StateMachine, Table,
    storage::{LogEngine, open_log},
    why::Cause,
};

use crate::support::{
    Hosts, eventually,
    real_time::{self, single_node},
    sleep_secs, tar, with_retries,
};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    item: String,
    count: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Take(u64, String),
    Cancel(u64),
}

/// The current number of orders, the number ever placed, and up to five of the orders.
type OrderSummary = (usize, u64, Vec<(u64, Order)>);

/// Defines the shop service over a given type of map.
macro_rules! shop {
    ($release:ident $map:ident $owned:expr) => {
        mod $release {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(super) struct Shop {
                orders: $map<u64, Order>,
                taken: u64,
            }

            impl StateMachine for Shop {
                type Command = Command;
                type Response = bool;
                type Query = u64;
                type Answer = OrderSummary;

                fn apply(&mut self, command: Command) -> bool {
                    match command {
                        Command::Take(id, item) => {
                            self.taken += 1;
                            let new = Order { item, count: 0 };
                            self.orders.entry(id).or_insert(new).count += 1;
                            true
                        }
                        Command::Cancel(id) => self.orders.remove(&id).is_some(),
                    }
                }

                fn query(&self, from: u64) -> OrderSummary {
                    let some = self.orders.range(from..).take(5).map($owned).collect();
                    (self.orders.len(), self.taken, some)
                }
            }
        }
    };
}
shop!(before BTreeMap |(id, order)| (*id, order.clone()));
shop!(after Table |entry| entry);

async fn place_orders<S: StateMachine<Command = Command>>(
    shop: &Handle<S>,
    ids: std::ops::Range<u64>,
) {
    for id in ids {
        let take = Command::Take(id % 100, format!("bell {id}"));
        with_retries(async || shop.write_once_checked(&format!("{id}"), take.clone()).await).await;
    }
}

fn file_names(dir: &Path) -> Vec<String> {
    let names = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    names.map(|name| name.into_string().unwrap()).collect()
}

/// Replacing a `BTreeMap` with a `Table` takes one upgrade and keeps the data. Rolling back
/// requires a backup.
#[tokio::test(flavor = "multi_thread")]
async fn map_migrates_to_table() {
    let dir = tempfile::tempdir().unwrap();
    let (data, backup) = (dir.path().join("data"), dir.path().join("shop.backup"));
    let old = single_node::<before::Shop>(&data).start().await.unwrap();
    place_orders(&old.handle(), 0..60).await;
    old.snapshot().await.unwrap();
    place_orders(&old.handle(), 60..120).await;
    let expected = old.handle().read(7).await.unwrap();
    assert_eq!((expected.0, expected.1, expected.2[0].1.count), (100, 120, 2));
    old.shutdown().await;

    for _round in 0..2 {
        let new = single_node::<after::Shop>(&data).start().await.unwrap();
        assert_eq!(new.handle().read(7).await.unwrap(), expected);
        place_orders(&new.handle(), 110..120).await;
        assert_eq!(
            new.handle().read(7).await.unwrap(),
            expected,
            "an earlier write is still deduplicated"
        );
        new.shutdown().await;
    }
    let new = single_node::<after::Shop>(&data).start().await.unwrap();
    new.snapshot().await.unwrap();
    let files = file_names(&data);
    assert!(files.iter().any(|name| name == "tables"), "{files:?}");
    assert!(!files.iter().any(|name| name.starts_with("snapshot")), "{files:?}");
    place_orders(&new.handle(), 120..150).await;
    assert!(new.handle().write(Command::Cancel(3)).await.unwrap());
    let expected = new.handle().read(0).await.unwrap();
    assert_eq!((expected.0, expected.1), (99, 150));
    new.backup(&backup).await.unwrap();
    new.shutdown().await;

    let new = single_node::<after::Shop>(&data).start().await.unwrap();
    assert_eq!(
        new.handle().read(0).await.unwrap(),
        expected,
        "the log after the checkpoint is replayed"
    );
    new.shutdown().await;

    let error = single_node::<before::Shop>(&data).start().await.unwrap_err().to_string();
    assert!(error.contains("tables") && error.contains("backup"), "{error}");
    let restored = single_node::<before::Shop>(dir.path().join("old")).restore(&backup);
    let restored = restored.start().await.unwrap();
    assert_eq!(with_retries(async || restored.handle().read(0).await).await, expected);
    restored.shutdown().await;
    let restored = single_node::<after::Shop>(dir.path().join("new")).restore(&backup);
    let restored = restored.start().await.unwrap();
    assert_eq!(with_retries(async || restored.handle().read(0).await).await, expected);
    restored.shutdown().await;
}

/// Follows the runbook. The open `tables` file and the node's memory hold the only copy.
#[tokio::test(flavor = "multi_thread")]
async fn backup_saves_tables_whose_data_directory_was_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let (data, backup) = (dir.path().join("data"), dir.path().join("shop.backup"));
    let node = single_node::<after::Shop>(&data).start().await.unwrap();
    place_orders(&node.handle(), 0..3).await;
    node.snapshot().await.unwrap();
    place_orders(&node.handle(), 3..5).await;
    let expected = node.handle().read(0).await.unwrap();

    // Rename first, because the node may create a file while the directory is being emptied.
    std::fs::rename(&data, dir.path().join("trash")).unwrap();
    std::fs::remove_dir_all(dir.path().join("trash")).unwrap();
    std::fs::create_dir(&data).unwrap();
    node.backup(&backup).await.unwrap();
    node.shutdown().await;

    let restored = single_node::<after::Shop>(dir.path().join("new")).restore(&backup);
    let restored = restored.start().await.unwrap();
    assert_eq!(with_retries(async || restored.handle().read(0).await).await, expected);
}

/// A checkpoint at shutdown would hide recent commands from the next build's replay check.
#[tokio::test(start_paused = true)]
async fn graceful_restart_replays_recent_entries() {
    let dir = tempfile::tempdir().unwrap();
    let mut hosts = Hosts::new(1, Config { command_bytes_max: 4 << 20, ..Config::default() });
    hosts.use_real_disks(dir.path());
    let node = hosts.start::<after::Shop>(1).await;

    // The next periodic checkpoint is due 5 s after this one, so the write stays unflushed.
    place_orders(&node.handle(), 1..2).await;
    node.snapshot().await.unwrap();
    node.handle().write(Command::Take(0, "x".repeat(2_000_000))).await.unwrap();
    let last = node.status().applied;

    node.shutdown().await;
    drop(node);
    let node = hosts.start::<after::Shop>(1).await;

    assert!(node.status().snapshot < last, "{:?} {last:?}", node.status());
    assert_eq!(with_retries(async || node.handle().read(2).await).await.0, 2);
    node.shutdown().await;
}

/// Every checkpoint rewrites all idempotency keys, so it must wait for as many bytes of changes.
#[tokio::test(start_paused = true)]
async fn small_changes_do_not_rewrite_a_larger_state() {
    let dir = tempfile::tempdir().unwrap();
    let mut hosts = Hosts::new(1, Config { command_bytes_max: 4 << 20, ..Config::default() });
    hosts.use_real_disks(dir.path());
    let node = hosts.start::<after::Shop>(1).await;
    let shop = node.handle();

    // A checkpoint holds each key twice, so these take about 1.6 MB.
    for batch in 0..30 {
        let keys = (0..100).map(|nth| format!("{batch:0125}{nth:0125}"));
        let writes = keys.map(|key| shop.write_once_checked(key, Command::Cancel(0)));
        futures_util::future::try_join_all(writes).await.unwrap();
    }
    node.snapshot().await.unwrap();
    let checkpoint = node.status().snapshot;

    shop.write(Command::Take(1, "x".repeat(1_200_000))).await.unwrap();
    sleep_secs(30).await;
    assert_eq!(node.status().snapshot, checkpoint);

    shop.write(Command::Take(2, "x".repeat(1_200_000))).await.unwrap();
    eventually("the changes are flushed", || node.status().snapshot > checkpoint).await;
    node.shutdown().await;
}

/// A lagging member receives the state as a snapshot file and loads it into its own tables.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run by .ci/run"]
async fn lagging_member_receives_tables_in_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config {
        snapshot_entries: 20,
        log_keep_entries: 5,
        state_hash_entries: 10,
        ..real_time::cluster_config()
    };
    let mut hosts = Hosts::new(3, config);
    hosts.use_real_disks(dir.path());
    let mut start = async |id: u64| {
        let mut environment = hosts.environment(id);
        environment.log = open_log(LogEngine::Wal, &dir.path().join(id.to_string())).unwrap();
        hosts.builder::<after::Shop>(id).start_on(environment).await.unwrap()
    };

    let mut nodes = vec![start(1).await, start(2).await, start(3).await];
    let shop = nodes[0].handle();
    place_orders(&shop, 0..50).await;

    nodes.pop().unwrap().shutdown().await;
    place_orders(&shop, 50..300).await;
    eventually("the log is purged after checkpoints", || {
        nodes.iter().all(|node| node.status().purged.is_some_and(|purged| purged.index > 100))
    })
    .await;

    nodes.push(start(3).await);
    place_orders(&shop, 300..340).await;
    let expected = shop.read(0).await.unwrap();
    assert_eq!((expected.0, expected.1), (100, 340));
    let caught_up = || nodes[0].status().applied == nodes[2].status().applied;
    eventually("node 3 has caught up", caught_up).await;
    assert_eq!(nodes[2].handle().read_local(0).await.unwrap(), expected);

    let files = file_names(&dir.path().join("3"));
    assert!(files.iter().any(|name| name == "tables"), "{files:?}");
    let no_warnings = || nodes.iter().all(|node| node.status().warnings.is_empty());
    eventually("the warnings clear", no_warnings).await;
    for node in nodes {
        node.shutdown().await;
    }
}

/// Opens the table fixtures of released builds. With `SIXBELLS_KEEP` set, also saves a fixture for
/// this build, as described in `tests/compat/released.rs`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run by .ci/run"]
async fn tables_of_every_release_are_readable() {
    const FIXTURE: &str = "tables.tar.gz";
    let dir = tempfile::tempdir().unwrap();
    let node = single_node::<after::Shop>(dir.path().join("shop")).start().await.unwrap();
    place_orders(&node.handle(), 0..150).await;
    node.snapshot().await.unwrap();
    place_orders(&node.handle(), 150..180).await;
    let expected = node.handle().read(95).await.unwrap();
    node.shutdown().await;
    if let Ok(kept) = std::env::var("SIXBELLS_KEEP") {
        tar::pack(Path::new(&kept).join(FIXTURE), dir.path(), "shop");
    }

    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compat/data");
    let releases = std::fs::read_dir(released).unwrap().map(|release| release.unwrap().path());
    let kept: Vec<_> =
        releases.map(|path| path.join(FIXTURE)).filter(|path| path.is_file()).collect();
    assert!(!kept.is_empty());
    for file in kept {
        let dir = tempfile::tempdir().unwrap();
        tar::unpack(&file, dir.path());
        let node = single_node::<after::Shop>(dir.path().join("shop")).start().await.unwrap();
        assert_eq!(node.handle().read(95).await.unwrap(), expected, "{}", file.display());
        place_orders(&node.handle(), 170..180).await;
        assert_eq!(
            node.handle().read(95).await.unwrap(),
            expected,
            "an earlier write is still deduplicated"
        );
        node.shutdown().await;
    }
}

/// A corrupt page must stop the node and show up in `why`, not just fail each query that reads it.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_page_found_by_query_stops_node() {
    let dir = tempfile::tempdir().unwrap();
    let node = single_node::<after::Shop>(dir.path()).start().await.unwrap();
    for id in 0..100 {
        let take = Command::Take(id, format!("bell {id:03} {}", "x".repeat(300)));
        with_retries(async || {
            node.handle().write_once_checked(format!("{id}"), take.clone()).await
        })
        .await;
    }
    node.snapshot().await.unwrap();
    node.shutdown().await;

    let file = dir.path().join("tables");
    let mut bytes = std::fs::read(&file).unwrap();
    let contains_row = |page: &&mut [u8]| page.windows(8).any(|text| text == b"bell 057");
    // The fourth byte of a page is part of its row count.
    bytes.chunks_mut(4_096).filter(contains_row).for_each(|page| page[3] ^= 0x40);
    std::fs::write(&file, bytes).unwrap();

    let node = single_node::<after::Shop>(dir.path()).start().await.unwrap();
    let failed = node.handle().read_local(57).await.unwrap_err();
    assert_eq!(failed.code(), ErrorCode::Damaged, "{failed}");
    assert!(!node.alive().is_ok());
    assert_eq!(node.why().await.findings[0].cause, Cause::DamagedDisk);
    assert!(node.stopped().await.contains("tables"));
}

/// The background scrub must find corruption in rows that no query reads.
#[tokio::test(flavor = "multi_thread")]
async fn corruption_found_by_scrub_stops_node() {
    let dir = tempfile::tempdir().unwrap();
    let node = single_node::<after::Shop>(dir.path()).start().await.unwrap();
    place_orders(&node.handle(), 0..100).await;
    node.snapshot().await.unwrap();
    node.shutdown().await;

    let file = dir.path().join("tables");
    let mut bytes = std::fs::read(&file).unwrap();
    let offset = bytes.windows(7).position(|text| text == b"bell 57").unwrap();
    bytes[offset] ^= 1;
    std::fs::write(&file, bytes).unwrap();

    let node = single_node::<after::Shop>(dir.path()).start().await.unwrap();
    eventually("the scrub finds the corrupt row", || !node.alive().is_ok()).await;
    let reason = node.stopped().await;
    assert!(
        reason.contains(&file.display().to_string()) && reason.contains("checksum"),
        "{reason}"
    );

    node.shutdown().await;
    let error = single_node::<after::Shop>(dir.path()).start().await.unwrap_err();
    assert!(error.to_string().contains("Replace this node"), "{error}");
}
