//! The heartbeat: how a leader lets the others know that it lives, and how each node knows whether it is led.
//!
//! Owns the loop that beats. It feeds the [`Pulse`](super::pulse::Pulse).
//!
//! openraft beats as well, but it waits for an answer no longer than until its next beat. With `Config::heartbeat` for
//! that, a longer round trip would let no answer count, and the leader's lease would end for good. So openraft is given the
//! longest interval there can be (see `settings`), and this loop asks for a beat every `Config::heartbeat`.
//!
//! In: openraft's metrics, and what the leader says of itself. Out: beats, and the leader that is alive.
//!
//! Invariants
//! - A beat is a question to all members whether this node still leads. openraft counts the lease from when it was
//!   sent, and the followers grant as much from when it came: so the lease ends first, however long the way is.
//! - A leader that no majority answers still beats. So its followers ask it whether it leads.
//!
//! Does not: elect, or explain why the cluster has no leader; `reach` explains that.

use std::time::Duration;

use bytes::Bytes;
use openraft::{
    LinearizerOption,
    async_runtime::{Instant, watch::WatchReceiver},
};

use super::pulse::quorum_acked;
use crate::{
    base::runtime::Runtime,
    facts::status::{Member, Status},
    strong::{Leader, Strong, raft::types::peer},
    transport::{Kind, Lane, Message, Transport, Unanswered, versioned},
};

impl<R: Runtime> Strong<R> {
    /// Beats while this node leads, and feels for the leader while it does not.
    pub(in crate::strong) async fn beat(&self) {
        loop {
            let next = R::Instant::now() + self.config.heartbeat;
            self.feel_for_leader().await;
            R::sleep_until(next).await;
        }
    }

    async fn feel_for_leader(&self) {
        let (leader, term) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.current_leader, metrics.current_term)
        };
        let Some(leader) = leader else { return };
        if leader == self.identity.node {
            let round_trip = self.ask_whether_it_leads().await;
            let answered = quorum_acked(&self.raft.metrics().borrow_watched());
            self.pulse.feel(leader, term, answered, round_trip);
        } else {
            let heard = self.raft.with_raft_state(|state| state.vote_last_modified()).await;
            let heard = heard.ok().flatten();
            self.pulse.feel(leader, term, heard, None);
            if let Some(heard) = heard {
                self.succeed(leader, heard).await;
            }
        }
    }

    /// Asks the leader, if that is another node, whether a majority answers it. The error is that of the call. `None`
    /// while no leader is known.
    pub(in crate::strong) async fn ask_leader_whether_it_leads(
        &self,
    ) -> Option<Result<(), Unanswered>> {
        let (leader, member) = match self.leader() {
            Leader::There(leader, member) => (leader, member),
            Leader::Here => return Some(Ok(())),
            Leader::Unknown => return None,
        };
        // Whether one that does not answer lives, its beats tell.
        Some(self.ask_status(leader, &member).await.map(|said| {
            if let Some(said) = said {
                self.pulse.hear(leader, said.term, said.leader == Some(leader));
            }
        }))
    }

    /// Asks another member for its status. `None` if it answers with an error.
    pub(in crate::strong) async fn ask_status(
        &self,
        node: u64,
        member: &Member,
    ) -> Result<Option<Status>, Unanswered> {
        let request = Message { kind: Kind::Status, request: versioned::ASK, body: Bytes::new() };
        let (to, patience) = (peer(node, member), self.config.append_timeout);
        let reply = self.transport.call_explained(0, &to, Lane::Control, request, patience).await?;
        Ok(versioned::read_reply(&reply).ok())
    }

    /// How long a majority took to say yes.
    async fn ask_whether_it_leads(&self) -> Option<Duration> {
        let began = R::Instant::now();
        let patience = self.config.election_timeout.start;
        let fresh = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(patience);
        let answered = R::timeout(patience, self.raft.get_read_linearizer(fresh)).await;
        matches!(answered, Ok(Ok(_))).then(|| R::Instant::now() - began)
    }

    /// The leader, if it is alive.
    pub(in crate::strong) fn living_leader(&self) -> Option<u64> {
        self.pulse.leader(&self.raft.metrics().borrow_watched())
    }
}
