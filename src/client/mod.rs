//! Network clients: [`Client`] for reads and writes, and [`AdminClient`] for operating a cluster.
//!
//! [`Client`] is a typed wrapper around [`ClientCore`], which works on bytes and manages sessions
//! and limits. Every request runs in a retry loop, [`ClientCore::call_with_retry`], which relies
//! on:
//!
//! - `EndpointSelector` to find the leader and choose an address, with circuit breakers for failing
//!   nodes;
//! - `ClusterTracker` to track the cluster's identity and membership;
//! - `Backoff` and `RetryBudget` to pace and limit retries;
//! - `FailureDetector` and its probes to tell a slow node from a dead or deposed one.
//!
//! Requests run in the caller's task, so a cancelled command is never resent. The client spawns
//! tasks only to discover the members, to open a session and to probe nodes.
//!
//! See [`crate::eventual`] for tentative and final writes, and for revoked responses.
//!
//! # Invariants
//!
//! - A retry never applies a command twice, because it reuses the first attempt's sequence number
//!   or idempotency key.
//! - An [`Error`] is [definite](Error::is_definite) only if every attempt's error is.
//! - Exceeding the limit on in-flight requests, retries or request size fails immediately.

mod admin;
mod backend;
mod backoff;
mod backup;
mod breaker;
mod causal;
mod change_feed;
mod cluster_tracker;
mod config;
mod detector;
mod discovery;
mod election;
mod encoding;
mod json;
mod liveness;
mod receipts;
mod request;
mod retry_loop;
mod selector;
#[cfg(test)]
mod tests;
mod watch;

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;

use self::backend::ClientCore;
use crate::{
    encoding::payload::Payload,
    error::{Error, StartError},
    eventual::{
        CausalSessionBackend, EventualSession, Receipt, ReceiptBackend, ReceiptId, RevokedAnswers,
        Settled, Token,
    },
    handle::{
        Handle,
        backend::{Aged, Backend, decode_query_result},
        changes::Changes,
        watch::Watch,
    },
    machine::StateMachine,
    runtime::{BoxFuture, Runtime, TokioRuntime},
    status::{eventual::EventualStatus, strong::Status},
    storage::Backup,
    transport::{Transport, encryption::Encryption, tcp::TcpTransport, transfer::backup::Progress},
};

pub use self::{
    admin::AdminClient,
    config::ClientConfig,
    json::{JsonCall, JsonClient},
};

/// The backend of a [`Client`], with the runtime type erased.
trait ClientBackend: Backend + CausalSessionBackend + ReceiptBackend {
    /// Returns the status of the node at `addr`, or of the node that the next request would go to.
    fn status(&self, addr: Option<String>) -> BoxFuture<'_, Result<Status, Error>>;

    /// Like [`status`](Self::status), for a node in eventual mode.
    fn eventual_status(&self, addr: Option<String>)
    -> BoxFuture<'_, Result<EventualStatus, Error>>;

    /// Runs a query against a node's final state, which excludes tentative writes.
    fn read_stable<'a>(&'a self, query: &'a dyn Payload) -> BoxFuture<'a, Result<Bytes, Error>>;

    /// Writes a backup to a file.
    fn backup<'a>(
        &'a self,
        path: PathBuf,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<Backup, Error>>;

    /// Sets the encoding, so that a test can skip discovery.
    #[cfg(test)]
    fn assume_encoding(&self, encoding: crate::encoding::payload::Encoding);
}

/// A client that reads and writes over the network.
///
/// The client discovers the leader and retries failed attempts until [`ClientConfig::deadline`].
/// Clones are cheap and share one session, connection pool and set of limits.
///
/// ```no_run
/// # use serde::{Deserialize, Serialize};
/// # use sixbells::{Client, ClientConfig};
/// # #[derive(Clone, Default, Serialize, Deserialize)]
/// # struct Counter(u64);
/// # impl sixbells::StateMachine for Counter {
/// #     type Command = u64;
/// #     type Response = u64;
/// #     type Query = ();
/// #     type Answer = u64;
/// #     fn apply(&mut self, n: u64) -> u64 { self.0 += n; self.0 }
/// #     fn query(&self, (): ()) -> u64 { self.0 }
/// # }
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// let nodes = ["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"];
/// let counter = Client::<Counter>::connect(nodes, ClientConfig::default()).await?;
///
/// println!("after adding 3: {}", counter.write(3).await?);
/// println!("now: {}", counter.read(()).await?);
/// # Ok(())
/// # }
/// ```
///
/// # DNS names
/// If a name has several addresses, the client tries another every 250 ms until one responds, and
/// moves on from a node that is empty or has no leader. If a name stops resolving, its last known
/// IP addresses are still used, but only if they lead to the same member or cluster as before.
///
/// # Probes
/// The client probes a node whose response is overdue, and remembers a silent node even if you
/// cancel the call, so failover works if you wrap every call in a short `timeout`. It probes a
/// failed node every 2 s. While watches or change feeds are waiting, it sends one or two probes per
/// second, however many of them there are. A backup whose node falls silent starts again on another
/// node.
///
/// # Slow links
/// [`ClientConfig::attempt_timeout`] must be long enough to transmit your largest command. Requests
/// to a node share one connection, so a large query result delays other responses, even if that
/// query has timed out. Use a separate client for such queries. Watches, change feeds and waits
/// take one more connection for every 512 of them.
///
/// # Logging
/// The client logs the request ID of a write that takes a second or more, at most once every 10 s.
/// It logs each kind of connection failure once, until the node has responded again.
///
/// # Tokio runtimes
/// Requests need a tokio runtime with timers and I/O. On a plain thread, run them with
/// `tokio::runtime::Handle::block_on`.
///
/// Any number of runtimes can share a client, as the workers of actix-web do. All its connections
/// run on the runtime of its first call. If that runtime ends, the client reconnects on the runtime
/// of a later call, and retries the requests that were in flight.
///
/// **While the runtime that runs the connections is blocked, every call waits, and then fails at
/// its deadline.** A single-threaded runtime counts as blocked between two calls to `block_on`. So
/// make the first call on a runtime that never blocks, such as the one in `main`.
///
/// Give a runtime that blocks for long periods its own client. If it blocks while it makes the
/// client's first write, or while it probes a slow node, calls from other runtimes can time out. A
/// pending call or watch also stalls while the runtime that started it is blocked, even if you have
/// moved its future to another runtime.
///
/// A node's [`Handle`] needs no such care, because the node has its own threads. The exception is
/// [`Node::in_memory`](crate::Node::in_memory), which must not be used after its runtime has ended.
///
/// # Restored clusters
/// The client follows a restored or re-created cluster at its addresses. It returns to a cluster
/// that it has left only if that cluster has a leader, and now responds at every configured address
/// that led to the current one. Otherwise, an outage could send writes to an abandoned cluster.
///
/// If a new client's addresses belong to two clusters with the same name, and both have a leader,
/// the client rejects every request.
///
/// # Eventual mode
/// In eventual mode (see [`ClientConfig::mode`]), any node can serve requests. The client starts
/// with its first address, and switches only when its current node is unreachable or cannot accept
/// the request.
///
/// - An acknowledged write is only guaranteed to be durable on that node, and its response is
///   tentative and may be revoked. The write is applied once, even if it was retried on several
///   nodes, and is ordered after this client's previously acknowledged writes.
/// - A read reflects that node's state. It may miss writes that this client made on other nodes,
///   and may be older than an earlier read. Use a [`session`](Self::session) for read-your-writes
///   and monotonic reads.
pub struct Client<S> {
    handle: Handle<S>,
    backend: Arc<dyn ClientBackend>,
}

/// Converts a client into a handle, so that the same code can use a local node or a remote cluster.
impl<S> From<Client<S>> for Handle<S> {
    fn from(client: Client<S>) -> Self {
        client.handle
    }
}

impl<S> Clone for Client<S> {
    fn clone(&self) -> Self {
        Self { handle: self.handle.clone(), backend: self.backend.clone() }
    }
}

impl<S> fmt::Debug for Client<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Client").field(&self.backend).finish()
    }
}

impl<S: StateMachine> Client<S> {
    /// Creates a client for the nodes at `addrs` (`host:port`). Requires a tokio runtime.
    ///
    /// Connections are opened on first use, so the cluster does not have to be running yet. In
    /// strong mode, one address is enough to discover the other members, but list several in case
    /// that node is down. In eventual mode, the client uses only the listed addresses.
    /// Put the nearest node first, because local reads use the first reachable address.
    ///
    /// # Errors
    /// Returns [`StartError::Config`] if `config` is invalid, or if `addrs` is empty or contains an
    /// invalid address.
    pub async fn connect(
        addrs: impl IntoIterator<Item = impl Into<String>>,
        config: ClientConfig,
    ) -> Result<Self, StartError> {
        let addrs: Vec<String> = addrs.into_iter().map(Into::into).collect();
        Ok(Self::from_backend(tcp_backend(&addrs, config, None)?))
    }

    /// Like [`connect`](Self::connect), for a cluster that uses TLS. Pass a credential derived from
    /// the cluster secret, or your own certificates; see [`Tls`](crate::Tls).
    ///
    /// # Errors
    /// Fails like [`connect`](Self::connect), or if the certificates cannot be read.
    #[cfg(feature = "tls")]
    pub async fn connect_tls(
        addrs: impl IntoIterator<Item = impl Into<String>>,
        config: ClientConfig,
        tls: impl Into<crate::transport::tls::Tls>,
    ) -> Result<Self, StartError> {
        let encryption = Arc::new(tls.into());
        let addrs: Vec<String> = addrs.into_iter().map(Into::into).collect();
        Ok(Self::from_backend(tcp_backend(&addrs, config, Some(encryption))?))
    }

    /// Creates a client with a custom runtime and transport, for example in a simulation. Dropping
    /// the client does not close the transport.
    ///
    /// # Errors
    /// See [`connect`](Self::connect).
    #[doc(hidden)]
    pub fn with_transport<R: Runtime>(
        transport: Arc<dyn Transport>,
        addrs: impl IntoIterator<Item = impl Into<String>>,
        config: ClientConfig,
    ) -> Result<Self, StartError> {
        Ok(Self::from_backend(new_backend::<R>(
            transport,
            addrs.into_iter().map(Into::into).collect(),
            config,
        )?))
    }

    fn from_backend(backend: Arc<dyn ClientBackend>) -> Self {
        Self { handle: Handle::new(backend.clone()), backend }
    }

    /// Submits a command as another application version would encode it. Used by the test kit.
    /// The key is sent unchecked, as a client of `7095c113` may send it.
    #[doc(hidden)]
    pub async fn write_as<M: StateMachine>(
        &self,
        key: Option<Vec<u8>>,
        command: M::Command,
    ) -> Result<S::Response, Error>
    where
        S: StateMachine,
    {
        self.handle.write_as::<M>(key.map(Bytes::from), command).await
    }

    /// Submits a command and returns its response, like [`Handle::write`]. On success, the command
    /// was applied exactly once, however many attempts were needed.
    ///
    /// # Errors
    /// If [`Error::is_definite`] returns `true`, no attempt was executed. Otherwise the command may
    /// have been applied or may still be, and calling `write` again could apply it twice. Use
    /// [`write_once_checked`](Self::write_once_checked) if you need to retry.
    pub async fn write(&self, command: S::Command) -> Result<S::Response, Error> {
        self.handle.write(command).await
    }

    /// Submits commands in order and returns a result for each. See [`Handle::write_many`].
    pub async fn write_many(
        &self,
        commands: impl IntoIterator<Item = S::Command>,
    ) -> Vec<Result<S::Response, Error>> {
        self.handle.write_many(commands).await
    }

    /// Submits a command with an idempotency key. See [`Handle::write_once_checked`].
    ///
    /// # Errors
    /// Fails like [`write`](Self::write), but it is safe to retry with the same key while the
    /// cluster [retains it](crate::Config::keys_max). Fails with
    /// [`Refusal::KeyReused`](crate::Refusal::KeyReused) if a different command has used the key,
    /// and with [`Error::TooLarge`] if the key exceeds
    /// [`Config::KEY_BYTES_MAX`](crate::Config::KEY_BYTES_MAX).
    pub async fn write_once_checked(
        &self,
        key: impl AsRef<[u8]>,
        command: S::Command,
    ) -> Result<S::Response, Error> {
        self.handle.write_once_checked(key, command).await
    }

    /// Performs a linearizable read. See [`Handle::read`].
    ///
    /// In eventual mode, this is equivalent to [`read_local`](Self::read_local) and is not
    /// linearizable.
    ///
    /// # Errors
    /// Reads are always safe to retry. [`Error::Unknown`] means that the query may have reached a
    /// node, but no result arrived.
    pub async fn read(&self, query: S::Query) -> Result<S::Answer, Error> {
        self.handle.read(query).await
    }

    /// Reads one node's local state, which **may be stale**. See [`Handle::read_local`].
    ///
    /// The client uses the first reachable address passed to [`connect`](Self::connect). In
    /// eventual mode, it uses the node that responded last.
    ///
    /// # Errors
    /// See [`read`](Self::read).
    pub async fn read_local(&self, query: S::Query) -> Result<S::Answer, Error> {
        self.handle.read_local(query).await
    }

    /// Reads one node's local state, and returns the result with a bound on its staleness. See
    /// [`Handle::read_with_age`].
    ///
    /// # Errors
    /// See [`read`](Self::read).
    pub async fn read_with_age(&self, query: S::Query) -> Result<Aged<S::Answer>, Error> {
        self.handle.read_with_age(query).await
    }

    /// Performs a read that is stale by at most `age`. See [`Handle::read_within`].
    ///
    /// # Errors
    /// See [`read`](Self::read).
    pub async fn read_within(&self, age: Duration, query: S::Query) -> Result<S::Answer, Error> {
        self.handle.read_within(age, query).await
    }

    /// Prepares a command that can wait for its turn. See [`Handle::prepare`].
    pub fn prepare(&self, command: S::Command) -> crate::handle::call::Write<S, S::Response> {
        self.handle.prepare(command)
    }

    /// Subscribes to the result of a query. See [`Handle::watch`].
    ///
    /// The watch fails over between nodes and never returns an older result. A client and its
    /// clones can have 16,384 pending watches and waits; further ones fail with `Overloaded`.
    pub fn watch(&self, query: S::Query) -> Watch<S> {
        self.handle.watch(query)
    }

    /// Returns a feed of the commands applied after position `from`. See [`Handle::changes`]. The
    /// feed counts towards the [`watch`](Self::watch) limit.
    pub fn changes(&self, from: u64) -> Changes<S> {
        self.handle.changes(from)
    }

    /// Resumes the causal session identified by `token`, or starts one with `Token::default()`.
    /// Eventual mode only: in strong mode, the session's requests are rejected.
    ///
    /// Each request observes everything that the session has already read or written, on any node.
    /// If a node is behind, the client waits for it to catch up, then tries another node.
    ///
    /// Causal sessions are unrelated to the session that every client opens automatically to
    /// deduplicate retries.
    pub fn session(&self, token: Token) -> EventualSession<S> {
        EventualSession::new(self.backend.clone(), token)
    }

    /// Submits a command and returns its tentative response with a receipt. See
    /// [`EventualNode::write_with_receipt`](crate::EventualNode::write_with_receipt).
    ///
    /// # Errors
    /// Fails like [`write`](Self::write). Returns [`Error::Refused`] in strong mode, where every
    /// response is final.
    pub async fn write_with_receipt(&self, command: S::Command) -> Result<Receipt<S>, Error> {
        Receipt::write(self.backend.clone(), command).await
    }

    /// Waits until a write is final and reports whether its response was revoked. The client must
    /// have the address of the node that issued the receipt.
    ///
    /// # Errors
    /// See [`Receipt::settled`].
    pub async fn settled(&self, receipt: ReceiptId) -> Result<Settled<S::Response>, Error> {
        Receipt::<S>::wait_for_outcome(&*self.backend, receipt).await
    }

    /// Subscribes to the revocation notices of the node at `addr`. Each reports that reordering has
    /// changed a response that the node returned. Eventual mode only. For `after`, see
    /// [`EventualNode::revoked_answers`](crate::EventualNode::revoked_answers).
    ///
    /// A client with only [`Rights::Read`](crate::Rights::Read) receives the notices, but does not
    /// acknowledge them.
    pub fn revoked_answers_of(&self, addr: impl Into<String>, after: u64) -> RevokedAnswers<S> {
        RevokedAnswers::new(self.backend.clone(), Some(addr.into()), after)
    }

    /// Reads a node's final state, which excludes tentative operations and is never rolled back.
    /// See [`EventualNode::read_stable`](crate::EventualNode::read_stable).
    ///
    /// # Errors
    /// Fails like [`read`](Self::read). Returns [`Error::Refused`] in strong mode, where every read
    /// is final.
    pub async fn read_stable(&self, query: S::Query) -> Result<S::Answer, Error> {
        decode_query_result(&self.backend.read_stable(&query).await?)
    }

    /// Downloads a backup to a local file. See [`Node::backup`](crate::Node::backup). `progress` is
    /// called with the bytes received so far and the total size.
    ///
    /// # Errors
    /// Returns `Refused` if the file cannot be written, or `Unavailable` if no node is reachable or
    /// the transfer is interrupted.
    pub async fn backup(
        &self,
        path: impl AsRef<Path>,
        progress: impl Fn(u64, u64) + Send + Sync,
    ) -> Result<Backup, Error> {
        self.backend.backup(path.as_ref().to_owned(), &progress).await
    }

    /// Returns the status of the client's current node in eventual mode.
    ///
    /// # Errors
    /// Fails like [`read`](Self::read). Returns [`Error::Refused`] if the node is in strong mode.
    pub async fn eventual_status(&self) -> Result<EventualStatus, Error> {
        self.backend.eventual_status(None).await
    }

    /// Like [`status_of`](Self::status_of), for a node in eventual mode.
    ///
    /// # Errors
    /// See [`eventual_status`](Self::eventual_status).
    pub async fn eventual_status_of(
        &self,
        addr: impl Into<String>,
    ) -> Result<EventualStatus, Error> {
        self.backend.eventual_status(Some(addr.into())).await
    }

    /// Returns the status of the leader if the client knows it, or else of the first reachable
    /// node.
    ///
    /// # Errors
    /// Fails like [`read`](Self::read). Returns [`Error::Refused`] if the node is in eventual mode.
    pub async fn status(&self) -> Result<Status, Error> {
        self.backend.status(None).await
    }

    /// Returns the status of the node at `addr`, which need not have been passed to `connect`.
    /// Makes a single attempt, limited by [`ClientConfig::attempt_timeout`].
    ///
    /// # Errors
    /// See [`read`](Self::read).
    pub async fn status_of(&self, addr: impl Into<String>) -> Result<Status, Error> {
        self.backend.status(Some(addr.into())).await
    }
}

/// Creates a backend on TCP and tokio. It is not generic, so it is compiled once, in this crate.
fn tcp_backend(
    addrs: &[String],
    config: ClientConfig,
    encryption: Option<Arc<dyn Encryption>>,
) -> Result<Arc<dyn ClientBackend>, StartError> {
    let addrs = request::parse_addrs(addrs)?;
    // A client needs no node name in its certificate.
    let encryption = encryption.map(|settings| settings.open_endpoint(None)).transpose()?;
    crate::telemetry::metric::describe();
    let transport =
        Arc::new(TcpTransport::client(config.cluster.clone()).with_encryption(encryption));
    new_backend::<TokioRuntime>(transport, addrs, config)
}

fn new_backend<R: Runtime>(
    transport: Arc<dyn Transport>,
    addrs: Vec<String>,
    config: ClientConfig,
) -> Result<Arc<dyn ClientBackend>, StartError> {
    config.check()?;
    if addrs.is_empty() {
        return Err(StartError::Config("client: no address was given".into()));
    }
    Ok(ClientCore::<R>::new(transport, addrs, config))
}
