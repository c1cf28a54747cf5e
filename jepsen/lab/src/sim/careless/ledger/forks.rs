//! Checks forced recoveries, and the fences between clusters.

use std::time::Duration;

use sixbells::{CodedError, ErrorCode};
use sixbells_jepsen::internal::{Host, exemptions::Exemption, world};

use super::{ClusterId, Ledger, Origin};

/// How long the evidence of another cluster can outlast that cluster.
const EVIDENCE_TTL: Duration = Duration::from_secs(30);

impl Ledger {
    /// Records that `host` has left the cluster `original` for `fork`.
    pub(super) fn on_recovery(&mut self, host: Host, original: ClusterId, fork: ClusterId) {
        world::reach("careless: a recovery was forced");
        if let Some(first) = self.earlier_survivor(host, original) {
            self.fail(format!(
                "one setting has recovered two survivors: node {host} was recovered, although node \
                 {first} already had been, and was reachable"
            ));
        } else if self.clusters.values().any(|cluster| {
            matches!(cluster.origin, Some(Origin::ForcedRecovery { original: it, survivor })
                if it == original && survivor != host)
        }) {
            Exemption::SecondSurvivor.record();
        }

        let last = self.volume_at(host).and_then(|volume| volume.last_at_start);
        let parent = self.clusters.entry(original).or_default();
        let expected_backup = parent.expected_backup;
        let mut inherited = parent.inherited.clone();
        let held = self.writes.iter().filter(|it| it.cluster == original && it.log_end <= last);
        inherited.extend(held.map(|write| write.value));

        let cluster = self.clusters.entry(fork).or_default();
        cluster.origin = Some(Origin::ForcedRecovery { original, survivor: host });
        cluster.expected_backup = expected_backup;
        cluster.inherited = inherited;
        cluster.recovery = self.processes.get(&host).and_then(|it| it.recovery.clone());
    }

    /// Returns a node that was recovered from `original` with the setting that `host` has now, and
    /// that `host` could reach throughout its startup.
    fn earlier_survivor(&self, host: Host, original: ClusterId) -> Option<Host> {
        let process = self.processes.get(&host)?;
        let setting = process.recovery.as_ref()?;
        if self.calm_since? > process.started_at {
            return None;
        }

        self.processes.iter().find_map(|(other, running)| {
            let cluster = self.clusters.get(&self.cluster_at(*other))?;
            let is_survivor = cluster.origin
                == Some(Origin::ForcedRecovery { original, survivor: *other })
                && cluster.recovery.as_ref() == Some(setting)
                && self.volume_at(*other)?.was_recovered;
            (is_survivor && running.listening_since? < process.started_at).then_some(*other)
        })
    }

    /// Checks that `host` had grounds to reject a write, if the `reason` is that of a fence.
    pub(in super::super) fn check_rejection(&mut self, host: Host, reason: &CodedError) {
        let id = self.cluster_at(host);
        let Some(began_at) = self.clusters.get(&id).map(|cluster| cluster.began_at) else { return };
        let mut others = self.clusters.keys().copied().filter(|other| ![0, id].contains(other));

        let is_justified = match reason.code {
            ErrorCode::SecondCluster => {
                // This fence survives restarts, so its cause can be as old as the cluster.
                world::reach("careless: an accidental cluster was fenced");
                let since = began_at.saturating_sub(EVIDENCE_TTL);
                others.any(|other| self.has_run_since(other, since))
            }
            ErrorCode::SplitBrain => {
                world::reach("careless: a fork or its original was fenced");
                let since = world::now().saturating_sub(EVIDENCE_TTL);
                others.any(|other| {
                    self.root(other) == self.root(id) && self.has_run_since(other, since)
                })
            }
            _ => return,
        };
        if !is_justified {
            self.fail(format!(
                "node {host} of cluster {id:x} is fenced, but no related cluster exists: {reason}"
            ));
        }
    }

    fn has_run_since(&self, id: ClusterId, since: Duration) -> bool {
        let cluster = &self.clusters[&id];
        let mut running = self.processes.iter().filter(|(_, it)| it.listening_since.is_some());
        cluster.origin.is_some()
            && (cluster.stopped_at >= Some(since)
                || running.any(|(host, _)| self.cluster_at(*host) == id))
    }

    /// Returns the cluster from which `id` descends by forced recoveries, or `id` itself.
    fn root(&self, id: ClusterId) -> ClusterId {
        match self.clusters.get(&id).and_then(|cluster| cluster.origin) {
            Some(Origin::ForcedRecovery { original, .. }) => self.root(original),
            _ => id,
        }
    }

    /// Returns each cluster that began with a forced recovery, and its original.
    pub(in super::super) fn forks(&self) -> Vec<(ClusterId, ClusterId)> {
        let forks = self.clusters.iter().filter_map(|(id, cluster)| match cluster.origin {
            Some(Origin::ForcedRecovery { original, .. }) => Some((*id, original)),
            _ => None,
        });
        forks.collect()
    }
}
