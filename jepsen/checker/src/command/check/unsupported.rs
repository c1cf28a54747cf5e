//! Handles histories that parse, but that the chosen model or consistency level cannot check.
//!
//! A check that depends on real-time order must never pass a history that has none. Each message
//! tells the user what to do instead.

use crate::command::offline::ModelName;
use crate::history::{Clock, Operation};
use crate::transactions::{Level, Order};
use crate::{OpError, Verdict};

/// The report note for transactions without real-time order.
pub(super) const UNTIMED_NOTE: &str =
    "the transactions have no start or end times, so only the order within a process is known";

const BANK_WORKLOAD_HINT: &str = "this is Jepsen's bank workload, which has no built-in model: record each \
                    transfer as a transaction with its reads and writes, or pass a custom \
                    model with --model-command";

/// Whether `operation` is a transaction without start and end times, which the parser sets to 0.
pub(super) fn is_untimed(clock: Clock, operation: &Operation) -> bool {
    let is_at_zero = operation.invoked == 0 && operation.returned.is_none_or(|time| time == 0);
    clock == Clock::Nanoseconds && is_at_zero && operation.f == "txn"
}

/// Rejects histories that the linearizability model `model` cannot check.
pub(super) fn check_supported(
    model: ModelName,
    clock: Clock,
    operations: &[Operation],
) -> Result<(), OpError> {
    let Some(first) = operations.first() else { return Ok(()) };
    let transfer = operations.iter().find(|operation| {
        operation.f == "transfer" && operation.input.to_string().contains("amount")
    });
    let (index, reason) = match transfer {
        Some(transfer) if model != ModelName::Custom => (transfer.index, BANK_WORKLOAD_HINT),
        _ if operations.iter().all(|operation| is_untimed(clock, operation)) => (
            first.index,
            "this model needs real-time order, but the transactions have no start or end times: \
             use --model list-append or --model rw-register",
        ),
        _ => return Ok(()),
    };
    Err(OpError { index, reason: reason.to_owned() })
}

/// Returns the default consistency level for transactions without real-time order.
pub(super) fn default_untimed_level() -> Level {
    "serializable".parse().unwrap_or(Level::STRICT)
}

/// Downgrades a valid verdict to unknown if `level` needs the missing real-time order.
pub(super) fn untimed_verdict(verdict: Verdict, level: Level) -> Verdict {
    match verdict {
        Verdict::Valid { .. } if level.order() == Order::RealTime => Verdict::Unknown {
            why: format!(
                "{} needs real-time order: record an invocation for each transaction, or pass \
                 --consistency serializable",
                level.name()
            ),
        },
        verdict => verdict,
    }
}
