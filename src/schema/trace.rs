//! Derives a type's schema by driving its `Deserialize` implementation.
//!
//! [`Schema::of`] visits each struct and enum once, and runs a few [probes](super::probe) on each
//! field and variant. The probes are independent, so an opaque field does not hide its siblings.
//!
//! Nodes store and exchange the result of [`Schema::of`], so it must not change for an unchanged type,
//! even where it is wrong. Improvements belong in [`Schema::thorough`].
//!
//! User code may panic on a synthetic value, and the tracer catches that panic. With
//! `panic = "abort"`, it passes no synthetic values to user code.

use std::{
    any::type_name,
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

use serde::{Serialize, de::DeserializeOwned};

use super::{
    Field, NameIndex, Schema, Type,
    app_schema::to_bytes,
    probe::{
        PathStep, Purpose, SerdeKind, TracerError, TracerState, TracingDeserializer, TypeProbe,
        TypeProbeResult, UNIT_VARIANT_VISITOR, UNKNOWN_NAME, option_content,
    },
};
use crate::{runtime::panics::catch_unwind, types::text::pascal_case};

/// Types nested deeper than this are treated as opaque.
const PATH_LEN_MAX: usize = 48;

/// A longer tuple is assumed to be an array, so only its first element is traced.
const TUPLE_LEN_MAX: usize = 32;

/// The maximum number of attempts at one probe if the type keeps rejecting its samples.
const PROBE_ATTEMPTS_MAX: usize = 1_000;

/// The JSON Schema format of each well-known type that is written as a string, by its crate and name.
const STRING_FORMATS: [(&str, &str, &str); 9] = [
    ("uuid", "Uuid", "uuid"),
    ("url", "Url", "uri"),
    ("chrono", "DateTime", "date-time"),
    ("chrono", "NaiveDate", "date"),
    ("jiff", "Timestamp", "date-time"),
    ("jiff", "Date", "date"),
    ("core", "IpAddr", "ip"),
    ("core", "Ipv4Addr", "ipv4"),
    ("core", "Ipv6Addr", "ipv6"),
];

type Name = &'static str;

/// Walks a type depth-first, and builds its schema from the results of probes.
struct SchemaTracer<'a> {
    /// Calls the root type's `deserialize` to run the current probe at the given path.
    deserialize_root: &'a dyn Fn(&mut TracerState, &[PathStep]),
    state: TracerState,
    path: Vec<PathStep>,
    /// The visitors along the current path, to detect recursion through newtypes and collections.
    visitors: Vec<Name>,
    /// Maps each Rust type name, with its serde name in an exact schema, to its name in the schema.
    schema_names: BTreeMap<(Name, Name), String>,
    /// The name of each struct that has an optional field, and a path to it.
    structs_with_defaults: Vec<(String, Vec<PathStep>)>,
    schema: Schema,
}

impl Schema {
    /// Traces the schema of `T`.
    pub fn of<T: DeserializeOwned>() -> Self {
        Self::trace::<T>(cfg!(not(panic = "unwind")))
    }

    /// Like [`of`](Self::of), but tries more samples to find the required fields, and marks those
    /// that stay undecided. A node must not store the result.
    pub fn thorough<T: DeserializeOwned>() -> Self {
        SchemaTracer::new(&probe_at::<T>, Purpose::Thorough).trace()
    }

    /// Like [`thorough`](Self::thorough), but tells [`SystemTime` from `Duration`](super::std_time),
    /// and a variant such as `Ok(())` from a unit variant.
    ///
    /// The result must not be compared with a stored schema.
    pub(crate) fn exact<T: DeserializeOwned>() -> Self {
        SchemaTracer::new(&probe_at::<T>, Purpose::Exact).trace()
    }

    /// Like [`exact`](Self::exact), but names the formats of strings, and gives each type the same
    /// name in all four schemas.
    #[cfg(feature = "http")]
    pub(crate) fn for_openapi<A, B, C, D>() -> [Self; 4]
    where
        A: DeserializeOwned,
        B: DeserializeOwned,
        C: DeserializeOwned,
        D: DeserializeOwned,
    {
        let probes = [probe_at::<A>, probe_at::<B>, probe_at::<C>, probe_at::<D>];
        let mut tracer = SchemaTracer::new(&probes[0], Purpose::OpenApi);
        probes.each_ref().map(|probe| {
            tracer.deserialize_root = probe;
            Self { root: tracer.trace_current(""), ..tracer.schema.clone() }
        })
    }

    pub(super) fn trace<T: DeserializeOwned>(panic_aborts: bool) -> Self {
        let mut tracer = SchemaTracer::new(&probe_at::<T>, Purpose::Stored);
        tracer.state.panic_aborts = panic_aborts;
        tracer.trace()
    }
}

/// How much a type's schema reveals about what its `Deserialize` does to a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transparency {
    /// The tracer found only derived and well-known implementations.
    Plain,
    /// Part of the type runs application code, such as `try_from` or `deserialize_with`.
    Custom,
    /// Part of the type cannot be traced, as with `tag`, `untagged` or `flatten`.
    Opaque,
}

impl Transparency {
    pub(crate) fn of<T: DeserializeOwned>() -> Self {
        let mut tracer = SchemaTracer::new(&probe_at::<T>, Purpose::Stored);
        if tracer.trace().has_opaque_type() {
            Self::Opaque
        } else if tracer.state.has_custom_code {
            Self::Custom
        } else {
            Self::Plain
        }
    }
}

/// serde does not pass on the name of an enum with `tag`, but the type of its tag contains it, as in
/// `<impl Deserialize for shop::Payment>::deserialize::__Field`.
fn tagged_enum_name(tag_type: Name) -> Option<Name> {
    let (_, rest) = tag_type.split_once(" for ")?;
    rest.split(['<', '>']).next()?.rsplit("::").next()
}

/// Joins the names of a type's arguments, as in `VecUser` for `shop::Page<alloc::vec::Vec<shop::User>>`.
/// Also takes a tuple, which is what serde's visitor for a `Range` returns.
fn type_arguments(rust_type: &str) -> String {
    // The type of an enum's tag is the same for all of the enum's arguments.
    if !rust_type.ends_with(['>', ')']) || rust_type.contains("::__Field") {
        return String::new();
    }

    // Search from the end, because the path of a type that is declared in a method has brackets too.
    let mut depth = 0;
    let start = rust_type.rfind(|letter: char| {
        match letter {
            '>' | ')' => depth += 1,
            '<' | '(' => depth -= 1,
            _ => {}
        }
        depth == 0
    });

    let arguments = rust_type[start.unwrap_or_default()..].replace("()", "Unit");
    let paths = arguments.split(['<', '>', '(', ')', '[', ']', ',', ';', '&', ' ']);
    let names = paths.filter_map(|path| path.rsplit("::").next());
    names.filter(|name| !name.starts_with('\'')).map(pascal_case).collect()
}

fn string_format(rust_type: &str) -> Option<&'static str> {
    let (package, _) = rust_type.split_once("::")?;
    let (_, name) = rust_type.rsplit_once("::")?;
    let (.., format) = STRING_FORMATS.iter().find(|known| (known.0, known.1) == (package, name))?;
    Some(format)
}

fn probe_at<T: DeserializeOwned>(state: &mut TracerState, path: &[PathStep]) {
    deserialize_at::<T>(state, path);
}

/// Calls `T::deserialize` to run the current probe at `path`. Returns the value, if one was built.
fn deserialize_at<T: DeserializeOwned>(state: &mut TracerState, path: &[PathStep]) -> Option<T> {
    T::deserialize(TracingDeserializer::new(state, Some(path), type_name::<T>())).ok()
}

/// Builds synthetic values of `T`, one per variant for an enum. Their collections are empty.
pub fn samples<T: DeserializeOwned>() -> Vec<T> {
    let values = RefCell::new(Vec::new());
    let deserialize_root = |state: &mut TracerState, path: &[PathStep]| {
        let value = deserialize_at::<T>(state, path);
        values.borrow_mut().extend(value);
    };
    let mut tracer = SchemaTracer::new(&deserialize_root, Purpose::Stored);
    // Only tests ask for samples, and they need them even at the risk of an abort.
    tracer.state.panic_aborts = false;
    tracer.sample_variants();
    values.into_inner()
}

/// Returns the variants of `T` whose sample matches. The name is empty if `T` is not an enum.
pub(crate) fn matching_variants<T: DeserializeOwned>(is_match: fn(&T) -> bool) -> BTreeSet<String> {
    let names = RefCell::new(BTreeSet::new());
    let deserialize_root = |state: &mut TracerState, path: &[PathStep]| {
        if deserialize_at::<T>(state, path).is_some_and(|value| is_match(&value)) {
            let name = if let [PathStep::Variant(name)] = path { name } else { "" };
            names.borrow_mut().insert(name.to_owned());
        }
    };
    SchemaTracer::new(&deserialize_root, Purpose::Thorough).sample_variants();
    names.into_inner()
}

/// An encoded root value, in which the struct `owner` at `path` got only its `required` fields.
pub(super) struct MinimalSample {
    pub(super) owner: String,
    pub(super) path: Vec<PathStep>,
    pub(super) required: Vec<Name>,
    /// Empty if the root type rejected the sample.
    pub(super) encoded: Vec<u8>,
}

/// Returns the schema of `T`, and a sample for each of its structs that has an optional field.
pub(super) fn minimal_samples<T: Serialize + DeserializeOwned>() -> (Schema, Vec<MinimalSample>) {
    // Nothing shows whether a `Serialize` implementation could panic on a synthetic value.
    if cfg!(not(panic = "unwind")) {
        return Default::default();
    }

    let encoded = RefCell::new(Vec::new());
    let encode_root = |state: &mut TracerState, path: &[PathStep]| {
        if let Some(value) = deserialize_at::<T>(state, path) {
            encoded.replace(to_bytes(&value));
        }
    };
    let mut tracer = SchemaTracer::new(&probe_at::<T>, Purpose::Stored);
    let schema = tracer.trace();
    tracer.deserialize_root = &encode_root;
    // The names must be those of the stored schema, but the samples may be as good as any.
    tracer.state.purpose = Purpose::Thorough;

    let mut samples = Vec::new();
    for (owner, path) in std::mem::take(&mut tracer.structs_with_defaults) {
        tracer.path.clone_from(&path);
        let result = tracer.run_probe(TypeProbe::Minimal);
        let encoded = encoded.take();
        if let Some(TypeProbeResult::Required(required)) = result {
            samples.push(MinimalSample { owner, path, required, encoded });
        }
    }
    (schema, samples)
}

impl<'a> SchemaTracer<'a> {
    fn new(deserialize_root: &'a dyn Fn(&mut TracerState, &[PathStep]), purpose: Purpose) -> Self {
        let mut state = TracerState::default();
        state.purpose = purpose;
        state.panic_aborts = cfg!(not(panic = "unwind"));
        Self {
            deserialize_root,
            state,
            path: Vec::new(),
            visitors: Vec::new(),
            schema_names: BTreeMap::new(),
            structs_with_defaults: Vec::new(),
            schema: Schema { is_thorough: purpose.is_thorough(), ..Schema::default() },
        }
    }

    fn trace(&mut self) -> Schema {
        let root = self.trace_current("");
        Schema { root, ..std::mem::take(&mut self.schema) }
    }

    /// Builds a sample of each variant of the root, or one sample if the root is not an enum.
    fn sample_variants(&mut self) {
        match self.run_probe(TypeProbe::Kind) {
            Some(TypeProbeResult::Kind(SerdeKind::Enum(_, variants), ..)) => {
                for name in variants {
                    self.path = vec![PathStep::Variant(name)];
                    self.run_probe(TypeProbe::Sample);
                }
            }
            _ => drop(self.run_probe(TypeProbe::Sample)),
        }
    }

    /// Runs a probe at the current path, retrying with different samples while the type rejects
    /// them.
    fn run_probe(&mut self, probe: TypeProbe) -> Option<TypeProbeResult> {
        self.state.probe = probe;
        for _ in 0..PROBE_ATTEMPTS_MAX {
            self.state.result = None;
            self.state.should_retry = false;
            self.state.depth = 0;
            self.state.sample_stack.clear();

            if catch_unwind(|| (self.deserialize_root)(&mut self.state, &self.path)).is_err() {
                tracing::info!(
                    "an application type panicked on a synthetic value during schema detection; \
                     the panic was caught and can be ignored"
                );
                self.state.exclude_failed_part();
            }
            if !self.state.should_retry {
                break;
            }
        }
        self.state.result.take()
    }

    /// Traces the type one `step` below the current path.
    fn trace_child(&mut self, step: PathStep, variant: &str) -> Type {
        self.path.push(step);
        let part =
            if self.path.len() < PATH_LEN_MAX { self.trace_current(variant) } else { Type::Any };
        self.path.pop();
        part
    }

    /// Traces the type at the current path. `variant` names the variant whose payload it is, if
    /// any.
    fn trace_current(&mut self, variant: &str) -> Type {
        let Some(TypeProbeResult::Kind(kind, visitor, output_type)) =
            self.run_probe(TypeProbe::Kind)
        else {
            return Type::Any;
        };
        if self.state.purpose.is_exact()
            && kind == SerdeKind::Primitive("nothing")
            && !variant.is_empty()
            && visitor != UNIT_VARIANT_VISITOR
        {
            // `Ok(())` is written as `{"Ok":null}`, but plain `nothing` would mean `"Ok"`. An older
            // client can follow a reference, whereas it would reject a new primitive.
            return self.trace_named("null", "()", |_, _| Type::Plain("nothing".into()));
        }

        let is_named = matches!(kind, SerdeKind::Struct(..) | SerdeKind::Enum(..));
        if !is_named && self.visitors.contains(&visitor) {
            // The type contains itself through newtypes and collections alone.
            return Type::Any;
        }
        // Structs and enums are visited only once, which already breaks any cycle through them.
        // Cycle detection therefore starts afresh inside each one.
        let outer_visitors = is_named.then(|| std::mem::take(&mut self.visitors));
        self.visitors.push(visitor);
        let traced = self.trace_kind(kind, output_type, variant);
        self.visitors.pop();
        if let Some(outer_visitors) = outer_visitors {
            self.visitors = outer_visitors;
        }
        traced
    }

    /// Traces the contents of a type whose kind is known. serde's data model has neither sets nor
    /// `NonZero`, so they are recognized by `output_type`, the Rust type name.
    fn trace_kind(&mut self, kind: SerdeKind, output_type: Name, variant: &str) -> Type {
        let outermost = output_type.split('<').next().unwrap_or(output_type);
        if self.state.purpose == Purpose::OpenApi
            && kind == SerdeKind::Primitive("text")
            && let Some(format) = string_format(outermost)
        {
            return Type::FormattedText(format.to_owned());
        }

        let mut nth = |nth| Box::new(self.trace_child(PathStep::Nth(nth), ""));
        match kind {
            SerdeKind::Any => match self.trace_tagged() {
                tagged @ Type::Tagged(..)
                    if self.state.purpose == Purpose::OpenApi
                        && let Some(name) = tagged_enum_name(output_type) =>
                {
                    self.trace_named(name, output_type, |_, _| tagged)
                }
                ty => ty,
            },
            SerdeKind::Primitive(name) if outermost.contains("NonZero") => {
                Type::Plain(format!("nonzero {name}"))
            }
            SerdeKind::Primitive(name) => Type::Plain(name.to_owned()),
            SerdeKind::Optional => Type::Maybe(nth(0)),
            SerdeKind::List if outermost.ends_with("Set") => Type::Set(nth(0)),
            SerdeKind::List => Type::List(nth(0)),
            SerdeKind::Map => match nth(0) {
                // A struct with `#[serde(flatten)]` deserializes as a map with opaque keys.
                key if *key == Type::Any => Type::Any,
                key => Type::Map(key, nth(1)),
            },
            SerdeKind::Table => {
                let key = nth(0);
                let row = nth(1);
                let was_in_key = std::mem::replace(&mut self.state.is_in_stored_key, true);
                let stored_key = self.trace_child(PathStep::Nth(0), "");
                self.state.is_in_stored_key = was_in_key;
                Type::Table(key, row, Box::new(stored_key))
            }
            SerdeKind::Tuple(count) => self.trace_tuple(count),
            // A struct variant has no type name of its own.
            SerdeKind::Struct("", fields) => self.trace_fields(variant, fields),
            SerdeKind::Struct(name, fields) => {
                self.trace_named(name, output_type, |tracer, name| {
                    tracer.trace_fields(name, fields)
                })
            }
            SerdeKind::Enum(name, variants) => {
                self.trace_named(name, output_type, |tracer, name| {
                    tracer.trace_variants(name, variants)
                })
            }
        }
    }

    /// Returns a reference to a struct or enum, calling `trace` to define it on the first visit.
    fn trace_named(
        &mut self,
        name: Name,
        rust_type: Name,
        trace: impl FnOnce(&mut Self, &str) -> Type,
    ) -> Type {
        let identity = (rust_type, if self.state.purpose.is_exact() { name } else { "" });
        if let Some(schema_name) = self.schema_names.get(&identity) {
            return Type::Named(schema_name.clone());
        }

        let name = match type_arguments(rust_type) {
            arguments if self.state.purpose == Purpose::OpenApi && !arguments.is_empty() => {
                format!("{name}<{arguments}>")
            }
            _ => name.to_owned(),
        };
        let mut candidates =
            (1..).map(|nth| if nth == 1 { name.clone() } else { format!("{name}#{nth}") });
        let name =
            candidates.find(|name| !self.schema.types.contains_key(name)).unwrap_or_default();
        self.schema_names.insert(identity, name.clone());
        // Reserve the name, so that a nested type with the same name gets the next number.
        self.schema.types.insert(name.clone(), Type::Any);
        let definition = trace(self, &name);
        self.schema.types.insert(name.clone(), definition);
        Type::Named(name)
    }

    /// Traces an enum with `#[serde(tag)]` through serde's errors: an empty map reveals the tag
    /// field, and an unknown tag reveals the variant names. Any other self-describing type is
    /// opaque.
    fn trace_tagged(&mut self) -> Type {
        let Some(TypeProbeResult::Rejected(TracerError::MissingField(tag))) =
            self.run_probe(TypeProbe::Tag(None))
        else {
            return Type::Any;
        };
        let names = match self.run_probe(TypeProbe::Tag(Some(tag))) {
            Some(TypeProbeResult::Rejected(TracerError::UnknownVariant(names))) => names,
            _ => &[],
        };
        Type::Tagged(tag.to_owned(), names.iter().map(|name| (*name).to_owned()).collect())
    }

    /// Traces a tuple's elements, then offers ever shorter tuples to find those that may be
    /// omitted.
    fn trace_tuple(&mut self, count: usize) -> Type {
        if count > TUPLE_LEN_MAX {
            return Type::Tuple(vec![self.trace_child(PathStep::Nth(0), ""); count]);
        }
        let mut parts: Vec<Type> =
            (0..count).map(|nth| self.trace_child(PathStep::Nth(nth), "")).collect();
        for (nth, part) in parts.iter_mut().enumerate().rev() {
            if self.run_probe(TypeProbe::Elements(nth)) != Some(TypeProbeResult::Accepted) {
                break;
            }
            *part = Type::Defaulted(Box::new(std::mem::take(part)));
        }
        Type::Tuple(parts)
    }

    /// Records the declaration index of each field or variant name of the type `owner`. Returns the
    /// names grouped by index, so that each group holds one name and its aliases.
    fn index_names(&mut self, owner: &str, names: &[Name]) -> BTreeMap<u64, Vec<Name>> {
        let mut by_index = BTreeMap::<u64, Vec<Name>>::new();
        let mut indexes = BTreeMap::new();
        for (nth, name) in (0..).zip(names) {
            let index = match self.run_probe(TypeProbe::Name(name)) {
                Some(TypeProbeResult::Index(Some(index))) => index,
                _ => nth,
            };
            by_index.entry(index).or_default().push(name);
            indexes.insert((*name).to_owned(), index);
        }

        let accepts_unknown = !matches!(
            self.run_probe(TypeProbe::Name(UNKNOWN_NAME)),
            Some(TypeProbeResult::Rejected(_))
        );
        self.schema.name_indexes.insert(owner.to_owned(), NameIndex { indexes, accepts_unknown });
        by_index
    }

    fn trace_variants(&mut self, owner: &str, variants: &[Name]) -> Type {
        self.index_names(owner, variants);
        let variants = variants.iter().map(|name| {
            let content = self.trace_child(PathStep::Variant(name), &format!("{owner}::{name}"));
            ((*name).to_owned(), content)
        });
        Type::Variants(variants.collect())
    }

    fn trace_fields(&mut self, owner: &str, names: &[Name]) -> Type {
        let by_index = self.index_names(owner, names);
        let (mut required, is_complete) = self.required_fields(names);
        let mut fields = BTreeMap::new();
        for names in by_index.into_values() {
            let field_type = self.trace_child(PathStep::Field(names[0]), "");
            let required_name = names.iter().find_map(|name| required.take(name));

            // serde looks for missing fields in declaration order, so it has passed those before
            // the last required one.
            let is_reached = is_complete || required_name.is_some() || !required.is_empty();
            let is_undecided =
                self.state.purpose.is_thorough() && !is_reached && !self.is_option(names[0]);

            // `names` holds one field's name and aliases. serde's errors use the canonical name, so
            // take it from the missing-field error, or supply two of the names to provoke a
            // duplicate-field error.
            let canonical = match names[..] {
                [one, other, ..] if required_name.is_none() => {
                    match self.run_probe(TypeProbe::Fields(vec![one, other])) {
                        Some(TypeProbeResult::Rejected(TracerError::DuplicateField(canonical))) => {
                            Some(canonical)
                        }
                        _ => None,
                    }
                }
                _ => required_name,
            };

            for name in names {
                let alias = canonical.filter(|canonical| *canonical != name).map(str::to_owned);
                fields.insert(
                    name.to_owned(),
                    Field {
                        value_type: field_type.clone(),
                        optional: required_name.is_none(),
                        is_undecided,
                        alias,
                    },
                );
            }
        }

        if fields.values().any(|field| field.optional) {
            self.structs_with_defaults.push((owner.to_owned(), self.path.clone()));
        }
        Type::Fields(fields)
    }

    /// Whether `field` is an `Option` that may be omitted, unlike one with `deserialize_with`.
    fn is_option(&mut self, field: Name) -> bool {
        self.path.push(PathStep::Field(field));
        let kind = self.run_probe(TypeProbe::Kind);
        self.path.pop();
        kind.is_some() && option_content(self.state.target_type).is_some()
    }

    /// Finds a struct's required fields by supplying each one that it reports missing. Stops at the
    /// first field for which no sample can be built. Also returns whether it has found them all.
    fn required_fields(&mut self, names: &[Name]) -> (BTreeSet<Name>, bool) {
        let mut supplied = Vec::new();
        loop {
            match self.run_probe(TypeProbe::Fields(supplied.clone())) {
                Some(TypeProbeResult::Rejected(TracerError::MissingField(name)))
                    if names.contains(&name) && !supplied.contains(&name) =>
                {
                    supplied.push(name);
                }
                result => {
                    let is_complete = result == Some(TypeProbeResult::Accepted);
                    return (supplied.into_iter().collect(), is_complete);
                }
            }
        }
    }
}
