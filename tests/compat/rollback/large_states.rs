//! Tests that a rollback finds one value among megabytes of rows, on real disks.

use std::{collections::BTreeMap, path::Path};

use serde::{Deserialize, Serialize};
use sixbells::{StateMachine, Table};

use crate::{
    data_dirs::found_single_node,
    support::{real_time, tar, with_retries},
};

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename = "Row")]
struct PlainRow {
    text: String,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename = "Row")]
struct TippedRow {
    text: String,
    #[serde(default)]
    tip: u32,
}

impl From<u32> for PlainRow {
    fn from(_tip: u32) -> Self {
        Self { text: "x".repeat(1_000) }
    }
}

impl From<u32> for TippedRow {
    fn from(tip: u32) -> Self {
        Self { text: "x".repeat(1_000), tip }
    }
}

/// Adds `row_count` rows to each of two collections, and tips one row of the second.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Fill {
    row_count: u32,
    tipped: Option<u32>,
}

macro_rules! build {
    ($name:ident, $rows:ty) => {
        #[derive(Clone, Default, Serialize, Deserialize)]
        #[serde(rename = "Shop")]
        struct $name {
            first: $rows,
            second: $rows,
        }

        impl StateMachine for $name {
            type Command = Fill;
            type Response = ();
            type Query = ();
            type Answer = usize;

            fn data_name() -> &'static str {
                "Shop"
            }

            fn apply(&mut self, Fill { row_count, tipped }: Fill) {
                for id in 0..row_count {
                    self.first.insert(id, 0.into());
                    self.second.insert(id, u32::from(tipped == Some(id)).into());
                }
            }

            fn query(&self, (): ()) -> usize {
                self.second.len()
            }
        }
    };
}
build!(PlainMap, BTreeMap<u32, PlainRow>);
build!(TippedMap, BTreeMap<u32, TippedRow>);
build!(PlainTable, Table<u32, PlainRow>);
build!(TippedTable, Table<u32, TippedRow>);

trait Shop: StateMachine<Command = Fill, Response = (), Query = (), Answer = usize> {}
impl<S: StateMachine<Command = Fill, Response = (), Query = (), Answer = usize>> Shop for S {}

/// Upgrades a node in `dir` and fills it. Leaves a snapshot in `data`, and the file `backup`.
async fn upgrade_and_fill<Old: Shop, New: Shop>(dir: &Path, fill: Fill) {
    found_single_node::<Old>(dir.join("data")).await;
    let node = real_time::single_node::<New>(dir.join("data")).start().await.unwrap();
    with_retries(async || node.handle().write_once_checked("fill", fill).await).await;
    node.snapshot().await.unwrap();
    node.backup(dir.join("backup")).await.unwrap();
    node.shutdown().await;
}

async fn assert_only_a_value_stops_a_rollback<Old: Shop, New: Shop>() {
    let row_count = 3_000;
    for tipped in [Some(1_500), Some(row_count - 1), None] {
        let dir = tempfile::tempdir().unwrap();
        upgrade_and_fill::<Old, New>(dir.path(), Fill { row_count, tipped }).await;

        match real_time::single_node::<Old>(dir.path().join("data")).start().await {
            Ok(node) => {
                assert_eq!(tipped, None, "the rollback has dropped a tip");
                node.shutdown().await;
            }
            Err(error) => {
                assert!(tipped.is_some() && error.to_string().contains("`Row.tip`"), "{error}");
            }
        }
    }
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn one_value_in_a_large_map_stops_a_rollback() {
    assert_only_a_value_stops_a_rollback::<PlainMap, TippedMap>().await;
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn one_value_in_a_large_table_stops_a_rollback() {
    assert_only_a_value_stops_a_rollback::<PlainTable, TippedTable>().await;
}

#[tokio::test]
async fn old_build_does_not_restore_a_table_without_a_field() {
    let dir = tempfile::tempdir().unwrap();
    let fill = Fill { row_count: 100, tipped: Some(50) };
    upgrade_and_fill::<PlainTable, TippedTable>(dir.path(), fill).await;

    let builder = real_time::single_node::<PlainTable>(dir.path().join("restored"));
    let error = builder.restore(dir.path().join("backup")).start().await.unwrap_err();
    assert!(error.to_string().contains("`Row.tip`"), "{error}");
}

/// With `SIXBELLS_KEEP`, also saves this build's fixture in that directory.
#[tokio::test]
async fn lineage_of_every_release_stops_a_rollback() {
    const FIXTURE: &str = "lineage.tar.gz";
    if let Ok(kept) = std::env::var("SIXBELLS_KEEP") {
        let dir = tempfile::tempdir().unwrap();
        let fill = Fill { row_count: 3, tipped: Some(1) };
        upgrade_and_fill::<PlainMap, TippedMap>(dir.path(), fill).await;
        tar::pack(Path::new(&kept).join(FIXTURE), dir.path(), "data");
    }

    let releases = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/data"));
    let files = releases.unwrap().map(|release| release.unwrap().path().join(FIXTURE));
    let files: Vec<_> = files.filter(|file| file.is_file()).collect();
    assert!(!files.is_empty());

    for file in files {
        let dir = tempfile::tempdir().unwrap();
        tar::unpack(&file, dir.path());
        let data = dir.path().join("data");
        // Without the schema history, only the snapshot shows that the field exists.
        std::fs::remove_file(data.join("types")).unwrap();

        let error = real_time::single_node::<PlainMap>(&data).start().await.unwrap_err();
        assert!(error.to_string().contains("`Row.tip`"), "{error}");

        let node = real_time::single_node::<TippedMap>(&data).start().await.unwrap();
        assert_eq!(with_retries(async || node.handle().read(()).await).await, 3);
        node.shutdown().await;
    }
}
