//! Describes the arguments and results of methods in JSON Schema, for the OpenAPI document.
//!
//! Objects allow further fields, so that a generated client can read the results of a later
//! application version.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::{Method, Methods, Signatures};
use crate::schema::{
    Schema, Type,
    compare::{NumericType, parse_numeric_type},
    display_name,
};

const INTEGER_PATTERN: &str = "^-?[0-9]+$";

/// How the HTTP API writes integers of 64 or 128 bits.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Integers {
    Numbers,
    LargeAsStrings,
    UnsafeAsStrings,
}

impl Signatures {
    /// Traces the signatures that [`Components`] needs.
    pub(crate) fn for_openapi<Command, Response, Query, Answer>() -> Self
    where
        Command: DeserializeOwned,
        Response: DeserializeOwned,
        Query: DeserializeOwned,
        Answer: DeserializeOwned,
    {
        let [command, response, query, answer] =
            Schema::for_openapi::<Command, Response, Query, Answer>();
        Self { commands: Methods::new(command, response), queries: Methods::new(query, answer) }
    }
}

/// What a named schema describes. Different IDs get different names, even if their stems are equal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ComponentId {
    /// One of the application's structs or enums, by its name in the schema.
    Type(String),
    /// A variant with content.
    Variant { owner: String, name: String },
    /// The unit variants of an enum that also has other variants.
    UnitVariants { owner: String },
    /// The body of a failure that any method can have.
    ApiFailure,
    /// The body of a method's own error, by the method's name in Pascal case.
    MethodFailure(String),
}

impl ComponentId {
    /// Returns the preferred name, as in `PageOfUser` for `Page<User>`.
    fn stem(&self) -> String {
        let words = match self {
            Self::Type(name) => display_name(name),
            Self::Variant { owner, name } => display_name(owner) + name,
            Self::UnitVariants { owner } => display_name(owner) + "Name",
            Self::ApiFailure => "ApiFailure".to_owned(),
            Self::MethodFailure(method) => format!("{method}Failure"),
        };
        words.replace('<', "Of").replace(|c: char| !c.is_ascii_alphanumeric(), "")
    }
}

/// Converts types, and collects the named schemas that they refer to.
pub(crate) struct Components {
    integers: Integers,
    /// Maps each ID that was passed to `define` to its key in `schemas`.
    names: BTreeMap<ComponentId, String>,
    pub(crate) schemas: Map<String, Value>,
}

impl Components {
    pub(crate) fn new(integers: Integers) -> Self {
        Self { integers, names: BTreeMap::new(), schemas: Map::new() }
    }

    /// Returns a reference to the component `id`, and builds it on first use. Its name is the stem
    /// of `id`, with a number if that name is taken.
    pub(crate) fn define(
        &mut self,
        id: ComponentId,
        build: impl FnOnce(&mut Self) -> Value,
    ) -> Value {
        if let Some(name) = self.names.get(&id) {
            return reference_to(name);
        }

        let stem = id.stem();
        let mut name = stem.clone();
        for number in 2.. {
            if !name.is_empty() && !self.schemas.contains_key(&name) {
                break;
            }
            name = format!("{stem}{number}");
        }

        // Reserve the name first, because the type may contain itself.
        self.names.insert(id, name.clone());
        self.schemas.insert(name.clone(), Value::Null);
        let schema = build(self);
        self.schemas.insert(name.clone(), schema);
        reference_to(&name)
    }

    /// Describes the body of a `POST`.
    pub(crate) fn body(&mut self, method: Method<'_>) -> Value {
        let schema = &method.methods.requests;
        let mut body = match method.parameters() {
            unit if unit.primitive() == "nothing" => json!({ "type": "object", "properties": {} }),
            _ => self.convert(schema, method.declared_parameters()),
        };
        if body.get("properties").is_some() && !matches!(method.parameters(), Type::Tagged(..)) {
            body["additionalProperties"] = json!(false);
        }
        body
    }

    /// Describes the parameters of a `GET`. Returns `None` unless all arguments are scalars, because
    /// generators do not write JSON into a query string.
    pub(crate) fn query_parameters(&mut self, method: Method<'_>) -> Option<Vec<Value>> {
        let schema = &method.methods.requests;
        let fields = match method.parameters() {
            Type::Fields(fields) => fields,
            unit if unit.primitive() == "nothing" => return Some(Vec::new()),
            _ => return None,
        };

        let mut parameters = Vec::new();
        for (name, field) in fields.iter().filter(|(_, field)| field.alias.is_none()) {
            // A query string has no `null`.
            let ty =
                if let Type::Maybe(inner) = &field.value_type { inner } else { &field.value_type };
            if !schema.definition(ty).is_scalar() {
                return None;
            }
            let required = !field.has_default();
            let ty = self.convert(schema, ty);
            parameters
                .push(json!({ "name": name, "in": "query", "required": required, "schema": ty }));
        }
        Some(parameters)
    }

    /// Describes a successful result, and the method's error if it can have one.
    pub(crate) fn outcomes(&mut self, method: Method<'_>) -> (Value, Option<Value>) {
        let schema = &method.methods.replies;
        let (result, mut error) = method.outcomes();
        if schema.root == Type::Any {
            error = Some(&Type::Any);
        }
        (self.convert(schema, result), error.map(|error| self.convert(schema, error)))
    }

    fn convert(&mut self, schema: &Schema, ty: &Type) -> Value {
        match ty {
            // An enum is always behind its name.
            Type::Any | Type::Variants(_) => json!({}),
            Type::Plain(name) => self.primitive(name),
            Type::FormattedText(format) => json!({ "type": "string", "format": format }),
            Type::Named(_) if let Type::Plain(name) = schema.definition(ty) => self.primitive(name),
            Type::Named(name) => self.define(ComponentId::Type(name.clone()), |components| {
                match schema.definition(ty) {
                    Type::Variants(variants) => components.variants(schema, name, variants),
                    definition => components.convert(schema, definition),
                }
            }),
            Type::Maybe(inner) => {
                json!({ "anyOf": [self.convert(schema, inner), { "type": "null" }] })
            }
            Type::Defaulted(inner) => self.convert(schema, inner),
            Type::List(item) | Type::Set(item) => {
                json!({ "type": "array", "items": self.convert(schema, item) })
            }
            Type::Tuple(items) => self.tuple(schema, items),
            Type::Map(key, value) | Type::Table(key, value, _) => {
                let value = self.convert(schema, value);
                let mut map = json!({ "type": "object", "additionalProperties": value });
                if key.primitive().starts_with(['i', 'u']) {
                    map["propertyNames"] = json!({ "pattern": INTEGER_PATTERN });
                }
                map
            }
            Type::Fields(fields) => {
                let mut properties = Map::new();
                let mut required = Vec::new();
                for (name, field) in fields.iter().filter(|(_, field)| field.alias.is_none()) {
                    properties.insert(name.clone(), self.convert(schema, &field.value_type));
                    if !field.has_default() && schema.content_field(ty) != Some(name) {
                        required.push(name);
                    }
                }
                json!({ "type": "object", "properties": properties, "required": required })
            }
            Type::Tagged(tag, names) => tagged_enum(tag, names),
        }
    }

    fn variants(
        &mut self,
        schema: &Schema,
        owner: &str,
        variants: &BTreeMap<String, Type>,
    ) -> Value {
        let mut units = Vec::new();
        let mut choices = Vec::new();
        for (name, content) in variants {
            if content.primitive() == "nothing" {
                units.push(name);
                continue;
            }
            // Generators drop a variant with content unless it is a component of its own.
            let id = ComponentId::Variant { owner: owner.to_owned(), name: name.clone() };
            choices.push(self.define(id, |components| {
                let mut variant = object_with(name, &components.convert(schema, content));
                variant["additionalProperties"] = json!(false);
                variant
            }));
        }

        let names = json!({ "type": "string", "enum": units });
        match (choices.is_empty(), units.is_empty()) {
            // An enum without variants has no value to describe.
            (true, true) => return json!({}),
            (true, false) => return names,
            (false, true) => {}
            (false, false) => {
                let id = ComponentId::UnitVariants { owner: owner.to_owned() };
                choices.insert(0, self.define(id, |_| names));
            }
        }
        json!({ "oneOf": choices })
    }

    fn tuple(&mut self, schema: &Schema, items: &[Type]) -> Value {
        let required = items.iter().filter(|item| !matches!(item, Type::Defaulted(_))).count();
        let mut tuple = json!({ "type": "array", "minItems": required, "maxItems": items.len() });
        if items.iter().all(|item| *item == items[0]) {
            tuple["items"] = self.convert(schema, items.first().unwrap_or(&Type::Any));
        } else {
            tuple["prefixItems"] = items.iter().map(|item| self.convert(schema, item)).collect();
        }
        tuple
    }

    fn primitive(&self, name: &str) -> Value {
        match name {
            "nothing" => json!({ "type": "null" }),
            "bool" => json!({ "type": "boolean" }),
            "f32" => json!({ "type": "number", "format": "float" }),
            "f64" => json!({ "type": "number", "format": "double" }),
            "letter" => json!({ "type": "string", "minLength": 1, "maxLength": 1 }),
            "bytes" => json!({ "type": "array", "items": self.primitive("u8") }),
            _ if let Some(integer) = parse_numeric_type(name) => self.integer(&integer),
            _ => json!({ "type": "string" }),
        }
    }

    fn integer(&self, &NumericType { kind, bits, allows_zero }: &NumericType) -> Value {
        let mut number = json!({ "type": "integer" });
        let magnitude_bits = if kind == 'u' { bits } else { bits - 1 };
        // No format is wider than `int64`, and generators take an integer without one for 32 bits.
        number["format"] = json!(if magnitude_bits < 32 { "int32" } else { "int64" });
        // Many tools read a bound as a float, and would round a wider one.
        if bits <= 32 {
            number["minimum"] = json!(-1_i64 << magnitude_bits);
            number["maximum"] = json!((1_i64 << magnitude_bits) - 1);
        }
        if kind == 'u' {
            number["minimum"] = json!(u8::from(!allows_zero));
        }

        let quoted = json!({ "type": "string", "pattern": INTEGER_PATTERN });
        match self.integers {
            Integers::LargeAsStrings if bits >= 64 => quoted,
            Integers::UnsafeAsStrings if bits >= 64 => json!({ "anyOf": [number, quoted] }),
            _ => number,
        }
    }
}

/// Describes an enum with `tag`, whose other fields the tracer cannot see.
fn tagged_enum(tag: &str, variants: &BTreeSet<String>) -> Value {
    let mut tag_schema = json!({ "type": "string" });
    if !variants.is_empty() {
        tag_schema["enum"] = json!(variants);
    }

    let mut object = object_with(tag, &tag_schema);
    // This is the default, but generators give access to further fields only if it is explicit.
    object["additionalProperties"] = json!(true);
    object
}

fn reference_to(component: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{component}") })
}

fn object_with(field: &str, schema: &Value) -> Value {
    json!({ "type": "object", "properties": { field: schema }, "required": [field] })
}
