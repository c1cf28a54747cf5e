//! Requires progress while links stay broken.
//!
//! The faults of the safety phase end after a few seconds, which hides an outage that lasts as long
//! as its fault. This scenario keeps only a *core* healthy: a majority of voters that all reach
//! each other. The other link faults stay until the cluster has shown that it is available.
//!
//! The leader need not be in the core, so a member of the core that is cut from it need not serve.

use std::collections::BTreeSet;

use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::SliceRandom};
use sixbells::{ErrorCode, Mode, StateMachine, runtime::AsyncRuntime};

use super::{Run, Scenario, Steps};
use crate::{
    generator::{Op, OpResult, Suite},
    machine::instrumented::{Numbered, Question},
    sim::{
        Host, Link, OpOutcome, SimNetwork, SimRuntime,
        client::{Clients, history::Record, watcher::Mirror},
        cluster::Cluster,
        invariants::liveness::{eventually, next_command, wait_for_write},
        plan::{Kind, RoutingPolicy},
        world,
    },
};

/// The first process ID that this scenario's writes use in the history.
const PROCESS_ID_BASE: u64 = 1 << 43;

/// For how many election timeouts the leader must keep its term.
const STABLE_TIMEOUTS: u32 = 8;

/// How a link fails.
#[derive(Clone, Copy, Debug)]
enum LinkFault {
    /// Every message is lost, in both directions.
    Cut,
    /// Calls in one direction are refused.
    Refused,
    /// Calls in one direction get no response.
    Filtered,
}

impl LinkFault {
    fn draw(rng: &mut SmallRng) -> Self {
        [Self::Cut, Self::Cut, Self::Refused, Self::Filtered][rng.random_range(0..4)]
    }
}

/// The voters, and the broken links between them.
#[derive(Debug)]
struct LinkGraph {
    voters: Vec<Host>,
    faults: Vec<(Link, LinkFault)>,
}

impl LinkGraph {
    /// Draws a core, and faults for links that are not within it.
    fn draw(rng: &mut SmallRng, mut voters: Vec<Host>, leader: Host) -> Self {
        // Few graphs trouble the leader, so half of the draws aim at it. The leader is then outside
        // the core, and the other outsiders are isolated.
        let aims_at_leader = rng.random_bool(0.5);
        let leader_fault = LinkFault::draw(rng);
        voters.shuffle(rng);
        if aims_at_leader {
            voters.sort_by_key(|voter| *voter == leader);
        }

        let core_size = voters.len() / 2 + 1;
        let mut faults = Vec::new();
        for (position, &outsider) in voters.iter().enumerate().skip(core_size) {
            for (other_position, &other) in voters[..position].iter().enumerate() {
                let inbound = Link { from: other, to: outsider };
                let outbound = Link { from: outsider, to: other };
                if !aims_at_leader {
                    let link = if rng.random_bool(0.5) { inbound } else { outbound };
                    if rng.random_bool(0.6) {
                        faults.push((link, LinkFault::draw(rng)));
                    }
                } else if outsider != leader || other_position >= core_size {
                    faults.push((inbound, LinkFault::Cut));
                } else if other_position > 0 || voters.len() == 3 {
                    // The leader keeps one link into the core, unless that would make a majority.
                    faults.push((inbound, leader_fault));
                }
            }
        }
        Self { voters, faults }
    }

    fn inject(&self, network: &SimNetwork) {
        for &(link, fault) in &self.faults {
            match fault {
                LinkFault::Cut => network.cut_both(link.from, link.to),
                LinkFault::Refused => network.refuse_because(ErrorCode::NotListening, [link]),
                LinkFault::Filtered => network.filter([link]),
            }
        }
    }

    /// Returns `node` and the voters with a two-way link to it, if they are a majority.
    fn majority_around(&self, node: Host) -> Option<BTreeSet<Host>> {
        let mut linked = BTreeSet::from_iter(self.voters.iter().copied());
        for (link, _) in &self.faults {
            if link.from == node {
                linked.remove(&link.to);
            } else if link.to == node {
                linked.remove(&link.from);
            }
        }
        (2 * linked.len() > self.voters.len()).then_some(linked)
    }
}

/// Follows every strong-mode plan that has link faults.
pub(crate) struct LastingFaults;

impl<S: StateMachine> Scenario<S> for LastingFaults {
    fn after_healing<'a>(&'a self, run: &'a mut Run<S>) -> Steps<'a> {
        Box::pin(async move {
            let Run { plan, cluster, suite, clients, watch, .. } = run;
            let has_link_faults =
                plan.kinds().any(|it| matches!(it, Kind::Partition | Kind::Refusal));
            if plan.mode != Mode::Strong || !has_link_faults {
                return Ok(());
            }

            let record = clients.record().clone();
            run_scenario(cluster, plan.seed, suite, clients, &record, watch.as_ref()).await?;
            run.wait_for_replicas().await
        })
    }
}

/// Runs the scenario on a healthy cluster, and heals the links afterwards. `watch` is the state of
/// the run's watching client, if there is one.
async fn run_scenario<S: StateMachine>(
    cluster: &Cluster<S>,
    seed: u64,
    suite: &Suite<S>,
    clients: &mut Clients<S>,
    record: &Record<S>,
    watch: Option<&Mirror>,
) -> Result<(), String> {
    // An upgrade needs every member, so give the nodes two ticks to learn of the last restart.
    if cluster.old_version().is_some() {
        SimRuntime::sleep(4 * cluster.config().election_timeout.end).await;
    }
    let (leader, why) = eventually("no voter is the leader", async || {
        let leader = cluster.leader().filter(|leader| cluster.voters().contains(leader))?;
        Some((leader, cluster.ask(leader, |node| async move { node.why().await }).await?))
    })
    .await?;

    // After an interrupted membership change, a majority of all voters may not be a quorum. During
    // an upgrade, a majority may have to refuse commands that the old version cannot decode.
    let is_settled = why
        .reports
        .iter()
        .all(|report| report.changing_ms.is_none() && report.status.release == S::RELEASE);
    let voters = Vec::from_iter(cluster.voters());
    if voters.len() < 3 || !is_settled {
        return Ok(());
    }

    // With a generator of its own, the graph does not change when shrinking removes a fault.
    let mut rng = SmallRng::seed_from_u64(seed ^ 0x636f_7265);
    let graph = LinkGraph::draw(&mut rng, voters, leader);
    world::trace("lasting faults", leader, || format!("{graph:?}"));
    graph.inject(&cluster.network);

    let progress = async {
        wait_for_stable_leader(cluster, &graph).await?;
        let leader = wait_until_majority_serves(cluster, &graph, suite, record, &mut rng).await?;

        cluster.network.cut_both(clients.next_host(), leader);
        let written = wait_for_write(cluster, suite, clients).await;
        written.map_err(|error| format!("{error} from a client that is cut from the leader"))?;

        let Some(watch) = watch else { return Ok(()) };
        eventually("the watch has not received the latest change", async || {
            let (commands, ..) = cluster.summary(cluster.leader()?).await?;
            watch.knows(commands).then_some(())
        })
        .await
    };
    progress.await.map_err(|error| {
        format!("{error}, while a majority is connected. Node {leader} led before {graph:?}")
    })?;

    world::reach("a majority served during lasting link faults");
    cluster.network.heal();
    Ok(())
}

async fn wait_for_stable_leader<S: StateMachine>(
    cluster: &Cluster<S>,
    graph: &LinkGraph,
) -> Result<(), String> {
    eventually("there is no stable leader with two-way links to a majority", async || {
        let leader = cluster.leader()?;
        graph.majority_around(leader)?;
        let term = cluster.status(leader)?.term;

        SimRuntime::sleep(STABLE_TIMEOUTS * cluster.config().election_timeout.end).await;
        (cluster.status(cluster.leader()?)?.term == term).then_some(())
    })
    .await
}

/// Requires a read and a write on every voter that has a two-way link to the leader, and returns
/// that leader. This uses the nodes' own handles, because a client follows redirects, and would
/// hide a leader that its followers cannot call.
async fn wait_until_majority_serves<S: StateMachine>(
    cluster: &Cluster<S>,
    graph: &LinkGraph,
    suite: &Suite<S>,
    record: &Record<S>,
    rng: &mut SmallRng,
) -> Result<Host, String> {
    let mut generator = (suite.generator)();
    let mut served = BTreeSet::new();
    eventually("a node with a two-way link to the leader does not serve", async || {
        let leader = cluster.leader()?;
        for node in &graph.majority_around(leader)? - &served {
            let command = next_command(&mut *generator, rng);
            read_and_write(cluster, record, node, command).await?;
            served.insert(node);
        }
        Some(leader)
    })
    .await
}

/// Returns `None` unless both a linearizable read and `command`, if any, succeed on `node`.
async fn read_and_write<S: StateMachine>(
    cluster: &Cluster<S>,
    record: &Record<S>,
    node: Host,
    command: Option<S::Command>,
) -> Option<()> {
    let read = cluster.ask(node, |node| async move { node.handle().read(Question::Summary).await });
    read.await?.ok()?;
    let Some(command) = command else { return Some(()) };

    let process = PROCESS_ID_BASE + record.entries().len() as u64;
    let op = Op::Write(command.clone());
    let number = record.invoke(node, process, op, (node, RoutingPolicy::Sticky));
    let command = Numbered { number, command };
    let result =
        cluster.ask(node, |node| async move { node.handle().write(command).await }).await?;
    (record.complete(node, number, result.map(OpResult::Response)) == OpOutcome::Ok).then_some(())
}
