//! The traits that a runtime implements for its tasks, timers and channels.
//!
//! They correspond to openraft's, but are declared here, so that a method that openraft adds does
//! not break an application's runtime.

use std::{
    fmt::{Debug, Display},
    io,
    ops::{Add, AddAssign, Sub, SubAssign},
    panic::{RefUnwindSafe, UnwindSafe},
    time::Duration,
};

use super::{
    OptionalSend, OptionalSync, Select2, Select3, Select4, TokioRuntime,
    mpsc::{Mpsc, MpscReceiver, TryRecvError},
    mutex::Mutex,
    oneshot::Oneshot,
    watch::Watch,
};

/// A reading of a runtime's monotonic clock.
pub trait Instant:
    Copy
    + Debug
    + Ord
    + Add<Duration, Output = Self>
    + AddAssign<Duration>
    + Sub<Duration, Output = Self>
    + SubAssign<Duration>
    + Sub<Self, Output = Duration>
    + OptionalSend
    + OptionalSync
    + Unpin
    + UnwindSafe
    + RefUnwindSafe
    + 'static
{
    /// Reads the clock.
    fn now() -> Self;

    /// Returns the time since this instant, or zero if it is in the future.
    fn elapsed(&self) -> Duration {
        Self::now().saturating_duration_since(*self)
    }

    /// Returns the time from `earlier` to this instant, or zero if `earlier` is later.
    fn saturating_duration_since(&self, earlier: Self) -> Duration {
        *self - earlier.min(*self)
    }
}

/// The tasks, timers, channels and random numbers of a [`Runtime`](super::Runtime).
pub trait AsyncRuntime: Debug + 'static {
    /// Why a task did not finish.
    type JoinError: Debug + Display + OptionalSend;
    /// Waits for a task's result. The task must keep running if this is dropped.
    type JoinHandle<T: OptionalSend + 'static>: Future<Output = Result<T, Self::JoinError>>
        + OptionalSend
        + Unpin;
    /// The future of [`sleep`](Self::sleep).
    type Sleep: Future<Output = ()> + OptionalSend;
    /// A reading of the clock that the timers use.
    type Instant: Instant;
    /// The error of a future that has timed out.
    type TimeoutError: Debug + Display + OptionalSend;
    /// The future of [`timeout`](Self::timeout).
    type Timeout<R, T: Future<Output = R> + OptionalSend>: Future<Output = Result<R, Self::TimeoutError>>
        + OptionalSend;
    /// The random number generator.
    type ThreadLocalRng: rand::Rng;
    /// A bounded channel with many senders.
    type Mpsc: Mpsc;
    /// A channel that keeps only its latest value. A node does not use it, but brings its own.
    type Watch: Watch;
    /// A channel for a single value.
    type Oneshot: Oneshot;
    /// A lock that can be held across an `await`.
    type Mutex<T: OptionalSend + 'static>: Mutex<T>;

    /// Creates a runtime with `threads` worker threads.
    fn new(threads: usize) -> Self;

    /// Runs `future` to completion, and blocks the calling thread meanwhile.
    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>;

    /// Starts a task.
    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static;

    /// Whether the task panicked, rather than being cancelled.
    fn is_panic(error: &Self::JoinError) -> bool;

    /// Waits for `duration`.
    fn sleep(duration: Duration) -> Self::Sleep;

    /// Waits until `deadline`.
    fn sleep_until(deadline: Self::Instant) -> Self::Sleep;

    /// Runs `future` for at most `duration`.
    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F>;

    /// Runs `future` until `deadline` at the latest.
    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F>;

    /// Returns a random number generator for the calling thread.
    fn thread_rng() -> Self::ThreadLocalRng;

    /// Runs `future` to completion on a new runtime with eight threads.
    fn run<F, T>(future: F) -> T
    where
        Self: Sized,
        F: Future<Output = T>,
    {
        Self::new(8).block_on(future)
    }

    /// Receives a value, or fails with `Empty` if none has arrived by `deadline`.
    fn mpsc_recv_deadline<T: OptionalSend>(
        receiver: &mut <Self::Mpsc as Mpsc>::Receiver<T>,
        deadline: Self::Instant,
    ) -> impl Future<Output = Result<T, TryRecvError>> + OptionalSend {
        async move {
            if deadline <= Self::Instant::now() {
                return receiver.try_recv();
            }
            let received = Self::timeout_at(deadline, receiver.recv()).await;
            received.map_err(|_elapsed| TryRecvError::Empty)?.ok_or(TryRecvError::Disconnected)
        }
    }

    // The remaining methods reach openraft's defaults through `TokioRuntime`. None needs tokio.

    /// Runs `work` on a new thread. The library uses [`blocking`](super::Runtime::blocking) instead.
    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = io::Result<T>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        <TokioRuntime as openraft::AsyncRuntime>::spawn_blocking(work)
    }

    /// Waits for the first of two futures. If both are ready, `a` wins, so a run is reproducible.
    fn select2<A, B>(
        a: A,
        b: B,
    ) -> impl Future<Output = Select2<A::Output, B::Output>> + OptionalSend
    where
        A: Future + OptionalSend,
        B: Future + OptionalSend,
    {
        <TokioRuntime as openraft::AsyncRuntime>::select2(a, b)
    }

    /// Like [`select2`](Self::select2), for three futures.
    fn select3<A, B, C>(
        a: A,
        b: B,
        c: C,
    ) -> impl Future<Output = Select3<A::Output, B::Output, C::Output>> + OptionalSend
    where
        A: Future + OptionalSend,
        B: Future + OptionalSend,
        C: Future + OptionalSend,
    {
        <TokioRuntime as openraft::AsyncRuntime>::select3(a, b, c)
    }

    /// Like [`select2`](Self::select2), for four futures.
    fn select4<A, B, C, D>(
        a: A,
        b: B,
        c: C,
        d: D,
    ) -> impl Future<Output = Select4<A::Output, B::Output, C::Output, D::Output>> + OptionalSend
    where
        A: Future + OptionalSend,
        B: Future + OptionalSend,
        C: Future + OptionalSend,
        D: Future + OptionalSend,
    {
        <TokioRuntime as openraft::AsyncRuntime>::select4(a, b, c, d)
    }
}
