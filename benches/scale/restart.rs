//! The `restart` scenario: recovery time of a killed follower in an otherwise idle cluster.
//!
//! The follower recovers once from a million log entries without a snapshot, and once from a 1 GiB
//! snapshot with almost no log. The scenario reports how long it takes to respond and to catch up.

use std::time::Duration;

use sixbells_gauge::{ConfigOverrides, Keys, Plan, StopCondition, System};
use tokio::time::Instant;

use crate::{
    arguments::Arguments,
    testbed::{
        BULK_CLIENTS, Testbed, VALUE_BYTES, check_resources, format_seconds, header, mib,
        write_plan,
    },
};

const ENTRIES: u64 = 1_000_000;
const KEYS: u64 = 10_000;

/// Commands that arrive while an entry is in flight are batched into the next one. Two clients
/// yield about one command per entry, and more clients would not create entries any faster.
const FILL_CLIENTS: usize = 2;

/// The estimated size on disk of an entry with one small command.
const ENTRY_BYTES: u64 = 512;

/// The key count that yields a 1 GiB snapshot with values of [`LARGE_VALUE_BYTES`].
const LARGE_KEYS: u64 = 4_000_000;
const LARGE_VALUE_BYTES: usize = 256;

/// The timeout for restarting and catching up.
const RESTART_TIMEOUT: Duration = Duration::from_mins(20);

pub(crate) async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    from_log(arguments).await?;
    from_snapshot(arguments).await
}

async fn from_log(arguments: &Arguments) -> anyhow::Result<()> {
    let entries = arguments.scaled(ENTRIES).max(1);
    println!("\nrestart from a log of {entries} entries, no snapshot\n{}", header());
    if !check_resources("restart", 3, (KEYS, VALUE_BYTES), entries * ENTRY_BYTES)? {
        return Ok(());
    }
    let mut testbed = Testbed::start(ConfigOverrides::manual_snapshots()).await?;
    let mut remaining = entries;
    while remaining > 0 {
        let plan = write_plan(FILL_CLIENTS, Keys::below(KEYS), StopCondition::Requests(remaining));
        let row = testbed.measure_counted(&plan, "fill").await?;
        testbed.print(&row).await?;
        anyhow::ensure!(row.errors == 0, "the log could not be filled");
        // Some entries batch two commands, so repeat until the log is long enough.
        remaining = entries.saturating_sub(testbed.last_index().await?);
    }
    restart(testbed).await
}

async fn from_snapshot(arguments: &Arguments) -> anyhow::Result<()> {
    let keys = arguments.scaled(LARGE_KEYS).max(1);
    println!("\nrestart from a snapshot of {keys} keys of {LARGE_VALUE_BYTES} B\n{}", header());
    let log_bytes = keys * (LARGE_VALUE_BYTES as u64 + 100);
    if !check_resources("restart", 3, (keys, LARGE_VALUE_BYTES), log_bytes)? {
        return Ok(());
    }
    let limits =
        ConfigOverrides { log_keep_entries: Some(0), ..ConfigOverrides::manual_snapshots() };
    let mut testbed = Testbed::start(limits).await?;
    let plan = write_plan(BULK_CLIENTS, Keys::below(keys), StopCondition::Requests(keys));
    let row =
        testbed.measure_counted(&Plan { value_bytes: LARGE_VALUE_BYTES, ..plan }, "fill").await?;
    testbed.print(&row).await?;
    let (follower, started) = (testbed.follower(), Instant::now());
    testbed.cluster.snapshot(follower).await?;
    println!("snapshot taken in {}", format_seconds(started.elapsed()));
    restart(testbed).await
}

/// Kills and restarts a follower, and prints its recovery times.
async fn restart(mut testbed: Testbed) -> anyhow::Result<()> {
    let (leader, follower) = (testbed.leader, testbed.follower());
    testbed.cluster.wait_for_replication().await?;
    let status = testbed.cluster.status(follower).await?;
    let snapshot = testbed.cluster.disk_bytes(follower, "snapshot-")?;
    let total = testbed.cluster.disk_bytes(follower, "")?;
    println!(
        "the follower has entries {} to {}, a snapshot of {:.1} MiB, and {:.1} MiB of other files",
        status.purged.map_or(0, |id| id.index + 1),
        status.last_log_index.unwrap_or(0),
        mib(snapshot),
        mib(total.saturating_sub(snapshot))
    );
    testbed.cluster.kill(follower).await?;
    let started = Instant::now();
    testbed.cluster.restart(follower)?;
    let elapsed =
        testbed.cluster.wait_until_caught_up((follower, leader), started, RESTART_TIMEOUT).await?;
    println!(
        "responded after {}, caught up after {}; peak memory: {:.0} MiB",
        format_seconds(elapsed.responsive),
        format_seconds(elapsed.caught_up),
        mib(testbed.cluster.processes().memory(follower)?.peak)
    );
    testbed.shutdown().await
}
