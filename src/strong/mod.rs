//! Strong mode: agree on the order, then apply.
//!
//! Owns [`Strong`], a member of a Raft cluster: proposing, and the map from openraft's errors to ours.
//!
//! In: proposals and queries, of this process and of others. Out: outcomes and answers.
//!
//! Walk of a write
//! 1. `requests::write` takes the command from a `Handle`. It encodes the command, and numbers it in a session unless it has a key.
//!    It proposes here or forwards to the leader, and retries.
//! 2. On the leader, [`Strong::propose`] admits the proposal and queues it. Proposals of clients and of other members come in through
//!    `requests::serve`; `requests::batching` admits and queues those that arrive together.
//! 3. [`Strong::propose_submitted`] hands the queued proposals to openraft as one batch.
//! 4. `raft::log` makes the entry durable. `raft::network` and `raft::replicate` send it to the other members.
//! 5. `raft::store` applies the committed entry to `raft::state`, and answers.
//!
//! Invariants
//! - An outcome is returned only after the entry was committed and applied here.
//! - Once a proposal was handed to openraft, every error but `ForwardToLeader` is `Unknown`.
//! - A request is forwarded at most once on its way.
//!
//! Does not: retry under another number, which could be a second effect.

mod health;
#[cfg(any(test, feature = "plant"))]
pub(crate) mod hostile;
mod leader;
mod members;
mod raft;
mod requests;
#[cfg(test)]
mod restore;
mod snapshots;
#[cfg(test)]
mod suite;

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use openraft::{
    async_runtime::{Instant, watch::WatchReceiver},
    errors::ForwardToLeader,
};

use tracing::Instrument;

pub(crate) use self::{
    health::{metrics, report, vitals::Vitals},
    leader::{clock::Clock, heartbeat::Pulse},
    members::{addresses::Addresses, membership::or_nothing},
    raft::{
        campaign::Campaign,
        log::Log,
        network::Networks,
        settings::raft_config,
        state::{Facts, SharedState},
        store::StateMachineStore,
        types::{Types, content},
    },
    requests::serve::Server,
    snapshots::{backup, borrowed::Lenders, compaction::Compaction, recovery},
};
use self::{
    health::{report::Asked, slow},
    members::schism::Refusals,
    raft::types,
    requests::{
        history::History, overdue::Overdue, propose::Proposals, read::Moment, watch::Watches,
    },
    snapshots::backup::{Outgoing, Restored},
};
use crate::{
    command::{proposal::RequestId, sequencer::SessionSlot, state_hash::Hashes},
    config::Config,
    error::Error,
    handle::{Engine, encode_query},
    machine::Erased,
    payload::{Encoding, Payload},
    runtime::Runtime,
    serve::{
        limits::{Admission, overloaded},
        readers::Readers,
        snapshot_transfer::Inbox,
    },
    storage::{Belonging, Disk, Identity, LogStore},
    trace::new_request,
    transport::{BoxFuture, Transport},
    warnings::Warnings,
    watch::{Applied, News, Seen},
};

/// The consensus engine, as it is used here.
pub(crate) type Raft<R> = openraft::Raft<Types<R>, StateMachineStore<R>>;

/// How long to wait before a snapshot is asked for again.
const PAUSE: Duration = Duration::from_millis(50);

/// A member of a cluster in strong mode.
pub(crate) struct Strong<R: Runtime> {
    /// For what goes on when its caller has hung up.
    me: Weak<Self>,
    pub(crate) identity: Identity,
    pub(crate) belonging: Arc<Belonging>,
    pub(crate) config: Arc<Config>,
    pub(crate) raft: Raft<R>,
    pub(crate) state: Arc<SharedState<R>>,
    pub(crate) transport: Arc<Addresses>,
    pub(crate) admission: Admission,
    /// Bounds this process's own writes, which may wait here for a leader elsewhere.
    own: Admission,
    machine: Erased,
    inbox: Inbox,
    slot: SessionSlot,
    hashes: Arc<Hashes>,
    proposals: Arc<Proposals>,
    overdue: Overdue,
    pace: Arc<Compaction>,
    pub(crate) pulse: Arc<Pulse<R>>,
    campaign: Arc<Campaign<R>>,
    warnings: Arc<Warnings<R>>,
    vitals: Arc<Vitals<R>>,
    clock: Arc<Clock>,
    readers: Readers,
    history: Arc<History>,
    watches: Watches,
    /// The last moment of which it is known that the state holds all that had been acknowledged.
    current: Mutex<Option<Moment>>,
    disk: Weak<dyn Disk>,
    asked: Asked<R>,
    /// Held for each change of the members, so that none is carried out on members of a moment ago.
    changes: tokio::sync::Mutex<()>,
    /// Held by the task that agrees on the cluster's version, so that the version is proposed once.
    agreeing: tokio::sync::Mutex<()>,
    /// The release of each other member's program, as it last said, and whether one is not this node's.
    said: Mutex<BTreeMap<u64, Option<u32>>>,
    mixed: AtomicBool,
    refusals: Refusals,
    outgoing: Outgoing,
    /// The state with which the cluster is to begin.
    restored: Mutex<Option<Restored>>,
    /// Weak, because the last owner closes the log, and that must not be this struct.
    log: Weak<dyn LogStore>,
    closing: AtomicBool,
}

/// The leader, as far as this node knows.
enum Leader {
    Here,
    There(u64, crate::status::Member),
    Unknown,
}

impl<R: Runtime> Strong<R> {
    pub(crate) fn new(
        identity: Identity,
        belonging: Arc<Belonging>,
        config: Arc<Config>,
        raft: Raft<R>,
        store: StateMachineStore<R>,
        transport: Arc<Addresses>,
        machine: Erased,
    ) -> Arc<Self> {
        let (admission, own) = (Admission::new(&config), Admission::new(&config));
        let (log, disk) = (Arc::downgrade(&store.log), store.snapshots.disk());
        let StateMachineStore {
            state,
            snapshots,
            hashes,
            pace,
            campaign,
            warnings,
            vitals,
            clock,
            history,
            ..
        } = store;
        let inbox = Inbox::new(snapshots);
        let slot = SessionSlot::default();
        let proposals = Arc::default();
        let pulse = Arc::new(Pulse::new(&config));
        let closing = AtomicBool::new(false);
        let refusals = Refusals::new(belonging.former().is_some());
        Arc::new_cyclic(|me| Self {
            me: me.clone(),
            identity,
            belonging,
            config,
            raft,
            state,
            transport,
            admission,
            own,
            machine,
            inbox,
            slot,
            hashes,
            proposals,
            overdue: Overdue::default(),
            pace,
            pulse,
            campaign,
            warnings,
            vitals,
            clock,
            readers: Readers::default(),
            history,
            watches: Watches::default(),
            current: Mutex::default(),
            disk,
            asked: Asked::default(),
            changes: tokio::sync::Mutex::default(),
            agreeing: tokio::sync::Mutex::default(),
            said: Mutex::default(),
            mixed: AtomicBool::new(false),
            refusals,
            outgoing: Outgoing::default(),
            restored: Mutex::default(),
            log,
            closing,
        })
    }

    /// The state with which the cluster is to begin, if it does not exist yet.
    pub(crate) fn restored(&self) -> MutexGuard<'_, Option<Restored>> {
        self.restored.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops serving, at once.
    pub(crate) fn close(&self) {
        self.closing.store(true, Ordering::Relaxed);
        self.transport.close();
        self.hashes.wake();
        self.proposals.close();
        self.pace.wake();
        self.pulse.end();
        self.watches.close();
    }

    /// Whether this node has stopped serving.
    pub(crate) fn is_closed(&self) -> bool {
        self.closing.load(Ordering::Relaxed)
    }

    /// Stops everything and lets go of the disk.
    pub(crate) async fn stop(&self) {
        self.close();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "the consensus engine did not end well");
        }
        let state = self.state.clone();
        let _ = R::blocking(move || state.let_go()).await;
        self.inbox.close().await;
        self.outgoing.close().await;
        self.belonging.close().await;
        self.transport.closed().await;
    }

    /// Takes a snapshot of what is applied now; returns once it is durable.
    pub(crate) async fn snapshot(&self) -> Result<(), Error> {
        let wanted = self.state.facts(Facts::applied)?;
        let stopped = |e: &dyn fmt::Display| Error::Stopped(e.to_string());
        let mut metrics = self.raft.metrics();
        let mut again = R::Instant::now();
        drop(self.pace.no_room());
        while metrics.borrow_watched().snapshot.as_ref().map(types::from_raft::<R>) < wanted {
            // Ignored while an older one is being taken; so it is asked for until it is there. But not
            // at every change of the metrics: asking is one.
            if R::Instant::now() >= again {
                self.raft.trigger().snapshot().await.map_err(|e| stopped(&e))?;
                again = R::Instant::now() + PAUSE;
            }
            if let Ok(changed) = R::timeout_at(again, metrics.changed()).await {
                changed.map_err(|e| stopped(&e))?;
            }
            if let Some(reason) = self.pace.no_room() {
                return Err(overloaded("disk", format!("snapshot: {reason}")));
            }
        }
        Ok(())
    }

    /// Whether this node still works: it was neither closed nor stopped by a fault.
    fn works(&self) -> Result<(), Error> {
        if let Some(reason) = self.state.fault() {
            return Err(Error::Stopped(reason));
        }
        if self.closing.load(Ordering::Relaxed) {
            return Err(Error::Stopped("it was shut down or dropped".into()));
        }
        match &self.raft.metrics().borrow_watched().running_state {
            Ok(()) => Ok(()),
            Err(fatal) => Err(Error::Stopped(fatal.to_string())),
        }
    }

    fn span(&self, verb: &'static str, request: RequestId) -> tracing::Span {
        let request = format_args!("{request:032x}");
        tracing::debug_span!("request", node = self.identity.node, verb, %request)
    }

    /// How queries of this process are written.
    fn encoding(&self) -> Encoding {
        self.state.version().map_or(self.machine.encoding, |version| version.encoding)
    }

    /// Answers from the state as it is here. A node that a failed disk has stopped still can.
    fn answer_locally(&self, query: &[u8]) -> Result<Bytes, Error> {
        self.admission.fits("query", query)?;
        self.evaluate(query)
    }

    /// Runs a query on the state as it is here.
    fn evaluate(&self, query: &[u8]) -> Result<Bytes, Error> {
        let began = R::Instant::now();
        let answer = self.state.query(query);
        let took = R::Instant::now() - began;
        if took >= slow::SLOW {
            slow::queried(&self.warnings, query, took);
        }
        answer
    }

    fn leader(&self) -> Leader {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        match metrics.current_leader {
            Some(id) if id == self.identity.node => Leader::Here,
            Some(id) => match metrics.membership_config.membership().get_node(&id) {
                Some(member) => Leader::There(id, member.clone()),
                None => Leader::Unknown,
            },
            None => Leader::Unknown,
        }
    }
}

fn not_leader<R: Runtime>(forward: ForwardToLeader<Types<R>>) -> Error {
    let ForwardToLeader { leader_id, leader_node, .. } = forward;
    Error::NotLeader { leader: leader_id.zip(leader_node.map(|member| member.addr)) }
}

impl<R: Runtime> Engine for Strong<R> {
    fn write<'a>(
        &'a self,
        key: Option<Bytes>,
        command: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<Bytes, Error>> {
        let request = new_request::<R>();
        Box::pin(self.write_named(request, key, command).instrument(self.span("write", request)))
    }

    fn read<'a>(&'a self, query: &'a dyn Payload) -> BoxFuture<'a, Result<Bytes, Error>> {
        let request = new_request::<R>();
        Box::pin(self.read_here(request, query).instrument(self.span("read", request)))
    }

    fn read_within<'a>(
        &'a self,
        age: Duration,
        query: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<Bytes, Error>> {
        let request = new_request::<R>();
        let read = self.read_recent(request, age, query);
        Box::pin(read.instrument(self.span("read within", request)))
    }

    fn watch<'a>(
        &'a self,
        query: &'a dyn Payload,
        seen: Option<Seen>,
    ) -> BoxFuture<'a, Result<News, Error>> {
        let request = new_request::<R>();
        let watch = async move {
            self.watch_here(request, encode_query(query, self.encoding())?, seen).await
        };
        Box::pin(watch.instrument(self.span("watch", request)))
    }

    fn changes(&self, from: u64) -> BoxFuture<'_, Result<Vec<Applied>, Error>> {
        Box::pin(self.changes_here(new_request::<R>(), from))
    }

    fn explained(&self, error: Error) -> Error {
        match error {
            Error::NotLeader { leader: None } => Error::Unavailable(self.why_unled()),
            error => error,
        }
    }

    fn read_local<'a>(&'a self, query: &'a dyn Payload) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(async move {
            let _place = self.state.turn().await;
            self.answer_locally(&encode_query(query, self.encoding())?)
        })
    }
}

impl<R: Runtime> fmt::Debug for Strong<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.identity)
    }
}
