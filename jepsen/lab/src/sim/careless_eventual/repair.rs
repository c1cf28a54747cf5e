//! The end of a run: the operator corrects its mistakes, and the members must converge.

use std::{collections::BTreeSet, time::Duration};

use sixbells::{ErrorCode, runtime::AsyncRuntime};
use sixbells_jepsen::internal::{Host, SimRuntime, cluster::address, world};

use super::{NODES_MAX, chance, history::Entry, hosts::Hosts, note, operator::Request, pick};

const ROUND: Duration = Duration::from_millis(500);

/// The rounds must outlast the fence, which lifts 30 s after the other side has stopped.
const ROUNDS_MAX: u32 = 120;

/// How long the sides of a split brain get to find each other.
const ROUNDS_BEFORE_CHOICE: u32 = 12;

/// How long the operator tries to remove members by a vote that may be unable to succeed.
const ROUNDS_BEFORE_RECOVERY: u32 = 16;

/// Repairs the cluster, and checks the state that it converges to.
pub(super) async fn run(hosts: &mut Hosts) -> Result<(), String> {
    note("heal the network and the disks".into());
    hosts.network.heal();
    hosts.by_id.values().for_each(|host| host.volume.disk.heal());

    let mut repair = Repair { hosts, abandoned: BTreeSet::new(), chosen: None };
    if repair.hosts.has_recovered {
        repair.choose_side().await?;
    }

    // A write makes the members finalize something, and the last wait lets successors take over.
    let (members, _) = repair.converge().await?;
    members.iter().for_each(|node| repair.hosts.write(*node, Duration::ZERO));
    repair.converge().await?;
    let (members, state) = repair.converge().await?;

    let side = members.first().map(|node| hosts.lineage(*node)).unwrap_or_default();
    let history = hosts.history.clone();
    if !hosts.has_recovered && !history.borrow().has_only_side(&side) {
        return Err("the membership has forked without a forced recovery".into());
    }
    let intact = members.iter().map(|node| hosts.author(*node)).collect();
    history.borrow().check_outcome(&side, &state, &intact)?;
    check_addition(hosts, &members).await
}

/// Checks that no interrupted change is waiting to remove a member during the next `add`.
async fn check_addition(hosts: &Hosts, members: &BTreeSet<Host>) -> Result<(), String> {
    let Some(via) = pick(members.iter().copied()) else { return Ok(()) };
    let node = unused_id(hosts);
    let added = hosts.spawn(via, async move |member| member.add(node, address(node)).await).await;
    let after = hosts.members_of(via);
    if !members.is_subset(&after) {
        return Err(format!("add({node}) changed the members {members:?} to {after:?}: {added:?}"));
    }
    Ok(())
}

fn unused_id(hosts: &Hosts) -> Host {
    hosts.by_id.keys().copied().fold(NODES_MAX, Host::max) + 1
}

/// The operator's decisions during the repair.
struct Repair<'a> {
    hosts: &'a mut Hosts,
    /// The nodes that stay down for good.
    abandoned: BTreeSet<Host>,
    /// A node of the side that the operator keeps, once a recovery has been forced.
    chosen: Option<Host>,
}

impl Repair<'_> {
    /// Starts all nodes, checks the fence, and chooses any side of a split brain.
    async fn choose_side(&mut self) -> Result<(), String> {
        for _ in 0..ROUNDS_BEFORE_CHOICE {
            self.run_round().await?;
        }
        self.check_fence()?;

        self.chosen = pick(self.joined()).or_else(|| self.most_recent());
        note(format!("keep the side of node {:?}", self.chosen));
        Ok(())
    }

    /// Checks that a node rejects writes if one of its members has declared it lost.
    fn check_fence(&self) -> Result<(), String> {
        let hosts = &*self.hosts;
        for node in self.joined() {
            let has_declared_lost = |other: &Host| {
                hosts.by_id[other].volume.has_joined
                    && hosts.lineage(node).is_subset(&hosts.lineage(*other))
                    && !hosts.members_of(*other).contains(&node)
                    && !hosts.removed.contains(&node)
                    && hosts.lineage(node) != hosts.lineage(*other)
            };
            let Some(other) = hosts.members_of(node).into_iter().find(has_declared_lost) else {
                continue;
            };

            let Some(status) = hosts.status(node) else { continue };
            if status.accepts_writes() || !status.warning_facts.contains(&ErrorCode::SplitBrain) {
                return Err(format!(
                    "node {node} is not fenced, although node {other} has recovered"
                ));
            }
            world::reach("a split brain was fenced");
        }
        Ok(())
    }

    /// Returns the running nodes that have joined.
    fn joined(&self) -> Vec<Host> {
        let has_joined = |node: &Host| self.hosts.by_id[node].volume.has_joined;
        self.hosts.running().into_iter().filter(has_joined).collect()
    }

    /// Returns the node with the latest membership among those that have joined, or else a keeper.
    fn most_recent(&self) -> Option<Host> {
        let latest = self.joined().into_iter().max_by_key(|node| self.hosts.lineage(*node).len());
        latest.or_else(|| self.hosts.running().intersection(&self.hosts.keepers).next().copied())
    }

    /// Applies remedies until the members converge. Returns them and their final state.
    async fn converge(&mut self) -> Result<(BTreeSet<Host>, Vec<Entry>), String> {
        let mut failed_rounds = 0;
        for _ in 0..ROUNDS_MAX {
            if let Some(chosen) = self.chosen {
                self.stop_other_sides(chosen).await?;
            }
            self.run_round().await?;
            if let Some(converged) = converged_state(self.hosts) {
                return Ok(converged);
            }

            let Some(via) = self.chosen.or_else(|| self.most_recent()) else { continue };
            let lost = &self.hosts.members_of(via) & &self.abandoned;
            if lost.is_empty() {
                failed_rounds = 0;
            } else if failed_rounds < ROUNDS_BEFORE_RECOVERY || self.can_vote(via) {
                failed_rounds += 1;
                self.replace_one(via, lost).await;
            } else {
                world::reach("the repair needed a forced recovery");
                self.hosts.has_recovered = true;
                self.chosen = Some(via);
                self.request(via, Request::Recover(lost)).await;
            }
        }
        Err(format!("the members have not converged:\n  {}", describe(self.hosts)))
    }

    /// Returns whether a vote on a removal must succeed.
    fn can_vote(&self, via: Host) -> bool {
        let members = self.hosts.members_of(via);
        let voters = self.joined().into_iter().filter(|node| members.contains(node));
        2 * voters.count() > members.len() && !self.hosts.has_interrupted_removal
    }

    /// Stops every node that is not a member on the side of `chosen`.
    async fn stop_other_sides(&mut self, chosen: Host) -> Result<(), String> {
        let side = self.hosts.lineage(chosen);
        let members = self.hosts.members_of(chosen);
        if members.is_empty() {
            return Err(format!("node {chosen} of the chosen side has stopped"));
        }

        for node in self.hosts.running() {
            if !members.contains(&node) || !self.hosts.lineage(node).is_subset(&side) {
                world::reach("the operator stopped a node of another side");
                self.hosts.stop(node).await?;
                self.abandoned.insert(node);
            }
        }
        Ok(())
    }

    /// Removes one of the `lost` members, or replaces it with a new ID.
    async fn replace_one(&mut self, via: Host, lost: BTreeSet<Host>) {
        let Some(node) = pick(lost.iter().copied()) else { return };
        self.hosts.removed.insert(node);

        // A new node could not vote on the removal of the other lost members.
        let is_settled = lost.len() == 1 && self.can_vote(via);
        if !is_settled || chance(0.5) {
            self.request(via, Request::Remove(node)).await;
            return;
        }
        let new = unused_id(self.hosts);
        self.hosts.provision(new);
        self.request(via, Request::Replace(node, new)).await;
    }

    /// Sends a request. If it fails, a later round repeats it.
    async fn request(&self, via: Host, request: Request) {
        let step = format!("send {request:?} to node {via}");
        let result = self.hosts.spawn(via, async move |member| request.send(member).await).await;
        note(format!("{step}: {result:?}"));
    }

    async fn run_round(&mut self) -> Result<(), String> {
        for node in &self.hosts.by_id.keys().copied().collect() - &self.abandoned {
            self.apply_remedy(node).await?;
        }
        SimRuntime::sleep(ROUND).await;
        self.hosts.check()
    }

    /// Makes `node` run with the right `peers`, unless it has stopped itself for good.
    async fn apply_remedy(&mut self, node: Host) -> Result<(), String> {
        // A node on the wrong volume gets its own back, unless that one is lost.
        if self.hosts.by_id[&node].has_stopped
            && !(chance(0.5) && self.hosts.mount_own_volume(node))
        {
            self.abandoned.insert(node);
            return Ok(());
        }
        let host = &self.hosts.by_id[&node];

        let mut peers = self.hosts.founders.clone();
        peers.insert(node);
        if !host.volume.has_joined {
            peers.extend(&self.hosts.keepers);
            if !self.hosts.founders.contains(&node) {
                peers.extend(self.chosen);
            }
        }

        // A node that has joined ignores its list.
        let has_wrong_peers = !host.volume.has_joined && host.peers != peers;
        if has_wrong_peers || self.hosts.down().contains(&node) {
            self.hosts.start(node, peers).await?;
        }
        Ok(())
    }
}

fn describe(hosts: &Hosts) -> String {
    let statuses = hosts.running().into_iter().filter_map(|node| hosts.status(node));
    let lines = statuses.map(|status| {
        format!(
            "node {}: members {:?}, {} final, {} tentative, waits for {:?}, warns of {:?}",
            status.id,
            status.members.keys(),
            status.stable,
            status.tentative,
            status.waits_for,
            status.warning_facts
        )
    });
    lines.collect::<Vec<_>>().join("\n  ")
}

/// Returns the members and their state, if the nodes that have joined are exactly the members,
/// accept writes, and have finalized the same operations.
fn converged_state(hosts: &Hosts) -> Option<(BTreeSet<Host>, Vec<Entry>)> {
    let statuses = hosts.running().into_iter().filter_map(|node| hosts.status(node));
    let serving: Vec<_> = statuses.filter(|status| status.waits_for.is_none()).collect();
    let members: BTreeSet<Host> = serving.iter().map(|status| status.id).collect();
    let first = serving.first()?;
    let state = hosts.final_state(first.id)?;

    let has_converged = serving.iter().all(|status| {
        status.members.keys().eq(&members)
            && status.accepts_writes()
            && hosts.lineage(status.id) == hosts.lineage(first.id)
            && status.have == first.have
            && status.tentative == 0
            && hosts.final_state(status.id).as_ref() == Some(&state)
    });
    has_converged.then_some((members, state))
}
