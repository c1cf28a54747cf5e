//! Tests that deploying an edited `apply` cannot rewrite history, and that harmless edits start.

use std::{
    assert_matches,
    collections::BTreeMap,
    io::{Read, Write},
    path::Path,
    time::Duration,
};

use futures_util::future::LocalBoxFuture;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sixbells::{
    At, Builder, Config, Mode, Node, StartError, StateMachine, Table, Why,
    runtime::{Runtime, TokioRuntime},
    storage::Disk,
    why::Cause,
};

use crate::support::{
    AnyNode, Hosts, IDS, MODES, PausedRuntime, addr, eventually, on_node, real_time,
    retry_until_accepted, sleep_secs, tar, with_retries,
};

/// Defines one build of a shop that sells seats. `sell` returns the price, or why it refuses.
macro_rules! build {
    ($name:ident, $release:literal, [$($field:tt)*], [$($argument:tt)*], $sell:expr) => {
        mod $name {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(super) struct Shop {
                $($field)*
                prices: BTreeMap<u32, u64>,
            }

            #[derive(Clone, Debug, Serialize, Deserialize)]
            pub(super) struct Buy {
                pub(super) seat: u32,
                $($argument)*
            }

            impl StateMachine for Shop {
                const RELEASE: u32 = $release;
                // The schema check would otherwise refuse `without_discount` before the replay.
                const MAY_LOSE: &[&str] = &["Buy.discount"];
                type Command = Buy;
                type Response = Result<(), String>;
                type Query = ();
                type Answer = usize;

                fn apply(&mut self, buy: Buy) -> Self::Response {
                    self.apply_at(buy, &At::default())
                }

                fn apply_at(&mut self, buy: Buy, at: &At) -> Self::Response {
                    let sell: fn(usize, &Buy, &At) -> Result<u64, &'static str> = $sell;
                    self.prices.insert(buy.seat, sell(self.prices.len(), &buy, at)?);
                    Ok(())
                }

                fn query(&self, (): ()) -> usize {
                    self.prices.len()
                }
            }
        }
    };
    ($name:ident, $release:literal, [$($field:tt)*], $sell:expr) => {
        build!($name, $release, [$($field)*], [#[serde(default)] pub(super) discount: u64], $sell);
    };
}

fn sell(sold: usize, limit: usize, discount: u64) -> Result<u64, &'static str> {
    if sold < limit { Ok(100 - discount) } else { Err("sold out") }
}

build!(original, 0, [], |sold, buy, _| sell(sold, 2, buy.discount));
build!(edited, 0, [], |sold, buy, _| sell(sold, 1, buy.discount));
build!(edited_with_field, 0, [#[serde(default)] notes: Vec<String>,], |sold, buy, _| sell(sold, 1, buy.discount));
build!(without_discount, 0, [], [], |sold, _, _| sell(sold, 2, 0));
build!(reworded, 0, [], |sold, buy, _| sell(sold, 2, buy.discount).or(Err("no seats are left")));
build!(refactored, 0, [#[serde(default)] notes: Vec<String>,], |sold, buy, _| sell(sold + 1, 3, buy.discount));
build!(guarded, 1, [], |sold, buy, at| sell(sold, 2 - at.release() as usize, buy.discount));
build!(guard_deleted, 1, [], |sold, buy, _| sell(sold, 1, buy.discount));
build!(panicking, 0, [], |sold, buy, _| {
    assert_ne!(buy.seat, UNLUCKY_SEAT, "this panic is part of the test");
    sell(sold, 2, buy.discount)
});
build!(clocked, 0, [], |sold, _, _| sell(sold, 2, 0).and(Ok(TokioRuntime::wall().as_secs())));

const UNLUCKY_SEAT: u32 = 13;

const RECORD_FILE: &str = "state-hash";

/// A node of any build, in either mode.
type Member = AnyNode<original::Shop>;

impl Member {
    fn warnings(&self) -> String {
        on_node!(self, node => node.status().warnings.concat())
    }

    fn fault(&self) -> Option<String> {
        on_node!(self, node => node.status().fault)
    }

    async fn why(&self) -> Why {
        on_node!(self, node => node.why().await)
    }

    fn snapshot_release(&self) -> Option<u32> {
        on_node!(self, node => node.status().snapshot_release)
    }

    fn strong(&self) -> &Node<original::Shop> {
        let Self::Strong(node) = self else { panic!("the member is in eventual mode") };
        node
    }

    fn has_tentative_writes(&self) -> bool {
        matches!(self, Self::Eventual(node) if node.status().tentative > 0)
    }
}

type Started<'a> = LocalBoxFuture<'a, Result<Member, StartError>>;

/// Starts a node of one build.
type Build = fn(&mut Deployment, u64) -> Started<'_>;

fn build<S: StateMachine>(cluster: &mut Deployment, id: u64) -> Started<'_> {
    Box::pin(cluster.start_with(id, cluster.hosts.builder::<S>(id)))
}

/// Like [`build`], but in another executable, as after an upgrade of sixbells.
fn rebuild<S: StateMachine>(cluster: &mut Deployment, id: u64) -> Started<'_> {
    Box::pin(cluster.start_with(id, cluster.hosts.builder::<S>(id).simulate_executable(1)))
}

#[derive(Clone, Copy, Debug)]
enum Stop {
    Graceful,
    Killed,
    PowerCut,
}

fn modes_and_stops() -> impl Iterator<Item = (Mode, Stop)> {
    let stops = [Stop::Graceful, Stop::Killed, Stop::PowerCut];
    MODES.into_iter().flat_map(move |mode| stops.map(|stop| (mode, stop)))
}

struct Deployment {
    mode: Mode,
    hosts: Hosts,
    members: BTreeMap<u64, Member>,
}

impl Deployment {
    /// Starts three members, which sell two seats and refuse a third.
    async fn with_sales(mode: Mode, build: Build) -> Self {
        Self::new(mode).await.start_with_sales(build).await
    }

    async fn new(mode: Mode) -> Self {
        // Rare heartbeats make idle time cheap to simulate.
        let config = Config {
            heartbeat: Duration::from_millis(250),
            election_timeout: Duration::from_secs(1)..Duration::from_secs(2),
            ..Config::default()
        };
        let hosts = Hosts::at_start_of_minute(3, config).await;
        Self { mode, hosts, members: BTreeMap::new() }
    }

    async fn start_with_sales(mut self, build: Build) -> Self {
        for id in IDS {
            self.start(id, build).await.unwrap();
        }

        let shop = self.members[&1].handle();
        for seat in 1..=3 {
            let buy = original::Buy { seat, discount: 10 };
            let sold = with_retries(async || {
                shop.write_once_checked(&seat.to_string(), buy.clone()).await
            });
            assert_eq!(sold.await.is_ok(), seat <= 2);
        }
        for id in IDS {
            assert_eq!(self.seats_sold(id).await, 2);
        }
        self
    }

    async fn start_with<S: StateMachine>(
        &mut self,
        id: u64,
        builder: Builder<S>,
    ) -> Result<Member, StartError> {
        let environment = self.hosts.environment(id);
        Ok(match self.mode {
            Mode::Strong => Member::Strong(builder.start_on(environment).await?.spoken_to_as()),
            Mode::Eventual => {
                let peers = IDS.into_iter().chain([id]).map(|id| (id, addr(id)));
                let builder = builder.peers(BTreeMap::from_iter(peers));
                let node = builder.start_eventual_with::<PausedRuntime>(environment).await?;
                Member::Eventual(node.spoken_to_as())
            }
        })
    }

    async fn start(&mut self, id: u64, build: Build) -> Result<(), StartError> {
        let member = build(self, id).await?;
        self.members.insert(id, member);
        Ok(())
    }

    async fn stop(&mut self, id: u64, stop: Stop) {
        if !matches!(stop, Stop::Graceful) {
            // A node records its state about a second after a change.
            sleep_secs(2).await;
        }
        let member = self.members.remove(&id).unwrap();
        match stop {
            Stop::Graceful => member.shutdown().await,
            Stop::Killed => drop(self.hosts.storage.insert(id, self.hosts.storage[&id].copy())),
            Stop::PowerCut => self.hosts.crash_storage(id),
        }
    }

    /// Replaces a member's build with one that starts unchecked, as a lagging member's may.
    async fn redeploy_unchecked(&mut self, id: u64, build: Build) {
        self.stop(id, Stop::Graceful).await;
        self.hosts.storage[&id].disk.remove(RECORD_FILE).unwrap();
        self.start(id, build).await.unwrap();
    }

    async fn roll_out(&mut self, build: Build) {
        for id in IDS {
            self.stop(id, Stop::Graceful).await;
            self.start(id, build).await.unwrap();
        }
    }

    /// Replaces a member with an empty node that has a new ID.
    async fn replace(&mut self, id: u64, build: Build) {
        self.stop(id, Stop::Graceful).await;
        self.hosts.storage.remove(&id);
        let new_id = id + 3;
        self.start(new_id, build).await.unwrap();
        match &self.members[&1] {
            Member::Strong(node) => {
                with_retries(async || node.replace(id, new_id, addr(new_id)).await).await;
            }
            Member::Eventual(node) => {
                retry_until_accepted(async || node.replace(id, new_id, addr(new_id)).await).await;
                sleep_secs(5).await;
            }
        }
    }

    /// Asserts that every member has sold `seats`, and survives the comparison of idle states.
    async fn assert_all_have_sold(&self, seats: usize) {
        for id in self.members.keys() {
            assert_eq!(self.seats_sold(*id).await, seats, "node {id}");
        }
        sleep_secs(15).await;
        assert_eq!(self.members.values().find_map(Member::fault), None);
    }

    /// Sends commands for a while, so often that the cluster is never idle.
    async fn stay_busy(&self, seconds: u64) {
        let shop = self.members[&1].handle();
        for _ in 0..seconds / 5 {
            let buy = original::Buy { seat: 4, discount: 0 };
            with_retries(async || shop.write(buy.clone()).await).await.unwrap_err();
            sleep_secs(5).await;
        }
    }

    fn stopped_members(&self) -> Vec<u64> {
        IDS.into_iter().filter(|id| self.members[id].fault().is_some()).collect()
    }

    async fn seats_sold(&self, id: u64) -> usize {
        let is_final = || !self.members.values().any(Member::has_tentative_writes);
        eventually("all writes are final", is_final).await;
        with_retries(async || self.members[&id].handle().read(()).await).await
    }
}

#[tokio::test(start_paused = true)]
async fn edits_that_change_the_state_are_refused() {
    let edits: [(&str, Build); 3] = [
        ("a changed rule", build::<edited::Shop>),
        ("a changed rule beside an added field", build::<edited_with_field::Shop>),
        ("a command that lost a field", build::<without_discount::Shop>),
    ];
    for (mode, stop) in modes_and_stops() {
        for (edit, new) in edits {
            println!("{edit}, {mode} mode, {stop:?}");
            let mut cluster = Deployment::with_sales(mode, build::<original::Shop>).await;

            cluster.stop(1, stop).await;
            let error = cluster.start(1, new).await.unwrap_err().to_string();

            for part in ["`prices`", "previous build", "at.release()", "SIXBELLS_ACCEPT_REPLAY="] {
                assert!(error.contains(part), "{error}");
            }
            let sold = with_retries(async || cluster.members[&2].handle().read(()).await).await;
            assert_eq!(sold, 2, "the other members keep serving");
            cluster.start(1, build::<original::Shop>).await.unwrap();
            assert_eq!(cluster.seats_sold(1).await, 2);
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn edits_that_keep_the_state_start() {
    let original: Build = build::<original::Shop>;
    let edits: [(&str, Build, Build); 4] = [
        ("a reworded response", original, build::<reworded::Shop>),
        ("a refactoring", original, build::<refactored::Shop>),
        ("a correct RELEASE", original, build::<guarded::Shop>),
        ("a newer sixbells", original, rebuild::<original::Shop>),
    ];
    for (mode, stop) in modes_and_stops() {
        for (edit, old, new) in edits {
            println!("{edit}, {mode} mode, {stop:?}");
            let mut cluster = Deployment::with_sales(mode, old).await;

            for id in IDS {
                cluster.stop(id, stop).await;
                cluster.start(id, new).await.unwrap();
            }

            for id in IDS {
                assert_eq!(cluster.seats_sold(id).await, 2);
                let warnings = cluster.members[&id].warnings();
                assert!(!warnings.contains("`apply`"), "{warnings}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn members_with_different_snapshots_are_replaced_after_each_deployment() {
    let edits: [(&str, Build); 4] = [
        ("a reworded response", build::<reworded::Shop>),
        ("a refactoring", build::<refactored::Shop>),
        ("a correct RELEASE", build::<guarded::Shop>),
        ("a newer sixbells", rebuild::<original::Shop>),
    ];
    for (edit, new) in edits {
        println!("{edit}");
        let mut cluster = Deployment::with_sales(Mode::Strong, build::<original::Shop>).await;
        for id in [2, 3] {
            cluster.members[&id].strong().snapshot().await.unwrap();
            cluster.stay_busy(5).await;
        }

        cluster.roll_out(new).await;
        cluster.replace(3, new).await;

        cluster.assert_all_have_sold(2).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn guard_can_be_deleted_once_every_member_reports_a_snapshot() {
    for mode in MODES {
        println!("{mode} mode");
        let mut cluster = Deployment::with_sales(mode, build::<original::Shop>).await;
        cluster.roll_out(build::<guarded::Shop>).await;
        eventually("every snapshot covers the activation", || {
            cluster.members.values().all(|member| member.snapshot_release() == Some(1))
        })
        .await;

        cluster.roll_out(build::<guard_deleted::Shop>).await;
        assert_eq!(cluster.members[&3].snapshot_release(), Some(1));
        for id in [3, 2] {
            cluster.replace(id, build::<guard_deleted::Shop>).await;
        }

        cluster.assert_all_have_sold(2).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn failed_snapshot_of_an_activation_is_not_reported_and_is_retried() {
    for mode in MODES {
        println!("{mode} mode");
        let mut cluster = Deployment::with_sales(mode, build::<original::Shop>).await;
        let disks = cluster.hosts.use_faulty_disks();
        cluster.roll_out(build::<guarded::Shop>).await;

        disks.set_full(true);
        let member = &cluster.members[&1];
        eventually("a snapshot fails", || member.warnings().contains("a snapshot")).await;
        sleep_secs(5).await;
        assert_eq!(member.snapshot_release(), Some(0));

        disks.set_full(false);
        eventually("the snapshot is retried", || member.snapshot_release() == Some(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn unguarded_edit_keeps_history_after_a_snapshot_on_every_member() {
    let mut cluster = Deployment::with_sales(Mode::Strong, build::<original::Shop>).await;
    for member in cluster.members.values() {
        member.strong().snapshot().await.unwrap();
    }

    cluster.roll_out(build::<edited::Shop>).await;
    for id in [3, 2] {
        cluster.replace(id, build::<edited::Shop>).await;
    }

    cluster.assert_all_have_sold(2).await;
}

/// Node 2's snapshot holds the old history, so it would differ if all members just accepted.
#[tokio::test(start_paused = true)]
async fn new_history_is_accepted_by_continuing_from_one_member() {
    for mode in MODES {
        let mut cluster = Deployment::with_sales(mode, build::<original::Shop>).await;
        if let Member::Strong(node) = &cluster.members[&2] {
            node.snapshot().await.unwrap();
        }
        for id in IDS {
            cluster.stop(id, Stop::Graceful).await;
        }
        let error = cluster.start(1, build::<edited::Shop>).await.unwrap_err();
        assert!(error.to_string().ends_with("docs/reference.md#if-a-build-is-refused"), "{error}");
        let StartError::ReplayDiffers { build_id, .. } = error else { panic!("{error}") };

        let mut builder = cluster.hosts.builder::<edited::Shop>(1).accept_replay(build_id);
        if mode == Mode::Strong {
            builder = builder.recover([2, 3]);
        }
        let survivor = cluster.start_with(1, builder).await.unwrap();
        if let Member::Eventual(node) = &survivor {
            retry_until_accepted(async || node.recover([2, 3]).await).await;
        }
        for id in [4, 5] {
            cluster.start(id, build::<edited::Shop>).await.unwrap();
            on_node!(&survivor, node => with_retries(async || node.add(id, addr(id)).await).await);
        }
        cluster.members.insert(1, survivor);
        sleep_secs(5).await;

        cluster.assert_all_have_sold(1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn fix_for_a_panic_starts() {
    for (mode, stop) in modes_and_stops() {
        let mut cluster = Deployment::new(mode).await;
        cluster.hosts.catches_panics = false;
        let mut cluster = cluster.start_with_sales(build::<panicking::Shop>).await;
        sleep_secs(2).await;
        let unlucky = original::Buy { seat: UNLUCKY_SEAT, discount: 0 };
        cluster.members[&1].handle().write(unlucky).await.unwrap_err();

        for id in IDS {
            cluster.stop(id, stop).await;
            cluster.start(id, build::<original::Shop>).await.unwrap();
        }

        assert_eq!(cluster.seats_sold(1).await, 2, "{mode} mode, {stop:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn clock_in_apply_starts_with_a_warning() {
    let builds: [Build; 2] = [build::<clocked::Shop>, rebuild::<clocked::Shop>];
    for (mode, stop) in modes_and_stops() {
        for next in builds {
            println!("{mode} mode, {stop:?}");
            let mut cluster = Deployment::with_sales(mode, build::<clocked::Shop>).await;

            cluster.stop(1, stop).await;
            sleep_secs(1).await;
            cluster.start(1, next).await.unwrap();

            let warning = "is not deterministic: one build has computed two different states in \
                the field `prices`";
            eventually("node 1 warns", || cluster.members[&1].warnings().contains(warning)).await;
            let why = cluster.members[&2].why().await.to_string();
            assert!(why.contains(warning), "{why}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn members_that_are_redeployed_at_once_all_refuse_until_they_accept_the_new_history() {
    for mode in MODES {
        let mut cluster = Deployment::with_sales(mode, build::<original::Shop>).await;
        for id in IDS {
            cluster.stop(id, Stop::Killed).await;
        }

        let mut accepted = String::new();
        for id in IDS {
            let error = cluster.start(id, build::<edited::Shop>).await.unwrap_err();
            let StartError::ReplayDiffers { field, build_id, .. } = error else {
                panic!("{error}")
            };
            assert_eq!(field, "prices");
            accepted = build_id;
        }
        for id in IDS {
            let builder = cluster.hosts.builder::<edited::Shop>(id).accept_replay(&accepted);
            let member = cluster.start_with(id, builder).await.unwrap();
            cluster.members.insert(id, member);
        }
        assert_eq!(cluster.seats_sold(1).await, 1);

        // The rollback changes history again, and the forgotten setting does not cover it.
        cluster.stop(1, Stop::Killed).await;
        let rollback = cluster.hosts.builder::<original::Shop>(1).accept_replay(&accepted);
        let refused = cluster.start_with(1, rollback).await;
        assert!(matches!(refused, Err(StartError::ReplayDiffers { .. })));
        cluster.start(1, build::<edited::Shop>).await.unwrap();
    }
}

/// The added field keeps the record from covering the whole state, as a record that lags would.
#[tokio::test(start_paused = true)]
async fn accepted_history_raises_no_warning_to_stop_the_deployment() {
    let mut cluster = Deployment::with_sales(Mode::Eventual, build::<original::Shop>).await;
    cluster.stop(1, Stop::Killed).await;
    let error = cluster.start(1, build::<edited_with_field::Shop>).await.unwrap_err();
    let StartError::ReplayDiffers { build_id, .. } = error else { panic!("{error}") };

    let builder = cluster.hosts.builder::<edited_with_field::Shop>(1).accept_replay(&build_id);
    let warnings = cluster.start_with(1, builder).await.unwrap().warnings();

    assert!(!warnings.contains("Stop the deployment"), "{warnings}");
}

#[tokio::test(start_paused = true)]
async fn only_member_with_an_edited_rule_rolls_back_while_the_others_serve() {
    for mode in MODES {
        let mut cluster = Deployment::with_sales(mode, build::<original::Shop>).await;
        cluster.redeploy_unchecked(3, build::<edited::Shop>).await;
        cluster.stop(3, Stop::Killed).await;

        let error = cluster.start(3, build::<original::Shop>).await.unwrap_err();
        assert!(error.to_string().contains("For a rollback"), "{error}");
        let StartError::ReplayDiffers { build_id, .. } = error else { panic!("{error}") };
        let builder = cluster.hosts.builder::<original::Shop>(3).accept_replay(&build_id);
        let member = cluster.start_with(3, builder).await.unwrap();
        cluster.members.insert(3, member);

        sleep_secs(20).await;
        assert_eq!(cluster.stopped_members(), [0; 0]);
        assert_eq!(cluster.seats_sold(3).await, 2);
    }
}

/// The refusing member may be the only one whose log has exercised the edited rule.
#[tokio::test(start_paused = true)]
async fn operator_is_told_to_keep_the_data_of_a_member_that_refuses_a_build() {
    for mode in MODES {
        let mut cluster = Deployment::with_sales(mode, build::<original::Shop>).await;
        cluster.stop(3, Stop::Graceful).await;
        let error = cluster.start(3, build::<edited::Shop>).await.unwrap_err().to_string();
        assert!(error.contains("only correct state. Keep its data directory"), "{error}");

        sleep_secs(10).await;
        let why = cluster.members[&1].why().await;
        assert!(why.findings[0].next.starts_with("First read node 3's own error"), "{why}");
    }
}

#[tokio::test(start_paused = true)]
async fn member_rolls_back_before_its_version_is_active() {
    for mode in MODES {
        let mut cluster = Deployment::with_sales(mode, build::<original::Shop>).await;
        let builds: [Build; 2] = [build::<guarded::Shop>, build::<original::Shop>];

        for next in builds {
            cluster.stop(1, Stop::Killed).await;
            cluster.start(1, next).await.unwrap();
            assert_eq!(cluster.seats_sold(1).await, 2);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn torn_record_is_ignored_and_replaced() {
    for mode in MODES {
        let mut cluster = Deployment::with_sales(mode, build::<original::Shop>).await;
        cluster.stop(1, Stop::Graceful).await;
        let disk = &cluster.hosts.storage[&1].disk;
        let mut record = Vec::new();
        disk.open(RECORD_FILE).unwrap().read_to_end(&mut record).unwrap();
        disk.create(RECORD_FILE).unwrap().write_all(&record[..record.len() / 2]).unwrap();

        cluster.start(1, build::<refactored::Shop>).await.unwrap();
        assert_eq!(cluster.seats_sold(1).await, 2);

        cluster.stop(1, Stop::Killed).await;
        cluster.start(1, build::<edited::Shop>).await.unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn idle_member_writes_no_further_record() {
    for mode in MODES {
        let cluster = Deployment::with_sales(mode, build::<original::Shop>).await;
        sleep_secs(5).await;
        let disk = &cluster.hosts.storage[&1].disk;

        disk.remove(RECORD_FILE).unwrap();
        sleep_secs(20).await;

        assert!(disk.open(RECORD_FILE).is_err());
    }
}

/// A new member has no record, so nothing could check its replay.
#[tokio::test(start_paused = true)]
async fn new_members_with_an_edited_rule_get_the_acknowledged_state() {
    let mut cluster = Deployment::with_sales(Mode::Strong, build::<original::Shop>).await;

    for id in [3, 2] {
        cluster.replace(id, build::<edited::Shop>).await;
    }

    cluster.assert_all_have_sold(2).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn diverged_member_stops_within_a_minute_and_can_roll_back() {
    for (mode, is_busy) in MODES.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        println!("{mode} mode, busy: {is_busy}");
        let mut cluster = Deployment::with_sales(mode, build::<original::Shop>).await;
        cluster.redeploy_unchecked(3, build::<edited::Shop>).await;

        if is_busy {
            cluster.stay_busy(75).await;
        } else {
            sleep_secs(20).await;
        }
        assert_eq!(cluster.stopped_members(), [3]);

        cluster.stop(3, Stop::Graceful).await;
        cluster.start(3, build::<original::Shop>).await.unwrap();
        assert_eq!(cluster.seats_sold(3).await, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn members_that_all_differ_warn_and_keep_serving() {
    for mode in MODES {
        let mut cluster = Deployment::with_sales(mode, build::<original::Shop>).await;
        cluster.redeploy_unchecked(2, build::<edited::Shop>).await;
        cluster.redeploy_unchecked(3, build::<clocked::Shop>).await;

        sleep_secs(20).await;

        assert_eq!(cluster.stopped_members(), [0; 0]);
        let why = cluster.members[&1].why().await.to_string();
        assert!(why.contains("differs from that of node"), "{why}");
    }
}

#[tokio::test(start_paused = true)]
async fn why_names_the_member_that_holds_back_an_upgrade() {
    for mode in MODES {
        let mut cluster = Deployment::with_sales(mode, build::<original::Shop>).await;
        for id in [2, 3] {
            cluster.stop(id, Stop::Graceful).await;
            cluster.start(id, build::<guarded::Shop>).await.unwrap();
        }
        sleep_secs(15).await;
        assert_eq!(cluster.members[&2].why().await.findings, [], "it may be in progress");

        sleep_secs(50).await;
        let why = cluster.members[&2].why().await;
        let [finding] = &why.findings[..] else { panic!("{why}") };
        assert_eq!(finding.cause, Cause::ReleasesDiffer);
        assert!(finding.summary.contains("version 1 is waiting for node 1, so version 0"), "{why}");
    }
}

/// A state whose map becomes a table in the same deployment that edits its rule.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(bound = "")]
struct Stock<Rows: SeatRows> {
    rows: Rows,
    sold: u64,
}

trait SeatRows: Clone + Default + Serialize + DeserializeOwned + Send + Sync + 'static {
    const COUNTS_AS: u64;
    fn add(&mut self, seat: u32);
}

impl SeatRows for BTreeMap<u32, u32> {
    const COUNTS_AS: u64 = 1;
    fn add(&mut self, seat: u32) {
        self.insert(seat, seat);
    }
}

impl SeatRows for Table<u32, u32> {
    const COUNTS_AS: u64 = 2;
    fn add(&mut self, seat: u32) {
        self.insert(seat, seat);
    }
}

impl<Rows: SeatRows> StateMachine for Stock<Rows> {
    type Command = u32;
    type Response = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, seat: u32) {
        self.rows.add(seat);
        self.sold += Rows::COUNTS_AS;
    }

    fn query(&self, (): ()) -> u64 {
        self.sold
    }
}

/// Loading the snapshot imports its rows into a table file, which the old build could not open.
#[tokio::test]
async fn refused_migration_to_a_table_leaves_the_data_to_the_old_build() {
    type Old = Stock<BTreeMap<u32, u32>>;
    let dir = tempfile::tempdir().unwrap();
    let old = real_time::single_node::<Old>(dir.path()).start().await.unwrap();
    with_retries(async || old.handle().write_once_checked("first", 1).await).await;
    old.snapshot().await.unwrap();
    with_retries(async || old.handle().write_once_checked("second", 2).await).await;
    old.shutdown().await;

    let new = real_time::single_node::<Stock<Table<u32, u32>>>(dir.path()).start().await;
    assert_matches!(new, Err(StartError::ReplayDiffers { .. }));

    let old = real_time::single_node::<Old>(dir.path()).start().await.unwrap();
    assert_eq!(with_retries(async || old.handle().read(()).await).await, 2);
    old.shutdown().await;
}

/// Starts a single node on real files, and returns how many seats it has sold after a purchase.
async fn run_on_files<S: StateMachine>(
    mode: Mode,
    dir: &Path,
    seat: u32,
) -> Result<usize, StartError> {
    let builder = real_time::single_node::<S>(dir.join(format!("recorded-{mode}")));
    let member = match mode {
        Mode::Strong => Member::Strong(builder.start().await?.spoken_to_as()),
        Mode::Eventual => Member::Eventual(builder.start_eventual().await?.spoken_to_as()),
    };

    let buy = original::Buy { seat, discount: 10 };
    with_retries(async || member.handle().write(buy.clone()).await).await.ok();
    eventually("the write is final", || !member.has_tentative_writes()).await;
    let sold = with_retries(async || member.handle().read(()).await).await;
    member.shutdown().await;
    Ok(sold)
}

#[tokio::test]
async fn lone_node_replaces_a_corrupt_snapshot_only_by_a_verified_or_accepted_replay() {
    for accepts in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("recorded-strong");
        for seat in [1, 2] {
            run_on_files::<original::Shop>(Mode::Strong, root.path(), seat).await.unwrap();
        }
        let node = real_time::single_node::<guarded::Shop>(&dir).start().await.unwrap();
        eventually("version 1 is active", || node.status().release == 1).await;
        node.snapshot().await.unwrap();
        node.shutdown().await;
        let run = async || run_on_files::<guard_deleted::Shop>(Mode::Strong, root.path(), 3).await;
        assert_eq!(run().await.unwrap(), 2);

        corrupt_snapshots(&dir);

        run().await.unwrap_err();
        let error = run().await.unwrap_err().to_string();
        assert!(error.contains("`prices`"), "{error}");
        let setting = &error.split_once("SIXBELLS_ACCEPT_REPLAY=").unwrap().1[..16];
        let builder = real_time::single_node::<guard_deleted::Shop>(&dir);
        if accepts {
            builder.accept_replay(setting).start().await.unwrap().shutdown().await;
            assert_eq!(run().await.unwrap(), 1);
        } else {
            let sold = run_on_files::<guarded::Shop>(Mode::Strong, root.path(), 3).await;
            assert_eq!(sold.unwrap(), 2);

            // The setting from that error does not cover the next corrupt snapshot.
            let node = real_time::single_node::<guarded::Shop>(&dir).start().await.unwrap();
            with_retries(async || node.handle().read(()).await).await;
            node.snapshot().await.unwrap();
            node.shutdown().await;
            corrupt_snapshots(&dir);
            builder.accept_replay(setting).start().await.unwrap_err();
        }
    }
}

fn corrupt_snapshots(dir: &Path) {
    for file in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        if file.file_name().to_str().unwrap().starts_with("snapshot-") {
            std::fs::write(file.path(), [0; 100]).unwrap();
        }
    }
}

/// With `SIXBELLS_KEEP`, also saves this build's fixture in that directory.
#[tokio::test]
async fn recorded_state_of_every_release_is_checked() {
    const FIXTURE: &str = "recorded.tar.gz";
    if let Ok(kept) = std::env::var("SIXBELLS_KEEP") {
        let dir = tempfile::tempdir().unwrap();
        for (mode, seat) in MODES.into_iter().flat_map(|mode| [(mode, 1), (mode, 2)]) {
            run_on_files::<original::Shop>(mode, dir.path(), seat).await.unwrap();
        }
        tar::pack(Path::new(&kept).join(FIXTURE), dir.path(), ".");
    }

    let releases = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/data"));
    let files = releases.unwrap().map(|release| release.unwrap().path().join(FIXTURE));
    let files: Vec<_> = files.filter(|file| file.is_file()).collect();
    assert!(!files.is_empty());

    for (file, mode) in files.iter().flat_map(|file| MODES.map(|mode| (file, mode))) {
        let dir = tempfile::tempdir().unwrap();
        tar::unpack(file, dir.path());

        let refused = run_on_files::<edited::Shop>(mode, dir.path(), 3).await;
        assert_matches!(refused, Err(StartError::ReplayDiffers { .. }));
        assert_eq!(run_on_files::<reworded::Shop>(mode, dir.path(), 3).await.unwrap(), 2);
    }
}
