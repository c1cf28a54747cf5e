//! Stores orders on disk in a `Table`, which keeps memory use and restart time low as the data
//! grows.
//!
//! ```text
//! cargo run --release --example orders -- --rows 5000000
//! ```
//!
//! The example loads orders in a child process, then kills it with SIGKILL. A second process
//! recovers every acknowledged write by opening the last checkpoint and replaying the rest of the
//! log.

#![expect(
    clippy::disallowed_methods,
    reason = "an application uses the real clock and runtime; `runtime` is for the library"
)]

use std::{
    fs,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Instant,
};

use anyhow::Context;
use clap::Parser;
use serde::{Deserialize, Serialize};
use sixbells::{Node, Table};
use tokio::task::JoinSet;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    customer: u64,
    items: String,
    shipped: bool,
}

/// `Table` fields are stored on disk. All other fields stay in memory.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Shop {
    orders: Table<u64, Order>,
    shipped: u64,
}

#[sixbells::state_machine]
impl Shop {
    /// Inserts orders under the given IDs.
    pub fn take(&mut self, orders: Vec<(u64, Order)>) {
        self.orders.extend(orders);
    }

    /// Marks an order as shipped. Returns false if it does not exist or was already shipped.
    pub fn ship(&mut self, id: u64) -> bool {
        match self.orders.get_mut(&id) {
            Some(mut order) if !order.shipped => {
                order.shipped = true; // Written back when `order` is dropped.
                self.shipped += 1;
                true
            }
            _ => false,
        }
    }

    /// Returns the order count, the shipped count and a sample of orders.
    pub fn summary(&self, from: u64) -> (u64, u64, Vec<Order>) {
        let sample = self.orders.range(from..).take(3).map(|(_, order)| order);
        (self.orders.len() as u64, self.shipped, sample.collect())
    }
}

#[derive(Parser)]
struct Arguments {
    /// Number of orders to insert.
    #[arg(long, default_value_t = 200_000)]
    rows: u64,
    /// Run as the child process, with this data directory.
    #[arg(long, hide = true)]
    serve: Option<PathBuf>,
}

/// Orders per command.
const BATCH: u64 = 100;
/// Number of concurrent writers.
const WRITERS: u64 = 16;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let Arguments { rows, serve } = Arguments::parse();
    if let Some(dir) = serve {
        return run_node(&dir, rows).await;
    }
    let dir = tempfile::tempdir()?;

    for run in ["first", "second"] {
        println!("{run} run:");
        let mut child = Command::new(std::env::current_exe()?);
        let child = child.arg("--serve").arg(dir.path()).args(["--rows", &rows.to_string()]);
        let mut child = child.stdout(Stdio::piped()).spawn()?;

        let output =
            BufReader::new(child.stdout.take().context("the child process has no stdout")?);
        for line in output.lines().map_while(Result::ok).take_while(|line| line != "ready") {
            println!("  {line}");
        }

        child.kill()?;
        child.wait()?;
        println!("  killed");
    }
    Ok(())
}

/// Starts the node, inserts any missing orders, ships 1,000, and waits to be killed.
async fn run_node(dir: &Path, rows: u64) -> anyhow::Result<()> {
    let started = Instant::now();
    let node = Node::<Shop>::builder(1).peers([(1, "127.0.0.1:0")]).data_dir(dir).start().await?;
    let shop = ShopHandle::from(node.handle());
    let (count, shipped, _) = shop.summary(0).await?;
    println!("started with {count} orders ({shipped} shipped) in {:.0?}", started.elapsed());

    if count < rows {
        insert_orders(&shop, count, rows).await?;
    }
    for id in 0..1_000 {
        shop.ship((shipped + id) % rows).await?;
    }

    let (count, shipped, sample) = shop.summary(rows / 2).await?;
    println!("{count} orders ({shipped} shipped); sample: {:?}", sample.first());
    println!("{} MB of memory, {} MB on disk", memory_mb()?, disk_mb(dir)?);

    println!("ready");
    std::future::pending().await
}

async fn insert_orders(shop: &ShopHandle, from: u64, rows: u64) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let shop = shop.clone();
        writers.spawn(async move {
            let mut first = from + writer * BATCH;
            while first < rows {
                let ids = first..rows.min(first + BATCH);
                let order = |id| Order {
                    customer: id % 1_000,
                    items: format!("{id:0100}"),
                    shipped: false,
                };
                shop.take(ids.map(|id| (id, order(id))).collect()).await?;
                first += WRITERS * BATCH;
            }
            anyhow::Ok(())
        });
    }

    while let Some(result) = writers.join_next().await {
        result??;
    }

    let rate = (rows - from) as f64 / started.elapsed().as_secs_f64();
    println!("inserted {rate:.0} orders/s");
    Ok(())
}

fn memory_mb() -> anyhow::Result<u64> {
    let status =
        fs::read_to_string("/proc/self/status").context("measuring memory requires Linux")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.context("no VmRSS")?.trim().trim_end_matches(" kB");
    Ok(kib.parse::<u64>()? / 1_000)
}

fn disk_mb(dir: &Path) -> anyhow::Result<u64> {
    let files = fs::read_dir(dir)?.map(|file| Ok(file?.metadata()?.len()));
    Ok(files.sum::<anyhow::Result<u64>>()? / 1_000_000)
}
