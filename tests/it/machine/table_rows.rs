//! Tests that members agree on a table's rows, whenever each of them flushes.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use sixbells::{
    Config, ErrorCode, Node, StateMachine, Table,
    runtime::{AsyncRuntime, TokioRuntime},
    why::Cause,
};
use tempfile::TempDir;

use super::state_types::Shared;
use crate::support::{Cluster, Hosts, eventually, with_retries};

const HASH_ENTRIES: u64 = 10;

/// The newtype hides the conversion from the schema tracer, which takes this type for plain.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Email(#[serde(deserialize_with = "parse_email")] String);

/// Lower-cases an address, removes one trailing dot, and rejects spaces.
fn parse_email<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let email = String::deserialize(deserializer)?;
    if email.contains(' ') {
        return Err(de::Error::custom("an address has no spaces"));
    }
    Ok(email.strip_suffix('.').unwrap_or(&email).to_lowercase())
}

fn fail_if_set<S: Serializer>(is_set: &bool, serializer: S) -> Result<S::Ok, S::Error> {
    if *is_set { Err(ser::Error::custom("broken")) } else { serializer.serialize_bool(false) }
}

#[derive(Clone, Serialize, Deserialize)]
struct Users {
    emails: Table<u64, Email>,
    #[serde(serialize_with = "fail_if_set")]
    is_broken: bool,
}

impl Default for Users {
    fn default() -> Self {
        Self { emails: [(0, Email("Root@X".into()))].into(), is_broken: false }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Insert(u64, String),
    Append(u64, String),
    Remove(u64),
    SetBroken(bool),
    Ping,
}

impl StateMachine for Users {
    type Command = Command;
    type Response = ();
    type Query = u64;
    type Answer = Option<String>;

    fn apply(&mut self, command: Command) {
        match command {
            Command::Insert(id, email) => drop(self.emails.insert(id, Email(email))),
            Command::Append(id, suffix) => self.emails.get_mut(&id).unwrap().0.push_str(&suffix),
            Command::Remove(id) => drop(self.emails.remove(&id)),
            Command::SetBroken(is_broken) => self.is_broken = is_broken,
            Command::Ping => {}
        }
    }

    fn query(&self, id: u64) -> Option<String> {
        Some(self.emails.get(&id)?.0)
    }
}

impl Cluster<Users> {
    /// Starts three nodes with their tables on disk, in `dir`.
    async fn with_tables_in(dir: &TempDir) -> Self {
        let config =
            Config { state_hash_entries: HASH_ENTRIES, log_keep_entries: 1, ..Config::default() };
        let mut cluster = Self::on(Hosts::new(3, config));
        cluster.use_real_disks(dir.path());
        cluster.start_all().await;
        cluster.read(1, 0).await;
        cluster
    }

    async fn write(&self, command: Command) {
        self.nodes[&1].handle().write(command).await.unwrap();
    }

    async fn read(&self, node: u64, id: u64) -> Option<String> {
        with_retries(async || self.nodes[&node].handle().read(id).await).await
    }

    async fn assert_row(&self, id: u64, expected: &str) {
        for node in self.nodes.keys() {
            assert_eq!(self.read(*node, id).await.as_deref(), Some(expected), "node {node}");
        }
    }

    /// Writes until `condition` holds for every node, because only writes make a hash due.
    async fn write_until(&self, condition: impl Fn(&Node<Users>) -> bool) {
        for _ in 0..20 * HASH_ENTRIES {
            if self.nodes.values().all(&condition) {
                return;
            }
            self.write(Command::Ping).await;
            TokioRuntime::sleep(Duration::from_millis(10)).await;
        }
        panic!("{:?}", self.nodes.values().map(Node::status).collect::<Vec<_>>());
    }
}

#[tokio::test(start_paused = true)]
async fn normalized_row_is_the_same_before_and_after_its_flush() {
    let dir = TempDir::new().unwrap();
    let cluster = Cluster::with_tables_in(&dir).await;
    cluster.write(Command::Insert(1, "Ann@X".into())).await;
    cluster.assert_row(1, "ann@x").await;
    cluster.nodes[&3].snapshot().await.unwrap();
    cluster.assert_row(0, "root@x").await;

    cluster.write(Command::Append(1, ".ORG".into())).await;
    cluster.assert_row(1, "ann@x.org").await;
    cluster.nodes[&2].snapshot().await.unwrap();

    let last = cluster.nodes[&2].status().last_log_index;
    cluster.write_until(|node| node.status().agreed > last).await;
}

#[test]
#[should_panic(expected = "normalize it before")]
fn key_that_changes_when_it_is_read_is_reported() {
    Table::new().insert(Email("Ann@X".into()), ());
}

#[test]
fn table_outside_a_node_keeps_rows_as_inserted() {
    assert_eq!(Users::default().query(0).unwrap(), "Root@X");
}

#[tokio::test(start_paused = true)]
async fn one_unsaveable_row_among_many_is_refused_and_can_be_removed() {
    let dir = TempDir::new().unwrap();
    let cluster = Cluster::with_tables_in(&dir).await;

    // The first cannot be decoded, and the second changes each time that it is.
    for (inserted, held) in [("a b", "a b"), ("a...", "a..")] {
        let inserts = (0..100).map(|id| Command::Insert(id, "ann@x".into()));
        cluster.nodes[&1].handle().write_many(inserts.collect::<Vec<_>>()).await;
        cluster.write(Command::Insert(50, inserted.into())).await;
        cluster.assert_row(50, held).await;

        let error = cluster.nodes[&2].snapshot().await.unwrap_err().to_string();
        assert!(error.contains("cannot be saved"), "{error}");
        cluster.assert_row(50, held).await;

        cluster.write(Command::Remove(50)).await;
        assert_eq!(cluster.read(2, 50).await, None);
        cluster.nodes[&2].snapshot().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn why_names_the_table_whose_row_blocks_a_snapshot_transfer() {
    let dir = TempDir::new().unwrap();
    let mut cluster = Cluster::with_tables_in(&dir).await;
    cluster.shut_down(3).await;
    let last = cluster.nodes[&1].status().last_log_index.unwrap();
    cluster.write_until(|node| node.status().last_log_index > Some(last + 20)).await;

    for node in cluster.nodes.values() {
        node.snapshot().await.unwrap();
        eventually("the log is purged", || node.status().purged.is_some_and(|id| id.index > last))
            .await;
    }

    cluster.write(Command::Insert(1, "a b".into())).await;
    cluster.start_node(3).await;

    let diagnose = async {
        loop {
            let mut findings = cluster.nodes[&1].why().await.findings.into_iter();
            match findings.find(|finding| finding.cause == Cause::SnapshotStuck) {
                Some(stuck) => return stuck,
                None => TokioRuntime::sleep(Duration::from_secs(1)).await,
            }
        }
    };
    let stuck = TokioRuntime::timeout(Duration::from_mins(1), diagnose).await.unwrap();
    assert!(stuck.evidence[0].contains("`Table<u64, Email>`"), "{stuck:?}");
    assert!(stuck.next.contains("remove the row") && !stuck.next.contains("disk"), "{stuck:?}");

    cluster.write(Command::Insert(1, "ab".into())).await;
    cluster.assert_row(1, "ab").await;
}

#[tokio::test(start_paused = true)]
async fn backup_that_meets_a_corrupt_page_names_the_file() {
    let dir = TempDir::new().unwrap();
    let mut cluster = Cluster::with_tables_in(&dir).await;
    let inserts = (0..100).map(|id| Command::Insert(id, format!("{id:0>300}@x")));
    assert!(cluster.nodes[&1].handle().write_many(inserts).await.iter().all(Result::is_ok));
    cluster.read(3, 0).await;
    cluster.nodes[&3].snapshot().await.unwrap();
    cluster.shut_down(3).await;

    let file = dir.path().join("3/tables");
    let mut bytes = std::fs::read(&file).unwrap();
    let offset = bytes.windows(5).position(|text| text == b"057@x").unwrap();
    bytes[offset] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    cluster.start_node(3).await;

    let error = cluster.nodes[&3].backup(dir.path().join("backup")).await.unwrap_err();
    assert!(error.to_string().contains(&file.display().to_string()), "{error}");
}

#[tokio::test(start_paused = true)]
async fn failed_state_hash_is_a_warning_until_a_hash_succeeds() {
    let has_warning = |node: &Node<Users>| node.status().warnings.concat().contains("cannot hash");
    let dir = TempDir::new().unwrap();
    let cluster = Cluster::with_tables_in(&dir).await;

    cluster.write(Command::SetBroken(true)).await;
    cluster.write_until(has_warning).await;

    cluster.write(Command::SetBroken(false)).await;
    cluster.write_until(|node| !has_warning(node)).await;
}

#[tokio::test(start_paused = true)]
async fn failed_state_hash_is_a_warning_in_eventual_mode() {
    let mut hosts = Hosts::new(1, Config { state_hash_entries: HASH_ENTRIES, ..Config::default() });
    let node = hosts.start_eventual::<Users>(1).await;

    for is_broken in [true, false] {
        for _ in 0..5 * HASH_ENTRIES {
            node.handle().write(Command::SetBroken(is_broken)).await.unwrap();
            TokioRuntime::sleep(Duration::from_millis(100)).await;
        }
        let has_warning = || node.status().warnings.concat().contains("cannot hash");
        eventually("the warning follows the hash", || has_warning() == is_broken).await;
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter {
    count: Shared,
    #[serde(skip)]
    skipped: u64,
}

/// A row type without a destructor, which a table holds decoded.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Attempts {
    #[serde(skip)]
    skipped: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counters {
    counters: Table<u8, Counter>,
    attempts: Table<u8, Attempts>,
}

#[sixbells::state_machine]
impl Counters {
    /// Increments every field, and returns the previous count.
    pub fn add(&mut self, then_panic: bool) -> u64 {
        let mut row = self.counters.get(&0).unwrap_or_default();
        let previous = row.count.0.fetch_add(1, Relaxed);
        assert!(!then_panic, "as the test requested");
        row.skipped += 1;
        self.counters.insert(0, row);
        self.attempts.entry(0).or_default().skipped += 1;
        previous
    }

    pub fn fields(&self) -> Option<[u64; 3]> {
        let row = self.counters.get(&0)?;
        Some([row.count.0.load(Relaxed), row.skipped, self.attempts.get(&0)?.skipped])
    }
}

impl Cluster<Counters> {
    async fn counters(&self) -> CountersHandle {
        CountersHandle::from(self.node(self.leader().await).handle())
    }

    async fn assert_fields(&self, expected: [u64; 3]) {
        for (id, node) in &self.nodes {
            let counters = CountersHandle::from(node.handle());
            assert_eq!(
                with_retries(async || counters.fields().await).await,
                Some(expected),
                "{id}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn trial_does_not_change_a_row_whose_clones_share_data() {
    let mut cluster = Cluster::<Counters>::on(Hosts::new(3, Config::default()));
    cluster.start_all().await;
    cluster.counters().await.add(false).await.unwrap();

    // The row comes from a write at first, and then from a snapshot.
    for count in [1, 2] {
        let counters = cluster.counters().await;
        // After a panic, the leader makes a new copy, which has the row.
        assert_eq!(counters.add(true).await.unwrap_err().code(), ErrorCode::Panicked);
        assert_eq!(counters.add(false).await, Ok(count));
        cluster.assert_fields([count + 1, 0, 0]).await;

        for node in cluster.nodes.values() {
            node.snapshot().await.unwrap();
        }
        cluster.power_cut();
        cluster.start_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn skipped_field_of_a_row_is_reset_before_its_flush() {
    let dir = TempDir::new().unwrap();
    let mut cluster = Cluster::<Counters>::on(Hosts::new(3, Config::default()));
    cluster.use_real_disks(dir.path());
    cluster.start_all().await;

    cluster.counters().await.add(false).await.unwrap();
    cluster.assert_fields([1, 0, 0]).await;

    cluster.node(3).snapshot().await.unwrap();
    cluster.assert_fields([1, 0, 0]).await;
}
