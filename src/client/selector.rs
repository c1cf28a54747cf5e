//! Endpoint selection: chooses the address for each attempt, and the reaction to each failure.
//!
//! [`EndpointSelector`] is shared by a client and its clones. It caches the leader, maps node IDs
//! to addresses, and tracks unreachable and unresponsive addresses. [`ClusterTracker`] holds the
//! cluster ID and the membership, and [`RouteState`] holds the routing state of one request. This
//! module does no I/O: the retry loop passes in each failure and the time (a `Duration` since the
//! client's creation), and acts on the returned [`RetryAction`].
//!
//! A *configured* address comes from the user. An *advertised* address comes from a node, and may
//! be *hidden*: not routable from the client because of NAT, a firewall or a load balancer. A
//! *round* is one pass over all addresses.
//!
//! # Invariants
//!
//! - There is always an address to try. Circuit breakers only affect the order; if all are open,
//!   the least recently failed address is next.
//! - No address is tried twice in a round, except a redirect target or a load balancer.
//!   Unresponsive nodes and [suspects](super::detector) come last.
//! - A request follows at most [`REDIRECTS_MAX`] redirects, so two nodes that name each other as
//!   leader cannot trap it in a loop.
//! - Configured addresses come before advertised ones, which may be hidden.
//! - If the leader has failed since its last response, the client asks another node to forward its
//!   commands, and probes the leader in the background.
//! - If all members appear hidden, a configured address is assumed to be a load balancer. If a
//!   request sent to it gets no response, the client retries the balancer before it tries each
//!   hidden member, because the balancer may pick another node.
//! - Memory use is bounded, however many addresses the nodes advertise.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    breaker::CircuitBreakers,
    cluster_tracker::{ClusterTracker, ReportedCluster, contains_addr},
    detector::{FailureDetector, TRACKED_ADDRS_MAX, VERDICT_TTL},
    election::ElectionTracker,
    request::{AttemptFailure, Delivery, RouteTarget},
};
use crate::{
    error::{Error, ErrorCode},
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
    status::strong::Status,
    transport::{RpcError, cluster_ids_compatible},
    types::ids::{ClusterId, NodeId},
};

/// The number of redirects that a request follows without backoff or retry budget. One is typical,
/// or two after a failover.
const REDIRECTS_MAX: u32 = 4;

/// Selects endpoints, based on what all of a client's requests have learned about the cluster.
#[derive(Debug)]
pub(super) struct EndpointSelector {
    /// The configured addresses, in the user's order. Never empty.
    configured_addrs: Vec<String>,
    /// The configured address of each node identified so far. Used in place of its advertised
    /// address, which may be hidden.
    addr_by_node: BTreeMap<NodeId, String>,
    /// The address to try first: the leader's or, while the leader is unknown, that of a node that
    /// responded. In eventual mode, that of the last node to respond.
    preferred_addr: Option<String>,
    /// The address that serves this client's change feeds, until a request to it fails.
    pub(super) feed_addr: Option<String>,
    /// Circuit breakers for addresses to which requests could not be sent.
    unreachable: CircuitBreakers,
    /// Circuit breakers for addresses that accepted a request but did not respond.
    unresponsive: CircuitBreakers,
    /// When each address last responded.
    last_response_at: BTreeMap<String, Duration>,
    /// The cluster's ID and membership.
    pub(super) tracker: ClusterTracker,
    pub(super) elections: ElectionTracker,
    pub(super) detector: FailureDetector,
    /// Until this time, nodes are asked to forward commands to the leader.
    forward_until: Duration,
    /// The address of an unreachable leader that has yet to be probed.
    bypassed_leader: Option<String>,
}

/// The routing state of one request.
#[derive(Debug)]
pub(super) struct RouteState {
    pub(super) target: RouteTarget,
    /// Whether the request avoids nodes without a quorum, as well as silent ones.
    pub(super) needs_quorum: bool,
    /// The addresses that have failed in this round.
    tried: BTreeSet<String>,
    /// When the current attempt started.
    pub(super) attempt_started: Duration,
    /// In the first round, failover needs no backoff because the other nodes are still untried.
    is_first_round: bool,
    /// The number of redirects followed so far.
    redirects: u32,
    /// The leader's ID and advertised address from the last redirect, if that address is not a
    /// configured one.
    advertised_leader: Option<(NodeId, String)>,
    /// Addresses that will reject this client until an operator changes the configuration.
    permanent_failures: BTreeSet<String>,
    /// Whether an address belonged to another cluster, and rediscovery has not run since.
    saw_other_cluster: bool,
    /// The last configured address that did not respond to this request, although it has responded
    /// before. It may be a load balancer that picked a failed node.
    suspected_balancer: Option<String>,
    /// Whether the current attempt is a retry of `suspected_balancer`.
    is_retrying_balancer: bool,
    /// How the current attempt is delivered.
    pub(super) delivery: Delivery,
}

/// What a request does after a failed attempt.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RetryAction {
    /// Give up, because retrying cannot help.
    Stop,
    /// Follow a redirect, without backoff or retry budget.
    Redirect,
    /// Try the next address without backoff.
    Failover,
    /// Like `Failover`, but not charged to the retry budget: the failed attempt got no response,
    /// and the next address has no recorded failures.
    FreeFailover,
    /// Retry after a backoff delay.
    Backoff,
    /// The leader, given by its ID and advertised address, is unreachable. Look for its node ID at
    /// the configured addresses, then retry.
    ResolveLeader(NodeId, String),
    /// An address now belongs to another cluster. Rediscover which cluster to use, then retry.
    Rediscover,
}

impl RouteState {
    pub(super) fn new(target: RouteTarget) -> Self {
        Self {
            target,
            needs_quorum: false,
            tried: BTreeSet::new(),
            attempt_started: Duration::ZERO,
            is_first_round: true,
            redirects: 0,
            advertised_leader: None,
            permanent_failures: BTreeSet::new(),
            saw_other_cluster: false,
            suspected_balancer: None,
            is_retrying_balancer: false,
            delivery: Delivery::Direct,
        }
    }
}

impl EndpointSelector {
    /// # Panics
    /// Panics if `addrs` is empty.
    pub(super) fn new(addrs: Vec<String>) -> Self {
        assert!(!addrs.is_empty(), "a client needs an address");
        Self {
            configured_addrs: addrs,
            addr_by_node: BTreeMap::new(),
            preferred_addr: None,
            feed_addr: None,
            unreachable: CircuitBreakers::default(),
            unresponsive: CircuitBreakers::default(),
            last_response_at: BTreeMap::new(),
            tracker: ClusterTracker::default(),
            elections: ElectionTracker::default(),
            detector: FailureDetector::default(),
            forward_until: Duration::ZERO,
            bypassed_leader: None,
        }
    }

    /// Returns the ID of the cluster that a request must go to, or 0 if it is not known yet.
    pub(super) fn cluster_id(&self, target: RouteTarget) -> u64 {
        match target {
            RouteTarget::LeaderOf(cluster_id) if cluster_id != 0 => cluster_id,
            _ => self.tracker.cluster_id(),
        }
    }

    /// Returns all usable addresses, configured ones first.
    pub(super) fn all_addrs(&self) -> Vec<String> {
        self.known_addrs().map(str::to_owned).collect()
    }

    /// Like [`all_addrs`](Self::all_addrs), but with the preferred address first.
    pub(super) fn addrs_by_preference(&self) -> Vec<String> {
        let mut addrs = self.all_addrs();
        addrs.sort_by_key(|addr| Some(addr) != self.preferred_addr.as_ref());
        addrs
    }

    /// Returns whether commands should be forwarded because the client cannot reach the leader.
    pub(super) fn is_forwarding(&self, now: Duration) -> bool {
        now < self.forward_until
    }

    /// Returns whether `addr` has failed and has never responded.
    fn has_only_failed(&self, addr: &str) -> bool {
        !self.has_no_failures(addr) && !self.last_response_at.contains_key(addr)
    }

    /// Returns whether `addr` is only advertised, not configured, and has never responded.
    fn may_be_hidden(&self, addr: &str) -> bool {
        !self.configured_addrs.iter().any(|configured| configured == addr)
            && !self.last_response_at.contains_key(addr)
    }

    /// Returns the advertised addresses that have neither responded nor failed a probe.
    pub(super) fn untested_addrs(&self) -> Vec<String> {
        let mut addrs = self.all_addrs();
        addrs.retain(|addr| self.may_be_hidden(addr) && !self.detector.is_silent(addr));
        addrs
    }

    /// Returns the addresses to probe now that a request has picked `chosen`. Nodes that the request
    /// would not use even if they were healthy are left alone.
    pub(super) fn due_probes(
        &mut self,
        route: &RouteState,
        chosen: &str,
        now: Duration,
    ) -> Vec<String> {
        let mut due = Vec::from_iter(self.bypassed_leader.take());
        for addr in self.preference_order(route) {
            if self.detector.is_probe_due(addr, now) {
                due.push(addr.to_owned());
            }
            if addr == chosen && !self.avoids(route, addr) {
                break;
            }
        }
        due
    }

    /// Returns whether the failure detector expects `addr` to fail this request.
    fn avoids(&self, route: &RouteState, addr: &str) -> bool {
        if route.needs_quorum {
            self.detector.is_suspect(addr)
        } else {
            self.detector.is_silent(addr) || self.detector.is_empty(addr)
        }
    }

    /// Chooses the address for a request's next attempt, starting a new round if necessary.
    pub(super) fn pick(&mut self, route: &mut RouteState, now: Duration) -> String {
        // Retry the suspected load balancer in place of a hidden member, but only on every other
        // attempt, in case the balancer itself is hung.
        let balancer = match &route.suspected_balancer {
            Some(addr) if !route.is_retrying_balancer && self.is_next_hidden(route, now) => {
                Some(addr.clone())
            }
            _ => None,
        };
        route.is_retrying_balancer = balancer.is_some();

        let chosen = balancer.or_else(|| self.next_untried(route, now).map(str::to_owned));
        let addr = chosen.unwrap_or_else(|| {
            // No address is left in this round, so start the next one.
            route.tried.clear();
            route.is_first_round = false;
            let oldest_failure =
                || self.unreachable.least_recently_failed(self.preference_order(route));
            let addr = self.next_untried(route, now).or_else(oldest_failure);
            addr.expect("invariant: there is an address").to_owned()
        });

        self.unreachable.on_attempt(&addr, now);
        self.unresponsive.on_attempt(&addr, now);
        route.attempt_started = now;
        addr
    }

    /// Returns an address that is untried in this round and not blocked as unreachable.
    /// Unresponsive addresses come last.
    fn next_untried(&self, route: &RouteState, now: Duration) -> Option<&str> {
        let reachable = |addr: &&str| {
            !route.tried.contains(*addr) && self.unreachable.allows_request(addr, now)
        };
        let mut candidates =
            self.preference_order(route).filter(|addr| self.is_candidate(route, addr, now));
        match candidates.next() {
            // The suspect may be a load balancer, so do not trade it for a hidden member.
            Some(suspect) if self.avoids(route, suspect) => candidates
                .find(|addr| !self.avoids(route, addr) && !self.may_be_hidden(addr))
                .or(Some(suspect)),
            Some(best) => Some(best),
            None => self.preference_order(route).find(reachable),
        }
    }

    /// Returns whether `addr` is untried in this round and is expected to respond.
    fn is_candidate(&self, route: &RouteState, addr: &str, now: Duration) -> bool {
        self.unreachable.allows_request(addr, now)
            && self.unresponsive.allows_request(addr, now)
            && !route.tried.contains(addr)
    }

    /// Returns the addresses in order of preference for this request.
    fn preference_order(&self, route: &RouteState) -> impl Iterator<Item = &str> {
        let preferred = match route.target {
            RouteTarget::Nearest => None,
            RouteTarget::FeedNode => self.feed_addr.as_deref().or(self.preferred_addr.as_deref()),
            _ => self.preferred_addr.as_deref(),
        };
        preferred.into_iter().chain(self.known_addrs())
    }

    /// Chooses a healthy node for the change feeds, unless they have one. The choice is random, so
    /// that the feeds of many clients spread over the nodes.
    pub(super) fn choose_feed_addr(&mut self, random_below: impl FnOnce(u64) -> u64) {
        if self.feed_addr.is_some() {
            return;
        }
        let healthy = self.known_addrs().filter(|addr| {
            self.has_no_failures(addr)
                && !self.detector.is_suspect(addr)
                && !self.may_be_hidden(addr)
        });
        let healthy = Vec::from_iter(healthy);
        let chosen = usize::try_from(random_below(healthy.len() as u64)).unwrap_or(0);
        self.feed_addr = healthy.get(chosen).map(|addr| (*addr).to_owned());
    }

    /// Returns the configured addresses, followed by the advertised ones.
    fn known_addrs(&self) -> impl Iterator<Item = &str> {
        // Skip the advertised address of a node whose configured address works.
        let has_working_addr =
            |node: u64| self.addr_by_node.get(&node).is_some_and(|addr| self.has_no_failures(addr));
        let discovered =
            self.tracker.discovered().filter(move |(node, _)| !has_working_addr(*node));
        self.configured_addrs.iter().map(String::as_str).chain(discovered.map(|(_, addr)| addr))
    }

    /// Prefers `addr` from now on. Its node executed a command, so it is the leader, or it served a
    /// request in eventual mode. Also records that the cluster has a leader.
    pub(super) fn set_preferred(&mut self, addr: &str, now: Duration) {
        self.tracker.on_leader_seen(now);
        if self.preferred_addr.as_deref() != Some(addr) {
            self.preferred_addr = Some(addr.to_owned());
        }
    }

    /// Prefers `addr` unless an address is preferred already. Any node can serve a read, so a
    /// successful read does not identify the leader. Also records that the cluster has a leader.
    pub(super) fn set_preferred_if_unset(&mut self, addr: &str, now: Duration) {
        self.tracker.on_leader_seen(now);
        if self.preferred_addr.is_none() {
            self.preferred_addr = Some(addr.to_owned());
        }
    }

    /// Records a response from `addr`, even an error response.
    pub(super) fn on_response(&mut self, addr: &str, now: Duration) {
        self.unreachable.on_success(addr);
        self.unresponsive.on_success(addr);
        self.detector.on_response(addr);
        if let Some(last_response) = self.last_response_at.get_mut(addr) {
            *last_response = now;
            return;
        }
        if self.last_response_at.len() == TRACKED_ADDRS_MAX {
            self.last_response_at.clear();
        }
        self.last_response_at.insert(addr.to_owned(), now);
    }

    /// Counts `addrs` as unresponsive, because another node responded while they were still
    /// pending.
    pub(super) fn mark_unresponsive(&mut self, addrs: &BTreeSet<String>, now: Duration) {
        addrs.iter().for_each(|addr| self.unresponsive.on_failure(addr, now));
    }

    /// Records that `node_id` listens at `addr`, if that is a configured address.
    pub(super) fn record_node_id(&mut self, addr: &str, node_id: NodeId) {
        if self.configured_addrs.iter().any(|known| known == addr) {
            self.addr_by_node.retain(|_, known| known != addr);
            self.addr_by_node.insert(node_id, addr.to_owned());
        }
    }

    /// Forgets which node is at `addr`, because the next connection goes to another.
    pub(super) fn forget_node_at(&mut self, addr: &str) {
        self.addr_by_node.retain(|_, known| known != addr);
    }

    pub(super) fn configured_addrs(&self) -> &[String] {
        &self.configured_addrs
    }

    /// Returns the configured addresses whose node ID is unknown.
    pub(super) fn unidentified_addrs(&self) -> Vec<String> {
        let known: BTreeSet<_> = self.addr_by_node.values().collect();
        self.configured_addrs.iter().filter(|addr| !known.contains(addr)).cloned().collect()
    }

    /// Returns the configured addresses that are missing from the membership reported by `addr`,
    /// and so may belong to another cluster. Skips addresses with recorded failures. Returns
    /// nothing once the cluster has been chosen.
    pub(super) fn non_member_addrs(&self, addr: &str, status: &Status) -> Vec<String> {
        if self.tracker.is_cluster_chosen {
            return Vec::new();
        }
        let members = status.voters.values().chain(status.learners.values());
        let members: Vec<String> = members.map(|member| member.addr.clone()).collect();
        self.configured_addrs
            .iter()
            .filter(|configured| {
                *configured != addr
                    && self.has_no_failures(configured)
                    && !contains_addr(&members, configured)
            })
            .cloned()
            .collect()
    }

    /// Updates the membership from status responses, ignoring those of other clusters.
    pub(super) fn update_members(&mut self, statuses: &[(ReportedCluster, Status)], now: Duration) {
        let cluster_id = self.tracker.cluster_id();
        let same_cluster = statuses
            .iter()
            .filter(|(reported, _)| cluster_ids_compatible(reported.cluster_id, cluster_id));
        // The node with the most up-to-date log has the latest membership.
        let newest = same_cluster.max_by_key(|(_, status)| (status.term, status.last_log_index));
        if let Some((_, status)) = newest {
            self.tracker.update(status, &self.configured_addrs, now);
        }
    }

    /// Adds the members that a node of the cluster `cluster_id` names, unless that is another cluster.
    pub(super) fn add_members(&mut self, cluster_id: ClusterId, status: &Status) {
        if cluster_ids_compatible(cluster_id, self.tracker.cluster_id()) {
            self.tracker.add_members(status, &self.configured_addrs);
        }
    }

    /// Returns whether a membership refresh is due and, if so, schedules the next one.
    pub(super) fn try_start_refresh(&mut self, now: Duration) -> bool {
        self.tracker.try_start_refresh(now)
    }

    pub(super) fn had_leader_recently(&self, now: Duration) -> bool {
        self.tracker.had_leader_recently(now)
    }

    /// Records a failed attempt at `addr` and decides what the request does next.
    pub(super) fn on_failure(
        &mut self,
        route: &mut RouteState,
        addr: &str,
        failure: &AttemptFailure,
        now: Duration,
    ) -> RetryAction {
        route.tried.insert(addr.to_owned());
        if route.target == RouteTarget::FeedNode {
            self.feed_addr.take_if(|feed_addr| feed_addr == addr);
        }
        if self.cluster_id(route.target) != self.tracker.cluster_id() {
            // The client has switched clusters, but this request is bound to the old one.
            return RetryAction::Stop;
        }

        let error = match failure {
            AttemptFailure::Transport(error) => {
                let action = self.on_no_response(route, addr, error, now);
                // If an address belonged to another cluster, rediscover once no promising address
                // is left. An address that may be hidden could use up a full attempt timeout.
                let has_promising_addr = match action {
                    RetryAction::Stop => return action,
                    RetryAction::Backoff => false,
                    _ => {
                        self.next_untried(route, now).is_some_and(|next| !self.may_be_hidden(next))
                    }
                };
                let needs_rediscovery =
                    !has_promising_addr && std::mem::take(&mut route.saw_other_cluster);
                return if needs_rediscovery { RetryAction::Rediscover } else { action };
            }
            AttemptFailure::Response(error) => error,
        };

        self.on_response(addr, now);
        match error {
            Error::TooLarge(_) | Error::Refused(_) => RetryAction::Stop,
            Error::NotYet(_) if !error.is_retryable() => RetryAction::Stop,
            error if error.is_applied_without_response() => RetryAction::Stop,
            // In eventual mode (`AnyNode`), another node may still know the session.
            Error::SessionExpired if route.target != RouteTarget::AnyNode => RetryAction::Stop,
            // A local read has reached a node that has never had any data.
            Error::Unavailable(_)
                if route.target == RouteTarget::Nearest
                    && !route.needs_quorum
                    && error.code() == ErrorCode::NoLeader =>
            {
                self.failover_or_backoff(route, now)
            }
            _ if route.target == RouteTarget::Nearest => RetryAction::Stop,
            Error::NotLeader { leader: Some((leader_id, advertised_addr)) } => {
                if self.follow_redirect(route, addr, *leader_id, advertised_addr, now) {
                    return RetryAction::Redirect;
                }
                self.clear_preferred(addr);
                RetryAction::Backoff
            }
            Error::NotLeader { leader: None } | Error::Unknown(_) | Error::Stopped(_) => {
                self.clear_preferred(addr);
                RetryAction::Backoff
            }
            // The node did not catch up in time, and any other node can serve a read or a long poll.
            Error::Unavailable(_) if error.code() == ErrorCode::Deadline => {
                self.clear_preferred(addr);
                RetryAction::Backoff
            }
            Error::Overloaded(_)
            | Error::Unavailable(_)
            | Error::NotYet(_)
            | Error::SessionExpired => {
                if route.target == RouteTarget::AnyNode {
                    // Another node may be able to accept the request.
                    return self.failover_or_backoff(route, now);
                }
                // Stay with a busy leader, because the other nodes would only redirect to it.
                if self.preferred_addr.as_deref() == Some(addr) {
                    route.tried.remove(addr);
                }
                RetryAction::Backoff
            }
        }
    }

    /// Handles an attempt that received no response.
    fn on_no_response(
        &mut self,
        route: &mut RouteState,
        addr: &str,
        error: &RpcError,
        now: Duration,
    ) -> RetryAction {
        if !error.was_sent() {
            return self.on_not_sent(route, addr, error, now);
        }
        self.clear_preferred(addr);

        // The request was sent, so the address is reachable even though no response arrived.
        self.unreachable.on_success(addr);
        if self.last_response_at.contains_key(addr)
            && self.configured_addrs.iter().any(|configured| configured == addr)
        {
            route.suspected_balancer = Some(addr.to_owned());
        }

        if self
            .last_response_at
            .get(addr)
            .is_some_and(|last_response| *last_response > route.attempt_started)
        {
            // The node has responded to other requests meanwhile, so it is only slow. Shifting its
            // load to the other nodes would not help.
            return RetryAction::Backoff;
        }

        self.unresponsive.on_failure(addr, now);
        match route.advertised_leader.take() {
            // A firewall may be silently dropping traffic to the advertised address.
            Some((leader_id, advertised_addr))
                if advertised_addr == addr && self.has_only_failed(addr) =>
            {
                RetryAction::ResolveLeader(leader_id, advertised_addr)
            }
            _ => self.free_failover_or_backoff(route, now),
        }
    }

    /// Handles an attempt that failed before its request was sent.
    fn on_not_sent(
        &mut self,
        route: &mut RouteState,
        addr: &str,
        error: &RpcError,
        now: Duration,
    ) -> RetryAction {
        let was_leader = self.preferred_addr.as_deref() == Some(addr);
        self.clear_preferred(addr);
        self.unreachable.on_failure(addr, now);
        if was_leader {
            self.tracker.request_refresh();
        }
        if matches!(error.code, ErrorCode::Unknown | ErrorCode::Deadline) {
            // The connection attempt timed out or failed for no known reason, so the host may
            // be down. Stop treating it as a load balancer, or each retry would time out too.
            route.suspected_balancer.take_if(|balancer| balancer == addr);
        }

        route.saw_other_cluster |= error.code == ErrorCode::OtherCluster;
        let needs_leader = matches!(route.target, RouteTarget::Leader | RouteTarget::LeaderOf(_));
        if was_leader && needs_leader && error.code == ErrorCode::Full {
            // The leader is at its connection limit, and the others would only redirect to it.
            return RetryAction::Stop;
        }

        if error.code.is_permanent() {
            route.permanent_failures.insert(addr.to_owned());
            // Give up only in the second round, because a load balancer may pick a correctly
            // configured node next time.
            let all_permanent =
                self.known_addrs().all(|known| route.permanent_failures.contains(known));
            if all_permanent && !route.is_first_round {
                return RetryAction::Stop;
            }
        }

        match route.advertised_leader.take() {
            Some((leader_id, advertised_addr)) if advertised_addr == addr => {
                RetryAction::ResolveLeader(leader_id, advertised_addr)
            }
            _ => self.free_failover_or_backoff(route, now),
        }
    }

    /// Returns whether the next address is probably hidden behind a load balancer, so that trying
    /// it would waste a full attempt timeout. That is assumed if:
    ///
    /// - it is an advertised address other than the preferred one,
    /// - no advertised address has ever responded, and
    /// - at least one advertised address has failed.
    fn is_next_hidden(&self, route: &RouteState, now: Duration) -> bool {
        let is_hidden = |addr| self.may_be_hidden(addr) && self.has_only_failed(addr);
        let is_not_leader = |next: &str| self.preferred_addr.as_deref() != Some(next);
        self.next_untried(route, now)
            .is_some_and(|next| self.may_be_hidden(next) && is_not_leader(next))
            && self.known_addrs().any(is_hidden)
            && self
                .last_response_at
                .keys()
                .all(|responder| self.configured_addrs.contains(responder))
    }

    /// Like `failover_or_backoff`, but waives the retry budget if the next address has no failures.
    fn free_failover_or_backoff(&self, route: &RouteState, now: Duration) -> RetryAction {
        match self.failover_or_backoff(route, now) {
            RetryAction::Failover
                if self.next_untried(route, now).is_some_and(|next| self.has_no_failures(next)) =>
            {
                RetryAction::FreeFailover
            }
            next => next,
        }
    }

    /// Returns whether `addr` has no recorded failures.
    fn has_no_failures(&self, addr: &str) -> bool {
        !self.unreachable.has_failures(addr) && !self.unresponsive.has_failures(addr)
    }

    /// Fails over immediately in the first round if a promising address is left, or else backs off.
    fn failover_or_backoff(&self, route: &RouteState, now: Duration) -> RetryAction {
        let can_fail_over = route.is_first_round
            && self.preference_order(route).any(|addr| self.is_candidate(route, addr, now));
        if can_fail_over { RetryAction::Failover } else { RetryAction::Backoff }
    }

    /// Handles a redirect from the node at `from`, given the leader's ID and advertised address. If
    /// the leader is unreachable, starts forwarding commands through other nodes instead. Returns
    /// `false` if the redirect cannot be followed.
    pub(super) fn follow_redirect(
        &mut self,
        route: &mut RouteState,
        from: &str,
        leader_id: NodeId,
        advertised_addr: &str,
        now: Duration,
    ) -> bool {
        // A node does not redirect to itself, so if the leader maps to `from`, that mapping is
        // stale.
        let is_mapping_stale = self.addr_by_node.get(&leader_id).is_some_and(|known| known == from);
        if is_mapping_stale {
            self.addr_by_node.remove(&leader_id);
        }

        let is_configured = self.configured_addrs.iter().any(|known| known == advertised_addr);
        let addr = self.leader_addr(leader_id, advertised_addr).to_owned();
        // After a stale mapping, the leader may be at another configured address.
        let may_have_moved = is_mapping_stale && self.configured_addrs.len() > 1;

        // Injected bug: never fall back to forwarding.
        if self.is_leader_unreachable(leader_id, advertised_addr)
            && !may_have_moved
            && !bug_injected(Bug::NotPassedOn)
        {
            return self.start_forwarding(route, from, addr, now);
        }

        if route.redirects == REDIRECTS_MAX
            || addr == from
            || !self.unreachable.allows_request(&addr, now)
        {
            return false;
        }

        if !is_configured && !self.addr_by_node.contains_key(&leader_id) {
            self.tracker.on_redirect(leader_id);
        }
        route.redirects += 1;
        route.tried.remove(&addr);
        route.advertised_leader =
            (addr == advertised_addr && !is_configured).then(|| (leader_id, addr.clone()));
        self.preferred_addr = Some(addr);
        true
    }

    /// Has commands forwarded for a while, by the node at `from` if it responds. The next redirect
    /// after that decides anew. Returns whether the request may retry at once.
    fn start_forwarding(
        &mut self,
        route: &mut RouteState,
        from: &str,
        leader_addr: String,
        now: Duration,
    ) -> bool {
        self.forward_until = now + VERDICT_TTL;
        self.bypassed_leader = Some(leader_addr);
        if route.redirects == REDIRECTS_MAX {
            return false;
        }

        route.redirects += 1;
        if self.has_no_failures(from) {
            route.tried.remove(from);
            self.preferred_addr = Some(from.to_owned());
        } else {
            route.tried.retain(|tried| !self.configured_addrs.contains(tried));
        }
        true
    }

    /// Returns whether the leader is a suspect, or has failed since its last response.
    pub(super) fn is_leader_unreachable(&self, leader_id: NodeId, advertised_addr: &str) -> bool {
        let addr = self.leader_addr(leader_id, advertised_addr);
        !self.has_no_failures(addr) || self.detector.is_suspect(addr)
    }

    /// Returns the leader's configured address if it has one, and otherwise its advertised one.
    fn leader_addr<'a>(&'a self, leader_id: NodeId, advertised_addr: &'a str) -> &'a str {
        let is_configured = self.configured_addrs.iter().any(|known| known == advertised_addr);
        match self.addr_by_node.get(&leader_id) {
            Some(known) if !is_configured => known,
            _ => advertised_addr,
        }
    }

    /// Stops preferring `addr`, if it is the preferred address.
    fn clear_preferred(&mut self, addr: &str) {
        if self.preferred_addr.as_deref() == Some(addr) {
            self.preferred_addr = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;
    use crate::client::request::any_node_at;

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn three_nodes() -> EndpointSelector {
        EndpointSelector::new(["a", "b", "c"].map(str::to_owned).to_vec())
    }

    fn not_sent() -> AttemptFailure {
        AttemptFailure::Transport(RpcError::not_sent(
            &any_node_at("a"),
            ErrorCode::Unknown.with_message(""),
        ))
    }

    fn hung_up() -> AttemptFailure {
        AttemptFailure::Transport(RpcError::not_sent(
            &any_node_at("a"),
            ErrorCode::HungUp.with_message(""),
        ))
    }

    fn redirect(node: u64, addr: &str) -> AttemptFailure {
        AttemptFailure::Response(Error::NotLeader { leader: Some((node, addr.to_owned())) })
    }

    /// Returns a selector whose only address is a follower's, after it failed to reach the leader.
    fn behind_a_balancer() -> (EndpointSelector, RouteState) {
        let (mut selector, mut route) =
            (EndpointSelector::new(vec!["a".into()]), RouteState::new(RouteTarget::Leader));
        assert_eq!(
            selector.on_failure(&mut route, "a", &redirect(2, "b"), ms(0)),
            RetryAction::Redirect
        );
        assert_eq!(
            selector.on_failure(&mut route, "b", &not_sent(), ms(0)),
            RetryAction::ResolveLeader(2, "b".into())
        );
        assert!(
            selector.follow_redirect(&mut route, "b", 2, "b", ms(0))
                && selector.is_forwarding(ms(0))
        );
        assert_eq!(selector.pick(&mut route, ms(0)), "a");
        (selector, route)
    }

    /// Returns a selector that was configured with `a` and has discovered three members, of which
    /// `d` was unreachable.
    fn with_hidden_members() -> EndpointSelector {
        let mut selector = EndpointSelector::new(vec!["a".into()]);
        selector.tracker.set_discovered(&["b", "c", "d"]);
        selector.on_response("a", ms(0));
        selector.unreachable.on_failure("d", ms(0));
        selector
    }

    /// Returns the first `N` attempts of a request. Address `a` loses the first attempt and fails
    /// the following ones with `later`.
    fn attempts_after_lost_request<const N: usize>(
        mut selector: EndpointSelector,
        later: Option<&AttemptFailure>,
    ) -> [(String, RetryAction); N] {
        let lost = AttemptFailure::Transport(RpcError::lost(&any_node_at("a"), String::new()));
        let (mut route, mut first) = (RouteState::new(RouteTarget::Leader), Some(lost.clone()));
        [(); N].map(|()| {
            let addr = selector.pick(&mut route, ms(1));
            let failure = match addr.as_str() {
                "a" => first.take().or(later.cloned()).unwrap_or(lost.clone()),
                _ => not_sent(),
            };
            let next = selector.on_failure(&mut route, &addr, &failure, ms(1));
            (addr, next)
        })
    }

    /// After a connection to the load balancer breaks, the client must not wait for every
    /// firewalled member to time out before it reconnects.
    #[test]
    fn balancer_is_retried_before_each_hidden_member() {
        let no_leader = AttemptFailure::Response(Error::NotLeader { leader: None });
        for later in [None, Some(hung_up()), Some(no_leader)] {
            let tried = attempts_after_lost_request(with_hidden_members(), later.as_ref())
                .map(|(addr, _)| addr);
            assert_eq!(tried, ["a", "a", "b", "a", "c", "a"]);
        }
    }

    /// When the only configured node dies with many requests in flight, retrying it must not
    /// exhaust the budget that they need to fail over.
    #[test]
    fn balancer_retry_uses_no_budget() {
        let actions = attempts_after_lost_request(with_hidden_members(), Some(&hung_up()))
            .map(|(_, next)| next);
        assert_eq!(actions, [RetryAction::FreeFailover, RetryAction::FreeFailover]);
    }

    #[test]
    fn timed_out_balancer_is_retried_once() {
        let tried = attempts_after_lost_request(with_hidden_members(), Some(&not_sent()));
        assert_eq!(tried.map(|(addr, _)| addr), ["a", "a", "b", "c"]);
    }

    #[test]
    fn reachable_member_rules_out_balancer() {
        let mut selector = with_hidden_members();
        selector.on_response("c", ms(0));
        selector.set_preferred("a", ms(0));
        let tried: [_; 3] = attempts_after_lost_request(selector, None).map(|(addr, _)| addr);
        assert!(tried[0] == "a" && tried[1..].iter().all(|addr| addr != "a"), "{tried:?}");
    }

    /// Forwarding must expire, because the leader may only have been restarting.
    #[test]
    fn forwarding_expires() {
        let ((mut selector, _), mut route) =
            (behind_a_balancer(), RouteState::new(RouteTarget::Leader));
        assert_eq!(selector.due_probes(&route, "a", ms(0)), ["b"]);
        selector.on_response("b", ms(1));
        assert_eq!(
            selector.on_failure(&mut route, "a", &redirect(2, "b"), VERDICT_TTL),
            RetryAction::Redirect
        );
        assert_eq!(
            (selector.is_forwarding(VERDICT_TTL), selector.pick(&mut route, VERDICT_TTL)),
            (false, "b".into())
        );
    }

    /// Two nodes may redirect to each other after a partition. That must not cause a busy loop.
    #[test]
    fn redirects_are_bounded() {
        let (mut selector, mut route) = (three_nodes(), RouteState::new(RouteTarget::Leader));
        let mut actions = Vec::new();
        for _ in 0..6 {
            let addr = selector.pick(&mut route, ms(0));
            let other = if addr == "a" { redirect(2, "b") } else { redirect(1, "a") };
            actions.push(selector.on_failure(&mut route, &addr, &other, ms(0)));
        }
        assert_eq!(
            actions[..4],
            [
                RetryAction::Redirect,
                RetryAction::Redirect,
                RetryAction::Redirect,
                RetryAction::Redirect
            ]
        );
        assert_eq!(actions[4..], [RetryAction::Backoff, RetryAction::Backoff]);
    }

    /// In eventual mode, one node's temporary error says nothing about the others, so the client
    /// backs off only after trying them all. It then sticks with the node that accepted the
    /// request.
    #[test]
    fn eventual_mode_fails_over_without_backoff() {
        let (mut selector, mut route) = (three_nodes(), RouteState::new(RouteTarget::AnyNode));
        let transient = |reason: fn(crate::error::CodedError) -> Error| {
            AttemptFailure::Response(reason("".into()))
        };
        assert_eq!(selector.pick(&mut route, ms(0)), "a");
        assert_eq!(
            selector.on_failure(&mut route, "a", &transient(Error::Overloaded), ms(0)),
            RetryAction::Failover
        );
        assert_eq!(selector.pick(&mut route, ms(0)), "b");
        assert_eq!(
            selector.on_failure(&mut route, "b", &transient(Error::NotYet), ms(0)),
            RetryAction::Failover
        );
        assert_eq!(selector.pick(&mut route, ms(0)), "c");
        let expired = AttemptFailure::Response(Error::SessionExpired);
        assert_eq!(selector.on_failure(&mut route, "c", &expired, ms(0)), RetryAction::Backoff);
        selector.set_preferred("b", ms(0));
        assert_eq!(selector.pick(&mut RouteState::new(RouteTarget::AnyNode), ms(0)), "b");
        assert_eq!(selector.pick(&mut RouteState::new(RouteTarget::Nearest), ms(0)), "a");
    }

    /// If an advertised name does not resolve on the client, the client uses that node's configured
    /// address, until the mapping turns out to be stale.
    #[test]
    fn configured_address_overrides_advertised() {
        let (mut selector, mut route) = (three_nodes(), RouteState::new(RouteTarget::Leader));
        assert_eq!(selector.pick(&mut route, ms(0)), "a");
        assert_eq!(
            selector.on_failure(&mut route, "a", &redirect(2, "inner-2"), ms(0)),
            RetryAction::Redirect
        );
        assert_eq!(selector.pick(&mut route, ms(0)), "inner-2");
        let next = selector.on_failure(&mut route, "inner-2", &not_sent(), ms(0));
        assert_eq!(next, RetryAction::ResolveLeader(2, "inner-2".into()));
        assert_eq!(selector.unidentified_addrs(), ["a", "b", "c"]);
        selector.record_node_id("b", 2);
        selector.record_node_id("inner-9", 9);
        assert!(selector.follow_redirect(&mut route, "inner-2", 2, "inner-2", ms(0)));
        assert_eq!(selector.pick(&mut route, ms(0)), "b");
        assert_eq!(selector.unidentified_addrs(), ["a", "c"]);
        assert_eq!(
            selector.on_failure(&mut route, "b", &redirect(2, "inner-2"), ms(0)),
            RetryAction::Redirect
        );
        assert_eq!(selector.pick(&mut route, ms(0)), "inner-2", "b is a different node now");
    }

    /// A dead node listed first must not cost every request a failed call.
    #[test]
    fn unreachable_node_is_skipped() {
        let mut selector = three_nodes();
        for _ in 0..3 {
            let mut route = RouteState::new(RouteTarget::Nearest);
            assert_eq!(selector.pick(&mut route, ms(0)), "a");
            assert_eq!(
                selector.on_failure(&mut route, "a", &not_sent(), ms(0)),
                RetryAction::FreeFailover
            );
            assert_eq!(selector.pick(&mut route, ms(0)), "b");
        }
        assert_eq!(selector.pick(&mut RouteState::new(RouteTarget::Nearest), ms(99)), "b");
        assert_eq!(
            selector.pick(&mut RouteState::new(RouteTarget::Nearest), ms(100)),
            "a",
            "one probes"
        );
        assert_eq!(
            selector.pick(&mut RouteState::new(RouteTarget::Nearest), ms(100)),
            "b",
            "the others do not"
        );
    }

    /// An address with an open breaker is skipped only while a better one exists. If all breakers
    /// are open, the least recently failed address is chosen.
    #[test]
    fn pick_always_returns_an_address() {
        for seed in 0..200 {
            let mut rng = StdRng::seed_from_u64(seed);
            let (mut selector, mut now) = (three_nodes(), ms(0));
            let mut failed_at = BTreeMap::from(["a", "b", "c"].map(|addr| (addr.to_owned(), None)));
            let outage = rng.random_range(50..100);
            for _ in 0..200 {
                let mut route = RouteState::new(RouteTarget::Nearest);
                for _ in 0..rng.random_range(1..6) {
                    now += ms(rng.random_range(0..300));
                    let permitted = |addr: &String| selector.unreachable.allows_request(addr, now);
                    let any_permitted = failed_at.keys().any(permitted);
                    let oldest = failed_at.values().min().copied().flatten();
                    let before: BTreeMap<_, _> =
                        failed_at.keys().map(|addr| (addr.clone(), permitted(addr))).collect();
                    let addr = selector.pick(&mut route, now);
                    if any_permitted {
                        assert!(before[&addr], "seed {seed}: {addr} is open, others are not");
                    } else {
                        assert_eq!(failed_at[&addr], oldest, "seed {seed}: all are open");
                    }
                    if rng.random_range(0..100) < outage {
                        failed_at.insert(addr.clone(), Some(now));
                        selector.on_failure(&mut route, &addr, &not_sent(), now);
                    } else {
                        failed_at.insert(addr.clone(), None);
                        selector.on_response(&addr, now);
                        break;
                    }
                }
            }
        }
    }
}
