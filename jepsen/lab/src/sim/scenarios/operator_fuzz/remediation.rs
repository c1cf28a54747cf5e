//! Checks that following the advice of `sixbells why` restores availability.
//!
//! The simulated operator does only what a finding or a node's exit message recommends. The newest
//! cluster must be available after a few rounds. That is always possible, because the scenario
//! never destroys a disk of that cluster.

use std::time::Duration;

use sixbells::{
    StateMachine, Why,
    runtime::AsyncRuntime,
    why::{Cause, Finding},
};
use sixbells_jepsen::internal::{Host, SimRuntime, cluster::upgrade::AppVersion, world};

use super::{action::Peers, scenario::OperatorScenario};

/// The maximum number of rounds of diagnosis and remediation.
const ROUNDS_MAX: usize = 6;

/// How long the operator waits for a remedy to take effect.
const SETTLE_TIME: Duration = Duration::from_secs(5);

impl<S: StateMachine> OperatorScenario<'_, S> {
    /// Runs `sixbells why` and applies its advice until the current cluster is available.
    ///
    /// # Errors
    /// Fails if the cluster is still unavailable after [`ROUNDS_MAX`] rounds.
    pub(super) async fn follow_advice(&mut self) -> Result<(), String> {
        let mut last_diagnosis = String::new();
        for round in 0..ROUNDS_MAX {
            let diagnosis = self.diagnose().await;

            // A crash-looping member reports one of two reasons: another cluster is serving, or it
            // needs the new application version. Apply both remedies.
            let stopped = std::mem::take(&mut self.safety.borrow_mut().stopped);
            for node in stopped.into_iter().filter(|node| round > 0 && self.is_current(*node)) {
                self.stop_other_clusters();
                self.upgrade_now(node);
            }
            match &diagnosis {
                Some(diagnosis) => {
                    for finding in &diagnosis.findings {
                        self.remediate(diagnosis, finding).await;
                    }
                }
                None => {
                    self.members().into_iter().for_each(|node| self.restart_on_new_version(node));
                }
            }

            last_diagnosis = diagnosis
                .map_or("no member responded".to_owned(), |diagnosis| diagnosis.to_string());
            world::trace("why", 0, || last_diagnosis.clone());
            SimRuntime::sleep(SETTLE_TIME).await;

            // The old version may support none of this workload's commands, so a leader with a
            // quorum is enough while any node runs it.
            if self.wait_for_writable_leader().await.is_some()
                || self.has_outdated_node()
                    && self.statuses().any(|status| status.leads_a_quorum(SETTLE_TIME))
            {
                return Ok(());
            }
        }

        Err(format!(
            "the cluster is still unavailable after the operator followed the advice of `why` \
             {ROUNDS_MAX} times. Last diagnosis: {last_diagnosis}"
        ))
    }

    /// Merges the diagnoses of all members, as `sixbells why` does.
    async fn diagnose(&self) -> Option<Why> {
        let mut diagnoses = Vec::new();
        for node in self.members().into_iter().filter(|node| self.is_current(*node)) {
            diagnoses.extend(self.cluster.ask(node, |node| async move { node.why().await }).await);
        }
        // A node that never joined knows no members, and can only advise starting them. Returning
        // `None` makes the caller do that.
        let knows_members = |diagnosis: &Why| {
            !diagnosis.silent.is_empty()
                || diagnosis.reports.iter().any(|report| !report.status.voters.is_empty())
        };
        let all_responded = diagnoses.len() == self.members().len();
        diagnoses
            .into_iter()
            .reduce(Why::merge)
            .filter(|diagnosis| all_responded || knows_members(diagnosis))
    }

    async fn remediate(&mut self, diagnosis: &Why, finding: &Finding) {
        let cluster = self.cluster;
        world::reach("the operator followed advice from `why`");
        match finding.cause {
            Cause::TwoClusters => self.stop_other_clusters(),
            Cause::ReleasesDiffer => self.switch_version(&self.members(), AppVersion::New).await,
            Cause::PeersDiffer => self.restart_with_all_addresses(),
            Cause::NoMajority | Cause::BrokenLink | Cause::MemberDown | Cause::ChangeWaiting => {
                self.heal();
                let unresponsive =
                    diagnosis.silent.keys().copied().filter(|node| self.is_current(*node));
                unresponsive
                    .collect::<Vec<_>>()
                    .into_iter()
                    .for_each(|node| self.restart_on_new_version(node));

                // The diagnosis may show an address from which a member has moved.
                let has_moved = diagnosis
                    .silent
                    .iter()
                    .any(|(node, member)| member.addr != cluster.address_of(*node));
                if has_moved || diagnosis.reports.iter().any(|report| report.moved_to.is_some()) {
                    self.restart_with_all_addresses();
                }
            }
            _ => {}
        }
    }

    /// Brings a node back on the new application version. A real operator would learn the required
    /// version from the node's startup error.
    fn restart_on_new_version(&mut self, node: Host) {
        self.offline.remove(&node);
        self.upgrade_now(node);
        self.cluster.reinstate(node);
    }

    /// Switches a node to the new application version. It may have come up on the old one since
    /// the diagnosis, and would then count as upgraded unless it is restarted.
    fn upgrade_now(&self, node: Host) {
        if self.cluster.outdated_nodes().contains(&node) {
            self.cluster.kill(node, Duration::ZERO);
        }
        self.cluster.use_new_version(node);
    }

    fn restart_with_all_addresses(&self) {
        let members = self.members();
        for node in members.iter().filter(|node| self.is_current(**node)) {
            self.set_peers(*node, Peers::New, &members);
            self.cluster.kill(*node, Duration::ZERO);
        }
    }
}
