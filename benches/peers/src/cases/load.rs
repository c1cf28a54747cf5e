//! Runs callers in a closed loop, and measures their rate and the cluster's CPU time.

use std::time::Duration;

use tokio::{task::JoinSet, time::Instant};

use super::system::Cluster;

/// The number of keys that the callers write in turn.
pub(super) const KEYS: u64 = 10_000;

/// One connection or client, which makes one call at a time.
pub(super) trait Caller: Send + 'static {
    /// Calls the system with the key `number`, which is below [`KEYS`].
    fn call(&mut self, number: u64) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// Makes each of `callers` call for `time`. Returns the number of calls, or the first error.
pub(super) async fn run(callers: Vec<impl Caller>, time: Duration) -> anyhow::Result<u64> {
    let end = Instant::now() + time;
    let stride = callers.len() as u64;
    let mut tasks = JoinSet::new();
    for (first, mut caller) in (0..).zip(callers) {
        tasks.spawn(async move {
            let mut calls = 0;
            while Instant::now() < end {
                caller.call((first + calls * stride) % KEYS).await?;
                calls += 1;
            }
            anyhow::Ok(calls)
        });
    }
    tasks.join_all().await.into_iter().sum()
}

/// Awaits `work`, which returns its number of calls. Returns the calls per second, and the
/// microseconds of CPU time that all members took for each.
pub(super) async fn measure(
    cluster: &mut impl Cluster,
    work: impl Future<Output = anyhow::Result<u64>>,
) -> anyhow::Result<[f64; 2]> {
    let started = Instant::now();
    let cpu_before = cluster.cpu_seconds();
    let calls = work.await? as f64;
    let cpu_seconds = cluster.cpu_seconds() - cpu_before;
    Ok([calls / started.elapsed().as_secs_f64(), cpu_seconds * 1e6 / calls])
}
