//! A group of tasks that are cancelled together.
//!
//! [`TaskGroup::stop`] cancels every task at its next await point, so work that must finish does
//! not belong here. Tasks spawned afterwards never run. When [`TaskGroup::join`] returns, all
//! tasks have released their resources, including sockets.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
};

use tokio::sync::Notify;

use crate::runtime::{BoxFuture, spawner::Spawner, stealable};

#[derive(Debug, Default)]
pub(super) struct TaskGroup {
    live_count: AtomicUsize,
    stopping: AtomicBool,
    stop_signal: Notify,
    /// Notified when the last task ends.
    all_ended: Notify,
    /// Keeps tasks on one runtime while it lives, even if they are spawned from another one.
    spawner: Spawner,
}

/// Counts one task as alive.
struct LiveTaskGuard(Arc<TaskGroup>);

impl TaskGroup {
    pub(super) fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    /// Not generic, so that it is compiled once.
    fn spawn_boxed(self: &Arc<Self>, task: BoxFuture<'static, ()>) {
        self.live_count.fetch_add(1, SeqCst);
        let guard = LiveTaskGuard(Arc::clone(self));
        self.spawner.spawn(async move {
            tokio::select! {
                biased;
                () = guard.0.stopped() => {}
                () = stealable::run(task) => {}
            }
            // `select!` has dropped the task, so its resources are released before the count drops.
            drop(guard);
        });
    }

    /// Whether the tasks are on the caller's runtime.
    pub(super) fn is_current_runtime(&self) -> bool {
        self.spawner.is_current_runtime()
    }

    pub(super) fn stop(&self) {
        self.stopping.store(true, SeqCst);
        self.stop_signal.notify_waiters();
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.load(SeqCst)
    }

    pub(super) fn live_count(&self) -> usize {
        self.live_count.load(SeqCst)
    }

    /// Waits until no task is left.
    pub(super) async fn join(&self) {
        loop {
            let mut ended = pin!(self.all_ended.notified());
            // Register before checking, so that a notification in between is not missed.
            ended.as_mut().enable();
            if self.live_count() == 0 {
                return;
            }
            ended.await;
        }
    }

    /// Completes once the group is told to stop.
    async fn stopped(&self) {
        let mut stop = pin!(self.stop_signal.notified());
        stop.as_mut().enable();
        if !self.is_stopping() {
            stop.await;
        }
    }
}

impl Drop for LiveTaskGuard {
    fn drop(&mut self) {
        if self.0.live_count.fetch_sub(1, SeqCst) == 1 {
            self.0.all_ended.notify_waiters();
        }
    }
}
