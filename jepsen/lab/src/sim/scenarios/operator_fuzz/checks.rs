//! The checks that run after each admin operation.
//!
//! - Shortly after one side of a split brain contacts the other, at most one acknowledges writes.
//!   If the original cluster was not disrupted, it stays available.
//! - A new cluster on empty disks stops serving when a member that has the data contacts it.
//!   However, restarting decommissioned nodes does not stop a cluster that is already in use.
//! - Each cluster upholds Raft's safety properties (`safety`) and serves external clients
//!   (`external_client`).
//! - Change feed positions and fencing tokens are never reused (`uniqueness`).
//! - A rolling restart does not lose change feed entries.
//!
//! Availability is not generally required between operations, because the operator may have left
//! the cluster without a majority.

use std::{
    collections::BTreeSet,
    pin::pin,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use futures_util::future::{join_all, select};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use sixbells::{Error, StateMachine, runtime::AsyncRuntime};
use sixbells_jepsen::{
    generator::Op,
    internal::{
        Host, SimRuntime,
        invariants::{liveness::poll_until, split_brain_fence::SPLIT_BRAIN_GRACE},
        machine::instrumented::{Answer, Numbered, Question},
        world,
        world::{Stream, runtime::reference_time},
    },
};
use tokio::sync::oneshot;

use super::{
    action::Pace,
    external_client::CLIENT_TIMEOUT,
    scenario::OperatorScenario,
    uniqueness::{Clocks, ClusterIndex},
};

/// How long to wait for a successful write before treating the cluster as unavailable.
const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(8);

/// How long to wait for a prompt reaction, such as an old member contacting a new cluster. A later
/// contact proves nothing, because the new cluster may be in use by then.
const REACTION_TIME: Duration = Duration::from_secs(5);

/// A cluster that has served for this long counts as in use.
const IN_USE_AFTER: Duration = Duration::from_secs(11);

/// The lowest operation number for the scenario's writes, far above those of the workload.
const OP_NUMBER_BASE: u64 = 1 << 50;

/// The number of applied commands and their hash chain.
pub(super) type StateSummary = (u64, u64);

pub(super) fn summary<S: StateMachine>(answer: &Answer<S>) -> Option<StateSummary> {
    match answer {
        Answer::Summary { position, chain, .. } => Some((*position, *chain)),
        Answer::Machine(_) | Answer::Order(_) => None,
    }
}

impl<S: StateMachine> OperatorScenario<'_, S> {
    /// Generates a workload command with a random operation number.
    pub(super) fn generate_command(&self) -> Result<Numbered<S>, String> {
        let mut rng = world::draw(Stream::Load, |rng| SmallRng::seed_from_u64(rng.random()));
        let mut generator = (self.suite.generator)();
        let first_write =
            (0..1_000).find_map(|_| match generator.next_at(&mut rng, reference_time()) {
                Op::Write(command) => Some(command),
                Op::Read(_) => None,
            });
        let command = first_write.ok_or("the workload generated no writes")?;
        Ok(Numbered { number: OP_NUMBER_BASE + rng.random_range(0..OP_NUMBER_BASE), command })
    }

    /// Writes through a node's local handle.
    pub(super) async fn write_via(&self, node: Host) -> Result<(), String> {
        let write = |command| {
            self.cluster.ask(node, |node| async move { node.handle().write(command).await })
        };
        let mut written = write(self.generate_command()?).await;
        // With a low `sessions_max`, other clients may have evicted the session of a healthy node.
        // The next write opens a new session.
        if matches!(written, Some(Err(Error::SessionExpired))) {
            written = write(self.generate_command()?).await;
        }
        match written {
            Some(result) => result.map(drop).map_err(|error| error.to_string()),
            None => Err("the node did not respond".to_owned()),
        }
    }

    /// Writes through every node, and returns those that acknowledge the write.
    pub(super) async fn probe_writable_nodes(&self) -> BTreeSet<Host> {
        let probes = self
            .node_clusters()
            .into_keys()
            .map(async |node| self.write_via(node).await.ok().map(|()| node));
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Returns a summary of the state of the node's cluster, and its latest change feed position.
    pub(super) async fn read_state(&self, node: Host) -> Option<(StateSummary, u64)> {
        let read = self.cluster.ask(node, |node| async move {
            let mut watch = node.handle().watch(Question::Summary);
            Some((summary::<S>(&watch.next().await.ok()?)?, watch.position()))
        });
        read.await?
    }

    /// Starts a leader task on `leader` and returns its fencing token.
    async fn acquire_fencing_token(&self, leader: Host) -> Option<u64> {
        let request = self.cluster.ask(leader, |node| async move {
            let (token_tx, token_rx) = oneshot::channel();
            let token_tx = Mutex::new(Some(token_tx));
            let leader_task = node.while_leading(|lead| {
                let token_tx = token_tx.lock().unwrap_or_else(PoisonError::into_inner).take();
                let _ = token_tx.map(|token_tx| token_tx.send(lead.token()));
                std::future::pending()
            });
            let token_or_timeout = SimRuntime::timeout(REACTION_TIME, token_rx);
            match select(pin!(token_or_timeout), pin!(leader_task)).await {
                futures_util::future::Either::Left((token, _)) => token.ok()?.ok(),
                futures_util::future::Either::Right(_) => None,
            }
        });
        request.await?
    }

    /// Waits until a write through the current cluster's leader succeeds, and returns that leader.
    /// Returns `None` if the cluster is unavailable.
    pub(super) async fn wait_for_writable_leader(&self) -> Option<Host> {
        let try_write = async || {
            let leader = self.leader()?;
            self.write_via(leader).await.ok().map(|()| leader)
        };
        poll_until(AVAILABILITY_TIMEOUT, "", try_write).await.ok()
    }

    /// Runs all checks that apply between two admin operations.
    pub(super) async fn check(&mut self) -> Result<(), String> {
        self.check_split_brain().await?;
        self.check_original_cluster().await?;
        self.safety.borrow().check()?;

        let Some(leader) = self.wait_for_writable_leader().await else { return Ok(()) };
        self.check_learners(leader)?;
        if let (Some(token), Some((_, position))) =
            (self.acquire_fencing_token(leader).await, self.read_state(leader).await)
        {
            let clocks =
                if self.cluster.has_steady_clocks() { Clocks::Steady } else { Clocks::Faulty };
            self.uniqueness.record(self.current, position, token, clocks)?;
        }

        if self.undisturbed.is_none()
            && self.uniqueness.generation(self.current) == 0
            && !self.has_outdated_node()
            && self.probe_all_voters().await
        {
            self.undisturbed = Some(self.current);
        }

        let client_result = self.check_client(&self.external_client).await;
        // Ignore a client failure if the cluster has become unavailable in the meantime, for
        // example because it detected a split brain.
        if client_result.is_err() && self.wait_for_writable_leader().await.is_none() {
            return Ok(());
        }
        client_result
    }

    /// Checks that every added learner is still a learner. The scenario never promotes or removes
    /// one.
    fn check_learners(&self, leader: Host) -> Result<(), String> {
        let Some(status) = self.cluster.status(leader) else { return Ok(()) };
        let safety = self.safety.borrow();
        let mut added = safety.learners.iter().filter(|(_, cluster)| **cluster == self.current);
        match added.find(|(node, _)| !status.readers.contains(node)) {
            Some((node, _)) => {
                Err(format!("node {node} was added as a learner, but is no longer one"))
            }
            None => Ok(()),
        }
    }

    /// Checks that two sides of a split brain do not both acknowledge writes after making contact.
    async fn check_split_brain(&self) -> Result<(), String> {
        let are_split = |one: ClusterIndex, other: ClusterIndex| {
            one != other && self.uniqueness.share_recovery_root(one, other)
        };
        let active = self.cluster.active_nodes();
        let node_clusters = self.node_clusters();
        let running = || node_clusters.iter().filter(|(node, _)| active.contains(node));
        let pairs = running().flat_map(|(from, one)| {
            running().filter(|(_, other)| are_split(*one, **other)).map(|(to, _)| (*from, *to))
        });
        let mut pairs: Vec<(Host, Host)> = pairs.collect();
        if pairs.is_empty() {
            return Ok(());
        }

        let started = world::now();
        SimRuntime::sleep(REACTION_TIME).await;
        pairs.retain(|(from, to)| self.cluster.network.last_call(*from, *to) > Some(started));

        // The original members may have to elect a leader first.
        SimRuntime::sleep(SPLIT_BRAIN_GRACE).await;
        let writable = self.probe_writable_nodes().await;
        let contains_both = |among: &BTreeSet<Host>, (from, to): &(Host, Host)| {
            among.contains(from) && among.contains(to)
        };
        if !pairs.is_empty() {
            world::reach("admin operations reconnected a split brain");
        }
        pairs.retain(|pair| contains_both(&writable, pair));
        if pairs.is_empty() {
            return Ok(());
        }

        // One side may have only just become available, so allow another grace period.
        SimRuntime::sleep(SPLIT_BRAIN_GRACE).await;
        let writable = self.probe_writable_nodes().await;
        match pairs.iter().find(|pair| contains_both(&writable, pair)) {
            Some((from, to)) => Err(format!(
                "split brain: nodes {from} and {to} are in two descendants of the same cluster. \
                 Node {from} has contacted node {to} since {:.3} s, but both still acknowledge \
                 writes",
                (started + REACTION_TIME).as_secs_f64()
            )),
            None => Ok(()),
        }
    }

    /// Checks that a newly bootstrapped, empty cluster rejects writes once a member that still has
    /// the data has contacted it.
    pub(super) async fn check_empty_cluster(&self) -> Result<(), String> {
        let started = world::now();
        let empty = self.hosts_of(self.current);
        let was_contacted_since =
            |at| empty.iter().any(|node| self.cluster.network.last_disk_mismatch(*node) > Some(at));
        SimRuntime::sleep(REACTION_TIME).await;
        if !was_contacted_since(started) {
            return Ok(());
        }
        world::reach("a node with data reached an empty cluster");
        let writable = self.probe_writable_nodes().await;
        match empty.iter().find(|node| writable.contains(node)) {
            Some(node) => Err(format!(
                "node {node} of an empty cluster acknowledged a write after a member that still \
                 has the data contacted that cluster"
            )),
            None => Ok(()),
        }
    }

    /// Checks that an undisturbed cluster stays available after a forced recovery on one of its
    /// nodes.
    async fn check_original_cluster(&self) -> Result<(), String> {
        let Some(original) = self.undisturbed.filter(|cluster| *cluster != self.current) else {
            return Ok(());
        };
        let timeout_message =
            "the original cluster is unavailable, although it never lost its leader";
        poll_until(CLIENT_TIMEOUT, timeout_message, async || {
            self.probe_cluster(original).await.then_some(())
        })
        .await?;
        world::reach("the original cluster survived a recovery");
        Ok(())
    }

    /// Writes through every node, and returns whether a node of `cluster` acknowledged the write.
    pub(super) async fn probe_cluster(&self, cluster: ClusterIndex) -> bool {
        let writable = self.probe_writable_nodes().await;
        self.hosts_of(cluster).iter().any(|node| writable.contains(node))
    }

    /// Writes through every node, and returns whether the current cluster is fully healthy: it has
    /// several voters, no link is cut, and every voter acknowledged the write.
    async fn probe_all_voters(&self) -> bool {
        let members = self.members();
        let writable = self.probe_writable_nodes().await;
        members.len() > 1
            && !self.is_partitioned
            && members.iter().all(|node| writable.contains(node) && self.is_current(*node))
    }

    /// Restarts all retired nodes. With [`Pace::Careful`], checks that a cluster that is in use
    /// stays available.
    pub(super) async fn restart_retired_nodes(&mut self, pace: Pace) -> Result<(), String> {
        let is_split_from_current = |other: &ClusterIndex| {
            *other != self.current && self.uniqueness.share_recovery_root(*other, self.current)
        };
        let must_stay_available = pace == Pace::Careful
            && !self.has_outdated_node()
            && !self.node_clusters().values().any(is_split_from_current);
        let is_in_use = must_stay_available && self.wait_for_writable_leader().await.is_some() && {
            SimRuntime::sleep(IN_USE_AFTER).await;
            self.wait_for_writable_leader().await.is_some()
        };
        self.offline.clear();
        self.cluster.all().into_iter().for_each(|node| self.cluster.reinstate(node));
        if is_in_use {
            SimRuntime::sleep(SPLIT_BRAIN_GRACE).await;
            self.wait_for_writable_leader()
                .await
                .ok_or("restarting decommissioned nodes made the active cluster unavailable")?;
            world::reach("decommissioned nodes were restarted");
        }
        Ok(())
    }

    /// Takes a snapshot on all members and restarts them one at a time. Checks that a change feed
    /// can still resume from its previous position.
    pub(super) async fn rolling_restart(&self) -> Result<(), String> {
        let cluster = self.cluster;
        let members = self.members();
        let Some(leader) = self.wait_for_writable_leader().await else { return Ok(()) };
        let from = self.read_state(leader).await.map(|(_, position)| position);
        let is_healthy = self.probe_all_voters().await;
        let Some(from) = from.filter(|_| is_healthy) else { return Ok(()) };

        for node in &members {
            cluster.ask(*node, |node| async move { node.snapshot().await }).await;
        }
        for node in &members {
            cluster.shut_down(*node, world::now()).await;
            cluster.start(*node).await;
            if poll_until(CLIENT_TIMEOUT, "", async || self.write_via(*node).await.ok())
                .await
                .is_err()
            {
                // This is not a failure, because an earlier action may have misconfigured `peers`.
                return Ok(());
            }
            SimRuntime::sleep(REACTION_TIME).await;
        }

        let next = cluster
            .ask(leader, |node| async move { node.handle().changes(from).next().await.map(drop) });
        match next.await {
            Some(Err(error)) if error.refusal().is_some() => {
                Err(format!("a rolling restart lost the latest change feed entries: {error}"))
            }
            _ => Ok(()),
        }
    }
}
