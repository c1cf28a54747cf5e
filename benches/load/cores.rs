//! What holds a cluster back on this machine, when each node and the clients have cores of their own.

use std::time::Duration;

use sixbells::{LogEngine, Mode};
use sixbells_gauge::{
    Busy, Keys, Limits, Places, Plan, Setup, Sixbells, System, Threads, Until, Verb, bare,
    first_write, measure, pin, preload,
};

const CLIENTS: [usize; 2] = [256, 2_048];
const THREADS: [u64; 3] = [1, 2, 4];
const VALUE_BYTES: usize = 128;

/// A thread or a core is full from this share on.
const FULL: f64 = 0.85;

/// Prints the machine, and a row for each number of threads, verb and number of clients.
pub(crate) async fn run(places: &Places, time: Duration) -> anyhow::Result<()> {
    let floor = tokio::task::spawn_blocking(move || bare(time / 3)).await??;
    println!("{}; a sync and a round trip take {:.2} ms", processor(), floor.p50_ms);
    let ([one, two, three], clients) = (&places.nodes, &places.clients);
    let nodes = match places.is_crowded() {
        true => format!("all nodes {one:?}"),
        false => format!("nodes {one:?} {two:?} {three:?}"),
    };
    println!("cores: {nodes}, clients {clients:?}");
    println!(
        "busy %: the busiest thread of a node, the cores of the busiest node, those of the clients"
    );
    println!(
        "threads  what    clients    ops/s   p99 ms  errors  thread %  node %  clients %  steal %  full"
    );
    for threads in THREADS.into_iter().filter(|threads| *threads <= one.len().max(2) as u64) {
        rows(places, threads, time).await?;
    }
    Ok(())
}

async fn rows(places: &Places, threads: u64, time: Duration) -> anyhow::Result<()> {
    let limits = Limits { threads: Some(threads), ..Limits::default() };
    let setup = Setup { nodes: 3, mode: Mode::Strong, engine: LogEngine::Wal, limits, tls: false };
    let mut cluster = Sixbells::start(setup)?;
    first_write(&cluster.connect_any().await?, cluster.spawned()).await?;
    let pids = cluster.processes().pids();
    for (pid, cores) in pids.iter().zip(&places.nodes) {
        pin(*pid, cores)?;
    }
    let (keys, until) = (Keys::below(10_000), Until::Time(time));
    let plan =
        Plan { verb: Verb::Write, clients: 1, value_bytes: VALUE_BYTES, keys, rate: None, until };
    preload(&cluster, &plan).await?;
    let read = || anyhow::Ok((Threads::of(&pids)?, Threads::of(&[std::process::id()])?));
    for verb in [Verb::Write, Verb::Read] {
        for clients in CLIENTS {
            let before = read()?;
            let row = measure(&mut cluster, &Plan { verb, clients, ..plan }).await?;
            let after = read()?;
            let shares = Shares::of(places, after.0.since(&before.0), after.1.since(&before.1));
            println!(
                "{threads:>7}  {verb:<6}  {clients:>7}  {:>7.0}  {:>7.2}  {:>6}  {:>8.0}  {:>6.0}  {:>9.0}  {:>7.1}  {}",
                row.ops_per_second,
                row.p99_ms,
                row.errors,
                100.0 * shares.thread,
                100.0 * shares.node,
                100.0 * shares.clients,
                row.stolen_percent,
                shares.full()
            );
        }
    }
    cluster.processes().end().await
}

/// What was used of what there is.
struct Shares {
    thread: f64,
    node: f64,
    clients: f64,
}

impl Shares {
    fn of(places: &Places, nodes: Busy, clients: Busy) -> Self {
        let node = if places.is_crowded() { nodes.all } else { nodes.process };
        Self {
            thread: nodes.thread,
            node: node / places.nodes[0].len() as f64,
            clients: clients.all / places.clients.len() as f64,
        }
    }

    fn full(&self) -> String {
        let all = [(self.thread, "thread"), (self.node, "node"), (self.clients, "clients")];
        let full: Vec<_> = all.iter().filter(|it| it.0 >= FULL).map(|it| it.1).collect();
        if full.is_empty() { "none: requests wait".into() } else { full.join(", ") }
    }
}

fn processor() -> String {
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    model.map_or(std::env::consts::ARCH, |(_, model)| model).to_owned()
}
