//! How a node leaves in good order.
//!
//! Owns [`Eventual::hand_over`]: before the node ends, another member has everything that it accepted.
//!
//! Invariants
//! - From then on nothing is accepted here.
//! - If no member can be reached, the node ends after three attempts. Its operations are on its disk, and the log says so.
//!
//! Does not: wait for all members. They hear from each other.

use crate::{
    base::{
        plant::{Bug, planted},
        runtime::{Instant, Runtime},
    },
    eventual::Eventual,
};

impl<R: Runtime> Eventual<R> {
    /// Returns once another member has everything, or after [`Config::request_timeout`](crate::Config::request_timeout).
    pub(in crate::eventual) async fn hand_over(&self) {
        let deadline = R::Instant::now() + self.config.request_timeout;
        let is_done = || {
            self.with(|replica| {
                // Or the next start would begin where the ceiling is, up to a second ahead of time.
                if let (Some(ceiling), Some(log)) = (replica.leave(), self.log()) {
                    log.save_ceiling(ceiling, Box::new(drop));
                }
                // A node that has not yet called every member has not accepted anything either.
                let is_done = replica.is_handed_over() || replica.untried().is_some();
                Ok((is_done, replica.is_alone()))
            })
        };
        loop {
            let arrived = self.arrived.notified();
            let Ok((false, is_alone)) = is_done() else { return };
            if planted(Bug::LeavesAtOnce) {
                return;
            }
            self.tell_others();
            if is_alone || R::timeout_at(deadline, arrived).await.is_err() {
                return tracing::warn!(
                    node = self.identity.node,
                    "ends before another member has all that was written here; keep its data directory"
                );
            }
        }
    }
}
