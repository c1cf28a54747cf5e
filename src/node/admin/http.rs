//! The admin port's HTTP/1.1 connections: one GET or HEAD request each, served by hyper.
//!
//! The request head is limited to [`HEAD_BYTES_MAX`], and any body is ignored. Paths are not
//! percent-decoded, because no route needs it. Every response with content has a content security
//! policy that forbids third-party scripts and framing.

use std::{io, time::Duration};

use hyper::{
    Method, Request, Response,
    body::Incoming,
    header,
    http::{self, uri::Authority},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{io::AsyncWriteExt, net::TcpStream};

use crate::runtime::{AsyncRuntime, TokioRuntime};

/// The size limit for the request head: the request line and the headers.
const HEAD_BYTES_MAX: usize = 8 << 10;

/// How long a client may take to send its request head, and to close after the response.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; \
    connect-src 'self'; img-src data:; frame-ancestors 'none'; base-uri 'none'; form-action 'none'";

/// The parts of a request that are needed for routing.
pub(super) struct HttpRequest {
    pub(super) path: String,
    /// The query string, without the question mark.
    pub(super) query: String,
    /// The requested host, without its port. Browsers always send it.
    pub(super) host: Option<String>,
}

impl HttpRequest {
    fn new(request: &Request<Incoming>) -> Self {
        Self {
            path: request.uri().path().into(),
            query: request.uri().query().unwrap_or_default().into(),
            host: requested_host(request),
        }
    }
}

/// Returns the host of an absolute target, or else that of the `Host` header. A malformed header
/// yields an empty name, because `None` would skip the check against DNS rebinding.
fn requested_host(request: &Request<Incoming>) -> Option<String> {
    let authority = match request.uri().authority() {
        Some(authority) => Ok(authority.clone()),
        None => Authority::try_from(request.headers().get(header::HOST)?.as_bytes()),
    };
    let host = authority.as_ref().map_or("", Authority::host);
    Some(host.strip_circumfix('[', ']').unwrap_or(host).into())
}

pub(super) struct HttpResponse {
    status: u16,
    content_type: &'static str,
    body: String,
}

impl HttpResponse {
    pub(super) fn new(status: u16, content_type: &'static str, body: String) -> Self {
        Self { status, content_type, body }
    }

    pub(super) fn text(status: u16, body: String) -> Self {
        Self::new(status, "text/plain; charset=utf-8", body)
    }

    pub(super) fn json(body: String) -> Self {
        Self::new(200, "application/json", body)
    }

    fn into_hyper(self) -> http::Result<Response<String>> {
        Response::builder()
            .status(self.status)
            .header(header::ALLOW, "GET, HEAD")
            .header(header::CONTENT_TYPE, self.content_type)
            .header(header::CACHE_CONTROL, "no-store")
            .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
            .header(header::REFERRER_POLICY, "no-referrer")
            .header(header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY)
            .body(self.body)
    }
}

/// Serves one request, and closes the connection.
pub(super) async fn serve<F: Future<Output = HttpResponse>>(
    mut stream: TcpStream,
    handler: impl Fn(HttpRequest) -> F,
) -> io::Result<()> {
    let handler = &handler;
    let service = service_fn(|request| async move {
        let response = match *request.method() {
            Method::GET | Method::HEAD => handler(HttpRequest::new(&request)).await,
            _ => HttpResponse::text(405, "This endpoint is read-only; use GET or HEAD.\n".into()),
        };
        response.into_hyper()
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(READ_TIMEOUT)
        .max_header_size(HEAD_BYTES_MAX)
        .keep_alive(false)
        // A probe such as `nc` may close its side as soon as it has sent the request.
        .half_close(true)
        .title_case_headers(true)
        .serve_connection(TokioIo::new(&mut stream), service);
    // hyper responds to a request that it cannot parse, and then returns the error.
    if let Err(error) = connection.await
        && !error.is_parse()
    {
        return Err(io::Error::other(error));
    }

    // Drain the input. Closing with unread data would reset the connection and lose the response.
    stream.shutdown().await?;
    let mut sink = tokio::io::sink();
    let drain = tokio::io::copy(&mut stream, &mut sink);
    TokioRuntime::timeout(READ_TIMEOUT, drain).await.map_err(io::Error::other)??;
    Ok(())
}
