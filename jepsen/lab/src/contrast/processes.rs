//! Runs a random fault schedule in both modes on real processes.
//!
//! Each mode is a separate [`Trial`] with the same seed and log engine. They run one after the
//! other so that they do not compete for the CPU. Unlike a simulation, a run is not exactly
//! reproducible.

use std::{path::Path, sync::Arc, time::Duration};

use sixbells::{LogEngine, Mode};
use sixbells_test::store::RunFolder;

use super::{Contrast, Setting, Side};
use crate::{
    processes::{
        client::load::{Pace, Reads},
        cluster::Plan,
        nemesis::Fault,
        trial::Trial,
    },
    workload::SuiteScript,
};

/// The number of clients and their total rate per second. Both are low enough for the
/// linearizability search to finish.
const CLIENTS: u64 = 6;
const RATE: f64 = 60.0;
/// The time between two steps of the nemesis.
const INTERVAL: Duration = Duration::from_secs(2);

/// Runs both modes, stopping early if `interrupted` completes.
///
/// # Errors
/// If a run folder cannot be written, a fault exists only in the simulator, or a run does not
/// finish.
pub(crate) async fn run(
    setting: Setting,
    store: &Path,
    replay: &str,
    interrupted: impl Future<Output = ()>,
) -> anyhow::Result<Contrast> {
    let names = setting.faults.iter().map(|kind| kind.name().parse::<Fault>());
    let faults: Vec<Fault> = names.collect::<Result<_, _>>().map_err(anyhow::Error::msg)?;
    let mut interrupted = std::pin::pin!(interrupted);

    let mut sides = Vec::new();
    for mode in [Mode::Strong, Mode::Eventual] {
        let folder = RunFolder::create(store, &format!("contrast-{mode}"), setting.seed, replay)?;
        let trial = Trial {
            script: Arc::new(SuiteScript { workload: setting.workload, seed: setting.seed }),
            plan: Plan { nodes: setting.nodes, mode, engine: LogEngine::default() },
            pace: Pace { rate: RATE, concurrency: CLIENTS, seed: setting.seed },
            reads: Reads::Linearizable,
            time_limit: setting.active,
            faults: faults.clone(),
            interval: INTERVAL,
        };

        let outcome = trial.run(&folder, interrupted.as_mut()).await?;
        folder.remove_data()?;
        if let Some(failure) = outcome.report.failures.first() {
            anyhow::bail!("the run in {mode} mode did not finish: {failure}");
        }
        sides.push(
            Side::from_processes(mode, CLIENTS, outcome).without_setup(&setting.workload.suite()),
        );
    }

    let both: Result<[Side; 2], _> = sides.try_into();
    let [strong, eventual] = both.map_err(|_sides| anyhow::anyhow!("expected one run per mode"))?;
    Ok(Contrast { setting, strong, eventual })
}
