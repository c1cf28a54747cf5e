//! Tests sharding (`Groups`) and batched writes (`write_many`).

use std::{assert_matches, env, io, path::Path, process, time::Duration};

use serde::{Deserialize, Serialize};
use sixbells::{
    Builder, Client, ClientConfig, Config, Error, Grouped, Groups, Node, Refusal, StartError,
    StateMachine,
    runtime::{AsyncRuntime, TokioRuntime},
    transport::Kind,
};
use tracing::Instrument;

use crate::support::{
    Cluster, Command, EventualCluster, Hosts, Ledger, addr, real_time::single_node, with_retries,
};

/// Maps each key to a string that commands append to.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Notes(std::collections::BTreeMap<u64, String>);

impl StateMachine for Notes {
    type Command = (Option<u64>, String);
    /// The new length of the key's string.
    type Response = usize;
    type Query = Option<u64>;
    /// The length of the key's string, or the number of keys if the query has no key.
    type Answer = usize;

    fn apply(&mut self, (key, text): Self::Command) -> usize {
        key.map_or(0, |key| {
            let notes = self.0.entry(key).or_default();
            *notes += &text;
            notes.len()
        })
    }

    fn query(&self, key: Option<u64>) -> usize {
        key.map_or(self.0.len(), |key| self.0.get(&key).map_or(0, String::len))
    }
}

const PANICKING_KEY: u64 = 666_666;

impl Grouped for Notes {
    type Key = u64;

    fn key((key, _): &Self::Command) -> Option<u64> {
        assert!(*key != Some(PANICKING_KEY), "private data");
        *key
    }

    fn asked(key: &Option<u64>) -> Option<u64> {
        assert!(*key != Some(PANICKING_KEY), "private data");
        *key
    }
}

/// Starts shard `index` of `count` as a single node, optionally from a backup.
async fn try_start(
    hosts: &mut Hosts,
    index: u32,
    count: u32,
    backup: Option<&Path>,
) -> Result<Node<Notes>, StartError> {
    // Every shard's node has the ID 1, so the host is chosen by the shard's index.
    let host = u64::from(index);
    let mut builder =
        Node::builder(1).group(index, count).cluster("notes").peers([(1, addr(host))]);
    if let Some(backup) = backup {
        builder = builder.restore(backup);
    }
    builder.config(hosts.config.clone()).start_on(hosts.environment(host)).await
}

async fn start(hosts: &mut Hosts, index: u32, count: u32) -> Node<Notes> {
    try_start(hosts, index, count, None).await.unwrap()
}

fn empty_hosts() -> Hosts {
    Hosts::new(0, Config { command_bytes_max: 1_000, ..Config::default() })
}

fn client(hosts: &Hosts, index: u32, count: u32) -> Client<Notes> {
    let config = ClientConfig { cluster: "notes".into(), ..ClientConfig::default() };
    hosts.connect("client", config.group(index, count), &[index.into()])
}

fn note(key: u64) -> (Option<u64>, String) {
    (Some(key), "x".into())
}

/// If the key hash changed, existing deployments would look for keys in the wrong shards.
#[test]
fn key_to_shard_mapping_is_stable_and_doubling_splits_each_shard() {
    let group = |key: u64, count| Notes::group_of(&key, count).unwrap();
    assert_eq!([0, 1, 2, 300, u64::MAX].map(|key| group(key, 1_000)), [608, 505, 784, 469, 716]);
    assert!((0..1_000).all(|key| group(key, 16) % 8 == group(key, 8)));
    let sizes = (0..8).map(|index| (0..8_000).filter(|key| group(8 * key, 8) == index).count());
    assert!(sizes.into_iter().all(|size| (900..1_100).contains(&size)));
    assert!(Notes::group_of(&1, 0).is_err());
}

#[tokio::test(start_paused = true)]
async fn keys_route_to_one_shard_and_other_shards_reject_them() {
    let mut hosts = empty_hosts();
    let nodes = [start(&mut hosts, 0, 2).await, start(&mut hosts, 1, 2).await];
    assert_eq!(nodes[1].status().cluster, "notes-1-of-2");
    let local = Groups::of(nodes.iter().map(Node::handle)).unwrap();
    let remote = Groups::of([client(&hosts, 0, 2), client(&hosts, 1, 2)]).unwrap();

    for (round, groups) in [(1, &local), (2, &remote)] {
        let written = groups.write_many((0..40).map(note).chain([(None, "x".into())])).await;
        assert!(
            written[..40].iter().all(|length| *length == Ok(round)) && written[40].is_err(),
            "{written:?}"
        );
        assert_eq!(groups.read(Some(7)).await, Ok(round));
        let keys = groups.read_all(None).await.unwrap();
        assert!(keys.iter().sum::<usize>() == 40 && !keys.contains(&0), "{keys:?}");
        assert!(groups.read(None).await.is_err() && groups.read_all(Some(7)).await.is_err());

        let other = &groups.all()[1 - Notes::group_of(&7, 2).unwrap() as usize];
        let rejected = [
            other.write(note(7)).await,
            other.read(Some(7)).await,
            other.read_local(Some(7)).await,
            other.watch(Some(7)).next().await,
        ];
        assert_eq!(
            rejected.map(|result| result.unwrap_err().refusal()),
            [Some(Refusal::Misconfigured); 4]
        );
        assert_eq!(other.write((None, "for each".into())).await, Ok(0));
    }

    for wrong in [&[1, 0][..], &[0], &[0, 0], &[]] {
        assert!(Groups::of(wrong.iter().map(|index| nodes[*index].handle())).is_err(), "{wrong:?}");
    }

    let miscounted = client(&hosts, 0, 4).write(note(7)).await.unwrap_err();
    assert!(miscounted.to_string().contains("notes-0-of-2"), "{miscounted}");
}

#[tokio::test(start_paused = true)]
async fn panic_in_a_key_function_is_a_definite_server_error() {
    let mut hosts = empty_hosts();
    let node = start(&mut hosts, 0, 1).await;

    for handle in [client(&hosts, 0, 1).into(), node.handle()] {
        let groups = Groups::of([handle.clone()]).unwrap();
        for result in [
            handle.write(note(PANICKING_KEY)).await,
            handle.read(Some(PANICKING_KEY)).await,
            groups.write(note(PANICKING_KEY)).await,
            groups.read(Some(PANICKING_KEY)).await,
        ] {
            let error = result.unwrap_err();
            assert!(error.is_definite() && error.http_status() == 500, "{error}");
            assert!(!error.to_string().contains("private data"), "{error}");
        }

        let results = handle.write_many([1, PANICKING_KEY, 2].map(note)).await;
        assert!(results.iter().map(Result::is_ok).eq([true, false, true]), "{results:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_is_only_named_like_a_shard_warns() {
    let mut hosts = Hosts::new(1, Config::default());
    let builder = hosts.builder::<Notes>(1).cluster("notes-3-of-8");
    let node = builder.start_on(hosts.environment(1)).await.unwrap();
    node.handle().write(note(1)).await.unwrap();

    let why = node.why().await.to_string();
    assert!(why.contains("`.group(3, 8)`"), "{why}");
    let shard = start(&mut hosts, 3, 8).await;
    assert!(!shard.status().warnings.concat().contains(".group("));
}

#[tokio::test(start_paused = true)]
async fn oversized_command_does_not_fail_rest_of_batch() {
    let mut hosts = empty_hosts();
    let node = start(&mut hosts, 0, 1).await;
    for (key, handle) in [(1, node.handle()), (2, client(&hosts, 0, 1).into())] {
        let commands = (0..1_500)
            .map(|index| if index == 700 { (Some(key), "x".repeat(2_000)) } else { note(key) });
        let mut written = handle.write_many(commands).await;
        assert_matches!(written.remove(700), Err(Error::TooLarge(_)));
        assert_eq!(written, (1..1_500).map(Ok).collect::<Vec<_>>());
        assert!(handle.write_many([]).await.is_empty());
    }
}

/// The network duplicates every batch, and the leader crashes partway through.
#[tokio::test(start_paused = true)]
async fn write_many_applies_commands_once_in_order_using_few_entries() {
    let mut cluster = Cluster::new(3, Config::default());
    cluster.duplicate_requests(Kind::Admin);
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    cluster.network.delay(Duration::from_millis(2));

    let handle: sixbells::Handle<Ledger> = cluster.node(follower).handle();
    let written = handle.write_many((0..5_000).map(|_| Command::Add(7, 1)));
    let crash = async {
        while handle.read_local(7).await == Ok(0) {
            TokioRuntime::sleep(Duration::from_millis(1)).await;
        }
        assert!(handle.read_local(7).await.unwrap() < 5_000);
        cluster.crash(leader).await;
    };

    assert_eq!(tokio::join!(written, crash).0, (1..=5_000).map(Ok).collect::<Vec<_>>());
    assert_eq!(cluster.converged_value(7).await, 5_000);
    assert!(cluster.status(follower).last_log_index < Some(50));
}

#[tokio::test(start_paused = true)]
async fn write_many_stops_sending_after_unknown_outcome() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 7, 1).await.unwrap();
    cluster.isolate(leader);
    let written =
        cluster.node(leader).handle().write_many((0..600).map(|_| Command::Add(7, 1))).await;
    let definite: Vec<bool> =
        written.iter().map(|result| result.as_ref().unwrap_err().is_definite()).collect();
    assert_eq!(definite, [vec![false; 16], vec![true; 584]].concat());
}

#[tokio::test(start_paused = true)]
async fn write_many_preserves_order_in_eventual_mode() {
    let cluster = EventualCluster::start_paused().await;
    assert_eq!(
        cluster.nodes[&1].handle().write_many([1, 2, 3]).await,
        [99, 97, 94].map(|left| Ok(Ok(left)))
    );
}

/// A shard drops the keys that it does not own on restore, so swapped backups would lose all data.
#[tokio::test(start_paused = true)]
async fn shard_rejects_backup_that_does_not_cover_its_keys() {
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup");
    let node = start(&mut empty_hosts(), 1, 2).await;
    node.handle().write((None, String::new())).await.unwrap();
    node.backup(&backup).await.unwrap();

    for (index, count, fits) in
        [(0, 2, false), (2, 4, false), (1, 3, false), (1, 2, true), (3, 4, true)]
    {
        let started = try_start(&mut empty_hosts(), index, count, Some(&backup)).await;
        let refusal = started.err().map(|error| error.to_string());
        assert_eq!(
            refusal.as_ref().map(|text| text.contains("notes-1-of-2")),
            (!fits).then_some(true),
            "{index} of {count}: {refusal:?}"
        );
    }
}

/// Defines a build of a bank whose accounts have the type `$account`, and are sharded as a `$key`.
macro_rules! bank {
    ($name:ident, $account:ty as $key:ty, release $release:literal) => {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct $name(std::collections::BTreeSet<$account>);

        impl StateMachine for $name {
            const RELEASE: u32 = $release;
            /// Opens an account.
            type Command = Option<$account>;
            type Response = ();
            type Query = ();
            type Answer = usize;

            fn data_name() -> &'static str {
                "Bank"
            }

            fn apply(&mut self, account: Self::Command) {
                self.0.extend(account);
            }

            fn query(&self, (): ()) -> usize {
                self.0.len()
            }
        }

        impl Grouped for $name {
            type Key = $key;

            fn key(account: &Self::Command) -> Option<$key> {
                account.map(<$key>::from)
            }

            fn asked((): &()) -> Option<$key> {
                None
            }
        }
    };
}

bank!(Bank, u32 as u32, release 0);
bank!(NextBank, u32 as u32, release 1);
bank!(WideBank, u64 as u128, release 0);

fn bank_shard<S: Grouped>(hosts: &Hosts, id: u64) -> Builder<S> {
    hosts.builder(id).cluster("bank").group(0, 4)
}

#[tokio::test(start_paused = true)]
async fn upgrade_that_moves_keys_to_other_shards_is_refused() {
    let mut cluster = Cluster::<Bank>::on(Hosts::new(3, Config::default()));
    for id in 1..=3 {
        cluster.start_with(id, bank_shard(&cluster, id)).await.unwrap();
    }
    let bank = cluster.node(cluster.leader().await).handle();
    let accounts = (0..).filter(|account| Bank::group_of(account, 4) == Ok(0)).take(20);
    for account in accounts.map(Some).chain([None]) {
        bank.write(account).await.unwrap();
    }
    assert_eq!(cluster.node(3).handle().read(()).await, Ok(20));
    cluster.shut_down(3).await;

    // A refused start must not record its version, or the second one would pass as a restart.
    for _ in 0..2 {
        let wide = bank_shard::<WideBank>(&cluster, 3).start_on(cluster.environment(3)).await;
        let error = wide.unwrap_err().to_string();
        assert!(error.contains("group 0 of 4") && error.contains("`Grouped::key`"), "{error}");
    }

    let next = bank_shard::<NextBank>(&cluster, 3).start_on(cluster.environment(3)).await.unwrap();
    assert_eq!(with_retries(async || next.handle().read(()).await).await, 20);
}

#[tokio::test(start_paused = true)]
async fn cluster_that_has_logged_foreign_keys_can_become_a_shard() {
    let mut hosts = Hosts::new(1, Config::default());
    let unsharded = hosts.builder::<Bank>(1).cluster("bank-0-of-4");
    let node = unsharded.start_on(hosts.environment(1)).await.unwrap();
    node.handle().write_many((0..20).map(Some)).await;
    node.shutdown().await;

    let node = bank_shard::<Bank>(&hosts, 1).start_on(hosts.environment(1)).await.unwrap();
    assert_eq!(with_retries(async || node.handle().read(()).await).await, 20);
}

#[tokio::test(start_paused = true)]
async fn build_that_has_logged_foreign_keys_can_be_rolled_back() {
    let mut hosts = Hosts::new(1, Config::default());
    let node = bank_shard::<Bank>(&hosts, 1).start_on(hosts.environment(1)).await.unwrap();
    node.handle().write(None).await.unwrap();
    node.shutdown().await;

    // The log has no key yet, so nothing reveals the change.
    let node = bank_shard::<WideBank>(&hosts, 1).start_on(hosts.environment(1)).await.unwrap();
    let is_owned = |account: &u64| WideBank::group_of(&u128::from(*account), 4) == Ok(0);
    for account in (0..).filter(is_owned).take(20) {
        with_retries(async || node.handle().write(Some(account)).await).await;
    }
    node.shutdown().await;

    bank_shard::<Bank>(&hosts, 1).start_on(hosts.environment(1)).await.unwrap();
}

/// The node's threads use the global subscriber, so the node runs in a process of its own.
#[tokio::test]
async fn log_lines_name_the_shard() {
    const CHILD_DIR: &str = "SHARD_LOG_TEST_DIR";
    if let Some(dir) = env::var_os(CHILD_DIR) {
        tracing_subscriber::fmt().with_writer(io::stderr).with_ansi(false).init();
        let builder = single_node::<Notes>(dir).cluster("notes").group(3, 8);
        let node = builder.start().await.unwrap();
        with_retries(async || node.handle().write((None, String::new())).await).await;
        node.snapshot().instrument(tracing::info_span!("caller")).await.unwrap();
        return node.shutdown().await;
    }

    let dir = tempfile::tempdir().unwrap();
    let mut child = process::Command::new(env::current_exe().unwrap());
    child.arg("log_lines_name_the_shard").env(CHILD_DIR, dir.path());
    let output = child.output().unwrap();
    let log = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success() && log.contains("snapshot taken"), "{log}");
    for line in log.lines().filter(|line| line.contains(" INFO ") || line.contains(" WARN ")) {
        assert!(line.contains("shard{name=notes-3-of-8}"), "{line}");
    }
}
