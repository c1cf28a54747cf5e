//! Checks the lease workload of a run in which `tick` [fails](sixbells_jepsen::internal::world::panics) for a while.

use serde::{Deserialize, Serialize};
use sixbells_jepsen::{
    generator::{Op, OpResult},
    internal::{
        client::history::{CLIENT_ID_BASE, typed},
        invariants::liveness::eventually,
        plan::RoutingPolicy,
        scenarios::{CheckCounts, Failure, FinishedRun, Run, Scenario, Steps},
    },
};

use crate::{
    machine::{Answer, Query, Workbench},
    workload::{LOCK, check_exclusive},
};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct PausedTimers;

impl Scenario<Workbench> for PausedTimers {
    /// Waits until the last lease has expired, which shows that timers have resumed after the repair.
    fn after_healing<'a>(&'a self, run: &'a mut Run<Workbench>) -> Steps<'a> {
        Box::pin(async move {
            let mut client =
                run.clients.new_client(&run.cluster.active_nodes(), RoutingPolicy::Sticky);
            let mut process = client.host;
            eventually("the lease has not expired, although `tick` is repaired", async || {
                process += CLIENT_ID_BASE;
                let read = Op::Read(Query::Borrower(LOCK));
                let (_, result) = run.clients.perform(&mut client, process, read, None).await;
                matches!(result, Some(OpResult::Answer(Answer::Holder(None)))).then_some(())
            })
            .await?;
            run.wait_for_replicas().await
        })
    }

    /// Checks by the clients' clock that no lease had two holders. The replay cannot show that,
    /// because it uses the same stale time as the nodes would.
    fn check(
        &self,
        run: &FinishedRun<'_, Workbench>,
        _counts: &mut CheckCounts,
    ) -> Result<(), Failure> {
        // Cluster time is only promised to be right while a majority of the clocks is.
        if run.plan.nodes < 3 || !run.plan.has_steady_clocks() {
            return Ok(());
        }
        let (_, violation) = check_exclusive(&typed(run.entries));
        violation.map_or(Ok(()), |message| Err(("one holder", message)))
    }
}
