//! The schema history of a data directory, and the schemas of the other members.
//!
//! [`SchemaHistory`] decides whether an application version may start on a directory, and whether
//! every member can decode a command. It does no I/O: a [`StartupCheck`] tells the caller what to
//! look for in the log.
//!
//! An *application version* is a build of the user's program, numbered by `StateMachine::RELEASE`.
//! A *fingerprint* is the hash of a schema. Fields are identified by paths such as
//! `Command::Pay.note`. To *mask* a field is to overwrite its name in an encoded command, so that
//! decoders ignore it.
//!
//! # Invariants
//!
//! - A directory without a history accepts any application version.
//! - Once an upgrade has removed a field, every member may ignore that field's values.
//! - A rollback removes no fields. The newer version still needs those that the older one lacks.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use serde::{Deserialize, Serialize};

use super::{Incompatibility, Schema, app_schema::AppSchema, value::IgnoredField};

/// How many application versions the history retains.
const RELEASES_MAX: usize = 3;

/// The schemas that a node knows of. Stored and sent by field name, so the serialized names must
/// not change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SchemaHistory {
    /// The application version that last ran on this directory.
    #[serde(rename = "last")]
    last: Option<AppSchema>,
    #[serde(rename = "past")]
    pub(crate) past: RetiredSchemas,
    /// The command schema fingerprint of each other member, by node ID.
    #[serde(rename = "members")]
    members: BTreeMap<u64, u64>,
    /// The command schema fingerprint of each recent application version.
    #[serde(rename = "releases")]
    releases: BTreeMap<u32, u64>,
    /// Command schemas by fingerprint.
    #[serde(rename = "commands")]
    commands: BTreeMap<u64, Schema>,
}

/// The fields and schemas that earlier upgrades have retired. Members share this with each other.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct RetiredSchemas {
    /// The paths of fields that were removed deliberately.
    #[serde(rename = "gone")]
    pub(crate) gone: BTreeSet<String>,
    /// The IDs of superseded schemas. Starting one of them again is a rollback.
    #[serde(rename = "replaced")]
    replaced: BTreeSet<u64>,
}

/// The checks that an application version must pass before it runs on a directory.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct StartupCheck {
    /// Fields that this upgrade removes.
    pub(crate) removed_fields: BTreeSet<String>,
    /// State fields whose values this node loses by rolling back. Other members may keep them.
    pub(crate) lost_fields: BTreeSet<String>,
    /// Why this version must not replay commands, if the cluster has any in MessagePack.
    rejection: Option<String>,
    /// Fields that only the previous version read. No logged command may set them.
    unsupported_fields: BTreeSet<String>,
}

impl StartupCheck {
    /// Whether the caller has to scan the log.
    pub(crate) fn needs_log(&self) -> bool {
        self.rejection.is_some() || !self.unsupported_fields.is_empty()
    }

    /// Returns why this version must not start on a directory with MessagePack commands. `logged`
    /// is a command that it would replay.
    pub(crate) fn rejection(&self, current: &AppSchema, logged: Option<&[u8]>) -> Option<String> {
        self.rejection.clone().or_else(|| {
            let ignored = current.command.check_value(logged?).ignored;
            let IgnoredField { path: place, .. } = ignored
                .into_iter()
                .find(|field| !field.is_zero && self.unsupported_fields.contains(&field.path))?;
            Some(format!(
                "a command in the log has the field `{place}`, which this application version \
                 would drop during replay. To discard the field's values and roll back, first \
                 restart the version that last ran here. Then run `sixbells snapshot` (strong \
                 mode only), and start this version again. See docs/upgrades.md for the \
                 consequences. Alternatively, list \"{place}\" in `StateMachine::MAY_LOSE`"
            ))
        })
    }
}

impl SchemaHistory {
    /// Records the application version that is starting, and returns the checks it must pass.
    pub(crate) fn record_start(&mut self, current: &AppSchema) -> StartupCheck {
        let last = self.last.replace(current.clone()).filter(|last| last != current);
        self.record_release(current.release, current.fingerprints.0, &current.command);
        let RetiredSchemas { gone, replaced } = &mut self.past;
        // A field that the previous version had is live again, even if it was once removed.
        gone.retain(|path| {
            last.as_ref().is_none_or(|last| {
                ![&last.command, &last.query, &last.state]
                    .iter()
                    .any(|schema| schema.has_field(path))
            })
        });
        gone.extend(current.may_lose.iter().cloned());
        let (Some(last), mut start) = (last, StartupCheck::default()) else {
            return StartupCheck::default();
        };
        // A schema can change without a new version number, so also recognize a superseded schema.
        let is_rollback = current.release < last.release
            || current.release == last.release && replaced.contains(&current.id());
        if !is_rollback {
            // This is an upgrade. Fields that it drops count as deliberately removed, unless they
            // look like a rename.
            replaced.extend(Some(last.id()).filter(|last| *last != current.id()));
            let may_lose = |path: &str| current.may_lose.contains(path);
            start.rejection = current.command.rejection(&last.command, &may_lose);
            let sides = [
                (&current.command, &last.command),
                (&current.query, &last.query),
                (&current.state, &last.state),
            ];
            let found = sides.into_iter().flat_map(|(reader, writer)| reader.differences(writer));
            let removed = found.filter(|found| {
                matches!(found.harm, Incompatibility::Gone(_)) && found.refusal(&may_lose).is_none()
            });
            start.removed_fields.extend(removed.map(|found| found.place));
        }
        gone.extend(start.removed_fields.iter().cloned());
        start.unsupported_fields.extend(last.command.fields_missing_from(&current.command));
        start.unsupported_fields.retain(|path| !gone.contains(path));
        if is_rollback {
            start.lost_fields.extend(
                last.state
                    .fields_missing_from(&current.state)
                    .into_iter()
                    .filter(|path| !gone.contains(path)),
            );
        }
        start
    }

    fn record_release(&mut self, release: u32, fingerprint: u64, command: &Schema) {
        self.releases.insert(release, fingerprint);
        self.commands.entry(fingerprint).or_insert_with(|| command.clone());
    }

    /// Merges the history received from `member`. Its second-hand information is used only for
    /// members that this node knows nothing about.
    pub(crate) fn merge_from_peer(
        &mut self,
        local_id: u64,
        member: u64,
        peer_history: SchemaHistory,
    ) {
        let SchemaHistory { last: Some(program), past, members, commands, .. } = peer_history
        else {
            return;
        };
        self.record_release(program.release, program.fingerprints.0, &program.command);
        self.members.insert(member, program.fingerprints.0);
        self.past.gone.extend(past.gone);
        self.past.replaced.extend(past.replaced);
        for (other, fingerprint) in members.into_iter().filter(|(other, _)| *other != local_id) {
            if let (Entry::Vacant(vacant), Some(schema)) =
                (self.members.entry(other), commands.get(&fingerprint))
            {
                vacant.insert(fingerprint);
                self.commands.entry(fingerprint).or_insert_with(|| schema.clone());
            }
        }
    }

    /// Returns the schemas of the application version that runs on this directory.
    pub(crate) fn into_app_schema(self) -> Option<AppSchema> {
        self.last
    }

    /// Records a member's command schema fingerprint, or `None` if its build reports none. Returns
    /// `false` if the schema with that fingerprint is unknown.
    pub(crate) fn record_member_schema(&mut self, member: u64, fingerprint: Option<u64>) -> bool {
        match fingerprint {
            Some(fingerprint) => self.members.insert(member, fingerprint),
            None => self.members.remove(&member),
        };
        fingerprint.is_none_or(|fingerprint| self.commands.contains_key(&fingerprint))
    }

    /// Drops former members and unreferenced command schemas. Returns whether there were any.
    pub(crate) fn prune(&mut self, is_member: impl Fn(u64) -> bool) -> bool {
        let before = (self.members.len(), self.commands.len());
        self.members.retain(|node, _| is_member(*node));
        while self.releases.len() > RELEASES_MAX {
            self.releases.pop_first();
        }
        let local = self.last.as_ref().map(|last| last.fingerprints.0);
        let used: BTreeSet<u64> =
            self.members.values().chain(self.releases.values()).copied().chain(local).collect();
        self.commands.retain(|fingerprint, _| used.contains(fingerprint));
        before != (self.members.len(), self.commands.len())
    }

    /// Returns the last known command schema fingerprint of each other member.
    pub(crate) fn members(&self) -> &BTreeMap<u64, u64> {
        &self.members
    }

    /// Whether `fingerprint` belongs to an application version older than `release`.
    pub(crate) fn is_older_release(&self, fingerprint: u64, release: u32) -> bool {
        self.releases.range(..release).any(|(_, commands)| *commands == fingerprint)
    }

    pub(crate) fn release_fingerprint(&self, release: u32) -> Option<u64> {
        self.releases.get(&release).copied()
    }

    /// Masks each field of `command` that another member does not know and that has its default
    /// value. `is_same` detects a default value: it tests whether the masked bytes still decode to
    /// the same command on this node.
    pub(crate) fn mask_unknown_defaults(
        &self,
        command: &[u8],
        is_same: impl Fn(&[u8]) -> bool,
    ) -> Vec<u8> {
        let mut masked = command.to_vec();
        for schema in self.members.values().filter_map(|fingerprint| self.commands.get(fingerprint))
        {
            // Never mask a removed field: members that have not been upgraded still need it.
            for field in schema
                .check_value(&masked)
                .ignored
                .iter()
                .filter(|field| !self.past.gone.contains(&field.path))
            {
                let mut without = masked.clone();
                field.mask_in(&mut without);
                if is_same(&without) {
                    masked = without;
                }
            }
        }
        masked
    }

    /// Whether the schema with `fingerprint` is unknown or would ignore a field of `command`.
    pub(crate) fn ignores_any(&self, fingerprint: u64, command: &[u8]) -> bool {
        self.commands
            .get(&fingerprint)
            .is_none_or(|schema| !schema.check_value(command).ignored.is_empty())
    }

    /// Checks how the schema with `fingerprint` would decode `command`. `is_same` tests whether
    /// modified bytes still decode to the same command on this node.
    pub(crate) fn readability(
        &self,
        fingerprint: u64,
        command: &[u8],
        is_same: impl Fn(&[u8]) -> bool,
    ) -> Readability {
        let Some(schema) = self.commands.get(&fingerprint) else { return Readability::Unknown };
        let report = schema.check_value(command);
        // An ignored field matters only if the command means something else without it.
        let needed =
            report.ignored.iter().filter(|field| !self.past.gone.contains(&field.path)).find(
                |field| {
                    let mut without = command.to_vec();
                    field.mask_in(&mut without);
                    !is_same(&without)
                },
            );
        match (needed, report.error) {
            (Some(field), _) => Readability::IgnoresField(field.path.clone()),
            (None, Some(reason)) => Readability::Unreadable(reason),
            (None, None) => Readability::Readable,
        }
    }
}

/// Whether another application version can decode a command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Readability {
    Readable,
    /// It would ignore this field, which has a non-default value.
    IgnoresField(String),
    /// Decoding would fail, for the given reason.
    Unreadable(String),
    /// Its schema is unknown.
    Unknown,
}
