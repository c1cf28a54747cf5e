//! Reports a panic in a task that a node cannot work without.
//!
//! A runtime discards the panic of a detached task, so the node would appear healthy while it no
//! longer replicates. Tasks that serve a single request are deliberately not supervised: a request
//! that makes its handler panic must not stop every node on which it is retried.

use std::{
    fmt,
    panic::{AssertUnwindSafe, resume_unwind},
    sync::Arc,
};

use futures_util::FutureExt;

use super::{BoxFuture, Runtime, panics::catch_unwind, sync::Mutex};

tokio::task_local! {
    /// Reaches the tasks that openraft spawns, which cannot be given an argument. A task-local
    /// value works on any executor.
    static INHERITED: Supervisor;
}

/// Calls a handler when the first of its tasks panics. Clones share the handler.
#[derive(Clone, Default)]
pub(crate) struct Supervisor(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    has_panicked: bool,
    handler: Option<Box<dyn FnOnce() + Send>>,
}

impl Supervisor {
    /// Sets the handler, or calls it at once if a task has already panicked.
    pub(crate) fn on_panic(&self, handler: impl FnOnce() + Send + 'static) {
        let mut state = self.0.lock();
        if state.has_panicked {
            drop(state);
            handler();
        } else {
            state.handler = Some(Box::new(handler));
        }
    }

    /// Spawns a detached, supervised task.
    pub(crate) fn spawn<R: Runtime>(&self, task: impl Future<Output = ()> + Send + 'static) {
        super::spawn::<R>(self.clone().supervise(Box::pin(task)));
    }

    /// Runs `task`. A panic is reported and then continues, so that the runtime sees it too.
    pub(crate) async fn supervise<T>(self, task: BoxFuture<'static, T>) -> T {
        AssertUnwindSafe(task).catch_unwind().await.unwrap_or_else(|payload| {
            self.report_panic();
            resume_unwind(payload)
        })
    }

    /// Runs `parent`, and supervises all descendants that are spawned through [`inherit`].
    pub(crate) fn scope<F: Future>(self, parent: F) -> impl Future<Output = F::Output> {
        INHERITED.scope(self, parent)
    }

    fn report_panic(&self) {
        let mut state = self.0.lock();
        state.has_panicked = true;
        if let Some(handler) = state.handler.take() {
            drop(state);
            handler();
        }
    }
}

impl fmt::Debug for Supervisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Supervisor").finish_non_exhaustive()
    }
}

/// Runs `log` on the way to a stop. A subscriber whose pipe is closed panics on every line, and must
/// not keep the node from stopping.
pub(crate) fn log_without_panic(log: impl FnOnce()) {
    drop(catch_unwind(log));
}

/// Puts `task` under the supervisor of the current [`scope`](Supervisor::scope), if there is one.
pub(super) fn inherit<T: 'static>(task: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    match INHERITED.try_with(Supervisor::clone) {
        Ok(supervisor) => Box::pin(supervisor.clone().scope(supervisor.supervise(task))),
        Err(_outside_a_scope) => task,
    }
}
