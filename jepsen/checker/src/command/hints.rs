//! Points out recording mistakes that can make a correct system look invalid.
//!
//! A model never sees failed operations or unknown fields, so its explanation cannot mention them.
//! These hints are appended to the explanation or to an input error, and never change the verdict.

use std::collections::BTreeSet;

use super::evidence::Access;
use super::offline::{ModelConfig, ModelName};
use super::versions;
use crate::abbreviate::{PHRASE_CHARS_MAX, VALUE_CHARS_MAX, abbreviate};
use crate::history::{Clock, FieldKind, Operation, Outcome, SmolStr, Value, matches_name};
use crate::model::AddAndGetCounter;
use crate::report::Check;
use crate::time_format::format_time;
use crate::{OpError, Verdict};

/// The maximum number of conflicting operations to examine. Each costs a pass over the history.
const EXAMINED_MAX: usize = 8;

/// The maximum number of unknown fields to list by name.
const LISTED_FIELDS_MAX: usize = 8;

/// Field names that suggest a key, in addition to those that contain "key".
const KEY_NAMES: [&str; 10] =
    ["k", "id", "name", "path", "register", "reg", "object", "item", "row", "account"];

/// Strings that suggest an outcome wherever they occur in a field name.
const OUTCOME_STEMS: [&str; 13] = [
    "error",
    "exception",
    "timeout",
    "timedout",
    "status",
    "outcome",
    "fail",
    "success",
    "abort",
    "cancel",
    "indeterminate",
    "uncertain",
    "ambiguous",
];

/// Strings that suggest an outcome only as whole words, because they also occur in other words.
const OUTCOME_WORDS: [&str; 8] = ["err", "errno", "errcode", "exc", "ok", "code", "rc", "result"];

const HIGH_VERSION_HINT: &str = "the version exceeds the number of recorded writes to the key. \
    On an update, `version` is the condition, and `new_version` is the result. If your versions \
    are store-wide revisions, survive deletes or do not start at 0, use --model kv";

/// The parts of a history that hints are based on.
pub(super) struct Hints<'a> {
    pub(super) model: &'a ModelConfig,
    pub(super) clock: Clock,
    pub(super) operations: &'a [Operation],
    pub(super) unknown_fields: &'a [SmolStr],
}

impl Hints<'_> {
    /// Appends the hints that apply to each violation in `checks`.
    pub(super) fn add_to(&self, checks: &mut [Check]) {
        // The set check may not identify any operations, so use those of the linearizability check.
        let Some(Verdict::Invalid { explanation }) = checks.last().map(|check| &check.verdict)
        else {
            return;
        };
        let culprits = explanation.culprits.iter().rev().take(EXAMINED_MAX);
        let hint = culprits
            .filter_map(|index| self.operations.iter().find(|other| other.index == *index))
            .filter(|culprit| culprit.outcome == Outcome::Ok)
            .find_map(|culprit| match self.model.name {
                ModelName::Counter => {
                    self.counter_hint(culprit).or_else(|| self.initial_hint(culprit))
                }
                ModelName::Custom => None,
                name if name.checks_refusals() => self
                    .value_hint(culprit)
                    .or_else(|| self.retry_hint(culprit))
                    .or_else(|| self.failed_delete_hint(culprit))
                    .or_else(|| self.version_hint(culprit))
                    .or_else(|| self.initial_hint(culprit)),
                _ => self.value_hint(culprit).or_else(|| self.initial_hint(culprit)),
            });
        let hint = hint.map(|hint| abbreviate(hint, PHRASE_CHARS_MAX));
        let key_hint = self.key_hint().or_else(|| self.lock_name_hint());
        let hints = [hint, key_hint, self.skipped_result_hint(), outcome_hint(self.unknown_fields)];
        for check in checks {
            append_ignored_fields(check, self.unknown_fields);
            for hint in hints.iter().flatten() {
                append(check, hint);
            }
        }
    }

    /// Appends a hint to an error about an operation that the model could not parse.
    pub(super) fn add_to_error(&self, mut error: OpError) -> OpError {
        let operation = self.operations.iter().find(|operation| operation.index == error.index);
        if let Some(hint) = operation.and_then(|operation| {
            self.notation_hint(operation).or_else(|| self.result_hint(operation))
        }) {
            error.reason += &format!(". Hint: {hint}");
        }
        error
    }

    /// Says how to check an update that returns something other than its argument.
    fn result_hint(&self, operation: &Operation) -> Option<String> {
        let action = self.model.action(operation);
        if Access::of(operation) != Access::Write || action.argument().is_ok() {
            return None;
        }
        let advice = if action.condition_held() == Some(false) {
            "if it had no effect, set its type to `fail`"
        } else if self.has_registers() && matches!(action.f, "write" | "w" | "put") {
            "if it returned the previous value, record it as a `cas` of [previous, new], for the \
             model `cas-register` or `kv`"
        } else {
            "this model does not check such a result, so omit it"
        };
        Some(format!("{advice}; to check the result as it is, use --model-command"))
    }

    fn has_registers(&self) -> bool {
        self.model.name == ModelName::Register || self.model.name.checks_refusals()
    }

    /// Suggests an initial value if `observer` saw one that no other operation explains.
    fn initial_hint(&self, observer: &Operation) -> Option<String> {
        let is_counter = self.model.name == ModelName::Counter;
        if !(self.has_registers() || is_counter) || self.model.initial != Value::Nil {
            return None;
        }
        let seen = self.observed_state(observer)?;
        let is_first = self.visible_to(observer).all(|other| {
            let precedes = other.outcome == Outcome::Ok && other.returned < Some(observer.invoked);
            let may_contribute = is_counter && self.delta(other).is_some();
            !precedes && !may_contribute && self.written(other) != Some(seen)
        });
        if !is_first || is_counter && *seen == Value::Int(0) {
            return None;
        }
        if self.some_key_starts_without(seen) {
            let hint = "if the keys start with different values, record those values as updates \
                before the first operation";
            return Some(hint.to_owned());
        }
        let argument = match seen {
            Value::Int(_) => seen.to_string(),
            _ => format!("'{}'", seen.to_string().replace('\'', r"'\''")),
        };
        Some(format!("if {seen} is the initial value, pass --initial {argument}"))
    }

    /// Whether the first operation on some key saw an unwritten value other than `initial`.
    fn some_key_starts_without(&self, initial: &Value) -> bool {
        let mut keys = BTreeSet::new();
        self.operations
            .iter()
            .filter(|operation| operation.outcome == Outcome::Ok)
            .filter(|operation| keys.insert(self.model.split_key(&operation.input).0))
            .filter_map(|first| Some((first, self.observed_state(first)?)))
            .filter(|(_, seen)| *seen != initial)
            .take(EXAMINED_MAX)
            .any(|(first, seen)| {
                self.visible_to(first).all(|other| self.written(other) != Some(seen))
            })
    }

    /// Returns the whole value that `operation` found in a register or counter, unless it is nil.
    fn observed_state<'v>(&self, operation: &'v Operation) -> Option<&'v Value> {
        let seen = match Access::of(operation) {
            Access::Read => self.model.split_key(&operation.value).1,
            _ => self.observed(operation)?.pop()?,
        };
        (*seen != Value::Nil).then_some(seen)
    }

    /// Points out a field that holds the result in some notations, but was skipped here.
    fn skipped_result_hint(&self) -> Option<String> {
        let field = self
            .unknown_fields
            .iter()
            .find(|field| matches_name(field, "result") || matches_name(field, "output"))?;
        Some(format!(
            "if `{field}` is what the operation returned, put it in the completion's `value`; \
             otherwise rename it, so that it is not used in place of a missing value"
        ))
    }

    /// Looks for a version or a refusal in a notation that the model does not accept.
    fn notation_hint(&self, operation: &Operation) -> Option<String> {
        if !self.model.name.checks_refusals() {
            return None;
        }
        let is_versioned = self.model.name == ModelName::VersionedKv;
        if is_versioned && self.model.split_key(&operation.input).0 == Some(&Value::Nil) {
            return Some("without a `key` field, write values as [key [version value]]".to_owned());
        }

        if is_versioned && operation.f == "cas" && self.attempted(operation).is_none() {
            let hint = "if no operation has a `version` or `new_version` field, values are read as \
                [version value]; to check a history without versions, use --model kv";
            return Some(hint.to_owned());
        }

        let action = self.model.action(operation);
        if Access::of(operation) == Access::Read || action.argument().is_ok() {
            return None;
        }
        match (action.input.as_pair(), action.value.as_pair()) {
            (Some((_, sent)), Some((Value::Int(_), echoed))) if sent == echoed && !is_versioned => {
                Some("for [version value] pairs, use --model versioned-kv".to_owned())
            }
            _ if self.model.is_conditional(operation) && action.condition_held().is_none() => {
                Some("record the result as the boolean true, or false for a refusal".to_owned())
            }
            _ => versions::skipped_note(self.model.name, self.unknown_fields),
        }
    }

    fn key_hint(&self) -> Option<String> {
        if self.model.has_keys() || self.model.name == ModelName::Custom {
            return None;
        }
        let field = self.unknown_fields.iter().find(|field| {
            let name = field.to_lowercase();
            name.contains("key") || KEY_NAMES.contains(&name.as_str())
        })?;
        Some(format!(
            "the field `{field}` was skipped, and all operations were checked as one object; if it \
             holds the key, rename it to `key`"
        ))
    }

    /// Points out arguments of a lock that may be the names of several locks.
    fn lock_name_hint(&self) -> Option<String> {
        if self.model.name != ModelName::Mutex || self.model.has_keys() {
            return None;
        }
        let arguments = self.operations.iter().map(|operation| &operation.input);
        let mut names = arguments.filter(|name| !matches!(name, Value::Nil | Value::Bool(_)));
        let first = names.next()?;
        let second = names.find(|name| *name != first)?;
        let [first, second] =
            [first, second].map(|name| abbreviate(name.to_string(), VALUE_CHARS_MAX));
        Some(format!(
            "the values {first} and {second} were ignored, and all operations were checked as one \
             lock; if they name different locks, record them in the field `key`"
        ))
    }

    /// Looks for the origin of a value that `observer` saw, but that no write can have stored.
    fn value_hint(&self, observer: &Operation) -> Option<String> {
        let mut unexplained: BTreeSet<&Value> = self.observed(observer)?.into_iter().collect();
        unexplained.retain(|value| **value != Value::Nil && **value != self.model.initial);
        let writes =
            || self.visible_to(observer).filter_map(|write| Some((write, self.written(write)?)));
        let effective = || writes().filter(|(write, _)| write.outcome != Outcome::Fail);
        for (_, value) in effective() {
            unexplained.remove(value);
            if unexplained.is_empty() {
                return None;
            }
        }
        if let Some((failed, _)) = writes().rfind(|(_, value)| unexplained.contains(value)) {
            return Some(self.format_failed(failed));
        }
        let seen = unexplained.first()?;
        let (write, written) = effective().find(|(_, value)| differs_only_in_type(seen, value))?;
        Some(format!(
            "process {} wrote {written}, which has a different type from {seen}, the value that \
             was returned; record written and returned values with the same type",
            write.process
        ))
    }

    /// Looks for a value that was read, although the only update that carried it was refused.
    fn retry_hint(&self, culprit: &Operation) -> Option<String> {
        let value = match Access::of(culprit) {
            Access::Read => self.model.action(culprit).value,
            _ => self.attempted(culprit)?,
        };
        if *value == Value::Nil || *value == self.model.initial {
            return None;
        }

        let key = self.model.split_key(&culprit.input).0;
        let mut others = self.operations.iter().filter(|other| {
            other.outcome != Outcome::Fail && self.model.split_key(&other.input).0 == key
        });
        let mut updates = others.clone().filter(|other| self.attempted(other) == Some(value));
        let refusal = updates.clone().next()?;
        let was_read = others
            .any(|read| Access::of(read) == Access::Read && self.model.action(read).value == value);
        (was_read && updates.all(|update| self.model.is_refusal(update))).then(|| {
            format!(
                "{value} was read, although process {}'s {} of it was refused; if the client \
                 retried, record the update as `info`",
                refusal.process, refusal.f
            )
        })
    }

    /// Looks for a failed delete that would explain why `observer` found its key missing.
    fn failed_delete_hint(&self, observer: &Operation) -> Option<String> {
        let observed = self.observed(observer)?;
        let [seen] = observed[..] else { return None };
        if ![Value::Nil, Value::from("")].contains(seen) && *seen != self.model.initial {
            return None;
        }
        // If the last delete may have taken effect, it explains the missing key by itself.
        let last = self.visible_to(observer).rfind(|other| Access::of(other) == Access::Remove)?;
        (last.outcome == Outcome::Fail).then(|| self.format_failed(last))
    }

    /// Looks for the reason why `observer` had a version above the number of writes to its key.
    fn version_hint(&self, observer: &Operation) -> Option<String> {
        if self.model.is_refusal(observer) {
            return None;
        }
        let own_write = u64::from(self.written(observer).is_some());
        let required = self.model.version(&observer.input);
        let required = required.map(|version| version.saturating_add(own_write));
        let version = required.max(self.model.version(&observer.value))?;

        let (failed, effective): (Vec<_>, Vec<_>) = self
            .visible_to(observer)
            .filter(|write| self.written(write).is_some())
            .partition(|write| write.outcome == Outcome::Fail);
        match version.saturating_sub(effective.len() as u64) {
            0 => None,
            excess if excess <= failed.len() as u64 => Some(self.format_failed(failed.last()?)),
            _ => Some(HIGH_VERSION_HINT.to_owned()),
        }
    }

    /// Looks for a failed update that would move the counter towards the total that `observer` saw.
    fn counter_hint(&self, observer: &Operation) -> Option<String> {
        if Access::of(observer) != Access::Read && !AddAndGetCounter::is_answer(observer) {
            return None;
        }
        let Value::Int(total) = self.model.split_key(&observer.value).1 else { return None };
        let counted = self.visible_to(observer).filter(|update| {
            let precedes = update.returned.is_some_and(|returned| returned <= observer.invoked);
            update.outcome == Outcome::Ok && (precedes || update.index == observer.index)
        });
        let excess = i128::from(*total)
            - i128::from(self.model.initial_total())
            - counted.filter_map(|add| self.delta(add)).sum::<i128>();
        let (failed, _) = self
            .visible_to(observer)
            .filter(|update| update.outcome == Outcome::Fail)
            .filter_map(|update| Some((update, self.delta(update)?)))
            .filter(|(_, delta)| delta.signum() == excess.signum() && delta.abs() <= excess.abs())
            .max_by_key(|(_, delta)| *delta == excess)?;
        Some(self.format_failed(failed))
    }

    fn format_failed(&self, failed: &Operation) -> String {
        let Operation { process, f, input, invoked, .. } = failed;
        let argument = match self.model.split_key(input).1 {
            Value::Nil => String::new(),
            argument => format!(" of {argument}"),
        };
        let time = format_time(self.clock, *invoked);
        let error = failed.error().map_or(String::new(), |error| format!(", error: {error:.80}"));
        format!(
            "process {process}'s {f}{argument} (called at {time}{error}) was recorded as `fail`, \
             which means that it had no effect; record a timeout or any other unknown outcome as \
             `info`"
        )
    }

    /// Returns the operations on the key of `observer` that were invoked before it returned.
    fn visible_to(&self, observer: &Operation) -> impl DoubleEndedIterator<Item = &Operation> {
        let key = self.model.split_key(&observer.input).0;
        let end = self.operations.partition_point(|other| Some(other.invoked) <= observer.returned);
        self.operations[..end]
            .iter()
            .filter(move |other| self.model.split_key(&other.input).0 == key)
    }

    fn observed<'v>(&self, operation: &'v Operation) -> Option<Vec<&'v Value>> {
        let argument = self.model.split_key(&operation.input).1;
        let result = self.model.split_key(&operation.value).1;
        match Access::of(operation) {
            Access::Read if self.model.name == ModelName::Set && *result == Value::Bool(true) => {
                Some(vec![argument])
            }
            Access::Read => result.items().or_else(|| Some(vec![result])),
            Access::Conditional if self.model.is_refusal(operation) => None,
            Access::Conditional => argument.as_pair().map(|(expected, _)| vec![expected]),
            Access::Write | Access::Remove => None,
        }
    }

    fn written<'v>(&self, operation: &'v Operation) -> Option<&'v Value> {
        if self.model.is_refusal(operation) { None } else { self.attempted(operation) }
    }

    /// Returns the value that `operation` tried to store.
    fn attempted<'v>(&self, operation: &'v Operation) -> Option<&'v Value> {
        let argument = self.model.split_key(&operation.input).1;
        match Access::of(operation) {
            Access::Write => Some(argument),
            Access::Conditional => argument.as_pair().map(|(_, new)| new),
            Access::Read | Access::Remove => None,
        }
    }

    /// Returns the amount by which `operation` changes a counter.
    fn delta(&self, operation: &Operation) -> Option<i128> {
        let amount = match self.model.split_key(&operation.input).1 {
            Value::Int(amount) => i128::from(*amount),
            _ => 1,
        };
        match Access::of(operation) {
            Access::Write => Some(amount),
            Access::Remove => Some(-amount),
            Access::Read | Access::Conditional => None,
        }
    }
}

/// Appends `hint` to the explanation of `check`, if it is a violation.
pub(super) fn append(check: &mut Check, hint: &str) {
    if let Verdict::Invalid { explanation } = &mut check.verdict {
        explanation.sentence += &format!(". Hint: {hint}");
    }
}

/// Names the skipped fields in the explanation of `check`, if it is a violation. Any of them may
/// hold something that would change the verdict, and CI often shows only the last line.
pub(super) fn append_ignored_fields(check: &mut Check, unknown_fields: &[SmolStr]) {
    if let Verdict::Invalid { explanation } = &mut check.verdict
        && !unknown_fields.is_empty()
    {
        explanation.sentence += &format!(" (ignored fields: {})", list_fields(unknown_fields));
    }
}

/// Joins the first few field names.
pub(super) fn list_fields(names: &[SmolStr]) -> String {
    let listed: Vec<&str> = names.iter().take(LISTED_FIELDS_MAX).map(SmolStr::as_str).collect();
    let more = if names.len() > LISTED_FIELDS_MAX { ", .." } else { "" };
    format!("{}{more}", listed.join(", "))
}

/// Points out skipped fields that may mark operations as failed or timed out.
pub(super) fn outcome_hint(unknown_fields: &[SmolStr]) -> Option<String> {
    let fields: Vec<String> = unknown_fields
        .iter()
        .filter(|field| match FieldKind::of(field) {
            Some(FieldKind::Flag) => true,
            // The parser has its own rules for `timeout`, which may be a setting.
            Some(FieldKind::Timeout) => false,
            _ => suggests_outcome(field),
        })
        .map(|field| format!("`{field}`"))
        .collect();
    if fields.is_empty() {
        return None;
    }
    Some(format!(
        "the checker skipped {}, which may record outcomes; if so, set `type` to `fail` for \
         operations that had no effect, and to `info` for those that may have had one, as after a \
         timeout",
        fields.join(", ")
    ))
}

fn suggests_outcome(field: &str) -> bool {
    let name = field.to_lowercase();
    let words: Vec<&str> = name.split(|symbol: char| !symbol.is_alphanumeric()).collect();
    let joined = words.concat();
    OUTCOME_STEMS.iter().any(|stem| joined.contains(stem))
        || words.iter().any(|word| OUTCOME_WORDS.contains(word))
}

/// Whether two values look alike but have different types, such as `1`, `1.0` and `"1"`.
fn differs_only_in_type(one: &Value, other: &Value) -> bool {
    if std::mem::discriminant(one) == std::mem::discriminant(other) {
        return false;
    }
    let one = one.to_name();
    let other = other.to_name();
    one == other || one.parse::<f64>().is_ok_and(|number| other.parse() == Ok(number))
}
