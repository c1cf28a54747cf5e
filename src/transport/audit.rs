//! The audit log, emitted as `tracing` events for the application's subscriber to store.
//!
//! The target `sixbells::audit` records rejected callers, and the arrival and outcome of each admin
//! operation that changes the cluster or copies its state. `sixbells::audit::writes` records each
//! write at `debug` level. Log searches rely on the fields `client`, `address`, `order` (the
//! operation) and `outcome`. The field `refused` counts rejections.
//!
//! Control characters in untrusted text are escaped. To prevent log flooding, repeated denials are
//! counted and logged once a minute per client and operation.
//!
//! An arrival has the outcome `asked`. Requests between members are not recorded. A node that is
//! killed never logs the outcomes of operations in flight, or its last count of denials.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use tracing::Level;

use super::{
    Kind, Message,
    encryption::PeerIdentity,
    rpc::{self, AdminRequest},
};
use crate::{
    command::applier::Outcome,
    encoding::codec,
    error::{Error, ErrorCode},
    runtime::{
        AsyncRuntime, Instant as _, TokioRuntime,
        sync::{Mutex, MutexGuard},
    },
    types::{ids::RequestId, text::printable},
};

/// The interval between log lines about the same rejected caller.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_mins(1);

/// Maximum number of clients whose denials are tracked.
const CLIENTS_MAX: usize = 4_096;

/// Maximum number of distinct rejection kinds tracked per caller.
const KINDS_MAX: usize = 16;

/// The client name for requests from the application that hosts the node.
const LOCAL_CLIENT: &str = "this program";

type Instant = <TokioRuntime as AsyncRuntime>::Instant;

/// The caller at the other end of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Principal {
    /// The certificate name, a node name such as `node 3`, or `unnamed`.
    client: String,
    address: SocketAddr,
    /// The last admin operation, if the node has deferred it. A waiting replica repeats its claim
    /// for days, so a repetition is logged only if its outcome differs.
    deferred: Arc<Mutex<Option<DeferredOp>>>,
}

#[derive(Debug, PartialEq, Eq)]
struct DeferredOp {
    order: String,
    outcome: String,
}

/// A request whose outcome must be logged.
#[derive(Debug)]
pub(crate) enum AuditedRequest {
    /// An admin operation, with its description.
    AdminOp(String),
    Write,
}

/// How a request appears in the audit log, in both strong and eventual mode.
#[derive(Debug, Default)]
pub(super) struct AuditClass {
    /// The description of the request, if it is an audited admin operation.
    pub(super) admin_op: Option<String>,
    /// Whether the request only re-encodes a command for an older application version, or waits for
    /// the command's turn. That requires the write right, but is not logged as a write.
    pub(super) prepares_write: bool,
}

impl AuditClass {
    pub(super) fn from_message(message: &Message) -> Self {
        if message.kind != Kind::Admin {
            // `Turn` is the only status request that requires the write right.
            return Self { admin_op: None, prepares_write: message.kind == Kind::Status };
        }
        let Ok(request) = codec::decode::<AdminRequest>(&message.body) else {
            return Self::default();
        };
        Self {
            admin_op: request.audit_description(),
            prepares_write: matches!(request, AdminRequest::Reencode { .. }),
        }
    }
}

impl Principal {
    pub(crate) fn new(node: Option<u64>, identity: &PeerIdentity, address: SocketAddr) -> Self {
        let client = match (node, &identity.name) {
            (Some(node), _) => format!("node {node}"),
            (None, Some(name)) => name.clone(),
            (None, None) => "unnamed".to_owned(),
        };
        Self { client, address, deferred: Arc::default() }
    }

    /// Logs the arrival of an admin operation. `order` is its description, such as "remove node 3".
    pub(crate) fn log_request(&self, order: &str) {
        if self.deferred.lock().as_ref().is_some_and(|last| last.order == order) {
            return;
        }
        let Self { client, address, .. } = self;
        tracing::info!(target: "sixbells::audit", client, %address, order, outcome = "asked", "order");
    }

    /// Logs denied requests, given as `(operation, count)` pairs.
    fn log_denied(&self, counts: impl IntoIterator<Item = (String, u64)>) {
        let Self { client, address, .. } = self;
        let outcome = "refused: this client lacks the right";
        for (order, refused) in counts {
            tracing::warn!(target: "sixbells::audit", client, %address, order, outcome, refused, "order");
        }
    }

    /// Logs the outcome of a request, decoded from its reply.
    pub(crate) fn log_outcome(&self, audited: &AuditedRequest, reply: &Message) {
        let Self { client, address, .. } = self;
        if let AuditedRequest::AdminOp(order) = audited {
            let error = rpc::reply_error(reply);
            let outcome = outcome(error.as_ref());
            let is_deferred = error.is_some_and(|error| error.code() == ErrorCode::NotNow);
            let deferred =
                is_deferred.then(|| DeferredOp { order: order.clone(), outcome: outcome.clone() });

            let is_repetition = is_deferred && *self.deferred.lock() == deferred;
            *self.deferred.lock() = deferred;
            if !is_repetition {
                tracing::info!(target: "sixbells::audit", client, %address, order, outcome, "order");
            }
            return;
        }
        // Each reply to a proposal begins with its outcome. `Opened` means that the proposal only
        // opened a session or started a leader task, which is not logged as a write.
        let failure = match codec::read::<Result<Outcome, Error>>(&mut &reply.body[..]) {
            Ok(Ok(Outcome::Opened(_))) | Err(_) => return,
            Ok(result) => result.and_then(Outcome::into_response).err(),
        };
        let request = format_args!("{:032x}", reply.request_id());
        let outcome = outcome(failure.as_ref());
        tracing::debug!(target: "sixbells::audit::writes", client, %address, %request, outcome, "write");
    }
}

/// Whether the subscriber has enabled write auditing.
pub(crate) fn writes_enabled() -> bool {
    tracing::enabled!(target: "sixbells::audit::writes", Level::DEBUG)
}

/// Logs an admin operation from the local application.
pub(crate) fn log_local_op<T>(order: &str, result: &Result<T, Error>) {
    let outcome = outcome(result.as_ref().err());
    tracing::info!(target: "sixbells::audit", client = LOCAL_CLIENT, order, outcome, "order");
}

/// Logs a write from the local application.
pub(crate) fn log_local_write<T>(request: RequestId, result: &Result<T, Error>) {
    tracing::debug!(
        target: "sixbells::audit::writes",
        client = LOCAL_CLIENT, request = %format_args!("{request:032x}"), outcome = outcome(result.as_ref().err()), "write"
    );
}

/// Logs the number of connections from `address` that were rejected for `reason`.
pub(crate) fn log_rejected_connections(address: IpAddr, refused: u64, reason: &str) {
    let reason = printable(reason);
    tracing::warn!(target: "sixbells::audit", %address, refused, reason, "callers refused");
}

/// Formats the value of the `outcome` field.
fn outcome(failure: Option<&Error>) -> String {
    failure.map_or_else(|| "done".to_owned(), |error| printable(&error.to_string()))
}

/// Counts one caller's rejections. The first of each kind is logged immediately, and repeats are
/// summarized once a minute.
#[derive(Debug, Default)]
pub(crate) struct RejectionCounter {
    /// When each kind was last logged, and how often it has happened since.
    kinds: BTreeMap<String, (Instant, u64)>,
}

impl RejectionCounter {
    /// Counts a rejection, and returns its kind if it should be logged now. Once `KINDS_MAX` kinds
    /// are tracked, any further kind is counted as "others".
    pub(crate) fn record(&mut self, kind: String) -> Option<String> {
        let has_capacity = self.kinds.len() < KINDS_MAX || self.kinds.contains_key(&kind);
        let kind = if has_capacity { kind } else { "others".to_owned() };
        if let Some((_, count)) = self.kinds.get_mut(&kind) {
            *count += 1;
            return None;
        }
        self.kinds.insert(kind.clone(), (Instant::now(), 0));
        Some(kind)
    }

    /// Returns and resets the repeat count of each kind that was last logged at least `min_age`
    /// ago. If such a kind has not recurred, it is forgotten instead.
    pub(crate) fn take_reportable(&mut self, min_age: Duration) -> Vec<(String, u64)> {
        let reportable =
            self.kinds.extract_if(.., |_, (logged_at, _)| logged_at.elapsed() >= min_age);
        let reportable: Vec<_> = reportable
            .map(|(kind, (_, count))| (kind, count))
            .filter(|(_, count)| *count > 0)
            .collect();
        self.kinds.extend(reportable.iter().map(|(kind, _)| (kind.clone(), (Instant::now(), 0))));
        reportable
    }
}

/// A rate-limited log of unauthorized requests, keyed by client name and IP address. Pending counts
/// are flushed on drop.
#[derive(Debug, Default)]
pub(crate) struct DenialLog(Mutex<BTreeMap<(String, IpAddr), (Principal, RejectionCounter)>>);

impl DenialLog {
    /// Records a denied request.
    pub(crate) fn record(&self, principal: &Principal, op: String) {
        let mut clients = self.lock();
        let key = (principal.client.clone(), principal.address.ip());
        if clients.len() >= CLIENTS_MAX
            && !clients.contains_key(&key)
            && let Some((_, (evicted, mut counter))) = clients.pop_first()
        {
            evicted.log_denied(counter.take_reportable(Duration::ZERO));
        }
        let (_, counter) =
            clients.entry(key).or_insert_with(|| (principal.clone(), RejectionCounter::default()));
        principal.log_denied(counter.record(op).map(|op| (op, 1)));
    }

    /// Logs the repeats of each denial that was last logged at least `min_age` ago, and forgets
    /// idle clients.
    pub(crate) fn flush(&self, min_age: Duration) {
        self.lock().retain(|_, (principal, counter)| {
            principal.log_denied(counter.take_reportable(min_age));
            !counter.kinds.is_empty()
        });
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(String, IpAddr), (Principal, RejectionCounter)>> {
        self.0.lock()
    }
}

impl Drop for DenialLog {
    fn drop(&mut self) {
        self.flush(Duration::ZERO);
    }
}

/// Captures the current thread's log output for tests.
#[cfg(test)]
pub(crate) mod log {
    use std::{
        io,
        sync::{Arc, OnceLock},
    };

    use tracing::{
        Dispatch,
        level_filters::LevelFilter,
        subscriber::{DefaultGuard, set_default},
    };
    use tracing_subscriber::{filter::Targets, layer::SubscriberExt};

    use crate::runtime::sync::Mutex;

    #[derive(Clone, Default)]
    pub(crate) struct CapturedLog(Arc<Mutex<Vec<u8>>>);

    impl CapturedLog {
        pub(crate) fn text(&self) -> String {
            String::from_utf8(self.0.lock().clone()).unwrap()
        }
    }

    impl io::Write for CapturedLog {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    pub(crate) fn capture() -> (CapturedLog, DefaultGuard) {
        // With only one subscriber, `tracing` lets the threads of other tests disable a statement.
        static SILENT: OnceLock<Dispatch> = OnceLock::new();
        SILENT.get_or_init(|| tracing_subscriber::registry().with(LevelFilter::OFF).into());

        let log = CapturedLog::default();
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

    fn principal(port: u16) -> Principal {
        let address = ([10, 0, 0, 9], port).into();
        Principal { client: "report".into(), address, deferred: Arc::default() }
    }

    #[test]
    fn deferred_operation_is_logged_again_only_if_its_outcome_changes() {
        let (log, _guard) = log::capture();
        let principal = principal(1);
        let deferred = |reason| Err(Error::refused(ErrorCode::NotNow, reason));

        for (result, lines) in
            [(deferred("a"), 2), (deferred("a"), 2), (deferred("b"), 3), (Ok(()), 4), (Ok(()), 6)]
        {
            principal.log_request("claim");
            principal
                .log_outcome(&AuditedRequest::AdminOp("claim".into()), &rpc::reply(0, &result));
            assert_eq!(log.text().lines().count(), lines, "{}", log.text());
        }
    }

    /// A read-only client must not be able to flood the log, yet every denial must be counted.
    #[tokio::test(start_paused = true)]
    async fn denials_are_rate_limited_and_counted() {
        let (log, _guard) = log::capture();
        let denials = DenialLog::default();
        let deny = |port, op: &str| denials.record(&principal(port), op.to_owned());
        (0..1_000).for_each(|port| deny(port, "write"));
        (0..3).for_each(|port| deny(port, "remove node 3"));
        (0..1_000).for_each(|port| deny(port, &format!("let node {port} lead")));
        denials.flush(REPORT_INTERVAL);
        assert_eq!(log.text().lines().count(), KINDS_MAX + 1, "{}", log.text());
        TokioRuntime::sleep(REPORT_INTERVAL).await;
        denials.flush(REPORT_INTERVAL);
        deny(1, "write");
        drop(denials);
        let log = log.text();
        let counts = |op: &str| -> Vec<&str> {
            let lines = log.lines().filter(|line| line.contains(op));
            lines.map(|line| line.rsplit_once("refused=").unwrap().1).collect()
        };
        assert_eq!(
            (counts("\"write\""), counts("remove")),
            (vec!["1", "999", "1"], vec!["1", "2"])
        );
    }
}
