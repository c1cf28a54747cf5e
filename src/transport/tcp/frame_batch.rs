//! Collects outgoing frames, so that one system call can send them all.
//!
//! Small frames are copied into one buffer. A large body is only referenced, and is sent from where
//! it is with a vectored write.

use std::io::IoSlice;

use bytes::Bytes;
use tokio::io::AsyncWrite;

use super::{
    shrink_timer::ShrinkTimer,
    stream::{self, BATCH_BYTES, StreamError},
};
use crate::transport::wire::{self, Frame};

/// Bodies of at least this size are not copied. For smaller ones, a slice costs more than a copy.
const SHARED_BODY_BYTES_MIN: usize = 1 << 12;

/// An idle connection may keep the buffers and queues that a batch of this size needs.
const SMALL_BATCH_BYTES: usize = 1 << 10;

/// Frames that have not been written yet.
#[derive(Debug, Default)]
pub(super) struct FrameBatch {
    /// All headers, and the small bodies.
    buffer: Vec<u8>,
    /// Each large body, with the offset in `buffer` at which it belongs.
    shared_bodies: Vec<(usize, Bytes)>,
    /// The total size of `shared_bodies`.
    shared_bytes: usize,
    shrink_timer: ShrinkTimer,
}

impl FrameBatch {
    pub(super) fn push(&mut self, frame: Frame) {
        if frame.message.body.len() < SHARED_BODY_BYTES_MIN {
            return wire::write_frame(&frame, &mut self.buffer);
        }
        wire::write_header(&frame, &mut self.buffer);
        self.shared_bytes += frame.message.body.len();
        self.shared_bodies.push((self.buffer.len(), frame.message.body));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Whether the batch should be written before more frames are added.
    pub(super) fn is_full(&self) -> bool {
        self.buffer.len() + self.shared_bytes >= BATCH_BYTES
    }

    /// Writes the frames in order, and empties the batch. The batch must not be empty.
    pub(super) async fn write_to<W>(&mut self, writer: &mut W) -> Result<(), StreamError>
    where
        W: AsyncWrite + Unpin + Send,
    {
        if self.shared_bodies.is_empty() {
            stream::write_all(writer, &mut [IoSlice::new(&self.buffer)]).await?;
        } else {
            stream::write_all(writer, &mut self.slices()).await?;
        }

        if self.buffer.len() + self.shared_bytes > SMALL_BATCH_BYTES {
            self.shrink_timer.restart();
        }
        self.buffer.clear();
        self.buffer.shrink_to(BATCH_BYTES);
        self.shared_bodies.clear();
        self.shared_bytes = 0;
        Ok(())
    }

    /// Awaits `future` while the batch is empty. Once large batches have stopped, this frees the
    /// batch's memory and returns `None`, so that the caller can shrink its queue too.
    pub(super) async fn wait_or_shrink<F: Future + Send>(
        &mut self,
        future: F,
    ) -> Option<F::Output> {
        debug_assert!(self.is_empty(), "shrinking would lose frames");
        let output = self.shrink_timer.unless_expired(future).await;
        if output.is_none() {
            *self = Self::default();
        }
        output
    }

    /// Interleaves the buffer with the shared bodies.
    fn slices(&self) -> Vec<IoSlice<'_>> {
        let mut slices = Vec::with_capacity(2 * self.shared_bodies.len() + 1);
        let mut start = 0;
        for (end, body) in &self.shared_bodies {
            slices.extend([IoSlice::new(&self.buffer[start..*end]), IoSlice::new(body)]);
            start = *end;
        }
        if start < self.buffer.len() {
            slices.push(IoSlice::new(&self.buffer[start..]));
        }
        slices
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, duplex};

    use super::*;
    use crate::transport::{Kind, Message};

    /// The pipe accepts only a few bytes at a time, so writes end in the middle of every slice.
    #[tokio::test]
    async fn shared_bodies_produce_the_same_bytes_as_copied_ones() {
        const LARGE: usize = SHARED_BODY_BYTES_MIN;
        let mut batch = FrameBatch::default();
        for sizes in [&[LARGE][..], &[0, LARGE - 1, LARGE, 3 * LARGE, 5], &[5], &[1, LARGE]] {
            let mut expected = Vec::new();
            for (number, size) in (1..).zip(sizes) {
                let message =
                    Message { kind: Kind::Append, request: 5, body: vec![number; *size].into() };
                let frame = Frame { call_id: number.into(), remaining: Duration::ZERO, message };
                wire::write_frame(&frame, &mut expected);
                batch.push(frame);
            }
            let (mut writer, mut reader) = duplex(37);
            let mut received = Vec::new();
            let write = async {
                batch.write_to(&mut writer).await.unwrap();
                drop(writer);
            };
            tokio::join!(write, reader.read_to_end(&mut received)).1.unwrap();
            assert_eq!(received, expected, "{sizes:?}");
            assert!(batch.is_empty());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn idle_batch_frees_its_buffer() {
        let mut batch = FrameBatch::default();
        while !batch.is_full() {
            let message = Message { kind: Kind::Reply, request: 5, body: vec![7; 100].into() };
            batch.push(Frame { call_id: 1, remaining: Duration::ZERO, message });
        }
        batch.write_to(&mut tokio::io::sink()).await.unwrap();

        assert_eq!(batch.wait_or_shrink(async {}).await, Some(()));
        assert!(batch.buffer.capacity() >= BATCH_BYTES, "a busy connection keeps its buffer");
        assert_eq!(batch.wait_or_shrink(std::future::pending::<()>()).await, None);
        assert_eq!(batch.buffer.capacity(), 0);
    }
}
