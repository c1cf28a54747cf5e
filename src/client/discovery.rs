//! Cluster discovery: fetches the cluster ID and membership from the nodes.
//!
//! This module does the I/O and passes the results to
//! [`EndpointSelector`](super::selector::EndpointSelector), which makes the decisions. Before the
//! client sends its first command, every configured address is either known to belong to its
//! cluster or has failed to respond.
//!
//! Discovery is infrequent. It runs on first use, every few seconds while the client is active,
//! after a redirect to an unknown leader, and when an address turns out to belong to another
//! cluster.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};

use super::{
    backend::ClientCore,
    cluster_tracker::{ReportedCluster, contains_addr},
    detector::Verdict,
    request::{ClientRequest, any_node_at, status_request},
};
use crate::{
    error::Error,
    runtime::{Instant, Runtime, spawn},
    status::strong::Status,
    transport::{ANY_CLUSTER_ID, cluster_ids_compatible, host_count},
    types::ids::{ClusterId, NodeId},
};

/// How long initial discovery waits for a node before it also tries the next one.
const HEDGE_DELAY: Duration = Duration::from_millis(200);

/// Whether `status` comes from a node that belongs to no cluster.
pub(super) fn is_empty_node(status: &Status) -> bool {
    Verdict::from_status(status) == Verdict::Empty
}

impl<R: Runtime> ClientCore<R> {
    /// Fetches the status of the node at `addr`, in any cluster, and records its node ID. Does not
    /// retry.
    pub(super) async fn fetch_status(
        &self,
        addr: &str,
        deadline: R::Instant,
    ) -> Result<Status, Error> {
        let status = self
            .attempt(
                &any_node_at(addr),
                ANY_CLUSTER_ID,
                &status_request(),
                R::Instant::now(),
                deadline,
            )
            .await?;
        self.record_node_id(addr, status.id);
        if is_empty_node(&status) && !self.try_next_ip(addr) {
            self.on_empty_node(addr);
        }
        Ok(status)
    }

    /// Records the node at `addr`, unless it belongs to another cluster. Its address would then
    /// replace that of the member with the same ID.
    pub(super) fn record_node_id(&self, addr: &str, node_id: NodeId) {
        let cluster_id = self.transport.cluster_of(&any_node_at(addr));
        if cluster_ids_compatible(cluster_id, self.current_cluster_id()) {
            self.selector().record_node_id(addr, node_id);
        } else {
            self.selector().forget_node_at(addr);
        }
    }

    /// Moves on to another host of the name `addr`. Returns `false` if there is none.
    pub(super) fn try_next_ip(&self, addr: &str) -> bool {
        let has_moved_on = self.transport.try_next_ip(&any_node_at(addr));
        if has_moved_on {
            self.selector().forget_node_at(addr);
        }
        has_moved_on
    }

    fn on_empty_node(&self, addr: &str) {
        let now = self.uptime(R::Instant::now());
        self.selector().detector.on_verdict(addr, &Verdict::Empty, now);
    }

    /// Sends a hedged request: tries the next address whenever one fails or is slow, without
    /// cancelling earlier attempts. Returns the first response and its address, or `None` if all
    /// fail.
    ///
    /// An empty node knows nothing about the cluster, so a response for which `is_empty` holds is
    /// returned only if there is no other.
    pub(super) async fn call_hedged<T>(
        &self,
        request: &ClientRequest<'_, T>,
        is_empty: fn(&T) -> bool,
        deadline: R::Instant,
    ) -> Option<(T, String)> {
        // A discovery is repeated if the node did not know the encoding. By then, the preferred
        // node is the leader, which does.
        let mut untried_addrs = VecDeque::from(self.selector().addrs_by_preference());
        let mut empty_count = 0;
        let mut in_flight = FuturesUnordered::new();
        let mut pending_addrs = BTreeSet::new();
        let mut from_empty_node = None;

        loop {
            let hedge_at = match untried_addrs.pop_front() {
                Some(addr) => {
                    pending_addrs.insert(addr.clone());
                    in_flight.push(async {
                        let to = any_node_at(addr);
                        let now = R::Instant::now();
                        // The cluster has not been chosen yet, so accept any (ID 0).
                        let response =
                            self.attempt(&to, ANY_CLUSTER_ID, request, now, deadline).await;
                        (to.addr, response.ok())
                    });
                    deadline.min(R::Instant::now() + HEDGE_DELAY)
                }
                None => deadline,
            };

            match R::timeout_at(hedge_at, in_flight.next()).await {
                Ok(Some((addr, Some(response)))) if is_empty(&response) => {
                    pending_addrs.remove(&addr);
                    empty_count += 1;
                    if !self.try_next_ip(&addr) {
                        self.on_empty_node(&addr);
                    } else if empty_count < host_count(&self.transport.known_ips(&addr)) {
                        untried_addrs.push_back(addr.clone());
                    }
                    from_empty_node.get_or_insert((response, addr));
                }
                Ok(Some((addr, Some(response)))) => {
                    pending_addrs.remove(&addr);
                    let now = self.uptime(R::Instant::now());
                    let mut selector = self.selector();
                    selector.mark_unresponsive(&pending_addrs, now);
                    selector.set_preferred_if_unset(&addr, now);
                    return Some((response, addr));
                }
                // This attempt failed, so try the next address immediately.
                Ok(Some((addr, None))) => drop(pending_addrs.remove(&addr)),
                // The hedge delay has passed, so try the next address as well.
                Err(_elapsed) if R::Instant::now() < deadline => {}
                Ok(None) | Err(_) => return from_empty_node,
            }
        }
    }

    /// Looks up the node IDs at the configured addresses that are still unidentified, and updates
    /// the membership from their responses.
    pub(super) async fn identify_nodes(&self, deadline: R::Instant) {
        let addrs = self.selector().unidentified_addrs();
        let statuses = self.discover_nodes(&addrs, deadline).await;
        self.selector().update_members(&statuses, self.uptime(R::Instant::now()));
    }

    /// Completes initial discovery, starting from the first `status` received. Chooses the cluster,
    /// records its members, and returns the status of one of them.
    ///
    /// # Errors
    /// Fails if the addresses belong to several clusters.
    pub(super) async fn discover(
        &self,
        addr: String,
        status: Status,
        deadline: R::Instant,
    ) -> Result<Status, Error> {
        self.record_node_id(&addr, status.id);
        let non_members = self.selector().non_member_addrs(&addr, &status);
        let mut statuses = vec![(self.reported_cluster(&addr, &status), status)];
        statuses.retain(|found| !self.is_at_reused_ip(found));
        statuses.extend(self.discover_nodes(&non_members, deadline).await);
        self.apply_discovery(&statuses)?;
        let cluster_id = self.current_cluster_id();
        let member = statuses
            .into_iter()
            .find(|(reported, _)| cluster_ids_compatible(reported.cluster_id, cluster_id));
        member
            .map(|(_, status)| status)
            .ok_or_else(|| Error::Unavailable("no member of the client's cluster responded".into()))
    }

    /// Queries all known addresses after one turned out to belong to another cluster. Returns
    /// whether the client switched clusters.
    ///
    /// # Errors
    /// Fails like [`discover`](Self::discover).
    pub(super) async fn rediscover(&self, deadline: R::Instant) -> Result<bool, Error> {
        let mut addrs = self.selector().all_addrs();
        self.selector().tracker.add_entry_addrs(&mut addrs);
        let statuses = self.discover_nodes(&addrs, deadline).await;
        let now = self.uptime(R::Instant::now());
        // Do not switch yet: our leader may be among the nodes that did not respond.
        if statuses.len() < addrs.len() && self.selector().had_leader_recently(now) {
            return Ok(false);
        }
        self.apply_discovery(&statuses)
    }

    /// Refreshes the membership from the node at `addr` in a background task, unless the retry
    /// budget is exhausted.
    pub(super) fn spawn_refresh(&self, addr: &str) {
        // A refresh adds load, so it is charged to the retry budget.
        let has_budget = self.retry_budget().withdraw(self.uptime(R::Instant::now()));
        if !has_budget {
            return;
        }
        let Some(core) = self.weak_self.upgrade() else { return };
        let addr = addr.to_owned();
        spawn::<R>(async move {
            let deadline = R::Instant::now() + core.config.attempt_timeout;
            // On failure, a later request triggers another refresh.
            if let Ok(found) = core.discover_node(&addr, deadline).await
                && cluster_ids_compatible(found.0.cluster_id, core.current_cluster_id())
            {
                drop(core.apply_discovery(&[found]));
            }
            if core.selector().tracker.has_former_cluster() {
                core.look_for_former_cluster().await;
            }
        });
    }

    /// Undoes a switch of clusters that a stale DNS record or a reused IP address has caused.
    /// Otherwise the client would keep using the members that it has discovered since.
    async fn look_for_former_cluster(&self) {
        let mut addrs = self.selector().configured_addrs().to_vec();
        self.selector().tracker.add_entry_addrs(&mut addrs);
        let statuses = addrs.iter().map(|addr| async move {
            if !self.transport.follow_name(&any_node_at(addr)).await {
                return None;
            }
            self.discover_node(addr, R::Instant::now() + self.config.attempt_timeout).await.ok()
        });
        let statuses: Vec<_> = join_all(statuses).await.into_iter().flatten().collect();

        let now = self.uptime(R::Instant::now());
        let mut selector = self.selector();
        let previous_id = selector.tracker.cluster_id();
        if selector.tracker.return_to_former(&reported_clusters(&statuses), now) {
            self.on_switch(previous_id, selector.tracker.cluster_id());
            selector.update_members(&statuses, now);
        }
    }

    /// Tells the caller of a failed request if a cluster that the client has left still responds.
    /// Only a person can know whether that cluster is the right one, or an abandoned one.
    pub(super) fn mention_former_cluster(&self, error: Error) -> Error {
        if !matches!(error, Error::Unavailable(_)) {
            return error;
        }
        let addrs = self.selector().configured_addrs().to_vec();
        let former = addrs.iter().find(|addr| {
            let cluster_id = self.transport.cluster_of(&any_node_at(*addr));
            self.selector().tracker.is_former(cluster_id)
        });
        let Some(addr) = former else { return error };

        let mut reason = error.to_coded();
        reason.text += &format!(
            "; {addr} belongs to a cluster that this client has left. If that is the right \
             cluster, restart the client"
        );
        Error::Unavailable(reason)
    }

    fn is_at_reused_ip(&self, (reported, status): &(ReportedCluster, Status)) -> bool {
        self.selector().tracker.is_at_reused_ip(reported, status)
    }

    /// Fetches the statuses at `addrs` concurrently, omitting the nodes that fail to respond, and
    /// unrelated nodes at the members' IP addresses.
    async fn discover_nodes(
        &self,
        addrs: &[String],
        deadline: R::Instant,
    ) -> Vec<(ReportedCluster, Status)> {
        let statuses = join_all(addrs.iter().map(|addr| self.discover_node(addr, deadline))).await;
        statuses.into_iter().flatten().filter(|found| !self.is_at_reused_ip(found)).collect()
    }

    async fn discover_node(
        &self,
        addr: &str,
        deadline: R::Instant,
    ) -> Result<(ReportedCluster, Status), Error> {
        let status = self.fetch_status(addr, deadline).await?;
        Ok((self.reported_cluster(addr, &status), status))
    }

    /// Combines a node's status with the cluster ID from its handshake.
    fn reported_cluster(&self, addr: &str, status: &Status) -> ReportedCluster {
        let cluster_id = self.transport.cluster_of(&any_node_at(addr));
        let mut reported = ReportedCluster::new(addr, cluster_id, status);
        reported.is_configured = contains_addr(self.selector().configured_addrs(), addr);
        reported
    }

    /// Chooses the cluster and updates its membership. Returns whether the client switched
    /// clusters, in which case the session is discarded.
    fn apply_discovery(&self, statuses: &[(ReportedCluster, Status)]) -> Result<bool, Error> {
        let now = self.uptime(R::Instant::now());
        let mut selector = self.selector();
        let previous_id = selector.tracker.cluster_id();
        let switched = selector.tracker.choose_cluster(&reported_clusters(statuses), now)?;
        if switched {
            self.on_switch(previous_id, selector.tracker.cluster_id());
        }
        selector.update_members(statuses, now);
        Ok(switched)
    }

    /// Discards the session, whose ID the new cluster may have assigned to another client. The
    /// caller holds the selector's lock, so that no request can combine the two.
    fn on_switch(&self, from: ClusterId, to: ClusterId) {
        self.session.reset();
        tracing::warn!(
            from = format_args!("{from:016x}"),
            to = format_args!("{to:016x}"),
            "the client has switched to another cluster with the same name. This is expected \
             after a restore or a forced recovery. Otherwise, check where its addresses lead, \
             and give each cluster a unique name"
        );
    }
}

fn reported_clusters(statuses: &[(ReportedCluster, Status)]) -> Vec<ReportedCluster> {
    statuses.iter().map(|(reported, _)| reported.clone()).collect()
}
