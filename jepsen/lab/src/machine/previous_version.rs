//! The previous application version of the [`Workbench`], for simulating rolling upgrades.
//!
//! This version has fewer commands, and declares its variants and fields in a different order. The
//! commands that it shares with the current version behave identically.
//!
//! It has no compare-and-set, lists or tables. Members must reject commands that use them until
//! every member is upgraded.

use serde::{Deserialize, Serialize};
use sixbells::StateMachine;

use super::{Answer, Bank, OrdMap, OrdSet, Query, Response, Workbench, bank};

/// The old state machine. A `RELEASE` of 1 simulates an upgrade that changes the schema without
/// increasing the application version.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Held", into = "Held")]
pub(crate) struct Before<const RELEASE: u32>(Workbench);

/// The serialized state of the old version.
#[derive(Serialize, Deserialize)]
struct Held {
    applied: u64,
    bank: Bank,
    set: OrdSet<i64>,
    locks: OrdMap<i64, i64>,
    counters: OrdMap<i64, i64>,
    registers: OrdMap<i64, i64>,
}

impl<const RELEASE: u32> From<Held> for Before<RELEASE> {
    fn from(held: Held) -> Self {
        let Held { applied, bank, set, locks, counters, registers } = held;
        let lists = OrdMap::new();
        let leases = OrdMap::new();
        let bench = Workbench {
            registers,
            counters,
            lists,
            locks,
            leases,
            set,
            bank,
            applied,
            ..Workbench::default()
        };
        Self(bench)
    }
}

impl<const RELEASE: u32> From<Before<RELEASE>> for Held {
    fn from(Before(bench): Before<RELEASE>) -> Self {
        let Workbench { registers, counters, locks, set, bank, applied, .. } = bench;
        Self { applied, bank, set, locks, counters, registers }
    }
}

/// The commands that the old version supports.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    /// See [`super::Command::Bank`].
    Bank(bank::Command),
    /// See [`super::Command::Release`].
    Release { owner: i64, key: i64 },
    /// See [`super::Command::Acquire`].
    Acquire { owner: i64, key: i64 },
    /// See [`super::Command::Increment`].
    Increment { by: i64, key: i64 },
    /// See [`super::Command::Add`].
    Add(i64),
    /// See [`super::Command::Write`].
    Write { value: i64, key: i64 },
    /// See [`super::Command::Nothing`].
    Nothing,
}

impl From<Command> for super::Command {
    fn from(command: Command) -> Self {
        match command {
            Command::Bank(command) => Self::Bank(command),
            Command::Release { owner, key } => Self::Release { key, owner },
            Command::Acquire { owner, key } => Self::Acquire { key, owner },
            Command::Increment { by, key } => Self::Increment { key, by },
            Command::Add(element) => Self::Add(element),
            Command::Write { value, key } => Self::Write { key, value },
            Command::Nothing => Self::Nothing,
        }
    }
}

impl<const RELEASE: u32> StateMachine for Before<RELEASE> {
    const RELEASE: u32 = RELEASE;

    type Command = Command;
    type Response = Response;
    type Query = Query;
    type Answer = Answer;

    fn commutes(one: &Command, other: &Command) -> bool {
        Workbench::commutes(&one.clone().into(), &other.clone().into())
    }

    fn apply(&mut self, command: Command) -> Response {
        self.0.apply(command.into())
    }

    fn query(&self, query: Query) -> Answer {
        self.0.query(query)
    }
}
