//! The `case` command, which compares watches, a lock, the change feed and the HTTP API with etcd's.
//!
//! Each sample runs on a new cluster, and the order of the systems alternates between rounds. Both
//! systems get the same number of clients, which start at the same members. Both have their
//! default settings.
//!
//! Two differences are inherent. An etcd client is one connection, whereas a sixbells client needs
//! one for every 512 watches. A sixbells client also moves to the leader when it writes, so
//! `--placement leader` is the closer comparison for the lock.

mod etcd;
mod feed;
mod http;
mod load;
mod lock;
pub(crate) mod node;
mod sixbells;
mod system;
mod table;
mod watches;

use std::{num::NonZeroUsize, time::Duration};

use anyhow::Context;
use clap::{Args, ValueEnum};
use sixbells_gauge::Link;

use self::{
    sixbells::Sixbells,
    system::Cluster,
    table::{Sample, Table},
};
use crate::{etcd::Etcd, hardware, placement::Placement, require_etcd};

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Case {
    /// The time from a write to its notification. Default: 10, 1,000, 10,000 and 30,000 watches.
    Watches,
    /// The same on the nodes' handles, for sixbells only. Default: 100,000 watches.
    EmbeddedWatches,
    /// Hand-overs of one lock. Default: 2, 200 and 1,000 contenders.
    Lock,
    /// Writes that every consumer receives. Default: 1 and 100 consumers.
    Feed,
    /// Writes and linearizable reads in JSON. Default: 1 and 64 callers.
    Http,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum SystemName {
    Sixbells,
    Etcd,
}

#[derive(Args)]
pub(crate) struct Options {
    /// What to measure.
    case: Case,
    /// Systems to measure.
    #[arg(long, value_delimiter = ',', default_value = "sixbells,etcd")]
    systems: Vec<SystemName>,
    /// Numbers of watches, contenders, consumers or callers.
    #[arg(long, value_delimiter = ',')]
    sizes: Vec<NonZeroUsize>,
    /// Seconds per sample. At least 5, because long polls last at least 4 s. Default: 6, or 20
    /// for embedded watches.
    #[arg(long, value_parser = clap::value_parser!(u64).range(5..=3_600))]
    seconds: Option<u64>,
    /// Number of rounds. Each round measures every size on every system.
    #[arg(long, default_value = "3")]
    rounds: NonZeroUsize,
    /// The members that they connect to.
    #[arg(long, default_value = "spread")]
    placement: Placement,
    /// The most watches on one client. The number of clients is a multiple of three.
    #[arg(long, default_value = "10000")]
    watches_per_client: NonZeroUsize,
    /// Milliseconds for which a contender holds the lock.
    #[arg(long, default_value_t = 1)]
    hold_ms: u8,
}

impl Options {
    fn sizes(&self) -> Vec<usize> {
        if !self.sizes.is_empty() {
            return self.sizes.iter().map(|size| size.get()).collect();
        }
        match self.case {
            Case::Watches => vec![10, 1_000, 10_000, 30_000],
            Case::EmbeddedWatches => vec![100_000],
            Case::Lock => vec![2, 200, 1_000],
            Case::Feed => vec![1, 100],
            Case::Http => vec![1, 64],
        }
    }

    fn sample_time(&self) -> Duration {
        let default = if self.case == Case::EmbeddedWatches { 20 } else { 6 };
        Duration::from_secs(self.seconds.unwrap_or(default))
    }
}

/// Prints each sample as it is taken, and then a Markdown table that combines the rounds.
pub(crate) async fn run(options: &Options) -> anyhow::Result<()> {
    let mut systems = Vec::new();
    for &system in &options.systems {
        match system {
            SystemName::Sixbells => systems.push((system, "sixbells".to_owned())),
            SystemName::Etcd if options.case == Case::EmbeddedWatches => {}
            SystemName::Etcd => {
                systems.push((system, format!("etcd {}", require_etcd().await?)));
            }
        }
    }
    anyhow::ensure!(!systems.is_empty(), "etcd cannot be embedded; add sixbells to `--systems`");

    let mut table = match options.case {
        Case::Watches | Case::EmbeddedWatches => Table::new("Watches", watches::COLUMNS),
        Case::Lock => Table::new("Contenders", lock::COLUMNS),
        Case::Feed => Table::new("Consumers", feed::COLUMNS),
        Case::Http => Table::new("Callers", http::COLUMNS),
    };
    println!("{}", table.header());
    for round in 1..=options.rounds.get() {
        println!("round {round}:");
        for size in options.sizes() {
            for (system, name) in &systems {
                let sample = measure(*system, size, options).await;
                table.record(size, name, sample.with_context(|| format!("{name}, size {size}"))?);
            }
        }
        systems.reverse();
    }

    println!("\nHardware: {}.\n\n{}", hardware::describe()?, table.markdown());
    Ok(())
}

async fn measure(system: SystemName, size: usize, options: &Options) -> anyhow::Result<Sample> {
    match system {
        SystemName::Sixbells if options.case == Case::EmbeddedWatches => {
            let mut cluster = Sixbells::start()?;
            let sample = watches::embedded(&mut cluster, size, options).await;
            cluster.stop().await?;
            sample
        }
        SystemName::Sixbells => measure_remote(Sixbells::start()?, size, options).await,
        SystemName::Etcd => measure_remote(Etcd::start(Link::default())?, size, options).await,
    }
}

async fn measure_remote(
    mut cluster: impl Cluster,
    size: usize,
    options: &Options,
) -> anyhow::Result<Sample> {
    let sample = match options.case {
        Case::Watches | Case::EmbeddedWatches => watches::remote(&mut cluster, size, options).await,
        Case::Lock => lock::measure(&mut cluster, size, options).await,
        Case::Feed => feed::measure(&mut cluster, size, options).await,
        Case::Http => http::measure(&mut cluster, size, options).await,
    };
    cluster.stop().await?;
    sample
}
