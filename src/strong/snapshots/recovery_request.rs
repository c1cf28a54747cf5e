//! The operator's request for a [forced recovery](super::forced_recovery).

use std::collections::BTreeSet;

use super::forced_recovery::is_already_recovered;
use crate::{
    error::StartError,
    types::ids::{LogId, NodeId},
};

/// The environment variable that forces recovery without rebuilding the application.
const RECOVER_ENV: &str = "SIXBELLS_RECOVER";

/// A request for forced recovery after the permanent loss of `lost_node_ids`.
#[derive(Clone, Debug, Default)]
pub(crate) struct ForceRecovery {
    pub(crate) lost_node_ids: BTreeSet<NodeId>,
    /// Lost members whose address now belongs to an unrelated process. The operator confirms this
    /// by appending `!` to the ID.
    pub(crate) address_reused: BTreeSet<NodeId>,
    /// The entry at which the survivor's log must end for the request to apply.
    last_log_id: Option<LogId>,
}

impl ForceRecovery {
    /// Returns the request in [`RECOVER_ENV`], if that is set.
    pub(crate) fn from_env() -> Result<Option<Self>, StartError> {
        let value = std::env::var(RECOVER_ENV).ok().filter(|value| !value.trim().is_empty());
        value.as_deref().map(Self::parse).transpose()
    }

    /// Whether a recovery is requested wherever the log ends, as `Builder::recover` does.
    pub(crate) fn is_unconditional(&self) -> bool {
        self.last_log_id.is_none() && !self.lost_node_ids.is_empty()
    }

    /// Whether to recover a node whose log ends at `last`. Logs why a request is ignored.
    pub(crate) fn applies_to(&self, last: Option<LogId>) -> bool {
        if is_already_recovered(self.last_log_id, last) {
            tracing::info!(
                "the forced recovery has already been performed; {RECOVER_ENV} can be unset"
            );
            return false;
        }

        match (self.last_log_id, last) {
            (Some(_), None) => {
                tracing::warn!(
                    "{RECOVER_ENV} is ignored, because this node has no data. A forced recovery \
                     needs the data directory of a surviving member"
                );
                false
            }
            (Some(expected), Some(last)) if expected != last => {
                tracing::warn!(
                    "{RECOVER_ENV} is ignored, because it specifies {expected} as the last log \
                     entry, but the log ends at {last}. If you still want to force a recovery, \
                     specify the actual last entry"
                );
                false
            }
            _ => !self.lost_node_ids.is_empty(),
        }
    }

    /// Parses a value of [`RECOVER_ENV`] such as `2,3@5.160`: the lost node IDs, then the term and
    /// index of this node's last log entry. The request applies only while the log ends at that
    /// entry, so it is harmless to leave the variable set after the recovery.
    pub(crate) fn parse(text: &str) -> Result<Self, StartError> {
        let parsed = || {
            let (nodes, last_log_id) = text.trim().split_once('@')?;
            let (term, index) = last_log_id.split_once('.')?;
            let address_reused = nodes.split(',').filter_map(|node| node.trim().strip_suffix('!'));
            let address_reused =
                address_reused.map(|node| node.trim().parse().ok()).collect::<Option<_>>()?;
            let nodes =
                nodes.split(',').map(|node| node.trim().trim_end_matches('!').trim().parse().ok());
            let last_log_id =
                LogId { term: term.trim().parse().ok()?, index: index.trim().parse().ok()? };
            Some(Self {
                lost_node_ids: nodes.collect::<Option<_>>()?,
                address_reused,
                last_log_id: Some(last_log_id),
            })
        };
        parsed().ok_or_else(|| {
            StartError::Config(format!(
                "invalid {RECOVER_ENV}={text}: expected the IDs of the lost nodes and this node's \
                 last log entry, as in 2,3@5.160 (nodes 2 and 3 are lost, and the last entry has \
                 term 5 and index 160)"
            ))
        })
    }
}
