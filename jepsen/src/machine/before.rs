//! The [`Workbench`] as an older release has it: simulated clusters begin with this one, and are upgraded.
//!
//! In: commands, of which this release knows fewer, with the variants and fields in another order. Out: what the newer
//! release answers to them, for their effects have not changed.
//!
//! Does not: know compare-and-set, lists or tables. Members must refuse both until all of them run the newer release.

use serde::{Deserialize, Serialize};
use sixbells::StateMachine;

use super::{Answer, Bank, OrdMap, OrdSet, Query, Response, Workbench, bank};

/// See the module. With a `RELEASE` of 1, the newer program has not raised it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Held", into = "Held")]
pub(crate) struct Before<const RELEASE: u32>(Workbench);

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

/// The commands that this release knows.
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
