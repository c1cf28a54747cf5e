//! What the measurements need from a system.

use std::time::Duration;

use http::Request;
use tokio::{
    sync::{mpsc::UnboundedSender, watch},
    task::JoinSet,
    time::Instant,
};

/// The pause after an error, which keeps a failing watcher or contender from spinning.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Three members in separate processes, which are killed when the cluster is dropped.
pub(super) trait Cluster {
    type Client: Client;

    /// Waits until the cluster has formed, and returns the leader's index.
    async fn wait_for_leader(&mut self) -> anyhow::Result<usize>;

    /// Returns a new client, which starts at the member with index `number % 3`.
    async fn client(&self, number: usize) -> anyhow::Result<Self::Client>;

    /// Returns the current term of the member with index `node_index`.
    async fn term(&self, node_index: usize) -> anyhow::Result<u64>;

    /// Returns the CPU time that all members have used.
    fn cpu_seconds(&mut self) -> f64;

    /// Returns the HTTP address of the member with index `number % 3`.
    fn http_addr(&self, number: usize) -> &str;

    fn http_write(key: &str, value: &str) -> http::Result<Request<String>>;

    /// Returns a request for a linearizable read.
    fn http_read(key: &str) -> http::Result<Request<String>>;

    /// Kills the members, and waits for them to exit.
    async fn stop(&mut self) -> anyhow::Result<()>;
}

/// A client of a key-value store that also has one lock. Clones share their connections.
pub(super) trait Client: Clone + Send + Sync + 'static {
    /// What a holder needs to release the lock.
    type Grant: Send;

    fn put(&self, key: String, value: u64) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Watches each of `keys` until `tasks` is dropped.
    fn watch(&self, keys: Vec<String>, events: &Events, tasks: &mut JoinSet<()>);

    /// Subscribes to all later changes, and returns a task that counts them in `seen`.
    fn follow(
        self,
        seen: watch::Sender<u64>,
    ) -> impl Future<Output = anyhow::Result<impl Future<Output = anyhow::Result<!>> + Send + 'static>>;

    /// Prepares the contender `id`, which must not be 0.
    fn register(&self, id: u64) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Waits for the lock, and sends one command to acquire it. Returns `None` if it was taken.
    fn acquire(&self, id: u64) -> impl Future<Output = anyhow::Result<Option<Self::Grant>>> + Send;

    fn release(&self, grant: Self::Grant) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// What a watcher reports.
pub(super) enum Event {
    /// One watch is established.
    Opened,
    Changed {
        value: u64,
        at: Instant,
    },
    Failed(String),
}

/// The channel on which all watchers report.
#[derive(Clone)]
pub(super) struct Events(pub(super) UnboundedSender<Event>);

impl Events {
    pub(super) fn send(&self, event: Event) {
        // The receiver is gone only after the measurement has ended.
        drop(self.0.send(event));
    }

    /// Reports that `value` has just been received.
    pub(super) fn changed(&self, value: u64) {
        self.send(Event::Changed { value, at: Instant::now() });
    }

    pub(super) fn failed(&self, error: impl Into<anyhow::Error>) {
        self.send(Event::Failed(format!("{:#}", error.into())));
    }
}

/// Returns the name of the watched key `number`.
pub(super) fn watched_key(number: usize) -> String {
    format!("key{number}")
}

/// Deals `count` watched keys to `shares` clients or nodes, and returns the keys of one.
pub(super) fn share_of_keys(count: usize, share: usize, shares: usize) -> Vec<String> {
    (share..count).step_by(shares).map(watched_key).collect()
}
