//! Strong-mode scenario: the nodes catch panics, and commands and timers may [fail](panics).

use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};
use sixbells::StateMachine;
use sixbells_jepsen::internal::{
    cluster::Cluster,
    plan::Plan,
    scenarios::{Run, Scenario},
    world::{panics, panics::PanicPlan},
};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Panics(pub(crate) PanicPlan);

impl<S: StateMachine> Scenario<S> for Panics {
    fn draw(plan: &mut Plan, _rng: &mut SmallRng) -> Option<Self> {
        let seed = plan.seed;
        let panics = PanicPlan::for_seed(seed).with_endless_calls_and_failing_timers(seed);
        Some(Self(panics.with_state_dependent_panics(seed)))
    }

    fn configure(&self, _cluster: &Cluster<S>) {
        panics::enable(self.0);
    }

    fn spawn(&self, run: &mut Run<S>) {
        panics::inject_for(run.plan.active);
    }
}
