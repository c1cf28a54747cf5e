//! Randomized test that acknowledged commands survive in the final order when clients move between
//! nodes, under crashes, lost responses and clock skew.
//!
//! The model clients follow the real client's rules: retries keep their sequence number, every
//! request carries the client's clock, and a command moves to a new session only if no attempt took
//! effect.

use std::{assert_matches, collections::BTreeMap};

use rand::RngExt;

use super::convergence::{ModelCluster, initial_state};
use crate::{
    command::{
        applier::Outcome,
        proposal::{Proposal, ProposalKind},
    },
    encoding::codec,
    eventual::{log::Operation, propose::Token},
};

#[derive(Default)]
struct ModelClient {
    session: Option<u64>,
    next_sequence: u64,
    clock: Token,
    /// The pending command, and the nodes that have accepted it.
    pending: Option<(Proposal, Vec<(u64, Operation)>)>,
}

/// The combined results of all clients.
#[derive(Default)]
struct ModelClientHistory {
    commands: u64,
    acknowledged: Vec<Operation>,
    unknown: u64,
    session_changes: u64,
}

impl ModelClient {
    /// Returns the pending command, creating one if necessary.
    fn pending_command(&mut self, history: &mut ModelClientHistory) -> Proposal {
        if let Some((proposal, _)) = &self.pending {
            return proposal.clone();
        }
        history.commands += 1;
        let request = u128::from(history.commands);
        let proposal = match self.session {
            None => Proposal::new(request, ProposalKind::OpenSession { sessions_max: 1_000 }, &[]),
            Some(session) => {
                let (sequence, floor) = (self.next_sequence, self.next_sequence);
                self.next_sequence += 1;
                let origin =
                    ProposalKind::Session { session_id: session, sequence, retry_floor: floor };
                Proposal::new(request, origin, &codec::encode(&history.commands))
            }
        };
        self.pending = Some((proposal.clone(), Vec::new()));
        proposal
    }

    fn send_attempt(&mut self, cluster: &mut ModelCluster, history: &mut ModelClientHistory) {
        let proposal = self.pending_command(history);
        let id = cluster.rng.random_range(1..=cluster.nodes.len() as u64);
        let wall = cluster.wall_ms(id);
        let node = cluster.nodes.get_mut(&id).unwrap();
        let attempts = self.pending.as_mut().map(|(_, attempts)| attempts).unwrap();
        if !node.protocol.knows_session(&proposal) {
            if attempts.is_empty() {
                history.session_changes += 1;
                (self.session, self.next_sequence, self.pending) = (None, 0, None);
            }
            return;
        }
        if self.clock.not_ready_reason(&node.protocol, wall, 500).is_none() {
            self.clock.advance_clock_of(&mut node.protocol);
            if let Ok(operation) = node.protocol.accept(proposal, wall).unwrap() {
                node.disk.unsynced.push(operation.clone());
                attempts.push((id, operation));
            }
        }
    }

    /// Completes the pending command if a node has fsynced one of its attempts.
    fn receive_response(&mut self, cluster: &ModelCluster, history: &mut ModelClientHistory) {
        let Some((proposal, attempts)) = &self.pending else { return };
        let durable =
            |(id, operation): &&(u64, Operation)| cluster.nodes[id].disk.synced.contains(operation);
        let Some((id, operation)) = attempts.iter().find(durable) else { return };
        let mut token = Token::default();
        token.observe_protocol(&cluster.nodes[id].protocol);
        self.clock.merge_timestamp(&token);
        match proposal.kind() {
            ProposalKind::OpenSession { .. } => {
                self.session = u64::try_from(proposal.request_id()).ok();
            }
            _ => history.acknowledged.push(operation.clone()),
        }
        self.pending = None;
    }

    /// Stops waiting. The outcome of the command counts as unknown.
    fn give_up(&mut self, history: &mut ModelClientHistory) {
        if self.pending.take().is_some() {
            history.unknown += 1;
        }
    }
}

/// Runs one seed. Reproduce it with `SEED=n cargo test --lib clients -- --ignored`.
fn run(seed: u64, history: &mut ModelClientHistory) {
    let mut cluster = ModelCluster::new(seed, 2 + seed % 4);
    let mut clients: Vec<ModelClient> = (0..3).map(|_| ModelClient::default()).collect();
    for _ in 0..2_000 {
        cluster.step();
        let client = &mut clients[cluster.rng.random_range(0..3)];
        match cluster.rng.random_range(0..40) {
            0..20 => client.send_attempt(&mut cluster, history),
            20..39 => client.receive_response(&cluster, history),
            _ => client.give_up(history),
        }
    }
    cluster.heal();

    let operations = cluster.nodes.values().flat_map(|node| node.disk.synced.iter().cloned());
    let order: BTreeMap<_, _> = operations.map(|o| ((o.timestamp, o.author), o)).collect();
    let (mut state, _) = initial_state();
    let mut outcomes = BTreeMap::new();
    for (key, operation) in order {
        let proposal = Proposal::from_bytes(operation.payload).unwrap();
        let outcome = state.apply(key, &proposal).unwrap();
        outcomes.insert(key, outcome);
    }
    for operation in history.acknowledged.drain(..) {
        let outcome = &outcomes[&(operation.timestamp, operation.author)];
        assert_matches!(
            outcome,
            Outcome::Response(_),
            "seed {seed}: {operation:?} was acknowledged, but its final outcome is {outcome:?}"
        );
    }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn acknowledged_commands_survive_in_final_order() {
    let only = std::env::var("SEED").ok().map(|seed| seed.parse().unwrap());
    let mut history = ModelClientHistory::default();
    for seed in only.map_or(0..30, |seed: u64| seed..seed + 1) {
        println!("SEED={seed} cargo test --lib clients -- --ignored");
        run(seed, &mut history);
    }
    let covered = history.unknown > 0 && history.session_changes > 0;
    assert!(covered || only.is_some(), "the runs must cover unknown outcomes and session changes");
    println!("{} commands, {} renumbered", history.commands, history.session_changes);
}
