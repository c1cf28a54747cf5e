//! Tests that acknowledged writes survive random crashes, power failures and partitions.

use std::collections::BTreeMap;

use rand::{RngExt, SeedableRng, rngs::StdRng};
use sixbells::{Config, Error};

use crate::support::{Cluster, Command, sleep_secs};

const KEYS: u64 = 5;
const ROUNDS: u32 = 30;

/// The outcomes of the writes to one key. Each key is a counter, and each write adds one.
#[derive(Debug, Default)]
struct WriteCounts {
    acknowledged: i64,
    unknown: i64,
}

/// Returns the seed in `SIXBELLS_SEED`, or a few fixed seeds by default.
fn seeds() -> Vec<u64> {
    match std::env::var("SIXBELLS_SEED") {
        Ok(seed) => vec![seed.parse().expect("SIXBELLS_SEED is a number")],
        Err(_) => (1..=6).collect(),
    }
}

/// Prints the command that replays a seed if the test panics.
struct ReplayHint(u64);

impl Drop for ReplayHint {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let seed = self.0;
            eprintln!("replay: SIXBELLS_SEED={seed} cargo test --test it crashes -- --ignored");
        }
    }
}

async fn random_write(
    cluster: &Cluster,
    rng: &mut StdRng,
    counts: &mut BTreeMap<u64, WriteCounts>,
) {
    let running: Vec<u64> = cluster.nodes.keys().copied().collect();
    let node = running[rng.random_range(0..running.len())];
    let key = rng.random_range(0..KEYS);
    let entry = counts.entry(key).or_default();
    match cluster.increment(node, key, 1).await {
        Ok(sum) => {
            entry.acknowledged += 1;
            let least = entry.acknowledged;
            assert!(sum >= least, "key {key}: {least} acknowledged, but now {sum}");
        }
        Err(error) if error.is_definite() => {}
        Err(Error::SessionExpired) => panic!("no session should have been evicted"),
        Err(_unknown) => entry.unknown += 1,
    }
}

async fn inject_random_fault(cluster: &mut Cluster, rng: &mut StdRng) {
    let running: Vec<u64> = cluster.nodes.keys().copied().collect();
    match rng.random_range(0..6) {
        0 => {
            // Stall some disks during a write, then cut the power so that unsynced data is lost.
            for storage in cluster.storage.values().filter(|_| rng.random_bool(0.5)) {
                storage.log.pause();
            }
            let handle = cluster.node(running[0]).handle();
            let doomed = handle.write(Command::Add(KEYS, 1));
            drop(futures_util::future::select(Box::pin(doomed), Box::pin(sleep_secs(1))).await);
            cluster.power_cut();
            cluster.start_all().await;
        }
        1..=3 => {
            let dead = running[rng.random_range(0..running.len())];
            cluster.crash(dead).await;
            if rng.random_bool(0.7) {
                cluster.start_node(dead).await;
            }
        }
        4 => {
            let isolated = running[rng.random_range(0..running.len())];
            cluster.isolate(isolated);
            sleep_secs(rng.random_range(0..3)).await;
            cluster.network.heal();
        }
        _ => {
            let node = running[rng.random_range(0..running.len())];
            cluster.node(node).snapshot().await.unwrap();
        }
    }
    while cluster.nodes.len() < 2 {
        let missing = (1..=3).find(|id| !cluster.nodes.contains_key(id)).unwrap();
        cluster.start_node(missing).await;
    }
}

async fn run(seed: u64) {
    let _replay = ReplayHint(seed);
    let mut rng = StdRng::seed_from_u64(seed);
    let config = Config { snapshot_entries: 40, log_keep_entries: 5, ..Config::default() };
    let mut cluster = Cluster::start(3, config).await;
    let mut counts = BTreeMap::new();
    for _ in 0..ROUNDS {
        for _ in 0..rng.random_range(1..8) {
            random_write(&cluster, &mut rng, &mut counts).await;
        }
        inject_random_fault(&mut cluster, &mut rng).await;
    }
    for id in 1..=3 {
        if !cluster.nodes.contains_key(&id) {
            cluster.start_node(id).await;
        }
    }
    cluster.leader().await;
    for (key, WriteCounts { acknowledged, unknown }) in counts {
        let sum = cluster.increment(1, key, 0).await.unwrap();
        let possible = acknowledged..=acknowledged + unknown;
        assert!(possible.contains(&sum), "key {key}: {sum} is not within {possible:?}");
        assert_eq!(cluster.converged_value(key).await, sum);
    }
}

/// No acknowledged write is lost and none is applied twice: each counter ends between the number of
/// acknowledged writes and that number plus the writes whose outcome is unknown.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn every_acknowledged_write_survives_random_crashes() {
    for seed in seeds() {
        run(seed).await;
    }
}
