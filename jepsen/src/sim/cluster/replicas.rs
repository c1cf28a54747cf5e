//! Runs a simulated cluster as replicas, and attaches their volumes.
//!
//! The oracles equate hosts with node IDs. So each volume stays on the host with its ID, and all
//! hosts of one position share an address. Only one of them is active, and the others are retired.
//! An empty volume starts on a staging host, and moves once the leader has assigned its ID.

use std::{
    sync::{MutexGuard, PoisonError},
    time::Duration,
};

use sixbells::{ErrorCode, StartError, StateMachine, inspect};

use super::{Cluster, HostKind, address, process::NodeExit};
use crate::sim::{
    Host, Observation,
    exemptions::Exemption,
    world::{self, disk::SimDisk},
};

const ID_STEP: u64 = 100;

/// A position's staging host is this plus the position. No run assigns IDs this high.
pub(crate) const STAGING_HOSTS: Host = 900;

#[derive(Clone)]
pub struct ReplicaSettings {
    pub list: Vec<String>,
    pub may_bootstrap: bool,
    pub heal_interval: Duration,
}

pub fn position_of(host: Host) -> u64 {
    host % ID_STEP
}

impl<S: StateMachine> Cluster<S> {
    /// Makes the nodes start as replicas from now on.
    pub fn use_replicas(&self, heal_interval: Duration) {
        let list = (1..=self.plan.nodes).map(address).collect();
        *self.replica_settings() =
            Some(ReplicaSettings { list, may_bootstrap: true, heal_interval });
    }

    pub fn forbid_bootstrap(&self) {
        if let Some(settings) = self.replica_settings().as_mut() {
            settings.may_bootstrap = false;
        }
    }

    pub fn has_replicas(&self) -> bool {
        self.replica_settings().is_some()
    }

    /// Whether the volume of `host` delays the healing of other replicas.
    pub fn has_recent_disk(&self, host: Host) -> bool {
        self.replica_settings().as_ref().is_some_and(|it| !it.heal_interval.is_zero())
            && self.disk(host).is_some_and(|disk| disk.has_file("healed"))
    }

    /// Whether the replica at `position` passes its readiness probe on a volume that was never
    /// detached. A remounted volume can be ready just before the leader replaces it.
    pub fn is_ready_on_own_volume(&self, position: u64) -> bool {
        let host = self.host_at(position);
        let was_detached = self.lock().get(&host).is_none_or(|server| server.was_detached);
        !was_detached && self.is_ready(host)
    }

    pub(super) fn replica_settings(&self) -> MutexGuard<'_, Option<ReplicaSettings>> {
        self.replicas.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the host whose volume is mounted at `position`.
    pub fn host_at(&self, position: u64) -> Host {
        let mut active = self.active_nodes().into_iter();
        active.find(|host| position_of(*host) == position).unwrap_or(position)
    }

    /// Returns the hosts that have a detached volume of `position`, oldest first.
    pub fn detached_volumes(&self, position: u64) -> Vec<Host> {
        let mut hosts = self.all();
        hosts.retain(|host| {
            position_of(*host) == position
                && *host != self.host_at(position)
                && !self.is_corrupt(*host)
                && self.stored_id(*host) == Some(*host)
        });
        hosts
    }

    /// Restarts the replica at `position` on an empty volume.
    pub fn mount_empty(&self, position: u64) {
        self.switch_host(STAGING_HOSTS + position, |host| self.clear_host(host));
    }

    /// Flips a bit on the volume of a running replica, and restarts it. Returns whether it must
    /// heal.
    pub fn corrupt_volume(&self, host: Host) -> bool {
        if !self.is_up(host) {
            return false;
        }
        self.kill(host, Duration::ZERO);
        let Some(file) = self.disk(host).and_then(|disk| disk.rot()) else { return false };
        let is_lost = !SimDisk::is_optional(&file);
        self.mark_corrupt(host, file);
        is_lost
    }

    fn is_corrupt(&self, host: Host) -> bool {
        self.lock().get(&host).is_some_and(|server| server.corrupt_file.is_some())
    }

    /// Restarts a replica on the detached volume of `host`.
    pub fn remount(&self, host: Host) {
        self.switch_host(host, |host| self.reinstate(host));
    }

    /// Cuts the power at the position of `host`, and lets `activate` prepare that host instead.
    fn switch_host(&self, host: Host, activate: impl FnOnce(Host)) {
        let previous = self.host_at(position_of(host));
        self.power_off(previous, Duration::ZERO);
        let outdated = self.lock().get_mut(&previous).is_some_and(|server| {
            server.retired = true;
            server.was_detached = true;
            server.outdated
        });

        activate(host);
        if let Some(server) = self.lock().get_mut(&host) {
            server.outdated = outdated;
        }
    }

    /// Activates `host` with an empty disk.
    fn clear_host(&self, host: Host) {
        let incarnation = self.lock().get(&host).map_or(0, |server| server.incarnation);
        self.provision(host, HostKind::Added);
        if let Some(server) = self.lock().get_mut(&host) {
            server.incarnation = incarnation;
        }
        world::observe(&Observation::Wiped { node: host });
    }

    /// Reads the node ID on the disk of a host that is down.
    fn stored_id(&self, host: Host) -> Option<u64> {
        let disk = self.disk(host)?;
        disk.boot();
        inspect::node_id(&disk)
    }

    /// Returns the host on which to start the volume of `host`, or `None` if it must not start.
    pub(super) fn move_volume_to_its_host(&self, host: Host) -> Option<Host> {
        let disk = match self.lock().get(&host)? {
            server if server.retired || server.starting || server.running.is_some() => return None,
            server => server.disk.clone(),
        };
        if !self.stored_id(host).is_some_and(|id| id > ID_STEP && id != host) {
            return Some(host);
        }

        // The move loses what was not synced, which may include the new ID.
        disk.crash();
        let Some(id) = self.stored_id(host).filter(|id| *id > ID_STEP && *id != host) else {
            return Some(host);
        };
        self.switch_host(id, |id| self.clear_host(id));
        self.swap_disk(id, disk.attached_to(id));
        self.swap_disk(host, self.new_disk(host));
        world::reach("replicas: an empty replica got a new ID");
        Some(id)
    }

    /// Handles the exits that are part of a replica's life. Returns `false` for any other.
    pub(super) fn on_replica_exit(&self, host: Host, exit: &NodeExit) -> bool {
        let was_detached = self.lock().get(&host).is_some_and(|server| server.was_detached);
        match exit {
            NodeExit::StartFailed(StartError::Reassigned(_)) => self.kill(host, Duration::ZERO),
            NodeExit::StartFailed(_) if self.is_corrupt(host) => {
                world::reach("replicas: a corrupt volume was refused, and was emptied");
                Exemption::LostNode.record();
                self.mount_empty(position_of(host));
            }
            _ if was_detached && exit.fault_code() == Some(ErrorCode::Removed) => {
                world::reach("replicas: an old volume stopped, and was emptied");
                Exemption::RemovedNode.record();
                self.mount_empty(position_of(host));
            }
            _ => return false,
        }
        true
    }
}
