//! The load generator, which runs many clients over a few connections and records their latencies.
//!
//! - In a **closed loop**, each client sends its next request when the previous one completes.
//! - In an **open loop**, requests are scheduled at a fixed rate, and latency is measured from the
//!   scheduled time. A stall thus affects every request that should have been sent during it, which
//!   avoids coordinated omission. At most `clients` requests are in flight, and time spent waiting
//!   for a slot counts as latency. Every request scheduled before the end is sent, so an
//!   unsustainable rate results in a longer run with lower throughput.
//!
//! Successful requests go into fixed-size histograms, and failures are only counted, so memory use
//! does not grow with the number of requests. Dropping a [`Load`] cancels its tasks.

use std::{
    fmt,
    pin::pin,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use hdrhistogram::Histogram;
use tokio::{
    runtime::Handle,
    sync::Semaphore,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::system::{Connection, System, connections};

/// The histograms' upper bound, which exceeds every request deadline.
pub(crate) const LATENCY_US_MAX: u64 = 120_000_000;

/// The p99 latency is also recorded per window of this length, so a brief host stall affects only
/// one sample.
const WINDOW: Duration = Duration::from_secs(1);

/// The backoff after a failed request, which keeps fast failures from dominating the load.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(10);

/// The kind of operation to benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpKind {
    /// Sets a key.
    Write,
    /// Reads a key linearizably.
    Read,
    /// Reads a key from one node's local state.
    ReadLocal,
    /// Alternates between writes and linearizable reads.
    Mix,
}

impl OpKind {
    /// Every kind of operation, in output order.
    pub const ALL: [OpKind; 4] = [OpKind::Write, OpKind::Read, OpKind::ReadLocal, OpKind::Mix];
}

impl fmt::Display for OpKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            OpKind::Write => "writes",
            OpKind::Read => "reads",
            OpKind::ReadLocal => "local",
            OpKind::Mix => "mix",
        })
    }
}

/// The condition that stops the load.
#[derive(Clone, Copy, Debug)]
pub enum StopCondition {
    /// Stops after this duration.
    Time(Duration),
    /// Stops after this number of requests.
    Requests(u64),
}

/// A range of keys, and the order in which requests visit them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keys {
    first: u64,
    count: u64,
    stride: u64,
}

/// A prime stride visits every key once per cycle, unless the key count is a multiple of it. No
/// benchmark uses such a count.
const STRIDE: u64 = 7_368_787;

impl Keys {
    /// Visits `count` keys sequentially, starting at `first`.
    pub const fn new(first: u64, count: u64) -> Self {
        Self { first, count: if count == 0 { 1 } else { count }, stride: 1 }
    }

    /// Visits the keys `0..count` sequentially.
    pub const fn below(count: u64) -> Self {
        Self::new(0, count)
    }

    /// Uses a large stride, so that consecutive requests touch distant keys.
    pub fn scattered(self) -> Self {
        Self { stride: STRIDE, ..self }
    }

    /// Returns the number of keys.
    pub fn count(&self) -> u64 {
        self.count
    }

    fn nth(&self, sequence: u64) -> u64 {
        self.first + sequence % self.count * self.stride % self.count
    }
}

/// The parameters of a workload.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The kind of operation.
    pub verb: OpKind,
    /// The number of concurrent requests. In an open loop, this is an upper limit.
    pub clients: usize,
    /// The size of each written value.
    pub value_bytes: usize,
    /// The keys that requests cycle through.
    pub keys: Keys,
    /// Requests per second for an open loop, or `None` for a closed loop.
    pub rate: Option<f64>,
    /// The stop condition.
    pub until: StopCondition,
}

/// The client-side results of a run.
#[derive(Debug)]
pub struct LoadResult {
    /// The latencies of successful requests, in microseconds.
    pub latencies_us: Histogram<u64>,
    /// The p99 latency of each full second, in microseconds. Empty for [`StopCondition::Requests`].
    pub p99s_us: Vec<u64>,
    /// The number of successful writes.
    pub writes: u64,
    /// The number of failed requests.
    pub errors: u64,
    /// The message of the first error.
    pub first_error: Option<String>,
    /// The time from the first request to the last response.
    pub elapsed: Duration,
}

/// The counters and stop time that all client tasks share.
#[derive(Default)]
struct SharedStats {
    next_sequence: AtomicU64,
    writes: AtomicU64,
    errors: AtomicU64,
    first_error: Mutex<Option<String>>,
    /// Requests scheduled after this time are not sent.
    end: OnceLock<Instant>,
    /// One histogram per connection, to reduce lock contention.
    latencies_us: Vec<Mutex<Histogram<u64>>>,
}

impl SharedStats {
    /// Allocates the next request number, or returns `None` once the plan's count is reached.
    fn allocate_sequence(&self, plan: &Plan) -> Option<u64> {
        let sequence = self.next_sequence.fetch_add(1, Ordering::Relaxed);
        match plan.until {
            StopCondition::Requests(count) if sequence >= count => None,
            _ => Some(sequence),
        }
    }

    fn is_past_end(&self, due: Instant) -> bool {
        self.end.get().is_some_and(|end| due > *end)
    }

    fn record(&self, shard: usize, since: Instant, outcome: &anyhow::Result<bool>) {
        match outcome {
            Ok(wrote) => {
                self.writes.fetch_add(u64::from(*wrote), Ordering::Relaxed);
                let elapsed = u64::try_from(since.elapsed().as_micros()).unwrap_or(LATENCY_US_MAX);
                let shard = &self.latencies_us[shard % self.latencies_us.len()];
                shard.lock().unwrap_or_else(PoisonError::into_inner).saturating_record(elapsed);
            }
            Err(error) => {
                self.errors.fetch_add(1, Ordering::Relaxed);
                let mut first = self.first_error.lock().unwrap_or_else(PoisonError::into_inner);
                first.get_or_insert_with(|| error.to_string());
            }
        }
    }
}

/// A running workload. Dropping it cancels its requests.
pub struct Load {
    stats: Arc<SharedStats>,
    tasks: JoinSet<()>,
    started: Instant,
    /// The merged latencies of all completed windows.
    latencies_us: Histogram<u64>,
    p99s_us: Vec<u64>,
}

impl fmt::Debug for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Load").field("began", &self.started).finish()
    }
}

impl Load {
    /// Connects to `system` and sends requests until the plan's count is reached or the load is
    /// stopped.
    ///
    /// # Errors
    /// Fails if a connection cannot be opened.
    pub async fn start<S: System>(system: &S, plan: Plan) -> anyhow::Result<Self> {
        Self::start_on(connections(system, plan.clients).await?, plan)
    }

    /// Starts the load on `connections`, which must not be empty.
    ///
    /// # Errors
    /// Fails if a histogram cannot be created.
    pub fn start_on<C: Connection>(connections: Vec<C>, plan: Plan) -> anyhow::Result<Self> {
        let mut stats = SharedStats::default();
        for _ in &connections {
            stats.latencies_us.push(Mutex::new(Histogram::new_with_bounds(1, LATENCY_US_MAX, 3)?));
        }
        let (stats, mut tasks, started) = (Arc::new(stats), JoinSet::new(), Instant::now());
        match plan.rate {
            Some(rate) => {
                let stats = stats.clone();
                tasks.spawn(open_loop(connections, plan, (started, rate), stats));
            }
            None => {
                for number in 0..plan.clients {
                    let connection = connections[number % connections.len()].clone();
                    tasks.spawn(closed_loop(connection, plan, number, stats.clone()));
                }
            }
        }
        let latencies_us = Histogram::new_with_bounds(1, LATENCY_US_MAX, 3)?;
        Ok(Self { stats, tasks, started, latencies_us, p99s_us: Vec::new() })
    }

    /// Awaits `work` while the load runs, and records the p99 latency of each second.
    ///
    /// # Errors
    /// Fails if the histograms cannot be merged.
    pub async fn run_during<T>(&mut self, work: impl Future<Output = T>) -> anyhow::Result<T> {
        let mut work = pin!(work);
        loop {
            if let Ok(output) = timeout(WINDOW, &mut work).await {
                return Ok(output);
            }
            let window = self.close_window()?;
            // If no request completed, the window's length is a lower bound on the latency.
            let window_us = u64::try_from(WINDOW.as_micros())?;
            self.p99s_us.push(if window.is_empty() {
                window_us
            } else {
                window.value_at_quantile(0.99)
            });
        }
    }

    /// Drains the current window's latencies into the total, and returns them.
    fn close_window(&mut self) -> anyhow::Result<Histogram<u64>> {
        let mut window = Histogram::new_with_bounds(1, LATENCY_US_MAX, 3)?;
        for shard in &self.stats.latencies_us {
            let mut shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            window.add(&*shard)?;
            shard.reset();
        }
        self.latencies_us.add(&window)?;
        Ok(window)
    }

    /// Waits for the outstanding requests, and returns the results. A timed plan stops scheduling
    /// requests now, while a counted plan runs to completion.
    ///
    /// # Errors
    /// Fails if a client task panicked.
    pub async fn finish(mut self, plan: &Plan) -> anyhow::Result<LoadResult> {
        if let StopCondition::Time(_) = plan.until {
            self.stats.end.get_or_init(Instant::now);
        }
        while let Some(task) = self.tasks.join_next().await {
            task?;
        }
        let elapsed = self.started.elapsed();
        self.close_window()?;
        let first_error = &self.stats.first_error;
        Ok(LoadResult {
            latencies_us: self.latencies_us,
            p99s_us: self.p99s_us,
            writes: self.stats.writes.load(Ordering::Relaxed),
            errors: self.stats.errors.load(Ordering::Relaxed),
            first_error: first_error.lock().unwrap_or_else(PoisonError::into_inner).take(),
            elapsed,
        })
    }
}

/// Runs `plan` to completion.
///
/// # Errors
/// Fails if a connection cannot be opened. Failed requests are only counted.
pub async fn drive<S: System>(system: &S, plan: &Plan) -> anyhow::Result<LoadResult> {
    drive_on(connections(system, plan.clients).await?, plan).await
}

/// Runs `plan` to completion on `connections`.
///
/// # Errors
/// Fails if a client task panicked.
pub async fn drive_on<C: Connection>(
    connections: Vec<C>,
    plan: &Plan,
) -> anyhow::Result<LoadResult> {
    let mut load = Load::start_on(connections, *plan)?;
    if let StopCondition::Time(time) = plan.until {
        load.run_during(sleep(time)).await?;
    }
    load.finish(plan).await
}

async fn closed_loop<C: Connection>(
    connection: C,
    plan: Plan,
    number: usize,
    stats: Arc<SharedStats>,
) {
    while let Some(sequence) = stats.allocate_sequence(&plan) {
        let started = Instant::now();
        if stats.is_past_end(started) {
            return;
        }
        let outcome = send_request(&connection, &plan, sequence).await;
        stats.record(number, started, &outcome);
        if outcome.is_err() {
            sleep(PAUSE_AFTER_ERROR).await;
        }
    }
}

async fn open_loop<C: Connection>(
    connections: Vec<C>,
    plan: Plan,
    (started, rate): (Instant, f64),
    stats: Arc<SharedStats>,
) {
    let permits = Arc::new(Semaphore::new(plan.clients));
    let (runtime, mut requests) = (Handle::current(), JoinSet::new());
    let (schedule_tx, mut schedule_rx) = tokio::sync::mpsc::channel(plan.clients.max(1));
    let (pacer_stats, pacer_runtime) = (stats.clone(), runtime.clone());
    // Pace on a dedicated thread, because tokio's timers have 1 ms resolution and lag under load.
    let thread = runtime.spawn_blocking(move || {
        while let Some(sequence) = pacer_stats.allocate_sequence(&plan) {
            let scheduled = started + Duration::from_secs_f64(sequence as f64 / rate);
            std::thread::sleep(scheduled.saturating_duration_since(Instant::now()));
            if pacer_stats.is_past_end(scheduled) {
                return;
            }
            if pacer_runtime.block_on(schedule_tx.send((sequence, scheduled))).is_err() {
                return;
            }
        }
    });
    while let Some((sequence, scheduled)) = schedule_rx.recv().await {
        let Ok(permit) = permits.clone().acquire_owned().await else { break };
        let shard = usize::try_from(sequence).unwrap_or(0) % connections.len();
        let (connection, stats) = (connections[shard].clone(), stats.clone());
        requests.spawn(async move {
            let outcome = send_request(&connection, &plan, sequence).await;
            stats.record(shard, scheduled, &outcome);
            drop(permit);
        });
        while requests.try_join_next().is_some() {}
    }
    requests.join_all().await;
    drop(thread);
}

/// Sends one request, and returns whether it was a write.
async fn send_request<C: Connection>(
    connection: &C,
    plan: &Plan,
    sequence: u64,
) -> anyhow::Result<bool> {
    // In a mixed load, read the key just written. Otherwise reads and writes would use disjoint
    // keys.
    let (key, is_write) = match plan.verb {
        OpKind::Write => (sequence, true),
        OpKind::Read | OpKind::ReadLocal => (sequence, false),
        OpKind::Mix => (sequence / 2, sequence.is_multiple_of(2)),
    };
    let key = plan.keys.nth(key);
    match plan.verb {
        _ if is_write => connection.write(key, vec![7; plan.value_bytes]).await?,
        OpKind::ReadLocal => connection.read_local(key).await?,
        _ => connection.read(key).await?,
    }
    Ok(is_write)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake system that serves one write at a time, taking 5 ms for each.
    #[derive(Clone)]
    struct SlowConnection(Arc<tokio::sync::Mutex<()>>);

    impl Connection for SlowConnection {
        async fn write(&self, _key: u64, _value: Vec<u8>) -> anyhow::Result<()> {
            let _guard = self.0.lock().await;
            sleep(Duration::from_millis(5)).await;
            Ok(())
        }

        async fn read(&self, _key: u64) -> anyhow::Result<()> {
            anyhow::bail!("reads are not supported")
        }

        async fn read_local(&self, key: u64) -> anyhow::Result<()> {
            self.read(key).await
        }
    }

    /// Dropping the backlog at the end of a run would hide a final stall, or a system that never
    /// keeps up with the rate.
    #[tokio::test]
    async fn open_loop_sends_backlog_and_counts_queueing_time() {
        let until = StopCondition::Time(Duration::from_millis(100));
        let keys = Keys::below(1);
        let (verb, rate) = (OpKind::Write, Some(1_000.0));
        let plan = Plan { verb, clients: 2, value_bytes: 1, keys, rate, until };
        let outcome = drive_on(vec![SlowConnection(Arc::default())], &plan).await.unwrap();
        let (sent, longest) = (outcome.latencies_us.len(), outcome.latencies_us.max());
        assert!(sent >= 100, "{sent} requests of 100 were sent");
        assert!(
            longest >= 400_000,
            "the last request must include its wait for 99 earlier requests of 5 ms each"
        );
    }

    /// If keys repeated within a cycle, a preloaded state would be smaller than reported.
    #[test]
    fn each_key_is_visited_once_per_cycle() {
        for keys in [Keys::new(7, 1_000), Keys::new(7, 1_000).scattered(), Keys::below(1)] {
            let mut round: Vec<u64> =
                (0..keys.count()).map(|sequence| keys.nth(sequence)).collect();
            round.sort_unstable();
            let expected: Vec<u64> = (keys.first..keys.first + keys.count).collect();
            assert_eq!(round, expected);
            assert_eq!(keys.nth(keys.count()), keys.nth(0));
        }
    }
}
