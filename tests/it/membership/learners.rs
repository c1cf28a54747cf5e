//! Tests learners (non-voting readers), the preferred leader, and
//! conditional membership changes.

use std::time::Duration;

use futures_util::future::join;
use sixbells::{
    Config, Error, Refusal,
    runtime::{AsyncRuntime, TokioRuntime},
};

use crate::support::{Cluster, addr, eventually, sleep_secs};

/// Starts three voters, and node 4 as a learner.
async fn cluster_with_learner() -> Cluster {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.start_empty_node(4).await;
    cluster.node(cluster.others(leader)[0]).add_reader(4, addr(4)).await.unwrap();
    cluster
}

/// Starts three voters, each of which prefers the corresponding leader in `preferred`.
async fn start_preferring(preferred: [u64; 3]) -> Cluster {
    let mut cluster = Cluster::new(3, Config::default());
    for (id, leader) in (1..).zip(preferred) {
        cluster.start_with(id, cluster.builder(id).prefer_leader(leader)).await.unwrap();
    }
    cluster
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn learner_serves_requests_and_stays_learner_across_restarts() {
    let mut cluster = cluster_with_learner().await;
    assert_eq!(cluster.increment(4, 7, 5).await, Ok(5));
    assert_eq!(cluster.converged_value(7).await, 5);

    for node in 1..=4 {
        cluster.node(node).snapshot().await.unwrap();
        cluster.crash(node).await;
        cluster.start_node(node).await;
    }

    cluster.leader().await;
    sleep_secs(60).await;
    let (learner, status) = (cluster.node(4), cluster.status(1));
    assert!(status.voters.len() == 3 && status.readers == [4].into(), "{status:?}");
    assert!(
        learner.ready().is_ok() && learner.why().await.findings.is_empty(),
        "{}",
        learner.why().await
    );

    cluster.isolate(4);
    assert_eq!(learner.handle().read_within(Duration::from_secs(5), 7).await, Ok(5));
    cluster.network.heal();

    assert!(cluster.node(1).add_reader(2, addr(2)).await.is_err(), "node 2 is a voter");
    cluster.node(1).add(4, addr(4)).await.unwrap();
    eventually("node 4 is a voter", || {
        cluster.status(4).voters.len() == 4 && cluster.status(4).readers.is_empty()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn first_learner_is_added_while_a_voter_is_down() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 5).await.unwrap();
    cluster.crash(cluster.others(leader)[0]).await;
    cluster.start_empty_node(4).await;

    cluster.node(leader).add_reader(4, addr(4)).await.unwrap();

    assert_eq!(cluster.status(leader).readers, [4].into());
    assert_eq!(cluster.node(4).handle().read(1).await, Ok(5));
}

#[tokio::test(start_paused = true)]
async fn learner_does_not_count_toward_quorum() {
    let mut cluster = cluster_with_learner().await;
    let leader = cluster.leader().await;
    let voters: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    cluster.crash(voters[0]).await;
    cluster.isolate(4);
    cluster.increment(leader, 7, 1).await.unwrap();
    sleep_secs(5).await;
    assert!(cluster.node(leader).why().await.to_string().contains("writes are not affected"));
    cluster.network.heal();
    cluster.crash(voters[1]).await;
    assert!(cluster.increment(leader, 7, 1).await.is_err());
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn preferred_leader_regains_leadership_after_restart() {
    let mut cluster = start_preferring([2, 2, 2]).await;
    for _ in 0..2 {
        sleep_secs(30).await;
        assert_eq!(cluster.leader().await, 2);
        cluster.crash(2).await;
        sleep_secs(10).await;
        cluster.increment(1, 7, 1).await.unwrap();
        cluster.start_with(2, cluster.builder(2).prefer_leader(2)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn conflicting_leader_preferences_cause_no_transfer() {
    let cluster = start_preferring([2, 1, 1]).await;
    let term = cluster.status(cluster.leader().await).term;
    sleep_secs(120).await;
    assert_eq!(cluster.status(1).term, term);
    let why = cluster.node(1).why().await.to_string();
    assert!(why.contains("The preferred leader, node ") && why.contains("prefers node"), "{why}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn why_reports_removed_preferred_leader() {
    let cluster = start_preferring([2, 2, 2]).await;
    sleep_secs(30).await;
    assert_eq!(cluster.node(1).why().await.findings, []);
    cluster.node(1).remove(2).await.unwrap();
    sleep_secs(10).await;
    let why = cluster.node(1).why().await.to_string();
    assert!(why.contains("The preferred leader, node 2, is not a voter"), "{why}");
}

/// Deliberate transfers raise the term, but are not a sign of instability.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn transfers_are_not_reported_as_election_storm() {
    let cluster = Cluster::start(3, Config::default()).await;
    for _ in 0..6 {
        let leader = cluster.leader().await;
        cluster.node(leader).transfer_leadership(cluster.others(leader)[0]).await.unwrap();
        sleep_secs(3).await;
    }
    assert_eq!(cluster.node(1).why().await.findings, []);
}

/// One lost message to the leader must not make a read wait until its deadline and fail.
#[tokio::test(start_paused = true)]
async fn learner_read_survives_lost_read_index_request() {
    let cluster = cluster_with_learner().await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 7, 5).await.unwrap();
    cluster.network.cut(&addr(4), &addr(leader));
    let heals = async {
        TokioRuntime::sleep(Duration::from_millis(10)).await;
        cluster.network.heal();
    };
    assert_eq!(join(cluster.node(4).handle().read(7), heals).await.0, Ok(5));
}

/// Two scripts replace the same lost node. Without a precondition, both would succeed and leave
/// four voters.
#[tokio::test(start_paused = true)]
async fn only_one_of_two_conditional_membership_changes_succeeds() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    cluster.leader().await;
    cluster.crash(3).await;
    cluster.leader().await;

    for node in [5, 6] {
        cluster.start_empty_node(node).await;
    }

    let replace = async |via, node| {
        cluster.node(via).if_members([1, 2, 3]).replace(3, node, addr(node)).await
    };
    let (winner, error): (u64, Error) = match join(replace(1, 5), replace(2, 6)).await {
        (Ok(()), Err(error)) => (5, error),
        (Err(error), Ok(())) => (6, error),
        both => panic!("{both:?}"),
    };

    assert_eq!(error.refusal(), Some(Refusal::OtherMembers), "{error}");
    replace(1, winner).await.expect("retrying the winning change is not a conflict");
    let status = cluster.status(cluster.leader().await);
    assert!(status.voters.into_keys().eq([1, 2, winner]) && status.learners.is_empty());

    let stale = cluster.node(1).if_members([1, 2, 3]).remove(2).await.unwrap_err();
    assert!(stale.to_string().contains(&format!("the members are 1, 2 and {winner},")), "{stale}");
}

/// `why` must not return a report that was cached before the membership change.
#[tokio::test(start_paused = true)]
async fn why_reflects_membership_change_immediately() {
    let cluster = cluster_with_learner().await;
    let leader = cluster.node(cluster.leader().await);
    assert_eq!(leader.why().await.reports.len(), 4);
    leader.remove(4).await.unwrap();
    assert_eq!(leader.why().await.reports.len(), 3);
}
