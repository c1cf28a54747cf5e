//! The client side of sessions, which assigns sequence numbers to commands.
//!
//! A client or node opens its [`ClientSession`] on first use. Each command holds a
//! [`SequenceGuard`] for as long as it may be retried, so all of its attempts have the same
//! sequence number. Every attempt also carries the *floor*, the lowest sequence number still in
//! flight, which lets the cluster discard older responses.
//!
//! Every strong-mode write without an idempotency key goes through [`ClientSession::write`] or
//! [`ClientSession::write_batch`], which share the rule for resending a command.
//!
//! # Invariants
//!
//! - A sequence number is never reused within a session.
//! - The floor never passes a command that may still be retried.
//! - Only one session is opened at a time, however many commands wait for it or are cancelled.
//! - A command moves to a new session only if no attempt in the old one can have been applied.

use std::{
    collections::BTreeSet,
    slice,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};
use tracing::Instrument;

use super::{
    applier::Outcome,
    proposal::{Proposal, ProposalKind},
    session::SEQUENCE_WINDOW,
};
use crate::{
    error::{Error, ErrorCode},
    runtime::{
        BoxFuture, Runtime,
        sync::{Mutex, MutexGuard},
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    types::ids::RequestId,
};

/// A client's current session, opened on demand.
#[derive(Debug, Default)]
pub(crate) struct ClientSession {
    current: Arc<Mutex<Option<Arc<ActiveSession>>>>,
    /// Held by the task that opens a session.
    open_lock: Arc<OpenLock>,
    /// Incremented by [`Self::reset`], to invalidate a session that is still being opened.
    generation: Arc<AtomicU64>,
}

/// A lock that is never handed to a waiter, unlike tokio's. A waiter that is no longer polled would
/// hold it forever.
#[derive(Debug, Default)]
struct OpenLock {
    is_held: AtomicBool,
    released: Notify,
}

/// Releases the lock when dropped.
struct OpenPermit(Arc<OpenLock>);

impl Drop for OpenPermit {
    fn drop(&mut self) {
        self.0.is_held.store(false, Ordering::SeqCst);
        self.0.released.notify_waiters();
    }
}

/// A session that the cluster has opened.
#[derive(Debug)]
struct ActiveSession {
    id: u64,
    sequencer: Mutex<Sequencer>,
}

/// Reserves a command's sequence number. Dropping it means that the command will not be retried.
#[derive(Debug)]
pub(crate) struct SequenceGuard {
    session: Arc<ActiveSession>,
    sequence: u64,
}

/// Permission to resend a write once in a new session, if its session has expired.
///
/// A new session cannot deduplicate earlier attempts, and `SessionExpired` does not reveal whether
/// there were any. A retry loop must therefore revoke the permit after an indefinite attempt.
#[derive(Debug, Default)]
pub(crate) struct ResendPermit {
    is_revoked: AtomicBool,
}

impl ResendPermit {
    pub(crate) fn revoke(&self) {
        self.is_revoked.store(true, Ordering::Relaxed);
    }

    /// Uses up the permit if all `results` are `SessionExpired`. Returns whether to resend.
    pub(crate) fn take_if_expired<'a, T: 'a>(
        &self,
        results: impl IntoIterator<Item = &'a Result<T, Error>>,
    ) -> bool {
        results.into_iter().all(|result| matches!(result, Err(Error::SessionExpired)))
            && !self.is_revoked.swap(true, Ordering::Relaxed)
    }
}

impl ClientSession {
    /// Writes one command, and returns its response.
    ///
    /// `reserve` calls [`Self::reserve`]. `send` proposes the command under the sequence number,
    /// with any retries, and must revoke `resend` before it retries an indefinite attempt.
    pub(crate) async fn write<Reserved, Sent>(
        &self,
        resend: &ResendPermit,
        reserve: impl Fn() -> Reserved,
        send: impl Fn(SequenceGuard) -> Sent,
    ) -> Result<Bytes, Error>
    where
        Reserved: Future<Output = Result<SequenceGuard, Error>>,
        Sent: Future<Output = Result<Bytes, Error>>,
    {
        loop {
            let sequence = reserve().await?;
            let session_id = sequence.session.id;
            let response = send(sequence).await;
            if !self.should_resend(Some(session_id), slice::from_ref(&response), resend) {
                return response;
            }
        }
    }

    /// Like [`write`](Self::write), for `count` commands that share a log entry. `send` returns
    /// the first outcome and the remaining ones.
    ///
    /// If the whole batch fails, a definite error is returned as is, and an indefinite one becomes
    /// the result of every command.
    pub(crate) async fn write_batch<Reserved, Sent>(
        &self,
        request_id: RequestId,
        count: usize,
        resend: &ResendPermit,
        reserve: impl Fn() -> Reserved,
        send: impl Fn(Vec<SequenceGuard>) -> Sent,
    ) -> Result<Vec<Result<Bytes, Error>>, Error>
    where
        Reserved: Future<Output = Result<SequenceGuard, Error>>,
        Sent: Future<Output = Result<(Outcome, Vec<Outcome>), Error>>,
    {
        loop {
            let mut sequences = Vec::with_capacity(count);
            for _ in 0..count {
                sequences.push(reserve().await?);
            }
            // A batch can span two sessions, but only that of its last command can be current.
            let session_id = sequences.last().map(|guard| guard.session.id);
            let results = batch_results(request_id, count, send(sequences).await)?;
            if !self.should_resend(session_id, &results, resend) {
                return Ok(results);
            }
        }
    }

    /// Discards the session if `results` show that it has expired. Returns whether to resend the
    /// commands in a new session.
    fn should_resend(
        &self,
        session_id: Option<u64>,
        results: &[Result<Bytes, Error>],
        resend: &ResendPermit,
    ) -> bool {
        if let Some(Err(Error::SessionExpired)) = results.last() {
            self.current.lock().take_if(|session| Some(session.id) == session_id);
        }
        resend.take_if_expired(results)
    }

    /// Reserves a sequence number for a new command.
    ///
    /// `open` must propose an [`ProposalKind::OpenSession`]. It runs if there is no session, or if
    /// the next sequence number would be `SEQUENCE_WINDOW` above the floor. Opening a new session
    /// then keeps one stuck command from blocking later ones. Concurrent callers wait for the same
    /// new session. `spawn` starts the task that opens it.
    ///
    /// # Errors
    /// The command has not been sent yet, so every error except `Stopped` is definite.
    pub(crate) async fn reserve<R: Runtime, F>(
        &self,
        deadline: R::Instant,
        spawn: impl FnOnce(BoxFuture<'static, ()>) + Send,
        open: impl FnOnce() -> F,
    ) -> Result<SequenceGuard, Error>
    where
        F: Future<Output = Result<Outcome, Error>> + Send + 'static,
    {
        if let Some(guard) = self.try_reserve() {
            return Ok(guard);
        }
        // Boxed, because it is rare and would make every command's future larger.
        let opened = Box::pin(R::timeout_at(deadline, self.open_and_reserve(spawn, open())));
        match opened.await {
            Ok(Err(Error::Unknown(reason))) => {
                Err(Error::Unavailable(reason.with_prefix("could not open a session: ")))
            }
            Ok(guard) => guard,
            Err(_elapsed) => Err(Error::Unavailable("timed out opening a session".into())
                .or_code(ErrorCode::Deadline)),
        }
    }

    fn try_reserve(&self) -> Option<SequenceGuard> {
        self.current.lock().as_ref().and_then(ActiveSession::try_reserve)
    }

    /// Opens a session with `open`, unless a concurrent caller has just opened one, and reserves a
    /// sequence number in it.
    async fn open_and_reserve(
        &self,
        spawn: impl FnOnce(BoxFuture<'static, ()>),
        open: impl Future<Output = Result<Outcome, Error>> + Send + 'static,
    ) -> Result<SequenceGuard, Error> {
        let open_permit = loop {
            let released = self.open_lock.released.notified();
            if !self.open_lock.is_held.swap(true, Ordering::SeqCst) {
                break OpenPermit(self.open_lock.clone());
            }
            released.await;
        };
        if let Some(guard) = self.try_reserve() {
            return Ok(guard);
        }

        let current = self.current.clone();
        let generation = self.generation.clone();
        let initial_generation = generation.load(Ordering::Relaxed);
        let opened = async move {
            let id = match open.await? {
                Outcome::Opened(id) => id,
                other => {
                    return Err(Error::unknown(format!(
                        "internal error: opening a session returned the wrong kind of outcome \
                         ({other:?})"
                    )));
                }
            };

            let session = Arc::new(ActiveSession { id, sequencer: Mutex::default() });
            let guard = session.try_reserve().expect("invariant: a new session is not full");
            {
                let mut current = current.lock();
                // `reset` was called while the session was being opened.
                if generation.load(Ordering::Relaxed) != initial_generation {
                    return Err(Error::Unavailable(
                        "the session belongs to another cluster".into(),
                    ));
                }
                *current = Some(session);
            }
            drop(open_permit);
            Ok(guard)
        };

        // Open the session in its own task. Otherwise, a cancelled caller would leave behind a
        // session that the cluster has opened but no client uses.
        let (sender, receiver) = oneshot::channel();
        spawn(Box::pin(async move { drop(sender.send(opened.await)) }.in_current_span()));
        receiver.await.unwrap_or_else(|_closed| {
            Err(Error::Unavailable(
                "the async runtime that was opening a session has shut down".into(),
            ))
        })
    }

    /// Discards the current session, and any that is being opened.
    pub(crate) fn reset(&self) {
        let mut current = self.current.lock();
        self.generation.fetch_add(1, Ordering::Relaxed);
        *current = None;
    }

    /// Discards the session of `guard` if it is still current, so the next command opens a new
    /// one.
    pub(crate) fn on_expired(&self, guard: &SequenceGuard) {
        self.current.lock().take_if(|session| session.id == guard.session.id);
    }
}

/// Maps the outcomes of a batch of `count` commands to one result per command.
fn batch_results(
    request_id: RequestId,
    count: usize,
    outcomes: Result<(Outcome, Vec<Outcome>), Error>,
) -> Result<Vec<Result<Bytes, Error>>, Error> {
    let (first, others) = match outcomes {
        Err(error) if !error.is_definite() => {
            return Ok(vec![Err(error.with_request_id(request_id)); count]);
        }
        outcomes => outcomes?,
    };
    if count != 1 + others.len() {
        return Err(Error::unknown(format!(
            "submitted {count} commands but received {} outcomes",
            1 + others.len()
        )));
    }
    Ok([first].into_iter().chain(others).map(Outcome::into_response).collect())
}

impl ActiveSession {
    /// Reserves a sequence number, unless the session's window is full.
    fn try_reserve(self: &Arc<Self>) -> Option<SequenceGuard> {
        let sequence = self.sequencer().acquire()?;
        Some(SequenceGuard { session: self.clone(), sequence })
    }

    fn sequencer(&self) -> MutexGuard<'_, Sequencer> {
        self.sequencer.lock()
    }
}

impl SequenceGuard {
    /// Encodes one attempt of each command, using the corresponding sequence number.
    pub(crate) fn encode_proposals(
        guards: &[Self],
        request_id: RequestId,
        commands: &[Bytes],
    ) -> Vec<Bytes> {
        let pairs = guards.iter().zip(commands);
        pairs
            .map(|(guard, command)| {
                Proposal::new(request_id, guard.proposal_kind(), command).into_bytes()
            })
            .collect()
    }

    /// Returns the session ID, sequence number and current floor to send with the next attempt.
    pub(crate) fn proposal_kind(&self) -> ProposalKind<'static> {
        let mut sequencer = self.session.sequencer();
        debug_assert!(
            sequencer.retry_floor() <= self.sequence,
            "the floor never passes a command that may be retried"
        );
        let mut sequence = self.sequence;
        if bug_injected(Bug::RetryRenumbered) {
            // Injected bug: each retry gets a new sequence number, so it is not deduplicated.
            sequence = sequencer.next_sequence;
            sequencer.next_sequence += 1;
        }
        ProposalKind::Session {
            session_id: self.session.id,
            sequence,
            retry_floor: sequencer.retry_floor(),
        }
    }
}

impl Drop for SequenceGuard {
    fn drop(&mut self) {
        self.session.sequencer().release(self.sequence);
    }
}

/// Numbers the commands of one session.
#[derive(Debug, Default)]
struct Sequencer {
    next_sequence: u64,
    in_flight: BTreeSet<u64>,
}

impl Sequencer {
    /// Returns the next sequence number, or `None` if it would be [`SEQUENCE_WINDOW`] or more above
    /// the floor.
    fn acquire(&mut self) -> Option<u64> {
        if self.next_sequence - self.retry_floor() >= SEQUENCE_WINDOW {
            return None;
        }
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        self.in_flight.insert(sequence);
        Some(sequence)
    }

    /// Marks a command as finished: it will not be retried.
    fn release(&mut self, sequence: u64) {
        let released = self.in_flight.remove(&sequence);
        debug_assert!(released, "a sequence number belongs to one command");
    }

    /// Returns the lowest sequence number that is not finished.
    fn retry_floor(&self) -> u64 {
        self.in_flight.first().copied().unwrap_or(self.next_sequence)
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicU64, Ordering},
        time::Duration,
    };

    use super::*;
    use crate::runtime::{AsyncRuntime, Instant, TokioRuntime, spawn};

    #[test]
    fn floor_advances_past_finished_commands() {
        let mut sequencer = Sequencer::default();
        let numbers: Vec<_> = (0..3).filter_map(|_| sequencer.acquire()).collect();
        assert_eq!((numbers, sequencer.retry_floor()), (vec![0, 1, 2], 0));
        sequencer.release(1);
        assert_eq!(sequencer.retry_floor(), 0);
        sequencer.release(0);
        assert_eq!(sequencer.retry_floor(), 2);
        sequencer.release(2);
        assert_eq!(sequencer.retry_floor(), 3);
        let held: Vec<_> = std::iter::from_fn(|| sequencer.acquire()).collect();
        assert_eq!(held.len() as u64, SEQUENCE_WINDOW, "then the window is full");
    }

    /// A batch can span two sessions, of which only one has expired.
    #[test]
    fn batch_is_resent_once_and_only_if_every_command_expired() {
        let expired = Err(Error::SessionExpired);
        let permit = ResendPermit::default();
        assert!(!permit.take_if_expired([&expired, &Ok(())]));
        assert!(permit.take_if_expired([&expired, &expired]));
        assert!(!permit.take_if_expired([&expired, &expired]));
    }

    /// A deadline that the tests do not reach.
    fn far_deadline() -> <TokioRuntime as AsyncRuntime>::Instant {
        <TokioRuntime as AsyncRuntime>::Instant::now() + Duration::from_mins(1)
    }

    /// Opens sessions 1, 2 and so on, each after a second.
    async fn open(opened: Arc<AtomicU64>) -> Result<Outcome, Error> {
        TokioRuntime::sleep(Duration::from_secs(1)).await;
        Ok(Outcome::Opened(opened.fetch_add(1, Ordering::Relaxed) + 1))
    }

    /// Concurrent commands share one new session, and an expired session is replaced only once.
    #[tokio::test(start_paused = true)]
    async fn concurrent_commands_share_one_session() {
        let (client, opened) = (ClientSession::default(), Arc::<AtomicU64>::default());
        let reserve = || {
            client.reserve::<TokioRuntime, _>(far_deadline(), spawn::<TokioRuntime>, || {
                open(opened.clone())
            })
        };
        let (a, b) = tokio::join!(reserve(), reserve());
        let (a, b) = (a.unwrap(), b.unwrap());
        assert_eq!(
            a.proposal_kind(),
            ProposalKind::Session { session_id: 1, sequence: 0, retry_floor: 0 }
        );
        assert_eq!(
            b.proposal_kind(),
            ProposalKind::Session { session_id: 1, sequence: 1, retry_floor: 0 }
        );
        client.on_expired(&a);
        let c = reserve().await.unwrap();
        client.on_expired(&b);
        let d = reserve().await.unwrap();
        assert_eq!((c.session.id, d.session.id, opened.load(Ordering::Relaxed)), (2, 2, 2));
    }

    /// A web server drops a handler when its client disconnects, possibly while a session is being
    /// opened. If each such write leaked a session, they would evict other clients' sessions.
    #[tokio::test(start_paused = true)]
    async fn cancelled_callers_do_not_leak_sessions() {
        let (client, opened) = (ClientSession::default(), Arc::<AtomicU64>::default());
        let guard = || {
            client.reserve::<TokioRuntime, _>(far_deadline(), spawn::<TokioRuntime>, || {
                open(opened.clone())
            })
        };
        for _ in 0..100 {
            let cancelled = TokioRuntime::timeout(Duration::from_millis(5), guard()).await;
            assert!(cancelled.is_err(), "there is no session yet");
        }
        let guard = guard().await.unwrap();
        assert_eq!(
            guard.proposal_kind(),
            ProposalKind::Session { session_id: 1, sequence: 1, retry_floor: 1 }
        );
        assert_eq!(opened.load(Ordering::Relaxed), 1);
    }
}
