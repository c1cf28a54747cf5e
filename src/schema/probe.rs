//! A deserializer that inspects one part of a type.
//!
//! Rust has no reflection, so the [tracer](super::trace) discovers a type's schema by calling its
//! `Deserialize` implementation repeatedly. Each call is a *probe* that answers one question, such
//! as "which type does this field have?" or "may this field be omitted?".
//!
//! [`TracingDeserializer`] follows a path into the type, supplying field and variant names on the
//! way, and runs the probe at the end of the path, the *target*. Some probes need synthetic values,
//! called *samples*: to reach a tuple's second element, for example, the first must be supplied. If
//! the type rejects a sample, the probe is retried with another string, or without the offending
//! field or variant.
//!
//! A probe aborts with an error as soon as it has its result, so user conversions such as
//! `try_from` rarely run.

use std::{
    any::type_name,
    collections::{BTreeMap, BTreeSet},
    fmt,
    hash::{Hash, Hasher},
    mem,
};

use serde::{
    Deserializer,
    de::{
        self, DeserializeSeed, EnumAccess, Expected, IntoDeserializer, MapAccess, SeqAccess,
        VariantAccess, Visitor,
    },
};

/// The `expecting` message by which the tracer recognizes a `Table`.
pub(crate) const TABLE_EXPECTING: &str = "the rows of a table";

/// Stands for the visitor of a unit variant, which has none.
pub(super) const UNIT_VARIANT_VISITOR: &str = "()";

/// The depth at which a sample is abandoned, because its type may recurse forever.
const SAMPLE_DEPTH_MAX: usize = 48;

/// How many of the [`SAMPLE_STRINGS`] a stored schema is traced with. Neither this number nor those
/// strings may change, or an unchanged application would get another fingerprint.
const STORED_STRINGS: usize = 9;

/// How many variants of an enum with `tag` are tried as a sample.
const TAGGED_VARIANTS_MAX: usize = 32;

/// Candidate strings for types that parse their input, such as addresses, IDs and dates.
const SAMPLE_STRINGS: [&str; 21] = [
    "a",
    "1",
    "127.0.0.1",
    "127.0.0.1:1",
    "00000000-0000-4000-8000-000000000000",
    "2000-01-01T00:00:00Z",
    "2000-01-01",
    "http://a.example/",
    "a@a.example",
    "1.0.0",
    "::1",
    "[::1]:1",
    "10.0.0.0/8",
    "::/0",
    "2000-01-01T00:00:00",
    "00:00:00",
    "0x1",
    "USD",
    "US",
    "/a",
    "+12025550100",
];

/// The crates and modules whose hand-written `Deserialize` reads back whatever was serialized.
const LOSSLESS_MODULES: [&str; 13] = [
    "alloc::",
    "core::",
    "std::",
    "bytes::",
    "chrono::",
    "hashbrown::",
    "imbl::",
    "indexmap::",
    "jiff::",
    "time::",
    "uuid::",
    "sixbells::machine::table::Table",
    "sixbells::types::",
];

/// Whether the outermost part of a Rust type is built in, or comes from [`LOSSLESS_MODULES`].
fn is_lossless(rust_type: &str) -> bool {
    rust_type.starts_with(['(', '['])
        || !rust_type.contains("::")
        || LOSSLESS_MODULES.iter().any(|module| rust_type.starts_with(module))
}

/// The name of a type, field or variant.
type Name = &'static str;

/// One step of the path from a type to a nested part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PathStep {
    /// Enters an `Option`, a list or tuple element, or the key (0) or value (1) of a map.
    Nth(usize),
    Field(Name),
    Variant(Name),
}

/// The question to answer at the target.
#[derive(Clone, Debug, Default)]
pub(super) enum TypeProbe {
    /// Finds which serde type is requested. Yields [`TypeProbeResult::Kind`].
    #[default]
    Kind,
    /// Looks up a field or variant name. Yields [`TypeProbeResult::Index`].
    Name(Name),
    /// Tests whether samples of just these fields are accepted.
    Fields(Vec<Name>),
    /// Tests whether this number of sample elements is accepted.
    Elements(usize),
    /// Offers an empty map, or one with only the tag field, to an internally tagged enum.
    Tag(Option<Name>),
    /// Builds a complete sample.
    Sample,
    /// Builds a complete root value that contains the target, which is a struct. Omits all optional
    /// fields that are not on the path. Yields [`TypeProbeResult::Required`].
    Minimal,
}

/// The kind of value that a `Deserialize` implementation requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum SerdeKind {
    /// The type relies on a self-describing format.
    Any,
    Primitive(Name),
    Optional,
    List,
    /// A tuple or array of this length.
    Tuple(usize),
    Map,
    /// A disk-backed [`Table`](crate::Table).
    Table,
    /// The struct's name, which is empty for a struct variant, and its field names.
    Struct(Name, &'static [Name]),
    /// The enum's name and its variant names.
    Enum(Name, &'static [Name]),
}

/// The answer to a `TypeProbe`.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum TypeProbeResult {
    /// The serde type, and the Rust type names of the visitor and its output.
    Kind(SerdeKind, Name, Name),
    /// The name is accepted. Holds its declaration index if `Deserialize` is derived.
    Index(Option<u64>),
    /// The fields that the target needed.
    Required(Vec<Name>),
    Accepted,
    Rejected(TracerError),
}

/// Why deserialization stopped early.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum TracerError {
    /// This field was supplied twice, possibly through an alias.
    DuplicateField(Name),
    /// This field was omitted and has no default.
    MissingField(Name),
    /// The variant is unknown. Holds the expected names.
    UnknownVariant(&'static [Name]),
    /// Any other error. Also used to abort deserialization once a probe has its result.
    Other,
}

impl fmt::Display for TracerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

impl std::error::Error for TracerError {}

impl de::Error for TracerError {
    fn custom<T: fmt::Display>(_reason: T) -> Self {
        Self::Other
    }

    fn duplicate_field(field: Name) -> Self {
        Self::DuplicateField(field)
    }

    fn missing_field(field: Name) -> Self {
        Self::MissingField(field)
    }

    fn unknown_variant(_variant: &str, expected: &'static [Name]) -> Self {
        Self::UnknownVariant(expected)
    }
}

/// Identifies a field or variant by its Rust type, enclosing variant (or `""`) and name.
type FieldOrVariantId = (Name, Name, Name);

/// Identifies the place of a sample by its innermost field or variant, and by its visitor.
type ChoiceId = (Option<FieldOrVariantId>, Name);

/// The current probe, and what earlier probes have revealed about valid samples.
#[derive(Debug, Default)]
pub(super) struct TracerState {
    pub(super) probe: TypeProbe,
    pub(super) result: Option<TypeProbeResult>,
    /// Whether a panic would abort the process. If so, user code never receives a sample.
    pub(super) panic_aborts: bool,
    pub(super) purpose: Purpose,
    /// The name of the Rust type at the target of the latest `Kind` probe.
    pub(super) target_type: Name,
    /// Whether the probe targets a table key in its stored form, which is not human-readable.
    pub(super) is_in_stored_key: bool,
    /// Whether this attempt has changed how samples are built, by choosing another string or
    /// excluding a field or variant, so that a retry may get further.
    pub(super) should_retry: bool,
    /// The stack of fields and variants whose samples are being built.
    pub(super) sample_stack: Vec<FieldOrVariantId>,
    /// The current nesting depth, which bounds the recursion into a recursive type.
    pub(super) depth: usize,
    /// Whether a probe has reached a conversion or a hand-written visitor.
    pub(super) has_custom_code: bool,
    /// Fields and variants for which no sample can be built.
    excluded: BTreeSet<FieldOrVariantId>,
    /// The fields that each struct has reported as missing, by Rust type and variant.
    required: BTreeMap<(Name, Name), Vec<Name>>,
    /// The index of the candidate to use as each sample.
    choices: BTreeMap<ChoiceId, usize>,
    /// The choice to make if the current sample is rejected.
    next_choice: Option<(ChoiceId, usize)>,
}

impl TracerState {
    /// Excludes the innermost field or variant from future samples after its sample failed, unless
    /// `should_retry` shows that there already is another change to try.
    pub(super) fn exclude_failed_part(&mut self) {
        if let Some(part) = self.sample_stack.pop()
            && !self.should_retry
        {
            self.should_retry = self.excluded.insert(part);
        }
    }

    /// Returns which of `count` candidates to offer to `visitor`.
    fn choose(&mut self, visitor: Name, count: usize) -> usize {
        let id = (self.sample_stack.last().copied(), visitor);
        let index = self.choices.get(&id).copied().unwrap_or(0);
        self.next_choice = (index + 1 < count).then_some((id, index + 1));
        index
    }

    /// Retries the probe with the next candidate, if there is one.
    fn reject_choice(&mut self) {
        if let Some((id, index)) = self.next_choice.take() {
            self.choices.insert(id, index);
            self.should_retry = true;
        }
    }

    fn is_minimal(&self) -> bool {
        matches!(self.probe, TypeProbe::Minimal)
    }

    /// Stores the probe's result, and returns an error to abort the deserialization.
    fn finish<T>(&mut self, result: TypeProbeResult) -> Result<T, TracerError> {
        self.result.get_or_insert(result);
        Err(TracerError::Other)
    }

    /// Finishes a probe that tests whether the type accepts the supplied input.
    fn finish_with_outcome<T>(
        &mut self,
        outcome: Result<T, TracerError>,
    ) -> Result<T, TracerError> {
        self.finish(outcome.map_or_else(TypeProbeResult::Rejected, |_| TypeProbeResult::Accepted))
    }

    /// Deserializes a nested value. Without a path to follow, builds a sample.
    fn deserialize_part<'de, S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
        path: Option<&[PathStep]>,
    ) -> Result<S::Value, TracerError> {
        self.depth += 1;
        self.next_choice = None;
        let result = if self.depth > SAMPLE_DEPTH_MAX && path.is_none() {
            Err(TracerError::Other)
        } else {
            seed.deserialize(TracingDeserializer::new(self, path, type_name::<S::Value>()))
        };
        self.depth -= 1;

        // A conversion such as `try_from` rejects a sample after its visitor has accepted it.
        if self.purpose.is_thorough() && path.is_none() && result.is_err() {
            self.reject_choice();
        }
        self.next_choice = None;
        result
    }

    /// Supplies a field or variant name to `seed`. If `is_target` is set, the name is the subject
    /// of a [`TypeProbe::Name`] probe, which this call finishes.
    fn deserialize_name<'de, S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
        name: Name,
        is_target: bool,
    ) -> Result<S::Value, TracerError> {
        let result = seed.deserialize(name.into_deserializer());
        match result {
            Ok(identifier) if is_target => {
                // serde's derive parses names into an enum called `__Field`, whose discriminant is
                // the declaration index.
                let is_derived = type_name::<S::Value>().ends_with("__Field");
                self.finish(TypeProbeResult::Index(
                    is_derived.then(|| discriminant_of(&identifier)),
                ))
            }
            Err(error) if is_target => self.finish(TypeProbeResult::Rejected(error)),
            result => result,
        }
    }
}

/// Extracts a discriminant's numeric value, which is exposed only through `Hash`.
struct DiscriminantHasher(u64);

/// Returns the discriminant of an enum, or the same number for all values of any other type.
pub(crate) fn discriminant_of<T>(value: &T) -> u64 {
    let mut hasher = DiscriminantHasher(0);
    mem::discriminant(value).hash(&mut hasher);
    hasher.0
}

impl Hasher for DiscriminantHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        let add = |number: u64, byte: &u8| number << 8 | u64::from(*byte);
        self.0 = if cfg!(target_endian = "big") {
            bytes.iter().fold(0, add)
        } else {
            bytes.iter().rev().fold(0, add)
        };
    }
}

/// A deserializer that follows a path into a type and runs one probe there.
pub(super) struct TracingDeserializer<'a> {
    state: &'a mut TracerState,
    /// The remaining path to the target. `None` builds a sample.
    path: Option<&'a [PathStep]>,
    /// The name of the Rust type being deserialized, or empty inside a newtype.
    rust_type: Name,
    /// The variant whose content is being deserialized, or empty if there is none.
    variant: Name,
}

impl<'a> TracingDeserializer<'a> {
    pub(super) fn new(
        state: &'a mut TracerState,
        path: Option<&'a [PathStep]>,
        rust_type: Name,
    ) -> Self {
        // At the target of a `Sample` probe, stop following the path and build a sample.
        let is_sample = matches!((path, &state.probe), (Some([]), TypeProbe::Sample));
        Self { state, path: path.filter(|_| !is_sample), rust_type, variant: "" }
    }

    /// Returns the probe to run if this deserializer has reached the target.
    fn probe_at_target(&self) -> Option<&TypeProbe> {
        self.path.filter(|path| path.is_empty()).map(|_| &self.state.probe)
    }

    /// Handles the type's request for a value of `kind`. Returns an error, which stops the
    /// deserialization, in two cases:
    ///
    /// - This is the target of a `Kind` probe, which now has its result.
    /// - User code could panic on the sample, and a panic would abort the process.
    fn on_kind(
        &mut self,
        kind: SerdeKind,
        VisitorTypeNames { visitor, output_type }: VisitorTypeNames,
    ) -> Result<(), TracerError> {
        if matches!(self.probe_at_target(), Some(TypeProbe::Kind)) {
            self.state.target_type = self.rust_type;
            // serde's derive calls its visitors `__Visitor`.
            let is_hand_written = !is_lossless(output_type) && !visitor.contains("__Visitor");
            let is_converted = !is_lossless(self.rust_type) && self.rust_type != output_type;
            // Adapters such as `serde_bytes` are lossless, and are used for the largest values.
            self.state.has_custom_code |=
                (is_hand_written || is_converted) && kind != SerdeKind::Primitive("bytes");
            return self.state.finish(TypeProbeResult::Kind(kind, visitor, output_type));
        }

        // User code may see the sample if the visitor's output is converted to another type, or if
        // a custom type parses a primitive.
        let is_standard = !output_type.contains("::")
            || ["alloc::", "core::", "std::"].iter().any(|prefix| output_type.starts_with(prefix));
        let cannot_panic = output_type == self.rust_type
            && (is_standard || !matches!(kind, SerdeKind::Primitive(_)));
        if self.path.is_none() && self.state.panic_aborts && !cannot_panic {
            Err(TracerError::Other)
        } else {
            Ok(())
        }
    }

    /// Returns the elements to supply to a list, tuple or map. A sample has `count` of them.
    fn elements(self, count: usize) -> ElementSupplier<'a> {
        let (leading, path) = match (self.path, self.probe_at_target()) {
            (Some([PathStep::Nth(nth), rest @ ..]), _) => (nth + 1, Some(rest)),
            (_, Some(TypeProbe::Elements(count))) => (*count, None),
            _ => (count, None),
        };
        let trailing = if self.state.is_minimal() { count.saturating_sub(leading) } else { 0 };
        ElementSupplier { state: self.state, remaining: leading + trailing, trailing, path }
    }

    /// Offers the current candidate to a type that accepts several forms.
    fn opaque_sample<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, TracerError> {
        if is_tag_visitor::<V>() {
            // serde also takes a list that starts with the variant's index, which needs no names.
            let index = self.state.choose(type_name::<V>(), TAGGED_VARIANTS_MAX);
            return visitor.visit_seq(de::value::SeqDeserializer::new([index].into_iter()));
        }
        match self.state.choose(type_name::<V>(), 5 + SAMPLE_STRINGS.len()) {
            0 => visitor.visit_u64(1),
            1 => visitor.visit_unit(),
            2 => visitor.visit_bool(true),
            3 => visitor.visit_seq(self.elements(0)),
            4 => visitor.visit_map(self.elements(0)),
            index => visitor.visit_str(SAMPLE_STRINGS[index - 5]),
        }
    }

    /// Builds a struct for a [`TypeProbe::Minimal`] probe. If that reveals another required field,
    /// the probe is retried.
    fn minimal_struct<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, TracerError> {
        let owner = (type_name::<V::Value>(), self.variant);
        let mut remaining = self.state.required.get(&owner).cloned().unwrap_or_default();
        let mut path = None;
        match self.path {
            Some([]) => self.state.result = Some(TypeProbeResult::Required(remaining.clone())),
            Some([PathStep::Field(name), rest @ ..]) => {
                remaining.retain(|required| required != name);
                remaining.insert(0, name);
                path = Some(rest);
            }
            _ => {}
        }

        let stack_len = self.state.sample_stack.len();
        let fields = FieldSupplier { state: self.state, owner, remaining, path, probe: None };
        let result = visitor.visit_map(fields);
        self.state.sample_stack.truncate(stack_len);

        let required = self.state.required.entry(owner).or_default();
        match &result {
            Err(TracerError::MissingField(name)) if !required.contains(name) => required.push(name),
            // The path has supplied this field under an alias.
            Err(TracerError::DuplicateField(name)) => required.retain(|other| other != name),
            _ => return result,
        }
        self.state.should_retry = true;
        result
    }
}

/// Whether `V` is serde's own visitor for an enum with `tag`, whose behaviour is known.
fn is_tag_visitor<V>() -> bool {
    type_name::<V>().contains("TaggedContentVisitor")
}

/// Returns the name of `T`, given the name of `Option<T>`.
pub(super) fn option_content(rust_type: Name) -> Option<Name> {
    rust_type.strip_prefix("core::option::Option<")?.strip_suffix('>')
}

struct VisitorTypeNames {
    visitor: Name,
    output_type: Name,
}

fn visitor_type_names<'de, V: Visitor<'de>>() -> VisitorTypeNames {
    VisitorTypeNames { visitor: type_name::<V>(), output_type: type_name::<V::Value>() }
}

/// Implements the `Deserializer` methods for primitives, given each one's name in the schema and
/// its sample value. Numbers use 1, which `NonZero` types accept too.
macro_rules! deserialize_primitives {
    ($($method:ident $name:literal $visit:ident($($value:expr)?);)*) => {$(
        fn $method<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, TracerError> {
            self.on_kind(SerdeKind::Primitive($name), visitor_type_names::<V>())?;
            visitor.$visit($($value)?)
        }
    )*};
}

impl<'de> Deserializer<'de> for TracingDeserializer<'_> {
    type Error = TracerError;

    fn is_human_readable(&self) -> bool {
        !self.state.is_in_stored_key
    }

    deserialize_primitives! {
        deserialize_bool "bool" visit_bool(true);
        deserialize_i8 "i8" visit_i8(1);
        deserialize_i16 "i16" visit_i16(1);
        deserialize_i32 "i32" visit_i32(1);
        deserialize_i64 "i64" visit_i64(1);
        deserialize_i128 "i128" visit_i128(1);
        deserialize_u8 "u8" visit_u8(1);
        deserialize_u16 "u16" visit_u16(1);
        deserialize_u32 "u32" visit_u32(1);
        deserialize_u64 "u64" visit_u64(1);
        deserialize_u128 "u128" visit_u128(1);
        deserialize_f32 "f32" visit_f32(1.0);
        deserialize_f64 "f64" visit_f64(1.0);
        deserialize_char "letter" visit_char('a');
        deserialize_bytes "bytes" visit_bytes(&[1]);
        deserialize_byte_buf "bytes" visit_byte_buf(vec![1]);
        deserialize_unit "nothing" visit_unit();
    }

    fn deserialize_str<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, TracerError> {
        self.on_kind(SerdeKind::Primitive("text"), visitor_type_names::<V>())?;
        let count =
            if self.state.purpose.is_thorough() { SAMPLE_STRINGS.len() } else { STORED_STRINGS };
        let index = self.state.choose(type_name::<V>(), count);
        // A visitor may also have been offered opaque samples, of which there are more.
        let result = visitor.visit_str(SAMPLE_STRINGS[index.min(count - 1)]);
        if result.is_err() {
            self.state.reject_choice();
        }
        result
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, TracerError> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, TracerError> {
        self.on_kind(SerdeKind::Optional, visitor_type_names::<V>())?;
        match self.path {
            Some([_, rest @ ..]) => {
                let inner = option_content(type_name::<V::Value>()).unwrap_or_default();
                visitor.visit_some(TracingDeserializer::new(self.state, Some(rest), inner))
            }
            _ => visitor.visit_none(),
        }
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _name: Name,
        visitor: V,
    ) -> Result<V::Value, TracerError> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: Name,
        visitor: V,
    ) -> Result<V::Value, TracerError> {
        // Newtypes consume no path step, so a recursive one needs its own depth limit.
        self.state.depth += 1;
        if self.state.depth > SAMPLE_DEPTH_MAX * 4 {
            return Err(TracerError::Other);
        }
        let result =
            visitor.visit_newtype_struct(TracingDeserializer::new(self.state, self.path, ""));
        self.state.depth -= 1;
        result
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, TracerError> {
        self.on_kind(SerdeKind::List, visitor_type_names::<V>())?;
        visitor.visit_seq(self.elements(0))
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        mut self,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, TracerError> {
        self.on_kind(SerdeKind::Tuple(count), visitor_type_names::<V>())?;
        let is_target = self.probe_at_target().is_some();
        let mut elements = self.elements(count);
        let result = visitor.visit_seq(&mut elements);
        if is_target { elements.state.finish_with_outcome(result) } else { result }
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _name: Name,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, TracerError> {
        self.deserialize_tuple(count, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, TracerError> {
        let expected = (&visitor as &dyn Expected).to_string();
        let is_table = expected == TABLE_EXPECTING;
        self.on_kind(
            if is_table { SerdeKind::Table } else { SerdeKind::Map },
            visitor_type_names::<V>(),
        )?;
        // A path leads into one entry, which has a key and a value.
        let count = if matches!(self.path, Some([_, ..])) { 2 } else { 0 };
        visitor.visit_map(self.elements(count))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        mut self,
        name: Name,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, TracerError> {
        self.on_kind(SerdeKind::Struct(name, fields), visitor_type_names::<V>())?;
        if self.state.is_minimal() {
            return self.minimal_struct(visitor);
        }

        let owner = (type_name::<V::Value>(), self.variant);
        let probe = self.probe_at_target().cloned();
        let is_included = |name: &&Name| !self.state.excluded.contains(&(owner.0, owner.1, **name));
        let (mut remaining, path) = match (self.path, &probe) {
            (Some([PathStep::Field(name), rest @ ..]), _) => (vec![*name], Some(rest)),
            (_, Some(TypeProbe::Name(name))) => (vec![*name], None),
            (_, Some(TypeProbe::Fields(names))) => (names.clone(), None),
            _ => (fields.iter().filter(is_included).copied().collect(), None),
        };
        remaining.reverse();

        let stack_len = self.state.sample_stack.len();
        let result = visitor.visit_map(FieldSupplier {
            state: self.state,
            owner,
            remaining,
            path,
            probe: probe.as_ref(),
        });

        // A field that is still on the stack is one whose sample failed.
        if self.state.sample_stack.len() > stack_len && probe.is_none() {
            self.state.exclude_failed_part();
        }
        self.state.sample_stack.truncate(stack_len);
        if probe.is_some() { self.state.finish_with_outcome(result) } else { result }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        mut self,
        name: Name,
        variants: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, TracerError> {
        self.on_kind(SerdeKind::Enum(name, variants), visitor_type_names::<V>())?;
        let owner = type_name::<V::Value>();
        let (variant, path, is_target) = match (self.path, self.probe_at_target()) {
            (Some([PathStep::Variant(name), rest @ ..]), _) => (*name, Some(rest), false),
            (_, Some(TypeProbe::Name(name))) => (*name, None, true),
            _ => {
                // Build a sample from the first variant that has not failed and would not recurse.
                let mut parts = variants.iter().map(|name| (owner, "", *name));
                let part = parts.find(|part| {
                    !self.state.excluded.contains(part) && !self.state.sample_stack.contains(part)
                });
                let part = part.ok_or(TracerError::Other)?;
                let stack_len = self.state.sample_stack.len();

                self.state.sample_stack.push(part);
                let deserializer = TracingDeserializer {
                    state: self.state,
                    path: None,
                    rust_type: owner,
                    variant: part.2,
                };
                let result = visitor.visit_enum(VariantSupplier { deserializer, is_target: false });
                if result.is_err() {
                    self.state.exclude_failed_part();
                }
                self.state.sample_stack.truncate(stack_len);
                return result;
            }
        };

        visitor.visit_enum(VariantSupplier {
            deserializer: TracingDeserializer {
                variant,
                ..TracingDeserializer::new(self.state, path, owner)
            },
            is_target,
        })
    }

    fn deserialize_identifier<V: Visitor<'de>>(
        mut self,
        _visitor: V,
    ) -> Result<V::Value, TracerError> {
        self.on_kind(SerdeKind::Any, visitor_type_names::<V>())?;
        Err(TracerError::Other)
    }

    fn deserialize_any<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, TracerError> {
        self.on_kind(SerdeKind::Any, visitor_type_names::<V>())?;
        if self.path.is_none() && self.state.purpose.is_thorough() && !self.state.panic_aborts {
            return self.opaque_sample(visitor);
        }

        let is_tagged = is_tag_visitor::<V>();
        let Some(TypeProbe::Tag(tag)) = self.probe_at_target().filter(|_| is_tagged) else {
            return Err(TracerError::Other);
        };
        let map = de::value::MapDeserializer::new(tag.map(|tag| (tag, UNKNOWN_NAME)).into_iter());
        self.state.finish_with_outcome(visitor.visit_map(map))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(
        mut self,
        visitor: V,
    ) -> Result<V::Value, TracerError> {
        self.on_kind(SerdeKind::Any, visitor_type_names::<V>())?;
        visitor.visit_unit()
    }
}

/// Supplies list or tuple elements, or one map entry.
struct ElementSupplier<'a> {
    state: &'a mut TracerState,
    remaining: usize,
    /// How many elements follow the one into which the path continues.
    trailing: usize,
    path: Option<&'a [PathStep]>,
}

impl<'de> SeqAccess<'de> for ElementSupplier<'_> {
    type Error = TracerError;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, TracerError> {
        let Some(left) = self.remaining.checked_sub(1) else { return Ok(None) };
        self.remaining = left;
        self.state.deserialize_part(seed, self.path.filter(|_| left == self.trailing)).map(Some)
    }
}

impl<'de> MapAccess<'de> for ElementSupplier<'_> {
    type Error = TracerError;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, TracerError> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<S::Value, TracerError> {
        self.next_element_seed(seed)?.ok_or(TracerError::Other)
    }

    /// Reaches a map's value type without needing a sample of its key.
    fn next_entry_seed<K: DeserializeSeed<'de>, V: DeserializeSeed<'de>>(
        &mut self,
        key: K,
        value: V,
    ) -> Result<Option<(K::Value, V::Value)>, TracerError> {
        if self.state.is_minimal() {
            let Some(key) = self.next_key_seed(key)? else { return Ok(None) };
            return Ok(Some((key, self.next_value_seed(value)?)));
        }

        // `remaining` is 1 if the path leads to the key, and 2 if it leads to the value.
        match self.remaining {
            0 => Ok(None),
            1 => self.state.deserialize_part(key, self.path).and(Err(TracerError::Other)),
            _ => self.state.deserialize_part(value, self.path).and(Err(TracerError::Other)),
        }
    }
}

/// Supplies the fields of a struct.
struct FieldSupplier<'a> {
    state: &'a mut TracerState,
    /// The Rust type name and the variant name, which is empty for a struct.
    owner: (Name, Name),
    /// The fields still to supply, in reverse order.
    remaining: Vec<Name>,
    path: Option<&'a [PathStep]>,
    probe: Option<&'a TypeProbe>,
}

impl<'a> FieldSupplier<'a> {
    /// Returns the path into the current field. It continues only into the last one.
    fn field_path(&self) -> Option<&'a [PathStep]> {
        if self.remaining.is_empty() { self.path } else { None }
    }
}

impl<'de> MapAccess<'de> for FieldSupplier<'_> {
    type Error = TracerError;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, TracerError> {
        let Some(name) = self.remaining.pop() else { return Ok(None) };
        if self.field_path().is_none() {
            self.state.sample_stack.push((self.owner.0, self.owner.1, name));
        }
        self.state
            .deserialize_name(seed, name, matches!(self.probe, Some(TypeProbe::Name(_))))
            .map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<S::Value, TracerError> {
        let path = self.field_path();
        // Erase the error, so that a nested missing field is not attributed to this struct.
        let value =
            self.state.deserialize_part(seed, path).map_err(|_nested| TracerError::Other)?;
        if path.is_none() {
            self.state.sample_stack.pop();
        }
        Ok(value)
    }
}

/// Supplies one variant of an enum.
struct VariantSupplier<'a> {
    deserializer: TracingDeserializer<'a>,
    /// Whether the probe targets the variant's name.
    is_target: bool,
}

impl<'de> EnumAccess<'de> for VariantSupplier<'_> {
    type Error = TracerError;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self), TracerError> {
        Ok((
            self.deserializer.state.deserialize_name(
                seed,
                self.deserializer.variant,
                self.is_target,
            )?,
            self,
        ))
    }
}

impl<'de> VariantAccess<'de> for VariantSupplier<'_> {
    type Error = TracerError;

    fn unit_variant(mut self) -> Result<(), TracerError> {
        self.deserializer.rust_type = "()";
        let unit = VisitorTypeNames { visitor: UNIT_VARIANT_VISITOR, output_type: "()" };
        self.deserializer.on_kind(SerdeKind::Primitive("nothing"), unit)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<S::Value, TracerError> {
        self.deserializer.state.deserialize_part(seed, self.deserializer.path)
    }

    fn tuple_variant<V: Visitor<'de>>(
        self,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, TracerError> {
        self.deserializer.deserialize_tuple(count, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, TracerError> {
        self.deserializer.deserialize_struct("", fields, visitor)
    }
}

/// What a schema is traced for. Each purpose adds detail to the one before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// Nodes store and exchange the schema, so it must never change. See
    /// [`Schema::of`](super::Schema::of).
    #[default]
    Stored,
    /// Tries more samples: more strings, other strings after a failed conversion, and values for
    /// opaque types. See [`Schema::thorough`](super::Schema::thorough).
    Thorough,
    /// Also separates types whose JSON forms differ. See [`Schema::exact`](super::Schema::exact).
    Exact,
    /// Also names enums with `tag`, type arguments, and the formats of strings. No other build
    /// would understand the result.
    OpenApi,
}

impl Purpose {
    pub(super) fn is_thorough(self) -> bool {
        self >= Self::Thorough
    }

    pub(super) fn is_exact(self) -> bool {
        self >= Self::Exact
    }
}

/// A name that no real field or variant has.
pub(super) const UNKNOWN_NAME: &str = "\0";
