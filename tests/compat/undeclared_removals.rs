//! Tests the directories of an application that removed fields under `7095c113`, which needed no
//! entry in `MAY_LOSE`.
//!
//! The first build had `Shop.notes`, `Row.tip` and `Command::Put.tip`. It stored rows 1 and 2, took
//! a snapshot, and logged row 3. A build without those fields then ran on each directory.

use std::{collections::BTreeMap, path::Path};

use serde::{Deserialize, Serialize};
use sixbells::{StateMachine, Table};

use crate::support::{AnyNode, on_node, real_time, tar, with_retries};

const FIXTURE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/data/7095c113/undeclared-removals.tar.gz");

#[derive(Clone, Serialize, Deserialize)]
struct Row {
    sum: u32,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Put { id: u32, sum: u32 },
}

macro_rules! build {
    ($name:ident, $map:ident, $may_lose:expr) => {
        #[derive(Clone, Default, Serialize, Deserialize)]
        #[serde(rename = "Shop")]
        struct $name {
            rows: $map<u32, Row>,
        }

        impl StateMachine for $name {
            const MAY_LOSE: &[&str] = $may_lose;
            type Command = Command;
            type Response = ();
            type Query = ();
            type Answer = Vec<u32>;

            fn data_name() -> &'static str {
                "Shop"
            }

            fn apply(&mut self, Command::Put { id, sum }: Command) {
                self.rows.insert(id, Row { sum });
            }

            fn query(&self, (): ()) -> Vec<u32> {
                self.rows.iter().map(|(_, row)| row.sum).collect()
            }
        }
    };
}

const REMOVED: &[&str] = &["Command::Put.tip", "Row.tip", "Shop.notes"];

build!(UnchangedMap, BTreeMap, &[]);
build!(DeclaringMap, BTreeMap, REMOVED);
build!(UnchangedTable, Table, &[]);
build!(DeclaringTable, Table, REMOVED);

/// Asserts that `S` serves every row in `dir`, and returns what `why` says.
async fn open<S>(dir: &Path) -> String
where
    S: StateMachine<Command = Command, Response = (), Query = (), Answer = Vec<u32>>,
{
    let builder = real_time::single_node::<S>(dir);
    let node = if dir.ends_with("eventual") {
        AnyNode::Eventual(builder.start_eventual().await.unwrap())
    } else {
        AnyNode::Strong(builder.start().await.unwrap())
    };
    let shop = on_node!(&node, node => node.handle());
    assert_eq!(with_retries(async || shop.read(()).await).await, [10, 20, 30]);

    let why = on_node!(&node, node => node.why().await).to_string();
    node.shutdown().await;
    why
}

#[tokio::test]
async fn unchanged_application_starts_and_is_told_the_entries_to_add() {
    let dir = tempfile::tempdir().unwrap();
    tar::unpack(Path::new(FIXTURE), dir.path());
    let shows_entries = |why: String| REMOVED.iter().all(|path| why.contains(&format!("{path:?}")));

    // The second round rolls back the build that has the entries.
    for _ in 0..2 {
        for name in ["strong", "eventual"] {
            let data = dir.path().join("removals").join(name);
            assert!(shows_entries(open::<UnchangedMap>(&data).await), "{name}");
            assert!(!open::<DeclaringMap>(&data).await.contains("MAY_LOSE"), "{name}");
        }

        let data = dir.path().join("removals/table");
        assert!(shows_entries(open::<UnchangedTable>(&data).await));
        assert!(!open::<DeclaringTable>(&data).await.contains("MAY_LOSE"));
    }
}
