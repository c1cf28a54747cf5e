//! Runs one cell of the matrix: upgrades, goes back in one of several ways, and upgrades again.
//!
//! The step back must be refused exactly if the cell says so. Members of one build must always agree,
//! none may stop as diverged, and in the end all must serve every acknowledged write.

use std::time::Duration;

use sixbells::{
    Mode,
    runtime::{AsyncRuntime, TokioRuntime},
};

use super::{
    Cell, Deployment,
    changes::{Change, pay},
    members::{Build, Members},
};
use crate::support::{AnyNode, IDS, eventually, on_node, sleep_secs};

/// The order in which a StatefulSet restarts its pods.
const BACKWARDS: &[u64] = &[3, 2, 1];

pub(super) async fn run(cell: Cell) {
    let Cell { mut change, deployment, mode, .. } = cell;
    if mode == Mode::Eventual {
        change.new = change.new_in_eventual_mode.unwrap_or(change.new);
    }

    let mut members = Members::new(mode);
    if deployment.needs_a_received_snapshot() {
        members.hosts.config.log_keep_entries = 0;
    }
    if change.has_table && mode == Mode::Strong {
        members.use_real_disks();
    }

    let snapshotting = cell.snapshotting_members();
    let mut scenario = Scenario { members, change, snapshotting, may_lose_extra: false };
    scenario.run_old_build().await;
    let old_build_serves = match deployment {
        Deployment::CanaryBack => scenario.try_canary().await,
        Deployment::LaggingUpgrade => scenario.lag_behind_upgrade().await,
        _ => {
            scenario.upgrade_all(deployment).await;
            scenario.go_back(deployment).await
        }
    };
    let refusals = &scenario.members.refusals;
    assert_eq!(old_build_serves, (change.old_build_serves)(cell), "refusals: {refusals:?}");

    if deployment != Deployment::LaggingUpgrade {
        scenario.members.assert_equal_builds_agree("after the rollback").await;
    }
    if deployment.uses_the_old_build() {
        scenario.use_old_build().await;
    }
    scenario.return_to_new_build().await;
    scenario.assert_nothing_is_lost().await;
}

struct Scenario {
    members: Members,
    change: Change,
    /// The members that take snapshots.
    snapshotting: &'static [u64],
    /// Whether the operator has chosen to discard the values of the new field.
    may_lose_extra: bool,
}

impl Scenario {
    async fn run_old_build(&mut self) {
        let Change { oldest, old, between, removed_writes, .. } = self.change;
        // The manual asks for a snapshot on every node before a method is removed.
        if removed_writes.is_some() {
            self.members.eager_snapshots = &IDS;
        }
        for build in oldest.into_iter().chain([old]) {
            assert!(self.members.deploy(&IDS, build).await, "{:?}", self.members.refusals);
        }

        if let Some(writes) = removed_writes {
            self.members.send(1, writes).await.unwrap();
        }
        self.write().await;
        self.members.snapshot(self.members.eager_snapshots).await;
        self.members.eager_snapshots = &[];

        if let Some(between) = between {
            assert!(self.members.roll_out(BACKWARDS, between).await);
        }
        self.members.make_leader(2).await;
    }

    /// Sends all that a build offers, through one serving member of each build.
    async fn write(&mut self) {
        let running = &self.members.running;
        let mut serving: Vec<(u64, Build)> = running
            .iter()
            .filter(|(_, it)| it.is_ready())
            .map(|(id, it)| (*id, it.build))
            .collect();
        let is_healthy = serving.len() == running.len() && serving.len() >= 2;
        serving.sort_by_key(|(_, build)| build.name);
        serving.dedup_by_key(|(_, build)| build.name);

        for (id, build) in serving {
            let paid = self.members.send(id, pay).await;
            assert!(paid.is_ok() || !is_healthy, "all members are ready, but: {paid:?}");
            // The other writes may be refused, in which case they promise nothing.
            drop(self.members.send(id, self.change.common_writes).await);
            if build == self.change.new {
                drop(self.members.send(id, self.change.new_writes).await);
            }
        }
        // A node records its state about a second after a change.
        TokioRuntime::sleep(Duration::from_millis(1_200)).await;
    }

    /// Upgrades these members, which must be refused exactly if the change is a mistake.
    async fn upgrade(&mut self, ids: &[u64]) -> bool {
        self.members.eager_snapshots = self.snapshotting;
        let is_upgraded = self.members.roll_out(ids, self.change.new).await;
        assert_eq!(is_upgraded, !self.change.is_mistake, "{:?}", self.members.refusals);
        self.members.eager_snapshots = &[];
        is_upgraded
    }

    async fn use_new_build(&mut self) {
        self.write().await;
        self.members.snapshot(self.snapshotting).await;
    }

    /// Returns whether the canary serves on the build that it ran before.
    async fn try_canary(&mut self) -> bool {
        let is_upgraded = self.upgrade(&[3]).await;
        if is_upgraded {
            self.use_new_build().await;
        }
        self.members.deploy(&[3], self.change.between.unwrap_or(self.change.old)).await
    }

    /// Lets an old member fall behind, and catch up from a new one. Returns whether it does.
    async fn lag_behind_upgrade(&mut self) -> bool {
        self.upgrade(&[1]).await;
        self.members.make_leader(1).await;
        self.members.stop(3).await;

        // Eventual mode cannot refuse a value that an old member fails to decode, so the manual
        // tells callers to wait for the upgrade.
        let change = self.change;
        if self.members.mode == Mode::Eventual && change.has_new_values {
            self.change.new_writes = |_| Vec::new();
        }
        self.use_new_build().await;
        self.write().await;
        self.change = change;

        let has_caught_up = self.members.deploy(&[3], change.between.unwrap_or(change.old)).await;
        if has_caught_up && let AnyNode::Strong(node) = &self.members.running[&3].node {
            assert!(node.status().snapshot.is_some(), "the old member has received no snapshot");
        }
        has_caught_up
    }

    async fn upgrade_all(&mut self, deployment: Deployment) {
        self.upgrade(BACKWARDS).await;
        self.members.make_leader(1).await;
        sleep_secs(2).await;
        if self.change.awaits_activation {
            let node = &self.members.running[&3].node;
            let is_active = || on_node!(node, node => node.status().release) == 1;
            eventually("the new release is active", is_active).await;
        }

        if deployment == Deployment::StoppedMemberBack {
            self.members.stop(3).await;
        }
        self.use_new_build().await;
    }

    /// Returns whether the old build serves on every member that was to run it.
    async fn go_back(&mut self, deployment: Deployment) -> bool {
        let Change { old, new, declaring_loss, .. } = self.change;
        if deployment == Deployment::RollingBackAndUsed {
            self.snapshotting = &IDS;
        }
        if deployment.uses_the_old_build() {
            self.members.eager_snapshots = self.snapshotting;
        }

        let members = &mut self.members;
        match deployment {
            Deployment::RollingBack | Deployment::RollingBackAndUsed => {
                members.roll_out(BACKWARDS, old).await
            }
            Deployment::AllBackAtOnce => members.deploy(&IDS, old).await,
            Deployment::StoppedMemberBack => members.deploy(&[3], old).await,
            Deployment::DeclaredLoss => {
                self.may_lose_extra = true;
                members.roll_out(BACKWARDS, declaring_loss.unwrap()).await
            }
            Deployment::OldBuildHeals => {
                members.wipe(3).await;
                members.deploy(&[3], old).await
            }
            Deployment::OldBuildJoins => {
                // The list grows on the running replicas first.
                members.size = 4;
                members.roll_out(BACKWARDS, new).await;
                members.deploy(&[4], old).await
            }
            Deployment::OldBuildRestores => self.restore_with_old_build().await,
            Deployment::CanaryBack | Deployment::LaggingUpgrade => unreachable!(),
        }
    }

    /// After a refusal, declares the loss if the change has such a build, and else uses the new one.
    async fn restore_with_old_build(&mut self) -> bool {
        let members = &mut self.members;
        let dir = tempfile::tempdir().unwrap();
        let backup = dir.path().join("backup");
        on_node!(&members.running[&1].node, node => node.backup(&backup).await.unwrap());
        members.wipe_all().await;

        members.backup = Some(backup);
        let is_restored = members.deploy(&IDS, self.change.old).await;
        if !is_restored {
            self.may_lose_extra = self.change.declaring_loss.is_some();
            members.wipe_all().await;
            members.deploy(&IDS, self.change.declaring_loss.unwrap_or(self.change.new)).await;
        }
        members.backup = None;
        is_restored
    }

    /// Lets the members that run the old build write, and take snapshots.
    async fn use_old_build(&mut self) {
        self.write().await;

        let running = self.members.running.iter();
        let old_members = running.filter(|(_, it)| it.build != self.change.new).map(|(id, _)| *id);
        let ids =
            Vec::from_iter(old_members.filter(|id| self.snapshotting.contains(id) || *id > 3));
        self.members.snapshot(&ids).await;
        self.members.assert_equal_builds_agree("on the old build").await;
    }

    async fn return_to_new_build(&mut self) {
        let members = &mut self.members;
        members.eager_snapshots = &[];
        let new = if self.change.is_mistake { self.change.old } else { self.change.new };

        // First restart the members that do not serve, and then the others.
        let mut down = Vec::new();
        for id in members.ids() {
            if members.facts(id).await.is_none() {
                down.push(id);
            }
        }
        members.deploy(&down, new).await;
        for id in members.ids().into_iter().rev().filter(|id| !down.contains(id)) {
            if members.running[&id].build != new {
                members.deploy(&[id], new).await;
            }
        }
        members.assert_equal_builds_agree("on the new build").await;

        // After a declared loss, the field may not return. The build that dropped it must still run.
        if let Some(declaring_loss) = self.change.declaring_loss
            && self.may_lose_extra
            && members.has_refusal("has removed it")
        {
            self.write().await;
            self.members.deploy(&IDS, declaring_loss).await;
        }
    }

    async fn assert_nothing_is_lost(&mut self) {
        // A member may detect a divergence only after further writes.
        self.write().await;

        for id in self.members.ids() {
            let Some(facts) = self.members.facts(id).await else {
                self.members.stop(id).await;
                panic!("node {id} does not serve: {:?}", self.members.refusals);
            };
            let mut lost = Vec::from_iter(self.members.acknowledged.difference(&facts));
            lost.retain(|fact| !(self.may_lose_extra && fact.starts_with("extra")));
            assert!(lost.is_empty(), "node {id} has lost {lost:?}");
        }
        self.members.assert_equal_builds_agree("at the end").await;

        for id in self.members.ids() {
            self.members.stop(id).await;
        }
    }
}
