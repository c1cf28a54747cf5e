//! Offers a cluster ten times its capacity, with a retry storm and with the default backpressure.
//!
//! ```text
//! cargo run --example overload
//! ```
//!
//! In the first run, clients retry immediately, and a badly tuned circuit breaker pauses all of them
//! after failures. The cluster idles although callers are waiting.
//!
//! The second run uses the default retry budget. Excess requests are rejected, so accepted requests
//! stay fast and goodput (the rate of responses within the deadline) stays near its peak.
//!
//! The third run has a slow `apply`, and changes no setting. The leader measures `apply`, and
//! rejects the writes that it could not finish in time, so the overload ends when the load does.
//!
//! The state machine sleeps in `apply`, so the cluster has a similar capacity on any hardware.

#![expect(
    clippy::disallowed_methods,
    reason = "an application uses the real clock and runtime; `runtime` is for the library"
)]

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use serde::{Deserialize, Serialize};
use sixbells::{Client, ClientConfig, Config, Node};
use tokio::time::{Instant, sleep, sleep_until};

/// A deliberately slow counter.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Till(u64);

#[sixbells::state_machine]
impl Till {
    /// Takes a payment, which lasts for `cost`.
    pub fn pay(&mut self, cost: Duration) -> u64 {
        std::thread::sleep(cost);
        self.0 += 1;
        self.0
    }

    pub fn payments(&self) -> u64 {
        self.0
    }
}

const OVERLOAD_FACTOR: f64 = 10.0;
const FAST_APPLY: Duration = Duration::from_micros(300);
const SLOW_APPLY: Duration = Duration::from_millis(25);
const SHORT_DEADLINE: Duration = Duration::from_secs(1);
const NORMAL_PHASE: Duration = Duration::from_secs(2);
const OVERLOAD_PHASE: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(1);
const BUCKET: Duration = Duration::from_millis(250);

/// The settings of one run.
struct Experiment {
    first_port: u16,
    apply_cost: Duration,
    config: Config,
    client_config: ClientConfig,
    retry_storm: bool,
}

/// Measurements and circuit breaker state shared by all callers.
#[derive(Default)]
struct SharedState {
    /// Arrival time and latency of each response.
    responses: Mutex<Vec<(Duration, Duration)>>,
    /// When the circuit breaker closes again, in milliseconds since the start.
    open_until_ms: AtomicU64,
    failures: AtomicU64,
    /// The failed writes that were certainly not applied, and those that may have been.
    rejected: AtomicU64,
    unknown: AtomicU64,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    println!("aggressive retries and a circuit breaker:");
    let storm_goodput = run_experiment(Experiment {
        first_port: 7_301,
        apply_cost: FAST_APPLY,
        config: Config { in_flight_max: 1_000_000, ..two_threads() },
        client_config: ClientConfig {
            deadline: SHORT_DEADLINE,
            attempt_timeout: SHORT_DEADLINE / 4,
            in_flight_max: 1_000_000,
            retry_ratio: 1.0,
            retries_per_second: 10_000,
            ..ClientConfig::default()
        },
        retry_storm: true,
    })
    .await?;

    println!("\nthe default retry budget, with the same deadline:");
    let budget_goodput = run_experiment(Experiment {
        first_port: 7_304,
        apply_cost: FAST_APPLY,
        config: two_threads(),
        client_config: ClientConfig { deadline: SHORT_DEADLINE, ..ClientConfig::default() },
        retry_storm: false,
    })
    .await?;

    println!("\nan `apply` that takes {SLOW_APPLY:?}, with the default settings:");
    let slow_goodput = run_experiment(Experiment {
        first_port: 7_307,
        apply_cost: SLOW_APPLY,
        config: Config::default(),
        client_config: ClientConfig::default(),
        retry_storm: false,
    })
    .await?;

    println!(
        "\ngoodput at {OVERLOAD_FACTOR}x load: {storm_goodput:.0}% of peak with aggressive retries, \
         {budget_goodput:.0}% with the retry budget, {slow_goodput:.0}% with a slow `apply`"
    );
    Ok(())
}

/// Uses two threads, so that thousands of requests per second do not delay heartbeats.
fn two_threads() -> Config {
    Config { threads: 2, ..Config::default() }
}

/// Returns the goodput under overload, as a percentage of peak throughput.
async fn run_experiment(experiment: Experiment) -> anyhow::Result<f64> {
    let Experiment { first_port, apply_cost, config, client_config, retry_storm } = experiment;
    let deadline = client_config.deadline;
    let dir = tempfile::tempdir()?;
    let peers: Vec<(u64, String)> =
        (1..=3).map(|id| (id, format!("127.0.0.1:{}", u64::from(first_port) + id - 1))).collect();
    let mut nodes = Vec::new();
    for (id, _) in &peers {
        let builder = Node::<Till>::builder(*id).peers(peers.clone()).config(config.clone());
        nodes.push(builder.data_dir(dir.path().join(id.to_string())).start().await?);
    }

    let addrs: Vec<String> = peers.into_iter().map(|(_, addr)| addr).collect();
    let client = Client::connect(addrs.clone(), ClientConfig::default()).await?;
    let peak = measure_peak(&client.into(), apply_cost).await;
    println!("  peak throughput: {peak:.0} writes/s");

    let client = TillHandle::from(Client::<Till>::connect(addrs, client_config).await?);
    client.pay(apply_cost).await?;
    let term = nodes[0].status().term;

    // The load is open-loop: requests arrive on schedule, however slowly the cluster responds.
    let shared = Arc::new(SharedState::default());
    let started = Instant::now();
    let phases = [(NORMAL_PHASE, 0.5), (OVERLOAD_PHASE, OVERLOAD_FACTOR), (NORMAL_PHASE, 0.5)];
    let (mut tick, mut due) = (started, 0.0);
    for (duration, load) in phases {
        let end = tick + duration;
        while tick < end {
            due += peak * load * TICK.as_secs_f64();
            while due >= 1.0 {
                tokio::spawn(send_payment(
                    client.clone(),
                    apply_cost,
                    shared.clone(),
                    started,
                    retry_storm,
                ));
                due -= 1.0;
            }
            tick += TICK;
            sleep_until(tick).await;
        }
    }

    // Wait for the requests that are still in flight.
    sleep(SHORT_DEADLINE).await;
    let elections = nodes[0].status().term - term;
    for node in &nodes {
        node.shutdown().await;
    }

    let responses = shared.responses.lock().unwrap_or_else(PoisonError::into_inner);
    let goodput = report_goodput(&responses, peak, deadline);
    let rejected = shared.rejected.load(Relaxed);
    let unknown = shared.unknown.load(Relaxed);
    println!(
        "  {rejected} writes rejected, {unknown} with an unknown outcome; {elections} elections"
    );
    Ok(goodput)
}

/// Measures peak throughput with closed-loop clients.
async fn measure_peak(client: &TillHandle, apply_cost: Duration) -> f64 {
    let done = Arc::new(AtomicU64::new(0));
    // Wait for a leader before measuring.
    while client.pay(apply_cost).await.is_err() {}

    // Enough callers to keep `apply` busy, but too few to overload it.
    let callers: Vec<_> = (0..100_000 / apply_cost.as_micros())
        .map(|_| {
            let (client, done) = (client.clone(), done.clone());
            tokio::spawn(async move {
                while client.pay(apply_cost).await.is_ok() {
                    done.fetch_add(1, Relaxed);
                }
            })
        })
        .collect();

    // Let the throughput settle before counting.
    sleep(NORMAL_PHASE / 2).await;
    let before = done.load(Relaxed);
    sleep(NORMAL_PHASE).await;
    let done = done.load(Relaxed) - before;

    callers.iter().for_each(tokio::task::JoinHandle::abort);
    done as f64 / NORMAL_PHASE.as_secs_f64()
}

/// Sends one payment. With `retry_storm`, retries aggressively behind a circuit breaker.
async fn send_payment(
    client: TillHandle,
    apply_cost: Duration,
    shared: Arc<SharedState>,
    started: Instant,
    retry_storm: bool,
) {
    let arrived = Instant::now();
    loop {
        let now = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        if now >= shared.open_until_ms.load(Relaxed) {
            let Err(error) = client.pay(apply_cost).await else {
                shared.failures.store(0, Relaxed);
                let mut responses = shared.responses.lock().unwrap_or_else(PoisonError::into_inner);
                return responses.push((started.elapsed(), arrived.elapsed()));
            };
            let count = if error.is_definite() { &shared.rejected } else { &shared.unknown };
            count.fetch_add(1, Relaxed);
            if !retry_storm {
                return;
            }
            // After ten consecutive failures, the breaker blocks all callers for a second.
            if shared.failures.fetch_add(1, Relaxed) >= 10 {
                shared.failures.store(0, Relaxed);
                shared.open_until_ms.store(now + 1_000, Relaxed);
            }
        }

        // The caller eventually gives up.
        if arrived.elapsed() > 4 * SHORT_DEADLINE {
            return;
        }
        sleep(TICK).await;
    }
}

fn report_goodput(responses: &[(Duration, Duration)], peak: f64, deadline: Duration) -> f64 {
    let goodput = |from: Duration, to: Duration| {
        let timely = responses
            .iter()
            .filter(|(at, latency)| (from..to).contains(at) && *latency <= deadline);
        timely.count() as f64 / (to - from).as_secs_f64()
    };

    let mut bucket = Duration::ZERO;
    while bucket < NORMAL_PHASE + OVERLOAD_PHASE + NORMAL_PHASE {
        let rate = goodput(bucket, bucket + BUCKET);
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "it is the width of a bar"
        )]
        let bar = "#".repeat((rate / peak * 50.0) as usize);
        let load = if (NORMAL_PHASE..NORMAL_PHASE + OVERLOAD_PHASE).contains(&bucket) {
            "10x "
        } else {
            "0.5x"
        };
        println!("  {:5.2} s {load} {rate:6.0}/s {bar}", bucket.as_secs_f64());
        bucket += BUCKET;
    }

    let storm = NORMAL_PHASE..NORMAL_PHASE + OVERLOAD_PHASE;
    let mut latency: Vec<Duration> = responses
        .iter()
        .filter(|(at, _)| storm.contains(at))
        .map(|(_, latency)| *latency)
        .collect();
    latency.sort_unstable();
    let p99 = latency.get(latency.len() * 99 / 100).copied().unwrap_or_default();
    println!("  p99 latency under overload: {:.0} ms", p99.as_secs_f64() * 1e3);

    100.0 * goodput(NORMAL_PHASE + BUCKET, NORMAL_PHASE + OVERLOAD_PHASE) / peak
}
