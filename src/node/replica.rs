//! Starts a replica: finds its entry in the list and its node ID, and waits for its claim.
//!
//! The protocol is in `strong::membership::claim`.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use super::{
    setup::{NodeSetup, StartFuture},
    strong::RunningStrong,
};
use crate::{
    config::{
        address,
        mode::Mode,
        replicas::{self, DEFAULT_HEAL_INTERVAL, HEAL_ADVICE, ReplicaSettings},
    },
    error::{Corruption, StartError},
    machine::erased::MachineVtable,
    runtime::{BoxFuture, Runtime, TokioRuntime, platform},
    storage::{Disk, Identity, OsDisk, identity::STAGED_BACKUP},
    strong::Survey,
    transport::ANY_CLUSTER_ID,
};

/// The builder's settings for a replica, before they are checked.
#[derive(Clone, Debug, Default)]
pub(super) struct ReplicaOptions {
    pub(super) list: Option<Vec<String>>,
    pub(super) heal_interval: Option<Duration>,
}

impl ReplicaOptions {
    /// Makes `setup` that of a replica, if there is a list.
    pub(super) fn apply_to(self, setup: &mut NodeSetup, mode: Mode) -> Result<(), String> {
        match (self.list, self.heal_interval) {
            (None, None) => Ok(()),
            (None, Some(_)) => Err("heal_interval (SIXBELLS_HEAL_INTERVAL): only replicas heal. \
                Use `Node::replica` or SIXBELLS_REPLICAS"
                .into()),
            (Some(list), interval) => setup
                .make_replica(list, interval.unwrap_or(DEFAULT_HEAL_INTERVAL), mode)
                .map_err(|problem| format!("replicas (SIXBELLS_REPLICAS): {problem}")),
        }
    }
}

impl NodeSetup {
    fn make_replica(
        &mut self,
        mut list: Vec<String>,
        heal_interval: Duration,
        mode: Mode,
    ) -> Result<(), String> {
        if mode == Mode::Eventual {
            return Err("not supported in eventual mode, whose nodes rejoin under their old ID. \
                Set a node ID and `peers` instead"
                .into());
        }
        if !self.peers.is_empty() || self.seeds.is_some() {
            return Err("the list replaces `peers` and `join`. Remove those settings".into());
        }

        // A custom transport may have its own address format.
        if !self.has_custom_environment {
            for addr in list.iter_mut().chain(&mut self.advertise).chain(&mut self.listen) {
                *addr = address::normalize(addr)
                    .map_err(|problem| format!("the address {addr:?} {problem}"))?;
            }
        }
        replicas::check_list(&list)?;
        let (position, addr) = self.find_own_entry(&list)?;

        let replica = ReplicaSettings { list, position, addr, heal_interval };
        self.peers = replica.peers();
        let mut positions = self.routes.keys().chain(&self.preferred_leader);
        if let Some(unlisted) = positions.find(|position| !self.peers.contains_key(position)) {
            return Err(format!(
                "`route` and `prefer_leader` take a position from 1 to {}, not {unlisted}",
                self.peers.len()
            ));
        }

        self.id = position;
        self.advertise = None;
        self.listen.get_or_insert_with(|| default_listen_addr(&replica.addr));
        self.replica = Some(replica);
        Ok(())
    }

    /// Returns this replica's position and entry.
    fn find_own_entry(&self, list: &[String]) -> Result<(u64, String), String> {
        let host_name = std::env::var("HOSTNAME").ok().filter(|name| !name.is_empty());
        let host_name = host_name.or_else(platform::host_name).unwrap_or_default();

        let own = match (&self.advertise, &self.listen, list) {
            (Some(addr), ..) => Some(addr),
            (_, Some(addr), _) if replicas::position_in(list, addr).is_some() => Some(addr),
            // Only the machine that has this address can listen on it.
            (_, None, [addr]) if default_listen_addr(addr) == *addr => Some(addr),
            _ => replicas::entry_of_host(list, &host_name),
        };
        let Some(own) = own else {
            return Err(format!(
                "the host name {host_name:?} does not identify one entry of {}. Add this machine to \
                 the list, or set `advertise` (SIXBELLS_ADVERTISE) to its entry",
                list.join(",")
            ));
        };

        let mut entries = (1..).zip(list.iter().cloned());
        entries.find(|(_, entry)| address::are_equivalent(entry, own)).ok_or_else(|| {
            format!("`advertise` (SIXBELLS_ADVERTISE) is {own}, which is not in {}", list.join(","))
        })
    }

    /// Makes a replica use the node ID of its data directory, if that has one.
    pub(super) fn adopt_stored_id<R: Runtime>(&mut self, disk: Arc<dyn Disk>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // Startup reads the identity again under the directory's lock, and reports any error.
            if self.replica.is_some()
                && let Ok(Ok(Some(identity))) = R::blocking(move || Identity::read(&*disk)).await
            {
                self.id = identity.node;
            }
        })
    }

    /// Starts a replica on its own threads, and restarts it if the leader assigns it another ID.
    pub(super) fn spawn_replica(mut self, machine: MachineVtable) -> StartFuture<RunningStrong> {
        Box::pin(async move {
            if let Some(dir) = &self.data_dir {
                self.adopt_stored_id::<TokioRuntime>(Arc::new(OsDisk::inspect(dir))).await;
            }
            let corruption = loop {
                match self.clone().spawn_strong_once(machine).await {
                    Err(StartError::Reassigned(id)) => self.id = id,
                    Err(StartError::Damaged(corruption)) => break corruption,
                    started => return started,
                }
            };
            let is_backup = corruption.file.file_name() == Some(STAGED_BACKUP.as_ref())
                || self.restore_from.as_ref() == Some(&corruption.file);
            let remedy = if is_backup {
                "Restore an intact backup into an empty data directory".into()
            } else {
                self.remedy().await?
            };
            Err(Corruption { reason: format!("{}. {remedy}", corruption.reason), ..corruption }
                .into())
        })
    }

    /// Says what to do with a replica that cannot start on its data.
    async fn remedy(&self) -> Result<String, StartError> {
        let survey = Survey::run(&self.join_client(), ANY_CLUSTER_ID, self.seed_peers()?).await;
        Ok(if survey.has_quorum() {
            format!("The other replicas are a majority, so this one can heal: {HEAL_ADVICE}")
        } else {
            "Keep this data directory, because no majority is known to be running without it. \
             Start the other replicas, or see docs/recovery.md"
                .into()
        })
    }
}

/// A name is not bound itself, because it may not resolve yet, or may resolve to loopback on its
/// own machine.
fn default_listen_addr(entry: &str) -> String {
    match address::port(entry) {
        Some(port) if entry.parse::<SocketAddr>().is_err() && !address::is_loopback(entry) => {
            format!("0.0.0.0:{port}")
        }
        _ => entry.to_owned(),
    }
}
