//! A running node in eventual mode.
//!
//! Owns [`EventualNode`], and what a program does with it apart from reading and writing: stable reads, receipts, members,
//! status and shutdown.
//!
//! Invariants: as for [`Node`](crate::Node). A dropped node serves nothing.
//!
//! Does not: connect its parts (`setup` does).

use std::{
    collections::BTreeSet,
    fmt,
    future::ready,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;

use super::{
    Eventual, EventualSession, EventualStatus, Receipt, ReceiptId, Receipts, RevokedAnswers,
    SessionEngine, Settled, Token, Waits,
};
use crate::{
    admin::{self, Shown, process},
    error::Error,
    handle::{Engine, Handle, answer, encode_query},
    health::{DISK_DEAD, DISK_HANGS, Health, hung_disk},
    machine::StateMachine,
    metric,
    node::running::{Close, Running, Seen},
    payload::Payload,
    runtime::Runtime,
    serve::rpc::Admin,
    storage::Backup,
    strong::backup::Progress,
    trace::Trace,
    transport::{BoxFuture, audit},
    why::Why,
};

/// What an [`EventualNode`] needs from its replica, without the runtime's type.
pub(crate) trait Control: Engine + SessionEngine + Receipts + Close {
    fn read_stable(&self, query: &dyn Payload) -> Result<Bytes, Error>;
    fn status(&self) -> EventualStatus;
    /// Why it stopped, or that its disk has not answered within this time. Waits for nothing.
    fn fault(&self, limit: Duration) -> Option<String>;
    fn add(&self, node: u64, addr: String) -> BoxFuture<'_, Result<(), Error>>;
    fn remove(&self, node: u64) -> BoxFuture<'_, Result<(), Error>>;
    fn recover(&self, lost: BTreeSet<u64>) -> BoxFuture<'_, Result<(), Error>>;
    fn why(&self) -> BoxFuture<'_, Why>;
    fn backup<'a>(
        &'a self,
        path: PathBuf,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<Backup, Error>>;
    fn stopped(&self) -> BoxFuture<'_, String>;
    fn shutdown(&self) -> BoxFuture<'_, ()>;
}

impl<R: Runtime> Close for Eventual<R> {
    fn close(&self) {
        self.close();
    }
}

impl<R: Runtime> Control for Eventual<R> {
    fn read_stable(&self, query: &dyn Payload) -> Result<Bytes, Error> {
        self.read_stable(&encode_query(query, self.encoding()?)?)
    }

    fn status(&self) -> EventualStatus {
        self.status()
    }

    fn fault(&self, limit: Duration) -> Option<String> {
        let stopped = self.works().err().map(|error| error.to_string());
        stopped.or_else(|| hung_disk(self.vitals.log_waits(), limit))
    }

    fn add(&self, node: u64, addr: String) -> BoxFuture<'_, Result<(), Error>> {
        let (me, order) = (self.me(), Admin::Add { node, addr: addr.clone() });
        recorded(order, async move { me.add_member(node, addr).await })
    }

    fn remove(&self, node: u64) -> BoxFuture<'_, Result<(), Error>> {
        let me = self.me();
        recorded(Admin::Remove { node }, async move { me.remove_member(node).await })
    }

    fn recover(&self, lost: BTreeSet<u64>) -> BoxFuture<'_, Result<(), Error>> {
        let (me, order) = (self.me(), Admin::Recover { lost: lost.clone() });
        recorded(order, async move { me.recover_members(&lost).await })
    }

    fn why(&self) -> BoxFuture<'_, Why> {
        Box::pin(self.why())
    }

    fn backup<'a>(
        &'a self,
        path: PathBuf,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<Backup, Error>> {
        Box::pin(async move {
            let what = format!("write a backup to {path:?}");
            let done = self.backup(path, progress).await;
            audit::own(&what, &done);
            done
        })
    }

    fn stopped(&self) -> BoxFuture<'_, String> {
        Box::pin(self.stopped())
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.stop())
    }
}

/// Carries out an order of the program in which the node runs.
fn recorded<'a>(
    order: Admin,
    work: impl Future<Output = Result<(), Error>> + Send + 'a,
) -> BoxFuture<'a, Result<(), Error>> {
    Box::pin(async move {
        let done = work.await;
        order.in_words().inspect(|what| audit::own(what, &done));
        done
    })
}

/// An [`EventualNode`] without its types. Its replica lets go of the data directory by itself.
pub(crate) type RunningEventual = Running<dyn Control, ()>;

impl Seen<dyn Control> {
    /// Whether the node works, and its disk has answered within this time.
    fn works_with_disk(&self, limit: Duration) -> Health {
        let fault = self.0.upgrade().map(|node| node.fault(limit));
        let fault = fault.unwrap_or_else(|| Some("it was shut down".into()));
        Health::default().check("node", fault)
    }
}

impl Shown for Seen<dyn Control> {
    fn alive(&self) -> Health {
        self.works_with_disk(DISK_DEAD)
    }

    /// A member that is away holds finality up everywhere. Were that a problem, one that is down would take all out of service.
    fn ready(&self) -> Health {
        let status = self.0.upgrade().map(|node| node.status());
        let new = status.as_ref().and_then(|status| status.waits_for);
        let new = new.map(|node| format!("it accepts nothing until it hears from node {node}"));
        let outdated = status.as_ref().and_then(|status| status.outdated.clone());
        let waits = status.and_then(|status| Some((status.tentative, status.waits?)));
        let waits = waits.map(|(count, Waits { node, ms })| {
            format!(
                "{count} operations wait for node {node}, which was not heard of for {} s",
                ms / 1_000
            )
        });
        self.works_with_disk(DISK_HANGS)
            .check("member", new)
            .check("release", outdated)
            .note("finality", waits)
    }

    fn metrics(&self) -> String {
        let flag = |good: bool| f64::from(u8::from(good));
        metric::ALIVE.set(flag(self.alive().is_ok()));
        metric::READY.set(flag(self.ready().is_ok()));
        metric::render() + &process::render()
    }

    fn status(&self) -> String {
        self.0.upgrade().map_or_else(|| "null".into(), |node| admin::json(&node.status()))
    }

    fn members(&self) -> Vec<String> {
        let status = self.0.upgrade().map(|node| node.status());
        status.map_or_else(Vec::new, |status| status.members.into_values().collect())
    }

    fn why(&self) -> BoxFuture<'_, Option<Why>> {
        Box::pin(async move { Some(self.0.upgrade()?.why().await) })
    }

    fn trace(&self, _request: u128) -> BoxFuture<'_, Option<Trace>> {
        Box::pin(ready(None))
    }
}

/// A running node in eventual mode. It accepts writes even if it reaches no other node. The nodes agree on the order
/// later.
///
/// Its [`Handle`] promises less than in strong mode:
/// - A write returns once it is durable **on this node alone**. It is applied in the order known so far. Its response
///   may be *revoked*, if an operation arrives later that comes before it in the order.
/// - A read shows this node's state. The state may lack what other nodes accepted, and may go back when the order
///   changes.
/// - A retry still takes effect only once.
pub struct EventualNode<S> {
    handle: Handle<S>,
    running: RunningEventual,
}

impl<S> fmt::Debug for EventualNode<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("EventualNode").field(&self.running.control.status().id).finish()
    }
}

impl<S: StateMachine> EventualNode<S> {
    pub(crate) fn of(running: RunningEventual) -> Self {
        Self { handle: Handle::new(running.control.clone()), running }
    }

    /// Gives this node the types of another release of its machine. For the test kit: a client would do.
    #[doc(hidden)]
    pub fn spoken_to_as<T: StateMachine>(self) -> EventualNode<T> {
        EventualNode::of(self.running)
    }

    /// A handle that reads and writes through this node.
    pub fn handle(&self) -> Handle<S> {
        self.handle.clone()
    }

    /// Starts or continues a session. `Token::default()` starts a new one. The token of a session at another node
    /// continues that one. Reads and writes in it see everything that the session has seen.
    pub fn session(&self, token: Token) -> EventualSession<S> {
        EventualSession::new(self.running.control.clone(), token)
    }

    /// Runs a command, as [`Handle::write`] does, and returns its response with a receipt. The receipt tells whether the
    /// response stands, once the order is final.
    ///
    /// # Errors
    /// As [`Handle::write`].
    pub async fn write_with_receipt(&self, command: S::Command) -> Result<Receipt<S>, Error> {
        Receipt::write(self.running.control.clone(), command).await
    }

    /// Waits until the answer to a write is final, as [`Receipt::settled`] does. For a receipt that you kept over a restart.
    ///
    /// # Errors
    /// As [`Receipt::settled`]. [`Error::Unavailable`] if another node gave the receipt.
    pub async fn settled(&self, receipt: ReceiptId) -> Result<Settled<S::Response>, Error> {
        Receipt::<S>::settle(&*self.running.control, receipt).await
    }

    /// All answers of this node that were revoked, to any client. It begins after the number given; 0 begins with the
    /// first.
    pub fn revoked_answers(&self, after: u64) -> RevokedAnswers<S> {
        RevokedAnswers::new(self.running.control.clone(), None, after)
    }

    /// Answers a query from the operations whose order is final. The answer is never revoked.
    ///
    /// It lacks tentative operations, and they pile up while any member is away. If two nodes give different answers,
    /// one of them is behind.
    ///
    /// # Errors
    /// After any error, it is safe to read again.
    pub fn read_stable(&self, query: &S::Query) -> Result<S::Answer, Error> {
        answer(&self.running.control.read_stable(query)?)
    }

    /// All metrics of this process in the text format of Prometheus. No recorder is needed.
    pub fn metrics(&self) -> String {
        Seen(Arc::downgrade(&self.running.control)).metrics()
    }

    /// Whether this node works at all. This depends on no other node.
    pub fn alive(&self) -> Health {
        Seen(Arc::downgrade(&self.running.control)).alive()
    }

    /// Whether this node can serve requests. That a member is away is mentioned, and is no problem: all nodes go on accepting.
    pub fn ready(&self) -> Health {
        Seen(Arc::downgrade(&self.running.control)).ready()
    }

    /// What is wrong with the cluster, and what to do about it, as [`Node::why`](crate::Node::why) says it.
    pub async fn why(&self) -> Why {
        self.running.control.why().await
    }

    /// Writes a backup of what is final now to a file. Tentative operations are not in it, and pile up while a member is away.
    ///
    /// A new cluster of either mode can begin with it: see [`Builder::restore`](crate::Builder::restore).
    ///
    /// # Errors
    /// As [`Node::backup`](crate::Node::backup).
    pub async fn backup(&self, path: impl AsRef<Path>) -> Result<Backup, Error> {
        self.running.control.backup(path.as_ref().to_owned(), &|_, _| {}).await
    }

    /// The node's status.
    pub fn status(&self) -> EventualStatus {
        self.running.control.status()
    }

    /// Adds a member while the nodes run, or gives it another address. Ask one node; the others hear of it. Make one change
    /// at a time.
    ///
    /// Start the new node with an empty data directory, and with all members in `peers`. It accepts nothing until it has
    /// heard from all of them. From the first such change on, `peers` of the older nodes is not used any more.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if a member runs an earlier release that knows only `peers`.
    pub async fn add(&self, id: u64, addr: impl Into<String>) -> Result<(), Error> {
        self.running.control.add(id, addr.into()).await
    }

    /// Goes on without a member that will not return, so that operations become final again. Ask one node; the others hear
    /// of it. If there is no such member, nothing happens.
    ///
    /// **Writes that only this member had are lost.** If it comes back, it stops and says that it was removed. Then
    /// [`unreplicated_writes`](crate::unreplicated_writes) lists them.
    ///
    /// # Errors
    /// [`Error::Refused`] if the member still runs. Shut it down first, so that it hands over what it accepted.
    /// [`Error::Unavailable`] if fewer than half of the members agree, or half of them without the one with the lowest id: in a
    /// partition, one side only goes on without the other. See [`recover`](Self::recover). Otherwise as [`add`](Self::add).
    pub async fn remove(&self, id: u64) -> Result<(), Error> {
        self.running.control.remove(id).await
    }

    /// Goes on without members that are **lost for good**, although those that are left are too few to [`remove`](Self::remove) them.
    ///
    /// Say this to one node. If the lost members live after all, and have removed this one, this one stops when it hears of them.
    ///
    /// # Errors
    /// [`Error::Refused`] if one of them still runs.
    pub async fn recover(&self, lost: impl IntoIterator<Item = u64>) -> Result<(), Error> {
        self.running.control.recover(lost.into_iter().collect()).await
    }

    /// Waits until the node stops, and returns the reason. That is a shutdown or a fault. A fault is a failed sync, damage, a
    /// panic in the state machine, or a state that differs from another node's after the same operations.
    pub async fn stopped(&self) -> String {
        self.running.control.stopped().await
    }

    /// Stops the node, and frees the port and the data directory. Remaining handles return [`Error::Stopped`].
    pub async fn shutdown(&self) {
        self.running.control.shutdown().await;
    }
}
