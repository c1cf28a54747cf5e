//! The `table` scenario: a `Table` ten times larger than its node's memory limit, compared with a
//! `BTreeMap` without a limit.
//!
//! Each map stores 5 million orders of 600 bytes. The scenario measures batched and paced writes,
//! peak memory, a backup and a new member under load, and a restart after SIGKILL.
//!
//! Each node is a process with a single malloc arena, because per-thread arenas cannot reuse each
//! other's free memory. The `Table` node has an rlimit of [`MEMORY_BYTES`], and aborts beyond it.
//!
//! `imbl` is not measured. It needs about as much memory as one copy of the `BTreeMap`, not two.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use rustix::process::{Resource, Rlimit, setrlimit};
use serde::{Deserialize, Serialize};
use sixbells::{Builder, Config, Handle, Node, StateMachine, Table};
use sixbells_gauge::{free_addrs, temp_data_dir};
use tokio::{
    task::JoinSet,
    time::{Instant, interval, sleep},
};

use crate::{
    arguments::Arguments,
    memory::{StepProcess, memory_field, report_done, wait_for_parent},
    testbed::mib,
};

const ROWS: u64 = 5_000_000;
const ORDER_BYTES: usize = 600;

/// The memory limit of a `Table` node. Reserved thread stacks count towards it.
const MEMORY_BYTES: u64 = 300 << 20;

/// The number of orders per batch.
const BATCH: u64 = CHUNK as u64;
const CHUNK: usize = 64;
const WRITERS: usize = 16;

/// The interval between paced writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Order {
    /// Inserts or overwrites the orders with these IDs, using the given version as their content.
    Put(Vec<u64>, u64),
}

/// Defines a state machine that stores orders in the given map type.
macro_rules! shop {
    ($name:ident $map:ident) => {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct $name {
            orders: $map<u64, String>,
        }

        impl StateMachine for $name {
            type Command = Order;
            type Response = ();
            type Query = u64;
            type Answer = (u64, Option<String>);

            fn apply(&mut self, Order::Put(ids, version): Order) {
                for id in ids {
                    self.orders.insert(
                        id,
                        format!("{id:0>20}{version:0>width$}", width = ORDER_BYTES - 20),
                    );
                }
            }

            fn query(&self, id: u64) -> (u64, Option<String>) {
                let order = self.orders.range(id..).next().map(|(_, order)| order.to_owned());
                (self.orders.len() as u64, order)
            }
        }
    };
}
shop!(InMemory BTreeMap);
shop!(OnDisk Table);

pub(crate) async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let rows = arguments.scaled(ROWS).max(BATCH);
    let state = rows * ORDER_BYTES as u64;
    println!("\ntable: {rows} orders of {ORDER_BYTES} B, {:.0} MiB", mib(state));
    for map in ["BTreeMap", "Table"] {
        let (dir, addrs) = (temp_data_dir()?, free_addrs(2)?);
        let seconds = arguments.phase_duration().as_secs_f64();
        let step = |name: &str| {
            let name = format!("table-{name}-{map}-{seconds}");
            StepProcess::spawn(&name, rows, dir.path(), &addrs, &[("MALLOC_ARENA_MAX", "1")])
        };
        println!("{map}:");
        let mut first = step("first")?;
        first.print_until_done()?;
        let mut second = step("second")?;
        second.print_until_done()?;
        first.advance()?;
        first.print_until_done()?;
        second.advance()?;
        second.print_until_done()?;
        // Remove the second node, so that the first is a majority on its own after the restart.
        first.advance()?;
        first.print_until_done()?;
        first.kill()?;
        second.kill()?;
        let mut restarted = step("again")?;
        restarted.print_until_done()?;
        restarted.kill()?;
    }
    Ok(())
}

/// The entry point of this scenario's child processes.
pub(crate) async fn run_step(
    name: &str,
    rows: u64,
    addrs: &[&str],
    dir: &Path,
) -> anyhow::Result<()> {
    let parts: Vec<&str> = name.split('-').collect();
    let [name, map, seconds] = parts[..] else { anyhow::bail!("invalid step: {name}") };
    let phase = Duration::from_secs_f64(seconds.parse()?);
    if map == "BTreeMap" {
        return TableBench::<InMemory>::new(rows, addrs, dir, phase).run(name).await;
    }
    let limit = Some(MEMORY_BYTES);
    setrlimit(Resource::Data, Rlimit { current: limit, maximum: limit })?;
    TableBench::<OnDisk>::new(rows, addrs, dir, phase).run(name).await
}

struct TableBench<S> {
    rows: u64,
    addrs: Vec<String>,
    dir: PathBuf,
    phase: Duration,
    machine: std::marker::PhantomData<S>,
}

impl<S: StateMachine<Command = Order, Response = (), Query = u64, Answer = (u64, Option<String>)>>
    TableBench<S>
{
    fn new(rows: u64, addrs: &[&str], dir: &Path, phase: Duration) -> Self {
        let addrs = addrs.iter().map(ToString::to_string).collect();
        Self { rows, addrs, dir: dir.to_owned(), phase, machine: std::marker::PhantomData }
    }

    fn builder(&self, id: usize) -> Builder<S> {
        let builder = Node::builder(id as u64).data_dir(self.dir.join(id.to_string()));
        // Cloning a large `BTreeMap` blocks writes for longer than the default timeout.
        let config = Config { request_timeout: Duration::from_mins(1), ..Config::default() };
        builder.config(config).listen(self.addrs[id - 1].clone())
    }

    async fn run(self, step: &str) -> anyhow::Result<()> {
        let started = Instant::now();
        if step == "second" {
            let node = self.builder(2).start().await?;
            report_done()?;
            wait_for_parent()?;
            while node.handle().read_local(0).await.is_ok_and(|(found, _)| found < self.rows) {
                sleep(Duration::from_millis(20)).await;
            }
            println!("  peak memory of the new member: {:.0} MiB", mib(memory_field("VmHWM:")?));
            report_done()?;
            return wait_for_parent();
        }
        let node = self.builder(1).peers([(1, self.addrs[0].clone())]).start().await?;
        let shop = node.handle();
        let (found, _) = shop.read(0).await?;
        if step == "again" {
            println!(
                "  restart after a kill: responded after {:.2?}, with {found} orders",
                started.elapsed()
            );
            anyhow::ensure!(found == self.rows, "expected {} orders after the restart", self.rows);
            report_done()?;
            return wait_for_parent();
        }
        self.measure_writes(&shop).await?;
        println!("  peak memory: {:.0} MiB", mib(memory_field("VmHWM:")?));
        let (backup, copy) = self.measure_copy(&shop, node.backup(self.dir.join("backup"))).await?;
        println!("  backup of {:.0} MiB: {copy}", mib(backup.bytes));
        report_done()?;
        wait_for_parent()?;
        let ((), copy) = self.measure_copy(&shop, node.add(2, self.addrs[1].clone())).await?;
        println!("  adding a voter: {copy}");
        report_done()?;
        wait_for_parent()?;
        node.remove(2).await?;
        report_done()?;
        wait_for_parent()
    }

    async fn measure_writes(&self, shop: &Handle<S>) -> anyhow::Result<()> {
        let ids: Vec<u64> = (0..self.rows).collect();
        let batches = Arc::new(ids.chunks(CHUNK).map(<[u64]>::to_vec).collect::<Vec<_>>());
        drop(ids);
        let started = Instant::now();
        let filled = write_batches(shop, batches.clone(), None).await?;
        let rate = self.rows as f64 / started.elapsed().as_secs_f64();
        println!("  inserts: {rate:.0} orders/s; a batch of {BATCH} takes {filled}");
        // Scatter the IDs, so that each update touches a different page.
        let rows = self.rows;
        let scattered_ids = move |index: u64| {
            (0..BATCH).map(move |n| (index * BATCH + n).wrapping_mul(2_654_435_761) % rows)
        };
        let count = batches.len() as u64;
        let batches =
            Arc::new((0..count).map(|index| scattered_ids(index).collect()).collect::<Vec<_>>());
        let changed = write_batches(shop, batches, Some(self.phase)).await?;
        println!(
            "  random updates: {:.0} orders/s; a batch takes {changed}",
            changed.rate(BATCH, self.phase)
        );
        let ((), elapsed) = self.paced_writes(shop, sleep(self.phase)).await?;
        println!("  paced single writes, with background snapshots: {elapsed}");
        Ok(())
    }

    /// Runs `copy` under paced writes, and describes its throughput and the write latencies.
    async fn measure_copy<T>(
        &self,
        shop: &Handle<S>,
        copy: impl Future<Output = Result<T, sixbells::Error>>,
    ) -> anyhow::Result<(T, String)> {
        let started = Instant::now();
        let (copied, writes) =
            self.paced_writes(shop, async { (copy.await, started.elapsed()) }).await?;
        let (copied, elapsed) = copied;
        let rate = mib(self.rows * ORDER_BYTES as u64) / elapsed.as_secs_f64();
        Ok((copied?, format!("{elapsed:.1?}, {rate:.0} MiB of state/s; write latency: {writes}")))
    }

    /// Writes at a fixed rate while `work` runs. Latency is measured from each scheduled start.
    async fn paced_writes<T>(
        &self,
        shop: &Handle<S>,
        work: impl Future<Output = T>,
    ) -> anyhow::Result<(T, Latencies)> {
        let (mut latencies, mut ticks, is_done) =
            (Latencies::default(), interval(WRITE_INTERVAL), AtomicBool::new(false));
        let writes = async {
            while !is_done.load(Ordering::Relaxed) {
                let due = ticks.tick().await;
                shop.write(Order::Put(vec![latencies.0.len() as u64 % self.rows], 9)).await?;
                latencies.0.push(due.elapsed());
            }
            anyhow::Ok(())
        };
        let other = async {
            let done = work.await;
            is_done.store(true, Ordering::Relaxed);
            done
        };
        let (written, done) = tokio::join!(writes, other);
        written.map(|()| (done, latencies))
    }
}

/// Writes `batches` concurrently at full speed, stopping early if `time_limit` elapses.
async fn write_batches<S: StateMachine<Command = Order, Response = ()>>(
    shop: &Handle<S>,
    batches: Arc<Vec<Vec<u64>>>,
    time_limit: Option<Duration>,
) -> anyhow::Result<Latencies> {
    let (mut writers, started) = (JoinSet::new(), Instant::now());
    for writer in 0..WRITERS {
        let (shop, batches) = (shop.clone(), batches.clone());
        writers.spawn(async move {
            let mut latencies = Vec::new();
            for batch in batches.iter().skip(writer).step_by(WRITERS) {
                if time_limit.is_some_and(|time_limit| started.elapsed() >= time_limit) {
                    break;
                }
                let sent = Instant::now();
                shop.write(Order::Put(batch.clone(), writer as u64)).await?;
                latencies.push(sent.elapsed());
            }
            anyhow::Ok(latencies)
        });
    }
    let mut all = Latencies::default();
    while let Some(latencies) = writers.join_next().await {
        all.0.extend(latencies??);
    }
    Ok(all)
}

/// Write latencies. Displays their p50, p99 and maximum.
#[derive(Default)]
struct Latencies(Vec<Duration>);

impl Latencies {
    fn rate(&self, orders: u64, phase: Duration) -> f64 {
        self.0.len() as f64 * orders as f64 / phase.as_secs_f64()
    }
}

impl std::fmt::Display for Latencies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut sorted = self.0.clone();
        sorted.sort();
        let quantile =
            |per_mille: usize| sorted.get(sorted.len() * per_mille / 1_000).or(sorted.last());
        let [p50, p99, max] =
            [500, 990, 1_000].map(|per_mille| quantile(per_mille).copied().unwrap_or_default());
        write!(f, "p50 {p50:.1?}, p99 {p99:.1?}, max {max:.1?}")
    }
}
