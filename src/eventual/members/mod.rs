//! Which nodes belong to the cluster, and what all have agreed on.
//!
//! `list` is the list of members. `change` and `voting` make the next one, by the rules of `ballot`. `standing` says whether this node may
//! take part.

pub(super) mod ballot;
pub(crate) mod change;
mod leaving;
pub(super) mod list;
mod rivals;
pub(super) mod standing;
mod version;
mod voting;
