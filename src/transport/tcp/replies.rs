//! Queues a connection's replies and writes them in batches.
//!
//! A reply holds its request's slots until it is written, which bounds the queue.

use std::{collections::VecDeque, time::Duration};

use tokio::{
    io::AsyncWrite,
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    task::yield_now,
};

use super::{frame_batch::FrameBatch, slots::SLOTS_PER_CONNECTION, stream::StreamError};
use crate::{
    runtime::sync::{Mutex, MutexGuard},
    transport::{Message, wire::Frame},
};

/// A reply waiting to be written.
pub(super) struct QueuedReply {
    /// The ID that matches this reply to its request.
    pub(super) call_id: u64,
    pub(super) message: Message,
    /// Released once the reply is written.
    pub(super) slots: OwnedSemaphorePermit,
}

/// The unwritten replies of one connection.
#[derive(Default)]
pub(super) struct ReplyQueue {
    queue: Mutex<VecDeque<QueuedReply>>,
    added: Notify,
}

impl ReplyQueue {
    pub(super) fn push(&self, reply: QueuedReply) {
        self.lock().push_back(reply);
        self.added.notify_one();
    }

    fn pop(&self) -> Option<QueuedReply> {
        self.lock().pop_front()
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<QueuedReply>> {
        self.queue.lock()
    }
}

/// Writes queued replies in batches until the connection fails.
pub(super) async fn write_replies<W>(
    replies: &ReplyQueue,
    slots: &Semaphore,
    writer: &mut W,
) -> StreamError
where
    W: AsyncWrite + Unpin + Send,
{
    let mut batch = FrameBatch::default();
    let mut held_slots = None::<OwnedSemaphorePermit>;
    loop {
        let Some(first) = replies.pop() else {
            replies.added.notified().await;
            continue;
        };

        let others_in_flight =
            slots.available_permits() + first.slots.num_permits() < SLOTS_PER_CONNECTION as usize;
        if others_in_flight {
            // Let other in-flight requests finish, so that one write covers their replies too.
            yield_now().await;
        }

        let mut next = Some(first);
        while let Some(QueuedReply { call_id, message, slots }) = next {
            batch.push(Frame { call_id, remaining: Duration::ZERO, message });
            match &mut held_slots {
                Some(held_slots) => held_slots.merge(slots),
                none => *none = Some(slots),
            }
            next = if batch.is_full() { None } else { replies.pop() };
        }

        if let Err(error) = batch.write_to(writer).await {
            return error;
        }
        // Release the slots of the replies just written.
        held_slots = None;
    }
}
