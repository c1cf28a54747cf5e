//! The liveness phase and the final checks of eventual mode.
//!
//! Every run in that mode has [`Converge`] as its first scenario, and [`Finalize`] as its last. The
//! scenarios between them therefore start on a converged cluster.

pub(crate) mod notices;

use std::{collections::BTreeSet, sync::Arc};

use sixbells_jepsen::{
    generator::Suite,
    internal::{
        Replica,
        client::history::{Entry, typed},
        cluster::{Cluster, admin::UpgradeStep},
        invariants::{
            commutativity, convergence,
            liveness::{eventually, wait_for_write_via},
        },
        nemesis,
        nemesis::Attempt,
        plan::RoutingPolicy,
        replay::{ApplyTimeline, Typed, debug_truncated},
        run::checks::{COMMUTING, check_replay},
        scenarios::{CheckCounts, Failure, FinalState, FinishedRun, Run, Scenario, Steps},
        world,
    },
};

use crate::{
    eventual::{
        CONVERGENCE, DURABILITY, EXACTLY_ONCE, SessionViolation, Visibility, guarantees,
        revocations, settled,
    },
    machine::Workbench,
};

/// The name of the check that every revoked response produces a revocation notice.
const NOTICES: &str = "revocation notices";

/// The name of the check that session clients get read-your-writes and monotonic reads.
const SESSION_GUARANTEES: &str = "session guarantees";

/// Requires the members to converge after the setup, and again after the faults have healed.
pub(crate) struct Converge;

impl Scenario<Workbench> for Converge {
    fn before_faults<'a>(&'a self, run: &'a mut Run<Workbench>) -> Steps<'a> {
        Box::pin(async {
            converged(&run.cluster).await.map_err(|error| format!("after the setup: {error}"))?;
            Ok(())
        })
    }

    /// All nodes must come up, converge, accept a write and complete the plan's admin operations.
    fn after_healing<'a>(&'a self, run: &'a mut Run<Workbench>) -> Steps<'a> {
        Box::pin(async {
            let cluster = &run.cluster;
            eventually("a node is still down", async || {
                cluster.active_nodes().into_iter().all(|node| cluster.is_up(node)).then_some(())
            })
            .await?;
            run.wait_for_idle_clients().await?;
            eventually("not every node was upgraded", async || {
                (cluster.upgrade_next().await == UpgradeStep::AllUpgraded).then_some(())
            })
            .await?;

            converged(cluster).await?;
            run.final_state.converged = world::now() - run.final_state.healed;
            run.final_state.applies = applies_per_command(cluster);

            for node in 1..=run.plan.nodes {
                wait_for_write_via(&run.suite, &mut run.clients, &[node]).await?;
            }
            converged(cluster).await?;

            for fault in &run.plan.after_healing {
                eventually(&format!("{fault:?} has not completed"), async || {
                    (nemesis::operate(cluster, fault).await == Attempt::Done).then_some(())
                })
                .await?;
                world::reach(fault.kind().coverage_point());
            }
            Ok(())
        })
    }
}

/// Records the final order, and checks the run against it.
pub(crate) struct Finalize;

impl Scenario<Workbench> for Finalize {
    fn after_healing<'a>(&'a self, run: &'a mut Run<Workbench>) -> Steps<'a> {
        Box::pin(async {
            (run.final_state.order, run.final_state.replicas) = converged(&run.cluster).await?;
            notices::collect_remaining(run).await
        })
    }

    fn check(
        &self,
        run: &FinishedRun<'_, Workbench>,
        counts: &mut CheckCounts,
    ) -> Result<(), Failure> {
        check_guarantees(run.suite, run.entries, run.final_state, counts)
    }
}

/// Waits until the members have converged, and returns their order of commands and their states.
async fn converged(cluster: &Arc<Cluster<Workbench>>) -> Result<(Vec<u64>, Vec<Replica>), String> {
    let members = async || convergence::eventual_members(cluster).await;
    eventually("the replicas have not converged", members).await
}

fn applies_per_command(cluster: &Cluster<Workbench>) -> Option<f64> {
    let statuses =
        cluster.active_nodes().into_iter().filter_map(|node| cluster.eventual_status(node));
    let (applies, commands) =
        statuses.fold((0, 0), |(a, c), status| (a + status.applies, c + status.stable));
    (commands > 0).then(|| applies as f64 / commands as f64)
}

/// Checks the guarantees of eventual mode: convergence, durability, exactly-once application,
/// commutativity, session guarantees and revocation notices.
pub(crate) fn check_guarantees(
    suite: &Suite<Workbench>,
    entries: &[Entry<Workbench>],
    FinalState { replicas, order, notified, .. }: &FinalState,
    counts: &mut CheckCounts,
) -> Result<(), Failure> {
    let operations = typed(entries);
    let no_timeline = ApplyTimeline::default();

    convergence::check_identical(replicas).map_err(|message| (CONVERGENCE, message))?;
    settled(&operations, order)?;
    check_replay(suite, entries, order, &no_timeline, replicas)
        .map_err(|message| (CONVERGENCE, message))?;
    let acknowledged = operations.iter().filter(|it| it.is_write() && it.returned.is_some());
    counts.push((CONVERGENCE, replicas.len() as u64));
    counts.push((DURABILITY, acknowledged.count() as u64));
    counts.push((EXACTLY_ONCE, order.len() as u64));

    let pairs = commutativity::check(entries, order, &no_timeline);
    counts.push((COMMUTING, pairs.map_err(|message| (COMMUTING, message))?));

    let with_token = entries.iter().filter(|entry| entry.routing == RoutingPolicy::Session);
    let processes = with_token.map(|entry| entry.process).collect();
    let reads = check_sessions(&operations, order, &processes);
    counts.push((SESSION_GUARANTEES, reads.map_err(|message| (SESSION_GUARANTEES, message))?));

    let (_, revoked) = revocations(&operations, order);
    if let Some(revoked) = revoked.iter().find(|revoked| !notified.contains(&revoked.number)) {
        return Err((NOTICES, format!("{revoked:?}, and no node reported the revocation")));
    }
    counts.push((NOTICES, revoked.len() as u64));
    Ok(())
}

/// Checks the session guarantees of the processes that use a session token. Returns the number of
/// reads checked.
fn check_sessions(
    operations: &[Typed<Workbench>],
    order: &[u64],
    processes: &BTreeSet<u64>,
) -> Result<u64, String> {
    let visibility = Visibility::new(operations, order);
    let result = guarantees(&visibility, |operation| processes.contains(&operation.process));
    let Some(SessionViolation { read, write, own }) = result.lapses.first() else {
        return Ok(result.judged as u64);
    };

    let whose = if *own { "its own write" } else { "a write that it had already observed" };
    Err(format!(
        "despite using a session token, {} missed {whose}: {}",
        debug_truncated(&operations[*read]),
        debug_truncated(&operations[*write])
    ))
}
