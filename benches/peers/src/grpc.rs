//! A minimal gRPC client, without retries, TLS or compression.
//!
//! Concurrent calls share one HTTP/2 connection, and by default each times out after [`CALL_MAX`].
//! If the connection fails, the next call reconnects.

use std::{sync::Arc, time::Duration};

use anyhow::Context;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::{
    RecvStream, SendStream,
    client::{ResponseFuture, SendRequest},
};
use http::{HeaderMap, Request};
use prost::Message;
use tokio::{net::TcpStream, sync::Mutex, time::timeout};

/// The call timeout, which matches the deadline of the sixbells client.
const CALL_MAX: Duration = Duration::from_secs(20);

/// The timeout for establishing a TCP connection.
const CONNECT_MAX: Duration = Duration::from_secs(1);

/// The flow-control window, which is large enough never to delay a response.
const WINDOW_BYTES: u32 = 8 << 20;

/// The size of gRPC's message prefix: a compression flag and a length.
const PREFIX_BYTES: usize = 5;

/// A lazily opened connection to one address. Clones share it.
#[derive(Clone)]
pub(crate) struct Channel {
    addr: String,
    sender: Arc<Mutex<Option<SendRequest<Bytes>>>>,
}

impl Channel {
    pub(crate) fn new(addr: String) -> Self {
        Self { addr, sender: Arc::default() }
    }

    /// Calls a method by its path, such as `/etcdserverpb.KV/Put`.
    pub(crate) async fn call<A: Message + Default>(
        &self,
        path: &str,
        message: &impl Message,
    ) -> anyhow::Result<A> {
        let outcome = timeout(CALL_MAX, self.attempt(path, message)).await;
        self.conclude(outcome.context("the request timed out").flatten()).await
    }

    /// Like [`call`](Self::call), for a method that blocks, such as `Lock`.
    pub(crate) async fn call_without_timeout<A: Message + Default>(
        &self,
        path: &str,
        message: &impl Message,
    ) -> anyhow::Result<A> {
        self.conclude(self.attempt(path, message).await).await
    }

    /// Calls a streaming method, and sends all of `messages`.
    pub(crate) async fn stream(
        &self,
        path: &str,
        messages: impl Iterator<Item = impl Message>,
    ) -> anyhow::Result<Stream> {
        let (response, mut requests) = self.open(path).await?;
        for message in messages {
            requests.send_data(framed(&message), false)?;
        }
        let responses = response.await?.into_body();
        Ok(Stream { _requests: requests, responses, buffer: BytesMut::new() })
    }

    /// Decodes a response, or discards the connection if it has failed.
    async fn conclude<A: Message + Default>(
        &self,
        outcome: anyhow::Result<Answer>,
    ) -> anyhow::Result<A> {
        match outcome {
            Ok(Answer::Message(response)) => Ok(A::decode(response)?),
            Ok(Answer::Refusal(status)) => anyhow::bail!("gRPC status {status}"),
            Err(error) => {
                *self.sender.lock().await = None;
                Err(error)
            }
        }
    }

    async fn attempt(&self, path: &str, message: &impl Message) -> anyhow::Result<Answer> {
        let (response, mut body) = self.open(path).await?;
        body.send_data(framed(message), true)?;
        let (head, body) = response.await?.into_parts();
        answer(&head.headers, body).await
    }

    async fn open(&self, path: &str) -> anyhow::Result<(ResponseFuture, SendStream<Bytes>)> {
        let request = Request::post(format!("http://{}{path}", self.addr))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        let mut sender = self.sender().await?.ready().await?;
        Ok(sender.send_request(request, false)?)
    }

    async fn sender(&self) -> anyhow::Result<SendRequest<Bytes>> {
        let mut sender = self.sender.lock().await;
        if let Some(sender) = &*sender {
            return Ok(sender.clone());
        }
        let stream = timeout(CONNECT_MAX, TcpStream::connect(&self.addr)).await??;
        stream.set_nodelay(true)?;
        let (new_sender, connection) = h2::client::Builder::new()
            .initial_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .handshake(stream)
            .await?;
        // The task exits when the last sender is dropped. Errors surface in the individual calls.
        tokio::spawn(async move { drop(connection.await) });
        Ok(sender.insert(new_sender).clone())
    }
}

/// The responses to a streaming call.
pub(crate) struct Stream {
    /// Keeps the sending half of the call open.
    _requests: SendStream<Bytes>,
    responses: RecvStream,
    buffer: BytesMut,
}

impl Stream {
    /// Waits for the next message. Fails if the server ends the stream.
    pub(crate) async fn next<A: Message + Default>(&mut self) -> anyhow::Result<A> {
        let mut prefix = self.read(PREFIX_BYTES).await?;
        let _compression_flag = prefix.get_u8();
        let length = prefix.get_u32().try_into()?;
        Ok(A::decode(self.read(length).await?)?)
    }

    async fn read(&mut self, length: usize) -> anyhow::Result<BytesMut> {
        while self.buffer.len() < length {
            let chunk = self.responses.data().await.context("the server ended the stream")??;
            self.responses.flow_control().release_capacity(chunk.len())?;
            self.buffer.extend_from_slice(&chunk);
        }
        Ok(self.buffer.split_to(length))
    }
}

enum Answer {
    Message(Bytes),
    /// The server returned an error status. The connection is still usable.
    Refusal(String),
}

fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + length);
    frame.put_u8(0);
    // Benchmark requests are far smaller than 4 GiB.
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    frame.put_slice(&message.encode_to_vec());
    frame.freeze()
}

async fn answer(headers: &HeaderMap, mut body: RecvStream) -> anyhow::Result<Answer> {
    let mut payload = BytesMut::new();
    while let Some(chunk) = body.data().await {
        let chunk = chunk?;
        body.flow_control().release_capacity(chunk.len())?;
        payload.extend_from_slice(&chunk);
    }
    // A response without a message carries its status in the headers instead of the trailers.
    let trailers = body.trailers().await?.unwrap_or_default();
    let header = |name| trailers.get(name).or_else(|| headers.get(name));
    let status = header("grpc-status").context("the response has no gRPC status")?.to_str()?;
    if status != "0" {
        let message = header("grpc-message").and_then(|value| value.to_str().ok()).unwrap_or("");
        return Ok(Answer::Refusal(format!("{status}: {message}")));
    }
    anyhow::ensure!(payload.len() >= PREFIX_BYTES, "truncated response of {} bytes", payload.len());
    payload.advance(PREFIX_BYTES);
    Ok(Answer::Message(payload.freeze()))
}
