//! Tests `sixbells init`, and how empty nodes behave until it has run.

use std::{
    assert_matches,
    sync::{Arc, Mutex},
    time::Duration,
};

use sixbells::{
    Config, Error, inspect,
    runtime::TokioRuntime,
    transport::{Kind, Message, Transport},
    why::Cause,
};

use crate::support::{
    Cluster, Command, Hosts, Ledger, NodeStorage, addr, eventually, intercept, sleep_secs,
    wait_for_why,
};

/// Starts node `id` on its storage, as on a network: it does not bootstrap without `init`.
async fn start_node(cluster: &mut Cluster, id: u64) {
    cluster.start_with(id, cluster.builder(id).bootstrap(false)).await.unwrap();
}

async fn start(ids: &[u64]) -> Cluster {
    let mut cluster = Cluster::new(3, Config::default());
    for id in ids {
        start_node(&mut cluster, *id).await;
    }
    cluster
}

/// Restarts the nodes `ids` together, on empty storage.
async fn wipe(cluster: &mut Cluster, ids: &[u64]) {
    for id in ids {
        cluster.crash(*id).await;
        cluster.storage.insert(*id, NodeStorage::default());
    }
    for id in ids {
        start_node(cluster, *id).await;
    }
}

fn operator(hosts: &Hosts) -> Arc<dyn Transport> {
    hosts.network.client::<TokioRuntime>("operator", "sixbells")
}

async fn init(hosts: &Hosts, id: u64) -> Result<(), Error> {
    inspect::init(&*operator(hosts), addr(id)).await
}

async fn assert_refused(hosts: &Hosts, id: u64, text: &str) {
    let result = init(hosts, id).await;
    assert_matches!(result, Err(Error::Refused(reason)) if reason.text.contains(text));
}

async fn assert_no_cluster_forms(cluster: &Cluster) {
    sleep_secs(60).await;
    for node in cluster.nodes.values() {
        assert!(node.status().voters.is_empty(), "{}", node.status());
        assert!(node.alive().is_ok() && !node.ready().is_ok(), "{}", node.status());
    }
}

/// Returns founders whose `init` has failed, because node 3 could not reach node 1. Only nodes 2 and
/// 3 have a permit.
async fn start_with_failed_init() -> Cluster {
    let mut cluster = Cluster::new(3, Config::default());
    let network = cluster.network.clone();
    cluster.wrap_transport = Arc::new(move |_, transport| {
        let network = network.clone();
        intercept(transport, move |call| {
            if call.request.kind == Kind::Admin && call.to.addr == addr(1) {
                network.cut(&addr(3), &addr(1));
            }
            async move { call.send().await }
        })
    });
    for id in 1..=3 {
        start_node(&mut cluster, id).await;
    }

    let error = init(&cluster, 3).await.unwrap_err();
    assert!(!error.is_definite() && error.to_string().contains("node 1 at n1"), "{error}");
    cluster.network.heal();
    cluster
}

#[tokio::test(start_paused = true)]
async fn empty_founders_wait_until_any_of_them_gets_init() {
    for id in 1..=3 {
        let cluster = start(&[1, 2, 3]).await;
        assert_no_cluster_forms(&cluster).await;
        let why = cluster.node(id).why().await;
        assert_eq!(why.findings[0].cause, Cause::BootstrapForbidden, "{why}");
        for text in [why.to_string(), cluster.status(id).to_string()] {
            assert!(["mount", "restore", "sixbells init"].iter().all(|it| text.contains(it)));
        }

        init(&cluster, id).await.unwrap();

        assert_eq!(cluster.status(id).voters.len(), 3);
        assert_eq!(cluster.increment(id, 7, 1).await, Ok(1));
        wait_for_why(async || cluster.node(id).why().await, |why| why.findings.is_empty()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn init_names_a_missing_founder_and_leaves_no_permit() {
    let mut cluster = start(&[1, 2]).await;

    let result = init(&cluster, 1).await;

    assert_matches!(result, Err(Error::Unavailable(reason)) if reason.text.contains("node 3 at n3"));
    start_node(&mut cluster, 3).await;
    assert_no_cluster_forms(&cluster).await;
    init(&cluster, 1).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn init_is_refused_while_any_founder_has_data() {
    let mut cluster = start(&[1, 2, 3]).await;
    init(&cluster, 1).await.unwrap();
    cluster.increment(3, 7, 1).await.unwrap();
    assert_eq!(cluster.converged_value(7).await, 1);
    assert_refused(&cluster, 2, "already exists").await;

    wipe(&mut cluster, &[1, 2]).await;
    assert_refused(&cluster, 1, "already exists").await;
    assert_refused(&cluster, 2, "already exists").await;

    wipe(&mut cluster, &[3]).await;
    assert_no_cluster_forms(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn init_can_be_repeated_after_a_founder_has_restarted() {
    let mut cluster = start_with_failed_init().await;
    cluster.crash(2).await;
    start_node(&mut cluster, 2).await;
    assert_no_cluster_forms(&cluster).await;

    init(&cluster, 1).await.unwrap();

    assert_eq!(cluster.increment(2, 7, 1).await, Ok(1));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn leftover_permit_is_void_for_another_disk() {
    let mut cluster = start_with_failed_init().await;
    cluster.crash(1).await;
    cluster.storage.insert(1, NodeStorage::default());

    // Node 1 needs no permit, so only those of nodes 2 and 3 decide.
    cluster.start_with(1, cluster.builder(1).bootstrap(true)).await.unwrap();

    assert_no_cluster_forms(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn delayed_requests_do_not_replace_a_lost_cluster() {
    let calls = Arc::new(Mutex::new(Vec::new()));
    let record = {
        let calls = calls.clone();
        move |transport| {
            let calls = calls.clone();
            intercept(transport, move |call| {
                if call.request.kind == Kind::Admin {
                    calls.lock().unwrap().push((call.to.clone(), call.lane, call.request.clone()));
                }
                async move { call.send().await }
            })
        }
    };
    let mut cluster = Cluster::new(3, Config::default());
    let recorded_operator = record(operator(&cluster));
    cluster.wrap_transport = Arc::new(move |_, transport| record(transport));
    for id in 1..=3 {
        start_node(&mut cluster, id).await;
    }
    inspect::init(&*recorded_operator, addr(1)).await.unwrap();
    let calls: Vec<(_, _, Message)> = calls.lock().unwrap().clone();
    assert_eq!(calls.len(), 4, "two requests of the operator, and two permits");

    wipe(&mut cluster, &[1, 2, 3]).await;
    for (to, lane, request) in calls {
        operator(&cluster).call(0, &to, lane, request, Duration::from_mins(1)).await.unwrap();
    }

    assert_no_cluster_forms(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn init_is_refused_by_a_node_that_waits_to_join() {
    let mut cluster = start(&[]).await;
    cluster.start_empty_node(4).await;

    assert_refused(&cluster, 4, "waiting to join").await;
}

#[tokio::test(start_paused = true)]
async fn node_without_data_fails_local_reads() {
    let mut cluster = start(&[1, 2, 3]).await;
    let handle = cluster.node(1).handle();
    let client = cluster.client::<Ledger>();

    assert_matches!(handle.read_local(7).await, Err(Error::Unavailable(_)));
    assert_matches!(handle.read_with_age(7).await, Err(Error::Unavailable(_)));
    assert_matches!(client.read_local(7).await, Err(Error::Unavailable(_)));
    assert_matches!(client.read_with_age(7).await, Err(Error::Unavailable(_)));

    cluster.shut_down(1).await;
    assert_matches!(handle.read_local(7).await, Err(Error::Stopped(_)));
}

#[tokio::test(start_paused = true)]
async fn local_read_waits_for_the_cluster_to_form() {
    let cluster = start(&[1, 2, 3]).await;
    let client = cluster.client::<Ledger>();

    let results = tokio::join!(
        cluster.node(2).handle().read_local(7),
        client.read_local(7),
        init(&cluster, 1)
    );

    assert_eq!(results, (Ok(0), Ok(0), Ok(())));
}

#[tokio::test(start_paused = true)]
async fn restarted_node_serves_local_reads_without_a_quorum() {
    let mut cluster = start(&[1, 2, 3]).await;
    init(&cluster, 1).await.unwrap();
    cluster.node(1).handle().write(Command::Add(7, 1)).await.unwrap();
    eventually("node 2 is ready", || cluster.node(2).ready().is_ok()).await;
    cluster.power_cut();

    start_node(&mut cluster, 2).await;

    assert_matches!(cluster.node(2).handle().read_local(7).await, Ok(0 | 1));
}
