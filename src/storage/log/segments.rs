//! Preallocates, recycles and removes the segment files of the write-ahead log.
//!
//! [`SegmentAllocator`] zero-fills and fsyncs the next segment before it is needed. Syncing a write
//! to such a file takes one write and one device flush. Extending a file would double that, because
//! the file system would also have to record the new length and blocks.
//!
//! Zero-filling doubles the bytes written, however, which halves the throughput of a bulk load. The
//! log then asks for [`SegmentAllocator::skip_filling`], and the file system marks the blocks as
//! zero instead.
//!
//! # Invariants
//!
//! - A segment gets its final name only once it is durable and contains nothing but zeros.
//! - The next segment is filled at the pace of the active one, because filling it in one go would
//!   stall the log for about 100 ms. Preallocation has to catch up only after a restart, and while
//!   the short first segment is active.
//! - A rotation waits only for the write of zeros in progress, because a slow disk takes an election
//!   timeout to fill a segment. It cuts the segment where the zeros end. If too few are written, the
//!   file system marks the rest as zero, and only one that cannot do so makes the rotation wait.
//! - Segments are removed one at a time, oldest first, so a crash never leaves a gap. Removals are
//!   spaced out to avoid delaying the log's fsyncs.
//! - One obsolete segment is kept as a spare and recycled, which saves discarding its blocks and
//!   allocating new ones.
//! - On a nearly full disk, segments are smaller and there is no spare, so that the space goes to the
//!   snapshot that will shorten the log.
//! - A failed preallocation fails the log only if it fails again when the segment is needed. A
//!   failed removal is retried before any later segment is removed.

use std::{
    collections::VecDeque,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use super::{
    LOG_FILE_BYTES,
    aligned_buf::{AlignedBuf, BLOCK_BYTES},
    file_system::{FileSystem, OpenMode, RandomAccessFile, exists},
};
use crate::{
    error::is_disk_full,
    runtime::{
        Stopwatch,
        shard_span::ShardSpan,
        sync::Mutex,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
};

const EXTENSION: &str = "wal";
/// File name of an obsolete segment that is kept for recycling.
const SPARE_FILE: &str = "spare";
/// File name of the segment that is being zero-filled.
const PENDING_FILE: &str = "growing";
/// The number of increments in which a segment is preallocated.
pub(crate) const PREALLOC_PARTS: u64 = 128;
/// The pause between removals. Each one occupies the disk for several milliseconds, and a snapshot
/// makes many segments obsolete at once.
const REMOVAL_INTERVAL: Duration = Duration::from_millis(20);
/// The size of one write of zeros. It is small because it delays other I/O.
pub(crate) const ZERO_CHUNK_BYTES: usize = 128 << 10;
/// How many bytes of zeros are written between fsyncs.
const SYNC_INTERVAL_BYTES: u64 = 1 << 20;
/// A new segment takes at most one part in this many of the free space, down to a minimum size.
const FREE_SPACE_PARTS: u64 = 16;
const SMALL_SEGMENT_BYTES: u64 = 1 << 20;

/// A zero-filled segment that is ready for use.
#[derive(Debug)]
pub(crate) struct AllocatedSegment {
    pub(crate) path: PathBuf,
    /// Opened for block-aligned writes.
    pub(crate) file: Arc<dyn RandomAccessFile>,
    pub(crate) bytes: u64,
    /// The offset from which the blocks are only marked as zero, and so are slower to sync.
    pub(crate) unfilled_from: Option<u64>,
}

/// The directory that contains the segments.
#[derive(Clone, Debug)]
pub(crate) struct SegmentDir {
    /// The file system that contains `dir`.
    pub(crate) files: Arc<dyn FileSystem>,
    pub(crate) dir: PathBuf,
}

impl SegmentDir {
    /// The largest segment that the free space allows.
    fn segment_bytes_max(&self) -> u64 {
        let free_bytes = self.files.free_bytes(&self.dir).unwrap_or(u64::MAX);
        (free_bytes / FREE_SPACE_PARTS).max(SMALL_SEGMENT_BYTES)
    }
}

/// What drives the allocator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AllocatorMode {
    /// A background thread.
    Thread,
    /// The caller of [`SegmentAllocator::step`], in deterministic simulations.
    Manual,
}

/// A job for the allocator.
enum SegmentJob {
    /// Creates the file for segment `number`, without filling it yet.
    Allocate {
        number: u64,
        bytes: u64,
    },
    /// Zero-fills the pending segment up to this many parts out of [`PREALLOC_PARTS`].
    Fill(u64),
    /// Completes the pending segment without writing more zeros, if the file system can.
    SkipFilling,
    Remove(Vec<PathBuf>),
}

/// A handle to the worker that preallocates and removes segments.
pub(crate) struct SegmentAllocator {
    /// `None` only during drop, where closing the channel stops the worker.
    jobs: Option<Sender<SegmentJob>>,
    allocated: Receiver<io::Result<AllocatedSegment>>,
    /// Set when the log starts to wait for the segment. A job would queue behind the fills.
    is_urgent: Arc<AtomicBool>,
    driver: AllocatorDriver,
}

/// Holds the worker according to the [`AllocatorMode`].
enum AllocatorDriver {
    Thread(Option<JoinHandle<()>>),
    Manual(Box<Mutex<(AllocatorWorker, Receiver<SegmentJob>)>>),
}

impl SegmentAllocator {
    pub(crate) fn start(segment_dir: SegmentDir, mode: AllocatorMode) -> io::Result<Self> {
        let (jobs, job_rx) = channel();
        let (allocated_tx, allocated) = channel();
        let removals = RemovalQueue {
            segment_dir,
            paths: VecDeque::new(),
            last_attempt_failed: false,
            last_attempt: None,
        };
        let is_urgent = Arc::<AtomicBool>::default();
        let worker =
            AllocatorWorker { removals, pending: None, allocated_tx, is_urgent: is_urgent.clone() };
        let driver = match mode {
            AllocatorMode::Manual => {
                AllocatorDriver::Manual(Box::new(Mutex::new((worker, job_rx))))
            }
            AllocatorMode::Thread => AllocatorDriver::Thread(Some(
                thread::Builder::new()
                    .name("sixbells-files".into())
                    .spawn(ShardSpan::of_thread().wrap(move || worker.run(&job_rx)))?,
            )),
        };
        Ok(Self { jobs: Some(jobs), allocated, is_urgent, driver })
    }

    /// Runs one job or removes one segment. Returns `false` if there is nothing to do, or if a
    /// background thread does the work.
    pub(crate) fn step(&self) -> bool {
        let AllocatorDriver::Manual(state) = &self.driver else { return false };
        let (worker, jobs) = &mut *state.lock();
        match jobs.try_recv() {
            Ok(job) => worker.run_job(job),
            Err(_) if worker.removals.next_delay() == Duration::MAX => return false,
            Err(_) => worker.removals.remove_one(),
        }
        true
    }

    /// Starts preallocating segment `number`. Nothing is filled until [`Self::fill_to`] is called.
    pub(crate) fn start_allocation(&self, number: u64, bytes: u64) {
        self.submit(SegmentJob::Allocate { number, bytes });
    }

    /// Requests that the pending segment be filled up to `parts` out of [`PREALLOC_PARTS`].
    pub(crate) fn fill_to(&self, parts: u64) {
        self.submit(SegmentJob::Fill(parts));
    }

    /// Requests that the rest of the pending segment be marked as zero. If the file system cannot
    /// do that, [`Self::fill_to`] continues to fill it.
    pub(crate) fn skip_filling(&self) {
        self.submit(SegmentJob::SkipFilling);
    }

    /// Makes the next write of zeros [cut the pending segment short](PendingSegment::cut_short).
    pub(super) fn hurry(&self) {
        self.is_urgent.store(true, Relaxed);
    }

    /// Completes the pending segment as soon as possible, and waits until it is ready.
    pub(crate) fn wait_for_segment(&self) -> io::Result<AllocatedSegment> {
        let stopped = || Err(io::Error::other("the log's segment allocator has stopped"));
        match self.driver {
            AllocatorDriver::Thread(_) => {
                self.hurry();
                self.fill_to(PREALLOC_PARTS);
                let result = self.allocated.recv().unwrap_or_else(|_| stopped());
                self.is_urgent.store(false, Relaxed);
                result
            }
            AllocatorDriver::Manual(_) => {
                self.fill_to(PREALLOC_PARTS);
                loop {
                    match self.allocated.try_recv() {
                        Ok(result) => return result,
                        Err(_) if self.step() => {}
                        Err(_) => return stopped(),
                    }
                }
            }
        }
    }

    /// Schedules `paths` for removal, in order.
    pub(crate) fn remove(&self, paths: Vec<PathBuf>) {
        self.submit(SegmentJob::Remove(paths));
    }

    fn submit(&self, job: SegmentJob) {
        // Sending fails only if the worker has stopped, which `wait_for_segment` reports.
        let _ = self.jobs.as_ref().map(|jobs| jobs.send(job));
    }
}

impl Drop for SegmentAllocator {
    fn drop(&mut self) {
        self.jobs = None;
        if let AllocatorDriver::Thread(thread) = &mut self.driver
            && let Some(Err(_)) = thread.take().map(JoinHandle::join)
        {
            tracing::error!("the log's segment allocator panicked");
        }
    }
}

/// The allocator's worker state.
struct AllocatorWorker {
    removals: RemovalQueue,
    pending: Option<PendingSegment>,
    allocated_tx: Sender<io::Result<AllocatedSegment>>,
    is_urgent: Arc<AtomicBool>,
}

impl AllocatorWorker {
    fn run(mut self, jobs: &Receiver<SegmentJob>) {
        loop {
            match jobs.recv_timeout(self.removals.next_delay()) {
                Ok(job) => self.run_job(job),
                Err(RecvTimeoutError::Timeout) => self.removals.remove_one(),
                Err(RecvTimeoutError::Disconnected) => return self.removals.remove_all(),
            }
        }
    }

    fn run_job(&mut self, job: SegmentJob) {
        match job {
            SegmentJob::Allocate { number, bytes } => {
                debug_assert!(self.pending.is_none(), "one segment is preallocated at a time");
                let bytes = bytes.min(self.removals.segment_dir.segment_bytes_max());
                match PendingSegment::create(&self.removals.segment_dir, number, bytes) {
                    Ok(file) => self.pending = Some(file),
                    Err(error) => self.report_allocation(Err(error)),
                }
            }
            SegmentJob::Fill(parts) => self.fill_to(parts),
            SegmentJob::SkipFilling => {
                if self.pending.as_mut().is_some_and(PendingSegment::try_skip_filling) {
                    self.fill_to(PREALLOC_PARTS);
                }
            }
            SegmentJob::Remove(paths) => {
                self.removals.paths.extend(paths);
                self.removals.remove_one();
            }
        }
    }

    fn fill_to(&mut self, parts: u64) {
        // No segment is pending if its completion or failure has already been reported.
        let Some(mut file) = self.pending.take() else { return };
        match file.fill_to(parts, &self.is_urgent) {
            Ok(()) if file.is_filled() => {
                let result = file.finish(&self.removals.segment_dir);
                self.report_allocation(result);
            }
            Ok(()) => self.pending = Some(file),
            Err(error) => self.report_allocation(Err(error)),
        }
    }

    /// Sends the result of a preallocation to the log.
    fn report_allocation(&mut self, result: io::Result<AllocatedSegment>) {
        let pending_path = self.removals.segment_dir.dir.join(PENDING_FILE);
        let result = result.map_err(|error| {
            if is_disk_full(&error) {
                // The unfinished file has taken the last free block. A retry creates it again.
                let _ = self.removals.segment_dir.files.remove(&pending_path);
            }
            io::Error::new(
                error.kind(),
                format!("failed to create {}: {error}", pending_path.display()),
            )
        });
        // The receiver is gone once the log is closed.
        let _ = self.allocated_tx.send(result);
        // Remove one segment per allocation, so that removal keeps up at any write rate.
        self.removals.remove_one();
    }
}

/// Lists the segments, oldest first.
pub(crate) fn list(segment_dir: &SegmentDir) -> io::Result<Vec<PathBuf>> {
    let mut paths = segment_dir.files.list(&segment_dir.dir)?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == EXTENSION));
    paths.sort();
    Ok(paths)
}

/// Parses a segment's sequence number from its file name.
pub(crate) fn segment_number(path: &Path) -> io::Result<u64> {
    let stem = path.file_stem().and_then(|stem| stem.to_str());
    let number = stem.and_then(|stem| stem.parse().ok());
    number.ok_or_else(|| io::Error::other(format!("{} is not a log segment", path.display())))
}

/// Preallocates a whole segment synchronously.
pub(crate) fn allocate(
    segment_dir: &SegmentDir,
    number: u64,
    bytes: u64,
) -> io::Result<AllocatedSegment> {
    let mut file = PendingSegment::create(segment_dir, number, bytes)?;
    file.fill_to(PREALLOC_PARTS, &AtomicBool::new(false))?;
    file.finish(segment_dir)
}

/// Returns a block-aligned buffer of zeros.
pub(crate) fn zero_chunk() -> AlignedBuf {
    let mut zeros = AlignedBuf::new(ZERO_CHUNK_BYTES);
    zeros.as_mut_vec().extend_from_slice(&[0; ZERO_CHUNK_BYTES]);
    zeros
}

/// A segment that is being zero-filled.
struct PendingSegment {
    /// The final path. Until the segment is complete, it is named [`PENDING_FILE`].
    path: PathBuf,
    file: Arc<dyn RandomAccessFile>,
    bytes: u64,
    written_bytes: u64,
    synced_bytes: u64,
    unfilled_from: Option<u64>,
    zeros: AlignedBuf,
}

impl PendingSegment {
    /// Creates the file or recycles the spare. Rounds the length up to whole blocks.
    fn create(
        SegmentDir { files: fs, dir }: &SegmentDir,
        number: u64,
        bytes: u64,
    ) -> io::Result<Self> {
        let spare = dir.join(SPARE_FILE);
        let pending = dir.join(PENDING_FILE);
        if exists(&**fs, &spare)? {
            // Replace any partly filled file: the spare already has its blocks, so it is usable
            // even on a full disk.
            fs.rename(&spare, &pending)?;
        }
        let file = fs.open(&pending, OpenMode::Blocks)?;
        let bytes = bytes.next_multiple_of(BLOCK_BYTES as u64);
        file.set_length(bytes)?;
        let path = dir.join(format!("{number:020}.{EXTENSION}"));
        let zeros = zero_chunk();
        Ok(Self {
            path,
            file,
            bytes,
            written_bytes: 0,
            synced_bytes: 0,
            unfilled_from: None,
            zeros,
        })
    }

    /// Marks the rest of the file as zero. Returns `false` if it still has to be filled.
    fn try_skip_filling(&mut self) -> bool {
        // Start at the last fsync, not at `written_bytes`. `zero_range` fsyncs the file, and if it
        // fails, the unsynced zeros may be lost and must be written again.
        let offset = self.synced_bytes;
        if self.file.zero_range(offset, self.bytes - offset).is_err() {
            self.written_bytes = offset;
            return false;
        }
        self.unfilled_from = Some(offset);
        self.written_bytes = self.bytes;
        true
    }

    /// Completes the file without writing more zeros, if that is possible.
    fn cut_short(&mut self) -> io::Result<()> {
        // A short segment is better than an unfilled one, in which every fsync commits metadata.
        if self.written_bytes >= SMALL_SEGMENT_BYTES {
            self.file.set_length(self.written_bytes)?;
            self.bytes = self.written_bytes;
        } else {
            self.try_skip_filling();
        }
        Ok(())
    }

    fn is_filled(&self) -> bool {
        self.written_bytes == self.bytes
    }

    /// Writes zeros until `parts` out of [`PREALLOC_PARTS`] are filled. Once `is_urgent` is set, tries
    /// once to [cut that short](Self::cut_short).
    fn fill_to(&mut self, parts: u64, is_urgent: &AtomicBool) -> io::Result<()> {
        let target = (self.bytes * parts / PREALLOC_PARTS).next_multiple_of(BLOCK_BYTES as u64);
        while self.written_bytes < target {
            if is_urgent.swap(false, Relaxed) {
                self.cut_short()?;
                if self.is_filled() {
                    break;
                }
            }

            let remaining =
                usize::try_from(target - self.written_bytes).unwrap_or(ZERO_CHUNK_BYTES);
            let chunk = &self.zeros.pad_to_block()[..remaining.min(ZERO_CHUNK_BYTES)];
            self.file.write_all_at(chunk, self.written_bytes)?;
            self.written_bytes += chunk.len() as u64;
            if self.written_bytes - self.synced_bytes >= SYNC_INTERVAL_BYTES {
                self.file.sync()?;
                self.synced_bytes = self.written_bytes;
            }
        }
        Ok(())
    }

    /// Fsyncs the segment and durably gives it its final name.
    fn finish(self, SegmentDir { files: fs, dir }: &SegmentDir) -> io::Result<AllocatedSegment> {
        debug_assert!(self.is_filled(), "a segment gets its name only once it is all zeros");
        let Self { path, file, bytes, unfilled_from, .. } = self;
        // Injected bug: skip the file's fsync.
        if !bug_injected(Bug::LogFileUnsynced) {
            file.sync()?;
        }
        fs.rename(&dir.join(PENDING_FILE), &path)?;
        // Injected bug: skip the directory's fsync.
        if !bug_injected(Bug::LogNameUnsynced) {
            fs.sync_names(dir)?;
        }
        Ok(AllocatedSegment { path, file, bytes, unfilled_from })
    }
}

/// Obsolete segments that await removal, oldest first.
struct RemovalQueue {
    segment_dir: SegmentDir,
    paths: VecDeque<PathBuf>,
    /// Whether the last attempt to remove the oldest segment failed. If so, it is retried at the
    /// next allocation or removal request, rather than on a timer.
    last_attempt_failed: bool,
    /// Time since the last removal attempt.
    last_attempt: Option<Stopwatch>,
}

impl RemovalQueue {
    /// Returns the delay until the next removal, or `Duration::MAX` if none is scheduled.
    fn next_delay(&self) -> Duration {
        if self.last_attempt_failed || self.paths.is_empty() {
            return Duration::MAX;
        }
        // Measure from the last removal. Jobs arrive constantly and must not restart the delay.
        let elapsed = self
            .last_attempt
            .map_or(REMOVAL_INTERVAL, |watch| Duration::from_secs_f64(watch.elapsed_secs()));
        REMOVAL_INTERVAL.saturating_sub(elapsed)
    }

    fn remove_one(&mut self) {
        let Some(oldest) = self.paths.front() else { return };
        let removed = recycle_or_remove(&self.segment_dir, oldest);
        self.last_attempt_failed = removed.is_err();
        self.last_attempt = Some(Stopwatch::start());
        match removed {
            Ok(()) => drop(self.paths.pop_front()),
            Err(error) => {
                let files = self.paths.len();
                tracing::error!(%error, files, "failed to remove old log segments; will retry");
            }
        }
    }

    fn remove_all(mut self) {
        while !self.last_attempt_failed && !self.paths.is_empty() {
            self.remove_one();
        }
    }
}

/// Recycles a segment as the spare, or deletes it if there is a spare already.
///
/// A file with other hard links is always deleted, because recycling would overwrite the linked
/// copy. After an error, the file may still exist or may reappear after a crash.
pub(crate) fn recycle_or_remove(segment_dir: &SegmentDir, path: &Path) -> io::Result<()> {
    let SegmentDir { files: fs, dir } = segment_dir;
    let is_nearly_full = segment_dir.segment_bytes_max() < LOG_FILE_BYTES;
    let spare = dir.join(SPARE_FILE);
    let removed = match is_nearly_full || fs.is_shared(path) || exists(&**fs, &spare)? {
        true => fs.remove(path),
        false => fs.rename(path, &spare),
    };
    match removed {
        // An operator may have removed the file already.
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        // Fsync the directory, so that the removal is durable before the next one starts.
        _ => fs.sync_names(dir),
    }
}

#[cfg(test)]
mod tests;
