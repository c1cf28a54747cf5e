//! [`Workbench`], the state machine that all built-in workloads run against.
//!
//! Registers and sets are checked against independent models. The other data types are checked by
//! replaying this state machine, which detects replication bugs but not bugs in this module.
//!
//! # Invariants
//!
//! - A failed compare-and-set leaves the register unchanged and returns its current value.
//! - Every command is counted, even if it has no other effect, so replicas with equal states have
//!   applied the same number of commands.

pub(crate) mod bank;
pub(crate) mod jobs;
pub(crate) mod previous_version;
mod shelves;

use std::{ops::Range, time::Duration};

use imbl::{OrdMap, OrdSet, Vector};
use serde::{Deserialize, Serialize};
use sixbells::{At, StateMachine, Time};

use self::{bank::Bank, shelves::Shelves};

/// A state machine with keyed registers, counters, lists, locks and leases, plus a set, a bank and
/// on-disk tables.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Workbench {
    registers: OrdMap<i64, i64>,
    counters: OrdMap<i64, i64>,
    #[serde(default)]
    lists: OrdMap<i64, Vector<i64>>,
    locks: OrdMap<i64, i64>,
    /// The holder and expiry time of each lease.
    #[serde(default)]
    leases: OrdMap<i64, (i64, Time)>,
    set: OrdSet<i64>,
    bank: Bank,
    applied: u64,
    #[serde(default)]
    shelves: Shelves,
}

/// A command for a [`Workbench`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// A no-op, used to verify that the cluster can commit.
    Nothing,
    /// Sets a register.
    Write {
        /// The register.
        key: i64,
        /// The new value.
        value: i64,
    },
    /// Compares and sets a register.
    Cas {
        /// The register.
        key: i64,
        /// The expected value, or `None` for a register that was never written.
        from: Option<i64>,
        /// The new value.
        to: i64,
    },
    /// Adds an element to the set.
    Add(i64),
    /// Adds to a counter. The response omits the count, so that increments commute.
    Increment {
        /// The counter.
        key: i64,
        /// The amount to add.
        by: i64,
    },
    /// Appends to a list.
    Append {
        /// The list.
        key: i64,
        /// The element.
        value: i64,
    },
    /// Acquires a lock if it is free.
    Acquire {
        /// The lock.
        key: i64,
        /// The new holder.
        owner: i64,
    },
    /// Releases a lock.
    Release {
        /// The lock.
        key: i64,
        /// The owner that must hold the lock.
        owner: i64,
    },
    /// Acquires a free lease, or renews one that `owner` holds.
    Borrow {
        /// The lease.
        key: i64,
        /// The new holder.
        owner: i64,
        /// The lease duration in milliseconds.
        ms: u64,
    },
    /// Releases a lease.
    GiveBack {
        /// The lease.
        key: i64,
        /// The owner that must hold the lease.
        owner: i64,
    },
    /// Applies a command to the bank.
    Bank(bank::Command),
    /// Executes a transaction atomically. The response contains the results of its reads.
    Transact(Vec<Part>),
    /// Inserts a range of table rows. Returns the previous value of the first row.
    Put {
        /// The first key.
        key: i64,
        /// The number of consecutive keys.
        count: i64,
        /// The new value of each row.
        value: i64,
    },
    /// Deletes a range of table rows. Returns the previous value of the first row.
    Take {
        /// The first key.
        key: i64,
        /// The number of consecutive keys.
        count: i64,
    },
}

/// The part of the state that a command accesses, which determines whether commands commute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConflictKey {
    Nothing,
    Register(i64),
    Counter(i64),
    List(i64),
    Lock(i64),
    Lease(i64),
    Set,
    Bank,
    Several,
}

impl Command {
    fn conflict_key(&self) -> ConflictKey {
        match *self {
            Command::Nothing => ConflictKey::Nothing,
            Command::Write { key, .. } | Command::Cas { key, .. } => ConflictKey::Register(key),
            Command::Add(_) => ConflictKey::Set,
            Command::Increment { key, .. } => ConflictKey::Counter(key),
            Command::Append { key, .. } => ConflictKey::List(key),
            Command::Acquire { key, .. } | Command::Release { key, .. } => ConflictKey::Lock(key),
            Command::Borrow { key, .. } | Command::GiveBack { key, .. } => ConflictKey::Lease(key),
            Command::Bank(_) => ConflictKey::Bank,
            Command::Transact(_) | Command::Put { .. } | Command::Take { .. } => {
                ConflictKey::Several
            }
        }
    }
}

/// One operation within a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Part {
    /// A write.
    Write(Command),
    /// A read, which observes the transaction's earlier writes.
    Read(Query),
}

/// The response to a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The command succeeded.
    Done,
    /// The current value or holder that made a compare-and-set, lock or lease command fail. For a
    /// table command, the previous value of the first row.
    Found(Option<i64>),
    /// The response to a bank command.
    Bank(bank::Response),
    /// The results of a transaction's reads, in order.
    Read(Vec<Answer>),
}

impl Response {
    /// Whether the response confirms success, for example of a payment or a lock acquisition.
    pub fn is_done(&self) -> bool {
        matches!(self, Response::Done | Response::Bank(bank::Response::Done))
    }
}

/// A query for a [`Workbench`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// The value of a register.
    Register(i64),
    /// The elements of the set.
    Set,
    /// The value of a counter.
    Count(i64),
    /// The elements of a list.
    List(i64),
    /// The holder of a lock.
    Holder(i64),
    /// The holder of a lease.
    Borrower(i64),
    /// A query for the bank.
    Bank(bank::Query),
    /// Several queries, evaluated on the same state.
    All(Vec<Query>),
    /// The value of a table row.
    Row(i64),
    /// The rows of each table starting at this key, as a flat list of alternating keys and values.
    Rows(i64),
}

/// The result of a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The value of a register, or `None` if it was never written.
    Register(Option<i64>),
    /// The elements of the set, in ascending order.
    Set(Vec<i64>),
    /// The value of a counter.
    Count(i64),
    /// The elements of a list, in append order.
    List(Vec<i64>),
    /// The holder of a lock or a lease.
    Holder(Option<i64>),
    /// A balance, or the sum of all balances.
    Money(u64),
    /// One result per query.
    All(Vec<Answer>),
}

impl Workbench {
    /// Returns the bank, so that its invariants can be checked.
    pub fn bank(&self) -> &Bank {
        &self.bank
    }

    /// Compares and sets the holder of a lock. `None` means that the lock is free.
    fn cas_lock(&mut self, key: i64, expected: Option<i64>, new_holder: Option<i64>) -> Response {
        let found = self.locks.get(&key).copied();
        if found != expected {
            return Response::Found(found);
        }
        match new_holder {
            Some(owner) => self.locks.insert(key, owner),
            None => self.locks.remove(&key),
        };
        Response::Done
    }

    fn set_rows(&mut self, keys: Range<i64>, value: Option<i64>) -> Response {
        let previous: Vec<_> = keys.map(|key| self.shelves.set(key, value)).collect();
        Response::Found(previous.first().copied().flatten())
    }

    /// Executes a command without counting it, so that a transaction counts only once.
    fn execute(&mut self, command: Command, at: &At) -> Response {
        match command {
            Command::Nothing => {}
            Command::Write { key, value } => {
                self.registers.insert(key, value);
            }
            Command::Cas { key, from, to } => {
                let found = self.registers.get(&key).copied();
                if found != from {
                    return Response::Found(found);
                }
                self.registers.insert(key, to);
            }
            Command::Add(element) => {
                self.set.insert(element);
            }
            Command::Increment { key, by } => *self.counters.entry(key).or_insert(0) += by,
            Command::Append { key, value } => self.lists.entry(key).or_default().push_back(value),
            Command::Acquire { key, owner } => return self.cas_lock(key, None, Some(owner)),
            Command::Release { key, owner } => return self.cas_lock(key, Some(owner), None),
            Command::Borrow { key, owner, ms } => {
                let end = at.time() + Duration::from_millis(ms);
                let end = match self.leases.get(&key) {
                    Some((other, _)) if *other != owner => return Response::Found(Some(*other)),
                    before => before.map_or(end, |(_, before)| end.max(*before)),
                };
                self.leases.insert(key, (owner, end));
            }
            Command::GiveBack { key, owner } => match self.leases.get(&key) {
                Some((holder, _)) if *holder == owner => {
                    self.leases.remove(&key);
                }
                other => return Response::Found(other.map(|(owner, _)| *owner)),
            },
            Command::Bank(command) => return Response::Bank(self.bank.apply(command)),
            Command::Transact(parts) => {
                let mut read = Vec::new();
                for part in parts {
                    match part {
                        Part::Write(command) => drop(self.execute(command, at)),
                        Part::Read(query) => read.push(self.query(query)),
                    }
                }
                return Response::Read(read);
            }
            Command::Put { key, count, value } => {
                return self.set_rows(key..key.saturating_add(count), Some(value));
            }
            Command::Take { key, count } => {
                return self.set_rows(key..key.saturating_add(count), None);
            }
        }
        Response::Done
    }
}

impl StateMachine for Workbench {
    /// Application version 0 is the state machine in the `previous_version` module.
    const RELEASE: u32 = 1;
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type Answer = Answer;

    fn since(command: &Command) -> u32 {
        let is_new = matches!(
            command,
            Command::Cas { .. }
                | Command::Append { .. }
                | Command::Borrow { .. }
                | Command::GiveBack { .. }
                | Command::Transact(_)
        );
        u32::from(is_new)
    }

    fn commutes(one: &Command, other: &Command) -> bool {
        match (one.conflict_key(), other.conflict_key()) {
            (ConflictKey::Several, _) | (_, ConflictKey::Several) => false,
            // These updates commute, and their responses do not depend on the state.
            (ConflictKey::Counter(_) | ConflictKey::Set, _)
                if one.conflict_key() == other.conflict_key() =>
            {
                true
            }
            (one, other) => one != other || one == ConflictKey::Nothing,
        }
    }

    fn apply(&mut self, command: Command) -> Response {
        self.apply_at(command, &At::default())
    }

    fn due(&self) -> Option<Time> {
        self.leases.values().map(|(_, end)| *end).min()
    }

    fn tick(&mut self, at: &At) {
        let expired = self.leases.iter().filter(|(_, (_, end))| *end <= at.time());
        let expired: Vec<i64> = expired.map(|(key, _)| *key).collect();
        for key in expired {
            self.leases.remove(&key);
        }
    }

    fn apply_at(&mut self, command: Command, at: &At) -> Response {
        self.applied += 1;
        self.execute(command, at)
    }

    fn query(&self, query: Query) -> Answer {
        match query {
            Query::Register(key) => Answer::Register(self.registers.get(&key).copied()),
            Query::Set => Answer::Set(self.set.iter().copied().collect()),
            Query::Count(key) => Answer::Count(self.counters.get(&key).copied().unwrap_or(0)),
            Query::List(key) => {
                Answer::List(self.lists.get(&key).into_iter().flatten().copied().collect())
            }
            Query::Holder(key) => Answer::Holder(self.locks.get(&key).copied()),
            Query::Borrower(key) => Answer::Holder(self.leases.get(&key).map(|(owner, _)| *owner)),
            Query::Bank(query) => Answer::Money(self.bank.query(query)),
            Query::Row(key) => Answer::Register(self.shelves.get(key)),
            Query::Rows(from) => Answer::List(self.shelves.range(from).flatten().collect()),
            Query::All(queries) => {
                Answer::All(queries.into_iter().map(|query| self.query(query)).collect())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_cas_returns_current_value() {
        let mut machine = Workbench::default();
        let cas = |from, to| Command::Cas { key: 1, from, to };
        assert_eq!(machine.apply(cas(Some(1), 2)), Response::Found(None));
        assert_eq!(machine.apply(cas(None, 2)), Response::Done);
        assert_eq!(machine.apply(cas(None, 3)), Response::Found(Some(2)));
        assert_eq!(machine.query(Query::Register(1)), Answer::Register(Some(2)));
    }

    /// Replicas are compared by their encoding, so any difference that it omits would hide
    /// divergence.
    #[test]
    fn different_states_have_different_encodings() {
        let encoded = |commands: &[Command]| {
            let mut machine = Workbench::default();
            for command in commands {
                machine.apply(command.clone());
            }
            sixbells::encode(&machine)
        };
        let write = |value| Command::Write { key: 1, value };
        assert_eq!(encoded(&[write(1), write(2)]), encoded(&[write(3), write(2)]));
        assert_ne!(encoded(&[write(1), write(2)]), encoded(&[write(2), write(1)]));
        assert_ne!(encoded(&[write(1)]), encoded(&[write(1), write(1)]));
        assert_ne!(encoded(&[Command::Add(1)]), encoded(&[Command::Add(2)]));
        assert_ne!(encoded(&[Command::Nothing]), encoded(&[]));
        let append = |key| Command::Append { key, value: 1 };
        assert_ne!(encoded(&[append(1)]), encoded(&[append(2)]));
    }

    #[test]
    fn lock_is_exclusive_and_released_only_by_holder() {
        let mut machine = Workbench::default();
        let (acquire, release) = (
            |owner| Command::Acquire { key: 1, owner },
            |owner| Command::Release { key: 1, owner },
        );
        assert_eq!(machine.apply(acquire(7)), Response::Done);
        assert_eq!(machine.apply(acquire(8)), Response::Found(Some(7)));
        assert_eq!(machine.apply(release(8)), Response::Found(Some(7)));
        assert_eq!(machine.query(Query::Holder(1)), Answer::Holder(Some(7)));
        assert_eq!(machine.apply(release(7)), Response::Done);
        assert_eq!(machine.apply(acquire(8)), Response::Done);
    }

    /// A read observes the earlier writes of its own transaction.
    #[test]
    fn transaction_reads_its_own_writes() {
        let mut machine = Workbench::default();
        let append = |key| Part::Write(Command::Append { key, value: 7 });
        let read = |key| Part::Read(Query::List(key));
        let transaction = Command::Transact(vec![read(1), append(1), read(1), append(2)]);
        let [none, one] = [vec![], vec![7]].map(Answer::List);
        assert_eq!(machine.apply(transaction), Response::Read(vec![none, one.clone()]));
        let both = Query::All(vec![Query::List(1), Query::List(2)]);
        assert_eq!(machine.query(both), Answer::All(vec![one.clone(), one]));
    }

    #[test]
    fn counters_add_up_and_lists_keep_their_order() {
        let mut machine = Workbench::default();
        for (by, value) in [(2, 9), (3, 8)] {
            machine.apply(Command::Increment { key: 1, by });
            machine.apply(Command::Append { key: 1, value });
        }
        assert_eq!(machine.query(Query::Count(1)), Answer::Count(5));
        assert_eq!(machine.query(Query::List(1)), Answer::List(vec![9, 8]));
        assert_eq!(machine.query(Query::List(2)), Answer::List(vec![]));
    }
}
