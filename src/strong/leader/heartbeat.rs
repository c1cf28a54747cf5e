//! The heartbeat: how a leader lets the others know that it lives, and how each node knows whether it is led.
//!
//! Owns the task that beats, and [`Pulse`], which knows when there last was a sign of the leader's life.
//!
//! openraft beats as well, but it waits for an answer no longer than until its next beat. With `Config::heartbeat` for
//! that, a longer round trip would let no answer count, and the leader's lease would end for good. So openraft is given the
//! longest interval there can be (see `settings`), and this task asks for a beat every `Config::heartbeat`.
//!
//! In: openraft's metrics, and what the leader says of itself. Out: beats, and the leader that is alive.
//!
//! Invariants
//! - A beat is a question to all members whether this node still leads. openraft counts the lease from when it was
//!   sent, and the followers grant as much from when it came: so the lease ends first, however long the way is.
//! - A leader of whom nothing was heard for as long as an election takes is none, and so is one that no majority
//!   answers. It still beats, so its followers ask it.
//!
//! Does not: elect, or explain why the cluster has no leader; `reach` explains that.

use std::{
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{join4, join5};
use openraft::{
    LinearizerOption, RaftMetrics,
    async_runtime::{Instant, watch::WatchReceiver},
};
use tokio::sync::Notify;

use crate::{
    config::Config,
    runtime::Runtime,
    serve::versioned,
    status::Status,
    strong::{Leader, Strong, Types, health::vitals, raft::network},
    transport::{Kind, Lane, Message, Transport, Unanswered},
};

/// Signs of the leader's life.
#[derive(Debug)]
pub(crate) struct Pulse<R: Runtime> {
    felt: Mutex<Option<Felt<R>>>,
    patience: Duration,
    round_trip_max: Duration,
    ended: Notify,
}

#[derive(Debug)]
struct Felt<R: Runtime> {
    leader: u64,
    term: u64,
    /// The last sign.
    at: R::Instant,
    /// Whether the leader, if it is another node, last said that a majority answers it.
    leads: bool,
    /// Where this node leads: how long a majority took to answer it, and when that last was short enough.
    round_trip: Duration,
    quick: R::Instant,
}

impl<R: Runtime> Pulse<R> {
    pub(in crate::strong) fn new(config: &Config) -> Self {
        Self {
            felt: Mutex::default(),
            patience: patience(config),
            round_trip_max: round_trip_max(config),
            ended: Notify::new(),
        }
    }

    /// The leader, if it is alive.
    pub(in crate::strong) fn leader(&self, metrics: &RaftMetrics<Types<R>>) -> Option<u64> {
        let leader = metrics.current_leader?;
        let felt = self.felt();
        // A leader that was elected a moment ago has not been checked yet. It counts as alive.
        let felt = felt.as_ref().filter(|f| (f.leader, f.term) == (leader, metrics.current_term));
        felt.is_none_or(|felt| felt.leads && R::Instant::now() < felt.at + self.patience)
            .then_some(leader)
    }

    /// The leader of this term has said whether it leads.
    fn hear(&self, leader: u64, term: u64, leads: bool) {
        let mut felt = self.felt();
        if let Some(felt) = felt.as_mut().filter(|felt| (felt.leader, felt.term) == (leader, term))
        {
            felt.leads = leads;
        }
    }

    /// The round trip to a majority, if it was too long for the time given.
    pub(in crate::strong) fn slow_for(&self, time: Duration) -> Option<Duration> {
        let felt = self.felt();
        let felt = felt.as_ref().filter(|felt| R::Instant::now() - felt.quick > time);
        felt.map(|felt| felt.round_trip)
    }

    /// Ends the task.
    pub(in crate::strong) fn end(&self) {
        self.ended.notify_one();
    }

    fn feel(&self, leader: u64, term: u64, sign: Option<R::Instant>, round_trip: Option<Duration>) {
        let now = R::Instant::now();
        let mut felt = self.felt();
        let same = felt.take().filter(|felt| (felt.leader, felt.term) == (leader, term));
        let fresh =
            || Felt { leader, term, at: now, leads: true, round_trip: Duration::ZERO, quick: now };
        let mut next = same.unwrap_or_else(fresh);
        next.at = sign.map_or(next.at, |sign| sign.max(next.at));
        match round_trip {
            Some(long) if long > self.round_trip_max => next.round_trip = long,
            Some(_) | None => next.quick = now,
        }
        *felt = Some(next);
    }

    fn felt(&self) -> MutexGuard<'_, Option<Felt<R>>> {
        self.felt.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How long an election takes, the lease before it included, unless it has to be repeated.
pub(in crate::strong) fn patience(config: &Config) -> Duration {
    2 * config.election_timeout.end
}

/// Beyond this, a leader cannot be relied on: its lease is over before the answer to the next beat renews it, or a
/// candidate no longer waits for its votes.
pub(in crate::strong) fn round_trip_max(config: &Config) -> Duration {
    config.election_timeout.start.min(config.election_timeout.end / 2)
}

/// When a majority last answered this node, if it leads. A leader that is the only voter needs no answer, so for it that is now.
pub(in crate::strong) fn quorum_acked<R: Runtime>(
    metrics: &RaftMetrics<Types<R>>,
) -> Option<R::Instant> {
    let mut voters = metrics.membership_config.membership().voter_ids();
    let alone = metrics.state.is_leader() && voters.all(|voter| voter == metrics.id);
    if alone { Some(R::Instant::now()) } else { metrics.last_quorum_acked.as_deref().copied() }
}

impl<R: Runtime> Strong<R> {
    /// Beats while this node leads, feels for the leader while it does not, looks around where there is none, and says
    /// where it is. Ends with the node.
    pub(crate) async fn beat(self: Arc<Self>) {
        let beating = async {
            loop {
                let next = R::Instant::now() + self.config.heartbeat;
                self.feel_for_leader().await;
                R::sleep_until(next).await;
            }
        };
        // Apart from the beats, which wait for an engine that waits for its disk.
        let remembering = async {
            loop {
                self.remember();
                R::sleep(vitals::LOOK).await;
            }
        };
        let living =
            join5(beating, self.look_out(), self.announce(), self.watch_room(), remembering);
        let living = join4(living, self.keep_time(), self.keep_watch(), self.look_for_schisms());
        R::select2(pin!(self.pulse.ended.notified()), pin!(living)).await;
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
        let request = Message { kind: Kind::Status, request: versioned::ASK, body: Bytes::new() };
        let (to, patience) = (network::peer(leader, &member), self.config.append_timeout);
        // Whether one that does not answer lives, its beats tell.
        let reply = self.transport.call_explained(0, &to, Lane::Control, request, patience).await;
        Some(reply.map(|reply| {
            if let Ok(said) = versioned::read_reply::<Status>(&reply) {
                self.pulse.hear(leader, said.term, said.leader == Some(leader));
            }
        }))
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
