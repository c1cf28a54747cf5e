//! Keeps the tasks on a node's threads where other workers can steal them.
//!
//! When a task calls tokio's `yield_now` or exhausts its budget, it waits in a list that only its
//! own worker drains. If slow user code or the watchdog then blocks that worker, the task stops for
//! as long. A task that wakes itself goes into the run queue instead.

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

#[cfg(test)]
mod tests {
    use std::{
        sync::{
            Arc,
            atomic::{AtomicBool, Ordering},
            mpsc::{self, RecvTimeoutError},
        },
        time::Duration,
    };

    use super::*;
    use crate::runtime::{self, AsyncRuntime, TokioRuntime};

    #[test]
    fn yielding_tasks_finish_while_the_worker_is_blocked() {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(2).enable_all().on_thread_start(enable_on_thread);
        let workers = builder.build().unwrap();
        for _ in 0..10 {
            let blocker = workers.spawn(async {
                let is_blocked = Arc::new(AtomicBool::new(false));
                let (running, all_finished) = mpsc::channel::<()>();
                for running in vec![running; 8] {
                    let is_blocked = is_blocked.clone();
                    runtime::spawn::<TokioRuntime>(async move {
                        while !is_blocked.load(Ordering::Relaxed) {
                            yield_now().await;
                        }
                        drop(running);
                    });
                }

                runtime::yield_now().await;
                is_blocked.store(true, Ordering::Relaxed);
                all_finished.recv_timeout(Duration::from_mins(1))
            });
            while !blocker.is_finished() {
                // Like the watchdog's ticker, this makes an idle worker look for tasks to steal.
                let tick = async { TokioRuntime::sleep(Duration::from_millis(10)).await };
                workers.block_on(workers.spawn(tick)).unwrap();
            }
            assert_eq!(workers.block_on(blocker).unwrap(), Err(RecvTimeoutError::Disconnected));
        }
    }
}
