//! Maelstrom's message format (one JSON object per line) and its error codes.
//!
//! This module handles the envelope and the standard body fields. Workloads and services interpret
//! the rest of the body.

use serde_json::{Map, Value as Json, json};
use sixbells_checker::history::Value;

/// The `body` object of a message.
pub(crate) type Body = Map<String, Json>;

/// A message between nodes, clients or services.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Message {
    pub(crate) src: String,
    pub(crate) dest: String,
    pub(crate) body: Body,
}

impl Message {
    pub(crate) fn new(src: &str, dest: &str, body: Body) -> Self {
        Self { src: src.to_owned(), dest: dest.to_owned(), body }
    }

    /// Parses one line of a node's stdout.
    ///
    /// # Errors
    /// Returns a description of the problem, for the node's author.
    pub(crate) fn parse(line: &str) -> Result<Self, String> {
        let envelope: Json =
            serde_json::from_str(line).map_err(|error| format!("not JSON: {error}"))?;
        let Json::Object(mut envelope) = envelope else {
            return Err("not a JSON object".to_owned());
        };
        let mut name = |field: &str| match envelope.remove(field) {
            Some(Json::String(name)) => Ok(name),
            _ => Err(format!("`{field}` must be a string")),
        };
        let src = name("src")?;
        let dest = name("dest")?;
        match envelope.remove("body") {
            Some(Json::Object(body)) => Ok(Self { src, dest, body }),
            _ => Err("`body` must be an object".to_owned()),
        }
    }

    /// Encodes the message as one line for a node's stdin.
    pub(crate) fn to_line(&self, id: u64) -> String {
        let Self { src, dest, body } = self;
        format!("{}\n", json!({ "id": id, "src": src, "dest": dest, "body": body }))
    }

    /// Returns the body's `type`, or an empty string if it has none.
    pub(crate) fn kind(&self) -> &str {
        self.body.get("type").and_then(Json::as_str).unwrap_or_default()
    }

    /// Returns the `msg_id` of the request that this message replies to.
    pub(crate) fn in_reply_to(&self) -> Option<i64> {
        self.body.get("in_reply_to").and_then(Json::as_i64)
    }

    /// Builds a reply to this message. `in_reply_to` is omitted if the request has no `msg_id`.
    pub(crate) fn reply(&self, mut body: Body) -> Self {
        if let Some(id) = self.body.get("msg_id") {
            body.insert("in_reply_to".to_owned(), id.clone());
        }
        Self::new(&self.dest, &self.src, body)
    }
}

/// Converts a `json!` object literal to a message body.
pub(crate) fn body(object: Json) -> Body {
    match object {
        Json::Object(body) => body,
        _ => Body::new(),
    }
}

/// Returns whether a Maelstrom error code guarantees that the request had no effect.
pub(crate) fn is_definite(code: i64) -> bool {
    matches!(code, 1 | 10 | 11 | 12 | 14 | 20 | 21 | 22 | 30)
}

/// Converts JSON to a history value. Object keys become keywords.
pub(crate) fn to_history_value(json: &Json) -> Value {
    match json {
        Json::Null => Value::Nil,
        Json::Bool(flag) => Value::Bool(*flag),
        Json::Number(number) => {
            number.as_i64().map_or_else(|| Value::Text(number.to_string()), Value::Int)
        }
        Json::String(text) => Value::Text(text.clone()),
        Json::Array(items) => Value::Vector(items.iter().map(to_history_value).collect()),
        Json::Object(fields) => Value::Map(
            fields
                .iter()
                .map(|(name, json_value)| {
                    (Value::Keyword(name.clone()), to_history_value(json_value))
                })
                .collect(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_accepts_messages_and_explains_errors() {
        let line = r#"{"src":"n1","dest":"c2","body":{"type":"echo_ok","in_reply_to":null}}"#;
        let message = Message::parse(line).unwrap();
        assert_eq!((message.kind(), message.in_reply_to()), ("echo_ok", None));
        for (line, reason) in [
            ("got 3 messages", "not JSON:"),
            ("17", "not a JSON object"),
            (r#"{"src":"n1","body":{}}"#, "`dest` must be"),
            (r#"{"src":"n1","dest":"n2"}"#, "`body` must be"),
        ] {
            let error = Message::parse(line).unwrap_err();
            assert!(error.contains(reason), "{line}: {error}");
        }
    }

    #[test]
    fn reply_swaps_addresses_and_sets_in_reply_to() {
        let request = body(json!({ "type": "read", "msg_id": 7 }));
        let reply = Message::new("c1", "n2", request).reply(body(json!({ "type": "read_ok" })));
        assert_eq!((reply.src.as_str(), reply.dest.as_str()), ("n2", "c1"));
        assert_eq!(reply.in_reply_to(), Some(7));
    }
}
