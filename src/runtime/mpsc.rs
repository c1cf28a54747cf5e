//! The traits that a runtime implements for its bounded multi-producer, single-consumer channel.

pub use openraft::async_runtime::mpsc::{SendError, TryRecvError};

use super::{OptionalSend, OptionalSync};

/// A runtime's bounded channel.
pub trait Mpsc: Sized {
    /// The sending half.
    type Sender<T: OptionalSend>: MpscSender<Self, T>;
    /// The receiving half.
    type Receiver<T: OptionalSend>: MpscReceiver<T>;
    /// A sender that does not keep the channel open.
    type WeakSender<T: OptionalSend>: MpscWeakSender<Self, T>;

    /// Creates a channel that holds up to `capacity` messages.
    fn channel<T: OptionalSend>(capacity: usize) -> (Self::Sender<T>, Self::Receiver<T>);
}

/// The sending half of the channel `M`.
pub trait MpscSender<M: Mpsc, T: OptionalSend>: OptionalSend + OptionalSync + Clone {
    /// Sends a message once there is room for it. Fails if the receiver has been dropped.
    fn send(&self, message: T) -> impl Future<Output = Result<(), SendError<T>>> + OptionalSend;

    /// Returns a sender that does not keep the channel open.
    fn downgrade(&self) -> M::WeakSender<T>;
}

/// A sender that does not keep the channel `M` open.
pub trait MpscWeakSender<M: Mpsc, T: OptionalSend>: OptionalSend + OptionalSync + Clone {
    /// Returns a sender, unless all of them have been dropped.
    fn upgrade(&self) -> Option<M::Sender<T>>;
}

/// The receiving half of a channel.
pub trait MpscReceiver<T>: OptionalSend {
    /// Waits for a message. Returns `None` once the channel is empty and has no sender.
    ///
    /// Dropping the future must not lose a message, because Raft waits on several channels at once.
    fn recv(&mut self) -> impl Future<Output = Option<T>> + OptionalSend;

    /// Takes the next message without waiting.
    ///
    /// # Errors
    ///
    /// Fails if the channel is empty.
    fn try_recv(&mut self) -> Result<T, TryRecvError>;

    /// Wraps the receiver, so that the next message can be inspected without taking it.
    fn peekable(self) -> PeekableReceiver<Self, T>
    where
        Self: Sized,
        T: OptionalSend,
    {
        PeekableReceiver::new(self)
    }
}

/// A receiver whose next message can be inspected without taking it.
#[derive(Debug)]
pub struct PeekableReceiver<R, T> {
    receiver: R,
    next: Option<T>,
}

impl<R: MpscReceiver<T>, T: OptionalSend> PeekableReceiver<R, T> {
    /// Wraps a receiver.
    pub fn new(receiver: R) -> Self {
        Self { receiver, next: None }
    }

    /// Returns the next message without waiting for it or taking it.
    ///
    /// # Errors
    ///
    /// Fails if the channel is empty.
    pub fn peek(&mut self) -> Result<&T, TryRecvError> {
        let message = self.try_recv()?;
        Ok(self.next.insert(message))
    }
}

impl<R: MpscReceiver<T>, T: OptionalSend> MpscReceiver<T> for PeekableReceiver<R, T> {
    async fn recv(&mut self) -> Option<T> {
        match self.next.take() {
            Some(message) => Some(message),
            None => self.receiver.recv().await,
        }
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.next.take().map_or_else(|| self.receiver.try_recv(), Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::{AsyncRuntime, TokioRuntime};

    #[tokio::test]
    async fn peek_neither_waits_nor_takes_the_message() {
        let (sender, receiver) = <TokioRuntime as AsyncRuntime>::Mpsc::channel(2);
        let mut receiver = receiver.peekable();
        assert_eq!(receiver.peek(), Err(TryRecvError::Empty));

        sender.send(1).await.unwrap();
        sender.downgrade().upgrade().unwrap().send(2).await.unwrap();
        drop(sender);
        assert_eq!(receiver.peek(), Ok(&1));
        assert_eq!(receiver.peek(), Ok(&1));
        assert_eq!(receiver.recv().await, Some(1));
        assert_eq!(receiver.recv().await, Some(2));
        assert_eq!(receiver.peek(), Err(TryRecvError::Disconnected));
    }
}
