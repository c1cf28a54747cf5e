//! Tests states with shared mutable data or hash sets, and restarts after a divergence.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sixbells::{
    Config, ContentHash, Handle, Mode, StartError, StateMachine, Table,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::Disk,
};

use crate::support::{AnyNode, Hosts, MODES, eventually, on_node, tar, with_retries};

#[expect(clippy::disallowed_types, reason = "applications use hash sets")]
type Set = std::collections::HashSet<u64>;

/// A number that clones share. Its hand-written serde implementations hide the `Arc`.
#[derive(Clone, Default)]
pub(super) struct Shared(pub(super) Arc<AtomicU64>);

impl Serialize for Shared {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        self.0.load(Relaxed).serialize(out)
    }
}

impl<'de> Deserialize<'de> for Shared {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Ok(Self(Arc::new(AtomicU64::deserialize(input)?)))
    }
}

fn serialize_as_vec<S: Serializer>(set: &Set, out: S) -> Result<S::Ok, S::Error> {
    Vec::from_iter(set).serialize(out)
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct State {
    balance: Shared,
    tags: Set,
    rows: Option<Table<u64, Set>>,
    #[serde(serialize_with = "serialize_as_vec")]
    disguised: Set,
    queue: Vec<u64>,
    padding: String,
    #[serde(skip)]
    cache: Shared,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Deposit,
    Tag(u64),
    Disguise,
    Enqueue(u64),
    Pad,
    CreateTable,
    Panic,
}

/// With `REVERSED`, the queue gets the same elements in the opposite order.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Machine<const REVERSED: bool>(State);

impl<const REVERSED: bool> StateMachine for Machine<REVERSED> {
    type Command = Command;
    type Response = u64;
    type Query = ();
    type Answer = (u64, usize);

    fn apply(&mut self, command: Command) -> u64 {
        let state = &mut self.0;
        state.cache.0.fetch_add(1, Relaxed);
        match command {
            Command::Deposit => return state.balance.0.fetch_add(1, Relaxed),
            Command::Tag(tag) => {
                state.tags.insert(tag);
                if let Some(rows) = &mut state.rows {
                    rows.insert(tag % 3, state.tags.clone());
                }
            }
            Command::Disguise => state.disguised.extend(0..50),
            Command::Enqueue(item) if REVERSED => state.queue.insert(0, item),
            Command::Enqueue(item) => state.queue.push(item),
            Command::Pad => state.padding = "x".repeat(100_000),
            Command::CreateTable => state.rows = Some(Table::new()),
            Command::Panic => panic!("as the test requested"),
        }
        0
    }

    fn query(&self, (): ()) -> (u64, usize) {
        (self.0.balance.0.load(Relaxed), self.0.rows.iter().flat_map(Table::keys).count())
    }
}

struct Fixture {
    mode: Mode,
    hosts: Hosts,
    nodes: BTreeMap<u64, AnyNode<Machine<false>>>,
}

impl Fixture {
    /// Starts the first `running` of three members.
    async fn start(mode: Mode, running: u64, snapshot_entries: u64) -> Self {
        let config = Config { state_hash_entries: 10, snapshot_entries, ..Config::default() };
        let mut fixture = Self { mode, hosts: Hosts::new(3, config), nodes: BTreeMap::new() };
        for id in 1..=running {
            fixture.restart(id).await;
        }
        fixture
    }

    async fn open<const REVERSED: bool>(
        &mut self,
        id: u64,
    ) -> Result<AnyNode<Machine<REVERSED>>, StartError> {
        if self.mode == Mode::Strong {
            self.hosts.try_start(id).await.map(AnyNode::Strong)
        } else {
            self.hosts.try_start_eventual(id).await.map(AnyNode::Eventual)
        }
    }

    async fn restart(&mut self, id: u64) {
        if let Some(node) = self.nodes.remove(&id) {
            node.shutdown().await;
        }
        let node = self.open(id).await.unwrap();
        self.nodes.insert(id, node);
    }

    fn handle(&self, id: u64) -> Handle<Machine<false>> {
        self.nodes[&id].handle()
    }

    async fn write(&self, commands: impl IntoIterator<Item = Command>) {
        for command in commands {
            with_retries(async || self.handle(1).write(command.clone()).await).await;
            // Spread the writes out, so that background hashes and checks run in between.
            TokioRuntime::sleep(Duration::from_millis(40)).await;
        }
    }

    fn warnings(&self, id: u64) -> String {
        on_node!(&self.nodes[&id], node => node.status().warnings).join("; ")
    }

    async fn assert_converges_to(&self, expected: (u64, usize)) {
        for id in self.nodes.keys() {
            for _ in 0..200 {
                if self.handle(*id).read_local(()).await == Ok(expected) {
                    break;
                }
                TokioRuntime::sleep(Duration::from_millis(50)).await;
            }
            assert_eq!(self.handle(*id).read_local(()).await, Ok(expected), "node {id}");
        }
    }
}

/// Modifies the shared field only after many other commands, concurrently with snapshots, hashes
/// and, in eventual mode, rollbacks.
async fn check_shared_state(mode: Mode, snapshot_entries: u64, setup: Command, rows: usize) {
    println!("{mode:?}, {setup:?}");
    let mut fixture = Fixture::start(mode, 3, snapshot_entries).await;
    fixture.write([setup]).await;
    fixture.write((0..70).map(Command::Tag)).await;
    assert_eq!(fixture.warnings(1), "", "a cache and an unmodified `Arc` are harmless");

    let deposit = async |id| {
        for _ in 0..30 {
            fixture.handle(id).write(Command::Deposit).await.unwrap();
        }
    };
    futures_util::future::join_all([3, 2, 1].map(&deposit)).await;
    let has_warned = |id| fixture.warnings(id).contains("mutable data in the field `balance`. To");
    eventually("every node warns", || (1..=3).all(has_warned)).await;
    fixture.assert_converges_to((90, rows)).await;

    fixture.restart(2).await;
    fixture.write(vec![Command::Deposit; 20]).await;
    for id in 1..=3 {
        fixture.restart(id).await;
    }
    fixture.write([Command::Tag(0)]).await;
    fixture.assert_converges_to((110, rows)).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn shared_state_applies_each_command_once_in_strong_mode() {
    check_shared_state(Mode::Strong, 7, Command::Tag(0), 0).await;
}

#[tokio::test(start_paused = true)]
async fn shared_state_applies_each_command_once_in_eventual_mode() {
    check_shared_state(Mode::Eventual, 7, Command::Tag(0), 0).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn shared_state_may_be_large_or_have_tables_or_no_snapshot() {
    for mode in MODES {
        check_shared_state(mode, 7, Command::Pad, 0).await;
        check_shared_state(mode, 7, Command::CreateTable, 3).await;
        check_shared_state(mode, 10_000, Command::Pad, 0).await;
    }
}

/// The node first detects the sharing in the snapshot that completes the skip.
#[tokio::test(start_paused = true)]
async fn large_shared_state_can_skip_a_command() {
    let mut hosts = Hosts::new(1, Config::default());
    hosts.catches_panics = false;
    let node = hosts.start::<Machine<false>>(1).await;
    with_retries(async || node.handle().write(Command::Pad).await).await;
    node.handle().write(Command::Deposit).await.unwrap();

    node.handle().write(Command::Panic).await.unwrap_err();
    let skip = crate::machine::skip::setting(&node.stopped().await);
    node.shutdown().await;

    let builder = hosts.builder::<Machine<false>>(1).skip_command(skip);
    let node = builder.start_on(hosts.environment(1)).await.unwrap();
    assert_eq!(with_retries(async || node.handle().read(()).await).await, (1, 0));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn hash_sets_in_fields_and_rows_do_not_diverge() {
    for mode in MODES {
        let mut fixture = Fixture::start(mode, 3, 25).await;
        fixture.write([Command::CreateTable]).await;
        fixture.write((0..30).map(Command::Tag)).await;
        fixture.restart(3).await;
        fixture.write((30..60).map(Command::Tag)).await;
        if let AnyNode::Strong(node) = &fixture.nodes[&3] {
            eventually("the hashes match", || node.status().agreed >= Some(50)).await;
        }
        fixture.assert_converges_to((0, 3)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn unrecognized_set_causes_an_early_warning() {
    for mode in MODES {
        let fixture = Fixture::start(mode, 3, 10_000).await;
        fixture.write([Command::Disguise]).await;
        let has_warned = || fixture.warnings(1).contains("order in the field `disguised`");
        eventually("the node warns", has_warned).await;
    }
}

#[tokio::test(start_paused = true)]
async fn diverged_node_names_the_field_and_stays_stopped_until_it_agrees() {
    for mode in MODES {
        let mut fixture = Fixture::start(mode, 2, 10_000).await;
        let diverging = fixture.open::<true>(3).await.unwrap();

        fixture.write((0..12).map(Command::Enqueue)).await;
        eventually("node 3 stops", || on_node!(&diverging, node => node.status().fault.is_some()))
            .await;
        let reason = on_node!(&diverging, node => node.stopped().await);
        assert!(reason.contains("in the field `queue`"), "{reason}");
        let stopped = on_node!(diverging, node => node.run_until(std::future::ready(())).await);
        assert!(!stopped.unwrap_err().restart_helps());

        let error = fixture.open::<true>(3).await.err().unwrap().to_string();
        assert!(error.contains("`queue`") && error.contains("still produces"), "{error}");

        fixture.restart(3).await;
        assert!(fixture.hosts.storage[&3].disk.open("diverged").is_err());
        fixture.write((12..24).map(Command::Enqueue).chain([Command::Deposit])).await;
        fixture.assert_converges_to((1, 0)).await;
    }
}

/// The marker refers to an index that this node's log cannot reproduce.
#[tokio::test(start_paused = true)]
async fn released_divergence_marker_keeps_a_node_stopped() {
    let marker = tar::read_fixture("58f2a0c/marker.tar.gz");
    for mode in MODES {
        let mut fixture = Fixture::start(mode, 1, 10_000).await;
        fixture.nodes.remove(&1).unwrap().shutdown().await;
        fixture.hosts.storage[&1].disk.create("diverged").unwrap().write_all(&marker).unwrap();
        let error = fixture.open::<false>(1).await.err().unwrap().to_string();
        assert!(error.contains("`jobs`") && error.contains("can no longer recompute"), "{error}");
    }
}

/// Sets are recognized by type name, which a new compiler or crate version could change.
#[test]
fn only_the_order_of_hash_sets_is_ignored() {
    fn hash(value: &impl Serialize) -> u64 {
        ContentHash::of(value).value()
    }

    let sets = || {
        (
            Mutex::new(Set::from_iter(0..50)),
            Some(Box::new(imbl::HashSet::<u64>::from_iter(0..50_u64))),
        )
    };
    assert_eq!(hash(&sets()), hash(&sets()));

    let (one, two) = (Set::from([1]), Set::from([2]));
    assert_ne!(hash(&one), hash(&two));
    assert_ne!(hash(&vec![&one, &two]), hash(&vec![&two, &one]));
    assert_ne!(
        hash(&imbl::HashSet::<_>::unit(vec![1, 2])),
        hash(&imbl::HashSet::<_>::unit(vec![2, 1]))
    );
}
