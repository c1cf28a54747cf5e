//! Checks several files as one history, for `--merge`.

use std::mem::take;

use super::{CheckArgs, CustomCheck, FileResult, HistorySource, clocks};
use crate::history::stream::StreamSource;
use crate::history::{Concatenation, History, InputError, stream};
use crate::plural::counted;
use crate::transactions::Order;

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
                HistorySource::Bytes(name, bytes) | HistorySource::Merged { name, bytes, .. } => {
                    (name, bytes)
                }
            };
            merged.push(&name, &bytes)?;
        }

        let first = self.files[0].display().to_string();
        let name = format!("{first} and {}", counted(self.files.len() - 1, "more file"));
        let warning = self.compare_clocks(&name, &merged)?;
        let is_truncated = !merged.truncated.is_empty();
        let source =
            HistorySource::Merged { name, bytes: take(&mut merged.text), is_truncated, warning };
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

    fn compare_clocks(
        &self,
        name: &str,
        merged: &Concatenation,
    ) -> Result<Option<String>, InputError> {
        if self.consistency.is_some_and(|level| level.order() != Order::RealTime) {
            return Ok(None);
        }
        let source = StreamSource::Bytes(name, &merged.text);
        let time_field = self.time_field.clone().unwrap_or_default();
        let history = match self.model {
            Some(_) => {
                History::from_bytes_with(name, &merged.text, self.format.into(), &time_field)
            }
            None => History::read_verbatim(source, self.format.into(), &time_field),
        };
        match history {
            Ok(history) => clocks::compare(&history, merged),
            // The check itself reports this error.
            Err(_) => Ok(None),
        }
    }
}
