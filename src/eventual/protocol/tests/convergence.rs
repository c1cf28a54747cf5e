//! Randomized convergence tests for nodes without real I/O. Under message loss, delays, crashes
//! and clock skew, every node must reach the state of a sequential replay in timestamp order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use serde::{Deserialize, Serialize};

use crate::{
    command::{
        applier::{Applier, Outcome},
        proposal::{Proposal, ProposalKind},
    },
    encoding::{codec, payload::Encoding},
    eventual::{
        log::{FinalityRecord, LoadedLog, LogMetadata, Operation},
        protocol::{
            ProtocolConfig, ProtocolState,
            backlog::Volume,
            tentative_log::{AppliedState, FinalPrefix, background_replay::BackgroundReplay},
        },
        types::{HlcTimestamp, SyncDigest},
    },
    machine::{StateMachine, erased::TypedMachine},
    status::eventual::{ReplicaId, VersionVector},
};

/// An account that cannot be overdrawn, so the order decides which payments succeed. Multiples of
/// three are only added to a set, and commute with every other command.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Account {
    paid: Vec<u64>,
    noted: BTreeSet<u64>,
}

fn is_commutative(command: u64) -> bool {
    command.is_multiple_of(3)
}

const FUNDS: usize = 40;

impl StateMachine for Account {
    const ENCODING: Encoding = Encoding::Bincode;

    type Command = u64;
    type Response = bool;
    type Query = ();
    type Answer = usize;

    fn commutes(one: &u64, other: &u64) -> bool {
        is_commutative(*one) || is_commutative(*other)
    }

    fn apply(&mut self, payment: u64) -> bool {
        if is_commutative(payment) {
            return self.noted.insert(payment);
        }
        let granted = self.paid.len() < FUNDS;
        if granted {
            self.paid.push(payment);
        }
        granted
    }

    fn query(&self, (): ()) -> usize {
        self.paid.len()
    }
}

pub(crate) fn initial_state() -> (AppliedState, FinalPrefix) {
    (
        AppliedState { applier: Applier::new(TypedMachine::<Account>::boxed()), op_count: 0 },
        FinalPrefix::default(),
    )
}

fn payment(key: u64) -> Proposal {
    let name = key.to_le_bytes();
    let kind = ProposalKind::Keyed { key: &name, keys_max: 1_000_000 };
    Proposal::new(u128::from(key), kind, &codec::encode(&key))
}

fn serialize(state: &AppliedState) -> Vec<u8> {
    let mut out = Vec::new();
    state.applier.save(&mut out).unwrap();
    out
}

const CONFIG: ProtocolConfig = ProtocolConfig {
    backlog_max: Volume::of_count(100_000),
    clock_skew_max_ms: 500,
    state_hash_entries: 64,
};

/// A simulated disk. A crash discards only `unsynced`.
#[derive(Default)]
pub(crate) struct ModelDisk {
    incarnation: u64,
    ceiling: HlcTimestamp,
    finality: FinalityRecord,
    pub(crate) synced: Vec<Operation>,
    pub(crate) unsynced: Vec<Operation>,
}

pub(crate) struct ModelNode {
    pub(crate) protocol: ProtocolState,
    pub(crate) disk: ModelDisk,
    skew_ms: i64,
}

/// A simulated sync message.
type ModelMessage = (SyncDigest, Vec<Operation>);

/// A simulated cluster whose randomness comes from one seed.
pub(crate) struct ModelCluster {
    pub(crate) rng: SmallRng,
    now_ms: i64,
    members: BTreeSet<u64>,
    pub(crate) nodes: BTreeMap<u64, ModelNode>,
    /// In-flight messages by `(from, to)`. They may be delayed or lost, but not reordered.
    links: BTreeMap<(u64, u64), VecDeque<ModelMessage>>,
    partitioned: BTreeSet<u64>,
    message_bytes: usize,
    payments: u64,
    /// The acknowledged operations and their tentative responses.
    acknowledged: Vec<(Operation, bool)>,
}

impl ModelCluster {
    pub(crate) fn new(seed: u64, size: u64) -> Self {
        let members: BTreeSet<u64> = (1..=size).collect();
        let mut cluster = Self {
            rng: SmallRng::seed_from_u64(seed),
            now_ms: 1_000_000,
            members: members.clone(),
            nodes: BTreeMap::new(),
            links: BTreeMap::new(),
            partitioned: BTreeSet::new(),
            message_bytes: 500,
            payments: 0,
            acknowledged: Vec::new(),
        };
        for id in members {
            let skew_ms = cluster.rng.random_range(-200..200);
            cluster.start(id, ModelDisk::default(), skew_ms);
        }
        cluster
    }

    fn start(&mut self, id: u64, mut disk: ModelDisk, skew_ms: i64) {
        disk.incarnation += 1;
        let finality = disk.finality.clone();
        let loaded = LoadedLog {
            incarnation: disk.incarnation,
            metadata: LogMetadata { ceiling: disk.ceiling, finality, ..LogMetadata::default() },
            operations: disk.synced.clone(),
            ..LoadedLog::default()
        };
        let mut protocol =
            ProtocolState::open(id, id, &self.members, CONFIG, initial_state(), loaded).unwrap();
        self.members
            .iter()
            .for_each(|member| protocol.peers_mut().record_reachability(*member, true));
        // The model has no responses, and its membership never changes.
        protocol.peers.by_id.values_mut().for_each(|peer| peer.has_responded = true);
        self.nodes.insert(id, ModelNode { protocol, disk, skew_ms });
    }

    pub(crate) fn wall_ms(&self, id: u64) -> u64 {
        (self.now_ms + self.nodes[&id].skew_ms).cast_unsigned()
    }

    fn pay(&mut self, id: u64, key: u64) {
        let wall = self.wall_ms(id);
        let node = self.nodes.get_mut(&id).unwrap();
        if let Ok(operation) = node.protocol.accept(payment(key), wall).unwrap() {
            node.disk.unsynced.push(operation);
        }
    }

    /// Fsyncs a node's disk, acknowledges its newly durable writes, and advances its finality.
    fn fsync(&mut self, id: u64) {
        let wall = self.wall_ms(id);
        let node = self.nodes.get_mut(&id).unwrap();
        if let Some(ceiling) = node.protocol.next_ceiling(wall, 1_000) {
            node.disk.ceiling = ceiling;
            node.protocol.raise_ceiling(ceiling);
        }
        let author = ReplicaId { node: id, incarnation: node.disk.incarnation };
        for operation in std::mem::take(&mut node.disk.unsynced) {
            let outcome = node.protocol.tentative().outcome(operation.timestamp, operation.author);
            if let (true, Some(Outcome::Response(response))) = (operation.author == author, outcome)
            {
                let granted = codec::decode(response).unwrap();
                self.acknowledged.push((operation.clone(), granted));
            }
            node.disk.synced.push(operation);
        }
        node.protocol.arrivals.mark_durable(node.disk.synced.len() as u64);
        if let Some(finality) = node.protocol.next_finality() {
            node.disk.finality = finality.clone();
            node.protocol.finalize(finality);
        }
    }

    fn crash(&mut self, id: u64) {
        let ModelNode { mut disk, .. } = self.nodes.remove(&id).unwrap();
        disk.unsynced.clear();
        for ((from, to), messages) in &mut self.links {
            if *from == id || *to == id {
                messages.clear();
            }
        }
        let skew_ms = self.rng.random_range(-200..200);
        self.start(id, disk, skew_ms);
    }

    fn send(&mut self, from: u64, to: u64) {
        if from == to || self.partitioned.contains(&from) != self.partitioned.contains(&to) {
            return;
        }
        let wall = self.wall_ms(from);
        let protocol = &mut self.nodes.get_mut(&from).unwrap().protocol;
        let operations = protocol.next_batch_for(to, self.message_bytes);
        let digest = protocol.next_digest(wall);
        self.links.entry((from, to)).or_default().push_back((digest, operations));
    }

    fn deliver(&mut self, from: u64, to: u64) {
        let Some((digest, operations)) =
            self.links.get_mut(&(from, to)).and_then(VecDeque::pop_front)
        else {
            return;
        };
        let wall = self.wall_ms(to);
        let node = self.nodes.get_mut(&to).unwrap();
        // Use a background replay half of the time, sometimes with a concurrent finality step.
        let merge =
            node.protocol.prepare_replay(&operations, 1).filter(|_| self.rng.random_bool(0.5));
        let replayed = merge.and_then(BackgroundReplay::run);
        if replayed.is_some() && self.rng.random_bool(0.5) {
            self.fsync(to);
        }
        let node = self.nodes.get_mut(&to).unwrap();
        node.disk.unsynced.extend(node.protocol.receive_with_replay(operations, replayed).unwrap());
        node.protocol.record_clock_sample(from, digest.wall_ms, wall, wall);
        node.protocol.on_digest(digest).unwrap();
        hash_if_due(&mut node.protocol);
    }

    pub(crate) fn step(&mut self) {
        let size = self.members.len() as u64;
        let (one, other) = (self.rng.random_range(1..=size), self.rng.random_range(1..=size));
        self.now_ms += self.rng.random_range(0..3);
        match self.rng.random_range(0..100) {
            0..20 => {
                self.payments += 1;
                self.pay(one, self.payments);
                if self.rng.random_range(0..10) == 0 {
                    // The client timed out and retries on another node.
                    self.pay(other, self.payments);
                }
            }
            20..45 => self.fsync(one),
            45..70 => self.send(one, other),
            70..96 => self.deliver(one, other),
            96 => drop(self.links.remove(&(one, other))),
            97 => self.crash(one),
            98 => drop(self.partitioned.insert(one)),
            _ => self.partitioned.clear(),
        }
    }

    /// Heals all partitions and runs enough sync rounds to converge.
    pub(crate) fn heal(&mut self) {
        self.partitioned.clear();
        let members = self.members.clone();
        for _ in 0..200 {
            self.now_ms += 10;
            for from in &members {
                self.fsync(*from);
                for to in &members {
                    self.send(*from, *to);
                    self.deliver(*from, *to);
                }
            }
        }
    }

    /// Applies all nodes' operations once, in timestamp order. Returns the state and the responses.
    fn sequential_replay(&self) -> (AppliedState, BTreeMap<(HlcTimestamp, ReplicaId), bool>) {
        let mut union = BTreeMap::new();
        for node in self.nodes.values() {
            let operations = node.disk.synced.iter().cloned();
            union.extend(
                operations.map(|operation| ((operation.timestamp, operation.author), operation)),
            );
        }
        let (mut state, _) = initial_state();
        let mut granted = BTreeMap::new();
        for (key, operation) in union {
            let proposal = Proposal::from_bytes(operation.payload).unwrap();
            let outcome = state.apply(key, &proposal).unwrap();
            let Outcome::Response(response) = outcome else { panic!("{outcome:?}") };
            granted.insert(key, codec::decode(&response).unwrap());
        }
        (state, granted)
    }

    /// Asserts convergence and that no acknowledged write was lost. Returns the number of revoked
    /// payments.
    fn check_convergence(&mut self) -> usize {
        let (replayed, granted) = self.sequential_replay();
        let expected = serialize(&replayed);
        let vectors: Vec<&VersionVector> =
            self.nodes.values().map(|node| node.protocol.version_vector()).collect();
        assert!(vectors.array_windows().all(|[one, other]| one == other), "{vectors:?}");
        for (id, node) in &mut self.nodes {
            assert_eq!(node.protocol.tentative().len(), 0, "node {id}: not all is final");
            assert_eq!(
                serialize(node.protocol.tentative().current()),
                expected,
                "node {id}: current"
            );
            let (state, _) = node.protocol.final_state().unwrap();
            assert_eq!(serialize(state), expected, "node {id}: final");
        }
        let result = replayed.applier.query(&codec::encode(&())).unwrap();
        assert!(codec::decode::<usize>(&result).unwrap() <= FUNDS);
        let key = |operation: &Operation| (operation.timestamp, operation.author);
        let lost =
            self.acknowledged.iter().find(|(operation, _)| !granted.contains_key(&key(operation)));
        assert_eq!(lost, None, "acknowledged and lost");
        let revoked =
            |(operation, response): &&(Operation, bool)| *response && !granted[&key(operation)];
        self.acknowledged.iter().filter(revoked).count()
    }
}

/// Runs one seed. Reproduce it with `SEED=n cargo test --lib eventual`.
fn run(seed: u64, size: u64, steps: usize) -> (usize, ModelCluster) {
    let mut cluster = ModelCluster::new(seed, size);
    for _ in 0..steps {
        cluster.step();
    }
    cluster.heal();
    (cluster.check_convergence(), cluster)
}

#[test]
fn nodes_agree_under_random_faults() {
    let only = std::env::var("SEED").ok().map(|seed| seed.parse().unwrap());
    let mut revoked = 0;
    let seeds = if std::env::var("SIXBELLS_LONG").is_ok_and(|value| value == "1") { 60 } else { 8 };
    for seed in only.map_or(0..seeds, |seed: u64| seed..seed + 1) {
        println!("SEED={seed} cargo test --lib nodes_agree");
        revoked += run(seed, 2 + seed % 4, 1_500).0;
    }
    assert!(revoked > 0 || only.is_some(), "no run revoked a response");
}

/// An unchecked forward step would push every node's timestamps ahead, letting later writes
/// overtake earlier ones. Timestamps cannot be fixed afterwards without breaking convergence.
#[test]
fn forward_clock_step_does_not_move_timestamps() {
    let hour = 3_600_000;
    let mut cluster = ModelCluster::new(1, 3);
    cluster.heal();
    let node = cluster.nodes.get_mut(&2).unwrap();
    node.protocol.on_clock_step((cluster.now_ms + node.skew_ms).cast_unsigned(), hour);
    node.skew_ms += hour;
    cluster.pay(2, 1);
    let timestamp = cluster.nodes[&2].disk.unsynced[0].timestamp;
    let ahead_ms = timestamp.wall_ms().cast_signed() - cluster.now_ms;
    assert!(ahead_ms <= 500 + 400, "{ahead_ms} ms");
    cluster.heal();
    cluster.check_convergence();
}

/// Peer clock samples may be missing or stale, so a forward step must wait for a fresh one before
/// it affects timestamps.
#[test]
fn forward_clock_step_waits_for_peer_sample() {
    let mut cluster = ModelCluster::new(1, 3);
    cluster.heal();
    let now = cluster.now_ms.cast_unsigned();
    let protocol = &mut cluster.nodes.get_mut(&2).unwrap().protocol;
    assert_eq!(
        protocol.accept_clock_step(Some(-5), now),
        Some(-5),
        "a backward step needs no sample"
    );
    assert_eq!(protocol.accept_clock_step(Some(70), now), None);
    assert_eq!(
        protocol.accept_clock_step(Some(70), now),
        None,
        "no peer was sampled since the step"
    );
    protocol.record_clock_sample(1, now, now - 500, now);
    assert_eq!(protocol.accept_clock_step(Some(70), now), None, "the request preceded the step");
    protocol.record_clock_sample(1, now, now, now);
    assert_eq!(protocol.accept_clock_step(Some(70), now), Some(70));
    assert_eq!(protocol.accept_clock_step(Some(70), now), None, "a new step needs a new sample");
    protocol.record_clock_sample(1, now, now, now);
    assert_eq!(protocol.accept_clock_step(None, now), None, "it was corrected");
    assert_eq!(protocol.accept_clock_step(Some(70), now), None);
}

/// Bounds the replay overhead of late operations, with one write per millisecond across five
/// nodes that sync every 10 ms.
#[test]
#[ignore = "slow: run by .ci/run"]
fn replay_overhead_is_bounded() {
    let mut cluster = ModelCluster::new(5, 5);
    cluster.message_bytes = 1 << 20;
    for node in cluster.nodes.values_mut() {
        node.skew_ms = 0;
    }
    cluster.heal();
    for ms in 1..3_000_u64 {
        cluster.now_ms += 1;
        let payer = cluster.rng.random_range(1..=5);
        cluster.pay(payer, ms);
        for id in 1..=5 {
            cluster.fsync(id);
            let (sends, arrives) = ((ms + id).is_multiple_of(10), (ms + id) % 10 == 2);
            for other in 1..=5 {
                if sends {
                    cluster.send(id, other);
                }
                while arrives && !cluster.links.entry((id, other)).or_default().is_empty() {
                    cluster.deliver(id, other);
                }
            }
        }
    }
    for (id, node) in &cluster.nodes {
        let applies = node.protocol.tentative().stats.applies;
        println!("node {id}: {:.1} applies for each", applies as f64 / 3_000.0);
        assert!(applies <= 12 * 3_000, "node {id}");
    }
}

/// A nondeterministic state machine, whose state depends on a global counter.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Fickle(u64);

static APPLIED: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);

impl StateMachine for Fickle {
    type Command = u64;
    type Response = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _command: u64) {
        let applied = APPLIED.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        self.0 = self.0.wrapping_mul(31) + applied;
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

fn hash_if_due(protocol: &mut ProtocolState) {
    if let Some(state) = protocol.take_state_to_hash() {
        protocol.tentative().hashes().hash_blocking(state.count, &state.replay().unwrap());
    }
}

/// All responses are equal, so only the state hashes can reveal the divergence.
#[test]
fn nondeterministic_state_machine_is_detected() {
    let members: BTreeSet<u64> = [1, 2].into();
    let mut nodes = [1, 2].map(|node| {
        let state =
            AppliedState { applier: Applier::new(TypedMachine::<Fickle>::boxed()), op_count: 0 };
        let loaded = LoadedLog { incarnation: 1, ..LoadedLog::default() };
        let initial = (state, FinalPrefix::default());
        let mut protocol =
            ProtocolState::open(node, node, &members, CONFIG, initial, loaded).unwrap();
        protocol.peers_mut().record_reachability(3 - node, true);
        protocol
    });
    let mut fault = None;
    for round in 0..20 {
        let wall = 1_000 + round;
        for at in 0..2 {
            let digest = nodes[1 - at].next_digest(wall);
            nodes[at].record_clock_sample(digest.node_id, wall, wall, wall);
            nodes[at].on_digest(digest).unwrap();
            fault = fault.or(nodes[at].find_divergence());
            if let Some(finality) = nodes[at].next_finality() {
                nodes[at].finalize(finality);
            }
            hash_if_due(&mut nodes[at]);
            nodes[at].raise_ceiling(HlcTimestamp::from_wall_ms(2_000));
            for n in 0..100 {
                if let Ok(operation) = nodes[at].accept(payment(round * 1_000 + n), wall).unwrap() {
                    let arrived = nodes[at].arrivals.count();
                    nodes[at].arrivals.mark_durable(arrived);
                    let other = &mut nodes[1 - at];
                    other.receive(vec![operation]).unwrap();
                    let arrived = other.arrivals.count();
                    other.arrivals.mark_durable(arrived);
                }
            }
        }
    }
    let (differ, _) = fault.expect("the states differ");
    assert_eq!(differ.len(), 1);
}

/// Compaction must keep the operations that an unreachable peer still needs, even after a snapshot.
#[test]
fn compaction_keeps_operations_peer_is_missing() {
    let members: BTreeSet<u64> = [1, 2].into();
    let [mut local, mut remote] = [1, 2].map(|node| {
        let loaded = LoadedLog { incarnation: 1, ..LoadedLog::default() };
        ProtocolState::open(node, node, &members, CONFIG, initial_state(), loaded).unwrap()
    });
    local.record_clock_sample(2, 1_000, 1_000, 1_000);
    local.on_digest(remote.next_digest(1_000)).unwrap();
    local.raise_ceiling(HlcTimestamp::from_wall_ms(2_000));
    let operation = local.accept(payment(1), 1_000).unwrap().unwrap();
    local.arrivals.mark_durable(1);
    let snapshot = VersionVector::from([(operation.author, 1)]);
    assert_eq!(local.compact(&snapshot, 9).0, VersionVector::new());
    remote.receive(local.next_batch_for(2, 1_000)).unwrap();
    remote.arrivals.mark_durable(1);
    local.on_digest(remote.next_digest(1_001)).unwrap();
    assert_eq!(local.compact(&snapshot, 9).0, snapshot);
}
