//! A deterministic watch channel.
//!
//! tokio's watch channel assigns each waiter to one of eight queues at random, so two runs of the
//! same seed would differ. This one wakes receivers in FIFO order, when the value changes or the
//! last sender is dropped. As in tokio, `send` fails if there is no receiver.

use std::{
    fmt,
    future::poll_fn,
    mem,
    ops::Deref,
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
    task::{Poll, Waker},
};

use sixbells::runtime::{
    OptionalSend, OptionalSync,
    watch::{self, RecvError, SendError, WatchReceiver, WatchSender},
};

/// The watch channel implementation of the simulated runtime.
#[derive(Debug)]
pub struct Watch;

struct WatchShared<T> {
    value: RwLock<T>,
    state: Mutex<WatchState>,
}

struct WatchState {
    version: u64,
    waiters: Vec<Waker>,
    senders: usize,
    receivers: usize,
}

/// The sending half of the channel.
pub struct Sender<T>(Arc<WatchShared<T>>);

/// The receiving half of the channel. It sees only the latest value.
pub struct Receiver<T> {
    shared: Arc<WatchShared<T>>,
    seen_version: u64,
}

/// A borrow of the current value. Senders block until it is dropped.
pub struct Ref<'a, T>(RwLockReadGuard<'a, T>);

impl<T> WatchShared<T> {
    fn state(&self) -> MutexGuard<'_, WatchState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read(&self) -> Ref<'_, T> {
        Ref(self.value.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.value.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn notify_changed(&self) {
        let waiting = {
            let mut state = self.state();
            state.version += 1;
            mem::take(&mut state.waiters)
        };
        waiting.into_iter().for_each(Waker::wake);
    }

    fn receiver(shared: &Arc<Self>, seen_version: u64) -> Receiver<T> {
        shared.state().receivers += 1;
        Receiver { shared: Arc::clone(shared), seen_version }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.state().senders += 1;
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let waiting = {
            let mut state = self.0.state();
            state.senders -= 1;
            if state.senders > 0 { Vec::new() } else { mem::take(&mut state.waiters) }
        };
        waiting.into_iter().for_each(Waker::wake);
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        WatchShared::receiver(&self.shared, self.seen_version)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.state().receivers -= 1;
    }
}

impl<T> Deref for Ref<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl watch::Watch for Watch {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = Ref<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (Sender<T>, Receiver<T>) {
        let state = WatchState { version: 0, waiters: Vec::new(), senders: 1, receivers: 0 };
        let shared = Arc::new(WatchShared { value: RwLock::new(init), state: Mutex::new(state) });
        let receiver = WatchShared::receiver(&shared, 0);
        (Sender(shared), receiver)
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<Watch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.state().receivers == 0 {
            return Err(SendError(value));
        }
        *self.0.write() = value;
        self.0.notify_changed();
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let modified = modify(&mut self.0.write());
        if modified {
            self.0.notify_changed();
        }
        modified
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.0.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        let seen = self.0.state().version;
        WatchShared::receiver(&self.0, seen)
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<Watch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        let shared = &self.shared;
        let seen = self.seen_version;
        let version = poll_fn(|cx| {
            let mut state = shared.state();
            if state.version != seen {
                return Poll::Ready(Ok(state.version));
            }
            if state.senders == 0 {
                return Poll::Ready(Err(RecvError(())));
            }
            if !state.waiters.iter().any(|waker| waker.will_wake(cx.waker())) {
                state.waiters.push(cx.waker().clone());
            }
            Poll::Pending
        });
        self.seen_version = version.await?;
        Ok(())
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.shared.read()
    }

    fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.seen_version = self.shared.state().version;
        self.shared.read()
    }
}

impl<T> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sender")
    }
}

impl<T> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receiver").field("seen_version", &self.seen_version).finish_non_exhaustive()
    }
}

impl<T> fmt::Debug for Ref<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Ref")
    }
}
