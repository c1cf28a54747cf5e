//! Converts the version fields of a history to the `[version value]` pairs of `versioned-kv`.
//!
//! `version` is the version that a read returned, or the one on which an update is conditional.
//! `new_version` is the version that an update returned. The parsers treat both as unknown fields,
//! so they mean nothing to any other model.

use std::mem::take;

use super::offline::ModelName;
use crate::collection::Map;
use crate::history::{
    EventType, History, InputError, Operation, Outcome, SmolStr, Value, matches_name,
};

const VERSION: &str = "version";
const NEW_VERSION: &str = "newversion";

/// Returns a hint if the check skipped a field that may hold versions.
pub(super) fn skipped_note(model: ModelName, unknown_fields: &[SmolStr]) -> Option<String> {
    let field = unknown_fields.iter().find(|name| name.to_lowercase().contains(VERSION))?;
    let advice = match model {
        ModelName::Register | ModelName::CasRegister | ModelName::Kv => "use --model versioned-kv",
        ModelName::VersionedKv => "rename it to `version` or `new_version`",
        _ => return None,
    };
    Some(format!("`{field}` was not checked: if it counts the writes of a key, {advice}"))
}

fn is_version_field(name: &str) -> bool {
    matches_name(name, VERSION) || matches_name(name, NEW_VERSION)
}

/// Pairs the values of `operations` with their versions, if `history` has version fields.
pub(super) fn attach(
    history: &mut History,
    operations: &mut [Operation],
) -> Result<(), InputError> {
    if !history.others.iter().any(|name| is_version_field(name)) {
        return Ok(());
    }
    history.others.retain(|name| !is_version_field(name));
    if history.others.is_empty() {
        history.skipped.unknown_keys = 0;
    }

    let versions = collect(history);
    for operation in operations {
        attach_to(operation, &versions[operation.index])
            .map_err(|reason| history.error_at(operation.index, reason))?;
    }
    Ok(())
}

/// The version fields of one operation.
#[derive(Clone, Copy, Default)]
struct Versions<'a> {
    invoked: Option<&'a Value>,
    completed: Option<&'a Value>,
    new: Option<&'a Value>,
}

/// Returns the version fields of each operation, by the position of its invocation.
fn collect(history: &History) -> Vec<Versions<'_>> {
    let mut versions = vec![Versions::default(); history.events.len()];
    let mut invocations = Map::default();
    for (position, event) in history.events.iter().enumerate() {
        let fields = history.fields(position);
        let field = |wanted| {
            let (_, value) = fields.iter().find(|(name, _)| matches_name(name, wanted))?;
            (*value != Value::Nil).then_some(value)
        };

        if event.event_type == EventType::Invoke {
            invocations.insert(event.process, position);
            versions[position].invoked = field(VERSION);
        } else if let Some(invocation) = invocations.remove(&event.process) {
            versions[invocation].completed = field(VERSION);
            versions[invocation].new = field(NEW_VERSION);
        }
    }
    versions
}

fn attach_to(operation: &mut Operation, versions: &Versions<'_>) -> Result<(), String> {
    let Versions { invoked, completed, new } = *versions;
    let is_ok = operation.outcome == Outcome::Ok;
    let is_read = matches!(&*operation.f, "get" | "read" | "r");
    let expected = if is_read { None } else { invoked.or(completed) };
    let returned = if is_read { completed } else { new };
    if let (Some(expected), Some(completed)) = (expected, completed)
        && is_ok
        && expected != completed
    {
        return Err(format!(
            "the update was invoked with version {expected} and completed with version \
             {completed}: `version` is its condition, so record a returned version as `new_version`"
        ));
    }

    // The completion of an update may omit the key.
    if let (Some((key, _)), None) = (operation.input.as_pair(), operation.value.as_pair())
        && !is_read
    {
        operation.value = Value::pair(key.clone(), take(&mut operation.value));
    }
    pair_with(&mut operation.input, expected);
    pair_with(&mut operation.value, if is_ok { returned } else { expected });
    Ok(())
}

/// Turns `[key value]` into `[key [version value]]`. The model rejects any other shape.
fn pair_with(keyed: &mut Value, version: Option<&Value>) {
    match keyed {
        Value::Tagged(_, inner) => pair_with(inner, version),
        Value::Vector(items) | Value::List(items) if items.len() == 2 => {
            items[1] = Value::pair(version.cloned().unwrap_or_default(), take(&mut items[1]));
        }
        _ => {}
    }
}
