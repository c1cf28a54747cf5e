//! The interface between a run and its scenarios.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::LocalBoxFuture;
use rand::rngs::SmallRng;
use sixbells::StateMachine;

use crate::{
    generator::Suite,
    sim::{
        Host, Replica,
        client::{Clients, history::Entry, watcher::Mirror},
        cluster::Cluster,
        invariants::{convergence::strong_members, liveness::eventually},
        nemesis::FiredFault,
        plan::Plan,
    },
};

/// The steps of a scenario in one phase of a run. An error describes the check that failed, and is
/// reported as a `liveness` violation.
pub type Steps<'a> = LocalBoxFuture<'a, Result<(), String>>;

/// The name of a check that failed, and a description of the violation.
pub type Failure = (&'static str, String);

/// How many items each check has examined, by name.
pub type CheckCounts = Vec<(&'static str, u64)>;

/// A procedure, workload or check that a run performs in addition to its [`Plan`].
///
/// A run calls [`configure`](Self::configure) and the methods below it in that order, each on all of
/// its scenarios before the next.
pub trait Scenario<S: StateMachine> {
    /// Generates the scenario with random parameters, and adjusts `plan` to it. Returns `None` if
    /// it does not suit the plan, or is never drawn at random.
    fn draw(_plan: &mut Plan, _rng: &mut SmallRng) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }

    /// Returns simpler forms of the scenario, with which to minimize a failure.
    fn shrink(&self) -> Vec<Self>
    where
        Self: Sized,
    {
        Vec::new()
    }

    /// Runs before any node starts.
    fn configure(&self, _cluster: &Cluster<S>) {}

    /// Runs between the setup and the safety phase, and must leave the cluster healthy.
    fn before_faults<'a>(&'a self, _run: &'a mut Run<S>) -> Steps<'a> {
        Box::pin(async { Ok(()) })
    }

    /// Spawns the tasks that run during the safety phase, which starts now.
    fn spawn(&self, _run: &mut Run<S>) {}

    /// Returns the hosts of the scenario's own clients, which link faults treat like the plan's.
    fn client_hosts(&self) -> Vec<Host> {
        Vec::new()
    }

    /// Runs once the faults have healed. A strong-mode cluster has converged by then, and a
    /// scenario that writes to it must call [`Run::wait_for_replicas`] afterwards.
    fn after_healing<'a>(&'a self, _run: &'a mut Run<S>) -> Steps<'a> {
        Box::pin(async { Ok(()) })
    }

    /// Runs after the final reads, and may replace or split the cluster.
    fn at_end<'a>(&'a self, _run: &'a mut Run<S>) -> Steps<'a> {
        Box::pin(async { Ok(()) })
    }

    /// Checks a run that has passed the usual checks.
    fn check(&self, _run: &FinishedRun<'_, S>, _counts: &mut CheckCounts) -> Result<(), Failure> {
        Ok(())
    }
}

/// A run in progress.
pub struct Run<S: StateMachine> {
    pub plan: Plan,
    pub suite: Suite<S>,
    pub cluster: Arc<Cluster<S>>,
    pub clients: Clients<S>,
    /// What the watching client has received, if the plan has one.
    pub watch: Option<Mirror>,
    pub final_state: FinalState,
}

impl<S: StateMachine> Run<S> {
    /// Waits until the members of a strong-mode cluster have converged, and records their states.
    pub async fn wait_for_replicas(&mut self) -> Result<(), String> {
        let members = async || strong_members(&self.cluster).await;
        self.final_state.replicas = eventually("the replicas have not converged", members).await?;
        Ok(())
    }

    /// Waits until no client operation is in flight.
    pub async fn wait_for_idle_clients(&self) -> Result<(), String> {
        let is_idle = async || self.clients.is_idle().then_some(());
        eventually("a client is still waiting for a response", is_idle).await
    }
}

/// A run that has ended without a violation.
pub struct FinishedRun<'a, S: StateMachine> {
    pub plan: &'a Plan,
    pub suite: &'a Suite<S>,
    pub entries: &'a [Entry<S>],
    pub final_state: &'a FinalState,
}

/// The state of the cluster at the end of a run.
#[derive(Clone, Debug, Default)]
pub struct FinalState {
    /// The final state of each replica.
    pub replicas: Vec<Replica>,
    /// The final command order. Set only in eventual mode, which has no Raft log to observe.
    pub order: Vec<u64>,
    /// The revoked operation of each notice consumed so far, by node and notice number.
    pub notices: BTreeMap<(Host, u64), u64>,
    /// The operations whose revocation notice a disk rollback may have lost.
    pub rolled_back: BTreeSet<u64>,
    /// The revoked operations that have a notice, or need none.
    pub notified: BTreeSet<u64>,
    /// The faults that fired.
    pub fired_faults: Vec<FiredFault>,
    /// The time at which all faults were healed.
    pub healed: Duration,
    /// The time from healing to convergence. Eventual mode only.
    pub converged: Duration,
    /// How many times a node applied each command on average, up to convergence. Eventual mode
    /// only.
    pub applies: Option<f64>,
}
