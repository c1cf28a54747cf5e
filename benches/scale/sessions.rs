//! The `sessions` scenario: write performance with 1,000 sessions compared with a million.
//!
//! Each session is opened by one write from its own client, over shared connections. All but 1,000
//! clients are then dropped, since the cluster retains their sessions anyway. The measured writes
//! rotate through the remaining sessions, which are spread across the whole session table.
//!
//! The reported memory per session includes the two commands that opened and used it, up to the 64
//! MiB limit of the log cache. Opening stops after [`OPEN_TIME_LIMIT`], and the actual session
//! count is reported.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, stream};
use sixbells::Client;
use sixbells_gauge::{
    ConfigOverrides, Connection, Keys, Plan, Row, Store, System, Values, measure_on, preload,
};
use tokio::{task::JoinSet, time::Instant};

use crate::{
    arguments::Arguments,
    testbed::{
        BULK_CLIENTS, Testbed, VALUE_BYTES, check_resources, format_seconds, header, write_plan,
    },
};

const SESSIONS: u64 = 1_000_000;
const ACTIVE_SESSIONS: u64 = 1_000;
const KEYS: u64 = 10_000;
const LOG_BYTES: u64 = 1 << 30;

/// The number of tasks that open sessions.
const TASKS: u64 = 8;
/// The number of sessions that each task opens concurrently.
const OPEN_CONCURRENCY: usize = 32;

/// The time limit for opening sessions.
const OPEN_TIME_LIMIT: Duration = Duration::from_mins(10);

/// Headroom in the session table, for the nodes' own sessions and the setup clients.
const SESSION_HEADROOM: u64 = 1_000;

/// A connection that distributes requests round-robin across many sessions.
#[derive(Clone)]
struct RoundRobin {
    clients: Arc<Vec<Client<Values>>>,
    next: Arc<AtomicUsize>,
}

impl RoundRobin {
    fn new(clients: &[Client<Values>]) -> Self {
        Self { clients: Arc::new(clients.to_vec()), next: Arc::default() }
    }

    fn client(&self) -> &Client<Values> {
        &self.clients[self.next.fetch_add(1, Ordering::Relaxed) % self.clients.len()]
    }
}

impl Connection for RoundRobin {
    async fn write(&self, key: u64, value: Vec<u8>) -> anyhow::Result<()> {
        Connection::write(self.client(), key, value).await
    }

    async fn read(&self, key: u64) -> anyhow::Result<()> {
        Connection::read(self.client(), key).await
    }

    async fn read_local(&self, key: u64) -> anyhow::Result<()> {
        Connection::read_local(self.client(), key).await
    }
}

pub(crate) async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let total = arguments.sessions.unwrap_or_else(|| arguments.scaled(SESSIONS)).max(2);
    let active = ACTIVE_SESSIONS.min(total / 2);
    println!("\nsessions: {active}, then {total}; {active} of them are active\n{}", header());
    // In memory and in snapshots, a session costs about as much as a key with a 200-byte value.
    if !check_resources("sessions", 3, (KEYS + total, 200), LOG_BYTES)? {
        return Ok(());
    }
    let limits = ConfigOverrides {
        sessions_max: Some(total + SESSION_HEADROOM),
        ..ConfigOverrides::default()
    };
    let mut testbed = Testbed::start(limits).await?;
    let plan = write_plan(BULK_CLIENTS, Keys::below(KEYS), arguments.until_phase_ends());
    preload(&testbed.cluster, &plan).await?;

    let clients = open_sessions(&testbed, active, 1).await?;
    let with_few = measure_writes(&mut testbed, &clients, &plan).await?;
    drop(clients);
    let (before, additional, started) =
        (leader_memory(&mut testbed)?, total - active, Instant::now());
    let clients = open_sessions(&testbed, additional, additional.div_ceil(active)).await?;
    let (elapsed, memory_growth) =
        (started.elapsed(), leader_memory(&mut testbed)?.saturating_sub(before));
    let reached = testbed.cluster.status(testbed.leader).await?.sessions;
    println!(
        "requested {additional} more sessions; reached {reached} in total after {}",
        format_seconds(elapsed)
    );
    let with_many = measure_writes(&mut testbed, &clients, &plan).await?;
    println!("{reached} sessions / {active}: {}", with_many.ratios_to(&with_few));
    let per_session = memory_growth / reached.saturating_sub(active).max(1);
    println!("leader memory per session: {per_session} bytes");
    testbed.shutdown().await
}

/// Measures writes through the sessions of `clients`.
async fn measure_writes(
    testbed: &mut Testbed,
    clients: &[Client<Values>],
    plan: &Plan,
) -> anyhow::Result<Row> {
    anyhow::ensure!(!clients.is_empty(), "no session was opened");
    // Pass several clones, because the load generator keeps one histogram per connection.
    let connections = vec![RoundRobin::new(clients); usize::try_from(TASKS)?];
    let row = measure_on(&mut testbed.cluster, &connections, plan).await?;
    let sessions = testbed.cluster.status(testbed.leader).await?.sessions;
    let row = Row { what: format!("{sessions}"), ..row };
    testbed.print(&row).await?;
    Ok(row)
}

/// Returns the leader's resident memory.
fn leader_memory(testbed: &mut Testbed) -> anyhow::Result<u64> {
    Ok(testbed.cluster.processes().memory(testbed.leader)?.resident)
}

/// Opens `count` sessions, and returns one client for every `keep_every` of them.
async fn open_sessions(
    testbed: &Testbed,
    count: u64,
    keep_every: u64,
) -> anyhow::Result<Vec<Client<Values>>> {
    let (mut tasks, deadline) = (JoinSet::new(), Instant::now() + OPEN_TIME_LIMIT);
    let numbers = Arc::new(AtomicU64::new(0));
    for _ in 0..TASKS {
        let (factory, numbers) = (testbed.cluster.client_factory(testbed.leader)?, numbers.clone());
        tasks.spawn(async move {
            let claimed = std::iter::from_fn(|| {
                let number = numbers.fetch_add(1, Ordering::Relaxed);
                (number < count && Instant::now() < deadline).then_some(number)
            });
            let opening = stream::iter(claimed).map(|number| {
                let client = factory.client();
                async move {
                    let client = client?;
                    client
                        .write(Values::put_command(number % KEYS, vec![7; VALUE_BYTES].into()))
                        .await?;
                    anyhow::Ok(number.is_multiple_of(keep_every).then_some(client))
                }
            });
            let mut opened = opening.buffer_unordered(OPEN_CONCURRENCY);
            let mut kept = Vec::new();
            while let Some(client) = opened.next().await {
                kept.extend(client?);
            }
            anyhow::Ok(kept)
        });
    }
    let mut kept = Vec::new();
    while let Some(opened) = tasks.join_next().await {
        kept.extend(opened??);
    }
    Ok(kept)
}
