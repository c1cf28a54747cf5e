//! Parses the replies of an external model.
//!
//! Every reply is an object with known fields, so that stray output, such as a state that was
//! printed for debugging, cannot be mistaken for one.

use std::collections::BTreeMap;
use std::rc::Rc;

use serde_json::value::RawValue;

/// The maximum nesting of a state, which limits the recursion.
const DEPTH_MAX: usize = 128;

/// JSON without whitespace and with sorted keys, so that equal states have equal text. Numbers keep
/// their spelling, because parsing could round them.
pub(super) type CanonicalJson = Rc<str>;

/// The reply to `init`.
#[derive(PartialEq)]
pub(super) struct Init {
    pub(super) state: Option<CanonicalJson>,
    pub(super) is_keyed: bool,
}

pub(super) fn init(reply: &str) -> Option<Init> {
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_str(reply).ok()?;
    let state = match fields.remove("state") {
        Some(state) => Some(canonical(state)?),
        None => None,
    };
    let is_keyed = match fields.remove("keyed") {
        Some(flag) => serde_json::from_str(flag.get()).ok()?,
        None => false,
    };
    fields.is_empty().then_some(Init { state, is_keyed })
}

pub(super) fn key(reply: &str) -> Option<CanonicalJson> {
    canonical(only_field(reply, "key")?)
}

pub(super) fn states(reply: &str) -> Option<Vec<CanonicalJson>> {
    let states: Vec<&RawValue> = serde_json::from_str(only_field(reply, "states")?.get()).ok()?;
    states.into_iter().map(canonical).collect()
}

fn only_field<'a>(reply: &'a str, name: &str) -> Option<&'a RawValue> {
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_str(reply).ok()?;
    let value = fields.remove(name)?;
    fields.is_empty().then_some(value)
}

fn canonical(json: &RawValue) -> Option<CanonicalJson> {
    let mut text = String::new();
    write_canonical(json.get(), DEPTH_MAX, &mut text)?;
    Some(text.into())
}

fn write_canonical(json: &str, depth_left: usize, out: &mut String) -> Option<()> {
    let depth_left = depth_left.checked_sub(1)?;
    if json.starts_with('[') {
        let items: Vec<&RawValue> = serde_json::from_str(json).ok()?;
        out.push('[');
        for (index, item) in items.into_iter().enumerate() {
            out.push_str(if index == 0 { "" } else { "," });
            write_canonical(item.get(), depth_left, out)?;
        }
        out.push(']');
    } else if json.starts_with('{') {
        let fields: BTreeMap<String, &RawValue> = serde_json::from_str(json).ok()?;
        out.push('{');
        for (index, (name, value)) in fields.into_iter().enumerate() {
            out.push_str(if index == 0 { "" } else { "," });
            out.push_str(&serde_json::to_string(&name).ok()?);
            out.push(':');
            write_canonical(value.get(), depth_left, out)?;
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
    fn equal_states_have_equal_text_and_numbers_are_exact() {
        let reply = r#"{"states": [{"b": "\u0061", "a": [1e-7, 123456789012345678901]},
                                   {"a":[1e-7,123456789012345678901],"b":"a"}]}"#;
        let expected: CanonicalJson = r#"{"a":[1e-7,123456789012345678901],"b":"a"}"#.into();
        assert_eq!(states(reply), Some(vec![expected.clone(), expected]));
    }

    #[test]
    fn stray_output_is_not_a_reply() {
        let deep = format!(r#"{{"states":{}{}}}"#, "[".repeat(1000), "]".repeat(1000));
        for reply in ["[]", "[[1]]", "{}", r#"{"states":1}"#, r#"{"states":[],"x":1}"#, &deep] {
            assert_eq!(states(reply), None, "{reply}");
        }
        assert!(init(r#"{"states":[]}"#).is_none());
    }
}
