//! Tests adding, removing and replacing members while the cluster is serving.

use std::{assert_matches, time::Duration};

use sixbells::{
    Config, Error, ErrorCode, Role,
    runtime::{AsyncRuntime, Instant, TokioRuntime},
    why::Cause,
};

use crate::support::{Cluster, addr, assert_refused, assert_refused_with, eventually, sleep_secs};

fn small_log_config() -> Config {
    Config { snapshot_entries: 50, log_keep_entries: 5, ..Config::default() }
}

/// A voter that has not caught up reduces fault tolerance. A new node is therefore promoted only
/// after it confirms that it has caught up, whichever member receives the request.
#[tokio::test(start_paused = true)]
async fn node_is_added_via_leader_or_follower() {
    let mut cluster = Cluster::start(3, small_log_config()).await;
    let leader = cluster.leader().await;
    for n in 0..120 {
        cluster.increment(leader, n, 1).await.unwrap();
    }

    for new_node in [4, 5] {
        cluster.start_empty_node(new_node).await;
        let via = if new_node == 4 { leader } else { cluster.others(leader)[0] };
        cluster.node(via).add(new_node, addr(new_node)).await.unwrap();
        assert!(cluster.status(leader).voters.contains_key(&new_node));
        let local_read = cluster.node(new_node).handle().read_local(119).await;
        assert_eq!(local_read, Ok(1), "node {new_node} votes, so it has caught up");
    }

    for via in 1..=5 {
        cluster.node(via).add(4, addr(4)).await.expect("the change is idempotent");
    }
    assert_eq!(cluster.status(leader).voters.len(), 5);

    for dead in cluster.others(4).into_iter().take(2) {
        cluster.crash(dead).await;
    }
    assert_eq!(cluster.increment(4, 0, 1).await, Ok(2), "three of five are a majority");
    cluster.converged_value(0).await;
}

/// A learner whose disk is stalled cannot catch up.
#[tokio::test(start_paused = true)]
async fn lagging_learner_is_not_promoted() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 1).await.unwrap();
    cluster.start_empty_node(4).await;
    cluster.storage[&4].log.pause();
    let adding = cluster.node(leader).add(4, addr(4));
    let release = async {
        eventually("node 4 is a learner", || cluster.status(leader).learners.contains_key(&4))
            .await;
        sleep_secs(5).await;
        assert!(!cluster.status(leader).voters.contains_key(&4));
        cluster.storage[&4].log.resume();
    };
    let (added, ()) = futures_util::future::join(adding, release).await;
    added.unwrap();
    assert!(cluster.status(leader).voters.contains_key(&4));
}

/// Quorum is lost after the learner is added but before it is promoted. A definite error would be
/// wrong, because the membership has already changed.
#[tokio::test(start_paused = true)]
async fn partial_membership_change_reports_unknown_outcome() {
    let config = Config { snapshot_timeout: Duration::from_secs(20), ..Config::default() };
    let mut cluster = Cluster::start(3, config).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 1).await.unwrap();

    cluster.start_empty_node(4).await;
    cluster.storage[&4].log.pause();
    let adding = cluster.node(leader).add(4, addr(4));
    let partition = async {
        eventually("node 4 is a learner", || cluster.status(leader).learners.contains_key(&4))
            .await;
        cluster.isolate(leader);
        cluster.storage[&4].log.resume();
    };

    let (added, ()) = futures_util::future::join(adding, partition).await;
    let error = added.unwrap_err();
    assert!(!error.is_definite(), "{error}");

    cluster.network.heal();
    let leader = cluster.leader().await;
    cluster.node(leader).add(4, addr(4)).await.expect("a retry resumes the change");
    assert!(cluster.status(leader).voters.contains_key(&4));
}

/// An interrupted addition leaves the node a learner, and the operator must be told how to finish.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn learner_awaiting_promotion_is_reported() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 1).await.unwrap();
    cluster.start_empty_node(4).await;
    cluster.storage[&4].log.pause();
    let adding = cluster.node(leader).add(4, addr(4));
    let stall = async {
        eventually("node 4 is a learner", || cluster.status(leader).learners.contains_key(&4))
            .await;
        cluster.isolate(4);
    };
    let (added, ()) = futures_util::future::join(adding, stall).await;
    assert_matches!(added, Err(Error::Unknown(_)));
    cluster.network.heal();
    cluster.storage[&4].log.resume();

    let warns =
        || cluster.status(leader).warnings.iter().any(|text| text.contains("is still a learner"));
    eventually("the leader warns", warns).await;
    let why = cluster.node(leader).why().await;
    let causes: Vec<Cause> = why.findings.iter().map(|finding| finding.cause).collect();
    assert_eq!(causes, [Cause::ChangeWaiting], "{why}");
    assert!(why.findings[0].next.contains("`sixbells members add 4 n4`"), "{why}");

    cluster.node(leader).add(4, addr(4)).await.expect("the suggested remedy works");
    eventually("the warning clears", || !warns()).await;
    assert_eq!(cluster.node(leader).why().await.findings, []);
}

/// The cluster shrinks to one voter, which cannot be removed. A removed leader must step down, or
/// it would accept writes that can never commit.
#[tokio::test(start_paused = true)]
async fn followers_and_leader_can_be_removed() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 1).await.unwrap();
    let (follower, last) = (cluster.others(leader)[0], cluster.others(leader)[1]);

    cluster.node(last).remove(follower).await.unwrap();
    cluster.node(leader).remove(follower).await.expect("removing a node twice is a no-op");
    cluster.node(leader).remove(77).await.expect("removing an unknown node is a no-op");

    cluster.node(leader).remove(leader).await.unwrap();
    eventually("the last voter becomes leader", || cluster.status(last).role == Role::Leader).await;
    for removed in [follower, leader] {
        let reason = cluster.node(removed).stopped().await;
        assert!(reason.contains("was removed from the cluster"), "{reason}");
    }
    assert_eq!(cluster.increment(last, 1, 1).await, Ok(2));
    let voters: Vec<u64> = cluster.status(last).voters.into_keys().collect();
    assert_eq!(voters, [last]);
    assert!(cluster.status(last).learners.is_empty(), "{}", cluster.status(last));

    let error = cluster.node(last).remove(last).await.unwrap_err();
    assert_refused_with(&error, ErrorCode::Invalid, "last");
    assert_eq!(cluster.increment(last, 1, 1).await, Ok(3), "the last voter still serves writes");
}

/// An ID that is reused with another disk could vote twice in one term. The ban must survive log
/// compaction and a restart of all members.
#[tokio::test(start_paused = true)]
async fn removed_node_id_cannot_be_reused() {
    let mut cluster = Cluster::start(4, small_log_config()).await;
    let leader = cluster.leader().await;
    let removed = cluster.others(leader)[0];
    cluster.node(leader).remove(removed).await.unwrap();
    cluster.crash(removed).await;
    cluster.start_empty_node(removed).await;
    let error = cluster.node(leader).add(removed, addr(removed)).await.unwrap_err();
    assert_refused_with(&error, ErrorCode::Invalid, "cannot be reused");

    for n in 0..100 {
        cluster.increment(leader, n, 1).await.unwrap();
    }
    for id in cluster.others(removed) {
        cluster.node(id).snapshot().await.unwrap();
    }
    eventually("the removal is purged", || {
        cluster
            .others(removed)
            .iter()
            .all(|id| cluster.status(*id).purged.is_some_and(|p| p.index > 50))
    })
    .await;
    cluster.power_cut();
    for id in (1..=4).filter(|id| *id != removed) {
        cluster.start_node(id).await;
    }
    cluster.start_empty_node(removed).await;
    let leader = cluster.leader().await;
    let error = cluster.node(leader).add(removed, addr(removed)).await.unwrap_err();
    assert_refused_with(&error, ErrorCode::Invalid, "cannot be reused");
}

/// Removing a dead member first would leave two voters, which tolerate no failure. `replace` swaps
/// the voters in a single membership change.
#[tokio::test(start_paused = true)]
async fn dead_member_can_be_replaced() {
    let mut cluster = Cluster::start(3, small_log_config()).await;
    let leader = cluster.leader().await;
    let lost = cluster.others(leader)[0];
    cluster.increment(leader, 1, 1).await.unwrap();
    cluster.crash(lost).await;
    let same = cluster.node(leader).replace(lost, lost, addr(lost)).await.unwrap_err();
    assert_refused(&same, ErrorCode::Invalid);
    let unknown = cluster.node(leader).replace(77, 78, addr(78)).await.unwrap_err();
    assert_refused(&unknown, ErrorCode::Invalid);

    cluster.start_empty_node(4).await;
    let follower = cluster.others(leader).into_iter().find(|id| *id != 4).unwrap();
    cluster.node(follower).replace(lost, 4, addr(4)).await.unwrap();
    let status = cluster.status(leader);
    let voters: Vec<u64> = status.voters.keys().copied().collect();
    assert!(voters.len() == 3 && voters.contains(&4) && !voters.contains(&lost), "{status}");
    assert!(status.learners.is_empty(), "{status}");
    cluster.node(leader).replace(lost, 4, addr(4)).await.expect("the change is idempotent");

    cluster.crash(leader).await;
    assert_eq!(cluster.increment(4, 1, 1).await, Ok(2), "node 4 counts in the new majority");
}

/// A node that holds another cluster's log must not join, and its data must stay untouched.
#[tokio::test(start_paused = true)]
async fn adding_node_of_another_cluster_is_rejected() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.start_standalone(9).await;
    assert_eq!(cluster.increment(9, 1, 50).await, Ok(50), "node 9 is a separate cluster");
    let error = cluster.node(leader).add(9, addr(9)).await.unwrap_err();
    assert_refused_with(&error, ErrorCode::Invalid, "another cluster");
    let error = cluster.node(leader).replace(leader, 9, addr(9)).await.unwrap_err();
    assert_refused(&error, ErrorCode::Invalid);
    assert_eq!(cluster.status(leader).voters.len(), 3);
    assert_eq!(cluster.increment(9, 1, 1).await, Ok(51));
}

/// A node that was isolated during its removal still considers itself a voter. When it returns, it
/// must neither depose the leader nor win a vote.
#[tokio::test(start_paused = true)]
async fn node_unaware_of_its_removal_does_not_disrupt_cluster() {
    let mut cluster = Cluster::start(4, Config::default()).await;
    let leader = cluster.leader().await;
    let removed = cluster.others(leader)[0];
    cluster.isolate(removed);
    cluster.node(leader).remove(removed).await.unwrap();
    let term = cluster.status(leader).term;
    cluster.network.heal();
    cluster.crash(removed).await;
    cluster.start_node(removed).await;
    let reason = cluster.node(removed).stopped().await;
    assert!(reason.contains("was removed from the cluster"), "{reason}");
    assert_eq!((cluster.leader().await, cluster.status(leader).term), (leader, term));
}

/// Nothing listens at the address, so the error is definite and the membership is unchanged.
#[tokio::test(start_paused = true)]
async fn adding_unreachable_node_changes_nothing() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let error = cluster.node(leader).add(4, addr(4)).await.unwrap_err();
    assert!(error.is_definite(), "{error}");
    let status = cluster.status(leader);
    assert!(status.voters.len() == 3 && status.learners.is_empty(), "{status}");
}

/// Three changes arrive at once through different nodes. Each is applied on top of the previous
/// ones, so none is rejected and none undoes another.
#[tokio::test(start_paused = true)]
async fn concurrent_membership_changes_all_succeed() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 1, 1).await.unwrap();
    for new_node in 4..=6 {
        cluster.start_empty_node(new_node).await;
    }
    let lost = if leader == 3 { 2 } else { 3 };

    let (added4, added5, added6) = futures_util::future::join3(
        cluster.node(1).add(4, addr(4)),
        cluster.node(2).add(5, addr(5)),
        cluster.node(3).replace(lost, 6, addr(6)),
    )
    .await;

    assert_eq!((added4, added5, added6), (Ok(()), Ok(()), Ok(())));
    let expected: Vec<u64> = (1..=6).filter(|id| *id != lost).collect();
    let status = cluster.status(leader);
    assert_eq!(status.voters.keys().copied().collect::<Vec<_>>(), expected, "{status}");
    assert!(status.learners.is_empty(), "{status}");
    assert_eq!(cluster.increment(4, 1, 1).await, Ok(2));
}

/// With two of three nodes down, an admin operation must give up after the request timeout.
#[tokio::test(start_paused = true)]
async fn admin_op_without_quorum_fails_promptly_and_names_dead_nodes() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let survivor = cluster.leader().await;
    cluster.increment(survivor, 1, 1).await.unwrap();
    let dead = cluster.others(survivor);

    for node in &dead {
        cluster.crash(*node).await;
    }
    sleep_secs(2).await;
    assert_eq!(
        cluster.status(survivor).leader,
        None,
        "a leader without a quorum reports no leader"
    );

    for op in 0..3 {
        let started = <TokioRuntime as AsyncRuntime>::Instant::now();
        let node = cluster.node(survivor);
        let error = match op {
            0 => node.add(4, addr(4)).await.unwrap_err(),
            1 => node.remove(dead[0]).await.unwrap_err(),
            _ => node.transfer_leadership(dead[0]).await.unwrap_err(),
        };
        let elapsed = started.elapsed();
        assert!(elapsed <= cluster.config.request_timeout + Duration::from_secs(1), "{elapsed:?}");
        let text = error.to_string();
        assert!(dead.iter().all(|node| text.contains(&addr(*node))), "operation {op}: {text}");
    }
}

#[tokio::test(start_paused = true)]
async fn half_removed_leader_leaves_the_next_change_to_its_successor() {
    let cluster = Cluster::start(4, Config::default()).await;
    cluster.increment(1, 0, 1).await.unwrap();
    cluster.node(1).transfer_leadership(1).await.unwrap();
    cluster.network.delay(Duration::from_millis(20));

    // Abandon the removal once the joint configuration is in the log.
    let last = cluster.status(1).last_log_index;
    let is_joint = eventually("joint consensus", || cluster.status(1).last_log_index > last);
    futures_util::future::select(Box::pin(cluster.node(1).remove(1)), Box::pin(is_joint)).await;

    cluster.node(2).remove(4).await.unwrap();
    eventually("two voters remain", || cluster.status(2).voters.keys().eq(&[2, 3])).await;
}

#[tokio::test(start_paused = true)]
async fn leader_finishes_an_interrupted_joint_change() {
    for removed in [1, 4] {
        let cluster = Cluster::start(4, Config::default()).await;
        cluster.increment(1, 0, 1).await.unwrap();
        cluster.node(1).transfer_leadership(1).await.unwrap();
        cluster.network.delay(Duration::from_millis(20));

        let last = cluster.status(1).last_log_index;
        let is_joint = eventually("joint consensus", || cluster.status(1).last_log_index > last);
        let removal = cluster.node(1).remove(removed);
        futures_util::future::select(Box::pin(removal), Box::pin(is_joint)).await;

        eventually("the change ends", || !cluster.status(2).voters.contains_key(&removed)).await;
        assert!(cluster.status(2).learners.is_empty());
        assert_eq!(cluster.increment(2, 0, 1).await, Ok(2));
    }
}

/// The stall is longer than the leader's lease, but too short to cause an election.
#[tokio::test(start_paused = true)]
async fn change_survives_a_network_stall_at_any_step() {
    for stall_at_ms in (5..70).step_by(10) {
        let cluster = Cluster::start(4, Config::default()).await;
        let leader = cluster.leader().await;
        cluster.increment(leader, 0, 1).await.unwrap();

        let stall = async {
            for (latency_ms, for_ms) in [(10, stall_at_ms), (420, 450), (10, 0)] {
                cluster.network.delay(Duration::from_millis(latency_ms));
                TokioRuntime::sleep(Duration::from_millis(for_ms)).await;
            }
        };
        let removal = cluster.node(leader).remove(cluster.others(leader)[0]);
        let ((), result) = futures_util::future::join(stall, removal).await;
        assert_eq!(result, Ok(()), "stall at {stall_at_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn silence_of_a_new_member_counts_from_its_addition() {
    let mut cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    sleep_secs(60).await;
    cluster.start_empty_node(4).await;
    cluster.network.delay(Duration::from_millis(20));

    let is_added =
        eventually("node 4 is added", || cluster.status(leader).learners.contains_key(&4));
    let addition = cluster.node(leader).add(4, addr(4));
    futures_util::future::select(Box::pin(addition), Box::pin(is_added)).await;
    cluster.isolate(4);

    let warning = || {
        let mut warnings = cluster.status(leader).warnings.into_iter();
        warnings.find(|text| text.contains("has not responded"))
    };
    sleep_secs(3).await;
    assert_eq!(warning(), None);
    eventually("the leader warns", || warning().is_some()).await;
}
