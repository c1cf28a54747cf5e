//! Writes down what becomes final.
//!
//! Owns the task that does it, one record each heartbeat at most.
//!
//! Does not: decide what is final. The replica does.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::exchange::log_failed;
use crate::{
    base::{
        error::Error,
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
                Ok(wanted.map(|wanted| (replica.verdicts(wanted.upto), wanted)))
            })
        };
        let mut had_heard_all = false;
        while let Ok(wanted) = wanted() {
            if self.compare_states().await.is_err() {
                return;
            }
            // A receipt of a removed member waits for that.
            let has_heard_all = self.replica().has_heard_all();
            if !std::mem::replace(&mut had_heard_all, has_heard_all) && has_heard_all {
                self.settled.notify_waiters();
            }
            if self.inherit().await.is_err() {
                return;
            }
            let Some((verdicts, finality)) = wanted else {
                self.promised.notified().await;
                continue;
            };
            if !planted(Bug::FinalityForgotten)
                && let Err(error) =
                    self.save(|log, done| log.save_finality(finality.clone(), verdicts, done)).await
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

    /// Takes over the letters of removed members, once the others have said which of them were dealt with.
    async fn inherit(&self) -> Result<(), Error> {
        let mut synced = None;
        self.with(|replica| {
            if let Some(log) =
                self.log().filter(|_| replica.has_heard_all() && !replica.is_leaving())
            {
                let orphans = replica.take_orphans();
                log.inherit(orphans, || {
                    let (durable, written) = oneshot::channel();
                    synced = Some(written);
                    self.once_durable(replica, durable)
                });
            }
            Ok(())
        })?;
        if let Some(synced) = synced {
            self.synced(synced).await?;
            self.settled.notify_waiters();
        }
        Ok(())
    }
}
