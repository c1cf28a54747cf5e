//! The steps of the careless operator.

use std::{collections::BTreeSet, time::Duration};

use sixbells::{Error, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{Host, SimRuntime, cluster::address, world};

use super::{
    NODES_MAX, chance,
    hosts::{Hosts, Member},
    note, pick, up_to,
};

/// How often a removal is sent while the node still counts the member as running.
const REMOVAL_ATTEMPTS: u32 = 5;

#[derive(Clone, Copy, Debug)]
enum Step {
    Partition,
    CutLink,
    Heal,
    Stop,
    StopDuringWrite,
    Start,
    Restart,
    Outage,
    Add,
    Remove,
    Recover,
}

/// Each step, repeated according to its weight.
const STEPS: [(Step, usize); 11] = [
    (Step::Partition, 3),
    (Step::CutLink, 1),
    (Step::Heal, 1),
    (Step::Stop, 2),
    (Step::StopDuringWrite, 1),
    (Step::Start, 1),
    (Step::Restart, 4),
    (Step::Outage, 3),
    (Step::Add, 3),
    (Step::Remove, 5),
    (Step::Recover, 2),
];

#[derive(Clone, Debug)]
pub(super) enum Request {
    Add(Host),
    Remove(Host),
    /// Replaces the first node with the second.
    Replace(Host, Host),
    Recover(BTreeSet<Host>),
}

impl Request {
    pub(super) async fn send(self, member: &Member) -> Result<(), Error> {
        match self {
            Self::Add(node) => member.add(node, address(node)).await,
            Self::Remove(node) => member.remove(node).await,
            Self::Replace(lost, node) => member.replace(lost, node, address(node)).await,
            Self::Recover(lost) => member.recover(lost).await,
        }
    }
}

/// The outcome of a removal or a forced recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Removal {
    Done,
    Refused,
    Unknown,
}

/// An operator with its own habits, so that each seed concentrates on a few kinds of mistake.
pub(super) struct Operator<'a> {
    hosts: &'a mut Hosts,
    steps: Vec<Step>,
    edits_peers: bool,
    returns_volumes: bool,
    interrupts_requests: bool,
    /// Whether it forces recoveries while the other members are running.
    is_reckless: bool,
    /// One side of the current partition.
    isolated: BTreeSet<Host>,
}

impl<'a> Operator<'a> {
    pub(super) fn draw(hosts: &'a mut Hosts) -> Self {
        let mut steps = vec![Step::Restart];
        for (step, weight) in STEPS {
            if chance(0.55) {
                steps.extend(std::iter::repeat_n(step, weight));
            }
        }
        Self {
            hosts,
            steps,
            edits_peers: chance(0.25),
            returns_volumes: chance(0.3),
            interrupts_requests: chance(0.4),
            is_reckless: chance(0.4),
            isolated: BTreeSet::new(),
        }
    }

    pub(super) async fn run(mut self) -> Result<(), String> {
        for node in self.hosts.founders.clone() {
            self.hosts.start(node, self.hosts.founders.clone()).await?;
            if chance(0.2) {
                self.write_and_pause().await?;
            }
        }
        if chance(0.8) {
            self.write_and_pause().await?;
        }
        for _ in 0..pick(4..12).unwrap_or(0) {
            self.write_and_pause().await?;
            self.take(pick(self.steps.iter().copied()).unwrap_or(Step::Start)).await?;
        }
        self.write_and_pause().await
    }

    async fn write_and_pause(&mut self) -> Result<(), String> {
        let limit = Duration::from_millis(pick([100, 700, 1_000, 1_000]).unwrap_or(0));
        for node in self.hosts.running() {
            let delay = up_to(limit / 4);
            if chance(0.6) {
                self.hosts.write(node, delay);
            }
        }
        SimRuntime::sleep(limit / 4 + up_to(limit)).await;
        self.hosts.check()
    }

    async fn take(&mut self, step: Step) -> Result<(), String> {
        let Some(node) = pick(self.hosts.running()) else { return self.start_any().await };
        match step {
            Step::Partition => self.partition(node),
            Step::CutLink => {
                let other = pick(self.hosts.running()).unwrap_or(node);
                if other != node {
                    note(format!("cut the link from node {node} to node {other}"));
                    self.hosts.network.cut(node, other);
                }
            }
            Step::Heal => {
                note("heal the network".into());
                self.hosts.network.heal();
                self.isolated.clear();
            }
            Step::Stop => self.hosts.stop(node).await?,
            Step::StopDuringWrite => {
                note(format!("node {node} will lose power during a disk operation"));
                self.hosts.by_id[&node].volume.disk.crash_after(pick(0..12).unwrap_or(0));
            }
            Step::Start => self.start_any().await?,
            Step::Restart => {
                self.hosts.stop(node).await?;
                self.start(node).await?;
            }
            Step::Outage => self.outage().await?,
            Step::Add => self.add().await?,
            Step::Remove => self.remove().await?,
            Step::Recover => self.recover().await?,
        }
        Ok(())
    }

    /// Replaces any earlier partition with one that cuts off `node` and perhaps others.
    fn partition(&mut self, node: Host) {
        self.isolated = (1..=NODES_MAX).filter(|other| *other == node || chance(0.15)).collect();
        note(format!("isolate nodes {:?}", self.isolated));
        self.hosts.network.heal();
        for other in (1..=NODES_MAX).filter(|other| !self.isolated.contains(other)) {
            self.isolated.iter().for_each(|node| self.hosts.network.cut_both(*node, other));
        }
    }

    /// Stops the nodes that are not isolated, moves the partition, and starts most nodes again.
    async fn outage(&mut self) -> Result<(), String> {
        for node in &self.hosts.running() - &self.isolated {
            self.hosts.stop(node).await?;
        }
        self.partition(pick(self.hosts.by_id.keys().copied()).unwrap_or(1));
        for node in self.hosts.down() {
            if chance(0.85) {
                self.start(node).await?;
            }
        }
        Ok(())
    }

    async fn start_any(&mut self) -> Result<(), String> {
        match pick(self.hosts.down()) {
            Some(node) => self.start(node).await,
            None => Ok(()),
        }
    }

    /// Starts `node` with a random volume and random `peers`.
    async fn start(&mut self, node: Host) -> Result<(), String> {
        if !self.hosts.keepers.contains(&node) {
            if self.returns_volumes && chance(0.5) {
                self.hosts.mount_earlier_volume(node);
            } else if chance(0.3) {
                self.hosts.mount_empty_volume(node);
            }
        }

        let mut peers = self.hosts.founders.clone();
        if self.edits_peers && chance(0.5) {
            peers = self.hosts.by_id.keys().copied().filter(|_| chance(0.3)).collect();
        }
        peers.insert(node);
        if !self.hosts.by_id[&node].volume.has_joined {
            let is_keeper = self.hosts.keepers.contains(&node);
            peers.extend(if is_keeper { &self.hosts.founders } else { &self.hosts.keepers });
        }
        self.hosts.start(node, peers).await
    }

    /// Returns a node to send a membership change to.
    fn pick_member(&self) -> Option<Host> {
        pick(self.hosts.running().into_iter().filter(|node| self.is_serving(*node)))
    }

    fn is_serving(&self, node: Host) -> bool {
        let host = self.hosts.by_id.get(&node);
        host.is_some_and(|host| host.volume.has_joined)
    }

    /// Returns the members of `via` that are down, or across the partition.
    fn unreachable_from(&self, via: Host) -> BTreeSet<Host> {
        let running = self.hosts.running();
        let mut members = self.hosts.members_of(via);
        members.retain(|node| {
            !running.contains(node) || self.isolated.contains(node) != self.isolated.contains(&via)
        });
        members
    }

    async fn add(&mut self) -> Result<(), String> {
        let Some(via) = self.pick_member() else { return Ok(()) };
        let members = self.hosts.members_of(via);
        // The ID may be a removed one, which must be refused.
        let candidates = (1..=NODES_MAX).filter(|node| !members.contains(node));
        let unused = candidates.clone().find(|node| !self.hosts.by_id.contains_key(node));
        let Some(node) = unused.filter(|_| chance(0.7)).or_else(|| pick(candidates)) else {
            return Ok(());
        };
        self.hosts.provision(node);

        if self.request(via, Request::Add(node)).await? == Some(Ok(())) {
            world::reach("a member was added");
        }
        if chance(0.7) && self.hosts.down().contains(&node) {
            self.start(node).await?;
        }
        Ok(())
    }

    /// Removes the members that some node cannot reach. If there are none, it first stops or
    /// isolates one.
    async fn remove(&mut self) -> Result<(), String> {
        let Some(via) = self.pick_member() else { return Ok(()) };
        if self.unreachable_from(via).is_empty()
            && let Some(node) = pick(&self.hosts.members_of(via) - &[via].into())
        {
            if chance(0.5) {
                self.hosts.stop(node).await?;
            } else {
                self.partition(node);
            }
            self.write_and_pause().await?;
        }

        for node in self.unreachable_from(via) {
            self.hosts.removed.insert(node);
            if self.hosts.keepers.contains(&node) {
                self.hosts.keepers.insert(via);
            }
            let mut request = Request::Remove(node);
            if chance(0.3)
                && let Some(new) = (1..=NODES_MAX).find(|it| !self.hosts.by_id.contains_key(it))
            {
                self.hosts.provision(new);
                request = Request::Replace(node, new);
            }

            let removal = self.request_removal(via, &request).await?;
            self.hosts.has_interrupted_removal |= removal == Removal::Unknown;
            if removal != Removal::Done {
                break;
            }
            world::reach("a member was removed");
        }
        Ok(())
    }

    /// Forces a recovery on a node that may have been down, and so have missed changes.
    async fn recover(&mut self) -> Result<(), String> {
        let unreachable = self.hosts.down().into_iter().chain(self.isolated.iter().copied());
        let outdated = pick(unreachable.filter(|node| self.is_serving(*node)));
        let Some(via) = outdated.or_else(|| self.pick_member()) else { return Ok(()) };
        let is_partition_enough = self.is_reckless && chance(0.7);
        for node in self.hosts.running() {
            if node != via && !is_partition_enough && chance(0.9) {
                self.hosts.stop(node).await?;
            }
        }
        if self.hosts.down().contains(&via) {
            self.start(via).await?;
        }

        let lost = self.unreachable_from(via);
        if lost.is_empty() || !self.is_serving(via) {
            return Ok(());
        }

        self.hosts.has_recovered = true;
        self.hosts.keepers.insert(via);
        if self.request_removal(via, &Request::Recover(lost)).await? == Removal::Done {
            world::reach("a recovery was forced");
        }
        Ok(())
    }

    /// Repeats a removal while it is refused.
    async fn request_removal(&mut self, via: Host, request: &Request) -> Result<Removal, String> {
        for _ in 0..REMOVAL_ATTEMPTS {
            match self.request(via, request.clone()).await? {
                Some(Err(Error::Refused(_))) => SimRuntime::sleep(Duration::from_millis(300)).await,
                Some(Ok(())) => return Ok(Removal::Done),
                Some(Err(_)) | None => return Ok(Removal::Unknown),
            }
        }
        Ok(Removal::Refused)
    }

    /// Sends a request, and returns its result, unless a fault interrupts it.
    async fn request(
        &mut self,
        via: Host,
        request: Request,
    ) -> Result<Option<Result<(), Error>>, String> {
        note(format!("send {request:?} to node {via}"));
        let response = self.hosts.spawn(via, async move |member| {
            let result = request.send(member).await;
            note(format!("node {via} responds with {result:?}"));
            result
        });

        let mut patience = Duration::from_secs(8);
        if self.interrupts_requests && chance(0.6) {
            // A vote takes two round trips.
            patience = up_to(5 * self.hosts.network.links().delay.end);
        }
        if let Ok(response) = SimRuntime::timeout(patience, response).await {
            return Ok(response.ok());
        }

        world::reach("a membership change was interrupted");
        if chance(0.5) {
            self.hosts.stop(via).await?;
        } else {
            self.partition(via);
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests;
