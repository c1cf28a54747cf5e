//! The HTTP requests in a service file, and the rules that map their responses to outcomes.
//!
//! An error response has an unknown outcome unless the service file classifies it. The exception is
//! a 404 from a read or dequeue, which is an empty result by default.
//!
//! JSON is compared by value rather than by spelling, so `"ok": true` matches `"ok":true`, and
//! `"12"` matches `12`.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::{Map, Value as Json};
use sixbells_checker::history::{Completion, Value};

/// A request section of the service file, such as `[read]`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RequestSpec {
    pub(super) method: Option<String>,
    pub(super) path: String,
    pub(super) body: Option<String>,
    /// A substring, or JSON fields, that a successful response must contain.
    has: Option<String>,
    /// A JSON pointer to the result in the response. An empty pointer selects the whole body.
    pub(super) value: Option<String>,
    #[serde(default)]
    base64: bool,
    #[serde(default)]
    pub(super) status: StatusMap,
}

/// Maps HTTP status codes to their meanings.
pub(super) type StatusMap = BTreeMap<String, StatusMeaning>;

/// The outcome that an HTTP status code indicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum StatusMeaning {
    /// The key has no value, or the queue is empty.
    Nothing,
    /// A compare-and-set found a different value. Treated like any request that had no effect.
    Refused,
    /// The request had no effect.
    NotDone,
    /// The request may or may not have taken effect.
    Unknown,
}

/// The status and body of an HTTP response.
#[derive(Debug)]
pub(super) struct HttpResponse {
    pub(super) status: u16,
    pub(super) body: String,
}

impl HttpResponse {
    fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    fn summary(&self) -> String {
        let text: String = self.body.trim().chars().take(200).collect();
        format!("status {} {}", self.status, text.replace('\n', " ")).trim_end().to_owned()
    }
}

impl RequestSpec {
    /// Checks the response to a readiness probe.
    ///
    /// # Errors
    /// Returns the reason why the node is not ready.
    pub(super) fn check_ready(&self, response: &HttpResponse) -> Result<(), String> {
        match self.missing_content(response) {
            _ if !response.is_success() => Err(response.summary()),
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Classifies a response as `ok`, `fail` or `info`. An error that matches one of the `definite`
    /// patterns had no effect.
    pub(super) fn classify(
        &self,
        f: &str,
        response: &HttpResponse,
        definite: &[String],
    ) -> Completion {
        let is_read = matches!(f, "read" | "dequeue");
        let default_meaning = match response.status {
            204 if is_read => Some(StatusMeaning::Nothing),
            _ if response.is_success() => None,
            _ if definite.iter().any(|definite| matches_pattern(&response.body, definite)) => {
                Some(StatusMeaning::NotDone)
            }
            404 if is_read => Some(StatusMeaning::Nothing),
            _ => Some(StatusMeaning::Unknown),
        };

        match (
            self.status.get(&response.status.to_string()).copied().or(default_meaning),
            self.missing_content(response),
        ) {
            (Some(StatusMeaning::Nothing), _) if is_read => Completion::Ok(Value::Nil),
            (Some(StatusMeaning::Unknown), _) => Completion::Info(response.summary()),
            (Some(_), _) => Completion::Fail(response.summary()),
            (None, Some(error)) if f == "cas" => Completion::Fail(error),
            (None, Some(error)) => Completion::Info(error),
            (None, None) => {
                self.extract_value(response).map_or_else(Completion::Info, Completion::Ok)
            }
        }
    }

    /// Whether the service file gives a meaning to a redirect.
    pub(super) fn classifies_redirects(&self) -> bool {
        self.status.keys().any(|status| status.starts_with('3'))
    }

    /// Returns an error message if the response lacks the content that the service file requires.
    fn missing_content(&self, response: &HttpResponse) -> Option<String> {
        let pattern =
            self.has.as_deref().filter(|pattern| !matches_pattern(&response.body, pattern))?;
        Some(format!("the response does not contain `{pattern}`: {}", response.summary()))
    }

    /// Extracts the operation's result from a successful response.
    fn extract_value(&self, response: &HttpResponse) -> Result<Value, String> {
        let (Some(pointer), text) = (self.value.as_deref(), response.body.trim()) else {
            return Ok(Value::Nil);
        };
        let json = match serde_json::from_str(text) {
            Ok(json) => json,
            Err(_) if pointer.is_empty() && text.is_empty() => Json::Null,
            Err(_) if pointer.is_empty() && self.base64 => Json::from(text),
            Err(error) => {
                return Err(format!("the response is not JSON ({error}): {}", response.summary()));
            }
        };
        let slash = if pointer.is_empty() || pointer.starts_with('/') { "" } else { "/" };
        let found = json.pointer(&format!("{slash}{pointer}"));
        Ok(found.map_or(Value::Nil, |found| decode_value(found, self.base64)))
    }
}

/// Converts a JSON result to a history value. Clients only write integers, so anything else stays
/// text, which the checker reports as a value that was never written.
pub(super) fn decode_value(json: &Json, base64: bool) -> Value {
    let text = match json {
        Json::Null => return Value::Nil,
        Json::Array(items) => {
            return Value::Vector(items.iter().map(|item| decode_value(item, base64)).collect());
        }
        Json::String(text) => text.clone(),
        other => other.to_string(),
    };
    let decoded = STANDARD.decode(&text).ok().filter(|_| base64);
    let text = decoded.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or(text);
    let digits = text.trim();
    digits.trim_suffix(".0").parse().map_or(Value::Text(text), Value::Int)
}

/// Returns whether `body` matches `pattern`. If both are JSON, an object at any depth must have
/// the given fields. Otherwise, this is a substring search.
fn matches_pattern(body: &str, pattern: &str) -> bool {
    let fields =
        serde_json::from_str(&format!("{{{pattern}}}")).or_else(|_| serde_json::from_str(pattern));
    match (fields, serde_json::from_str(body)) {
        (Ok(fields), Ok(body)) if !Map::is_empty(&fields) => has_fields(&body, &fields),
        _ => body.contains(pattern),
    }
}

fn has_fields(json: &Json, expected: &Map<String, Json>) -> bool {
    let recurse = |json| has_fields(json, expected);
    match json {
        Json::Object(fields) => {
            let field_matches = |(name, expected): (&String, &Json)| {
                fields.get(name).is_some_and(|found| {
                    decode_value(found, false) == decode_value(expected, false)
                })
            };
            expected.iter().all(field_matches) || fields.values().any(recurse)
        }
        Json::Array(items) => items.iter().any(recurse),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn classify(request: &str, f: &str, status: u16, text: &str) -> Completion {
        let request: RequestSpec = toml::from_str(&format!("path = '/'\n{request}")).unwrap();
        request.classify(
            f,
            &HttpResponse { status, body: text.to_owned() },
            &[r#""code":3"#.to_owned()],
        )
    }

    /// If a 404 counted as a failed read, a service that lost all its data would be reported valid.
    #[test]
    fn read_treats_404_as_empty_by_default() {
        assert_eq!(classify("", "read", 404, "no such key"), Completion::Ok(Value::Nil));
        assert_matches!(classify("status.404 = 'not-done'", "read", 404, ""), Completion::Fail(_));
        assert_matches!(classify("", "read", 404, r#"{"code":3}"#), Completion::Fail(_));
        assert_matches!(classify("", "write", 404, ""), Completion::Info(_));
    }

    #[test]
    fn service_file_classifies_definite_errors() {
        assert_matches!(classify("", "cas", 409, ""), Completion::Info(_));
        assert_matches!(classify("status.409 = 'refused'", "cas", 409, ""), Completion::Fail(_));
        assert_matches!(classify("status.202 = 'unknown'", "write", 202, ""), Completion::Info(_));
        assert_matches!(classify("", "write", 400, r#"{"code": 3}"#), Completion::Fail(_));
        assert_matches!(classify("", "write", 400, r#"{"code":31}"#), Completion::Info(_));
    }

    /// Whitespace in a response must not turn a successful compare-and-set into a rejected one.
    #[test]
    fn json_fields_are_matched_by_value() {
        let cas = |text| classify(r#"has = '"ok":true'"#, "cas", 200, text);
        assert_eq!(cas(r#"{"result": {"ok": true}}"#), Completion::Ok(Value::Nil));
        assert_matches!(classify("has = '{}'", "cas", 200, r#"{"error":1}"#), Completion::Fail(_));
        assert_matches!(cas(r#"{"ok": false}"#), Completion::Fail(_));
    }

    #[test]
    fn value_is_extracted_from_each_encoding() {
        let read = |request, text| classify(request, "read", 200, text);
        let seventeen = Completion::Ok(Value::Int(17));
        assert_eq!(
            read("value = '/kvs/0/v'\nbase64 = true", r#"{"kvs":[{"v":"MTc="}]}"#),
            seventeen
        );
        assert_eq!(read("value = 'v'", r#"{"v":"17"}"#), seventeen);
        assert_eq!(read("value = '/v'", r#"{"v":17.0}"#), seventeen);
        assert_eq!(read("value = ''", "17\n"), seventeen);
        assert_eq!(read("value = '/w'", r#"{"v":17}"#), Completion::Ok(Value::Nil));
        assert_eq!(read("value = ''", r#""MTc=""#), Completion::Ok(Value::Text("MTc=".into())));
        assert_matches!(read("value = '/v'", "<html>"), Completion::Info(_));
    }
}
