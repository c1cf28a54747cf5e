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
        with_retries(async || node.handle().write_once(key, (DEEPEST, row)).await).await;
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
async fn a_deep_state_with_tables_is_saved_only_if_every_member_accepts_it() {
    let dirs = [(); 2].map(|()| TempDir::new().unwrap());
    let addrs = free_ports(2);

    let start = async |index: usize| {
        let builder = real_time::builder::<Archive>(index as u64 + 1).listen(&addrs[index]);
        let builder = if index == 0 { builder.peers([(1, &addrs[0])]) } else { builder };
        builder.data_dir(dirs[index].path()).start().await.unwrap()
    };

    let voter = start(0).await;
    let learner = start(1).await;
    with_retries(async || voter.add_reader(2, &addrs[1]).await).await;
    learner.shutdown().await;
    voter.shutdown().await;

    // After a restart, the voter does not know which build the learner runs.
    let voter = start(0).await;
    // The error names the type that is too deep. The state is checked before its rows.
    for (row, name) in [(Some(1), "Vec<"), (None, "Archive")] {
        with_retries(async || voter.handle().write((DEEPEST, row)).await).await;
        with_retries(async || match voter.snapshot().await.unwrap_err() {
            error
                if error.to_string().contains(name) && error.to_string().contains("128 levels") =>
            {
                Ok(())
            }
            error => Err(error),
        })
        .await;
    }

    let _learner = start(1).await;
    with_retries(async || voter.snapshot().await).await;
}
