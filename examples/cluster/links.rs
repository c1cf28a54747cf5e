//! The links between the nodes. Each goes through this process, so it can be cut.
//!
//! A cut link stands still: nothing gets through, and neither node is told. What was on its way arrives once it is healed. The
//! test kit's `proxy` can do more.

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

/// How soon what was on its way goes on once its link is healed.
const LOOK: Duration = Duration::from_millis(5);

/// The links, by the node that dials and the node that is dialled.
#[derive(Default)]
pub(crate) struct Links(BTreeMap<(u64, u64), Link>);

struct Link {
    address: SocketAddr,
    cut: Arc<AtomicBool>,
}

impl Links {
    pub(crate) async fn open(
        ids: impl Iterator<Item = u64> + Clone,
        addr: impl Fn(u64) -> String,
    ) -> anyhow::Result<Self> {
        let mut links = BTreeMap::new();
        for from in ids.clone() {
            for to in ids.clone().filter(|to| *to != from) {
                links.insert((from, to), Link::open(addr(to)).await?);
            }
        }
        Ok(Self(links))
    }

    /// The address at which one node reaches another, if there is a link between them.
    pub(crate) fn between(&self, from: u64, to: u64) -> Option<SocketAddr> {
        self.0.get(&(from, to)).map(|link| link.address)
    }

    /// Cuts a node off from the other nodes. Clients still reach it.
    pub(crate) fn cut(&self, node: u64) {
        for ((from, to), link) in &self.0 {
            if node == *from || node == *to {
                link.cut.store(true, Relaxed);
            }
        }
    }

    pub(crate) fn heal(&self) {
        for link in self.0.values() {
            link.cut.store(false, Relaxed);
        }
    }
}

impl Link {
    async fn open(target: String) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let cut = Arc::new(AtomicBool::new(false));
        let is_cut = cut.clone();
        tokio::spawn(async move {
            while let Ok((caller, _)) = listener.accept().await {
                tokio::spawn(carry(caller, target.clone(), is_cut.clone()));
            }
        });
        Ok(Self { address, cut })
    }
}

/// Carries one connection. It ends when either side ends it.
async fn carry(caller: TcpStream, target: String, is_cut: Arc<AtomicBool>) {
    healed(&is_cut).await;
    let Ok(called) = TcpStream::connect(target).await else { return };
    let ((from, to), (back, home)) = (caller.into_split(), called.into_split());
    tokio::select! {
        _ = pass(from, home, is_cut.clone()) => {}
        _ = pass(back, to, is_cut) => {}
    }
}

async fn healed(is_cut: &AtomicBool) {
    while is_cut.load(Relaxed) {
        tokio::time::sleep(LOOK).await;
    }
}

async fn pass(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    is_cut: Arc<AtomicBool>,
) -> io::Result<()> {
    let mut piece = vec![0; 16 << 10];
    loop {
        let length = from.read(&mut piece).await?;
        if length == 0 {
            return Ok(());
        }
        healed(&is_cut).await;
        to.write_all(&piece[..length]).await?;
    }
}
