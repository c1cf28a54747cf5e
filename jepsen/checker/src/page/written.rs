//! What only the file of a history knows: the fields that mean nothing to the checker, and the names of processes.
//!
//! In goes a [`History`], out comes [`Written`]. It does not know how a page shows them.

use std::collections::BTreeMap;

use crate::collection::Map;
use crate::history::{EventType, History, Process};

/// Fields and names.
#[derive(Debug, Default)]
pub(super) struct Written {
    /// By the position of an invocation: the fields of its call and its answer. Each is a line: its name, a tab, its value.
    pub(super) fields: Map<usize, String>,
    /// The names of the processes that have one.
    pub(super) names: BTreeMap<u64, String>,
}

impl Written {
    pub(super) fn of(history: &History) -> Self {
        let mut written = Self::default();
        let mut calls: Map<u64, usize> = Map::default();
        for (position, event) in history.events.iter().enumerate() {
            let Process::Client(process) = event.process else { continue };
            if event.event_type == EventType::Invoke {
                calls.insert(process, position);
            }
            if let Some(name) = history.names.get(process) {
                written.names.entry(process).or_insert_with(|| name.to_owned());
            }
            let Some(&call) = calls.get(&process) else { continue };
            for field in history.fields(position) {
                if position != call && history.fields(call).contains(field) {
                    continue;
                }
                let (name, value) = (field.0.replace(['\t', '\n'], " "), &field.1);
                let lines = written.fields.entry(call).or_default();
                let joint = if lines.is_empty() { "" } else { "\n" };
                *lines += &format!("{joint}{name}\t{value}");
            }
        }
        written
    }
}
