//! Membership changes, learners and readers.
//!
//! # Node identity
//!
//! Raft assumes that a member never forgets a vote or an entry, and runs only once. An address
//! proves neither, so a process is known by four IDs. Its data directory holds the *node ID*, a
//! random *disk ID* and the *cluster ID*, and each start has a higher *incarnation*. The membership
//! records each member's disk ID.
//!
//! | Mishap | Evidence | Who decides | Recorded in | Tests in `tests/it/` |
//! |---|---|---|---|---|
//! | Empty disk | The disk ID differs from the recorded one | The node rejects the handshake. The leader replaces a replica under a new ID ([`claim`]). | `identity` | `failures/lost_disk.rs`, `membership/replicas/healing.rs` |
//! | Wrong data path | A second empty disk while another is recent | The leader defers the [`claim`] | `healed` | `membership/replicas/recent_disks.rs` |
//! | Replaced volume returns | Its node ID was removed | The node stops on its peers' word (`health::fail_stop`) | The log and snapshots | `membership/replicas/healing.rs` |
//! | Rollback | An older incarnation, or acknowledged entries are missing | Peers reject the incarnation (`addresses::tracker`), and the leader stops the member (`raft::match_index`) | `belonging` counts the starts | `failures/disk_rollback.rs` |
//! | Copy | One disk ID responds with two incarnations | Peers reject the copy (`addresses::tracker`), and it stops itself (`health::copy_check`) | `copied` | `membership/copies.rs` |
//! | Move | A newer incarnation at a new address, and silence at the old one | Each peer verifies it, and the leader commits it (`addresses::tracker`) | `moved`, and the membership | `membership/address_change.rs` |
//! | Reused address | Another node, disk or cluster ID responds | The handshake fails, or the caller discards the response (`Prober::probe_member`) | Nothing | `membership/replicas/guards.rs`, `failures/two_clusters.rs` |
//! | Second cluster on empty disks | A caller of another cluster expects another disk | The new cluster fences itself (`split_brain::guard`) | `fenced` | `failures/split_brain.rs` |
//! | Second cluster by forced recovery | The original cluster has a leader | Both sides ([`split_brain`](super::split_brain)) | `former` | `failures/split_brain.rs` |

pub(crate) mod admin;
mod claim;
pub(super) mod join;
mod join_loop;
mod joint;
pub(super) mod learner;
mod precondition;
mod readers;

use std::sync::Arc;

use super::{
    addresses::tracker::AddressTracker, backpressure::proposal_queue::ProposalQueue,
    context::NodeContext, leader::LeaderService, probe::Prober, read_index::barrier::ReadBarrier,
    schemas::SchemaChecker, snapshots::SnapshotService, upgrade::VersionGate,
};
use crate::runtime::Runtime;

/// Executes admin operations on the leader, or forwards them to it.
pub(crate) struct MembershipService<R: Runtime> {
    ctx: Arc<NodeContext<R>>,
    barrier: Arc<ReadBarrier<R>>,
    schema_checker: Arc<SchemaChecker<R>>,
    prober: Arc<Prober<R>>,
    version_gate: Arc<VersionGate<R>>,
    leadership: Arc<LeaderService<R>>,
    proposals: Arc<ProposalQueue>,
    snapshots: Arc<SnapshotService<R>>,
    addresses: Arc<AddressTracker<R>>,
    /// Held while a node without a log joins, to keep the background attempts out.
    join_lock: tokio::sync::Mutex<()>,
    /// Held while the leader serves a claim, so that the next claim knows of that healing.
    claim_lock: tokio::sync::Mutex<()>,
}

impl<R: Runtime> MembershipService<R> {
    #[expect(clippy::too_many_arguments, reason = "a component receives each of its dependencies")]
    pub(super) fn new(
        ctx: &Arc<NodeContext<R>>,
        barrier: &Arc<ReadBarrier<R>>,
        schema_checker: &Arc<SchemaChecker<R>>,
        prober: &Arc<Prober<R>>,
        version_gate: &Arc<VersionGate<R>>,
        leadership: &Arc<LeaderService<R>>,
        proposals: &Arc<ProposalQueue>,
        snapshots: &Arc<SnapshotService<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx: ctx.clone(),
            barrier: barrier.clone(),
            schema_checker: schema_checker.clone(),
            prober: prober.clone(),
            version_gate: version_gate.clone(),
            leadership: leadership.clone(),
            proposals: proposals.clone(),
            snapshots: snapshots.clone(),
            addresses: AddressTracker::new(ctx, barrier, prober),
            join_lock: tokio::sync::Mutex::default(),
            claim_lock: tokio::sync::Mutex::default(),
        })
    }
}

/// What becomes of the voters that a membership change removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RemovedVoters {
    /// They stay in the cluster as learners.
    Demote,
    /// They leave the cluster.
    Evict,
}
