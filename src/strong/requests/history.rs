//! The newest commands with their responses, for those who follow them.
//!
//! Owns [`History`]: what was applied here lately, in order.
//!
//! In: log entries as they are applied. Out: the commands after a position.
//!
//! Invariants
//! - Nothing is left out between two commands that are told. If it would be, that is an error.
//! - A command that was sent twice is told once.
//! - At most [`KEPT_BYTES`] are kept, or one entry.
//!
//! Does not: keep anything over a restart, or from before a snapshot that was received. `changes` asks the other members for that.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;

use crate::{
    base::{
        plant::{Bug, planted},
        time::Time,
    },
    command::{
        applier::Outcome,
        batch::{Batch, PROPOSALS_MAX, position},
    },
    facts::news::Applied,
};

/// How much is kept: commands, responses, and what they need in memory.
const KEPT_BYTES: usize = 16 << 20;

/// What an entry needs beside its bytes.
const ENTRY_BYTES: usize = 200;

/// How much is told at once, if it is more than one command.
const TOLD_BYTES: usize = 1 << 18;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct History(Mutex<Retention>);

#[derive(Debug, Default)]
struct Retention {
    entries: VecDeque<Entry>,
    bytes: usize,
    /// All that was applied after this position is here.
    after: u64,
}

#[derive(Debug)]
struct Entry {
    index: u64,
    time: Time,
    batch: Batch,
    outcomes: Vec<Outcome>,
    /// The positions of retries that were recognised.
    repeated: Vec<u64>,
}

/// The last position of an entry.
pub(crate) fn end_of(index: u64) -> u64 {
    position(index, PROPOSALS_MAX - 1)
}

impl Entry {
    fn bytes(&self) -> usize {
        let responses = self.outcomes.iter().map(|outcome| size_of::<Outcome>() + outcome.len());
        ENTRY_BYTES + self.batch.bytes().len() + responses.sum::<usize>()
    }

    fn commands(&self) -> Vec<Applied> {
        let outcomes = self.batch.proposals().zip(&self.outcomes).enumerate();
        let commands = outcomes.filter_map(|(nth, (proposal, outcome))| {
            let position = position(self.index, nth);
            let Outcome::Response(response) = outcome else { return None };
            let command = || Bytes::copy_from_slice(proposal.command());
            let first = !self.repeated.contains(&position);
            first.then(|| Applied {
                position,
                time: self.time,
                command: command(),
                response: response.clone(),
            })
        });
        let mut commands: Vec<_> = commands.collect();
        if let Some(last) = commands.last_mut() {
            // The last command gets the position of the entry's end. So a reader that has seen it finds no gap if the next entry is
            // the first that is kept.
            last.position = end_of(self.index);
        }
        commands
    }
}

impl History {
    /// From now on, what is applied after this entry is kept.
    pub(in crate::strong) fn begin(&self, after: Option<u64>) {
        let after = after.filter(|_| !planted(Bug::ChangesMissed));
        *self.kept() = Retention { after: after.map_or(0, end_of), ..Retention::default() };
    }

    /// This was applied, after all before it.
    pub(in crate::strong) fn add(
        &self,
        index: u64,
        time: Time,
        batch: Batch,
        outcomes: Vec<Outcome>,
        repeated: Vec<u64>,
    ) {
        let entry = Entry { index, time, batch, outcomes, repeated };
        let mut kept = self.kept();
        kept.bytes += entry.bytes();
        kept.entries.push_back(entry);
        while kept.bytes > KEPT_BYTES && kept.entries.len() > 1 {
            let Some(old) = kept.entries.pop_front() else { return };
            kept.bytes -= old.bytes();
            kept.after = end_of(old.index);
        }
    }

    /// The next commands after this position.
    ///
    /// # Errors
    /// If they are no longer kept: the position after which all are.
    pub(in crate::strong) fn after(&self, from: u64) -> Result<Vec<Applied>, u64> {
        let kept = self.kept();
        if from < kept.after {
            return Err(kept.after);
        }
        let first = kept.entries.partition_point(|entry| end_of(entry.index) <= from);
        let next = kept.entries.range(first..).flat_map(Entry::commands);
        let (mut told, mut bytes) = (Vec::new(), 0);
        for applied in next.filter(|applied| applied.position > from) {
            bytes += applied.command.len() + applied.response.len() + size_of::<Applied>();
            if bytes > TOLD_BYTES && !told.is_empty() {
                break;
            }
            told.push(applied);
        }
        Ok(told)
    }

    fn kept(&self) -> MutexGuard<'_, Retention> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::proposal::{Origin, Proposal};

    fn add(history: &History, index: u64, commands: &[&[u8]], repeated: Vec<u64>) {
        let origin = |sequence| Origin::Session { session: 1, sequence, floor: 0 };
        let proposals: Vec<_> =
            (0..).zip(commands).map(|(n, command)| Proposal::new(7, origin(n), command)).collect();
        let batch = Batch::of(&proposals.iter().collect::<Vec<_>>(), Some(Time::default()));
        let outcomes = commands.iter().map(|_| Outcome::Response(Bytes::new())).collect();
        history.add(index, Time::default(), batch, outcomes, repeated);
    }

    fn told(history: &History, from: u64) -> Result<Vec<(u64, Bytes)>, u64> {
        let applied = history.after(from)?;
        Ok(applied.into_iter().map(|applied| (applied.position, applied.command)).collect())
    }

    #[test]
    fn commands_are_told_in_order_and_once() {
        let history = History::default();
        add(&history, 1, &[b"a", b"b"], Vec::new());
        add(&history, 2, &[b"a", b"c"], vec![position(2, 0)]);
        let all = [(position(1, 0), "a"), (end_of(1), "b"), (end_of(2), "c")];
        let all = all.map(|(position, command)| (position, Bytes::from(command))).to_vec();
        assert_eq!(told(&history, 0), Ok(all.clone()));
        for (nth, (position, _)) in all.iter().enumerate() {
            assert_eq!(told(&history, *position), Ok(all[nth + 1..].to_vec()));
        }
    }

    /// A search index that was behind went on without what it had missed, and got no error.
    #[test]
    fn a_gap_is_an_error() {
        let history = History::default();
        let large = vec![0; KEPT_BYTES / 3];
        (1..=4).for_each(|index| add(&history, index, &[&large], Vec::new()));
        assert_eq!(told(&history, end_of(1)), Err(end_of(2)));
        assert_eq!(history.after(end_of(2)).map(|told| told.len()), Ok(1), "they are long");
        history.begin(Some(9));
        assert_eq!(told(&history, end_of(4)), Err(end_of(9)));
        assert_eq!(told(&history, end_of(9)), Ok(Vec::new()));
    }
}
