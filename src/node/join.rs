//! Joins an existing cluster through seed addresses.
//!
//! The new node requests its own addition as an admin client would. The leader therefore applies
//! the usual checks: it requires admin rights, and rejects an ID that was removed or belongs to
//! another disk. The request is idempotent, so it can be retried after an unknown outcome.
//!
//! A joining node has no `peers`, so it cannot bootstrap a cluster.

use std::{sync::Arc, time::Duration};

use super::{setup::NodeSetup, strong::StrongControl};
use crate::{
    client::AdminClient,
    config::{address, mode::Mode},
    error::{Error, StartError},
    runtime::{AsyncRuntime, Instant as _, TokioRuntime},
    transport::{audit, rpc::AdminRequest},
};

/// How long a new node retries after retryable errors. An unknown outcome restarts the timeout.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

const RETRY_DELAY: Duration = Duration::from_secs(1);

type Instant = <TokioRuntime as AsyncRuntime>::Instant;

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
        if self.has_custom_environment {
            return Err("join: not supported with a custom `Environment`. Use `Node::add`");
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
}

/// A node's request to become a voter.
pub(super) struct Join {
    client: AdminClient,
    seeds: Vec<String>,
    node_id: u64,
    addr: String,
}

impl Join {
    /// Prepares the request, if the node has seeds. This performs no I/O.
    pub(super) fn from_setup(setup: &NodeSetup) -> Result<Option<Self>, StartError> {
        let Some(mut seeds) = setup.seeds.clone() else { return Ok(None) };
        let is_connectable =
            |addr: &String| !address::is_wildcard(addr) && address::port(addr) != Some(0);
        let Some(addr) = setup.advertised_addr().filter(is_connectable) else {
            let problem = "join: the members cannot connect to a wildcard address or to port 0. \
                           Pass this node's real address to `advertise`";
            return Err(StartError::Config(problem.into()));
        };
        // Skip this node's own address, so that all nodes can share one list of seeds.
        seeds.retain(|seed| !address::are_equivalent(seed, &addr));
        if seeds.is_empty() {
            let problem = "join: no other node is listed. To bootstrap a cluster, use `peers`";
            return Err(StartError::Config(problem.into()));
        }
        let client = AdminClient::new(&seeds, setup.cluster.clone(), setup.encryption.clone())?;
        Ok(Some(Self { client, seeds, node_id: setup.id, addr }))
    }

    /// Asks the leader to add this node, and waits until the node is a voter.
    pub(super) async fn run(self) -> Result<(), Error> {
        let mut deadline = Instant::now() + JOIN_TIMEOUT;
        loop {
            let Err(error) = self.client.add(self.node_id, self.addr.clone()).await else {
                return Ok(());
            };
            if !error.is_definite() {
                // The outcome is unknown: the node may still be catching up, or the leader may have
                // changed. Catching up can take arbitrarily long, so restart the timeout.
                deadline = Instant::now() + JOIN_TIMEOUT;
            } else if !error.is_retryable() {
                return Err(error);
            } else if Instant::now() >= deadline {
                let reason = error.code().with_message(format!(
                    "no leader accepted this node within {JOIN_TIMEOUT:?} ({}). Check that the \
                     seeds ({}) are running, and that the members can reach this node at {}",
                    error.message_without_outcome(),
                    self.seeds.join(", "),
                    self.addr
                ));
                return Err(Error::from_coded(Error::Unavailable, reason));
            }
            tracing::warn!(
                error = error.message_without_outcome(),
                "cannot join the cluster yet; retrying"
            );
            TokioRuntime::sleep(RETRY_DELAY).await;
        }
    }

    /// Requests the promotion of a node that restarted while it was catching up. Its log names the
    /// members, so it needs no seed.
    pub(super) async fn resume(node: Arc<dyn StrongControl>) {
        loop {
            // After a linearizable read, the status shows the node's current role.
            let is_status_current = node.read_with(&|_| {}).await.is_ok();
            let status = node.status();
            if status.fault.is_some() {
                return;
            }
            if is_status_current {
                let Some(member) = status.learners.get(&status.id) else { return };
                // `readers` are the permanent learners, which must not be promoted.
                if status.readers.contains(&status.id) {
                    return;
                }
                let op = AdminRequest::Add { node: status.id, addr: member.addr.clone() };
                let description = op.audit_description().unwrap_or_default();
                audit::log_local_op(&description, &node.execute_admin(op).await);
            }
            TokioRuntime::sleep(RETRY_DELAY).await;
        }
    }
}
