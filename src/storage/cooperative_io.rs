//! Cooperative I/O for long background work, such as saving, loading or hashing a state.
//!
//! Yielding the CPU regularly keeps that work from delaying requests. Disk bandwidth is throttled
//! separately, by the code that sends and deletes snapshots.

use std::io::{self, Read, Write};

use crate::runtime::yield_thread;

/// The number of bytes between yields. Processing them takes a few hundred microseconds.
pub(crate) const YIELD_INTERVAL_BYTES: usize = 1 << 16;

/// A reader or writer that yields the CPU after every [`YIELD_INTERVAL_BYTES`].
pub(crate) struct CooperativeIo<T> {
    inner: T,
    /// Bytes transferred since the last yield.
    bytes_since_yield: usize,
}

impl<T> CooperativeIo<T> {
    pub(crate) fn new(inner: T) -> Self {
        Self { inner, bytes_since_yield: 0 }
    }

    pub(crate) fn into_inner(self) -> T {
        self.inner
    }

    fn advance(&mut self, bytes: usize) {
        self.bytes_since_yield += bytes;
        if self.bytes_since_yield >= YIELD_INTERVAL_BYTES {
            self.bytes_since_yield -= YIELD_INTERVAL_BYTES;
            yield_thread();
        }
    }
}

impl<W: Write> Write for CooperativeIo<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(&bytes[..bytes.len().min(YIELD_INTERVAL_BYTES)])?;
        self.advance(written);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read> Read for CooperativeIo<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let limit = bytes.len().min(YIELD_INTERVAL_BYTES);
        let read = self.inner.read(&mut bytes[..limit])?;
        self.advance(read);
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::YIELD_COUNT;

    static STATE: [u8; 1 << 20] = [7; 1 << 20];

    /// Without yielding, hashing a million keys can delay writes by 60 ms even if half of the CPUs
    /// are idle, because the kernel worker that starts an fsync waits for the same CPU.
    #[test]
    fn yields_regardless_of_chunk_size() {
        for chunk in [100, 1 << 16, 1 << 20] {
            let before = YIELD_COUNT.get();
            let mut out = CooperativeIo::new(Vec::new());
            for chunk in STATE.chunks(chunk) {
                out.write_all(chunk).unwrap();
            }
            assert_eq!(out.into_inner(), STATE);
            assert_eq!(YIELD_COUNT.get() - before, 16, "written in chunks of {chunk} bytes");

            let before = YIELD_COUNT.get();
            let (mut input, mut read) = (CooperativeIo::new(&STATE[..]), vec![0; STATE.len()]);
            for chunk in read.chunks_mut(chunk) {
                input.read_exact(chunk).unwrap();
            }
            assert_eq!(read, STATE);
            assert_eq!(YIELD_COUNT.get() - before, 16, "read in chunks of {chunk} bytes");
        }
    }
}
