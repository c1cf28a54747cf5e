//! A transport wrapper that limits the bandwidth to one node, or adds latency to it.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use sixbells::{
    runtime::{AsyncRuntime, TokioRuntime},
    transport::{Lane, Message, Peer, RpcError},
};

use crate::support::{Call, Hosts, intercept};

/// The settings of the slow link, shared by all clones. Messages use the limited bandwidth one at a
/// time, except for votes and heartbeats, which bypass the limit.
#[derive(Clone, Debug, Default)]
pub(crate) struct SlowLink {
    bandwidth: Arc<Mutex<Option<(String, u64)>>>,
    send_lock: Arc<tokio::sync::Mutex<()>>,
    latency: Arc<Mutex<Option<(String, Duration)>>>,
    has_timeouts: bool,
}

impl SlowLink {
    /// Creates a link whose delays count towards a request's timeout. By default, they do not.
    pub(crate) fn with_timeouts() -> Self {
        Self { has_timeouts: true, ..Self::default() }
    }

    /// Limits traffic to the address `to` to `bytes_per_sec` bytes per second.
    pub(crate) fn set_bandwidth(&self, to: String, bytes_per_sec: u64) {
        *self.bandwidth.lock().unwrap() = Some((to, bytes_per_sec));
    }

    /// Delays every request to the address `to` by `delay`.
    pub(crate) fn set_latency(&self, to: String, delay: Duration) {
        *self.latency.lock().unwrap() = Some((to, delay));
    }

    async fn send(self, call: Call) -> Result<Message, RpcError> {
        let delay = self.delay_request(&call.to, call.lane, &call.request);
        if !self.has_timeouts {
            delay.await;
        } else if TokioRuntime::timeout(call.timeout, delay).await.is_err() {
            return Err(RpcError::lost(&call.to, "timed out"));
        }
        call.send().await
    }

    async fn delay_request(&self, to: &Peer, lane: Lane, request: &Message) {
        let latency = self.latency.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some((_, delay)) = latency.filter(|(addr, _)| *addr == to.addr) {
            TokioRuntime::sleep(delay).await;
        }
        let bandwidth = self.bandwidth.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let bandwidth = bandwidth.filter(|(addr, _)| *addr == to.addr && lane != Lane::Control);
        if let Some((_, bytes_per_sec)) = bandwidth {
            let _guard = self.send_lock.lock().await;
            let delay = Duration::from_secs(request.body.len() as u64)
                / u32::try_from(bytes_per_sec).unwrap();
            TokioRuntime::sleep(delay).await;
        }
    }
}

impl Hosts {
    /// Sends the requests of the nodes that start from now on through `link`.
    pub(crate) fn use_link(&mut self, link: &SlowLink) {
        let link = link.clone();
        self.wrap_transport = Arc::new(move |_, inner| {
            let link = link.clone();
            intercept(inner, move |call| link.clone().send(call))
        });
    }
}
