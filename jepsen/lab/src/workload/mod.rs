//! The built-in workloads, which run against the `Workbench` state machine.
//!
//! Each [`Workload`] provides a [`Suite`] for simulation and a [`Script`] for real processes. A
//! script also defines how operations are recorded in the history and how the history is checked.
//! Most scripts wrap the suite in [`SuiteScript`]; registers, sets, leases and transactions have
//! dedicated checkers.

mod generators;
mod history_format;
mod lease;
mod register;
mod script;
mod set;
mod suite_script;
mod transactions;

use std::{fmt, sync::Arc};

use clap::ValueEnum;
pub(crate) use generators::LOCK;
pub use lease::Leases;
pub(crate) use lease::check_exclusive;
pub use register::Registers;
pub use script::{Action, Evidence, Generator, Reply, Request, Script, failed};
use serde::{Deserialize, Serialize};
pub use set::Elements;
use sixbells::Mode;
use sixbells_jepsen::generator::Suite;
use sixbells_test::generator::{RegisterWorkload, SetWorkload};
pub use transactions::Transactions;

use self::script::unexpected_reply;
pub use self::suite_script::SuiteScript;
use crate::machine::Workbench;

/// A built-in client workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Workload {
    /// Read, write and compare-and-set registers. Each register must be linearizable.
    Register,
    /// Add unique elements to a set. No acknowledged element may be lost.
    Set,
    /// Transfer money between accounts. No confirmed payment may be revoked.
    Bank,
    /// Claim unique names. Only the first claim of each name may succeed.
    Claim,
    /// Increment counters and read them only at the end. The final sums must be correct.
    Counter,
    /// Append to lists. All clients must observe the same order.
    Append,
    /// Acquire and release a lock. At most one client may hold it at a time.
    Lock,
    /// Acquire leases, which must be exclusive and must expire. Strong mode only.
    Lease,
    /// Read and append to lists in transactions, which must be strictly serializable.
    Txn,
    /// Read and write registers in transactions, which must be strictly serializable.
    Wr,
    /// Append to lists while a client follows the change feed, which must have no gaps. Strong mode
    /// only.
    Watch,
    /// Insert and delete rows in on-disk tables, which must be linearizable. Strong mode only.
    Table,
}

impl Workload {
    /// Picks a workload round-robin by seed, among those that `mode` supports.
    pub fn of_seed_in(mode: Mode, seed: u64) -> Self {
        let all: Vec<_> = Self::value_variants().iter().filter(|w| w.is_for(mode)).collect();
        let count = all.len() as u64;
        let at = usize::try_from(seed % count).unwrap_or(0);
        *all[at]
    }

    /// Whether `mode` supports this workload. Only strong mode has timers, change feeds and on-disk
    /// tables.
    pub fn is_for(self, mode: Mode) -> bool {
        !matches!(self, Workload::Lease | Workload::Watch | Workload::Table) || mode == Mode::Strong
    }

    /// Returns the workload's name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Workload::Register => "register",
            Workload::Set => "set",
            Workload::Bank => "bank",
            Workload::Claim => "claim",
            Workload::Counter => "counter",
            Workload::Append => "append",
            Workload::Lock => "lock",
            Workload::Lease => "lease",
            Workload::Watch => "watch",
            Workload::Txn => "txn",
            Workload::Wr => "wr",
            Workload::Table => "table",
        }
    }

    /// Whether the commands produce the same state and responses in any order, and clients read
    /// only at the end. Such a workload cannot distinguish eventual mode from strong mode.
    pub fn commutes(self) -> bool {
        self == Workload::Counter
    }

    /// Returns the workload's generator, invariants and final reads.
    pub fn suite(self) -> Suite<Workbench> {
        generators::for_workload(self)
    }

    /// Returns the script that runs and checks this workload on real processes, with `concurrency`
    /// workers.
    pub fn script(self, seed: u64, concurrency: u64) -> Arc<dyn Script> {
        match self {
            Workload::Register => Arc::new(Registers(RegisterWorkload::new(seed, concurrency))),
            Workload::Set => Arc::new(Elements(SetWorkload::new(seed, concurrency))),
            Workload::Lease => Arc::new(Leases(SuiteScript { workload: self, seed })),
            Workload::Txn | Workload::Wr => {
                Arc::new(Transactions(SuiteScript { workload: self, seed }))
            }
            workload => Arc::new(SuiteScript { workload, seed }),
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
