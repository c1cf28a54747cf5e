//! A transport wrapper that redirects RPCs to members whose address has changed.
//!
//! [`RedirectingTransport`] records each member's latest incarnation and its new address, once
//! `addresses::tracker` has verified it. Nothing is persisted here; the leader commits new
//! addresses to the membership.
//!
//! Only RPCs that specify the member's disk ID are redirected. A probe that asks which node is at
//! an address must go to that address.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::{
    runtime::{
        BoxFuture,
        sync::{Mutex, MutexGuard},
    },
    transport::{Lane, Message, Peer, RpcError, Transport, wrapper::Wrapper},
    types::ids::{ClusterId, NodeId},
};

/// A [`Transport`] that overrides outdated member addresses.
#[derive(Debug)]
pub(crate) struct RedirectingTransport {
    inner: Arc<dyn Transport>,
    members: Mutex<BTreeMap<NodeId, MemberLocation>>,
    /// Whether any member has moved. This lets nearly every RPC skip the lock.
    any_moved: AtomicBool,
}

/// What this node has learned about a member since startup.
#[derive(Debug, Default)]
struct MemberLocation {
    /// Its latest incarnation. See
    /// [`HandshakeInfo::start`](crate::transport::HandshakeInfo::start).
    incarnation: u64,
    /// The incarnation that last responded at its known address.
    confirmed_incarnation: u64,
    /// The incarnations of clones, processes found running on a copy of its data directory.
    clones: BTreeSet<u64>,
    /// Its new address, if it has moved.
    new_addr: Option<String>,
    /// Its earlier addresses, from which RPCs are redirected.
    old_addrs: Vec<String>,
    /// Whether it has connected to this node's address in the membership.
    has_called: bool,
}

impl RedirectingTransport {
    pub(crate) fn new(inner: Arc<dyn Transport>) -> Arc<Self> {
        Arc::new(Self { inner, members: Mutex::default(), any_moved: AtomicBool::new(false) })
    }

    /// The member's latest known incarnation, or 0 if none is known.
    pub(crate) fn latest_incarnation(&self, node_id: NodeId) -> u64 {
        self.members().get(&node_id).map_or(0, |member| member.incarnation)
    }

    /// Records an incarnation of a member.
    pub(crate) fn record_incarnation(&self, node_id: NodeId, incarnation: u64) {
        let mut members = self.members();
        let member = members.entry(node_id).or_default();
        member.incarnation = member.incarnation.max(incarnation);
    }

    /// Records that a member has connected to this node's address in the membership.
    pub(crate) fn record_member_call(&self, node_id: NodeId) {
        self.members().entry(node_id).or_default().has_called = true;
    }

    /// The members that have connected to this node's address in the membership.
    pub(crate) fn member_callers(&self) -> BTreeSet<NodeId> {
        let members = self.members();
        members.iter().filter(|(_, member)| member.has_called).map(|(node, _)| *node).collect()
    }

    /// Records that this incarnation responded at the member's known address.
    pub(crate) fn confirm_address(&self, node_id: NodeId, incarnation: u64) {
        self.record_incarnation(node_id, incarnation);
        self.members().entry(node_id).or_default().confirmed_incarnation = incarnation;
    }

    /// Records that this incarnation runs on a copy of the member's data directory.
    pub(crate) fn record_clone(&self, node_id: NodeId, incarnation: u64) {
        self.members().entry(node_id).or_default().clones.insert(incarnation);
    }

    pub(crate) fn is_clone(&self, node_id: NodeId, incarnation: u64) -> bool {
        self.members().get(&node_id).is_some_and(|member| member.clones.contains(&incarnation))
    }

    /// Whether this incarnation, found at a new address, can be the member itself. It must not be
    /// stale, a known clone, or already confirmed at the old address. Incarnation 0 means unknown
    /// and is accepted.
    pub(crate) fn can_redirect(&self, node_id: NodeId, incarnation: u64) -> bool {
        let members = self.members();
        let is_newer = |member: &MemberLocation| {
            incarnation >= member.incarnation
                && incarnation > member.confirmed_incarnation
                && !member.clones.contains(&incarnation)
        };
        incarnation == 0 || members.get(&node_id).is_none_or(is_newer)
    }

    /// Redirects a member's RPCs to a new address.
    pub(crate) fn record_move(&self, node_id: NodeId, from: &str, to: &str) {
        let mut members = self.members();
        let member = members.entry(node_id).or_default();
        member.old_addrs.retain(|old| old != to);
        member.old_addrs.push(from.to_owned());
        member.new_addr = Some(to.to_owned());
        self.any_moved.store(true, Ordering::Relaxed);
    }

    /// Maps a member's address in the current or an older membership to its actual address.
    pub(crate) fn resolve(&self, node_id: NodeId, registered_addr: &str) -> String {
        let members = self.members();
        let member = members
            .get(&node_id)
            .filter(|member| member.old_addrs.iter().any(|old| old == registered_addr));
        member
            .and_then(|member| member.new_addr.clone())
            .unwrap_or_else(|| registered_addr.to_owned())
    }

    /// The members that have moved, with their new addresses.
    pub(crate) fn moved_members(&self) -> Vec<(NodeId, String)> {
        if !self.any_moved.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let members = self.members();
        members
            .iter()
            .filter_map(|(node, member)| Some((*node, member.new_addr.clone()?)))
            .collect()
    }

    /// Resolves the destination of an RPC. Returns `None` if no redirect can apply.
    fn redirect(&self, to: &Peer) -> Option<Peer> {
        let node =
            to.node.filter(|_| to.disk.is_some() && self.any_moved.load(Ordering::Relaxed))?;
        Some(Peer { addr: self.resolve(node, &to.addr), ..to.clone() })
    }

    fn members(&self) -> MutexGuard<'_, BTreeMap<NodeId, MemberLocation>> {
        self.members.lock()
    }
}

impl Wrapper for RedirectingTransport {
    fn inner(&self) -> &dyn Transport {
        &*self.inner
    }

    fn on_call<'a>(
        &'a self,
        cluster_id: ClusterId,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, RpcError>> {
        match self.redirect(to) {
            Some(to) => {
                Box::pin(
                    async move { self.inner.call(cluster_id, &to, lane, request, timeout).await },
                )
            }
            None => self.inner.call(cluster_id, to, lane, request, timeout),
        }
    }

    fn on_preconnect(&self, to: &Peer, lane: Lane) {
        self.inner.preconnect(self.redirect(to).as_ref().unwrap_or(to), lane);
    }
}
