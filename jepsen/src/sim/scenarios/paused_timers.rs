//! Checks the lease workload of a run in which `tick` [fails](crate::sim::world::panics) for a while.

use crate::{
    checker::replay::Typed,
    generator::{Op, OpResult},
    machine::{Answer, Query, Workbench},
    sim::{
        client::{Clients, history::CLIENT_ID_BASE},
        cluster::Cluster,
        invariants::liveness::eventually,
        plan::{Plan, RoutingPolicy},
    },
    workload::{LOCK, check_exclusive},
};

/// Waits until the last lease has expired, which shows that timers have resumed after the repair.
pub(crate) async fn wait_for_expiry(
    cluster: &Cluster<Workbench>,
    clients: &mut Clients<Workbench>,
) -> Result<(), String> {
    let mut client = clients.new_client(&cluster.active_nodes(), RoutingPolicy::Sticky);
    let mut process = client.host;
    eventually("the lease has not expired, although `tick` is repaired", async || {
        process += CLIENT_ID_BASE;
        let read = Op::Read(Query::Borrower(LOCK));
        let (_, result) = clients.perform(&mut client, process, read, None).await;
        matches!(result, Some(OpResult::Answer(Answer::Holder(None)))).then_some(())
    })
    .await
}

/// Checks by the clients' clock that no lease had two holders. The replay cannot show that, because
/// it uses the same stale time as the nodes would.
pub(crate) fn check_holders(
    plan: &Plan,
    operations: &[Typed<Workbench>],
) -> Result<(), (&'static str, String)> {
    // Cluster time is only promised to be right while a majority of the clocks is.
    if plan.nodes < 3 || !plan.has_steady_clocks() {
        return Ok(());
    }
    let (_, violation) = check_exclusive(operations);
    violation.map_or(Ok(()), |message| Err(("one holder", message)))
}
