//! The trailer of a serialized state: its data name, its schema, and its command fingerprints.
//!
//! When a state is loaded, [`StateTrailer`] rejects it if it belongs to another state machine, or
//! if this application version would lose data. The compatibility rules are in `schema`.
//!
//! Sections are tagged and optional. An older build stops after the last section that it knows, and
//! a state without a schema is loaded unchecked.
//!
//! The *data name* (`StateMachine::data_name`) identifies the application's state machine. Command
//! fingerprints come from the [session table](super::session). The rows of a disk-backed `Table`
//! may have been written under earlier schemas.

use std::{
    collections::BTreeSet,
    io::{self, Read},
    sync::Arc,
};

use super::stored_state;
use crate::{
    encoding::{
        codec,
        payload::{Encoding, with_msgpack_prefix},
    },
    machine::{erased::DynStateMachine, table},
    runtime::panics::catch_unwind,
    schema::{
        Schema,
        app_schema::{StateCompatibility, WriterSchema, from_bytes, to_bytes},
        defaults::DroppedFields,
        history::rollback_advice,
    },
    storage::markers::data_name_mismatch,
};

const NAME_TAG: [u8; 8] = *b"named\xff\xff\xff";
const SCHEMA_TAG: [u8; 8] = *b"typed\xff\xff\xff";
const FINGERPRINTS_TAG: [u8; 8] = *b"keyed\xff\xff\xff";

/// The fields that a rollback drops.
#[derive(Debug)]
pub(crate) struct LostFields {
    pub(crate) fields: DroppedFields,
    /// Those of the `fields` that are tables, for which a checkpoint stores only an ID.
    pub(crate) tables: BTreeSet<String>,
}

/// The schema history needed to write and check a trailer.
#[derive(Clone, Debug, Default)]
pub(super) struct StateTrailer {
    /// Fields that this node knows to have been removed deliberately.
    pub(super) removed_fields: Arc<BTreeSet<String>>,
    /// Set only until the node has loaded its own snapshot, so that it can still catch up from a
    /// peer's.
    pub(super) lost: Option<Arc<LostFields>>,
    /// The command fields that only members with a newer schema read, if there are any.
    pub(super) newer_command_fields: Option<Arc<DroppedFields>>,
    /// Whether states are loaded without the check in [`stored_state`].
    pub(super) trusts_values: bool,
    /// The saved fields that the last load discarded, except those removed deliberately.
    pub(super) dropped_fields: BTreeSet<String>,
    /// Earlier schemas in which table rows may still be stored.
    row_schemas: Arc<Vec<Schema>>,
}

impl StateTrailer {
    /// Returns the trailer for a state that has no table rows yet.
    pub(super) fn without_row_schemas(&self) -> Self {
        Self {
            row_schemas: Arc::default(),
            lost: None,
            dropped_fields: BTreeSet::new(),
            ..self.clone()
        }
    }

    /// Writes the sections that follow the serialized `machine`.
    pub(super) fn write(
        &self,
        machine: &dyn DynStateMachine,
        fingerprints: &[u64],
        out: &mut dyn io::Write,
    ) -> io::Result<()> {
        codec::write(&(NAME_TAG, machine.data_name()), out)?;
        codec::write(
            &(SCHEMA_TAG, to_bytes(&machine.app_schema().writer_schema(&self.row_schemas))),
            out,
        )?;
        if fingerprints.is_empty() {
            Ok(())
        } else {
            codec::write(&(FINGERPRINTS_TAG, fingerprints), out)
        }
    }

    /// Fails if a field that a rollback drops holds a value in `saved`, the MessagePack from which
    /// `machine` was decoded.
    pub(super) fn check_lost_fields(
        &self,
        machine: &dyn DynStateMachine,
        saved: &[u8],
    ) -> io::Result<()> {
        let Some(lost) = &self.lost else { return Ok(()) };
        let saved = with_msgpack_prefix(saved);
        for field in machine.app_schema().state.check_value(&saved).ignored_fields {
            let path = &field.path;
            let has_value = if lost.tables.contains(path) && table::is_opening_checkpoint() {
                field.integers_in(&saved).any(table::has_stored_rows)
            } else {
                lost.fields.is_set(&field, &saved)
            };
            if has_value {
                let reason = format!(
                    "the snapshot has a value in the field `{path}`, which this application \
                     version would drop. {}",
                    rollback_advice(path)
                );
                return Err(io::Error::new(io::ErrorKind::InvalidData, IncompatibleState(reason)));
            }
        }
        Ok(())
    }

    /// Reads and checks the trailer after `machine`. Also returns the command fingerprints.
    /// `sample` holds the state's saved values, if they are to be checked too.
    ///
    /// # Errors
    /// Fails if the state belongs to another state machine, or this version would lose data.
    pub(super) fn read(
        &self,
        machine: &dyn DynStateMachine,
        sample: Option<&[u8]>,
        encoding: Encoding,
        input: &mut dyn Read,
    ) -> io::Result<(Self, Vec<u64>)> {
        let incompatible =
            |reason: String| io::Error::new(io::ErrorKind::InvalidData, IncompatibleState(reason));
        let Some(SavedTrailer { name, schema, fingerprints }) = SavedTrailer::read(input)? else {
            return Ok((self.without_row_schemas(), Vec::new()));
        };
        if name != machine.data_name() {
            return Err(incompatible(data_name_mismatch(&name, machine.data_name())));
        }
        // Schemas are compared by field name, so a bincode state is loaded unchecked.
        let has_field_names = encoding == Encoding::MessagePack;
        let Some(writer_schema) = schema.filter(|_| has_field_names) else {
            return Ok((self.without_row_schemas(), fingerprints));
        };

        let is_comparable = writer_schema.is_comparable_with(machine.app_schema());
        let StateCompatibility { row_schemas, row_error, ignored_fields } = writer_schema
            .check_reader(
                machine.app_schema(),
                &self.removed_fields,
                table::is_opening_checkpoint(),
            )
            .map_err(incompatible)?;
        for field in &ignored_fields {
            tracing::warn!(
                "the saved state has the field `{field}`, which this application version does \
                 not define. The field's values are discarded on this node"
            );
        }
        // `row_error` is set if some rows may be undecodable. Report it only if one actually is.
        if let Some(row_error) = row_error {
            tracing::info!(
                "a table's row type has changed; scanning all rows to check that they are readable"
            );
            // Hashing visits every row, and panics if one cannot be decoded.
            catch_unwind(|| machine.digest()).map_err(|_panic| incompatible(row_error))??;
        }

        if !is_comparable && let Some(sample) = sample {
            let may_lose = &*self.removed_fields | &machine.app_schema().may_lose;
            if let Some(reason) = stored_state::rejection_reason(machine, sample, &may_lose) {
                return Err(incompatible(reason));
            }
        }
        Ok((
            Self {
                row_schemas: Arc::new(row_schemas),
                dropped_fields: ignored_fields,
                ..self.without_row_schemas()
            },
            fingerprints,
        ))
    }
}

/// The sections of a trailer, before any check.
pub(crate) struct SavedTrailer {
    pub(crate) name: String,
    pub(crate) schema: Option<WriterSchema>,
    pub(crate) fingerprints: Vec<u64>,
}

impl SavedTrailer {
    /// Returns `None` if the state has no trailer.
    pub(crate) fn read(input: &mut dyn Read) -> io::Result<Option<Self>> {
        if !read_tag(input, NAME_TAG)? {
            return Ok(None);
        }
        let name = codec::read(input)?;
        let bytes: Vec<u8> =
            if read_tag(input, SCHEMA_TAG)? { codec::read(input)? } else { Vec::new() };
        let fingerprints =
            if read_tag(input, FINGERPRINTS_TAG)? { codec::read(input)? } else { Vec::new() };
        Ok(Some(Self { name, schema: from_bytes(&bytes), fingerprints }))
    }
}

/// A state was decoded but is incompatible. The message already includes the remedy.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct IncompatibleState(String);

impl IncompatibleState {
    pub(crate) fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<Self>())
    }
}

/// Consumes the next eight bytes, and returns whether they equal `tag`.
fn read_tag(input: &mut dyn Read, tag: [u8; 8]) -> io::Result<bool> {
    let mut found = Vec::new();
    input.take(tag.len() as u64).read_to_end(&mut found)?;
    Ok(found == tag)
}
