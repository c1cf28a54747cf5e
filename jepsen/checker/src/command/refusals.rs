//! Tells the user whether refusals were checked. A refusal that is recorded in another way is
//! ignored, which a valid verdict would not reveal.

use super::offline::{ModelConfig, ModelName};
use crate::history::{FieldKind, Operation, Outcome, SmolStr, matches_name};
use crate::plural::counted;

/// Counts the refusals or, if there are none, points out errors that may be refusals.
pub(super) fn count_note(model: &ModelConfig, operations: &[Operation]) -> Option<String> {
    if !model.name.checks_refusals() {
        return None;
    }
    let conditional = operations.iter().filter(|operation| model.is_conditional(operation));
    let count = conditional.clone().filter(|update| model.is_refusal(update)).count();
    if count > 0 {
        return Some(format!("the `ok` operations include {}", counted(count, "refusal")));
    }

    let mut unknown = conditional.filter(|update| update.outcome == Outcome::Info);
    let error = unknown.find_map(Operation::error)?;
    Some(format!(
        "no refusal was checked: if an error such as `{error:.80}` means that a condition did not \
         hold, record the update as `ok` with the result `false`"
    ))
}

/// Points out a skipped field that may mark refusals.
pub(super) fn skipped_note(model: ModelName, unknown_fields: &[SmolStr]) -> Option<String> {
    if !model.checks_refusals() {
        return None;
    }
    let field = unknown_fields.iter().find(|field| {
        FieldKind::of(field) == Some(FieldKind::Flag)
            || ["result", "output"].iter().any(|name| matches_name(field, name))
    })?;
    Some(format!(
        "`{field}` was not checked: if it marks a refused update, put `false` in the completion's \
         `value`"
    ))
}
