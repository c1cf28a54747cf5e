//! Checks several files as one history, for `--merge`.

use std::mem::take;

use super::{CheckArgs, CustomCheck, FileResult, HistorySource};
use crate::history::{Concatenation, InputError, stream};
use crate::plural::counted;

impl CheckArgs {
    /// Checks all files together. Errors and annotations point to the original file and line.
    pub(super) fn check_merged(
        &self,
        custom: Option<CustomCheck<'_>>,
    ) -> anyhow::Result<FileResult> {
        let mut merged = Concatenation::default();
        for file in &self.files {
            let (name, bytes) = match HistorySource::from_arg(file)? {
                HistorySource::File(path) => stream::read_to_memory(path)?,
                HistorySource::Bytes(name, bytes) | HistorySource::Truncated(name, bytes) => {
                    (name, bytes)
                }
            };
            merged.push(&name, &bytes)?;
        }

        let first = self.files[0].display().to_string();
        let name = format!("{first} and {}", counted(self.files.len() - 1, "more file"));
        let text = take(&mut merged.text);
        let source = if merged.truncated.is_empty() {
            HistorySource::Bytes(name, text)
        } else {
            HistorySource::Truncated(name, text)
        };
        let mut result = self.check_source(&source, custom).map_err(|mut error| {
            if let Some(input) = error.downcast_mut::<InputError>()
                && let Some(location) = merged.locate(input.line)
            {
                (input.name, input.line) = location;
            }
            error
        })?;

        (result.file, result.line) = merged.locate(result.line).unwrap_or((first, 0));
        for file in &merged.truncated {
            result.report.notes.push(format!("skipped the incomplete last record of {file}"));
        }
        Ok(result)
    }
}
