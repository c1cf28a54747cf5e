//! Split-brain detection.
//!
//! Raft cannot split by itself, but two operator actions can create a second cluster. A forced
//! recovery creates a *fork* of the *original* cluster, whose majority may still be alive.
//! Restarting nodes on empty disks can bootstrap a new cluster by accident while the old one
//! exists.
//!
//! The *fence* (`fence`) holds the evidence of a second cluster, and rejects requests while that
//! cluster may be serving. Two components raise it, following `rules`: the *detector* (in
//! `health`), which polls the other cluster, and the *guard* (`guard`), which only inspects
//! messages that arrive anyway. An operator must then choose one cluster and stop the other.
//!
//! | Cluster | Evidence | Action |
//! |---|---|---|
//! | Fork | The original's members have a leader | Stops if it has one voter, else fences writes |
//! | Fork | The original notifies it | Fences writes |
//! | Original | A member now belongs to a fork | Notifies the fork; may fence writes |
//! | Accidental | A peer expects a different disk ID | Fences writes and reads |
//!
//! The original keeps accepting writes if the fork has no leader or only one voter. It also does if
//! it never lost its own leader and the fork has confirmed that it is fenced.
//!
//! Fencing reads rejects linearizable and bounded-staleness reads, and everything else that needs a
//! read barrier, such as backups and membership changes. Local (stale) reads are never fenced,
//! because they promise nothing about freshness.
//!
//! # Invariants
//!
//! - Fenced requests are rejected before they are proposed, so the error is definite.
//! - A forced recovery is neither offered nor accepted beside another cluster that runs at the lost
//!   members' addresses. That cluster has other disks, so no fence would go up afterwards.
//! - A recovered node accepts no writes before its first check. It may have stopped because of a
//!   split brain, and then been restarted.
//! - A node that bootstrapped alone and was fenced restarts fenced.
//! - What one member detects spreads to the others in its probe responses.
//! - The fence lifts once the other cluster is gone.

pub(super) mod fence;
pub(super) mod guard;
pub(super) mod identify;
pub(super) mod rules;
