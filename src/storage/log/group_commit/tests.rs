//! Tests group commit against a mock engine that can stall, fail and count its fsyncs.

use std::{
    assert_matches,
    sync::{
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
        mpsc,
    },
    time::Duration,
};

use bytes::Bytes;

use super::*;
use crate::storage::log::write_buffer::{CACHE_BYTES, QUEUE_WRITES_MAX};

#[derive(Clone, Copy, PartialEq, Eq)]
enum EngineFault {
    None,
    FailSync,
    FailWrite,
    PanicWrite,
}

/// An in-memory engine. While gated, each fsync waits for a message. An fsync fault fires once.
struct MockEngine {
    written: Mutex<Vec<LogOp>>,
    syncs: AtomicU64,
    fault: Mutex<EngineFault>,
    gate: Mutex<mpsc::Receiver<()>>,
    gated: AtomicBool,
}

impl MockEngine {
    fn put(&self, ops: &[LogOp]) -> io::Result<u64> {
        let fault = *self.fault.lock();
        match fault {
            EngineFault::FailWrite => return Err(io::Error::other("no space")),
            EngineFault::PanicWrite => panic!("a fault in the engine"),
            EngineFault::None | EngineFault::FailSync => {}
        }
        self.written.lock().extend_from_slice(ops);
        Ok(1)
    }

    fn sync(&self) -> io::Result<()> {
        if self.gated.load(SeqCst) {
            self.gate.lock().recv().unwrap();
        }
        self.syncs.fetch_add(1, SeqCst);
        let mut fault = self.fault.lock();
        if *fault == EngineFault::FailSync {
            *fault = EngineFault::None;
            return Err(io::Error::other("the device is gone"));
        }
        Ok(())
    }
}

impl StorageEngine for Arc<MockEngine> {
    fn write(&self, ops: &[LogOp], durability: Durability) -> io::Result<u64> {
        let bytes = self.put(ops)?;
        if durability == Durability::Synced {
            self.sync()?;
        }
        Ok(bytes)
    }

    fn read(&self, range: Range<u64>, _bytes_max: u64) -> io::Result<Vec<Record>> {
        let mut records: Vec<Record> = Vec::new();
        for op in self.written.lock().iter() {
            match op {
                LogOp::Append(appended) => records.extend_from_slice(appended),
                LogOp::TruncateAfter(last) => {
                    let end = last.map_or(0, |last| last.index + 1);
                    records.retain(|r| r.id.index < end);
                }
                LogOp::SaveVote(_) | LogOp::SaveCommitted(_) | LogOp::Purge(_) => {}
            }
        }
        records.retain(|r| range.contains(&r.id.index));
        Ok(records)
    }
}

struct CommitHarness {
    engine: Arc<MockEngine>,
    log: Option<GroupCommit<Arc<MockEngine>>>,
    gate: mpsc::Sender<()>,
    completions: mpsc::Receiver<(u64, Option<String>)>,
    completion_tx: mpsc::Sender<(u64, Option<String>)>,
}

impl CommitHarness {
    fn new(fault: EngineFault) -> Self {
        let ((gate, gate_rx), (completion_tx, completions)) = (mpsc::channel(), mpsc::channel());
        let engine = Arc::new(MockEngine {
            written: Mutex::default(),
            syncs: AtomicU64::new(0),
            fault: Mutex::new(fault),
            gate: Mutex::new(gate_rx),
            gated: AtomicBool::new(false),
        });
        let opened =
            OpenedEngine { engine: engine.clone(), state: LogState::default(), first_index: 0 };
        let log = Some(GroupCommit::start(opened).unwrap());
        Self { engine, log, gate, completions, completion_tx }
    }

    fn log(&self) -> &GroupCommit<Arc<MockEngine>> {
        self.log.as_ref().unwrap()
    }

    fn callback(&self, n: u64) -> FlushCallback {
        let completion_tx = self.completion_tx.clone();
        Box::new(move |result| {
            completion_tx.send((n, result.err().map(|e| e.to_string()))).unwrap();
        })
    }

    fn append(&self, n: u64) {
        self.log().append(vec![record(n)], self.callback(n));
    }

    fn next_completion(&self) -> (u64, Option<String>) {
        self.completions.recv_timeout(Duration::from_secs(30)).expect("callback was never invoked")
    }
}

fn record(index: u64) -> Record {
    Record { id: LogId { term: 1, index }, payload: Bytes::from(index.to_string()) }
}

/// 64 concurrent writes must not cost 64 fsyncs. While the disk is busy, they are readable but not
/// acknowledged.
#[test]
fn queued_writes_share_one_fsync() {
    let harness = CommitHarness::new(EngineFault::None);
    harness.engine.gated.store(true, SeqCst);
    for n in 0..64 {
        harness.append(n);
    }
    assert_eq!(harness.log().read(0..99, u64::MAX).unwrap().len(), 64);
    assert_eq!(harness.log().state().last.unwrap().index, 63);
    assert!(harness.completions.try_recv().is_err(), "acknowledged before a sync");
    harness.engine.gated.store(false, SeqCst);
    harness.gate.send(()).unwrap();
    for n in 0..64 {
        assert_eq!(harness.next_completion(), (n, None));
    }
    assert!(harness.engine.syncs.load(SeqCst) <= 3, "{} syncs", harness.engine.syncs.load(SeqCst));
}

#[test]
fn commit_position_does_not_trigger_fsync() {
    let mut harness = CommitHarness::new(EngineFault::None);
    harness.append(0);
    assert_eq!(harness.next_completion(), (0, None));
    let syncs = harness.engine.syncs.load(SeqCst);
    harness.log().save_committed(LogId { term: 1, index: 0 });
    harness.log = None;
    let written = harness.engine.written.lock();
    assert_matches!(written.last(), Some(LogOp::SaveCommitted(_)), "drop must flush the queue");
    assert_eq!(harness.engine.syncs.load(SeqCst), syncs);
}

/// After a failed fsync, no write may be acknowledged even if a later fsync would succeed, because
/// the kernel may have dropped the dirty pages.
#[test]
fn first_failure_is_permanent() {
    for fault in [EngineFault::FailSync, EngineFault::FailWrite, EngineFault::PanicWrite] {
        let harness = CommitHarness::new(fault);
        for n in 0..10 {
            harness.append(n);
        }
        for n in 0..10 {
            let (m, error) = harness.next_completion();
            assert_eq!(m, n, "callbacks ran out of order");
            assert!(error.is_some(), "write {n} was acknowledged after a failure");
        }
        *harness.engine.fault.lock() = EngineFault::None;
        let syncs = harness.engine.syncs.load(SeqCst);
        harness.log().save_vote(Vote::default(), harness.callback(10));
        assert!(harness.next_completion().1.is_some());
        assert_eq!(harness.engine.syncs.load(SeqCst), syncs, "a failed sync was retried");
    }
}

/// A barrier makes all earlier writes durable, including those that did not request an fsync.
#[test]
fn barrier_syncs_earlier_writes() {
    let harness = CommitHarness::new(EngineFault::None);
    harness.log().append(Vec::new(), harness.callback(1));
    assert_eq!(harness.next_completion(), (1, None));
    assert_eq!(harness.engine.syncs.load(SeqCst), 0, "nothing was written yet");
    harness.log().save_committed(LogId::default());
    harness.log().append(Vec::new(), harness.callback(2));
    assert_eq!(harness.next_completion(), (2, None));
    assert_eq!(harness.engine.syncs.load(SeqCst), 1);
}

/// After a truncation and a new append, reads must not return the overwritten entries.
#[test]
fn reads_skip_overwritten_entries() {
    let harness = CommitHarness::new(EngineFault::None);
    let large_record = |index, byte: u8| Record {
        id: LogId { term: u64::from(byte), index },
        payload: Bytes::from(vec![byte; CACHE_BYTES / 4]),
    };
    for index in 0..12 {
        harness.log().append(vec![large_record(index, 1)], harness.callback(index));
        assert_eq!(harness.next_completion().0, index);
    }
    harness.log().truncate_after(Some(LogId { term: 1, index: 1 }), harness.callback(20));
    harness.log().append(vec![large_record(2, 2)], harness.callback(21));
    let records = harness.log().read(0..99, u64::MAX).unwrap();
    assert_eq!(records.iter().map(|r| r.id.term).collect::<Vec<_>>(), [1, 1, 2]);
    assert_eq!(harness.log().read(0..99, 1).unwrap().len(), 1);
    assert!(harness.log().shared.lock().buffer.cache_bytes <= CACHE_BYTES);
}

/// A callback may drop the last handle on the writer thread itself.
#[test]
fn callback_can_drop_last_handle() {
    let mut harness = CommitHarness::new(EngineFault::None);
    let log = Arc::new(harness.log.take().unwrap());
    harness.engine.gated.store(true, SeqCst);
    let (last_handle, completion_tx) = (log.clone(), harness.completion_tx.clone());
    let done = Box::new(move |result: io::Result<()>| {
        drop(last_handle);
        completion_tx.send((7, result.err().map(|e| e.to_string()))).unwrap();
    });
    log.append(vec![record(0)], done);
    drop(log);
    harness.gate.send(()).unwrap();
    assert_eq!(harness.next_completion(), (7, None));
}

/// A stalled disk must block callers instead of letting the queue grow without bound.
#[test]
fn full_queue_blocks_callers() {
    let harness = CommitHarness::new(EngineFault::None);
    harness.engine.gated.store(true, SeqCst);
    // The group that is stuck may itself be as large as the queue.
    let count = 2 * QUEUE_WRITES_MAX as u64 + 200;
    thread::scope(|scope| {
        let harness = &harness;
        let (log, completion_tx) = (harness.log(), harness.completion_tx.clone());
        let caller = scope.spawn(move || {
            for n in 0..count {
                let completion_tx = completion_tx.clone();
                log.append(
                    vec![record(n)],
                    Box::new(move |_| completion_tx.send((n, None)).unwrap()),
                );
            }
        });
        while harness.log().shared.lock().buffer.queue_len() < QUEUE_WRITES_MAX {
            thread::yield_now();
        }
        assert!(!caller.is_finished());
        harness.engine.gated.store(false, SeqCst);
        harness.gate.send(()).unwrap();
        for n in 0..count {
            assert_eq!(harness.next_completion().0, n);
        }
    });
}
