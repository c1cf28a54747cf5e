//! Tests how long `AdminClient` waits for an operation, against stub nodes.

use std::{assert_matches, collections::BTreeMap, future::pending, sync::Arc, time::Duration};

use sixbells::{
    AdminClient, Error,
    runtime::{AsyncRuntime, TokioRuntime},
    transport::{
        BoxFuture, Kind, Message, Service, Transport,
        tcp::{NodeOptions, TcpTransport},
    },
};
use tokio::sync::Semaphore;

struct Stub<F>(F);

impl<F> Service for Stub<F>
where
    F: Fn(Kind) -> BoxFuture<'static, ()> + Send + Sync + 'static,
{
    fn serve(&self, request: Message, _remaining: Duration) -> BoxFuture<'static, Message> {
        const OK: &[u8] = &[0; 4];
        let delay = self.0(request.kind);
        Box::pin(async move {
            delay.await;
            Message { kind: Kind::Reply, body: OK.into(), ..request }
        })
    }
}

/// Starts a node that replies to each request once the future from `delay` completes.
async fn start_stub(
    delay: impl Fn(Kind) -> BoxFuture<'static, ()> + Send + Sync + 'static,
) -> (TcpTransport, AdminClient) {
    let server = TcpTransport::node(NodeOptions {
        cluster: "stub".into(),
        node: 1,
        disk: 1,
        listen: "127.0.0.1:0".into(),
        connections_max: 10,
        client_frame_bytes_max: 1 << 20,
        routes: BTreeMap::new(),
    });
    server.listen(Arc::new(Stub(delay))).await.unwrap();
    let admin = AdminClient::connect([server.local_addr().unwrap().to_string()], "stub").unwrap();
    (server, admin)
}

#[tokio::test]
async fn operation_is_abandoned_if_its_node_hangs() {
    let (_server, admin) = start_stub(|kind| {
        if kind == Kind::Admin {
            // Nothing depends on the socket from here on, so the timers may run ahead.
            tokio::time::pause();
        }
        Box::pin(pending())
    })
    .await;

    let result = TokioRuntime::timeout(Duration::from_mins(2), admin.snapshot()).await;
    assert_matches!(result, Ok(Err(Error::Unknown(_))));
}

#[tokio::test]
async fn operation_is_awaited_while_its_node_responds() {
    let probes = Arc::new(Semaphore::new(0));
    let (_server, admin) = start_stub(move |kind| {
        let probes = probes.clone();
        Box::pin(async move {
            match kind {
                Kind::Admin => drop(probes.acquire_many(2).await),
                _ => probes.add_permits(1),
            }
        })
    })
    .await;

    assert_eq!(admin.snapshot().await, Ok(()));
}
