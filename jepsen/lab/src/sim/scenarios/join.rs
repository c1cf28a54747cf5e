//! Strong-mode scenario: a node joins through seeds during the safety phase, and is interrupted.
//!
//! Once all faults are healed, the node must become a voter without an operator's help.

use std::{sync::Arc, time::Duration};

use rand::{RngExt, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use sixbells::{StateMachine, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{
    Host, SimRuntime,
    cluster::Cluster,
    plan::Plan,
    scenarios::{Run, Scenario},
    world,
};

/// How long an interrupted host stays down.
const DOWNTIME: Duration = Duration::from_millis(300);

/// How long an interruption waits for its stage, and how often it checks.
const STAGE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// When a node starts to join, and what happens to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Join {
    /// The start time, relative to the start of the safety phase.
    at: Duration,
    interruptions: Vec<Interruption>,
}

/// A crash that happens `delay` after the join has reached `stage`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Interruption {
    stage: Stage,
    delay: Duration,
    crash: Crash,
}

/// How far a join has come in the leader's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Stage {
    Started,
    Added,
    Promoted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Crash {
    Joiner,
    JoinerMoves,
    Leader,
    All,
}

impl<S: StateMachine> Scenario<S> for Join {
    fn draw(plan: &mut Plan, rng: &mut SmallRng) -> Option<Self> {
        let at = plan.active * rng.random_range(5..60) / 100;
        let mut interruptions: Vec<_> = (0..rng.random_range(1..=3))
            .map(|_| Interruption {
                stage: [Stage::Started, Stage::Added, Stage::Promoted][rng.random_range(0..3)],
                delay: Duration::from_micros(250 << rng.random_range(0..9)),
                crash: [Crash::Joiner, Crash::JoinerMoves, Crash::Leader, Crash::All]
                    [rng.random_range(0..4)],
            })
            .collect();
        interruptions.sort_by_key(|interruption| interruption.stage);
        Some(Self { at, interruptions })
    }

    fn spawn(&self, run: &mut Run<S>) {
        let active = run.plan.active;
        let join = self.clone().run(run.cluster.clone());
        world::spawn_on(world::HARNESS, async move {
            let _ = SimRuntime::timeout(active, join).await;
        });
    }
}

impl Join {
    async fn run<S: StateMachine>(self, cluster: Arc<Cluster<S>>) {
        SimRuntime::sleep(self.at).await;
        let node = cluster.provision_next();
        *cluster.joiner() = Some(node);

        for Interruption { stage, delay, crash } in self.interruptions {
            let starter = cluster.clone();
            world::spawn_on(world::HARNESS, async move {
                if starter.active_nodes().contains(&node) {
                    starter.start(node).await;
                }
            });
            let deadline = world::now() + STAGE_TIMEOUT;
            while stage_of(&cluster, node) < stage && world::now() < deadline {
                SimRuntime::sleep(POLL_INTERVAL).await;
            }
            SimRuntime::sleep(delay).await;

            interrupt(&cluster, node, crash);
            SimRuntime::sleep(DOWNTIME).await;
        }
    }
}

fn stage_of<S: StateMachine>(cluster: &Cluster<S>, node: Host) -> Stage {
    match cluster.leader().and_then(|leader| cluster.status(leader)) {
        Some(status) if status.voters.contains_key(&node) => Stage::Promoted,
        Some(status) if status.learners.contains_key(&node) => Stage::Added,
        _ => Stage::Started,
    }
}

fn interrupt<S: StateMachine>(cluster: &Cluster<S>, node: Host, crash: Crash) {
    world::trace("fault", node, || format!("{crash:?} while node {node} joins"));
    world::reach(match stage_of(cluster, node) {
        Stage::Started => "join: crash before the addition",
        Stage::Added => "join: crash during the catch-up",
        Stage::Promoted => "join: crash in or after the promotion",
    });

    let restart_at = world::now() + DOWNTIME;
    let victims = match crash {
        Crash::JoinerMoves => return cluster.change_address(node, restart_at),
        Crash::Joiner => vec![node],
        Crash::Leader => Vec::from_iter(cluster.leader()),
        Crash::All => cluster.active_nodes(),
    };
    for victim in victims {
        cluster.power_off(victim, restart_at);
    }
}
