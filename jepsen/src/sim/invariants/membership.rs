//! Waits until a healed cluster has finished the membership changes that it makes by itself.

use std::{collections::BTreeSet, time::Duration};

use sixbells::{StateMachine, runtime::AsyncRuntime};

use super::liveness::eventually;
use crate::{
    machine::instrumented::Question,
    sim::{
        SimRuntime,
        cluster::{
            Cluster,
            replicas::{STAGING_HOSTS, position_of},
        },
        plan::Kind,
        world,
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(3);

/// Returns the positions whose only member, in a committed membership, is the mounted voter.
pub async fn settled_positions<S: StateMachine>(cluster: &Cluster<S>) -> Option<BTreeSet<u64>> {
    let status = cluster.ask(cluster.leader()?, async |node| {
        node.handle().read(Question::Summary).await.ok()?;
        let status = node.status();
        while node.status().committed.map(|id| id.index) < status.last_log_index {
            SimRuntime::sleep(POLL_INTERVAL).await;
        }
        (node.status().term == status.term).then_some(status)
    });
    let status = status.await??;

    let is_settled = |position: &u64| {
        let is_here = |node: &&u64| position_of(**node) == *position;
        status.voters.keys().filter(is_here).eq([&cluster.host_at(*position)])
            && !status.learners.keys().any(|node| is_here(&node))
    };
    Some((1..=cluster.initial_size()).filter(is_settled).collect())
}

/// Runs `members replace` for each empty replica that another replica's recent disk holds back.
async fn confirm_lost_disks<S: StateMachine>(cluster: &Cluster<S>) {
    let Some(status) = cluster.leader().and_then(|leader| cluster.status(leader)) else { return };
    let mounted = cluster.active_nodes();
    if !status.voters.keys().any(|voter| mounted.contains(voter) && cluster.has_recent_disk(*voter))
    {
        return;
    }

    for (&lost, voter) in &status.voters {
        let host = cluster.host_at(position_of(lost));
        if host <= lost || host > STAGING_HOSTS || status.voters.contains_key(&host) {
            continue;
        }
        let addr = voter.addr.clone();
        let replaced =
            cluster.ask(status.id, async move |node| node.replace(lost, host, addr).await);
        if replaced.await == Some(Ok(())) {
            world::reach("replicas: an operator confirmed a second lost disk");
        }
    }
}

/// Waits until each replica is running, and is the voter and the only member at its position.
pub async fn wait_for_full_tolerance<S: StateMachine>(cluster: &Cluster<S>) -> Result<(), String> {
    eventually("not every replica is a voter", async || {
        confirm_lost_disks(cluster).await;
        let is_full = settled_positions(cluster).await?.len() as u64 == cluster.initial_size()
            && cluster.active_nodes().into_iter().all(|host| cluster.is_up(host));
        is_full.then_some(())
    })
    .await
}

/// Waits until the joining node, if any, is a voter, unless another fault has retired it.
pub(crate) async fn wait_until_joined<S: StateMachine>(cluster: &Cluster<S>) -> Result<(), String> {
    let Some(node) = *cluster.joiner() else { return Ok(()) };
    // An operator's interrupted change stays unfinished until the operator repeats it.
    let has_other_changes = cluster
        .fault_kinds()
        .any(|kind| matches!(kind, Kind::Add | Kind::Remove | Kind::LostDisk | Kind::Rot));

    let has_joined = async || {
        if !cluster.active_nodes().contains(&node) {
            return Some(());
        }
        if cluster.status(node)?.voters.get(&node)?.addr != cluster.address_of(node) {
            return None;
        }
        let why = cluster.ask(node, async |node| node.why().await).await?;
        let is_finished = why.reports.iter().all(|report| report.changing_ms.is_none());
        (is_finished || has_other_changes).then(|| world::reach("join: finished"))
    };
    eventually(&format!("node {node} has not finished joining"), has_joined).await?;

    // Later scenarios give the node `peers`, or wipe it.
    *cluster.joiner() = None;
    Ok(())
}
