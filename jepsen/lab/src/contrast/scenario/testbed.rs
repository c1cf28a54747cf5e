//! The clusters that the scenario runs on: simulated, or real processes.
//!
//! Both use the default `Config` and the write-ahead log, and have no fault except the partition.
//! Strong mode runs first and loses its leader, which is its worst case. Eventual mode has no
//! leader, and loses the node with the same ID.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use anyhow::{Context, anyhow};
use futures_util::future::join_all;
use sixbells::{
    Config, LogEngine, Mode,
    runtime::{Runtime, TokioRuntime},
    transport::{Transport, tcp::TcpTransport},
};
use sixbells_checker::errln;
use sixbells_jepsen::internal::{
    Link as SimLink, Links, SimRuntime,
    cluster::{CLUSTER, Cluster as SimCluster, address, observer::SimObserver},
    machine::instrumented::{Unseen, Witness},
    plan::Plan,
    world,
    world::{Settings, World},
};
use sixbells_test::store::RunFolder;

use super::{
    END, NODES, SEED,
    analysis::{Analysis, Comparison},
    clients, experiments,
    recording::Recording,
};
use crate::{
    contrast::Setting,
    machine::Workbench,
    processes::{
        cluster,
        nemesis::{Link, Target},
    },
    workload::Workload,
};

/// What the scenario needs from a running cluster.
pub(super) trait Testbed {
    type Runtime: Runtime;
    type Witness: Witness;

    fn cluster_name(&self) -> &str;

    /// Returns a new client transport and the address of `node`.
    fn endpoint(&self, node: u64) -> anyhow::Result<(Arc<dyn Transport>, String)>;

    async fn current_leader(&self) -> Option<u64>;

    /// Drops all traffic on `links`, and restores every other link.
    async fn cut_links(&self, links: BTreeSet<Link>) -> anyhow::Result<()>;
}

/// The recordings of the partition in both modes.
#[derive(Debug)]
pub(crate) struct PartitionRuns {
    testbed: &'static str,
    strong: Recording,
    eventual: Recording,
}

impl PartitionRuns {
    /// Runs the [`experiments`], and analyzes all runs. The simulator has its own executor, so do
    /// not call this from a tokio task.
    pub(crate) fn compare(self) -> anyhow::Result<Comparison> {
        let strong = experiments::run(Mode::Strong, None)?;
        let eventual = experiments::run(Mode::Eventual, Some(strong.killed))?;
        Ok(Comparison {
            testbed: self.testbed,
            strong: Analysis::new(self.strong, strong)?,
            eventual: Analysis::new(self.eventual, eventual)?,
        })
    }
}

/// Runs the scenario in the simulator.
pub(crate) fn simulate() -> anyhow::Result<PartitionRuns> {
    let strong = simulate_mode(Mode::Strong, None)?;
    let eventual = simulate_mode(Mode::Eventual, Some(strong.partition.isolated))?;
    Ok(PartitionRuns { testbed: "simulated nodes", strong, eventual })
}

/// Runs the scenario on real processes. Each mode gets a folder in `store` for its node logs.
/// Dropping the future kills the processes.
pub(crate) async fn run_processes(store: &Path, replay: &str) -> anyhow::Result<PartitionRuns> {
    let strong = run_mode(Mode::Strong, None, store, replay).await?;
    let eventual = run_mode(Mode::Eventual, Some(strong.partition.isolated), store, replay).await?;
    Ok(PartitionRuns { testbed: "node processes", strong, eventual })
}

/// A healthy local network with fast disks.
fn plan(mode: Mode) -> Plan {
    let nodes = NODES.len() as u64;
    let setting =
        Setting { workload: Workload::Bank, seed: SEED, nodes, faults: Vec::new(), active: END };
    let sync = Duration::from_micros(500)..Duration::from_millis(1);
    Plan { links: Links::default(), sync, ..setting.plan(mode) }
}

fn simulate_mode(mode: Mode, isolated: Option<u64>) -> anyhow::Result<Recording> {
    let (recording, crash) = run_simulated(mode, Config::default(), |cluster| async move {
        clients::run(&*cluster, mode, isolated).await
    })?;
    Ok(Recording { crash, ..recording })
}

/// Runs `script` on a new simulated cluster. Also describes a node that crashed, if any did.
pub(super) fn run_simulated<V, F: Future<Output = anyhow::Result<V>>>(
    mode: Mode,
    config: Config,
    script: impl FnOnce(Arc<SimCluster<Workbench>>) -> F,
) -> anyhow::Result<(V, Option<String>)> {
    let settings = Settings { seed: SEED, mode, ..Settings::default() };
    let (result, stats) = World::run(settings, async {
        let cluster = SimCluster::<Workbench>::new(&plan(mode), None);
        cluster.configure(|current| *current = config);
        join_all(NODES.map(|node| cluster.start(node))).await;
        let output = script(cluster.clone()).await;
        let stopped = NODES.into_iter().find(|node| !cluster.is_up(*node));
        for node in NODES {
            cluster.retire(node);
        }
        (output, stopped.map(|node| format!("node {node} stopped unexpectedly")))
    });
    let (output, stopped) = result.map_err(|stop| anyhow!("the simulation failed: {stop}"))?;
    let panic = stats.panics.first().map(|(host, text)| format!("host {host} panicked: {text}"));
    Ok((output?, panic.or(stopped)))
}

async fn run_mode(
    mode: Mode,
    isolated: Option<u64>,
    store: &Path,
    replay: &str,
) -> anyhow::Result<Recording> {
    let folder = RunFolder::create(store, &format!("contrast-{mode}"), SEED, replay)
        .with_context(|| format!("cannot create a run folder in {}", store.display()))?;
    errln!("running {mode} mode for {} s; logs: {}", END.as_secs(), folder.path().display());
    let plan = cluster::Plan { nodes: NODES.len() as u64, mode, engine: LogEngine::default() };
    let cluster = cluster::Cluster::start_with_default_config(plan, &folder).await?;
    let recording = clients::run(&cluster, mode, isolated).await;
    cluster.kill_all().await;
    let deaths = cluster.deaths().so_far();
    let crash = deaths.first().map(|death| format!("node {} {}", death.node, death.how));
    let recording = Recording { crash, ..recording? };
    if recording.crash.is_none() && recording.converged.is_some() {
        folder.remove_data()?;
    }
    Ok(recording)
}

impl Testbed for SimCluster<Workbench> {
    type Runtime = SimRuntime;
    type Witness = SimObserver;

    fn cluster_name(&self) -> &str {
        CLUSTER
    }

    fn endpoint(&self, node: u64) -> anyhow::Result<(Arc<dyn Transport>, String)> {
        let transport = self.network.client(world::HARNESS, "client:1", self.cluster_name());
        Ok((transport, address(node)))
    }

    async fn current_leader(&self) -> Option<u64> {
        self.leader()
    }

    async fn cut_links(&self, links: BTreeSet<Link>) -> anyhow::Result<()> {
        self.network.heal();
        self.network.partition(links.into_iter().map(|Link { from, to }| SimLink { from, to }));
        Ok(())
    }
}

impl Testbed for cluster::Cluster {
    type Runtime = TokioRuntime;
    type Witness = Unseen;

    fn cluster_name(&self) -> &str {
        self.name()
    }

    fn endpoint(&self, node: u64) -> anyhow::Result<(Arc<dyn Transport>, String)> {
        let transport = Arc::new(TcpTransport::client(self.name().to_owned()));
        Ok((transport, self.address(node)?.to_string()))
    }

    async fn current_leader(&self) -> Option<u64> {
        self.leader().await
    }

    async fn cut_links(&self, links: BTreeSet<Link>) -> anyhow::Result<()> {
        self.block(&links).await
    }
}
