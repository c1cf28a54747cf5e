//! A model of the bootstrap, around the rules in `src/strong/bootstrap/rules.rs`.
//!
//! Three founders poll, commit and found clusters, in every order. Any message can be lost, and a
//! request for a commitment can arrive at any later time, and more than once. At any moment, a node
//! can restart with any peer list, with or without a backup, and on either of two volumes. A volume
//! is never rolled back. `bootstrap(false)` is covered by letting each poll use either value.
//!
//! The search is exhaustive up to two attempts, and two restarts or forced recoveries.
//! `SIXBELLS_ATTEMPTS` and `SIXBELLS_RESTARTS` raise these bounds.
//!
//! Raft is reduced to what the bootstrap sees of it: a node with a log can call any other node as a
//! member, copy its log to a node with the same cluster ID, and be force-recovered. Votes are left
//! to the simulator and the integration tests.

mod state;
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use stateright::{Model, Property};

use self::state::{AttemptRecord, Cluster, NODES, Phase, Process, Settings, State, Volume};
use crate::{
    rules::{self, Coordination, Founder, Poll, Step},
    types::{
        affiliation::{Affiliation, Attempt},
        ids::{ClusterId, DiskId, NodeId},
    },
};

const ONE_HISTORY: &str = "one cluster ID has one history";
const ONE_CLUSTER_PER_DISK: &str = "no disk founds two clusters";
const FOUNDERS_STAY: &str = "a founder keeps the ID of its cluster, unless it is force-recovered";
const RIGHT_BACKUP: &str = "the backup that was present on the lowest node ID is restored";

/// A cluster that begins with a forced recovery has this ID plus its node's.
const RECOVERED_IDS: ClusterId = 100;

/// A part of the protocol that a variant of the model does without. The rules themselves stay as
/// they are: the model skips a call, or falsifies the input that the guard examines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Guard {
    /// Without it, a coordinator reuses the ID that it has stored, and a founder confirms any
    /// attempt with that ID.
    NewIdPerAttempt,
    /// Without it, a commitment moves to any attempt with the same founders.
    OneCommitment,
    /// Without it, a caller that knows a node's disk gives it the caller's cluster ID.
    JoinRespectsCommitment,
    RestorerCoordinates,
    /// Without it, a volume that was started with a backup also starts without one.
    RestoringMarker,
    PollAfterCommitments,
    SameDisksInPoll,
    SameDiskInCommitment,
    ReleaseNeedsCoordinatorDisk,
    ReleaseNeedsOtherId,
    ReleaseIgnoresFork,
    /// Without it, a release can use a report from before the commitment.
    ReleaseNeedsFreshReport,
    OwnReleaseNeedsNoLog,
    OwnReleaseNeedsNoCoordination,
}

#[derive(Clone)]
struct Bootstrap {
    removed: Vec<Guard>,
    /// Whether commitments are ever released.
    has_release: bool,
    attempts_max: usize,
    restarts_max: u8,
}

#[derive(Clone, Debug, PartialEq)]
enum Action {
    Restart(NodeId, Settings),
    /// A node gets the first of two reports.
    Poll {
        node: NodeId,
        peer: NodeId,
    },
    /// A node ends its poll. It gets the report of `peer`, and any other that is missing is lost.
    Decide {
        node: NodeId,
        peer: Option<NodeId>,
        may_bootstrap: bool,
    },
    Begin(NodeId),
    /// A coordinator asks a founder to commit, and gets the reply.
    Collect {
        node: NodeId,
        peer: NodeId,
    },
    /// A coordinator's request times out.
    TimeOut(NodeId),
    /// A request of any attempt arrives, and nobody gets the reply.
    LateRequest {
        attempt: usize,
        to: NodeId,
    },
    Found(NodeId),
    Release(NodeId),
    /// A node with a log connects to an empty one, as to a member.
    Connect {
        from: NodeId,
        to: NodeId,
    },
    ForceRecovery(NodeId),
}

impl Bootstrap {
    fn lacks(&self, guard: Guard) -> bool {
        self.removed.contains(&guard)
    }

    /// Whether a start with `settings` is accepted, and differs from one without a backup.
    fn may_start(&self, state: &State, settings: &Settings) -> bool {
        if settings.has_backup {
            return !state.disk(settings.disk_id).has_log;
        }
        !state.restoring.contains(&settings.disk_id) || self.lacks(Guard::RestoringMarker)
    }

    /// Keeps the first report of a poll, which can be outdated by the time that the second arrives.
    fn poll(&self, state: &mut State, node: NodeId, peer: NodeId) {
        let mut report = state.report(peer, node);
        if !self.lacks(Guard::ReleaseNeedsFreshReport) {
            // `next_step` ignores these, and they would multiply the states.
            report = Founder { cluster_id: 0, is_recovered: false, ..report };
        }

        // Without an attempt to abandon, a poll that can only end in standing by changes nothing.
        let is_outranked = report.has_backup && (peer < node || !state.settings(node).has_backup);
        let stands_by = report.has_log || !report.has_same_peers || is_outranked;
        let process = state.process_mut(node);
        if process.coordination.is_some() || !stands_by || self.lacks(Guard::RestorerCoordinates) {
            process.phase = Phase::Polling(Poll::from([(peer, Some(report))]));
        }
    }

    /// Ends a poll with the report of `last`, and runs `next_step`.
    fn decide(&self, state: &mut State, node: NodeId, last: Option<NodeId>, may_bootstrap: bool) {
        let Phase::Polling(mut poll) = state.processes[&node].phase.clone() else { return };
        for peer in &state.settings(node).peers {
            let responds = *peer == node || Some(*peer) == last;
            poll.entry(*peer).or_insert(responds.then(|| state.report(*peer, node)));
        }

        let process = state.process_mut(node);
        for (peer, report) in poll.iter_mut().filter_map(|(id, it)| Some((id, it.as_mut()?))) {
            report.has_backup &= !self.lacks(Guard::RestorerCoordinates);
            if let Some(coordination) = &process.coordination
                && self.lacks(Guard::SameDisksInPoll)
            {
                report.disk_id = coordination.disks[peer];
            }
        }

        let step = rules::next_step(node, may_bootstrap, &poll, process.coordination.as_ref());
        process.phase = Phase::Polling(Poll::new());
        match step {
            Step::Wait => {}
            Step::StandBy | Step::Forbidden => process.coordination = None,
            Step::Begin(_) if process.coordination.take().is_some() => {}
            Step::Begin(disks) => process.phase = Phase::Beginning(disks),
            Step::Collect => self.continue_collecting(process, others(node, process)),
            Step::Found => process.phase = Phase::Founding,
        }
    }

    fn begin(&self, state: &mut State, node: NodeId, disks: BTreeMap<NodeId, DiskId>) {
        let disk_id = state.settings(node).disk_id;
        let cluster_id = match state.volume(node).cluster_id {
            stored @ 1.. if self.lacks(Guard::NewIdPerAttempt) => stored,
            _ => state.attempts.len() as u64 + 1,
        };
        let attempt = Attempt { cluster_id, coordinator: node, coordinator_disk: disk_id };
        let record =
            AttemptRecord { attempt, disks: disks.clone(), expected_restorer: None, cluster: None };
        state.attempts.push(record);
        state.process_mut(node).phase = Phase::Polling(Poll::new());

        if !self.commit(state, state.attempts.len() - 1, node) {
            state.attempts.pop();
            return;
        }
        let process = state.process_mut(node);
        process.coordination = Some(Coordination { attempt, disks, all_committed: false });
        self.continue_collecting(process, others(node, process));
    }

    fn continue_collecting(&self, process: &mut Process, remaining: BTreeSet<NodeId>) {
        process.phase = match &mut process.coordination {
            Some(_) if !remaining.is_empty() => Phase::Collecting(remaining),
            Some(_) if self.lacks(Guard::PollAfterCommitments) => Phase::Founding,
            coordination => {
                coordination.iter_mut().for_each(|it| it.all_committed = true);
                Phase::Polling(Poll::new())
            }
        };
    }

    fn collect(&self, state: &mut State, node: NodeId, peer: NodeId) -> Option<()> {
        let Process { phase: Phase::Collecting(mut remaining), coordination, .. } =
            state.processes[&node].clone()
        else {
            return None;
        };
        let coordination = coordination?;
        let index = state.attempts.iter().rposition(|it| it.attempt == coordination.attempt)?;

        let has_accepted = self.commit(state, index, peer);
        let mut reply = state.report(peer, node);
        if self.lacks(Guard::SameDiskInCommitment) {
            reply.disk_id = coordination.disks[&peer];
        }
        if has_accepted && coordination.is_commitment(peer, &reply) {
            remaining.remove(&peer);
            self.continue_collecting(state.process_mut(node), remaining);
        } else {
            state.process_mut(node).phase = Phase::Polling(Poll::new());
        }
        Some(())
    }

    /// Asks `node` to commit to the attempt at `index`, and returns whether it has.
    fn commit(&self, state: &mut State, index: usize, node: NodeId) -> bool {
        let founders = state.attempts[index].founders();
        let AttemptRecord { attempt, disks, .. } = state.attempts[index].clone();
        let volume = state.volume(node);
        if self.lacks(Guard::NewIdPerAttempt) && volume.cluster_id == attempt.cluster_id {
            return true;
        }

        let affiliation = match &volume.affiliation {
            Affiliation::Committed(earlier) if self.lacks(Guard::OneCommitment) => {
                let record = state.attempts.iter().find(|it| it.attempt == *earlier);
                let founders = record.map(AttemptRecord::founders).unwrap_or_default();
                Affiliation::CommittedToUnknown { founders }
            }
            affiliation => affiliation.clone(),
        };
        if volume.has_log
            || state.settings(node).peers != founders
            || !rules::may_commit(&affiliation, false, &attempt, &founders)
        {
            return false;
        }

        if volume.affiliation != Affiliation::Committed(attempt) {
            state.store_cluster_id(node, attempt.cluster_id, Affiliation::Committed(attempt));
            let restorer = founders.into_iter().find(|founder| {
                let report = state.report(*founder, node);
                report.has_backup
                    && report.cluster_id == attempt.cluster_id
                    && report.disk_id == disks[founder]
            });
            // A late request can reach another volume, which does not become a founder.
            if state.settings(node).disk_id == disks[&node]
                && state.attempts[index].cluster.is_none()
            {
                state.attempts[index].expected_restorer = restorer;
            }
        }
        true
    }

    fn found(state: &mut State, node: NodeId) -> Option<()> {
        let attempt = state.processes[&node].coordination.as_ref()?.attempt;
        let restorer = state.settings(node).has_backup.then_some(node);
        let record = state.attempts.iter_mut().rfind(|it| it.attempt == attempt)?;
        record.cluster = Some(Cluster { restorer });
        state.store_log(node);
        Some(())
    }

    /// Whether `node` releases its commitment if it reviews it now. An abandoned attempt stays
    /// abandoned, so it changes nothing if the coordinator's report is delayed.
    fn would_release(&self, state: &State, node: NodeId) -> bool {
        let Volume { affiliation: Affiliation::Committed(attempt), has_log, .. } =
            state.volume(node)
        else {
            return false;
        };
        let Process { settings, phase, coordination } = &state.processes[&node];
        let has_log = *has_log && !self.lacks(Guard::OwnReleaseNeedsNoLog);
        if attempt.coordinator_disk == settings.disk_id {
            let coordination =
                coordination.as_ref().filter(|_| !self.lacks(Guard::OwnReleaseNeedsNoCoordination));
            return rules::is_own_abandoned(attempt, settings.disk_id, has_log, coordination);
        }

        let mut report: Founder = match phase {
            Phase::Polling(poll) if self.lacks(Guard::ReleaseNeedsFreshReport) => {
                let earlier = poll.get(&attempt.coordinator).copied().flatten();
                earlier.unwrap_or(state.report(attempt.coordinator, node))
            }
            _ => state.report(attempt.coordinator, node),
        };
        if self.lacks(Guard::ReleaseNeedsCoordinatorDisk) {
            report.disk_id = attempt.coordinator_disk;
        }
        if self.lacks(Guard::ReleaseNeedsOtherId) {
            report.cluster_id = 0;
        }
        report.is_recovered &= !self.lacks(Guard::ReleaseIgnoresFork);
        !state.volume(node).has_log && rules::is_abandoned(attempt, &report)
    }

    fn connect(&self, state: &mut State, from: NodeId, to: NodeId) {
        let cluster_id = state.volume(from).cluster_id;
        if state.volume(to).cluster_id == cluster_id {
            state.store_log(to);
        } else if rules::may_join(&state.volume(to).affiliation)
            || self.lacks(Guard::JoinRespectsCommitment)
        {
            state.store_cluster_id(to, cluster_id, Affiliation::Joined);
        }
    }

    /// Adds the steps of the round that `node` is in.
    fn round_actions(&self, state: &State, node: NodeId, actions: &mut Vec<Action>) {
        let process = &state.processes[&node];
        match &process.phase {
            // Whatever such a node polls, it stands by, which changes nothing.
            Phase::Polling(_)
                if !process.settings.has_backup
                    && process.settings.peers.first() != Some(&node) => {}
            Phase::Polling(poll) => {
                let mut unpolled = others(node, process);
                unpolled.retain(|peer| !poll.contains_key(peer));
                if unpolled.len() == 2 {
                    actions.extend(unpolled.iter().map(|peer| Action::Poll { node, peer: *peer }));
                }
                for peer in unpolled.into_iter().map(Some).chain([None]) {
                    let decide = |may_bootstrap| Action::Decide { node, peer, may_bootstrap };
                    actions.extend([false, true].map(decide));
                }
            }
            Phase::Beginning(_) if state.attempts.len() == self.attempts_max => {}
            Phase::Beginning(_) => actions.push(Action::Begin(node)),
            Phase::Collecting(remaining) => {
                actions.extend(remaining.iter().map(|peer| Action::Collect { node, peer: *peer }));
                actions.push(Action::TimeOut(node));
            }
            Phase::Founding => actions.push(Action::Found(node)),
        }
    }
}

fn others(node: NodeId, process: &Process) -> BTreeSet<NodeId> {
    process.settings.peers.iter().copied().filter(|peer| *peer != node).collect()
}

/// Returns everything that `node` can be started with.
fn all_settings(node: NodeId) -> Vec<Settings> {
    let mut lists = vec![BTreeSet::from(NODES)];
    lists.extend(NODES.map(|companion| BTreeSet::from([node, companion])));

    let mut all = Vec::new();
    for peers in lists {
        for disk_id in [10 * node, 10 * node + 1] {
            let peers = &peers;
            all.extend([false, true].map(|has_backup| Settings {
                disk_id,
                peers: peers.clone(),
                has_backup,
            }));
        }
    }
    all
}

impl Model for Bootstrap {
    type State = State;
    type Action = Action;

    /// All nodes start with the whole list, and any of them may have a backup.
    fn init_states(&self) -> Vec<State> {
        let states = (0..8).map(|backups| {
            let mut state = State::default();
            for node in NODES {
                let has_backup = backups >> (node - 1) & 1 == 1;
                state.start(node, Settings { disk_id: 10 * node, peers: NODES.into(), has_backup });
            }
            state
        });
        states.collect()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for node in NODES {
            if state.restarts < self.restarts_max {
                let mut choices = all_settings(node);
                choices.retain(|settings| self.may_start(state, settings));
                actions.extend(choices.into_iter().map(|settings| Action::Restart(node, settings)));
            }
            if self.has_release && self.would_release(state, node) {
                actions.push(Action::Release(node));
            }

            let volume = state.volume(node);
            if volume.has_log {
                let empty = NODES.into_iter().filter(|to| !state.volume(*to).has_log);
                actions.extend(empty.map(|to| Action::Connect { from: node, to }));
                if !volume.is_recovered && state.restarts < self.restarts_max {
                    actions.push(Action::ForceRecovery(node));
                }
                continue;
            }

            self.round_actions(state, node, actions);
            for (attempt, record) in state.attempts.iter().enumerate() {
                if record.disks.contains_key(&node) && record.attempt.coordinator != node {
                    actions.push(Action::LateRequest { attempt, to: node });
                }
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Restart(node, settings) => {
                state.restarts += 1;
                state.start(node, settings);
            }
            Action::Poll { node, peer } => self.poll(&mut state, node, peer),
            Action::Decide { node, peer, may_bootstrap } => {
                self.decide(&mut state, node, peer, may_bootstrap);
            }
            Action::Begin(node) => {
                let Phase::Beginning(disks) = &last.processes[&node].phase else { return None };
                self.begin(&mut state, node, disks.clone());
            }
            Action::Collect { node, peer } => self.collect(&mut state, node, peer)?,
            Action::TimeOut(node) => state.process_mut(node).phase = Phase::Polling(Poll::new()),
            Action::LateRequest { attempt, to } => drop(self.commit(&mut state, attempt, to)),
            Action::Found(node) => Self::found(&mut state, node)?,
            Action::Release(node) => state.store_cluster_id(node, 0, Affiliation::None),
            Action::Connect { from, to } => self.connect(&mut state, from, to),
            Action::ForceRecovery(node) => {
                state.restarts += 1;
                let cluster_id = RECOVERED_IDS + node;
                let affiliation = Affiliation::Joined;
                let volume = Volume { cluster_id, affiliation, has_log: true, is_recovered: true };
                state.store(node, volume);
            }
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(ONE_HISTORY, |_, state| {
                let mut ids = BTreeSet::new();
                state.clusters().all(|(record, _)| ids.insert(record.attempt.cluster_id))
            }),
            Property::<Self>::always(ONE_CLUSTER_PER_DISK, |_, state| {
                let mut disks = BTreeSet::new();
                state
                    .clusters()
                    .flat_map(|(it, _)| it.disks.values())
                    .all(|disk| disks.insert(disk))
            }),
            Property::<Self>::always(FOUNDERS_STAY, |_, state| {
                state.clusters().all(|(record, _)| {
                    let mut volumes = record.disks.values().map(|disk| state.disk(*disk));
                    volumes.all(|it| it.cluster_id == record.attempt.cluster_id || it.is_recovered)
                })
            }),
            Property::<Self>::always(RIGHT_BACKUP, |_, state| {
                state
                    .clusters()
                    .all(|(record, cluster)| cluster.restorer == record.expected_restorer)
            }),
            Property::<Self>::sometimes(
                "a later attempt restores a backup on all three",
                |_, state| {
                    state.clusters().any(|(record, cluster)| {
                        record.attempt.cluster_id > 1
                            && cluster.restorer == Some(2)
                            && record.disks.len() == 3
                    })
                },
            ),
        ]
    }
}
