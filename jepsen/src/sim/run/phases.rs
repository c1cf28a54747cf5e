//! Drives a run through its phases.
//!
//! 1. Setup: start the nodes and apply the suite's setup commands, without faults.
//! 2. Safety phase: run the clients while the nemesis injects faults.
//! 3. Liveness phase: heal all faults, run the planned admin operations, wait for the replicas to
//!    converge, and perform the final reads. A strong-mode plan with link faults must also make
//!    progress under [`lasting_faults`].
//! 4. Final scenario, if planned: for example, a forced recovery or random admin operations.
//!
//! After healing, each step must complete within the [`liveness`](crate::sim::invariants::liveness)
//! timeout, however long the faults lasted. The caller checks the client history afterwards.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::LocalBoxFuture;
use sixbells::{Mode, StateMachine, runtime::AsyncRuntime};

use crate::{
    checker::replay::Typed,
    client::watcher::Mirror,
    generator::{Op, Suite},
    sim::{
        Host, OpOutcome, Replica, SimRuntime,
        bug::Bug,
        client::{
            Clients, SimClient,
            history::{CLIENT_ID_BASE, Record},
        },
        cluster::{
            AcknowledgedKey, BootstrapOptions, Cluster, admin::UpgradeStep, backups::BackupFile,
            upgrade::OldVersion,
        },
        exemptions::Exemption,
        invariants::{
            convergence,
            liveness::{eventually, poll_until, wait_for_write, wait_for_write_via},
        },
        nemesis::{self, Attempt, FiredFault},
        plan::{Fault, Kind, Plan, RoutingPolicy},
        scenarios::{
            address_change, clock_skew, conflicting_removals, decommission, disk_swap,
            forced_recovery, join, lasting_faults,
            operator_fuzz::scenario::{self, Pace},
            split_brain, volumes,
        },
        workload::{
            change_feed, embedded_reads::EmbeddedReads, leader_tasks::LeaderTaskWorkload,
            stale_reads,
        },
        world,
    },
};

/// How long a watch may take to receive the last change.
const WATCH_TIMEOUT: Duration = Duration::from_secs(6);

/// The state of the cluster at the end of a run.
#[derive(Clone, Debug, Default)]
pub struct FinalState {
    /// The final state of each replica.
    pub replicas: Vec<Replica>,
    /// The final command order. Set only in eventual mode, which has no Raft log to observe.
    pub order: Vec<u64>,
    /// The operations for which a node issued a revocation notice. Includes those whose notice
    /// a disk rollback may have lost. `None` in strong mode.
    pub revoked: Option<BTreeSet<u64>>,
    /// The faults that fired.
    pub fired_faults: Vec<FiredFault>,
    /// The time at which all faults were healed.
    pub healed: Duration,
    /// The time from healing to convergence. Eventual mode only.
    pub converged: Duration,
    /// How many times a node applied each command on average, up to convergence. Eventual mode
    /// only.
    pub applies: Option<f64>,
}

/// What a run records in addition to the client history.
#[derive(Default)]
pub(crate) struct RunArtifacts {
    /// The backups taken during the run.
    pub(crate) backups: Vec<BackupFile>,
    /// The idempotency keys to retry after a restore.
    pub(crate) keys: Vec<AcknowledgedKey>,
    /// The states and changes that a remote client received.
    pub(crate) client_mirror: Mirror,
    /// The changes that the consumers on the nodes received.
    pub(crate) node_mirror: Mirror,
    pub(crate) leader_tasks: LeaderTaskWorkload,
    pub(crate) embedded_reads: EmbeddedReads,
}

/// Extra steps that a particular test adds to a run. An error describes the check that failed.
pub(crate) trait ExtraSteps<S: StateMachine> {
    /// Runs before any node starts.
    fn configure(&self, _cluster: &Cluster<S>) {}

    /// Runs between the setup and the safety phase.
    fn after_setup<'a>(
        &'a self,
        _cluster: &'a Arc<Cluster<S>>,
        _clients: &'a mut Clients<S>,
    ) -> LocalBoxFuture<'a, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    /// Returns the hosts of this step's own clients, which link faults then treat like the plan's.
    fn client_hosts(&self) -> Vec<Host> {
        Vec::new()
    }

    /// Runs in strong mode, once the healed cluster has converged. A step that writes must update
    /// `replicas`.
    fn after_healing<'a>(
        &'a self,
        _cluster: &'a Arc<Cluster<S>>,
        _clients: &'a mut Clients<S>,
        _replicas: &'a mut Vec<Replica>,
    ) -> LocalBoxFuture<'a, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    /// Checks the history of a run that has passed all other checks. An error names its check.
    fn check_history(&self, _operations: &[Typed<S>]) -> Result<(), (&'static str, String)> {
        Ok(())
    }
}

/// Runs all phases. An error describes the liveness check or scenario that failed.
pub(crate) async fn run_phases<S: StateMachine>(
    plan: &Plan,
    suite: &Suite<S>,
    bug: Option<Bug>,
    old_version: Option<OldVersion<S>>,
    extra_step: Option<&dyn ExtraSteps<S>>,
    record: &Record<S>,
) -> Result<(FinalState, RunArtifacts), String> {
    if old_version.is_some() {
        world::allow_mixed_versions();
    }
    let cluster =
        Cluster::with_bootstrap(plan, bug, BootstrapOptions { old_version, backup: None });
    if let Some(step) = extra_step {
        step.configure(&cluster);
    }
    start_nodes(&cluster, plan).await;

    let mut clients = Clients::new(cluster.clone(), record.clone(), plan.mode);
    set_up(&mut clients, suite, plan).await?;
    if plan.mode == Mode::Eventual {
        eventually("the replicas have not converged after setup", async || {
            convergence::eventual_members(&cluster).await
        })
        .await?;
    }
    if let Some(step) = extra_step {
        step.after_setup(&cluster, &mut clients).await?;
    }

    let mut artifacts = RunArtifacts::default();
    let mut watcher_host = None;
    if plan.watched {
        let nodes: Vec<Host> = (1..=plan.nodes).collect();
        let caller = clients.new_client(&nodes, RoutingPolicy::Sticky);
        let watch_task =
            artifacts.client_mirror.clone().follow::<SimRuntime, _, _>(caller.primary_client());
        world::spawn_on(caller.host, watch_task);
        watcher_host = Some(caller.host);
    }

    let start = world::now();
    let deadline = start + plan.active;
    let mut hosts: Vec<Host> = (0..plan.clients)
        .map(|client| clients.spawn_worker(client, (suite.generator)(), plan, deadline))
        .collect();
    hosts.extend(extra_step.into_iter().flat_map(ExtraSteps::client_hosts));
    if plan.watched {
        change_feed::spawn(&cluster, &artifacts.node_mirror, plan.nodes, deadline);
        artifacts.leader_tasks.spawn(&cluster, record, &suite.generator, plan.nodes, deadline);
        artifacts.embedded_reads.spawn(&cluster, plan, deadline);
        if plan.has_steady_clocks() {
            stale_reads::spawn(&cluster, record, &suite.generator, plan.nodes, deadline);
        }
    }

    let fired_faults = nemesis::run(&cluster, &plan.steps, start, &hosts).await;
    SimRuntime::sleep(deadline.saturating_sub(world::now())).await;

    nemesis::heal(&cluster, &plan.links);
    world::trace("healed", 0, String::new);
    let healed_at = world::now();
    let mut final_state = match plan.mode {
        Mode::Strong => {
            let mut replicas = strong_liveness_phase(&cluster, plan, suite, &mut clients).await?;
            if let Some(step) = extra_step {
                step.after_healing(&cluster, &mut clients, &mut replicas).await?;
            }
            if lasting_faults::is_planned(plan) {
                let watch = plan.watched.then_some(&artifacts.client_mirror);
                lasting_faults::run_scenario(
                    &cluster,
                    plan.seed,
                    suite,
                    &mut clients,
                    record,
                    watch,
                )
                .await?;
                replicas = wait_for_replicas(&cluster).await?;
            }
            FinalState { replicas, ..FinalState::default() }
        }
        Mode::Eventual => eventual_liveness_phase(&cluster, plan, suite, &mut clients).await?,
    };
    if let Some(watcher_host) = watcher_host {
        let commands = final_state.replicas.first().map_or(0, |replica| replica.position);
        let timeout_message = "the watch has not received the latest change";
        poll_until(WATCH_TIMEOUT, timeout_message, async || {
            artifacts.client_mirror.knows(commands).then_some(())
        })
        .await?;
        world::kill(watcher_host);
    }
    final_reads(&cluster, suite, &mut clients).await?;

    run_final_scenario(&cluster, plan, suite, &mut clients, &mut final_state).await?;
    run_operator_actions(&cluster, plan, suite, &clients, &mut final_state).await?;

    artifacts.backups = cluster.backups().clone();
    artifacts.keys = cluster.acknowledged_keys().clone();
    for node in cluster.all() {
        world::kill(node);
        cluster.network.unplug(node);
    }
    Ok((FinalState { fired_faults, healed: healed_at, ..final_state }, artifacts))
}

/// Starts the founders concurrently, and then their supervisor.
async fn start_nodes<S: StateMachine>(cluster: &Arc<Cluster<S>>, plan: &Plan) {
    let starts: Vec<_> = (1..=plan.nodes)
        .map(|node| {
            let cluster = cluster.clone();
            SimRuntime::spawn(async move { cluster.start(node).await })
        })
        .collect();
    for start in starts {
        drop(start.await);
    }
    world::spawn_on(world::HARNESS, cluster.clone().supervise());
}

/// Runs the plan's final scenario, if it has one, and updates the replicas in `final_state`.
async fn run_final_scenario<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    plan: &Plan,
    suite: &Suite<S>,
    clients: &mut Clients<S>,
    final_state: &mut FinalState,
) -> Result<(), String> {
    let is_final_scenario =
        |fault: &&Fault| **fault == Fault::Recover || Kind::ENDINGS.contains(&fault.kind());
    let Some(fault) = plan.after_healing.iter().find(is_final_scenario) else { return Ok(()) };

    // Make sure that the log has a write that no snapshot includes yet.
    wait_for_write(cluster, suite, clients).await?;
    final_state.replicas = wait_for_replicas(cluster).await?;

    match *fault {
        Fault::SplitBrain(fault_target, split) => {
            split_brain::run_mistaken_recovery(cluster, suite, clients, fault_target, split)
                .await?;
        }
        Fault::FreshStart(fault_target) => {
            split_brain::run_mistaken_bootstrap(cluster, suite, clients, fault_target).await?;
        }
        Fault::MoveAll | Fault::MoveMost(_) => {
            address_change::run_scenario(cluster, fault).await?;
            wait_for_write(cluster, suite, clients).await?;
            final_state.replicas = wait_for_replicas(cluster).await?;
        }
        _ => {
            forced_recovery::run_scenario(cluster, suite, clients, &final_state.replicas).await?;
        }
    }
    Ok(())
}

/// Runs the plan's operator actions, if it has any. `final_state` receives the replicas as they
/// were before the first action.
async fn run_operator_actions<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    plan: &Plan,
    suite: &Suite<S>,
    clients: &Clients<S>,
    final_state: &mut FinalState,
) -> Result<(), String> {
    let actions: Vec<_> = plan
        .after_healing
        .iter()
        .filter_map(|fault| match *fault {
            Fault::Order { order, hurry: true } => Some((order, Pace::Hurried)),
            Fault::Order { order, hurry: false } => Some((order, Pace::Careful)),
            _ => None,
        })
        .collect();
    if actions.is_empty() {
        return Ok(());
    }

    // The operator's writes are not part of the history, so all recorded operations must
    // complete before the first of them.
    SimRuntime::sleep(Duration::from_secs(1)).await;
    eventually("a client is still waiting for a response", async || {
        clients.is_idle().then_some(())
    })
    .await?;
    final_state.replicas = wait_for_replicas(cluster).await?;

    scenario::run_scenario(cluster, suite, clients, &actions).await
}

/// Applies the suite's setup commands, before any fault is injected.
async fn set_up<S: StateMachine>(
    clients: &mut Clients<S>,
    suite: &Suite<S>,
    plan: &Plan,
) -> Result<(), String> {
    let nodes: Vec<Host> = (1..=plan.nodes).collect();
    let mut client = clients.new_client(&nodes, RoutingPolicy::Sticky);
    for command in &suite.setup {
        let op = Op::Write(command.clone());
        retry_until_ok(clients, &mut client, &op, "a setup command has not succeeded").await?;
    }
    Ok(())
}

/// Retries an operation until it succeeds, with a new process ID for each attempt.
async fn retry_until_ok<S: StateMachine>(
    clients: &Clients<S>,
    client: &mut SimClient<S>,
    op: &Op<S>,
    timeout_message: &str,
) -> Result<(), String> {
    let mut process = client.host;
    eventually(timeout_message, async || {
        process += CLIENT_ID_BASE;
        let (outcome, _) = clients.perform(client, process, op.clone(), None).await;
        (outcome == OpOutcome::Ok).then_some(())
    })
    .await
}

/// Performs the suite's final reads through each running node.
async fn final_reads<S: StateMachine>(
    cluster: &Cluster<S>,
    suite: &Suite<S>,
    clients: &mut Clients<S>,
) -> Result<(), String> {
    let mut nodes = cluster.active_nodes();
    nodes.retain(|node| cluster.is_up(*node));
    for _ in 0..nodes.len() {
        let mut client = clients.new_client(&nodes, RoutingPolicy::Sticky);
        for query in &suite.final_reads {
            let op = Op::Read(query.clone());
            retry_until_ok(clients, &mut client, &op, "a final read has not succeeded").await?;
        }
        nodes.rotate_left(1);
    }
    Ok(())
}

/// Runs the liveness phase in eventual mode. All nodes must come up, accept a write and converge,
/// and then pass the planned scenarios.
async fn eventual_liveness_phase<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    plan: &Plan,
    suite: &Suite<S>,
    clients: &mut Clients<S>,
) -> Result<FinalState, String> {
    let healed_at = world::now();
    eventually("a node is still down", async || {
        cluster.active_nodes().into_iter().all(|node| cluster.is_up(node)).then_some(())
    })
    .await?;
    eventually("a client is still waiting for a response", async || {
        clients.is_idle().then_some(())
    })
    .await?;
    eventually("not every node was upgraded", async || {
        (cluster.upgrade_next().await == UpgradeStep::AllUpgraded).then_some(())
    })
    .await?;

    let not_converged = "the replicas have not converged";
    eventually(not_converged, async || convergence::eventual_members(cluster).await).await?;
    let converged = world::now() - healed_at;
    let statuses =
        cluster.active_nodes().into_iter().filter_map(|node| cluster.eventual_status(node));
    let (applies, commands) =
        statuses.fold((0, 0), |(a, c), status| (a + status.applies, c + status.stable));
    let applies = (commands > 0).then(|| applies as f64 / commands as f64);

    for node in 1..=plan.nodes {
        wait_for_write_via(suite, clients, &[node]).await?;
    }
    eventually(not_converged, async || convergence::eventual_members(cluster).await).await?;

    let mut notices = std::mem::take(&mut clients.notices);
    let mut rolled_back_operations = BTreeSet::new();
    for fault in &plan.after_healing {
        let earlier_operations = clients.operation_numbers();
        // Collect revocation notices before a scenario that may discard the disk that holds them.
        let preserves_notices = matches!(fault, Fault::Close(_));
        if !preserves_notices {
            notices.collect(cluster, &cluster.active_nodes()).await;
        }

        let done = match fault {
            Fault::Close(fault_target) => {
                decommission::decommission(cluster, suite, clients, *fault_target, &mut notices)
                    .await
            }
            Fault::WrongStart(fault_target, ahead) => {
                clock_skew::run_scenario(cluster, suite, clients, *fault_target, *ahead).await
            }
            Fault::RemoveBoth(fault_target) => {
                conflicting_removals::run_scenario(cluster, *fault_target).await
            }
            Fault::Backup(_) => {
                eventually("a backup was not written", async || {
                    let done = nemesis::operate(cluster, fault).await == Attempt::Done;
                    done.then(|| world::reach(fault.kind().reached()))
                })
                .await
            }
            fault => disk_swap::run_scenario(cluster, suite, clients, fault).await,
        };
        done.map_err(|error| format!("{error}: {fault:?}"))?;

        // The scenario copies a converged disk, and then writes only through that node.
        if fault.kind() == Kind::OlderDisk {
            rolled_back_operations.extend(&clients.operation_numbers() - &earlier_operations);
        }
    }

    let (order, replicas) =
        eventually(not_converged, async || convergence::eventual_members(cluster).await).await?;
    // A node delivers the notices that it took over only after all members have contacted it.
    SimRuntime::sleep(Duration::from_secs(1)).await;
    notices.collect(cluster, &cluster.active_nodes()).await;
    let (excused, owed): (Vec<u64>, Vec<u64>) = clients
        .revoked_operations(&order)
        .into_iter()
        .partition(|number| rolled_back_operations.contains(number));
    notices.wait_for(cluster, &owed).await;

    let mut notified = notices.check_unique()?;
    for number in excused {
        if notified.insert(number) {
            Exemption::RolledBackNotice.record();
        }
    }
    let revoked = Some(notified);
    Ok(FinalState { replicas, order, revoked, converged, applies, ..FinalState::default() })
}

/// Runs the liveness phase in strong mode. The cluster must elect a leader, complete the planned
/// admin operations, accept a write and converge.
async fn strong_liveness_phase<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    plan: &Plan,
    suite: &Suite<S>,
    clients: &mut Clients<S>,
) -> Result<Vec<Replica>, String> {
    eventually("there is no leader", async || cluster.leader()).await?;
    if cluster.has_replicas() {
        volumes::wait_for_full_tolerance(cluster).await?;
    }
    eventually("a lost node was not replaced", async || cluster.replace().await.then_some(()))
        .await?;
    eventually("not every node was upgraded", async || {
        (cluster.upgrade_next().await == UpgradeStep::AllUpgraded).then_some(())
    })
    .await?;
    join::wait_until_joined(cluster).await?;

    for fault in &plan.after_healing {
        eventually("an admin operation on the healed cluster has not completed", async || {
            match nemesis::operate(cluster, fault).await {
                Attempt::Done => {
                    world::reach(fault.kind().reached());
                    Some(())
                }
                Attempt::Pointless => Some(()),
                Attempt::Failed => None,
            }
        })
        .await
        .map_err(|error| format!("{error}: {fault:?}"))?;
        eventually("a lost node was not replaced", async || cluster.replace().await.then_some(()))
            .await?;
    }

    wait_for_write(cluster, suite, clients).await?;
    // Snapshot all nodes at the same entry, so that an oracle can compare the bytes.
    eventually("not every node took a snapshot", async || {
        let outcome = nemesis::operate(cluster, &Fault::Snapshots).await;
        (outcome == Attempt::Done).then_some(())
    })
    .await?;

    eventually("a client is still waiting for a response", async || {
        clients.is_idle().then_some(())
    })
    .await?;
    wait_for_replicas(cluster).await
}

pub(crate) async fn wait_for_replicas<S: StateMachine>(
    cluster: &Cluster<S>,
) -> Result<Vec<Replica>, String> {
    eventually("the replicas have not converged", async || {
        convergence::strong_members(cluster).await
    })
    .await
}
