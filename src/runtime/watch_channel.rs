//! A watch channel for frequent changes and few waiters.
//!
//! openraft publishes its progress on watch channels, about 15 times per log entry and node, and
//! most of those channels have one waiter or none. tokio's channel spreads its waiters over eight
//! queues, and locks all of them for each change. This one has a single queue, so it also wakes
//! its waiters in a fixed order, as a simulation requires. Otherwise it behaves the same.
//!
//! # Invariants
//!
//! - The version changes only under the value's write lock, so a receiver never marks a version as
//!   seen while it holds an older value.
//! - A receiver subscribes before it checks for a change, so it cannot miss a notification.

use std::{
    mem,
    sync::{
        Arc, PoisonError, RwLock, RwLockReadGuard,
        atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
};

use tokio::{sync::Notify, task::coop::consume_budget};

use super::{
    OptionalSend, OptionalSync,
    watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender},
};

/// The watch channel that a node uses on every runtime.
#[derive(Debug)]
pub struct WatchChannel;

/// The sending half of the channel.
#[derive(Debug)]
pub struct Sender<T>(Arc<Shared<T>>);

/// The receiving half of the channel.
#[derive(Debug)]
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    seen_version: u64,
}

#[derive(Debug)]
struct Shared<T> {
    value: RwLock<T>,
    version: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    changed_or_closed: Notify,
}

impl<T> Shared<T> {
    fn read(&self) -> RwLockReadGuard<'_, T> {
        self.value.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn new_receiver(self: &Arc<Self>, seen_version: u64) -> Receiver<T> {
        self.receivers.fetch_add(1, SeqCst);
        Receiver { shared: self.clone(), seen_version }
    }
}

impl Watch for WatchChannel {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(value: T) -> (Sender<T>, Receiver<T>) {
        let shared = Arc::new(Shared {
            value: RwLock::new(value),
            version: AtomicU64::new(0),
            senders: AtomicUsize::new(1),
            receivers: AtomicUsize::new(0),
            changed_or_closed: Notify::new(),
        });
        let receiver = shared.new_receiver(0);
        (Sender(shared), receiver)
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<WatchChannel, T> for Sender<T> {
    fn send(&self, mut value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(SeqCst) == 0 {
            return Err(SendError(value));
        }
        // Swap the values, so that the old one is dropped outside the lock.
        self.send_if_modified(|current| {
            mem::swap(current, &mut value);
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write().unwrap_or_else(PoisonError::into_inner);
        if !modify(&mut value) {
            return false;
        }
        self.0.version.fetch_add(1, SeqCst);
        drop(value);
        self.0.changed_or_closed.notify_waiters();
        true
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        self.0.new_receiver(self.0.version.load(SeqCst))
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<WatchChannel, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        let Self { shared, seen_version } = self;
        loop {
            let notified = shared.changed_or_closed.notified();
            if shared.version.load(SeqCst) != *seen_version || shared.senders.load(SeqCst) == 0 {
                break;
            }
            notified.await;
        }

        // A loop on a channel that is always ready must not starve other tasks. Yield before the
        // version is marked as seen, because the caller may cancel this future.
        consume_budget().await;
        let version = shared.version.load(SeqCst);
        if mem::replace(seen_version, version) == version { Err(RecvError(())) } else { Ok(()) }
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.shared.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.shared.read();
        self.seen_version = self.shared.version.load(SeqCst);
        value
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, SeqCst);
        Self(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, SeqCst) == 1 {
            self.0.changed_or_closed.notify_waiters();
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        self.shared.new_receiver(self.seen_version)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.fetch_sub(1, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;
    use crate::runtime::{AsyncRuntime, TokioRuntime, openraft_bridge::RaftRuntime};

    #[tokio::test(start_paused = true)]
    async fn passes_the_tests_of_openraft() {
        type Suite = openraft_rt::testing::Suite<RaftRuntime<TokioRuntime>>;
        Suite::test_watch_init_value().await;
        Suite::test_watch_overwrite_init_value().await;
        Suite::test_watch_send_error_no_receiver().await;
        Suite::test_watch_send_if_modified().await;
        Suite::test_watch_changed_marks_as_seen().await;
        Suite::test_watch_borrow_and_update_marks_seen().await;
        Suite::test_watch_changed_returns_immediately_when_unseen().await;
        Suite::test_watch_changed_reports_final_value_before_close().await;
        Suite::test_watch_multiple_borrow_then_changed().await;
        Suite::test_watch_wait_loop_pattern().await;
        Suite::test_watch_multiple_receivers().await;
        Suite::test_watch_subscribe().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn no_notification_is_lost_between_threads() {
        let (ping, mut pings) = WatchChannel::channel(0);
        let (pong, mut pongs) = WatchChannel::channel(0);
        let echo = TokioRuntime::spawn(async move {
            while pings.changed().await.is_ok() {
                pong.send(*pings.borrow_and_update()).unwrap();
            }
        });

        let rounds = async {
            for round in 1..5_000 {
                ping.clone().send(round).unwrap();
                pongs.changed().await.unwrap();
                assert_eq!(*pongs.borrow_watched(), round);
            }
            drop(ping);
            echo.await.unwrap();
        };
        TokioRuntime::timeout(Duration::from_mins(5), rounds).await.unwrap();
    }

    #[tokio::test]
    async fn busy_receiver_yields_without_losing_the_change() {
        let (sender, mut receiver) = WatchChannel::channel(());
        let has_yielded = (0..1_000).any(|_| {
            sender.send(()).unwrap();
            receiver.changed().now_or_never().is_none()
        });
        assert!(has_yielded);

        drop(sender);
        assert_eq!(receiver.changed().await, Ok(()));
        assert_eq!(receiver.changed().await, Err(RecvError(())));
    }
}
