//! The `connections` scenario: the effect of nearly 10,000 idle connections on 256 active clients.
//!
//! Each idle connection performs one write. The scenario compares writes and reads with and without
//! these connections, and reports the leader's memory per connection. That includes its task and
//! buffers, and the session and log entry of its write.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use sixbells::Client;
use sixbells_gauge::{
    ConfigOverrides, Keys, OpKind, Plan, Row, Store, System, Values, open_files_max, preload,
};
use tokio::time::Instant;

use crate::{
    arguments::Arguments,
    testbed::{
        BULK_CLIENTS, Testbed, VALUE_BYTES, check_resources, format_seconds, header, write_plan,
    },
};

/// A node's default connection limit, minus headroom for its peers and the active clients.
const CONNECTIONS: u64 = 9_900;
const KEYS: u64 = 10_000;
const LOG_BYTES: u64 = 1 << 30;

/// The number of connections to open concurrently.
const OPEN_CONCURRENCY: usize = 64;

/// File descriptors reserved for the log, peers and active clients.
const RESERVED_FILES: u64 = 200;

/// The client's idle timeout. The scenario must finish before the first connections expire.
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);

pub(crate) async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let wanted = arguments.connections.unwrap_or_else(|| arguments.scaled(CONNECTIONS)).max(1);
    let allowed = open_files_max().map_or(u64::MAX, |files| files.saturating_sub(RESERVED_FILES));
    let count = wanted.min(allowed);
    println!(
        "\nconnections: {BULK_CLIENTS} active clients, {count} idle connections to the leader"
    );
    if count < wanted {
        println!("requested {wanted} connections, but the open-file limit only allows {allowed}");
    }
    if !check_resources("connections", 3, (KEYS, VALUE_BYTES), LOG_BYTES)? {
        return Ok(());
    }
    let mut testbed = Testbed::start(ConfigOverrides::default()).await?;
    let plan = write_plan(BULK_CLIENTS, Keys::below(KEYS), arguments.until_phase_ends());
    preload(&testbed.cluster, &plan).await?;
    println!("{}", header());
    let baseline = measure_writes_and_reads(&mut testbed, &plan).await?;

    let leader = testbed.leader;
    let memory = testbed.cluster.processes().memory(leader)?.resident;
    let files = testbed.cluster.processes().open_files(leader)?;
    let started = Instant::now();
    let (idle, error) = open_connections(&testbed, count).await;
    let elapsed = started.elapsed();
    let memory_growth = testbed.cluster.processes().memory(leader)?.resident.saturating_sub(memory);
    if let Some(error) = error {
        println!("opened {} of {count} connections; first error: {error:#}", idle.len());
    }
    let with_idle = measure_writes_and_reads(&mut testbed, &plan).await?;
    let extra_files = testbed.cluster.processes().open_files(leader)?.saturating_sub(files);
    println!(
        "opened in {}; the leader has {extra_files} more open files, and uses {} bytes per connection",
        format_seconds(elapsed),
        memory_growth / (idle.len() as u64).max(1)
    );
    if started.elapsed() > IDLE_TIMEOUT {
        println!("warning: the run exceeded the idle timeout, so some connections were closed");
    }
    for (with, without) in with_idle.iter().zip(&baseline) {
        println!("{} with / without idle connections: {}", with.what, with.ratios_to(without));
    }
    drop(idle);
    testbed.shutdown().await
}

/// Measures writes, then reads.
async fn measure_writes_and_reads(testbed: &mut Testbed, plan: &Plan) -> anyhow::Result<Vec<Row>> {
    let mut rows = Vec::new();
    for verb in [OpKind::Write, OpKind::Read] {
        let row = testbed.measure_timed(&Plan { verb, ..*plan }, &verb.to_string()).await?;
        testbed.print(&row).await?;
        rows.push(row);
    }
    Ok(rows)
}

/// Opens `count` clients with one connection each. Returns those that succeeded, and the first
/// error.
async fn open_connections(
    testbed: &Testbed,
    count: u64,
) -> (Vec<Client<Values>>, Option<anyhow::Error>) {
    let opening = stream::iter(0..count).map(|number| async move {
        let client = testbed.cluster.connect(testbed.leader).await?;
        client.write(Values::put_command(number % KEYS, vec![7; VALUE_BYTES].into())).await?;
        anyhow::Ok(client)
    });
    let (mut open, mut first_error) = (Vec::new(), None);
    let mut opened = opening.buffer_unordered(OPEN_CONCURRENCY);
    while let Some(client) = opened.next().await {
        match client {
            Ok(client) => open.push(client),
            Err(error) => drop(first_error.get_or_insert(error)),
        }
    }
    (open, first_error)
}
