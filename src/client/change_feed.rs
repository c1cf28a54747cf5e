//! The client side of change feeds.
//!
//! A feed can resume from a position as long as some node retains the commands after it. Any node
//! serves it, so each client picks one at random.
//!
//! To keep up, a page must carry more than the writers add in one round trip. It must also arrive
//! before the poll's deadline. So a large page lets the next poll ask for as much as the link has
//! proved to carry. A retry always asks for a small page.

use std::time::Duration;

use super::{
    backend::ClientCore,
    request::{AttemptFailure, ClientRequest, RouteTarget, TimeoutPolicy, any_node_at},
};
use crate::{
    error::{Error, ErrorCode},
    handle::require_runtime,
    runtime::{Instant, Runtime},
    status::watch::{AppliedCommand, PAGE_BYTES, PAGE_BYTES_MAX},
    transport::rpc::{self, Rpc},
    types::ids::random_request_id,
};

impl<R: Runtime> ClientCore<R> {
    /// Waits for the commands applied after position `from`.
    pub(super) async fn poll_changes(&self, from: u64) -> Result<Vec<AppliedCommand>, Error> {
        require_runtime::<R>()?;
        self.require_strong_mode()?;
        // The feed needs the other members' addresses to fail over.
        self.await_discovery(R::Instant::now() + self.config.deadline).await?;

        loop {
            match self.poll_feed_node(from).await {
                // During an upgrade of sixbells, a node may serve only small pages.
                Err(Error::Refused(reason)) if reason.code == ErrorCode::OlderBuild => {}
                // Here, `NotYet` means that the node does not retain the changes at this position.
                Err(gap @ Error::NotYet(_)) => {
                    // `None` means that another node retains it, but has no new changes yet.
                    if let Some(page) = Box::pin(self.fetch_from_any_node(gap, from)).await? {
                        return Ok(page);
                    }
                }
                result => return result,
            }
        }
    }

    async fn poll_feed_node(&self, from: u64) -> Result<Vec<AppliedCommand>, Error> {
        self.selector().choose_feed_addr(R::random_below);
        let poll = || match self.next_page_bytes.lock().take() {
            Some(page_bytes) => rpc::LargeChanges { from, page_bytes }.body(),
            None => rpc::Changes { from }.body(),
        };
        let started = R::Instant::now();
        let cluster_id = self.current_cluster_id();
        let page = self
            .long_poll::<_, rpc::Changes>(
                "changes",
                RouteTarget::FeedNode,
                &poll,
                Duration::default,
                cluster_id,
            )
            .await?;

        // A node may hold a poll for all but the last fifth of its time.
        let transfer_time = self.config.deadline / 5;
        let bytes = page.iter().map(AppliedCommand::size_bytes).sum();
        if let Some(page_bytes) = next_page_bytes(bytes, started.elapsed(), transfer_time) {
            *self.next_page_bytes.lock() = Some(page_bytes);
        }
        Ok(page)
    }

    /// Asks each node once for the changes at `from`. Called after one node has reported, with
    /// `gap`, that it no longer has them, because another may retain more history.
    async fn fetch_from_any_node(
        &self,
        mut gap: Error,
        from: u64,
    ) -> Result<Option<Vec<AppliedCommand>>, Error> {
        let id = random_request_id::<R>();
        let request = ClientRequest::from_rpc(rpc::Changes { from }, id, RouteTarget::Nearest);
        let oldest = |gap: &Error| gap.resume_from().unwrap_or(u64::MAX);

        let cluster_id = self.current_cluster_id();
        let mut is_any_unreachable = false;
        for addr in self.addrs_by_health() {
            if self.selector().detector.is_silent(&addr) {
                is_any_unreachable = true;
                continue;
            }
            let now = R::Instant::now();
            let deadline = now + self.config.attempt_timeout;
            match self.attempt(&any_node_at(&addr), cluster_id, &request, now, deadline).await {
                Ok(page) => {
                    self.selector().feed_addr = Some(addr);
                    return Ok(page);
                }
                Err(AttemptFailure::Response(other @ (Error::NotYet(_) | Error::Refused(_)))) => {
                    gap = std::cmp::min_by_key(gap, other, oldest);
                }
                Err(_) => is_any_unreachable = true,
            }
        }
        if !is_any_unreachable {
            return Err(Error::Refused(gap.to_coded().with_code(ErrorCode::NoLongerKept)));
        }

        // An unreachable address may be retired, or hidden behind a load balancer. Only a node knows
        // the members, so have it query them.
        let request =
            ClientRequest::from_rpc(rpc::ChangesFromPeers { from }, id, RouteTarget::FeedNode)
                .with_timeout(TimeoutPolicy::LongPoll);
        self.call_with_retry(&request, R::Instant::now() + self.config.deadline).await
    }
}

/// Returns the size of a page that would arrive within `transfer_time`, given that one of `bytes` has
/// taken `elapsed`. Returns `None` if an ordinary page will do.
fn next_page_bytes(bytes: usize, elapsed: Duration, transfer_time: Duration) -> Option<usize> {
    let carried = bytes as u128 * transfer_time.as_micros() / elapsed.as_micros().max(1);
    let carried = usize::try_from(carried).unwrap_or(usize::MAX).min(PAGE_BYTES_MAX);
    // A page ends before the command that does not fit, so one that is half full may have been cut.
    (bytes >= PAGE_BYTES / 2 && carried > PAGE_BYTES).then_some(carried)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_grows_only_with_a_backlog_and_as_far_as_the_link_allows() {
        let next =
            |bytes, ms| next_page_bytes(bytes, Duration::from_millis(ms), Duration::from_secs(1));
        assert_eq!(next(PAGE_BYTES, 0), Some(PAGE_BYTES_MAX));
        assert_eq!(next(PAGE_BYTES, 100), Some(10 * PAGE_BYTES));
        assert_eq!(next(PAGE_BYTES, 2_000), None, "a slow link");
        assert_eq!(next(1_000, 0), None, "no backlog");
    }
}
