//! The inputs, other than commands, that the log gave to the state machine.
//!
//! A state machine can depend on each command's [`At`], which includes cluster time, and on timer
//! ticks. A replay must reproduce both to get the same responses.

use std::collections::BTreeMap;

use sixbells::{At, StateMachine};

/// The [`At`] of every command and timer tick in a run.
#[derive(Clone, Debug, Default)]
pub struct ApplyTimeline {
    /// One entry per command, in log order. Commands past the end get `At::default()`, which has
    /// the latest application version and no log index.
    commands: Vec<At>,
    /// Timer ticks, keyed by the number of commands applied before them.
    ticks: BTreeMap<usize, Vec<At>>,
}

impl ApplyTimeline {
    /// Records the [`At`] of the command at the zero-based `position`.
    ///
    /// # Errors
    /// Returns the previously recorded value if it differs.
    pub(crate) fn record_command(&mut self, position: usize, at: At) -> Result<(), At> {
        match self.commands.get(position) {
            Some(known) if *known != at => return Err(*known),
            Some(_) => {}
            None if position == self.commands.len() => self.commands.push(at),
            None => {}
        }
        Ok(())
    }

    /// Records a timer tick that ran after `commands` commands.
    ///
    /// # Errors
    /// Returns the previously recorded tick at the same log index if it differs.
    pub(crate) fn record_tick(&mut self, commands: usize, at: At) -> Result<(), At> {
        let ticks = self.ticks.entry(commands).or_default();
        match ticks.iter().find(|known| known.index() == at.index()) {
            Some(known) if *known != at => return Err(*known),
            Some(_) => {}
            None => ticks.push(at),
        }
        Ok(())
    }

    /// Returns the [`At`] of the last command.
    pub fn last(&self) -> Option<&At> {
        self.commands.last()
    }

    /// Returns the [`At`] of the command at `position`.
    pub fn at(&self, position: usize) -> At {
        self.commands.get(position).copied().unwrap_or_default()
    }

    /// Returns the number of timer ticks.
    pub(crate) fn tick_count(&self) -> usize {
        self.ticks.values().map(Vec::len).sum()
    }

    /// Returns the ticks between the command at `position` and the previous command.
    pub(crate) fn ticks_before(&self, position: usize) -> &[At] {
        self.ticks.get(&position).map_or(&[], Vec::as_slice)
    }

    /// Runs the ticks that precede the command at `position`, then applies the command.
    pub fn apply<S: StateMachine>(
        &self,
        position: usize,
        machine: &mut S,
        command: S::Command,
    ) -> S::Response {
        self.ticks_before(position).iter().for_each(|at| machine.tick(at));
        machine.apply_at(command, &self.at(position))
    }
}
