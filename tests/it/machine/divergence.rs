//! Tests that comparing state hashes detects a nondeterministic state machine in strong mode,
//! before a failover exposes the divergence to clients.

use std::{assert_matches, time::Duration};

use serde::{Deserialize, Serialize};
use sixbells::{
    Config, Error, Node, Role, StartError, StateMachine,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::Disk,
    why::Cause,
};

use crate::support::{Cluster, Hosts, addr, eventually, sleep_secs, wait_for_why};

/// A running sum. With `CROOKED`, it adds 8 instead of 7. Responses are empty, so only the state
/// hash reveals the divergence.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Tally<const CROOKED: bool>(u64);

impl<const CROOKED: bool> StateMachine for Tally<CROOKED> {
    type Command = u64;
    type Response = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, n: u64) {
        self.0 += n + u64::from(CROOKED && n == 7);
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

/// A cluster in which nodes 1 and 2 are correct and node 3 diverges.
struct DivergentCluster {
    correct: [Node<Tally<false>>; 2],
    divergent: Node<Tally<true>>,
}

impl DivergentCluster {
    async fn start_with_leader(leader: u64) -> Self {
        let mut hosts =
            Hosts::at_start_of_minute(3, Config { state_hash_entries: 10, ..Config::default() })
                .await;
        let correct = [hosts.start(1).await, hosts.start(2).await];
        let cluster = Self { correct, divergent: hosts.start(3).await };
        cluster.write(1).await;
        cluster.divergent.transfer_leadership(leader).await.unwrap();
        cluster
    }

    /// Writes until a leader acknowledges the write.
    async fn write(&self, n: u64) {
        while self.correct[0].handle().write(n).await.is_err() {}
    }

    async fn assert_only_divergent_node_stops(&self) {
        self.write(7).await;
        for n in 0..30 {
            self.write(n).await;
        }
        let reason = self.divergent.stopped().await;
        assert!(reason.contains("this node's state differs from that of node"), "{reason}");
        assert!(reason.contains("`apply` is not deterministic"), "{reason}");
        let status = self.divergent.status();
        assert_eq!((status.role, status.fault), (Role::Stopped, Some(reason)));
        let read = self.divergent.handle().read_local(()).await;
        assert_matches!(read, Err(Error::Stopped(_)));
        assert_matches!(self.divergent.handle().write(1).await, Err(Error::Stopped(_)));

        let before = self.correct.each_ref().map(|node| node.status().agreed);
        for n in 0..20 {
            self.write(n).await;
        }
        let compared = || self.correct.iter().zip(before).all(|(n, b)| n.status().agreed > b);
        eventually("the correct nodes compare state hashes again", compared).await;
        for node in &self.correct {
            assert_eq!(node.status().fault, None);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn divergent_follower_stops() {
    DivergentCluster::start_with_leader(1).await.assert_only_divergent_node_stops().await;
}

/// The leader's hash is the one in the log, but the majority decides which state is correct.
#[tokio::test(start_paused = true)]
async fn divergent_leader_stops() {
    DivergentCluster::start_with_leader(3).await.assert_only_divergent_node_stops().await;
}

/// The leader hashes less often, as a busy member does, so the followers' first comparison is a
/// tie.
#[tokio::test(start_paused = true)]
async fn correct_follower_survives_a_hash_that_the_leader_skips() {
    let mut hosts = hosts(3).await;
    let leader = hosts.start(1).await;
    hosts.config.state_hash_entries = 10;
    let correct = [leader, hosts.start(2).await];
    let cluster = DivergentCluster { correct, divergent: hosts.start(3).await };

    cluster.write(7).await;
    cluster.divergent.transfer_leadership(1).await.unwrap();

    for n in 0..20 {
        cluster.write(n).await;
        // Let each comparison time out before the next one is due.
        TokioRuntime::sleep(Duration::from_millis(700)).await;
        assert_eq!(cluster.correct[1].status().fault, None);
    }

    eventually("node 3 stops", || cluster.divergent.status().fault.is_some()).await;
}

/// Reaching a state by log replay or from a snapshot must not change its hash.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn deterministic_state_machine_never_reports_divergence() {
    let config = Config {
        state_hash_entries: 5,
        snapshot_entries: 12,
        log_keep_entries: 2,
        ..Config::default()
    };
    let mut cluster = Cluster::start(3, config).await;

    for round in 0..6 {
        let leader = cluster.leader().await;
        let victim = 1 + round % 3;
        if round == 3 {
            cluster.start_empty_node(4).await;
            cluster.node(leader).add(4, "n4").await.unwrap();
        }
        if victim != leader {
            cluster.crash(victim).await;
        }
        for _ in 0..40 {
            while cluster.increment(leader, 1, 1).await.is_err() {}
        }
        if victim != leader {
            cluster.start_node(victim).await;
        }
    }

    let leader = cluster.leader().await;
    for _ in 0..20 {
        cluster.increment(leader, 1, 1).await.unwrap();
        TokioRuntime::sleep(Duration::from_millis(20)).await;
    }

    cluster.converged_value(1).await;
    let agreed = || cluster.nodes.values().all(|node| node.status().agreed > Some(200));
    eventually("all have compared their states", agreed).await;
    assert!(cluster.nodes.values().all(|node| node.status().fault.is_none()));
}

/// A sum to which each command adds `FEE`, in application version `RELEASE`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Fees<const FEE: u64, const RELEASE: u32>(u64);

impl<const FEE: u64, const RELEASE: u32> StateMachine for Fees<FEE, RELEASE> {
    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = u64;
    const RELEASE: u32 = RELEASE;

    fn apply(&mut self, (): ()) {
        self.0 += FEE;
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

type Correct = Fees<0, 0>;

async fn hosts(voters: u64) -> Hosts {
    Hosts::at_start_of_minute(voters, Config { state_hash_entries: 20, ..Config::default() }).await
}

async fn start_as<S: StateMachine>(hosts: &mut Hosts, id: u64) -> Node<Correct> {
    hosts.start::<S>(id).await.spoken_to_as()
}

/// Writes up to the first comparison under `leader`, and returns the nodes that it stops.
async fn stopped_by_comparison(nodes: &[Node<Correct>], leader: u64) -> Vec<u64> {
    nodes[0].transfer_leadership(leader).await.unwrap();
    while nodes[0].status().last_log_index < Some(20) {
        nodes[0].handle().write(()).await.unwrap();
    }

    // Outlast the comparison's timeout.
    sleep_secs(10).await;
    nodes.iter().map(Node::status).filter(|it| it.fault.is_some()).map(|it| it.id).collect()
}

#[tokio::test(start_paused = true)]
async fn wrong_learners_do_not_outvote_correct_voters() {
    let mut hosts = hosts(3).await;
    let nodes = [
        hosts.start(1).await,
        hosts.start(2).await,
        start_as::<Fees<1, 0>>(&mut hosts, 3).await,
        start_as::<Fees<1, 0>>(&mut hosts, 4).await,
        start_as::<Fees<1, 0>>(&mut hosts, 5).await,
    ];
    nodes[0].add_reader(4, addr(4)).await.unwrap();
    nodes[0].add_reader(5, addr(5)).await.unwrap();
    assert_eq!(stopped_by_comparison(&nodes, 1).await, [3, 4, 5]);

    let error = hosts.try_start::<Fees<1, 0>>(5).await.unwrap_err().to_string();
    assert!(error.contains("remove node 5"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn equal_hash_from_another_version_counts() {
    let mut hosts = hosts(3).await;
    let nodes = [
        hosts.start(1).await,
        start_as::<Fees<0, 1>>(&mut hosts, 2).await,
        start_as::<Fees<1, 1>>(&mut hosts, 3).await,
    ];
    assert_eq!(stopped_by_comparison(&nodes, 1).await, [3]);
}

#[tokio::test(start_paused = true)]
async fn tie_that_the_leader_cannot_break_is_diagnosed() {
    let mut hosts = hosts(3).await;
    let nodes = [
        hosts.start(1).await,
        start_as::<Fees<1, 1>>(&mut hosts, 2).await,
        start_as::<Fees<2, 1>>(&mut hosts, 3).await,
    ];
    assert!(stopped_by_comparison(&nodes, 1).await.is_empty());
    let why = nodes[0].why().await.to_string();
    assert!(why.contains("the state of node 2 differs from that of node 3"), "{why}");
}

/// Node 3 is outvoted by a leader that is wrong too, and that is down during the rollback.
#[tokio::test(start_paused = true)]
async fn rollback_to_the_state_of_a_majority_clears_the_marker() {
    let mut hosts = hosts(3).await;
    let nodes = [
        hosts.start(1).await,
        start_as::<Fees<1, 1>>(&mut hosts, 2).await,
        start_as::<Fees<2, 1>>(&mut hosts, 3).await,
    ];
    assert_eq!(stopped_by_comparison(&nodes, 2).await, [3]);
    nodes[1].shutdown().await;

    let error = hosts.try_start::<Fees<2, 1>>(3).await.unwrap_err().to_string();
    assert!(error.contains("still produces") && !error.contains("replace"), "{error}");

    let rolled_back = hosts.start::<Correct>(3).await;
    assert_eq!(rolled_back.handle().read(()).await, Ok(0));
}

#[tokio::test(start_paused = true)]
async fn wrong_member_does_not_readmit_its_twin() {
    let mut hosts = hosts(5).await;
    let nodes = [
        hosts.start(1).await,
        hosts.start(2).await,
        hosts.start(3).await,
        start_as::<Fees<1, 1>>(&mut hosts, 4).await,
        start_as::<Fees<1, 0>>(&mut hosts, 5).await,
    ];
    assert_eq!(stopped_by_comparison(&nodes, 1).await, [5]);

    let error = hosts.try_start::<Fees<1, 0>>(5).await.unwrap_err().to_string();
    assert!(error.contains("replace node 5"), "{error}");
}

/// The leader was wrong too, so it has the correct hash only if its replay computes it.
#[tokio::test(start_paused = true)]
async fn rollback_of_every_member_clears_the_marker() {
    let mut hosts = hosts(2).await;
    let nodes =
        [start_as::<Fees<1, 0>>(&mut hosts, 1).await, start_as::<Fees<2, 0>>(&mut hosts, 2).await];
    nodes[0].transfer_leadership(1).await.unwrap();

    // Write beyond the comparison, because a commit index is saved only with a later entry.
    while nodes[0].status().last_log_index < Some(23) && nodes[0].handle().write(()).await.is_ok() {
    }
    eventually("node 2 stops", || nodes[1].status().fault.is_some()).await;
    nodes[1].shutdown().await;
    nodes[0].shutdown().await;

    // The leader has no marker, so it refuses to change its history until it is told to.
    let error = hosts.try_start::<Correct>(1).await.unwrap_err();
    let StartError::ReplayDiffers { build_id, .. } = error else { panic!("{error}") };
    let leader = hosts.builder::<Correct>(1).accept_replay(build_id);
    let leader = leader.start_on(hosts.environment(1)).await.unwrap();
    let _follower = hosts.start::<Correct>(2).await;
    assert_eq!(leader.handle().read(()).await, Ok(0));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn correct_follower_outlasts_a_wrong_leader_while_a_voter_is_down() {
    let mut hosts =
        Hosts::at_start_of_minute(3, Config { state_hash_entries: 2, ..Config::default() }).await;
    let nodes =
        [start_as::<Fees<1, 0>>(&mut hosts, 1).await, hosts.start(2).await, hosts.start(3).await];
    nodes[0].transfer_leadership(1).await.unwrap();
    nodes[2].shutdown().await;

    for _ in 0..24 {
        nodes[0].handle().write(()).await.unwrap();
        // Let each comparison time out before the next one is due.
        sleep_secs(3).await;
        assert_eq!(nodes[1].status().fault, None);
    }
    let why = nodes[0].why().await.to_string();
    assert!(why.contains("the state of node 2 differs from that of node 1"), "{why}");
    assert!(why.contains("members transfer") && !why.contains("Start node 3"), "{why}");
}

/// Node 3 needs a snapshot, and so takes the side of whichever node leads when it returns.
#[tokio::test(start_paused = true)]
async fn moving_leadership_first_lets_the_correct_state_win_an_undecided_vote() {
    let config = Config {
        state_hash_entries: 10,
        snapshot_entries: 10,
        log_keep_entries: 1,
        ..Config::default()
    };
    let mut hosts = Hosts::at_start_of_minute(3, config).await;
    let nodes =
        [start_as::<Fees<1, 0>>(&mut hosts, 1).await, hosts.start(2).await, hosts.start(3).await];
    nodes[0].transfer_leadership(1).await.unwrap();
    nodes[2].shutdown().await;
    for _ in 0..25 {
        nodes[0].handle().write(()).await.unwrap();
    }
    let advises_transfer = |why: &sixbells::Why| why.to_string().contains("members transfer");
    wait_for_why(async || nodes[0].why().await, advises_transfer).await;

    nodes[0].transfer_leadership(2).await.unwrap();
    let returned = hosts.start::<Correct>(3).await;
    assert_eq!(returned.handle().read(()).await, Ok(0));
    for _ in 0..10 {
        nodes[1].handle().write(()).await.unwrap();
    }

    eventually("node 1 stops", || nodes[0].status().fault.is_some()).await;
    assert_eq!(nodes[1].handle().read(()).await, Ok(0));
}

/// Gives three voters three different states. The followers lose the tie against the leader, node
/// 1, and stop.
async fn cluster_without_a_majority_state(hosts: &mut Hosts) -> [Node<Correct>; 3] {
    // Without latency, one follower would stop before the other could ask for its hash.
    hosts.network.delay(Duration::from_millis(10));
    let nodes = [
        hosts.start(1).await,
        start_as::<Fees<1, 0>>(hosts, 2).await,
        start_as::<Fees<2, 0>>(hosts, 3).await,
    ];
    assert_eq!(stopped_by_comparison(&nodes, 1).await, [2, 3]);
    nodes
}

#[tokio::test(start_paused = true)]
async fn why_leads_to_a_forced_recovery_if_no_state_has_a_majority() {
    let mut hosts = hosts(3).await;
    let nodes = cluster_without_a_majority_state(&mut hosts).await;
    let fault = nodes[1].status().fault.unwrap();
    assert!(fault.contains("an upgrade") && fault.contains("`RELEASE`"), "{fault}");

    let has_setting = |why: &sixbells::Why| why.to_string().contains("SIXBELLS_RECOVER=2,3@");
    let why = wait_for_why(async || nodes[0].why().await, has_setting).await;
    assert_eq!(why.findings[0].cause, Cause::StateDiffers);
    assert!(why.findings[0].next.contains("force a recovery"), "{why}");

    // Keep the state of the member that still runs.
    for node in &nodes {
        node.shutdown().await;
    }
    let survivor = hosts.builder::<Correct>(1).recover([2, 3]);
    let survivor = survivor.start_on(hosts.environment(1)).await.unwrap();
    let added = hosts.start::<Correct>(4).await;
    survivor.add(4, addr(4)).await.unwrap();
    assert_eq!(added.handle().read(()).await, Ok(0));
}

#[tokio::test(start_paused = true)]
async fn empty_replica_does_not_heal_while_the_states_differ() {
    fn start<S: StateMachine>(
        hosts: &mut Hosts,
        position: u64,
    ) -> impl Future<Output = Result<Node<S>, StartError>> + use<S> {
        let builder = Node::replica((1..=3).map(addr)).advertise(addr(position));
        builder.config(hosts.config.clone()).start_on(hosts.environment(position))
    }
    let hosts = &mut hosts(3).await;
    let (first, second, third) = futures_util::future::try_join3(
        start::<Correct>(hosts, 1),
        start::<Fees<1, 0>>(hosts, 2),
        start::<Correct>(hosts, 3),
    )
    .await
    .unwrap();
    first.handle().write(()).await.unwrap();
    third.shutdown().await;
    for _ in 0..20 {
        first.handle().write(()).await.unwrap();
    }
    eventually("node 2 warns", || second.status().to_string().contains("differs")).await;

    hosts.storage.remove(&3);
    assert_matches!(start::<Correct>(hosts, 3).await, Err(StartError::Reassigned(103)));
    let claim = Box::pin(start::<Correct>(hosts, 3));
    let waits = || first.status().to_string().contains("cannot heal as node 103 yet: the state");
    futures_util::future::select(claim, Box::pin(eventually("the claim waits", waits))).await;

    assert!(waits() && first.status().learners.is_empty());
}

#[tokio::test(start_paused = true)]
async fn forced_recovery_can_keep_the_state_of_a_stopped_member() {
    let mut hosts = hosts(3).await;
    let nodes = cluster_without_a_majority_state(&mut hosts).await;
    for node in &nodes {
        node.shutdown().await;
    }

    let recover = hosts.builder::<Fees<1, 0>>(2).recover([1, 3]);
    let error = recover.clone().start_on(hosts.environment(2)).await.unwrap_err().to_string();
    assert!(error.contains("docs/runbook.md#state-differs"), "{error}");

    hosts.storage[&2].disk.remove("diverged").unwrap();
    let survivor = recover.start_on(hosts.environment(2)).await.unwrap();
    let kept = survivor.handle().read(()).await.unwrap();
    assert!(kept > 0, "this is not the state of node 2");

    // The new cluster grows, and passes its next comparison.
    let added = [hosts.start::<Fees<1, 0>>(4).await, hosts.start(5).await];
    survivor.add(4, addr(4)).await.unwrap();
    survivor.add(5, addr(5)).await.unwrap();
    let writes = 20;
    for _ in 0..writes {
        survivor.handle().write(()).await.unwrap();
    }
    eventually("the states match", || added.iter().all(|node| node.status().agreed.is_some()))
        .await;
    assert_eq!(added[1].handle().read(()).await, Ok(kept + writes));
}
