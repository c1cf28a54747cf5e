//! Tests joins that are interrupted or must be refused, in memory on the paused clock.

use std::{pin::pin, time::Duration};

use futures_util::future::{Either, select};
use sixbells::{
    Config, Node, StartError, Why,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::LogStore,
};

use crate::support::{
    Cluster, Command, Ledger, NodeStorage, eventually, sleep_secs, wait_for_why, with_retries,
};

const SEEDS: &[&str] = &["n1", "n2", "n3"];

/// The one-way latency, which separates the steps of a join.
const LATENCY: Duration = Duration::from_millis(20);

/// Starts voters of which node 1 leads. Counter 0 has the value 1.
async fn start(size: u64) -> Cluster {
    let cluster = Cluster::start(size, Config::default()).await;
    cluster.increment(1, 0, 1).await.unwrap();
    cluster.node(1).transfer_leadership(1).await.unwrap();
    cluster.network.delay(LATENCY);
    cluster
}

async fn join(
    cluster: &Cluster,
    id: u64,
    addr: &'static str,
    storage: &NodeStorage,
    seeds: &[&str],
) -> Result<Node<Ledger>, StartError> {
    let environment = storage.environment(&cluster.network, addr);
    Node::builder(id).listen(addr).join(seeds.iter().copied()).start_on(environment).await
}

/// Lets node 4 join until `crash` completes, and returns what is left on its disk.
async fn join_until(cluster: &Cluster, crash: impl AsyncFnOnce(&NodeStorage)) -> NodeStorage {
    let storage = NodeStorage::default();
    let joining = pin!(join(cluster, 4, "n4", &storage, SEEDS));
    let crash = pin!(crash(&storage));
    assert!(matches!(select(joining, crash).await, Either::Right(_)), "the join has ended");
    storage.crash()
}

async fn assert_joins(cluster: &Cluster, node: &Node<Ledger>, addr: &str) {
    let is_voter = || node.status().voters.get(&4).is_some_and(|member| member.addr == addr);
    eventually("node 4 is a voter", is_voter).await;
    assert_eq!(with_retries(async || node.handle().read(0).await).await, 1);

    let is_finished = |why: &Why| why.reports.iter().all(|it| it.changing_ms.is_none());
    wait_for_why(async || cluster.node(1).why().await, is_finished).await;
    eventually("node 4 has no warning", || node.status().warnings.is_empty()).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn join_resumes_at_a_new_address() {
    for size in [1, 3] {
        for steps in [0, 2, 4] {
            let cluster = start(size).await;
            let crash = async |_: &NodeStorage| {
                eventually("node 4 is added", || cluster.status(1).learners.contains_key(&4)).await;
                TokioRuntime::sleep(steps * LATENCY).await;
            };
            let storage = join_until(&cluster, crash).await;

            let node = join(&cluster, 4, "moved", &storage, SEEDS).await.unwrap();
            assert_joins(&cluster, &node, "moved").await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn join_resumes_after_its_entry_is_lost_with_the_leader() {
    let mut cluster = start(3).await;
    let crash = async |storage: &NodeStorage| {
        eventually("node 4 has a log", || storage.log.state().last.is_some()).await;
    };
    let before: Vec<_> = cluster.storage.values().map(NodeStorage::copy).collect();
    let storage = join_until(&cluster, crash).await;

    // Nodes 2 and 3 come back as if the entry had never reached them, and elect a leader.
    cluster.power_cut();
    for (id, storage) in (1..).zip(before).skip(1) {
        cluster.storage.insert(id, storage);
        cluster.start_node(id).await;
    }
    cluster.increment(2, 1, 1).await.unwrap();
    cluster.start_node(1).await;

    let node = join(&cluster, 4, "n4", &storage, SEEDS).await.unwrap();
    assert_joins(&cluster, &node, "n4").await;
}

#[tokio::test(start_paused = true)]
async fn interrupted_promotion_warns_and_then_finishes() {
    let mut cluster = start(3).await;
    let crash = async |_: &NodeStorage| {
        eventually("joint consensus", || cluster.status(2).voters.contains_key(&4)).await;
    };
    let storage = join_until(&cluster, crash).await;
    cluster.power_cut();

    let node = join(&cluster, 4, "n4", &storage, SEEDS).await.unwrap();
    eventually("node 4 warns", || node.status().to_string().contains("not finished joining")).await;

    cluster.start_all().await;
    assert_joins(&cluster, &node, "n4").await;
}

#[tokio::test(start_paused = true)]
async fn join_does_not_promote_a_reader_that_does_not_know_its_role() {
    let mut cluster = start(3).await;
    cluster.start_empty_node(4).await;
    let added = eventually("node 4 is added", || cluster.status(1).readers.contains(&4));
    select(pin!(cluster.node(1).add_reader(4, "n4")), Box::pin(added)).await;
    cluster.crash(4).await;
    assert_eq!(cluster.storage[&4].log.state().last, None);

    let node = join(&cluster, 4, "moved", &cluster.storage[&4], SEEDS).await.unwrap();
    sleep_secs(5).await;
    assert_eq!(node.status().readers, [4].into());
}

#[tokio::test(start_paused = true)]
async fn copied_wiped_and_removed_nodes_are_refused() {
    let mut cluster = start(3).await;
    cluster.start_empty_node(4).await;
    let copy = cluster.storage[&4].copy();
    cluster.node(1).add(4, "n4").await.unwrap();

    for (storage, reason) in [(copy, "a copy of"), (NodeStorage::default(), "address or disk")] {
        let error = join(&cluster, 4, "other", &storage, SEEDS).await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }

    cluster.crash(4).await;
    cluster.node(1).remove(4).await.unwrap();
    let node = join(&cluster, 4, "n4", &cluster.storage[&4], SEEDS).await.unwrap();
    assert!(node.stopped().await.contains("removed"));
    assert_eq!(cluster.status(1).voters.len() + cluster.status(1).learners.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn members_that_all_move_find_each_other_through_their_seeds() {
    for addrs in [["m1", "m2", "m3"], ["n2", "n3", "n1"]] {
        let mut cluster = start(3).await;
        cluster.converged_value(0).await;
        cluster.power_cut();

        let mut nodes = Vec::new();
        for (id, addr) in (1..).zip(addrs) {
            nodes.push(join(&cluster, id, addr, &cluster.storage[&id], &addrs).await.unwrap());
        }
        let knows_all =
            |node: &Node<Ledger>| node.status().voters.values().map(|it| &it.addr).eq(&addrs);
        eventually("the new addresses are registered", || nodes.iter().all(knows_all)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn founder_warns_until_it_uses_join() {
    let mut cluster = start(1).await;
    let warns = |node: &Node<Ledger>| node.status().to_string().contains("lists only itself");
    sleep_secs(5).await;
    assert!(!warns(cluster.node(1)));

    let _second = join(&cluster, 2, "n2", &NodeStorage::default(), SEEDS).await.unwrap();
    eventually("node 1 warns", || warns(cluster.node(1))).await;

    cluster.crash(1).await;
    let founder = join(&cluster, 1, "n1", &cluster.storage[&1], SEEDS).await.unwrap();
    sleep_secs(5).await;
    assert!(founder.ready().is_ok() && !warns(&founder), "{}", founder.status());
}

#[tokio::test(start_paused = true)]
async fn why_names_the_founder_that_lost_its_disk() {
    let mut cluster = start(1).await;
    let second = join(&cluster, 2, "n2", &NodeStorage::default(), SEEDS).await.unwrap();
    let _third = join(&cluster, 3, "n3", &NodeStorage::default(), SEEDS).await.unwrap();
    cluster.crash(1).await;
    cluster.start_standalone(1).await;

    let names_node = |why: &Why| why.to_string().to_lowercase().contains("stop node 1");
    wait_for_why(async || cluster.node(1).why().await, names_node).await;
    wait_for_why(async || second.why().await, names_node).await;
}

#[tokio::test(start_paused = true)]
async fn why_does_not_count_a_removed_node() {
    let cluster = start(3).await;
    cluster.isolate(3);
    cluster.node(1).remove(3).await.unwrap();
    eventually("node 3 has no leader", || cluster.status(3).leader.is_none()).await;

    let why = cluster.node(3).why().await.merge(cluster.node(1).why().await);
    let text = why.to_string();
    assert!(text.contains("2 of 2") && text.contains("Node 3 is not a member"), "{text}");
    assert_eq!(why.findings.len(), 1, "{text}");
}

#[tokio::test(start_paused = true)]
async fn wiped_founder_is_fenced_after_a_restart_with_join() {
    let mut cluster = start(1).await;
    let _second = join(&cluster, 2, "n2", &NodeStorage::default(), SEEDS).await.unwrap();
    let _third = join(&cluster, 3, "n3", &NodeStorage::default(), SEEDS).await.unwrap();
    cluster.crash(1).await;
    cluster.network.isolate("n1", &["n2", "n3"]);
    cluster.start_standalone(1).await;
    cluster.increment(1, 0, 7).await.unwrap();

    cluster.crash(1).await;
    let founder = join(&cluster, 1, "n1", &cluster.storage[&1], SEEDS).await.unwrap();
    assert_eq!(with_retries(async || founder.handle().read(0).await).await, 7);
    cluster.network.heal();
    eventually("node 1 warns", || founder.status().to_string().contains("second cluster")).await;

    let error = founder.handle().write(Command::Add(0, 1)).await.unwrap_err();
    assert!(error.to_string().contains("stop node 1, move its directory aside"), "{error}");
}

/// Crashes learner 4 during its first catch-up. Its snapshot lists only node 1, but node 2 leads.
async fn interrupt_catch_up() -> Cluster {
    let mut cluster = start(1).await;
    cluster.start_empty_node(4).await;
    let has_snapshot = eventually("node 4 has a snapshot", || cluster.status(4).purged.is_some());
    select(pin!(cluster.node(1).add_reader(4, "n4")), Box::pin(has_snapshot)).await;
    assert!(cluster.status(4).learners.is_empty());
    cluster.crash(4).await;

    for (id, addr) in [(2, "n2"), (3, "n3")] {
        cluster.start_empty_node(id).await;
        cluster.node(1).add(id, addr).await.unwrap();
    }
    cluster.node(1).transfer_leadership(2).await.unwrap();
    cluster
}

#[tokio::test(start_paused = true)]
async fn learner_without_seeds_moves_during_its_first_catch_up() {
    let mut cluster = interrupt_catch_up().await;

    let environment = cluster.environment_at(4, "moved");
    let node = Node::<Ledger>::builder(4).listen("moved").start_on(environment).await.unwrap();
    let has_moved = || node.status().learners.get(&4).is_some_and(|member| member.addr == "moved");
    eventually("node 4 catches up at its new address", has_moved).await;
}

#[tokio::test(start_paused = true)]
async fn only_a_node_with_data_can_be_its_own_seed() {
    let mut cluster = start(1).await;
    let _second = join(&cluster, 2, "n2", &NodeStorage::default(), &["n1"]).await.unwrap();
    cluster.crash(1).await;

    let error = join(&cluster, 1, "n1", &NodeStorage::default(), &["n1"]).await.unwrap_err();
    assert!(error.to_string().contains("no other node"), "{error}");

    let founder = join(&cluster, 1, "n1", &cluster.storage[&1], &["n1"]).await.unwrap();
    assert_eq!(with_retries(async || founder.handle().read(0).await).await, 1);
}

#[tokio::test(start_paused = true)]
async fn refused_join_does_not_blame_the_seeds() {
    let mut cluster = interrupt_catch_up().await;
    with_retries(async || cluster.node(2).remove(4).await).await;
    // Node 4 would stop if node 1 told it of its removal.
    cluster.crash(1).await;

    let node = join(&cluster, 4, "n4", &cluster.storage[&4], SEEDS).await.unwrap();
    eventually("node 4 is refused", || node.status().to_string().contains("a new ID")).await;
    assert!(!node.status().to_string().contains("Check that the seeds"), "{}", node.status());
}
