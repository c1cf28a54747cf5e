//! Converts between our runtime traits and openraft's.
//!
//! Each of openraft's runtimes, such as [`TokioRuntime`](super::TokioRuntime), implements our
//! traits. In the other direction, [`RaftRuntime`] lets openraft run on any runtime of ours.

use std::{
    ops::{Add, AddAssign, Sub, SubAssign},
    time::Duration,
};

use openraft::async_runtime::mpsc as raft_mpsc;

use super::{AsyncRuntime, Instant, OptionalSend, mpsc, supervisor, watch_channel::WatchChannel};

impl<I: openraft::Instant> Instant for I {
    fn now() -> Self {
        <I as openraft::Instant>::now()
    }
}

impl<R: openraft::AsyncRuntime> AsyncRuntime for R {
    type JoinError = R::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = R::JoinHandle<T>;
    type Sleep = R::Sleep;
    type Instant = R::Instant;
    type TimeoutError = R::TimeoutError;
    type Timeout<T, F: Future<Output = T> + OptionalSend> = R::Timeout<T, F>;
    type ThreadLocalRng = R::ThreadLocalRng;
    type Mpsc = Bridged<R::Mpsc>;
    type Watch = R::Watch;
    type Oneshot = R::Oneshot;
    type Mutex<T: OptionalSend + 'static> = R::Mutex<T>;

    fn new(threads: usize) -> Self {
        R::new(threads)
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        R::block_on(self, future)
    }

    fn spawn<F>(future: F) -> Self::JoinHandle<F::Output>
    where
        F: Future + OptionalSend + 'static,
        F::Output: OptionalSend + 'static,
    {
        R::spawn(future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        R::is_panic(error)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        R::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        R::sleep_until(deadline)
    }

    fn timeout<T, F: Future<Output = T> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<T, F> {
        R::timeout(duration, future)
    }

    fn timeout_at<T, F: Future<Output = T> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<T, F> {
        R::timeout_at(deadline, future)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        R::thread_rng()
    }
}

/// The runtime `R`, as openraft sees it.
#[derive(Debug)]
pub(crate) struct RaftRuntime<R>(R);

impl<R: AsyncRuntime> openraft::AsyncRuntime for RaftRuntime<R> {
    type JoinError = R::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = R::JoinHandle<T>;
    type Sleep = R::Sleep;
    type Instant = RaftInstant<R::Instant>;
    type TimeoutError = R::TimeoutError;
    type Timeout<T, F: Future<Output = T> + OptionalSend> = R::Timeout<T, F>;
    type ThreadLocalRng = R::ThreadLocalRng;
    type Mpsc = Bridged<R::Mpsc>;
    type Watch = WatchChannel;
    type Oneshot = R::Oneshot;
    type Mutex<T: OptionalSend + 'static> = R::Mutex<T>;

    fn new(threads: usize) -> Self {
        Self(R::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        R::block_on(&mut self.0, future)
    }

    fn spawn<F>(future: F) -> Self::JoinHandle<F::Output>
    where
        F: Future + OptionalSend + 'static,
        F::Output: OptionalSend + 'static,
    {
        R::spawn(super::stealable::run(supervisor::inherit(Box::pin(future))))
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        R::is_panic(error)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        R::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        R::sleep_until(deadline.0)
    }

    fn timeout<T, F: Future<Output = T> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<T, F> {
        R::timeout(duration, future)
    }

    fn timeout_at<T, F: Future<Output = T> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<T, F> {
        R::timeout_at(deadline.0, future)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        R::thread_rng()
    }
}

/// The instant `I`, as openraft sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RaftInstant<I>(pub(crate) I);

impl<I: Instant> openraft::Instant for RaftInstant<I> {
    fn now() -> Self {
        Self(I::now())
    }

    // `I` has no checked arithmetic. openraft needs it only to deserialize its metrics, which we
    // never do.
    fn checked_add(&self, duration: Duration) -> Option<Self> {
        Some(*self + duration)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        Some(*self - duration)
    }
}

impl<I: Instant> Add<Duration> for RaftInstant<I> {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

impl<I: Instant> AddAssign<Duration> for RaftInstant<I> {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl<I: Instant> Sub<Duration> for RaftInstant<I> {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0 - duration)
    }
}

impl<I: Instant> SubAssign<Duration> for RaftInstant<I> {
    fn sub_assign(&mut self, duration: Duration) {
        self.0 -= duration;
    }
}

impl<I: Instant> Sub for RaftInstant<I> {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0 - earlier.0
    }
}

/// Gives one of openraft's channel types our traits, or one of ours openraft's traits.
#[derive(Clone, Debug)]
pub struct Bridged<C>(C);

/// Implements the channel traits of the module `$to` by calling those of `$from`.
macro_rules! bridge_mpsc {
    ($from:ident => $to:ident) => {
        impl<M: $from::Mpsc> $to::Mpsc for Bridged<M> {
            type Sender<T: OptionalSend> = Bridged<M::Sender<T>>;
            type Receiver<T: OptionalSend> = Bridged<M::Receiver<T>>;
            type WeakSender<T: OptionalSend> = Bridged<M::WeakSender<T>>;

            fn channel<T: OptionalSend>(capacity: usize) -> (Self::Sender<T>, Self::Receiver<T>) {
                let (sender, receiver) = M::channel(capacity);
                (Bridged(sender), Bridged(receiver))
            }
        }

        impl<M: $from::Mpsc, T: OptionalSend, S> $to::MpscSender<Bridged<M>, T> for Bridged<S>
        where
            S: $from::MpscSender<M, T>,
        {
            fn send(&self, message: T) -> impl Future<Output = Result<(), mpsc::SendError<T>>> {
                self.0.send(message)
            }

            fn downgrade(&self) -> Bridged<M::WeakSender<T>> {
                Bridged(self.0.downgrade())
            }
        }

        impl<M: $from::Mpsc, T: OptionalSend, W> $to::MpscWeakSender<Bridged<M>, T> for Bridged<W>
        where
            W: $from::MpscWeakSender<M, T>,
        {
            fn upgrade(&self) -> Option<Bridged<M::Sender<T>>> {
                self.0.upgrade().map(Bridged)
            }
        }

        impl<T, R: $from::MpscReceiver<T>> $to::MpscReceiver<T> for Bridged<R> {
            fn recv(&mut self) -> impl Future<Output = Option<T>> {
                self.0.recv()
            }

            fn try_recv(&mut self) -> Result<T, mpsc::TryRecvError> {
                self.0.try_recv()
            }
        }
    };
}

bridge_mpsc!(raft_mpsc => mpsc);
bridge_mpsc!(mpsc => raft_mpsc);
