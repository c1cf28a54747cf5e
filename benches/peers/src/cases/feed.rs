//! Measures the rate of writes that every consumer receives.
//!
//! Each consumer has its own client, and follows the change feed, or in etcd a watch on all keys.
//! Writers at the leader store 8-byte values. A sample ends when the last consumer has the last write.

use std::time::Duration;

use anyhow::Context;
use tokio::{sync::watch, task::JoinSet, time::timeout};

use super::{
    Options,
    load::{self, Caller},
    system::{Client, Cluster, watched_key},
    table::{Column, Combine, Errors, Sample},
};

pub(super) const COLUMNS: &[Column] = &[
    Column { heading: "Writes/s", decimals: 0, combine: Combine::Median },
    Column { heading: "CPU time per write, µs", decimals: 0, combine: Combine::Median },
];

const WRITERS: usize = 64;
const CATCH_UP_TIME_MAX: Duration = Duration::from_mins(1);

#[derive(Clone)]
struct Writer<C>(C);

impl<C: Client> Caller for Writer<C> {
    async fn call(&mut self, number: u64) -> anyhow::Result<()> {
        self.0.put(watched_key(number as usize), number).await
    }
}

pub(super) async fn measure(
    cluster: &mut impl Cluster,
    count: usize,
    options: &Options,
) -> anyhow::Result<Sample> {
    let leader = cluster.wait_for_leader().await?;
    let mut consumers = JoinSet::new();
    let mut counts = Vec::new();
    for number in options.placement.numbers(leader).take(count) {
        let (sender, seen) = watch::channel(0);
        consumers.spawn(cluster.client(number).await?.follow(sender).await?);
        counts.push(seen);
    }

    let writers = vec![Writer(cluster.client(leader).await?); WRITERS];
    let work = async {
        let writes = load::run(writers, options.sample_time()).await?;
        for seen in &mut counts {
            let caught_up = timeout(CATCH_UP_TIME_MAX, seen.wait_for(|seen| *seen >= writes));
            if caught_up.await.context("a consumer did not catch up")?.is_err() {
                consumers.join_next().await.context("there is no consumer")???;
            }
        }
        Ok(writes)
    };
    Ok(Sample { figures: load::measure(cluster, work).await?.into(), errors: Errors::default() })
}
