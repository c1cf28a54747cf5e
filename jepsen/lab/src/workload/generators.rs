//! The generators, invariants and final reads of the built-in workloads.
//!
//! The generators use few keys and accounts, so that clients contend. They write unique values, so
//! that each read identifies the write that it observed. Results are checked against the
//! [`Workbench`] itself and the suite's invariants.

use std::{collections::BTreeMap, sync::Arc};

use rand::{RngExt, rngs::SmallRng};
use sixbells_jepsen::generator::{Generator, Op, OpResult, Suite};

use super::{Workload, transactions::TransactionGenerator};
use crate::machine::{Answer, Command, Query, Response, Workbench, bank};

/// Returns the suite of `workload`.
pub(super) fn for_workload(workload: Workload) -> Suite<Workbench> {
    match workload {
        Workload::Register => Suite {
            final_reads: (0..KEYS).map(Query::Register).collect(),
            ..suite::<RegisterGenerator>()
        },
        Workload::Set => Suite { final_reads: vec![Query::Set], ..suite::<SetGenerator>() },
        Workload::Bank => bank(),
        Workload::Claim => suite::<ClaimGenerator>(),
        Workload::Counter => Suite {
            final_reads: (0..KEYS).map(Query::Count).collect(),
            ..suite::<CounterGenerator>()
        },
        Workload::Append | Workload::Watch => Suite {
            final_reads: (0..KEYS).map(Query::List).collect(),
            ..suite::<AppendGenerator>()
        },
        Workload::Lock => suite::<LockGenerator>(),
        Workload::Txn => suite::<TransactionGenerator<true>>(),
        Workload::Wr => suite::<TransactionGenerator<false>>(),
        Workload::Lease => suite::<LeaseGenerator>(),
        Workload::Table => {
            Suite { final_reads: vec![Query::Rows(i64::MIN)], ..suite::<TableGenerator>() }
        }
    }
}

fn suite<G: Generator<Workbench> + Default + 'static>() -> Suite<Workbench> {
    Suite {
        setup: Vec::new(),
        generator: Arc::new(|| Box::new(G::default())),
        invariants: Vec::new(),
        final_reads: Vec::new(),
        is_user_machine: false,
    }
}

const KEYS: i64 = 3;

/// Returns a random value from a range large enough to make it unique in practice.
fn unique_value(rng: &mut SmallRng) -> i64 {
    rng.random_range(0..i64::MAX)
}

/// Tracks the last observed value of each register, so that compare-and-sets can succeed.
#[derive(Default)]
struct RegisterGenerator(BTreeMap<i64, Option<i64>>);

impl Generator<Workbench> for RegisterGenerator {
    fn next(&mut self, rng: &mut SmallRng) -> Op<Workbench> {
        let key = rng.random_range(0..KEYS);
        let to = unique_value(rng);
        match rng.random_range(0..10) {
            0..5 => Op::Read(Query::Register(key)),
            5..8 => Op::Write(Command::Write { key, value: to }),
            _ => {
                let from = self.0.get(&key).copied().flatten();
                Op::Write(Command::Cas { key, from, to })
            }
        }
    }

    fn observe(&mut self, op: &Op<Workbench>, result: &OpResult<Workbench>) {
        let seen = match (op, result) {
            (Op::Read(Query::Register(key)), OpResult::Answer(Answer::Register(current))) => {
                (*key, *current)
            }
            (Op::Write(Command::Write { key, value }), _) => (*key, Some(*value)),
            (Op::Write(Command::Cas { key, .. }), OpResult::Response(Response::Found(current))) => {
                (*key, *current)
            }
            (Op::Write(Command::Cas { key, to, .. }), _) => (*key, Some(*to)),
            _ => return,
        };
        self.0.insert(seen.0, seen.1);
    }
}

#[derive(Default)]
struct SetGenerator;

impl Generator<Workbench> for SetGenerator {
    fn next(&mut self, rng: &mut SmallRng) -> Op<Workbench> {
        match rng.random_range(0..3) {
            0 => Op::Read(Query::Set),
            _ => Op::Write(Command::Add(unique_value(rng))),
        }
    }
}

/// Claims names in sequence. All clients compete for the same names.
#[derive(Default)]
struct ClaimGenerator {
    name: i64,
}

impl Generator<Workbench> for ClaimGenerator {
    fn next(&mut self, rng: &mut SmallRng) -> Op<Workbench> {
        match rng.random_range(0..3) {
            0 => Op::Read(Query::Register(rng.random_range(0..=self.name))),
            _ => Op::Write(Command::Cas { key: self.name, from: None, to: unique_value(rng) }),
        }
    }

    fn observe(&mut self, op: &Op<Workbench>, _result: &OpResult<Workbench>) {
        if let Op::Write(_) = op {
            self.name += 1;
        }
    }
}

#[derive(Default)]
struct CounterGenerator;

impl Generator<Workbench> for CounterGenerator {
    fn next(&mut self, rng: &mut SmallRng) -> Op<Workbench> {
        let key = rng.random_range(0..KEYS);
        let by = rng.random_range(1..10);
        Op::Write(Command::Increment { key, by })
    }
}

#[derive(Default)]
struct AppendGenerator;

impl Generator<Workbench> for AppendGenerator {
    fn next(&mut self, rng: &mut SmallRng) -> Op<Workbench> {
        let key = rng.random_range(0..KEYS);
        match rng.random_range(0..2) {
            0 => Op::Read(Query::List(key)),
            _ => Op::Write(Command::Append { key, value: unique_value(rng) }),
        }
    }
}

/// Alternates between acquiring and releasing the lock. An acquisition with an unknown outcome is
/// also followed by a release.
#[derive(Default)]
struct LockGenerator {
    owner: Option<i64>,
}

pub(crate) const LOCK: i64 = 0;

impl Generator<Workbench> for LockGenerator {
    fn next(&mut self, rng: &mut SmallRng) -> Op<Workbench> {
        if rng.random_range(0..4) == 0 {
            return Op::Read(Query::Holder(LOCK));
        }
        match self.owner {
            Some(owner) => Op::Write(Command::Release { key: LOCK, owner }),
            None => {
                let owner = *self.owner.insert(unique_value(rng));
                Op::Write(Command::Acquire { key: LOCK, owner })
            }
        }
    }

    fn observe(&mut self, op: &Op<Workbench>, result: &OpResult<Workbench>) {
        match (op, result) {
            (Op::Write(Command::Acquire { .. }), OpResult::Response(Response::Done))
            | (Op::Read(_), _) => {}
            _ => self.owner = None,
        }
    }
}

/// Acquires a lease, and then renews it, releases it, or lets it expire.
#[derive(Default)]
struct LeaseGenerator {
    owner: Option<i64>,
}

impl Generator<Workbench> for LeaseGenerator {
    fn next(&mut self, rng: &mut SmallRng) -> Op<Workbench> {
        let ms = rng.random_range(1_500..4_000);
        match (rng.random_range(0..8), self.owner) {
            (0..2, _) => Op::Read(Query::Borrower(LOCK)),
            (2..4, Some(owner)) => Op::Write(Command::Borrow { key: LOCK, owner, ms }),
            (4, Some(owner)) => Op::Write(Command::GiveBack { key: LOCK, owner }),
            _ => {
                let owner = *self.owner.insert(unique_value(rng));
                Op::Write(Command::Borrow { key: LOCK, owner, ms })
            }
        }
    }
}

/// Inserts rows in bulk so that tables span several pages. Deletes one row or nearly all of them,
/// so that tables are also dropped and recreated.
#[derive(Default)]
struct TableGenerator;

impl Generator<Workbench> for TableGenerator {
    fn next(&mut self, rng: &mut SmallRng) -> Op<Workbench> {
        let key = rng.random_range(0..ROWS);
        match rng.random_range(0..10) {
            0..4 => Op::Read(Query::Row(key)),
            4 => Op::Read(Query::Rows(key)),
            5 => Op::Write(Command::Take { key, count: 1 }),
            6 => Op::Write(Command::Take { key: key / 30, count: 2 * ROWS }),
            _ => Op::Write(Command::Put {
                key,
                count: rng.random_range(1..ROWS),
                value: unique_value(rng),
            }),
        }
    }
}

const ROWS: i64 = 60;

const ACCOUNTS: u64 = 4;
const DEPOSIT: u64 = 100;

#[derive(Default)]
struct BankGenerator;

impl Generator<Workbench> for BankGenerator {
    fn next(&mut self, rng: &mut SmallRng) -> Op<Workbench> {
        let account = rng.random_range(0..ACCOUNTS);
        match rng.random_range(0..10) {
            0..3 => Op::Read(Query::Bank(bank::Query::Balance(account))),
            3 => Op::Read(Query::Bank(bank::Query::Total)),
            _ => Op::Write(Command::Bank(bank::Command::Pay {
                from: account,
                to: rng.random_range(0..ACCOUNTS),
                amount: rng.random_range(1..DEPOSIT),
            })),
        }
    }
}

fn bank() -> Suite<Workbench> {
    let total = |machine: &Workbench| match machine.bank() {
        bank if bank.total() == bank.accounts() * DEPOSIT => Ok(()),
        bank => {
            Err(format!("the balances of {} accounts add up to {}", bank.accounts(), bank.total()))
        }
    };
    Suite {
        setup: (0..ACCOUNTS)
            .map(|account| Command::Bank(bank::Command::Open { account, deposit: DEPOSIT }))
            .collect(),
        invariants: vec![("the total balance is conserved".to_owned(), Arc::new(total))],
        final_reads: (0..ACCOUNTS).map(|at| Query::Bank(bank::Query::Balance(at))).collect(),
        ..suite::<BankGenerator>()
    }
}
