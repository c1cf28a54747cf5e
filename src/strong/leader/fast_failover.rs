//! Fast failover when the leader's process has exited.
//!
//! Normally a follower waits for the leader's lease and then for a random timeout, because the
//! leader may only be slow and other followers may campaign too. If the leader's host refuses
//! connections, the process is gone, and the follower skips the random timeout.
//! [`PreVoteGuard`](crate::strong::raft::pre_vote::PreVoteGuard) breaks ties between followers that
//! campaign simultaneously.
//!
//! A follower never campaigns before the lease has expired on its own clock, and voters reject it
//! until the lease has expired on theirs.

use openraft::async_runtime::watch::WatchReceiver;

use super::LeaderService;
use crate::{
    error::ErrorCode,
    runtime::{Instant, Runtime},
    strong::raft::types::to_peer,
    transport::Peer,
};

impl<R: Runtime> LeaderService<R> {
    /// If the leader's port is closed, starts an election as soon as its lease expires.
    pub(super) async fn campaign_after_lease(&self, leader_id: u64, last_contact: R::Instant) {
        let now = R::Instant::now();
        // Do not suspect the leader until it has missed two heartbeats.
        let earliest = last_contact + self.ctx.config.heartbeat * 2;
        // After this, leave elections to openraft. Without a majority, every attempt would be
        // futile.
        let latest = last_contact + self.ctx.config.election_timeout.end * 4;
        let Some(member) = self.ctx.membership().get_node(&leader_id).cloned() else { return };
        if now < earliest || now > latest {
            return;
        }

        // This blocks the heartbeat loop, and a powered-off host never responds, so use a timeout.
        let leader_peer = to_peer(leader_id, &member);
        if !matches!(
            R::timeout(self.ctx.config.heartbeat, self.is_port_closed(&leader_peer)).await,
            Ok(true)
        ) {
            return;
        }

        R::sleep_until(last_contact + self.ctx.config.election_timeout.end).await;
        // Campaign only if the leader has stayed silent. openraft refreshes the vote's timestamp on
        // each message from the leader.
        let contact = self.ctx.raft.with_raft_state(|state| state.vote_last_modified()).await;
        let same_leader =
            self.ctx.raft.metrics().borrow_watched().current_leader == Some(leader_id);
        if same_leader && contact.is_ok_and(|contact| contact.map(|at| at.0) == Some(last_contact))
        {
            // If the lease has not expired on the other voters yet, the next tick retries.
            // `true` asks for a pre-vote first.
            drop(self.ctx.raft.trigger().elect(true).await);
        }
    }

    /// Whether the peer's host refuses connections to its port.
    async fn is_port_closed(&self, peer: &Peer) -> bool {
        self.ctx.measure_rtt(peer).await.is_err_and(|error| error.code == ErrorCode::NotListening)
    }
}
