//! How a backup leaves a cluster, and how a new cluster begins from one.
//!
//! Owns [`Outgoing`], the backups that are being fetched, and [`Restored`], a state that no cluster has yet. It is in memory once.
//!
//! A backup is the snapshot of one member. A client fetches it in pieces over the network, and writes the file. A node that writes
//! the file itself fetches the pieces in the same way.
//!
//! Invariants
//! - A backup holds every write that was acknowledged before it was asked for.
//! - A new cluster has the sessions and keys of the backup, so a retry of then is recognised. It has a number of its own, so
//!   members of the old cluster are refused.
//!
//! Does not: resume a transfer after the node was restarted.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use openraft::{
    Membership,
    alias::{StoredMembershipOf, VoteOf},
    async_runtime::{Instant, watch::WatchReceiver},
};
use serde::{Deserialize, Serialize};

use crate::{
    command::{applier::Applier, proposal::request_id, version::ClusterVersion},
    error::{Error, StartError},
    facts::{Explained, Fact},
    machine::{Check, Erased},
    payload::place::Counted,
    plant::{Bug, planted},
    runtime::{Runtime, Stopwatch},
    serve::limits::overloaded,
    status::Member,
    storage::{
        Backup, Layout, LogId, Pieces, Saved, SnapshotFile,
        backup::{self, Writer},
        contents,
    },
    strong::{
        Facts, Strong,
        raft::{
            state::State,
            store::{StateMachineStore, to_snapshot},
            types::{Types, from_raft, to_raft},
        },
    },
    table,
    transport::BoxFuture,
};

/// A piece of a backup, and what the whole is.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Piece {
    pub(crate) whole: Backup,
    pub(crate) bytes: Bytes,
}

const PIECE_BYTES: usize = 1 << 20;

/// Backups that are fetched at once.
const OUTGOING_MAX: usize = 4;

/// How long a backup waits for the next question.
const IDLE_SECONDS: f64 = 60.0;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Outgoing(tokio::sync::Mutex<BTreeMap<u128, Fetched>>);

struct Fetched {
    used: Stopwatch,
    pieces: Pieces,
    /// Where the last piece begins. It is sent again if its reply was lost.
    at: u64,
    last: Piece,
}

impl Fetched {
    fn is_done(&self) -> bool {
        self.at + self.last.bytes.len() as u64 >= self.last.whole.bytes
    }

    async fn next<R: Runtime>(self, offset: u64) -> Result<Self, Error> {
        let Self { mut pieces, at, last, .. } = self;
        let used = Stopwatch::start();
        if offset == at && !last.bytes.is_empty() {
            return Ok(Self { used, pieces, at, last });
        }
        if offset != at + last.bytes.len() as u64 {
            return Err(Error::Unavailable("the backup was interrupted; begin anew".into()));
        }
        let read = R::blocking(move || pieces.next(PIECE_BYTES).map(|bytes| (bytes, pieces)));
        let (bytes, pieces) =
            read.await.and_then(|read| read).map_err(|error| unreadable(&error))?;
        Ok(Self { used, pieces, at: offset, last: Piece { bytes, ..last } })
    }
}

fn unreadable(error: &io::Error) -> Error {
    Error::of(Error::Unavailable, Explained::of_io(error).after("read the snapshot: "))
}

impl std::fmt::Debug for Fetched {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at {}", self.last.whole, self.at)
    }
}

impl Outgoing {
    /// Drops the backups of which no piece was fetched for [`IDLE_SECONDS`]. Each keeps a snapshot on the disk.
    pub(in crate::strong) async fn tidy(&self) {
        self.0.lock().await.retain(|_, fetched| fetched.used.seconds() < IDLE_SECONDS);
    }

    pub(crate) async fn close(&self) {
        self.0.lock().await.clear();
    }

    /// The piece of a backup that begins at this offset. `begin` is awaited for the first.
    pub(crate) async fn piece<R: Runtime>(
        &self,
        id: u128,
        offset: u64,
        begin: impl Future<Output = Result<(Backup, Pieces), Error>>,
    ) -> Result<Piece, Error> {
        let mut outgoing = self.0.lock().await;
        if outgoing.len() >= OUTGOING_MAX {
            outgoing.retain(|_, fetched| !fetched.is_done());
        }
        let fetched = match outgoing.remove(&id) {
            Some(fetched) => fetched,
            None if outgoing.len() >= OUTGOING_MAX => {
                return Err(overloaded("backups", "too many backups are fetched from this node"));
            }
            None if offset == 0 => {
                drop(outgoing);
                let (whole, pieces) = begin.await?;
                outgoing = self.0.lock().await;
                let last = Piece { whole, bytes: Bytes::new() };
                Fetched { used: Stopwatch::start(), pieces, at: 0, last }
            }
            None => {
                return Err(Error::Unavailable("the backup was interrupted; begin anew".into()));
            }
        };
        let fetched = fetched.next::<R>(offset).await?;
        let piece = fetched.last.clone();
        // Also after the last piece, whose reply may be lost.
        outgoing.insert(id, fetched);
        Ok(piece)
    }
}

/// A callback for progress. It gets the bytes written so far, and the total.
pub(crate) type Progress<'a> = &'a (dyn Fn(u64, u64) + Send + Sync);

/// Fetches the piece that begins at an offset.
pub(crate) type Fetch<'a> = &'a (dyn Fn(u64) -> BoxFuture<'a, Result<Piece, Error>> + Send + Sync);

/// Writes a backup to a file.
pub(crate) async fn save<R: Runtime>(
    path: &Path,
    progress: Progress<'_>,
    piece: Fetch<'_>,
) -> Result<Backup, Error> {
    let failed = |e: io::Error| {
        Error::of(Error::Refused, Explained::of_io(&e).after("the backup was not written: "))
    };
    // First, for a wrong path is cheap to find out.
    let (to, mut written) = (path.to_owned(), 0);
    let writer = R::blocking(move || Writer::create(&to)).await.and_then(|created| created);
    let mut writer = writer.map_err(failed)?;
    let mut next = piece(0).await?;
    loop {
        let Piece { whole, bytes } = next;
        written += bytes.len() as u64;
        progress(written, whole.bytes);
        let is_whole = written >= whole.bytes;
        let info = whole.clone();
        let step = R::blocking(move || {
            writer.append(&bytes)?;
            if is_whole { writer.finish(&info).map(|()| None) } else { Ok(Some(writer)) }
        });
        match step.await.and_then(|step| step).map_err(failed)? {
            None => return Ok(whole),
            Some(more) => writer = more,
        }
        next = piece(written).await?;
        if next.whole != whole || next.bytes.is_empty() {
            return Err(Error::Unavailable("the backup was interrupted; begin anew".into()));
        }
    }
}

impl<R: Runtime> Strong<R> {
    /// Writes a backup of the state as of now.
    pub(crate) async fn backup(
        &self,
        path: PathBuf,
        progress: Progress<'_>,
    ) -> Result<Backup, Error> {
        let id = request_id::<R>();
        let piece = |offset| -> BoxFuture<'_, _> { Box::pin(self.piece(id, offset, None)) };
        let saved = save::<R>(&path, progress, &piece).await?;
        tracing::info!(path = %path.display(), backup = %saved, "backup written");
        Ok(saved)
    }

    /// The piece of a backup that begins at this offset. If it is `lent`, it has this entry, and need not have what came after it.
    pub(in crate::strong) async fn piece(
        &self,
        id: u128,
        offset: u64,
        lent: Option<LogId>,
    ) -> Result<Piece, Error> {
        let piece = self.outgoing.piece::<R>(id, offset, self.begin_backup(lent)).await;
        if let Err(error) = &piece
            && error.fact() == Fact::Damaged
        {
            self.store().await?.renew(&error.explained());
        }
        piece
    }

    async fn store(&self) -> Result<StateMachineStore<R>, Error> {
        let store = self.raft.with_state_machine(|store: &mut StateMachineStore<R>| {
            let store = store.clone();
            Box::pin(async { store })
        });
        store.await.map_err(|e| Error::Stopped(e.to_string()))
    }

    async fn begin_backup(&self, lent: Option<LogId>) -> Result<(Backup, Pieces), Error> {
        let deadline = R::Instant::now() + self.config.request_timeout;
        if lent.is_some() && self.state.facts(Facts::applied)? < lent {
            return Err(Error::Unavailable("it has not applied that entry".into()));
        }
        loop {
            if planted(Bug::BackupAtOnce) || lent.is_some() {
                break;
            }
            match self.barrier(request_id::<R>(), deadline).await {
                Err(Error::NotLeader { .. } | Error::Unknown(_)) if self.pause(deadline).await => {}
                Err(Error::NotLeader { .. } | Error::Unknown(_)) => {
                    return Err(Error::Unavailable(self.why_unled()));
                }
                ready => break ready?,
            }
        }
        loop {
            // One that holds the entry will do.
            if lent.is_none()
                || self.raft.metrics().borrow_watched().snapshot.as_ref().map(from_raft::<R>) < lent
            {
                self.snapshot().await?;
            }
            let Some(file) = self.current_file().await? else { continue };
            let SnapshotFile { meta, bytes, .. } = &file;
            let whole = Backup {
                cluster: self.identity.cluster.clone(),
                last: meta.last.unwrap_or_default(),
                encoding: self.state.version().unwrap_or(ClusterVersion::FIRST).encoding,
                bytes: *bytes,
            };
            match R::blocking(move || file.pieces()).await.and_then(|opened| opened) {
                Ok(pieces) => return Ok((whole, pieces)),
                // A newer one has just taken its place.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(unreadable(&error)),
            }
        }
    }

    /// The last snapshot, as a file.
    async fn current_file(&self) -> Result<Option<SnapshotFile>, Error> {
        let current = self.raft.get_snapshot().await;
        let current = current.map_err(|e| Error::Stopped(e.to_string()))?;
        let Some(file) = current.map(|current| current.snapshot) else { return Ok(None) };
        if file.is_written() {
            return Ok(Some(file));
        }
        let written = self.store().await?.written(file).await;
        written.map(Some).map_err(|e| Error::Unavailable(format!("write a snapshot: {e}")))
    }

    /// Forms the cluster with these members and the state of the backup.
    pub(in crate::strong) async fn begin_from_backup(
        &self,
        members: BTreeMap<u64, Member>,
    ) -> Result<(), Error> {
        let stopped = || Error::Stopped("it was shut down".into());
        // Taken out, for it is not to be in memory twice. If this fails, it is read again.
        let (path, read, done) = {
            let mut restored = self.restored();
            let restored = restored.as_mut().ok_or_else(stopped)?;
            (restored.path.clone(), restored.read.take(), restored.done.clone())
        };
        let (machine, file) = (self.machine, path.clone());
        let read = R::aside(move || match read {
            Some(read) => Ok(read),
            None => Read::of(machine, &file),
        });
        let read = read.await.and_then(|read| read.map_err(io::Error::other));
        let read = read.map_err(|e| Error::Unavailable(e.to_string()))?;
        let Read { mut applier, last, copied, .. } = read;
        if members.keys().all(|node| *node == self.identity.node || self.clock.knows(*node)) {
            applier.know_time();
        }
        let last = after_all(last);
        let failed = |e: io::Error| Error::Unavailable(e.to_string());
        let voters = vec![members.keys().copied().collect::<BTreeSet<u64>>()];
        let membership = Membership::new(voters, members).map_err(Error::invalid)?;
        let membership = StoredMembershipOf::<Types<R>>::new(Some(to_raft::<R>(last)), membership);
        let state = State::<R>::of(applier, last, membership);
        let snapshots = self.inbox.snapshots().await.ok_or_else(stopped)?;
        done.begin();
        let built = R::aside(move || {
            snapshots.build_foreign(
                state.meta(),
                Metered { state: Begun { state, copied: copied.then_some(path) }, done },
            )
        });
        let file = built.await.and_then(|built| built).map_err(failed)?;
        // As if a leader had sent it that was never heard of again.
        let vote = VoteOf::<Types<R>>::new_committed(last.term + 1, u64::MAX);
        let snapshot = to_snapshot::<R>(file).map_err(failed)?;
        let installed = self.raft.install_full_snapshot(vote, snapshot).await;
        let installed = installed.map_err(|e| Error::Stopped(e.to_string()))?;
        if installed.vote != vote {
            return Err(Error::Unavailable("another member was elected meanwhile".into()));
        }
        tracing::info!(%last, "a new cluster begins from a backup");
        Ok(())
    }

    /// The directory holds a cluster, and needs no backup any more.
    pub(in crate::strong) async fn end_restore(&self) {
        let (restored, disk) = (self.restored().take(), self.disk.upgrade());
        if let (Some(_), Some(disk)) = (restored, disk) {
            let ended = R::blocking(move || contents::end_restore(&*disk)).await;
            if let Err(error) = ended.and_then(|ended| ended) {
                tracing::warn!(%error, "that the restore has ended is not noted; the next start does it");
            }
        }
    }
}

/// Where a new cluster goes on that has an older one's sessions. Sessions are named after the entries that opened them, and
/// those that the new cluster does not have may still be in use.
pub(super) fn after_all(last: LogId) -> LogId {
    LogId { index: last.index + 1_000_000_000, ..last }
}

/// The state of a backup, for a cluster that is to form.
#[derive(Debug)]
pub(crate) struct Restored {
    path: PathBuf,
    /// `None` once it was taken out.
    read: Option<Read>,
    done: Done,
}

impl Restored {
    /// Reads a backup. Blocks.
    pub(crate) fn open(machine: Erased, path: PathBuf) -> Result<Self, StartError> {
        let read = Read::of(machine, &path)?;
        let done = Done::of(read.bytes);
        Ok(Self { path, read: Some(read), done })
    }

    /// How much of the restore is done, in percent.
    pub(crate) fn percent(&self) -> u8 {
        self.done.percent()
    }
}

/// What was in a backup, as a new cluster goes on with it.
#[derive(Debug)]
struct Read {
    applier: Applier,
    last: LogId,
    /// Whether the machine's state goes over as it is. Then it was read to see that it can be, and not kept.
    copied: bool,
    /// How long it is.
    bytes: u64,
}

impl Read {
    fn of(machine: Erased, path: &Path) -> Result<Self, StartError> {
        let opened = backup::open(path)?;
        let (last, mut bytes) = (opened.info.last, 0);
        tracing::info!(path = %path.display(), backup = %opened.info, "restoring");
        let mut applier = Applier::new((machine.boxed)());
        let mut load = |opened: backup::Opened, applier: &mut Applier| {
            opened.load(|input| {
                let _: BTreeSet<u64> = crate::codec::read(input)?;
                let mut counted = Counted::of(input);
                let loaded = applier.load(&mut counted);
                bytes = counted.bytes;
                loaded
            })
        };
        // Its tables need not be in memory, if it is only to see whether they can be read.
        let (loaded, skimmed) = table::skimming(|| load(opened, &mut applier));
        let context = || {
            format!(
                "the backup {} holds no state of this program; it is of another service, or of a newer release",
                path.display()
            )
        };
        loaded.map_err(|e| StartError::io(context(), e))?;
        let Erased { encoding, release, .. } = machine;
        let copied = applier.version().is_some_and(|version| version.encoding == encoding);
        if copied {
            applier = applier.without_machine();
        } else if skimmed {
            load(backup::open(path)?, &mut applier).map_err(|e| StartError::io(context(), e))?;
        }
        let version = ClusterVersion { encoding, release };
        applier.adopt(version).map_err(|e| StartError::io(context(), e.into()))?;
        Ok(Self { applier, last, copied, bytes })
    }
}

/// The first state of a new cluster. If there is a path, the machine in it is that of this backup.
struct Begun<R: Runtime> {
    state: State<R>,
    copied: Option<PathBuf>,
}

impl<R: Runtime> Saved for Begun<R> {
    fn layout(&self) -> Layout {
        self.state.layout()
    }

    fn save(&self, out: &mut dyn io::Write) -> io::Result<()> {
        let Some(path) = &self.copied else { return self.state.save(out) };
        self.state.save_head(out)?;
        let opened = backup::open(path).map_err(io::Error::other)?;
        opened.load(|input| {
            let _: BTreeSet<u64> = crate::codec::read(input)?;
            Applier::copy_machine(input, out)
        })
    }

    fn into_check(self) -> io::Result<Check> {
        match self.copied {
            // It was read before, and is read again when it is installed.
            Some(_) => Ok(Box::new(|saved| io::copy(saved, &mut io::sink()).map(drop))),
            None => self.state.into_check(),
        }
    }
}

/// How far a restore is: the state is written to this node's disk, and read back.
#[derive(Clone, Debug)]
struct Done {
    all: u64,
    bytes: Arc<AtomicU64>,
}

impl Done {
    fn of(state_bytes: u64) -> Self {
        Self { all: 2 * state_bytes.max(1), bytes: Arc::default() }
    }

    fn begin(&self) {
        self.bytes.store(0, Ordering::Relaxed);
    }

    fn percent(&self) -> u8 {
        let percent = self.bytes.load(Ordering::Relaxed).saturating_mul(100) / self.all;
        u8::try_from(percent).unwrap_or(99).min(99)
    }
}

/// A state whose way to the disk and back is measured.
struct Metered<S> {
    state: S,
    done: Done,
}

impl<S: Saved> Saved for Metered<S> {
    fn layout(&self) -> Layout {
        self.state.layout()
    }

    fn save(&self, out: &mut dyn io::Write) -> io::Result<()> {
        self.state.save(&mut Metered { state: out, done: self.done.clone() })
    }

    fn into_check(self) -> io::Result<Check> {
        let (check, done) = (self.state.into_check()?, self.done);
        Ok(Box::new(move |saved| check(&mut Metered { state: saved, done })))
    }
}

impl io::Write for Metered<&mut dyn io::Write> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.state.write(bytes)?;
        self.done.bytes.fetch_add(written as u64, Ordering::Relaxed);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.state.flush()
    }
}

impl io::Read for Metered<&mut dyn io::Read> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.state.read(bytes)?;
        self.done.bytes.fetch_add(read as u64, Ordering::Relaxed);
        Ok(read)
    }
}
