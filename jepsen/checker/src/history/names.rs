//! Processes that have names instead of numbers: `"client-3"`, `:worker-1`, a UUID.
//!
//! A [`Process`] is a number, so a history numbers the names that stand in it, in the order in which they
//! come. [`ProcessNames`] knows both.
//!
//! Invariants:
//! - a name and a number in a file are never one process, unless the name is that number, as in `"7"`;
//! - the numbers of names are below 2^53, so that a script on a page can tell them apart.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use hashbrown::HashMap;
use rustc_hash::FxBuildHasher;
use smol_str::SmolStr;

use super::Process;

/// The numbers that names get. A process whose number in the file lies in this range is renumbered like a name.
const NUMBERS: Range<u64> = 1 << 52..1 << 53;

/// What stands in front of a process in every message.
const PROCESS: &str = "process ";

/// The process of an event, as a file gives it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Who {
    Known(Process),
    Named(SmolStr),
}

impl Who {
    #[inline]
    pub(super) fn number(id: u64) -> Self {
        match NUMBERS.contains(&id) {
            false => Who::Known(Process::Client(id)),
            true => Who::Named(id.to_string().into()),
        }
    }

    pub(super) fn text(text: &str) -> Self {
        if text == "nemesis" {
            return Who::Known(Process::Nemesis);
        }
        // `+7` and `07` are numbers for a parser, but other texts than `7`.
        match text.parse::<u64>() {
            Ok(id) if !text.starts_with(['+', '0']) || text == "0" => Who::number(id),
            _ => Who::Named(text.into()),
        }
    }
}

impl fmt::Display for Who {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Who::Known(process) => process.fmt(out),
            Who::Named(name) => name.fmt(out),
        }
    }
}

/// The processes of a history that have names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessNames {
    names: Vec<SmolStr>,
    places: HashMap<SmolStr, usize, FxBuildHasher>,
}

impl ProcessNames {
    /// The name of a process, if it has one.
    pub fn get(&self, process: u64) -> Option<&str> {
        let place = process.checked_sub(NUMBERS.start)?;
        self.names.get(usize::try_from(place).ok()?).map(SmolStr::as_str)
    }

    /// Whether all processes have numbers.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// A message with the names of its processes: `process client-3 read 17`.
    pub fn in_words<'a>(&self, message: &'a str) -> Cow<'a, str> {
        if self.is_empty() {
            return Cow::Borrowed(message);
        }
        let mut parts = message.split(PROCESS);
        let mut words = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let digits = part.bytes().take_while(u8::is_ascii_digit).count();
            let name = part[..digits].parse().ok().and_then(|process| self.get(process));
            words += PROCESS;
            words += name.unwrap_or(&part[..digits]);
            words += &part[digits..];
        }
        Cow::Owned(words)
    }

    pub(super) fn len(&self) -> usize {
        self.names.len()
    }

    /// The process of a name, which is a new one if need be.
    pub(super) fn process(&mut self, name: &SmolStr) -> u64 {
        Self::at(self.place_of(name))
    }

    fn place_of(&mut self, name: &SmolStr) -> usize {
        if let Some(place) = self.places.get(name) {
            return *place;
        }
        let place = self.names.len();
        self.names.push(name.clone());
        self.places.insert(name.clone(), place);
        place
    }

    /// The places here of another's names, in their order there.
    pub(super) fn take_in(&mut self, other: &ProcessNames) -> Vec<usize> {
        other.names.iter().map(|name| self.place_of(name)).collect()
    }

    /// The process of the name at a place.
    pub(super) fn at(place: usize) -> u64 {
        NUMBERS.start + place as u64
    }

    /// Where a process stands among those with names.
    pub(super) fn place(process: Process) -> Option<usize> {
        match process {
            Process::Client(id) if NUMBERS.contains(&id) => {
                usize::try_from(id - NUMBERS.start).ok()
            }
            Process::Client(_) | Process::Nemesis => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_a_number_only_if_it_is_written_like_one() {
        let client = |id| Who::Known(Process::Client(id));
        assert_eq!(
            [Who::text("7"), Who::text("0"), Who::number(7)],
            [client(7), client(0), client(7)]
        );
        assert_eq!(Who::text("nemesis"), Who::Known(Process::Nemesis));
        for name in ["07", "+7", "", "-1", "client-3", "99999999999999999999", "4503599627370496"] {
            assert_eq!(Who::text(name), Who::Named(name.into()));
        }
        assert_eq!(Who::number(1 << 52), Who::text("4503599627370496"));
    }

    #[test]
    fn messages_say_names() {
        let mut names = ProcessNames::default();
        let numbers = ["a", "b", "a"].map(|name| names.process(&name.into()));
        assert_eq!(numbers[0], numbers[2]);
        let message = format!("process {} read {}, but process 4's write", numbers[1], numbers[0]);
        let expected = format!("process b read {}, but process 4's write", numbers[0]);
        assert_eq!(names.in_words(&message), expected);
    }
}
