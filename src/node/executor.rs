//! A node's dedicated tokio runtime, with one extra worker for the [`BlockingWatchdog`].
//!
//! Dropping [`NodeRuntime`] never blocks, because an async task may drop its node.

use std::{io, pin::pin, sync::Arc, thread};

use futures_util::future::{Either, select};

use crate::{
    error::StartError,
    runtime::{BoxFuture, shard_span::ShardSpan, stealable, watchdog::BlockingWatchdog},
};

/// The maximum number of threads blocked on slow user code or disk I/O.
const BLOCKING_THREADS_MAX: usize = 4_096;

/// The runtime on which a node runs. It is separate from the application's, so that blocking
/// application tasks cannot delay heartbeats. Dropping it cancels all of its tasks.
///
/// The `Option` is `None` only during the drop, because shutting down consumes the runtime.
pub(crate) struct NodeRuntime(Option<tokio::runtime::Runtime>, Arc<BlockingWatchdog>);

impl NodeRuntime {
    fn new(workers: usize, shard: ShardSpan) -> Result<Self, StartError> {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let watchdog = Arc::new(BlockingWatchdog::default());
        let thread_watchdog = watchdog.clone();
        builder.worker_threads(workers + 1).max_blocking_threads(BLOCKING_THREADS_MAX);
        builder.thread_name("sixbells").on_thread_stop(ShardSpan::exit_thread);
        builder.on_thread_start(move || {
            thread_watchdog.install_on_thread();
            shard.enter_thread();
        });
        let built = builder.enable_all().build();
        let runtime = built.map_err(|e| StartError::io("start threads", e))?;
        drop(runtime.spawn(watchdog.clone().watchdog_loop()));
        drop(runtime.spawn(watchdog.clone().tick_loop()));
        Ok(Self(Some(runtime), watchdog))
    }

    /// Creates a runtime and runs `start` on it. The future can be awaited on any executor.
    /// Dropping it cancels startup, or drops the result if startup has just finished.
    pub(crate) async fn launch<T: Send + 'static, W: Future<Output = Result<T, StartError>>>(
        workers: usize,
        shard: ShardSpan,
        start: impl FnOnce() -> W + Send + 'static,
    ) -> Result<(T, Self), StartError> {
        let runtime = Self::new(workers, shard.clone())?;

        // Startup runs on its own thread, which inherits the caller's tracing subscriber and span.
        let dispatch = tracing::dispatcher::get_default(Clone::clone);
        let span = tracing::Span::current();
        let (mut result_tx, started) = tokio::sync::oneshot::channel();
        let work = move || {
            let start = async {
                match select(pin!(start()), pin!(result_tx.closed())).await {
                    Either::Left((started, _)) => Some(started),
                    // The caller dropped the future.
                    Either::Right(_) => None,
                }
            };
            let started = tracing::dispatcher::with_default(&dispatch, || {
                span.in_scope(|| runtime.block_on(start))
            });
            if let Some(started) = started {
                drop(result_tx.send(started.map(|started| (started, runtime))));
            }
        };

        let thread = thread::Builder::new().name("sixbells-start".into()).spawn(shard.wrap(work));
        thread.map_err(|e| StartError::io("start threads", e))?;
        started.await.map_err(|_closed| {
            StartError::io("start the node", io::Error::other("the startup thread panicked"))
        })?
    }

    /// Spawns `work` on this runtime. The returned future awaits its completion on any executor.
    pub(crate) fn spawn(&self, work: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        let task = self.runtime().spawn(stealable::run(work));
        Box::pin(async { drop(task.await) })
    }

    /// Runs `log`, which logs a message, on a separate thread. A blocked log writer then delays
    /// neither the node's tasks nor process exit. The thread inherits the caller's subscriber.
    pub(crate) fn spawn_log(&self, log: fn()) -> BoxFuture<'static, ()> {
        let dispatch = tracing::dispatcher::get_default(Clone::clone);
        let task = self
            .runtime()
            .spawn_blocking(move || tracing::dispatcher::with_default(&dispatch, log));
        Box::pin(async { drop(task.await) })
    }

    fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime().block_on(work)
    }

    fn runtime(&self) -> &tokio::runtime::Runtime {
        self.0.as_ref().expect("invariant: the runtime exists until the drop")
    }
}

impl Drop for NodeRuntime {
    fn drop(&mut self) {
        self.1.close();
        // This must not block, because a task may drop the node.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
