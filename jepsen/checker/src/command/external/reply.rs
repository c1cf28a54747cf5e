//! Parses the replies of an external model.
//!
//! Every reply is an object with known fields, so that stray output, such as a state that was
//! printed for debugging, cannot be mistaken for one.

use std::collections::BTreeMap;
use std::rc::Rc;

use serde_json::value::RawValue;

/// The maximum nesting of a state, which limits the recursion.
const DEPTH_MAX: usize = 128;

/// JSON without whitespace. Numbers keep their spelling, because parsing could round them.
pub(super) type CompactJson = Rc<str>;

/// How to order the keys of objects.
#[derive(Clone, Copy, PartialEq)]
enum KeyOrder {
    AsWritten,
    Sorted,
}

/// The reply to `init`.
pub(super) struct Init {
    pub(super) state: Option<CompactJson>,
    pub(super) is_keyed: bool,
}

impl PartialEq for Init {
    fn eq(&self, other: &Self) -> bool {
        self.is_keyed == other.is_keyed
            && self.state.as_ref().map(sort_keys) == other.state.as_ref().map(sort_keys)
    }
}

pub(super) fn init(reply: &str) -> Option<Init> {
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_str(reply).ok()?;
    let state = match fields.remove("state") {
        Some(state) => Some(compact(state.get(), KeyOrder::AsWritten)?),
        None => None,
    };
    let is_keyed = match fields.remove("keyed") {
        Some(flag) => serde_json::from_str(flag.get()).ok()?,
        None => false,
    };
    fields.is_empty().then_some(Init { state, is_keyed })
}

pub(super) fn key(reply: &str) -> Option<CompactJson> {
    compact(only_field(reply, "key")?.get(), KeyOrder::Sorted)
}

/// The reply to `step`.
pub(super) struct Step {
    pub(super) states: Vec<CompactJson>,
    pub(super) reason: Option<String>,
}

pub(super) fn step(reply: &str) -> Option<Step> {
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_str(reply).ok()?;
    let states: Vec<&RawValue> = serde_json::from_str(fields.remove("states")?.get()).ok()?;
    let states = states.into_iter().map(|state| compact(state.get(), KeyOrder::AsWritten));
    let states = states.collect::<Option<_>>()?;
    let reason = match fields.remove("reason") {
        Some(reason) => serde_json::from_str(reason.get()).ok()?,
        None => None,
    };
    fields.is_empty().then_some(Step { states, reason })
}

fn only_field<'a>(reply: &'a str, name: &str) -> Option<&'a RawValue> {
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_str(reply).ok()?;
    let value = fields.remove(name)?;
    fields.is_empty().then_some(value)
}

/// Sorts the keys of all objects in a state.
pub(super) fn sort_keys(state: &CompactJson) -> CompactJson {
    compact(state, KeyOrder::Sorted).unwrap_or_else(|| state.clone())
}

fn compact(json: &str, order: KeyOrder) -> Option<CompactJson> {
    let mut text = String::new();
    write_compact(json, order, DEPTH_MAX, &mut text)?;
    Some(text.into())
}

fn write_compact(json: &str, order: KeyOrder, depth_left: usize, out: &mut String) -> Option<()> {
    let depth_left = depth_left.checked_sub(1)?;
    if json.starts_with('[') {
        let items: Vec<&RawValue> = serde_json::from_str(json).ok()?;
        out.push('[');
        for (index, item) in items.into_iter().enumerate() {
            out.push_str(if index == 0 { "" } else { "," });
            write_compact(item.get(), order, depth_left, out)?;
        }
        out.push(']');
    } else if json.starts_with('{') {
        let fields: BTreeMap<String, &RawValue> = serde_json::from_str(json).ok()?;
        let mut fields: Vec<_> = fields.into_iter().collect();
        if order == KeyOrder::AsWritten {
            // Each value is a slice of `json`, so its address gives its position.
            fields.sort_by_key(|(_, value)| value.get().as_ptr());
        }
        out.push('{');
        for (index, (name, value)) in fields.into_iter().enumerate() {
            out.push_str(if index == 0 { "" } else { "," });
            out.push_str(&serde_json::to_string(&name).ok()?);
            out.push(':');
            write_compact(value.get(), order, depth_left, out)?;
        }
        out.push('}');
    } else if json.starts_with('"') {
        let text: String = serde_json::from_str(json).ok()?;
        out.push_str(&serde_json::to_string(&text).ok()?);
    } else {
        out.push_str(json);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_keep_their_key_order_and_numbers() {
        let reply = r#"{"states": [{"b": "\u0061", "a": [1e-7, 123456789012345678901]},
                                   {"a":[1e-7,123456789012345678901],"b":"a"}]}"#;
        let expected: CompactJson = r#"{"a":[1e-7,123456789012345678901],"b":"a"}"#.into();
        let states = step(reply).unwrap().states;
        assert_eq!(&*states[0], r#"{"b":"a","a":[1e-7,123456789012345678901]}"#);
        assert_eq!(sort_keys(&states[0]), expected);
        assert_eq!(states[1], expected);
    }

    #[test]
    fn stray_output_is_not_a_reply() {
        let deep = format!(r#"{{"states":{}{}}}"#, "[".repeat(1000), "]".repeat(1000));
        for reply in ["[]", "[[1]]", "{}", r#"{"states":1}"#, r#"{"states":[],"x":1}"#, &deep] {
            assert!(step(reply).is_none(), "{reply}");
        }
        assert!(init(r#"{"states":[]}"#).is_none());
    }
}
