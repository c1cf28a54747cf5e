//! Measures the time from the start of a write to its notification, among many watches.
//!
//! Each watch has its own key, which is absent until it is first written. All watches are opened at
//! once. One client at the leader then changes one watched key at a time. Throughout, it also sends
//! 100 writes a second to keys that nobody watches.

use std::{mem, time::Duration};

use anyhow::Context;
use sixbells_gauge::median;
use tokio::{
    sync::mpsc::{UnboundedReceiver, unbounded_channel},
    task::JoinSet,
    time::{Instant, interval, sleep, timeout_at},
};

use super::{
    Options,
    sixbells::Sixbells,
    system::{Client, Cluster, Event, Events, share_of_keys, watched_key},
    table::{Column, Combine, Errors, Sample},
};
use crate::placement::NODES;

pub(super) const COLUMNS: &[Column] = &[
    Column { heading: "Median notification, ms", decimals: 2, combine: Combine::Median },
    Column { heading: "p90 notification, ms", decimals: 2, combine: Combine::Median },
    Column { heading: "Lone write without watches, ms", decimals: 2, combine: Combine::Median },
    Column { heading: "Notifications", decimals: 0, combine: Combine::Sum },
    Column { heading: "Elections", decimals: 0, combine: Combine::Sum },
    Column { heading: "Errors while opening", decimals: 0, combine: Combine::Sum },
];

const LONE_WRITE_TIME: Duration = Duration::from_secs(1);
const BACKGROUND_INTERVAL: Duration = Duration::from_millis(10);
const OPENING_TIME_MAX: Duration = Duration::from_mins(1);
const WARM_UP: Duration = Duration::from_secs(1);

/// A later notification counts as an error, and enters the percentiles with this time.
const NOTIFICATION_TIME_MAX: Duration = Duration::from_secs(10);

/// How long to look for elections after embedded watches are dropped.
const CLEAN_UP_TIME: Duration = Duration::from_secs(5);

/// A prime, so that successive writes are scattered over the watched keys.
const KEY_STRIDE: usize = 7_919;

/// Measures `count` watches on remote clients.
pub(super) async fn remote(
    cluster: &mut impl Cluster,
    count: usize,
    options: &Options,
) -> anyhow::Result<Sample> {
    let leader = cluster.wait_for_leader().await?;
    let mut probe = Probe::start(cluster, leader).await?;

    let clients = count.div_ceil(options.watches_per_client.get()).next_multiple_of(NODES);
    let mut watchers = JoinSet::new();
    for (share, number) in options.placement.numbers(leader).take(clients).enumerate() {
        let keys = share_of_keys(count, share, clients);
        if !keys.is_empty() {
            cluster.client(number).await?.watch(keys, &probe.events, &mut watchers);
        }
    }

    probe.sample(count, options.sample_time()).await?;
    probe.finish(cluster).await
}

/// Measures `count` watches on the nodes' handles. The times include a pipe from node to benchmark.
pub(super) async fn embedded(
    cluster: &mut Sixbells,
    count: usize,
    options: &Options,
) -> anyhow::Result<Sample> {
    let leader = cluster.wait_for_leader().await?;
    let mut probe = Probe::start(cluster, leader).await?;

    cluster.open_watches(count, &probe.events).await?;
    probe.sample(count, options.sample_time()).await?;

    cluster.drop_watches().await?;
    sleep(CLEAN_UP_TIME).await;
    probe.finish(cluster).await
}

/// Sends the writes of one sample, and receives the watchers' events.
struct Probe<C> {
    writer: C,
    events: Events,
    received: UnboundedReceiver<Event>,
    background: JoinSet<()>,
    first_term: u64,
    lone_write_ms: f64,
    notification_ms: Vec<f64>,
    /// Counted separately, because a node may shed a burst of new watches, which then retry.
    opening_errors: usize,
    errors: Errors,
}

impl<C: Client> Probe<C> {
    /// Measures a lone write on the idle cluster, and then starts the background writes.
    async fn start(cluster: &impl Cluster<Client = C>, leader: usize) -> anyhow::Result<Self> {
        let writer = cluster.client(leader).await?;
        let mut write_ms = Vec::new();
        let end = Instant::now() + LONE_WRITE_TIME;
        while Instant::now() < end {
            let started = Instant::now();
            writer.put("lone".into(), write_ms.len() as u64).await?;
            write_ms.push(started.elapsed().as_secs_f64() * 1e3);
        }

        let (sender, received) = unbounded_channel();
        let events = Events(sender);
        let mut background = JoinSet::new();
        background.spawn(background_write_loop(writer.clone(), events.clone()));
        Ok(Self {
            writer,
            events,
            received,
            background,
            first_term: highest_term(cluster).await?,
            lone_write_ms: median(write_ms).context("no write was measured")?,
            notification_ms: Vec::new(),
            opening_errors: 0,
            errors: Errors::default(),
        })
    }

    /// Waits until `count` watches are open, and then measures notifications for `time`.
    async fn sample(&mut self, count: usize, time: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + OPENING_TIME_MAX;
        for opened in 0..count {
            if self.next_event(deadline).await.is_none() {
                let error = self.errors.first.as_deref().unwrap_or("none");
                anyhow::bail!("only {opened} watches opened in time (first error: {error})");
            }
        }
        self.opening_errors = mem::take(&mut self.errors.count);
        sleep(WARM_UP).await;

        let end = Instant::now() + time;
        let mut value = 0;
        while Instant::now() < end {
            value += 1;
            let started = Instant::now();
            match self.writer.put(watched_key(value as usize * KEY_STRIDE % count), value).await {
                Ok(()) => {
                    let notified = self.wait_for_notification(value, started).await;
                    self.notification_ms.push((notified - started).as_secs_f64() * 1e3);
                }
                Err(error) => self.errors.add(format!("{error:#}")),
            }
            // Vary the pause, so that the writes do not fall into step with the background writes.
            sleep(Duration::from_millis(7 + value % 13)).await;
        }
        Ok(())
    }

    /// Returns the time at which a watcher received `expected`.
    async fn wait_for_notification(&mut self, expected: u64, started: Instant) -> Instant {
        let deadline = started + NOTIFICATION_TIME_MAX;
        while let Some(event) = self.next_event(deadline).await {
            if let Event::Changed { value, at } = event
                && value == expected
            {
                return at;
            }
        }
        self.errors.add(format!("no notification within {NOTIFICATION_TIME_MAX:?}"));
        deadline
    }

    /// Counts failures, and returns the next other event, or `None` at `deadline`.
    async fn next_event(&mut self, deadline: Instant) -> Option<Event> {
        loop {
            match timeout_at(deadline, self.received.recv()).await.ok()?? {
                Event::Failed(message) => self.errors.add(message),
                event => return Some(event),
            }
        }
    }

    async fn finish(mut self, cluster: &impl Cluster) -> anyhow::Result<Sample> {
        self.background.shutdown().await;
        self.received.close();
        while let Ok(event) = self.received.try_recv() {
            if let Event::Failed(message) = event {
                self.errors.add(message);
            }
        }
        let elections = highest_term(cluster).await? - self.first_term;

        let mut times = self.notification_ms;
        times.sort_unstable_by(f64::total_cmp);
        let figures = vec![
            median(times.iter().copied()).unwrap_or(f64::NAN),
            times.get(times.len() * 9 / 10).copied().unwrap_or(f64::NAN),
            self.lone_write_ms,
            times.len() as f64,
            elections as f64,
            self.opening_errors as f64,
        ];
        Ok(Sample { figures, errors: self.errors })
    }
}

/// Writes in an open loop, so that a slow system gets the same load as a fast one.
async fn background_write_loop(writer: impl Client, events: Events) {
    let mut ticks = interval(BACKGROUND_INTERVAL);
    let mut writes = JoinSet::new();
    for value in 0..=u64::MAX {
        ticks.tick().await;
        let writer = writer.clone();
        writes.spawn(async move { writer.put(format!("other{}", value % 100), value).await });
        while let Some(result) = writes.try_join_next() {
            match result {
                Ok(Ok(())) => {}
                Ok(Err(error)) => events.failed(error),
                Err(panic) => events.failed(panic),
            }
        }
    }
}

async fn highest_term(cluster: &impl Cluster) -> anyhow::Result<u64> {
    let mut highest = 0;
    for node_index in 0..NODES {
        highest = highest.max(cluster.term(node_index).await?);
    }
    Ok(highest)
}
