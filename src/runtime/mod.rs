//! The runtime abstraction for time, tasks and randomness.
//!
//! [`Runtime`] extends [`AsyncRuntime`]. The library is generic over it, so the same code
//! runs on tokio in production and on a single thread in a deterministic simulation. Most
//! applications do not need this module.
//!
//! All other modules, including the TCP transport and the log engines, read clocks, sleep, spawn
//! tasks and draw random numbers through this one. Clippy's `disallowed-methods` lint enforces
//! that. The only exception is a thread that blocks with a timeout, for example to wait for its
//! queue or for a directory lock.

mod async_runtime;
pub(crate) mod clock_skew;
pub mod mpsc;
pub(crate) mod openraft_bridge;
pub(crate) mod panics;
pub(crate) mod platform;
pub(crate) mod scoped_task;
pub(crate) mod shard_span;
pub(crate) mod spawner;
pub(crate) mod stealable;
pub(crate) mod supervisor;
pub(crate) mod sync;
pub(crate) mod test_hooks;
pub(crate) mod watch_channel;
pub(crate) mod watchdog;

use std::{
    any::Any,
    fmt,
    future::{Future, poll_fn},
    io, mem,
    panic::resume_unwind,
    pin::Pin,
    task::Poll,
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rand::RngExt;

pub use openraft::async_runtime::{Select2, Select3, Select4, mutex, oneshot, watch};
pub use openraft::{OptionalSend, OptionalSync};

pub use self::async_runtime::{AsyncRuntime, Instant};
// For the simulator, because tokio's watch channel wakes its waiters in random order.
#[doc(hidden)]
pub use self::watch_channel::WatchChannel;

/// A boxed future, used to keep the transport traits object-safe.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The niceness of background threads. They get about a tenth of a normal thread's CPU share, so a
/// snapshot takes ten times as long when all CPUs are busy.
#[cfg(target_os = "linux")]
const BACKGROUND_NICENESS: i32 = 10;

/// The shortest possible sleep, which the kernel rounds up to about 60 microseconds.
const YIELD_SLEEP: Duration = Duration::from_micros(1);

/// The longest pause after one step of throttled I/O, which bounds the delay for the caller.
const THROTTLE_PAUSE_MAX: Duration = Duration::from_millis(50);

/// The production runtime, backed by tokio.
pub type TokioRuntime = openraft::impls::TokioRuntime;

/// An async runtime that can also run blocking work and read the wall clock.
///
/// A custom runtime must also implement [`AsyncRuntime`], which requires:
///
/// - An [`Instant`] type, and `Send` futures for tasks, sleeps and timeouts.
/// - A random number generator that implements `rand`'s `Rng`. A simulation must seed it.
/// - Channels and a lock that implement the traits in [`mpsc`], [`oneshot`], [`watch`] and
///   [`mutex`]. You can reuse those of [`TokioRuntime`], such as
///   `<TokioRuntime as AsyncRuntime>::Mpsc`, on any executor.
///
/// No runtime value is passed around, so all functions are associated functions. A simulation keeps
/// its state in a thread-local and runs [`blocking`](Runtime::blocking) work inline.
pub trait Runtime:
    AsyncRuntime<Sleep: Send, Instant: Send + Sync, TimeoutError: Send> + Send + Sync
{
    /// Runs work that may block, such as reading a file, without blocking other tasks.
    fn blocking<T: Send + 'static>(
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = io::Result<T>> + Send;

    /// Runs long background work at low CPU priority, such as hashing, writing or dropping a state.
    #[doc(alias = "low_priority")]
    fn aside<T: Send + 'static>(
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = io::Result<T>> + Send {
        Self::blocking(work)
    }

    /// Returns the wall-clock time since the Unix epoch. [Cluster time](crate::At::time) follows
    /// the wall clocks of a majority; Raft's safety does not depend on them.
    #[doc(alias = "wall_clock")]
    fn wall() -> Duration;

    /// Lets the other ready tasks run, so that their requests can join the caller's batch. The
    /// default wakes the task at once, which suits an executor with a single queue.
    fn yield_now() -> impl Future<Output = ()> + Send {
        yield_now()
    }

    /// Returns a random number in `0..bound`, or 0 if `bound` is 0.
    fn random_below(bound: u64) -> u64 {
        if bound == 0 { 0 } else { Self::thread_rng().random_range(0..bound) }
    }
}

/// Runs long background work at low CPU priority, through [`Runtime::aside`].
pub(crate) fn low_priority<R: Runtime, T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = io::Result<T>> + Send {
    R::aside(work)
}

/// Type-erased blocking work. tokio instantiates its task machinery for each closure type, which
/// would otherwise make up a tenth of the library's code.
type BlockingWork = Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>;

fn erase_work<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> BlockingWork {
    // The caller receives a panic as an error, so the panic hook must treat it as caught.
    Box::new(move || {
        Box::new(panics::catch_unwind(work).unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

fn downcast_result<T: 'static>(result: Box<dyn Any + Send>) -> T {
    *result.downcast().expect("invariant: the result has the type of the work")
}

#[expect(clippy::disallowed_methods, reason = "this module is the runtime")]
async fn run_blocking(work: BlockingWork) -> io::Result<Box<dyn Any + Send>> {
    tokio::task::spawn_blocking(work).await.map_err(|error| {
        if !error.is_panic() {
            return io::Error::other(error);
        }
        // The message may contain application data, and the error may reach the admin port.
        tracing::error!(%error, "a background task panicked");
        io::Error::other("a background task panicked (see the node's log)")
    })
}

async fn run_low_priority(work: BlockingWork) -> io::Result<Box<dyn Any + Send>> {
    let low_priority_work = move || {
        // Niceness is per thread only on Linux. If the call fails, run at normal priority.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::nice(BACKGROUND_NICENESS);
        work()
    };
    // Use a new thread, because niceness cannot be undone. Its allocator arena is then reused by
    // the next job, so memory from a dropped state does not stay tied to an unrelated thread.
    let spawn_and_join = move || {
        let work = shard_span::ShardSpan::of_thread().wrap(low_priority_work);
        let thread = thread::Builder::new().name("sixbells-aside".into()).spawn(work)?;
        io::Result::Ok(thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    };
    downcast_result(run_blocking(erase_work(spawn_and_join)).await?)
}

impl Runtime for TokioRuntime {
    async fn blocking<T: Send + 'static>(
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        run_blocking(erase_work(work)).await.map(downcast_result)
    }

    async fn aside<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        run_low_priority(erase_work(work)).await.map(downcast_result)
    }

    async fn yield_now() {
        stealable::yield_now().await;
    }

    #[expect(clippy::disallowed_methods, reason = "this module is the runtime")]
    fn wall() -> Duration {
        // The wall clock must follow tokio's clock if a test pauses that. Otherwise, the two
        // instants differ only by the time between the readings.
        let virtual_now = tokio::time::Instant::now().into_std();
        let real_now = std::time::Instant::now();
        let ahead = virtual_now.saturating_duration_since(real_now);
        let behind = real_now.saturating_duration_since(virtual_now);

        let system_time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        clock_skew::skewed_wall_time((system_time + ahead).saturating_sub(behind))
    }
}

/// Yields the CPU during long background work. This sleeps in real time, even in simulation.
///
/// Even a low-priority thread otherwise keeps the CPU for several milliseconds. That delays the
/// kernel worker that starts an fsync, and each write waits for several fsyncs. `sched_yield` is
/// not enough, because within a cgroup a service's threads yield only to each other.
#[expect(clippy::disallowed_methods, reason = "this module is the runtime")]
pub(crate) fn yield_thread() {
    #[cfg(test)]
    YIELD_COUNT.set(YIELD_COUNT.get() + 1);
    thread::sleep(YIELD_SLEEP);
}

/// Runs one step of disk I/O, then sleeps twice as long, to leave the disk mostly to others. The
/// pause is capped, because a very slow step was probably waiting for something else. This sleeps
/// in real time, even in simulation.
#[expect(clippy::disallowed_methods, reason = "this module is the runtime")]
pub(crate) fn throttled_io<T>(work: impl FnOnce() -> T) -> T {
    let started = std::time::Instant::now();
    let result = work();
    thread::sleep((2 * started.elapsed()).min(THROTTLE_PAUSE_MAX));
    result
}

#[cfg(test)]
thread_local! {
    /// How many times this thread has yielded the CPU.
    pub(crate) static YIELD_COUNT: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Like `Box::pin(create())`, but allocates first, so that the compiler can build the future in its
/// box. Otherwise it copies the whole future, which takes kilobytes for a request.
#[inline]
pub(crate) fn pin_in_place<F: Future>(create: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), create()))
}

/// A detached task, boxed so that the task machinery is compiled only once.
type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Spawns a detached task, which runs until it completes or the runtime shuts down.
pub(crate) fn spawn<R: Runtime>(task: impl Future<Output = ()> + Send + 'static) {
    let task: Task = Box::pin(task);
    drop(R::spawn(stealable::run(task)));
}

/// Like [`spawn`], for a task whose result is needed.
pub(crate) fn spawn_joinable<R: Runtime, T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> R::JoinHandle<T> {
    R::spawn(stealable::run(Box::pin(task)))
}

/// Lets other ready tasks run. Unlike tokio's version, this is independent of the executor.
pub(crate) async fn yield_now() {
    let mut yielded = false;
    poll_fn(|context| {
        if mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Measures elapsed time on the real monotonic clock, for observing real disks, networks and
/// threads. Protocol decisions must not use it, because simulation does not control it.
#[derive(Clone, Copy)]
pub(crate) struct Stopwatch(std::time::Instant);

impl Stopwatch {
    #[expect(clippy::disallowed_methods, reason = "this module is the runtime")]
    pub(crate) fn start() -> Self {
        Self(std::time::Instant::now())
    }

    pub(crate) fn elapsed_secs(self) -> f64 {
        self.0.elapsed().as_secs_f64()
    }
}

impl fmt::Debug for Stopwatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.6} s", self.elapsed_secs())
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    /// Hashing or snapshotting a large state must not take CPU time from requests.
    #[tokio::test]
    async fn background_work_runs_at_low_priority() {
        let nice = || rustix::process::nice(0).unwrap();
        let before = nice();
        assert_eq!(
            TokioRuntime::aside(nice).await.unwrap(),
            (before + BACKGROUND_NICENESS).min(19)
        );
        assert_eq!(
            TokioRuntime::blocking(nice).await.unwrap(),
            before,
            "other threads keep their priority"
        );
        assert_eq!(nice(), before);
    }
}
