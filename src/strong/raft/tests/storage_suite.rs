//! Runs openraft's storage test suite against our adapters with each log engine.

use std::{path::Path, sync::Arc};

use openraft::{
    StorageError,
    testing::log::{StoreBuilder, Suite},
};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::{
    Config,
    machine::{StateMachine, erased::TypedMachine},
    runtime::TokioRuntime,
    storage::{LogEngine, LogStore, MemoryDisk, MemoryLog, SnapshotStore, open_log},
    strong::{
        raft::{
            log::RaftLog, state::SharedState, state_machine::StateMachineStore, types::TypeConfig,
        },
        shared::SharedHandles,
    },
};

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Nothing;

impl StateMachine for Nothing {
    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, (): ()) {}

    fn query(&self, (): ()) {}
}

/// Creates an empty state machine store with no snapshot.
pub(crate) fn empty_store(log: Arc<dyn LogStore>) -> StateMachineStore<TokioRuntime> {
    let state = Arc::new(SharedState::open(TypedMachine::<Nothing>::boxed(), None).unwrap());
    let (snapshots, _) = SnapshotStore::open(Arc::new(MemoryDisk::default())).unwrap();
    StateMachineStore::new(
        state,
        snapshots,
        None,
        log,
        SharedHandles::new(&Config::default(), None),
    )
}

/// Builds the stores for each test case in a fresh directory.
struct TestStoreBuilder<F>(F);

type C = TypeConfig<TokioRuntime>;

impl<F> StoreBuilder<C, RaftLog<TokioRuntime>, StateMachineStore<TokioRuntime>, TempDir>
    for TestStoreBuilder<F>
where
    F: Fn(&Path) -> Arc<dyn LogStore> + Send + Sync + 'static,
{
    async fn build(
        &self,
    ) -> Result<(TempDir, RaftLog<TokioRuntime>, StateMachineStore<TokioRuntime>), StorageError<C>>
    {
        let dir = TempDir::new().unwrap();
        let log = (self.0)(dir.path());
        let store = empty_store(log.clone());
        Ok((dir, RaftLog::new(log, u64::MAX, store.shared.stats.clone()), store))
    }
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn wal_passes_openraft_suite() {
    Suite::test_all(TestStoreBuilder(|dir: &Path| open_log(LogEngine::Wal, dir).unwrap()))
        .await
        .unwrap();
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn sled_passes_openraft_suite() {
    Suite::test_all(TestStoreBuilder(|dir: &Path| open_log(LogEngine::Sled, dir).unwrap()))
        .await
        .unwrap();
}

#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn memory_log_passes_openraft_suite() {
    let open = |_: &Path| Arc::new(MemoryLog::new()) as Arc<dyn LogStore>;
    Suite::test_all(TestStoreBuilder(open)).await.unwrap();
}
