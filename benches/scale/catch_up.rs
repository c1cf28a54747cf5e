//! The `behind` scenario: write latency while a follower catches up on a million writes.
//!
//! A follower is paused, misses the writes, and resumes under a light open-loop load. The scenario
//! reports the catch-up time, and the latency before, during and after it. It runs once with the
//! log retained, and once with the log purged so that the leader must send a snapshot. Automatic
//! snapshots are disabled, because they would change what the follower receives.
//!
//! The comparison uses the median per-second p99. If catching up takes over 15 s, the leader stops
//! throttling it, and the median may hide the effect of that final burst.
//!
//! Restarts are left to the `restart` scenario. Their reads only slow down the leader if the nodes
//! share a disk.

use std::time::Duration;

use sixbells_gauge::{ConfigOverrides, Keys, Plan, Row, StopCondition, measure_during};
use tokio::time::Instant;

use crate::{
    arguments::Arguments,
    testbed::{
        BULK_CLIENTS, Testbed, VALUE_BYTES, check_resources, format_seconds, header, steady_rate,
        write_plan,
    },
};

const WRITES: u64 = 1_000_000;
const LOG_BYTES: u64 = 1 << 30;

/// The target for how much the median per-second p99 may grow during catch-up.
const P99_RATIO_MAX: f64 = 2.0;

/// The timeout for the leader to purge entries that an unreachable follower still needs.
const PURGE_TIMEOUT: Duration = Duration::from_mins(1);

/// The timeout for catching up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_mins(20);

pub(crate) async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let count = arguments.scaled(WRITES).max(1);
    if !check_resources("behind", 3, (count, VALUE_BYTES), LOG_BYTES)? {
        return Ok(());
    }
    let kept = ConfigOverrides::manual_snapshots();
    measure_catch_up(arguments, count, ("from the log", kept)).await?;
    // This does not affect the healthy follower, because the only purge happens without load.
    let purged = ConfigOverrides { log_keep_entries: Some(0), ..kept };
    measure_catch_up(arguments, count, ("from a snapshot", purged)).await
}

async fn measure_catch_up(
    arguments: &Arguments,
    count: u64,
    (label, limits): (&str, ConfigOverrides),
) -> anyhow::Result<()> {
    println!("\nbehind, {label}: {count} writes of {VALUE_BYTES} B missed\n{}", header());
    let mut testbed = Testbed::start(limits).await?;
    let keys = Keys::below(count);
    let filled = testbed
        .measure_counted(&write_plan(BULK_CLIENTS, keys, StopCondition::Requests(count)), "all")
        .await?;
    testbed.print(&filled).await?;
    let rate = steady_rate(&filled);
    let steady = Plan {
        rate: Some(rate),
        ..write_plan(BULK_CLIENTS, keys.scattered(), arguments.until_phase_ends())
    };
    let before = testbed.measure_timed(&steady, "before").await?;
    testbed.print(&before).await?;

    let (leader, follower) = (testbed.leader, testbed.follower());
    let follower_index = testbed.cluster.status(follower).await?.last_log_index;
    let paused = testbed.cluster.pause(follower).await?;
    let missed = testbed
        .measure_counted(&write_plan(BULK_CLIENTS, keys, StopCondition::Requests(count)), "missed")
        .await?;
    testbed.print(&missed).await?;
    if limits.log_keep_entries.is_some() {
        testbed.cluster.snapshot(leader).await?;
        let started = Instant::now();
        testbed
            .cluster
            .wait_until_purged(leader, follower_index.unwrap_or(0) + 1, PURGE_TIMEOUT)
            .await?;
        println!("the log was purged {} after the snapshot", format_seconds(started.elapsed()));
    }

    let (row, elapsed) = measure_during(&mut testbed.cluster, &steady, async |cluster| {
        let started = Instant::now();
        cluster.resume(paused)?;
        cluster.wait_until_caught_up((follower, leader), started, CATCH_UP_TIMEOUT).await
    })
    .await?;
    let during = Row { what: "during".into(), ..row };
    testbed.print(&during).await?;
    let after = testbed.measure_timed(&steady, "after").await?;
    testbed.print(&after).await?;
    println!(
        "open loop at {:.0} writes/s; the follower responded after {} and caught up after {}",
        rate,
        format_seconds(elapsed.responsive),
        format_seconds(elapsed.caught_up)
    );
    println!("during / before: {}", during.ratios_to(&before));
    println!("after / before: {}", after.ratios_to(&before));
    let ratio = during.p99_median_ms / before.p99_median_ms;
    let verdict = if ratio <= P99_RATIO_MAX { "met" } else { "missed" };
    println!(
        "median per-second p99, during / before: {ratio:.2}; target of at most {P99_RATIO_MAX}: \
         {verdict}"
    );
    testbed.shutdown().await
}
