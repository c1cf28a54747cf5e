//! Admin operations on a simulated cluster: membership changes, upgrades and backups.
//!
//! These operations follow the manual, as a careful operator would:
//!
//! - At most one disk is lost or corrupt at a time, and only with three or more voters, so that a
//!   majority always keeps its data.
//! - A node that lost its disk is replaced by a node with a new ID.
//! - An upgraded node is not rolled back, and new nodes run the new application version.

use std::{sync::Arc, time::Duration};

use sixbells::{Error, StateMachine, runtime::AsyncRuntime, storage::Backup};

use super::{
    Cluster, HostKind,
    backups::{BackupFile, TempBackupFile},
};
use crate::sim::{Host, SimRuntime, world};

/// The outcome of one step of a rolling upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpgradeStep {
    Restarted { was_graceful: bool },
    AllUpgraded,
}

impl<S: StateMachine> Cluster<S> {
    /// Returns whether the cluster can tolerate losing a disk now.
    pub(crate) fn may_lose_a_disk(&self) -> bool {
        // If the cluster started with fewer than three nodes, an unfinished membership change may
        // still need every old member for a majority.
        self.lost_node().is_none() && self.initial_size() >= 3 && self.voters().len() >= 3
    }

    /// Marks a node's disk as permanently lost, so that the node gets replaced.
    pub fn lose(&self, node: Host) {
        *self.lost_node() = Some(node);
    }

    /// Returns the lost node that is waiting to be replaced, if any.
    pub fn missing(&self) -> Option<Host> {
        *self.lost_node()
    }

    /// Tries to replace the lost node, if any. Returns `true` if no node is missing afterwards.
    pub async fn replace(self: &Arc<Self>) -> bool {
        let Some(lost) = self.missing() else { return true };
        let Some(leader) = self.leader() else { return false };
        let Some(status) = self.status(leader) else { return false };

        if !status.voters.contains_key(&lost) && !status.learners.contains_key(&lost) {
            let mut statuses = self.active_nodes().into_iter().filter_map(|node| self.status(node));
            if statuses.any(|other| other.term > status.term) {
                // This leader has been deposed, and may not know about a recently added member.
                return false;
            }
            // The node was lost before it became a member, so there is nothing to replace.
            self.retire(lost);
            *self.lost_node() = None;
            return true;
        }

        let new_node = self.spare_node().await;
        let address = self.address_of(new_node);
        let replaced = self
            .ask(leader, move |node| async move { node.replace(lost, new_node, address).await });
        let replaced = replaced.await;
        self.retire_if_rejected(new_node, replaced.as_ref());
        if !matches!(replaced, Some(Ok(()))) {
            return false;
        }

        world::reach("a lost node was replaced");
        self.retire(lost);
        *self.lost_node() = None;
        true
    }

    /// Returns a node that can be added. Reuses one from a failed attempt, or starts a new one.
    async fn spare_node(self: &Arc<Self>) -> Host {
        let members = self.voters();
        let lost = self.missing();
        let idle =
            self.active_nodes().into_iter().filter(|node| *self.joiner() != Some(*node)).find(
                |node| !members.contains(node) && !self.is_initial(*node) && lost != Some(*node),
            );
        match idle {
            Some(node) => node,
            None => {
                let node = self.provision_next();
                self.start(node).await;
                node
            }
        }
    }

    /// Provisions a host with the next free ID, for a node that will join later.
    pub fn provision_next(&self) -> Host {
        let node = self.all().into_iter().max().unwrap_or(0) + 1;
        self.provision(node, HostKind::Added);
        node
    }

    /// Adds a voter. Returns `None` if there is no leader or it does not respond.
    pub async fn add(self: &Arc<Self>) -> Option<Result<(), Error>> {
        let leader = self.leader()?;
        let new_node = self.spare_node().await;
        let address = self.address_of(new_node);
        let added = self.ask(leader, move |node| async move { node.add(new_node, address).await });
        let added = added.await;
        self.retire_if_rejected(new_node, added.as_ref());
        added
    }

    /// Retires a node whose addition was rejected, so that the next attempt uses a new one. The
    /// node may hold data from a leader that was deposed before any other member learned of the
    /// addition.
    fn retire_if_rejected(&self, new_node: Host, response: Option<&Result<(), Error>>) {
        if matches!(response, Some(Err(Error::Refused(_)))) && !self.voters().contains(&new_node) {
            world::reach("a request to add a node was rejected");
            self.retire(new_node);
        }
    }

    /// Removes a member, and retires it on success. Returns `None` if there is no leader or it does
    /// not respond.
    pub async fn remove(self: &Arc<Self>, node: Host) -> Option<Result<(), Error>> {
        let leader = self.leader()?;
        let removed =
            self.ask(leader, move |running| async move { running.remove(node).await }).await;
        if matches!(removed, Some(Ok(()))) {
            if node == leader && self.is_watched() {
                // Let it hand over, so that its leader task could overlap the next one.
                SimRuntime::sleep(Duration::from_secs(1)).await;
            }
            self.retire(node);
        }
        removed
    }

    /// Restarts one outdated node on the new application version.
    pub async fn upgrade_next(self: &Arc<Self>) -> UpgradeStep {
        let outdated = self.outdated_nodes();
        // Upgrade the leader last, as the manual recommends.
        let leader = self.leader();
        let next = outdated.iter().find(|node| Some(**node) != leader).or(outdated.first());
        let Some(node) = next else { return UpgradeStep::AllUpgraded };

        self.use_new_version(*node);
        let was_graceful = self.shut_down(*node, world::now()).await;
        self.start(*node).await;
        world::reach("a node was upgraded");
        UpgradeStep::Restarted { was_graceful }
    }

    /// Takes a backup through `node`. Returns whether it succeeded.
    pub async fn back_up(&self, node: Host) -> bool {
        let file = Arc::new(TempBackupFile::unique());
        let requested_at = world::now();
        // The task shares ownership of the file, because it may keep writing after the call times
        // out.
        let target = file.clone();
        let written = self.ask_any(node, |running| async move { running.backup(&target.0).await });
        let Some(Ok(Backup { last, .. })) = written.await else { return false };
        world::reach("a backup was written");
        self.backups().push(BackupFile { file, asked: requested_at, last });
        true
    }
}
