//! Checks several files as one history, for `--merge`.

use std::mem::take;
use std::path::{Path, PathBuf};

use same_file::is_same_file;

use super::{CheckArgs, CustomCheck, FileResult, HistorySource, clocks};
use crate::budget::Budget;
use crate::collection::Map;
use crate::history::stream::StreamSource;
use crate::history::{Concatenation, InputError, stream};
use crate::plural::counted;
use crate::transactions::Order;

impl CheckArgs {
    /// Checks all files together. Errors and annotations point to the original file and line.
    pub(super) fn check_merged(
        &self,
        custom: Option<CustomCheck<'_>>,
    ) -> anyhow::Result<FileResult> {
        let files = distinct_files(&self.files);
        if let [file] = files[..] {
            return self.check_source(&HistorySource::from_arg(file)?, custom);
        }

        let mut merged = Concatenation::default();
        for file in &files {
            let (name, bytes) = match HistorySource::from_arg(file)? {
                HistorySource::File(path) => stream::read_to_memory(path)?,
                HistorySource::Bytes(name, bytes) | HistorySource::Merged { name, bytes, .. } => {
                    (name, bytes)
                }
            };
            merged.push(&name, &bytes)?;
        }

        let first = files[0].display().to_string();
        let name = format!("{first} and {}", counted(files.len() - 1, "more file"));
        let budget = self.budget();
        let warning = self.compare_clocks(&name, &merged, &budget)?;
        let is_truncated = !merged.truncated.is_empty();
        let source =
            HistorySource::Merged { name, bytes: take(&mut merged.text), is_truncated, warning };
        let mut result = self.check_within(&source, custom, budget).map_err(|mut error| {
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
        budget: &Budget,
    ) -> Result<Option<String>, InputError> {
        if self.consistency.is_some_and(|level| level.order() != Order::RealTime) {
            return Ok(None);
        }
        // Transactions have no time limit, so they would be checked without this comparison.
        let deadline =
            if self.model().transaction_workload().is_some() { None } else { budget.deadline() };
        match self.reader(deadline).history(StreamSource::Bytes(name, &merged.text)) {
            Ok(history) => clocks::compare(&history, merged),
            // The check itself reports this error.
            Err(_) => Ok(None),
        }
    }
}

/// Keeps the first path to each file, because reading a file twice would repeat its operations.
fn distinct_files(paths: &[PathBuf]) -> Vec<&Path> {
    let mut distinct = Vec::new();
    // A comparison opens both files, so compare only those with equal size and modification time.
    let mut by_metadata: Map<_, Vec<&Path>> = Map::default();
    for path in paths {
        // A pipe must be opened only once. An unreadable file is reported when it is read.
        if let Ok(metadata) = path.metadata()
            && metadata.is_file()
        {
            let similar =
                by_metadata.entry((metadata.len(), metadata.modified().ok())).or_default();
            if similar.iter().any(|other| is_same_file(path, other).unwrap_or(false)) {
                continue;
            }
            similar.push(path);
        }
        distinct.push(path.as_path());
    }
    distinct
}
