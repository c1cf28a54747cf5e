//! The audit log: which caller gave which order.
//!
//! Owns [`Who`], and all log lines with the target `sixbells::audit`: each order that changes the cluster or takes a copy of its
//! state, once when it comes and once when it has ended, and callers that are refused. What a log store searches for is a
//! field of its own: `client`, `address`, `order`, `outcome`.
//!
//! Invariant: a text from outside is shown with its control characters escaped.
//!
//! Does not: decide anything, or keep the record. The program's subscriber does.

use std::net::{IpAddr, SocketAddr};

use super::{Message, encryption::Proven, rpc};
use crate::base::error::Error;

/// The caller at the other end of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Who {
    /// The name in its certificate, `node 3`, or what stands in for a name.
    client: String,
    address: SocketAddr,
}

impl Who {
    pub(crate) fn new(node: Option<u64>, proven: &Proven, address: SocketAddr) -> Self {
        let client = match (node, &proven.name) {
            (Some(node), _) => format!("node {node}"),
            (None, Some(name)) => name.clone(),
            (None, None) => "unnamed".to_owned(),
        };
        Self { client, address }
    }

    pub(crate) fn asks(&self, order: &str) {
        let Self { client, address } = self;
        tracing::info!(target: "sixbells::audit", client, %address, order, outcome = "asked", "order");
    }

    /// The order was answered with this reply.
    pub(crate) fn answered(&self, order: &str, reply: &Message) {
        self.ended(order, rpc::failure(reply).as_ref());
    }

    pub(crate) fn ended(&self, order: &str, failure: Option<&Error>) {
        let Self { client, address } = self;
        let outcome = outcome(failure);
        tracing::info!(target: "sixbells::audit", client, %address, order, outcome, "order");
    }
}

/// The program in which the node runs gave an order.
pub(crate) fn own<T>(order: &str, done: &Result<T, Error>) {
    let outcome = outcome(done.as_ref().err());
    tracing::info!(target: "sixbells::audit", client = "this program", order, outcome, "order");
}

/// Callers from this address were refused, for this reason at last.
pub(crate) fn refused(address: IpAddr, refused: u64, reason: &str) {
    let reason = printable(reason);
    tracing::warn!(target: "sixbells::audit", %address, refused, reason, "callers refused");
}

fn outcome(failure: Option<&Error>) -> String {
    failure.map_or_else(|| "done".to_owned(), |error| printable(&error.to_string()))
}

/// A text from outside as logs and terminals may show it: without what a terminal would obey.
pub(crate) fn printable(text: &str) -> String {
    let each = text.chars().map(|c| match c {
        c if c.is_control() => c.escape_default().to_string(),
        c => c.to_string(),
    });
    each.collect()
}

/// What is logged on this thread, for tests.
#[cfg(test)]
pub(crate) mod log {
    use std::{
        io,
        sync::{Arc, Mutex},
    };

    use tracing::subscriber::{DefaultGuard, set_default};

    #[derive(Clone, Default)]
    pub(crate) struct Log(Arc<Mutex<Vec<u8>>>);

    impl Log {
        pub(crate) fn text(&self) -> String {
            String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
        }
    }

    impl io::Write for Log {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    pub(crate) fn capture() -> (Log, DefaultGuard) {
        let log = Log::default();
        let writer = log.clone();
        let lines = tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone());
        (log, set_default(lines.finish()))
    }
}
