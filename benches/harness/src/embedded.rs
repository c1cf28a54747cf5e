//! Runs the load generator inside the nodes' processes, like a service that embeds a library.
//!
//! The benchmark divides the callers evenly among the nodes, starting with the leader. A single
//! caller therefore runs on the leader. Each node receives its share as one line of text, and
//! replies with its latency histogram, so the percentiles cover the requests of all nodes.
//!
//! The nodes' CPU time includes that of the callers.

use std::time::Duration;

use anyhow::Context;
use hdrhistogram::Histogram;
use tokio::time::timeout;

use crate::{
    load::{Keys, LATENCY_US_MAX, LoadResult, OpKind, Plan, StopCondition, drive_on},
    measurement::{Row, summarize},
    system::{Connection, System},
};

const COMMAND_PREFIX: &str = "load ";
const REPLY_PREFIX: &str = "loaded ";

/// How long a node may take to reply after its load should have ended.
const REPLY_TIMEOUT: Duration = Duration::from_mins(1);

/// A system whose node processes pass the lines of their stdin to [`handle_load_command`].
pub trait Embedded: System {
    /// Writes a line to a node's stdin.
    fn send_line(
        &mut self,
        node_index: usize,
        line: &str,
    ) -> impl Future<Output = anyhow::Result<()>>;

    /// Reads a line from a node's stdout.
    fn receive_line(&mut self, node_index: usize) -> impl Future<Output = anyhow::Result<String>>;
}

/// Like [`measure`](crate::measure), but with the callers inside the nodes' processes. The callers
/// visit the keys `0..plan.keys.count()`.
///
/// # Errors
/// Fails if `plan` is not timed, or a node does not reply.
pub async fn measure_embedded<S: Embedded>(system: &mut S, plan: &Plan) -> anyhow::Result<Row> {
    let StopCondition::Time(time) = plan.until else {
        anyhow::bail!("an embedded load must be timed");
    };
    let leader = system.leader().await?;
    let shares = divide(plan, system.processes().pids().len(), leader);
    drive_nodes(system, &shares, time / 3).await?;
    let before = system.resource_usage().await?;
    let outcome = drive_nodes(system, &shares, time).await?;
    let usage = system.resource_usage().await? - before;
    Ok(summarize(plan, &outcome, &usage))
}

/// If `line` is a load command, runs that load on `connection` and returns the reply to print.
///
/// # Errors
/// Fails if the command is malformed, or a client task panicked.
pub async fn handle_load_command<C: Connection>(
    connection: C,
    line: &str,
) -> anyhow::Result<Option<String>> {
    let Some(command) = line.strip_prefix(COMMAND_PREFIX) else { return Ok(None) };
    let outcome = drive_on(vec![connection], &decode_plan(command)?).await?;
    Ok(Some(format!("{REPLY_PREFIX}{}", encode_result(&outcome))))
}

/// Returns the index and the plan of each node that has callers.
fn divide(plan: &Plan, nodes: usize, leader: usize) -> Vec<(usize, Plan)> {
    let share = |offset: usize| {
        let clients = (plan.clients - offset).div_ceil(nodes);
        let rate = plan.rate.map(|rate| rate * clients as f64 / plan.clients as f64);
        ((leader + offset) % nodes, Plan { clients, rate, ..*plan })
    };
    (0..nodes.min(plan.clients)).map(share).collect()
}

async fn drive_nodes<S: Embedded>(
    system: &mut S,
    shares: &[(usize, Plan)],
    time: Duration,
) -> anyhow::Result<LoadResult> {
    for (node_index, plan) in shares {
        let command = format!("{COMMAND_PREFIX}{}", encode_plan(plan, time));
        system.send_line(*node_index, &command).await?;
    }
    let mut replies = Vec::new();
    for (node_index, _) in shares {
        let reply = timeout(time + REPLY_TIMEOUT, receive_reply(system, *node_index)).await;
        replies.push(reply.context("a node did not finish its load")??);
    }
    merge_results(&replies)
}

/// Skips any other output of the node.
async fn receive_reply<S: Embedded>(system: &mut S, node_index: usize) -> anyhow::Result<String> {
    loop {
        if let Some(reply) = system.receive_line(node_index).await?.strip_prefix(REPLY_PREFIX) {
            return Ok(reply.to_owned());
        }
    }
}

/// A rate of 0 stands for a closed loop.
fn encode_plan(plan: &Plan, time: Duration) -> String {
    let Plan { verb, clients, value_bytes, keys, rate, .. } = plan;
    let rate = rate.unwrap_or(0.0);
    format!("{verb} {clients} {value_bytes} {} {rate} {}", keys.count(), time.as_micros())
}

fn decode_plan(text: &str) -> anyhow::Result<Plan> {
    let mut words = text.split(' ');
    let mut next = || words.next().context("the load command is too short");
    let verb = next()?;
    let verb = OpKind::ALL.into_iter().find(|kind| kind.to_string() == verb);
    Ok(Plan {
        verb: verb.context("unknown kind of operation")?,
        clients: next()?.parse()?,
        value_bytes: next()?.parse()?,
        keys: Keys::below(next()?.parse()?),
        rate: Some(next()?.parse()?).filter(|rate| *rate > 0.0),
        until: StopCondition::Time(Duration::from_micros(next()?.parse()?)),
    })
}

/// Omits the per-second p99 latencies, which cannot be merged. The error is last, because it may
/// contain spaces.
fn encode_result(outcome: &LoadResult) -> String {
    let LoadResult { latencies_us, writes, errors, first_error, elapsed, .. } = outcome;
    let buckets: Vec<String> = latencies_us
        .iter_recorded()
        .map(|bucket| format!("{}:{}", bucket.value_iterated_to(), bucket.count_at_value()))
        .collect();
    let error = first_error.as_deref().unwrap_or_default().replace('\n', " ");
    format!("{} {writes} {errors} {} {error}", elapsed.as_micros(), buckets.join(","))
}

/// Decodes and adds up the results of loads that ran at the same time.
fn merge_results(replies: &[String]) -> anyhow::Result<LoadResult> {
    let mut total = LoadResult {
        latencies_us: Histogram::new_with_bounds(1, LATENCY_US_MAX, 3)?,
        p99s_us: Vec::new(),
        writes: 0,
        errors: 0,
        first_error: None,
        elapsed: Duration::ZERO,
    };
    for reply in replies {
        let mut words = reply.splitn(5, ' ');
        let mut next = || words.next().context("the node's reply is too short");
        total.elapsed = total.elapsed.max(Duration::from_micros(next()?.parse()?));
        total.writes += next()?.parse::<u64>()?;
        total.errors += next()?.parse::<u64>()?;
        for bucket in next()?.split_terminator(',') {
            let (latency_us, count) = bucket.split_once(':').context("malformed histogram")?;
            total.latencies_us.saturating_record_n(latency_us.parse()?, count.parse()?);
        }
        let error = next()?;
        if !error.is_empty() {
            total.first_error.get_or_insert_with(|| error.to_owned());
        }
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: Duration = Duration::from_millis(1_500);

    fn plan(clients: usize, rate: Option<f64>) -> Plan {
        let until = StopCondition::Time(TIME);
        Plan { verb: OpKind::Read, clients, value_bytes: 128, keys: Keys::below(10), rate, until }
    }

    #[test]
    fn callers_and_rate_are_divided_starting_with_the_leader() {
        let shares = |plan| -> Vec<_> {
            let shares = divide(&plan, 3, 2).into_iter();
            shares.map(|(node_index, plan)| (node_index, plan.clients, plan.rate)).collect()
        };
        assert_eq!(shares(plan(1, None)), [(2, 1, None)]);
        assert_eq!(
            shares(plan(256, Some(512.0))),
            [(2, 86, Some(172.0)), (0, 85, Some(170.0)), (1, 85, Some(170.0))]
        );
    }

    #[test]
    fn plan_round_trips_through_command() {
        for plan in [plan(1, None), plan(85, Some(332.5))] {
            let decoded = decode_plan(&encode_plan(&plan, TIME)).unwrap();
            assert_eq!(format!("{decoded:?}"), format!("{plan:?}"));
        }
    }

    #[test]
    fn merged_result_covers_every_request_over_the_longest_time() {
        let reply = |latencies: &[u64], error: Option<&str>, seconds| {
            let mut outcome = merge_results(&[]).unwrap();
            latencies.iter().for_each(|us| outcome.latencies_us.record(*us).unwrap());
            encode_result(&LoadResult {
                writes: latencies.len() as u64,
                errors: error.is_some().into(),
                first_error: error.map(str::to_owned),
                elapsed: Duration::from_secs(seconds),
                ..outcome
            })
        };
        let replies =
            [reply(&[5, 5, 5], None, 2), reply(&[], Some("no\nleader"), 3), reply(&[900], None, 1)];
        let total = merge_results(&replies).unwrap();
        assert_eq!((total.latencies_us.len(), total.writes, total.errors), (4, 4, 1));
        assert_eq!(total.latencies_us.value_at_quantile(0.5), 5);
        assert_eq!(total.latencies_us.max(), 900);
        assert_eq!(total.first_error.as_deref(), Some("no leader"));
        assert_eq!(total.elapsed, Duration::from_secs(3));
    }
}
