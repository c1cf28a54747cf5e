//! Makes sure that a tried entry is logged only directly after the entries that its copy included.
//!
//! Within a term, two events can break that order. Raft rejects an entry while the leader's lease
//! has expired, and may accept the next one. And a membership entry can come between the two.
//!
//! Raft can check the log ID before an entry, but it then writes each entry on its own, which slows
//! large commands. So the leader asks for that check only if one of the events is possible: if half
//! of its lease has passed, or during a membership change. A membership entry could have taken the
//! ID of a rejected predecessor, so the leader then also waits for Raft to handle the earlier entries.
//!
//! # Limits
//!
//! An unchecked entry is misplaced if the leader stalls for half a lease just before it submits the
//! entry, and Raft both rejects the predecessor and renews the lease before the stall ends.

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::MutexGuard;

use crate::{
    runtime::{Instant, Runtime},
    strong::{
        backpressure::proposal_queue::InflightBatch,
        context::{NodeContext, liveness::last_quorum_ack},
    },
};

/// What keeps an entry in its place. It must be kept until the entry has been submitted to Raft.
pub(crate) enum Placement<'a> {
    /// Raft must check the log ID before the entry.
    Checked,
    /// The lease is fresh, and this guard keeps membership changes out.
    Unchecked { _membership: MutexGuard<'a, ()> },
}

/// Chooses the [`Placement`] of consecutive entries.
#[derive(Default)]
pub(super) struct Placer {
    /// Whether the previous entry was unchecked, so that Raft has no reason to reject it.
    follows_unchecked: bool,
}

impl Placer {
    /// Once this returns, any earlier entry that Raft rejects has had its result.
    pub(super) async fn place<'a, R: Runtime>(
        &mut self,
        ctx: &'a NodeContext<R>,
        entry: &InflightBatch,
    ) -> Placement<'a> {
        if self.follows_unchecked
            && let Some(placement) = try_unchecked(ctx)
        {
            return placement;
        }

        if !entry.is_alone_in_flight() {
            // Raft handles its requests in order. If it has stopped, it appends nothing anyway.
            drop(ctx.raft.with_raft_state(|_| ()).await);
        }
        let unchecked = try_unchecked(ctx);
        self.follows_unchecked = unchecked.is_some();
        unchecked.unwrap_or(Placement::Checked)
    }
}

/// Whether Raft would reject an entry, because no majority has acknowledged this leader for a lease.
pub(super) fn is_lease_expired<R: Runtime>(ctx: &NodeContext<R>) -> bool {
    let acked = last_quorum_ack(&ctx.raft.metrics().borrow_watched());
    acked.is_some_and(|acked| R::Instant::now() - acked >= ctx.config.election_timeout.end)
}

fn try_unchecked<R: Runtime>(ctx: &NodeContext<R>) -> Option<Placement<'_>> {
    let lease = ctx.config.election_timeout.end;
    let acked = last_quorum_ack(&ctx.raft.metrics().borrow_watched())?;
    if R::Instant::now() - acked >= lease / 2 {
        return None;
    }
    let guard = ctx.membership_change_lock.try_lock().ok()?;
    Some(Placement::Unchecked { _membership: guard })
}
