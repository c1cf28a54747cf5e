//! Tests of the node's safety checks. Each test fails if the check that it covers is removed.

use crate::{
    command::{
        applier::{Applier, Outcome},
        proposal::{Proposal, ProposalKind},
        test_machine::Sum,
        version::ClusterVersion,
    },
    encoding::{codec, payload::Encoding},
    error::{Error, ErrorCode},
    eventual::{
        log::{
            FinalityRecord, LoadedLog, LogMetadata, Operation,
            response::{LoggedResponse, TentativeResponse},
        },
        propose::Token,
        protocol::{
            BootstrapPermit, PeerHandshake, ProtocolConfig, ProtocolState,
            backlog::Volume,
            tentative_log::{AppliedState, FinalPrefix},
        },
        types::{HlcTimestamp, SyncDigest},
    },
    machine::{At, StateMachine, erased::TypedMachine},
    status::eventual::ReplicaId,
    types::time::Time,
};

/// The initial time of all clocks.
pub(super) const NOW: u64 = 1_000_000;

const AHEAD_MAX_MS: u64 = 500;

fn empty_state() -> AppliedState {
    AppliedState { applier: Applier::new(TypedMachine::<Sum>::boxed()), op_count: 0 }
}

/// Returns a node with an empty disk in a cluster of `members` nodes.
fn new_node(author: ReplicaId, members: u64, tentative_max: usize) -> ProtocolState {
    let loaded = LoadedLog { incarnation: author.incarnation, ..LoadedLog::default() };
    let protocol_config = ProtocolConfig {
        backlog_max: Volume::of_count(tentative_max),
        clock_skew_max_ms: 500,
        state_hash_entries: 0,
    };
    let (members, initial) = ((1..=members).collect(), (empty_state(), FinalPrefix::default()));
    let mut protocol =
        ProtocolState::open(author.node, author.node, &members, protocol_config, initial, loaded)
            .unwrap();
    members.iter().for_each(|member| protocol.peers_mut().record_reachability(*member, true));
    protocol
}

/// Returns nodes that have exchanged digests and are ready for writes.
pub(super) fn nodes<const N: usize>(tentative_max: usize) -> [ProtocolState; N] {
    let mut node = 0;
    let mut all = [(); N].map(|()| {
        node += 1;
        new_node(ReplicaId { node, incarnation: 1 }, N as u64, tentative_max)
    });
    let digests = all.each_mut().map(|protocol| protocol.next_digest(NOW));
    for protocol in &mut all {
        for digest in &digests {
            protocol.record_clock_sample(digest.node_id, NOW, NOW, NOW);
            protocol.on_digest(digest.clone()).unwrap();
        }
        protocol.raise_ceiling(HlcTimestamp::from_wall_ms(2 * NOW));
    }
    all
}

/// Finalizes as much as possible, as if the finality record had been fsynced.
fn finalize(protocol: &mut ProtocolState) {
    if let Some(finality) = protocol.next_finality() {
        protocol.finalize(finality);
    }
}

fn deliver_digest(protocol: &mut ProtocolState, digest: SyncDigest) {
    protocol.on_digest(digest).unwrap();
    finalize(protocol);
}

/// Stores the durable operations of `from` on `to`, without telling `from`.
fn replicate(from: &mut ProtocolState, to: &mut ProtocolState) {
    to.receive(from.next_batch_for(to.author().node, usize::MAX)).unwrap();
    to.arrivals.mark_durable(to.arrivals.count());
}

/// Returns the handshake response of `peer`.
fn handshake_of(peer: &ProtocolState) -> PeerHandshake {
    PeerHandshake {
        author: peer.author(),
        disk_id: peer.disk_id,
        app_version: None,
        has_cluster_id: false,
        op_counts: Vec::new(),
        version_vector: peer.version_vector().clone(),
    }
}

pub(super) fn accept(protocol: &mut ProtocolState, wall_ms: u64) -> Result<Operation, Error> {
    let accepted = accept_unsynced(protocol, wall_ms);
    protocol.arrivals.mark_durable(protocol.arrivals.count());
    accepted
}

fn accept_unsynced(protocol: &mut ProtocolState, wall_ms: u64) -> Result<Operation, Error> {
    let key = protocol.arrivals.count().to_le_bytes();
    let kind = ProposalKind::Keyed { key: &key, keys_max: 100 };
    protocol.accept(Proposal::new(1, kind, &codec::encode(&1_u64)), wall_ms).unwrap()
}

/// A node must have every operation in a session's token before it serves that session.
#[test]
fn token_requires_all_its_operations() {
    let [mut local, mut remote] = nodes(100);
    let mut token = Token::default();
    let first = accept(&mut local, NOW).unwrap();
    let second = accept(&mut local, NOW).unwrap();
    token.observe_protocol(&local);
    let missing = |remote: &ProtocolState| token.not_ready_reason(remote, NOW, AHEAD_MAX_MS);
    assert_eq!(missing(&local), None);
    assert!(missing(&remote).unwrap().contains("operation 2 of node 1"));
    remote.receive(vec![first]).unwrap();
    assert!(missing(&remote).unwrap().contains("operation 2 of node 1"));
    remote.receive(vec![second]).unwrap();
    assert_eq!(missing(&remote), None);
}

/// A node whose disk was rolled back can have an author's latest run without its earlier ones.
#[test]
fn token_requires_its_folded_operations_but_not_their_finality() {
    let [mut local, mut lagging] = nodes(100);
    let template = accept(&mut nodes::<1>(100)[0], NOW).unwrap();
    let runs = Vec::from_iter((1..=8).map(|run| Operation {
        author: ReplicaId { node: 2, incarnation: 10 + run },
        timestamp: HlcTimestamp::from_wall_ms(NOW + run),
        ..template.clone()
    }));
    local.receive(runs.clone()).unwrap();
    let final_up_to = HlcTimestamp::from_wall_ms(NOW + 8);
    local.finalize(FinalityRecord { final_up_to, ..FinalityRecord::default() });

    let mut token = Token::default();
    token.observe_protocol(&local);
    assert_eq!(local.summarize_history().1.len(), 1, "only the last run is listed");

    lagging.receive(runs[1..].to_vec()).unwrap();
    let missing = token.not_ready_reason(&lagging, NOW, AHEAD_MAX_MS);
    assert!(missing.unwrap().contains("final operations"));
    lagging.receive(runs[..1].to_vec()).unwrap();
    assert_eq!(token.not_ready_reason(&lagging, NOW, AHEAD_MAX_MS), None);
}

/// If the delayed request counted, two members could each rely on the other's copy and both leave.
#[test]
fn delayed_request_does_not_end_draining() {
    let [mut local, mut remote] = nodes(100);
    let delayed = remote.next_digest(NOW);
    local.on_request_digest(remote.next_digest(NOW), true).unwrap();
    local.on_request_digest(delayed, false).unwrap();
    assert!(local.peers().is_draining(2));
    let mut restarted = new_node(ReplicaId { node: 2, incarnation: 9 }, 2, 100);
    local.on_request_digest(restarted.next_digest(NOW), false).unwrap();
    assert!(!local.peers().is_draining(2));
}

/// A client must not spread one node's wrong clock to other nodes. Only replicated operations can
/// move the HLC that far.
#[test]
fn token_far_in_future_is_not_served() {
    let [mut skewed, mut local] = nodes(100);
    let hour = 3_600_000;
    skewed.raise_ceiling(HlcTimestamp::from_wall_ms(NOW + 2 * hour));
    let future_op = accept(&mut skewed, NOW + hour).unwrap();
    let mut full_token = Token::default();
    full_token.observe_protocol(&skewed);
    // A client without a causal session carries only the timestamp.
    let mut token = Token::default();
    token.merge_timestamp(&full_token);
    let missing = token.not_ready_reason(&local, NOW, AHEAD_MAX_MS).unwrap();
    assert!(missing.contains("3600000 ms ahead"), "{missing}");
    assert_eq!(
        token.not_ready_reason(&local, NOW + hour - AHEAD_MAX_MS, AHEAD_MAX_MS),
        None,
        "near enough"
    );
    local.receive(vec![future_op]).unwrap();
    assert_eq!(token.not_ready_reason(&local, NOW, AHEAD_MAX_MS), None, "the HLC has caught up");
}

/// A node whose clock is ahead of the majority clamps its timestamps to the allowed skew.
#[test]
fn fast_clock_is_clamped_to_max_skew() {
    for (by_ms, stamped_ms) in [(400, 400), (500, 500), (3_600_000, 500)] {
        let [_, mut ahead, _] = nodes(100);
        ahead.on_clock_step(NOW, u64::cast_signed(by_ms));
        for node in [1, 3] {
            ahead.record_clock_sample(node, NOW, NOW + by_ms, NOW + by_ms);
        }
        let operation = accept(&mut ahead, NOW + by_ms).unwrap();
        assert_eq!(operation.timestamp.wall_ms(), NOW + stamped_ms);
    }
}

/// Nothing becomes final while a member is unreachable, so a limit must bound memory use.
#[test]
fn tentative_operations_are_limited() {
    let [mut local, mut peer] = nodes(2);
    accept(&mut local, NOW).unwrap();
    accept(&mut local, NOW).unwrap();
    let error = accept(&mut local, NOW).unwrap_err();
    assert!(error.is_definite() && error.to_string().contains("node 2"), "{error}");
    assert_eq!(local.tentative().len(), 2);
    replicate(&mut local, &mut peer);
    deliver_digest(&mut local, peer.next_digest(NOW + 10));
    local.next_digest(NOW + 10);
    deliver_digest(&mut local, peer.next_digest(NOW + 11));
    accept(&mut local, NOW + 12).unwrap();
}

/// A session is unknown on other nodes until the operation that opened it arrives.
#[test]
fn session_is_unknown_until_replicated() {
    let [mut local, mut remote] = nodes(100);
    let open = Proposal::new(77, ProposalKind::OpenSession { sessions_max: 9 }, &[]);
    let opened = local.accept(open, NOW).unwrap().unwrap();
    let kind = ProposalKind::Session { session_id: 77, sequence: 0, retry_floor: 0 };
    let command = Proposal::new(78, kind, &codec::encode(&1_u64));
    assert!(local.knows_session(&command) && !remote.knows_session(&command));
    remote.receive(vec![opened]).unwrap();
    assert!(remote.knows_session(&command));
}

/// A single node receives no digests, but must still finalize its operations.
#[test]
fn single_node_finalizes_durable_operations() {
    let [mut single] = nodes::<1>(10);
    accept_unsynced(&mut single, NOW).unwrap();
    single.close_timestamp(NOW + 10);
    finalize(&mut single);
    assert_eq!(single.tentative().len(), 1, "what is not synced could still be lost");
    single.arrivals.mark_durable(single.arrivals.count());
    single.close_timestamp(NOW + 10);
    finalize(&mut single);
    assert_eq!(single.tentative().len(), 0);
}

/// A peer with a fast clock can close an operation's timestamp before that operation is fsynced.
#[test]
fn unsynced_operation_is_not_finalized() {
    let [mut one, mut two] = nodes::<2>(10);
    two.receive(vec![accept_unsynced(&mut one, NOW).unwrap()]).unwrap();
    two.arrivals.mark_durable(1);
    let closed = two.next_digest(NOW + 400);
    one.next_digest(NOW + 400);
    deliver_digest(&mut one, closed.clone());
    assert_eq!(one.tentative().len(), 1, "a stable read would show a write that a crash can undo");
    one.arrivals.mark_durable(one.arrivals.count());
    deliver_digest(&mut one, closed);
    assert_eq!(one.tentative().len(), 0);
}

/// Node 1 replicates a write to node 2, then loses its disk. Node 2's fsync stalls, so no digest
/// includes the write. Node 3 must not finalize past it.
#[test]
fn closed_timestamp_stays_below_unsynced_operations() {
    let [mut one, mut two, mut three] = nodes::<3>(10);
    let written = accept(&mut one, NOW).unwrap();
    accept(&mut three, NOW + 5).unwrap();
    replicate(&mut three, &mut two);
    two.receive(vec![written.clone()]).unwrap();
    let mut restarted = new_node(ReplicaId { node: 1, incarnation: 9 }, 3, 10);
    replicate(&mut three, &mut restarted);
    for other in [&mut two, &mut three] {
        deliver_digest(&mut restarted, other.next_digest(NOW + 10));
    }
    restarted.raise_ceiling(HlcTimestamp::from_wall_ms(2 * NOW));
    for other in [&mut restarted, &mut two] {
        deliver_digest(&mut three, other.next_digest(NOW + 20));
    }
    assert_eq!(three.tentative().len(), 1, "the write of node 1 comes before it");
    two.arrivals.mark_durable(two.arrivals.count());
    three.receive(vec![written]).unwrap();
    three.arrivals.mark_durable(three.arrivals.count());
    replicate(&mut three, &mut restarted);
    deliver_digest(&mut three, restarted.next_digest(NOW + 30));
    deliver_digest(&mut three, two.next_digest(NOW + 30));
    assert_eq!(three.tentative().len(), 0);
}

/// A node announces an operation and crashes before the fsync. Only a new incarnation tells its
/// peers to stop waiting for that operation; otherwise finality would stall forever.
#[test]
fn operation_lost_in_crash_does_not_stall_finality() {
    for (incarnation, finalizes) in [(9, true), (1, false)] {
        let [mut one, mut two] = nodes::<2>(10);
        accept(&mut two, NOW).unwrap();
        accept_unsynced(&mut one, NOW).unwrap();
        deliver_digest(&mut two, one.next_digest(NOW + 1));
        let mut restarted = new_node(ReplicaId { node: 1, incarnation }, 2, 10);
        replicate(&mut two, &mut restarted);
        deliver_digest(&mut restarted, two.next_digest(NOW + 1));
        restarted.record_clock_sample(2, NOW, NOW, NOW);
        restarted.raise_ceiling(HlcTimestamp::from_wall_ms(2 * NOW));
        two.next_digest(NOW + 9);
        deliver_digest(&mut two, restarted.next_digest(NOW + 9));
        assert_eq!(two.tentative().len() == 0, finalizes, "incarnation {incarnation}");
    }
}

/// A node restarts with a rolled-back disk and a slow clock. It must learn its old closed timestamp
/// from a peer, so that new writes are not ordered before final ones.
#[test]
fn rolled_back_node_relearns_closed_timestamp() {
    let [mut one, mut two] = nodes::<2>(10);
    let closed = one.next_digest(NOW + 400).closed_timestamp;
    accept(&mut two, NOW + 300).unwrap();
    two.next_digest(NOW + 500);
    deliver_digest(&mut two, one.next_digest(NOW + 400));
    assert_eq!(two.highest_closed_by(1), closed, "even if it is still pending");
    let [mut restarted, _] = nodes::<2>(10);
    restarted.observe_timestamp(two.highest_closed_by(1));
    assert!(accept(&mut restarted, NOW).unwrap().timestamp > closed);
}

/// When a slow disk lets the HLC reach its ceiling, writes wait for the next ceiling instead of
/// failing.
#[test]
fn write_waits_for_ceiling() {
    let [mut one, _] = nodes::<2>(10);
    assert!(one.write_blocker(NOW).is_none());
    assert!(one.write_blocker(2 * NOW).is_some());
    assert!(accept(&mut one, 2 * NOW).unwrap_err().to_string().contains("clock state"));
    one.raise_ceiling(HlcTimestamp::from_wall_ms(2 * NOW + 1_000));
    assert!(one.write_blocker(2 * NOW).is_none());
    accept(&mut one, 2 * NOW).unwrap();
}

/// If two nodes have different `peers`, one could finalize without a member that it does not know.
#[test]
fn digest_with_different_membership_is_rejected() {
    let [mut one, _] = nodes::<2>(10);
    let [_, mut two, mut three] = nodes::<3>(10);
    let error = one.check_same_members(&two.next_digest(NOW)).unwrap_err().to_string();
    assert!(error.contains("node 2 are 1, 2 and 3, but this node has 1 and 2"), "{error}");
    assert!(
        one.check_same_members(&three.next_digest(NOW)).is_err(),
        "node 3 is not a member here"
    );
    three.check_same_members(&two.next_digest(NOW)).unwrap();
    two.check_same_members(&one.next_digest(NOW)).unwrap_err();
}

/// The final state must reuse checkpoints instead of applying every operation a second time.
#[test]
fn finalization_does_not_reapply_operations() {
    let mut single = new_node(ReplicaId { node: 1, incarnation: 1 }, 1, 10_000);
    single.raise_ceiling(HlcTimestamp::from_wall_ms(2 * NOW));
    for ms in 0..1_000 {
        accept(&mut single, NOW + ms).unwrap();
        single.close_timestamp(NOW + ms + 1);
        finalize(&mut single);
    }
    assert_eq!((single.tentative().len(), single.tentative().final_count()), (0, 1_000));
    assert!(single.tentative().stats.applies <= 1_000, "{:?}", single.tentative().stats);
    let (state, final_prefix) = single.final_state().unwrap();
    let sum = state.applier.query(&codec::encode(&())).unwrap();
    assert_eq!((codec::decode::<u64>(&sum).unwrap(), state.op_count), (1_000, 1_000));
    assert_eq!(final_prefix.covered.values().sum::<u64>(), 1_000);
    assert_eq!(single.tentative().stats.applies, 1_000);
}

/// If a snapshot omits an operation below its frontier, a member has violated its closed timestamp.
#[test]
fn snapshot_missing_earlier_operation_is_rejected() {
    let [mut one, _] = nodes::<2>(10);
    let written = accept(&mut one, NOW).unwrap();
    let end = (HlcTimestamp::from_wall_ms(NOW + 100), ReplicaId { node: 2, incarnation: 1 });
    let final_prefix = FinalPrefix { frontier: Some(end), covered: [(end.1, 1)].into() };
    let error = one
        .install_snapshot(AppliedState { op_count: 1, ..empty_state() }, final_prefix)
        .unwrap_err()
        .to_string();
    assert!(error.contains(&written.timestamp.to_string()), "{error}");
    let final_prefix =
        FinalPrefix { frontier: Some(end), covered: [(end.1, 1), (written.author, 1)].into() };
    one.install_snapshot(AppliedState { op_count: 2, ..empty_state() }, final_prefix).unwrap();
}

/// A stale digest can make a peer send an unnecessary snapshot. Installing it would hide the
/// revocations of local responses.
#[test]
fn redundant_snapshot_is_not_installed() {
    let [mut one, _] = nodes::<2>(10);
    let written = accept(&mut one, NOW).unwrap();
    let frontier = Some((written.timestamp, written.author));
    let mut final_prefix = FinalPrefix { frontier, covered: [(written.author, 1)].into() };
    assert!(!one.should_install(1, &final_prefix));
    final_prefix.covered.insert(ReplicaId { node: 2, incarnation: 1 }, 1);
    assert!(one.should_install(2, &final_prefix));
}

/// A command from a newer application version must not stop older nodes from replicating.
#[test]
fn undecodable_command_is_retained_and_relayed() {
    let [mut old, mut new, mut third] = nodes::<3>(10);
    let before = accept(&mut new, NOW).unwrap();
    let kind = ProposalKind::Keyed { key: b"gift", keys_max: 9 };
    let undecodable = new.accept(Proposal::new(2, kind, b"gift"), NOW + 1).unwrap().unwrap();
    new.arrivals.mark_durable(new.arrivals.count());
    old.receive(vec![before, undecodable.clone()]).unwrap();
    old.arrivals.mark_durable(old.arrivals.count());
    let error = accept(&mut old, NOW + 2).unwrap_err();
    assert!(error.is_definite() && error.to_string().contains("node 2"), "{error}");
    assert!(old.read_blocker().is_some(), "reads would miss the later operations");
    deliver_digest(&mut old, third.next_digest(NOW + 9));
    assert!(old.next_batch_for(3, 1 << 20).contains(&undecodable));
    replicate(&mut old, &mut third);
    for other in [&mut new, &mut third] {
        deliver_digest(&mut old, other.next_digest(NOW + 50));
    }
    old.close_timestamp(NOW + 50);
    finalize(&mut old);
    assert_eq!(
        (old.tentative().final_count(), old.tentative().len()),
        (1, 1),
        "what came before it is final"
    );
}

/// Sums prices, and adds a fee from version 2. `GUARDED` gates the fee on `At::release`.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
struct Priced<const RELEASE: u32, const GUARDED: bool>(u64);

impl<const RELEASE: u32, const GUARDED: bool> StateMachine for Priced<RELEASE, GUARDED> {
    const RELEASE: u32 = RELEASE;
    const ENCODING: Encoding = Encoding::Bincode;
    type Command = u64;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, n: u64) -> u64 {
        self.apply_at(n, &At::default())
    }

    fn apply_at(&mut self, n: u64, at: &At) -> u64 {
        let costs = if GUARDED { at.release() >= 2 } else { RELEASE >= 2 };
        self.0 += n + u64::from(costs);
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

/// Replays a log from application version 1 with three final commands that sum to 3, preceded by a
/// version operation for each of `agreed_app_versions`. Returns the resulting sum, or the sequence
/// number of the first response that changed.
fn replay_log<S: StateMachine>(
    initial_app_version: u32,
    agreed_app_versions: &[u32],
) -> Result<u64, u64> {
    replay_log_with::<S>(initial_app_version, agreed_app_versions, |outcome| LoggedResponse {
        response: TentativeResponse::from_outcome(outcome),
        app_version: Some(1),
    })
}

fn replay_log_with<S: StateMachine>(
    initial_app_version: u32,
    agreed_app_versions: &[u32],
    to_logged: impl Fn(&Outcome) -> LoggedResponse,
) -> Result<u64, u64> {
    let author = ReplicaId { node: 1, incarnation: 1 };
    let sum = |n: u64| Outcome::Response(codec::encode(&n).into());
    let (mut operations, mut responses) = (Vec::new(), std::collections::BTreeMap::new());
    let mut add = |proposal: Proposal, outcome: Outcome| {
        let sequence = operations.len() as u64 + 1;
        let timestamp = HlcTimestamp(sequence);
        operations.push(Operation { author, sequence, timestamp, payload: proposal.into_bytes() });
        responses.insert((author, sequence), to_logged(&outcome));
    };
    for app_version in agreed_app_versions {
        let version = ClusterVersion::with_agreed_app_version(Encoding::Bincode, *app_version);
        add(Proposal::new(1, ProposalKind::SetVersion(version), &[]), Outcome::NoResult);
    }
    for n in 1..=3 {
        let key = [n];
        let kind = ProposalKind::Keyed { key: &key, keys_max: 9 };
        add(Proposal::new(1, kind, &codec::encode(&1_u64)), sum(n.into()));
    }
    let finality = FinalityRecord { final_up_to: HlcTimestamp(99), ..FinalityRecord::default() };
    let metadata = LogMetadata { finality, ceiling: HlcTimestamp(99), ..LogMetadata::default() };
    let loaded = LoadedLog {
        incarnation: 2,
        previous_incarnation: 1,
        metadata,
        operations,
        responses,
        ..LoadedLog::default()
    };
    let protocol_config = ProtocolConfig {
        backlog_max: Volume::of_count(9),
        clock_skew_max_ms: 500,
        state_hash_entries: 0,
    };
    let state = AppliedState {
        applier: Applier::new_eventual(TypedMachine::<S>::boxed(), initial_app_version),
        op_count: 0,
    };
    let opened = ProtocolState::open(
        1,
        1,
        &[1].into(),
        protocol_config,
        (state, FinalPrefix::default()),
        loaded,
    );
    let mut protocol = opened.unwrap();
    if let Some((_, sequence)) = protocol.changed_response() {
        return Err(sequence);
    }
    let (state, _) = protocol.final_state().unwrap();
    Ok(codec::decode(&state.applier.query(&codec::encode(&())).unwrap()).unwrap())
}

/// An upgrade must not change the final state by replaying old commands with new behaviour.
#[test]
fn replay_uses_original_application_version() {
    assert_eq!(replay_log::<Priced<1, true>>(1, &[]), Ok(3));
    assert_eq!(replay_log::<Priced<2, true>>(1, &[]), Ok(3), "the initial version applies");
    assert_eq!(replay_log::<Priced<2, true>>(2, &[1]), Ok(3), "the agreed version applies");
    assert_eq!(replay_log::<Priced<2, false>>(1, &[1]), Err(2), "the fee is not gated");
    assert!(replay_log::<Priced<2, true>>(2, &[]).is_err(), "startup would try version 1 next");
}

/// Adding a field to a response changes its hash. An upgraded node must not report that.
#[test]
fn response_hash_from_another_version_is_not_compared() {
    let hashed = |app_version| {
        move |_: &Outcome| LoggedResponse { response: TentativeResponse::Hash(7), app_version }
    };
    assert_eq!(replay_log_with::<Priced<2, true>>(1, &[1], hashed(Some(1))), Ok(3));
    assert!(replay_log_with::<Priced<1, true>>(1, &[1], hashed(Some(1))).is_err());
    assert!(
        replay_log_with::<Priced<1, true>>(1, &[], hashed(None)).is_err(),
        "without a logged version, hashes must match"
    );
}

/// Late operations that commute with the later ones need no rollback.
#[test]
fn commuting_operations_are_not_replayed() {
    let [mut one, mut two] = [1, 2].map(|node| {
        let loaded = LoadedLog { incarnation: 1, ..LoadedLog::default() };
        let protocol_config = ProtocolConfig {
            backlog_max: Volume::of_count(9_999),
            clock_skew_max_ms: 500,
            state_hash_entries: 0,
        };
        let state =
            AppliedState { applier: Applier::new(TypedMachine::<Tally>::boxed()), op_count: 0 };
        let initial = (state, FinalPrefix::default());
        let mut one =
            ProtocolState::open(node, node, &[1, 2].into(), protocol_config, initial, loaded)
                .unwrap();
        one.peers_mut().record_reachability(3 - node, true);
        one
    });
    for _ in 0..2 {
        let digest = two.next_digest(NOW);
        one.record_clock_sample(2, NOW, NOW, NOW);
        deliver_digest(&mut one, digest);
        std::mem::swap(&mut one, &mut two);
    }
    one.raise_ceiling(HlcTimestamp::from_wall_ms(2 * NOW));
    two.raise_ceiling(HlcTimestamp::from_wall_ms(2 * NOW));
    let add = |protocol: &mut ProtocolState, ms: u64| {
        let key = ms.to_le_bytes();
        let kind = ProposalKind::Keyed { key: &key, keys_max: 9_999 };
        let one = Proposal::new(1, kind, &codec::encode(&1_u64));
        let added = protocol.accept(one, NOW + ms).unwrap().unwrap();
        protocol.arrivals.mark_durable(protocol.arrivals.count());
        added
    };
    for ms in (0..1_000).step_by(4) {
        let both = [add(&mut one, ms), add(&mut one, ms + 2)];
        let late = add(&mut two, ms + 1);
        one.receive(vec![late]).unwrap();
        two.receive(both.to_vec()).unwrap();
        one.arrivals.mark_durable(one.arrivals.count());
        two.arrivals.mark_durable(two.arrivals.count());
    }
    for protocol in [&one, &two] {
        let (stats, all) = (protocol.tentative().stats, protocol.arrivals.count());
        assert!(stats.applies <= all + all / 5 && stats.rollbacks == 0, "{stats:?} for {all}");
        let sum = protocol.tentative().current().applier.query(&codec::encode(&())).unwrap();
        assert_eq!(codec::decode::<u64>(&sum).unwrap(), all);
    }
}

/// A counter with no response, so that all its commands commute.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
struct Tally(u64);

impl StateMachine for Tally {
    const ENCODING: Encoding = Encoding::Bincode;
    type Command = u64;
    type Response = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, n: u64) {
        self.0 += n;
    }

    fn commutes(_: &u64, _: &u64) -> bool {
        true
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

/// A node whose data directory was rolled back must report how many operations were lost.
#[test]
fn rolled_back_disk_reports_lost_operations() {
    let [_, mut two] = nodes::<2>(10);
    let lost = ReplicaId { node: 1, incarnation: 5 };
    let digest_with = |count| SyncDigest {
        last_local_op: (lost, count),
        ..new_node(lost, 2, 9).next_digest(NOW)
    };
    // Node 1 announced seven operations, of which only two were replicated.
    deliver_digest(&mut two, digest_with(7));
    assert!(two.peers().op_counts_of(1).contains(&(lost, 7)));
    let loaded = LoadedLog { incarnation: 9, previous_incarnation: 4, ..LoadedLog::default() };
    let protocol_config = ProtocolConfig {
        backlog_max: Volume::of_count(9),
        clock_skew_max_ms: 500,
        state_hash_entries: 0,
    };
    let mut copy = ProtocolState::open(
        1,
        1,
        &[1, 2].into(),
        protocol_config,
        (empty_state(), FinalPrefix::default()),
        loaded,
    )
    .unwrap();
    let handshake = |op_counts, version_vector| PeerHandshake {
        author: ReplicaId { node: 2, incarnation: 1 },
        disk_id: 2,
        app_version: Some(0),
        has_cluster_id: true,
        op_counts,
        version_vector,
    };
    copy.on_handshake(2, handshake(Vec::new(), [].into())).unwrap();
    assert_eq!(copy.ops_lost_to_rollback(), None, "no peer knows a later incarnation");
    deliver_digest(&mut copy, two.next_digest(NOW));
    copy.on_handshake(2, handshake(vec![(lost, 7)], [(lost, 2)].into())).unwrap();
    assert_eq!(copy.ops_lost_to_rollback(), Some(5));

    // The run in which the copy was made, a run above the current one, and one on a replaced disk.
    for (incarnation, replicated, expected) in
        [(4, 2, Some(5)), (4, 0, None), (12, 2, Some(5)), (1 << 60, 2, None)]
    {
        let run = ReplicaId { node: 1, incarnation };
        copy.reported_op_counts.clear();
        copy.on_handshake(2, handshake(vec![(run, 7)], [(run, replicated)].into())).unwrap();
        assert_eq!(copy.ops_lost_to_rollback(), expected, "{run}");
    }
}

/// Returns the handshake response of node 2 on the disk `disk_id`.
fn handshake_on_disk(disk_id: u64) -> PeerHandshake {
    let peer = new_node(ReplicaId { node: 2, incarnation: disk_id << 50 }, 2, 100);
    PeerHandshake { disk_id, ..handshake_of(&peer) }
}

/// Lets node 2 ask to join on the disk `disk_id`, and makes any record durable.
fn join_on_disk(local: &mut ProtocolState, disk_id: u64) -> Result<(), Error> {
    let handshake = handshake_on_disk(disk_id);
    let author = handshake.author;
    local.on_handshake(2, handshake)?;
    assert_eq!(local.on_record_disk_request(author), Ok(disk_id));
    if let Some(record) = local.next_finality() {
        local.finalize(record);
    }
    Ok(())
}

#[test]
fn id_belongs_to_the_first_disk_that_asks_to_join() {
    let [mut local, _] = nodes(100);
    local.on_handshake(2, handshake_on_disk(20)).unwrap();
    assert_eq!(local.next_finality(), None, "a handshake alone is not recorded");

    join_on_disk(&mut local, 21).unwrap();
    assert_eq!(join_on_disk(&mut local, 22).unwrap_err().code(), ErrorCode::OtherDisk);
    assert_eq!(local.recorded_disk(2), Some(21));
    local.on_handshake(2, handshake_on_disk(21)).unwrap();
}

/// Such a build listed a retired disk until its notices had a successor.
#[test]
fn disk_that_an_earlier_build_has_retired_stays_refused_and_is_no_record() {
    let [mut local, _] = nodes(100);
    local.finalize(FinalityRecord {
        final_up_to: HlcTimestamp(0),
        disk_ids: [(2, 21)].into(),
        retired_disk_ids: [21].into(),
    });

    assert!(join_on_disk(&mut local, 21).is_err());
    join_on_disk(&mut local, 22).unwrap();
    assert_eq!(local.recorded_disk(2), Some(22));
    assert!(local.refuses_disk(2, 21));
}

/// The long replay after a partition must not block local writes.
#[test]
fn writes_continue_during_background_replay() {
    let [mut local, mut remote] = nodes(1_000);
    let mut late = Vec::new();
    for ms in 0..200_u64 {
        // Use different idempotency keys on the two nodes.
        let key = (1_000 + ms).to_le_bytes();
        let kind = ProposalKind::Keyed { key: &key, keys_max: 1_000 };
        let proposal = Proposal::new(1, kind, &codec::encode(&1_u64));
        late.push(remote.accept(proposal, NOW + ms).unwrap().unwrap());
        accept(&mut local, NOW + ms).unwrap();
    }
    assert!(local.prepare_replay(&late, 401).is_none(), "it is short");
    let replayed = local.prepare_replay(&late, 400).unwrap().run();
    accept(&mut local, NOW).unwrap();
    let before = local.tentative().stats;
    local.receive_with_replay(late, replayed).unwrap();
    assert_eq!(
        local.tentative().stats.applies - before.applies,
        401,
        "400 in the background, 1 inline"
    );
    let sum = local.tentative().current().applier.query(&codec::encode(&())).unwrap();
    assert_eq!(codec::decode::<u64>(&sum).unwrap(), 401);
}

#[test]
fn operation_is_final_only_once_every_peer_has_synced_it() {
    let [mut one, mut two, mut three] = nodes(100);
    let operations = [NOW, NOW + 1].map(|wall_ms| accept(&mut one, wall_ms).unwrap());
    one.close_timestamp(NOW + 9);
    assert!(!one.is_drained());
    replicate(&mut one, &mut two);
    deliver_digest(&mut one, two.next_digest(NOW + 9));
    deliver_digest(&mut one, three.next_digest(NOW + 9));
    assert!(one.is_drained());

    three.receive(operations.to_vec()).unwrap();
    one.on_handshake(3, handshake_of(&three)).unwrap();
    for synced in 0..=2 {
        three.arrivals.mark_durable(synced);
        deliver_digest(&mut one, three.next_digest(NOW + 9));
        assert_eq!(one.tentative().final_count(), synced);
    }
}

#[test]
fn copy_on_an_unverified_incarnation_does_not_count() {
    let [mut local, mut remote] = nodes(100);
    accept(&mut local, NOW).unwrap();
    local.close_timestamp(NOW + 9);
    deliver_digest(&mut local, remote.next_digest(NOW + 9));

    let mut other = new_node(ReplicaId { node: 2, incarnation: 9 }, 2, 100);
    replicate(&mut local, &mut other);
    local.on_request_digest(other.next_digest(NOW + 9), false).unwrap();
    assert_eq!(local.next_finality(), None);

    local.on_handshake(2, handshake_of(&other)).unwrap();
    local.on_request_digest(other.next_digest(NOW + 9), false).unwrap();
    assert!(local.next_finality().is_some());

    let wiped = new_node(ReplicaId { node: 2, incarnation: 5 }, 2, 100);
    local.on_handshake(2, handshake_of(&wiped)).unwrap();
    assert_eq!(local.next_finality(), None, "the copy was on the previous disk");
}

/// A clone may close a higher timestamp than the real node. Honouring it would make the real node's
/// next writes arrive too late and be lost.
#[test]
fn closed_timestamp_of_possible_clone_is_ignored() {
    let [mut local, remote] = nodes(100);
    local.on_handshake(2, handshake_of(&remote)).unwrap();
    let mut copy = new_node(ReplicaId { node: 2, incarnation: 9 }, 2, 100);
    copy.raise_ceiling(HlcTimestamp::from_wall_ms(2 * NOW));
    local.on_request_digest(copy.next_digest(NOW + 900), false).unwrap();
    assert!(local.highest_closed_by(2) < HlcTimestamp::from_wall_ms(NOW + 1));
}

/// Returns node 1 of two on an empty disk, once the empty node 2 has responded to it.
fn empty_node_with_empty_peer() -> ProtocolState {
    let config = ProtocolConfig {
        backlog_max: Volume::of_count(9),
        clock_skew_max_ms: 500,
        state_hash_entries: 0,
    };
    let open = |node| {
        let log = LoadedLog { incarnation: 9, ..LoadedLog::default() };
        let snapshot = (empty_state(), FinalPrefix::default());
        ProtocolState::open(node, node, &[1, 2].into(), config, snapshot, log).unwrap()
    };
    let mut local = open(1);
    local.on_response_digest(open(2).next_digest(NOW)).unwrap();
    local
}

#[test]
fn node_that_awaits_init_does_not_vote() {
    let mut local = empty_node_with_empty_peer();
    assert_eq!(local.ensure_may_vote(), Ok(()));

    local.set_bootstrap_permit(BootstrapPermit::NoDisks);
    assert!(local.ensure_may_vote().is_err());
}

#[test]
fn new_node_serves_no_reads_once_an_empty_peer_returns_with_data() {
    let mut local = empty_node_with_empty_peer();
    assert_eq!(local.read_blocker(), None);

    let [_, mut restored] = nodes(100);
    accept(&mut restored, NOW).unwrap();
    local.on_response_digest(restored.next_digest(NOW)).unwrap();
    assert!(local.read_blocker().is_some());
}

/// A process may have been frozen since before its disk was retired.
#[test]
fn node_that_knows_of_retired_disks_takes_operations_only_after_a_handshake() {
    let [mut local, mut sender] = nodes(100);
    let operations = [accept(&mut sender, NOW).unwrap()];
    let digest = sender.next_digest(NOW);
    local.finality.retired_disk_ids.insert(21);

    local.on_handshake(2, handshake_on_disk(22)).unwrap();
    assert!(local.check_sync_sender(&digest, &operations).is_err());

    local.on_handshake(2, handshake_of(&sender)).unwrap();
    assert_eq!(local.check_sync_sender(&digest, &operations), Ok(()));
}

#[test]
fn known_retry_is_not_applied_in_a_reopened_session() {
    let command = |sequence| {
        let kind = ProposalKind::Session { session_id: 7, sequence, retry_floor: 0 };
        Proposal::new(1, kind, &codec::encode(&1_u64))
    };
    let mut applier = empty_state().applier;
    let time = Time::from_millis(NOW);

    // Session 7 has been evicted since it applied command 0.
    applier.apply_in_order(1, 1, time, &command(1).with_session_reopening()).unwrap();
    let outcome = applier.apply_in_order(2, 2, time, &command(0).into_known_retry()).unwrap();
    assert_eq!(outcome, Outcome::Expired);
}
