//! Tests that the in-memory network admits a caller as often as TCP does.

use std::{
    collections::BTreeMap,
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use sixbells::{
    runtime::TokioRuntime,
    storage::Identity,
    transport::{
        BoxFuture, Caller, Kind, Lane, Message, Peer, Service, Transport,
        memory::MemoryNetwork,
        tcp::{NodeOptions, TcpTransport},
    },
};

#[derive(Default)]
struct CountsAdmissions(AtomicU32);

impl Service for CountsAdmissions {
    fn serve(&self, request: Message, _remaining: Duration) -> BoxFuture<'static, Message> {
        Box::pin(ready(Message { kind: Kind::Reply, ..request }))
    }

    fn admit(&self, _caller: Caller) -> BoxFuture<'static, Result<(), sixbells::CodedError>> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Box::pin(ready(Ok(())))
    }
}

/// Sends three requests to node 2 at `addr`, and returns how often its `service` admitted a caller.
async fn count_admissions(caller: &dyn Transport, addr: &str, service: &CountsAdmissions) -> u32 {
    let peer = Peer { addr: addr.into(), node: Some(2), disk: None };
    for _ in 0..3 {
        let request = Message { kind: Kind::Status, request: 0, body: Bytes::new() };
        caller.call(0, &peer, Lane::Client, request, Duration::from_secs(30)).await.unwrap();
    }
    service.0.load(Ordering::Relaxed)
}

#[tokio::test]
async fn tcp_admits_a_caller_once_per_connection() {
    let node = TcpTransport::node(NodeOptions {
        cluster: "bank".into(),
        node: 2,
        disk: 7,
        listen: "127.0.0.1:0".into(),
        connections_max: 10,
        client_frame_bytes_max: 1 << 10,
        routes: BTreeMap::new(),
    });
    let service = Arc::new(CountsAdmissions::default());
    node.listen(service.clone()).await.unwrap();

    let addr = node.local_addr().unwrap().to_string();
    assert_eq!(count_admissions(&TcpTransport::client("bank".into()), &addr, &service).await, 1);
}

#[tokio::test(start_paused = true)]
async fn memory_network_admits_a_caller_once_per_listener() {
    let network = MemoryNetwork::default();
    let caller = network.client::<TokioRuntime>("client", "bank");
    let identity = Identity { cluster: "bank".into(), node: 2, disk: 7, engine: "wal".into() };

    for _restart in 0..2 {
        let node = network.node::<TokioRuntime>("n2", &identity);
        let service = Arc::new(CountsAdmissions::default());
        node.listen(service.clone()).await.unwrap();

        assert_eq!(count_admissions(&*caller, "n2", &service).await, 1);
        node.close();
    }
}
