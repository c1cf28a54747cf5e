//! Tracks which cluster the client uses, and that cluster's membership.
//!
//! Several clusters can share a name, for example after a restore, so [`ClusterTracker`] tells them
//! apart by cluster ID. It also stores the advertised addresses of members that the user did not
//! configure. It does no I/O: the caller supplies status responses and the time.
//!
//! # Invariants
//!
//! - The client re-enters a cluster that it has left only if that cluster has a leader, and
//!   responds at every address that led to the current one. Silence and empty nodes are no evidence.
//! - Apart from that, the client stays with its cluster as long as that cluster has a leader.
//! - Otherwise, if several clusters have a leader, none is chosen, because the user has mixed up
//!   their addresses.
//! - A member's advertised IP address never leads to another cluster, unless that member has
//!   itself been force-recovered.
//! - Only the members in the latest refresh are stored, with those that a node without a quorum has
//!   named since, up to [`MEMBERS_MAX`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use super::detector::Verdict;
use crate::{
    config::address::are_equivalent,
    error::{Error, ErrorCode},
    status::strong::{QUORUM_ACK_TIMEOUT, Role, Status},
    types::ids::{ClusterId, DiskId, NodeId},
};

/// The maximum number of discovered members to store.
const MEMBERS_MAX: usize = 64;

/// The maximum number of clusters that the client remembers having left.
const FORMER_CLUSTERS_MAX: usize = 8;

/// Bounds of an active client's membership refresh interval. The interval resets after a change,
/// because more changes often follow, and then doubles.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(100);
const REFRESH_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// How long the client waits for its cluster to elect a leader before it may switch to another.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(10);

/// The client's view of its cluster's identity and membership.
#[derive(Debug)]
pub(super) struct ClusterTracker {
    /// The random ID that the cluster chose at bootstrap, or 0 if it is not known yet.
    cluster_id: ClusterId,
    /// The clusters that the client has left, oldest first.
    former_ids: Vec<ClusterId>,
    /// The configured addresses that have led to this cluster. If the client switched to it without
    /// one, also the advertised addresses through which it did.
    entry_addrs: BTreeSet<String>,
    /// The members' disk IDs.
    member_disks: BTreeSet<DiskId>,
    /// The members' advertised addresses by node ID, excluding configured ones.
    discovered_addrs: BTreeMap<NodeId, String>,
    /// When the cluster was last known to have a leader.
    leader_seen_at: Duration,
    /// When the next membership refresh is due.
    refresh_at: Duration,
    refresh_interval: Duration,
    /// Whether `choose_cluster` has succeeded, so that the configured addresses need not be checked
    /// for other clusters again.
    pub(super) is_cluster_chosen: bool,
}

/// What one node reports about its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReportedCluster {
    pub(super) addr: String,
    /// The cluster ID, or 0 if the node did not report one.
    pub(super) cluster_id: ClusterId,
    /// Whether the cluster has a leader.
    pub(super) has_leader: bool,
    /// Whether the node has no data. It may report a cluster ID all the same.
    is_empty: bool,
    /// Whether the user has configured `addr`.
    pub(super) is_configured: bool,
}

impl ReportedCluster {
    pub(super) fn new(addr: &str, cluster_id: ClusterId, status: &Status) -> Self {
        let has_leader = match status.role {
            Role::Leader => status.leads_a_quorum(QUORUM_ACK_TIMEOUT),
            _ => status.leader.is_some(),
        };
        let is_empty = Verdict::from_status(status) == Verdict::Empty;
        Self { addr: addr.to_owned(), cluster_id, has_leader, is_empty, is_configured: true }
    }

    fn is_member_of(&self, cluster_id: ClusterId) -> bool {
        self.cluster_id == cluster_id && !self.is_empty
    }
}

impl Default for ClusterTracker {
    fn default() -> Self {
        Self {
            cluster_id: 0,
            former_ids: Vec::new(),
            entry_addrs: BTreeSet::new(),
            member_disks: BTreeSet::new(),
            discovered_addrs: BTreeMap::new(),
            leader_seen_at: Duration::ZERO,
            // The first request discovers the members anyway, so no early refresh is needed.
            refresh_at: REFRESH_INTERVAL_MAX,
            refresh_interval: REFRESH_INTERVAL_MIN,
            is_cluster_chosen: false,
        }
    }
}

impl ClusterTracker {
    pub(super) fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    /// Returns the IDs and advertised addresses of the members that the user did not configure.
    pub(super) fn discovered(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.discovered_addrs.iter().map(|(node, addr)| (*node, addr.as_str()))
    }

    /// Records that the cluster has a leader.
    pub(super) fn on_leader_seen(&mut self, now: Duration) {
        self.leader_seen_at = now;
    }

    /// Returns whether the cluster had a leader within `LEADERLESS_TIMEOUT`, in which case an
    /// election may still be in progress.
    pub(super) fn had_leader_recently(&self, now: Duration) -> bool {
        now.saturating_sub(self.leader_seen_at) < LEADERLESS_TIMEOUT
    }

    /// Replaces the membership with that in `status`, and schedules the next refresh.
    pub(super) fn update(&mut self, status: &Status, configured: &[String], now: Duration) {
        let discovered = unconfigured_members(status, configured).take(MEMBERS_MAX).collect();
        self.refresh_interval = if self.discovered_addrs == discovered {
            REFRESH_INTERVAL_MAX.min(2 * self.refresh_interval)
        } else {
            REFRESH_INTERVAL_MIN
        };
        self.discovered_addrs = discovered;
        let members = status.voters.values().chain(status.learners.values());
        self.member_disks = members.map(|member| member.disk).take(MEMBERS_MAX).collect();
        self.refresh_at = now + self.refresh_interval;
    }

    /// Adds the unknown members in `status`, and forgets none, because the status may be stale.
    pub(super) fn add_members(&mut self, status: &Status, configured: &[String]) {
        for (node, addr) in unconfigured_members(status, configured) {
            if self.discovered_addrs.len() < MEMBERS_MAX {
                self.discovered_addrs.entry(node).or_insert(addr);
            }
        }
    }

    /// Makes a refresh due immediately, because the membership may have changed.
    pub(super) fn request_refresh(&mut self) {
        self.refresh_at = Duration::ZERO;
    }

    /// Handles a redirect to an unconfigured address. An unknown leader implies a membership
    /// change.
    pub(super) fn on_redirect(&mut self, leader_id: NodeId) {
        if !self.discovered_addrs.contains_key(&leader_id) {
            self.request_refresh();
        }
    }

    /// Returns whether a membership refresh is due and, if so, schedules the next one.
    pub(super) fn try_start_refresh(&mut self, now: Duration) -> bool {
        let is_due = now >= self.refresh_at;
        if is_due {
            self.refresh_at = now + self.refresh_interval;
        }
        is_due
    }

    /// Chooses the cluster to use. Returns whether the client switched clusters.
    ///
    /// # Errors
    /// Fails if the choice is ambiguous.
    pub(super) fn choose_cluster(
        &mut self,
        reported: &[ReportedCluster],
        now: Duration,
    ) -> Result<bool, Error> {
        self.record_entry_addrs(reported);
        let with_id = || reported.iter().filter(|reported| reported.cluster_id != 0);
        let with_leader: BTreeMap<u64, &str> = with_id()
            .filter(|reported| reported.has_leader)
            .filter(|node| self.may_enter(node.cluster_id, reported))
            .map(|reported| (reported.cluster_id, &*reported.addr))
            .collect();

        // Stay with the current cluster if it has a leader, or may be about to elect one.
        let may_elect = self.had_leader_recently(now)
            && with_id().any(|reported| reported.cluster_id == self.cluster_id);
        if with_leader.contains_key(&self.cluster_id) || may_elect {
            self.is_cluster_chosen = true;
            return Ok(false);
        }

        let cluster_ids: BTreeSet<u64> = with_id().map(|reported| reported.cluster_id).collect();
        // Match on the number of clusters with a leader, and on the current cluster ID (0 if none).
        let chosen_id = match (with_leader.len(), self.cluster_id) {
            (1, _) => with_leader.first_key_value().map(|(cluster, _)| *cluster),
            (0, 0) if cluster_ids.len() > 1 => {
                return Err(Error::Unavailable(
                    "the addresses belong to several different clusters, and none has a leader yet"
                        .into(),
                ));
            }
            (0, 0) => cluster_ids.first().copied(),
            // No cluster has a leader, so keep the current one.
            (0, _) => None,
            _ => {
                return Err(Error::refused(
                    ErrorCode::Misconfigured,
                    ambiguous_cluster_message(&with_leader),
                ));
            }
        };

        self.is_cluster_chosen = true;
        let Some(chosen_id) = chosen_id else { return Ok(false) };
        Ok(self.enter(chosen_id, reported, now))
    }

    /// Whether the cluster is new to the client, or has taken over all entry addresses.
    fn may_enter(&self, cluster_id: ClusterId, reported: &[ReportedCluster]) -> bool {
        !self.is_former(cluster_id)
            || self.entry_addrs.iter().all(|addr| {
                reported.iter().any(|node| node.addr == *addr && node.is_member_of(cluster_id))
            })
    }

    /// Makes `cluster_id` the current cluster. Returns whether the client has left another.
    fn enter(
        &mut self,
        cluster_id: ClusterId,
        reported: &[ReportedCluster],
        now: Duration,
    ) -> bool {
        let previous_id = std::mem::replace(&mut self.cluster_id, cluster_id);
        self.leader_seen_at = now;
        if previous_id == 0 || previous_id == cluster_id {
            return false;
        }

        self.former_ids.retain(|id| *id != cluster_id);
        if self.former_ids.len() == FORMER_CLUSTERS_MAX {
            self.former_ids.remove(0);
        }
        self.former_ids.push(previous_id);

        self.entry_addrs.clear();
        self.record_entry_addrs(reported);
        // Without an entry address, a former cluster would need nothing but a leader.
        if self.entry_addrs.is_empty() {
            let members = reported.iter().filter(|node| node.is_member_of(cluster_id));
            self.entry_addrs.extend(members.map(|node| node.addr.clone()));
        }
        true
    }

    fn record_entry_addrs(&mut self, reported: &[ReportedCluster]) {
        for node in reported {
            if node.is_configured && node.is_member_of(self.cluster_id) {
                self.entry_addrs.insert(node.addr.clone());
            }
        }
    }

    /// Adds the addresses that must respond before the client can return to a former cluster.
    pub(super) fn add_entry_addrs(&self, addrs: &mut Vec<String>) {
        for addr in &self.entry_addrs {
            if !addrs.contains(addr) {
                addrs.push(addr.clone());
            }
        }
    }

    /// Whether `status` comes from an unrelated node, which has been given a member's IP address.
    pub(super) fn is_at_reused_ip(&self, reported: &ReportedCluster, status: &Status) -> bool {
        self.cluster_id != 0
            && reported.cluster_id != 0
            && reported.cluster_id != self.cluster_id
            && reported.addr.parse::<SocketAddr>().is_ok()
            && !reported.is_configured
            && !status.voters.values().any(|voter| self.member_disks.contains(&voter.disk))
    }

    pub(super) fn is_former(&self, cluster_id: ClusterId) -> bool {
        self.former_ids.contains(&cluster_id)
    }

    pub(super) fn has_former_cluster(&self) -> bool {
        !self.former_ids.is_empty()
    }

    /// Returns to a former cluster that has a leader and all entry addresses, even if the current
    /// one has a leader too. Returns whether the client switched clusters.
    pub(super) fn return_to_former(&mut self, reported: &[ReportedCluster], now: Duration) -> bool {
        self.record_entry_addrs(reported);
        let former = reported.iter().find(|node| {
            node.has_leader
                && self.is_former(node.cluster_id)
                && self.may_enter(node.cluster_id, reported)
        });
        let Some(former) = former else { return false };
        self.enter(former.cluster_id, reported, now)
    }
}

/// Returns the ID and address of each member in `status` whose address is not `configured`.
fn unconfigured_members(
    status: &Status,
    configured: &[String],
) -> impl Iterator<Item = (u64, String)> {
    let members = status.voters.iter().chain(&status.learners);
    let unconfigured = members.filter(|(_, member)| !contains_addr(configured, &member.addr));
    unconfigured.map(|(node, member)| (*node, member.addr.clone()))
}

/// Returns whether `addrs` contains an address equivalent to `addr`.
pub(super) fn contains_addr(addrs: &[String], addr: &str) -> bool {
    addrs.iter().any(|known| are_equivalent(known, addr))
}

fn ambiguous_cluster_message(with_leader: &BTreeMap<u64, &str>) -> String {
    let descriptions =
        with_leader.iter().map(|(cluster, addr)| format!("{addr} is in cluster {cluster:016x}"));
    format!(
        "the client's addresses belong to {} clusters of the same name, each with its own leader \
         ({}). Configure the client with the addresses of one cluster only, and give each \
         cluster a unique name",
        with_leader.len(),
        descriptions.collect::<Vec<_>>().join(", ")
    )
}

#[cfg(test)]
impl ClusterTracker {
    pub(super) fn set_discovered(&mut self, addrs: &[&str]) {
        self.discovered_addrs = (1..).zip(addrs.iter().map(|addr| (*addr).to_owned())).collect();
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    const NOW: Duration = Duration::from_mins(1);

    fn reported(addr: &str, cluster: u64, has_leader: bool) -> ReportedCluster {
        ReportedCluster {
            addr: addr.into(),
            cluster_id: cluster,
            has_leader,
            is_empty: false,
            is_configured: true,
        }
    }

    /// Returns the view of a client whose cluster last had a leader `leaderless_for` before `NOW`.
    fn tracking(cluster: u64, leaderless_for: Duration) -> ClusterTracker {
        ClusterTracker {
            cluster_id: cluster,
            leader_seen_at: NOW - leaderless_for,
            ..ClusterTracker::default()
        }
    }

    #[test]
    fn rejects_two_clusters_with_leaders() {
        let both = [reported("a", 7, true), reported("b", 0, true), reported("c", 8, true)];
        let error = tracking(0, NOW).choose_cluster(&both, NOW).unwrap_err();
        let message = error.to_string();
        assert_matches!(error, Error::Refused(_), "{message}");
        assert!(message.contains("a is in cluster 0000000000000007, c is in cluster"), "{message}");
    }

    #[test]
    fn two_leaderless_clusters_are_unavailable() {
        let neither = [reported("a", 7, false), reported("b", 8, false)];
        let error = tracking(0, NOW).choose_cluster(&neither, NOW).unwrap_err();
        assert_matches!(error, Error::Unavailable(_));
    }

    #[test]
    fn returns_only_to_a_serving_former_cluster_that_has_the_addresses() {
        let mut tracker = tracking(7, NOW);
        assert!(tracker.choose_cluster(&[reported("a", 8, true)], NOW).unwrap());

        assert!(!tracker.return_to_former(&[reported("a", 8, false), reported("b", 7, true)], NOW));
        assert!(!tracker.return_to_former(&[reported("a", 7, false)], NOW));
        assert!(!tracker.return_to_former(&[reported("a", 9, true)], NOW));

        assert!(tracker.return_to_former(&[reported("a", 7, true)], NOW));
        assert_eq!(tracker.cluster_id(), 7);
    }

    #[test]
    fn switch_through_an_advertised_address_is_undone_only_through_it() {
        let advertised = |id| ReportedCluster { is_configured: false, ..reported("b", id, true) };
        let mut tracker = tracking(7, NOW);
        assert!(tracker.choose_cluster(&[advertised(8)], NOW).unwrap());

        let mut addrs = vec!["a".into()];
        tracker.add_entry_addrs(&mut addrs);
        assert_eq!(addrs, ["a", "b"]);
        assert!(!tracker.return_to_former(&[reported("a", 7, true)], NOW));
        assert!(tracker.return_to_former(&[reported("a", 7, true), advertised(7)], NOW));
    }

    /// Changes some of the `hosts`, and returns the responses of those that are running.
    fn random_step(hosts: &mut [ReportedCluster], rng: &mut StdRng) -> Vec<ReportedCluster> {
        // An unused ID is a restore, and any other an old volume or a reused address.
        let cluster_id = rng.random_range(1..=5);
        let mut responses = Vec::new();
        for host in hosts {
            if rng.random_bool(0.3) {
                host.cluster_id = cluster_id;
                host.is_empty = rng.random_bool(0.2);
            }
            host.has_leader = !host.is_empty && rng.random_bool(0.8);
            if rng.random_bool(0.7) {
                responses.push(host.clone());
            }
        }
        responses
    }

    #[test]
    fn random_restores_restarts_and_reused_addresses_lead_back_only_with_evidence() {
        let mut returns = 0;
        for seed in 0..200 {
            println!("seed {seed}");
            let mut rng = StdRng::seed_from_u64(seed);
            let mut hosts = ["a", "b", "c"].map(|addr| reported(addr, 1, true));
            let mut tracker = tracking(1, NOW);
            let mut visited = BTreeSet::from([1]);
            let mut led_here = BTreeSet::new();

            for step in 0..50 {
                let now = NOW + step * LEADERLESS_TIMEOUT / 3;
                let responses = random_step(&mut hosts, &mut rng);
                let addrs_of = |id| -> BTreeSet<String> {
                    let nodes = responses.iter().filter(|it| it.cluster_id == id && !it.is_empty);
                    nodes.map(|node| node.addr.clone()).collect()
                };
                let before = tracker.cluster_id();
                led_here.extend(addrs_of(before));
                let justified = visited.iter().copied().find(|&id| {
                    id != before
                        && addrs_of(id).is_superset(&led_here)
                        && responses.iter().any(|node| node.cluster_id == id && node.has_leader)
                });

                if rng.random_bool(0.5) {
                    assert_eq!(tracker.return_to_former(&responses, now), justified.is_some());
                } else {
                    drop(tracker.choose_cluster(&responses, now));
                }

                let after = tracker.cluster_id();
                if after != before {
                    led_here = addrs_of(after);
                    if !visited.insert(after) {
                        assert_eq!(Some(after), justified);
                        returns += 1;
                    }
                }
            }
        }
        assert!(returns > 0);
    }

    #[test]
    fn switches_cluster_only_when_replaced() {
        let (now, long_ago) = (Duration::ZERO, LEADERLESS_TIMEOUT);
        for (case, before, leaderless_for, nodes, after) in [
            ("the only one", 0, NOW, vec![reported("a", 7, false)], 7),
            ("a node without a cluster ID", 0, NOW, vec![reported("a", 0, true)], 0),
            (
                "only one has a leader",
                0,
                NOW,
                vec![reported("a", 7, false), reported("b", 8, true)],
                8,
            ),
            ("both have a leader", 7, now, vec![reported("a", 7, true), reported("b", 8, true)], 7),
            ("ours is electing", 7, now, vec![reported("a", 7, false), reported("b", 8, true)], 7),
            ("ours is gone", 7, now, vec![reported("a", 8, true)], 8),
            (
                "ours lost quorum",
                7,
                long_ago,
                vec![reported("a", 7, false), reported("b", 8, true)],
                8,
            ),
            ("no leader", 7, long_ago, vec![reported("a", 8, false)], 7),
            ("no response", 7, long_ago, vec![], 7),
        ] {
            let mut tracker = tracking(before, leaderless_for);
            let switched = tracker.choose_cluster(&nodes, NOW).unwrap();
            assert_eq!(tracker.cluster_id(), after, "{case}");
            assert_eq!(switched, before != 0 && before != after, "{case}");
        }
    }
}
