//! Chooses the semantics of `--model kv` from what the history contains.
//!
//! A history with appends uses strings, as in MIT's 6.5840 labs and Porcupine's examples. Any other
//! history uses registers, which are faster to check and support `--follow`.
//!
//! A missing key may read as `""` or nil. But a history that both writes `""` and reads nil tells
//! the two apart, and then only nil means that the key is missing.

use super::existence::Existence;
use super::offline::{ModelConfig, ModelVisitor};
use crate::OpError;
use crate::history::{Operation, Outcome, Value};
use crate::model::{Action, KeyValue, Keyed, Register, Text};

/// How a history uses `""` and nil.
#[derive(Default)]
struct EmptyValues {
    /// Whether an update has the argument `""`, whatever its outcome.
    offers_empty: bool,
    /// Whether such an update may have taken effect.
    writes_empty: bool,
    reads_empty: bool,
    reads_nil: bool,
    /// Whether the result of a `cas` depends on whether a key is missing or holds `""`.
    tests_existence: bool,
}

impl EmptyValues {
    fn of(config: &ModelConfig, operations: &[Operation]) -> Self {
        let is_empty =
            |value: &Value| matches!(value.untagged(), Value::Text(text) if text.is_empty());
        let mut found = Self::default();
        for operation in operations {
            let action = config.action(operation);
            let is_refused = action.f == "cas" && action.condition_held() == Some(false);
            let may_write = action.outcome != Outcome::Fail && !is_refused;
            match (action.f, action.input.as_pair()) {
                ("get" | "read" | "r", _) if action.outcome == Outcome::Ok => {
                    found.reads_empty |= is_empty(action.value);
                    found.reads_nil |= *action.value == Value::Nil && !config.nil_unknown;
                }
                ("put" | "write" | "w" | "append", _) => {
                    found.offers_empty |= is_empty(action.input);
                    found.writes_empty |= may_write && is_empty(action.input);
                }
                ("cas", Some((expected, new))) => {
                    found.offers_empty |= is_empty(new);
                    found.writes_empty |= may_write && is_empty(new);
                    found.tests_existence |=
                        *expected == Value::Nil || is_refused && is_empty(expected);
                }
                _ => {}
            }
        }
        found
    }
}

/// Passes the model for `operations` to `visitor`.
///
/// # Errors
/// Fails if the history has appends, but register-only options were given.
pub(super) fn with_model<V: ModelVisitor>(
    mut config: ModelConfig,
    operations: &[Operation],
    visitor: V,
) -> Result<V::Result, OpError> {
    let values = EmptyValues::of(&config, operations);
    let tells_apart = values.writes_empty && values.reads_nil;

    if let Some(append) = operations.iter().find(|operation| operation.f == "append") {
        if ![Value::from(""), Value::Nil].contains(&config.initial) || config.nil_unknown {
            let reason = "--initial and --nil-unknown cannot be used with `append` operations, \
                          because every key starts empty";
            return Err(OpError { index: append.index, reason: reason.to_owned() });
        }
        if tells_apart && config.initial == Value::Nil {
            return Ok(visitor.visit(Keyed::of("kv", Existence::shown_by_reads(Text::new()))));
        }
        return Ok(visitor.visit(Keyed::of("kv", Text::new())));
    }

    if config.initial == Value::Nil && values.reads_empty && !tells_apart {
        config.initial = Value::from("");
        // A read cannot tell a stored `""` from a missing key, but a `cas` can.
        if values.offers_empty && values.tests_existence {
            let register = Register::with_cas().with_initial(&config.initial);
            let register = if config.nil_unknown { register.with_nil_unknown() } else { register };
            let key = Existence::hidden_from_reads(KeyValue::new(register));
            return Ok(visitor.visit(Keyed::of("kv", key)));
        }
    }
    Ok(config.with_model(visitor))
}

/// Whether the history has no delete, and no compare-and-set with a boolean result.
pub(super) fn is_plain_register(config: &ModelConfig, operations: &[Operation]) -> bool {
    !operations.iter().any(|operation| {
        let action = Action::of(operation);
        action.is_delete()
            || action.f == "cas" && config.action(operation).condition_held().is_some()
    })
}
