//! Tests of how the store frees replaced states and snapshots, and bounds unflushed table data.

use std::{
    sync::{
        Condvar,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use openraft::{EntryPayload, RaftSnapshotBuilder, storage::RaftStateMachine};
use serde::{Deserialize, Serialize};

use super::*;
use crate::{
    Config, ErrorCode,
    command::{
        batch::ProposalBatch,
        proposal::{Proposal, ProposalKind},
    },
    encoding::{codec, payload::Encoding},
    machine::{
        StateMachine,
        erased::TypedMachine,
        table::{Checkpointer, Table},
    },
    runtime::{AsyncRuntime, TokioRuntime},
    storage::{Disk, MemoryDisk, MemoryLog, OsDisk, SnapshotMeta},
    strong::{raft::tests::storage_suite::Nothing, shared::SharedHandles},
};

type R = TokioRuntime;

/// Whether dropping the watched part blocks.
static BLOCK_DROP: Mutex<bool> = Mutex::new(false);
static UNBLOCKED: Condvar = Condvar::new();
static FREED: AtomicBool = AtomicBool::new(false);

/// The longest that a drop blocks, so that a test that wrongly waits for it fails instead of
/// hanging.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Data shared between clones of a state, like a node of a persistent map.
struct SlowDrop(u64);

/// The value of the part whose drop the test controls.
const WATCHED: u64 = 2;

impl Drop for SlowDrop {
    fn drop(&mut self) {
        if self.0 != WATCHED {
            return;
        }
        let blocked = BLOCK_DROP.lock();
        drop(UNBLOCKED.wait_timeout_while(blocked, BLOCK_TIMEOUT, |blocked| *blocked).unwrap());
        FREED.store(true, SeqCst);
    }
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "u64", into = "u64")]
struct Large(Arc<SlowDrop>);

impl Default for Large {
    fn default() -> Self {
        1.into()
    }
}

impl From<u64> for Large {
    fn from(n: u64) -> Self {
        Self(Arc::new(SlowDrop(n)))
    }
}

impl From<Large> for u64 {
    fn from(large: Large) -> u64 {
        large.0.0
    }
}

impl StateMachine for Large {
    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, (): ()) {}

    fn query(&self, (): ()) -> u64 {
        self.0.0
    }
}

/// Freeing a large state can take hundreds of milliseconds, so it must not happen under the lock
/// that reads take.
#[tokio::test]
async fn reads_do_not_wait_for_replaced_state_to_drop() {
    let (snapshots, _) = SnapshotStore::open(Arc::new(MemoryDisk::default())).unwrap();
    let large = |n: u64| {
        let machine = TypedMachine::<Large>::boxed();
        machine.read(Encoding::Bincode, &mut &codec::encode(&n)[..]).unwrap()
    };
    let mut other = SharedState::<R>::open(large(3), None).unwrap().capture().unwrap();
    let once =
        Proposal::new(1, ProposalKind::Keyed { key: b"k", keys_max: 9 }, &codec::encode(&()));
    let batch = EntryPayload::Normal(ProposalBatch::new(&[&once], None));
    other.apply(LogId { term: 1, index: 1 }, batch, &Default::default()).unwrap();
    let file = snapshots.build(other.meta(), other).unwrap();
    let state = Arc::new(SharedState::<R>::open(large(WATCHED), None).unwrap());
    let log = Arc::new(MemoryLog::new());
    let mut store = StateMachineStore::<R>::new(
        state.clone(),
        snapshots,
        None,
        log,
        SharedHandles::new(&Config::default(), None),
    );

    FREED.store(false, SeqCst);
    *BLOCK_DROP.lock() = true;
    let meta = to_snapshot::<R>(file.clone()).unwrap().meta;
    store.install_snapshot(&meta, file).await.unwrap();
    let answer = state.blocking_query_lock().query(&codec::encode(&())).unwrap();
    let freed = FREED.load(SeqCst);
    *BLOCK_DROP.lock() = false;
    UNBLOCKED.notify_all();
    assert_eq!((answer, freed), (Bytes::from(codec::encode(&3_u64)), false));
    while !FREED.load(SeqCst) {
        R::sleep(Duration::from_millis(5)).await;
    }
}

/// Large replaced snapshots are deleted incrementally. Both building and installing a snapshot must
/// start that cleanup.
#[tokio::test]
async fn replaced_snapshots_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(OsDisk::open(dir.path()).unwrap());
    let (snapshots, _) = SnapshotStore::open(disk.clone()).unwrap();
    let replace = |index: u64| {
        let large = |index| {
            let last = Some(LogId { term: 1, index });
            let meta = SnapshotMeta { last, membership: Bytes::new() };
            snapshots.build(meta, vec![7; 9 << 20]).unwrap()
        };
        large(index);
        large(index + 1);
        let names = disk.names().unwrap();
        assert!(names.iter().any(|name| name.contains("replaced")), "{names:?}");
    };
    let wait_for_cleanup = async || {
        let any_left = || disk.names().unwrap().iter().any(|name| name.contains("replaced"));
        for _ in 0..2_000 {
            if !any_left() {
                return;
            }
            R::sleep(Duration::from_millis(5)).await;
        }
        panic!("{:?}", disk.names());
    };
    let shared =
        || Arc::new(SharedState::<R>::open(TypedMachine::<Nothing>::boxed(), None).unwrap());
    let log = Arc::new(MemoryLog::new());
    let mut store = StateMachineStore::<R>::new(
        shared(),
        snapshots.clone(),
        None,
        log,
        SharedHandles::new(&Config::default(), None),
    );

    replace(1);
    store.build_snapshot().await.unwrap();
    wait_for_cleanup().await;

    let captured = shared().capture().unwrap();
    let meta = SnapshotMeta { last: Some(LogId { term: 1, index: 9 }), ..captured.meta() };
    replace(3);
    let file = snapshots.build(meta, captured).unwrap();
    let meta = to_snapshot::<R>(file.clone()).unwrap().meta;
    store.install_snapshot(&meta, file).await.unwrap();
    wait_for_cleanup().await;
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct OnDisk(Table<u64, u64>);

impl StateMachine for OnDisk {
    type Command = u64;
    type Response = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, id: u64) {
        self.0.insert(id, id);
    }

    fn query(&self, (): ()) -> u64 {
        self.0.len() as u64
    }
}

/// A follower that is catching up must not run out of memory while its snapshot command is queued
/// behind thousands of entries.
#[tokio::test]
async fn apply_forces_checkpoint_at_dirty_limit() {
    let dir = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(OsDisk::open(dir.path()).unwrap());
    let (snapshots, _) = SnapshotStore::open(disk.clone()).unwrap();
    let checkpointer = Arc::new(Checkpointer::from_disk(&disk).unwrap().0);
    let state = SharedState::<R>::from_snapshot(
        checkpointer,
        crate::command::applier::Applier::new(TypedMachine::<OnDisk>::boxed()),
        None,
    )
    .unwrap();
    let log = Arc::new(MemoryLog::new());
    let store = StateMachineStore::<R>::new(
        Arc::new(state),
        snapshots,
        None,
        log,
        SharedHandles::new(&Config::default(), None),
    );
    let has_checkpoint = || disk.names().unwrap().iter().any(|name| name == "tables");
    store.checkpoint_if_over_dirty_limit().await.unwrap();
    assert!(!has_checkpoint(), "no checkpoint below the limit");
    store.shared.compaction.throttle.add_dirty(1 << 30, 0);
    store.checkpoint_if_over_dirty_limit().await.unwrap();
    assert!(has_checkpoint() && !store.shared.compaction.throttle.is_at_dirty_limit());
}

/// Without a code, `StopReason::restart_helps` would mistake the panic for a disk fault.
#[tokio::test]
async fn panic_has_its_code_before_it_is_recorded() {
    let state = SharedState::<R>::open(TypedMachine::<Large>::boxed(), None).unwrap();
    let applied =
        state.apply::<()>(LogId::default(), EntryPayload::Blank, |_, _, _| panic!("a bug"));
    assert!(applied.is_err());
    assert_eq!(state.fault_code(), Some(ErrorCode::Panicked));
}
