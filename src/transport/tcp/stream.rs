//! Reads and writes frames on a plaintext or TLS stream, batching I/O to save system calls.
//!
//! [`FrameReader::fill`] is cancellation-safe. A write fails after making no progress for
//! [`WRITE_STALL_TIMEOUT`], so a peer that stops reading cannot pin resources. Idle streams keep
//! only small buffers.

use std::{io, time::Duration};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::{
    error_code::{CodedError, ErrorCode},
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

/// Minimum free buffer space for a read.
const READ_BYTES: usize = 1 << 13;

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

/// The first bytes of a TLS alert and a TLS handshake record, interpreted as a frame length.
const TLS_ALERT: usize = 0x0315;
const TLS_HANDSHAKE: usize = 0x0316;

/// The first bytes of an HTTP response, interpreted as a frame length.
const HTTP_PREFIX: usize = u32::from_le_bytes(*b"HTTP") as usize;

impl StreamError {
    /// Classifies a handshake that ended with this error. If the peer speaks HTTP or TLS, its first
    /// bytes show up as an invalid frame length.
    pub(super) fn diagnose(&self, encryption: Option<&dyn Encryption>) -> CodedError {
        let with_code = |code: ErrorCode| code.because(self.to_string());
        match self {
            Self::Closed => with_code(ErrorCode::HungUp),
            Self::Io(error) => encryption.and_then(|tls| tls.explain(error)).unwrap_or_else(|| {
                with_code(if is_hang_up(error) { ErrorCode::HungUp } else { ErrorCode::Unknown })
            }),
            Self::Frame(FrameError::Length { found: HTTP_PREFIX, .. }) => {
                ErrorCode::NotANode.because("an HTTP server answers there, not a node")
            }
            Self::Frame(FrameError::Length { found, .. }) => match found & 0xffff {
                TLS_ALERT => {
                    ErrorCode::OneSidedTls.because("the other side uses TLS, and this one does not")
                }
                TLS_HANDSHAKE => {
                    ErrorCode::OneSidedTls.because("the peer uses TLS, and this node does not")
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
    /// Longest frame accepted.
    pub(super) frame_bytes_max: usize,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(super) fn new(inner: R, limit: usize) -> Self {
        Self { inner, buffer: BytesMut::new(), frame_bytes_max: limit }
    }

    /// The next frame if it has arrived already.
    pub(super) fn next_buffered(&mut self) -> Result<Option<Frame>, StreamError> {
        Ok(wire::read_frame(&mut self.buffer, self.frame_bytes_max)?)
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
        self.buffer.reserve(READ_BYTES.min(self.frame_bytes_max));
        let count = match self.inner.read_buf(&mut self.buffer).await {
            // The peer closed a TLS stream without `close_notify`.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => 0,
            read => read?,
        };
        metric::PEER_BYTES.add_labelled(&[("direction", "in")], count as u64);
        if count == 0 { Err(StreamError::Closed) } else { Ok(()) }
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

/// Writes a batch and empties it.
pub(super) async fn write_batch<W>(writer: &mut W, batch: &mut Vec<u8>) -> Result<(), StreamError>
where
    W: AsyncWrite + Unpin + Send,
{
    let mut rest = &batch[..];
    while !rest.is_empty() {
        let Ok(count) = TokioRuntime::timeout(WRITE_STALL_TIMEOUT, writer.write(rest)).await else {
            return Err(StreamError::Other("the other side has stopped reading"));
        };
        match count? {
            0 => return Err(StreamError::Closed),
            count => rest = &rest[count..],
        }
    }
    // TLS buffers the last bytes until the stream is flushed.
    match TokioRuntime::timeout(WRITE_STALL_TIMEOUT, writer.flush()).await {
        Ok(flushed) => flushed?,
        Err(_) => return Err(StreamError::Other("the other side has stopped reading")),
    }
    let count = batch.len() as u64;
    metric::PEER_BYTES.add_labelled(&[("direction", "out")], count);
    batch.clear();
    batch.shrink_to(BATCH_BYTES);
    Ok(())
}
