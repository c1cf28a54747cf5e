//! Address changes, and detection of cloned data directories.
//!
//! A member announces its address at startup. A member that has moved looks like a *clone*, a
//! process running on a copy of its data directory: both have the member's node ID and disk ID.
//! They are told apart by their incarnation (see
//! [`HandshakeInfo::start`](crate::transport::HandshakeInfo::start)). A clone cannot be detected
//! while the real member is down.
//!
//! # Invariants
//!
//! - A new address is accepted only if a newer incarnation responds there, and the member no longer
//!   responds at the old address. The exception is a [rename](is_rename), where one process
//!   responds at both.
//! - A clone that was found alongside its member is rejected for the lifetime of this process, even
//!   if the member goes down. It is no longer recognized once it restarts, so a clone that
//!   can reach its member also marks its own directory (`health::copy_check`).
//! - A connection is rejected if the member has since restarted or is running elsewhere. Both sides
//!   report the reason.
//! - The leader commits new addresses to the membership, so that they survive restarts and reach
//!   clients.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use openraft::ChangeMembers;

use super::seeds::Survey;
use crate::{
    config::{address::is_loopback, replicas::position_of},
    error::{CodedError, ErrorCode},
    runtime::{
        Instant, Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    status::strong::Member,
    storage::Peers,
    strong::{context::NodeContext, probe::Prober, read_index::barrier::ReadBarrier},
    transport::{
        Caller, Peer, Transport, host_count,
        rpc::{self, NodeInfo, ProbeRequest},
    },
    types::ids::{DiskId, NodeId},
    why::warnings::WarningKind,
};

/// The initial and maximum intervals between address announcements.
const ANNOUNCE_INTERVAL_MIN: Duration = Duration::from_secs(1);
const ANNOUNCE_INTERVAL_MAX: Duration = Duration::from_secs(10);

const CLONE_ADVICE: &str = "first check whether the node or its volume has only moved. If so, stop \
    the old process, keep the directory and restart the node. Otherwise, stop the copy and move \
    its directory aside. To make backups, use `Node::backup` instead of copying the directory";

/// What was found at an address that a member claims.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AddressCheck {
    /// The member's RPCs go to this address.
    Current,
    /// The member itself, which also responds at its known address.
    Alias,
    Clone,
    /// No response, another disk or a stale process.
    Unverified,
}

impl AddressCheck {
    /// Judges a new address by the incarnations that respond from the member's disk there, and at
    /// the old address. `is_newest` is whether the former is neither stale nor a known clone.
    fn from_incarnations(at_new: u64, at_old: Option<u64>, is_newest: bool) -> Self {
        match at_old {
            Some(at_old) if at_old == at_new => Self::Alias,
            Some(_) => Self::Clone,
            None if is_newest => Self::Current,
            None => Self::Unverified,
        }
    }
}

/// Whether the operator wants the `alias` that a member announces to replace its `recorded` address,
/// which still works. `theirs` and `ours` are its entries in its own `peers` and in this node's.
///
/// An alias alone does not show that. It may be the private address of a member that was added
/// under a public one.
fn is_rename(recorded: &str, alias: &str, theirs: Option<&String>, ours: Option<&String>) -> bool {
    if theirs.is_none() || (is_loopback(alias) && !is_loopback(recorded)) {
        return false;
    }
    match ours {
        Some(ours) => ours == alias,
        // A node that joined later has no `peers` to compare, so it accepts only a name for an IP.
        None => recorded.parse::<SocketAddr>().is_ok() && alias.parse::<SocketAddr>().is_err(),
    }
}

/// Announces this node's address, and verifies and commits the address changes of its peers.
pub(crate) struct AddressTracker<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    barrier: Arc<ReadBarrier<R>>,
    prober: Arc<Prober<R>>,
}

impl<R: Runtime> AddressTracker<R> {
    pub(crate) fn new(
        ctx: &Arc<NodeContext<R>>,
        barrier: &Arc<ReadBarrier<R>>,
        prober: &Arc<Prober<R>>,
    ) -> Arc<Self> {
        Arc::new(Self { ctx: ctx.clone(), barrier: barrier.clone(), prober: prober.clone() })
    }

    /// Announces this node's address until all peers have received it and the membership has it.
    ///
    /// The responses carry the peers' incarnations, which saves a probe when they connect later.
    pub(crate) async fn announce_address_loop(&self) {
        let mut notified = BTreeSet::new();
        let mut interval = ANNOUNCE_INTERVAL_MIN;
        while !self.announce_address(&mut notified).await {
            R::sleep(interval).await;
            // Do not back off without a leader: the members may still be finding each other.
            interval = if self.ctx.live_leader().is_none() {
                ANNOUNCE_INTERVAL_MIN
            } else {
                ANNOUNCE_INTERVAL_MAX.min(interval * 2)
            };
        }
    }

    /// Runs one round of announcements, and adds the peers that respond to `notified`. Returns
    /// `true` if no further round is needed.
    async fn announce_address(&self, notified: &mut BTreeSet<NodeId>) -> bool {
        let node_id = self.ctx.identity.node;
        let membership = self.ctx.membership();
        if membership.get_node(&node_id).is_none() {
            self.announce_to_current_voters().await;
            return false;
        }

        let changed_addr = self.ctx.changed_address();
        let mut configured = Peers::new();
        let mut own_alias = None;
        if let Some(new_addr) = changed_addr {
            configured = self.configured_addresses().await;
            notified.clear();
            // Record the move locally too, because this node may be the leader that commits it.
            let check = self.verify_and_redirect(node_id, self.ctx.identity.disk, new_addr).await;
            if check == AddressCheck::Alias {
                own_alias = Some(new_addr);
            }
        }

        let peers =
            membership.nodes().filter(|(node, _)| **node != node_id && !notified.contains(*node));
        let calls = peers.map(|(node, member)| async {
            let known_addr = self.ctx.transport.resolve(*node, &member.addr);
            let known_moves = self.announce_address_to(*node, member, &known_addr).await;
            // If this node has moved and the peer did not respond, the peer may have moved too. Try
            // its configured address.
            match configured.get(node) {
                Some(addr) if known_moves.is_none() => {
                    // Verify before announcing. An announcement can mark the peer's incarnation as
                    // confirmed at its old address, after which `can_redirect` rejects its move.
                    self.verify_and_redirect(*node, member.disk, addr).await;
                    (*node, self.announce_address_to(*node, member, addr).await)
                }
                _ => (*node, known_moves),
            }
        });

        let responses = join_all(calls).await;
        notified.extend(
            responses
                .iter()
                .filter_map(|(node, moves): &(u64, Option<Peers>)| moves.as_ref().map(|_| *node)),
        );
        let all_responded = responses.iter().all(|(_, known_moves)| known_moves.is_some());

        // A name may resolve only on its own machine, so wait until a peer has accepted it.
        if let Some(alias) = own_alias {
            let mut known_moves = responses.iter().filter_map(|(_, moves)| moves.as_ref());
            let is_alone = responses.is_empty()
                && self.entry_of(node_id, alias, &self.ctx.cluster_meta.peers).is_some();
            if is_alone || known_moves.any(|moves| moves.get(&node_id) == Some(alias)) {
                self.rename(node_id, alias);
            }
        }

        let is_done = changed_addr.is_none() && all_responded;
        // Injected bug `MoversApart`: ignore the addresses that peers report.
        if bug_injected(Bug::MoversApart) {
            return is_done;
        }

        // Two members that moved at the same time find each other through a third.
        let reported_moves =
            responses.into_iter().filter_map(|(_, known_moves)| known_moves).flatten();
        for (node, addr) in reported_moves.filter(|(node, _)| *node != node_id) {
            if let Some(member) = membership.get_node(&node) {
                self.verify_and_redirect(node, member.disk, &addr).await;
            }
        }

        if changed_addr.is_some() && self.ctx.live_leader().is_none() {
            self.announce_to_current_voters().await;
        }

        is_done
    }

    /// The other nodes' addresses according to `peers`, or the seeds at which they respond.
    async fn configured_addresses(&self) -> Peers {
        let cluster_id = self.ctx.cluster_meta.cluster_id();
        let survey = Survey::run(&*self.ctx.transport, cluster_id, self.ctx.seeds().to_vec()).await;

        let mut addresses = self.ctx.cluster_meta.peers.clone();
        for (seed, status) in survey.statuses {
            // A name with several hosts must not be recorded as the address of one of them. They
            // are reached by `announce_to_current_voters` instead.
            if host_count(&self.ctx.transport.known_ips(&seed.addr)) <= 1 {
                addresses.insert(status.id, seed.addr);
            }
        }
        addresses.remove(&self.ctx.identity.node);
        addresses
    }

    /// The seeds, followed by the members in this node's log.
    pub(crate) fn seeds_and_members(&self) -> Vec<Peer> {
        let mut peers = self.ctx.seeds().to_vec();
        for (node, member) in self.ctx.membership().nodes() {
            let addr = self.ctx.transport.resolve(*node, &member.addr);
            peers.push(Peer { addr, node: Some(*node), disk: None });
        }
        peers
    }

    /// Announces this node's address to the voters that its peers report, which its own log may not
    /// list yet. If the node has moved, the entries that list them would never arrive.
    async fn announce_to_current_voters(&self) {
        if self.ctx.cluster_meta.cluster_id() == 0 || self.ctx.cluster_meta.addr.is_none() {
            return;
        }

        let mut addresses: BTreeSet<(NodeId, String)> =
            self.ctx.cluster_meta.peers.clone().into_iter().collect();
        let cluster_id = self.ctx.cluster_meta.cluster_id();
        let mut peers = self.seeds_and_members();
        peers.retain(|peer| peer.node != Some(self.ctx.identity.node));
        let survey = Survey::run(&*self.ctx.transport, cluster_id, peers).await;
        for (responder, status) in survey.statuses {
            addresses.insert((status.id, responder.addr));
            // The leader may have joined after the last entry that this node has received.
            addresses.extend(status.voters.into_iter().map(|(node, voter)| (node, voter.addr)));
        }
        addresses.retain(|(node, _)| *node != self.ctx.identity.node);

        let probes = addresses
            .iter()
            .map(|(node, addr)| self.prober.send_probe(*node, addr, self.announcement()));
        join_all(probes).await;
    }

    /// A probe that carries this node's address, and asks for no bootstrap.
    fn announcement(&self) -> rpc::Probe {
        let addr = self.ctx.cluster_meta.addr.clone();
        rpc::Probe(Some(ProbeRequest { addr, ..self.prober.probe_request(0) }))
    }

    /// Announces this node's address to the member at `addr`. If the member responds, returns the
    /// address changes that it knows about.
    pub(crate) async fn announce_address_to(
        &self,
        node: NodeId,
        member: &Member,
        addr: &str,
    ) -> Option<Peers> {
        match self.prober.send_probe(node, addr, self.announcement()).await {
            Ok(info) if info.disk_id == member.disk => {
                // Record that this incarnation responded at the member's known address. If `addr`
                // is a new one, `verify_and_redirect` must check it first.
                if self.ctx.transport.resolve(node, &member.addr) == addr {
                    self.ctx.transport.confirm_address(node, info.incarnation);
                }
                Some(info.moved_peers.unwrap_or_default())
            }
            Ok(_) => None,
            Err(error) => {
                tracing::debug!(
                    node,
                    addr,
                    error = error.message_without_outcome(),
                    "failed to announce this node's address"
                );
                None
            }
        }
    }

    /// Handles the address that a member has announced, together with its `peers`.
    pub(crate) async fn on_announcement(
        &self,
        node: NodeId,
        disk_id: DiskId,
        addr: &str,
        peers: &Peers,
    ) {
        if self.verify_and_redirect(node, disk_id, addr).await == AddressCheck::Alias
            && let Some(member) = self.ctx.membership().get_node(&node)
            && is_rename(
                &member.addr,
                addr,
                self.entry_of(node, addr, peers),
                self.entry_of(node, addr, &self.ctx.cluster_meta.peers),
            )
        {
            self.rename(node, addr);
        }
    }

    /// Returns the entry of `node`, which runs at `addr`. A replica's `peers` has positions instead
    /// of node IDs.
    fn entry_of<'a>(&self, node: NodeId, addr: &str, peers: &'a Peers) -> Option<&'a String> {
        if self.ctx.replica.is_none() {
            return peers.get(&node);
        }
        peers.values().find(|entry| *entry == addr).or(peers.get(&position_of(node)))
    }

    /// Replaces a member's address with a verified `alias`.
    fn rename(&self, node: NodeId, alias: &str) {
        if let Some(member) = self.ctx.membership().get_node(&node) {
            let old_addr = self.ctx.transport.resolve(node, &member.addr);
            tracing::info!(node, from = old_addr, to = alias, "member address changed");
            self.ctx.transport.record_move(node, &old_addr, alias);
        }
    }

    /// Verifies that a member has moved to `addr`, and if so redirects its RPCs there.
    pub(crate) async fn verify_and_redirect(
        &self,
        node: NodeId,
        disk_id: DiskId,
        addr: &str,
    ) -> AddressCheck {
        let Some(member) = self.ctx.membership().get_node(&node).cloned() else {
            return AddressCheck::Unverified;
        };
        let old_addr = self.ctx.transport.resolve(node, &member.addr);
        // Injected bug `MoveIgnored`: keep using the old address.
        if member.disk != disk_id || bug_injected(Bug::MoveIgnored) {
            return AddressCheck::Unverified;
        }
        if old_addr == addr {
            return AddressCheck::Current;
        }

        let same_disk = |probe: &NodeInfo| probe.disk_id == disk_id;
        let Some(new_addr_info) = self.prober.probe_node(node, addr).await.ok().filter(same_disk)
        else {
            return AddressCheck::Unverified;
        };

        let at_new = new_addr_info.incarnation;
        let old_addr_info = self.prober.probe_node(node, &old_addr).await.ok().filter(same_disk);
        let at_old = old_addr_info.map(|info| info.incarnation);
        let is_newest = self.ctx.transport.can_redirect(node, at_new);

        let check = AddressCheck::from_incarnations(at_new, at_old, is_newest);
        match check {
            AddressCheck::Alias => self.ctx.transport.confirm_address(node, at_new),
            AddressCheck::Clone => {
                self.ctx.transport.record_clone(node, at_new);
                drop(
                    self.warn_of_clone(node, &format!("is running at both {old_addr} and {addr}")),
                );
            }
            AddressCheck::Current => {
                tracing::info!(node, from = old_addr, to = addr, "member address changed");
                self.ctx.transport.record_move(node, &old_addr, addr);
                self.ctx.transport.confirm_address(node, at_new);
            }
            AddressCheck::Unverified => tracing::warn!(
                node,
                addr,
                "ignoring a member's new address. The process at that address is either stale or \
                 running on a copied data directory"
            ),
        }
        check
    }

    /// Rejects a caller that is a clone or an earlier incarnation of a member.
    pub(crate) async fn check_incarnation(&self, caller: Caller) -> Result<(), CodedError> {
        let (Some(node), incarnation) = (caller.node, caller.handshake_info.incarnation) else {
            return Ok(());
        };
        self.ctx.transport.record_member_call(node);
        let latest = self.ctx.transport.latest_incarnation(node);
        // Incarnation 0 means that the caller reported none.
        if incarnation == latest || incarnation == 0 {
            return Ok(());
        }

        let Some(member) = self.ctx.membership().get_node(&node).cloned() else { return Ok(()) };
        if self.ctx.transport.is_clone(node, incarnation) {
            return Err(ErrorCode::Replaced.with_message(format!(
                "rejects the connection, because the connecting process was started from a copy \
                 of node {node}'s data directory. To fix this, {CLONE_ADVICE}"
            )));
        }
        if incarnation < latest {
            // Raise no warning: this may be a delayed message from a process that has exited.
            let text = format!(
                "rejects the connection, because it comes from a stale process. Node {node} has \
                 been started again since that process was launched. Stop the stale process. If it \
                 is the only one and has the right volume, restart it instead, once for each \
                 start on the wrong volume"
            );
            return Err(ErrorCode::Replaced.with_message(text));
        }

        // This incarnation is new. It is a clone if another process still responds at the member's
        // known address.
        let addr = self.ctx.transport.resolve(node, &member.addr);
        if let Ok(info) = self.prober.probe_node(node, &addr).await
            && info.disk_id == member.disk
            && ![0, incarnation].contains(&info.incarnation)
        {
            self.ctx.transport.record_clone(node, incarnation);
            return Err(self.warn_of_clone(
                node,
                &format!("is running at its recorded address {addr}, and elsewhere too"),
            ));
        }

        self.ctx.transport.record_incarnation(node, incarnation);
        Ok(())
    }

    /// Raises a warning about a clone, and returns the error for its connection.
    fn warn_of_clone(&self, node: NodeId, evidence: &str) -> CodedError {
        let text = format!(
            "node {node} {evidence}. A second process was started from a copy of its data \
             directory. To fix this, {CLONE_ADVICE}"
        );
        self.ctx.warnings.raise(WarningKind::CopiedDisk(node), text.clone());
        ErrorCode::Replaced.with_message(format!("rejects this connection, because {text}"))
    }

    /// Commits the new addresses of members to the membership. Runs on the leader.
    pub(crate) async fn commit_address_changes(&self) {
        for (node, addr) in self.ctx.transport.moved_members() {
            // Without this lock, a member that is being removed could become a member again.
            let _guard = self.ctx.membership_change_lock.lock().await;
            let member = self.ctx.membership().get_node(&node).cloned();
            let Some(Member { disk, addr: old_addr }) = member.filter(|member| member.addr != addr)
            else {
                continue;
            };

            let responds_at = async |addr: &str| {
                self.prober.probe_node(node, addr).await.is_ok_and(|info| info.disk_id == disk)
            };
            if !responds_at(&addr).await {
                // The member may have moved back and announced that to a different node.
                if responds_at(&old_addr).await {
                    self.ctx.transport.record_move(node, &addr, &old_addr);
                }
                continue;
            }

            let deadline = R::Instant::now() + self.ctx.config.request_timeout;
            // `same_term` is a precondition that fails the change if the term has moved on.
            let Ok(same_term) = self.barrier.wait_for_commit_in_term(deadline).await else {
                return;
            };
            let nodes = ChangeMembers::SetNodes([(node, Member { addr, disk })].into());
            let change = self.ctx.raft.change_membership_if(nodes, true, [same_term]);
            match R::timeout(self.ctx.config.request_timeout, change).await {
                Ok(Ok(_)) => {}
                // The next tick retries.
                failed => {
                    tracing::debug!(node, ?failed, "failed to commit the new address; will retry");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_moves_only_if_it_has_left_and_its_newest_process_responds() {
        for is_newest in [false, true] {
            assert_eq!(AddressCheck::from_incarnations(7, Some(7), is_newest), AddressCheck::Alias);
            for other in [6, 8] {
                let check = AddressCheck::from_incarnations(7, Some(other), is_newest);
                assert_eq!(check, AddressCheck::Clone);
            }
        }
        assert_eq!(AddressCheck::from_incarnations(7, None, true), AddressCheck::Current);
        assert_eq!(AddressCheck::from_incarnations(7, None, false), AddressCheck::Unverified);
    }

    #[test]
    fn alias_replaces_a_working_address_only_if_peers_ask_for_it() {
        let [ip, name, local] = &["10.0.0.1:1", "bank-0:1", "localhost:1"].map(String::from);
        assert!(is_rename(ip, name, Some(name), Some(name)));
        assert!(is_rename(name, ip, Some(ip), Some(ip)));
        assert!(is_rename(ip, name, Some(name), None));

        assert!(!is_rename(name, ip, Some(ip), Some(name)), "only its own entry differs");
        assert!(!is_rename(name, ip, Some(ip), None));
        assert!(!is_rename(ip, name, None, None), "it merely listens there");
        assert!(!is_rename(ip, local, Some(local), Some(local)));
    }
}
