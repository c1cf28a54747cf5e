//! Prepares a worker of a busy tokio runtime to be blocked indefinitely.
//!
//! When a task yields or exhausts its budget, tokio defers its wake-up until the worker next polls
//! for I/O. Other workers can steal queued tasks, but not deferred ones. So a task that simply
//! blocked its worker could suspend any of the node's tasks for as long as it blocks.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Wake, Waker},
    time::Duration,
};

use crate::runtime::{AsyncRuntime, TokioRuntime, yield_now};

const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Returns on a worker whose other tasks can all be stolen. That holds until the next `await`.
pub(super) async fn vacate_worker() {
    loop {
        // This wakes another worker, which takes over the timers and sockets.
        yield_now().await;

        // `block_in_place` queues the deferred tasks. It also offers the worker to another thread,
        // and takes it back unless that thread was faster.
        tokio::task::block_in_place(|| ());
        if is_on_worker() {
            return;
        }
        TokioRuntime::sleep(RETRY_DELAY).await;
    }
}

/// Only a worker defers a yield. On any other thread, tokio wakes the task at once.
fn is_on_worker() -> bool {
    let was_woken = Arc::new(WakeFlag::default());
    let waker = Waker::from(was_woken.clone());
    let _pending = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
    !was_woken.0.load(Ordering::Relaxed)
}

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{self, RecvTimeoutError};

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn yielding_tasks_finish_while_the_worker_is_blocked() {
        for _ in 0..10 {
            let blocker = TokioRuntime::spawn(async {
                let is_blocked = Arc::new(AtomicBool::new(false));
                let (running, all_finished) = mpsc::channel::<()>();
                for running in vec![running; 8] {
                    let is_blocked = is_blocked.clone();
                    drop(TokioRuntime::spawn(async move {
                        while !is_blocked.load(Ordering::Relaxed) {
                            tokio::task::yield_now().await;
                        }
                        drop(running);
                    }));
                }

                vacate_worker().await;
                is_blocked.store(true, Ordering::Relaxed);
                all_finished.recv_timeout(Duration::from_secs(60))
            });
            while !blocker.is_finished() {
                // Like the watchdog's ticker, this makes an idle worker look for tasks to steal.
                TokioRuntime::spawn(TokioRuntime::sleep(RETRY_DELAY)).await.unwrap();
            }
            assert_eq!(blocker.await.unwrap(), Err(RecvTimeoutError::Disconnected));
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn thread_that_gave_up_its_worker_is_recognized() {
        let task = TokioRuntime::spawn(async {
            (is_on_worker(), tokio::task::block_in_place(is_on_worker))
        });
        assert_eq!(task.await.unwrap(), (true, false));
    }
}
