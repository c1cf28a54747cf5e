//! The stored records on which the rules in [`lineage`](super::lineage) decide.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Schema, defaults::FieldDefaults};

/// What a saved state records about its writer, besides the schema.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Lineage {
    #[serde(rename = "release")]
    pub(super) app_version: u32,
    pub(super) past: Inferred,
    /// The defaults of the state's fields.
    pub(super) defaults: FieldDefaults,
    /// The fingerprint of the writer's command schema. `7095c113` records neither this nor `added`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) commands: Option<u64>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) added: BTreeMap<String, BTreeSet<Build>>,
}

/// What a node knows of the state's earlier fields. This and the following types are stored by
/// field name, so the serialized names must not change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct FieldHistory {
    /// The builds that ran before each field was added, by path.
    pub(super) added: BTreeMap<String, BTreeSet<Build>>,
    /// The paths of the fields whose values this node has discarded.
    pub(super) discarded: BTreeSet<String>,
    /// The paths of the young fields that this node has rolled back. No snapshot passes them on.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) rolled_back: BTreeSet<String>,
}

impl FieldHistory {
    /// Adds `paths` to the discarded fields, and forgets those that `state` has.
    pub(super) fn discard(&mut self, paths: BTreeSet<String>, state: &Schema) {
        self.discarded.extend(paths);
        self.discarded.retain(|path| !state.has_field(path));
        self.rolled_back.retain(|path| !state.has_field(path));
    }
}

/// The removals and upgrades that `7095c113` and earlier releases inferred. They treat a record
/// without this as absent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Inferred {
    /// The paths of removed fields. In a [`Lineage`], these are the discarded ones.
    pub(super) gone: BTreeSet<String>,
    /// The IDs of the schemas that the cluster ran under those releases.
    pub(super) replaced: BTreeSet<u64>,
}

/// A build's `RELEASE`, and the fingerprint of its command schema.
pub(super) type Build = (u32, u64);
