//! Strong-mode scenario: a platform wipes, corrupts and remounts the volumes of replicas during the
//! safety phase.
//!
//! The platform counts a volume as replaced as soon as the readiness probe passes. By that measure,
//! a majority of the voters always keep their volumes, or get them back. Once all faults are healed,
//! each position must have a voter again. An operator helps only as the manual says: by emptying a
//! replica that has stopped on its volume, and by confirming a loss while another disk is recent.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use rand::{RngExt, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use sixbells::{StateMachine, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{
    SimRuntime,
    cluster::{Cluster, replicas::position_of},
    invariants::membership::{settled_positions, wait_for_full_tolerance},
    plan::{Kind, Plan},
    scenarios::{Run, Scenario, Steps},
    world,
};

use crate::sim::scenarios::{registry::without_each, wrong_data_path};

/// Each step uses up to two IDs, and the simulator has eight for a position. A rollout or a
/// forced recovery needs the last two.
const STEPS_MAX: usize = 3;

/// Long enough for a platform to reach the next replica of a rollout.
pub(crate) const HEAL_INTERVAL: Duration = Duration::from_secs(8);

/// How long an interruption waits for its stage, and how often it checks.
const STAGE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(3);

const DOWNTIME: Duration = Duration::from_millis(300);

/// Whether replicas can run under this fault. The others are an operator's procedures with explicit
/// IDs, or change an address in the list. [`Volumes`] has its own lost and corrupt disks.
pub(crate) fn suits_replicas(kind: Kind) -> bool {
    use Kind::{Add, FreshStart, LostDisk, Move, MoveAll, MoveMost, Remove, Rot, SplitBrain};
    !matches!(
        kind,
        Add | Remove | LostDisk | Rot | Move | MoveAll | MoveMost | SplitBrain | FreshStart
    )
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Volumes {
    steps: Vec<VolumeStep>,
    heal_interval: Duration,
    /// Whether the healed cluster goes through a [rollout](super::wrong_data_path).
    rolls_out_wrong_path: bool,
}

/// Wipes the replica at `position` after `pause`. Interrupts its healing `delay` after `stage`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct VolumeStep {
    pause: Duration,
    position: u64,
    /// If set, the step hits the leader instead, as soon as the earlier replicas are ready.
    is_hurried: bool,
    /// If set, the volume is corrupted, and wiped only once the replica has refused it.
    corrupts: bool,
    /// If set, this many replicas first run on empty volumes for a while. They are a majority.
    outage: Option<u64>,
    /// If set, the power fails after this many operations on the empty volume.
    power_fails_after: Option<u32>,
    stage: Stage,
    delay: Duration,
    interruption: Interruption,
}

/// How far a healing has come in the leader's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Stage {
    Empty,
    Learner,
    Joint,
    Healed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Interruption {
    CrashReplica,
    CrashLeader,
    WipeAgain,
    RemountNewest,
    RemountOldest,
}

impl<S: StateMachine> Scenario<S> for Volumes {
    fn draw(plan: &mut Plan, rng: &mut SmallRng) -> Option<Self> {
        use Interruption::{CrashLeader, CrashReplica, RemountNewest, RemountOldest, WipeAgain};

        let steps = (0..rng.random_range(2..=STEPS_MAX)).map(|_| VolumeStep {
            pause: plan.active * rng.random_range(1..20) / 100,
            position: rng.random_range(1..=plan.nodes),
            is_hurried: rng.random_bool(0.4),
            corrupts: rng.random_bool(0.2),
            outage: rng
                .random_bool(0.15)
                .then(|| rng.random_range(plan.nodes / 2 + 1..=plan.nodes)),
            power_fails_after: rng.random_bool(0.3).then(|| rng.random_range(0..80)),
            stage: [Stage::Empty, Stage::Learner, Stage::Joint, Stage::Healed]
                [rng.random_range(0..4)],
            delay: Duration::from_micros(250 << rng.random_range(0..8)),
            interruption: [CrashReplica, CrashLeader, WipeAgain, RemountNewest, RemountOldest]
                [rng.random_range(0..5)],
        });
        let steps = steps.collect();

        let has_interval = rng.random_bool(0.5);
        let is_recovered = plan.kinds().any(|kind| kind == Kind::Recover);
        Some(Self {
            steps,
            heal_interval: if has_interval { HEAL_INTERVAL } else { Duration::ZERO },
            rolls_out_wrong_path: has_interval && !is_recovered && rng.random_bool(0.5),
        })
    }

    fn shrink(&self) -> Vec<Self> {
        without_each(&self.steps).map(|steps| Self { steps, ..*self }).collect()
    }

    fn configure(&self, cluster: &Cluster<S>) {
        cluster.use_replicas(self.heal_interval);
    }

    fn before_faults<'a>(&'a self, run: &'a mut Run<S>) -> Steps<'a> {
        Box::pin(wait_for_full_tolerance(&run.cluster))
    }

    fn spawn(&self, run: &mut Run<S>) {
        let cluster = &run.cluster;
        let active = run.plan.active;
        cluster.forbid_bootstrap();

        let steps = self.steps.clone();
        let end = world::now() + active;
        let mut platform = Platform { cluster: cluster.clone(), at_risk: BTreeSet::new(), end };
        world::spawn_on(world::HARNESS, async move {
            let run = async {
                for step in steps {
                    platform.run_step(step).await;
                }
            };
            let _ = SimRuntime::timeout(active, run).await;
        });
    }

    fn after_healing<'a>(&'a self, run: &'a mut Run<S>) -> Steps<'a> {
        Box::pin(async move {
            if !self.rolls_out_wrong_path {
                return Ok(());
            }
            let result =
                wrong_data_path::run_scenario(&run.cluster, &run.suite, &mut run.clients).await;
            result.map_err(|error| format!("with a wrong data path: {error}"))?;
            run.wait_for_replicas().await
        })
    }
}

struct Platform<S: StateMachine> {
    cluster: Arc<Cluster<S>>,
    /// The positions whose mounted volume may not be a voter's. They are a minority.
    at_risk: BTreeSet<u64>,
    /// When the safety phase ends.
    end: Duration,
}

impl<S: StateMachine> Platform<S> {
    async fn run_step(&mut self, step: VolumeStep) {
        let cluster = self.cluster.clone();
        let mut target = step.position;
        if step.is_hurried && self.wait_until_ready().await {
            world::reach("replicas: the next disk was lost as soon as the probes passed");
            target = cluster.leader().map_or(target, position_of);
        } else {
            SimRuntime::sleep(step.pause).await;
            let settled = SimRuntime::timeout(DOWNTIME, settled_positions(&cluster)).await;
            if let Ok(Some(settled)) = settled {
                self.at_risk.retain(|position| !settled.contains(position));
            }
        }
        if let Some(count) = step.outage {
            self.lose_majority(count).await;
        }

        let position = match self.at_risk.first() {
            Some(position) if self.at_risk.len() as u64 >= (cluster.initial_size() - 1) / 2 => {
                *position
            }
            _ => target,
        };
        self.at_risk.insert(position);
        world::trace("fault", position, || format!("replica {position} is wiped: {step:?}"));
        let host = cluster.host_at(position);
        if step.corrupts && cluster.corrupt_volume(host) {
            while cluster.host_at(position) == host {
                SimRuntime::sleep(POLL_INTERVAL).await;
            }
        } else {
            cluster.mount_empty(position);
        }
        if let (Some(count), Some(disk)) =
            (step.power_fails_after, cluster.disk(cluster.host_at(position)))
        {
            disk.crash_after(count);
        }

        let deadline = world::now() + STAGE_TIMEOUT;
        while self.stage(position) < step.stage && world::now() < deadline {
            SimRuntime::sleep(POLL_INTERVAL).await;
        }
        SimRuntime::sleep(step.delay).await;
        self.interrupt(position, step.interruption);
    }

    /// Returns whether any replicas were at risk, and have all become ready in time.
    async fn wait_until_ready(&mut self) -> bool {
        let deadline = world::now() + STAGE_TIMEOUT;
        while !self.at_risk.is_empty() && world::now() < deadline {
            if self.at_risk.iter().all(|position| self.cluster.is_ready_on_own_volume(*position)) {
                self.at_risk.clear();
                return true;
            }
            SimRuntime::sleep(POLL_INTERVAL).await;
        }
        false
    }

    /// Runs the first `count` replicas on empty volumes, and then mounts their own again.
    async fn lose_majority(&self, count: u64) {
        let duration = Duration::from_secs(2);
        if !self.at_risk.is_empty() || world::now() + duration >= self.end {
            return;
        }

        world::reach("replicas: a majority ran on empty volumes");
        let hosts: Vec<_> = (1..=count).map(|position| self.cluster.host_at(position)).collect();
        (1..=count).for_each(|position| self.cluster.mount_empty(position));
        SimRuntime::sleep(duration).await;
        hosts.into_iter().for_each(|host| self.cluster.remount(host));
    }

    fn stage(&self, position: u64) -> Stage {
        let cluster = &self.cluster;
        let host = cluster.host_at(position);
        match cluster.leader().and_then(|leader| cluster.status(leader)) {
            Some(status) if status.learners.contains_key(&host) => Stage::Learner,
            Some(status) if !status.voters.contains_key(&host) => Stage::Empty,
            Some(status) if status.voters.len() as u64 > cluster.initial_size() => Stage::Joint,
            Some(_) => Stage::Healed,
            None => Stage::Empty,
        }
    }

    fn interrupt(&self, position: u64, interruption: Interruption) {
        let cluster = &self.cluster;
        world::trace("fault", position, || format!("{interruption:?} at replica {position}"));
        world::reach(match self.stage(position) {
            Stage::Empty => "replicas: interrupted before the addition",
            Stage::Learner => "replicas: interrupted during the catch-up",
            Stage::Joint => "replicas: interrupted in the joint step",
            Stage::Healed => "replicas: interrupted after the promotion",
        });

        let crash = |host| cluster.power_off(host, world::now() + DOWNTIME);
        let volumes = cluster.detached_volumes(position);
        match (interruption, cluster.leader(), &volumes[..]) {
            (Interruption::WipeAgain, ..) => cluster.mount_empty(position),
            (Interruption::CrashLeader, Some(leader), _) => crash(leader),
            (Interruption::RemountNewest, _, [.., host])
            | (Interruption::RemountOldest, _, [host, ..]) => cluster.remount(*host),
            _ => crash(cluster.host_at(position)),
        }
    }
}
