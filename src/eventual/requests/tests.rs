//! Tests requests to a single node with an in-memory network and disk.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;

use crate::{
    Config, StateMachine,
    command::test_machine::Sum,
    encoding::codec,
    eventual::{Eventual, Startup, propose::Token, rpc::dispatch::EventualService},
    handle::backend::Backend,
    machine::erased::TypedMachine,
    runtime::TokioRuntime,
    state_checks::replay_check::ReplayOptions,
    status::eventual::ReplicaId,
    storage::{Identity, MemoryDisk, MemoryLog},
    transport::{Kind, Message, Service, memory::MemoryNetwork, rpc},
};

pub(super) async fn start(config: Config) -> Arc<Eventual<TokioRuntime>> {
    start_with::<Sum>(config).await
}

pub(super) async fn start_with<S: StateMachine<Command = u64>>(
    config: Config,
) -> Arc<Eventual<TokioRuntime>> {
    let identity = Identity { cluster: "c".into(), node: 1, disk: 1, engine: "memory".into() };
    let transport = MemoryNetwork::default().node::<TokioRuntime>("a", &identity);
    let (peers, config) = (BTreeMap::from([(1, "a".into())]), Arc::new(config));
    let log = Arc::new(MemoryLog::new());
    let disk = Arc::new(MemoryDisk::default());
    identity.write(&*disk).unwrap();
    let startup = Startup {
        machine: TypedMachine::<S>::VTABLE,
        identity,
        config,
        peers,
        may_bootstrap: true,
        log,
        disk,
    };
    let eventual = Eventual::open(startup, ReplayOptions::default(), transport).await.unwrap();
    eventual.start_tasks("a:1".into());
    // This write waits for the first timestamp ceiling to become durable.
    eventual.write(None, &0_u64).await.unwrap();
    eventual
}

/// A read-only client's timestamp must decide whether its write is lost, but not move the clock.
#[tokio::test(start_paused = true)]
async fn read_only_session_is_lost_only_below_the_frontier() {
    let eventual = start(Config::default()).await;
    let finalized = eventual.receipts.poll_on_finality(None, || {
        Ok((eventual.store.protocol().tentative().final_count() > 0).then_some(()))
    });
    finalized.await.unwrap();

    let read = async |seen: Vec<(ReplicaId, u64)>, timestamp: u64| {
        let body = codec::encode(&((seen, timestamp), Bytes::new())).into();
        let request = Message { kind: Kind::ReadAfter, request: 1, body };
        let service = EventualService(eventual.clone());
        let reply = service.serve_read_only(request, Duration::from_millis(20)).await;
        rpc::read_reply::<(Bytes, Token)>(&reply)
    };
    let missing = vec![(ReplicaId { node: 2, incarnation: 7 }, 1)];
    let future = eventual.store.protocol().last_timestamp().0 + (1 << 40);

    assert!(read(missing.clone(), future).await.unwrap_err().is_retryable());
    assert!(!read(missing, 1).await.unwrap_err().is_retryable());
    read(Vec::new(), future).await.unwrap();
    assert!(eventual.store.protocol().last_timestamp().0 < future);
}
