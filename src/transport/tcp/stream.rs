//! Reads and writes frames on a plaintext or TLS stream, batching I/O to save system calls.
//!
//! [`FrameReader::fill`] is cancellation-safe. A write fails after making no progress for
//! [`WRITE_STALL_TIMEOUT`], so a peer that stops reading cannot pin resources. The read buffer is
//! sized by the bytes that have actually arrived, so a peer cannot allocate memory by declaring a
//! length. It shrinks again once large frames have stopped.

use std::{
    io::{self, IoSlice},
    time::Duration,
};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::shrink_timer::ShrinkTimer;
use crate::{
    error::{CodedError, ErrorCode},
    runtime::{AsyncRuntime, TokioRuntime},
    telemetry::metric,
    transport::{
        encryption::{Encryption, is_hang_up},
        wire::{self, Frame, FrameError, SkippedFrame},
    },
};

/// How long a write may make no progress.
pub(super) const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A batch is written once it is this long; a longer frame is a batch of its own.
pub(super) const BATCH_BYTES: usize = 1 << 18;

/// The smallest read buffer.
const READ_BYTES: usize = 1 << 13;

/// A new read buffer holds this many frames of the recent size, but at most [`BATCH_BYTES`].
const FRAMES_PER_BUFFER: usize = 16;

/// Why a stream carries no more frames.
#[derive(Debug, thiserror::Error)]
pub(super) enum StreamError {
    #[error("closed by the other side")]
    Closed,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("bad frame: {0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Other(&'static str),
}

/// The first two bytes of a TLS alert record and of a TLS handshake record, as they appear in the
/// low 16 bits of a frame length.
const TLS_ALERT: usize = 0x0315;
const TLS_HANDSHAKE: usize = 0x0316;

/// The first bytes of an HTTP response, interpreted as a frame length.
const HTTP_PREFIX: usize = u32::from_le_bytes(*b"HTTP") as usize;

impl StreamError {
    /// Classifies a handshake that ended with this error. If the peer speaks HTTP or TLS, its first
    /// bytes show up as an invalid frame length.
    pub(super) fn diagnose(&self, encryption: Option<&dyn Encryption>) -> CodedError {
        let with_code = |code: ErrorCode| code.with_message(self.to_string());
        match self {
            Self::Closed => with_code(ErrorCode::HungUp),
            Self::Io(error) => encryption.and_then(|tls| tls.explain(error)).unwrap_or_else(|| {
                with_code(if is_hang_up(error) { ErrorCode::HungUp } else { ErrorCode::Unknown })
            }),
            Self::Frame(FrameError::Length { found: HTTP_PREFIX, .. }) => {
                ErrorCode::NotANode.with_message("an HTTP server answers there, not a node")
            }
            Self::Frame(FrameError::Length { found, .. }) => match found & 0xffff {
                TLS_ALERT => ErrorCode::OneSidedTls.with_message(
                    "the other side uses TLS, and this one has no secret or certificates",
                ),
                TLS_HANDSHAKE => {
                    ErrorCode::OneSidedTls.with_message("the peer uses TLS, and this node does not")
                }
                _ => with_code(ErrorCode::Unknown),
            },
            // The peer may be a node that runs an incompatible version of sixbells.
            Self::Frame(FrameError::Version { .. } | FrameError::Kind(_)) => {
                with_code(ErrorCode::Refused)
            }
            Self::Frame(FrameError::Crc) | Self::Other(_) => with_code(ErrorCode::Unknown),
        }
    }
}

/// Splits a byte stream into frames.
#[derive(Debug)]
pub(super) struct FrameReader<R> {
    inner: R,
    buffer: BytesMut,
    /// The size of the largest recent frame body. It decays with each smaller frame.
    recent_body_bytes: usize,
    shrink_timer: ShrinkTimer,
    /// Longest frame accepted.
    pub(super) frame_bytes_max: usize,
}

impl<R: AsyncRead + Unpin + Send> FrameReader<R> {
    pub(super) fn new(inner: R, limit: usize) -> Self {
        Self {
            inner,
            buffer: BytesMut::new(),
            recent_body_bytes: 0,
            shrink_timer: ShrinkTimer::default(),
            frame_bytes_max: limit,
        }
    }

    /// The next frame if it has arrived already.
    pub(super) fn next_buffered(&mut self) -> Result<Option<Frame>, StreamError> {
        let frame = wire::read_frame(&mut self.buffer, self.frame_bytes_max)?;
        if let Some(Frame { message, .. }) = &frame {
            let decayed = self.recent_body_bytes - self.recent_body_bytes / 4;
            self.recent_body_bytes = decayed.max(message.body.len());
            if FRAMES_PER_BUFFER * message.body.len() > READ_BYTES {
                self.shrink_timer.restart();
            }
        }
        Ok(frame)
    }

    /// Discards the body of the next frame, which is oversized, and returns its header.
    pub(super) async fn skip_frame(&mut self) -> Result<Frame, StreamError> {
        let mut skipped = loop {
            match SkippedFrame::begin(&mut self.buffer) {
                Some(skipped) => break skipped,
                None => self.fill().await?,
            }
        };
        loop {
            if let Some(frame) = skipped.discard(&mut self.buffer)? {
                return Ok(frame);
            }
            self.fill().await?;
        }
    }

    /// Reads more bytes into the buffer.
    pub(super) async fn fill(&mut self) -> Result<(), StreamError> {
        let read = loop {
            let additional = bytes_to_reserve(&self.buffer, self.recent_body_bytes);
            self.buffer.reserve(additional.min(self.frame_bytes_max));
            match self.shrink_timer.unless_expired(self.inner.read_buf(&mut self.buffer)).await {
                Some(read) => break read,
                None => self.shrink(),
            }
        };

        let count = match read {
            // The peer closed a TLS stream without `close_notify`.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => 0,
            read => read?,
        };
        metric::PEER_BYTES.add_labelled(&[("direction", "in")], count as u64);
        if count == 0 { Err(StreamError::Closed) } else { Ok(()) }
    }

    /// Replaces the buffer, whose allocation may be far larger than its capacity shows.
    fn shrink(&mut self) {
        // `BytesMut::from` would make the size of a partial frame the minimum for later buffers.
        let mut buffer = BytesMut::new();
        buffer.extend_from_slice(&self.buffer);
        self.buffer = buffer;
        self.recent_body_bytes = 0;
    }

    /// Waits for the next frame.
    pub(super) async fn next(&mut self) -> Result<Frame, StreamError> {
        loop {
            if let Some(frame) = self.next_buffered()? {
                return Ok(frame);
            }
            self.fill().await?;
        }
    }
}

/// Returns how much free space `buffer` needs for the next read, or 0 if it has enough.
///
/// Earlier frames usually still share the buffer, so reserving allocates a new one and copies the
/// partial frame into it. A buffer that holds many frames makes that copy rare.
fn bytes_to_reserve(buffer: &BytesMut, recent_body_bytes: usize) -> usize {
    // The declared frame length is untrusted, so cap it based on what the peer has really sent.
    let growth_max = buffer.len().max(2 * recent_body_bytes).max(READ_BYTES);
    let rest_of_frame = wire::missing_bytes(buffer).min(growth_max);
    let needed = if rest_of_frame == 0 { READ_BYTES / 2 } else { rest_of_frame };
    if buffer.capacity() - buffer.len() >= needed {
        return 0;
    }
    (FRAMES_PER_BUFFER * recent_body_bytes).clamp(READ_BYTES, BATCH_BYTES).max(rest_of_frame)
}

/// Writes all of `slices`, and flushes the stream.
pub(super) async fn write_all<W>(
    writer: &mut W,
    mut slices: &mut [IoSlice<'_>],
) -> Result<(), StreamError>
where
    W: AsyncWrite + Unpin + Send,
{
    let stalled = |_elapsed| StreamError::Other("the other side has stopped reading");
    let total_bytes: usize = slices.iter().map(|slice| slice.len()).sum();
    while !slices.is_empty() {
        let write = async {
            match &*slices {
                // A plain write is cheaper than a vectored one.
                [slice] => writer.write(slice).await,
                slices => writer.write_vectored(slices).await,
            }
        };
        match TokioRuntime::timeout(WRITE_STALL_TIMEOUT, write).await.map_err(stalled)?? {
            0 => return Err(StreamError::Closed),
            count => IoSlice::advance_slices(&mut slices, count),
        }
    }
    // TLS buffers the last bytes until the stream is flushed.
    TokioRuntime::timeout(WRITE_STALL_TIMEOUT, writer.flush()).await.map_err(stalled)??;
    metric::PEER_BYTES.add_labelled(&[("direction", "out")], total_bytes as u64);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::transport::{Kind, Message, wire::FRAME_BYTES_MAX};

    /// A 4-byte length prefix must not be able to allocate 32 MiB per connection.
    #[tokio::test]
    async fn buffer_grows_only_as_bytes_arrive() {
        let input = [&u32::try_from(FRAME_BYTES_MAX).unwrap().to_le_bytes()[..], &[0; 4]].concat();
        let mut reader = FrameReader::new(&input[..], FRAME_BYTES_MAX);
        assert_matches!(reader.next().await, Err(StreamError::Closed));
        assert!(reader.buffer.capacity() <= 4 * READ_BYTES, "{}", reader.buffer.capacity());
    }

    #[tokio::test]
    async fn large_frames_share_read_buffers() {
        const FRAMES: usize = 150;
        let message = Message { kind: Kind::Propose, request: 1, body: vec![7; 16 << 10].into() };
        let frame = Frame { call_id: 1, remaining: Duration::ZERO, message };
        let mut input = Vec::new();
        (0..FRAMES).for_each(|_| wire::write_frame(&frame, &mut input));
        let mut reader = FrameReader::new(&input[..], FRAME_BYTES_MAX);
        let (mut frames, mut reads) = (Vec::new(), 0);
        while frames.len() < FRAMES {
            if let Some(frame) = reader.next_buffered().unwrap() {
                frames.push(frame);
            } else {
                reader.fill().await.unwrap();
                reads += 1;
            }
        }
        assert!(frames.iter().all(|read| *read == frame));
        assert!(reads < FRAMES / 5, "{reads} reads");
    }

    /// Small frames, such as the renewals of a long poll, must not keep the large buffer alive.
    #[tokio::test(start_paused = true)]
    async fn reader_frees_its_buffer_once_large_frames_have_stopped() {
        for (body_bytes, small_frames) in [(600_000, 0), (600_000, 20), (4_000, 0)] {
            let (mut writer, input) = tokio::io::duplex(1 << 20);
            let mut reader = FrameReader::new(input, FRAME_BYTES_MAX);
            let mut exchange = async |body_bytes, silence| {
                let body = vec![7; body_bytes].into();
                let message = Message { kind: Kind::Propose, request: 1, body };
                let frame = Frame { call_id: 1, remaining: Duration::ZERO, message };
                let mut bytes = Vec::new();
                wire::write_frame(&frame, &mut bytes);

                // The silence falls in the middle of the frame, whose start must survive.
                writer.write_all(&bytes[..10]).await.unwrap();
                assert!(TokioRuntime::timeout(silence, reader.next()).await.is_err());
                writer.write_all(&bytes[10..]).await.unwrap();
                assert_eq!(reader.next().await.unwrap(), frame);
            };

            for _ in 0..4 {
                exchange(body_bytes, Duration::from_millis(1)).await;
            }
            for _ in 0..small_frames {
                exchange(8, Duration::from_millis(10)).await;
            }
            if small_frames == 0 {
                exchange(8, Duration::from_secs(2)).await;
            }
            assert!(!reader.buffer.try_reclaim(20 << 10), "{body_bytes}, {small_frames}");
        }
    }
}
