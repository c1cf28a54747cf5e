//! The interfaces between the benchmarks and a system under test.
//!
//! [`System`] controls a cluster, and [`Connection`] is its client. Comparisons use only these
//! traits, so the same code measures every system. The harness never retries a request, and any
//! retries inside a client count as part of its system.

use tokio::time::Instant;

use crate::process::{Processes, ResourceUsage};

/// Clients share at most this many connections, like the tasks of a real service.
const CONNECTIONS_MAX: usize = 8;

/// A client that supports concurrent requests. Clones share the connection.
pub trait Connection: Clone + Send + Sync + 'static {
    /// Sets a key, and waits for the system's acknowledgement.
    fn write(&self, key: u64, value: Vec<u8>) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Reads a key, linearizably if the system supports it.
    fn read(&self, key: u64) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Reads a key from one node's local state, which may be stale.
    fn read_local(&self, key: u64) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// A cluster of node processes, indexed from 0.
pub trait System {
    /// The client type.
    type Connection: Connection;

    /// Returns the name to use in tables and charts.
    fn name(&self) -> String;

    /// Returns the time when the first process was spawned.
    fn spawned(&self) -> Instant;

    /// Opens a connection. Implementations may use `number` to spread connections across nodes.
    fn connect(
        &self,
        number: usize,
    ) -> impl Future<Output = anyhow::Result<Self::Connection>> + Send;

    /// Opens a connection that tries every node, for probing during startup or failover.
    fn connect_any(&self) -> impl Future<Output = anyhow::Result<Self::Connection>> + Send;

    /// Returns the node processes.
    fn processes(&mut self) -> &mut Processes;

    /// Returns the total fsync count of all nodes, or `None` if the system does not report it.
    fn syncs(&mut self) -> impl Future<Output = anyhow::Result<Option<u64>>> + Send;

    /// Waits for a leader, with a timeout, and returns its index.
    fn leader(&mut self) -> impl Future<Output = anyhow::Result<usize>> + Send;

    /// Starts a stopped node from its data directory.
    fn restart(&mut self, node_index: usize) -> anyhow::Result<()>;

    /// Waits, with a timeout, until every node has caught up.
    fn wait_for_replication(&mut self) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Samples the cumulative resource usage of all nodes.
    fn resource_usage(&mut self) -> impl Future<Output = anyhow::Result<ResourceUsage>> {
        async {
            let syncs = self.syncs().await?;
            Ok(ResourceUsage { syncs, ..self.processes().resource_usage() })
        }
    }
}

/// Opens the shared connections for the given number of clients.
///
/// # Errors
/// Fails if a connection cannot be opened.
pub async fn connections<S: System>(
    system: &S,
    clients: usize,
) -> anyhow::Result<Vec<S::Connection>> {
    let mut all = Vec::new();
    for number in 0..clients.clamp(1, CONNECTIONS_MAX) {
        all.push(system.connect(number).await?);
    }
    Ok(all)
}
