//! Tracks whether a replica's disk is [recent](super#recent-disks).

use std::time::Duration;

use futures_util::future::join_all;

use super::rules::not_now;
use crate::{
    error::Error,
    runtime::{
        Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    storage::markers::heal_marker::HealMarker,
    strong::{context::replica::ReplicaState, membership::MembershipService},
    why::warnings::WarningKind,
};

impl<R: Runtime> MembershipService<R> {
    pub(super) async fn mark_disk_as_recent(&self, replica: &ReplicaState) -> Result<(), Error> {
        if replica.heal_marker.lock().is_some() {
            return Ok(());
        }
        let disk = self.ctx.disk.upgrade().ok_or_else(Error::shut_down)?;
        let written = R::blocking(move || HealMarker::Started.write(&*disk)).await.flatten();
        written.map_err(|error| not_now(format!("cannot write to the data directory: {error}")))?;
        *replica.heal_marker.lock() = Some(HealMarker::Started);
        Ok(())
    }

    /// Starts the heal interval of a replica that has joined, or ends it.
    pub(crate) async fn update_recent_disk(&self, replica: &ReplicaState) {
        let Some(marker) = *replica.heal_marker.lock() else { return };
        let wait = replica.settings.heal_interval.saturating_sub(marker.age(R::wall()));

        if marker == HealMarker::Started {
            self.set_marker(replica, Some(HealMarker::Finished { wall_time: R::wall() })).await;
        } else if wait.is_zero()
            && (self.all_voters_respond().await || bug_injected(Bug::DiskTrustedByAge))
        {
            self.set_marker(replica, None).await;
            return self.ctx.warnings.clear(WarningKind::Healed);
        }
        self.warn_of_replaced_disk(replica, wait);
    }

    async fn all_voters_respond(&self) -> bool {
        let membership = self.ctx.membership();
        let others = membership.voter_ids().filter(|node| *node != self.ctx.identity.node);
        let probes = others
            .filter_map(|node| Some(self.prober.probe_member(node, membership.get_node(&node)?)));
        join_all(probes).await.iter().all(Result::is_ok)
    }

    async fn set_marker(&self, replica: &ReplicaState, marker: Option<HealMarker>) {
        let Some(disk) = self.ctx.disk.upgrade() else { return };
        *replica.heal_marker.lock() = marker;

        let stored = R::blocking(move || match marker {
            Some(marker) => marker.write(&*disk),
            None => HealMarker::remove(&*disk),
        });
        // After a failure, the disk only counts as recent again at the next restart.
        if let Err(error) = stored.await.flatten() {
            tracing::warn!(%error, "failed to update the file `healed`");
        }
    }

    fn warn_of_replaced_disk(&self, replica: &ReplicaState, wait: Duration) {
        let node = self.ctx.identity.node;
        let position = replica.settings.position;
        // A replica with its first ID has grown the cluster, and replaced nothing.
        if node == position || replica.settings.heal_interval.is_zero() {
            return;
        }

        let duration = if wait.is_zero() {
            "until every voter responds from its own disk".into()
        } else {
            format!("for {}", format_wait(wait))
        };
        let text = format!(
            "replica {position} started without its data, and has healed as node {node}. Check that \
             its data directory is on a persistent volume. No other replica heals {duration}"
        );
        self.ctx.warnings.raise(WarningKind::Healed, text);
    }
}

fn format_wait(wait: Duration) -> String {
    match wait.as_secs() {
        seconds @ 0..120 => format!("{} s", seconds.max(1)),
        seconds @ 120..7_200 => format!("{} min", seconds.div_ceil(60)),
        seconds => format!("{} h", seconds.div_ceil(3_600)),
    }
}
