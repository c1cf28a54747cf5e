//! Calls in JSON, for `sixbells call` and the HTTP API.
//!
//! A *method* is a variant of the command type or of the query type. Its schema tells what JSON
//! leaves open, such as whether a map's key is an integer, and which names are typos. A value of an
//! opaque type is converted as it is.

mod arguments;
#[cfg(feature = "http")]
mod http;
mod results;

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{json, value::RawValue};

use self::arguments::{Argument, parse_object};
use super::{Schema, Type, value::sanitize_name};
use crate::encoding::payload::to_msgpack;

/// The commands of a state machine, or its queries. The default stands for unknown types.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Methods {
    requests: Schema,
    replies: Schema,
}

/// What a caller needs to know about a state machine.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Signatures {
    pub(crate) commands: Methods,
    pub(crate) queries: Methods,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Method<'a> {
    methods: &'a Methods,
    /// The stored name, or `None` if the request type is not an enum.
    pub(crate) variant: Option<&'a str>,
}

impl Methods {
    pub(crate) fn of<Request: DeserializeOwned, Reply: DeserializeOwned>() -> Self {
        Self { requests: Schema::exact::<Request>(), replies: Schema::exact::<Reply>() }
    }

    pub(crate) fn variants(&self) -> Vec<&str> {
        match self.requests.definition(&self.requests.root) {
            Type::Variants(variants) => variants.keys().map(String::as_str).collect(),
            Type::Tagged(_, names) => names.iter().map(String::as_str).collect(),
            _ => Vec::new(),
        }
    }

    /// Finds a method by its stored name, which may be spelled `HeldBy` or `held_by`.
    pub(crate) fn find(&self, name: &str) -> Option<Method<'_>> {
        let variants = self.variants();
        let exact = variants.iter().find(|variant| **variant == name);
        let similar = variants.iter().find(|variant| pascal_case(variant) == pascal_case(name));
        Some(self.method(Some(exact.or(similar)?)))
    }

    pub(crate) fn method<'a>(&'a self, variant: Option<&'a str>) -> Method<'a> {
        Method { methods: self, variant }
    }

    /// Lists the methods for an error message, in the spelling of Rust methods.
    pub(crate) fn list(&self) -> String {
        list(self.variants().into_iter().map(snake_case))
    }
}

impl<'a> Method<'a> {
    /// Returns the type of the arguments.
    pub(crate) fn parameters(self) -> &'a Type {
        let schema = &self.methods.requests;
        match self.variant {
            Some(variant) => schema.definition(schema.member(&schema.root, variant)),
            None => schema.definition(&schema.root),
        }
    }

    /// Returns the type of the result, and whether a variant named like the method encloses it.
    fn result(self) -> (&'a Type, bool) {
        let schema = &self.methods.replies;
        match (schema.definition(&schema.root), self.variant) {
            (Type::Variants(variants), Some(variant)) if variants.contains_key(variant) => {
                (schema.definition(&variants[variant]), true)
            }
            (root, _) => (root, *root == Type::Any),
        }
    }

    /// Encodes a request as MessagePack. Only decoding it shows whether the application accepts it.
    pub(crate) fn encode(self, arguments: &str) -> Result<Bytes, String> {
        let json: &RawValue = serde_json::from_str(arguments)
            .map_err(|error| format!("the arguments are not valid JSON: {error}"))?;
        let schema = &self.methods.requests;
        let arguments = Argument::new(schema, self.parameters(), json);

        match (schema.definition(&schema.root), self.variant) {
            (Type::Tagged(tag, _), Some(variant)) => {
                // An argument that is named like the tag appears twice, so it cannot select a method.
                let fields = parse_object(json.get()).map_err(|error| error.to_string())?;
                let fields = fields.into_iter().map(|(name, value)| (name, value.to_string()));
                let tagged = object(fields.chain([(tag.clone(), json!(variant).to_string())]))?;
                self.methods.method(None).encode(&tagged)
            }
            (_, Some(variant)) => to_msgpack(&BTreeMap::from([(variant, arguments)])),
            (_, None) => to_msgpack(&arguments),
        }
    }

    /// Describes the value in an [encoded](Self::encode) request that has the wrong type.
    pub(crate) fn find_mismatch(self, request: &[u8]) -> Option<String> {
        self.methods.requests.check_value(request).error
    }

    /// Converts a reply from MessagePack to JSON.
    pub(crate) fn reply_to_json(self, reply: &[u8]) -> Result<String, String> {
        results::to_json(&self.methods.replies, reply)
    }

    /// Takes the method's result out of a reply in compact JSON. Its `Err` becomes the error.
    pub(crate) fn unwrap_reply(self, reply: &str) -> Result<&str, &str> {
        let (result_type, is_enclosed) = self.result();
        let result = match self.variant {
            Some(variant) if is_enclosed => variant_content(reply, variant).unwrap_or(reply),
            _ => reply,
        };

        let is_result =
            matches!(result_type, Type::Variants(variants) if variants.keys().eq(["Err", "Ok"]));
        if !is_result && self.methods.replies.root != Type::Any {
            return Ok(result);
        }
        match variant_content(result, "Err") {
            Some(error) => Err(error),
            None => Ok(variant_content(result, "Ok").unwrap_or(result)),
        }
    }
}

impl Schema {
    fn definition<'a>(&'a self, ty: &'a Type) -> &'a Type {
        self.resolve(ty, "").0
    }

    /// Returns the type of the field, variant or map entry called `name`.
    fn member<'a>(&'a self, ty: &'a Type, name: &str) -> &'a Type {
        match self.definition(ty) {
            Type::Fields(fields) if fields.contains_key(name) => &fields[name].value_type,
            Type::Variants(variants) => variants.get(name).unwrap_or(&Type::Any),
            Type::Map(_, value) => value,
            _ => &Type::Any,
        }
    }
}

impl Type {
    fn item(&self, index: usize) -> &Type {
        match self {
            Type::List(item) | Type::Set(item) => item,
            Type::Tuple(items) => items.get(index).unwrap_or(&Type::Any),
            _ => &Type::Any,
        }
    }

    /// Returns the name of a primitive, or an empty string.
    fn primitive(&self) -> &str {
        if let Type::Plain(name) = self { name.trim_start_matches("nonzero ") } else { "" }
    }

    /// Whether JSON writes a simple value of this type as a string.
    fn is_text(&self) -> bool {
        matches!(self.primitive(), "text" | "letter" | "bytes")
    }
}

/// Returns `content` if `json` is `{"variant":content}`.
fn variant_content<'a>(json: &'a str, variant: &str) -> Option<&'a str> {
    let content = json.strip_prefix("{\"")?.strip_prefix(variant)?.strip_prefix("\":")?;
    Some(serde_json::from_str::<&RawValue>(content.strip_suffix('}')?).ok()?.get())
}

/// Returns the name under which `#[state_machine]` stores a method.
pub(crate) fn pascal_case(name: &str) -> String {
    let letters = name.split('_').flat_map(str::char_indices);
    letters.map(|(at, letter)| if at == 0 { letter.to_ascii_uppercase() } else { letter }).collect()
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}

/// Formats untrusted names for an error message.
pub(crate) fn list(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let names =
        names.into_iter().map(|name| format!("`{}`", sanitize_name(name.as_ref().as_bytes())));
    let names = Vec::from_iter(names);
    if names.is_empty() { "none".into() } else { names.join(", ") }
}

/// Builds a JSON object from names, and values in JSON.
pub(crate) fn object(
    entries: impl IntoIterator<Item = (String, String)>,
) -> Result<String, String> {
    let mut object = BTreeMap::new();
    for (name, json) in entries {
        let value = RawValue::from_string(json)
            .map_err(|error| format!("{} is not valid JSON: {error}", list([&name])))?;
        if object.insert(name.clone(), value).is_some() {
            return Err(format!("{} appears twice", list([name])));
        }
    }
    serde_json::to_string(&object).map_err(|error| error.to_string())
}
