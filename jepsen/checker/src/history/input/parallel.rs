//! Parses a large input in parallel, independent of its format.
//!
//! Worker threads read one chunk at a time, ending at a boundary chosen by [`ChunkSplitter`]. The
//! calling thread reorders their [`Batch`]es, makes lines and positions absolute, and passes them
//! to a callback. Each thread needs memory for only a few chunks, and buffers are reused.
//!
//! Splitting cannot change the result. A boundary is never inside a token or comment, and a chunk
//! parses only if it ends outside any form or string. By induction, each chunk then starts in the
//! state that a sequential parser would have there. The caller states up front whether the events
//! are wrapped in a vector or list, and we verify that against the chunks.
//!
//! If a chunk fails to parse or the callback stops, the whole attempt is abandoned. This can happen
//! with valid input, such as a string that spans a boundary. The caller then parses the input
//! sequentially, which also produces the error messages.

use std::hint::black_box;
use std::io::{self, ErrorKind, Read};
use std::num::NonZero;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;

use super::merge::ChunkMerger;
use super::splitter::ChunkSplitter;
use crate::collection::Map;
use crate::history::events::batch::{Batch, ChunkParser, ChunkPosition, TimeField};
use crate::history::events::parse_error::EVENT_BYTES_MAX;

/// Settings for parallel parsing.
#[derive(Clone, Copy, Debug)]
pub(super) struct ParallelConfig {
    /// The approximate chunk size, chosen so that the parsed events fit in a core's cache.
    pub(super) chunk_bytes: usize,
    /// The number of parser threads.
    pub(super) threads: usize,
}

impl Default for ParallelConfig {
    fn default() -> Self {
        let threads = thread::available_parallelism().map_or(1, NonZero::get);
        Self { chunk_bytes: 256 << 10, threads }
    }
}

/// Consumes a batch. Returns `false` to abandon the parse.
pub(super) type BatchSink<'a> = dyn FnMut(&mut Batch) -> bool + 'a;

/// Parses `text` in parallel and returns the final merge state, or `None` if the caller must fall
/// back to a sequential parse.
pub(super) fn read(
    text: impl Read + Send,
    closing: Option<u8>,
    splitter: ChunkSplitter,
    parser: ChunkParser,
    config: ParallelConfig,
    time_field: &TimeField,
    sink: &mut BatchSink<'_>,
) -> Option<ChunkMerger> {
    // Some allocators retain more memory once they have seen a large block freed.
    prime_allocator(4 * config.chunk_bytes);

    let ParallelConfig { chunk_bytes, threads } = config;
    let reader = ChunkReader {
        input: text,
        next_index: 0,
        leftover: Vec::new(),
        at_eof: false,
        has_failed: false,
        chunk_bytes,
        splitter,
    };
    let shared = ParallelParse {
        reader: Mutex::new(reader),
        closing,
        parser,
        time_field,
        batch_pool: Mutex::default(),
    };

    thread::scope(|scope| {
        let (sender, receiver) = sync_channel(2 * threads);
        for _ in 0..threads {
            let sender = sender.clone();
            let shared = &shared;
            scope.spawn(move || shared.worker_loop(&sender));
        }
        drop(sender);
        shared.merge_in_order(receiver, sink)
    })
}

/// Reads the input one chunk at a time.
struct ChunkReader<R> {
    input: R,
    /// The index of the next chunk.
    next_index: usize,
    /// Bytes read past the last boundary, which start the next chunk.
    leftover: Vec<u8>,
    at_eof: bool,
    /// Whether reading has stopped at an I/O error, or at a chunk without a boundary in reach. The
    /// sequential fallback reports the cause.
    has_failed: bool,
    chunk_bytes: usize,
    splitter: ChunkSplitter,
}

impl<R: Read> ChunkReader<R> {
    /// Reads the next chunk into `chunk` and returns its index, or `None` at the end of the input.
    fn next_chunk(&mut self, chunk: &mut Vec<u8>) -> Option<usize> {
        chunk.clear();
        chunk.append(&mut self.leftover);
        while !self.at_eof {
            let old_len = chunk.len();
            self.has_failed |= old_len > EVENT_BYTES_MAX;
            if self.has_failed {
                return None;
            }
            chunk.resize(old_len + self.chunk_bytes, 0);
            let Ok(read) = fill(&mut self.input, &mut chunk[old_len..]) else {
                self.has_failed = true;
                return None;
            };
            chunk.truncate(old_len + read);
            self.at_eof = read < self.chunk_bytes;
            if let Some(end) = self.splitter.last_boundary(chunk, old_len) {
                self.leftover.extend_from_slice(&chunk[end..]);
                chunk.truncate(end);
                break;
            }
        }
        if chunk.is_empty() {
            return None;
        }
        self.next_index += 1;
        Some(self.next_index - 1)
    }
}

/// Reads until the buffer is full or the input ends.
fn fill(input: &mut impl Read, mut buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while !buffer.is_empty() {
        match input.read(buffer) {
            Ok(0) => break,
            Ok(read) => {
                filled += read;
                buffer = &mut buffer[read..];
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

/// The state shared by the parser threads.
struct ParallelParse<'a, R> {
    reader: Mutex<ChunkReader<R>>,
    closing: Option<u8>,
    parser: ChunkParser,
    time_field: &'a TimeField,
    /// Cleared batches, ready for reuse.
    batch_pool: Mutex<Vec<Batch>>,
}

/// The index of a chunk, and its batch unless parsing failed.
type ParsedChunk = (usize, Option<Batch>);

impl<R: Read + Send> ParallelParse<'_, R> {
    /// Parses chunks on a worker thread until the input ends.
    fn worker_loop(&self, sender: &SyncSender<ParsedChunk>) {
        let mut bytes = Vec::new();
        loop {
            let next = lock(&self.reader).next_chunk(&mut bytes);
            let Some(index) = next else { break };
            let chunk = match index {
                0 => ChunkPosition::First,
                _ => ChunkPosition::Later { closing: self.closing },
            };
            prime_allocator(bytes.len());
            let pooled = lock(&self.batch_pool).pop();
            let mut batch = pooled.unwrap_or_else(|| Batch::new(self.time_field));
            batch.bytes = bytes.len();
            let parsed = (self.parser)(&bytes, chunk, &mut batch).is_ok();
            // The receiver is dropped once another piece has failed.
            if sender.send((index, parsed.then_some(batch))).is_err() {
                break;
            }
        }
    }

    /// Merges the batches in input order, and passes each to `sink`.
    fn merge_in_order(
        &self,
        receiver: Receiver<ParsedChunk>,
        sink: &mut BatchSink<'_>,
    ) -> Option<ChunkMerger> {
        let mut out_of_order = Map::default();
        let mut closed = false;
        let mut expected = 0;
        let mut merger = ChunkMerger::default();

        for (index, batch) in receiver {
            out_of_order.insert(index, batch?);
            while let Some(mut batch) = out_of_order.remove(&expected) {
                // Only whitespace and comments may follow the closing bracket.
                let has_trailing_data = closed && (batch.forms > 0 || batch.closed);
                if has_trailing_data || expected == 0 && batch.closing_bracket != self.closing {
                    return None;
                }
                closed |= batch.closed;
                expected += 1;

                merger.merge(&mut batch).ok()?;
                if !sink(&mut batch) {
                    return None;
                }
                batch.clear();
                lock(&self.batch_pool).push(batch);
            }
        }

        // A thread that panicked sent nothing, so verify that every chunk arrived.
        let is_complete = out_of_order.is_empty() && lock(&self.reader).is_complete(expected);
        (is_complete && closed == self.closing.is_some() && merger.finish().is_ok())
            .then_some(merger)
    }
}

impl<R> ChunkReader<R> {
    /// Whether the input was read to its end, and had exactly `chunk_count` chunks.
    fn is_complete(&self, chunk_count: usize) -> bool {
        self.at_eof && self.leftover.is_empty() && self.next_index == chunk_count
    }
}

/// Allocates and frees a block, so that the allocator has memory ready for a chunk's events.
///
/// Some allocators grow a thread's heap one page at a time, each with a system call that stalls the
/// other threads. They do retain a large block after it is freed.
fn prime_allocator(bytes: usize) {
    drop(black_box(Vec::<u8>::with_capacity(bytes)));
}

/// Ignores poisoning. A panic leaves a chunk missing, so the result is discarded anyway.
fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
