//! A start on a damaged disk: the node asks the other members for what it has lost, and lends them what they have lost.
//!
//! Owns [`Repair`], which runs in the place of the node. In: the data directory, and addresses of members. Out: a directory whose log
//! and snapshot are mended, or why they are not.
//!
//! Invariants
//! - No consensus runs meanwhile, so the node neither votes nor leads. It refuses clients and Raft's messages, and says why.
//! - It needs no leader and no majority: all logs may be damaged, each in another place. One member needs a whole snapshot.
//! - It takes entries and snapshots only from its own cluster. A snapshot holds at least what the damaged one held.
//!
//! Does not: decide whether entries are the lost ones; [`Gap`] does. Nor mend sled's files, tables, or the small files.

use std::{
    collections::BTreeSet,
    future::ready,
    io,
    ops::Range,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use bytes::Bytes;
use openraft::Membership;

use super::{
    Lenders, Strong,
    raft::types::{decode_membership, members_in},
    requests::serve::decode,
};
use crate::{
    base::{
        BoxFuture, codec,
        error::{Damage, Error, StartError},
        fact::{Explained, Fact},
        ids::LogId,
        runtime::{Instant, Runtime},
    },
    facts::status::{Member, Status},
    machine::table::Saves,
    storage::{Belonging, Disk, Gap, Record, Snapshots, Survey},
    transport::{
        Caller, Kind, Lane, Message, Needs, Passport, Peer, Service,
        rpc::{self, Question},
        versioned,
    },
};

/// The most bytes of entries in one answer: more than the largest entry, and less than a frame holds.
const LENT_BYTES: u64 = 24 << 20;

const PAUSE: Duration = Duration::from_millis(200);

/// For how many of `Config::request_timeout` the members are asked: they may be starting, too.
const PATIENCE: u32 = 3;

type Lent = Vec<(LogId, Bytes)>;

/// See the module.
pub(crate) struct Repair {
    pub(crate) damage: Damage,
    pub(crate) belonging: Belonging,
    pub(crate) lenders: Lenders,
    pub(crate) disk: Arc<dyn Disk>,
    /// The data directory, if its log is a write-ahead log.
    pub(crate) wal: Option<PathBuf>,
}

/// What the directory says.
struct Findings {
    log: Option<Arc<Mutex<Survey>>>,
    snapshots: Snapshots,
    /// The last entry of the snapshot, if that is damaged.
    lost_snapshot: Option<LogId>,
    /// Each address that a member has had.
    members: BTreeSet<(u64, String)>,
}

impl Repair {
    /// Mends what can be mended. The next start says whether that was all.
    ///
    /// # Errors
    /// The damage, and why no member could help.
    pub(crate) async fn run<R: Runtime>(self) -> Result<(), StartError> {
        let (disk, wal) = (self.disk.clone(), self.wal.clone());
        let found = R::blocking(move || examine::<R>(&disk, wal)).await;
        let found = found.map_err(|e| StartError::io("look at the damage", e))??;
        let mended = self.ask::<R>(&found).await;
        self.lenders.transport.close();
        self.lenders.transport.closed().await;
        // A member's question may hold the log for a moment longer, and with it the lock.
        while found.log.as_ref().is_some_and(|log| Arc::strong_count(log) > 1) {
            R::sleep(Duration::from_millis(1)).await;
        }
        mended.map_err(|but| {
            let reason = format!("{}; it was not repaired: {but}", self.damage.reason);
            Damage { reason, ..self.damage }.into()
        })
    }

    async fn ask<R: Runtime>(&self, found: &Findings) -> Result<(), String> {
        let own = self.lenders.node;
        let members = found.members.iter().cloned().chain(self.belonging.peers.clone());
        let members: BTreeSet<_> = members.filter(|(node, _)| *node != own).collect();
        // Without the disk id, a member does not take this node for one that takes part.
        let peer = |(node, addr)| Peer { addr, node: Some(node), disk: None };
        let peers: Vec<Peer> = members.into_iter().map(peer).collect();
        let mut listens = false;
        let mut listen = async || {
            if peers.is_empty() {
                return Err("there is no other member".to_owned());
            }
            if !std::mem::replace(&mut listens, true) {
                tracing::warn!("{}; this node asks the other members for it", self.damage);
                let desk = Desk::<R>::of(self, found);
                self.lenders.transport.listen(Arc::new(desk)).await.map_err(|e| e.to_string())?;
            }
            Ok(())
        };
        while let Some(log) = &found.log
            && let Some(gap) = Self::gap_of(log)
        {
            let bytes = match (gap.fill_alone(), gap.wanted()) {
                (Some(bytes), _) => bytes,
                (None, None) => return Err("more than entries is lost".into()),
                (None, Some(range)) => {
                    listen().await?;
                    let ask = async |peer: &Peer| self.filling(peer, &gap, range.clone()).await;
                    self.first::<R, _>(&peers, ask).await?
                }
            };
            let log = log.clone();
            let filled = R::blocking(move || lock(&log).fill(&bytes)).await;
            filled.and_then(|filled| filled).map_err(|e| e.to_string())?;
        }
        if let Some(last) = found.lost_snapshot {
            listen().await?;
            let fetch = async |peer: &Peer| {
                let from = (self.belonging.cluster(), peer);
                let file = self.lenders.fetch::<R>(&found.snapshots, from, last).await;
                let file = file.map_err(|error| error.explained().text)?;
                match file.meta.last >= Some(last) {
                    true => Ok(file),
                    false => Err(format!("its snapshot does not reach entry {last}")),
                }
            };
            let (file, snapshots) =
                (self.first::<R, _>(&peers, fetch).await?, found.snapshots.clone());
            let published = R::blocking(move || snapshots.publish(file)).await;
            published.and_then(|published| published).map_err(|e| e.to_string())?;
            tracing::warn!("a damaged snapshot was replaced by another member's; check this disk");
        }
        Ok(())
    }

    fn gap_of(log: &Mutex<Survey>) -> Option<Gap> {
        lock(log).gap().cloned()
    }

    /// Asks the members in turn until one helps. The error says what each has said last.
    async fn first<R: Runtime, T>(
        &self,
        peers: &[Peer],
        ask: impl AsyncFn(&Peer) -> Result<T, String>,
    ) -> Result<T, String> {
        let patience = self.lenders.config.request_timeout * PATIENCE;
        let until = R::Instant::now() + patience;
        loop {
            let mut reasons = Vec::new();
            for peer in peers {
                match ask(peer).await {
                    Ok(help) => return Ok(help),
                    Err(reason) => reasons.push(format!("{peer}: {reason}")),
                }
            }
            if R::Instant::now() >= until {
                return Err(format!(
                    "no member has helped within {patience:.0?} ({}). Start this node again while the others run or start, or \
                     replace it",
                    reasons.join("; ")
                ));
            }
            R::sleep(PAUSE).await;
        }
    }

    async fn filling(&self, peer: &Peer, gap: &Gap, range: Range<u64>) -> Result<Vec<u8>, String> {
        let Lenders { transport, config, .. } = &self.lenders;
        let cluster = self.belonging.cluster();
        let body = codec::encode(&Question::Entries { cluster, range }).into();
        let request = Message { kind: Kind::Status, request: 0, body };
        let call =
            transport.call_explained(cluster, peer, Lane::Client, request, config.request_timeout);
        let reply = call.await.map_err(|error| error.reason().text)?;
        let lent: Lent = rpc::read_reply(&reply).map_err(|error| error.explained().text)?;
        let records: Vec<_> =
            lent.into_iter().map(|(id, payload)| Record { id, payload }).collect();
        gap.fill(&records).map_err(|unfit| unfit.to_string())
    }
}

fn examine<R: Runtime>(disk: &Arc<dyn Disk>, wal: Option<PathBuf>) -> Result<Findings, StartError> {
    let mut members = BTreeSet::new();
    let mut note = |membership: &Membership<u64, Member>| {
        members.extend(membership.nodes().map(|(node, member)| (*node, member.addr.clone())));
    };
    let mut each = |_, payload: &[u8]| members_in(payload).iter().for_each(&mut note);
    let log = wal.map(|dir| Survey::open(&dir, &mut each)).transpose()?;
    let examined = Snapshots::examine(disk.clone());
    let (snapshots, newest) = examined.map_err(|e| StartError::io("open snapshots", e))?;
    let saved = Saves::find(disk).ok().and_then(|(_, saved)| Some(saved?.head.meta.membership));
    for stored in newest.iter().flat_map(|newest| &newest.membership).chain(&saved) {
        decode_membership::<R>(stored).iter().for_each(|stored| note(stored.membership()));
    }
    let lost_snapshot = newest.filter(|newest| newest.is_damaged).map(|newest| newest.last);
    Ok(Findings {
        log: log.map(|log| Arc::new(Mutex::new(log))),
        snapshots,
        lost_snapshot,
        members,
    })
}

fn lock(log: &Mutex<Survey>) -> MutexGuard<'_, Survey> {
    log.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Reads entries for a member of this cluster.
async fn lend<R: Runtime>(
    (own, theirs): (u64, u64),
    read: impl FnOnce() -> io::Result<Vec<Record>> + Send + 'static,
) -> Result<Lent, Error> {
    if own != theirs {
        return Err(Error::refused(Fact::OtherCluster, "this node belongs to another cluster"));
    }
    let records = R::blocking(read).await.and_then(|read| read);
    let records = records.map_err(|e| Error::of(Error::Unavailable, Explained::of_io(&e)))?;
    Ok(records.into_iter().map(|record| (record.id, record.payload)).collect())
}

impl<R: Runtime> Strong<R> {
    /// Entries of this node's log, for a member whose own are damaged.
    pub(super) async fn lend_entries(
        &self,
        cluster: u64,
        range: Range<u64>,
    ) -> Result<Lent, Error> {
        let log = self.log.clone();
        let read = move || log.upgrade().map_or(Ok(Vec::new()), |log| log.read(range, LENT_BYTES));
        lend::<R>((self.belonging.cluster(), cluster), read).await
    }
}

/// What answers at the node's address during a repair.
struct Desk<R> {
    passport: Passport,
    log: Weak<Mutex<Survey>>,
    reason: Explained,
    runtime: std::marker::PhantomData<fn() -> R>,
}

impl<R: Runtime> Desk<R> {
    fn of(repair: &Repair, found: &Findings) -> Self {
        let text = format!("waits for the other members to repair its disk: {}", repair.damage);
        Self {
            passport: Passport::of(&repair.belonging),
            log: found.log.as_ref().map(Arc::downgrade).unwrap_or_default(),
            reason: Fact::Damaged.because(text),
            runtime: std::marker::PhantomData,
        }
    }
}

impl<R: Runtime> Service for Desk<R> {
    fn serve(&self, request: Message, _remaining: Duration) -> BoxFuture<'static, Message> {
        let Message { kind, request: id, body } = request;
        if let (Kind::Status, Ok(Question::Entries { cluster, range })) = (kind, decode(&body)) {
            let (log, clusters) = (self.log.clone(), (self.passport.cluster, cluster));
            let read = move || {
                log.upgrade().map_or(Ok(Vec::new()), |log| lock(&log).entries(range, LENT_BYTES))
            };
            return Box::pin(async move { rpc::reply(id, &lend::<R>(clusters, read).await) });
        }
        let stopped = Error::of(Error::Stopped, self.reason.clone());
        Box::pin(ready(match kind {
            Kind::Status | Kind::Probe => versioned::reply::<Status>(id, &Err(stopped)),
            _ => rpc::reply::<()>(id, &Err(stopped)),
        }))
    }

    fn passport(&self) -> Passport {
        self.passport
    }

    fn admit(&self, caller: Caller) -> BoxFuture<'static, Result<(), String>> {
        let admitted = self.admit_explained(caller);
        Box::pin(async { admitted.await.map_err(|reason| reason.text) })
    }

    fn admit_explained(&self, caller: Caller) -> BoxFuture<'static, Result<(), Explained>> {
        Box::pin(ready(match caller.node {
            Some(_) => self.passport.check(caller.passport),
            None => Err(self.reason.clone()),
        }))
    }

    fn needs(&self, _request: &Message) -> Needs {
        Needs::Member
    }
}
