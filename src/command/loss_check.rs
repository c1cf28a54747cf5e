//! Keeps a node from loading a state, or applying a command, whose values it would lose.
//!
//! [`lineage`](crate::schema::lineage) decides which fields are at risk. Only the trailer says who
//! saved a state, so the state is decoded first, and read a second time only if a field is at risk.

use std::{
    io,
    sync::atomic::{AtomicBool, Ordering},
};

use tokio::sync::Notify;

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
        history::SchemaHistory,
        lineage_record::Lineage,
    },
};

/// Opens a saved state again, and passes it to the given function.
pub(crate) type Reread<'a> =
    &'a dyn Fn(&mut dyn FnMut(&mut dyn io::Read) -> io::Result<()>) -> io::Result<()>;

/// The check of one node, which all copies of its state share.
#[derive(Debug)]
pub(crate) struct LossCheck {
    pub(crate) history: Mutex<SchemaHistory>,
    /// Wakes the task that persists the history.
    pub(crate) history_changed: Notify,
    /// The undeclared command fields that only other members read.
    guarded: Mutex<DroppedFields>,
    /// Whether there are any. It spares every command the lock.
    is_guarding: AtomicBool,
}

impl LossCheck {
    pub(crate) fn new(history: SchemaHistory, local: &AppSchema) -> Self {
        let check = Self {
            history: Mutex::new(history),
            history_changed: Notify::new(),
            guarded: Mutex::default(),
            is_guarding: AtomicBool::new(false),
        };
        check.follow_members(&check.history.lock(), local);
        check
    }

    /// Updates the fields that [`check_command`](Self::check_command) refuses.
    pub(crate) fn follow_members(&self, history: &SchemaHistory, local: &AppSchema) {
        let fields = history.parameters_of_others(local, &history.may_lose(local));
        let mut guarded = self.guarded.lock();
        self.is_guarding.store(!fields.is_empty(), Ordering::Relaxed);
        *guarded = fields;
    }

    /// Records that `reader` has loaded a state of `writer`.
    pub(super) fn record_load(&self, reader: &AppSchema, writer: &WriterSchema) {
        let mut history = self.history.lock();
        let before = history.lineage_of(reader);
        history.continue_from(reader, writer);
        if history.lineage_of(reader) != before {
            self.history_changed.notify_one();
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
        if !self.is_guarding.load(Ordering::Relaxed) {
            return Ok(());
        }
        let ignored = machine.app_schema().command.check_value(command).ignored_fields;
        let fields = self.guarded.lock();
        let Some(field) = ignored.iter().find(|field| fields.is_set(field, command)) else {
            return Ok(());
        };

        // With `Malformed`, the node would fetch a snapshot, which has the same value.
        Err(CodecError::Unencodable(format!(
            "a command has the field `{}`, which this application version would drop. {}",
            field.path,
            fields.advice(&field.path)
        )))
    }

    /// Fails if `loaded`, which `writer` saved, holds other values than a member that has applied
    /// every command. `reread` must start at the state machine's MessagePack.
    pub(super) fn check_state(
        &self,
        loaded: &dyn DynStateMachine,
        writer: &WriterSchema,
        reread: Reread<'_>,
    ) -> io::Result<()> {
        let reader = loaded.app_schema();
        let at_risk = self.history.lock().fields_at_risk(reader, writer);
        let dropped = at_risk.map_err(IncompatibleState::error)?;
        if dropped.is_empty() {
            return Ok(());
        }

        let is_checkpoint = table::is_opening_checkpoint();
        let mut scan = ValueScan { dropped: &dropped, writer: &writer.state, is_checkpoint };
        reread(&mut |input| scan.run(&reader.state, input))?;

        // A checkpoint leaves its rows on disk, where the next write would drop their values.
        if is_checkpoint && rows_lack_a_field(&reader.state, &writer.state) {
            tracing::info!("a table's row type lacks a stored field; scanning all rows for values");
            scan.run_on_stored_rows(loaded)?;
        }
        Ok(())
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
            self.dropped.advice(path)
        )))
    }
}

/// A state is intact but incompatible. The message already includes the remedy.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct IncompatibleState(String);

impl IncompatibleState {
    pub(super) fn error(reason: String) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, Self(reason))
    }

    pub(crate) fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<Self>())
    }
}
