//! Small buffers that last only as long as a request.
//!
//! Each thread cuts them from a larger chunk, so that one allocation serves dozens of requests. A
//! buffer keeps its whole chunk alive. So never use one for data that is retained, such as a log
//! entry, a cached response or a watched query.

use std::{cell::RefCell, mem};

use bytes::BytesMut;

const CHUNK_BYTES: usize = 8 << 10;

/// A larger buffer gets an allocation of its own, which costs little next to filling it.
const BUFFER_BYTES_MAX: usize = CHUNK_BYTES / 8;

thread_local! {
    /// The unused rest of the current chunk.
    static CHUNK: RefCell<BytesMut> = RefCell::default();
}

/// How long a buffer is needed, which decides where it is allocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifespan {
    /// Until a request has been answered.
    Request,
    Indefinite,
}

impl Lifespan {
    /// Returns an empty buffer with room for `capacity` bytes.
    #[inline]
    pub(crate) fn buffer(self, capacity: usize) -> BytesMut {
        if self == Self::Indefinite || capacity > BUFFER_BYTES_MAX {
            return BytesMut::with_capacity(capacity);
        }
        CHUNK.with_borrow_mut(|chunk| {
            if chunk.capacity() < capacity {
                *chunk = BytesMut::with_capacity(CHUNK_BYTES);
            }
            let rest = chunk.split_off(capacity);
            mem::replace(chunk, rest)
        })
    }
}

#[cfg(test)]
mod tests {
    use bytes::{BufMut, Bytes};

    use super::*;

    fn filled(lifespan: Lifespan, byte: u8, len: usize) -> Bytes {
        let mut buffer = lifespan.buffer(len);
        buffer.put_bytes(byte, len);
        buffer.freeze()
    }

    #[test]
    fn only_small_buffers_of_requests_share_a_chunk() {
        assert!(!filled(Lifespan::Request, 1, BUFFER_BYTES_MAX).is_unique());
        assert!(filled(Lifespan::Request, 1, BUFFER_BYTES_MAX + 1).is_unique());
        assert!(filled(Lifespan::Indefinite, 1, 1).is_unique());
    }

    #[test]
    fn buffers_keep_their_contents_across_chunks() {
        let fill = |lifespan| (0..=u8::MAX).map(move |n| filled(lifespan, n, 5 * usize::from(n)));
        let buffers: Vec<_> = fill(Lifespan::Request).collect();
        assert!(buffers.into_iter().eq(fill(Lifespan::Indefinite)));
    }
}
