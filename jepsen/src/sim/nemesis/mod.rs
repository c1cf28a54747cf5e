//! Injects the faults of a [`Plan`](super::plan::Plan) into a simulated cluster.
//!
//! Each step runs in its own task, so faults can overlap. A fault counts towards coverage only if
//! it actually fired, which it cannot do without a target.
//!
//! Every fault ends by itself after its planned duration. A link fault reverts only its own
//! changes, whereas the end of a host fault (pause, clock or disk) also ends other faults of that
//! kind on the host. [`heal`] clears any that remain.

pub(crate) mod buggify;

use std::{sync::Arc, time::Duration};

use rand::{SeedableRng, rngs::SmallRng, seq::SliceRandom};
use sixbells::{StateMachine, runtime::AsyncRuntime};

use super::{
    Host, SimRuntime,
    cluster::{Cluster, admin::UpgradeStep},
    plan::{Fault, FaultTarget, PartitionShape, Step},
    world::{
        self,
        network::{Links, MessageFault},
        pair_coverage,
    },
};
use crate::{
    machine::digest::digest,
    sim::{Link, world::disk::SimDisk},
};

/// A fault that fired, and the interval during which it was active.
#[derive(Clone, Debug, PartialEq)]
pub struct FiredFault {
    /// The fault.
    pub fault: Fault,
    /// The start time, relative to the start of the run.
    pub from: Duration,
    /// The end time, relative to the start of the run.
    pub until: Duration,
}

/// Injects each step at its offset from `start`, and waits for all of them. Returns the faults that
/// fired.
pub async fn run<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    steps: &[Step],
    start: Duration,
    clients: &[Host],
) -> Vec<FiredFault> {
    let mut tasks = Vec::new();
    for step in steps {
        SimRuntime::sleep((start + step.at).saturating_sub(world::now())).await;
        let cluster = Arc::clone(cluster);
        let step = step.clone();
        let clients = clients.to_vec();
        tasks.push(SimRuntime::spawn(async move {
            let Step { lasting: duration, fault, .. } = step;
            world::trace("fault", digest(fault.kind()), || format!("{fault:?}"));
            let from = world::now();
            pair_coverage::record(fault.kind().coverage_point(), duration);
            inject(&cluster, &fault, duration, &clients).await?;
            world::reach(fault.kind().coverage_point());

            // Faults such as a kill return immediately, but the node stays down for the full
            // duration.
            let until = world::now().max(from + duration);
            Some(FiredFault { fault, from, until })
        }));
    }

    let mut fired_faults = Vec::new();
    for step in tasks {
        // Join errors can be ignored, because the world records panics.
        fired_faults.extend(step.await.ok().flatten());
    }
    fired_faults
}

/// Clears all network, process, clock and disk faults, and resets the network to `links`.
pub fn heal<S: StateMachine>(cluster: &Cluster<S>, links: &Links) {
    buggify::disable_all();
    cluster.network.heal();
    cluster.network.reset_all_latencies();
    cluster.network.set_links(links.clone());
    for node in cluster.all() {
        world::resume(node);
        world::set_clock_rate(node, 1.0);
        world::set_wall_clock_skew(node, Duration::ZERO);
        world::stall_disk(node, Duration::ZERO);
    }
    cluster.heal();
}

/// Resolves a fault target to a running node, if there is a matching one.
pub fn resolve_target<S: StateMachine>(
    cluster: &Cluster<S>,
    fault_target: FaultTarget,
) -> Option<Host> {
    let leader = cluster.leader();
    match fault_target {
        FaultTarget::Leader => leader,
        FaultTarget::Follower(number) => {
            let mut others = cluster.active_nodes();
            others.retain(|node| Some(*node) != leader && cluster.is_up(*node));
            let index = usize::try_from(number).ok()?.checked_rem(others.len())?;
            others.get(index).copied()
        }
    }
}

/// Like [`resolve_target`], but skips a node that the leader does not list as a member. A node can
/// be running even though adding it failed.
fn resolve_member<S: StateMachine>(
    cluster: &Cluster<S>,
    fault_target: FaultTarget,
) -> Option<Host> {
    let status = cluster.leader().and_then(|leader| cluster.status(leader));
    resolve_target(cluster, fault_target).filter(|node| {
        status.is_none_or(|it| it.voters.contains_key(node) || it.learners.contains_key(node))
    })
}

/// Injects one fault. Returns `None` if it had no target or did not fire.
async fn inject<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    fault: &Fault,
    duration: Duration,
    clients: &[Host],
) -> Option<()> {
    let ends_at = world::now() + duration;
    match *fault {
        Fault::Kill(fault_target) => cluster.kill(resolve_target(cluster, fault_target)?, ends_at),
        Fault::Power(fault_target) => {
            cluster.power_off(resolve_target(cluster, fault_target)?, ends_at);
        }
        Fault::PowerDuring(fault_target, operations) => {
            cluster.disk(resolve_target(cluster, fault_target)?)?.crash_after(operations);
        }
        Fault::Blackout => {
            cluster.active_nodes().into_iter().for_each(|n| cluster.power_off(n, ends_at));
        }
        Fault::Pause(fault_target) => {
            let node = resolve_target(cluster, fault_target)?;
            world::pause(node);
            SimRuntime::sleep(duration).await;
            world::resume(node);
        }
        Fault::Partition(cut) => {
            let cuts = partition_links(cluster, cut, clients)?;
            cluster.network.partition(cuts.iter().copied());
            SimRuntime::sleep(duration).await;
            cluster.network.mend(&cuts);
        }
        Fault::Refusal(cut) => {
            let cuts = partition_links(cluster, cut, clients)?;
            cluster.network.refuse(cuts.iter().copied());
            SimRuntime::sleep(duration).await;
            cluster.network.accept(&cuts);
        }
        Fault::Loss(_) | Fault::Duplicates(_) => {
            inject_message_fault(cluster, fault, duration).await?;
        }
        Fault::SlowLinks(fault_target, delay) => {
            let node = resolve_target(cluster, fault_target)?;
            inject_slow_links(cluster, node, delay, duration, clients).await;
        }
        Fault::Resets(fault_target) => {
            let node = resolve_target(cluster, fault_target)?;
            inject_connection_resets(cluster, node, ends_at, clients).await;
        }
        Fault::ClockRate(fault_target, rate) => {
            let node = resolve_target(cluster, fault_target)?;
            world::set_clock_rate(node, rate);
            SimRuntime::sleep(duration).await;
            world::set_clock_rate(node, 1.0);
        }
        Fault::ClockJump(fault_target, by) => {
            world::bump_clock(resolve_target(cluster, fault_target)?, by);
        }
        Fault::WrongDate(fault_target, by) => {
            let node = resolve_target(cluster, fault_target)?;
            if cluster.all().into_iter().any(|other| world::wall_clock_skew(other) > Duration::ZERO)
            {
                // Most wall clocks must be correct, or the nodes cannot tell which to trust.
                return None;
            }
            world::set_wall_clock_skew(node, by);
            SimRuntime::sleep(duration).await;
            world::set_wall_clock_skew(node, Duration::ZERO);
        }
        Fault::Bandwidth(fault_target, rate) => {
            let node = resolve_target(cluster, fault_target)?;
            let links = links_between(&[node], &cluster.active_nodes());
            cluster.network.limit_bandwidth(&links, rate, ends_at);
        }
        Fault::SlowApply(..) | Fault::SlowQuery(..) if !cfg!(feature = "plant") => return None,
        Fault::SlowApply(fault_target, cost) => {
            world::set_apply_cost(resolve_target(cluster, fault_target)?, cost, ends_at);
        }
        Fault::SlowQuery(fault_target, cost) => {
            world::set_query_cost(resolve_target(cluster, fault_target)?, cost, ends_at);
        }
        Fault::RareBranches(mask) => buggify::enable_for(mask, duration).await?,
        Fault::Skew => inject_leader_clock_skew(cluster, duration).await?,
        Fault::SyncFails(_)
        | Fault::DiskFull(..)
        | Fault::SlowDisk(..)
        | Fault::Stall(_)
        | Fault::Rot(_)
        | Fault::LostDisk(_) => inject_disk_fault(cluster, fault, duration).await?,
        Fault::Move(fault_target) => {
            cluster.try_change_address(resolve_target(cluster, fault_target)?, ends_at)?;
        }
        Fault::Add
        | Fault::Remove(_)
        | Fault::Transfer(_)
        | Fault::Snapshots
        | Fault::Restart(_)
        | Fault::RollingRestart
        | Fault::Upgrade
        | Fault::Backup(_) => {
            return (operate(cluster, fault).await == Attempt::Done).then_some(());
        }
        // An ending is a scenario of its own.
        Fault::Recover
        | Fault::MoveAll
        | Fault::MoveMost(_)
        | Fault::SplitBrain(..)
        | Fault::FreshStart(_) => return None,
    }
    Some(())
}

fn links_from_pairs(pairs: impl IntoIterator<Item = (Host, Host)>) -> Vec<Link> {
    pairs.into_iter().filter(|(from, to)| from != to).map(|(from, to)| Link { from, to }).collect()
}

/// Returns the links between two groups of hosts, in both directions.
pub fn links_between(left: &[Host], right: &[Host]) -> Vec<Link> {
    let pairs = left.iter().flat_map(|a| right.iter().flat_map(move |b| [(*a, *b), (*b, *a)]));
    links_from_pairs(pairs)
}

/// Returns the links that a partition cuts, or `None` if it would cut none.
fn partition_links<S: StateMachine>(
    cluster: &Cluster<S>,
    cut: PartitionShape,
    clients: &[Host],
) -> Option<Vec<Link>> {
    let nodes = cluster.active_nodes();
    let shuffled = |seed| {
        let mut nodes = nodes.clone();
        nodes.shuffle(&mut SmallRng::seed_from_u64(seed));
        nodes
    };

    let cuts = match cut {
        PartitionShape::Alone(fault_target) => {
            links_between(&[resolve_target(cluster, fault_target)?], &nodes)
        }
        PartitionShape::Mute(fault_target) => {
            let node = resolve_target(cluster, fault_target)?;
            links_from_pairs(nodes.iter().map(|other| (node, *other)))
        }
        PartitionShape::Deaf(fault_target) => {
            let node = resolve_target(cluster, fault_target)?;
            links_from_pairs(nodes.iter().map(|other| (*other, node)))
        }
        PartitionShape::Halves(seed) => {
            let nodes = shuffled(seed);
            let (one, other) = nodes.split_at(nodes.len() / 2);
            links_between(one, other)
        }
        PartitionShape::Bridge(seed) => {
            let nodes = shuffled(seed);
            let rest = nodes.get(1..)?;
            let (one, other) = rest.split_at(rest.len() / 2);
            links_between(one, other)
        }
        PartitionShape::Ring(seed) => majorities_ring(&shuffled(seed)),
        PartitionShape::Pair(seed) => {
            let nodes = shuffled(seed);
            links_between(nodes.get(..1)?, nodes.get(1..2)?)
        }
        PartitionShape::Clients(fault_target) => {
            links_between(&[resolve_target(cluster, fault_target)?], clients)
        }
    };
    (!cuts.is_empty()).then_some(cuts)
}

/// Returns the links to cut so that each node reaches just enough neighbours on a ring to form a
/// majority.
fn majorities_ring(nodes: &[Host]) -> Vec<Link> {
    let count = nodes.len();
    let radius = (count / 2 + 1).saturating_sub(1).div_ceil(2);
    let far = |a: usize, b: usize| {
        let distance = a.abs_diff(b);
        distance.min(count - distance) > radius
    };
    let pairs = nodes.iter().enumerate().flat_map(|(i, a)| {
        let apart = nodes.iter().enumerate().filter(move |(j, _)| far(i, *j));
        apart.map(move |(_, b)| (*a, *b))
    });
    links_from_pairs(pairs)
}

/// Injects message loss or duplication. Returns `None` if no message was affected.
async fn inject_message_fault<S: StateMachine>(
    cluster: &Cluster<S>,
    fault: &Fault,
    duration: Duration,
) -> Option<()> {
    let baseline = cluster.baseline_links();
    let count = || {
        let counts = cluster.network.counts();
        let kind = if matches!(fault, Fault::Loss(_)) {
            MessageFault::Lost
        } else {
            MessageFault::Duplicated
        };
        counts.get(&kind).copied().unwrap_or(0)
    };

    let before = count();
    let links = cluster.network.links();
    cluster.network.set_links(match *fault {
        Fault::Loss(loss) => Links { loss, ..links },
        Fault::Duplicates(duplicate) => Links { duplicate, late: true, ..links },
        _ => return None,
    });
    SimRuntime::sleep(duration).await;

    // Revert only this fault's settings, because another fault may have started in the meantime.
    let links = cluster.network.links();
    cluster.network.set_links(match fault {
        Fault::Loss(_) => Links { loss: baseline.loss, ..links },
        _ => Links { duplicate: baseline.duplicate, late: baseline.late, ..links },
    });
    (count() > before).then_some(())
}

async fn inject_slow_links<S: StateMachine>(
    cluster: &Cluster<S>,
    node: Host,
    delay: Duration,
    duration: Duration,
    clients: &[Host],
) {
    let mut others = cluster.active_nodes();
    others.extend_from_slice(clients);
    let links = links_between(&[node], &others);
    for Link { from, to } in &links {
        cluster.network.slow(*from, *to, delay / 2..delay);
    }
    SimRuntime::sleep(duration).await;
    cluster.network.reset_latency(&links);
}

async fn inject_connection_resets<S: StateMachine>(
    cluster: &Cluster<S>,
    node: Host,
    deadline: Duration,
    clients: &[Host],
) {
    while world::now() < deadline {
        let nodes = cluster.active_nodes();
        for other in nodes.iter().chain(clients).filter(|other| **other != node) {
            cluster.network.reset(node, *other);
        }
        SimRuntime::sleep(Duration::from_millis(150)).await;
    }
}

async fn inject_leader_clock_skew<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    duration: Duration,
) -> Option<()> {
    let leader = cluster.leader()?;
    let nodes = cluster.active_nodes();
    if nodes.len() < 2 {
        return None;
    }
    for node in &nodes {
        world::set_clock_rate(*node, if *node == leader { 0.2 } else { 3.0 });
    }
    let cuts = links_between(&[leader], &nodes);
    cluster.network.partition(cuts.iter().copied());
    SimRuntime::sleep(duration).await;
    cluster.network.mend(&cuts);
    nodes.iter().for_each(|node| world::set_clock_rate(*node, 1.0));
    Some(())
}

async fn inject_disk_fault<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    fault: &Fault,
    duration: Duration,
) -> Option<()> {
    let resolve_disk = |fault_target| {
        let node = resolve_target(cluster, fault_target)?;
        Some((node, cluster.disk(node)?))
    };

    match *fault {
        Fault::SyncFails(fault_target) => {
            let (node, disk) = resolve_disk(fault_target)?;
            cluster.expect_disk_error(node);
            disk.fail_next_sync();
        }
        Fault::DiskFull(fault_target, bytes) => {
            let (node, disk) = resolve_disk(fault_target)?;
            cluster.expect_disk_error(node);
            disk.fill(bytes);
            SimRuntime::sleep(duration).await;
            disk.free();
        }
        Fault::SlowDisk(fault_target, factor) => {
            let (_, disk) = resolve_disk(fault_target)?;
            disk.slow(factor);
            SimRuntime::sleep(duration).await;
            disk.slow(1);
        }
        Fault::Stall(fault_target) => world::stall_disk(resolve_disk(fault_target)?.0, duration),
        Fault::Rot(fault_target) => {
            let (node, disk) = resolve_disk(fault_target)?;
            if !cluster.may_lose_a_disk() || cluster.is_last_watched_address(node) {
                return None;
            }

            cluster.expect_exit(node);
            cluster.kill(node, world::now() + duration);
            let file = disk.rot();
            if file.as_deref().is_some_and(SimDisk::is_optional) {
                // The node is not lost, so the run fails unless it starts again.
                return Some(());
            }

            cluster.lose(node);
            match file {
                Some(file) => cluster.mark_corrupt(node, file),
                None => {
                    // There is no file to corrupt. The node is already marked as lost, so wipe it.
                    disk.wipe();
                    return None;
                }
            }
        }
        Fault::LostDisk(fault_target) => {
            let (node, disk) = resolve_disk(fault_target)?;
            if !cluster.may_lose_a_disk() || cluster.is_last_watched_address(node) {
                return None;
            }

            cluster.lose(node);
            cluster.power_off(node, world::now() + duration);
            disk.wipe();
        }
        _ => {}
    }
    Some(())
}

/// The outcome of an admin operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    /// The operation succeeded.
    Done,
    /// The operation was skipped, because it does not apply to the cluster in its current state.
    Pointless,
    /// The operation failed or timed out.
    Failed,
}

impl Attempt {
    fn from_response<E>(response: &Option<Result<(), E>>, coverage_point: &'static str) -> Self {
        match response {
            Some(Ok(())) => {
                world::reach(coverage_point);
                Attempt::Done
            }
            Some(Err(_)) | None => Attempt::Failed,
        }
    }
}

/// Attempts the admin operation that `fault` describes. Other faults are skipped.
pub async fn operate<S: StateMachine>(cluster: &Arc<Cluster<S>>, fault: &Fault) -> Attempt {
    match *fault {
        Fault::Add if cluster.active_nodes().len() < 8 => {
            Attempt::from_response(&cluster.add().await, "a node joined")
        }
        Fault::Remove(fault_target) => match resolve_target(cluster, fault_target) {
            Some(node) if cluster.is_last_watched_address(node) => Attempt::Pointless,
            // Keep at least three voters, none of them lost. Otherwise the next fault could destroy
            // the majority permanently.
            Some(node) if cluster.missing().is_none() && cluster.voters().len() > 3 => {
                Attempt::from_response(&cluster.remove(node).await, "a node left")
            }
            _ => Attempt::Pointless,
        },
        Fault::Transfer(number) => transfer_leadership(cluster, number).await,
        Fault::Snapshots => {
            let mut outcome = Attempt::Done;
            for node in cluster.active_nodes() {
                let request = cluster.ask(node, |running| async move { running.snapshot().await });
                if !matches!(request.await, Some(Ok(()))) {
                    outcome = Attempt::Failed;
                }
            }
            outcome
        }
        Fault::Restart(fault_target) => match resolve_target(cluster, fault_target) {
            Some(node) => restart(cluster, &[node]).await,
            None => Attempt::Pointless,
        },
        Fault::RollingRestart => restart(cluster, &cluster.active_nodes()).await,
        Fault::Upgrade => match cluster.upgrade_next().await {
            UpgradeStep::Restarted { was_graceful: true } => Attempt::Done,
            UpgradeStep::Restarted { was_graceful: false } => Attempt::Failed,
            UpgradeStep::AllUpgraded => Attempt::Pointless,
        },
        Fault::Backup(fault_target) => {
            match resolve_member(cluster, fault_target).or_else(|| cluster.leader()) {
                Some(node) if cluster.back_up(node).await => Attempt::Done,
                _ => Attempt::Failed,
            }
        }
        Fault::LostDisk(_) => {
            let lost =
                Box::pin(inject_disk_fault(cluster, fault, Duration::from_millis(500))).await;
            if lost.is_some() { Attempt::Done } else { Attempt::Pointless }
        }
        _ => Attempt::Pointless,
    }
}

async fn transfer_leadership<S: StateMachine>(cluster: &Arc<Cluster<S>>, number: u64) -> Attempt {
    let Some(leader) = cluster.leader() else { return Attempt::Failed };
    let voters: Vec<Host> = cluster.voters().into_iter().filter(|node| *node != leader).collect();
    let index = usize::try_from(number).ok().and_then(|number| number.checked_rem(voters.len()));
    let Some(to) = index.and_then(|index| voters.get(index).copied()) else {
        return Attempt::Pointless;
    };
    let request = cluster.ask(leader, move |n| async move { n.transfer_leadership(to).await });
    Attempt::from_response(&request.await, "leadership was transferred")
}

/// Restarts `nodes` gracefully, one at a time.
async fn restart<S: StateMachine>(cluster: &Arc<Cluster<S>>, nodes: &[Host]) -> Attempt {
    let mut outcome = Attempt::Done;
    for node in nodes {
        if !cluster.shut_down(*node, world::now()).await {
            outcome = Attempt::Failed;
        }
        cluster.start(*node).await;
        SimRuntime::sleep(Duration::from_millis(500)).await;
    }
    outcome
}
