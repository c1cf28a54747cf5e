//! Calls in JSON, for `sixbells call` and the HTTP API.
//!
//! A *method* is a variant of the command type or of the query type. Its schema tells what JSON
//! leaves open, such as whether a map's key is an integer, and which names are typos. A value of an
//! opaque type is converted as it is.

mod arguments;
mod document;
#[cfg(feature = "http")]
mod http;
#[cfg(feature = "http")]
mod json_schema;
mod results;
mod shape;
mod stored;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use self::results::UnsafeIntegers;
#[cfg(feature = "http")]
pub(crate) use self::{
    http::floats,
    json_schema::{ComponentId, Components, Integers},
    results::SAFE_INTEGER_MAX,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{json, value::RawValue};

pub(crate) use self::shape::Listing;
use self::{
    arguments::{Argument, Conversion, Format, object_entries},
    document::Document,
};
use crate::{
    encoding::payload::to_msgpack,
    schema::{Field, NameIndex, Schema, Type, trace::matching_variants, value::sanitize_name},
    types::text::{pascal_case, snake_case},
};

/// The commands of a state machine, or its queries. The default stands for unknown types.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Methods {
    requests: Schema,
    replies: Schema,
    /// The variants that can wait for their turn. An older node does not send them.
    #[serde(default)]
    waiting: BTreeSet<String>,
}

/// What `state_machine` records about each method, in declaration order: its doc comment, and whether
/// it has a guard. Empty for a hand-written state machine.
type Notes = &'static [(&'static str, bool)];

/// What a caller needs to know about a state machine.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Signatures {
    pub(crate) commands: Methods,
    pub(crate) queries: Methods,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Method<'a> {
    methods: &'a Methods,
    /// The stored name or an alias, or `None` if the request type is not an enum.
    pub(crate) variant: Option<&'a str>,
}

impl Methods {
    pub(crate) fn of<Request: DeserializeOwned, Reply: DeserializeOwned>() -> Self {
        Self::new(Schema::exact::<Request>(), Schema::exact::<Reply>())
    }

    fn new(requests: Schema, replies: Schema) -> Self {
        Self { requests, replies, waiting: BTreeSet::new() }
    }

    /// Records which commands can wait. Without `notes`, asks `has_guard` about a sample of each.
    pub(crate) fn find_guards<Command: DeserializeOwned>(
        &mut self,
        notes: Notes,
        has_guard: fn(&Command) -> bool,
    ) {
        if notes.is_empty() {
            self.waiting = matching_variants(has_guard);
            return;
        }
        let mut variants = self.variants();
        variants.retain(|name| matches!(self.method(Some(name)).note(notes), Some((_, true))));
        self.waiting = variants.into_iter().map(str::to_owned).collect();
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

    /// Returns each method with its Rust name, which is empty if the request type is not an enum.
    pub(crate) fn all(&self) -> Vec<(String, Method<'_>)> {
        let variants = self.variants();
        if variants.is_empty() {
            return vec![(String::new(), self.method(None))];
        }
        variants.into_iter().map(|name| (snake_case(name), self.method(Some(name)))).collect()
    }

    /// Lists the methods for an error message, in the spelling of Rust methods.
    pub(crate) fn list(&self) -> String {
        list(self.variants().into_iter().map(snake_case))
    }
}

impl<'a> Method<'a> {
    pub(crate) fn can_wait(self) -> bool {
        self.methods.waiting.contains(self.variant.unwrap_or_default())
    }

    /// Returns this method's entry in `notes`.
    pub(crate) fn note(self, notes: Notes) -> Option<(&'static str, bool)> {
        let schema = &self.methods.requests;
        let (_, root) = schema.resolve(&schema.root, "");
        let index = schema.name_indexes.get(root)?.indexes.get(self.variant?)?;
        notes.get(usize::try_from(*index).ok()?).copied()
    }

    /// Returns the type of the arguments.
    pub(crate) fn parameters(self) -> &'a Type {
        self.methods.requests.definition(self.declared_parameters())
    }

    /// Like `parameters`, but a struct or enum is still a reference to its name.
    fn declared_parameters(self) -> &'a Type {
        let schema = &self.methods.requests;
        self.variant.map_or(&schema.root, |variant| schema.member(&schema.root, variant))
    }

    /// Returns the type of the result, and the names of the variant that encloses it, if one is
    /// named like the method. A schema does not tell which of them is written.
    fn result(self) -> (&'a Type, Vec<&'a str>) {
        let Methods { requests, replies, .. } = self.methods;
        let names = self.variant.map(|name| requests.names_of_variant(name)).unwrap_or_default();
        match replies.definition(&replies.root) {
            Type::Variants(variants)
                if let Some(name) = names.iter().find(|name| variants.contains_key(**name)) =>
            {
                (&variants[*name], replies.names_of_variant(name))
            }
            Type::Any => (&Type::Any, names),
            _ => (&replies.root, Vec::new()),
        }
    }

    /// Returns the type of a successful result, and that of the error if the result is a `Result`.
    fn outcomes(self) -> (&'a Type, Option<&'a Type>) {
        let (result, _) = self.result();
        match self.methods.replies.definition(result) {
            Type::Variants(variants)
                if variants.len() == 2
                    && let Some((ok, error)) = variants.get("Ok").zip(variants.get("Err")) =>
            {
                (ok, Some(error))
            }
            _ => (result, None),
        }
    }

    /// Encodes a request as MessagePack. Only decoding it shows whether the application accepts it.
    pub(crate) fn encode(self, arguments: &str) -> Result<Bytes, String> {
        self.convert(&Conversion::new(&self.methods.requests, Format::MessagePack), arguments)
    }

    fn convert(self, conversion: &Conversion<'_>, arguments: &str) -> Result<Bytes, String> {
        let document = Document::parse(arguments)
            .map_err(|error| format!("the arguments are not valid JSON: {error}"))?;
        let json = document.root();
        let arguments = Argument::new(conversion, self.parameters(), json);

        let schema = &self.methods.requests;
        match (schema.definition(&schema.root), self.variant) {
            (Type::Tagged(..), Some(_)) if !json.text().starts_with('{') => {
                Err("the arguments must be an object".into())
            }
            (Type::Tagged(tag, _), Some(variant)) => {
                // An argument that is named like the tag appears twice, so it cannot select a method.
                let fields = object_entries(json)?.into_iter();
                let fields = fields.map(|(name, value)| (name.into(), value.text().into()));
                let tagged = object(fields.chain([(tag.clone(), json!(variant).to_string())]))?;
                self.methods.method(None).convert(conversion, &tagged)
            }
            (_, Some(variant)) => conversion.format.write(&BTreeMap::from([(variant, arguments)])),
            (_, None) => conversion.format.write(&arguments),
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
        let (_, names) = self.result();
        let result = names.iter().find_map(|name| variant_content(reply, name)).unwrap_or(reply);
        if self.outcomes().1.is_none() && self.methods.replies.root != Type::Any {
            return Ok(result);
        }
        match variant_content(result, "Err") {
            Some(error) => Err(error),
            None => Ok(variant_content(result, "Ok").unwrap_or(result)),
        }
    }
}

impl Format {
    fn write(self, request: &impl Serialize) -> Result<Bytes, String> {
        match self {
            Format::MessagePack => to_msgpack(request),
            #[cfg(feature = "http")]
            Format::Json => Ok(serde_json::to_vec(request).map_err(|e| e.to_string())?.into()),
        }
    }
}

impl Schema {
    fn definition<'a>(&'a self, ty: &'a Type) -> &'a Type {
        self.resolve(ty, "").0
    }

    fn without_option<'a>(&'a self, mut ty: &'a Type) -> &'a Type {
        while let Type::Maybe(inner) | Type::Defaulted(inner) = ty {
            ty = inner;
        }
        self.definition(ty)
    }

    /// Returns all names of the root's variant `name`: the stored one, and its aliases.
    fn names_of_variant<'a>(&'a self, name: &'a str) -> Vec<&'a str> {
        let (_, root) = self.resolve(&self.root, "");
        let Some(NameIndex { indexes, .. }) = self.name_indexes.get(root) else {
            return vec![name];
        };
        let names = indexes.keys().map(String::as_str);
        names.filter(|other| indexes.get(*other) == indexes.get(name)).collect()
    }

    /// Returns the content's name if `ty` is an enum with `tag` and `content`. The tracer sees that
    /// as a struct with an opaque field, and with a tag whose type repeats the struct's name.
    fn content_field<'a>(&self, ty: &'a Type) -> Option<&'a str> {
        let Type::Fields(fields) = ty else { return None };
        if fields.len() != 2 {
            return None;
        }
        let (content, _) = fields.iter().find(|(_, field)| field.value_type == Type::Any)?;
        let has_tag = fields.values().any(|field| {
            let (Type::Variants(_), tag) = self.resolve(&field.value_type, "") else {
                return false;
            };
            self.types.iter().any(|(name, other)| other == ty && base_name(name) == base_name(tag))
        });
        has_tag.then_some(content)
    }

    /// Whether `word`, from a map's key or a query string, is a string even if it is valid JSON.
    fn takes_text(&self, ty: &Type, word: &str) -> bool {
        match self.definition(ty) {
            Type::Variants(variants) => variants.contains_key(word),
            ty => matches!(ty.primitive(), "text" | "letter" | "bytes"),
        }
    }

    /// Returns the type of the field, variant or map entry called `name`.
    fn member<'a>(&'a self, ty: &'a Type, name: &str) -> &'a Type {
        match self.definition(ty) {
            Type::Fields(fields) if let Some(field) = fields.get(name) => &field.value_type,
            Type::Variants(variants) => variants.get(name).unwrap_or(&Type::Any),
            Type::Map(_, value) | Type::Table(_, value, _) => value,
            _ => &Type::Any,
        }
    }
}

impl Field {
    /// Whether the field is known to be optional.
    fn has_default(&self) -> bool {
        self.optional && !self.is_undecided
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
        match self {
            Type::Plain(name) => name.trim_prefix("nonzero "),
            Type::FormattedText(_) => "text",
            _ => "",
        }
    }
}

/// Returns a type's name without its arguments and its number, as in `Page` for `Page<User>#2`.
fn base_name(name: &str) -> &str {
    name.split(['<', '#']).next().unwrap_or(name)
}

/// Returns `content` if `json` is `{"variant":content}`.
fn variant_content<'a>(json: &'a str, variant: &str) -> Option<&'a str> {
    let content = json.strip_prefix("{\"")?.strip_prefix(variant)?.strip_prefix("\":")?;
    Some(serde_json::from_str::<&RawValue>(content.strip_suffix('}')?).ok()?.get())
}

/// Formats untrusted names for an error message.
pub(crate) fn list(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let names =
        names.into_iter().map(|name| format!("`{}`", sanitize_name(name.as_ref().as_bytes())));
    let names = Vec::from_iter(names);
    if names.is_empty() { "none".into() } else { names.join(", ") }
}

/// Builds a JSON object from names, and values in JSON. It keeps their order, and any repeated name.
pub(crate) fn object(
    entries: impl IntoIterator<Item = (String, String)>,
) -> Result<String, String> {
    let mut object = Vec::new();
    for (name, json) in entries {
        let value = RawValue::from_string(json)
            .map_err(|error| format!("{} is not valid JSON: {error}", list([&name])))?;
        object.push(format!("{}:{value}", json!(name)));
    }
    Ok(format!("{{{}}}", object.join(",")))
}
