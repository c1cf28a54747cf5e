//! Lets concurrent reads share one request for the read index.
//!
//! A read joins the open batch, and yields so that the other ready reads can join too. The first of
//! them to resume submits the batch to the node's runtime, which fetches one read index for all. A
//! read that is alone skips this, and fetches its own.
//!
//! # Invariants
//!
//! - No read joins a batch whose fetch has started. That read index could predate a write that was
//!   acknowledged before the read began.
//! - Batches overlap, so no read waits for an earlier one.
//! - No read depends on the task of another, which may be cancelled or have a blocked runtime. Any
//!   read can submit its batch, and the node's runtime does the rest.

use std::{
    mem::DropGuard,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use tokio::sync::{mpsc, oneshot};
use tracing::{Instrument, Span};

use crate::{
    error::Error,
    runtime::{
        Runtime, Select2, spawn,
        sync::Mutex,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    strong::raft::errors,
    types::ids::{LogId, RequestId},
};

/// Collects concurrent reads into batches.
pub(super) struct ReadBatcher<R: Runtime> {
    in_flight: AtomicUsize,
    open: Mutex<OpenBatch<R>>,
    submit: mpsc::UnboundedSender<Batch<R>>,
    /// Taken by [`fetch_loop`](Self::fetch_loop), so that the channel closes when the loop ends.
    submitted: Mutex<Option<mpsc::UnboundedReceiver<Batch<R>>>>,
}

/// The batch that reads can still join.
struct OpenBatch<R: Runtime> {
    number: u64,
    batch: Option<Batch<R>>,
}

struct Batch<R: Runtime> {
    /// The ID and the span of the first read, under which the fetch is traced.
    request_id: RequestId,
    span: Span,
    /// The latest deadline of any read. Each read enforces its own.
    deadline: R::Instant,
    waiters: Vec<Waiter>,
}

type Waiter = oneshot::Sender<Arc<Completion>>;

/// The result of a batch, and the reads that have not received it yet.
struct Completion {
    read_index: Result<LogId, Error>,
    waiters: Mutex<std::vec::IntoIter<Waiter>>,
}

impl<R: Runtime> ReadBatcher<R> {
    pub(super) fn new() -> Self {
        let (submit, submitted) = mpsc::unbounded_channel();
        Self {
            in_flight: AtomicUsize::new(0),
            open: Mutex::new(OpenBatch { number: 0, batch: None }),
            submit,
            submitted: Mutex::new(Some(submitted)),
        }
    }

    /// Returns a read index whose fetch started after this call did. Calls `fetch_alone` if no
    /// other read is in flight.
    pub(super) async fn read_index<F: Future<Output = Result<LogId, Error>>>(
        &self,
        request_id: RequestId,
        deadline: R::Instant,
        fetch_alone: impl FnOnce() -> F,
    ) -> Result<LogId, Error> {
        let is_alone = self.in_flight.fetch_add(1, Ordering::Relaxed) == 0;
        let _in_flight = decrement_on_drop(&self.in_flight);
        if is_alone {
            // Boxed, to keep the futures of the other reads small.
            return Box::pin(fetch_alone()).await;
        }

        let (waiter, completion) = oneshot::channel();
        let submit = self.join(request_id, deadline, waiter);
        R::yield_now().await;
        drop(submit);

        match R::timeout_at(deadline, completion).await {
            Ok(Ok(completion)) => {
                completion.wake_waiters();
                completion.read_index.clone()
            }
            Ok(Err(_closed)) => Err(Error::Stopped(errors::SHUT_DOWN.into())),
            Err(_elapsed) => Err(Error::NotLeader { leader: None }),
        }
    }

    fn join(
        &self,
        request_id: RequestId,
        deadline: R::Instant,
        waiter: Waiter,
    ) -> SubmitOnDrop<'_, R> {
        let mut open = self.open.lock();
        let batch = open.batch.get_or_insert_with(|| Batch {
            request_id,
            span: Span::current(),
            deadline,
            waiters: Vec::new(),
        });
        batch.deadline = batch.deadline.max(deadline);
        batch.waiters.push(waiter);
        SubmitOnDrop { batcher: self, number: open.number }
    }

    /// Calls `fetch` for each submitted batch, in a task of its own. Run this on the node's
    /// runtime. Once it has been dropped, reads that join a batch fail with `Stopped`.
    pub(super) async fn fetch_loop<F>(&self, fetch: impl Fn(RequestId, R::Instant) -> F)
    where
        F: Future<Output = Result<LogId, Error>> + Send + 'static,
    {
        let Some(mut submitted) = self.submitted.lock().take() else { return };
        while let Some(mut batch) = submitted.recv().await {
            // The busier this runtime is, the more batches arrive meanwhile and share the fetch.
            R::yield_now().await;
            batch.absorb(&mut submitted);

            let read_index = fetch(batch.request_id, batch.deadline).instrument(batch.span.clone());
            // Injected bug `ReadJoinsLate`: let reads join a batch whose fetch has started.
            if !bug_injected(Bug::ReadJoinsLate) {
                spawn::<R>(batch.run(read_index));
            } else {
                let read_index = read_index.await;
                batch.absorb(&mut submitted);
                batch.complete(read_index);
            }
        }
    }
}

impl<R: Runtime> Batch<R> {
    /// Takes over the reads of the batches that are waiting in `submitted`.
    fn absorb(&mut self, submitted: &mut mpsc::UnboundedReceiver<Self>) {
        while let Ok(other) = submitted.try_recv() {
            self.deadline = self.deadline.max(other.deadline);
            self.waiters.extend(other.waiters);
        }
    }

    /// Gives each read the result of `fetch`. Cancels the fetch once no read waits for it, because
    /// admission control no longer counts those reads.
    async fn run(mut self, fetch: impl Future<Output = Result<LogId, Error>> + Send) {
        let abandoned = async {
            for waiter in &mut self.waiters {
                waiter.closed().await;
            }
        };
        let finished = R::select2(pin!(fetch), pin!(abandoned)).await;
        if let Select2::First(read_index) = finished {
            self.complete(read_index);
        }
    }

    fn complete(self, read_index: Result<LogId, Error>) {
        let waiters = Mutex::new(self.waiters.into_iter());
        Arc::new(Completion { read_index, waiters }).wake_waiters();
    }
}

impl Completion {
    /// Sends this result to the reads that lack it.
    ///
    /// The node calls this, and so does each read that wakes up. Waking a caller's thread often
    /// preempts the node's. If the other reads had to wait for the node to resume, their callers'
    /// next reads would arrive one by one, and form small batches.
    fn wake_waiters(self: &Arc<Self>) {
        while let Some(waiter) = self.next_waiter() {
            drop(waiter.send(self.clone()));
        }
    }

    fn next_waiter(&self) -> Option<Waiter> {
        self.waiters.lock().next()
    }
}

/// Submits batch `number`, unless another read already has. A cancelled read submits it too, or
/// cancelled reads could accumulate in the open batch without limit.
struct SubmitOnDrop<'a, R: Runtime> {
    batcher: &'a ReadBatcher<R>,
    number: u64,
}

impl<R: Runtime> Drop for SubmitOnDrop<'_, R> {
    fn drop(&mut self) {
        let mut open = self.batcher.open.lock();
        if open.number != self.number {
            return;
        }
        open.number += 1;
        let Some(batch) = open.batch.take() else { return };
        drop(open);

        // If the node has stopped, this drops the batch, which wakes its reads.
        drop(self.batcher.submit.send(batch));
    }
}

/// Counts a read until it completes or is cancelled. The caller has incremented `count`.
fn decrement_on_drop(count: &AtomicUsize) -> impl Drop {
    DropGuard::new(count, |count| _ = count.fetch_sub(1, Ordering::Relaxed))
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, future::pending, time::Duration};

    use futures_util::future::{FutureExt, join, join_all};

    use super::*;
    use crate::runtime::{
        AsyncRuntime, Instant, TokioRuntime as R,
        scoped_task::{TaskGuard, spawn_scoped},
    };

    type TestInstant = <R as AsyncRuntime>::Instant;

    const INDEX: LogId = LogId { term: 1, index: 7 };

    /// A batcher whose fetches take a second, and on which no read is alone.
    struct Setup {
        batcher: Arc<ReadBatcher<R>>,
        fetches_in_flight: Arc<AtomicUsize>,
        fetch_loop: TaskGuard,
    }

    fn setup() -> Setup {
        let batcher = Arc::new(ReadBatcher::new());
        batcher.in_flight.store(1, Ordering::Relaxed);
        let fetches_in_flight = Arc::new(AtomicUsize::new(0));

        let count = fetches_in_flight.clone();
        let fetch = move |_, deadline| {
            let count = count.clone();
            async move {
                count.fetch_add(1, Ordering::Relaxed);
                let _in_flight = decrement_on_drop(&count);
                let fetched = R::timeout_at(deadline, R::sleep(Duration::from_secs(1))).await;
                fetched.map(|()| INDEX).map_err(|_elapsed| Error::Unknown("too late".into()))
            }
        };
        let node = batcher.clone();
        let fetch_loop = spawn_scoped::<R>(async move { node.fetch_loop(fetch).await });
        Setup { batcher, fetches_in_flight, fetch_loop }
    }

    /// Returns the result of a read, and how many milliseconds it took.
    async fn read(batcher: &ReadBatcher<R>, timeout_ms: u64) -> (Result<LogId, Error>, u128) {
        let started = TestInstant::now();
        let deadline = started + Duration::from_millis(timeout_ms);
        let result = batcher.read_index(0, deadline, pending).await;
        (result, (TestInstant::now() - started).as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn each_read_keeps_its_own_deadline() {
        let setup = setup();

        let results = join_all([200, 5_000, 600].map(|ms| read(&setup.batcher, ms))).await;

        let timed_out = || Err(Error::NotLeader { leader: None });
        assert_eq!(results, [(timed_out(), 200), (Ok(INDEX), 1_000), (timed_out(), 600)]);
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_reads_leave_nothing_behind() {
        let setup = setup();

        assert!(read(&setup.batcher, 5_000).now_or_never().is_none());
        assert!(setup.batcher.open.lock().batch.is_none());

        let reads = join(read(&setup.batcher, 5_000), read(&setup.batcher, 5_000));
        R::timeout(Duration::from_millis(100), reads).await.unwrap_err();
        R::sleep(Duration::from_millis(1)).await;
        assert_eq!(setup.fetches_in_flight.load(Ordering::Relaxed), 0);
        assert_eq!(setup.batcher.in_flight.load(Ordering::Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn read_fails_at_once_after_the_node_has_stopped() {
        let Setup { batcher, fetch_loop, .. } = setup();
        assert_eq!(read(&batcher, 5_000).await, (Ok(INDEX), 1_000));

        drop(fetch_loop);

        let result = read(&batcher, 5_000).await;
        assert_matches!(result, (Err(Error::Stopped(_)), 0));
    }
}
