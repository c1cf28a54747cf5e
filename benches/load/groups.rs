//! `--groups`: measures the overhead of spreading a write load across shards on one machine.

use std::time::{Duration, Instant};

use sixbells::{Groups, LogEngine, Mode};
use sixbells_gauge::{
    ConfigOverrides, Keys, OpKind, Plan, Setup, Sixbells, StopCondition, Store, System, Values,
    first_write, measure_on,
};

const KEYS: u64 = 10_000;
const CLIENTS: usize = 256;
const VALUE_BYTES: usize = 128;

/// Prints a row for each shard count.
pub(crate) async fn run(counts: &[u32], duration: Duration) -> anyhow::Result<()> {
    let setup = Setup {
        nodes: 3,
        mode: Mode::Strong,
        engine: LogEngine::Wal,
        limits: ConfigOverrides::default(),
        tls: false,
    };
    let (keys, until) = (Keys::below(KEYS), StopCondition::Time(duration));
    let plan = Plan {
        verb: OpKind::Write,
        clients: CLIENTS,
        value_bytes: VALUE_BYTES,
        keys,
        rate: None,
        until,
    };
    println!(
        "writes/s with {VALUE_BYTES}-byte values and three processes per shard\n\
         shards  {CLIENTS} callers  ratio  one caller of write_many"
    );
    let mut baseline = None;
    for count in counts {
        let clusters = (0..*count).map(|index| Sixbells::start_group(setup, (index, *count)));
        let mut clusters = clusters.collect::<anyhow::Result<Vec<_>>>()?;
        let mut clients = Vec::new();
        for cluster in &clusters {
            clients.push(cluster.connect_any().await?);
        }
        let groups = Groups::<Values>::of(clients)?;
        first_write(&groups, clusters[0].spawned()).await?;
        // Report only throughput, because resource usage covers just the first shard.
        let rate = measure_on(&mut clusters[0], std::slice::from_ref(&groups), &plan)
            .await?
            .ops_per_second;
        let (started, mut written) = (Instant::now(), 0);
        while started.elapsed() < duration {
            let commands =
                (0..KEYS).map(|key| Values::put_command(key, vec![0; VALUE_BYTES].into()));
            written +=
                groups.write_many(commands).await.into_iter().collect::<Result<Vec<_>, _>>()?.len();
        }
        let batched_rate = written as f64 / started.elapsed().as_secs_f64();
        println!(
            "{count:>6}  {rate:>11.0}  {:>5.2}  {batched_rate:>24.0}",
            rate / *baseline.get_or_insert(rate)
        );
        for cluster in &mut clusters {
            cluster.processes().kill_all().await?;
        }
    }
    Ok(())
}
