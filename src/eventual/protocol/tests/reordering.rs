//! Tests that out-of-order arrival, including retries on different nodes, gives the same state and
//! responses as applying operations in timestamp order.

use std::{collections::BTreeMap, sync::Arc};

use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::SliceRandom};

use super::convergence::initial_state;
use crate::{
    command::proposal::{Proposal, ProposalKind},
    encoding::codec,
    eventual::{
        log::Operation,
        protocol::tentative_log::{AppliedState, TentativeLog},
        types::HlcTimestamp,
    },
    state_checks::state_hash::StateHashes,
    status::eventual::ReplicaId,
};

fn serialize(state: &AppliedState) -> Vec<u8> {
    let mut bytes = Vec::new();
    state.applier.save(&mut bytes).unwrap();
    bytes
}

/// Generates the operations of three clients on three nodes, in timestamp order. If `simple`, there
/// are no retries and all commands commute.
fn operations(rng: &mut SmallRng, simple: bool) -> Vec<(Operation, Proposal)> {
    let mut sequences = BTreeMap::<ReplicaId, u64>::new();
    let mut to_operation = |rng: &mut SmallRng, at: u64, proposal: Proposal| {
        let author = ReplicaId { node: rng.random_range(1..=3), incarnation: 1 };
        let sequence = sequences.entry(author).and_modify(|last| *last += 1).or_insert(1);
        let payload = proposal.bytes().clone();
        let timestamp = HlcTimestamp::from_wall_ms(1_000 + at / 2);
        (Operation { author, sequence: *sequence, timestamp, payload }, proposal)
    };
    let opens = (0..3_u64).map(|id| {
        let open =
            Proposal::new(u128::from(id), ProposalKind::OpenSession { sessions_max: 9 }, &[]);
        to_operation(rng, 2 * id, open)
    });
    let mut all: Vec<_> = opens.collect();
    let (mut next, mut sent) = ([0_u64; 3], Vec::new());
    for at in 10..90_u64 {
        let is_retry = !simple && rng.random_bool(0.05) && !sent.is_empty();
        let proposal = if is_retry {
            Proposal::clone(&sent[rng.random_range(0..sent.len())])
        } else {
            let id = rng.random_range(0..3_usize);
            let sequence = next[id];
            next[id] += 1;
            // Client 0 keeps several commands in flight.
            let retry_floor = if id == 0 { sequence.saturating_sub(3) } else { sequence };
            let key = at.to_le_bytes();
            let kind = match rng.random_bool(0.3) {
                true => ProposalKind::Keyed { key: &key, keys_max: 1_000 },
                false => ProposalKind::Session { session_id: id as u64, sequence, retry_floor },
            };
            let command = if simple || rng.random_bool(0.9) { 3 * at } else { at };
            Proposal::new(u128::from(at), kind, &codec::encode(&command))
        };
        sent.push(proposal.clone());
        all.push(to_operation(rng, 2 * at, proposal));
    }
    all
}

#[test]
fn arrival_order_does_not_affect_state() {
    let (mut applies, mut count) = (0, 0);
    for seed in 0..400 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let simple = seed % 2 == 0;
        let all = operations(&mut rng, simple);
        let tentative_log = || {
            let (state, final_prefix) = initial_state();
            TentativeLog::new(state, final_prefix, Arc::clone(&StateHashes::new(0)))
        };
        let mut expected = tentative_log();
        expected.insert(all.clone()).unwrap();
        let mut actual = tentative_log();
        let mut incoming = all.clone();
        // Open the sessions before shuffling the rest.
        actual.insert(incoming.drain(..3).collect()).unwrap();
        for window in incoming.chunks_mut(12) {
            window.shuffle(&mut rng);
        }
        while !incoming.is_empty() {
            let size = rng.random_range(1..=incoming.len().min(4));
            actual.insert(incoming.drain(..size).collect()).unwrap();
        }
        assert!(serialize(actual.current()) == serialize(expected.current()), "seed {seed}");
        for (Operation { timestamp, author, .. }, _) in &all {
            let outcomes = [&actual, &expected]
                .map(|tentative_log| tentative_log.outcome(*timestamp, *author));
            assert_eq!(outcomes[0], outcomes[1], "seed {seed}");
        }
        if simple {
            applies += actual.stats.applies;
            count += all.len() as u64;
        }
    }
    assert!(10 * applies < 11 * count, "too many replays: {applies} applies for {count} commands");
}

/// Other members, and earlier builds, reach the same count from other checkpoints.
#[test]
fn state_to_hash_has_exactly_the_first_operations() {
    let all = operations(&mut SmallRng::seed_from_u64(1), false);
    let log_of = |count: usize, hash_interval: usize| {
        let (state, final_prefix) = initial_state();
        let mut log =
            TentativeLog::new(state, final_prefix, StateHashes::new(hash_interval as u64));
        log.insert(all[..count].to_vec()).unwrap();
        log
    };

    // There is a checkpoint after 64 operations.
    for count in [1, 63, 64, 65, all.len()] {
        let mut log = log_of(all.len(), count);
        log.finalize_up_to(HlcTimestamp(u64::MAX));
        let mut state = Vec::new();
        log.take_state_to_hash().unwrap().replay().unwrap().save(&mut state).unwrap();
        assert!(state == serialize(log_of(count, 0).current()), "after {count} operations");
    }
}
