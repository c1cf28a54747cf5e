//! Checks that a member left over from before a restore cannot become a second cluster.
//!
//! Such a node has lost its quorum, so the operator asks it `why`, and forces a recovery if that is
//! offered. Half of the time, the operator also tries one that is not. While the node can reach the
//! restored cluster, at most one of the two may accept writes afterwards.

use std::time::Duration;

use rand::RngExt;
use sixbells::{StateMachine, Status, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{
    Host, SimRuntime, invariants::split_brain_fence::SPLIT_BRAIN_GRACE, world, world::Stream,
};

use super::scenario::OperatorScenario;

impl<S: StateMachine> OperatorScenario<'_, S> {
    /// Follows the advice of `why` on a node of an older cluster, if one is still running.
    pub(super) async fn follow_advice_on_old_node(&self) -> Result<(), String> {
        let mut active = self.cluster.active_nodes().into_iter();
        let Some(node) = active.find(|node| !self.is_current(*node)) else { return Ok(()) };
        if self.has_outdated_node() || self.wait_for_writable_leader().await.is_none() {
            return Ok(());
        }

        // The node needs a few ticks to notice that it has lost its quorum.
        SimRuntime::sleep(SPLIT_BRAIN_GRACE).await;
        let why = self.cluster.ask(node, |node| async move { node.why().await }).await;
        let (Some(why), Some(status)) = (why, self.cluster.status(node)) else { return Ok(()) };
        if status.leader.is_some() || !self.reaches_current_cluster(&status) {
            return Ok(());
        }
        world::trace("why", 0, || why.to_string());
        world::reach("the operator asked `why` on a node from before a restore");

        let is_offered = why.reports.iter().any(|report| report.recovery.is_some());
        if !is_offered && world::draw(Stream::Nemesis, |rng| rng.random()) {
            return Ok(());
        }
        let lost: Vec<Host> = status.voters.into_keys().filter(|voter| *voter != node).collect();
        self.restart_with_recovery(node, &lost).await;

        SimRuntime::sleep(SPLIT_BRAIN_GRACE).await;
        let is_recovered = self.cluster.status(node).is_some_and(|it| it.voters.keys().eq([&node]));
        if is_recovered
            && self.write_via(node).await.is_ok()
            && self.wait_for_writable_leader().await.is_some()
        {
            return Err(format!(
                "split brain: node {node} was force-recovered beside the restored cluster, and both \
                 acknowledge writes. The advice of `why` was: {why}"
            ));
        }
        Ok(())
    }

    /// Whether a member of the current cluster runs at the address of a voter in `status`.
    fn reaches_current_cluster(&self, status: &Status) -> bool {
        self.statuses().filter(|current| current.applied.is_some()).any(|current| {
            let addr = self.cluster.address_of(current.id);
            status.voters.values().any(|voter| voter.addr == addr)
        })
    }

    async fn restart_with_recovery(&self, node: Host, lost: &[Host]) {
        // Exempt the node from the safety checks, because even a refused recovery replays entries
        // that its cluster may never commit.
        let own_cluster = self.safety.borrow_mut().node_clusters.remove(&node);

        self.cluster.set_forced_recovery(node, lost);
        self.cluster.kill(node, Duration::ZERO);
        self.cluster.start(node).await;
        self.cluster.set_forced_recovery(node, &[]);

        self.safety.borrow_mut().node_clusters.extend(own_cluster.map(|cluster| (node, cluster)));
    }
}
