//! Serves `sixbells init`, in the steps of [`init`]. The protocol state applies the permit.

use std::sync::Arc;

use futures_util::future::join_all;

use super::probe::PeerProber;
use crate::{
    error::Error,
    eventual::{
        context::EventualContext,
        protocol::BootstrapPermit,
        store::ProtocolStore,
        types::{EventualMembership, HANDSHAKE_TIMEOUT},
    },
    runtime::{Instant, Runtime},
    transport::{
        Peer,
        init::{self, FORMATION_TIMEOUT, FOUNDERS_TIMEOUT},
        rpc::{FounderDisks, stopped_as_unknown},
    },
    types::{
        ids::{DiskId, NodeId},
        text::format_list,
    },
};

/// Checks that all founders are empty, and gives them their permits.
pub(crate) struct InitService<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
    prober: Arc<PeerProber<R>>,
}

impl<R: Runtime> InitService<R> {
    pub(crate) fn new(
        ctx: Arc<EventualContext<R>>,
        store: Arc<ProtocolStore<R>>,
        prober: Arc<PeerProber<R>>,
    ) -> Self {
        Self { ctx, store, prober }
    }

    /// Returns the founders' disks, if they may form an empty cluster. Changes nothing.
    pub(crate) async fn handle_prepare_init(&self) -> Result<FounderDisks, Error> {
        let deadline = R::Instant::now() + FOUNDERS_TIMEOUT;
        loop {
            let disks = self.find_empty_disks().await;
            if !matches!(disks, Err(Error::Unavailable(_))) || R::Instant::now() >= deadline {
                return disks;
            }
            R::sleep(self.ctx.config.heartbeat).await;
        }
    }

    /// Lets the founders form a cluster on `disks`, and waits until this node has joined it.
    pub(crate) async fn handle_init(&self, disks: FounderDisks) -> Result<(), Error> {
        init::check_same_disks(&self.find_empty_disks().await?, &disks)?;

        let founders = self.ctx.membership().members.nodes.clone();
        let timeout = self.ctx.config.append_timeout;
        for (node, addr) in founders {
            let permitted = if node == self.ctx.identity.node {
                self.handle_permit(disks.clone())
            } else {
                init::send_permit(&self.ctx.transport, node, &addr, disks.clone(), timeout).await
            };
            if let Err(error) = permitted {
                return Err(init::unconfirmed(node, &addr, &error.message_without_outcome()));
            }
        }

        let deadline = R::Instant::now() + FORMATION_TIMEOUT;
        while self.store.inspect(|protocol| protocol.is_joining()).map_err(stopped_as_unknown)? {
            if R::Instant::now() >= deadline {
                return Err(init::unfinished("this node has not synced with every founder"));
            }
            R::sleep(self.ctx.config.heartbeat).await;
        }
        Ok(())
    }

    /// Keeps a permit for `disks`, if this node's disk is among them.
    pub(crate) fn handle_permit(&self, disks: FounderDisks) -> Result<(), Error> {
        init::check_permit(&self.ctx.identity, &disks)?;
        self.store.with_protocol(|protocol| {
            protocol.set_bootstrap_permit(BootstrapPermit::Only(disks));
            Ok(())
        })
    }

    /// Asks every founder for its disk.
    async fn find_empty_disks(&self) -> Result<FounderDisks, Error> {
        if self.store.inspect(|protocol| protocol.knows_of_cluster())? {
            let id = self.ctx.identity.node;
            return Err(init::cluster_exists(&format!("node {id} or one of its peers is in it")));
        }

        let members = self.ctx.membership().members.clone();
        let disks = members.nodes.iter().map(|(node, addr)| self.probe(*node, addr, &members));
        let disks = init::collect_disks(join_all(disks).await)?;

        // Only a sync response shows that a member without operations has joined.
        self.store.inspect(|protocol| protocol.ensure_members_confirmed())??;
        Ok(disks)
    }

    /// Returns the disk of the founder `node`, if it is empty and has the same `members`.
    async fn probe(
        &self,
        node: NodeId,
        addr: &str,
        members: &EventualMembership,
    ) -> Result<(NodeId, DiskId), Error> {
        if node == self.ctx.identity.node {
            return Ok((node, self.ctx.identity.disk));
        }

        let peer = Peer { addr: addr.to_owned(), node: Some(node), disk: None };
        let response = self.prober.send_handshake(&peer, HANDSHAKE_TIMEOUT).await;
        let response = response
            .map_err(|error| init::founder_down(node, addr, &error.message_without_outcome()))?;
        if !response.version_vector.is_empty() {
            return Err(init::cluster_exists(&format!("node {node} has its data")));
        }
        if response.members.ids() != members.ids() {
            return Err(init::peers_differ(&format!(
                "the `peers` of node {node} are {}, but this node has {}",
                format_list(response.members.nodes.keys()),
                format_list(members.nodes.keys())
            )));
        }
        Ok((node, response.disk_id))
    }
}
