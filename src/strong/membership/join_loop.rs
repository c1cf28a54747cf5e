//! Repeats a node's request to become a voter: a [join](super::join), or a replica's
//! [claim](super::claim). Both are idempotent, so they survive restarts and leader changes.

use std::{future::pending, pin::pin, time::Duration};

use super::MembershipService;
use crate::{
    error::{CodedError, Error, ErrorCode},
    runtime::{Instant, Runtime, Select2},
    status::healing::Assignment,
    strong::{context::liveness::leader_timeout, shared::POLL_INTERVAL},
    transport::{ANY_CLUSTER_ID, Transport},
    types::ids::ClusterId,
    why::warnings::WarningKind,
};

/// How long a join is retried after definite errors. An unknown outcome restarts the timeout,
/// because catching up can take arbitrarily long. A replica has no timeout.
const JOIN_TIMEOUT: Duration = Duration::from_mins(1);

const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// How long a new replica's claims may fail without a warning, however slow elections are.
const QUIET_PERIOD_MAX: Duration = Duration::from_secs(10);

/// The additional delay after a rejection that needs an operator's attention.
const REJECTED_DELAY: Duration = Duration::from_secs(10);

impl<R: Runtime> MembershipService<R> {
    /// Makes a node without a log a voter, or returns the ID under which it must restart. Unless it
    /// heals, it asks through `client` if there is one, so that the leader checks the node's rights.
    pub(crate) async fn join_or_claim(
        &self,
        client: Option<&dyn Transport>,
    ) -> Result<Option<Assignment>, Error> {
        let _joining = self.join_lock.lock().await;

        // A bootstrap or an operator can also make this node a voter.
        let joined = pin!(async {
            while !self.has_finished_joining()? {
                R::sleep(POLL_INTERVAL).await;
            }
            Ok::<_, Error>(())
        });
        let requests = pin!(self.repeat_request(client.unwrap_or(&*self.ctx.transport)));
        match R::select2(joined, requests).await {
            Select2::First(joined) => joined?,
            Select2::Second(assignment) => return assignment.map(Some),
        }

        self.on_joined().await;
        Ok(None)
    }

    /// Repeats the request until the leader assigns another ID, or it fails for good.
    async fn repeat_request(&self, transport: &dyn Transport) -> Result<Assignment, Error> {
        let is_replica = self.ctx.replica.is_some();
        let quiet_period = (3 * leader_timeout(&self.ctx.config)).min(QUIET_PERIOD_MAX);
        let started = R::Instant::now();
        let mut deadline = started + JOIN_TIMEOUT;
        loop {
            match self.send_request(transport, ANY_CLUSTER_ID).await {
                Ok(Some(assignment)) => return Ok(assignment),
                Ok(None) => deadline = R::Instant::now() + JOIN_TIMEOUT,
                Err(error) if self.needs_operator(&error) => return Err(error),
                // A replica that has led must wait for an election, which deserves no warning.
                Err(_) if is_replica && started.elapsed() < quiet_period => {}
                Err(error) => {
                    if is_replica || !error.is_definite() {
                        deadline = R::Instant::now() + JOIN_TIMEOUT;
                    } else if R::Instant::now() >= deadline {
                        return Err(self.timeout_error(&error));
                    }
                    self.on_request_failed(&error);
                }
            }
            R::sleep((started.elapsed() / 4).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX)).await;
        }
    }

    /// Finishes an interrupted join, and keeps a replica the only member at its address. Returns
    /// only if the cluster has no place for this data directory.
    pub(crate) async fn join_loop(&self) -> CodedError {
        loop {
            // Sleep first, so that a member that has restarted can learn what is committed.
            R::sleep(RETRY_DELAY_MAX).await;
            drop(self.join_lock.lock().await);

            let Ok(has_joined) = self.has_finished_joining() else { continue };
            if has_joined {
                self.on_joined().await;
                if self.ctx.replica.is_none() {
                    return pending().await;
                }
            }

            // The node may connect as a member only if a log shows that a leader has approved it.
            // A voter without a leader asks too. It may have been replaced so long ago that none of
            // the members in its log can tell it.
            if !self.has_log() || (has_joined && self.ctx.live_leader().is_some()) {
                continue;
            }
            match self.send_request(&*self.ctx.transport, self.ctx.cluster_meta.cluster_id()).await
            {
                Ok(Some(_)) => return self.ctx.removal_reason(),
                Ok(None) => self.ctx.warnings.clear(WarningKind::Joining),
                Err(_) if has_joined => {}
                Err(error) => {
                    self.on_request_failed(&error);
                    if self.needs_operator(&error) {
                        R::sleep(REJECTED_DELAY).await;
                    }
                }
            }
        }
    }

    async fn send_request(
        &self,
        transport: &dyn Transport,
        cluster_id: ClusterId,
    ) -> Result<Option<Assignment>, Error> {
        match &self.ctx.replica {
            Some(replica) => self.send_claim(replica, transport, cluster_id).await,
            None => self.request_join(transport, cluster_id).await.map(|()| None),
        }
    }

    fn has_finished_joining(&self) -> Result<bool, Error> {
        match &self.ctx.replica {
            Some(replica) => self.holds_position(replica),
            None => self.has_applied_join(),
        }
    }

    fn needs_operator(&self, error: &Error) -> bool {
        match self.ctx.replica {
            Some(_) => error.code() == ErrorCode::Misconfigured,
            None => error.is_definite() && !error.is_retryable(),
        }
    }

    async fn on_joined(&self) {
        self.ctx.warnings.clear(WarningKind::Joining);
        if let Some(replica) = &self.ctx.replica {
            self.update_recent_disk(replica).await;
        }
    }

    fn on_request_failed(&self, error: &Error) {
        match &self.ctx.replica {
            Some(replica) => self.warn_of_delay(replica, error),
            None => self.warn_not_joined(error),
        }
    }

    fn timeout_error(&self, last: &Error) -> Error {
        let cause = self.explain_failure(last);
        let reason = format!("no leader accepted this node within {JOIN_TIMEOUT:?} {cause}");
        Error::Unavailable(last.code().with_message(reason))
    }
}
