//! Tasks that end when their owner drops a guard.

use std::pin::pin;

use tokio::sync::oneshot;

use crate::runtime::{Runtime, spawn};

/// Cancels a task when dropped.
pub(crate) type TaskGuard = oneshot::Sender<()>;

/// Runs `work` in its own task, until the returned guard is dropped.
pub(crate) fn spawn_scoped<R: Runtime>(
    work: impl Future<Output = ()> + Send + 'static,
) -> TaskGuard {
    let (guard, dropped) = oneshot::channel();
    spawn::<R>(async move {
        R::select2(pin!(dropped), pin!(work)).await;
    });
    guard
}
