//! Measures the hand-overs of one lock. Each contender asks for it again right after releasing it.
//!
//! A sample is extended until there have been [`GRANTS_PER_CONTENDER`] grants for each contender on
//! average. A contender without a grant has therefore been passed over.

use std::{mem, sync::Arc, time::Duration};

use tokio::{
    sync::Mutex,
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    Options,
    system::{Client, Cluster, RETRY_PAUSE},
    table::{Column, Combine, Errors, Sample},
};

pub(super) const COLUMNS: &[Column] = &[
    Column { heading: "Hand-overs/s", decimals: 0, combine: Combine::Median },
    Column { heading: "Acquiring commands per grant", decimals: 3, combine: Combine::Median },
    Column { heading: "Fewest grants", decimals: 0, combine: Combine::Min },
    Column { heading: "Most grants", decimals: 0, combine: Combine::Max },
];

/// The time for all contenders to get in line.
const WARM_UP: Duration = Duration::from_secs(2);

const GRANTS_PER_CONTENDER: u64 = 2;
const EXTENSION_MAX: Duration = Duration::from_mins(2);
const EXTENSION_STEP: Duration = Duration::from_millis(100);

#[derive(Default)]
struct Tally {
    /// The number of grants, by contender.
    grants: Vec<u64>,
    commands: u64,
    errors: Errors,
}

impl Tally {
    fn total_grants(&self) -> u64 {
        self.grants.iter().sum()
    }
}

/// Measures a lock with `count` contenders.
pub(super) async fn measure(
    cluster: &mut impl Cluster,
    count: usize,
    options: &Options,
) -> anyhow::Result<Sample> {
    let leader = cluster.wait_for_leader().await?;
    let mut clients = Vec::new();
    for number in options.placement.connection_numbers(leader, count) {
        clients.push(cluster.client(number).await?);
    }
    for (index, client) in (0..count).zip(clients.iter().cycle()) {
        client.register(contender_id(index)).await?;
    }

    let hold = Duration::from_millis(options.hold_ms.into());
    let tally = Arc::new(Mutex::new(Tally { grants: vec![0; count], ..Tally::default() }));
    let mut contenders = JoinSet::new();
    for (index, client) in (0..count).zip(clients.iter().cycle()) {
        contenders.spawn(contender_loop(client.clone(), index, hold, tally.clone()));
    }

    // Discard the counts of the warm-up, but keep its errors.
    sleep(WARM_UP).await;
    let started = {
        let mut tally = tally.lock().await;
        tally.grants.fill(0);
        tally.commands = 0;
        Instant::now()
    };

    sleep(options.sample_time()).await;
    let deadline = Instant::now() + EXTENSION_MAX;
    while tally.lock().await.total_grants() < GRANTS_PER_CONTENDER * count as u64 {
        if Instant::now() >= deadline {
            tally.lock().await.errors.add("too few grants to judge starvation".into());
            break;
        }
        sleep(EXTENSION_STEP).await;
    }

    let elapsed = started.elapsed();
    contenders.shutdown().await;
    let tally = mem::take(&mut *tally.lock().await);
    let grants = tally.total_grants() as f64;
    let figures = vec![
        grants / elapsed.as_secs_f64(),
        tally.commands as f64 / grants,
        tally.grants.iter().copied().min().unwrap_or(0) as f64,
        tally.grants.iter().copied().max().unwrap_or(0) as f64,
    ];
    Ok(Sample { figures, errors: tally.errors })
}

fn contender_id(index: usize) -> u64 {
    index as u64 + 1
}

async fn contender_loop(
    client: impl Client,
    index: usize,
    hold: Duration,
    tally: Arc<Mutex<Tally>>,
) {
    loop {
        if let Err(error) = contend(&client, index, hold, &tally).await {
            tally.lock().await.errors.add(format!("{error:#}"));
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Tries to acquire the lock once. If that succeeds, holds and releases it.
async fn contend(
    client: &impl Client,
    index: usize,
    hold: Duration,
    tally: &Mutex<Tally>,
) -> anyhow::Result<()> {
    let grant = client.acquire(contender_id(index)).await?;
    {
        let mut tally = tally.lock().await;
        tally.commands += 1;
        tally.grants[index] += u64::from(grant.is_some());
    }

    let Some(grant) = grant else { return Ok(()) };
    // Even a sleep of zero would wait for the timer's next tick.
    if !hold.is_zero() {
        sleep(hold).await;
    }
    client.release(grant).await
}
