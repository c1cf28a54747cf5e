//! Tests replication to a member that has a slow link or a slow `apply`.

use std::{cell::Cell, time::Duration};

use sixbells::{
    Config,
    plant::{Bug, inject_bug, set_apply_cost_hook},
    runtime::{AsyncRuntime, Instant, TokioRuntime},
    why::Cause,
};

use crate::support::{Cluster, Command, Hosts, Ledger, SlowLink, addr, eventually, sleep_secs};

type TokioInstant = <TokioRuntime as AsyncRuntime>::Instant;

fn padding(bytes: usize) -> Command {
    Command::Padding("x".repeat(bytes))
}

/// Three voters, of which one is slow.
struct Scenario {
    cluster: Cluster,
    link: SlowLink,
    leader: u64,
    healthy: u64,
    slow: u64,
}

impl Scenario {
    async fn start(config: Config) -> Self {
        let link = SlowLink::with_timeouts();
        let mut cluster = Cluster::new(3, config);
        cluster.use_link(&link);
        cluster.start_all().await;
        let leader = cluster.leader().await;
        cluster.increment(leader, 0, 1).await.unwrap();
        cluster.converged_value(0).await;
        let others = cluster.others(leader);
        Self { cluster, link, leader, healthy: others[0], slow: others[1] }
    }

    /// Restarts a voter behind a slow link, after it has missed `count` commands.
    async fn behind_slow_link(kib_per_sec: u64, count: usize, bytes: usize) -> Self {
        let mut this = Self::start(Config::default()).await;
        this.cluster.crash(this.slow).await;
        for _ in 0..count {
            this.write(bytes).await;
        }
        this.link.set_bandwidth(addr(this.slow), kib_per_sec << 10);
        this.cluster.start_node(this.slow).await;
        this
    }

    async fn write(&self, bytes: usize) {
        self.cluster.node(self.leader).handle().write(padding(bytes)).await.unwrap();
    }

    fn has_caught_up(&self) -> bool {
        self.cluster.status(self.slow).applied == self.cluster.status(self.leader).applied
    }

    async fn assert_catches_up_within(&self, seconds: u64) {
        let started = TokioInstant::now();
        eventually("the member catches up", || self.has_caught_up()).await;
        assert!(started.elapsed() < Duration::from_secs(seconds), "{:?}", started.elapsed());
    }

    async fn wait_for_warning(&self, text: &str) {
        let warnings = || self.cluster.status(self.leader).warnings;
        eventually(text, || warnings().iter().any(|warning| warning.contains(text))).await;
    }

    async fn assert_finding(&self, cause: Cause, text: &str) {
        self.wait_for_warning(text).await;
        let why = self.cluster.node(self.leader).why().await;
        assert!(why.findings.iter().any(|f| f.cause == cause && f.summary.contains(text)), "{why}");
    }

    async fn wait_until_warnings_clear(&self) {
        eventually("no warnings", || self.cluster.status(self.leader).warnings.is_empty()).await;
    }
}

/// The data alone takes 11.5 s to cross the link.
#[tokio::test(start_paused = true)]
async fn voter_behind_slow_link_catches_up_and_restores_quorum() {
    let mut scenario = Scenario::behind_slow_link(256, 30, 100_000).await;
    scenario.cluster.crash(scenario.healthy).await;
    scenario.assert_catches_up_within(17).await;
    assert_eq!(scenario.cluster.increment(scenario.leader, 0, 1).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn largest_command_crosses_slow_link() {
    let bytes = Config::default().command_bytes_max - 64;
    Scenario::behind_slow_link(256, 2, bytes).await.assert_catches_up_within(13).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn slow_link_is_reported_until_member_catches_up() {
    let scenario = Scenario::behind_slow_link(32, 40, 10_000).await;
    let text = format!("to node {} is slow", scenario.slow);
    scenario.assert_finding(Cause::SlowReplication, &text).await;
    scenario.assert_catches_up_within(20).await;
    scenario.wait_until_warnings_clear().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn fixed_batch_size_never_crosses_slow_link() {
    inject_bug(Some(Bug::FixedAppendSize));
    let scenario = Scenario::behind_slow_link(256, 10, 100_000).await;
    sleep_secs(17).await;
    assert!(!scenario.has_caught_up());
    scenario.assert_finding(Cause::SlowReplication, "is slow").await;
    inject_bug(None);
}

/// A partition also makes batches time out, but must not inflate the timeout.
#[tokio::test(start_paused = true)]
async fn partition_is_not_mistaken_for_slow_link() {
    let scenario = Scenario::start(Config::default()).await;
    scenario.cluster.isolate(scenario.slow);
    scenario.write(500_000).await;
    sleep_secs(15).await;
    scenario.cluster.network.heal();
    scenario.assert_catches_up_within(3).await;
}

#[tokio::test(start_paused = true)]
async fn eventual_member_catches_up_over_slow_link() {
    let link = SlowLink::with_timeouts();
    link.set_bandwidth(addr(2), 256 << 10);
    let mut hosts = Hosts::new(2, Config::default());
    hosts.use_link(&link);
    let nodes = [hosts.start_eventual::<Ledger>(1).await, hosts.start_eventual(2).await];
    eventually("the nodes connect", || nodes[0].status().waits_for.is_none()).await;

    for bytes in [100_000; 12].into_iter().chain([1_000_000]) {
        nodes[0].handle().write(padding(bytes)).await.unwrap();
    }

    eventually("node 2 catches up", || nodes[0].status().have == nodes[1].status().have).await;
}

thread_local! {
    /// The node whose `apply` takes a second per command, or 0 for none.
    static SLOW_NODE: Cell<u64> = const { Cell::new(0) };
}

impl Scenario {
    /// Writes `count` commands, 20 per second, while one voter applies one per second. Members may
    /// have 40 unapplied entries, and the leader retains 160 for a lagging member.
    async fn with_slow_apply(count: usize) -> Self {
        let config = Config { snapshot_entries: 40, log_keep_entries: 40, ..Config::default() };
        let this = Self::start(config).await;
        SLOW_NODE.set(this.slow);
        set_apply_cost_hook(Some(|node| Duration::from_secs(u64::from(node == SLOW_NODE.get()))));
        for _ in 0..count {
            let started = TokioInstant::now();
            this.cluster.increment(this.leader, 1, 1).await.unwrap();
            assert!(started.elapsed() < Duration::from_millis(50), "the majority is not slowed");
            TokioRuntime::sleep(Duration::from_millis(50)).await;
        }
        this
    }

    fn log_length(&self, node: u64) -> u64 {
        let status = self.cluster.status(node);
        status.last_log_index.unwrap() - status.purged.map_or(0, |id| id.index)
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn slow_apply_does_not_cause_unbounded_log_growth() {
    let scenario = Scenario::with_slow_apply(260).await;
    let Scenario { cluster, leader, slow, .. } = &scenario;
    for node in [*slow, *leader] {
        assert!(scenario.log_length(node) < 100, "node {node}: {}", scenario.log_length(node));
    }
    assert_eq!(cluster.status(*slow).leader, Some(*leader), "heartbeats continue");
    scenario.assert_finding(Cause::UnappliedLog, &format!("to node {slow} is paused")).await;
    SLOW_NODE.set(0);
    assert_eq!(cluster.converged_value(1).await, 260);
    scenario.wait_until_warnings_clear().await;
}

#[tokio::test(start_paused = true)]
async fn paused_voter_gets_entries_when_quorum_needs_it() {
    let mut scenario = Scenario::with_slow_apply(70).await;
    scenario.wait_for_warning("is paused").await;
    scenario.cluster.crash(scenario.healthy).await;
    assert_eq!(scenario.cluster.increment(scenario.leader, 1, 1).await, Ok(71));
    scenario.assert_finding(Cause::UnappliedLog, "the majority depends on it").await;
}

#[tokio::test(start_paused = true)]
async fn paused_voter_helps_elect_new_leader() {
    let mut scenario = Scenario::with_slow_apply(70).await;
    scenario.wait_for_warning("is paused").await;
    scenario.cluster.crash(scenario.leader).await;
    assert_eq!(scenario.cluster.increment(scenario.healthy, 1, 1).await, Ok(71));
}

/// The leader has compacted the entries that the voter is missing. Writes must not wait the 30 s
/// that the voter would need to apply its backlog before it installs the snapshot.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn snapshot_replaces_backlog_when_quorum_needs_voter() {
    let Scenario { mut cluster, leader, healthy, slow, .. } = Scenario::with_slow_apply(260).await;
    cluster.crash(healthy).await;
    assert_eq!(cluster.increment(leader, 1, 1).await, Ok(261));
    SLOW_NODE.set(0);
    assert_eq!(cluster.converged_value(1).await, 261);
    cluster.node(slow).snapshot().await.unwrap();
    cluster.crash(slow).await;
    cluster.start_node(slow).await;
    assert_eq!(cluster.converged_value(1).await, 261);
}
