//! Warnings about connections rejected because of a limit.
//!
//! Each limit has one warning, which is logged at the first rejection and expires [`WARNING_TTL`]
//! after the last. The server enforces the limits.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use crate::{
    error::{CodedError, ErrorCode},
    runtime::{
        AsyncRuntime, Instant as _, TokioRuntime,
        sync::{Mutex, MutexGuard},
    },
};

/// How long a warning remains active after the last rejection.
const WARNING_TTL: Duration = Duration::from_secs(10);

type Instant = <TokioRuntime as AsyncRuntime>::Instant;

/// The limit that caused a rejection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ConnectionLimit {
    /// Too many clients. `effective` is the limit in force, and `configured` is
    /// `Config::connections_max`.
    Clients { effective: usize, configured: usize },
    /// Too many connections from members.
    Members,
    /// Too many pending handshakes, or too high a handshake rate.
    Handshakes,
}

/// Recent connection rejections, by limit.
#[derive(Debug, Default)]
pub(super) struct RejectionStats(Mutex<BTreeMap<ConnectionLimit, LimitRejections>>);

/// The rejections caused by one limit since its warning was raised.
#[derive(Debug)]
struct LimitRejections {
    count: u64,
    last_addr: IpAddr,
    last_rejected_at: Instant,
}

impl RejectionStats {
    /// Counts a rejection, and logs the limit's warning unless it is already active.
    pub(super) fn record(&self, limit: ConnectionLimit, last_addr: IpAddr) {
        let mut by_limit = self.lock_active();
        let count = by_limit.get(&limit).map_or(0, |rejections| rejections.count) + 1;
        let rejections = LimitRejections { count, last_addr, last_rejected_at: Instant::now() };
        if count == 1 {
            tracing::warn!("{}", warning(limit, &rejections));
        }
        by_limit.insert(limit, rejections);
    }

    pub(super) fn warnings(&self) -> Vec<CodedError> {
        self.lock_active().iter().map(|(limit, rejections)| warning(*limit, rejections)).collect()
    }

    /// Locks the map and removes the expired warnings.
    fn lock_active(&self) -> MutexGuard<'_, BTreeMap<ConnectionLimit, LimitRejections>> {
        let mut by_limit = self.0.lock();
        by_limit.retain(|_, rejections| rejections.last_rejected_at.elapsed() < WARNING_TTL);
        by_limit
    }
}

fn warning(
    limit: ConnectionLimit,
    LimitRejections { count, last_addr, .. }: &LimitRejections,
) -> CodedError {
    let (code, cause) = match limit {
        ConnectionLimit::Clients { effective, configured } if effective < configured => (
            ErrorCode::Full,
            format!(
                "rejecting new clients, because the limit on open files allows only {effective} \
                 client connections"
            ),
        ),
        ConnectionLimit::Clients { effective, .. } => (
            ErrorCode::Full,
            format!(
                "rejecting new clients, because all {effective} connections allowed by \
                 `Config::connections_max` are in use"
            ),
        ),
        ConnectionLimit::Members => (
            ErrorCode::Full,
            "rejecting connections from members, because the limit on open files is too low".into(),
        ),
        ConnectionLimit::Handshakes => (
            // `Strangers` is the code for a flood of unauthenticated peers.
            ErrorCode::Strangers,
            "rejecting new connections, because too many unauthenticated peers are connecting"
                .into(),
        ),
    };
    code.with_message(format!("{cause} ({count} rejected so far, the last from {last_addr})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cluster diagnosis must report a node that is rejecting clients.
    #[tokio::test(start_paused = true)]
    async fn warning_names_limit_and_expires() {
        let (stats, from) = (RejectionStats::default(), IpAddr::from([10, 0, 0, 9]));
        let reject = |limit| {
            stats.record(limit, from);
            stats.warnings().pop().unwrap()
        };
        let few_files = reject(ConnectionLimit::Clients { effective: 20, configured: 30 });
        assert!(few_files.text.contains("limit on open files allows only 20"), "{few_files}");
        let full = reject(ConnectionLimit::Clients { effective: 30, configured: 30 });
        assert!(full.code == ErrorCode::Full && full.text.contains("connections_max"), "{full}");
        TokioRuntime::sleep(WARNING_TTL).await;
        reject(ConnectionLimit::Handshakes);
        let handshakes = reject(ConnectionLimit::Handshakes);
        assert!(
            handshakes.text.ends_with("(2 rejected so far, the last from 10.0.0.9)"),
            "{handshakes}"
        );
        assert_eq!(stats.warnings(), [handshakes]);
    }
}
