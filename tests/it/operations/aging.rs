//! Tests that a cluster's costs do not grow with its age, in either mode.
//!
//! A cluster ages through restarts, short-lived clients, membership changes and idle time, while
//! its state keeps the same size. The limits are so low that the young cluster reaches them.

use std::{
    collections::BTreeMap,
    io::{Seek, SeekFrom},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use sixbells::{
    Client, ClientConfig, Config, Handle, Mode,
    runtime::{AsyncRuntime, TokioRuntime},
    storage::{Disk, LogStore},
    transport::{Message, RpcError},
};

use crate::support::{
    AnyNode, Call, Command, Hosts, IDS, Ledger, NodeStorage, PausedRuntime, addr, intercept,
    on_node, sleep_secs, with_retries,
};

/// The age of the old cluster, in rounds. The young cluster has lived through one.
const OLD_AGE: u64 = 10;

const CLIENTS_PER_ROUND: u64 = 6;
const IDLE_SECS_PER_ROUND: u64 = 100;

/// Each round restarts every member, and adds and removes another.
const EVENTS_PER_ROUND: u64 = 3 + 2;

/// The bytes that a node may keep forever for each restart or membership change.
const BYTES_PER_EVENT_MAX: u64 = 256;

/// The size of a record's header in the write-ahead log.
const RECORD_OVERHEAD_BYTES: u64 = 34;

/// The writes in one measurement. They are enough for every node to compact its log.
const MEASURED_WRITES: u64 = 180;
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn costs_do_not_grow_with_age_in_strong_mode() {
    let (young, old) = costs_when_young_and_old(Mode::Strong).await;
    assert_disk_use_has_not_grown(young, old);
    assert_bytes_sent_per_write_have_not_grown(young, old);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn costs_do_not_grow_with_age_in_eventual_mode() {
    let (young, old) = costs_when_young_and_old(Mode::Eventual).await;
    assert_disk_use_has_not_grown(young, old);
    assert_bytes_sent_per_write_have_not_grown(young, old);
}

fn assert_disk_use_has_not_grown(young: Costs, old: Costs) {
    let events = (OLD_AGE - 1) * EVENTS_PER_ROUND;
    let limit = young.peak_disk_bytes * 3 / 2 + events * BYTES_PER_EVENT_MAX;
    assert!(old.peak_disk_bytes <= limit, "disk use exceeds {limit}: {young:?}, then {old:?}");
}

fn assert_bytes_sent_per_write_have_not_grown(young: Costs, old: Costs) {
    let limit = young.bytes_sent_per_write * 3 / 2;
    assert!(old.bytes_sent_per_write <= limit, "traffic exceeds {limit}: {young:?}, then {old:?}");
}

#[derive(Clone, Copy, Debug)]
struct Costs {
    /// The most that one node has stored, in its log and its files.
    peak_disk_bytes: u64,
    /// The size of all nodes' requests and replies, including heartbeats.
    bytes_sent_per_write: u64,
}

async fn costs_when_young_and_old(mode: Mode) -> (Costs, Costs) {
    let mut cluster = AgingCluster::start(mode).await;
    cluster.age(1).await;
    let young = cluster.measure().await;

    cluster.age(OLD_AGE - 1).await;
    let old = cluster.measure().await;

    println!("{mode:?} mode: {young:?}, then {old:?}");
    (young, old)
}

/// Three permanent members, and at times a fourth.
struct AgingCluster {
    mode: Mode,
    hosts: Hosts,
    nodes: BTreeMap<u64, AnyNode<Ledger>>,
    bytes_sent: Arc<AtomicU64>,
    /// The last ID that a node or a client has taken.
    last_id: u64,
}

impl AgingCluster {
    async fn start(mode: Mode) -> Self {
        let config = Config {
            // Rare heartbeats make idle time cheap to simulate.
            heartbeat: Duration::from_millis(400),
            election_timeout: Duration::from_millis(1_200)..Duration::from_secs(2),
            snapshot_entries: 40,
            log_keep_entries: 10,
            sessions_max: CLIENTS_PER_ROUND,
            ..Config::default()
        };
        let mut hosts = Hosts::new(3, config);
        let bytes_sent = Arc::<AtomicU64>::default();
        let counter = bytes_sent.clone();
        hosts.wrap_transport = Arc::new(move |_, inner| {
            let counter = counter.clone();
            intercept(inner, move |call| count_bytes(call, counter.clone()))
        });

        let mut cluster = Self { mode, hosts, nodes: BTreeMap::new(), bytes_sent, last_id: 3 };
        for id in IDS {
            cluster.start_node(id).await;
        }
        cluster
    }

    async fn start_node(&mut self, id: u64) {
        let environment = self.hosts.environment(id);
        let mut builder = self.hosts.builder(id);
        if self.mode == Mode::Eventual && !IDS.contains(&id) {
            builder = builder.peers([1, 2, 3, id].map(|id| (id, addr(id))));
        }

        let node = if self.mode == Mode::Eventual {
            AnyNode::Eventual(
                builder.start_eventual_with::<PausedRuntime>(environment).await.unwrap(),
            )
        } else {
            AnyNode::Strong(builder.start_on(environment).await.unwrap())
        };
        self.nodes.insert(id, node);
    }

    /// Ages the cluster by `rounds`. The idle time comes last and in one piece, so that no write
    /// triggers a compaction before the measurement.
    async fn age(&mut self, rounds: u64) {
        for _ in 0..rounds {
            for id in IDS {
                self.nodes.remove(&id).unwrap().shutdown().await;
                self.start_node(id).await;
                write(&self.nodes[&id].handle()).await;
            }
            for _ in 0..CLIENTS_PER_ROUND {
                write(&self.new_client().into()).await;
            }
            self.add_and_remove_member().await;
        }
        sleep_secs(rounds * IDLE_SECS_PER_ROUND).await;
    }

    fn new_client(&mut self) -> Client<Ledger> {
        self.last_id += 1;
        let config = ClientConfig { mode: self.mode, ..ClientConfig::default() };
        self.hosts.connect(&addr(self.last_id), config, &IDS)
    }

    async fn add_and_remove_member(&mut self) {
        self.last_id += 1;
        let id = self.last_id;
        self.start_node(id).await;
        with_retries(async || on_node!(&self.nodes[&1], node => node.add(id, addr(id)).await))
            .await;
        write(&self.nodes[&id].handle()).await;

        self.nodes.remove(&id).unwrap().shutdown().await;
        self.hosts.storage.remove(&id);
        with_retries(async || on_node!(&self.nodes[&1], node => node.remove(id).await)).await;
    }

    /// Writes through each node in turn, for at least one compaction cycle.
    async fn measure(&self) -> Costs {
        let purged_before = IDS.map(|id| self.hosts.storage[&id].log.state().purged);
        self.bytes_sent.store(0, Relaxed);

        let mut peak_disk_bytes = 0;
        for (_, id) in (0..MEASURED_WRITES).zip(IDS.into_iter().cycle()) {
            peak_disk_bytes = peak_disk_bytes.max(disk_bytes(&self.hosts.storage[&id]));
            write(&self.nodes[&id].handle()).await;
            TokioRuntime::sleep(WRITE_INTERVAL).await;
        }

        for (id, before) in IDS.into_iter().zip(purged_before) {
            assert_ne!(
                self.hosts.storage[&id].log.state().purged,
                before,
                "node {id} did not compact"
            );
        }

        let bytes_sent_per_write = self.bytes_sent.load(Relaxed) / MEASURED_WRITES;
        Costs { peak_disk_bytes, bytes_sent_per_write }
    }
}

/// Writes a command that leaves the state at the same size, and that is safe to repeat.
async fn write(handle: &Handle<Ledger>) {
    with_retries(async || handle.write(Command::Add(0, 0)).await).await;
}

fn disk_bytes(NodeStorage { disk, log }: &NodeStorage) -> u64 {
    let records = log.read(0..u64::MAX, u64::MAX).unwrap();
    let mut bytes: u64 =
        records.iter().map(|record| record.payload.len() as u64 + RECORD_OVERHEAD_BYTES).sum();

    for name in disk.names().unwrap() {
        // The node may have removed the file since it was listed.
        if let Ok(mut file) = disk.open(&name) {
            bytes += file.seek(SeekFrom::End(0)).unwrap();
        }
    }
    bytes
}

/// Adds up the sizes of the requests that reach a peer, and of their replies.
async fn count_bytes(call: Call, bytes_sent: Arc<AtomicU64>) -> Result<Message, RpcError> {
    let reply = call.send().await?;
    bytes_sent.fetch_add((call.request.body.len() + reply.body.len()) as u64, Relaxed);
    Ok(reply)
}
