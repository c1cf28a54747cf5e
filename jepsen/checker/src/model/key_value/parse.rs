//! Parses the operations of a [`KeyValue`]. Its register parses and interns the values.

use super::{Change, KeyValue, KeyValueInput, KeyValueOutput, Pattern, Request};
use crate::history::{Outcome, Value};
use crate::model::{Action, HistoryModel, Model, Read, RegisterInput};

impl HistoryModel for KeyValue {
    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        let (expected_version, input) = self.split_version(action.input)?;
        let (version, value) = self.split_version(action.value)?;
        let mut action = Action { input, value, ..*action };

        let is_conditional = action.f == "cas" || expected_version.is_some();
        let held = action.condition_held();
        if held == Some(true) || held == Some(false) && is_conditional {
            action.value = &Value::Nil;
        }

        let writes_nil = *input.as_pair().map_or(input, |(_, new)| new) == Value::Nil;
        let (expected, change) = if action.is_delete() {
            action.check_delete()?;
            (None, Change::Delete)
        } else {
            match self.register.read(&action)? {
                (RegisterInput::Write(new), _) => (None, Change::Put(new)),
                (RegisterInput::Cas(expected, new), _)
                    if writes_nil && new == self.initial_value() =>
                {
                    (Some(expected), Change::Delete)
                }
                (RegisterInput::Cas(expected, new), _) => (Some(expected), Change::Put(new)),
                (RegisterInput::Read, mut seen) => {
                    // Go clients return the empty string for a missing key.
                    if version == Some(0) && *value == Value::from("") {
                        seen = Some(self.initial_value());
                    }
                    let output = output(&action, Pattern { value: seen, version });
                    return Ok((KeyValueInput(Request::Get), output));
                }
            }
        };
        self.has_deletes |= change == Change::Delete || writes_nil;

        let condition = Pattern { value: expected, version: expected_version };
        if held == Some(false) {
            self.has_refusals = true;
            let expects_missing = input.as_pair().is_some_and(|(old, _)| *old == Value::Nil);
            let request = Request::Refused { condition, change, expects_missing };
            return Ok((KeyValueInput(request), None));
        }

        self.stores_initial |= !writes_nil && change == Change::Put(self.initial_value());
        let output = output(&action, Pattern { value: None, version });
        Ok((KeyValueInput(Request::Update { condition, change }), output))
    }
}

impl KeyValue {
    pub(crate) fn parse_version(version: &Value) -> Option<u64> {
        match version {
            Value::Int(version) => u64::try_from(*version).ok(),
            // Protobuf writes 64-bit integers to JSON as strings.
            Value::Text(version) => version.parse().ok(),
            _ => None,
        }
    }

    fn split_version<'a>(&self, value: &'a Value) -> Result<(Option<u64>, &'a Value), String> {
        if !self.is_versioned || matches!(value, Value::Nil | Value::Bool(_)) {
            return Ok((None, value));
        }
        match value.as_pair() {
            Some((Value::Nil, value)) => Ok((None, value)),
            Some((version, value)) => match Self::parse_version(version) {
                Some(version) => Ok((Some(version), value)),
                None => Err(format!(
                    "version {version} is not a non-negative integer: for an opaque version such \
                     as an ETag, use `cas` in the model `kv`"
                )),
            },
            None => Err(format!(
                "the value {value} has no version: record versions in a `version` field, or write \
                 values as [version value]"
            )),
        }
    }
}

fn output(action: &Action<'_>, returned: Pattern) -> Option<KeyValueOutput> {
    (action.outcome == Outcome::Ok).then_some(KeyValueOutput(returned))
}
