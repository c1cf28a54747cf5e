//! A minimal HTTP/1.1 server: one GET or HEAD request per connection.
//!
//! That is enough for the status page, health probes and Prometheus. A framework would account for
//! a third of this library's compile cost, and would need the same protection against slow clients
//! and oversized requests.
//!
//! The request head is limited to [`HEAD_BYTES_MAX`], and any body is ignored. Paths are not
//! percent-decoded, because no route needs it. Every response has a content security policy that
//! forbids third-party scripts and framing.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::runtime::{AsyncRuntime, TokioRuntime};

/// The size limit for the request head: the request line and the headers.
const HEAD_BYTES_MAX: usize = 8 << 10;

/// How long a client may take to send its request head, and to close after the response.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

const COMMON_HEADERS: &str = "Connection: close\r\nCache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\n\
    Referrer-Policy: no-referrer\r\nContent-Security-Policy: default-src 'none'; style-src 'self'; script-src 'self'; \
    connect-src 'self'; img-src data:; frame-ancestors 'none'; base-uri 'none'; form-action 'none'\r\n";

/// The parts of a request that are needed for routing.
pub(super) struct HttpRequest<'a> {
    pub(super) path: &'a str,
    /// The query string, without the question mark.
    pub(super) query: &'a str,
    /// The `Host` header without its port. Browsers always send it.
    pub(super) host: Option<&'a str>,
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

    /// Serializes the response. `with_body` is `false` for a HEAD request.
    fn encode(&self, with_body: bool) -> String {
        let Self { status, content_type, body } = self;
        let reason = match status {
            200 => "OK",
            400 => "Bad Request",
            404 => "Not Found",
            405 => "Method Not Allowed",
            421 => "Misdirected Request",
            431 => "Request Header Fields Too Large",
            500 => "Internal Server Error",
            _ => "Service Unavailable",
        };
        let length = body.len();
        let allow = if *status == 405 { "Allow: GET, HEAD\r\n" } else { "" };
        format!(
            "HTTP/1.1 {status} {reason}\r\n{allow}Content-Type: {content_type}\r\nContent-Length: {length}\r\n{COMMON_HEADERS}\r\n{}",
            if with_body { body } else { "" }
        )
    }
}

/// Serves one request, and closes the connection.
pub(super) async fn serve(
    mut stream: TcpStream,
    handler: impl AsyncFnOnce(HttpRequest<'_>) -> HttpResponse,
) -> io::Result<()> {
    let head = TokioRuntime::timeout(READ_TIMEOUT, read_head(&mut stream)).await;
    let head = head.map_err(io::Error::other)??;

    let response = match parse_request(&head) {
        Ok(request) => handler(request).await,
        Err(rejection) => rejection,
    };
    let with_body = head.split(' ').next() != Some("HEAD");
    stream.write_all(response.encode(with_body).as_bytes()).await?;
    stream.shutdown().await?;

    // Drain the input. Closing with unread data would reset the connection and lose the response.
    let drain = async {
        let mut drain = [0; 1_024];
        while stream.read(&mut drain).await? > 0 {}
        Ok(())
    };
    TokioRuntime::timeout(READ_TIMEOUT, drain).await.map_err(io::Error::other)?
}

/// Parses a request head, or returns the response that rejects it.
pub(super) fn parse_request(head: &str) -> Result<HttpRequest<'_>, HttpResponse> {
    if head.len() >= HEAD_BYTES_MAX {
        return Err(HttpResponse::text(431, "The request is too long.\n".into()));
    }

    let mut words = head.split(' ');
    let method = words.next().unwrap_or_default();
    let target = words.next().unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));

    match method {
        "GET" | "HEAD" if path.starts_with('/') => {
            Ok(HttpRequest { path, query, host: parse_host(head) })
        }
        "GET" | "HEAD" => Err(HttpResponse::text(400, "This is not an HTTP request.\n".into())),
        _ if method.is_empty() || !method.bytes().all(|byte| byte.is_ascii_uppercase()) => {
            Err(HttpResponse::text(400, "This is not an HTTP request.\n".into()))
        }
        _ => Err(HttpResponse::text(405, "This endpoint is read-only; use GET or HEAD.\n".into())),
    }
}

/// Extracts the host name or IP address from the `Host` header.
fn parse_host(head: &str) -> Option<&str> {
    let mut headers = head.lines().skip(1).take_while(|line| !line.is_empty());
    let host = headers.find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("host").then_some(value.trim())
    })?;
    Some(match host.strip_prefix('[') {
        Some(address) => address.split(']').next().unwrap_or(address),
        None => host.split(':').next().unwrap_or(host),
    })
}

/// Reads the request line and the headers.
pub(super) async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<String> {
    let mut head = Vec::new();
    while !head.windows(4).any(|end| end == b"\r\n\r\n") && head.len() < HEAD_BYTES_MAX {
        // Stop early for other protocols. A misdirected sixbells client would wait for a response
        // and never finish the head.
        let is_http = head.first().is_none_or(u8::is_ascii_uppercase);
        if !is_http || stream.read_buf(&mut head).await? == 0 {
            break;
        }
    }
    Ok(String::from_utf8_lossy(&head).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_errors_have_their_own_reason_phrases() {
        for (status, expected) in
            [(500, "HTTP/1.1 500 Internal Server Error"), (503, "HTTP/1.1 503 Service Unavailable")]
        {
            let response = HttpResponse::text(status, String::new()).encode(true);
            assert_eq!(response.lines().next(), Some(expected));
        }
    }
}
