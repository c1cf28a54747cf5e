//! Scenarios that measure the client and the TCP transport in isolation, against stub servers.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::Context;
use bytes::Bytes;
use futures_util::future::try_join_all;
use sixbells::{
    Client, ClientConfig, Error, StartError,
    runtime::TokioRuntime,
    transport::{
        BoxFuture, Kind, Lane, Message, Peer, RpcError, Service, Transport,
        tcp::{NodeOptions, TcpTransport},
    },
};
use sixbells_gauge::{Values, ValuesHandle};
use tokio::runtime::Builder;

use crate::{
    measured,
    nodes::{CONCURRENCY, KEYS, VALUE_BYTES, WRITES, value},
};

pub(crate) const CALLS: u64 = 6_400;

/// The reply to a successful write: two variant indexes, a length, and the response `Put(true)`.
const PUT_REPLY: &[u8] = b"\0\0\0\0\0\0\0\0\x0e\0\0\0\0\0\0\0\xff6BMP\xff\xff\xff\x81\xa3Put\xc3";

/// A stub leader that replies immediately: first with a new session, then with successful writes.
#[derive(Debug, Default)]
struct StubLeader(AtomicBool);

impl Transport for StubLeader {
    fn call<'a>(
        &'a self,
        _cluster: u64,
        _to: &'a Peer,
        _lane: Lane,
        request: Message,
        _timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, RpcError>> {
        if request.kind == Kind::Status {
            // A status in protocol version 19, from a cluster that uses MessagePack.
            let mut status = [0; 126];
            status[97] = 1;
            let (body, request) = (Bytes::copy_from_slice(&status), request.request | 19 << 16);
            return Box::pin(std::future::ready(Ok(Message { kind: Kind::Reply, request, body })));
        }
        let body: &'static [u8] = match self.0.swap(true, Ordering::Relaxed) {
            false => &[0, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0],
            true => PUT_REPLY,
        };
        let reply = Message { kind: Kind::Reply, body: Bytes::from_static(body), ..request };
        Box::pin(std::future::ready(Ok(reply)))
    }

    fn listen(&self, _service: Arc<dyn Service>) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn close(&self) {}
}

/// Measures the client-side cost of a write.
pub(crate) fn client() -> anyhow::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let (leader, config) = (Arc::new(StubLeader::default()), ClientConfig::default());
    let client = Client::<Values>::with_transport::<TokioRuntime>(leader, ["leader"], config)?;
    let client = ValuesHandle::from(client);
    runtime.block_on(client.put(0, value()).into_future())?;
    let mut result = Ok(());
    measured(&mut || {
        result = runtime.block_on(async {
            for n in 0..WRITES {
                client.put(n % KEYS, value()).await?;
            }
            Ok::<_, Error>(())
        });
    });
    Ok(result?)
}

/// Replies with the request's body.
struct Echo;

impl Service for Echo {
    fn is_batchable(&self, _kind: Kind) -> bool {
        true
    }

    fn serve(&self, request: Message, _remaining: Duration) -> BoxFuture<'static, Message> {
        Box::pin(std::future::ready(Message { kind: Kind::Reply, ..request }))
    }
}

/// Measures round trips, each of which writes and reads two frames. Sending 64 at a time on one
/// connection makes framing, rather than socket overhead, the dominant cost.
pub(crate) fn frames() -> anyhow::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let server = TcpTransport::node(NodeOptions {
        cluster: "sixbells".into(),
        node: 1,
        disk: 1,
        listen: "127.0.0.1:0".into(),
        connections_max: 10,
        client_frame_bytes_max: 1 << 20,
        routes: BTreeMap::new(),
    });
    runtime.block_on(server.listen(Arc::new(Echo)))?;
    let addr = server.local_addr().context("the server is not listening")?.to_string();
    let peer = Peer { addr, node: Some(1), disk: Some(1) };
    let client = TcpTransport::client("sixbells".into());
    let request =
        Message { kind: Kind::Propose, request: 7, body: Bytes::from_static(&[7; VALUE_BYTES]) };
    let call = || client.call(0, &peer, Lane::Client, request.clone(), Duration::from_mins(1));
    runtime.block_on(call())?;
    let mut result = Ok(());
    measured(&mut || {
        result = runtime.block_on(async {
            for _ in 0..CALLS / CONCURRENCY {
                try_join_all((0..CONCURRENCY).map(|_| call())).await?;
            }
            Ok(())
        });
    });
    Ok(result.map_err(|error: RpcError| error)?)
}
