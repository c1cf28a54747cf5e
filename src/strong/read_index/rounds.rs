//! Confirms leadership for reads in one round trip when the followers are far away.
//!
//! openraft has one heartbeat in flight per follower. On a long link one is always under way, so a
//! read waits for that heartbeat and then for its own. [`ReadRounds`] runs the same `ReadIndex`
//! protocol with overlapping rounds of heartbeats. It only speeds up success: openraft's check runs
//! alongside, and reports every failure.
//!
//! # Invariants
//!
//! - A round reads the commit index and sends its heartbeats after all of its reads have started.
//! - A round counts only replies to its own heartbeats, and needs a majority of each voter set.
//! - The heartbeats name no previous entry, so they cannot change a follower's log.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{
    FutureExt, StreamExt,
    future::{Shared, WeakShared},
    stream::FuturesUnordered,
};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::oneshot;

use crate::{
    encoding::codec,
    runtime::{Runtime, spawn_joinable, sync::Mutex},
    strong::{
        context::NodeContext,
        raft::{
            types::{TypeConfig, log_id_from_raft, to_peer},
            wire::AppendReply,
        },
    },
    transport::{ANY_CLUSTER_ID, Kind, Lane, Message, Peer, RaftHeader, Transport, rpc},
    types::{ids::LogId, quorum::is_quorum},
};

/// How long openraft's check must take for extra heartbeats to be worthwhile.
pub(super) const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(10);

/// How long a round collects reads, which limits the rate of heartbeats.
const ROUND_DELAY: Duration = Duration::from_millis(1);

/// Yields the read index, or `None` if the round did not confirm this node's leadership.
type Round = oneshot::Receiver<Option<LogId>>;

/// Shares rounds of heartbeats among concurrent reads.
#[derive(Default)]
pub(super) struct ReadRounds {
    /// The round that has not started yet.
    next: Arc<Mutex<Option<WeakShared<Round>>>>,
}

impl ReadRounds {
    /// Joins the next round. It runs on the node's runtime until its last read has left, because
    /// any read may be cancelled or confirmed by openraft, and its caller's runtime may end.
    pub(super) fn read_index<R: Runtime>(&self, ctx: &Arc<NodeContext<R>>) -> Shared<Round> {
        let mut next = self.next.lock();
        if let Some(round) = next.as_ref().and_then(WeakShared::upgrade) {
            return round;
        }

        let slot = self.next.clone();
        let node = ctx.clone();
        let round = async move {
            R::sleep(ROUND_DELAY).await;
            *slot.lock() = None;
            run_round(&node).await
        };
        let round = ctx.spawner.run(round).shared();
        *next = round.downgrade();
        round
    }
}

async fn run_round<R: Runtime>(ctx: &NodeContext<R>) -> Option<LogId> {
    let state = ctx.raft.with_raft_state(|state| {
        let committed = *state.cluster_committed()?;
        let membership = state.membership_state.effective().clone();
        state.server_state.is_leader().then_some((*state.vote_ref(), committed, membership))
    });
    let (vote, committed, membership) = state.await.ok()??;
    let membership = membership.membership();
    if ctx.leader_silence.is_silent(vote.leader_id.term) {
        return None;
    }

    // A leader knows the true commit index only once it has committed an entry of its own term.
    let read_index = log_id_from_raft::<R>(&committed);
    if read_index.term != vote.leader_id.term {
        return None;
    }

    let heartbeat = AppendEntriesRequest::<TypeConfig<R>> {
        vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: Some(committed),
    };
    let header = RaftHeader { cluster_id: ctx.cluster_meta.cluster_id(), prev_acked: false };
    let body = codec::encode(&heartbeat).into();
    let heartbeat = Message { kind: Kind::Append, request: header.into(), body };
    let mut replies = FuturesUnordered::new();
    for voter in membership.voter_ids().filter(|voter| *voter != ctx.identity.node) {
        let peer = to_peer(voter, membership.get_node(&voter)?);
        replies.push(spawn_heartbeat(ctx, peer, heartbeat.clone()));
    }

    let mut confirmed = BTreeSet::from([ctx.identity.node]);
    while !is_quorum(membership.get_joint_config(), &confirmed) {
        confirmed.extend(replies.next().await?.ok().flatten());
    }
    Some(read_index)
}

/// Sends a heartbeat, and yields the peer's ID if it accepts this leader. The call outlives the
/// round, or the transport would count the minority's replies as late.
fn spawn_heartbeat<R: Runtime>(
    ctx: &NodeContext<R>,
    peer: Peer,
    heartbeat: Message,
) -> R::JoinHandle<Option<u64>> {
    let transport = ctx.transport.clone();
    let timeout = ctx.config.election_timeout.start;
    spawn_joinable::<R, _>(async move {
        let reply =
            transport.call(ANY_CLUSTER_ID, &peer, Lane::Control, heartbeat, timeout).await.ok()?;
        match rpc::read_reply(&reply) {
            Ok(AppendReply::<R>::Success) => peer.node,
            _ => None,
        }
    })
}
