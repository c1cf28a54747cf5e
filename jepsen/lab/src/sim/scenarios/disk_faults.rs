//! Scenario: reads fail, and processes are killed between two disk operations.
//!
//! Such a kill loses nothing by itself, but the next process finds changes that are not durable yet.
//! A power loss therefore follows each kill, and exposes a node that has relied on them.

use std::{sync::Arc, time::Duration};

use rand::{RngExt, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use sixbells::{Mode, StateMachine, runtime::AsyncRuntime};
use sixbells_jepsen::{
    generator::Suite,
    internal::{
        Host, SimRuntime,
        client::Clients,
        cluster::Cluster,
        invariants::{
            convergence::strong_members,
            liveness::{eventually, wait_for_write},
        },
        plan::Plan,
        scenarios::{Run, Scenario, Steps},
        world,
    },
};

/// How long a host stays down.
const DOWNTIME: Duration = Duration::from_millis(200);

/// When and where the faults strike.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskFaults {
    /// A node that is killed during its first start, and after how many disk operations.
    first_start: Option<(Host, u32)>,
    /// Whether the run begins with a follower that needs a snapshot which no member can read.
    unreadable_snapshots: bool,
    /// The faults of the safety phase, sorted by time.
    steps: Vec<DiskStep>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct DiskStep {
    /// The time, relative to the start of the safety phase.
    at: Duration,
    node: Host,
    fault: DiskFault,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum DiskFault {
    /// Kills the process after this many more disk operations.
    KillAfter(u32),
    PowerLoss,
    /// Fails one read, after this many more have succeeded.
    ReadErrorAfter(u32),
    /// Restarts the process, and fails one of the reads of its startup.
    StartupReadErrorAfter(u32),
}

impl<S: StateMachine> Scenario<S> for DiskFaults {
    fn draw(plan: &mut Plan, rng: &mut SmallRng) -> Option<Self> {
        let mut steps = Vec::new();
        let first_start = rng
            .random_bool(0.5)
            .then(|| (rng.random_range(1..=plan.nodes), rng.random_range(0..48)));
        if let Some((node, _)) = first_start {
            steps.push(DiskStep { at: plan.active / 20, node, fault: DiskFault::PowerLoss });
        }

        for _ in 0..rng.random_range(1..=4) {
            let at = plan.active * rng.random_range(10..80) / 100;
            let node = rng.random_range(1..=plan.nodes);
            let fault = match rng.random_range(0..4) {
                0 => DiskFault::ReadErrorAfter(rng.random_range(0..4)),
                1 => DiskFault::StartupReadErrorAfter(rng.random_range(0..40)),
                _ => DiskFault::KillAfter(rng.random_range(0..60)),
            };
            steps.push(DiskStep { at, node, fault });
            if let DiskFault::KillAfter(_) = fault {
                let at = at + plan.active * rng.random_range(3..15) / 100;
                steps.push(DiskStep { at, node, fault: DiskFault::PowerLoss });
            }
        }
        steps.sort_by_key(|step| step.at);

        let unreadable_snapshots = plan.mode == Mode::Strong && rng.random_bool(0.3);
        Some(Self { first_start, unreadable_snapshots, steps })
    }

    /// Schedules the kill of a first start.
    fn configure(&self, cluster: &Cluster<S>) {
        if let Some((node, operations)) = self.first_start
            && let Some(disk) = cluster.disk(node)
        {
            disk.kill_after(operations);
        }
    }

    fn before_faults<'a>(&'a self, run: &'a mut Run<S>) -> Steps<'a> {
        let Run { cluster, suite, clients, .. } = run;
        Box::pin(async move {
            // The other scenarios do not expect a kill that is still pending.
            cluster.heal();
            let is_running = |node| cluster.is_up(node) && world::is_alive(node);
            eventually("a node that was killed during its first start is still down", async || {
                cluster.active_nodes().into_iter().all(is_running).then_some(())
            })
            .await?;

            // The scenario needs writes, and the old application version refuses those of some workloads.
            let can_write = cluster.outdated_nodes().is_empty();
            if self.unreadable_snapshots && cluster.initial_size() >= 3 && can_write {
                catch_up_despite_unreadable_snapshots(cluster, suite, clients).await?;
            }
            Ok(())
        })
    }

    fn spawn(&self, run: &mut Run<S>) {
        let cluster = run.cluster.clone();
        let active = run.plan.active;
        let steps = self.steps.clone();
        let start = world::now();
        world::spawn_on(world::HARNESS, async move {
            for step in steps.into_iter().filter(|step| step.at < active) {
                SimRuntime::sleep((start + step.at).saturating_sub(world::now())).await;
                step.inject(&cluster);
            }
        });
    }
}

impl DiskStep {
    fn inject<S: StateMachine>(self, cluster: &Cluster<S>) {
        let Self { node, fault, .. } = self;
        let Some(disk) = cluster.disk(node) else { return };
        match fault {
            DiskFault::KillAfter(operations) => disk.kill_after(operations),
            DiskFault::PowerLoss => cluster.power_off(node, world::now() + DOWNTIME),
            DiskFault::ReadErrorAfter(reads) => {
                cluster.expect_disk_error(node);
                disk.fail_read_after(reads);
            }
            DiskFault::StartupReadErrorAfter(reads) => {
                cluster.expect_disk_error(node);
                cluster.kill(node, world::now() + DOWNTIME);
                disk.fail_read_after(reads);
            }
        }
    }
}

/// Lets a follower fall behind the others' logs, and makes all reads of their snapshots fail. The
/// follower must catch up nevertheless.
async fn catch_up_despite_unreadable_snapshots<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    suite: &Suite<S>,
    clients: &mut Clients<S>,
) -> Result<(), String> {
    eventually("the replicas have not converged", async || strong_members(cluster).await).await?;
    let leader = eventually("there is no leader", async || cluster.leader()).await?;
    let follower = leader % cluster.initial_size() + 1;
    let follower_end = cluster.status(follower).and_then(|status| status.last_log_index);
    cluster.retire(follower);

    for _ in 0..cluster.config().log_keep_entries + 6 {
        wait_for_write(cluster, suite, clients).await?;
    }
    let mut disks = Vec::new();
    for node in cluster.active_nodes() {
        eventually("a node has not taken a snapshot", async || {
            cluster.ask(node, |node| async move { node.snapshot().await }).await?.ok()
        })
        .await?;
        disks.extend(cluster.disk(node));
    }
    let has_purged = |node| {
        cluster.status(node).and_then(|status| status.purged).map(|id| id.index) > follower_end
    };
    eventually("a node has not purged its log", async || {
        cluster.active_nodes().into_iter().all(has_purged).then_some(())
    })
    .await?;

    for disk in &disks {
        disk.make_snapshot_unreadable();
    }
    cluster.reinstate(follower);
    eventually("a follower has not caught up, because a snapshot is unreadable", async || {
        strong_members(cluster).await
    })
    .await?;

    // The other members have not noticed. They could not restart with such a file, because the
    // repair at startup needs a real data directory.
    for disk in &disks {
        disk.heal();
    }
    Ok(())
}
