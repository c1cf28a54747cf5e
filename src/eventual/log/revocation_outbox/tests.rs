//! Tests which node delivers each revocation notice.

use super::*;
use crate::{command::applier::Outcome, eventual::types::HlcTimestamp};

fn author(node: u64) -> ReplicaId {
    ReplicaId { node, incarnation: 1 }
}

/// Returns a revoked response from `node` to the command identified by `command_id`.
fn revoked_response(
    node: u64,
    sequence: u64,
    command_id: u64,
    is_duplicate: bool,
) -> RevokedResponse {
    let (author, timestamp, command) = (author(node), HlcTimestamp(sequence), Bytes::new());
    let revoked = RevocationNotice {
        number: 0,
        author,
        sequence,
        timestamp,
        command,
        outcome: Outcome::Expired,
    };
    RevokedResponse {
        notice: revoked,
        command_id: command_id.to_le_bytes().to_vec().into(),
        is_duplicate,
    }
}

fn operation_ids(notices: Vec<RevocationNotice>) -> Vec<(u64, u64)> {
    notices.into_iter().map(|notice| (notice.author.node, notice.sequence)).collect()
}

fn record(outbox: &mut RevocationOutbox, revoked: Vec<RevokedResponse>) -> Vec<(u64, u64)> {
    operation_ids(outbox.record(RevocationBatch { revoked, unknown_up_to: VersionVector::new() }).1)
}

/// Changes the members of a cluster that nodes 1 to 4 have founded.
fn change_members(outbox: &mut RevocationOutbox, before: &[u64], after: &[u64]) {
    let founders = EventualMembership::initial((1..=4).map(|node| (node, String::new())).collect());
    let removed = (1..=4).filter(|node| !after.contains(node));
    let next = removed.fold(founders, |members, node| members.without_node(node << 1, node));
    let version_vector = (1..=4).map(|node| (author(node), 9)).collect();
    outbox.on_membership_change(&before.iter().copied().collect(), &next, &version_vector);
}

#[test]
fn retried_command_has_one_notice() {
    let mut outbox = RevocationOutbox::new(2);
    let here = vec![revoked_response(2, 1, 7, false), revoked_response(2, 2, 7, true)];
    assert_eq!(record(&mut outbox, here), [(2, 1)]);
    assert!(outbox.get(author(2), 2).is_some(), "the retry's receipt is revoked too");
    assert_eq!(
        record(
            &mut outbox,
            vec![revoked_response(1, 1, 8, false), revoked_response(2, 3, 8, true)]
        ),
        []
    );
    assert_eq!(
        record(&mut outbox, vec![revoked_response(2, 4, 9, true)]),
        [(2, 4)],
        "only the retry is revoked"
    );
    assert_eq!(
        record(&mut outbox, vec![revoked_response(2, 5, 7, false)]),
        [(2, 5)],
        "the key is reused"
    );
}

#[test]
fn only_successor_takes_over_unacked_notices() {
    for (node, expected) in [(1, vec![(3, 2), (3, 4)]), (2, Vec::new())] {
        let mut outbox = RevocationOutbox::new(node);
        record(
            &mut outbox,
            vec![
                revoked_response(3, 1, 1, false),
                revoked_response(3, 2, 2, false),
                revoked_response(3, 3, 2, true),
            ],
        );
        outbox.state.acked_up_to.insert(author(3), 1);
        assert_eq!(outbox.claim_adopted_notices(), [], "node 3 is a member");
        change_members(&mut outbox, &[1, 2, 3], &[1, 2]);
        let mut taken_over = outbox.claim_adopted_notices();
        record(&mut outbox, vec![revoked_response(3, 4, 4, false)]);
        taken_over.extend(outbox.claim_adopted_notices());
        assert_eq!(operation_ids(taken_over), expected);
    }
}

/// A node can lose power in the middle of a removal.
#[test]
fn unfinished_removal_takes_over_no_notices() {
    let mut outbox = RevocationOutbox::new(2);
    change_members(&mut outbox, &[1, 2, 3, 4], &[2, 3]);
    assert!(outbox.has_unfinished_removal(&[1, 2, 3].into()));
    assert!(!outbox.has_unfinished_removal(&[2, 3].into()));

    outbox.undo_unfinished_removal(&[1, 2, 3].into());
    record(&mut outbox, vec![revoked_response(1, 1, 1, false), revoked_response(4, 1, 2, false)]);
    assert_eq!(operation_ids(outbox.claim_adopted_notices()), [(4, 1)]);
}

#[test]
fn succession_is_transitive() {
    for (node, expected) in [(2, vec![(1, 1), (3, 1)]), (4, Vec::new())] {
        let mut outbox = RevocationOutbox::new(node);
        let revoked = vec![revoked_response(1, 1, 1, false), revoked_response(3, 1, 2, false)];
        record(&mut outbox, revoked);

        change_members(&mut outbox, &[1, 2, 3, 4], &[1, 2, 4]);
        assert_eq!(outbox.claim_adopted_notices(), []);

        change_members(&mut outbox, &[1, 2, 4], &[2, 4]);
        assert_eq!(operation_ids(outbox.claim_adopted_notices()), expected, "node {node}");
    }
}

#[test]
fn readded_member_delivers_its_own_new_notices() {
    let mut outbox = RevocationOutbox::new(1);
    change_members(&mut outbox, &[1, 2, 3], &[1, 2]);
    change_members(&mut outbox, &[1, 2], &[1, 2, 3]);
    let mut new = revoked_response(3, 1, 2, false);
    new.notice.author.incarnation = 2;
    record(&mut outbox, vec![revoked_response(3, 5, 1, false), new]);
    assert_eq!(operation_ids(outbox.claim_adopted_notices()), [(3, 5)]);
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn missing_or_evicted_response_is_unknown() {
    let mut outbox = RevocationOutbox::new(1);
    outbox.mark_remote_unknown(&[(author(1), 5), (author(2), 5)].into());
    let unknown =
        |outbox: &RevocationOutbox, node, sequence| outbox.is_unknown(author(node), sequence);
    assert!(unknown(&outbox, 2, 5) && !unknown(&outbox, 2, 6) && !unknown(&outbox, 1, 5));
    record(
        &mut outbox,
        (1..=NOTICES_MAX as u64 + 2).map(|n| revoked_response(3, n, n, false)).collect(),
    );
    assert!(
        outbox.get(author(3), 2).is_none() && unknown(&outbox, 3, 2) && !unknown(&outbox, 3, 3)
    );
}
