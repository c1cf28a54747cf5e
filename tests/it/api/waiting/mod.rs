//! Tests the two hints about waiting, on three nodes.

mod fairness;
mod idle;
mod turns;
mod wakes;

use std::{
    cell::Cell,
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::FutureExt;
use serde::{Deserialize, Serialize, Serializer};
use sixbells::{
    At, Client, ClientConfig, Config, Table, Time,
    runtime::{AsyncRuntime, TokioRuntime},
    transport::{Kind, Lane},
};

use crate::support::{Call, Cluster, Hosts, addr, intercept};

const HOUR: Duration = Duration::from_hours(1);

thread_local! {
    /// How often `get` has run. On the paused clock, a whole cluster runs on the test's thread.
    static GETS: Cell<u64> = const { Cell::new(0) };
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct App {
    jobs: u64,
    takes: u64,
    held: Table<String, ()>,
    values: BTreeSet<u32>,
    timer: Option<(Time, u32)>,
}

struct PanicsWhenSerialized;

impl Serialize for PanicsWhenSerialized {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        panic!("in a wake key")
    }
}

#[sixbells::state_machine]
impl App {
    pub(crate) fn put(&mut self, jobs: u64) {
        self.jobs += jobs;
    }

    #[waits_for(waiting)]
    pub(crate) fn take(&mut self) -> bool {
        self.takes += 1;
        let has_job = self.jobs > 0;
        self.jobs -= u64::from(has_job);
        has_job
    }

    #[waits_for(has_jobs, line = "batches")]
    pub(crate) fn take_batch(&mut self, jobs: u64) -> bool {
        self.takes += 1;
        let has_jobs = self.has_jobs(jobs);
        self.jobs -= if has_jobs { jobs } else { 0 };
        has_jobs
    }

    #[waits_for(is_free)]
    pub(crate) fn acquire(&mut self, _holder: u8, lock: &str) -> bool {
        let is_free = self.is_free(lock);
        self.held.insert(lock.to_owned(), ());
        is_free
    }

    #[waits_for(is_free_for, line = ("lock", lock))]
    pub(crate) fn acquire_for(&mut self, holder: u8, lock: &str) -> bool {
        self.takes += 1;
        self.acquire(holder, lock)
    }

    pub(crate) fn release(&mut self, lock: &str) {
        self.held.remove(lock);
    }

    #[waits_for(panics)]
    pub(crate) fn take_with_broken_guard(&mut self) -> bool {
        self.take()
    }

    pub(crate) fn set(&mut self, key: u32, wakes: Option<u32>, at: &At) {
        if let Some(key) = wakes {
            at.wake(key);
        }
        self.values.insert(key);
    }

    pub(crate) fn set_with_broken_wake(&mut self, key: u32, at: &At) {
        at.wake(PanicsWhenSerialized);
        self.values.insert(key);
    }

    pub(crate) fn set_later(&mut self, key: u32, at: &At) {
        self.timer = Some((at.time() + Duration::from_secs(1), key));
    }

    pub(crate) fn waiting(&self) -> u64 {
        self.jobs
    }

    pub(crate) fn has_jobs(&self, jobs: u64) -> bool {
        self.jobs >= jobs
    }

    pub(crate) fn takes(&self) -> u64 {
        self.takes
    }

    pub(crate) fn is_free(&self, lock: &str) -> bool {
        !self.held.contains_key(lock)
    }

    pub(crate) fn is_free_for(&self, holder: u8, lock: &str) -> bool {
        holder > 0 && self.is_free(lock)
    }

    pub(crate) fn panics(&self) -> bool {
        panic!("in a guard")
    }

    /// Takes `cost_ms` on the paused clock.
    pub(crate) fn get(&self, key: u32, cost_ms: &str) -> bool {
        GETS.set(GETS.get() + 1);
        if let Ok(cost_ms) = cost_ms.parse() {
            // The first poll advances the clock.
            tokio::time::advance(Duration::from_millis(cost_ms)).now_or_never();
        }
        self.values.contains(&key)
    }

    /// The attribute reserves no name.
    pub(crate) fn waits_for(&self) {}

    fn due(&self) -> Option<Time> {
        self.timer.map(|(time, _)| time)
    }

    fn tick(&mut self, at: &At) {
        if let Some((_, key)) = self.timer.take() {
            self.set(key, Some(key), at);
        }
    }
}

/// What happens to the calls between nodes.
#[derive(Default)]
struct Faults {
    /// Delays the log entries for one node, or for all if there is no ID.
    log_delay: Option<(Option<u64>, Duration)>,
    /// Makes a poll for a turn fail as it does on a build that predates such polls.
    has_old_leader: bool,
}

/// Replaces a poll for a turn with a request that no build knows.
fn as_unknown_request(mut call: Call) -> Call {
    const TURN: u8 = 0x19;
    if call.request.kind == Kind::Status && call.request.body.first() == Some(&TURN) {
        call.request.body = [&[0xf0], &call.request.body[1..]].concat().into();
    }
    call
}

struct Service {
    cluster: Cluster<App>,
    faults: Arc<Mutex<Faults>>,
    /// The leader's ID, followed by those of the followers.
    ids: Vec<u64>,
}

impl Service {
    async fn start() -> Self {
        let faults = Arc::new(Mutex::new(Faults::default()));
        let mut hosts = Hosts::new(3, Config::default());
        let shared = faults.clone();
        hosts.wrap_transport = Arc::new(move |_, transport| {
            let faults = shared.clone();
            intercept(transport, move |call| {
                let Faults { log_delay, has_old_leader } = *faults.lock().unwrap();
                let call = if has_old_leader { as_unknown_request(call) } else { call };
                async move {
                    if let Some((node, delay)) = log_delay
                        && call.lane == Lane::Log
                        && (node.is_none() || node == call.to.node)
                    {
                        TokioRuntime::sleep(delay).await;
                    }
                    call.send().await
                }
            })
        });

        let mut cluster = Cluster::on(hosts);
        cluster.start_all().await;
        let leader = cluster.leader().await;
        let ids = [vec![leader], cluster.others(leader)].concat();
        let service = Self { cluster, faults, ids };
        service.on(0).put(0).await.unwrap();
        service
    }

    /// Returns the handle of a node. The first one is the initial leader.
    fn on(&self, nth: usize) -> AppHandle {
        self.cluster.node(self.ids[nth]).handle().into()
    }

    /// Returns the value of a metric on the `nth` node's page.
    fn metric(&self, nth: usize, name: &str) -> f64 {
        let page = self.cluster.node(self.ids[nth]).metrics();
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.unwrap().parse().unwrap()
    }

    /// Returns a client that tries the `nth` node first.
    fn client_of(&self, nth: usize) -> AppHandle {
        let mut ids = self.ids.clone();
        ids.rotate_left(nth);
        self.cluster.connect(&format!("client{nth}"), ClientConfig::default(), &ids).into()
    }

    /// Returns a client whose requests and replies each take `delay` longer.
    fn distant_client(&self, delay: Duration) -> AppHandle {
        let config = ClientConfig::default();
        let transport = self.cluster.network.client::<TokioRuntime>("distant", &config.cluster);
        let transport = intercept(transport, move |call| async move {
            TokioRuntime::sleep(delay).await;
            let reply = call.send().await;
            TokioRuntime::sleep(delay).await;
            reply
        });
        let addrs = self.ids.iter().map(|id| addr(*id));
        Client::<App>::with_transport::<TokioRuntime>(transport, addrs, config).unwrap().into()
    }
}

async fn sleep_ms(ms: u64) {
    TokioRuntime::sleep(Duration::from_millis(ms)).await;
}
