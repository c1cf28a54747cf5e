//! Operator fuzzing: runs the manual's procedures in sequences that the manual does not anticipate.
//!
//! A strong-mode run can end with a random sequence of [`OperatorAction`]s. Any action may follow
//! any other, but realistic sequences are more likely. A failing sequence is shrunk.
//!
//! - `scenario` executes the actions, and `remediation` follows the recommendations of `sixbells
//!   why`. After a restore, `old_node` does so on a member of the old cluster.
//! - `checks` verifies the cluster after each action, and `external_client` does so from a client's
//!   view.
//! - `uniqueness` and `safety` hold the checks that need no running cluster.

pub(crate) mod action;
mod checks;
mod external_client;
mod old_node;
mod remediation;
mod safety;
mod scenario;
mod uniqueness;

use std::time::Duration;

use rand::{RngExt, rngs::SmallRng};
use serde::{Deserialize, Serialize};
use sixbells::{StateMachine, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{
    SimRuntime,
    plan::{Plan, variation},
    scenarios::{Run, Scenario, Steps},
};

use self::action::{OperatorAction, Pace};
use crate::sim::scenarios::registry::without_each;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct OperatorActions(pub(crate) Vec<(OperatorAction, Pace)>);

impl OperatorActions {
    fn insert_anywhere(&mut self, action: OperatorAction, rng: &mut SmallRng) {
        self.0.insert(rng.random_range(0..=self.0.len()), (action, Pace::Careful));
    }
}

impl<S: StateMachine> Scenario<S> for OperatorActions {
    fn draw(plan: &mut Plan, rng: &mut SmallRng) -> Option<Self> {
        if plan.nodes < 3 || plan.ending.is_some() {
            return None;
        }

        let mut actions = Self(Vec::new());
        for _ in 0..rng.random_range(3..=8) {
            let likely = match actions.0.last() {
                Some((last, _)) if rng.random_bool(0.75) => last.likely_next(rng),
                _ => None,
            };
            let action = likely.unwrap_or_else(|| OperatorAction::random(rng));
            let pace = if rng.random_bool(0.2) { Pace::Hurried } else { Pace::Careful };
            actions.0.push((action, pace));
        }
        for action in
            [OperatorAction::AddReader, OperatorAction::RemoveTwo(rng.random_range(1..=plan.nodes))]
        {
            if rng.random_bool(0.35) {
                actions.insert_anywhere(action, rng);
            }
        }
        for mut rng in variation::mutations(plan.seed) {
            if rng.random_bool(0.4) {
                actions.insert_anywhere(OperatorAction::random(&mut rng), &mut rng);
            }
        }

        plan.starts_on_old_version =
            actions.0.iter().any(|(action, _)| matches!(action, OperatorAction::GoBack(_)));
        Some(actions)
    }

    fn shrink(&self) -> Vec<Self> {
        without_each(&self.0).map(Self).collect()
    }

    fn at_end<'a>(&'a self, run: &'a mut Run<S>) -> Steps<'a> {
        Box::pin(async move {
            // The operator's writes are not part of the history, so all recorded operations must
            // complete before the first of them.
            SimRuntime::sleep(Duration::from_secs(1)).await;
            run.wait_for_idle_clients().await?;
            run.wait_for_replicas().await?;

            scenario::run_scenario(&run.cluster, &run.suite, &run.clients, &self.0).await
        })
    }
}
