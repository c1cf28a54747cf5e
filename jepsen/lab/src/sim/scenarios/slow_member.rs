//! Strong-mode scenario: one member stays slow, while the others are healthy.
//!
//! It checks that:
//!
//! - The majority serves writes promptly within [`SERVING_TIMEOUT`], even after an operator tries
//!   to make the slow member the leader.
//! - The slow member keeps making progress, unless its `apply` is blocked.
//! - The health checks and `why` agree with what clients experience.
//!
//! These guarantees need a healthy majority, so the scenario runs before any other fault. Its writes
//! do not change the state, and are checked with the rest of the history.

use std::{cell::Cell, fmt, rc::Rc, sync::Arc, time::Duration};

use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};
use sixbells::{
    Config, Why,
    runtime::AsyncRuntime,
    why::{Cause, Finding},
};
use sixbells_jepsen::{
    generator::Op,
    internal::{
        Host, Links, OpOutcome, SimRuntime,
        client::{Clients, SimClient, history::CLIENT_ID_BASE},
        cluster::Cluster,
        invariants::liveness::{eventually, poll_until},
        nemesis,
        plan::{FaultTarget, Plan, RoutingPolicy, fault::kib, one_of},
        scenarios::{Run, Scenario, Steps},
        world,
    },
};

use crate::{
    machine::{Command, Part, Workbench},
    sim::scenarios::registry::ScenarioKind,
};

/// How long the majority may take to serve writes promptly again.
const SERVING_TIMEOUT: Duration = Duration::from_secs(15);

/// How long the slow member may go without applying an entry.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// The write latency at which `why` must report a problem.
const STALLED_WRITE: Duration = Duration::from_secs(3);

/// The staleness at which a member must be reported: the documented 5 s, plus sampling delays.
const STALE_AFTER: Duration = Duration::from_secs(8);

/// The background load, which is about five times what a slow `apply` can handle.
const WRITERS: u32 = 8;
const WRITER_PAUSE: Duration = Duration::from_millis(1_500);

/// The sizes of the commands that congest a slow link. The last command alone needs longer than
/// `Config::append_timeout`.
const BURST_KIB: [usize; 10] = [4, 4, 4, 4, 4, 4, 4, 4, 4, 12];

/// The duration of a slow `apply` call. A write is *prompt* if it takes less.
const APPLY_COST: Duration = Duration::from_secs(1);

/// The bandwidth of a slow link.
const LINK_KIB_PER_SECOND: u32 = 4;

/// Which member is slow, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum SlowMember {
    LowBandwidth,
    SlowFollower,
    SlowLeader,
    BlockedLeader,
}

impl SlowMember {
    pub(crate) const ALL: [Self; 4] =
        [Self::LowBandwidth, Self::SlowFollower, Self::SlowLeader, Self::BlockedLeader];

    /// Slows `node` down until the given time.
    fn inject(self, cluster: &Cluster<Workbench>, node: Host, until: Duration) {
        world::trace("fault", node, || format!("node {node} is slow: {self}"));
        match self {
            Self::LowBandwidth => {
                let links = nemesis::links_between(&[node], &cluster.active_nodes());
                cluster.network.limit_bandwidth(&links, kib(LINK_KIB_PER_SECOND), until);
            }
            Self::SlowFollower | Self::SlowLeader => world::set_apply_cost(node, APPLY_COST, until),
            Self::BlockedLeader => world::set_apply_cost(node, Duration::MAX, until),
        }
    }

    /// Returns the cause that `why` must report.
    pub(crate) fn cause(self) -> Cause {
        match self {
            Self::LowBandwidth => Cause::SlowReplication,
            Self::SlowFollower | Self::SlowLeader => Cause::ApplyBacklog,
            Self::BlockedLeader => Cause::ApplyBlocked,
        }
    }

    fn target(self) -> FaultTarget {
        match self {
            Self::LowBandwidth | Self::SlowFollower => FaultTarget::Follower(0),
            Self::SlowLeader | Self::BlockedLeader => FaultTarget::Leader,
        }
    }
}

impl fmt::Display for SlowMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::LowBandwidth => "a low-bandwidth link",
            Self::SlowFollower => "a slow follower",
            Self::SlowLeader => "a slow leader",
            Self::BlockedLeader => "a blocked leader",
        })
    }
}

impl Scenario<Workbench> for SlowMember {
    fn draw(plan: &mut Plan, rng: &mut SmallRng) -> Option<Self> {
        can_run(plan).then(|| {
            tune(plan);
            one_of(rng, Self::ALL)
        })
    }

    fn before_faults<'a>(&'a self, run: &'a mut Run<Workbench>) -> Steps<'a> {
        Box::pin(async move {
            // Shrinking may have changed the plan.
            if !can_run(&run.plan) {
                return Ok(());
            }
            let result = run_scenario(&run.cluster, &mut run.clients, *self).await;
            result.map_err(|error| format!("with {self}: {error}"))
        })
    }
}

/// Returns whether the other members form a majority, and can decode the scenario's commands.
pub(super) fn can_run(plan: &Plan) -> bool {
    plan.nodes >= 3 && !plan.needs_old_version()
}

/// Resets the settings that would reject the load, replace the backlog with a snapshot, or move the
/// leadership for another reason.
pub(crate) fn tune(plan: &mut Plan) {
    let defaults = Config::default();
    plan.limits.append_timeout = defaults.append_timeout;
    plan.limits.in_flight_max = defaults.in_flight_max;
    plan.limits.sessions_max = defaults.sessions_max;
    plan.limits.snapshot_entries = defaults.snapshot_entries;
    plan.prefers.clear();
}

/// Runs the scenario, and leaves the cluster healthy. An error describes the check that failed.
async fn run_scenario(
    cluster: &Arc<Cluster<Workbench>>,
    clients: &mut Clients<Workbench>,
    scenario: SlowMember,
) -> Result<(), String> {
    let mut run = SlowMemberRun::start(cluster, clients, scenario).await?;
    run.check_majority_serves().await?;
    run.check_health_reports().await?;
    run.check_transfer_is_harmless().await?;
    run.stop_load();
    run.check_progress().await?;
    run.heal();
    wait_until_all_ready(cluster).await?;
    world::reach(ScenarioKind::SlowMember.coverage_point());
    Ok(())
}

/// A cluster under load, with one slow member.
pub(crate) struct SlowMemberRun<'a> {
    cluster: &'a Cluster<Workbench>,
    scenario: SlowMember,
    pub(crate) slow_node: Host,
    /// The client whose writes show whether the cluster is serving.
    probe: Writer,
    is_load_stopped: Rc<Cell<bool>>,
}

impl<'a> SlowMemberRun<'a> {
    /// Waits for a healthy cluster, slows one member down and starts the load.
    pub(crate) async fn start(
        cluster: &'a Cluster<Workbench>,
        clients: &mut Clients<Workbench>,
        scenario: SlowMember,
    ) -> Result<Self, String> {
        cluster.network.set_links(Links { loss: 0.0, duplicate: 0.0, ..cluster.baseline_links() });
        wait_until_all_ready(cluster).await?;
        let mut probe = Writer::new(clients, &cluster.active_nodes());
        probe.write_until_ok(&padded_noop(0)).await?;

        let slow_node =
            nemesis::resolve_target(cluster, scenario.target()).ok_or("there is no leader")?;
        scenario.inject(cluster, slow_node, Duration::MAX);

        let is_load_stopped = Rc::new(Cell::new(false));
        for _ in 0..WRITERS {
            let mut writer = Writer::new(clients, &cluster.active_nodes());
            let is_stopped = is_load_stopped.clone();
            world::spawn_on(writer.client.host, async move {
                while !is_stopped.get() {
                    writer.write(Command::Nothing).await;
                    SimRuntime::sleep(WRITER_PAUSE).await;
                }
            });
        }

        if scenario == SlowMember::LowBandwidth {
            for kib in BURST_KIB {
                probe.write_until_ok(&padded_noop(kib)).await?;
            }
        }
        Ok(Self { cluster, scenario, slow_node, probe, is_load_stopped })
    }

    /// Waits for five prompt writes in a row. Whenever a write stalls, `why` must report a problem.
    pub(crate) async fn check_majority_serves(&mut self) -> Result<(), String> {
        let mut streak = 0;
        let poll = async || {
            let started = world::now();
            let is_ok = self.probe.write(Command::Nothing).await;
            let latency = world::now() - started;
            if latency >= STALLED_WRITE && self.why().await.is_ok_and(|why| why.findings.is_empty())
            {
                return Some(Err(format!(
                    "a write waited {latency:?}, but `why` reports no problem"
                )));
            }
            streak = if is_ok && latency < APPLY_COST { streak + 1 } else { 0 };
            (streak == 5).then_some(Ok(()))
        };
        poll_until(SERVING_TIMEOUT, "the healthy majority is not serving writes promptly", poll)
            .await?
    }

    /// Checks that every member is alive, and that a member whose local reads are stale is unready
    /// and is the first finding of `why`. The healthy members must be ready.
    pub(crate) async fn check_health_reports(&self) -> Result<(), String> {
        let acknowledged = self.visible_commands(self.leader()?).await?;
        SimRuntime::sleep(STALE_AFTER).await;
        for node in self.cluster.active_nodes() {
            let health = self.cluster.ask(node, async |node| (node.alive(), node.ready())).await;
            let (alive, ready) = health.ok_or_else(|| format!("node {node} does not respond"))?;
            if !alive.is_ok() || (node != self.slow_node && !ready.is_ok()) {
                return Err(format!(
                    "node {node} wrongly fails a health check: {alive:?}, {ready:?}"
                ));
            }
            if self.visible_commands(node).await? >= acknowledged {
                continue;
            }
            world::reach("a slow member served stale local reads");
            let stale = format!("local reads on node {node} are {STALE_AFTER:?} out of date");
            if ready.is_ok() {
                return Err(format!("{stale}, but the node reports that it is ready"));
            }
            self.check_diagnosis(&self.why().await?)
                .map_err(|error| format!("{stale}, but {error}"))?;
        }
        Ok(())
    }

    /// Checks that the first finding names the slow member and the cause.
    pub(crate) fn check_diagnosis(&self, why: &Why) -> Result<(), String> {
        // An earlier scenario may have damaged a snapshot, which is rightly reported for a minute.
        let first = why.findings.iter().find(|finding| finding.cause != Cause::DamagedDisk);
        let Finding { cause, summary, evidence, .. } = first.ok_or("`why` reports no problem")?;
        let text = format!("{summary} ({})", evidence.join("; "));
        let names_node = text.to_lowercase().contains(&format!("node {} ", self.slow_node));
        if *cause == self.scenario.cause() && names_node {
            return Ok(());
        }
        Err(format!("`why` reports {cause}: {text}"))
    }

    /// Asks for a leadership transfer to the slow member. Whether or not the leader rejects it, the
    /// cluster must keep serving.
    async fn check_transfer_is_harmless(&mut self) -> Result<(), String> {
        let to = self.slow_node;
        let transfer =
            self.cluster.ask(self.leader()?, async move |node| node.transfer_leadership(to).await);
        drop(transfer.await);
        let result = self.check_majority_serves().await;
        result.map_err(|error| format!("a leadership transfer to node {to} was requested; {error}"))
    }

    /// Checks that the slow member applies more commands. Behind a slow link, it must catch up.
    async fn check_progress(&self) -> Result<(), String> {
        let node = self.slow_node;
        let acknowledged = self.visible_commands(self.leader()?).await?;
        let mut applied = self.visible_commands(node).await?;
        let target = match self.scenario {
            SlowMember::LowBandwidth => acknowledged,
            SlowMember::SlowFollower | SlowMember::SlowLeader => acknowledged.min(applied + 1),
            SlowMember::BlockedLeader => return Ok(()),
        };
        while applied < target {
            let message = format!("node {node} is stuck at command {applied} of {acknowledged}");
            let advanced =
                async || self.visible_commands(node).await.ok().filter(|now| *now > applied);
            applied = poll_until(PROGRESS_TIMEOUT, &message, advanced).await?;
        }
        Ok(())
    }

    fn stop_load(&self) {
        self.is_load_stopped.set(true);
    }

    /// Ends the slowdown, and restores the plan's network conditions.
    pub(crate) fn heal(&self) {
        self.scenario.inject(self.cluster, self.slow_node, world::now());
        self.cluster.network.set_links(self.cluster.baseline_links());
    }

    /// Calls `why` on the leader.
    pub(crate) async fn why(&self) -> Result<Why, String> {
        let why = self.cluster.ask(self.leader()?, async |node| node.why().await).await;
        why.ok_or_else(|| "`why` does not respond".to_owned())
    }

    fn leader(&self) -> Result<Host, String> {
        self.cluster.leader().ok_or_else(|| "there is no leader".to_owned())
    }

    /// Returns the number of commands that a local read on `node` reflects.
    async fn visible_commands(&self, node: Host) -> Result<u64, String> {
        let summary = self.cluster.summary(node).await;
        summary
            .map(|(count, ..)| count)
            .ok_or_else(|| format!("a local read on node {node} failed"))
    }
}

pub(super) async fn wait_until_all_ready(cluster: &Cluster<Workbench>) -> Result<(), String> {
    for node in cluster.active_nodes() {
        let is_ready =
            async || cluster.ask(node, async |node| node.ready()).await?.is_ok().then_some(());
        eventually(&format!("node {node} is not ready"), is_ready).await?;
    }
    Ok(())
}

/// Returns a command of about `kib` KiB that has no effect.
pub(super) fn padded_noop(kib: usize) -> Command {
    /// The encoded size of one part.
    const PART_BYTES: usize = 15;
    Command::Transact(vec![Part::Write(Command::Nothing); kib * 1_024 / PART_BYTES])
}

/// A client whose writes are recorded in the history.
pub(super) struct Writer {
    clients: Clients<Workbench>,
    client: SimClient<Workbench>,
    process: u64,
}

impl Writer {
    pub(super) fn new(clients: &mut Clients<Workbench>, nodes: &[Host]) -> Self {
        let client = clients.new_client(nodes, RoutingPolicy::Sticky);
        Self { clients: clients.clone(), process: client.host, client }
    }

    pub(super) fn host(&self) -> Host {
        self.client.host
    }

    /// Returns whether the write was acknowledged.
    pub(super) async fn write(&mut self, command: Command) -> bool {
        let (outcome, _) =
            self.clients.perform(&mut self.client, self.process, Op::Write(command), None).await;
        if outcome == OpOutcome::Info {
            // The write may still take effect, so its process ID cannot be reused.
            self.process += CLIENT_ID_BASE;
        }
        outcome == OpOutcome::Ok
    }

    pub(super) async fn write_until_ok(&mut self, command: &Command) -> Result<(), String> {
        let write = async || self.write(command.clone()).await.then_some(());
        poll_until(SERVING_TIMEOUT, "a write has not succeeded", write).await
    }
}
