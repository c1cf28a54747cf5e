//! Describes the JSON form of a type, for error messages and for the listing of methods.

use std::{collections::BTreeMap, fmt, ops::Not};

use serde::Serialize;
use serde_json::json;

use super::{Method, Methods};
use crate::schema::{Field, Schema, Type};

const NOTATION: &str = "Shapes are JSON, without the quotes around names. `a | b` is a choice, \
    `name?` may be left out, `[a, ...]` is a list, and `{[key]: value}` is a map. A type's name is \
    defined under `types`, or after `where`. Only the service's source describes `any`, or `...` in \
    an object. Send a decimal as a string, or it may be rounded.";

/// What the methods of a state machine take and return.
#[derive(Default, Serialize)]
pub(crate) struct Listing {
    commands: BTreeMap<String, MethodShapes>,
    queries: BTreeMap<String, MethodShapes>,
    /// The shape of each struct and enum that the methods refer to.
    types: BTreeMap<String, String>,
    notation: &'static str,
    usage: &'static str,
}

#[derive(Serialize)]
struct MethodShapes {
    arguments: String,
    result: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip_serializing_if = "Not::not")]
    can_wait: bool,
}

impl Listing {
    pub(crate) fn new(usage: &'static str) -> Self {
        Self { notation: NOTATION, usage, ..Self::default() }
    }

    pub(crate) fn add_command(&mut self, name: String, method: Method<'_>) {
        let shapes = self.method_shapes(method);
        self.commands.insert(name, shapes);
    }

    pub(crate) fn add_query(&mut self, name: String, method: Method<'_>) {
        let shapes = self.method_shapes(method);
        self.queries.insert(name, shapes);
    }

    fn method_shapes(&mut self, method: Method<'_>) -> MethodShapes {
        let Methods { requests, replies, .. } = method.methods;
        let (result, error) = method.outcomes();
        MethodShapes {
            arguments: match method.parameters() {
                unit if unit.primitive() == "nothing" => "{}".into(),
                parameters => self.shape(requests, parameters),
            },
            result: self.shape(replies, result),
            error: error.map(|error| self.shape(replies, error)),
            can_wait: method.can_wait(),
        }
    }

    /// Describes `ty`, and adds the types that the description refers to.
    fn shape(&mut self, schema: &Schema, ty: &Type) -> String {
        let writer = ShapeWriter { schema, references: Vec::new(), inlines_types: false };
        let (shape, types) = writer.shape_with_types(ty);

        // Each schema names its types separately, so another may use a name for a different type.
        for (name, definition) in &types {
            if self.types.get(name).is_some_and(|known| known != definition) {
                return schema.shape(ty);
            }
        }
        self.types.extend(types);
        shape
    }
}

impl fmt::Display for Listing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (verb, methods) in [("write", &self.commands), ("read", &self.queries)] {
            for (name, MethodShapes { arguments, result, error, can_wait }) in methods {
                writeln!(f, "{}", format!("{verb} {name}").trim_end())?;
                writeln!(f, "  arguments  {arguments}\n  result     {result}")?;
                if let Some(error) = error {
                    writeln!(f, "  error      {error}")?;
                }
                if *can_wait {
                    writeln!(f, "  can wait   yes")?;
                }
            }
        }
        if !self.types.is_empty() {
            writeln!(f, "types")?;
        }
        for (name, shape) in &self.types {
            writeln!(f, "  {name} = {shape}")?;
        }
        writeln!(f, "\n{}\n\n{}", self.notation, self.usage)
    }
}

impl Method<'_> {
    pub(crate) fn arguments_shape(self) -> String {
        match self.parameters() {
            unit if unit.primitive() == "nothing" => "{}".into(),
            parameters => self.methods.requests.shape(parameters),
        }
    }
}

impl Schema {
    /// Describes `ty` in the [`NOTATION`], followed by the types that the description refers to.
    pub(super) fn shape(&self, ty: &Type) -> String {
        let writer = ShapeWriter { schema: self, references: Vec::new(), inlines_types: true };
        let (mut shape, types) = writer.shape_with_types(self.definition(ty));
        for (name, definition) in types {
            shape += &format!(", where {name} = {definition}");
        }
        shape
    }
}

struct ShapeWriter<'a> {
    schema: &'a Schema,
    references: Vec<(&'a str, &'a Type)>,
    /// Whether to write a struct or enum in place of its name, where that is possible.
    inlines_types: bool,
}

impl<'a> ShapeWriter<'a> {
    /// Returns the shape of `ty`, and the name and shape of each type that it refers to.
    fn shape_with_types(mut self, ty: &'a Type) -> (String, Vec<(String, String)>) {
        let shape = self.shape(ty);
        let mut types = Vec::new();
        while let Some(&(name, definition)) = self.references.get(types.len()) {
            types.push((name.to_owned(), self.shape(definition)));
        }
        (shape, types)
    }

    fn shape(&mut self, ty: &'a Type) -> String {
        match ty {
            Type::Any => "any".into(),
            Type::Plain(name) => primitive_shape(name).into(),
            Type::FormattedText(_) => primitive_shape("text").into(),
            Type::Named(name) => self.named(name, self.schema.definition(ty)),
            Type::Maybe(inner) => format!("{} | null", self.shape(inner)),
            Type::Defaulted(inner) => format!("{}?", self.shape(inner)),
            Type::List(item) | Type::Set(item) => format!("[{}, ...]", self.shape(item)),
            Type::Tuple(items) => format!("[{}]", join(items, ", ", |item| self.shape(item))),
            Type::Map(key, value) | Type::Table(key, value, _) => {
                format!("{{[{}]: {}}}", self.shape(key), self.shape(value))
            }
            Type::Fields(fields) => self.fields(fields, self.schema.content_field(ty)),
            Type::Variants(variants) => join(variants, " | ", |(name, ty)| match ty.primitive() {
                "nothing" => json!(name).to_string(),
                _ => format!("{{{name}: {}}}", self.shape(ty)),
            }),
            Type::Tagged(tag, names) if names.is_empty() => format!("{{{tag}: string, ...}}"),
            Type::Tagged(tag, names) => {
                format!("{{{tag}: {}, ...}}", join(names, " | ", |name| json!(name).to_string()))
            }
        }
    }

    /// Writes a type in place only if it names no other, because that could recurse.
    fn named(&mut self, name: &'a str, definition: &'a Type) -> String {
        let is_unit = definition.primitive() == "nothing";
        if is_unit || (self.inlines_types && !definition.contains(is_reference)) {
            return self.shape(definition);
        }
        if !self.references.iter().any(|(known, _)| *known == name) {
            self.references.push((name, definition));
        }
        name.into()
    }

    fn fields(&mut self, fields: &'a BTreeMap<String, Field>, content: Option<&str>) -> String {
        // An older node does not mark undecided fields, which follow a required opaque field.
        let knows_defaults = self.schema.is_thorough
            || fields.values().all(|field| {
                let ty = self.schema.definition(&field.value_type);
                field.optional || !ty.contains(|ty| matches!(ty, Type::Any | Type::Tagged(..)))
            });

        let fields = fields.iter().filter(|(_, field)| field.alias.is_none());
        let fields = join(fields, ", ", |(name, field @ Field { value_type, .. })| {
            let has_default =
                field.has_default() && (knows_defaults || matches!(value_type, Type::Maybe(_)));
            let mark = if has_default || content == Some(name) { "?" } else { "" };
            format!("{name}{mark}: {}", self.shape(value_type))
        });
        format!("{{{fields}}}")
    }
}

fn primitive_shape(name: &str) -> &str {
    match name {
        "text" => "string",
        "letter" => "char",
        "bytes" => "[u8, ...]",
        "nothing" => "null",
        name => name,
    }
}

fn is_reference(ty: &Type) -> bool {
    match ty {
        Type::Map(key, _) => key.contains(is_reference),
        ty => matches!(ty, Type::Named(_)),
    }
}

fn join<I: IntoIterator>(items: I, separator: &str, text: impl FnMut(I::Item) -> String) -> String {
    Vec::from_iter(items.into_iter().map(text)).join(separator)
}
