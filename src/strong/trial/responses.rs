//! Detects a nondeterministic `apply`, by comparing each response with the one from the trial.
//!
//! The caller of a command whose responses differ gets an error instead. The command has been
//! applied, and its session or idempotency key keeps the real response.
//!
//! # Why a correct program never sees that error
//!
//! A replica that loads a snapshot and applies the log after it must compute the same responses as
//! one that never restarted. Responses are compared only while the copy is such a replica:
//!
//! - It was checked to be exact when it was made. A large state is not checked, and so not compared.
//!   The rows of a table may be in memory on one side and on disk on the other, as on any two nodes.
//! - This entry and every earlier one on the copy were committed with the IDs that they were tried
//!   with. Timestamps, version changes and sessions are all part of those entries, so both sides
//!   have fired the same timers, and a duplicate gets a response that both have computed or copied.
//! - No entry on the copy was tried while timers were paused, when a trial's `At` differs.
//!
//! Equal values can still be encoded differently, but only in order, as a hash set is. So responses
//! are compared [regardless of order](unordered). That holds for a set of any crate,
//! even inside a string, and runs none of the application's code. Floats are compared by their
//! bits, which the same machine code has computed, so a NaN equals itself. An error in place of a
//! response is never compared.
//!
//! # Limits
//!
//! The check misses a difference that never shows in a response, or shows only in order. The
//! [state hashes](crate::state_checks::state_hash) find those that reach the state.

use std::{collections::BTreeMap, sync::Arc};

use super::{state_copy::Prediction, stuck_trials::Method, unordered};
use crate::{
    command::applier::Outcome,
    encoding::payload::is_error_placeholder,
    runtime::Runtime,
    schema::app_schema::AppSchema,
    strong::{
        backpressure::proposal_queue::{BatchResult, InflightBatch},
        context::NodeContext,
    },
    why::warnings::{WarningKind, Warnings},
};

const CAUSES: &str = "This or an earlier command is nondeterministic, so the nodes' states may \
    diverge. Look for iteration over a `HashMap` or `HashSet`, the system clock, random numbers, \
    global variables and `#[serde(skip)]` fields. See docs/service.md#keep-it-deterministic";

/// What a trial expects of its entry's result.
pub(crate) struct Expectation<R: Runtime> {
    prediction: Prediction,
    /// The outcomes on the copy, or none if they must not be compared.
    outcomes: Vec<Outcome>,
    app_schema: fn() -> &'static AppSchema,
    warnings: Arc<Warnings<R>>,
}

impl<R: Runtime> Expectation<R> {
    pub(super) fn new(
        ctx: &NodeContext<R>,
        prediction: Prediction,
        outcomes: Vec<Outcome>,
    ) -> Self {
        let warnings = ctx.warnings.clone();
        Self { prediction, outcomes, app_schema: ctx.machine.app_schema, warnings }
    }

    pub(super) fn prediction(&self) -> &Prediction {
        &self.prediction
    }

    /// Invalidates the copy unless `result` is as expected, and withholds the responses that differ.
    pub(crate) fn verify(self, entry: &InflightBatch, result: &mut BatchResult) {
        let is_in_place = self.prediction.verify(result);
        let Ok((_, outcomes)) = result else { return };
        if !is_in_place || self.outcomes.is_empty() || self.outcomes == *outcomes {
            return;
        }

        let mut reasons = BTreeMap::new();
        for (offset, command) in entry.commands() {
            if let (Some(tried), Some(real)) = (self.outcomes.get(offset), outcomes.get_mut(offset))
                && differ(tried, real)
            {
                let method = (self.app_schema)().command.variant_of(command);
                let reason = reasons.entry(method).or_insert_with(|| self.report(method));
                *real = Outcome::Withheld(reason.clone());
                self.prediction.invalidate();
            }
        }
    }

    /// Raises the warning, and returns the reason for the caller.
    fn report(&self, method: Method) -> String {
        let reason = format!(
            "`{}` gave different responses when the leader ran it on two copies of the state. \
             {CAUSES}",
            method.unwrap_or("apply")
        );
        self.warnings.raise(WarningKind::ResponsesDiffer(method), reason.clone());
        reason
    }
}

/// Whether both outcomes are responses, and differ in more than order.
fn differ(tried: &Outcome, real: &Outcome) -> bool {
    let (Outcome::Response(tried), Outcome::Response(real)) = (tried, real) else { return false };
    if tried == real || is_error_placeholder(tried) || is_error_placeholder(real) {
        return false;
    }
    unordered::differ(tried, real)
}

#[cfg(test)]
mod tests {
    use serde::{Serialize, de::DeserializeOwned};

    use super::*;
    use crate::encoding::payload::{self, Encoding, SKIPPED_RESPONSE};

    #[test]
    fn responses_differ_only_in_more_than_order() {
        fn differs<T: Serialize + DeserializeOwned>(values: [T; 2]) -> [bool; 2] {
            let [tried, real] = values;
            [Encoding::MessagePack, Encoding::Bincode].map(|encoding| {
                let outcome = |value| Outcome::Response(payload::write(value, encoding).unwrap());
                differ(&outcome(&tried), &outcome(&real))
            })
        }

        assert_eq!(differs([Some(1), Some(2)]), [true; 2]);
        assert_eq!(differs([vec![1, 1, 2], vec![1, 2, 2]]), [true; 2]);
        assert_eq!(differs([vec![1, 70_000, 300], vec![300, 1, 70_000]]), [false; 2]);
        assert_eq!(differs(["red,green", "green,red"].map(String::from)), [false; 2]);
        assert_eq!(differs([f64::NAN, f64::NAN]), [false; 2]);
    }

    #[test]
    fn an_outcome_without_a_response_is_not_compared() {
        let tried = Outcome::Response(vec![1].into());
        for real in [Outcome::NoResult, Outcome::Response(SKIPPED_RESPONSE.into())] {
            assert!(!differ(&tried, &real), "{real:?}");
        }
    }
}
