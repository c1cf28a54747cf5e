//! Connections that are encrypted, and whose ends are proven.
//!
//! Owns [`Encryption`], what the TCP transport asks of TLS, and [`Proven`], what a caller has proven. The feature `tls` has the
//! one implementation. Without it, connections are plain, and every caller has all rights.

use std::{
    fmt,
    future::pending,
    io,
    pin::Pin,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};

use super::rights::Rights;
use crate::base::{BoxFuture, error::StartError, fact::Explained, text::printable};

/// Encrypts connections, and proves who is at the other end.
pub(crate) trait Encryption: Send + Sync + fmt::Debug + 'static {
    /// Reads keys and certificates. A node has this name in its certificate; a client only calls.
    fn open(&self, member: Option<String>) -> Result<(), StartError>;

    /// Others call this node at this address. Warns, now and after each renewal, if its certificate lacks that host.
    fn is_called(&self, addr: &str);

    /// The side that was called. An error is what is wrong with the caller, and continues a sentence that begins with it.
    fn accept(&self, stream: TcpStream) -> BoxFuture<'_, Result<Met, String>>;

    /// The side that calls the node at this address.
    fn connect<'a>(
        &'a self,
        stream: TcpStream,
        addr: &'a str,
    ) -> BoxFuture<'a, Result<Met, Explained>>;

    /// Whether plain connections will do, too, while a cluster moves from one to the other.
    fn takes_plain(&self) -> bool;

    /// What is wrong with what this end shows, or soon will be, and whom it lets in without a proof. One sentence each.
    fn troubles(&self) -> Vec<String>;

    /// What an error of a connection says about the side that was called, if TLS is its cause.
    fn explain(&self, error: &io::Error) -> Option<Explained>;
}

/// Whether an error says that the other side closed the connection.
pub(crate) fn is_hang_up(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
}

/// Ends when what the other side has proven counts no longer, as after a change of the secret.
pub(crate) type Over = BoxFuture<'static, ()>;

/// The other side of a connection, once it is encrypted.
pub(crate) struct Met {
    pub(crate) halves: Halves,
    pub(crate) proven: Proven,
    pub(crate) over: Over,
}

impl Met {
    /// The other side of a plain connection, which has proven nothing.
    pub(crate) fn plainly(stream: TcpStream) -> Self {
        Self { halves: Halves::plain(stream), proven: Proven::nothing(), over: Box::pin(pending()) }
    }
}

/// What the other side has proven.
#[derive(Clone, Debug)]
pub(crate) struct Proven {
    pub(crate) members: Members,
    /// What it may do as a client. `None` if it is not let in as one.
    pub(crate) rights: Option<Rights>,
    /// The name that it has for the machine.
    pub(crate) name: Option<String>,
    /// The name for which it is shut out. It may then do nothing.
    pub(crate) refused: Option<String>,
}

/// Which members the other side may speak for.
#[derive(Clone, Debug)]
pub(crate) enum Members {
    All,
    #[cfg_attr(
        not(feature = "tls"),
        expect(dead_code, reason = "only TLS tells clients from members")
    )]
    None,
    /// Those that have one of these names.
    #[cfg_attr(not(feature = "tls"), expect(dead_code, reason = "only TLS proves names"))]
    Named(Vec<String>),
}

impl Proven {
    /// Without TLS, every caller has all rights, and may speak for any member.
    pub(crate) fn nothing() -> Self {
        Self { members: Members::All, rights: Some(Rights::Administer), name: None, refused: None }
    }

    /// Whether it may speak for a member. Without a cluster's name, for the member with that id of any.
    pub(crate) fn is(&self, cluster: Option<&str>, node: u64) -> bool {
        match &self.members {
            Members::All => true,
            Members::None => false,
            Members::Named(names) => {
                let name = member_name(cluster.unwrap_or_default(), node);
                names.iter().any(|own| match cluster {
                    Some(_) => *own == name,
                    None => own.starts_with(&name),
                })
            }
        }
    }
}

/// The name of a member in its certificate. Clusters may share an authority, so it has the cluster's name, too.
pub(crate) fn member_name(cluster: &str, node: u64) -> String {
    format!("node-{node}.{}", printable(cluster)).to_ascii_lowercase()
}

/// The host of an address, as certificates name it.
pub(crate) fn host(addr: &str) -> &str {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    host.split('%').next().unwrap_or(host)
}

/// Both directions of a connection.
pub(crate) struct Halves {
    pub(crate) read: ReadHalf,
    pub(crate) write: WriteHalf,
}

pub(crate) enum ReadHalf {
    Plain(OwnedReadHalf),
    #[cfg_attr(not(feature = "tls"), expect(dead_code, reason = "TLS makes them"))]
    Encrypted(Box<dyn AsyncRead + Send + Unpin>),
}

pub(crate) enum WriteHalf {
    Plain(OwnedWriteHalf),
    #[cfg_attr(not(feature = "tls"), expect(dead_code, reason = "TLS makes them"))]
    Encrypted(Box<dyn AsyncWrite + Send + Unpin>),
}

impl Halves {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_named_as_in_certificates() {
        for (addr, expected) in [
            ("bank-1.example:7001", "bank-1.example"),
            ("10.0.0.1:7001", "10.0.0.1"),
            ("[fe80::1%eth0]:7001", "fe80::1"),
        ] {
            assert_eq!(host(addr), expected);
        }
    }
}
