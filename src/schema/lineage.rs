//! Decides what a node could lose by loading a state that another application version saved.
//!
//! A node loads a state only if it then holds the same values as a member that has applied every
//! command, unless the developer has declared the loss. That rules out two kinds of state:
//!
//! 1. A *later* version saved it, with a value other than the default in a field that the reader
//!    lacks.
//! 2. It lacks a field of the reader, because its writer had *removed* that field. The reader would
//!    start from the field's default, while other members still have its values.
//!
//! An upgrade that removes a field declares its loss, and so does `StateMachine::MAY_LOSE`.
//!
//! A new member has no history from which to tell the order of two versions, so each saved state
//! carries its writer's [`Lineage`].
//!
//! # Limits
//!
//! - A schema that the cluster has never run counts as an upgrade.
//! - A restore continues the backup's schema history only if the state's schema is unchanged.
//! - An upgrade that replaces members is recorded only if it adds a field. A removal then needs
//!   `MAY_LOSE`, because a new member cannot tell it from a rollback.
//! - Types with the same name count as one, because a field's path has no module.
//! - A lagging member that a rolling upgrade has yet to reach may catch up from a state that lacks
//!   a removed field. It has the field's default until its own upgrade.
//! - Older sixbells builds save no lineage. Their states are checked only by a node that has itself
//!   been rolled back.

use serde::{Deserialize, Serialize};

use super::{
    app_schema::{AppSchema, WriterSchema, fingerprint},
    defaults::{DroppedFields, FieldDefaults},
    history::{RetiredSchemas, SchemaHistory},
};

/// What the writer of a state knew of the versions before it. It is stored by field name, so the
/// serialized names must not change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Lineage {
    #[serde(rename = "release")]
    app_version: u32,
    #[serde(rename = "past")]
    pub(crate) retired: RetiredSchemas,
    /// The defaults of the state's fields.
    defaults: FieldDefaults,
}

/// Why a node loads a state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum LoadReason {
    /// This application version has not held a state on this node before.
    #[default]
    FirstState,
    /// The same version restarts on its own data directory.
    Restart,
    /// A peer's state replaces the one that the node holds.
    CatchUp,
}

/// What a reader could lose by loading a state.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct StateLosses {
    /// The fields of a later version that the reader lacks. None may hold a value.
    pub(crate) dropped: DroppedFields,
    /// A field of the reader that the writer had removed, and whose value is therefore unknown.
    pub(crate) removed_by_writer: Option<String>,
}

impl SchemaHistory {
    /// Returns the lineage for a state that `writer`, this node's version, saves.
    pub(crate) fn lineage_of(&self, writer: &AppSchema) -> Lineage {
        self.lineage(writer.app_version, writer.state_fingerprint())
    }

    fn lineage(&self, app_version: u32, state_fingerprint: u64) -> Lineage {
        let defaults = self.defaults.get(&state_fingerprint).cloned().unwrap_or_default();
        Lineage { app_version, retired: self.retired.clone(), defaults }
    }

    /// Returns what `reader`, this node's version, could lose by loading a state of `writer`.
    pub(crate) fn losses(
        &self,
        reader: &AppSchema,
        writer: &WriterSchema,
        reason: LoadReason,
    ) -> StateLosses {
        let mut losses = StateLosses::default();
        if writer.state == reader.state {
            return losses;
        }
        let Lineage { app_version, retired, defaults } = match &writer.lineage {
            Some(lineage) => lineage.clone(),
            // The directory's history stands in for the lineage. It forgets the writer's defaults
            // after the rollback, so checking again at a restart could refuse a harmless state.
            None if self.is_rolled_back && reason != LoadReason::Restart => {
                self.lineage(reader.app_version, fingerprint(&writer.state))
            }
            None => return losses,
        };

        let is_earlier = self.is_rolled_back || retired.precedes(reader, app_version);
        let mut known = self.retired.clone();
        known.merge(retired.clone());
        if is_earlier {
            let mut removed = known.removed_fields.clone();
            removed.retain(|path| !known.state_returns.is_back(path));
            removed.extend(reader.may_lose.iter().cloned());
            let lacked = writer.state.fields_missing_from(&reader.state);
            losses.dropped.extend(lacked, Some(&defaults), &removed);
        }

        // A member that a rolling upgrade has yet to reach must be able to catch up, unless that
        // upgrade's removal is being rolled back.
        let awaits_removal = |path: &str| {
            is_earlier && reason != LoadReason::FirstState && !known.state_returns.is_back(path)
        };
        let unsaved = writer.state.missing_fields(&reader.state).into_iter();
        losses.removed_by_writer = unsaved.map(|field| field.path).find(|path| {
            retired.removed_fields.contains(path)
                && !reader.may_lose.contains(path)
                && !awaits_removal(path)
        });
        losses
    }
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;

    use super::{LoadReason::*, *};
    use crate::schema::Schema;

    #[derive(Serialize, Deserialize)]
    #[serde(rename = "Shop")]
    struct Plain {
        revenue: u64,
    }

    #[derive(Serialize, Deserialize)]
    #[serde(rename = "Shop")]
    struct Tipped {
        revenue: u64,
        #[serde(default)]
        tips: u64,
    }

    /// A version with the state `S`. `Query` tells apart versions that have the same state.
    fn version<S: DeserializeOwned, Query: DeserializeOwned>(may_lose: &[&str]) -> AppSchema {
        AppSchema::new(0, may_lose, [Schema::default(), Schema::of::<Query>(), Schema::of::<S>()])
    }

    fn plain() -> AppSchema {
        version::<Plain, ()>(&[])
    }

    fn tipped() -> AppSchema {
        version::<Tipped, ()>(&[])
    }

    /// The history of a node that has run each of `versions`.
    fn history(versions: &[AppSchema]) -> SchemaHistory {
        let mut history = SchemaHistory::default();
        for version in versions {
            history.record_start(version);
        }
        history
    }

    /// The trailer of a state that the last of `versions` saves.
    fn saved_by(versions: &[AppSchema]) -> WriterSchema {
        let writer = versions.last().unwrap();
        writer.writer_schema(&[], Some(history(versions).lineage_of(writer)))
    }

    fn losses(versions: &[AppSchema], writer: &WriterSchema, reason: LoadReason) -> StateLosses {
        history(versions).losses(versions.last().unwrap(), writer, reason)
    }

    #[test]
    fn field_of_a_later_version_is_at_risk_whatever_the_reason() {
        let writer = saved_by(&[plain(), tipped()]);

        // A repair puts a peer's snapshot into the directory, so even a restart can meet one.
        for reason in [FirstState, Restart, CatchUp] {
            assert!(losses(&[plain()], &writer, reason).dropped.contains("Shop.tips"));
        }
    }

    #[test]
    fn declared_loss_is_no_risk() {
        let losing = version::<Plain, ()>(&["Shop.tips"]);
        let by_may_lose = losses(&[losing], &saved_by(&[plain(), tipped()]), FirstState);
        let by_upgrade = losses(&[tipped(), plain()], &saved_by(&[tipped()]), FirstState);

        assert_eq!(by_may_lose, StateLosses::default());
        assert_eq!(by_upgrade, StateLosses::default());
    }

    #[test]
    fn only_a_member_that_awaits_its_upgrade_may_lack_a_removed_field() {
        let writer = saved_by(&[tipped(), plain()]);
        let is_refused = |versions: &[AppSchema], reason| {
            losses(versions, &writer, reason).removed_by_writer.is_some()
        };

        assert!(!is_refused(&[tipped()], CatchUp));
        assert!(!is_refused(&[tipped()], Restart));
        assert!(is_refused(&[tipped()], FirstState), "a new member");
        assert!(is_refused(&[tipped(), plain(), tipped()], CatchUp), "a rollback");
        assert!(is_refused(&[tipped(), plain(), version::<Tipped, u8>(&[])], CatchUp), "a reuse");
        assert!(!is_refused(&[version::<Tipped, ()>(&["Shop.tips"])], FirstState));
    }

    #[test]
    fn state_without_a_lineage_is_checked_only_by_a_rollback() {
        let writer = tipped().writer_schema(&[], None);
        let rolled_back = [plain(), tipped(), plain()];

        assert!(losses(&rolled_back, &writer, FirstState).dropped.contains("Shop.tips"));
        assert_eq!(losses(&rolled_back, &writer, Restart), StateLosses::default());
        assert_eq!(losses(&[plain()], &writer, FirstState), StateLosses::default());
    }

    #[test]
    fn deployment_that_has_reused_a_name_keeps_loading_its_states() {
        let versions = [tipped(), plain(), version::<Tipped, u8>(&[])];

        for writer in [plain().writer_schema(&[], None), saved_by(&versions)] {
            for reason in [FirstState, Restart, CatchUp] {
                assert_eq!(losses(&versions, &writer, reason), StateLosses::default());
            }
        }
    }
}
