//! Tests rejected handshakes over TCP. The caller receives an error code.

use std::{collections::BTreeMap, future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use sixbells::{
    CodedError, ErrorCode,
    transport::{
        BoxFuture, Caller, Kind, Lane, Message, Peer, RpcError, Service, Transport,
        tcp::{NodeOptions, TcpTransport},
    },
};

use crate::support::free_ports;

/// Echoes every request, or rejects every handshake with the given error.
struct StubService(Option<CodedError>);

impl Service for StubService {
    fn serve(&self, request: Message, _remaining: Duration) -> BoxFuture<'static, Message> {
        Box::pin(ready(Message { kind: Kind::Reply, ..request }))
    }

    fn admit(&self, _caller: Caller) -> BoxFuture<'static, Result<(), CodedError>> {
        Box::pin(ready(self.0.clone().map_or(Ok(()), Err)))
    }
}

/// Starts node 2 of the cluster `bank`, with disk ID 7 and a limit of one client connection.
async fn start_node(service: StubService) -> (TcpTransport, Peer) {
    let node = TcpTransport::node(NodeOptions {
        cluster: "bank".into(),
        node: 2,
        disk: 7,
        listen: "127.0.0.1:0".into(),
        connections_max: 1,
        client_frame_bytes_max: 1 << 10,
        routes: BTreeMap::new(),
    });
    node.listen(Arc::new(service)).await.unwrap();
    let addr = node.local_addr().unwrap().to_string();
    (node, Peer { addr, node: Some(2), disk: Some(7) })
}

async fn call(from: &TcpTransport, to: &Peer) -> Result<Message, RpcError> {
    let request = Message { kind: Kind::Status, request: 0, body: Bytes::new() };
    from.call(0, to, Lane::Client, request, Duration::from_secs(30)).await
}

#[tokio::test]
async fn rejection_has_error_code() {
    let (node, peer) = start_node(StubService(None)).await;
    let first = TcpTransport::client("bank".into());
    call(&first, &peer).await.unwrap();

    let cases = [
        ("shop", peer.clone(), ErrorCode::OtherClusterName),
        ("bank", Peer { node: Some(3), ..peer.clone() }, ErrorCode::OtherNode),
        ("bank", Peer { disk: Some(8), ..peer.clone() }, ErrorCode::OtherDisk),
        ("bank", peer.clone(), ErrorCode::Full),
        ("bank", Peer { addr: free_ports(1).remove(0), ..peer.clone() }, ErrorCode::NotListening),
    ];

    for (cluster, to, code) in cases {
        let failed = call(&TcpTransport::client(cluster.into()), &to).await.unwrap_err();
        assert_eq!(failed.code, code, "{failed}");
    }

    let codes: Vec<ErrorCode> = node.warnings().iter().map(|warning| warning.code).collect();
    assert_eq!(codes, [ErrorCode::Full], "the node warns that it is rejecting clients");
}

/// If the message text could override the code, forced recovery might consider a live member lost.
#[tokio::test]
async fn error_code_takes_precedence_over_message() {
    let cases = [
        (ErrorCode::Removed.with_message("thinks that its data was lost"), ErrorCode::Removed),
        (ErrorCode::Unknown.with_message("says that nobody listens"), ErrorCode::Refused),
    ];
    for (refusal, code) in cases {
        let (_node, to) = start_node(StubService(Some(refusal))).await;
        let failed = call(&TcpTransport::client("bank".into()), &to).await.unwrap_err();
        assert_eq!(failed.code, code, "{failed}");
    }
}
