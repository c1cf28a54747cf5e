//! Schedules faults one at a time.
//!
//! At each interval, [`Schedule::run`] heals the active fault on a [`Target`], or injects the next
//! one if none is active.
//!
//! # Invariants
//!
//! - The schedule cycles through the faults, and through each fault's variants, in an order
//!   shuffled by the seed. A long run thus covers all of them, which independent random choices
//!   would not guarantee.
//! - The active fault is healed before `run` returns, even after an error or a partial injection.
//! - The first error from the target is a harness failure, and ends the schedule.

use std::{collections::BTreeSet, future::Future, pin::pin, time::Duration};

use rand::{
    RngExt, SeedableRng,
    rngs::SmallRng,
    seq::{IndexedRandom, SliceRandom},
};
use sixbells_checker::history::{Recorder, Value};

use super::{Change, Coverage, Fault, Link, Shape, Target, partition::links_of};

/// The one-way latency of a delayed link. A round trip is longer than the heartbeat interval and
/// shorter than the election timeout.
const DELAY: Duration = Duration::from_millis(75);

/// The wall clock offsets to choose from, in milliseconds.
const CLOCK_OFFSETS_MS: [i64; 6] = [1_000, -1_000, 60_000, -60_000, 7_200_000, -7_200_000];

/// The role of the node that a membership change targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
}

/// The variants of the `members` fault.
const CHANGES: [(&str, Change, Role); 5] = [
    ("remove follower", Change::Remove, Role::Follower),
    ("remove leader", Change::Remove, Role::Leader),
    ("replace follower", Change::Replace, Role::Follower),
    ("replace leader", Change::Replace, Role::Leader),
    ("transfer", Change::Transfer, Role::Follower),
];

/// Selects the nodes that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeSelector {
    One,
    Minority,
    Majority,
    Leader,
    All,
}

impl NodeSelector {
    const ALL: [NodeSelector; 5] = [
        NodeSelector::One,
        NodeSelector::Minority,
        NodeSelector::Majority,
        NodeSelector::Leader,
        NodeSelector::All,
    ];

    fn name(self) -> &'static str {
        match self {
            NodeSelector::One => "one",
            NodeSelector::Minority => "minority",
            NodeSelector::Majority => "majority",
            NodeSelector::Leader => "leader",
            NodeSelector::All => "all",
        }
    }

    fn select(
        self,
        nodes: &[u64],
        rng: &mut SmallRng,
        leader: Option<u64>,
    ) -> Result<Vec<u64>, String> {
        let mut nodes = nodes.to_vec();
        nodes.shuffle(rng);
        let count = nodes.len();
        let target_count = match self {
            NodeSelector::One => 1,
            NodeSelector::Minority => count.saturating_sub(1) / 2,
            NodeSelector::Majority => count / 2 + 1,
            NodeSelector::All => count,
            NodeSelector::Leader => {
                return leader.map(|l| vec![l]).ok_or("no leader is known".to_owned());
            }
        };
        nodes.truncate(target_count);
        match nodes.is_empty() {
            true => Err(format!("a {count}-node cluster has no {}", self.name())),
            false => Ok(nodes),
        }
    }
}

/// A fault with its targets resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
enum FaultAction {
    Kill(Vec<u64>),
    Pause(Vec<u64>),
    Partition(BTreeSet<Link>),
    Delay(BTreeSet<Link>),
    SlowDisk(Vec<u64>),
    HungDisk(Vec<u64>),
    /// The flag is true to kill the nodes, and false to shut them down gracefully.
    Restart(Vec<u64>, bool),
    Members(u64, Change),
    Clock(Vec<u64>, i64),
}

impl FaultAction {
    /// Returns the fields that describe this fault in the history.
    fn details(&self) -> Vec<(&'static str, Value)> {
        match self {
            FaultAction::Kill(nodes)
            | FaultAction::Pause(nodes)
            | FaultAction::SlowDisk(nodes)
            | FaultAction::HungDisk(nodes) => {
                vec![("nodes", nodes_value(nodes))]
            }
            FaultAction::Restart(nodes, kills) => {
                let how = if *kills { "killed" } else { "shut down" };
                vec![("nodes", nodes_value(nodes)), ("how", how.into())]
            }
            FaultAction::Members(node, _) => vec![("nodes", nodes_value(&[*node]))],
            FaultAction::Clock(nodes, ms) => {
                vec![("nodes", nodes_value(nodes)), ("ahead-ms", Value::Int(*ms))]
            }
            FaultAction::Partition(links) | FaultAction::Delay(links) => {
                let link = |link: &Link| nodes_value(&[link.from, link.to]);
                vec![("links", Value::Vector(links.iter().map(link).collect()))]
            }
        }
    }
}

/// The next fault to inject, with its action or the reason why it must be skipped.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ScheduledFault {
    fault: Fault,
    variant: &'static str,
    action: Result<FaultAction, String>,
}

/// Picks faults from a seed, and injects and heals them.
#[derive(Debug)]
pub struct Schedule {
    interval: Duration,
    rng: SmallRng,
    requested: Vec<Fault>,
    turn: usize,
    /// This and the following lists hold each fault's unused variants since the last shuffle.
    kills: Vec<NodeSelector>,
    pauses: Vec<NodeSelector>,
    shapes: Vec<Shape>,
    delays: Vec<NodeSelector>,
    slow_disks: Vec<NodeSelector>,
    hung_disks: Vec<NodeSelector>,
    restarts: Vec<NodeSelector>,
    changes: Vec<(&'static str, Change, Role)>,
    clocks: Vec<NodeSelector>,
    minority_skew_only: bool,
}

impl Schedule {
    /// Creates a schedule that takes one step every `interval`. It does nothing if `faults` is
    /// empty.
    pub fn new(seed: u64, faults: &[Fault], interval: Duration) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut requested = faults.to_vec();
        requested.sort_unstable();
        requested.dedup();
        requested.shuffle(&mut rng);
        Self {
            interval,
            rng,
            requested,
            turn: 0,
            kills: Vec::new(),
            pauses: Vec::new(),
            shapes: Vec::new(),
            delays: Vec::new(),
            slow_disks: Vec::new(),
            hung_disks: Vec::new(),
            restarts: Vec::new(),
            changes: Vec::new(),
            clocks: Vec::new(),
            minority_skew_only: false,
        }
    }

    /// Sets whether clock skew is limited to a minority of nodes, which keeps cluster time correct.
    pub(crate) fn with_minority_skew_only(self, minority_skew_only: bool) -> Self {
        Self { minority_skew_only, ..self }
    }

    /// Injects and heals faults on `target` until `stop` resolves, then heals the active fault.
    /// Returns the coverage and the target's first error, if any.
    pub async fn run(
        mut self,
        target: &impl Target,
        recorder: &Recorder,
        stop: impl Future<Output = ()>,
    ) -> (Coverage, anyhow::Result<()>) {
        let mut coverage = Coverage::new(&self.requested);
        let mut stop = pin!(stop);
        let mut active: Option<(ScheduledFault, FaultAction)> = None;
        loop {
            tokio::select! {
                biased;
                () = &mut stop => break,
                () = tokio::time::sleep(self.interval), if !self.requested.is_empty() => {}
            }
            let result = match active.take() {
                Some((scheduled, action)) => {
                    heal(target, recorder, &mut coverage, &scheduled, &action).await
                }
                None => {
                    let scheduled = self.next_fault(&target.nodes(), target.leader().await);
                    let result = inject(target, recorder, &mut coverage, &scheduled).await;
                    active = scheduled.action.clone().ok().map(|action| (scheduled, action));
                    result
                }
            };
            if let Err(failure) = result {
                // Healing may fail too, but only the first error is reported.
                if let Some((scheduled, action)) = active {
                    let _second = heal(target, recorder, &mut coverage, &scheduled, &action).await;
                }
                return (coverage, Err(failure));
            }
        }

        let result = match active {
            Some((scheduled, action)) => {
                heal(target, recorder, &mut coverage, &scheduled, &action).await
            }
            None => Ok(()),
        };
        (coverage, result)
    }

    /// Picks the next variant of the next fault in the rotation.
    fn next_fault(&mut self, nodes: &[u64], leader: Option<u64>) -> ScheduledFault {
        let fault = self.requested[self.turn % self.requested.len()];
        self.turn += 1;
        // Use a separate RNG for the targets, so that the cluster size does not affect later
        // choices.
        let mut rng = SmallRng::seed_from_u64(self.rng.random());

        let (variant, action) = match fault {
            Fault::Kill => {
                next_applicable(&mut self.kills, &NodeSelector::ALL, &mut self.rng, |selector| {
                    (
                        selector.name(),
                        selector.select(nodes, &mut rng, leader).map(FaultAction::Kill),
                    )
                })
            }
            Fault::Pause => {
                next_applicable(&mut self.pauses, &NodeSelector::ALL, &mut self.rng, |selector| {
                    (
                        selector.name(),
                        selector.select(nodes, &mut rng, leader).map(FaultAction::Pause),
                    )
                })
            }
            Fault::Partition => {
                next_applicable(&mut self.shapes, &Shape::ALL, &mut self.rng, |shape| {
                    (shape.name(), shape.links(nodes, &mut rng, leader).map(FaultAction::Partition))
                })
            }
            Fault::Delay => {
                next_applicable(&mut self.delays, &NodeSelector::ALL, &mut self.rng, |selector| {
                    let targets = selector.select(nodes, &mut rng, leader);
                    (
                        selector.name(),
                        targets.map(|targets| FaultAction::Delay(links_of(&targets, nodes))),
                    )
                })
            }
            Fault::SlowDisk => next_applicable(
                &mut self.slow_disks,
                &NodeSelector::ALL,
                &mut self.rng,
                |selector| {
                    let targets = selector.select(nodes, &mut rng, leader);
                    (selector.name(), targets.map(FaultAction::SlowDisk))
                },
            ),
            Fault::HungDisk => next_applicable(
                &mut self.hung_disks,
                &NodeSelector::ALL,
                &mut self.rng,
                |selector| {
                    (
                        selector.name(),
                        selector.select(nodes, &mut rng, leader).map(FaultAction::HungDisk),
                    )
                },
            ),
            Fault::Restart => {
                next_applicable(&mut self.restarts, &NodeSelector::ALL, &mut self.rng, |selector| {
                    let targets = selector.select(nodes, &mut rng, leader);
                    (
                        selector.name(),
                        targets.map(|targets| FaultAction::Restart(targets, rng.random())),
                    )
                })
            }
            Fault::Members => next_applicable(
                &mut self.changes,
                &CHANGES,
                &mut self.rng,
                |(name, change, role)| {
                    let member = pick_member(change, role, nodes, &mut rng, leader);
                    (name, member.map(|node| FaultAction::Members(node, change)))
                },
            ),
            Fault::Clock => {
                next_applicable(&mut self.clocks, &NodeSelector::ALL, &mut self.rng, |selector| {
                    let ms = CLOCK_OFFSETS_MS.choose(&mut rng).copied().unwrap_or_default();
                    let targets = selector.select(nodes, &mut rng, leader).and_then(|targets| {
                        if self.minority_skew_only && targets.len() * 2 >= nodes.len() {
                            let reason = "this workload requires a majority of correct clocks";
                            return Err(reason.to_owned());
                        }
                        Ok(targets)
                    });
                    (selector.name(), targets.map(|targets| FaultAction::Clock(targets, ms)))
                })
            }
        };
        ScheduledFault { fault, variant, action }
    }
}

/// Picks the leader or a follower as the target of `change`, if the cluster is large enough.
fn pick_member(
    change: Change,
    role: Role,
    nodes: &[u64],
    rng: &mut SmallRng,
    leader: Option<u64>,
) -> Result<u64, String> {
    let min_nodes = if change == Change::Replace { 3 } else { 2 };
    if nodes.len() < min_nodes {
        return Err(format!("requires at least {min_nodes} nodes"));
    }
    let leader = leader.ok_or("no leader is known")?;
    let candidates: Vec<u64> =
        nodes.iter().copied().filter(|node| (*node == leader) == (role == Role::Leader)).collect();
    candidates.choose(rng).copied().ok_or_else(|| "no member has the required role".to_owned())
}

type FaultVariant = (&'static str, Result<FaultAction, String>);

/// Returns the next variant that applies to the cluster in its current state. Skipping the others
/// keeps them from wasting the fault's turn. If none applies, returns the last one with its reason.
fn next_applicable<T: Copy>(
    remaining: &mut Vec<T>,
    all: &[T],
    rng: &mut SmallRng,
    mut resolve: impl FnMut(T) -> FaultVariant,
) -> FaultVariant {
    let mut variant = resolve(next_shuffled(remaining, all, rng));
    for _ in all {
        if variant.1.is_ok() {
            break;
        }
        variant = resolve(next_shuffled(remaining, all, rng));
    }
    variant
}

/// Takes the next item from a shuffled copy of `all`, and reshuffles when the copy is exhausted.
fn next_shuffled<T: Copy>(remaining: &mut Vec<T>, all: &[T], rng: &mut SmallRng) -> T {
    if remaining.is_empty() {
        remaining.extend(all);
        remaining.shuffle(rng);
    }
    remaining.pop().unwrap_or(all[0])
}

async fn inject(
    target: &impl Target,
    recorder: &Recorder,
    coverage: &mut Coverage,
    scheduled: &ScheduledFault,
) -> anyhow::Result<()> {
    let row = coverage.row(scheduled.fault, scheduled.variant);
    let action = match &scheduled.action {
        Ok(action) => action,
        Err(why) => {
            row.skipped += 1;
            row.why = Some(why.clone());
            record(recorder, scheduled, "skipped", vec![("why", why.as_str().into())]);
            return Ok(());
        }
    };

    let result = match action {
        FaultAction::Kill(nodes) => for_each_node(nodes, |node| target.kill(node)).await,
        FaultAction::Pause(nodes) => for_each_node(nodes, |node| target.pause(node)).await,
        FaultAction::Partition(links) => target.block(links).await,
        FaultAction::Delay(links) => target.delay(links, DELAY).await,
        FaultAction::SlowDisk(nodes) => {
            for_each_node(nodes, |node| target.slow_disk(node, true)).await
        }
        FaultAction::HungDisk(nodes) => for_each_node(nodes, |node| target.hang_disk(node)).await,
        FaultAction::Restart(nodes, kills) => {
            for_each_node(nodes, async |node| {
                if *kills {
                    target.kill(node).await?;
                } else {
                    target.shut_down(node).await?;
                }
                target.start(node).await
            })
            .await
        }
        FaultAction::Members(node, change) => target.begin_change(*node, *change).await,
        FaultAction::Clock(nodes, ms) => {
            for_each_node(nodes, |node| target.set_date(node, *ms)).await
        }
    };

    record_result(recorder, scheduled, "installed", action.details(), &result);
    row.installed += u64::from(result.is_ok());
    result
}

async fn heal(
    target: &impl Target,
    recorder: &Recorder,
    coverage: &mut Coverage,
    scheduled: &ScheduledFault,
    action: &FaultAction,
) -> anyhow::Result<()> {
    let result = match action {
        FaultAction::Kill(nodes) => {
            for_each_node(nodes, |node| target.start(node)).await.map(|()| 0)
        }
        FaultAction::Pause(nodes) => {
            for_each_node(nodes, |node| target.resume(node)).await.map(|()| 0)
        }
        FaultAction::SlowDisk(nodes) => {
            for_each_node(nodes, |node| target.slow_disk(node, false)).await.map(|()| 0)
        }
        FaultAction::HungDisk(nodes) => {
            let heal = async |node| {
                target.shut_down(node).await?;
                target.slow_disk(node, false).await?;
                target.start(node).await
            };
            for_each_node(nodes, heal).await.map(|()| 0)
        }
        FaultAction::Restart(..) => Ok(0),
        FaultAction::Members(node, change) => target.end_change(*node, *change).await.map(|()| 0),
        FaultAction::Clock(nodes, _) => {
            for_each_node(nodes, |node| target.set_date(node, 0)).await.map(|()| 0)
        }
        FaultAction::Partition(_) | FaultAction::Delay(_) => target.heal().await,
    };

    let held_back = *result.as_ref().unwrap_or(&0);
    let details = match action {
        FaultAction::Partition(_) | FaultAction::Delay(_) => {
            vec![("held-back", Value::Text(held_back.to_string()))]
        }
        action => action.details(),
    };
    record_result(recorder, scheduled, "healed", details, &result);

    let row = coverage.row(scheduled.fault, scheduled.variant);
    row.healed += u64::from(result.is_ok());
    row.held_back += held_back;
    result.map(|_| ())
}

/// Runs an action on every node, even if some fail, and returns the first error.
async fn for_each_node<F>(nodes: &[u64], action: impl Fn(u64) -> F) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>>,
{
    let mut first = Ok(());
    for &node in nodes {
        let result = action(node).await;
        first = first.and(result);
    }
    first
}

fn nodes_value(nodes: &[u64]) -> Value {
    // Test node IDs are small. One that does not fit an `i64` is recorded as text.
    Value::Vector(
        nodes
            .iter()
            .map(|node| i64::try_from(*node).map_or(node.to_string().into(), Value::Int))
            .collect(),
    )
}

fn record_result<T>(
    recorder: &Recorder,
    scheduled: &ScheduledFault,
    success_label: &str,
    details: Vec<(&str, Value)>,
    result: &anyhow::Result<T>,
) {
    match result {
        Ok(_) => record(recorder, scheduled, success_label, details),
        Err(error) => {
            record(recorder, scheduled, "failed", vec![("why", format!("{error:#}").into())]);
        }
    }
}

fn record(
    recorder: &Recorder,
    scheduled: &ScheduledFault,
    result: &str,
    details: Vec<(&str, Value)>,
) {
    let fields = [("variant", scheduled.variant.into()), ("result", result.into())];
    let entries = fields.into_iter().chain(details);
    let value = entries.map(|(name, value)| (Value::from(name), value)).collect();
    recorder.nemesis(scheduled.fault.name(), Value::Map(value));
}
