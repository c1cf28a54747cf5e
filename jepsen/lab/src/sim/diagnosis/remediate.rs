//! Applies the remedy that `docs/runbook.md` gives for each [`DiagnosisCase`].
//!
//! This tests the runbook, so a remedy must not do anything that the runbook's section omits. Where
//! the section says to repair a machine or the network, the injected fault is removed. The caller
//! checks whether the cluster recovers.

use sixbells_jepsen::internal::{
    Host, cluster::address, invariants::liveness::eventually, nemesis, plan::Fault,
    scenarios::split_brain, world,
};

use super::{DiagnosisCase, DiagnosisRun, inject::BASE_CLOCK_OFFSET, load::RetryPolicy};
use crate::sim::scenarios::disk_swap;

impl DiagnosisRun {
    pub(super) async fn remediate(&self) -> Result<(), String> {
        let cluster = &self.cluster;
        let Some(node) = self.nodes.first().copied() else { return Ok(()) };

        match self.case {
            // These need no action. An election completes, the leader replaces its corrupt
            // snapshot, and the wall clocks catch up with cluster time.
            DiagnosisCase::Healthy
            | DiagnosisCase::Restarted
            | DiagnosisCase::EventualHealthy
            | DiagnosisCase::Repeats
            | DiagnosisCase::DamagedSnapshot
            | DiagnosisCase::LongSnapshot
            | DiagnosisCase::DatesSetBack => {}
            // Removing the observer makes ticks fast again, as a fix to the application would.
            DiagnosisCase::SlowTick => world::disable_observer(),
            DiagnosisCase::Down
            | DiagnosisCase::MostDown
            | DiagnosisCase::FailedSync
            | DiagnosisCase::EventualAlone => {
                self.start_stopped_nodes().await;
            }
            DiagnosisCase::Paused
            | DiagnosisCase::OneWay
            | DiagnosisCase::Pair
            | DiagnosisCase::CutOff
            | DiagnosisCase::SlowDisk
            | DiagnosisCase::StuckDisk
            | DiagnosisCase::SlowLinks
            | DiagnosisCase::WrongDate
            | DiagnosisCase::OtherSecret
            | DiagnosisCase::OneSidedTls
            | DiagnosisCase::CertificateName
            | DiagnosisCase::UnknownName
            | DiagnosisCase::Mute
            | DiagnosisCase::EventualAhead
            | DiagnosisCase::Latecomer => nemesis::heal(cluster, &self.plan.links),
            DiagnosisCase::StrangeApply => {
                world::inject_bug(None);
                let diverged =
                    cluster.active_nodes().into_iter().find(|node| !cluster.is_up(*node));
                let diverged = diverged.ok_or("no node has stopped")?;
                cluster.retire(diverged);
                nemesis::operate(cluster, &Fault::RollingRestart).await;
                split_brain::replace(cluster, diverged).await?;
            }
            DiagnosisCase::FullDisk => {
                cluster.disk(node).ok_or("the node has no disk")?.free();
                // A node that has only just stopped still has a process.
                if cluster.status(node).is_some_and(|status| status.fault.is_some()) {
                    self.restart(node).await;
                }
                self.start_stopped_nodes().await;
            }
            DiagnosisCase::EmptyDisk
            | DiagnosisCase::OlderDisk
            | DiagnosisCase::FreshStart
            | DiagnosisCase::DamagedRow
            | DiagnosisCase::DamagedPage => {
                split_brain::replace(cluster, node).await?;
            }
            DiagnosisCase::TwoClusters => {
                // The highest ID belongs to the node that joined after the forced recovery.
                cluster
                    .active_nodes()
                    .into_iter()
                    .max()
                    .into_iter()
                    .for_each(|n| cluster.retire(n));
                split_brain::replace(cluster, node).await?;
            }
            DiagnosisCase::SecondCopy => disk_swap::stop_clone(cluster),
            DiagnosisCase::OtherPeers => {
                cluster.set_peers(node, None);
                nemesis::operate(cluster, &Fault::RollingRestart).await;
            }
            DiagnosisCase::HalfChange => {
                let newest = cluster.all().into_iter().max().unwrap_or(node);
                eventually("the membership change has not completed", async || {
                    let leader = cluster.leader()?;
                    let added = cluster.ask(leader, move |node| async move {
                        node.add(newest, address(newest)).await
                    });
                    added.await?.ok()
                })
                .await?;
            }
            DiagnosisCase::Stumbling => self.stop_leader_pauses(),
            DiagnosisCase::Crowd | DiagnosisCase::Connections => self.stop_writers(),
            DiagnosisCase::Impatience => {
                self.stop_writers();
                self.start_writers(5, RetryPolicy::DefaultDeadline)?;
            }
            DiagnosisCase::AllMoved => {
                for node in &self.nodes {
                    cluster.set_peers(*node, Some(self.nodes.clone()));
                    self.restart(*node).await;
                }
            }
            DiagnosisCase::Outsider => cluster.retire(node),
            DiagnosisCase::NewerProgram => {
                cluster.use_new_version(node);
                self.restart(node).await;
            }
            DiagnosisCase::EventualBehind => world::set_wall_clock_skew(node, BASE_CLOCK_OFFSET),
        }
        Ok(())
    }

    /// Starts `node`, after shutting it down if it is running.
    pub(super) async fn restart(&self, node: Host) {
        self.cluster.shut_down(node, world::now()).await;
        self.cluster.start(node).await;
    }

    /// Starts all stopped members on their existing disks.
    pub(super) async fn start_stopped_nodes(&self) {
        for node in self.cluster.active_nodes() {
            self.cluster.start(node).await;
        }
    }
}
