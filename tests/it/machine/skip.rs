//! Tests the report of a panic in `apply` with `catch_panics(false)`, and skipping the command that
//! caused it.

use std::{
    assert_matches,
    collections::BTreeSet,
    io::{Read, Write},
    path::Path,
    sync::Mutex,
    time::Duration,
};

use futures_util::future::{join, join_all};
use serde::{Deserialize, Serialize};
use sixbells::{
    ClientConfig, Config, Error, ErrorCode, Handle, Node, Role, StartError, StateMachine, Table,
    plant::set_apply_cost_hook,
    runtime::{AsyncRuntime, Instant, TokioRuntime},
    storage::Disk,
};

use crate::support::{
    Cluster, Hosts, addr, assert_refused, eventually, real_time::single_node, sleep_secs, tar,
    with_retries,
};

/// The bugs that count as fixed. Each test that fixes a bug uses its own number.
static FIXED: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());

fn set_fixed(bug: u64, is_fixed: bool) {
    let mut fixed = FIXED.lock().unwrap();
    fixed.remove(&bug);
    fixed.extend(is_fixed.then_some(bug));
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct List {
    items: Vec<u64>,
    /// Holds the items from [`TABLE_MIN`] on.
    table: Option<Table<u64, ()>>,
}

const TABLE_MIN: u64 = 1_000_000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Command {
    Push(u64),
    /// Pushes the number, and then panics unless that bug is fixed.
    Buggy(u64),
}
use Command::{Buggy, Push};

impl StateMachine for List {
    type Command = Command;
    type Response = ();
    type Query = ();
    type Answer = Vec<u64>;

    fn apply(&mut self, command: Command) {
        let (Push(item) | Buggy(item)) = command;
        if item < TABLE_MIN {
            self.items.push(item);
        } else {
            self.table.get_or_insert_default().insert(item, ());
        }
        let is_fixed = FIXED.lock().unwrap().contains(&item);
        assert!(command == Push(item) || is_fixed, "private data");
    }

    fn query(&self, (): ()) -> Vec<u64> {
        let rows = self.table.iter().flat_map(|table| table.iter().map(|(item, ())| item));
        self.items.iter().copied().chain(rows).collect()
    }
}

const ALL: &[u64] = &[1, 2, 3];

impl Cluster<List> {
    /// Starts three nodes that have applied `Push(1)`. Node 1 is the leader.
    async fn with_one_item() -> Self {
        let mut cluster = Self::on(Hosts::new(3, Config::default()));
        cluster.catches_panics = false;
        cluster.restart("").await;
        with_retries(async || cluster.handle(1).write_once_checked("first", Push(1)).await).await;
        cluster.nodes[&1].transfer_leadership(1).await.unwrap();
        eventually("node 1 leads", || cluster.nodes[&1].status().role == Role::Leader).await;
        cluster.assert_items(&[1]).await;
        cluster
    }

    /// Starts nodes concurrently, and returns the errors of those that failed to start.
    async fn start_skipping(&mut self, ids: &[u64], skip: &str) -> Vec<String> {
        let starts = ids
            .iter()
            .map(|&id| self.builder(id).skip_command(skip).start_on(self.environment(id)));
        let mut errors = Vec::new();
        for (id, started) in ids.iter().zip(join_all(starts).await) {
            match started {
                Ok(node) => drop(self.nodes.insert(*id, node)),
                Err(error) => errors.push(error.to_string()),
            }
        }
        errors
    }

    async fn restart(&mut self, skip: &str) {
        self.power_cut();
        assert_eq!(self.start_skipping(ALL, skip).await, [""; 0]);
    }

    /// Restarts all nodes, and returns the error of one that panics.
    async fn restart_into_panic(&mut self, skip: &str) -> String {
        self.power_cut();
        let mut errors = self.start_skipping(ALL, skip).await;
        sleep_secs(5).await;
        errors.extend(self.nodes.values().filter_map(|node| node.status().fault));
        errors.into_iter().next().expect("a node panics")
    }

    async fn assert_rejected(&mut self, skip: &str, reason: &str) {
        self.power_cut();
        let errors = self.start_skipping(ALL, skip).await;
        assert_eq!(errors.iter().filter(|e| e.contains(reason)).count(), 3, "{errors:#?}");
    }

    fn handle(&self, id: u64) -> Handle<List> {
        self.nodes[&id].handle()
    }

    /// Writes a command that panics, and returns the setting that skips it.
    async fn poison(&self, bug: u64) -> String {
        let error = self.handle(1).write_once_checked("poison", Buggy(bug)).await.unwrap_err();
        assert!(!error.is_definite(), "{error}");
        setting(&self.nodes[&1].stopped().await)
    }

    async fn assert_items(&self, expected: &[u64]) {
        for (id, node) in &self.nodes {
            let items = with_retries(async || node.handle().read(()).await).await;
            assert_eq!(items, expected, "node {id}");
        }
    }

    fn read_file(&self, id: u64, name: &str) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        self.storage[&id].disk.open(name).ok()?.read_to_end(&mut bytes).unwrap();
        Some(bytes)
    }
}

pub(crate) fn setting(reason: &str) -> String {
    let (_, rest) = reason.split_once("SIXBELLS_SKIP=").expect(reason);
    rest.split(' ').next().unwrap().to_owned()
}

fn assert_skipped(result: Result<(), Error>) {
    assert_refused(&result.unwrap_err(), ErrorCode::Skipped);
}

#[tokio::test(start_paused = true)]
async fn a_skip_keeps_the_other_commands_of_the_entry() {
    let mut cluster = Cluster::with_one_item().await;
    cluster.handle(1).write_many([Push(2), Buggy(100), Push(3)]).await;
    sleep_secs(5).await;
    let faults: Vec<_> = cluster.nodes.values().filter_map(|node| node.status().fault).collect();
    let fault = &faults[0];
    assert!(faults.len() >= 2 && faults.iter().all(|other| other == fault), "{faults:#?}");
    for part in ["`Buggy` at log entry ", "offset 1", "runbook.md#apply-panicked"] {
        assert!(fault.contains(part) && !fault.contains("private data"), "{fault}");
    }
    let skip = setting(fault);
    for _ in 0..2 {
        assert_eq!(setting(&cluster.restart_into_panic("").await), skip);
    }
    cluster.assert_rejected(&skip.replace(".1@", ".0@"), "no member has recorded a panic").await;

    cluster.restart(&skip).await;
    cluster.assert_items(&[1, 2, 3]).await;
    let mut changes = cluster.handle(1).changes(0);
    for item in 1..=3 {
        assert_eq!(changes.next().await.unwrap().command, Push(item));
    }
}

#[tokio::test(start_paused = true)]
async fn a_skip_holds_for_retries_fixed_versions_and_lagging_and_new_members() {
    let mut cluster = Cluster::with_one_item().await;
    cluster.isolate(3);
    let skip = cluster.poison(200).await;
    cluster.network.heal();
    cluster.restart(&skip).await;
    cluster.assert_items(&[1]).await;

    set_fixed(200, true);
    for leftover in [&skip, ""] {
        cluster.restart(leftover).await;
        cluster.assert_items(&[1]).await;
    }

    assert_eq!(cluster.start_skipping(&[4], &skip).await, [""; 0]);
    cluster.nodes[&1].add(4, addr(4)).await.unwrap();
    for id in 1..=4 {
        assert_skipped(cluster.handle(id).write_once_checked("poison", Buggy(200)).await);
    }
    cluster.assert_items(&[1]).await;
}

#[tokio::test(start_paused = true)]
async fn further_panicking_commands_are_skipped_one_by_one() {
    let mut cluster = Cluster::with_one_item().await;
    let leader = cluster.handle(1);
    leader.write(Push(2)).await.unwrap();
    // Append two entries before the first one commits.
    cluster.network.delay(Duration::from_millis(20));
    let later = async {
        TokioRuntime::sleep(Duration::from_millis(10)).await;
        leader.write_many([Buggy(302), Push(4)]).await
    };
    join(leader.write_many([Buggy(300), Push(3), Buggy(301)]), later).await;
    let mut skip = setting(&cluster.nodes[&1].stopped().await);
    for _ in 0..2 {
        skip = setting(&cluster.restart_into_panic(&skip).await);
    }
    cluster.restart(&skip).await;
    cluster.assert_items(&[1, 2, 3, 4]).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_retries_across_the_skip_gets_a_definite_error() {
    let mut cluster = Cluster::with_one_item().await;
    let config = ClientConfig { deadline: Duration::from_mins(1), ..ClientConfig::default() };
    let client = cluster.connect::<List>("client", config, ALL);

    let operator = async {
        let skip = setting(&cluster.nodes[&1].stopped().await);
        cluster.restart(&skip).await;
    };
    assert_skipped(join(client.write(Buggy(800)), operator).await.0);
    cluster.assert_items(&[1]).await;
}

/// The power cut loses the commit index, so the replay looks like a first attempt.
#[tokio::test(start_paused = true)]
async fn an_acknowledged_command_that_panics_in_a_new_version_is_not_skipped() {
    let mut cluster = Cluster::with_one_item().await;
    set_fixed(400, true);
    cluster.handle(1).write(Buggy(400)).await.unwrap();
    cluster.assert_items(&[1, 400]).await;
    set_fixed(400, false);
    let skip = setting(&cluster.restart_into_panic("").await);
    cluster.assert_rejected(&skip, "recorded no panic in that term").await;
    set_fixed(400, true);
    cluster.restart("").await;
    cluster.assert_items(&[1, 400]).await;
}

#[tokio::test(start_paused = true)]
async fn a_command_that_a_fix_has_applied_is_not_skipped_after_a_rollback() {
    let mut cluster = Cluster::with_one_item().await;
    let skip = cluster.poison(500).await;
    sleep_secs(5).await;
    cluster.restart_into_panic("").await;
    let records: Vec<_> =
        ALL.iter().filter_map(|id| Some((id, cluster.read_file(*id, "panicked")?))).collect();
    set_fixed(500, true);
    cluster.restart("").await;
    with_retries(async || cluster.handle(1).write_once_checked("poison", Buggy(500)).await).await;
    cluster.handle(1).write(Push(2)).await.unwrap();
    cluster.assert_items(&[1, 500, 2]).await;
    set_fixed(500, false);
    let reason = cluster.restart_into_panic("").await;
    assert!(reason.contains("cannot be skipped"), "{reason}");
    cluster.assert_rejected(&skip, "may have applied it, so the write").await;

    // Had the fix run on an older build, the panic records would still be there.
    for (id, record) in records {
        cluster.storage[id].disk.create("panicked").unwrap().write_all(&record).unwrap();
    }
    cluster.assert_rejected(&skip, "may have applied it, so the write").await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_can_apply_the_command_prevents_the_skip() {
    let mut cluster = Cluster::with_one_item().await;
    cluster.network.delay(Duration::from_millis(20));
    cluster.handle(1).write_once_checked("poison", Buggy(600)).await.unwrap_err();
    let skip = setting(&cluster.nodes[&1].status().fault.unwrap());
    cluster.power_cut();
    set_fixed(600, true);
    cluster.assert_rejected(&skip, "does not panic on node 2").await;
}

#[tokio::test(start_paused = true)]
async fn a_skip_needs_every_member_and_a_pledge_survives_a_restart() {
    let mut cluster = Cluster::with_one_item().await;
    let skip = cluster.poison(700).await;
    cluster.power_cut();
    // Only node 1 can reach both other members, so only node 1 pledges.
    cluster.network.isolate("n3", &["n2"]);
    let errors = cluster.start_skipping(ALL, &skip).await;
    assert!(errors.len() == 3 && errors[1].contains("node 3 has not responded"), "{errors:#?}");

    let errors = cluster.start_skipping(&[1], "").await;
    assert!(errors[0].contains("node 2 has not responded"), "{errors:#?}");
    cluster.network.heal();
    cluster.restart(&skip).await;
    cluster.assert_items(&[1]).await;
}

#[tokio::test(start_paused = true)]
async fn a_panic_during_the_replay_fails_the_start_at_once() {
    let mut cluster = Cluster::with_one_item().await;
    set_fixed(90, true);
    cluster.handle(1).write(Buggy(90)).await.unwrap();
    cluster.handle(1).write(Push(2)).await.unwrap();
    cluster.nodes[&1].shutdown().await;
    cluster.power_cut();
    set_fixed(90, false);

    let started = <TokioRuntime as AsyncRuntime>::Instant::now();
    let errors = cluster.start_skipping(&[1], "").await;
    assert!(errors[0].contains("start Raft"), "{errors:?}");
    assert!(started.elapsed() < Duration::from_secs(2));
}

#[tokio::test]
async fn a_skip_discards_table_changes_and_holds_in_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    let builder = single_node::<List>(dir.path().join("original")).catch_panics(false);
    let node = builder.clone().start().await.unwrap();
    with_retries(async || node.handle().write_once_checked("first", Push(TABLE_MIN)).await).await;
    node.snapshot().await.unwrap();

    node.handle().write_once_checked("poison", Buggy(TABLE_MIN + 1)).await.unwrap_err();
    let skip = setting(&node.stopped().await);
    node.shutdown().await;

    let malformed = builder.clone().skip_command("7").start().await;
    assert_matches!(malformed, Err(StartError::Config(_)));

    let backup = dir.path().join("backup");
    let restored =
        single_node::<List>(dir.path().join("restored")).catch_panics(false).restore(&backup);
    for builder in [builder.clone().skip_command(skip), builder, restored] {
        let node = builder.start().await.unwrap();
        assert_eq!(with_retries(async || node.handle().read(()).await).await, [TABLE_MIN]);
        assert_skipped(node.handle().write_once_checked("poison", Buggy(TABLE_MIN + 1)).await);
        if !backup.exists() {
            node.backup(&backup).await.unwrap();
        }
        node.shutdown().await;
    }
}

/// The fixture is a node that has skipped one command and has panicked on another.
#[tokio::test]
async fn skips_of_every_release_are_readable() {
    const FIXTURE: &str = "skip.tar.gz";

    if let Ok(kept) = std::env::var("SIXBELLS_KEEP") {
        let dir = tempfile::tempdir().unwrap();
        let mut skip = String::new();
        for bug in [900, 901] {
            let node = single_node::<List>(dir.path().join("skip"))
                .catch_panics(false)
                .skip_command(skip)
                .start()
                .await
                .unwrap();
            with_retries(async || node.handle().write_once_checked("first", Push(1)).await).await;
            node.handle().write_once_checked(bug.to_string(), Buggy(bug)).await.unwrap_err();
            skip = setting(&node.stopped().await);
            node.shutdown().await;
        }
        tar::pack(Path::new(&kept).join(FIXTURE), dir.path(), "skip");
    }

    let releases = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/data"));
    let files = releases.unwrap().map(|release| release.unwrap().path().join(FIXTURE));
    let files: Vec<_> = files.filter(|file| file.is_file()).collect();
    assert!(!files.is_empty());

    for file in files {
        let dir = tempfile::tempdir().unwrap();
        tar::unpack(&file, dir.path());
        let builder = single_node::<List>(dir.path().join("skip")).catch_panics(false);

        let reason = match builder.clone().start().await {
            Ok(node) => {
                let reason = node.stopped().await;
                node.shutdown().await;
                reason
            }
            Err(error) => error.to_string(),
        };

        let node = builder.skip_command(setting(&reason)).start().await.unwrap();
        assert_eq!(with_retries(async || node.handle().read(()).await).await, [1]);
        for bug in [900, 901] {
            assert_skipped(node.handle().write_once_checked(bug.to_string(), Buggy(bug)).await);
        }
        node.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn following_the_advice_skips_despite_an_apply_backlog() {
    let mut cluster = Cluster::with_one_item().await;
    set_apply_cost_hook(Some(|node| Duration::from_secs(u64::from(node == 3))));
    for item in 2..=30 {
        cluster.handle(1).write(Push(item)).await.unwrap();
    }
    let skip = cluster.poison(930).await;
    let advice = cluster.nodes[&1].stopped().await;
    assert!(advice.contains("has no apply backlog, then restart"), "{advice}");

    let has_backlog = || {
        let status = cluster.nodes[&3].status();
        status.fault.is_none() && status.applied < status.committed
    };
    assert!(has_backlog());
    eventually("node 3 has no backlog", || !has_backlog()).await;
    join_all(cluster.nodes.values().map(Node::shutdown)).await;

    set_apply_cost_hook(None);
    cluster.restart(&skip).await;
    cluster.assert_items(&Vec::from_iter(1..=30)).await;
}
