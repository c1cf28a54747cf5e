//! The client: reads and writes over the network.
//!
//! Owns [`Client`], and behind it
//! - `admin`: what needs no types;
//! - `engine`: sessions, limits, and the methods on bytes;
//! - `backup`: the cluster's state, fetched to a file;
//! - `attempt`: one request, its attempts, and what they add up to;
//! - `candidates`: which node to ask next, with a `breaker` for nodes that cannot be reached;
//! - `encoding`: what the cluster writes commands in;
//! - `following`: what is different in eventual mode;
//! - `receipts`: what became of answers in eventual mode;
//! - `members`: which cluster it is, and who belongs to it; a `survey` asks the nodes for that;
//! - `retry`: how long to pause, and the budget for all retries;
//! - `watch`: news of changes.
//!
//! In: commands and queries for the user's machine. Out: its responses and answers, or an [`Error`] that says whether
//! the command may have run.
//!
//! Invariants
//! - A retry never takes effect twice. It has the number of the first attempt.
//! - An error is definite only if every attempt was definite.
//! - Each limit gives an error at once: requests under way, retries, bytes.
//!
//! Does not: start tasks, except to open a session and to ask who the members are.

mod admin;
mod attempt;
mod backup;
mod breaker;
mod candidates;
mod config;
mod encoding;
mod engine;
mod following;
mod members;
mod patience;
mod receipts;
mod request;
mod retry;
#[cfg(test)]
mod suite;
mod survey;
mod watch;

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;

use self::engine::Remote;
use crate::{
    base::{
        BoxFuture,
        error::{Error, StartError},
        payload::Payload,
        runtime::{Runtime, TokioRuntime},
    },
    eventual::{
        EventualSession, Receipt, ReceiptId, Receipts, RevokedAnswers, SessionEngine, Settled,
        Token,
    },
    facts::{eventual::EventualStatus, status::Status},
    handle::{
        Handle,
        engine::{Aged, Engine, answer},
        watch::{Changes, Watch},
    },
    machine::StateMachine,
    serve::backup::Progress,
    storage::Backup,
    transport::{Transport, encryption::Encryption, tcp::TcpTransport},
};

pub use self::{admin::AdminClient, config::ClientConfig};

/// What a client needs from its engine, apart from reading and writing.
trait RemoteEngine: Engine + SessionEngine + Receipts {
    /// The status of the node at `addr`, or of the node that the next request would go to.
    fn status(&self, addr: Option<String>) -> BoxFuture<'_, Result<Status, Error>>;

    /// As [`status`](Self::status), but of a node in eventual mode.
    fn eventual_status(&self, addr: Option<String>)
    -> BoxFuture<'_, Result<EventualStatus, Error>>;

    /// Answers a query from the final part of a node's state.
    fn read_stable<'a>(&'a self, query: &'a dyn Payload) -> BoxFuture<'a, Result<Bytes, Error>>;

    /// Writes a backup to a file.
    fn backup<'a>(
        &'a self,
        path: PathBuf,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<Backup, Error>>;

    /// Spares a test the question for the encoding.
    #[cfg(test)]
    fn assume(&self, encoding: crate::base::payload::Encoding);
}

/// Reads and writes over the network. It finds the leader, and retries within [`ClientConfig::deadline`]. Clones are
/// cheap and share session, connections and limits.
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
/// # Eventual mode
/// If [`ClientConfig::mode`] is eventual, every node can answer. The client begins with the first address. Then it
/// stays with the node that answered last, until that node cannot be reached or cannot accept.
///
/// - A write that returned is durable on that node only, and its response may be revoked. It takes effect once,
///   however many nodes were asked. It comes after every write of this client that had returned before.
/// - A read shows that node's state. It may lack this client's own writes at other nodes, and may go back. A
///   [`session`](Self::session) includes all its own writes and never goes back.
pub struct Client<S> {
    handle: Handle<S>,
    engine: Arc<dyn RemoteEngine>,
}

/// The methods that a client and a node share, for code that works with both.
impl<S> From<Client<S>> for Handle<S> {
    fn from(client: Client<S>) -> Self {
        client.handle
    }
}

impl<S> Clone for Client<S> {
    fn clone(&self) -> Self {
        Self { handle: self.handle.clone(), engine: self.engine.clone() }
    }
}

impl<S> fmt::Debug for Client<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Client").field(&self.engine).finish()
    }
}

impl<S: StateMachine> Client<S> {
    /// Makes a client for the cluster whose nodes listen at `addrs` (`host:port`). Put the nearest node first. Needs
    /// a tokio runtime.
    ///
    /// Nothing is sent before the first request, so no node needs to run yet. One address is enough, because nodes
    /// name each other. With more addresses, the client also finds the cluster if that one node is gone.
    ///
    /// # Errors
    /// [`StartError::Config`] if settings contradict each other, if there is no address, or if one cannot work.
    pub async fn connect(
        addrs: impl IntoIterator<Item = impl Into<String>>,
        config: ClientConfig,
    ) -> Result<Self, StartError> {
        let addrs: Vec<String> = addrs.into_iter().map(Into::into).collect();
        Ok(Self::of(real(&addrs, config, None)?))
    }

    /// Makes a client as [`connect`](Self::connect) does, for a cluster with TLS. It needs the credential that was made for
    /// it from the cluster's secret, or certificates. See [`Tls`](crate::Tls).
    ///
    /// # Errors
    /// As [`connect`](Self::connect). Also if the certificates cannot be read.
    #[cfg(feature = "tls")]
    pub async fn connect_tls(
        addrs: impl IntoIterator<Item = impl Into<String>>,
        config: ClientConfig,
        tls: impl Into<crate::transport::tls::Tls>,
    ) -> Result<Self, StartError> {
        let encryption = Arc::new(tls.into());
        let addrs: Vec<String> = addrs.into_iter().map(Into::into).collect();
        Ok(Self::of(real(&addrs, config, Some(encryption))?))
    }

    /// Makes a client on the given runtime and network, such as simulated ones. Dropping the client does not close
    /// the network.
    ///
    /// # Errors
    /// As [`connect`](Self::connect).
    pub fn with_transport<R: Runtime>(
        transport: Arc<dyn Transport>,
        addrs: impl IntoIterator<Item = impl Into<String>>,
        config: ClientConfig,
    ) -> Result<Self, StartError> {
        Ok(Self::of(remote::<R>(transport, addrs.into_iter().map(Into::into).collect(), config)?))
    }

    fn of(engine: Arc<dyn RemoteEngine>) -> Self {
        Self { handle: Handle::new(engine.clone()), engine }
    }

    /// Runs a command as the program of another release writes it. For the test kit: that program would do.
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

    /// Runs a command as [`Handle::write`] does, under this client's session. `Ok` means that it was applied exactly
    /// once, however many attempts it took.
    ///
    /// # Errors
    /// After a definite error ([`Error::is_definite`]), no attempt ran. After any other error, one may have run, or
    /// may run later. Calling `write` again is then a second command. If you need to ask again, use
    /// [`write_once`](Self::write_once).
    pub async fn write(&self, command: S::Command) -> Result<S::Response, Error> {
        self.handle.write(command).await
    }

    /// Runs commands in their order, and says what became of each. See [`Handle::write_many`].
    pub async fn write_many(
        &self,
        commands: impl IntoIterator<Item = S::Command>,
    ) -> Vec<Result<S::Response, Error>> {
        self.handle.write_many(commands).await
    }

    /// Runs a command under a `key` that your application chooses, as [`Handle::write_once`] does.
    ///
    /// # Errors
    /// As [`write`](Self::write), but after any error it is safe to write the same key again, as long as the cluster
    /// remembers it ([`Config::keys_max`](crate::Config::keys_max)). [`Error::TooLarge`] if the key is longer than
    /// [`Config::KEY_BYTES_MAX`](crate::Config::KEY_BYTES_MAX).
    pub async fn write_once(
        &self,
        key: impl AsRef<[u8]>,
        command: S::Command,
    ) -> Result<S::Response, Error> {
        self.handle.write_once(key, command).await
    }

    /// As [`write_once`](Self::write_once), but refuses a key that was used for another command.
    ///
    /// # Errors
    /// As [`Handle::write_once_checked`].
    pub async fn write_once_checked(
        &self,
        key: impl AsRef<[u8]>,
        command: S::Command,
    ) -> Result<S::Response, Error> {
        self.handle.write_once_checked(key, command).await
    }

    /// Answers a query, linearizably, as [`Handle::read`] does. In eventual mode it is not linearizable, and does the
    /// same as [`read_local`](Self::read_local).
    ///
    /// # Errors
    /// After any error, it is safe to read again. [`Error::Unknown`] means that a node may have been asked, but its
    /// answer did not arrive.
    pub async fn read(&self, query: S::Query) -> Result<S::Answer, Error> {
        self.handle.read(query).await
    }

    /// Answers a query from one node's state, which **may be old**, as [`Handle::read_local`] does.
    ///
    /// The client asks the first node given to [`connect`](Self::connect), or the next one that can be reached. In
    /// eventual mode, it asks the node that answered last.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn read_local(&self, query: S::Query) -> Result<S::Answer, Error> {
        self.handle.read_local(query).await
    }

    /// Answers a query at once from one node's state, and says how old that is at most. See [`Handle::read_with_age`].
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn read_with_age(&self, query: S::Query) -> Result<Aged<S::Answer>, Error> {
        self.handle.read_with_age(query).await
    }

    /// Answers a query from a state that is no older than `age`. See [`Handle::read_within`].
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn read_within(&self, age: Duration, query: S::Query) -> Result<S::Answer, Error> {
        self.handle.read_within(age, query).await
    }

    /// The answers to a query, as they change. See [`Handle::watch`]. It goes on if a node fails, and never goes back.
    ///
    /// At most 512 watches of a client and its clones wait at once. One more is `Overloaded`.
    pub fn watch(&self, query: S::Query) -> Watch<S> {
        self.handle.watch(query)
    }

    /// All commands that are applied after a position. See [`Handle::changes`]. It counts as a [`watch`](Self::watch).
    pub fn changes(&self, from: u64) -> Changes<S> {
        self.handle.changes(from)
    }

    /// Starts or continues a causal session. `Token::default()` starts a new one. Only in eventual mode: in strong
    /// mode, its methods are refused.
    ///
    /// This is not the session by which the cluster recognises retries. Every client has one of those by itself.
    ///
    /// Reads and writes in it see everything that the causal session has seen, on any node. If a node lacks some of
    /// that, the client waits for it, then asks another node.
    pub fn session(&self, token: Token) -> EventualSession<S> {
        EventualSession::new(self.engine.clone(), token)
    }

    /// Runs a command, and returns its response with a receipt, as
    /// [`EventualNode::write_with_receipt`](crate::EventualNode::write_with_receipt) does. Only in eventual mode.
    ///
    /// # Errors
    /// As [`write`](Self::write). [`Error::Refused`] in strong mode, where every response is final.
    pub async fn write_with_receipt(&self, command: S::Command) -> Result<Receipt<S>, Error> {
        Receipt::write(self.engine.clone(), command).await
    }

    /// Waits until the answer to a write is final, as [`Receipt::settled`] does. The client needs the address of the node
    /// that gave the receipt.
    ///
    /// # Errors
    /// As [`Receipt::settled`].
    pub async fn settled(&self, receipt: ReceiptId) -> Result<Settled<S::Response>, Error> {
        Receipt::<S>::settle(&*self.engine, receipt).await
    }

    /// All answers that the node at `addr` revoked, as
    /// [`EventualNode::revoked_answers`](crate::EventualNode::revoked_answers) has them. Only in eventual mode.
    pub fn revoked_answers_of(&self, addr: impl Into<String>, after: u64) -> RevokedAnswers<S> {
        RevokedAnswers::new(self.engine.clone(), Some(addr.into()), after)
    }

    /// Answers a query from the final part of a node's state, as
    /// [`EventualNode::read_stable`](crate::EventualNode::read_stable) does. The answer is never revoked, but it
    /// lacks tentative operations. Only in eventual mode.
    ///
    /// # Errors
    /// As [`read`](Self::read). [`Error::Refused`] in strong mode, where every read is final.
    pub async fn read_stable(&self, query: S::Query) -> Result<S::Answer, Error> {
        answer(&self.engine.read_stable(&query).await?)
    }

    /// Writes the cluster's state to a file on this machine, as [`Node::backup`](crate::Node::backup) does. `progress`
    /// is told how many bytes there are, and how many there will be.
    ///
    /// # Errors
    /// `Refused` if the file cannot be written. `Unavailable` if no node can be reached or the transfer was interrupted.
    pub async fn backup(
        &self,
        path: impl AsRef<Path>,
        progress: impl Fn(u64, u64) + Send + Sync,
    ) -> Result<Backup, Error> {
        self.engine.backup(path.as_ref().to_owned(), &progress).await
    }

    /// The status of the node that this client talks to, in eventual mode.
    ///
    /// # Errors
    /// As [`read`](Self::read). [`Error::Refused`] from a node in strong mode.
    pub async fn eventual_status(&self) -> Result<EventualStatus, Error> {
        self.engine.eventual_status(None).await
    }

    /// The status of the node at `addr`, in eventual mode. Otherwise as [`status_of`](Self::status_of).
    ///
    /// # Errors
    /// As [`eventual_status`](Self::eventual_status).
    pub async fn eventual_status_of(
        &self,
        addr: impl Into<String>,
    ) -> Result<EventualStatus, Error> {
        self.engine.eventual_status(Some(addr.into())).await
    }

    /// The status of the node that this client talks to. That is the leader if the client knows it, else the first
    /// address that can be reached.
    ///
    /// # Errors
    /// As [`read`](Self::read). [`Error::Refused`] from a node in eventual mode.
    pub async fn status(&self) -> Result<Status, Error> {
        self.engine.status(None).await
    }

    /// The status of the node at `addr`, which need not be one of the addresses given to `connect`. This is one
    /// attempt, of at most [`ClientConfig::attempt_timeout`].
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn status_of(&self, addr: impl Into<String>) -> Result<Status, Error> {
        self.engine.status(Some(addr.into())).await
    }
}

/// On the real network and clock. This has no user's type, so it is compiled once, in this crate.
fn real(
    addrs: &[String],
    config: ClientConfig,
    encryption: Option<Arc<dyn Encryption>>,
) -> Result<Arc<dyn RemoteEngine>, StartError> {
    let addrs = request::addresses(addrs)?;
    if let Some(encryption) = &encryption {
        encryption.open(None)?;
    }
    crate::base::metric::describe();
    let transport = Arc::new(TcpTransport::client(config.cluster.clone()).encrypted(encryption));
    remote::<TokioRuntime>(transport, addrs, config)
}

fn remote<R: Runtime>(
    transport: Arc<dyn Transport>,
    addrs: Vec<String>,
    config: ClientConfig,
) -> Result<Arc<dyn RemoteEngine>, StartError> {
    config.check()?;
    if addrs.is_empty() {
        return Err(StartError::Config("client: no address was given".into()));
    }
    Ok(Remote::<R>::new(transport, addrs, config))
}
