//! Adds a round-trip time between nodes, with a TCP proxy in front of each node.
//!
//! A node listens on 127.0.0.1, where clients reach it without delay. Its peers connect to the same
//! port on 127.0.0.2, where a [`DelayLine`] holds data for half the round-trip time in each
//! direction. A new connection first waits one round trip, for the TCP handshake. Bandwidth,
//! congestion control and packet loss are not simulated.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    thread,
    time::Duration,
};

use anyhow::Context;
use tokio::task::JoinHandle;

use crate::delay_queue::DelayQueue;

const READ_BYTES_MAX: usize = 64 << 10;

/// The network between any two nodes. The default is plain loopback, without a proxy.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Link {
    /// The added round-trip time.
    pub rtt: Duration,
}

impl Link {
    /// Returns the address at which peers reach the node that listens on `listen`.
    pub fn peer_addr(self, listen: &str) -> String {
        if self.rtt.is_zero() { listen.into() } else { listen.replace("127.0.0.1:", "127.0.0.2:") }
    }
}

/// The proxy in front of one node. Once it is dropped, its port refuses connections.
#[derive(Debug)]
pub(crate) struct DelayLine(JoinHandle<()>);

impl DelayLine {
    pub(crate) fn open(link: Link, listen: &str) -> anyhow::Result<Self> {
        let addr = link.peer_addr(listen);
        let listener =
            TcpListener::bind(&addr).with_context(|| format!("cannot listen on {addr}"))?;
        listener.set_nonblocking(true)?;

        let accepting = accept_loop(listener.try_into()?, listen.into(), link);
        Ok(Self(tokio::spawn(async move {
            if let Err(error) = accepting.await {
                eprintln!("the delay line on {addr} failed: {error}");
            }
        })))
    }
}

impl Drop for DelayLine {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn accept_loop(
    listener: tokio::net::TcpListener,
    node_addr: String,
    link: Link,
) -> io::Result<()> {
    loop {
        let peer = listener.accept().await?.0.into_std()?;
        let node_addr = node_addr.clone();
        thread::spawn(move || relay(&peer, &node_addr, link));
    }
}

/// Serves one connection until both sides have closed it.
fn relay(peer: &TcpStream, node_addr: &str, link: Link) -> io::Result<()> {
    peer.set_nonblocking(false)?;
    thread::sleep(link.rtt);
    let node = TcpStream::connect(node_addr)?;

    thread::scope(|scope| {
        scope.spawn(|| forward(&node, peer, link.rtt / 2));
        forward(peer, &node, link.rtt / 2)
    })
}

enum Segment {
    Data(Vec<u8>),
    End,
}

fn forward(mut from: &TcpStream, to: &TcpStream, delay: Duration) -> io::Result<()> {
    let mut to = to.try_clone()?;
    to.set_nodelay(true)?;
    let in_flight = DelayQueue::new(delay, move |segment| match segment {
        Segment::Data(bytes) => to.write_all(&bytes),
        Segment::End => to.shutdown(Shutdown::Write),
    });

    let mut buffer = vec![0; READ_BYTES_MAX];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        in_flight.push(Segment::Data(buffer[..length].to_vec()))?;
    }
    in_flight.push(Segment::End)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const LINK: Link = Link { rtt: Duration::from_millis(2) };

    #[test]
    fn only_a_delayed_link_uses_the_proxy() {
        assert_eq!(Link::default().peer_addr("127.0.0.1:7"), "127.0.0.1:7");
        assert_eq!(LINK.peer_addr("127.0.0.1:7"), "127.0.0.2:7");
    }

    #[tokio::test]
    async fn data_and_end_of_stream_arrive_in_order_in_both_directions() {
        let node = TcpListener::bind("127.0.0.1:0").unwrap();
        let listen = node.local_addr().unwrap().to_string();
        let _line = DelayLine::open(LINK, &listen).unwrap();
        thread::spawn(move || {
            let (stream, _) = node.accept().unwrap();
            io::copy(&mut &stream, &mut &stream).unwrap();
        });

        let sent: Vec<u8> = (0..100_000_u32).flat_map(u32::to_be_bytes).collect();
        let mut peer = tokio::net::TcpStream::connect(LINK.peer_addr(&listen)).await.unwrap();
        peer.write_all(&sent).await.unwrap();
        peer.shutdown().await.unwrap();

        let mut echoed = Vec::new();
        peer.read_to_end(&mut echoed).await.unwrap();
        assert!(echoed == sent, "{} of {} bytes came back", echoed.len(), sent.len());
    }
}
