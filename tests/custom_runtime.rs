//! A complete custom runtime, implemented with only the library's public API.
//!
//! As a deterministic simulation requires, its random numbers come from a seed. It also shows how
//! to supply a channel type. Everything else delegates to tokio.
//!
//! A new runtime compiles the whole node again, so only `.ci/long` builds this target.

#![expect(clippy::unwrap_used, reason = "a test should panic on an unexpected result")]

#[path = "it/support/ledger.rs"]
mod ledger;
#[path = "it/support/tokio_delegate.rs"]
mod tokio_delegate;

use std::{
    cell::RefCell,
    future::Future,
    io,
    sync::{
        Arc, RwLock, RwLockReadGuard,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use rand::{SeedableRng, rngs::StdRng};
use sixbells::{
    Client, ClientConfig, Environment, Node,
    runtime::{
        AsyncRuntime, OptionalSend, OptionalSync, Runtime, TokioRuntime,
        watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender},
    },
    storage::{MemoryDisk, MemoryLog},
    transport::memory::MemoryNetwork,
};
use tokio::sync::Notify;

use crate::{
    ledger::{Command, Ledger},
    tokio_delegate::delegate_to_tokio,
};

thread_local! {
    static RNG: RefCell<StdRng> = RefCell::new(StdRng::seed_from_u64(6));
}

#[derive(Debug)]
struct CustomRuntime;

impl AsyncRuntime for CustomRuntime {
    delegate_to_tokio!();

    type ThreadLocalRng = StdRng;
    type Watch = FifoWatch;

    fn thread_rng() -> StdRng {
        RNG.with_borrow_mut(StdRng::from_rng)
    }
}

impl Runtime for CustomRuntime {
    async fn blocking<T: Send + 'static>(
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        Ok(work())
    }

    fn wall() -> Duration {
        Duration::ZERO
    }
}

/// A watch channel that wakes receivers in the order in which they started waiting.
struct FifoWatch;

struct WatchState<T> {
    value: RwLock<T>,
    version: AtomicU64,
    senders: AtomicUsize,
    notify: Notify,
}

struct Sender<T>(Arc<WatchState<T>>);

struct Receiver<T> {
    state: Arc<WatchState<T>>,
    seen_version: u64,
}

impl<T> WatchState<T> {
    fn receiver(self: &Arc<Self>) -> Receiver<T> {
        Receiver { state: self.clone(), seen_version: self.version.load(Ordering::SeqCst) }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::SeqCst);
        Self(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.notify.notify_waiters();
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self { state: self.state.clone(), seen_version: self.seen_version }
    }
}

impl Watch for FifoWatch {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (Sender<T>, Receiver<T>) {
        let state = Arc::new(WatchState {
            value: RwLock::new(init),
            version: AtomicU64::new(0),
            senders: AtomicUsize::new(1),
            notify: Notify::new(),
        });
        let receiver = state.receiver();
        (Sender(state), receiver)
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<FifoWatch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        let receivers = Arc::strong_count(&self.0) - self.0.senders.load(Ordering::SeqCst);
        if receivers == 0 {
            return Err(SendError(value));
        }
        self.send_if_modified(|current| {
            *current = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let modified = modify(&mut self.0.value.write().unwrap());
        if modified {
            self.0.version.fetch_add(1, Ordering::SeqCst);
            self.0.notify.notify_waiters();
        }
        modified
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read().unwrap()
    }

    fn subscribe(&self) -> Receiver<T> {
        self.0.receiver()
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<FifoWatch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            let notified = self.state.notify.notified();
            let version = self.state.version.load(Ordering::SeqCst);
            if version != self.seen_version {
                self.seen_version = version;
                return Ok(());
            }
            if self.state.senders.load(Ordering::SeqCst) == 0 {
                return Err(RecvError(()));
            }
            notified.await;
        }
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.state.value.read().unwrap()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        self.seen_version = self.state.version.load(Ordering::SeqCst);
        self.state.value.read().unwrap()
    }
}

/// Implementing a runtime must not require any item that only openraft exports.
#[tokio::test(start_paused = true)]
async fn node_and_client_run_on_custom_runtime() {
    let network = MemoryNetwork::default();
    let environment = Environment {
        disk: Arc::new(MemoryDisk::default()),
        log: Arc::new(MemoryLog::new()),
        transport: {
            let network = network.clone();
            Box::new(move |identity| network.node::<CustomRuntime>("n1", identity))
        },
    };
    let builder = Node::<Ledger>::builder(1).peers([(1, "n1")]);
    let node = builder.start_with::<CustomRuntime>(environment).await.unwrap();

    let config = ClientConfig::default();
    let transport = network.client::<CustomRuntime>("client", config.cluster.clone());
    let client = Client::<Ledger>::with_transport::<CustomRuntime>(transport, ["n1"], config);
    let client = client.unwrap();
    assert_eq!(client.write(Command::Add(7, 5)).await, Ok(5));
    assert_eq!(client.read(7).await, Ok(5));
    assert_eq!(node.handle().read(7).await, Ok(5));
    node.shutdown().await;
}
