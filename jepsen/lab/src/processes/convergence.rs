//! Checks that all members converge to the same state.
//!
//! A linearizable history does not rule out a diverged follower, which may go unnoticed until it
//! becomes leader. This module therefore reads the local state and command order from every node of
//! an idle [`Cluster`], and returns the comparison as a [`Convergence`].
//!
//! States are compared only if all nodes report the same position both before and after the read.
//! In strong mode, the position is the log index. In eventual mode, it is the set of operations
//! that a node has, once all of them are final.
//!
//! The verdict is invalid if the nodes differ in state, command order or command count, or if
//! replaying the commands produces a different state. It is unknown if the nodes do not reach the
//! same position in time, because they may only be slow.

use std::{collections::BTreeMap, fmt, time::Duration};

use sixbells::{StateMachine, VersionVector};
use sixbells_checker::{Explanation, Verdict};
use sixbells_jepsen::internal::{
    machine::{
        digest::digest,
        instrumented::{Answer, Question},
    },
    replay::{Act, Typed},
};
use tokio::time::{Instant, sleep};

use crate::{
    machine::{Command, Workbench},
    processes::{
        client::journal::PROBES,
        cluster::{Cluster, State},
        nemesis::Target,
    },
};

/// The result of comparing the nodes after the writes have stopped.
#[derive(Clone, Debug)]
pub(crate) struct Convergence {
    /// Whether the nodes have the same state.
    pub verdict: Verdict,
    /// The first node's state, or `None` if the nodes did not reach the same position.
    member: Option<MemberSummary>,
}

impl Convergence {
    /// Whether all nodes reached the same position.
    pub(crate) fn reached(&self) -> bool {
        self.member.is_some()
    }

    /// Returns the numbers of all commands, including probes, in the first node's order. Empty if
    /// the nodes did not reach the same position.
    pub(crate) fn all(&self) -> &[u64] {
        self.member.as_ref().map_or(&[], |member| &member.order)
    }

    /// Like [`all`](Self::all), but without the harness's probes.
    pub(crate) fn order(&self) -> Vec<u64> {
        let order = self.member.iter().flat_map(|member| &member.order).copied();
        order.filter(|number| *number < PROBES).collect()
    }

    /// Returns the verdict after also checking that a local replay of the commands produces the
    /// nodes' state.
    ///
    /// Histories with leases are not replayed, because leases depend on cluster time, which only
    /// the log records.
    pub(crate) fn replayed(&self, operations: &[Typed<Workbench>]) -> Verdict {
        let Some(MemberSummary { commands, state_hash: state, order, .. }) = &self.member else {
            return self.verdict.clone();
        };
        let acquires_lease =
            |act: &Act<_>| matches!(act, Act::Write { command: Command::Borrow { .. }, .. });
        if operations.iter().any(|operation| acquires_lease(&operation.act)) {
            return self.verdict.clone();
        }

        let acts: BTreeMap<u64, &Act<Workbench>> =
            operations.iter().map(|operation| (operation.number, &operation.act)).collect();
        let mut machine = Workbench::default();
        for number in order {
            match acts.get(number) {
                Some(Act::Write { command, .. }) => drop(machine.apply(command.clone())),
                _ if *number >= PROBES => drop(machine.apply(Command::Nothing)),
                // No client submitted this command. The state comparison below detects that.
                _ => {}
            }
        }

        if matches!(self.verdict, Verdict::Invalid { .. })
            || digest(sixbells::encode(&machine)) == *state
        {
            return self.verdict.clone();
        }

        let sentence = format!(
            "all nodes have the same state after {commands} commands, but replaying those \
             commands produces a different state"
        );
        Verdict::Invalid { explanation: Explanation { sentence, ..Explanation::default() } }
    }
}

/// How far a member has progressed.
#[derive(Clone, Debug, PartialEq, Eq)]
enum MemberPosition {
    /// In strong mode, the applied log index.
    Log(u64),
    /// In eventual mode, the version vector of the member's operations, all of which are final.
    Final(VersionVector),
}

/// A summary of a member's state at a given position.
#[derive(Clone, Debug, PartialEq, Eq)]
struct MemberSummary {
    position: MemberPosition,
    commands: u64,
    /// A hash of all commands and their responses, in order.
    chain: u64,
    state_hash: u64,
    order: Vec<u64>,
}

/// Waits for the nodes of an idle cluster to catch up, then compares their states.
///
/// # Errors
/// Fails if a client cannot be created.
pub(crate) async fn compare(cluster: &Cluster, within: Duration) -> anyhow::Result<Convergence> {
    let started = Instant::now();
    loop {
        let places = fetch_positions(cluster).await;
        if all_at_same_position(&cluster.nodes(), &places) || started.elapsed() >= within {
            let standings = fetch_summaries(cluster).await?;
            if let Some(verdict) = compare_summaries(&cluster.nodes(), &standings) {
                return Ok(Convergence { verdict, member: standings.into_values().next() });
            }
        }
        if started.elapsed() >= within {
            let limit = within.as_secs();
            let why = format!("the nodes did not converge within {limit} s: {places:?}");
            return Ok(Convergence { verdict: Verdict::Unknown { why }, member: None });
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until all nodes have reached the same position.
///
/// # Errors
/// Fails after `within`, with the position of each node.
pub(crate) async fn at_rest(cluster: &Cluster, within: Duration) -> anyhow::Result<()> {
    let deadline = Instant::now() + within;
    loop {
        let places = fetch_positions(cluster).await;
        if all_at_same_position(&cluster.nodes(), &places) {
            return Ok(());
        }
        let timed_out = Instant::now() >= deadline;
        anyhow::ensure!(!timed_out, "the nodes did not converge: {places:?}");
        sleep(Duration::from_millis(50)).await;
    }
}

/// Whether all nodes have reported the same position.
fn all_at_same_position(nodes: &[u64], positions: &BTreeMap<u64, MemberPosition>) -> bool {
    let first = positions.values().next();
    nodes.iter().all(|node| positions.get(node).is_some_and(|position| Some(position) == first))
}

/// Returns the position of each node that responds and has no tentative operations.
async fn fetch_positions(cluster: &Cluster) -> BTreeMap<u64, MemberPosition> {
    let position = |(node, state): (u64, State)| {
        let position = match state {
            State::Strong(status) => MemberPosition::Log(status.applied?.index),
            State::Eventual(status) if status.tentative == 0 => MemberPosition::Final(status.have),
            State::Eventual(_) => return None,
        };
        Some((node, position))
    };
    cluster.states().await.into_iter().filter_map(position).collect()
}

/// Reads each node's local state, and discards it if the node's position changed meanwhile.
async fn fetch_summaries(cluster: &Cluster) -> anyhow::Result<BTreeMap<u64, MemberSummary>> {
    let before = fetch_positions(cluster).await;
    let mut summaries = BTreeMap::new();
    for (node, member_position) in &before {
        let client = cluster.client_of(*node).await?;
        let summary = client.read_local(Question::Summary).await;
        let order = client.read_local(Question::Order).await;
        if let (Ok(Answer::Summary { position, chain, machine }), Ok(Answer::Order(order))) =
            (summary, order)
        {
            let member_position = member_position.clone();
            let state_hash = digest(machine);
            summaries.insert(
                *node,
                MemberSummary {
                    position: member_position,
                    commands: position,
                    chain,
                    state_hash,
                    order,
                },
            );
        }
    }
    let after = fetch_positions(cluster).await;
    summaries.retain(|node, member| after.get(node) == Some(&member.position));
    Ok(summaries)
}

/// Compares the states, or returns `None` if the nodes are not all at the same position.
fn compare_summaries(nodes: &[u64], summaries: &BTreeMap<u64, MemberSummary>) -> Option<Verdict> {
    let positions = summaries.iter().map(|(node, summary)| (*node, summary.position.clone()));
    let (first, summary) = summaries.first_key_value()?;
    if !all_at_same_position(nodes, &positions.collect()) {
        return None;
    }

    let other = summaries.iter().find(|(_, other)| *other != summary);
    Some(match other {
        None => {
            let operations = usize::try_from(summary.commands).unwrap_or(usize::MAX);
            Verdict::Valid { operations, partitions: 1 }
        }
        Some((node, other)) => {
            let sentence = format!(
                "nodes {first} and {node} have both applied {}, but differ in state or command \
                 order ({} and {} commands)",
                summary.position, summary.commands, other.commands
            );
            let operations = summaries
                .iter()
                .map(|(node, summary)| {
                    let MemberSummary { commands, chain, state_hash: state, .. } = summary;
                    format!(
                        "node {node}: {commands} commands, hash {chain:016x}, state {state:016x}"
                    )
                })
                .collect();
            let explanation = Explanation { sentence, operations, ..Explanation::default() };
            Verdict::Invalid { explanation }
        }
    })
}

impl fmt::Display for MemberPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MemberPosition::Log(index) => write!(f, "the log up to index {index}"),
            MemberPosition::Final(_) => f.write_str("the same operations, all of them final"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(position: u64, commands: u64, state: u64) -> MemberSummary {
        let order = (0..commands).collect();
        MemberSummary {
            position: MemberPosition::Log(position),
            commands,
            chain: 7,
            state_hash: state,
            order,
        }
    }

    #[test]
    fn compares_only_states_at_same_position() {
        let judge = |summaries: &[(u64, MemberSummary)]| {
            compare_summaries(&[1, 2], &summaries.iter().cloned().collect())
                .map(|verdict| verdict.word())
        };
        let one = (1, summary(9, 5, 77));
        let with = |other| [one.clone(), (2, other)];
        assert_eq!(judge(&with(summary(8, 4, 66))), None, "node 2 is behind");
        assert_eq!(judge(&with(summary(9, 5, 77))), Some("valid"));
        assert_eq!(judge(&with(summary(9, 5, 78))), Some("invalid"));
        assert_eq!(judge(&with(summary(9, 4, 77))), Some("invalid"));
        let order = vec![1, 0, 2, 3, 4];
        assert_eq!(judge(&with(MemberSummary { order, ..summary(9, 5, 77) })), Some("invalid"));
        assert_eq!(judge(&[one]), None, "node 2 did not respond");
    }

    /// Members can agree on a wrong state, for example if all of them applied a command twice.
    #[test]
    fn state_that_differs_from_replay_is_invalid() {
        let write = |number| Typed {
            process: 1,
            number,
            node: None,
            invoked: number,
            returned: None,
            act: Act::Write { command: Command::Increment { key: 1, by: 2 }, response: None },
        };
        let verdict_for = |order: &[u64], applied: u64| {
            let mut machine = Workbench::default();
            for _ in 0..applied {
                machine.apply(Command::Increment { key: 1, by: 2 });
            }
            machine.apply(Command::Nothing);
            let state = digest(sixbells::encode(&machine));
            let member = MemberSummary { order: order.to_vec(), ..summary(9, 3, state) };
            let verdict = Verdict::Valid { operations: 3, partitions: 1 };
            Convergence { verdict, member: Some(member) }.replayed(&[write(1), write(2)]).word()
        };
        assert_eq!(verdict_for(&[2, 1, PROBES], 2), "valid");
        assert_eq!(verdict_for(&[2, 1, PROBES], 3), "invalid");
        assert_eq!(verdict_for(&[2, PROBES], 2), "invalid");
        assert_eq!(verdict_for(&[2, 7, PROBES], 2), "invalid", "no client sent 7");
    }
}
