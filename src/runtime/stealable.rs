//! Keeps the tasks on a node's threads where other workers can steal them.
//!
//! When a task calls tokio's `yield_now` or exhausts its budget, it waits in a list that only its
//! own worker drains. If slow user code then blocks that worker, the task stops for as long. A task
//! that wakes itself goes into the run queue instead.

use std::{cell::Cell, future::poll_fn};

use super::BoxFuture;

thread_local! {
    static RUNS_USER_CODE: Cell<bool> = const { Cell::new(false) };
}

/// Declares that `apply` or `query` may block this thread.
pub(crate) fn enable_on_thread() {
    RUNS_USER_CODE.set(true);
}

/// Lets other tasks run. On the application's threads, tokio's yield batches better, because it also
/// waits for the tasks that other threads have woken.
pub(super) async fn yield_now() {
    if RUNS_USER_CODE.get() {
        super::yield_now().await;
    } else {
        tokio::task::yield_now().await;
    }
}

/// Runs `task`, and wakes it at once whenever it has exhausted its budget.
pub(crate) fn run<T>(mut task: BoxFuture<'static, T>) -> impl Future<Output = T> {
    poll_fn(move |context| {
        let poll = task.as_mut().poll(context);
        if poll.is_pending() && RUNS_USER_CODE.get() && !tokio::task::coop::has_budget_remaining() {
            context.waker().wake_by_ref();
        }
        poll
    })
}
