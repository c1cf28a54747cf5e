//! Queues a connection's replies and writes them in batches.
//!
//! A reply holds its request's slots until it is written, which bounds the queue's length. A
//! client's [`Account`] bounds its bytes.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use tokio::{
    io::AsyncWrite,
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
};

use super::{frame_batch::FrameBatch, slots::SLOTS_PER_CONNECTION, stream::StreamError};
use crate::{
    runtime::{
        Runtime, TokioRuntime,
        sync::{Mutex, MutexGuard},
    },
    transport::{
        Message,
        reply_budget::{Account, Charge},
        wire::Frame,
    },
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
pub(super) struct ReplyQueue {
    queue: Mutex<VecDeque<(QueuedReply, Charge)>>,
    added: Notify,
    /// `None` for a member.
    pub(super) account: Option<Arc<Account>>,
}

impl ReplyQueue {
    pub(super) fn new(account: Option<Arc<Account>>) -> Self {
        Self { queue: Mutex::default(), added: Notify::new(), account }
    }

    pub(super) fn push(&self, reply: QueuedReply) {
        let mut queue = self.lock();
        let charge = match &self.account {
            Some(account) if account.is_closed() => return,
            Some(account) => account.clone().charge(reply.message.body.len()),
            None => Charge::default(),
        };
        queue.push_back((reply, charge));
        drop(queue);
        self.added.notify_one();
    }

    /// Frees the replies of a connection that has ended. Its unfinished requests keep the queue alive.
    pub(super) fn close(&self) {
        if let Some(account) = &self.account {
            account.close();
        }
        self.lock().clear();
    }

    fn pop(&self) -> Option<(QueuedReply, Charge)> {
        self.lock().pop_front()
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(QueuedReply, Charge)>> {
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
    let mut charges = Vec::new();
    loop {
        let Some((first, charge)) = replies.pop() else {
            if batch.wait_or_shrink(replies.added.notified()).await.is_none() {
                replies.lock().shrink_to_fit();
                charges.shrink_to_fit();
            }
            continue;
        };

        let others_in_flight =
            slots.available_permits() + first.slots.num_permits() < SLOTS_PER_CONNECTION as usize;
        if others_in_flight {
            // Let other in-flight requests finish, so that one write covers their replies too.
            TokioRuntime::yield_now().await;
        }

        let mut next = Some((first, charge));
        while let Some((QueuedReply { call_id, message, slots }, charge)) = next {
            charges.push(charge);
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
        charges.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{runtime::AsyncRuntime, transport::Kind};

    #[tokio::test(start_paused = true)]
    async fn idle_connection_frees_the_queue_of_a_burst() {
        let replies = ReplyQueue::new(None);
        let all_slots = Arc::new(Semaphore::new(SLOTS_PER_CONNECTION as usize));
        for call_id in 0..SLOTS_PER_CONNECTION.into() {
            let message = Message { kind: Kind::Reply, request: 1, body: vec![7; 100].into() };
            let slots = all_slots.clone().try_acquire_owned().unwrap();
            replies.push(QueuedReply { call_id, message, slots });
        }

        let mut writer = tokio::io::sink();
        let writing = write_replies(&replies, &all_slots, &mut writer);
        TokioRuntime::timeout(Duration::from_secs(2), writing).await.unwrap_err();

        assert_eq!(all_slots.available_permits(), SLOTS_PER_CONNECTION as usize);
        assert_eq!(replies.lock().capacity(), 0);
    }
}
