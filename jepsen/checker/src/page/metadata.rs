//! Collects the parts of a history file that the checker ignores but the page displays.

use std::collections::BTreeMap;

use crate::collection::Map;
use crate::history::{EventType, History, Process};

/// The unknown fields and process names of a history.
#[derive(Debug, Default)]
pub(super) struct FileMetadata {
    /// The unknown fields of each operation, by invocation position. Each field is one line, with a
    /// tab between its name and value.
    pub(super) fields: Map<usize, String>,
    /// The names of the processes that have one.
    pub(super) names: BTreeMap<u64, String>,
    /// The invocation position of the operation that the verdict names.
    pub(super) subject: Option<usize>,
}

impl FileMetadata {
    pub(super) fn from_history(history: &History) -> Self {
        let mut metadata = Self::default();
        let mut calls: Map<u64, usize> = Map::default();
        for (position, event) in history.events.iter().enumerate() {
            let Process::Client(process) = event.process else { continue };
            if event.event_type == EventType::Invoke {
                calls.insert(process, position);
            }
            if let Some(name) = history.names.get(process) {
                metadata.names.entry(process).or_insert_with(|| name.to_owned());
            }
            let Some(&call) = calls.get(&process) else { continue };
            let invoked = if position == call { &[] } else { history.fields(call) };
            let invoked: Map<_, _> = invoked.iter().map(|(name, value)| (name, value)).collect();
            for field in history.fields(position) {
                // Skip a field that the completion merely repeats.
                if invoked.get(&field.0) == Some(&&field.1) {
                    continue;
                }
                let name = field.0.replace(['\t', '\n'], " ");
                let value = &field.1;
                let lines = metadata.fields.entry(call).or_default();
                let separator = if lines.is_empty() { "" } else { "\n" };
                *lines += &format!("{separator}{name}\t{value}");
            }
        }
        metadata
    }
}
