//! Writes down what becomes final.
//!
//! Owns the task that does it, one record each heartbeat at most.
//!
//! Does not: decide what is final. The replica does.

use std::sync::Arc;

use super::exchange::log_failed;
use crate::{
    base::{
        metric,
        plant::{Bug, planted},
        runtime::Runtime,
    },
    eventual::Eventual,
};

impl<R: Runtime> Eventual<R> {
    /// Ends with the replica.
    pub(in crate::eventual) async fn finalize(self: Arc<Self>) {
        let wanted = || {
            self.with(|replica| {
                let wanted = replica.finality_wanted();
                Ok(wanted.map(|wanted| (replica.tail().revoked(wanted.upto), wanted)))
            })
        };
        while let Ok(wanted) = wanted() {
            if self.compare_states().await.is_err() {
                return;
            }
            let Some((revoked, finality)) = wanted else {
                self.promised.notified().await;
                continue;
            };
            metric::REVOKED.add(revoked.len() as u64);
            if !planted(Bug::FinalityForgotten)
                && let Err(error) =
                    self.save(|log, done| log.save_finality(finality.clone(), revoked, done)).await
            {
                return self.fail(log_failed(&error));
            }
            // An error has stopped the replica.
            let _ = self.with(|replica| replica.finalize(finality));
            self.settled.notify_waiters();
            // Each record is a sync, for which the next write would wait.
            R::sleep(self.config.heartbeat).await;
        }
    }
}
