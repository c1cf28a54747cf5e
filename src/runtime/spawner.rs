//! Keeps the work that callers share off their runtimes and out of their futures.
//!
//! An application may have many runtimes, each of which can block or end, and it may keep a future
//! without polling it. So a call must not hold a lock, or own a timer, that other calls wait for.

use std::pin::pin;

use futures_util::future::{Either, select};
use tokio::{
    runtime::Handle,
    sync::{mpsc, oneshot},
};
use tracing::{Instrument, Span};

use super::{Runtime, Task, shard_span::ShardSpan, spawn, sync::Mutex};

/// Spawns tasks on a node's runtime, for callers on any runtime.
#[derive(Debug)]
pub(crate) struct NodeSpawner {
    tasks: mpsc::UnboundedSender<Task>,
    pub(crate) shard: ShardSpan,
}

impl NodeSpawner {
    /// Call this on the node's runtime.
    pub(crate) fn new<R: Runtime>() -> Self {
        let (sender, mut tasks) = mpsc::unbounded_channel::<Task>();
        spawn::<R>(async move {
            while let Some(task) = tasks.recv().await {
                spawn::<R>(task);
            }
        });
        Self { tasks: sender, shard: ShardSpan::of_thread() }
    }

    /// Spawns a detached task, or drops it if the node's runtime has ended.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        drop(self.tasks.send(Box::pin(task)));
    }

    /// Runs `work` in the caller's span, and cancels it if the receiver is dropped. The receiver
    /// fails if `work` panics, or if the node's runtime ends first.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (mut sender, receiver) = oneshot::channel();
        // The caller's span would hide that of the node's threads.
        let span =
            if Span::current().is_none() { Span::none() } else { self.shard.within_current() };
        let work = Box::pin(work.instrument(span));
        self.spawn(async move {
            let result = match select(pin!(sender.closed()), work).await {
                Either::Left(_) => return,
                Either::Right((result, _)) => result,
            };
            drop(sender.send(result));
        });
        receiver
    }
}

/// Spawns detached tasks on the tokio runtime that was current at the first spawn. Once that
/// runtime has ended, the next spawn chooses again.
#[derive(Debug, Default)]
pub(crate) struct Spawner(Mutex<Option<ChosenRuntime>>);

#[derive(Debug)]
struct ChosenRuntime {
    handle: Handle,
    /// A task holds the receiver, so the channel closes when the runtime ends.
    alive: oneshot::Sender<()>,
}

impl Spawner {
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        drop(self.live_runtime().spawn(task));
    }

    fn live_runtime(&self) -> Handle {
        let mut chosen = self.0.lock();
        if let Some(chosen) = &*chosen
            && !chosen.alive.is_closed()
        {
            return chosen.handle.clone();
        }

        let handle = Handle::current();
        let (alive, dropped) = oneshot::channel();
        drop(handle.spawn(dropped));
        *chosen = Some(ChosenRuntime { handle: handle.clone(), alive });
        handle
    }

    /// Whether the caller is running on this spawner's runtime.
    pub(crate) fn is_current_runtime(&self) -> bool {
        let runtime_id = self.0.lock().as_ref().map(|chosen| chosen.handle.id());
        runtime_id == Handle::try_current().ok().map(|current| current.id())
    }
}
