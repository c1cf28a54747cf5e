//! Tests that `why` diagnoses known faults, and that the runbook's remedies fix them.
//!
//! [`run_and_check`] starts a simulated cluster under a steady write load and injects one
//! [`DiagnosisCase`]. It merges the members' diagnoses as the CLI does, applies the remedy from
//! `docs/runbook.md`, and waits for the cluster to recover.
//!
//! Each run has at most one fault, so that exactly one diagnosis is correct. Safety is not checked
//! here, because the regular simulation covers it.

mod application;
mod case;
mod corruption;
mod inject;
mod load;
mod remediate;
pub(crate) mod slow_member;
mod symptoms;

use std::{sync::Arc, time::Duration};

use rand::RngExt;
use sixbells::{Mode, Why, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{
    Host, Links, SimRuntime,
    cluster::{BootstrapOptions, Cluster, process::RunningNode},
    invariants::liveness::{eventually, poll_until},
    machine::instrumented::Numbered,
    plan::{Plan, PlanConstraints},
    world,
    world::{Settings, Stream, World},
};

pub(crate) use self::case::DiagnosisCase;
use crate::machine::{Command, Workbench};

/// How long recovery may take. It exceeds the two minutes for which members report past problems.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(150);

/// The result of running one diagnosis case.
#[derive(Clone, Debug)]
pub(crate) struct CaseResult {
    /// The cluster's diagnosis while the fault was active.
    pub why: Why,
    /// Whether the runbook's remedy worked, or which problem remained.
    pub mended: Result<(), String>,
}

/// The result of a case, and whether its diagnosis was correct.
#[derive(Clone, Debug)]
pub(crate) struct DiagnosisVerdict {
    pub(crate) result: CaseResult,
    /// The first mistake in `why`, the readiness probes or the node statuses, if any.
    pub(crate) diagnosed: Result<(), String>,
}

/// A running cluster and the case to inject into it.
struct DiagnosisRun {
    case: DiagnosisCase,
    plan: Plan,
    cluster: Arc<Cluster<Workbench>>,
    /// The members in random order. Faults target the first ones.
    nodes: Vec<Host>,
    /// When the fault was injected.
    injected_at: Duration,
}

/// Runs one case: injects the fault, checks the diagnosis, and applies the runbook's remedy.
///
/// # Errors
/// Fails if the cluster does not start, the fault cannot be injected, or no member responds.
pub(crate) fn run_and_check(seed: u64, case: DiagnosisCase) -> Result<DiagnosisVerdict, String> {
    let mode = case.mode();
    let plan = fault_free_plan(seed, mode);
    let observer = (case == DiagnosisCase::SlowTick).then(application::slow_tick_observer);
    let settings = Settings { seed, mode, observer, shuffle: plan.shuffle, ..Settings::default() };
    let (verdict, _) = World::run(settings, DiagnosisRun::run(case, plan));
    verdict.map_err(|stop| stop.to_string())?
}

fn fault_free_plan(seed: u64, mode: Mode) -> Plan {
    let constraints =
        PlanConstraints { nodes: vec![3, 3, 5], faults: Vec::new(), ..PlanConstraints::of(mode) };
    Plan { links: Links::default(), ..Plan::draw(seed, &constraints) }
}

impl DiagnosisRun {
    async fn run(case: DiagnosisCase, plan: Plan) -> Result<DiagnosisVerdict, String> {
        let older =
            (case == DiagnosisCase::NewerProgram).then(|| application::old_version(plan.mode));
        let cluster = Cluster::with_bootstrap(
            &plan,
            None,
            BootstrapOptions { old_version: older, ..BootstrapOptions::in_mode(plan.mode) },
        );
        let mut nodes = cluster.active_nodes();
        nodes.sort_by_cached_key(|_| world::draw(Stream::Nemesis, |rng| rng.random::<u64>()));
        let mut run =
            Self { case, plan, cluster: cluster.clone(), nodes, injected_at: Duration::ZERO };
        run.prepare();

        for node in cluster.active_nodes() {
            let cluster = cluster.clone();
            world::spawn_on(world::HARNESS, async move { cluster.start(node).await });
        }
        world::spawn_on(world::HARNESS, write_loop(cluster.clone()));
        if run.starts_healthy() {
            let has_leader = async || is_serving(&cluster).then_some(());
            poll_until(Duration::from_mins(1), "there is no leader", has_leader).await?;
            let warmup = Duration::from_secs(2)..Duration::from_secs(8);
            SimRuntime::sleep(world::draw_duration(Stream::Nemesis, warmup)).await;
        }

        run.injected_at = world::now();
        run.inject().await?;
        SimRuntime::sleep(run.fault_duration()).await;

        let why = run.collect_diagnosis(run.nodes_to_query()).await.ok_or("no member responded")?;
        let diagnosed = case.check_diagnosis(&why).and_then(|()| run.check_symptoms(&why));

        let mended = match run.remediate().await {
            Ok(()) => run.wait_until_healthy().await,
            failed => failed,
        };
        Ok(DiagnosisVerdict { result: CaseResult { why, mended }, diagnosed })
    }

    /// Returns the members on which to call `why` while the fault is active.
    fn nodes_to_query(&self) -> Vec<Host> {
        match self.case {
            DiagnosisCase::Mute => self.nodes.iter().copied().take(1).collect(),
            _ => self.cluster.active_nodes(),
        }
    }

    /// Calls `why` on `nodes` and merges the results, as the CLI does.
    async fn collect_diagnosis(&self, nodes: Vec<Host>) -> Option<Why> {
        let requests: Vec<_> = nodes
            .into_iter()
            .map(|node| {
                let cluster = self.cluster.clone();
                SimRuntime::spawn(async move {
                    cluster
                        .ask_any(node, |running| async move {
                            match running {
                                RunningNode::Strong(node) => node.why().await,
                                RunningNode::Eventual(node) => node.why().await,
                            }
                        })
                        .await
                })
            })
            .collect();
        let mut diagnoses = Vec::new();
        for request in requests {
            diagnoses.extend(request.await.ok().flatten());
        }
        diagnoses.into_iter().reduce(Why::merge)
    }

    /// Writes a no-op through `node`. Returns `None` on failure.
    async fn write_noop(&self, node: Host) -> Option<()> {
        self.write_command(node, Command::Nothing).await
    }

    /// Writes `command` through `node`. Returns `None` on failure.
    async fn write_command(&self, node: Host, command: Command) -> Option<()> {
        let command = Numbered { number: 0, command };
        let written =
            self.cluster.ask_any(node, |node| async move { node.handle().write(command).await });
        written.await?.ok().map(drop)
    }

    /// Waits until `why` has no findings and a write succeeds through every member.
    async fn wait_until_healthy(&self) -> Result<(), String> {
        let mut findings = String::new();
        let is_healthy = async || {
            // Poll at the pace of a human operator.
            SimRuntime::sleep(Duration::from_secs(2)).await;
            let why = self.collect_diagnosis(self.cluster.active_nodes()).await?;
            findings =
                why.findings.iter().map(|f| format!("{}: {} ", f.cause, f.summary)).collect();
            findings.is_empty().then_some(())
        };
        poll_until(RECOVERY_TIMEOUT, "`why` still reports a problem", is_healthy)
            .await
            .map_err(|error| format!("{error}: {findings}"))?;
        for node in self.cluster.active_nodes() {
            eventually(&format!("no write succeeds through node {node}"), async || {
                self.write_noop(node).await
            })
            .await?;
        }
        Ok(())
    }
}

/// Whether a leader has a quorum or, in eventual mode, whether all nodes are up.
fn is_serving(cluster: &Cluster<Workbench>) -> bool {
    if cluster.mode() == Mode::Eventual {
        return cluster.active_nodes().into_iter().all(|node| cluster.is_up(node));
    }
    let status = cluster.leader().and_then(|leader| cluster.status(leader));
    status.is_some_and(|status| status.leads_a_quorum(Duration::from_secs(1)))
}

/// Generates background writes for the whole run.
async fn write_loop(cluster: Arc<Cluster<Workbench>>) {
    for number in 1..=u64::MAX {
        let pause = world::draw_duration(
            Stream::Load,
            Duration::from_millis(20)..Duration::from_millis(200),
        );
        SimRuntime::sleep(pause).await;
        let Some(leader) = cluster.leader() else { continue };
        let cluster = cluster.clone();
        world::spawn_on(world::HARNESS, async move {
            let command = Numbered { number, command: Command::Nothing };
            // Writes are expected to fail under faults, so ignore the result.
            drop(
                cluster
                    .ask_any(leader, |node| async move { node.handle().write(command).await })
                    .await,
            );
        });
    }
}
