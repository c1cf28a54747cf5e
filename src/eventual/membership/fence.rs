//! Tracks the peers on the other side of a split brain, and rejects writes if the [`rules`] say so.
//!
//! # Invariants
//!
//! - The fence lives in memory, and ends once the other side has been silent for [`SILENCE`], or
//!   has been removed. A restarted node contacts its peers before its first write, and so finds it
//!   again.
//! - The log records which writes the other side has, for `sixbells unreplicated`. That record never
//!   makes a node reject anything, and is cleared once the other side is gone.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::{
    messages::HandshakeResponse,
    probe::PeerProber,
    rules::{self, LocalNode, Reaction},
};
use crate::{
    error::{CodedError, Error, ErrorCode},
    eventual::{context::EventualContext, store::ProtocolStore, types::EventualMembership},
    runtime::{Instant, Runtime, sync::Mutex},
    status::eventual::VersionVector,
    types::{ids::NodeId, text::format_list},
};

/// How long the other side must be silent before it counts as stopped.
const SILENCE: Duration = Duration::from_secs(30);

/// A peer on the other side.
struct Rival<R: Runtime> {
    members: EventualMembership,
    seen_at: R::Instant,
    /// Whether this node rejects writes because of it.
    is_fencing: bool,
}

/// Warns of a split brain, and rejects writes during one.
pub(crate) struct SplitBrainFence<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
    prober: Arc<PeerProber<R>>,
    /// Locked before the protocol state.
    rivals: Mutex<BTreeMap<NodeId, Rival<R>>>,
}

impl<R: Runtime> SplitBrainFence<R> {
    pub(crate) fn new(
        ctx: Arc<EventualContext<R>>,
        store: Arc<ProtocolStore<R>>,
        prober: Arc<PeerProber<R>>,
    ) -> Self {
        Self { ctx, store, prober, rivals: Mutex::default() }
    }

    /// Describes this node to the rules.
    pub(super) fn local_node(&self) -> LocalNode {
        let members = self.ctx.membership().members.clone();
        let protocol = self.store.protocol();
        LocalNode {
            id: self.ctx.identity.node,
            members,
            is_new: protocol.is_new(),
            has_joined: !protocol.is_joining(),
        }
    }

    /// Records the `members` that `peer` has reported, if it is on the other side of a split brain.
    ///
    /// # Errors
    /// Fails in that case, because the two nodes must exchange nothing.
    pub(super) fn check_peer(
        &self,
        peer: NodeId,
        members: &EventualMembership,
    ) -> Result<(), Error> {
        let Reaction::Split { rejects_writes } = rules::reaction(&self.local_node(), peer, members)
        else {
            return Ok(());
        };

        let seen_at = R::Instant::now();
        let rival = Rival { members: members.clone(), seen_at, is_fencing: rejects_writes };
        self.rivals.lock().insert(peer, rival);
        self.update();
        Err(Error::unavailable(ErrorCode::OtherCluster.with_message(format!(
            "node {peer} is on the other side of a split brain; run `sixbells why`"
        ))))
    }

    /// Like [`Self::check_peer`], but also logs which operations a peer that fences this node has.
    pub(super) fn check_response(
        &self,
        peer: NodeId,
        response: &HandshakeResponse,
    ) -> Result<(), Error> {
        let reaction = rules::reaction(&self.local_node(), peer, &response.members);
        if reaction == (Reaction::Split { rejects_writes: true }) {
            self.save_replicated(Some(&response.version_vector));
        }
        self.check_peer(peer, &response.members)
    }

    /// Applies the rules to the rivals again, and forgets those that have fallen silent.
    pub(super) fn update(&self) {
        let mut rivals = self.rivals.lock();
        let node = self.local_node();
        rivals.retain(|peer, rival| {
            let reaction = rules::reaction(&node, *peer, &rival.members);
            rival.is_fencing = reaction == Reaction::Split { rejects_writes: true };
            matches!(reaction, Reaction::Split { .. }) && rival.seen_at.elapsed() < SILENCE
        });

        let warning = describe(node.id, &rivals);
        if self.store.protocol().set_split_brain(warning.clone()) {
            match warning {
                Some(warning) => tracing::warn!(node = node.id, "{}", warning.text),
                None => tracing::info!(node = node.id, "the other side of the split brain is gone"),
            }
        }
    }

    /// Polls the side that has fenced this node, which may have no member in common with this side.
    /// Called every second.
    pub(crate) async fn poll_rivals(&self) {
        self.update();
        let fencing = self
            .rivals
            .lock()
            .values()
            .filter(|rival| rival.is_fencing)
            .max_by_key(|rival| rival.seen_at)
            .map(|rival| rival.members.clone());
        let Some(members) = fencing else {
            // After a restart, the other side may be running without having been seen yet.
            if self.ctx.uptime() >= SILENCE {
                self.save_replicated(None);
            }
            return;
        };

        for (peer, response) in self.prober.poll_members(&members).await {
            if let Some(response) = response {
                // The error only says that the peer is still on the other side.
                let _ = self.check_response(peer, &response);
            }
        }
    }

    fn save_replicated(&self, replicated: Option<&VersionVector>) {
        // A stopped node has nothing to record.
        let _ = self.store.inspect(|protocol| {
            if let Some(log) = self.store.log() {
                log.save_replicated_on_rivals(replicated, protocol.version_vector());
            }
        });
    }
}

/// Returns the warning of `node` about its `rivals`. Its code is `SplitBrain` if it rejects writes.
fn describe<R: Runtime>(node: NodeId, rivals: &BTreeMap<NodeId, Rival<R>>) -> Option<CodedError> {
    let rival = rivals.values().max_by_key(|rival| rival.is_fencing)?;
    let other_side = format_list(rival.members.nodes.keys());
    let seen = format_list(rivals.keys());
    let split = format!(
        "a forced recovery has split the cluster. The members of the other side are {other_side}, \
         and these nodes are running on it: {seen}"
    );
    Some(if rival.is_fencing {
        ErrorCode::SplitBrain.with_message(format!(
            "node {node} is rejecting writes, because {split}. Stop one side; see \
             docs/runbook.md#two-clusters"
        ))
    } else {
        ErrorCode::OtherCluster.with_message(format!(
            "node {node} is still accepting writes, although {split}. Stop one side; see \
             docs/runbook.md#two-clusters"
        ))
    })
}
