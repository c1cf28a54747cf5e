//! The audit log: which caller gave which order.
//!
//! Owns [`Who`], [`Forbidden`], and all log lines with the target `sixbells::audit`: each order that changes the cluster or takes a copy
//! of its state, once when it comes and once when it has ended, and callers that are refused. The target `sixbells::audit::writes` has
//! each write, at the level `debug`. What a log store searches for is a field of its own: `client`, `address`, `order`, `outcome`.
//!
//! Invariants
//! - A text from outside is shown with its control characters escaped.
//! - What a client may not do takes one line a minute, with a number. Each attempt is counted.
//!
//! Does not: decide anything, or keep the record. The program's subscriber does.

use std::{
    collections::BTreeMap,
    mem,
    net::{IpAddr, SocketAddr},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tracing::Level;

use super::{Message, encryption::Proven, rpc};
use crate::{
    base::{
        codec,
        error::Error,
        ids::RequestId,
        runtime::{AsyncRuntime, Instant as _, TokioRuntime},
        text::printable,
    },
    command::applier::Outcome,
};

/// The time between two lines about the same refused caller.
pub(crate) const MINUTE: Duration = Duration::from_secs(60);

/// Clients whose refusals are counted at the same time.
const CLIENTS_MAX: usize = 4_096;

/// The client's name where the program in which the node runs is the client.
const OWN: &str = "this program";

type Instant = <TokioRuntime as AsyncRuntime>::Instant;

/// The caller at the other end of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Who {
    /// The name in its certificate, `node 3`, or what stands in for a name.
    client: String,
    address: SocketAddr,
}

/// A request that has a line in the log once it is answered.
#[derive(Debug)]
pub(crate) enum Audited {
    Order(String),
    Write,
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

    /// The request was answered with this reply.
    pub(crate) fn answered(&self, audited: &Audited, reply: &Message) {
        let Self { client, address } = self;
        if let Audited::Order(order) = audited {
            let outcome = outcome(rpc::failure(reply).as_ref());
            tracing::info!(target: "sixbells::audit", client, %address, order, outcome, "order");
            return;
        }
        // Each reply to a proposal begins with its outcome.
        let failure = match codec::read::<Result<Outcome, Error>>(&mut &reply.body[..]) {
            Ok(Ok(Outcome::Opened(_))) | Err(_) => return,
            Ok(told) => told.and_then(Outcome::into_response).err(),
        };
        let (request, outcome) =
            (format_args!("{:032x}", reply.request), outcome(failure.as_ref()));
        tracing::debug!(target: "sixbells::audit::writes", client, %address, %request, outcome, "write");
    }
}

/// Whether the program's subscriber wants a line for each write.
pub(crate) fn has_writes() -> bool {
    tracing::enabled!(target: "sixbells::audit::writes", Level::DEBUG)
}

/// The program in which the node runs gave an order.
pub(crate) fn own<T>(order: &str, done: &Result<T, Error>) {
    let outcome = outcome(done.as_ref().err());
    tracing::info!(target: "sixbells::audit", client = OWN, order, outcome, "order");
}

/// The program in which the node runs wrote something.
pub(crate) fn own_write<T>(request: RequestId, done: &Result<T, Error>) {
    tracing::debug!(
        target: "sixbells::audit::writes",
        client = OWN, request = %format_args!("{request:032x}"), outcome = outcome(done.as_ref().err()), "write"
    );
}

/// Callers from this address were refused, for this reason at last.
pub(crate) fn refused(address: IpAddr, refused: u64, reason: &str) {
    let reason = printable(reason);
    tracing::warn!(target: "sixbells::audit", %address, refused, reason, "callers refused");
}

fn outcome(failure: Option<&Error>) -> String {
    failure.map_or_else(|| "done".to_owned(), |error| printable(&error.to_string()))
}

/// Requests for which their clients lack the right. What is not logged yet is logged when this is dropped.
#[derive(Debug, Default)]
pub(crate) struct Forbidden(Mutex<BTreeMap<(String, IpAddr, bool), Unlogged>>);

/// The orders of one client at one address, or its other requests, since their last line.
#[derive(Debug)]
struct Unlogged {
    logged: Instant,
    count: u64,
    last: (Who, String, Error),
}

impl Forbidden {
    /// Logs the first refusal at once, and counts those of the next minute. Without an `order`, the client has asked for `other`.
    pub(crate) fn note(&self, who: &Who, order: Option<String>, other: &str, error: Error) {
        let mut all = self.all();
        // Apart, so that a flood of writes hides no order.
        let key = (who.client.clone(), who.address.ip(), order.is_some());
        let last = (who.clone(), order.unwrap_or_else(|| other.to_owned()), error);
        if let Some(unlogged) = all.get_mut(&key) {
            (unlogged.count, unlogged.last) = (unlogged.count + 1, last);
            return;
        }
        if all.len() >= CLIENTS_MAX
            && let Some((_, mut other)) = all.pop_first()
        {
            other.log();
        }
        all.entry(key).or_insert(Unlogged { logged: Instant::now(), count: 1, last }).log();
    }

    /// Logs what was counted for a minute, and forgets clients that have stopped.
    pub(crate) fn report(&self) {
        self.all().retain(|_, unlogged| unlogged.logged.elapsed() < MINUTE || unlogged.log());
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<(String, IpAddr, bool), Unlogged>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Forbidden {
    fn drop(&mut self) {
        for unlogged in self.all().values_mut() {
            unlogged.log();
        }
    }
}

impl Unlogged {
    /// Says whether there was anything to log.
    fn log(&mut self) -> bool {
        let refused = mem::take(&mut self.count);
        if refused > 0 {
            let (Who { client, address }, order, error) = &self.last;
            let outcome = outcome(Some(error));
            tracing::warn!(target: "sixbells::audit", client, %address, order, outcome, refused, "order");
            self.logged = Instant::now();
        }
        refused > 0
    }
}

/// What is logged on this thread, for tests.
#[cfg(test)]
pub(crate) mod log {
    use std::{
        io,
        sync::{Arc, Mutex},
    };

    use tracing::subscriber::{DefaultGuard, set_default};
    use tracing_subscriber::{filter::Targets, layer::SubscriberExt};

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
        let lines =
            tracing_subscriber::fmt::layer().with_ansi(false).with_writer(move || writer.clone());
        let filter: Targets = "info,sixbells::audit=debug".parse().unwrap();
        (log, set_default(tracing_subscriber::registry().with(lines).with(filter)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::fact::Fact;

    /// A read-only client made 556 KB of log in 0.2 s, and its refused writes were not logged at all.
    #[tokio::test(start_paused = true)]
    async fn what_a_client_may_not_do_takes_a_line_a_minute_and_is_all_counted() {
        let (log, _guard) = log::capture();
        let forbidden = Forbidden::default();
        let note = |port, order: Option<&str>| {
            let who = Who { client: "report".into(), address: ([10, 0, 0, 9], port).into() };
            let error = Error::refused(Fact::Forbidden, "no");
            forbidden.note(&who, order.map(str::to_owned), "write", error);
        };
        (0..1_000).for_each(|port| note(port, None));
        (0..3).for_each(|port| note(port, Some("remove node 3")));
        forbidden.report();
        assert_eq!(log.text().lines().count(), 2, "{}", log.text());
        TokioRuntime::sleep(MINUTE).await;
        forbidden.report();
        note(1, None);
        drop(forbidden);
        let log = log.text();
        let counts = |order: &str| -> Vec<&str> {
            let lines = log.lines().filter(|line| line.contains(order));
            lines.map(|line| line.rsplit_once("refused=").unwrap().1).collect()
        };
        assert_eq!(
            (counts("\"write\""), counts("remove")),
            (vec!["1", "999", "1"], vec!["1", "2"])
        );
    }
}
