//! Compares a retry storm with the default backpressure, at ten times the cluster's capacity.
//!
//! ```text
//! cargo run --example overload
//! ```
//!
//! In the first run, clients retry immediately, a badly tuned circuit breaker pauses all of them
//! after failures, and the nodes accept every request. Responses arrive too late to be useful, and
//! the cluster keeps working for callers that have already given up.
//!
//! The second run uses the default retry budget and load shedding. Excess requests are rejected
//! immediately, so accepted requests stay fast and goodput (the rate of timely responses) stays
//! near its peak.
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
use sixbells::{Client, ClientConfig, Config, Node, StateMachine};
use tokio::time::{Instant, sleep, sleep_until};

/// A deliberately slow counter.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Till(u64);

impl StateMachine for Till {
    type Command = u64;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        std::thread::sleep(Duration::from_micros(300));
        self.0 += amount;
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

const OVERLOAD_FACTOR: f64 = 10.0;
/// Responses slower than this do not count towards goodput.
const LATENCY_TARGET: Duration = Duration::from_secs(1);
const NORMAL_PHASE: Duration = Duration::from_secs(2);
const OVERLOAD_PHASE: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(1);
const BUCKET: Duration = Duration::from_millis(250);

/// Measurements and circuit breaker state shared by all callers.
#[derive(Default)]
struct SharedState {
    /// Arrival time and latency of each response.
    responses: Mutex<Vec<(Duration, Duration)>>,
    /// When the circuit breaker closes again, in milliseconds since the start.
    open_until_ms: AtomicU64,
    failures: AtomicU64,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;

    let no_shedding = Config { in_flight_max: 1_000_000, ..config() };
    let aggressive = ClientConfig {
        deadline: LATENCY_TARGET,
        attempt_timeout: LATENCY_TARGET / 4,
        in_flight_max: 1_000_000,
        retry_ratio: 1.0,
        retries_per_second: 10_000,
        ..ClientConfig::default()
    };
    println!("aggressive retries, a circuit breaker and no load shedding:");
    let storm_goodput =
        run_experiment(&dir.path().join("bad"), 7_301, no_shedding, aggressive, true).await?;

    println!("\ndefault retry budget and load shedding, with a deadline:");
    let with_deadline = ClientConfig {
        deadline: LATENCY_TARGET,
        attempt_timeout: LATENCY_TARGET,
        ..ClientConfig::default()
    };
    let default_goodput =
        run_experiment(&dir.path().join("good"), 7_304, config(), with_deadline, false).await?;

    println!(
        "\ngoodput at {OVERLOAD_FACTOR}x load: {storm_goodput:.0}% of peak with aggressive retries, {default_goodput:.0}% \
         with the defaults"
    );
    Ok(())
}

/// Uses two threads, so that the slow state machine does not delay heartbeats.
fn config() -> Config {
    Config { threads: 2, ..Config::default() }
}

/// Returns the goodput under overload, as a percentage of peak throughput.
async fn run_experiment(
    dir: &std::path::Path,
    port: u16,
    config: Config,
    client_config: ClientConfig,
    retry_storm: bool,
) -> anyhow::Result<f64> {
    let peers: Vec<(u64, String)> =
        (1..=3).map(|id| (id, format!("127.0.0.1:{}", u64::from(port) + id - 1))).collect();
    let mut nodes = Vec::new();
    for (id, _) in &peers {
        let builder = Node::<Till>::builder(*id).peers(peers.clone()).config(config.clone());
        nodes.push(builder.data_dir(dir.join(id.to_string())).start().await?);
    }

    let addrs: Vec<String> = peers.into_iter().map(|(_, addr)| addr).collect();
    let peak = measure_peak(&Client::connect(addrs.clone(), ClientConfig::default()).await?).await;
    println!("  peak throughput: {peak:.0} writes/s");

    let client = Client::<Till>::connect(addrs, client_config).await?;
    client.write(0).await?;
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
                tokio::spawn(send_payment(client.clone(), shared.clone(), started, retry_storm));
                due -= 1.0;
            }
            tick += TICK;
            sleep_until(tick).await;
        }
    }

    // Wait for the requests that are still in flight.
    sleep(LATENCY_TARGET).await;
    let elections = nodes[0].status().term - term;
    for node in &nodes {
        node.shutdown().await;
    }

    let responses = shared.responses.lock().unwrap_or_else(PoisonError::into_inner);
    Ok(report_goodput(&responses, peak, elections))
}

/// Measures peak throughput with closed-loop clients.
async fn measure_peak(client: &Client<Till>) -> f64 {
    let done = Arc::new(AtomicU64::new(0));
    // Wait for a leader before measuring.
    while client.write(1).await.is_err() {}

    let callers: Vec<_> = (0..256)
        .map(|_| {
            let (client, done) = (client.clone(), done.clone());
            tokio::spawn(async move {
                while client.write(1).await.is_ok() {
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
    client: Client<Till>,
    shared: Arc<SharedState>,
    started: Instant,
    retry_storm: bool,
) {
    let arrived = Instant::now();
    loop {
        let now = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        if now >= shared.open_until_ms.load(Relaxed) {
            if client.write(1).await.is_ok() {
                shared.failures.store(0, Relaxed);
                let mut responses = shared.responses.lock().unwrap_or_else(PoisonError::into_inner);
                return responses.push((started.elapsed(), arrived.elapsed()));
            }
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
        if arrived.elapsed() > 4 * LATENCY_TARGET {
            return;
        }
        sleep(TICK).await;
    }
}

fn report_goodput(responses: &[(Duration, Duration)], peak: f64, elections: u64) -> f64 {
    let goodput = |from: Duration, to: Duration| {
        let timely = responses
            .iter()
            .filter(|(at, latency)| (from..to).contains(at) && *latency <= LATENCY_TARGET);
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
    println!(
        "  p99 latency under overload: {:.0} ms; {elections} elections",
        p99.as_secs_f64() * 1e3
    );

    100.0 * goodput(NORMAL_PHASE + BUCKET, NORMAL_PHASE + OVERLOAD_PHASE) / peak
}
