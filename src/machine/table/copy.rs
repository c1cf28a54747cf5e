//! A state with tables, as it is written for another member or for a backup.
//!
//! Owns [`Copied`].
//!
//! Invariants
//! - Each row is read once. It is checked as a command is, while it is written.
//! - The rest of the state is read back, with a few rows of each table.
//!
//! Does not: verify the file. Its sender does.

use std::io::{self, Write};

use super::passing::{Passing, during};
use crate::storage::{Check, Layout, Saved};

/// Rows of each table that are read back.
const READ_BACK: usize = 16;

/// See the module.
pub(crate) struct Copied<S>(pub(crate) S);

impl<S: Saved> Saved for Copied<S> {
    fn layout(&self) -> Layout {
        self.0.layout()
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        during(Passing::Copying, || self.0.save(out)).0
    }

    fn into_check(self) -> io::Result<Check> {
        let check = || {
            let mut bytes = Vec::new();
            self.0.save(&mut bytes)?;
            self.0.into_check()?(&mut &bytes[..])
        };
        during(Passing::Sampling(READ_BACK), check).0?;
        Ok(Box::new(|_| Ok(())))
    }
}
