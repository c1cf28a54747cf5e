//! Simulated nodes whose fsyncs and round trips always take the same time.

use std::{
    cell::{Cell, RefCell},
    cmp::Reverse,
    collections::BTreeMap,
    ops::Range,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use sixbells::{
    Client, ClientConfig, Config, Environment, Error, Handle, Node, Role, StateMachine, Status,
    Table, plant::set_apply_cost_hook, runtime::AsyncRuntime, storage::Identity,
};
use sixbells_jepsen::internal::{
    Host, Links, SimNetwork, SimRuntime,
    cluster::address,
    world,
    world::{HARNESS, Settings, World, disk::SimDisk, log::SimLog},
};
use tokio::sync::oneshot;

/// Where a [`Counter`] keeps its rows.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Rows {
    Map,
    Table,
}

thread_local! {
    /// The choice of the running [`Setup`].
    static ROWS: Cell<Rows> = const { Cell::new(Rows::Map) };
}

/// Counts its commands, keeps the largest one, and updates one of a few rows.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Counter {
    count: u64,
    largest: Bytes,
    map: BTreeMap<u64, u64>,
    table: Option<Table<u64, u64>>,
}

impl StateMachine for Counter {
    type Command = Bytes;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, value: Bytes) -> u64 {
        if value.len() > self.largest.len() {
            self.largest = value;
        }
        self.count += 1;
        let key = self.count % 8;
        match ROWS.get() {
            Rows::Map => self.map.insert(key, self.count),
            Rows::Table => self.table.get_or_insert_default().insert(key, self.count),
        };
        self.count
    }

    fn query(&self, (): ()) -> u64 {
        self.count
    }
}

/// The speed of every disk and link.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hardware {
    pub(crate) fsync: Duration,
    pub(crate) round_trip: Duration,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Request {
    Write { bytes: usize },
    Read,
}

/// The origin of requests.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) host: Host,
    pub(crate) handle: Handle<Counter>,
}

/// When each of a series of successful requests started and ended.
pub(crate) struct Timings(Vec<Range<Duration>>);

/// The cluster that a test runs on.
pub(crate) struct Setup {
    pub(crate) voters: u64,
    pub(crate) preferred_leader: Option<Host>,
    pub(crate) hardware: Hardware,
    pub(crate) config: Config,
    pub(crate) catches_panics: bool,
    pub(crate) rows: Rows,
}

pub(crate) struct Testbed {
    pub(crate) network: SimNetwork,
    setup: Setup,
    disks: BTreeMap<Host, SimDisk>,
    nodes: RefCell<BTreeMap<Host, Rc<Node<Counter>>>>,
}

/// Runs `test` on three nodes that have a leader.
pub(crate) fn simulate<T>(
    seed: u64,
    hardware: Hardware,
    config: Config,
    test: impl AsyncFnOnce(&Testbed) -> T,
) -> T {
    Setup::new(hardware, config).run(seed, test)
}

/// Like [`simulate`], once without `catch_panics` and once with it.
pub(crate) fn simulate_off_and_on<T>(
    seed: u64,
    hardware: Hardware,
    config: Config,
    test: impl AsyncFn(&Testbed) -> T,
) -> [T; 2] {
    let off = simulate(seed, hardware, config.clone(), &test);
    let on = Setup { catches_panics: true, ..Setup::new(hardware, config) }.run(seed, test);
    [off, on]
}

impl Setup {
    pub(crate) fn new(hardware: Hardware, config: Config) -> Self {
        Self {
            voters: 3,
            preferred_leader: None,
            hardware,
            config,
            catches_panics: false,
            rows: Rows::Map,
        }
    }

    /// Runs `test` once the cluster has a leader.
    pub(crate) fn run<T>(self, seed: u64, test: impl AsyncFnOnce(&Testbed) -> T) -> T {
        let Self { hardware, rows, catches_panics, .. } = self;
        println!("seed {seed}, {hardware:?}, {rows:?}, catch_panics({catches_panics})");
        ROWS.set(rows);
        set_apply_cost_hook(None);

        let (result, stats) = World::run(Settings { seed, ..Settings::default() }, async {
            let testbed = self.start().await;
            let result = test(&testbed).await;
            testbed.ids().for_each(|id| testbed.kill(id));
            result
        });
        assert_eq!(stats.panics, []);
        result.unwrap()
    }

    async fn start(self) -> Testbed {
        let Hardware { fsync, round_trip } = self.hardware;
        let testbed = Testbed {
            network: SimNetwork::new(Links::default()),
            disks: (1..=self.voters).map(|id| (id, SimDisk::new(id, fsync..fsync))).collect(),
            setup: self,
            nodes: RefCell::default(),
        };
        join_all(testbed.ids().map(|id| testbed.start(id))).await;

        // A node's first write also opens its session.
        for id in testbed.ids() {
            testbed.at(id).send(Request::Write { bytes: 0 }).await.unwrap();
        }
        testbed.set_round_trip(round_trip);
        SimRuntime::sleep(Duration::from_secs(3)).await;
        testbed
    }
}

/// Starts `work` on `host` immediately, and returns a future for its result.
pub(crate) fn run_on<T: 'static>(
    host: Host,
    work: impl Future<Output = T> + 'static,
) -> impl Future<Output = T> {
    let (sender, receiver) = oneshot::channel();
    world::spawn_on(host, async { drop(sender.send(work.await)) });
    async { receiver.await.unwrap() }
}

/// Returns how long it takes for `condition` to hold.
pub(crate) async fn time_until(condition: impl Fn() -> bool) -> Duration {
    let started = world::now();
    while !condition() {
        assert!(world::now() - started < Duration::from_mins(1), "the condition never held");
        SimRuntime::sleep(Duration::from_millis(5)).await;
    }
    world::now() - started
}

impl Testbed {
    fn ids(&self) -> impl Iterator<Item = Host> + use<> {
        1..=self.setup.voters
    }

    pub(crate) async fn start(&self, id: Host) {
        let disk = self.disks[&id].clone();
        let network = self.network.clone();
        let mut builder = Node::<Counter>::builder(id)
            .peers(self.ids().map(|id| (id, address(id))))
            .catch_panics(self.setup.catches_panics)
            .config(self.setup.config.clone());
        if let Some(preferred) = self.setup.preferred_leader {
            builder = builder.prefer_leader(preferred);
        }

        world::boot(id);
        disk.boot();
        let node = run_on(id, async move {
            let environment = Environment {
                log: Arc::new(SimLog::open(id, &disk, None).unwrap()),
                disk: Arc::new(disk),
                transport: Box::new(move |me: &Identity| network.node(id, address(id), me)),
            };
            builder.start_with::<SimRuntime>(environment).await.unwrap()
        });
        let node = Rc::new(node.await);
        self.nodes.borrow_mut().insert(id, node);
    }

    pub(crate) fn kill(&self, id: Host) {
        let node = self.nodes.borrow_mut().remove(&id);
        world::kill(id);
        self.network.unplug(id);
        world::on(id, || drop(node));
        self.disks[&id].exit();
    }

    /// Cuts the links between `id` and the other nodes.
    pub(crate) fn isolate(&self, id: Host) {
        for other in self.ids().filter(|other| *other != id) {
            self.network.cut_both(id, other);
        }
    }

    /// Makes every fsync take `factor` times as long.
    pub(crate) fn slow_disks(&self, factor: u32) {
        self.disks.values().for_each(|disk| disk.slow(factor));
    }

    pub(crate) fn set_round_trip(&self, round_trip: Duration) {
        let one_way = round_trip / 2;
        self.network.set_links(Links { delay: one_way..one_way, ..Links::default() });
    }

    pub(crate) fn node(&self, id: Host) -> Rc<Node<Counter>> {
        self.nodes.borrow()[&id].clone()
    }

    pub(crate) fn status(&self, id: Host) -> Status {
        world::on(id, || self.node(id).status())
    }

    pub(crate) fn applied_index(&self, id: Host) -> u64 {
        self.status(id).applied.map_or(0, |entry| entry.index)
    }

    /// Returns the leader, and then the two followers.
    pub(crate) fn roles(&self) -> [Host; 3] {
        self.leader_and_followers().try_into().unwrap()
    }

    /// Returns the leader with the highest term, and then the other nodes.
    pub(crate) fn leader_and_followers(&self) -> Vec<Host> {
        let mut nodes = Vec::from_iter(self.ids());
        nodes.sort_by_cached_key(|id| {
            let status = self.status(*id);
            Reverse((status.role == Role::Leader).then_some(status.term))
        });
        nodes
    }

    /// Returns the highest term of any running node.
    pub(crate) fn term(&self) -> u64 {
        self.nodes.borrow().keys().map(|id| self.status(*id).term).max().unwrap()
    }

    /// Returns a caller in the process of node `id`.
    pub(crate) fn at(&self, id: Host) -> Caller {
        Caller { host: id, handle: self.node(id).handle() }
    }

    /// Returns a caller that is one round trip away from every node, and has found the leader.
    pub(crate) async fn client(&self) -> Caller {
        self.client_with(ClientConfig::default()).await
    }

    pub(crate) async fn client_with(&self, config: ClientConfig) -> Caller {
        self.connect(1, Request::Write { bytes: 0 }, config).await
    }

    /// Returns a client that has never written, and whose first address is that of node `first`.
    pub(crate) async fn reading_client(&self, first: Host) -> Caller {
        self.connect(first, Request::Read, ClientConfig::default()).await
    }

    async fn connect(&self, first: Host, first_request: Request, config: ClientConfig) -> Caller {
        let transport = self.network.client(HARNESS, "client:1", &config.cluster);
        let others = self.ids().filter(|id| *id != first);
        let addrs = [first].into_iter().chain(others).map(address);
        let client = Client::<Counter>::with_transport::<SimRuntime>(transport, addrs, config);
        let caller = Caller { host: HARNESS, handle: client.unwrap().into() };
        caller.send(first_request).await.unwrap();
        caller
    }
}

impl Caller {
    /// Starts a request immediately. The future gives its start and end.
    pub(crate) fn send(
        &self,
        request: Request,
    ) -> impl Future<Output = Result<Range<Duration>, Error>> + use<> {
        let handle = self.handle.clone();
        run_on(self.host, async move {
            let started = world::now();
            match request {
                Request::Write { bytes } => handle.write(vec![0; bytes].into()).await?,
                Request::Read => handle.read(()).await?,
            };
            Ok(started..world::now())
        })
    }

    /// Starts one request per `interval`, regardless of how long they take. None may fail.
    pub(crate) async fn load(&self, request: Request, interval: Duration, count: u32) -> Timings {
        let mut pending = Vec::new();
        for _ in 0..count {
            pending.push(self.send(request));
            SimRuntime::sleep(interval).await;
        }

        let results = join_all(pending).await;
        let errors: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
        assert!(errors.is_empty(), "{} of {count} requests failed: {}", errors.len(), errors[0]);
        Timings(results.into_iter().flatten().collect())
    }
}

impl Timings {
    pub(crate) fn percentile(&self, percent: usize) -> Duration {
        let mut latencies: Vec<_> = self.0.iter().map(|span| span.end - span.start).collect();
        latencies.sort();
        latencies[latencies.len() * percent / 100]
    }

    /// The longest time in which no request completed.
    pub(crate) fn longest_pause(&self) -> Duration {
        let mut ends: Vec<_> = self.0.iter().map(|span| span.end).collect();
        ends.sort();
        ends.array_windows().map(|&[end, next]| next - end).max().unwrap()
    }
}
