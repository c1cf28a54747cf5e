//! Deeply nested values are either rejected or stored. They never abort the process.

use serde::{Deserialize, Serialize, Serializer};
use sixbells::{Encoding, Refusal, StateMachine, Table};
use tempfile::TempDir;

use crate::support::{
    free_ports,
    real_time::{self, single_node},
    with_retries,
};

/// Serializes as a value of the given depth, but needs no recursion to build or drop.
#[derive(Clone, Debug, Deserialize)]
enum Nested {
    End,
    Variant(Box<Nested>),
    #[serde(skip)]
    Variants(u32),
    #[serde(skip)]
    Options(u32),
}

impl Serialize for Nested {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let inner = match self {
            Self::Variant(inner) => &**inner,
            Self::Variants(depth @ 1..) => &Self::Variants(depth - 1),
            Self::Options(depth @ 1..) => return out.serialize_some(&Self::Options(depth - 1)),
            _ => return out.serialize_unit_variant("Nested", 0, "End"),
        };
        out.serialize_newtype_variant("Nested", 1, "Variant", inner)
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct BincodeSink;

impl StateMachine for BincodeSink {
    const ENCODING: Encoding = Encoding::Bincode;
    type Command = Nested;
    type Response = ();
    type Query = Nested;
    type Answer = ();

    fn apply(&mut self, _: Nested) {}
    fn query(&self, _: Nested) {}
}

#[tokio::test]
async fn a_value_that_would_overflow_the_stack_is_rejected() {
    let dir = TempDir::new().unwrap();
    let node = single_node::<BincodeSink>(&dir).start().await.unwrap();
    let handle = node.handle();
    // MessagePack's limit of 128 levels does not apply to bincode.
    with_retries(async || handle.write(Nested::Variants(150)).await).await;
    for value in [Nested::Variants(1_000_000), Nested::Options(1_000_000)] {
        for result in [handle.write(value.clone()).await, handle.read(value).await] {
            let error = result.unwrap_err();
            assert_eq!(error.refusal(), Some(Refusal::Invalid), "{error}");
            assert!(error.to_string().contains("nested too deeply"), "{error}");
        }
    }
}

/// Stores each command a few levels down, in a field or in a table row.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Archive {
    field: Vec<Vec<Nested>>,
    rows: Table<u64, Vec<Vec<Nested>>>,
}

impl StateMachine for Archive {
    /// The value, and the key of its row if it belongs in the table.
    type Command = (Nested, Option<u64>);
    type Response = ();
    type Query = ();
    type Answer = usize;

    fn apply(&mut self, (value, key): Self::Command) {
        match key {
            Some(key) => drop(self.rows.insert(key, vec![vec![value]])),
            None => self.field.push(vec![value]),
        }
    }

    fn query(&self, (): ()) -> usize {
        self.field.len() + self.rows.iter().map(|(_, row)| row.len()).sum::<usize>()
    }
}

/// With the tuple around it, the deepest command that is accepted.
const DEEPEST: Nested = Nested::Variants(127);

#[tokio::test]
async fn the_deepest_command_survives_snapshots_and_backups() {
    let [dir, restored, backups] = [(); 3].map(|()| TempDir::new().unwrap());
    let node = single_node::<Archive>(&dir).start().await.unwrap();
    for (key, row) in [("field", None), ("row", Some(1))] {
        with_retries(async || node.handle().write_once_checked(key, (DEEPEST, row)).await).await;
        node.snapshot().await.unwrap();
    }
    let error = node.handle().write((Nested::Variants(128), None)).await.unwrap_err();
    assert!(error.to_string().contains("128 levels"), "{error}");
    let backup = backups.path().join("backup");
    node.backup(&backup).await.unwrap();
    node.shutdown().await;

    for builder in [single_node::<Archive>(&dir), single_node(&restored).restore(&backup)] {
        let node = builder.start().await.unwrap();
        assert_eq!(with_retries(async || node.handle().read(()).await).await, 2);
    }
}

#[tokio::test]
async fn a_deep_state_with_tables_is_saved_while_a_member_is_down() {
    let dirs = [(); 3].map(|()| TempDir::new().unwrap());
    let addrs = free_ports(3);
    let start = async |index: usize| {
        let builder = real_time::builder::<Archive>(index as u64 + 1).peers((1..).zip(&addrs));
        builder.data_dir(dirs[index].path()).start().await.unwrap()
    };

    let nodes = [start(0).await, start(1).await, start(2).await];
    for node in &nodes {
        with_retries(async || node.handle().read(()).await).await;
    }
    for node in nodes {
        node.shutdown().await;
    }

    // After the restart, these two have never heard from the third.
    let nodes = [start(0).await, start(1).await];
    for (key, row) in [("row", Some(1)), ("field", None)] {
        with_retries(async || nodes[0].handle().write_once_checked(key, (DEEPEST, row)).await)
            .await;
        nodes[0].snapshot().await.unwrap();
    }

    let third = start(2).await;
    assert_eq!(with_retries(async || third.handle().read(()).await).await, 2);
}
