//! Measures downtime at startup, after a leader crash, and during a leadership transfer.
//!
//! [`first_write`] defines when a cluster is available. It sends a new write every
//! [`PROBE_INTERVAL`] without waiting for earlier ones, and the first acknowledgement ends the
//! outage. Client backoff and hung requests therefore do not inflate the result, which has a
//! resolution of 10 ms.
//!
//! Every system runs with its default timeouts, unless its manual advises others for the link.

use std::{fmt, time::Duration};

use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, sleep},
};

use crate::{
    load::{Keys, Load, OpKind, Plan, StopCondition},
    median::median,
    sixbells::Sixbells,
    system::{Connection, System},
    value::Value,
};

const PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// The number of probes before giving up, which takes 60 s.
const PROBES_MAX: usize = 6_000;

/// How long the load runs before and after a leader change.
const SETTLE: Duration = Duration::from_millis(300);

/// The background load during a leader change.
const LOAD: Plan = Plan {
    verb: OpKind::Write,
    clients: 16,
    value_bytes: 128,
    keys: Keys::below(10_000),
    rate: None,
    until: StopCondition::Time(SETTLE),
};

/// A non-empty sample of durations. Displays its minimum, median and maximum.
#[derive(Clone, Debug)]
pub struct Durations(Vec<Duration>);

impl Durations {
    /// Creates a sample from `times`, which need not be sorted.
    ///
    /// # Errors
    /// Fails if `times` is empty.
    pub fn new(mut times: Vec<Duration>) -> anyhow::Result<Self> {
        anyhow::ensure!(!times.is_empty(), "nothing was measured");
        times.sort_unstable();
        Ok(Self(times))
    }

    /// Returns the durations in ascending order.
    pub fn times(&self) -> &[Duration] {
        &self.0
    }

    /// Returns the median in milliseconds.
    pub fn median_ms(&self) -> f64 {
        median(self.0.iter().map(|time| time.as_secs_f64() * 1e3)).unwrap_or(f64::NAN)
    }
}

impl fmt::Display for Durations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |n: usize| self.0[n].as_secs_f64() * 1e3;
        let last = self.0.len() - 1;
        write!(f, "min {:.0}, median {:.0}, max {:.0} ms", ms(0), self.median_ms(), ms(last))
    }
}

/// Probes with writes, and returns the time from `since` to the first acknowledgement.
///
/// # Errors
/// Returns the last error if no write succeeds within a minute.
pub async fn first_write<C: Connection>(
    connection: &C,
    since: Instant,
) -> anyhow::Result<Duration> {
    let mut probes: JoinSet<anyhow::Result<Instant>> = JoinSet::new();
    let mut ticks = interval(PROBE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut sent, mut last_error) = (0, None);
    while sent < PROBES_MAX {
        tokio::select! {
            _ = ticks.tick() => {
                sent += 1;
                let connection = connection.clone();
                probes.spawn(async move {
                    connection.write(0, vec![7; LOAD.value_bytes]).await?;
                    Ok(Instant::now())
                });
            }
            Some(probe) = probes.join_next() => match probe? {
                Ok(acknowledged) => return Ok(acknowledged - since),
                Err(error) => last_error = Some(error),
            },
        }
    }
    Err(last_error
        .unwrap_or_else(|| anyhow::anyhow!("no response"))
        .context("no write succeeded within 60 s"))
}

/// Kills the leader under load `kills` times, and measures the time from each SIGKILL to the next
/// acknowledged write. The killed node restarts and catches up between rounds.
///
/// # Errors
/// Fails if the system does not recover.
pub async fn failover<S: System>(system: &mut S, kills: usize) -> anyhow::Result<Durations> {
    let mut times = Vec::new();
    for _ in 0..kills {
        let leader = system.leader().await?;
        let prober = system.connect_any().await?;
        first_write(&prober, Instant::now()).await?;
        let load = Load::start(system, LOAD).await?;
        sleep(SETTLE).await;
        let killed = Instant::now();
        system.processes().kill(leader).await?;
        times.push(first_write(&prober, killed).await?);
        drop(load);
        system.restart(leader)?;
        system.wait_for_replication().await?;
    }
    Durations::new(times)
}

/// Transfers leadership repeatedly under load. Returns the durations of the transfers, and the
/// maximum write latency around each one.
///
/// # Errors
/// Fails if a transfer or a write fails.
pub async fn transfer<V: Value>(
    system: &mut Sixbells<V>,
    nodes: usize,
    rounds: usize,
) -> anyhow::Result<(Durations, Durations)> {
    let (mut transfer_times, mut max_latencies) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let leader = system.leader().await?;
        let load = Load::start(system, LOAD).await?;
        sleep(SETTLE).await;
        let started = Instant::now();
        system.transfer(leader, (leader + 1) % nodes).await?;
        transfer_times.push(started.elapsed());
        sleep(SETTLE).await;
        let outcome = load.finish(&LOAD).await?;
        anyhow::ensure!(outcome.errors == 0, "a write failed: {:?}", outcome.first_error);
        max_latencies.push(Duration::from_micros(outcome.latencies_us.max()));
    }
    Ok((Durations::new(transfer_times)?, Durations::new(max_latencies)?))
}
