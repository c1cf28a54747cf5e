//! Measures calls in JSON over HTTP/1.1: sixbells' `Api` under axum, and etcd's gateway.
//!
//! Each caller has its own connection. The callers first write 128-byte values for the time of a
//! sample, and then read them for as long.

use anyhow::Context;
use http::{HeaderValue, Request, header};
use http_body_util::BodyExt;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use super::{
    Options,
    load::{self, Caller},
    system::Cluster,
    table::{Column, Combine, Errors, Sample},
};

pub(super) const COLUMNS: &[Column] = &[
    Column { heading: "Writes/s", decimals: 0, combine: Combine::Median },
    Column { heading: "CPU time per write, µs", decimals: 0, combine: Combine::Median },
    Column { heading: "Reads/s", decimals: 0, combine: Combine::Median },
    Column { heading: "CPU time per read, µs", decimals: 0, combine: Combine::Median },
];

/// Few enough that even a lone caller writes them all, so that each read finds a value.
const KEYS: u64 = 1_000;

type BuildRequest = fn(&str) -> http::Result<Request<String>>;

struct Connection {
    sender: SendRequest<String>,
    build: BuildRequest,
}

impl Connection {
    async fn open(addr: &str, build: BuildRequest) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(addr).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(Self { sender, build })
    }
}

impl Caller for Connection {
    async fn call(&mut self, number: u64) -> anyhow::Result<()> {
        let mut request = (self.build)(&format!("key{}", number % KEYS))?;
        request.headers_mut().insert(header::HOST, HeaderValue::from_static("localhost"));
        self.sender.ready().await?;
        let (head, body) = self.sender.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        anyhow::ensure!(head.status.is_success(), "{}: {}", head.status, body.escape_ascii());
        Ok(())
    }
}

pub(super) async fn measure<C: Cluster>(
    cluster: &mut C,
    count: usize,
    options: &Options,
) -> anyhow::Result<Sample> {
    let leader = cluster.wait_for_leader().await?;
    let write: BuildRequest = |key| C::http_write(key, &"x".repeat(crate::VALUE_BYTES));

    let mut figures = Vec::new();
    for build in [write, C::http_read] {
        let mut connections = Vec::new();
        for number in options.placement.numbers(leader).take(count) {
            let addr = cluster.http_addr(number);
            connections.push(Connection::open(addr, build).await.context(addr.to_owned())?);
        }
        let work = load::run(connections, options.sample_time());
        figures.extend(load::measure(cluster, work).await?);
    }
    Ok(Sample { figures, errors: Errors::default() })
}
