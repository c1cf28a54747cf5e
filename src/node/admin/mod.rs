//! The read-only HTTP admin endpoint for operators, health probes and Prometheus.
//!
//! | Path | Response |
//! |---|---|
//! | `/` | The status page |
//! | `/livez` | Liveness, which does not depend on other nodes |
//! | `/readyz` | Readiness to serve requests, with the individual checks |
//! | `/metrics` | Metrics in the Prometheus text format |
//! | `/status` | The node's status as JSON |
//! | `/why` | The cluster diagnosis as text, or as JSON with `?json` |
//! | `/trace?ID` | The timeline of one request |
//!
//! The server runs on its own thread, so HTTP load cannot stall the node.
//!
//! It has no encryption or authentication, and is meant for loopback or a trusted network. To
//! prevent DNS rebinding, all paths except probes and metrics reject a `Host` header that is not in
//! [`AllowedHosts`] or the membership.

mod http;

use std::{
    collections::{BTreeSet, VecDeque},
    net::IpAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::{net::TcpListener, task::JoinHandle};

use self::http::{HttpRequest, HttpResponse};
use crate::{
    config::address::host,
    config::address::is_loopback,
    error::StartError,
    node::executor::NodeRuntime,
    runtime::{
        AsyncRuntime, BoxFuture, Runtime, Stopwatch, TokioRuntime, shard_span::ShardSpan,
        spawn_joinable, yield_thread,
    },
    status::{health::Health, trace::Trace},
    telemetry::trace_context,
    why::Why,
};

/// The maximum number of open connections. Beyond this, the oldest one is closed.
const CONNECTIONS_MAX: usize = 64;

/// The time limit for a whole request, including its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The data that the admin endpoint reads from a node, in either strong or eventual mode.
pub(crate) trait AdminSource: Send + Sync + 'static {
    /// Runs the liveness checks for `/livez`.
    fn liveness(&self) -> Health;
    /// Runs the readiness checks for `/readyz`.
    fn readiness(&self) -> Health;
    /// Renders the metrics in the Prometheus text format.
    fn metrics(&self) -> String;
    fn status_json(&self) -> String;
    /// Returns the members' addresses, as `host:port`.
    fn member_addrs(&self) -> Vec<String>;
    /// Diagnoses the whole cluster. A `Why` lists the problems found and their remedies.
    fn diagnose(&self) -> BoxFuture<'_, Why>;
    /// Returns the timeline of a request, or `None` in eventual mode, which records no traces.
    fn trace(&self, _request_id: u128) -> Option<BoxFuture<'_, Trace>> {
        None
    }
}

/// The allow-list for the `Host` header. IP addresses and `localhost` are always allowed, because
/// an attacker's site cannot rebind them.
#[derive(Clone, Debug, Default)]
pub(crate) struct AllowedHosts(BTreeSet<String>);

impl AllowedHosts {
    /// Builds the list from addresses, ignoring any ports.
    pub(crate) fn new<'a>(addrs: impl IntoIterator<Item = &'a String>) -> Self {
        Self(addrs.into_iter().map(|addr| normalize_host(host(addr))).collect())
    }

    fn allows(&self, name: &str) -> bool {
        let name = normalize_host(name);
        name.parse::<IpAddr>().is_ok() || name == "localhost" || self.0.contains(&name)
    }
}

/// Normalizes a host name: lowercase, without a trailing dot.
fn normalize_host(name: &str) -> String {
    name.trim_suffix('.').to_ascii_lowercase()
}

/// Binds the listener. Startup does this early, so that it fails before changing anything on disk.
pub(crate) fn bind(addr: String, hosts: AllowedHosts) -> Result<AdminListener, StartError> {
    if !is_loopback(&addr) {
        tracing::warn!(
            "the admin endpoint is unauthenticated: anyone who can reach {addr} can \
             read this node's status and metrics"
        );
    }
    let bound = std::net::TcpListener::bind(&addr).and_then(|listener| {
        listener.set_nonblocking(true)?;
        Ok(listener)
    });
    bound
        .map(|bound| AdminListener(bound, hosts))
        .map_err(|source| StartError::Bind { addr, source })
}

/// A bound listener that is not serving yet, and its allowed host names.
pub(crate) struct AdminListener(std::net::TcpListener, AllowedHosts);

/// A running admin server. Dropping it releases the port shortly afterwards.
pub(crate) struct AdminServer {
    accept_task: JoinHandle<()>,
    _threads: NodeRuntime,
}

impl AdminServer {
    /// Stops the server, and waits up to a second until its port is free.
    pub(crate) async fn close(self) {
        self.accept_task.abort();
        // Wait in real time, because a test may have paused the caller's clock.
        let wait = move || {
            let started = Stopwatch::start();
            while !self.accept_task.is_finished() && started.elapsed_secs() < 1.0 {
                yield_thread();
            }
        };
        drop(TokioRuntime::blocking(wait).await);
    }
}

/// Starts the server, which runs until the result is dropped. It does not keep the node alive.
pub(crate) async fn serve(
    AdminListener(listener, hosts): AdminListener,
    node: Weak<dyn AdminSource>,
) -> Result<AdminServer, StartError> {
    // One worker thread is enough for probes and scrapes.
    let (accept_task, threads) = NodeRuntime::launch(1, ShardSpan::default(), async move || {
        let listener = TcpListener::from_std(listener);
        let listener = listener.map_err(|error| StartError::io("serve HTTP", error))?;
        Ok(spawn_joinable::<TokioRuntime, _>(accept_loop(listener, Arc::new(hosts), node)))
    })
    .await?;
    Ok(AdminServer { accept_task, _threads: threads })
}

/// Accepts connections, and serves each in its own task.
async fn accept_loop(listener: TcpListener, hosts: Arc<AllowedHosts>, node: Weak<dyn AdminSource>) {
    let mut connections = VecDeque::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // Back off, because errors such as running out of file descriptors may persist.
            TokioRuntime::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let node = node.clone();
        let hosts = hosts.clone();
        connections.push_back(spawn_joinable::<TokioRuntime, _>(async move {
            let served = http::serve(stream, |request| handle_request(&node, &hosts, request));
            // A slow or disconnected client simply gets no response.
            let _ = TokioRuntime::timeout(REQUEST_TIMEOUT, served).await;
        }));
        // Evict the oldest connection, so that idle clients cannot lock out health probes.
        connections.retain(|connection| !JoinHandle::is_finished(connection));
        if connections.len() > CONNECTIONS_MAX
            && let Some(oldest) = connections.pop_front()
        {
            JoinHandle::abort(&oldest);
        }
    }
}

/// Runs `read` on a blocking thread, so that waiting for the state lock does not delay other
/// probes. Returns `None` if it panics.
async fn read_blocking<T: Send + 'static>(
    node: &Arc<dyn AdminSource>,
    read: impl FnOnce(&dyn AdminSource) -> T + Send + 'static,
) -> Option<T> {
    let node = node.clone();
    TokioRuntime::blocking(move || read(&*node)).await.ok()
}

/// Checks the `Host` header, and routes the request by its path.
async fn handle_request(
    node: &Weak<dyn AdminSource>,
    hosts: &AllowedHosts,
    HttpRequest { path, query, host }: HttpRequest,
) -> HttpResponse {
    let Some(node) = &node.upgrade() else {
        return HttpResponse::text(503, "The node was shut down.\n".into());
    };
    let panicked = || HttpResponse::text(500, "Internal error; see the node's log.\n".into());
    let health_response = |health: Health| {
        let status = if health.is_ok() { 200 } else { 503 };
        HttpResponse::text(status, health.to_string())
    };

    let is_allowed =
        |host| hosts.allows(host) || AllowedHosts::new(&node.member_addrs()).allows(host);
    if !matches!(path.as_str(), "/livez" | "/readyz" | "/metrics")
        && !host.as_deref().is_none_or(is_allowed)
    {
        return HttpResponse::text(
            421,
            "Unknown host name; the request was rejected to prevent DNS rebinding. Use the node's \
             IP address, or allow this name with `Builder::admin_name`.\n"
                .into(),
        );
    }

    // Many clients cannot send a parameter without a value, and write `json=` or `json=1`.
    let wants_json = query == "json" || query.starts_with("json=");
    match path.as_str() {
        "/" => HttpResponse::new(200, "text/html; charset=utf-8", include_str!("page.html").into()),
        "/page.css" => {
            HttpResponse::new(200, "text/css; charset=utf-8", include_str!("page.css").into())
        }
        "/page.js" => {
            HttpResponse::new(200, "text/javascript; charset=utf-8", include_str!("page.js").into())
        }
        "/livez" => health_response(node.liveness()),
        "/readyz" => read_blocking(node, |node| node.readiness())
            .await
            .map_or_else(panicked, health_response),
        "/metrics" => {
            let content_type = "text/plain; version=0.0.4; charset=utf-8";
            let metrics = read_blocking(node, |node| node.metrics()).await;
            metrics.map_or_else(panicked, |metrics| HttpResponse::new(200, content_type, metrics))
        }
        "/status" => read_blocking(node, |node| node.status_json())
            .await
            .map_or_else(panicked, HttpResponse::json),
        "/why" if wants_json => HttpResponse::json(to_json(&node.diagnose().await)),
        "/why" => HttpResponse::text(200, node.diagnose().await.to_string()),
        "/trace" => match trace_context::parse_request_id(&query) {
            None => HttpResponse::text(
                400,
                "Missing or invalid request ID. Example: /trace?4bf92f3577b34da6a3ce929d0e0e4736\n"
                    .into(),
            ),
            Some(request_id) => match node.trace(request_id) {
                Some(trace) => HttpResponse::text(200, trace.await.to_string()),
                None => HttpResponse::text(
                    404,
                    "This node is in eventual mode, which does not record traces.\n".into(),
                ),
            },
        },
        _ => HttpResponse::text(
            404,
            "Not found. Available paths: /, /livez, /readyz, /metrics, /status, /why, /trace?ID\n"
                .into(),
        ),
    }
}

/// Serializes `value`, or returns a JSON object with an `error` key if that fails.
pub(crate) fn to_json<T: serde::Serialize>(value: &T) -> String {
    serde_json::to_string(value)
        .unwrap_or_else(|error| format!("{{\"error\": {:?}}}", error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowed_hosts_are_normalized() {
        let hosts =
            AllowedHosts::new(&["Bank-0.bank:7001".to_owned(), "status.example".to_owned()]);
        for known in
            ["bank-0.bank", "BANK-0.bank.", "status.example", "localhost", "::1", "10.0.0.9"]
        {
            assert!(hosts.allows(known), "{known}");
        }
        for foreign in ["", "bank-0", "evil.example", "bank-0.bank.evil.example", "10.0.0.9.evil"] {
            assert!(!hosts.allows(foreign), "{foreign}");
        }
    }
}
