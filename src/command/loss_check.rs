//! Keeps a node from loading a state, or applying a command, whose values it would lose.
//!
//! [`lineage`](crate::schema::lineage) decides which fields are at risk. Only the trailer says who
//! saved a state, so the state is decoded first, and read a second time only if a field is at risk.

use std::{
    io,
    sync::{Arc, OnceLock},
};

use super::trailer::IncompatibleState;
use crate::{
    encoding::{
        codec::CodecError,
        payload::{Encoding, Token, next_token, token_reader::TokenReader},
    },
    machine::{erased::DynStateMachine, table},
    runtime::{panics::catch_unwind, sync::Mutex},
    schema::{
        Incompatibility, Schema,
        app_schema::{AppSchema, WriterSchema},
        defaults::DroppedFields,
        field_filter::FieldFilter,
        history::{SchemaHistory, rollback_advice},
        lineage::{Lineage, LoadReason, StateLosses},
    },
};

/// Opens a saved state again, and passes it to the given function.
pub(crate) type Reread<'a> =
    &'a dyn Fn(&mut dyn FnMut(&mut dyn io::Read) -> io::Result<()>) -> io::Result<()>;

/// The check of one node, which all copies of its state share.
#[derive(Debug)]
pub(crate) struct LossCheck {
    history: Arc<Mutex<SchemaHistory>>,
    /// The command fields that only members with a later version read, if there are any.
    newer_command_fields: OnceLock<DroppedFields>,
}

impl LossCheck {
    pub(crate) fn new(history: Arc<Mutex<SchemaHistory>>, local: &AppSchema) -> Self {
        let check = Self { history, newer_command_fields: OnceLock::new() };
        check.guard_newer_command_fields(local);
        check
    }

    /// Makes [`check_command`](Self::check_command) refuse the fields that only members with a
    /// later version than `local` read. A new node calls this once it knows its peers' schemas.
    pub(crate) fn guard_newer_command_fields(&self, local: &AppSchema) {
        let fields = self.history.lock().newer_command_fields(local);
        if !fields.is_empty() {
            self.newer_command_fields.get_or_init(|| fields);
        }
    }

    pub(super) fn lineage_of(&self, writer: &AppSchema) -> Lineage {
        self.history.lock().lineage_of(writer)
    }

    /// Fails if `machine` would drop a value of `command`. The other members may have accepted the
    /// command before they learned of this node's rollback.
    #[inline]
    pub(super) fn check_command(
        &self,
        machine: &dyn DynStateMachine,
        command: &[u8],
    ) -> Result<(), CodecError> {
        let Some(fields) = self.newer_command_fields.get() else { return Ok(()) };
        let ignored = machine.app_schema().command.check_value(command).ignored_fields;
        let Some(field) = ignored.iter().find(|field| fields.is_set(field, command)) else {
            return Ok(());
        };

        // With `Malformed`, the node would fetch a snapshot, which has the same value.
        Err(CodecError::Unencodable(format!(
            "a command has the field `{}`, which this application version would drop. {}",
            field.path,
            rollback_advice(&field.path)
        )))
    }

    /// Fails if `loaded`, which `writer` saved, holds other values than a member that has applied
    /// every command. `reread` must start at the state machine's MessagePack.
    ///
    /// Returns the fields that `loaded` lacks, and that were found to hold only their defaults.
    pub(super) fn check_state(
        &self,
        loaded: &dyn DynStateMachine,
        writer: &WriterSchema,
        reason: LoadReason,
        reread: Reread<'_>,
    ) -> io::Result<DroppedFields> {
        let reader = loaded.app_schema();
        let StateLosses { dropped, removed_by_writer } =
            self.history.lock().losses(reader, writer, reason);
        if let Some(path) = removed_by_writer {
            return Err(IncompatibleState::error(format!(
                "the snapshot lacks the field `{path}`, because an application version has removed \
                 it. This node would give it another value than the members that still have it. \
                 The data is untouched. Deploy this logic without the field, or give the field a \
                 new name. See docs/upgrades.md#roll-back"
            )));
        }
        if dropped.is_empty() {
            return Ok(dropped);
        }

        let is_checkpoint = table::is_opening_checkpoint();
        let mut scan = ValueScan { dropped: &dropped, writer: &writer.state, is_checkpoint };
        reread(&mut |input| scan.run(&reader.state, input))?;

        // A checkpoint leaves its rows on disk, where the next write would drop their values.
        if is_checkpoint && rows_lack_a_field(&reader.state, &writer.state) {
            tracing::info!("a table's row type lacks a stored field; scanning all rows for values");
            scan.run_on_stored_rows(loaded)?;
        }
        Ok(dropped)
    }
}

fn rows_lack_a_field(reader: &Schema, writer: &Schema) -> bool {
    let mut differences = reader.differences(writer).into_iter();
    differences.any(|diff| diff.is_in_row && matches!(diff.harm, Incompatibility::Gone(_)))
}

/// Fails at the first value of a dropped field that is not the field's default.
struct ValueScan<'a> {
    dropped: &'a DroppedFields,
    writer: &'a Schema,
    /// Whether tables are saved as their IDs.
    is_checkpoint: bool,
}

impl ValueScan<'_> {
    fn run(&mut self, reader: &Schema, input: &mut dyn io::Read) -> io::Result<()> {
        reader.copy_filtered(&mut TokenReader::new(input), io::sink(), self)
    }

    fn run_on_stored_rows(&mut self, loaded: &dyn DynStateMachine) -> io::Result<()> {
        let (saved, tables) =
            table::listing_stored_rows(|| loaded.save(Encoding::MessagePack, &mut io::sink()));
        saved?;

        for rows in tables {
            let schema = rows.row_schema();
            let scanned =
                catch_unwind(|| rows.all().try_for_each(|row| self.run(&schema, &mut &row[..])));
            // Reading a corrupt row panics. The table's store records the cause.
            scanned
                .map_err(|_panic| io::Error::other("a table has a row that cannot be read"))??;
        }
        Ok(())
    }
}

impl FieldFilter for ValueScan<'_> {
    fn selects(&self, path: &str) -> bool {
        self.dropped.contains(path)
    }

    fn on_value(&mut self, path: &str, value: &[u8]) -> io::Result<()> {
        let is_set = match next_token(value) {
            Some((Token::Int(id), _)) if self.is_checkpoint && self.writer.is_table(path) => {
                u64::try_from(id).is_ok_and(table::has_stored_rows)
            }
            _ => self.dropped.differs_from_default(path, value),
        };
        if !is_set {
            return Ok(());
        }
        Err(IncompatibleState::error(format!(
            "the snapshot has a value in the field `{path}`, which this application version would \
             drop. {}",
            rollback_advice(path)
        )))
    }
}
