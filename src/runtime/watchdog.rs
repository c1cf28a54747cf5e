//! Stops slow user code from starving the Raft tasks.
//!
//! `apply` and `query` run directly on the node's tokio workers, which saves a thread handoff per
//! request. If they block every worker for an election timeout, heartbeats stop and the leader is
//! deposed. Anything that runs user code or waits for it must therefore go through
//! [`run_user_code`].
//!
//! A watchdog parks one extra worker and checks every [`CHECK_INTERVAL`] that a ticker task is
//! still running. If user code has stalled the ticker, in one long call or many short ones, the
//! watchdog releases that worker to the runtime. Until [`COOLDOWN`] passes without a slow call,
//! user code then runs in `block_in_place`. Each such call occupies a thread, so at most
//! [`SLOW_QUERIES_MAX`] queries run at a time. Slow calls are never cancelled.
//!
//! The fast path costs two atomic increments. The watchdog is inactive in simulation and on threads
//! that do not belong to a node.

use std::{
    cell::OnceCell,
    sync::{
        Arc, Condvar, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{AsyncRuntime, Stopwatch, TokioRuntime, stealable, sync::Mutex, yield_now};

/// The interval between watchdog checks. Must be well below the election timeout.
const CHECK_INTERVAL: Duration = Duration::from_millis(75);

/// The maximum number of concurrent queries while user code is slow.
const SLOW_QUERIES_MAX: usize = 32;

/// How long to keep using `block_in_place` after a slow call.
const COOLDOWN: Duration = Duration::from_secs(10);

thread_local! {
    /// The watchdog of the node that owns this thread.
    static WATCHDOG: OnceCell<Arc<BlockingWatchdog>> = const { OnceCell::new() };
}

/// Detects user code that blocks all of a node's workers.
#[derive(Debug)]
pub(crate) struct BlockingWatchdog {
    /// Counts calls into user code. It exceeds `calls_finished` while a call is running.
    calls_started: AtomicU64,
    calls_finished: AtomicU64,
    /// Advances as long as the workers still run other tasks.
    ticks: AtomicU64,
    /// Limits concurrent queries during the cooldown.
    query_permits: Arc<Semaphore>,
    /// Set from a stall until its cooldown ends.
    recently_blocked: AtomicBool,
    /// Whether a call has been slow during the current cooldown period.
    saw_slow_call: AtomicBool,
    closing: Mutex<bool>,
    close_signal: Condvar,
}

impl Default for BlockingWatchdog {
    fn default() -> Self {
        Self {
            calls_started: AtomicU64::new(0),
            calls_finished: AtomicU64::new(0),
            ticks: AtomicU64::new(0),
            query_permits: Arc::new(Semaphore::new(SLOW_QUERIES_MAX)),
            recently_blocked: AtomicBool::new(false),
            saw_slow_call: AtomicBool::new(false),
            closing: Mutex::new(false),
            close_signal: Condvar::new(),
        }
    }
}

/// A query's permit to run while user code is slow, or `None` if no permit is needed.
pub(crate) type SlowQueryPermit = Option<OwnedSemaphorePermit>;

/// Waits for a query permit if user code has recently blocked the runtime.
pub(crate) async fn acquire_query_permit() -> SlowQueryPermit {
    if !recently_blocked() {
        return None;
    }
    let permits =
        WATCHDOG.with(|watchdog| watchdog.get().map(|watchdog| watchdog.query_permits.clone()))?;
    permits.acquire_owned().await.ok()
}

/// Runs `work`, which calls or waits for user code, under the watchdog.
pub(crate) fn run_user_code<T>(work: impl FnOnce() -> T) -> T {
    WATCHDOG.with(|watchdog| match watchdog.get() {
        Some(watchdog) => watchdog.run_user_code(work),
        None => work(),
    })
}

/// Starts or extends the cooldown. With several workers, one slow call does not stall the ticker, but
/// it still holds up the task that its worker woke last.
pub(crate) fn on_slow_call() {
    WATCHDOG.with(|watchdog| {
        if let Some(watchdog) = watchdog.get() {
            watchdog.saw_slow_call.store(true, Ordering::Relaxed);
        }
    });
}

/// Whether user code has recently blocked this node's runtime.
pub(crate) fn recently_blocked() -> bool {
    WATCHDOG.with(|watchdog| {
        watchdog.get().is_some_and(|watchdog| watchdog.recently_blocked.load(Ordering::Relaxed))
    })
}

/// Whether this thread may block while it waits for user code: the watchdog guards the thread, and
/// user code has been fast. The application's threads have no watchdog.
pub(crate) fn may_block() -> bool {
    WATCHDOG.with(|watchdog| watchdog.get().is_some()) && !recently_blocked()
}

/// Counts a call as finished on drop, even if it panicked.
struct UserCallGuard<'a>(&'a AtomicU64);

impl Drop for UserCallGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

impl BlockingWatchdog {
    /// Installs this watchdog on the current thread. Called on each of the node's threads.
    pub(crate) fn install_on_thread(self: &Arc<Self>) {
        stealable::enable_on_thread();
        // A thread belongs to only one node, so the cell is set once.
        WATCHDOG.with(|cell| drop(cell.set(self.clone())));
    }

    /// Runs the watchdog. It parks its worker, so the runtime needs one more than is configured.
    /// It must be the runtime's first task, so that no other is left behind on that worker.
    pub(crate) async fn watchdog_loop(self: Arc<Self>) {
        while self.wait_for_stall() {
            tracing::debug!(
                "`apply` or `query` is blocking all worker threads; activating the spare worker"
            );
            self.recently_blocked.store(true, Ordering::Relaxed);
            self.saw_slow_call.store(true, Ordering::Relaxed);
            // Extend the cooldown while calls are slow, or while the call that caused the stall
            // still occupies its worker.
            while self.saw_slow_call.swap(false, Ordering::Relaxed) || self.has_inline_call() {
                TokioRuntime::sleep(COOLDOWN).await;
            }
            // This wakes another worker, which takes over the timers and sockets.
            yield_now().await;
            self.recently_blocked.store(false, Ordering::Relaxed);
        }
    }

    /// Whether user code is running directly on a worker.
    fn has_inline_call(&self) -> bool {
        self.calls_finished.load(Ordering::Relaxed) != self.calls_started.load(Ordering::Relaxed)
    }

    /// Advances the tick counter until the runtime shuts down, showing that tasks still run.
    pub(crate) async fn tick_loop(self: Arc<Self>) {
        loop {
            self.ticks.fetch_add(1, Ordering::Relaxed);
            TokioRuntime::sleep(CHECK_INTERVAL / 3).await;
        }
    }

    /// Blocks this thread until user code is slow or stalls the workers. Returns `false` on shutdown.
    fn wait_for_stall(&self) -> bool {
        let counters =
            || (self.calls_started.load(Ordering::Relaxed), self.ticks.load(Ordering::Relaxed));
        let (mut started_before, mut ticks_before) = counters();
        let mut closing = self.closing.lock();
        while !*closing {
            let waited = self.close_signal.wait_timeout(closing, CHECK_INTERVAL);
            closing = waited.unwrap_or_else(PoisonError::into_inner).0;
            let (started, ticks) = counters();
            // It is a stall if user code ran during this interval and the ticker did not.
            let user_code_ran =
                started != started_before || self.calls_finished.load(Ordering::Relaxed) != started;
            if (user_code_ran && ticks == ticks_before)
                || self.saw_slow_call.load(Ordering::Relaxed)
            {
                return !*closing;
            }
            started_before = started;
            ticks_before = ticks;
        }
        false
    }

    /// Wakes the watchdog and stops it permanently.
    pub(crate) fn close(&self) {
        *self.closing.lock() = true;
        self.close_signal.notify_all();
    }

    /// Runs `work` inline, or in `block_in_place` during a cooldown.
    fn run_user_code<T>(&self, work: impl FnOnce() -> T) -> T {
        if !self.recently_blocked.load(Ordering::Relaxed) {
            self.calls_started.fetch_add(1, Ordering::Relaxed);
            let _guard = UserCallGuard(&self.calls_finished);
            return work();
        }
        let started = Stopwatch::start();
        let result = tokio::task::block_in_place(work);
        if started.elapsed_secs() >= CHECK_INTERVAL.as_secs_f64() {
            self.saw_slow_call.store(true, Ordering::Relaxed);
        }
        result
    }
}
