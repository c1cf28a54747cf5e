//! Keeps abandoned long polls from occupying all flow-control slots of a connection.
//!
//! Each request holds at least one of its connection's slots until its reply is written. A client
//! does not tell the node when it drops a change feed, and an older one does not tell of a dropped
//! watch either, so that poll holds its slot until it expires. A caller waits for at most
//! `LONG_POLLS_MAX` polls on one connection, so any excess is abandoned. If the slots run out and
//! there is such an excess, all polls on the connection end early. The caller renews only those that
//! it still needs. Polls also end when their connection closes.

use std::{mem, sync::Arc};

use tokio::sync::Semaphore;

use crate::{
    runtime::{BoxFuture, sync::Mutex},
    transport::{LONG_POLLS_MAX, Message},
};

/// The pending long polls of one connection.
pub(super) struct LongPolls {
    /// A semaphore without permits, which is closed to end the polls. Each poll holds a reference.
    signal: Mutex<Arc<Semaphore>>,
}

impl LongPolls {
    pub(super) fn new() -> Self {
        Self { signal: Mutex::new(Arc::new(Semaphore::new(0))) }
    }

    /// Runs `poll`, or cancels it and runs `early_reply` if it is interrupted.
    pub(super) fn run(
        &self,
        poll: BoxFuture<'static, Message>,
        early_reply: BoxFuture<'static, Message>,
    ) -> impl Future<Output = Message> + use<> {
        let signal = self.signal.lock().clone();
        async move {
            tokio::select! {
                biased;
                reply = poll => reply,
                _ = signal.acquire() => early_reply.await,
            }
        }
    }

    /// Interrupts all polls if their number shows that some are abandoned.
    pub(super) fn on_slots_exhausted(&self) {
        let mut signal = self.signal.lock();
        // Every reference to the semaphore, except our own, belongs to a pending poll.
        let pending = Arc::strong_count(&signal) - 1;
        if pending > LONG_POLLS_MAX {
            mem::replace(&mut *signal, Arc::new(Semaphore::new(0))).close();
        }
    }
}

impl Drop for LongPolls {
    fn drop(&mut self) {
        self.signal.lock().close();
    }
}
