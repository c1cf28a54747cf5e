//! Integration tests of the checker library, and their shared helpers.
//!
//! - `budgets`: time and memory limits.
//! - `checkers`: detection of injected violations.
//! - `dead_ends`: the operation that no order gets past.
//! - `differential`: comparison with a brute-force oracle.
//! - `formats`: history file formats.
//! - `junit`: XML reports for CI systems.
//! - `long_histories`: running time on long histories.
//! - `transactions`: transactional anomalies in simulated databases.
//! - `streams`: incremental checking.
//! - `strings`: strings with get, put and append.
//! - `explanations`: explanations of violations.
//!
//! Set `SIXBELLS_LONG=1` to check many more random histories.

#[cfg(test)]
mod budgets;
#[cfg(test)]
mod checkers;
#[cfg(test)]
mod dead_ends;
#[cfg(test)]
mod differential;
mod explanations;
#[cfg(test)]
mod formats;
#[cfg(test)]
mod junit;
#[cfg(test)]
mod long_histories;
#[cfg(test)]
mod streams;
#[cfg(test)]
mod strings;
#[cfg(test)]
mod transactions;

use std::time::Duration;

use sixbells_checker::Verdict;
use sixbells_checker::budget::Budget;
use sixbells_checker::history::{Clock, Operation, Outcome, Value};
use sixbells_checker::linearizable::check_operations;
use sixbells_checker::model::HistoryModel;

/// A generated operation. `point` is its linearization point.
pub(crate) struct ScheduledOp {
    pub(crate) process: u64,
    pub(crate) invoked: u64,
    pub(crate) point: u64,
    pub(crate) returned: u64,
    pub(crate) op: RegisterOp,
}

/// A register operation. `None` stands for nil.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RegisterOp {
    Read(Option<i64>),
    Write(Option<i64>),
    Cas(Option<i64>, Option<i64>),
}

/// Chooses the number of random histories: the second argument if `SIXBELLS_LONG=1`, otherwise the
/// first.
pub(crate) fn case_count(default_cases: u64, long_cases: u64) -> u64 {
    match std::env::var("SIXBELLS_LONG") {
        Ok(long) if long == "1" => long_cases,
        _ => default_cases,
    }
}

pub(crate) fn budget() -> Budget {
    Budget::new(Duration::from_mins(1), 1 << 30)
}

pub(crate) fn operation(
    process: u64,
    f: &str,
    value: Value,
    invoked: u64,
    returned: Option<u64>,
) -> Operation {
    Operation {
        index: 0,
        process,
        f: f.into(),
        input: value.clone(),
        value,
        invoked,
        returned,
        outcome: if returned.is_some() { Outcome::Ok } else { Outcome::Info },
        log_index: None,
        details: None,
    }
}

pub(crate) fn verdict(mut model: impl HistoryModel, operations: &[Operation]) -> Verdict {
    let found = check_operations(&mut model, operations, Clock::Nanoseconds, &[], &mut budget());
    found.expect("the model supports these operations").into()
}
