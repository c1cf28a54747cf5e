//! Detects a node that members on other machines cannot reach, because its address is loopback, or
//! because it listens on IPv4 and advertises IPv6.
//!
//! A loopback address is also right behind a proxy or a tunnel. The warning therefore ends once a
//! member with a non-loopback address has connected.

use std::{collections::BTreeSet, net::SocketAddr};

use super::Transport;
use crate::{config::address::is_loopback, storage::Peers, types::ids::NodeId};

/// What a node knows about its own address and those of the members.
pub(crate) struct LoopbackCheck<'a> {
    pub(crate) transport: &'a dyn Transport,
    pub(crate) node: NodeId,
    /// The members' advertised addresses, including this node's.
    pub(crate) members: Peers,
    /// The builder method that sets this node's advertised address.
    pub(crate) setting: &'static str,
    /// The members that have connected to this node's advertised address.
    pub(crate) callers: BTreeSet<NodeId>,
}

impl LoopbackCheck<'_> {
    /// Returns the warning for the operator, if one is due.
    pub(crate) async fn warning(&self) -> Option<String> {
        match self.loopback_warning().await {
            None => self.ipv6_warning().await,
            warning => warning,
        }
    }

    async fn ipv6_warning(&self) -> Option<String> {
        let node = self.node;
        let advertised = self.members.get(&node)?;
        let bound = self.transport.bound_addr().filter(SocketAddr::is_ipv4)?;
        if self.members.len() == 1 || self.callers.iter().any(|caller| *caller != node) {
            return None;
        }

        let mut ips = vec![self.transport.look_up(advertised).await?];
        ips.extend(self.transport.known_ips(advertised));
        if ips.iter().any(|ip| ip.ip().to_canonical().is_ipv4()) {
            return None;
        }
        Some(format!(
            "node {node} listens on the IPv4 address {bound}, but {advertised} has only IPv6 \
             addresses, so no member can connect. Restart node {node} with `listen` set to [::]:{}",
            bound.port()
        ))
    }

    async fn loopback_warning(&self) -> Option<String> {
        let Self { node, setting, .. } = self;
        let advertised = self.members.get(node)?;
        let bound = self.transport.bound_addr().filter(is_loopback_ip);
        if bound.is_none() && !is_loopback(advertised) {
            return None;
        }
        let (peer, peer_addr) = self.shut_out_member().await?;
        let effect = format!("so node {peer} at {peer_addr} cannot connect from another machine");

        if is_loopback(advertised) {
            return Some(format!(
                "node {node} advertises the loopback address {advertised}, {effect}. Restart node \
                 {node} with its real address in `{setting}`"
            ));
        }

        let bound = bound?;
        let cause = if self.transport.look_up(advertised).await == Some(bound) {
            format!(". On its own machine, {advertised} resolves to {bound}; see /etc/hosts")
        } else {
            String::new()
        };
        Some(format!(
            "node {node} listens on the loopback address {bound}, {effect}{cause}. Restart node \
             {node} with `listen` set to 0.0.0.0:{}, or to its real IP address",
            bound.port()
        ))
    }

    /// Returns a member whose address is not loopback, unless any such member has connected.
    async fn shut_out_member(&self) -> Option<(NodeId, &str)> {
        let mut shut_out = None;
        for (peer, addr) in &self.members {
            if *peer == self.node || is_loopback(addr) {
                continue;
            }
            let resolved = self.transport.look_up(addr).await;
            if resolved.is_none_or(|resolved| is_loopback_ip(&resolved)) {
                continue;
            }
            if self.callers.contains(peer) {
                return None;
            }
            shut_out.get_or_insert((*peer, addr.as_str()));
        }
        shut_out
    }
}

fn is_loopback_ip(addr: &SocketAddr) -> bool {
    addr.ip().to_canonical().is_loopback()
}
