//! Runs diagnosis cases on real processes.
//!
//! A run returns the output of `why` and whether the runbook's remedy restored the cluster. The
//! caller checks the diagnosis.

use std::time::Duration;

use sixbells::{Client, LogEngine, Mode};
use sixbells_test::store::RunFolder;
use tokio::time::{Instant, sleep};

use crate::{
    processes::{
        cluster::{Cluster, Plan, Tested},
        nemesis::{Link, Target},
    },
    sim::diagnosis::{CaseResult, DiagnosisCase},
};

/// The cases that can run on real processes.
pub(super) const REAL_CASES: [DiagnosisCase; 7] = [
    DiagnosisCase::Healthy,
    DiagnosisCase::Down,
    DiagnosisCase::Paused,
    DiagnosisCase::MostDown,
    DiagnosisCase::OneWay,
    DiagnosisCase::CutOff,
    DiagnosisCase::Connections,
];

/// How long a fault is active before `why` is called.
const FAULT_DURATION: Duration = Duration::from_secs(5);

/// How long the cluster may take to recover.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(1);

/// The client connection limit in the case that exhausts connections.
const CONNECTIONS: usize = 8;

/// Starts a cluster, injects the fault, calls `why`, and applies the remedy.
pub(super) async fn run_case(case: DiagnosisCase) -> anyhow::Result<CaseResult> {
    let dir = std::env::temp_dir().join(format!("sixbells-diagnose-{}", std::process::id()));
    let folder = RunFolder::create(&dir, "diagnose", 0, "cargo jepsen diagnose")?;
    let plan = Plan { nodes: 3, mode: Mode::Strong, engine: LogEngine::Wal };
    let cluster = Cluster::start(plan, &folder).await?;
    let result = async {
        cluster.serves(Duration::from_mins(1)).await?;
        inject(&cluster, case).await?;
        let clients = if case == DiagnosisCase::Connections {
            exhaust_connections(&cluster, 1).await?
        } else {
            Vec::new()
        };
        sleep(FAULT_DURATION).await;
        let why = cluster.why().await?;
        // The runbook's remedy for too many connections is to close clients.
        drop(clients);
        remediate(&cluster).await?;
        let mended = wait_until_healthy(&cluster).await.map_err(|error| error.to_string());
        Ok(CaseResult { why, mended })
    };
    let result = result.await;
    cluster.kill_all().await;
    std::fs::remove_dir_all(&dir)?;
    result
}

async fn inject(cluster: &Cluster, case: DiagnosisCase) -> anyhow::Result<()> {
    let link = |from, to| Link { from, to };
    match case {
        DiagnosisCase::Down => cluster.kill(1).await,
        DiagnosisCase::Paused => cluster.pause(2).await,
        DiagnosisCase::MostDown => {
            cluster.kill(1).await?;
            cluster.kill(3).await
        }
        DiagnosisCase::OneWay => cluster.block(&[link(1, 3)].into()).await,
        DiagnosisCase::CutOff => {
            cluster.block(&[link(1, 3), link(2, 3), link(3, 1), link(3, 2)].into()).await
        }
        _ => Ok(()),
    }
}

/// Exhausts the client connections of `node`, so that `why` must reach it through its peers.
async fn exhaust_connections(cluster: &Cluster, node: u64) -> anyhow::Result<Vec<Client<Tested>>> {
    cluster.restart_with(node, format!("--connections-max={CONNECTIONS}")).await?;
    cluster.serves(RECOVERY_TIMEOUT).await?;
    let address = cluster.address(node)?.to_string();
    let mut clients = Vec::new();
    for _ in 0..2 * CONNECTIONS {
        let client = cluster.client_of(node).await?;
        if client.status_of(&address).await.is_ok() {
            clients.push(client);
        }
    }
    anyhow::ensure!(clients.len() <= CONNECTIONS, "node {node} has accepted too many clients");
    Ok(clients)
}

/// Applies the remedies for all of [`REAL_CASES`]: heals the network, and resumes or restarts every
/// node.
async fn remediate(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.heal().await?;
    for node in cluster.nodes() {
        cluster.resume(node).await?;
        cluster.start(node).await?;
    }
    Ok(())
}

/// Waits until `why` has no findings and a write succeeds through every member.
async fn wait_until_healthy(cluster: &Cluster) -> anyhow::Result<()> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let why = cluster.why().await?;
        if why.findings.is_empty() {
            break;
        }
        anyhow::ensure!(Instant::now() < deadline, "after {} s: {why}", RECOVERY_TIMEOUT.as_secs());
        sleep(Duration::from_millis(500)).await;
    }
    cluster.serves(RECOVERY_TIMEOUT).await.map(drop)
}
