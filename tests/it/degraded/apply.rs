//! Tests members whose `apply` or `query` is slow, with a simulated cost on the paused clock.

use std::{assert_matches, cell::RefCell, collections::BTreeMap, time::Duration};

use sixbells::{
    Client, ClientConfig, Config, Error, ErrorCode,
    plant::{Bug, inject_bug, set_apply_cost_hook, set_query_cost_hook},
    runtime::{AsyncRuntime, TokioRuntime},
    why::Cause,
};

use crate::support::{Cluster, Command, Ledger, assert_refused_with, eventually, sleep_secs};

thread_local! {
    static COSTS: RefCell<BTreeMap<u64, Duration>> = RefCell::default();
}

/// Sets the duration of each `apply` call on `node`.
fn set_cost(node: u64, cost: Duration) {
    COSTS.with_borrow_mut(|costs| costs.insert(node, cost));
    set_apply_cost_hook(Some(|node| {
        COSTS.with_borrow(|costs| costs.get(&node).copied().unwrap_or_default())
    }));
}

/// Starts three nodes with node 1 as the leader. Counter 0 has the value 1.
async fn start() -> Cluster {
    prepare(Cluster::start(3, Config::default()).await).await
}

/// Like [`start`], for a command that must enter the log although it blocks the leader's `apply`.
async fn start_without_trials() -> Cluster {
    prepare(Cluster::start_without_trials(3, Config::default()).await).await
}

async fn prepare(cluster: Cluster) -> Cluster {
    cluster.increment(2, 0, 1).await.unwrap();
    cluster.node(1).transfer_leadership(1).await.unwrap();
    sleep_secs(2).await;
    cluster
}

/// Starts a cluster in which node 3 needs about 100 s to work off its backlog.
async fn start_with_backlog() -> Cluster {
    let cluster = start().await;
    set_cost(3, Duration::from_secs(1));
    for _ in 0..100 {
        cluster.increment(1, 0, 1).await.unwrap();
    }
    sleep_secs(7).await;
    cluster
}

/// Makes node 3 the leader despite its backlog, as an election could.
async fn elect_slow_node(cluster: &Cluster) {
    inject_bug(Some(Bug::IgnoreApplyBacklog));
    cluster.node(1).transfer_leadership(3).await.unwrap();
    inject_bug(None);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn transfer_to_member_with_backlog_is_rejected() {
    let cluster = start_with_backlog().await;
    let error = cluster.node(1).transfer_leadership(3).await.unwrap_err();
    assert_refused_with(&error, ErrorCode::NotNow, "apply backlog");

    set_cost(3, Duration::ZERO);
    cluster.node(1).transfer_leadership(3).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn shutdown_prefers_member_without_backlog() {
    let cluster = start_with_backlog().await;
    let term = cluster.status(1).term;
    cluster.node(1).shutdown().await;
    assert_eq!((cluster.leader().await, cluster.status(2).term), (2, term + 1));
}

#[tokio::test(start_paused = true)]
async fn only_a_transfer_skips_the_leaders_backlog() {
    let cluster = start_with_backlog().await;
    elect_slow_node(&cluster).await;
    inject_bug(Some(Bug::NoStalledHandover));
    assert_matches!(cluster.node(3).remove(1).await, Err(Error::Unavailable(_)));
    cluster.node(3).transfer_leadership(2).await.unwrap();
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn leader_with_backlog_transfers_leadership() {
    let cluster = start_with_backlog().await;
    elect_slow_node(&cluster).await;
    assert_eq!(cluster.increment(2, 0, 1).await, Ok(102));
    sleep_secs(65).await;
    assert!(cluster.node(3).alive().is_ok(), "a node that makes progress needs no restart");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn blocked_leader_transfers_leadership_and_later_fails_liveness() {
    let cluster = start_without_trials().await;
    set_cost(1, Duration::MAX);
    assert_eq!(cluster.increment(2, 0, 1).await, Ok(2));
    sleep_secs(50).await;
    assert!(cluster.node(1).alive().is_ok() && !cluster.node(1).ready().is_ok());
    sleep_secs(11).await;
    assert!(cluster.node(1).alive().to_string().contains("`apply` has been blocked"));
    set_cost(1, Duration::ZERO);
    assert_eq!(cluster.converged_value(0).await, 2);
    eventually("node 1 is ready", || cluster.node(1).ready().is_ok()).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn command_that_is_slow_everywhere_causes_no_transfer_or_restart() {
    let cluster = start_without_trials().await;
    let term = cluster.status(1).term;
    for (node, seconds) in [(1, 70), (2, 63), (3, 66)] {
        set_cost(node, Duration::from_secs(seconds));
    }
    assert_matches!(cluster.increment(1, 0, 1).await, Err(Error::Unknown(_)));
    for _ in 0..70 {
        sleep_secs(1).await;
        assert!(cluster.nodes.values().all(|node| node.alive().is_ok()));
    }
    assert_eq!((cluster.converged_value(0).await, cluster.status(1).term), (2, term));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn member_that_falls_further_behind_stays_unready() {
    let cluster = start().await;
    set_cost(3, Duration::from_secs(2));
    for second in 0..40 {
        cluster.increment(1, 0, 1).await.unwrap();
        sleep_secs(1).await;
        assert!(second < 14 || !cluster.node(3).ready().is_ok(), "ready after {second} s");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn status_and_diagnosis_name_the_slow_member() {
    let cluster = start_with_backlog().await;
    let status = cluster.status(1);
    assert_eq!((status.lag[&3], status.apply_lag[&1], status.apply_lag[&2]), (0, 0, 0));
    assert!(status.apply_lag[&3] > 90, "{status:?}");
    for cause in [Cause::ApplyBacklog, Cause::ApplyBlocked] {
        let why = cluster.node(2).why().await;
        let first = &why.findings[0];
        assert!(first.cause == cause && first.summary.starts_with("Node 3"), "{why}");
        set_cost(3, Duration::MAX);
        sleep_secs(3).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn long_replay_is_not_diagnosed_as_a_hang() {
    let mut cluster = start_with_backlog().await;
    cluster.crash(3).await;
    let observer = cluster.nodes.remove(&1).unwrap();
    let diagnose = async {
        sleep_secs(5).await;
        let why = observer.why().await;
        set_cost(3, Duration::ZERO);
        why
    };
    let ((), why) = tokio::join!(cluster.start_node(3), diagnose);
    assert_matches!(&why.findings[..], [only] if only.summary.contains("replaying"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn why_accounts_for_a_missing_voter_while_apply_is_blocked() {
    let mut cluster = start_without_trials().await;
    cluster.crash(3).await;
    set_cost(1, Duration::MAX);
    set_cost(2, Duration::MAX);
    cluster.increment(1, 0, 1).await.unwrap_err();
    let why = cluster.node(1).why().await.to_string();
    assert!(why.contains("has a leader, but writes are waiting"), "{why}");
    assert!(why.contains("start the missing voters first"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn slow_batch_is_not_reported_as_one_slow_call() {
    let cluster = start().await;
    set_cost(1, Duration::from_millis(100));
    let results = cluster.node(1).handle().write_many((0..5).map(|key| Command::Add(key, 1))).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    let status = cluster.status(1).to_string();
    assert!(status.contains("(total for 5 commands)"), "{status}");
}

fn client_of(cluster: &Cluster, node: u64) -> Client<Ledger> {
    let config = ClientConfig { deadline: Duration::from_secs(5), ..ClientConfig::default() };
    cluster.connect("client", config, &[node])
}

/// Sends a slow read to `node` while a write arrives. Its deadline allows only one execution.
async fn assert_slow_read_is_harmless(node: u64) {
    let cluster = start().await;
    let term = cluster.status(1).term;
    let client = client_of(&cluster, node);
    set_query_cost_hook(Some(|_| Duration::from_millis(4_800)));

    let write = async {
        TokioRuntime::sleep(Duration::from_millis(100)).await;
        cluster.increment(3, 1, 7).await
    };
    assert_eq!(tokio::join!(client.read(0), write), (Ok(1), Ok(7)));
    assert_eq!(cluster.status(1).term, term);
}

#[tokio::test(start_paused = true)]
async fn slow_read_on_the_leader_causes_no_transfer() {
    assert_slow_read_is_harmless(1).await;
}

#[tokio::test(start_paused = true)]
async fn slow_read_on_a_follower_runs_once() {
    assert_slow_read_is_harmless(2).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn hung_query_holds_up_neither_the_leadership_nor_other_reads() {
    let cluster = start().await;
    set_query_cost_hook(Some(|node| if node == 1 { Duration::MAX } else { Duration::ZERO }));
    let config = ClientConfig { deadline: Duration::from_secs(100), ..ClientConfig::default() };
    let patient = cluster.connect::<Ledger>("patient", config, &[1]);

    let others = async {
        sleep_secs(1).await;
        cluster.increment(2, 0, 1).await.unwrap_err();
        eventually("another node leads", || cluster.status(1).leader > Some(1)).await;
        assert_eq!(client_of(&cluster, 1).read(0).await, Ok(2));
        set_query_cost_hook(None);
    };
    tokio::join!(patient.read(0), others).0.unwrap();
}
