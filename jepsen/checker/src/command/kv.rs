//! Chooses between string and register semantics for `--model kv`.
//!
//! A history with appends uses strings, as in MIT's 6.5840 labs and Porcupine's examples. Any other
//! history uses registers, which are faster to check and support `--follow`.

use super::offline::{ModelConfig, ModelName};
use crate::OpError;
use crate::history::{Operation, Outcome, Value};
use crate::model::{Action, Keyed, Text};

/// Returns the string model if the history has appends. Otherwise, sets the initial register value
/// in `config` to `""` if the history appears to return that for a missing key.
///
/// # Errors
/// Fails if the string model is needed, but register-only options were given.
pub(super) fn select_string_model(
    config: &mut ModelConfig,
    operations: &[Operation],
) -> Result<Option<Keyed<Text>>, OpError> {
    if config.name != ModelName::Kv {
        return Ok(None);
    }

    if let Some(append) = operations.iter().find(|operation| operation.f == "append") {
        if [Value::from(""), Value::Nil].contains(&config.initial) && !config.nil_unknown {
            return Ok(Some(Keyed::of("kv", Text::new())));
        }
        let reason = "--initial and --nil-unknown cannot be used with `append` operations, \
                      because every key starts empty";
        return Err(OpError { index: append.index, reason: reason.to_owned() });
    }

    let reads_empty_string = |operation: &Operation| {
        operation.f == "get"
            && matches!(strip_key(&operation.value), Value::Text(text) if text.is_empty())
    };
    // A history that both stores and reads nil distinguishes it from the empty string.
    let uses_nil = |operation: &Operation| {
        let argument = strip_key(&operation.input);
        let has_nil =
            argument.as_pair().is_some_and(|(from, to)| [from, to].contains(&&Value::Nil));
        !matches!(&*operation.f, "get" | "read" | "r") && (has_nil || *argument == Value::Nil)
    };
    let reads_nil = |operation: &Operation| {
        operation.f == "get"
            && operation.outcome == Outcome::Ok
            && *strip_key(&operation.value) == Value::Nil
    };

    if config.initial == Value::Nil
        && operations.iter().any(reads_empty_string)
        && !(operations.iter().any(uses_nil) && operations.iter().any(reads_nil))
    {
        config.initial = Value::from("");
    }
    Ok(None)
}

/// Whether the history has no delete, and no compare-and-set with a boolean result.
pub(super) fn is_plain_register(config: &ModelConfig, operations: &[Operation]) -> bool {
    !operations.iter().any(|operation| {
        let action = Action::of(operation);
        action.is_delete()
            || action.f == "cas" && config.action(operation).condition_held().is_some()
    })
}

fn strip_key(value: &Value) -> &Value {
    value.as_pair().map_or(value, |(_, value)| value)
}
