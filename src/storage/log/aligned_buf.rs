//! A block-aligned write buffer for direct I/O.
//!
//! `O_DIRECT` requires both the address and the length of a buffer to be multiples of the block
//! size. [`AlignedBuf`] pads a partial last block with zeros, and retains that block after the
//! write so that it can be written again with the bytes that follow.

/// The unit of direct I/O. Disks normally have this block size or a smaller one.
pub(crate) const BLOCK_BYTES: usize = 4 << 10;

/// An append-only buffer whose contents start at a block-aligned address.
pub(crate) struct AlignedBuf {
    /// Unused bytes up to a block boundary, followed by the contents.
    memory: Vec<u8>,
    /// The offset in `memory` at which the contents start.
    start_offset: usize,
    /// The requested capacity, to which `consume` shrinks the buffer after it has grown.
    capacity: usize,
}

impl AlignedBuf {
    /// Creates an empty buffer. It can grow beyond `capacity` at the cost of a copy.
    pub(crate) fn new(capacity: usize) -> Self {
        // Allow one extra block for aligning the start, and one for padding the end.
        let mut memory = Vec::with_capacity(capacity + 2 * BLOCK_BYTES);
        let start_offset = alignment_offset(&memory);
        memory.resize(start_offset, 0);
        Self { memory, start_offset, capacity }
    }

    pub(crate) fn len(&self) -> usize {
        self.memory.len() - self.start_offset
    }

    /// Returns the underlying vector. The caller may only append to it.
    pub(crate) fn as_mut_vec(&mut self) -> &mut Vec<u8> {
        &mut self.memory
    }

    /// Pads the contents with zeros to a block boundary, and returns them.
    pub(crate) fn pad_to_block(&mut self) -> &[u8] {
        let bytes = self.len().next_multiple_of(BLOCK_BYTES);
        self.memory.resize(self.start_offset + bytes, 0);
        if alignment_offset(&self.memory[self.start_offset..]) != 0 {
            // The vector was reallocated and lost its alignment.
            let grown = std::mem::replace(self, Self::new(bytes));
            self.memory.extend_from_slice(&grown.memory[grown.start_offset..]);
            self.capacity = grown.capacity;
        }
        let contents = &self.memory[self.start_offset..];
        debug_assert_eq!(alignment_offset(contents), 0, "direct I/O needs an aligned address");
        contents
    }

    pub(crate) fn clear(&mut self) {
        self.memory.truncate(self.start_offset);
    }

    /// Discards the contents after a write, except for the partial last block. `unpadded_len` is
    /// the length before padding. Shrinks the buffer if it has outgrown its capacity.
    pub(crate) fn consume(&mut self, unpadded_len: usize) {
        let partial_block = self.start_offset + unpadded_len / BLOCK_BYTES * BLOCK_BYTES
            ..self.start_offset + unpadded_len;
        if self.memory.capacity() > self.capacity + 2 * BLOCK_BYTES {
            let grown = std::mem::replace(self, Self::new(self.capacity));
            self.memory.extend_from_slice(&grown.memory[partial_block]);
        } else {
            let length = partial_block.len();
            self.memory.copy_within(partial_block, self.start_offset);
            self.memory.truncate(self.start_offset + length);
        }
    }
}

/// Returns the distance from the start of `memory` to the next block-aligned address.
fn alignment_offset(memory: &[u8]) -> usize {
    let address = memory.as_ptr().addr();
    address.next_multiple_of(BLOCK_BYTES) - address
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Appends of varying size, some beyond the capacity, always yield whole aligned blocks. The
    /// partial last block carries over to the next write.
    #[test]
    fn partial_block_carries_over() {
        let mut buffer = AlignedBuf::new(2 * BLOCK_BYTES);
        let (mut all, mut start) = (Vec::new(), 0);
        for n in 0..400_usize {
            let bytes = [1, 2, 3, 5, 7, 11, 13].repeat(n * 97 % 4_000);
            buffer.as_mut_vec().extend_from_slice(&bytes);
            all.extend(bytes);
            let length = buffer.len();
            assert_eq!(length, all.len() - start);
            let padded = buffer.pad_to_block();
            assert_eq!(padded.as_ptr().addr() % BLOCK_BYTES, 0);
            assert_eq!(padded.len() % BLOCK_BYTES, 0);
            assert_eq!(padded[..length], all[start..]);
            assert!(padded.len() - length < BLOCK_BYTES);
            assert!(padded[length..].iter().all(|byte| *byte == 0));
            buffer.consume(length);
            start = all.len() / BLOCK_BYTES * BLOCK_BYTES;
            assert!(buffer.memory.capacity() <= 4 * BLOCK_BYTES);
        }
    }
}
