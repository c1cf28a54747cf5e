//! A careless operator in eventual mode.
//!
//! From time zero, the operator wipes and swaps volumes, edits `peers`, and adds, removes and
//! recovers members. These steps overlap each other, crashes and partitions. The operator then
//! heals the network, corrects the settings, chooses a side of any split brain, and replaces the
//! members that are gone.
//!
//! # Checks
//!
//! - A write that is final under a membership stays final under all its descendants, so the chosen
//!   side keeps every write that was final on it.
//! - Only a forced recovery forks the membership, and the side that it has declared lost rejects
//!   writes while it can see the other side.
//! - An acknowledged write is lost only with its node's volume or membership.
//! - Each revoked response has one notice, and no other response has any.
//! - A node ID joins on at most one volume.
//! - Only a node that a vote has removed, or one on the wrong volume, stops, and `add` removes no member.
//! - In the end, the members converge, and no other node accepts writes.
//!
//! `jepsen/README.md` lists the [exemptions](sixbells_jepsen::internal::exemptions) from these checks, and the
//! mistakes that the operator avoids.

mod history;
mod hosts;
mod operator;
mod repair;

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use rand::{RngExt, seq::IndexedRandom};
use sixbells::Mode;
use sixbells_jepsen::internal::{
    Host, world,
    world::{Settings, Stream, World},
};

use self::{hosts::Hosts, operator::Operator};
use super::careless::Outcome;

/// The highest node ID that the operator uses before it repairs the cluster.
const NODES_MAX: Host = 7;

/// The IDs of a node's membership and its ancestors. It is a subset of those of its descendants.
type Lineage = BTreeSet<u64>;

thread_local! {
    /// The steps of the run on this thread.
    static STEPS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Runs one seed. `log` receives the trace.
pub(crate) fn run(seed: u64, log: Option<Box<dyn FnMut(String)>>) -> Outcome {
    let settings =
        Settings { seed, mode: Mode::Eventual, shuffle: true, log, ..Settings::default() };
    let (result, stats) = World::run(settings, async {
        let mut hosts = Hosts::draw();
        let result = operate_and_repair(&mut hosts).await;
        hosts.tear_down();
        result
    });

    let verdict = match stats.panics.first() {
        Some((host, message)) => Err(format!("a task on host {host} panicked: {message}")),
        None => result.unwrap_or_else(|stop| Err(stop.to_string())),
    };
    Outcome { steps: STEPS.take(), violation: verdict.err(), stats }
}

async fn operate_and_repair(hosts: &mut Hosts) -> Result<(), String> {
    Operator::draw(hosts).run().await?;
    repair::run(hosts).await
}

/// Records a step of the operator, or its effect.
fn note(step: String) {
    let line = format!("{:>7.3} s  {step}", world::now().as_secs_f64());
    STEPS.with_borrow_mut(|steps| steps.push(line));
    world::trace("operator", 0, || step);
}

fn chance(probability: f64) -> bool {
    world::draw(Stream::Nemesis, |rng| rng.random_bool(probability))
}

fn pick<T: Clone>(items: impl IntoIterator<Item = T>) -> Option<T> {
    let items: Vec<T> = items.into_iter().collect();
    world::draw(Stream::Nemesis, |rng| items.choose(rng).cloned())
}

/// Draws a duration below `limit`.
fn up_to(limit: Duration) -> Duration {
    world::draw_duration(Stream::Nemesis, Duration::ZERO..limit)
}
