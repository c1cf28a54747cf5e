//! Serializes a state with all of its table rows, for a snapshot transfer or a backup.
//!
//! An ordinary snapshot is verified by decoding it again, which for disk-backed tables would mean a
//! second pass over every row. Instead, each row is checked for a lossless round trip while it is
//! written. The rest of the state is checked by encoding and decoding it with a few rows of each
//! table. The sender is responsible for verifying the resulting file's checksum.

use std::io::{self, Write};

use super::serde_mode::{SerdeMode, with_mode};
use crate::storage::{ReadBackCheck, SnapshotLayout, SnapshotState};

/// The number of rows per table included in the state's round-trip check.
const SAMPLE_ROWS: usize = 16;

/// Wraps a state so that saving it includes every table row.
pub(crate) struct WithTableRows<S>(pub(crate) S);

impl<S: SnapshotState> SnapshotState for WithTableRows<S> {
    fn layout(&self) -> SnapshotLayout {
        self.0.layout()
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        match with_mode(SerdeMode::Exporting { rejection: None }, || self.0.save(out)) {
            (_, SerdeMode::Exporting { rejection: Some(error) }) => Err(error),
            (saved, _) => saved,
        }
    }

    fn into_read_back_check(self) -> io::Result<ReadBackCheck> {
        let check = || {
            let mut bytes = Vec::new();
            self.0.save(&mut bytes)?;
            let read_back = self.0.into_read_back_check()?;
            read_back(&mut &bytes[..])
        };
        with_mode(SerdeMode::Sampling(SAMPLE_ROWS), check).0?;
        // Return a no-op check: the state was checked above, and `save` checks every row.
        Ok(Box::new(|_| Ok(())))
    }
}
