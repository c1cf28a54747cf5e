//! Reads MessagePack tokens from a stream that may be larger than memory.
//!
//! The buffer grows only to hold one long string, and only as its bytes arrive.

use std::io::{self, Read};

use super::{Token, next_token};

const READ_BYTES: u64 = 1 << 16;

/// A buffered reader of tokens. It also implements [`Read`], for the bytes around the MessagePack.
pub(crate) struct TokenReader<'a> {
    input: &'a mut dyn Read,
    buffer: Vec<u8>,
    /// The number of bytes of `buffer` that have been consumed.
    consumed: usize,
    /// The stream offset at which `buffer` starts.
    buffer_offset: u64,
}

impl<'a> TokenReader<'a> {
    pub(crate) fn new(input: &'a mut dyn Read) -> Self {
        Self { input, buffer: Vec::new(), consumed: 0, buffer_offset: 0 }
    }

    /// Returns the number of bytes consumed so far.
    pub(crate) fn offset(&self) -> u64 {
        self.buffer_offset + self.consumed as u64
    }

    /// Consumes the next token, and passes it to `visit`.
    pub(crate) fn next_with<T>(&mut self, visit: impl FnOnce(Token<'_>) -> T) -> io::Result<T> {
        self.next_raw(|token, _bytes| visit(token))
    }

    /// Like [`next_with`](Self::next_with), but also passes the token's encoding.
    #[inline]
    pub(crate) fn next_raw<T>(
        &mut self,
        visit: impl FnOnce(Token<'_>, &[u8]) -> T,
    ) -> io::Result<T> {
        loop {
            let start = self.consumed;
            if let Some((token, rest)) = next_token(&self.buffer[start..]) {
                self.consumed = self.buffer.len() - rest.len();
                return Ok(visit(token, &self.buffer[start..self.consumed]));
            }
            if self.refill()? == 0 {
                return Err(malformed());
            }
        }
    }

    /// Skips `count` whole values.
    pub(crate) fn skip_values(&mut self, mut count: usize) -> io::Result<()> {
        while count > 0 {
            count = (count - 1).saturating_add(self.next_with(|token| token.item_count())?);
        }
        Ok(())
    }

    /// Reads more input, and returns its length.
    fn refill(&mut self) -> io::Result<usize> {
        self.buffer_offset = self.offset();
        self.buffer.drain(..self.consumed);
        self.consumed = 0;
        (&mut *self.input).take(READ_BYTES).read_to_end(&mut self.buffer)
    }
}

impl Read for TokenReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.consumed == self.buffer.len() {
            self.refill()?;
        }
        let count = (&self.buffer[self.consumed..]).read(out)?;
        self.consumed += count;
        Ok(count)
    }
}

pub(crate) fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it is not valid MessagePack")
}
