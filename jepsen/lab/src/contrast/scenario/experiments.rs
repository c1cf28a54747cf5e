//! Two runs that show what a partition does not: the commonest fault, and the cost of a write on a
//! healthy wide-area network.
//!
//! They have only steady writes, and always run in the simulator.

use std::{sync::Arc, time::Duration};

use sixbells::{Config, Mode};
use sixbells_jepsen::internal::cluster::Cluster;

use super::{
    END, FAULT, NODES,
    clients::Driver,
    recording::{Experiments, SteadyWrites},
    testbed::run_simulated,
};
use crate::machine::Workbench;

/// `Config::tentative_operations_max` in the outage. At the rate of the steady writes, the default
/// would be reached only after hours.
pub(super) const TENTATIVE_MAX: usize = 50;
/// The one-way latency between two nodes on the wide-area network.
pub(super) const LINK_DELAY: Duration = Duration::from_millis(50);
const WIDE_AREA_END: Duration = Duration::from_secs(4);

/// Runs both experiments. The outage hits the node `killed`, or the leader if that is `None`.
pub(super) fn run(mode: Mode, killed: Option<u64>) -> anyhow::Result<Experiments> {
    let config = Config { tentative_operations_max: TENTATIVE_MAX, ..Config::default() };
    let ((killed, outage), outage_crash) =
        run_simulated(mode, config, |cluster| outage(cluster, mode, killed))?;
    let ((wide_area_leader, wide_area), wide_area_crash) =
        run_simulated(mode, Config::default(), |cluster| wide_area(cluster, mode))?;
    let crash = outage_crash.or(wide_area_crash);
    Ok(Experiments { killed, outage, wide_area, wide_area_leader, crash })
}

/// Keeps one node down during [`FAULT`]. Returns its ID and the writes at the other nodes.
async fn outage(
    cluster: Arc<Cluster<Workbench>>,
    mode: Mode,
    node: Option<u64>,
) -> anyhow::Result<(u64, SteadyWrites)> {
    let mut driver = Driver::new(&*cluster, mode);
    let clients = driver.connect().await?;
    let killed = driver.node_or_leader(node).await?;
    let survivors: Vec<_> = NODES.into_iter().filter(|node| *node != killed).collect();

    driver.reset_clock();
    let fault = async {
        driver.sleep_until(FAULT.start).await;
        cluster.kill(killed, Duration::ZERO);
        driver.sleep_until(FAULT.end).await;
        cluster.start(killed).await;
    };
    let (writes, ()) = tokio::join!(driver.write_steadily(&clients, &survivors, END), fault);
    Ok((killed, writes))
}

/// Slows down the links between the nodes, but not those to their clients. Returns the leader, if
/// the mode has one, and the writes.
async fn wide_area(
    cluster: Arc<Cluster<Workbench>>,
    mode: Mode,
) -> anyhow::Result<(Option<u64>, SteadyWrites)> {
    for from in NODES {
        for to in NODES.into_iter().filter(|to| *to != from) {
            cluster.network.slow(from, to, LINK_DELAY..LINK_DELAY + Duration::from_millis(1));
        }
    }
    let mut driver = Driver::new(&*cluster, mode);
    let clients = driver.connect().await?;
    let leader = match mode {
        Mode::Strong => Some(driver.node_or_leader(None).await?),
        Mode::Eventual => None,
    };

    driver.reset_clock();
    Ok((leader, driver.write_steadily(&clients, &NODES, WIDE_AREA_END).await))
}
