//! Drives a run through its phases.
//!
//! 1. Setup: start the nodes and apply the suite's setup commands, without faults.
//! 2. Safety phase: run the clients while the nemesis injects faults.
//! 3. Liveness phase: heal all faults, run the planned admin operations, wait for the replicas to
//!    converge, and perform the final reads.
//!
//! Each [`Scenario`] adds steps of its own to these phases. In eventual mode, the scenarios also
//! provide the whole liveness phase.
//!
//! After healing, each step must complete within the [`liveness`](crate::sim::invariants::liveness)
//! timeout, however long the faults lasted. The caller checks the client history afterwards.

use std::{sync::Arc, time::Duration};

use sixbells::{Mode, StateMachine, runtime::AsyncRuntime};

use crate::{
    generator::{Op, Suite},
    sim::{
        Host, OpOutcome, SimRuntime,
        client::{
            Clients, SimClient,
            history::{CLIENT_ID_BASE, Record},
            watcher::Mirror,
        },
        cluster::{
            AcknowledgedKey, BootstrapOptions, Cluster, admin::UpgradeStep, backups::BackupFile,
        },
        invariants::{
            liveness::{eventually, poll_until, wait_for_write},
            membership,
        },
        nemesis,
        nemesis::Attempt,
        plan::{Fault, Plan, RoutingPolicy},
        scenarios::{FinalState, Run, Scenario},
        workload::{
            change_feed, embedded_reads::EmbeddedReads, leader_tasks::LeaderTaskWorkload,
            stale_reads,
        },
        world,
        world::bug_kind::Bug,
    },
};

/// How long a watch may take to receive the last change.
const WATCH_TIMEOUT: Duration = Duration::from_secs(6);

/// What a run records in addition to the client history.
#[derive(Default)]
pub(crate) struct RunArtifacts {
    /// The backups taken during the run.
    pub backups: Vec<BackupFile>,
    /// The idempotency keys to retry after a restore.
    pub keys: Vec<AcknowledgedKey>,
    /// The states and changes that a remote client received.
    pub(crate) client_mirror: Mirror,
    /// The changes that the consumers on the nodes received.
    pub(crate) node_mirror: Mirror,
    pub leader_tasks: LeaderTaskWorkload,
    pub(crate) embedded_reads: EmbeddedReads,
}

/// Runs all phases. An error describes the liveness check or scenario that failed.
pub(super) async fn run_phases<S: StateMachine>(
    plan: &Plan,
    suite: &Suite<S>,
    bug: Option<Bug>,
    bootstrap: BootstrapOptions<S>,
    scenarios: &[&dyn Scenario<S>],
    record: &Record<S>,
) -> Result<(FinalState, RunArtifacts), String> {
    if bootstrap.old_version.is_some() {
        world::allow_mixed_versions();
    }
    let cluster = Cluster::with_bootstrap(plan, bug, bootstrap);
    for scenario in scenarios {
        scenario.configure(&cluster);
    }
    start_nodes(&cluster, plan).await;

    let mut artifacts = RunArtifacts::default();
    let mut run = Run {
        plan: plan.clone(),
        suite: suite.clone(),
        cluster: cluster.clone(),
        clients: Clients::new(cluster.clone(), record.clone(), plan.mode),
        watch: plan.watched.then(|| artifacts.client_mirror.clone()),
        final_state: FinalState::default(),
    };
    set_up(&mut run.clients, suite, plan).await?;
    for scenario in scenarios {
        scenario.before_faults(&mut run).await?;
    }

    let watcher_host = safety_phase(&mut run, scenarios, &artifacts).await;

    if plan.mode == Mode::Strong {
        strong_liveness_phase(&mut run).await?;
    }
    for scenario in scenarios {
        scenario.after_healing(&mut run).await?;
    }
    if let Some(watcher_host) = watcher_host {
        let commands = run.final_state.replicas.first().map_or(0, |replica| replica.position);
        let timeout_message = "the watch has not received the latest change";
        poll_until(WATCH_TIMEOUT, timeout_message, async || {
            artifacts.client_mirror.knows(commands).then_some(())
        })
        .await?;
        world::kill(watcher_host);
    }
    final_reads(&cluster, suite, &mut run.clients).await?;
    for scenario in scenarios {
        scenario.at_end(&mut run).await?;
    }

    artifacts.backups = cluster.backups().clone();
    artifacts.keys = cluster.acknowledged_keys().clone();
    for node in cluster.all() {
        world::kill(node);
        cluster.network.unplug(node);
    }
    Ok((run.final_state, artifacts))
}

/// Runs the clients under the plan's faults, and then heals those. Returns the host of the watching
/// client, which keeps running.
async fn safety_phase<S: StateMachine>(
    run: &mut Run<S>,
    scenarios: &[&dyn Scenario<S>],
    artifacts: &RunArtifacts,
) -> Option<Host> {
    for scenario in scenarios {
        scenario.spawn(run);
    }

    let Run { plan, suite, cluster, clients, watch, final_state } = run;
    let watcher_host = watch.clone().map(|mirror| {
        let caller = clients.new_client(&Vec::from_iter(1..=plan.nodes), RoutingPolicy::Sticky);
        world::spawn_on(caller.host, mirror.follow::<SimRuntime, _, _>(caller.primary_client()));
        caller.host
    });

    let start = world::now();
    let deadline = start + plan.active;
    let mut hosts: Vec<Host> = (0..plan.clients)
        .map(|client| clients.spawn_worker(client, (suite.generator)(), plan, deadline))
        .collect();
    hosts.extend(scenarios.iter().flat_map(|scenario| scenario.client_hosts()));
    if plan.watched {
        let record = clients.record();
        change_feed::spawn(cluster, &artifacts.node_mirror, plan.nodes, deadline);
        artifacts.leader_tasks.spawn(cluster, record, &suite.generator, plan.nodes, deadline);
        artifacts.embedded_reads.spawn(cluster, plan, deadline);
        if plan.has_steady_clocks() {
            stale_reads::spawn(cluster, record, &suite.generator, plan.nodes, deadline);
        }
    }

    final_state.fired_faults = nemesis::run(cluster, &plan.steps, start, &hosts).await;
    SimRuntime::sleep(deadline.saturating_sub(world::now())).await;

    nemesis::heal(cluster, &plan.links);
    world::trace("healed", 0, String::new);
    final_state.healed = world::now();
    watcher_host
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

/// Runs the liveness phase in strong mode. The cluster must elect a leader, complete the planned
/// admin operations, accept a write and converge.
async fn strong_liveness_phase<S: StateMachine>(run: &mut Run<S>) -> Result<(), String> {
    let Run { plan, suite, cluster, clients, .. } = run;
    eventually("there is no leader", async || cluster.leader()).await?;
    if cluster.has_replicas() {
        membership::wait_for_full_tolerance(cluster).await?;
    }
    eventually("a lost node was not replaced", async || cluster.replace().await.then_some(()))
        .await?;
    eventually("not every node was upgraded", async || {
        (cluster.upgrade_next().await == UpgradeStep::AllUpgraded).then_some(())
    })
    .await?;
    membership::wait_until_joined(cluster).await?;

    for fault in &plan.after_healing {
        eventually("an admin operation on the healed cluster has not completed", async || {
            match nemesis::operate(cluster, fault).await {
                Attempt::Done => {
                    world::reach(fault.kind().coverage_point());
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

    run.wait_for_idle_clients().await?;
    run.wait_for_replicas().await
}
