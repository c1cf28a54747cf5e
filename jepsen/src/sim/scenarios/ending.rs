//! Runs the fault that [ends](crate::sim::plan::Plan::ending) a plan.

use sixbells::StateMachine;

use super::{Run, Scenario, Steps, address_change, forced_recovery, split_brain};
use crate::sim::{invariants::liveness::wait_for_write, plan::Fault};

pub(crate) struct Ending;

impl<S: StateMachine> Scenario<S> for Ending {
    fn at_end<'a>(&'a self, run: &'a mut Run<S>) -> Steps<'a> {
        Box::pin(async move {
            let Some(fault) = run.plan.ending.clone() else { return Ok(()) };

            // Make sure that the log has a write that no snapshot includes yet.
            wait_for_write(&run.cluster, &run.suite, &mut run.clients).await?;
            run.wait_for_replicas().await?;

            let Run { cluster, suite, clients, final_state, .. } = run;
            match fault {
                Fault::Recover => {
                    forced_recovery::run_scenario(cluster, suite, clients, &final_state.replicas)
                        .await
                }
                Fault::SplitBrain(target, split) => {
                    split_brain::run_mistaken_recovery(cluster, suite, clients, target, split).await
                }
                Fault::FreshStart(target) => {
                    split_brain::run_mistaken_bootstrap(cluster, suite, clients, target).await
                }
                Fault::MoveAll | Fault::MoveMost(_) => {
                    address_change::run_scenario(cluster, &fault).await?;
                    wait_for_write(cluster, suite, clients).await?;
                    run.wait_for_replicas().await
                }
                _ => Err(format!("the fault {} cannot end a run", fault.kind())),
            }
        })
    }
}
