//! Assigns numeric IDs to named processes, such as `"client-3"`, `:worker-1` or a UUID.
//!
//! Names get IDs from a reserved range, in order of first appearance. A name therefore never
//! collides with a numeric process, although `"7"` is treated as process 7. The IDs are below 2^53,
//! so that the JavaScript of the HTML report represents them exactly.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use hashbrown::HashMap;
use rustc_hash::FxBuildHasher;
use smol_str::SmolStr;

use crate::history::Process;

/// The IDs reserved for names. A numeric process in this range is renumbered like a name.
const RESERVED_IDS: Range<u64> = 1 << 52..1 << 53;

/// The text that precedes a process ID in every message.
const PROCESS_PREFIX: &str = "process ";

/// A process as it appears in the file, before names are assigned IDs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RawProcess {
    Resolved(Process),
    Named(SmolStr),
}

impl RawProcess {
    #[inline]
    pub(crate) fn from_id(id: u64) -> Self {
        if RESERVED_IDS.contains(&id) {
            RawProcess::Named(id.to_string().into())
        } else {
            RawProcess::Resolved(Process::Client(id))
        }
    }

    pub(crate) fn from_name(text: &str) -> Self {
        if text == "nemesis" {
            return RawProcess::Resolved(Process::Nemesis);
        }
        // `+7` and `07` parse as 7, but are different names.
        match text.parse::<u64>() {
            Ok(id) if !text.starts_with(['+', '0']) || text == "0" => RawProcess::from_id(id),
            _ => RawProcess::Named(text.into()),
        }
    }
}

impl fmt::Display for RawProcess {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RawProcess::Resolved(process) => process.fmt(out),
            RawProcess::Named(name) => name.fmt(out),
        }
    }
}

/// Maps the IDs of named processes back to the names used in the file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessNames {
    names: Vec<SmolStr>,
    indexes: HashMap<SmolStr, usize, FxBuildHasher>,
}

impl ProcessNames {
    /// Returns the name of `process`, if it has one.
    pub fn get(&self, process: u64) -> Option<&str> {
        let index = process.checked_sub(RESERVED_IDS.start)?;
        self.names.get(usize::try_from(index).ok()?).map(SmolStr::as_str)
    }

    /// Whether the history has no named processes.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Replaces the process IDs in `message` with names, as in `process client-3 read 17`.
    pub fn substitute<'a>(&self, message: &'a str) -> Cow<'a, str> {
        if self.is_empty() {
            return Cow::Borrowed(message);
        }
        let mut parts = message.split(PROCESS_PREFIX);
        let mut output = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let digits = part.bytes().take_while(u8::is_ascii_digit).count();
            let name = part[..digits].parse().ok().and_then(|process| self.get(process));
            output += PROCESS_PREFIX;
            output += name.unwrap_or(&part[..digits]);
            output += &part[digits..];
        }
        Cow::Owned(output)
    }

    pub(crate) fn len(&self) -> usize {
        self.names.len()
    }

    /// Returns the process ID of `name`, assigning one if it is new.
    pub(crate) fn intern(&mut self, name: &SmolStr) -> u64 {
        Self::id_from_index(self.intern_index(name))
    }

    fn intern_index(&mut self, name: &SmolStr) -> usize {
        if let Some(index) = self.indexes.get(name) {
            return *index;
        }
        let index = self.names.len();
        self.names.push(name.clone());
        self.indexes.insert(name.clone(), index);
        index
    }

    /// Adds the names of `other`. Returns a table from their indexes in `other` to those in `self`.
    pub(crate) fn merge(&mut self, other: &ProcessNames) -> Vec<usize> {
        other.names.iter().map(|name| self.intern_index(name)).collect()
    }

    /// Converts the index of a name to its process ID.
    pub(crate) fn id_from_index(index: usize) -> u64 {
        RESERVED_IDS.start + index as u64
    }

    /// Returns the index of a named process, or `None` for any other process.
    pub(crate) fn index_of(process: Process) -> Option<usize> {
        match process {
            Process::Client(id) if RESERVED_IDS.contains(&id) => {
                usize::try_from(id - RESERVED_IDS.start).ok()
            }
            Process::Client(_) | Process::Nemesis => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_integers_are_process_ids() {
        let client = |id| RawProcess::Resolved(Process::Client(id));
        assert_eq!(
            [RawProcess::from_name("7"), RawProcess::from_name("0"), RawProcess::from_id(7)],
            [client(7), client(0), client(7)]
        );
        assert_eq!(RawProcess::from_name("nemesis"), RawProcess::Resolved(Process::Nemesis));
        for name in ["07", "+7", "", "-1", "client-3", "99999999999999999999", "4503599627370496"] {
            assert_eq!(RawProcess::from_name(name), RawProcess::Named(name.into()));
        }
        assert_eq!(RawProcess::from_id(1 << 52), RawProcess::from_name("4503599627370496"));
    }

    #[test]
    fn substitutes_names_in_messages() {
        let mut names = ProcessNames::default();
        let numbers = ["a", "b", "a"].map(|name| names.intern(&name.into()));
        assert_eq!(numbers[0], numbers[2]);
        let message = format!("process {} read {}, but process 4's write", numbers[1], numbers[0]);
        let expected = format!("process b read {}, but process 4's write", numbers[0]);
        assert_eq!(names.substitute(&message), expected);
    }
}
