//! Executes a sequence of operator actions.
//!
//! Restores, wipes and forced recoveries create new clusters, so [`OperatorScenario`] tracks which
//! cluster each host belongs to. The operator always works on the newest one, called the current
//! cluster. Because several clusters can coexist, the scenario comes last in a run, and `safety`
//! replaces the regular oracles.
//!
//! An action that is rejected or does not apply is not a failure, and the scenario continues.
//! `checks` defines what must hold between actions. At the end, the operator stops all other
//! clusters and gives every member the correct addresses. The current cluster must then be
//! available.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use sixbells::{Error, ErrorCode, Node, StateMachine, Status, runtime::AsyncRuntime};
use sixbells_jepsen::{
    generator::Suite,
    internal::{
        Host, Link, SimRuntime,
        client::Clients,
        cluster::{Cluster, backups::BackupFile, observer::Subject, upgrade::AppVersion},
        exemptions::Exemption,
        invariants::{convergence::strong_members, liveness::eventually},
        nemesis::links_between,
        world,
        world::{Stream, pair_coverage},
    },
};

use super::{
    action::{Members, OperatorAction, Pace, Peers},
    external_client::ExternalClient,
    safety::SafetyChecker,
    uniqueness::{ClusterIndex, ClusterOrigin, UniquenessChecker},
};
use crate::sim::scenarios::registry::ScenarioKind;

/// The maximum number of hosts. More would slow the scenario down without adding coverage.
const HOSTS_MAX: usize = 9;

/// The wall-clock skew that [`OperatorAction::DatesAhead`] injects.
const WALL_CLOCK_SKEW: Duration = Duration::from_hours(3);

/// Long enough for the members to poll the wall clocks. Until then, cluster time ignores a skew.
const CLOCK_POLL_WAIT: Duration = Duration::from_secs(2);

/// The maximum delay before the next action, when the operator does not wait for completion.
const HURRIED_DELAY_MAX: Duration = Duration::from_millis(300);

/// How long after an action other events are paired with it for coverage.
const COVERAGE_WINDOW: Duration = Duration::from_secs(10);

/// The state of a running operator scenario.
pub(super) struct OperatorScenario<'a, S: StateMachine> {
    pub(super) cluster: &'a Arc<Cluster<S>>,
    pub(super) suite: &'a Suite<S>,
    pub(super) external_client: ExternalClient<S>,
    pub(super) uniqueness: UniquenessChecker,
    /// The newest cluster, which the operator's actions target.
    pub(super) current: ClusterIndex,
    pub(super) safety: Rc<RefCell<SafetyChecker>>,
    /// A cluster that must stay available: it was fully healthy, and has since lost no member other
    /// than a force-recovered one.
    pub(super) undisturbed: Option<ClusterIndex>,
    /// Members that are offline and may return.
    pub(super) offline: BTreeSet<Host>,
    /// The member that was last isolated or left out. The next forced recovery targets it.
    recovery_target: Option<Host>,
    /// Whether a partition or a name resolution failure is active.
    pub(super) is_partitioned: bool,
    /// Whether the current cluster has ever run the old application version.
    has_run_old_version: bool,
    /// Each backup, with its source cluster and the minimum number of commands that it contains.
    backups: Vec<(BackupFile, ClusterIndex, u64)>,
}

/// Runs the operator's actions in order, each at its own pace.
///
/// # Errors
/// Describes the failed check and the action that preceded it.
pub(super) async fn run_scenario<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    suite: &Suite<S>,
    clients: &Clients<S>,
    actions: &[(OperatorAction, Pace)],
) -> Result<(), String> {
    let mut uniqueness = UniquenessChecker::default();
    let current = uniqueness.add_cluster(ClusterOrigin::Empty);
    let safety = Rc::new(RefCell::new(SafetyChecker::default()));
    safety.borrow_mut().node_clusters.extend(cluster.all().into_iter().map(|node| (node, current)));
    let checker = safety.clone();
    world::set_observer(Box::new(move |_, event| {
        checker.borrow_mut().observe(event);
        false
    }));

    let mut scenario = OperatorScenario {
        cluster,
        suite,
        external_client: ExternalClient::new(cluster, clients.next_host()),
        uniqueness,
        current,
        safety,
        undisturbed: None,
        offline: BTreeSet::new(),
        recovery_target: None,
        is_partitioned: false,
        has_run_old_version: true,
        backups: Vec::new(),
    };
    let suspended_client = ExternalClient::new(cluster, clients.next_host() + 1);

    let before = |error| format!("before the first admin operation: {error}");
    scenario.check().await.map_err(before)?;
    let saved_position = scenario.suspend_client(&suspended_client).await.map_err(before)?;

    for (step, (action, pace)) in (1..).zip(actions) {
        let after = |error| format!("after admin operation {step} ({action:?}): {error}");
        world::trace("order", step, || format!("{action:?}"));
        pair_coverage::record(action.name(), COVERAGE_WINDOW);
        scenario.execute(*action, *pace).await.map_err(after)?;
        match pace {
            Pace::Hurried => {
                let delay =
                    world::draw_duration(Stream::Nemesis, Duration::ZERO..HURRIED_DELAY_MAX);
                SimRuntime::sleep(delay).await;
            }
            Pace::Careful => scenario.check().await.map_err(after)?,
        }
    }

    let at_end = |error| format!("after the last admin operation: {error}");
    scenario.repair_and_verify().await.map_err(at_end)?;
    scenario.resume_client(&suspended_client, saved_position).await.map_err(at_end)?;

    world::disable_observer();
    world::reach(ScenarioKind::OperatorActions.coverage_point());
    Ok(())
}

/// Returns the element at an index that wraps around, or `None` if the slice is empty.
fn nth_wrapping<T: Clone>(items: &[T], index: u64) -> Option<T> {
    items.get(usize::try_from(index).ok()?.checked_rem(items.len())?).cloned()
}

impl<S: StateMachine> OperatorScenario<'_, S> {
    /// Returns the cluster that each node's disk belongs to.
    pub(super) fn node_clusters(&self) -> BTreeMap<Host, ClusterIndex> {
        self.safety.borrow().node_clusters.clone()
    }

    /// Returns whether a node's disk belongs to the current cluster.
    pub(super) fn is_current(&self, node: Host) -> bool {
        self.safety.borrow().node_clusters.get(&node) == Some(&self.current)
    }

    fn assign_to_current(&self, node: Host) {
        self.safety.borrow_mut().node_clusters.insert(node, self.current);
    }

    /// Returns whether any node of the current cluster runs the old application version.
    pub(super) fn has_outdated_node(&self) -> bool {
        self.cluster.outdated_nodes().into_iter().any(|node| self.is_current(node))
    }

    /// Returns the nodes whose disks belong to `cluster`, whether or not they are running.
    pub(super) fn hosts_of(&self, cluster: ClusterIndex) -> Vec<Host> {
        self.node_clusters()
            .into_iter()
            .filter(|(_, owner)| *owner == cluster)
            .map(|(node, _)| node)
            .collect()
    }

    pub(super) fn statuses(&self) -> impl Iterator<Item = Status> {
        self.hosts_of(self.current).into_iter().filter_map(|node| self.cluster.status(node))
    }

    pub(super) fn leader(&self) -> Option<Host> {
        let leaders = self.statuses().filter(|status| status.leader == Some(status.id));
        leaders.max_by_key(|status| status.term).map(|status| status.id)
    }

    /// Returns the voters according to the most up-to-date node. If no running node knows them,
    /// falls back to the current cluster's nodes that have not been decommissioned.
    pub(super) fn members(&self) -> Vec<Host> {
        let latest = self.statuses().max_by_key(|status| status.applied);
        let voters = latest.map(|status| status.voters.into_keys().collect::<Vec<_>>());
        voters.filter(|voters| !voters.is_empty()).unwrap_or_else(|| {
            let active = self.cluster.active_nodes();
            let mut hosts = self.hosts_of(self.current);
            hosts.retain(|node| active.contains(node) || self.offline.contains(node));
            hosts
        })
    }

    /// Resolves a selection to nodes. The member that `AllBut` leaves out becomes the target of the
    /// next forced recovery.
    fn select_members(&mut self, members: Members) -> Vec<Host> {
        let mut all = self.members();
        // A listed member's disk may belong to another cluster by now.
        all.retain(|node| self.is_current(*node));
        match members {
            Members::One(index) => nth_wrapping(&all, index).into_iter().collect(),
            Members::AllBut(index) => {
                self.recovery_target = nth_wrapping(&all, index);
                all.into_iter().filter(|node| Some(*node) != self.recovery_target).collect()
            }
            Members::All => all,
        }
    }

    async fn execute(&mut self, action: OperatorAction, pace: Pace) -> Result<(), String> {
        let cluster = self.cluster;
        // Most actions may legitimately make the undisturbed cluster unavailable. These do not.
        let is_nondisruptive = match action {
            OperatorAction::Cut(_) | OperatorAction::Unresolve(_) => !self.is_partitioned,
            OperatorAction::Recover(_) => self.undisturbed == Some(self.current),
            OperatorAction::Add => self.undisturbed != Some(self.current),
            action => matches!(action, OperatorAction::Heal | OperatorAction::Backup),
        };
        if !is_nondisruptive {
            self.undisturbed = None;
        }

        match action {
            OperatorAction::RemoveTwo(index) => self.remove_concurrently(index).await?,
            OperatorAction::Add
            | OperatorAction::AddReader
            | OperatorAction::Remove(_)
            | OperatorAction::Replace(_)
            | OperatorAction::Transfer(_) => {
                self.run_admin_op(action, pace).await;
            }
            OperatorAction::Restart(index, peers) => {
                for node in self.select_members(Members::One(index)) {
                    self.set_peers(node, peers, &self.members());
                    cluster.shut_down(node, world::now()).await;
                }
            }
            OperatorAction::RollingRestart => self.rolling_restart().await?,
            OperatorAction::Move(members, peers) => {
                let all = self.members();
                let mut moved = self.select_members(members);
                // Offline hosts move along with the rest.
                moved.extend(self.offline.iter().filter(|_| members == Members::All));
                let all: Vec<Host> = all
                    .iter()
                    .chain(&moved)
                    .copied()
                    .collect::<BTreeSet<_>>()
                    .into_iter()
                    .collect();
                for node in BTreeSet::from_iter(moved) {
                    self.set_peers(node, peers, &all);
                    cluster.change_address(node, world::now() + HURRIED_DELAY_MAX);
                }
            }
            OperatorAction::Lose(members) => {
                for node in self.select_members(members) {
                    cluster.retire(node);
                    self.offline.insert(node);
                }
            }
            OperatorAction::Return => {
                std::mem::take(&mut self.offline)
                    .into_iter()
                    .for_each(|node| cluster.reinstate(node));
            }
            OperatorAction::PutBack => self.restart_retired_nodes(pace).await?,
            OperatorAction::Unresolve(index) | OperatorAction::Cut(index) => {
                let others = self.select_members(Members::AllBut(index));
                let Some(from) = self.recovery_target else { return Ok(()) };
                self.is_partitioned = true;
                match action {
                    OperatorAction::Cut(_) => {
                        cluster.network.partition(links_between(&[from], &others));
                    }
                    _ => cluster.network.refuse_because(
                        ErrorCode::NameNotFound,
                        others.into_iter().map(|to| Link { from, to }),
                    ),
                }
            }
            OperatorAction::Heal => self.heal(),
            OperatorAction::Recover(index) => self.force_recovery(index).await,
            OperatorAction::Backup => {
                if let Some(leader) = self.leader()
                    && let Some((commands, ..)) = cluster.summary(leader).await
                    && cluster.back_up(leader).await
                {
                    // Take the backup off the run's list. The final checks would compare it with a
                    // command order that is no longer being recorded.
                    self.backups.extend(
                        cluster.backups().pop().map(|backup| (backup, self.current, commands)),
                    );
                }
            }
            OperatorAction::Restore(index, keep_others_running) => {
                let newest_first: Vec<_> = self.backups.iter().rev().cloned().collect();
                if let Some((backup, source, commands)) = nth_wrapping(&newest_first, index) {
                    self.bootstrap_new_cluster(
                        ClusterOrigin::Backup(source),
                        Some(&backup),
                        keep_others_running,
                    )
                    .await;
                    self.safety.borrow_mut().set_inherited(self.current, commands);
                    world::reach("the operator restored a backup");
                    if pace == Pace::Careful {
                        self.follow_advice_on_old_node().await?;
                    }
                }
            }
            OperatorAction::Wipe(keep_others_running) => {
                self.bootstrap_new_cluster(ClusterOrigin::Empty, None, keep_others_running).await;
                if pace == Pace::Careful {
                    self.check_empty_cluster().await?;
                }
            }
            OperatorAction::DatesAhead => {
                self.set_wall_clock_skew(WALL_CLOCK_SKEW);
                if pace == Pace::Careful {
                    SimRuntime::sleep(CLOCK_POLL_WAIT).await;
                }
            }
            OperatorAction::GoBack(_) if !self.can_roll_back() => Exemption::NoRollback.record(),
            OperatorAction::GoBack(members) => {
                let members = self.select_members(members);
                self.switch_version(&members, AppVersion::Old).await;
            }
            OperatorAction::Upgrade(members) => {
                let members = self.select_members(members);
                self.switch_version(&members, AppVersion::New).await;
            }
            OperatorAction::AskWhy => self.follow_advice().await?,
        }
        Ok(())
    }

    /// Requests a membership change or a leadership transfer, and retires any member that it
    /// removes.
    async fn run_admin_op(&mut self, action: OperatorAction, pace: Pace) {
        let cluster = self.cluster.clone();
        let Some(leader) = self.leader().filter(|_| cluster.all().len() < HOSTS_MAX) else {
            return;
        };

        let member = match action {
            OperatorAction::Remove(index)
            | OperatorAction::Replace(index)
            | OperatorAction::Transfer(index) => nth_wrapping(&self.members(), index),
            _ => None,
        };
        let mut new_node = None;
        if matches!(
            action,
            OperatorAction::Add | OperatorAction::AddReader | OperatorAction::Replace(_)
        ) {
            let node = cluster.provision_next();
            self.assign_to_current(node);
            cluster.start(node).await;
            new_node = Some((node, cluster.address_of(node)));
        }

        let safety = self.safety.clone();
        let current = self.current;
        let (done_tx, done_rx) = tokio::sync::oneshot::channel::<()>();
        world::spawn_on(world::HARNESS, async move {
            let learner = new_node
                .as_ref()
                .map(|(node, _)| *node)
                .filter(|_| action == OperatorAction::AddReader);
            let response = cluster
                .ask(leader, move |node| send_admin_op(node, action, member, new_node))
                .await;
            if let (Some(Ok(())), Some(node)) = (&response, learner) {
                safety.borrow_mut().learners.insert(node, current);
            }

            // A later action may have reused the host for another cluster.
            let is_in_cluster =
                |node: &Host| safety.borrow().node_clusters.get(node) == Some(&current);
            let removed = member
                .filter(is_in_cluster)
                .filter(|_| !matches!(action, OperatorAction::Transfer(_)));
            if let (Some(Ok(())), Some(node)) = (response, removed) {
                cluster.retire(node);
            }
            drop(done_tx);
        });

        if pace == Pace::Careful {
            drop(done_rx.await);
        }
    }

    /// Removes two voters concurrently, each conditional on the current membership. At most one
    /// removal may succeed.
    async fn remove_concurrently(&mut self, index: u64) -> Result<(), String> {
        let cluster = self.cluster;
        let Some(status) = self.leader().and_then(|leader| cluster.status(leader)) else {
            return Ok(());
        };
        let voters: Vec<Host> = status.voters.keys().copied().collect();
        if voters.len() < 3 {
            return Ok(());
        }

        let members: Vec<Host> = voters.iter().chain(status.learners.keys()).copied().collect();
        let targets = [index, index + 1].map(|index| nth_wrapping(&voters, index));
        let removals = targets.into_iter().flatten().map(async |removed| {
            let members = members.clone();
            let request = cluster.ask(status.id, move |node| async move {
                node.if_members(members).remove(removed).await
            });
            matches!(request.await, Some(Ok(()))).then_some(removed)
        });
        let removed: Vec<Host> =
            futures_util::future::join_all(removals).await.into_iter().flatten().collect();

        if removed.len() > 1 {
            return Err(format!(
                "nodes {removed:?} were both removed, although each removal was conditional on the \
                 membership being {members:?}"
            ));
        }
        for node in removed.into_iter().filter(|node| self.is_current(*node)) {
            world::reach("one of two conditional removals won");
            cluster.retire(node);
        }
        Ok(())
    }

    /// Restarts members on `version`, unless they already run it.
    pub(super) async fn switch_version(&self, members: &[Host], version: AppVersion) {
        let outdated = self.cluster.outdated_nodes();
        let is_rollback = version == AppVersion::Old;
        for node in members.iter().filter(|node| outdated.contains(node) != is_rollback) {
            self.cluster.set_version(*node, version);
            self.cluster.shut_down(*node, world::now()).await;
        }
    }

    /// Whether deploying the old version would be a rollback. Otherwise, it would be an upgrade that
    /// removes fields, after which the new version must be refused.
    fn can_roll_back(&self) -> bool {
        self.has_run_old_version
            || self.cluster.old_version().is_none_or(|old| old.has_lower_release)
    }

    pub(super) fn stop_other_clusters(&self) {
        let others = self.cluster.all().into_iter().filter(|node| !self.is_current(*node));
        others.for_each(|node| self.cluster.retire(node));
    }

    pub(super) fn set_peers(&self, node: Host, peers: Peers, members: &[Host]) {
        // A node that is in no cluster yet would form one from these peers. The careless operator
        // covers that, because this scenario's checks assume that it creates every cluster itself.
        if self.cluster.network.cluster_at(&self.cluster.address_of(node)) == Some(0) {
            // A founder may have been given other peers during an attempt that it has since
            // released. It could never form the cluster with those.
            if self.cluster.is_initial(node) {
                self.cluster.set_peers(node, Some((1..=self.cluster.initial_size()).collect()));
            }
            return;
        }

        let peers = match peers {
            Peers::Old => None,
            Peers::New => Some(members.to_vec()),
            Peers::Own => Some(vec![node]),
        };
        self.cluster.set_peers(node, peers);
    }

    pub(super) fn heal(&mut self) {
        self.cluster.network.heal();
        self.is_partitioned = false;
    }

    fn set_wall_clock_skew(&self, ahead: Duration) {
        self.cluster.all().into_iter().for_each(|node| world::set_wall_clock_skew(node, ahead));
    }

    /// Restarts one member with forced recovery, declaring all others lost. The node may refuse.
    async fn force_recovery(&mut self, number: u64) {
        let cluster = self.cluster;
        let mut members = self.members();
        let isolated = self.recovery_target.take().filter(|node| members.contains(node));
        let Some(node) = isolated.or_else(|| nth_wrapping(&members, number)) else { return };
        let number =
            || cluster.network.cluster_at(&cluster.address_of(node)).filter(|number| *number != 0);
        let Some(before) = number().filter(|_| self.is_current(node)) else {
            return;
        };

        members.retain(|member| *member != node);
        self.set_wall_clock_skew(Duration::ZERO);
        let applied_commands = cluster.summary(node).await.map(|(commands, ..)| commands);
        cluster.set_forced_recovery(node, &members);
        cluster.kill(node, Duration::ZERO);

        // Exempt the node from the safety checks, because recovery applies entries that its old
        // cluster may never commit.
        self.safety.borrow_mut().node_clusters.remove(&node);
        cluster.start(node).await;
        cluster.set_forced_recovery(node, &[]);

        if number().is_some_and(|after| after != before) {
            self.current = self.uniqueness.add_cluster(ClusterOrigin::Recovery(self.current));
            self.safety
                .borrow_mut()
                .set_inherited(self.current, applied_commands.unwrap_or_default());
            world::reach("the operator forced a recovery");
        }
        self.assign_to_current(node);
        // A single remaining voter is not a majority of the old cluster.
        if members.len() < 2 {
            self.undisturbed = None;
        }
    }

    /// Starts a new cluster on the founders, with empty disks and an optional backup. With
    /// `keep_others_running`, the operator forgets to stop the other hosts.
    async fn bootstrap_new_cluster(
        &mut self,
        origin: ClusterOrigin,
        backup: Option<&BackupFile>,
        keep_others_running: bool,
    ) {
        let cluster = self.cluster;
        let founders: Vec<Host> = (1..=cluster.initial_size()).collect();
        self.heal();
        self.set_wall_clock_skew(Duration::ZERO);
        self.current = self.uniqueness.add_cluster(origin);

        cluster
            .all()
            .into_iter()
            .filter(|node| !keep_others_running || founders.contains(node))
            .for_each(|node| cluster.retire(node));
        cluster.set_restore_backup(backup.map(|file| file.path().to_owned()));
        for node in &founders {
            cluster.swap_disk(*node, cluster.new_disk(*node));
            cluster.set_peers(*node, Some(founders.clone()));
            cluster.reinstate(*node);
            self.assign_to_current(*node);
            self.offline.remove(node);
        }

        let outdated = cluster.outdated_nodes();
        self.has_run_old_version = founders.iter().any(|node| outdated.contains(node));

        for node in founders {
            cluster.start(node).await;
        }
    }

    /// Stops all other clusters and restarts the current one with correct addresses. Checks that it
    /// becomes available, converges and has lost no commands.
    async fn repair_and_verify(&mut self) -> Result<(), String> {
        let cluster = self.cluster;
        self.heal();
        let hosts = self.hosts_of(self.current);
        self.stop_other_clusters();
        self.undisturbed = None;

        for node in &hosts {
            cluster.use_new_version(*node);
            cluster.reinstate(*node);
        }
        SimRuntime::sleep(Duration::from_secs(1)).await;
        for node in &hosts {
            self.set_peers(*node, Peers::New, &hosts);
            cluster.kill(*node, Duration::ZERO);
        }

        eventually("the remaining cluster is unavailable", async || {
            self.write_via(self.leader()?).await.ok()
        })
        .await?;
        self.check().await?;

        let commands = eventually("the replicas have not converged", async || {
            let states = strong_members(cluster).await?;
            states
                .iter()
                .all(|other| (other.position, other.chain) == (states[0].position, states[0].chain))
                .then_some(states[0].position)
        });
        let commands = commands.await?;
        self.safety.borrow().check_final(self.current, commands)
    }
}

async fn send_admin_op<S: StateMachine>(
    leader: Arc<Node<Subject<S>>>,
    action: OperatorAction,
    member: Option<Host>,
    new_node: Option<(Host, String)>,
) -> Result<(), Error> {
    match (action, member, new_node) {
        (OperatorAction::Transfer(_), Some(to), _) => leader.transfer_leadership(to).await,
        (OperatorAction::AddReader, _, Some((new, addr))) => {
            leader.add_reader(new, addr).await.inspect(|()| world::reach("a learner joined"))
        }
        (_, Some(old), Some((new, addr))) => leader.replace(old, new, addr).await,
        (_, Some(old), None) => leader.remove(old).await,
        (_, None, Some((new, addr))) => leader.add(new, addr).await,
        (_, None, None) => Ok(()),
    }
}
