//! Discovers and caches the encoding that the cluster uses for commands and queries.
//!
//! A command is only ever sent in the cluster's encoding (bincode or MessagePack), so the client
//! fetches a node's status before its first request. The command has not been sent at that point,
//! so an error during discovery never means an unknown outcome. Concurrent first requests share
//! one discovery, so that a service that restarts under traffic does not multiply that traffic.
//!
//! The status also reports the application version (`release` in the API) that all members support.
//! A client with a newer version first has the cluster *downgrade* each command: re-encode it with
//! the oldest member's types. The command is rejected if that loses information.

use std::{
    sync::atomic::{AtomicU8, AtomicU32, Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, future::Shared};
use tokio::sync::oneshot;

use super::{
    backend::ClientCore,
    discovery::is_empty_node,
    request::{ClientRequest, RouteTarget, eventual_status_request, status_request},
    retry_loop::TIMEOUT_PREFIX,
};
use crate::{
    admission::check_size,
    config::mode::Mode,
    encoding::payload::{Encoding, Payload, downgrade::DowngradedCommand},
    error::{Error, ErrorCode},
    runtime::{Instant, Runtime, spawn, sync::Mutex},
    transport::rpc,
    types::ids::random_request_id,
};

/// The cluster's encoding, and its agreed application version at the time of discovery.
#[derive(Debug, Default)]
pub(super) struct EncodingCache {
    /// 0 until the encoding is known, then 1 for bincode or 2 for MessagePack.
    encoding: AtomicU8,
    app_version: AtomicU32,
    pending: Mutex<Option<PendingDiscovery>>,
}

impl EncodingCache {
    fn get(&self) -> Option<Encoding> {
        match self.encoding.load(Ordering::Relaxed) {
            0 => None,
            1 => Some(Encoding::Bincode),
            _ => Some(Encoding::MessagePack),
        }
    }

    pub(super) fn set(&self, encoding: Encoding) {
        let tag = match encoding {
            Encoding::Bincode => 1,
            Encoding::MessagePack => 2,
        };
        self.encoding.store(tag, Ordering::Relaxed);
    }
}

type Discovery = oneshot::Receiver<Result<Option<Encoding>, Error>>;

/// A discovery that requests can join. It runs to completion even if they are all cancelled.
#[derive(Debug)]
struct PendingDiscovery {
    result: Shared<Discovery>,
    /// Its deadline, as the client's uptime.
    ends_at: Duration,
}

impl<R: Runtime> ClientCore<R> {
    /// Encodes a command for this cluster. Discovers the encoding on first use, and downgrades the
    /// command if the cluster runs an older application version.
    pub(super) async fn encode_command(
        &self,
        command: &dyn Payload,
        deadline: R::Instant,
    ) -> Result<Bytes, Error> {
        let encoding = match self.encoding.get() {
            Some(encoding) => encoding,
            // Discovery is rare, so box it to keep every command's future small.
            None => Box::pin(self.ensure_encoding(deadline)).await?,
        };
        let encoded = self.encode_payload(command, encoding)?;
        // A command needs no downgrade if the cluster already runs its application version.
        // Downgrading is supported only with MessagePack in strong mode.
        if command.app_version() <= self.encoding.app_version.load(Ordering::Relaxed)
            || encoding == Encoding::Bincode
            || self.config.mode == Mode::Eventual
        {
            return Ok(encoded);
        }
        // At discovery, the cluster ran an older application version than this client.
        Box::pin(self.downgrade_command(encoded, deadline)).await?.into_replacement_for(command)
    }

    /// Has the cluster re-encode a command with the types of its oldest member.
    async fn downgrade_command(
        &self,
        command: Bytes,
        deadline: R::Instant,
    ) -> Result<DowngradedCommand, Error> {
        let reencode = rpc::Reencode { command, local: false };
        let request =
            ClientRequest::from_rpc(reencode, random_request_id::<R>(), RouteTarget::Leader);

        match self.call_with_retry(&request, deadline).await {
            // Re-encoding executes nothing, so the command's outcome is not in doubt.
            Err(Error::Unknown(reason)) => Err(Error::Unavailable(reason)),
            result => result,
        }
    }

    /// Encodes a query for this cluster.
    pub(super) async fn encode_query(
        &self,
        query: &dyn Payload,
        deadline: R::Instant,
    ) -> Result<Bytes, Error> {
        let encoding = match self.encoding.get() {
            Some(encoding) => encoding,
            // Unlike a command, a query need not wait for the cluster to choose an encoding,
            // because nodes accept MessagePack queries before then.
            None => {
                Box::pin(self.await_discovery(deadline)).await?.unwrap_or(Encoding::MessagePack)
            }
        };
        self.encode_payload(query, encoding)
    }

    /// Encodes a command or query, and enforces the size limit.
    fn encode_payload(&self, payload: &dyn Payload, encoding: Encoding) -> Result<Bytes, Error> {
        let bytes = payload.encode(encoding).map_err(Error::invalid)?;
        check_size("request", bytes.len(), self.config.command_bytes_max)?;
        Ok(bytes)
    }

    /// Fetches the cluster's encoding, and makes the cluster choose one if it has none yet.
    async fn ensure_encoding(&self, deadline: R::Instant) -> Result<Encoding, Error> {
        loop {
            if let Some(encoding) = self.await_discovery(deadline).await? {
                return Ok(encoding);
            }
            // A new cluster chooses its encoding when a client opens the first session. Reserve
            // and release a sequence number to trigger that.
            drop(self.reserve_sequence(deadline).await?);
        }
    }

    /// Waits until `deadline` for the result of a shared [`fetch_encoding`](Self::fetch_encoding).
    pub(super) async fn await_discovery(
        &self,
        deadline: R::Instant,
    ) -> Result<Option<Encoding>, Error> {
        let mut last_error = None;
        let mut new_deadline = deadline;
        loop {
            if let Some(encoding) = self.encoding.get() {
                return Ok(Some(encoding));
            }

            let (discovery, ends_at) = self.join_or_start_discovery(new_deadline);
            // A discovery that ends in time reports the cause of its failure, so wait for that. Its
            // runtime may be blocked, however.
            let is_late = ends_at > self.uptime(deadline);
            let limit = if is_late { deadline } else { deadline + self.config.attempt_timeout };
            match R::timeout_at(limit, discovery).await {
                Ok(Ok(Err(error))) if ends_at < self.uptime(deadline) => last_error = Some(error),
                Ok(Ok(result)) => return result,
                // The runtime that ran the discovery has ended. It may be this one.
                Ok(Err(_closed)) if R::Instant::now() < deadline => R::yield_now().await,
                Ok(Err(_)) | Err(_) => {
                    let reason = format!("cluster discovery {TIMEOUT_PREFIX}deadline");
                    let error = last_error.unwrap_or(Error::unavailable(reason));
                    return Err(error.or_code(ErrorCode::Deadline));
                }
            }

            // This request has more time than the failed discovery had. Give the next one a full
            // deadline, because under steady traffic the oldest request is always about to expire.
            new_deadline = deadline.max(R::Instant::now() + self.config.deadline);
        }
    }

    /// Returns the running discovery and when it ends, or starts one that ends at `deadline`.
    fn join_or_start_discovery(&self, deadline: R::Instant) -> (Shared<Discovery>, Duration) {
        let mut pending = self.encoding.pending.lock();
        if let Some(pending) = &*pending
            && pending.result.clone().now_or_never().is_none()
        {
            return (pending.result.clone(), pending.ends_at);
        }

        let (sender, receiver) = oneshot::channel();
        let discovery = receiver.shared();
        let ends_at = self.uptime(deadline);
        *pending = Some(PendingDiscovery { result: discovery.clone(), ends_at });
        drop(pending);

        let core = self.weak_self.upgrade().expect("invariant: a request keeps its client alive");
        spawn::<R>(async move { drop(sender.send(core.fetch_encoding(deadline).await)) });
        (discovery, ends_at)
    }

    /// Returns the first response from any node, with that node's address. If the hedged request
    /// fails on every node, falls back to the retry loop, which also reports the cause.
    async fn first_response<T>(
        &self,
        request: &ClientRequest<'_, T>,
        is_empty: fn(&T) -> bool,
        deadline: R::Instant,
    ) -> Result<(T, String), Error> {
        match self.call_hedged(request, is_empty, deadline).await {
            Some(found) => Ok(found),
            None => self.call_with_retry_and_addr(request, None, deadline).await,
        }
    }

    /// Fetches and caches the cluster's encoding. Returns `None` if the cluster has not chosen one
    /// yet, or runs in the other consistency mode. In strong mode, this also discovers the
    /// cluster's ID and members, and caches its application version.
    async fn fetch_encoding(&self, deadline: R::Instant) -> Result<Option<Encoding>, Error> {
        let cluster_encoding = match self.config.mode {
            Mode::Strong => {
                match self.first_response(&status_request(), is_empty_node, deadline).await {
                    Ok((status, addr)) => {
                        let status = self.discover(addr, status, deadline).await?;
                        self.encoding.app_version.store(status.release, Ordering::Relaxed);
                        Ok(status.encoding)
                    }
                    Err(error) => Err(error),
                }
            }
            Mode::Eventual => {
                let request = eventual_status_request(RouteTarget::AnyNode);
                let status = self.first_response(&request, |_| false, deadline).await;
                status.map(|(status, _)| status.encoding)
            }
        };
        let cluster_encoding = match cluster_encoding {
            Ok(cluster_encoding) => cluster_encoding,
            // The node runs in the other mode. The actual request will report the mismatch.
            Err(Error::Refused(_)) => None,
            // Only a status request was sent, so the caller's request was certainly not executed.
            Err(Error::Unknown(reason)) => return Err(Error::Unavailable(reason)),
            Err(error) => return Err(error),
        };
        cluster_encoding.iter().for_each(|encoding| self.encoding.set(*encoding));
        Ok(cluster_encoding)
    }
}
