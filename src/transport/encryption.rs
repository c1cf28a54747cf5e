//! The interface between the TCP transport and TLS.
//!
//! The `tls` feature provides the only implementation of [`Encryption`]. Without TLS, connections
//! are plaintext and every caller has full rights.

use std::{
    fmt,
    future::pending,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};

use super::rights::Rights;
use crate::{
    config::replicas::position_of,
    error::{CodedError, StartError},
    runtime::BoxFuture,
    status::tls::TlsStatus,
    types::text::printable,
};

/// Encrypts connections and authenticates peers.
pub(crate) trait Encryption: Send + Sync + fmt::Debug + 'static {
    /// Loads keys and certificates for one node or client, which then checks and reloads them
    /// independently of any other. A node passes the name that its certificate must contain, and a
    /// client passes `None`.
    fn open_endpoint(&self, member_name: Option<String>)
    -> Result<Arc<dyn Encryption>, StartError>;

    /// Returns these settings for a node that also allows plaintext.
    fn with_plaintext(&self) -> Arc<dyn Encryption>;

    /// Whether peers are identified by certificates from a CA, and not by a shared secret.
    fn uses_certificates(&self) -> bool;

    /// Records that this node is a replica, so that certificates name positions and not IDs.
    fn mark_as_replica(&self);

    /// Sets this node's advertised address. Warns, now and after each renewal, if the certificate
    /// does not cover its host.
    fn set_advertised_addr(&self, addr: &str);

    /// Runs the server side of the TLS handshake. An error describes what is wrong with the caller.
    fn accept(&self, stream: TcpStream) -> BoxFuture<'_, Result<PeerStream, String>>;

    /// Runs the client side of the TLS handshake with the node at `addr`.
    fn connect<'a>(
        &'a self,
        stream: TcpStream,
        addr: &'a str,
    ) -> BoxFuture<'a, Result<PeerStream, CodedError>>;

    /// Whether plaintext is also allowed, during a migration to or from TLS.
    fn allows_plaintext(&self) -> bool;

    /// Returns when the certificate or an intermediate expires, as the time since the Unix epoch.
    fn certificate_expiry(&self) -> Option<Duration>;

    fn status(&self) -> TlsStatus;

    /// Returns warnings about invalid or expiring credentials and insecure settings.
    fn warnings(&self) -> Vec<String>;

    /// Explains an error on an outbound connection, if TLS caused it.
    fn explain(&self, error: &io::Error) -> Option<CodedError>;
}

/// Whether `error` means that the peer closed the connection.
pub(crate) fn is_hang_up(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
}

/// Completes when the peer's credentials become invalid, for example after a secret rotation.
pub(crate) type CredentialsRevoked = BoxFuture<'static, ()>;

/// A connection after the TLS handshake, if any, with the peer's identity.
pub(crate) struct PeerStream {
    pub(crate) halves: StreamHalves,
    pub(crate) identity: PeerIdentity,
    pub(crate) revoked: CredentialsRevoked,
}

impl PeerStream {
    /// Wraps an unauthenticated plaintext connection.
    pub(crate) fn plaintext(stream: TcpStream) -> Self {
        Self {
            halves: StreamHalves::plain(stream),
            identity: PeerIdentity::unauthenticated(),
            revoked: Box::pin(pending()),
        }
    }
}

/// The authenticated identity and rights of a peer.
#[derive(Clone, Debug)]
pub(crate) struct PeerIdentity {
    /// The node IDs that the peer may claim.
    pub(crate) member_scope: MemberScope,
    /// The peer's rights as a client, or `None` if it may not connect as one.
    pub(crate) rights: Option<Rights>,
    /// The client name passed to the state machine.
    pub(crate) name: Option<String>,
    /// The peer's name on the deny list, if any. Such a peer has no access.
    pub(crate) denied_name: Option<String>,
}

/// The members that a peer may act as.
#[derive(Clone, Debug)]
pub(crate) enum MemberScope {
    /// Any member: the peer holds the cluster secret, or the connection is plaintext.
    All,
    /// No member: the peer has a client credential, or is on the deny list.
    #[cfg_attr(
        not(feature = "tls"),
        expect(dead_code, reason = "only TLS tells clients from members")
    )]
    None,
    /// The members whose certificate names are in this list.
    #[cfg_attr(not(feature = "tls"), expect(dead_code, reason = "only TLS verifies names"))]
    Named(Vec<String>),
}

impl PeerIdentity {
    /// The identity of a plaintext peer, which has full rights and may act as any member.
    pub(crate) fn unauthenticated() -> Self {
        Self {
            member_scope: MemberScope::All,
            rights: Some(Rights::Administer),
            name: None,
            denied_name: None,
        }
    }

    /// Whether the peer may act as `node_id`. If `cluster_name` is `None`, any cluster name
    /// matches. The name of a position covers all of its IDs. That holds in every cluster, because
    /// clients and readers cannot know whether the voters are replicas.
    pub(crate) fn may_act_as(&self, cluster_name: Option<&str>, node_id: u64) -> bool {
        match &self.member_scope {
            MemberScope::All => true,
            MemberScope::None => false,
            MemberScope::Named(names) => [node_id, position_of(node_id)].into_iter().any(|id| {
                // Without a cluster name, this is just the prefix `node-N.`.
                let name = member_name(cluster_name.unwrap_or_default(), id);
                names.iter().any(|cert_name| match cluster_name {
                    Some(_) => *cert_name == name,
                    None => cert_name.starts_with(&name),
                })
            }),
        }
    }
}

/// Returns the DNS name that identifies a member in its certificate. It includes the cluster name
/// because clusters may share a CA.
pub(crate) fn member_name(cluster_name: &str, node_id: u64) -> String {
    format!("node-{node_id}.{}", printable(cluster_name)).to_ascii_lowercase()
}

/// Both directions of a connection.
pub(crate) struct StreamHalves {
    pub(crate) read: ReadHalf,
    pub(crate) write: WriteHalf,
}

pub(crate) enum ReadHalf {
    Plain(OwnedReadHalf),
    #[cfg_attr(not(feature = "tls"), expect(dead_code, reason = "only constructed with TLS"))]
    Encrypted(Box<dyn AsyncRead + Send + Unpin>),
}

pub(crate) enum WriteHalf {
    Plain(OwnedWriteHalf),
    #[cfg_attr(not(feature = "tls"), expect(dead_code, reason = "only constructed with TLS"))]
    Encrypted(Box<dyn AsyncWrite + Send + Unpin>),
}

impl StreamHalves {
    pub(crate) fn plain(stream: TcpStream) -> Self {
        let (read, write) = stream.into_split();
        Self { read: ReadHalf::Plain(read), write: WriteHalf::Plain(write) }
    }
}

impl AsyncRead for ReadHalf {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(half) => Pin::new(half).poll_read(context, into),
            Self::Encrypted(half) => Pin::new(half).poll_read(context, into),
        }
    }
}

impl AsyncWrite for WriteHalf {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(half) => Pin::new(half).poll_write(context, bytes),
            Self::Encrypted(half) => Pin::new(half).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(half) => Pin::new(half).poll_write_vectored(context, slices),
            Self::Encrypted(half) => Pin::new(half).poll_write_vectored(context, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Plain(half) => half.is_write_vectored(),
            Self::Encrypted(half) => half.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(half) => Pin::new(half).poll_flush(context),
            Self::Encrypted(half) => Pin::new(half).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(half) => Pin::new(half).poll_shutdown(context),
            Self::Encrypted(half) => Pin::new(half).poll_shutdown(context),
        }
    }
}
