//! The endpoints and settings of a link.

use std::{
    fmt,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use super::dns::Resolver;
use crate::{
    transport::{HandshakeInfo, Lane, Peer, Service, encryption::Encryption},
    types::text::printable,
};

/// How long an idle link and its connection stay open.
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);

/// The endpoints and settings of a link.
#[derive(Clone, Debug)]
pub(super) struct LinkTarget {
    pub(super) cluster_name: Arc<str>,
    /// The calling node; `None` for a client.
    pub(super) from: Option<u64>,
    /// Provides the local node's current handshake metadata.
    pub(super) service: Arc<OnceLock<Weak<dyn Service>>>,
    /// The cluster ID that the transport's caller last asked for, or 0.
    pub(super) requested_cluster_id: Arc<AtomicU64>,
    pub(super) to: Peer,
    /// The address to dial: [`Peer::addr`], unless a route overrides it.
    pub(super) dial_addr: String,
    pub(super) lane: Lane,
    pub(super) resolver: Arc<Resolver>,
    pub(super) encryption: Option<Arc<dyn Encryption>>,
    /// [`IDLE_TIMEOUT`], unless a test overrides it.
    pub(super) idle_timeout: Duration,
}

impl LinkTarget {
    pub(super) fn new(
        cluster_name: Arc<str>,
        from: Option<u64>,
        service: Arc<OnceLock<Weak<dyn Service>>>,
        to: &Peer,
        dial_addr: String,
        lane: Lane,
    ) -> Self {
        let to = to.clone();
        let resolver = Arc::default();
        let encryption = None;
        let idle_timeout = IDLE_TIMEOUT;
        Self {
            cluster_name,
            from,
            service,
            requested_cluster_id: Arc::default(),
            to,
            dial_addr,
            lane,
            resolver,
            encryption,
            idle_timeout,
        }
    }

    /// Returns the metadata for the next handshake. A client sends no cluster ID or incarnation
    /// (0).
    pub(super) fn handshake_info(&self) -> HandshakeInfo {
        let service = self.service.get().and_then(Weak::upgrade);
        service.map_or_else(|| HandshakeInfo::new(0, 0), |service| service.handshake_info())
    }

    /// Returns the ID of the cluster that the node belongs to or the client uses, or 0.
    pub(super) fn own_cluster_id(&self) -> u64 {
        match self.handshake_info().cluster {
            0 => self.requested_cluster_id.load(Ordering::Relaxed),
            cluster_id => cluster_id,
        }
    }
}

impl fmt::Display for LinkTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({:?})", self.to, self.lane)?;
        if self.dial_addr != self.to.addr {
            write!(f, " through {}", printable(&self.dial_addr))
        } else {
            Ok(())
        }
    }
}
