//! The hosts of the careless operator: their volumes, their processes, and why those may stop.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    rc::Rc,
    time::Duration,
};

use sixbells::{
    Builder, Config, ErrorCode, EventualNode, EventualStatus, Node, StartError, StateMachine,
    runtime::AsyncRuntime,
};
use sixbells_jepsen::internal::{
    Host, Links, SimNetwork, SimRuntime,
    cluster::{CLUSTER, address, process::environment},
    exemptions::Exemption,
    world,
    world::disk::SimDisk,
};
use tokio::sync::oneshot;

use super::{
    Lineage, chance,
    history::{Author, Entry, History, Journal},
    note, pick,
};

pub(super) type Member = EventualNode<Journal<0>>;

/// A data directory.
pub(super) struct Volume {
    pub(super) disk: SimDisk,
    /// How many volumes its host had before it.
    number: usize,
    /// Whether its node runs the newer application version.
    pub(super) is_upgraded: bool,
    /// Whether its node was last seen to accept writes. If it loses power before it has persisted
    /// its first ceiling, it has acknowledged nothing, and is new again.
    pub(super) has_joined: bool,
    /// The number of the last notice that its consumer has processed.
    last_notice: Rc<Cell<u64>>,
}

pub(super) struct HostState {
    pub(super) volume: Volume,
    earlier_volumes: Vec<Volume>,
    /// The `peers` of the latest start.
    pub(super) peers: BTreeSet<Host>,
    process: Option<Rc<Member>>,
    /// Whether the latest process has stopped itself.
    pub(super) has_stopped: bool,
}

/// The cluster, and what the operator has done to it.
pub(super) struct Hosts {
    pub(super) network: SimNetwork,
    pub(super) founders: BTreeSet<Host>,
    pub(super) by_id: BTreeMap<Host, HostState>,
    pub(super) history: Rc<RefCell<History>>,
    /// The nodes that are never wiped, so that some member always has the final writes.
    pub(super) keepers: BTreeSet<Host>,
    /// The nodes that the operator has tried to remove by a vote.
    pub(super) removed: BTreeSet<Host>,
    /// Whether a vote on a removal has ended without a result.
    pub(super) has_interrupted_removal: bool,
    /// Whether the operator has tried to force a recovery.
    pub(super) has_recovered: bool,
    /// Whether the volumes that are not the founders' first run the newer application version.
    upgrades_new_volumes: bool,
    fsync: Range<Duration>,
}

impl Hosts {
    /// Draws the founders, the network and the disks.
    pub(super) fn draw() -> Self {
        let size = pick([1, 2, 3, 3, 3, 3, 3, 3, 3, 3, 4, 5]).unwrap_or(3);
        let delay = Duration::from_millis(pick([2, 2, 20, 60]).unwrap_or(2));
        let fsync = Duration::from_millis(pick([1, 1, 20]).unwrap_or(1));
        let loss = pick([0.0, 0.0, 0.01]).unwrap_or(0.0);
        let links = Links { delay: delay / 2..delay, loss, duplicate: loss, late: true };
        let keeper = if chance(0.6) { 1 } else { pick(1..=size).unwrap_or(1) };

        let mut hosts = Self::new(size, links, fsync, keeper);
        hosts.upgrades_new_volumes = chance(0.3);
        note(format!("{size} founders, {delay:?} links, {fsync:?} fsyncs, loss of {loss}"));
        hosts
    }

    /// Creates the hosts of `size` founders, without starting them.
    pub(super) fn new(size: Host, links: Links, fsync: Duration, keeper: Host) -> Self {
        let mut hosts = Self {
            network: SimNetwork::new(links),
            founders: (1..=size).collect(),
            by_id: BTreeMap::new(),
            history: Rc::default(),
            keepers: [keeper].into(),
            removed: BTreeSet::new(),
            has_interrupted_removal: false,
            has_recovered: false,
            upgrades_new_volumes: false,
            fsync: fsync / 2..fsync,
        };
        (1..=size).for_each(|node| hosts.provision(node));
        hosts
    }

    /// Creates the host of `node`, unless it exists.
    pub(super) fn provision(&mut self, node: Host) {
        let volume = self.empty_volume(node);
        self.by_id.entry(node).or_insert(HostState {
            volume,
            earlier_volumes: Vec::new(),
            peers: BTreeSet::new(),
            process: None,
            has_stopped: false,
        });
    }

    fn empty_volume(&self, node: Host) -> Volume {
        Volume {
            disk: SimDisk::new(node, self.fsync.clone()),
            number: self.by_id.get(&node).map_or(0, |host| host.earlier_volumes.len() + 1),
            is_upgraded: self.upgrades_new_volumes,
            has_joined: false,
            last_notice: Rc::default(),
        }
    }

    pub(super) fn host_mut(&mut self, node: Host) -> &mut HostState {
        self.by_id.get_mut(&node).expect("invariant: the operator only uses provisioned hosts")
    }

    pub(super) fn mount_empty_volume(&mut self, node: Host) {
        note(format!("node {node} gets an empty volume"));
        world::reach("a volume was replaced");
        self.mount(node, self.empty_volume(node));
    }

    /// Gives `node` its previous volume back, if it has one.
    pub(super) fn mount_earlier_volume(&mut self, node: Host) {
        let Some(volume) = self.host_mut(node).earlier_volumes.pop() else { return };
        note(format!("node {node} gets its previous volume"));
        world::reach("a replaced volume returned");
        self.mount(node, volume);
    }

    fn mount(&mut self, node: Host, volume: Volume) {
        let host = self.host_mut(node);
        let previous = std::mem::replace(&mut host.volume, volume);
        host.earlier_volumes.push(previous);
    }

    /// Gives `node` the volume back on which it has joined. Returns whether that is another one.
    pub(super) fn mount_own_volume(&mut self, node: Host) -> bool {
        let volumes = &mut self.host_mut(node).earlier_volumes;
        let Some(index) = volumes.iter().position(|volume| volume.has_joined) else { return false };
        let volume = volumes.remove(index);
        note(format!("node {node} gets its own volume"));
        self.mount(node, volume);
        true
    }

    pub(super) fn author(&self, node: Host) -> Author {
        Author { node, volume: self.by_id[&node].volume.number }
    }

    pub(super) fn running(&self) -> BTreeSet<Host> {
        self.by_id.keys().copied().filter(|node| self.process(*node).is_some()).collect()
    }

    pub(super) fn down(&self) -> BTreeSet<Host> {
        self.by_id.keys().copied().filter(|node| self.process(*node).is_none()).collect()
    }

    fn process(&self, node: Host) -> Option<&Rc<Member>> {
        self.by_id.get(&node)?.process.as_ref().filter(|_| world::is_alive(node))
    }

    pub(super) fn status(&self, node: Host) -> Option<EventualStatus> {
        self.process(node).map(|member| world::on(node, || member.status()))
    }

    pub(super) fn members_of(&self, node: Host) -> BTreeSet<Host> {
        self.status(node).into_iter().flat_map(|status| status.members.into_keys()).collect()
    }

    pub(super) fn lineage(&self, node: Host) -> Lineage {
        self.process(node).map(|member| member.membership_lineage()).unwrap_or_default()
    }

    pub(super) fn final_state(&self, node: Host) -> Option<Vec<Entry>> {
        self.process(node).and_then(|member| world::on(node, || member.read_stable(&()).ok()))
    }

    /// Runs `call` on the host of `node`. The receiver fails if the node is down or dies.
    pub(super) fn spawn<T: 'static>(
        &self,
        node: Host,
        call: impl AsyncFnOnce(&Member) -> T + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        if let Some(member) = self.process(node).cloned() {
            world::spawn_on(node, async move { drop(sender.send(call(&member).await)) });
        }
        receiver
    }

    /// Sends a write to `node` in the background, after `delay`.
    pub(super) fn write(&self, node: Host, delay: Duration) {
        let history = self.history.clone();
        let write = history.borrow_mut().next_write();
        let author = self.author(node);
        drop(self.spawn(node, async move |member| {
            SimRuntime::sleep(delay).await;
            if let Ok(position) = member.handle().write(write).await {
                note(format!("node {node} acknowledges write {write} at position {position}"));
                history.borrow_mut().on_response(write, author, position);
            }
        }));
    }

    /// Starts `node`, and kills its earlier process.
    pub(super) async fn start(&mut self, node: Host, peers: BTreeSet<Host>) -> Result<(), String> {
        self.kill(node);
        note(format!("start node {node} with peers {peers:?}"));
        let network = self.network.clone();
        let host = self.host_mut(node);
        host.peers.clone_from(&peers);
        host.has_stopped = false;

        world::boot(node);
        host.volume.disk.boot();
        let disk = host.volume.disk.clone();
        let is_upgraded = host.volume.is_upgraded;
        let (sender, receiver) = oneshot::channel();
        world::spawn_on(node, async move {
            let started = if is_upgraded {
                start_node(builder::<Journal<1>>(node, &peers), node, disk, network).await
            } else {
                start_node(builder::<Journal<0>>(node, &peers), node, disk, network).await
            };
            drop(sender.send(started));
        });

        match receiver.await {
            Ok(Ok(member)) => {
                host.process = Some(Rc::new(member));
                self.consume_notices(node);
                Ok(())
            }
            Ok(Err(error)) if world::is_alive(node) => {
                Err(format!("node {node} failed to start: {error}"))
            }
            // The host has lost power.
            Ok(Err(_)) | Err(_) => Ok(()),
        }
    }

    fn consume_notices(&self, node: Host) {
        let history = self.history.clone();
        let last_notice = self.by_id[&node].volume.last_notice.clone();
        drop(self.spawn(node, async move |member| {
            let mut notices = member.revoked_answers(last_notice.get());
            while let Ok(notice) = notices.next().await {
                note(format!("node {node} delivers a notice for write {}", notice.command));
                history.borrow_mut().on_notice(notice.command, member.membership_lineage());
                last_notice.set(notice.number);
            }
        }));
    }

    /// Stops `node` gracefully, or by a power failure.
    pub(super) async fn stop(&mut self, node: Host) -> Result<(), String> {
        self.check()?;
        if chance(0.2) {
            note(format!("shut down node {node}"));
            let shutdown = self.spawn(node, async |member| member.shutdown().await);
            drop(SimRuntime::timeout(Duration::from_secs(1), shutdown).await);
        }
        note(format!("node {node} loses power"));
        self.kill(node);
        self.by_id[&node].volume.disk.crash();
        Ok(())
    }

    fn kill(&mut self, node: Host) {
        world::kill(node);
        self.network.unplug(node);
        let host = self.host_mut(node);
        world::on(node, || drop(host.process.take()));
        host.volume.disk.exit();
    }

    /// Checks the final state of every running node, and the reason of every node that has stopped.
    pub(super) fn check(&mut self) -> Result<(), String> {
        for node in self.running() {
            let Some(status) = self.status(node) else { continue };
            if let Some(reason) = status.fault {
                note(format!("node {node} has stopped: {reason}"));
                if !self.may_stop(node, status.fault_fact) {
                    return Err(format!("healthy node {node} has stopped: {reason}"));
                }
                self.kill(node);
                self.host_mut(node).has_stopped = true;
                continue;
            }

            let host = self.host_mut(node);
            host.volume.has_joined = status.waits_for.is_none();
            let has_joined_twice =
                host.volume.has_joined && host.earlier_volumes.iter().any(|it| it.has_joined);
            // The other side of a split brain knows nothing of the nodes that this side has added.
            if has_joined_twice && !self.has_recovered {
                return Err(format!("node {node} has joined on two volumes"));
            }
            if let Some(state) = self.final_state(node) {
                self.history.borrow_mut().on_final_state(node, self.lineage(node), state)?;
            }
        }
        Ok(())
    }

    fn may_stop(&self, node: Host, code: Option<ErrorCode>) -> bool {
        let host = &self.by_id[&node];
        let may_stop = match code {
            Some(ErrorCode::Removed) => self.removed.contains(&node),
            // A member may have recorded an earlier volume, even if that one never finished joining.
            Some(ErrorCode::OtherDisk) => {
                !host.earlier_volumes.is_empty() && !host.volume.has_joined
            }
            _ => false,
        };
        if may_stop {
            Exemption::RemovedNode.record();
        }
        may_stop
    }

    /// Breaks the reference cycles between the nodes and the network.
    pub(super) fn tear_down(&mut self) {
        let nodes: Vec<Host> = self.by_id.keys().copied().collect();
        nodes.into_iter().for_each(|node| self.kill(node));
    }
}

fn builder<S: StateMachine>(node: Host, peers: &BTreeSet<Host>) -> Builder<S> {
    // A slow heartbeat keeps a run cheap, and short timeouts keep it short.
    let config = Config {
        heartbeat: Duration::from_millis(150),
        election_timeout: Duration::from_millis(450)..Duration::from_millis(600),
        append_timeout: Duration::from_millis(500),
        request_timeout: Duration::from_secs(3),
        ..Config::default()
    };
    let peers = peers.iter().map(|peer| (*peer, address(*peer)));
    let builder = Node::builder(node).cluster(CLUSTER).listen(address(node)).peers(peers);
    builder.config(config).simulate_executable(0).catch_panics(false)
}

async fn start_node<S: StateMachine>(
    builder: Builder<S>,
    node: Host,
    disk: SimDisk,
    network: SimNetwork,
) -> Result<Member, StartError> {
    let environment = environment(node, address(node), disk, network, None)?;
    Ok(builder.start_eventual_with::<SimRuntime>(environment).await?.spoken_to_as())
}
