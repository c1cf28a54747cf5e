//! A leader whose process has ended.
//!
//! A follower that hears nothing waits for the end of the leader's lease, and then for a random time, for the leader may only be slow, and
//! the others may ask for votes as well. But if the leader's host says that no process listens at its address, the leader has ended: no
//! random time is needed. Of several followers that ask at once, [`Campaign`](crate::strong::raft::campaign::Campaign) prefers one.
//!
//! Invariant: no follower asks for votes before the lease has ended by its own clock. The others refuse until it has by theirs.
//!
//! Does not: vote, or decide who is better.

use openraft::async_runtime::{Instant, watch::WatchReceiver};

use crate::{
    base::runtime::Runtime,
    strong::{Strong, raft::types::peer},
};

impl<R: Runtime> Strong<R> {
    /// Asks for votes as soon as the lease of a leader is over that was last heard then, if its process has ended.
    pub(super) async fn succeed(&self, leader: u64, heard: R::Instant) {
        let now = R::Instant::now();
        let missed = heard + self.config.heartbeat * 2;
        // After that, openraft asks by itself. Without a majority it would be for nothing each time.
        let late = heard + self.config.election_timeout.end * 4;
        let Some(member) = self.membership().get_node(&leader).cloned() else { return };
        if now < missed || now > late {
            return;
        }
        // The call has a timeout: the next beat waits for it, and a host without power never answers.
        let gone = peer(leader, &member);
        if !matches!(R::timeout(self.config.heartbeat, self.is_gone(&gone)).await, Ok(true)) {
            return;
        }
        R::sleep_until(heard + self.config.election_timeout.end).await;
        let since = self.raft.with_raft_state(|state| state.vote_last_modified()).await;
        let follows = self.raft.metrics().borrow_watched().current_leader == Some(leader);
        if follows && since.is_ok_and(|since| since == Some(heard)) {
            // If the others still wait for the end of the lease, the next round tries it again.
            drop(self.raft.trigger().elect(true).await);
        }
    }
}
