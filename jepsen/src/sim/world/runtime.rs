//! Implements the library's runtime traits on top of the simulated `world`.
//!
//! With [`SimRuntime`], a task belongs to the host that spawned it, time comes from that host's
//! clock, and randomness comes from the seed. It uses no tokio scheduler, thread or real clock, as
//! any of them would break determinism.
//!
//! A panic in a task is recorded and returned through its join handle. Blocking work takes
//! simulated time, and waits while the host's disk is stalled.
//!
//! Outside a simulation, spawned tasks are dropped and time does not advance.

use std::{
    fmt, io,
    ops::{Add, AddAssign, Sub, SubAssign},
    panic::AssertUnwindSafe,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures_util::FutureExt;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use sixbells::{
    Time,
    runtime::{AsyncRuntime, Instant, OptionalSend, Runtime, TokioRuntime, WatchChannel},
};

use super::Stream;
use crate::sim::world;

/// A deterministic runtime backed by the current thread's simulation.
#[derive(Debug)]
pub struct SimRuntime;

/// An instant on a host's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SimInstant(Duration);

/// The initial clock reading. It is nonzero so that code can subtract durations from it.
pub const EPOCH: Duration = Duration::from_secs(1_000);

/// Returns the time according to a clock without drift or skew.
pub fn reference_time() -> Time {
    Time::from_millis(0) + EPOCH + world::now()
}
/// The maximum delay of blocking work, in addition to the disk's own latency.
const BLOCKING_MAX: Duration = Duration::from_millis(2);

impl Instant for SimInstant {
    fn now() -> Self {
        Self(EPOCH + world::clock(world::current_host()).local(world::now()))
    }
}

impl Add<Duration> for SimInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }
}

impl AddAssign<Duration> for SimInstant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for SimInstant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(duration))
    }
}

impl Sub for SimInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl SubAssign<Duration> for SimInstant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

/// A future that completes at a global instant.
#[derive(Debug)]
pub struct Sleep {
    deadline: Duration,
    timer: Option<u64>,
}

impl Sleep {
    /// Sleeps for `duration`, as measured by the current host's clock.
    fn local(duration: Duration) -> Self {
        let clock = world::clock(world::current_host());
        let now = world::now();
        Self { deadline: clock.when(now, clock.local(now).saturating_add(duration)), timer: None }
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if world::now() >= self.deadline {
            return Poll::Ready(());
        }
        let armed = self.timer.is_some_and(|timer| world::rearm(timer, cx.waker()));
        if !armed {
            self.timer = world::wake_at(self.deadline, cx.waker().clone());
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(timer) = self.timer {
            world::cancel(timer);
        }
    }
}

/// A future with a timeout.
pub struct Timeout<F> {
    future: Pin<Box<F>>,
    sleep: Sleep,
}

/// The error returned when a timeout elapses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Elapsed;

impl fmt::Display for Elapsed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("timed out")
    }
}

impl<F> fmt::Debug for Timeout<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Timeout").field("sleep", &self.sleep).finish_non_exhaustive()
    }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(value) = self.future.as_mut().poll(cx) {
            return Poll::Ready(Ok(value));
        }
        Pin::new(&mut self.sleep).poll(cx).map(|()| Err(Elapsed))
    }
}

/// The reason why a task did not complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinError {
    /// The task's host was killed.
    Killed,
    /// The task panicked with this message.
    Panicked(String),
}

impl fmt::Display for JoinError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            JoinError::Killed => f.write_str("the task was killed"),
            JoinError::Panicked(message) => write!(f, "the task panicked: {message}"),
        }
    }
}

/// A future that yields a task's result.
pub struct JoinHandle<T>(Arc<Mutex<JoinState<T>>>);

struct JoinState<T> {
    result: Option<Result<T, JoinError>>,
    waker: Option<Waker>,
}

/// Delivers a task's result to its join handle. If dropped first, reports the task as killed.
struct TaskCompletion<T>(Arc<Mutex<JoinState<T>>>);

fn lock<T>(joined: &Mutex<JoinState<T>>) -> MutexGuard<'_, JoinState<T>> {
    joined.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T> TaskCompletion<T> {
    fn set(&self, result: Result<T, JoinError>) {
        let waiting = {
            let mut joined = lock(&self.0);
            joined.result.get_or_insert(result);
            joined.waker.take()
        };
        if let Some(waker) = waiting {
            waker.wake();
        }
    }
}

impl<T> Drop for TaskCompletion<T> {
    fn drop(&mut self) {
        self.set(Err(JoinError::Killed));
    }
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut joined = lock(&self.0);
        match joined.result.take() {
            Some(result) => Poll::Ready(result),
            None => {
                joined.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl<T> fmt::Debug for JoinHandle<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinHandle")
    }
}

/// Extracts the message from a panic payload.
pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message").to_owned()
}

impl AsyncRuntime for SimRuntime {
    type JoinError = JoinError;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = SimInstant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = SmallRng;
    // These tokio primitives are deterministic: they wake in FIFO order and need no scheduler.
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;
    type Watch = WatchChannel;

    fn spawn<T>(future: T) -> JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let joined = Arc::new(Mutex::new(JoinState { result: None, waker: None }));
        let finish = TaskCompletion(Arc::clone(&joined));
        world::spawn_on(world::current_host(), async move {
            let result = AssertUnwindSafe(future).catch_unwind().await;
            finish.set(result.map_err(|panic| {
                let message = panic_message(&*panic);
                world::record_panic(message.clone());
                JoinError::Panicked(message)
            }));
        });
        JoinHandle(joined)
    }

    fn sleep(duration: Duration) -> Sleep {
        Sleep::local(duration)
    }

    fn sleep_until(deadline: SimInstant) -> Sleep {
        Sleep::local(deadline - SimInstant::now())
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Timeout<F> {
        Timeout { future: Box::pin(future), sleep: Sleep::local(duration) }
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: SimInstant,
        future: F,
    ) -> Timeout<F> {
        Self::timeout(deadline - SimInstant::now(), future)
    }

    fn is_panic(error: &JoinError) -> bool {
        matches!(error, JoinError::Panicked(_))
    }

    fn thread_rng() -> SmallRng {
        SmallRng::seed_from_u64(world::draw(Stream::Program, |rng| rng.random()))
    }

    fn new(_threads: usize) -> Self {
        Self
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        let (result, _) = world::World::run(world::Settings::default(), future);
        result.unwrap_or_else(|stop| {
            panic!("the simulation ended before the future completed: {stop}")
        })
    }
}

impl Runtime for SimRuntime {
    async fn blocking<T: Send + 'static>(
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let latency = world::draw_duration(Stream::Disk, Duration::ZERO..BLOCKING_MAX);
        let disk_ready_at = world::disk_busy_until(world::current_host()).max(world::now());
        Sleep { deadline: disk_ready_at + latency, timer: None }.await;
        Ok(work())
    }

    fn wall() -> Duration {
        EPOCH
            + world::clock(world::current_host()).local(world::now())
            + world::wall_clock_offset(world::current_host())
    }
}
