//! Checks the values of a state that an older application version saved.
//!
//! This covers the types whose schemas cannot be compared; see [`stored_values`]. The check sees
//! all of a small state, and a sample of a large state or of a table on disk.

use std::collections::BTreeSet;

use crate::{
    encoding::payload::Encoding,
    error::panic::catch_panic,
    machine::{
        erased::DynStateMachine,
        table::{self, StoredRows},
    },
    schema::stored_values::{self, StoredValueError},
};

/// How much of a saved state is checked in full.
pub(super) const SAMPLE_BYTES: usize = 16 << 20;

/// Returns why the running version must not use `loaded`. `sample` is a sample of the MessagePack
/// from which it was decoded.
pub(super) fn rejection_reason(
    loaded: &dyn DynStateMachine,
    sample: &[u8],
    may_lose: &BTreeSet<String>,
) -> Option<String> {
    // A custom `Deserialize` may reject a sample whose collections were shortened.
    let tables = match reencode(loaded, sample) {
        Ok((_, tables)) => tables,
        Err(cause) => {
            tracing::warn!("cannot check the saved state for renamed fields: {cause}");
            return None;
        }
    };

    let reencode = |state: &[u8]| Ok(reencode(loaded, state)?.0);
    match stored_values::check("the saved state", sample, &reencode, may_lose) {
        Err(StoredValueError::Renamed(reason)) => Some(reason),
        // Reading a corrupt row panics. The table's store records that, and reports it itself.
        _ => tables.iter().find_map(|rows| catch_panic(|| check_rows(rows, may_lose)).ok()?.err()),
    }
}

/// Decodes and encodes a state. Tables whose rows are on disk are returned instead of encoded.
fn reencode(
    machine: &dyn DynStateMachine,
    mut state: &[u8],
) -> Result<(Vec<u8>, Vec<StoredRows>), String> {
    let reencoded = catch_panic(|| {
        let decoded =
            table::with_reopened_tables(|| machine.read(Encoding::MessagePack, &mut state))?;
        let mut bytes = Vec::new();
        let (saved, tables) =
            table::listing_stored_rows(|| decoded.save(Encoding::MessagePack, &mut bytes));
        saved.map(|()| (bytes, tables))
    });
    reencoded?.map_err(|error| error.to_string())
}

fn check_rows(rows: &StoredRows, may_lose: &BTreeSet<String>) -> Result<(), String> {
    let subject = format!("a table row of type `{}`", rows.type_name());
    let reencode = |row: &[u8]| catch_panic(|| rows.reencode(row))?;

    let checked =
        rows.sample().try_for_each(|row| stored_values::check(&subject, &row, &reencode, may_lose));
    checked.map_err(|error| match error {
        StoredValueError::Renamed(reason) => reason,
        StoredValueError::Undecodable(cause) => format!(
            "this application version cannot read {subject}: {cause}. Keep the types of existing \
             rows, and add `#[serde(default)]` to new fields"
        ),
    })
}

/// Returns the names of the fields whose values `loaded` has dropped from `sample`, or would drop
/// from a sample of its tables' rows.
pub(super) fn dropped_fields(loaded: &dyn DynStateMachine, sample: &[u8]) -> BTreeSet<String> {
    let reencode_state = |state: &[u8]| reencode(loaded, state).map(|(bytes, _)| bytes);
    let mut dropped = stored_values::dropped_fields(sample, &reencode_state);

    let (_, tables) =
        table::listing_stored_rows(|| loaded.save(Encoding::MessagePack, &mut std::io::sink()));
    for rows in tables {
        let reencode_row = |row: &[u8]| catch_panic(|| rows.reencode(row)).flatten();
        let scan = || {
            let names =
                rows.sample().flat_map(|row| stored_values::dropped_fields(&row, &reencode_row));
            Vec::from_iter(names)
        };
        // Reading a corrupt row panics. The table's store records that, and reports it itself.
        dropped.extend(catch_panic(scan).unwrap_or_default());
    }
    dropped
}
