//! Debounces replication errors for one peer.
//!
//! Restarts and membership changes cause brief errors, so an error is logged, or stops the node,
//! only if the failures persist for a second. A repeated error is logged once.

use crate::{
    error::{Error, ErrorCode},
    eventual::types::GRACE_PERIOD,
    runtime::{
        Instant, Runtime,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
};

/// How many logged errors are remembered, so that they are not logged again.
const LOGGED_MAX: usize = 8;

/// The current run of consecutive errors for one peer.
#[derive(Debug)]
pub(crate) struct PeerErrorLog<R: Runtime> {
    failing_since: Option<R::Instant>,
    /// When the peer first reported that another process is using this node's ID.
    replaced_since: Option<R::Instant>,
    /// The errors that have been logged. A silent link alternates between several kinds of timeout.
    logged: Vec<Error>,
}

impl<R: Runtime> Default for PeerErrorLog<R> {
    fn default() -> Self {
        Self { failing_since: None, replaced_since: None, logged: Vec::new() }
    }
}

impl<R: Runtime> PeerErrorLog<R> {
    /// Records a failed exchange between `node` and `peer`. Returns `false` if this node must stop
    /// because another process has replaced it.
    pub(crate) fn record(&mut self, node: u64, peer: u64, error: &Error) -> bool {
        let now = R::Instant::now();
        let has_persisted =
            |since: &mut Option<R::Instant>| *since.get_or_insert(now) + GRACE_PERIOD <= now;
        // Injected bug: keeps running although another process has this node's ID.
        let replaced = error.code() == ErrorCode::Replaced && !bug_injected(Bug::CopyUnnoticed);
        if replaced && has_persisted(&mut self.replaced_since) {
            return false;
        }
        if has_persisted(&mut self.failing_since) && self.note_if_new(error) {
            tracing::warn!(
                node,
                peer,
                error = error.message_without_outcome(),
                "failed to replicate to peer"
            );
        }
        true
    }

    /// Remembers `error`, and returns whether it differs from all recently logged errors.
    fn note_if_new(&mut self, error: &Error) -> bool {
        if self.logged.contains(error) {
            return false;
        }
        self.logged.truncate(LOGGED_MAX - 1);
        self.logged.insert(0, error.clone());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::TokioRuntime;

    #[test]
    fn alternating_errors_are_logged_once_each() {
        let mut log = PeerErrorLog::<TokioRuntime>::default();
        let is_new = ["queue", "connect", "queue", "connect"]
            .map(|reason| log.note_if_new(&Error::Unavailable(reason.into())));
        assert_eq!(is_new, [true, true, false, false]);
    }
}
