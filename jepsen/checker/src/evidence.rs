//! The rules of evidence that hold for any model. The command adds those of the built-in models.

use crate::call::Call;
use crate::model::Model;

/// This many successful operations are enough, however many others failed.
pub(crate) const ENOUGH_SUCCESSES: usize = 100;
/// With fewer successes, at least one in this many operations must have succeeded.
const OPERATIONS_PER_SUCCESS_MAX: usize = 10;

/// The shortfall of a history in which no call [changes the initial state](changes_initial_state).
pub(crate) const UNCHANGED_STATE: &str = "no operation changed the state of the model";

/// Describes the shortfall if too few operations succeeded.
pub(crate) fn too_few_successes(successes: usize, operations: usize) -> Option<String> {
    if successes == 0 {
        Some("no operation succeeded".to_owned())
    } else if successes < ENOUGH_SUCCESSES && successes * OPERATIONS_PER_SUCCESS_MAX < operations {
        Some(format!("only {successes} of {operations} operations succeeded"))
    } else {
        None
    }
}

/// Whether `call` leaves the `initial` state, or is possible only in another one.
pub(crate) fn changes_initial_state<M: Model>(
    model: &M,
    initial: &M::State,
    call: &Call<M::Input, M::Output>,
) -> bool {
    model.step(initial, &call.input, call.answer()).as_ref() != Some(initial)
}
