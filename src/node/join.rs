//! Checks the settings for joining a cluster.
//!
//! A joining node has no `peers`, so it cannot bootstrap a cluster. The protocol is in
//! `strong::membership::join`.

use super::setup::NodeSetup;
use crate::{
    config::{address, mode::Mode},
    error::StartError,
    transport::Peer,
};

const NO_OTHER_SEED: &str = "join: no other node is listed. List a member of the existing cluster, \
    or use `peers` to bootstrap a new one";

impl NodeSetup {
    /// Rejects settings that conflict with `join` or `advertise`.
    pub(super) fn check_join(&self, mode: Mode) -> Result<(), &'static str> {
        if self.advertise.is_some() && !self.peers.is_empty() {
            return Err(
                "advertise: `peers` already sets the addresses. Set either `advertise` or \
                `peers`, not both",
            );
        }
        if self.seeds.is_none() {
            return Ok(());
        }
        if mode == Mode::Eventual {
            return Err("join: not supported in eventual mode. Use `EventualNode::add`");
        }
        if !self.peers.is_empty() {
            return Err("join: `peers` would bootstrap a new cluster. Set either `join` or \
                `peers`, not both");
        }
        if self.listen.is_none() {
            return Err("join: this node has no address for the members to connect to. Set \
                `listen`");
        }
        Ok(())
    }

    /// Rejects seeds through which a node without a log could never join.
    pub(super) fn check_seeds_of_new_node(&self) -> Result<(), StartError> {
        if let (Some(seeds), Some(addr)) = (&self.seeds, self.advertised_addr())
            && seeds.iter().all(|seed| address::are_equivalent(seed, &addr))
        {
            return Err(StartError::Config(NO_OTHER_SEED.into()));
        }
        Ok(())
    }

    /// Returns the seeds to contact, which are the other replicas or the addresses from `join`.
    pub(super) fn seed_peers(&self) -> Result<Vec<Peer>, StartError> {
        if let Some(replica) = &self.replica {
            let others = replica.list.iter().filter(|addr| **addr != replica.addr).cloned();
            return Ok(others.map(|addr| Peer { addr, node: None, disk: None }).collect());
        }

        let Some(mut seeds) = self.seeds.clone() else { return Ok(Vec::new()) };
        let is_connectable =
            |addr: &String| !address::is_wildcard(addr) && address::port(addr) != Some(0);
        let Some(addr) = self.advertised_addr().filter(is_connectable) else {
            let problem = "join: the members cannot connect to a wildcard address or to port 0. \
                           Pass this node's real address to `advertise`";
            return Err(StartError::Config(problem.into()));
        };

        // Skip this node's own address, so that all nodes can share one list of seeds. Keep it if
        // it is the only one, because a node without seeds does not resume an interrupted join.
        if seeds.iter().any(|seed| !address::are_equivalent(seed, &addr)) {
            seeds.retain(|seed| !address::are_equivalent(seed, &addr));
        }
        if seeds.is_empty() {
            return Err(StartError::Config(NO_OTHER_SEED.into()));
        }
        if let Some(seed) = seeds.iter().find(|seed| address::port(seed) == Some(0)) {
            let problem = format!("join: the address {seed:?} has port 0; use the member's port");
            return Err(StartError::Config(problem));
        }
        Ok(seeds.into_iter().map(|addr| Peer { addr, node: None, disk: None }).collect())
    }
}
