//! Lets a client's poll of a feed outlive the call that started it.
//!
//! A caller in `select!` may cancel every call before a round trip has passed. If each cancellation
//! abandoned the request, that caller would never get a result. The poll therefore runs in a task of
//! its own. Merely keeping its future would not do, because a future that nobody polls may hold
//! something that the client's other calls need.

use std::pin::pin;

use futures_util::future::{Either, select};
use tokio::sync::oneshot;
use tracing::Instrument;

use crate::runtime::BoxFuture;

/// Starts a task on a backend's runtime.
pub(crate) type SpawnFn = fn(BoxFuture<'static, ()>);

/// The poll that a feed has in flight, if any. Dropping this cancels the poll.
#[derive(Debug)]
pub(crate) struct PendingPoll<T>(Option<oneshot::Receiver<T>>);

impl<T> Default for PendingPoll<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Send + 'static> PendingPoll<T> {
    /// Waits for the poll in flight, after calling `start` if there is none. This is cancel safe.
    pub(crate) async fn wait(
        &mut self,
        spawn: SpawnFn,
        start: impl Fn() -> BoxFuture<'static, T>,
    ) -> T {
        loop {
            let receiver = self.0.get_or_insert_with(|| {
                let (mut sender, receiver) = oneshot::channel();
                let poll = start().in_current_span();
                spawn(Box::pin(async move {
                    let result = match select(pin!(poll), pin!(sender.closed())).await {
                        Either::Left((result, _)) => result,
                        Either::Right(_) => return,
                    };
                    drop(sender.send(result));
                }));
                receiver
            });

            let result = receiver.await;
            self.0 = None;
            // The task is lost if the runtime of an earlier call has shut down.
            if let Ok(result) = result {
                return result;
            }
        }
    }
}
