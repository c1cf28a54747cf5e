//! The heartbeat loop, which also feeds the failure detector,
//! [`LeaderLiveness`](crate::strong::context::liveness::LeaderLiveness).
//!
//! openraft sends heartbeats too, but our network adapter abandons each after one interval, because
//! the next waits for it. If that interval were `Config::heartbeat`, any longer round trip would
//! time out every response, and the lease would never be renewed. So openraft gets the longest
//! interval that it allows, and this loop triggers a leadership check every `Config::heartbeat`.
//!
//! The leader measures its lease from when it sent a heartbeat, and followers from when they
//! received it. The lease therefore expires on the leader first, whatever the network delay.
//!
//! A leader that has lost its quorum still sends heartbeats between its
//! [silences](crate::strong::leader_silence), so followers also ask it whether it has one.

use std::time::Duration;

use openraft::{LinearizerOption, async_runtime::watch::WatchReceiver};

use super::LeaderService;
use crate::{
    runtime::{Instant, Runtime},
    strong::{context::liveness::last_quorum_ack, leader_silence::is_silence_due},
};

impl<R: Runtime> LeaderService<R> {
    /// Sends heartbeats while this node is the leader, and monitors the leader otherwise.
    pub(crate) async fn heartbeat_loop(&self) {
        loop {
            let next = R::Instant::now() + self.ctx.config.heartbeat;
            self.heartbeat_tick().await;
            R::sleep_until(next).await;
        }
    }

    /// Sends one round of heartbeats or checks on the remote leader, and updates the failure
    /// detector.
    async fn heartbeat_tick(&self) {
        let (leader, term) = {
            let metrics = self.ctx.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.current_leader, metrics.current_term)
        };
        if leader != Some(self.ctx.identity.node) {
            self.ctx.leader_silence.end();
        }

        let Some(leader) = leader else { return };
        if leader == self.ctx.identity.node {
            let round_trip = self.broadcast_heartbeat().await;
            let acked = last_quorum_ack(&self.ctx.raft.metrics().borrow_watched());
            self.ctx.liveness.observe(leader, term, acked, round_trip);
            self.update_silence(term);
        } else {
            // openraft refreshes the vote's timestamp on each message from the leader.
            let last_contact =
                self.ctx.raft.with_raft_state(|state| state.vote_last_modified()).await;
            let last_contact = last_contact.ok().flatten().map(|at| at.0);
            self.ctx.liveness.observe(leader, term, last_contact, None);
            if let Some(last_contact) = last_contact {
                self.campaign_after_lease(leader, last_contact).await;
            }
        }
    }

    fn update_silence(&self, term: u64) {
        let without_quorum = self.ctx.liveness.time_without_quorum();
        if is_silence_due(without_quorum, self.ctx.config.election_timeout.end) {
            self.ctx.leader_silence.start(term);
        } else {
            self.ctx.leader_silence.end();
        }
    }

    /// Sends a round of heartbeats. Returns how long a majority took to acknowledge, if it did.
    async fn broadcast_heartbeat(&self) -> Option<Duration> {
        let started = R::Instant::now();
        let timeout = self.ctx.config.election_timeout.start;
        // Request a `ReadIndex` check that accepts no earlier acknowledgement (a maximum age of
        // zero) and may send heartbeats (`true`). openraft then sends them immediately.
        let options = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(timeout);
        let result = R::timeout(timeout, self.ctx.raft.get_read_linearizer(options)).await;
        matches!(result, Ok(Ok(_))).then(|| R::Instant::now() - started)
    }
}
