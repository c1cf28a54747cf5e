//! A serializer that hashes a value instead of encoding it.
//!
//! Members compare the [`digest`] of their states to detect divergence. It is the same whether the
//! cluster uses MessagePack or bincode. The same traversal can also collect:
//!
//! - per-field hashes, to name the field in which two values differ ([`FieldHashes`]);
//! - the fields and variants that occur in the value ([`ObservedSchema`]);
//! - constructs that may change when encoded and decoded again ([`RoundTripRisks`]).
//!
//! # Invariants
//!
//! - Values that serialize identically have the same digest on every machine and in every sixbells
//!   build, because members compare digests.
//! - The [`ListOrder`] says whether the order of a list or a map matters.

use std::{any::type_name, cell::Cell, fmt::Display, mem};

use serde::{Serialize, ser};

use super::{
    field_hashes::{DigestError, FieldHashes},
    hash_sets::is_hash_collection,
    observed_schema::{ObservedSchema, ValueKind},
};
use crate::{
    encoding::bounded_de::{STACK_BYTES, StackBudget},
    runtime::yield_thread,
};

/// The number of values that a background digest hashes between CPU yields.
const VALUES_PER_YIELD: u32 = 1 << 15;

/// A generous estimate of a scalar's size in memory, excluding a string's contents.
const VALUE_BYTES: u64 = 16;

/// Byte strings of at least this length are faster to hash with a CRC.
const CRC_THRESHOLD_BYTES: usize = 64;

/// Odd constants with roughly balanced bits, for [`mix`].
const SEEDS: [u64; 2] = [0x9e37_79b9_7f4a_7c15, 0xd1b5_4a32_d192_ed03];

/// Whether the order of a list's elements affects the hash. That of a map's entries does not, except
/// with [`IgnoredInHashCollections`](Self::IgnoredInHashCollections).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListOrder {
    Significant,
    /// The order is ignored only in hash sets. A value without one hashes as with `Significant`.
    IgnoredInSets,
    /// Like `IgnoredInSets`, but the order of a map matters too, unless it is a hash map.
    IgnoredInHashCollections,
    Ignored,
}

impl ListOrder {
    fn depends_on_type(self) -> bool {
        matches!(self, Self::IgnoredInSets | Self::IgnoredInHashCollections)
    }
}

/// Hashes a value's serialized content.
///
/// # Errors
/// Fails if the value's `Serialize` fails, or if it is nested more than `depth_max` deep.
pub(crate) fn digest<T: Serialize + ?Sized>(
    value: &T,
    order: ListOrder,
    depth_max: usize,
) -> Result<u64, DigestError> {
    let mut hasher = HashingSerializer::new(order, depth_max);
    hasher.visit(value)?;
    Ok(hasher.hash)
}

/// Returns a map entry's contribution to the map's hash, and its approximate size in memory.
///
/// # Errors
/// As [`digest`].
pub(crate) fn hash_entry<K: Serialize + ?Sized, V: Serialize + ?Sized>(
    key: &K,
    value: &V,
    order: ListOrder,
) -> Result<(u64, u64), DigestError> {
    let mut hasher = HashingSerializer::new(order, usize::MAX);
    key.serialize(&mut hasher)?;
    hasher.visit(value)?;
    Ok((hasher.hash, hasher.estimated_bytes))
}

/// Stands in for a map whose entry hashes are already summed, so that a disk-backed `Table` can be
/// hashed without reading its rows. Only [`HashingSerializer`] understands it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MapDigest {
    /// The wrapping sum of [`hash_entry`] over all entries.
    pub(crate) sum: u64,
    /// The number of entries.
    pub(crate) count: u64,
}

/// The newtype name by which the serializer recognizes a [`MapDigest`].
const MAP_DIGEST_NAME: &str = "sixbells::Summed";

thread_local! {
    /// Passes a [`MapDigest`] to the serializer, outside serde's data model.
    static PENDING_MAP_DIGEST: Cell<MapDigest> = const { Cell::new(MapDigest { sum: 0, count: 0 }) };
}

impl Serialize for MapDigest {
    fn serialize<S: ser::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        PENDING_MAP_DIGEST.set(*self);
        serializer.serialize_newtype_struct(MAP_DIGEST_NAME, &())
    }
}

/// Constructs that may not survive a round trip, so that the value must be decoded to verify it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RoundTripRisks {
    /// `Some(None)` or `Some(())`, which MessagePack encodes like `None`.
    pub(crate) has_ambiguous_some: bool,
    /// A 128-bit integer.
    pub(crate) has_int128: bool,
    /// A field omitted by `skip_serializing_if`.
    pub(crate) has_skipped_field: bool,
    /// Whether the previous token was `Some`.
    is_after_some: bool,
}

/// Scans a value for round-trip risks, at a fraction of the cost of hashing it.
///
/// # Errors
/// As [`digest`].
pub(crate) fn scan_risks<T: Serialize + ?Sized>(
    value: &T,
    depth_max: usize,
) -> Result<RoundTripRisks, DigestError> {
    let mut hasher = HashingSerializer::with_collector(
        HashCollector::Risks(RoundTripRisks::default()),
        depth_max,
    );
    value.serialize(&mut hasher)?;
    match hasher.collector {
        HashCollector::Risks(risks) => Ok(risks),
        _ => Ok(RoundTripRisks::default()),
    }
}

/// Computes a value's per-field hashes, ignoring list order.
///
/// # Errors
/// As [`digest`].
pub(crate) fn field_hashes<T: Serialize + ?Sized>(
    value: &T,
    depth_max: usize,
) -> Result<FieldHashes, DigestError> {
    let collector = HashCollector::Fields(FieldHashes::default());
    let mut hasher = HashingSerializer {
        should_yield: true,
        ..HashingSerializer::with_collector(collector, depth_max)
    };
    value.serialize(&mut hasher)?;
    match hasher.collector {
        HashCollector::Fields(hashes) => Ok(hashes.with_hash(hasher.hash)),
        _ => Ok(FieldHashes::default()),
    }
}

/// Computes a state's per-field hashes. With `bytes_max`, gives up early on a larger state, and
/// never yields the CPU, because the caller may hold a lock.
///
/// # Errors
/// Fails if the state's `Serialize` fails, or if the state exceeds `bytes_max`.
pub(crate) fn state_field_hashes<T: Serialize + ?Sized>(
    state: &T,
    order: ListOrder,
    bytes_max: Option<u64>,
) -> Result<FieldHashes, DigestError> {
    let mut hasher = HashingSerializer {
        should_yield: bytes_max.is_none(),
        collector: HashCollector::Fields(FieldHashes::with_limit(bytes_max)),
        ..HashingSerializer::new(order, usize::MAX)
    };
    hasher.visit(state)?;
    let HashCollector::Fields(mut hashes) = hasher.collector else {
        return Ok(FieldHashes::default());
    };
    hashes.set_size(hasher.estimated_bytes)?;
    hashes.length = hasher.last_count;
    Ok(hashes.with_hash(hasher.hash))
}

/// Collects the fields and variants that occur in a value.
pub(crate) fn observe_schema<T: Serialize + ?Sized>(
    value: &T,
) -> Result<ObservedSchema, DigestError> {
    let collector = HashCollector::Schema(ObservedSchema::default());
    let mut hasher = HashingSerializer {
        should_yield: true,
        order: ListOrder::IgnoredInSets,
        ..HashingSerializer::with_collector(collector, usize::MAX)
    };
    // Treat the root as a field whose type, variant and field names are all empty, so that its kind
    // is recorded too.
    hasher.visit_child(Some([""; 3]), value)?;
    match hasher.collector {
        HashCollector::Schema(schema) => Ok(schema),
        _ => Ok(ObservedSchema::default()),
    }
}

/// Like [`digest`], but yields the CPU periodically, for hashing a state in the background.
pub(crate) fn digest_yielding<T: Serialize + ?Sized>(
    value: &T,
    order: ListOrder,
    depth_max: usize,
) -> Result<u64, DigestError> {
    let mut hasher =
        HashingSerializer { should_yield: true, ..HashingSerializer::new(order, depth_max) };
    hasher.visit(value)?;
    Ok(hasher.hash)
}

/// What the serializer collects during the traversal.
enum HashCollector {
    HashOnly,
    /// Scans for risks without hashing.
    Risks(RoundTripRisks),
    Fields(FieldHashes),
    Schema(ObservedSchema),
}

/// A serializer that hashes its input.
struct HashingSerializer {
    hash: u64,
    order: ListOrder,
    /// The type of the value being visited. Tracked only if the order depends on it.
    visited_type: Option<&'static str>,
    stack: StackBudget,
    /// The current nesting depth.
    depth: usize,
    depth_max: usize,
    /// Whether to yield the CPU periodically.
    should_yield: bool,
    values_since_yield: u32,
    /// The approximate memory size of the values seen so far.
    estimated_bytes: u64,
    /// The number of elements in the compound value that ended last.
    last_count: u64,
    collector: HashCollector,
}

/// Combines two words by multiplying them and XORing the halves of the 128-bit product.
#[expect(clippy::cast_possible_truncation, reason = "both halves are used")]
fn mix(one: u64, other: u64) -> u64 {
    let product = u128::from(one ^ SEEDS[0]) * u128::from(other ^ SEEDS[1]);
    product as u64 ^ (product >> 64) as u64
}

impl HashingSerializer {
    #[inline]
    fn new(order: ListOrder, depth_max: usize) -> Self {
        Self {
            hash: 0,
            order,
            visited_type: None,
            stack: StackBudget::new(STACK_BYTES),
            depth: 0,
            depth_max,
            should_yield: false,
            values_since_yield: 0,
            estimated_bytes: 0,
            last_count: 0,
            collector: HashCollector::HashOnly,
        }
    }

    #[inline]
    fn with_collector(collector: HashCollector, depth_max: usize) -> Self {
        Self { collector, ..Self::new(ListOrder::Ignored, depth_max) }
    }

    /// Visits a value, and notes its type name. If the value turns out to be a sequence, that name
    /// tells whether it is a hash set.
    #[inline]
    fn visit<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), DigestError> {
        if self.order.depends_on_type() {
            self.visited_type = Some(type_name::<T>());
        }
        value.serialize(self)
    }

    /// Returns whether the sequence that starts now is a hash set, and records it if so.
    fn detect_hash_set(&mut self) -> bool {
        let is_set = self.visited_type.is_some_and(is_hash_collection);
        match &mut self.collector {
            HashCollector::Fields(hashes) => hashes.has_hash_set |= is_set,
            HashCollector::Schema(schema) if is_set => schema.record_kind(ValueKind::UnorderedList),
            _ => {}
        }
        is_set
    }

    /// Mixes one token into the hash, or passes it to a collector that needs no hash. `bits` is the
    /// token's value, or 0 if it has none.
    #[inline]
    fn add_token(&mut self, kind: ValueKind, bits: u64) {
        match &mut self.collector {
            HashCollector::HashOnly | HashCollector::Fields(_) => {}
            HashCollector::Risks(risks) => {
                risks.has_ambiguous_some |=
                    risks.is_after_some && matches!(kind, ValueKind::None | ValueKind::Unit);
                risks.is_after_some = matches!(kind, ValueKind::Some);
                risks.has_skipped_field |= matches!(kind, ValueKind::Skipped);
                return;
            }
            HashCollector::Schema(schema) => return schema.record_kind(kind),
        }
        self.hash = mix(self.hash.rotate_left(5) ^ kind as u64, bits);
    }

    /// Hashes a scalar.
    #[inline]
    fn add_scalar(&mut self, kind: ValueKind, bits: u64) {
        self.add_token(kind, bits);
        self.estimated_bytes += VALUE_BYTES;
        self.values_since_yield += u32::from(self.should_yield);
        if self.values_since_yield == VALUES_PER_YIELD {
            self.values_since_yield = 0;
            yield_thread();
        }
    }

    /// Hashes a scalar but counts it as one byte, so that a `Vec<u8>` is not overestimated.
    fn add_byte(&mut self, kind: ValueKind, bits: u64) {
        self.add_scalar(kind, bits);
        self.estimated_bytes -= VALUE_BYTES - 1;
    }

    fn add_int128(&mut self, bits: u128) {
        match &mut self.collector {
            HashCollector::Risks(risks) => risks.has_int128 = true,
            HashCollector::Schema(schema) => schema.record_kind(ValueKind::Int128),
            HashCollector::HashOnly | HashCollector::Fields(_) => {}
        }
        let low = bits & u128::from(u64::MAX);
        let high = bits >> 64;
        let [low, high] = [low, high].map(|half| u64::try_from(half).unwrap_or(u64::MAX));
        self.add_scalar(ValueKind::Int, mix(low, high));
    }

    /// Hashes a string or byte string: a long one by CRC, and a short one eight bytes at a time.
    fn add_bytes(&mut self, kind: ValueKind, bytes: &[u8]) {
        if matches!(self.collector, HashCollector::Risks(_)) {
            return self.add_token(kind, 0);
        }
        let mut hash = bytes.len() as u64;
        self.estimated_bytes += hash;
        if bytes.len() >= CRC_THRESHOLD_BYTES {
            return self.add_scalar(kind, mix(hash, crc32fast::hash(bytes).into()));
        }
        let (words, rest) = bytes.as_chunks::<8>();
        for word in words {
            hash = mix(hash, u64::from_le_bytes(*word));
        }
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        self.add_scalar(kind, mix(hash, u64::from_le_bytes(last)));
    }

    /// Fails before a recursive value overflows the stack.
    ///
    /// Counting levels is not enough: bincode has no level limit, and options and newtypes add no
    /// level. The budget is the same as for decoding.
    #[inline]
    fn check_stack(&self) -> Result<(), DigestError> {
        if self.stack.is_exhausted() {
            return Err(DigestError("the value is nested too deeply".into()));
        }
        Ok(())
    }

    /// Enters a nesting level. Fails if that exceeds the depth limit or the stack budget.
    #[inline]
    fn descend(&mut self) -> Result<(), DigestError> {
        self.check_stack()?;
        self.depth += 1;
        if self.depth <= self.depth_max {
            Ok(())
        } else {
            Err(DigestError(format!(
                "the value is nested more than {} levels deep",
                self.depth_max
            )))
        }
    }

    /// Starts a compound value. If it is unordered, its elements are hashed separately and summed.
    #[inline]
    fn begin_compound(&mut self, kind: ValueKind) -> Result<CompoundHasher<'_>, DigestError> {
        self.descend()?;
        let is_unordered = match kind {
            ValueKind::Map => {
                self.order != ListOrder::IgnoredInHashCollections
                    || self.visited_type.is_some_and(is_hash_collection)
            }
            ValueKind::List => self.order == ListOrder::Ignored || self.detect_hash_set(),
            _ => false,
        };
        self.add_token(kind, 0);
        Ok(CompoundHasher {
            outer_hash: self.hash,
            sum: 0,
            count: 0,
            is_unordered,
            owner: EnclosingType::default(),
            field_index: 0,
            hasher: self,
        })
    }

    /// Visits a named field, given its enclosing type and its index there.
    fn visit_field<T: Serialize + ?Sized>(
        &mut self,
        owner: EnclosingType,
        index: u32,
        name: &'static str,
        value: &T,
    ) -> Result<(), DigestError> {
        match &mut self.collector {
            HashCollector::HashOnly | HashCollector::Risks(_) => self.visit(value),
            HashCollector::Fields(hashes) => {
                // Start from zero, so that earlier fields do not affect this field's hash.
                let field_slot = hashes.enter(name);
                let outer_hash = mem::take(&mut self.hash);
                self.last_count = 0;
                self.visit(value)?;
                if let HashCollector::Fields(hashes) = &mut self.collector {
                    hashes.leave(field_slot, self.hash, self.last_count);
                }
                self.hash = mix(outer_hash.rotate_left(5), self.hash);
                Ok(())
            }
            HashCollector::Schema(schema) => {
                schema.record_index(owner, name, index);
                self.visit_child(Some([owner[0], owner[1], name]), value)
            }
        }
    }

    /// Visits a nested value, tracking its scope when collecting the schema. `field` holds the
    /// type, variant and field names, and is `None` for an element of a collection or tuple.
    fn visit_child<T: Serialize + ?Sized>(
        &mut self,
        field: Option<[&'static str; 3]>,
        value: &T,
    ) -> Result<(), DigestError> {
        let HashCollector::Schema(schema) = &mut self.collector else {
            if let HashCollector::Fields(hashes) = &mut self.collector {
                hashes.set_size(self.estimated_bytes)?;
            }
            return self.visit(value);
        };
        let parent = schema.enter(field);
        self.visit(value)?;
        if let HashCollector::Schema(schema) = &mut self.collector {
            schema.leave(parent);
        }
        Ok(())
    }

    /// Records the enum variant whose content follows.
    fn add_variant(&mut self, enum_name: &'static str, index: u32, name: &'static str) {
        self.add_token(ValueKind::Variant, index.into());
        if let HashCollector::Schema(schema) = &mut self.collector {
            schema.record_index([enum_name, name], "", index);
        }
    }
}

/// A type name and a variant name, which is empty for a struct.
type EnclosingType = [&'static str; 2];

/// Hashes the elements of a list, tuple, map or struct.
struct CompoundHasher<'a> {
    hasher: &'a mut HashingSerializer,
    /// The hash before the first element. Saved because unordered elements each start from zero.
    outer_hash: u64,
    /// The sum of the element hashes if they are unordered. Addition makes their order irrelevant.
    sum: u64,
    count: u64,
    is_unordered: bool,
    /// The type whose fields are being visited.
    owner: EnclosingType,
    /// The one-based position of the current field, counting skipped fields.
    field_index: u32,
}

impl<'a> CompoundHasher<'a> {
    fn with_owner(self, owner: EnclosingType) -> CompoundHasher<'a> {
        CompoundHasher { owner, ..self }
    }

    fn add_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), DigestError> {
        self.count += 1;
        if !self.is_unordered {
            return self.hasher.visit_child(None, value);
        }
        self.hasher.hash = 0;
        self.hasher.visit_child(None, value)?;
        self.sum = self.sum.wrapping_add(self.hasher.hash);
        Ok(())
    }

    /// Leaves the compound value, and mixes its elements and their count into the hash.
    fn finish(self) {
        self.hasher.depth -= 1;
        self.hasher.last_count = self.count;
        if self.is_unordered {
            self.hasher.hash = mix(self.outer_hash, self.sum);
        }
        // `List` serves as the end marker for every kind of compound value.
        self.hasher.add_token(ValueKind::List, self.count);
    }
}

impl<'a> ser::Serializer for &'a mut HashingSerializer {
    type Ok = ();
    type Error = DigestError;
    type SerializeSeq = CompoundHasher<'a>;
    type SerializeTuple = CompoundHasher<'a>;
    type SerializeTupleStruct = CompoundHasher<'a>;
    type SerializeTupleVariant = CompoundHasher<'a>;
    type SerializeMap = CompoundHasher<'a>;
    type SerializeStruct = CompoundHasher<'a>;
    type SerializeStructVariant = CompoundHasher<'a>;

    fn is_human_readable(&self) -> bool {
        false
    }

    fn serialize_bool(self, value: bool) -> Result<(), DigestError> {
        self.add_byte(ValueKind::Bool, value.into());
        Ok(())
    }

    fn serialize_i8(self, value: i8) -> Result<(), DigestError> {
        self.add_byte(ValueKind::Int, i64::from(value).cast_unsigned());
        Ok(())
    }

    fn serialize_i16(self, value: i16) -> Result<(), DigestError> {
        self.serialize_i64(value.into())
    }

    fn serialize_i32(self, value: i32) -> Result<(), DigestError> {
        self.serialize_i64(value.into())
    }

    fn serialize_i64(self, value: i64) -> Result<(), DigestError> {
        self.add_scalar(ValueKind::Int, value.cast_unsigned());
        Ok(())
    }

    fn serialize_i128(self, value: i128) -> Result<(), DigestError> {
        self.add_int128(value.cast_unsigned());
        Ok(())
    }

    fn serialize_u8(self, value: u8) -> Result<(), DigestError> {
        self.add_byte(ValueKind::Int, value.into());
        Ok(())
    }

    fn serialize_u16(self, value: u16) -> Result<(), DigestError> {
        self.serialize_u64(value.into())
    }

    fn serialize_u32(self, value: u32) -> Result<(), DigestError> {
        self.serialize_u64(value.into())
    }

    fn serialize_u64(self, value: u64) -> Result<(), DigestError> {
        self.add_scalar(ValueKind::Int, value);
        Ok(())
    }

    fn serialize_u128(self, value: u128) -> Result<(), DigestError> {
        self.add_int128(value);
        Ok(())
    }

    fn serialize_f32(self, value: f32) -> Result<(), DigestError> {
        self.add_scalar(ValueKind::Float, value.to_bits().into());
        Ok(())
    }

    fn serialize_f64(self, value: f64) -> Result<(), DigestError> {
        self.add_scalar(ValueKind::Float, value.to_bits());
        Ok(())
    }

    fn serialize_char(self, value: char) -> Result<(), DigestError> {
        self.add_scalar(ValueKind::Text, u32::from(value).into());
        Ok(())
    }

    fn serialize_str(self, value: &str) -> Result<(), DigestError> {
        self.add_bytes(ValueKind::Text, value.as_bytes());
        Ok(())
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<(), DigestError> {
        self.add_bytes(ValueKind::Bytes, value);
        Ok(())
    }

    fn serialize_none(self) -> Result<(), DigestError> {
        self.add_scalar(ValueKind::None, 0);
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), DigestError> {
        self.check_stack()?;
        self.add_token(ValueKind::Some, 0);
        self.visit(value)
    }

    fn serialize_unit(self) -> Result<(), DigestError> {
        self.add_scalar(ValueKind::Unit, 0);
        Ok(())
    }

    fn serialize_unit_struct(self, _name: &'static str) -> Result<(), DigestError> {
        self.serialize_unit()
    }

    fn serialize_unit_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
    ) -> Result<(), DigestError> {
        self.add_variant(name, index, variant);
        self.serialize_unit()
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<(), DigestError> {
        if name == MAP_DIGEST_NAME {
            if let HashCollector::Fields(hashes) = &mut self.collector {
                hashes.has_table = true;
            }
            let mut map_hasher = self.begin_compound(ValueKind::Map)?;
            let MapDigest { sum, count } = PENDING_MAP_DIGEST.get();
            map_hasher.sum = sum;
            map_hasher.count = count;
            map_hasher.finish();
            return Ok(());
        }
        self.visit(value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<(), DigestError> {
        self.add_variant(name, index, variant);
        self.descend()?;
        self.visit_field([name, variant], index, variant, value)?;
        self.depth -= 1;
        Ok(())
    }

    fn serialize_seq(self, _len: Option<usize>) -> Result<CompoundHasher<'a>, DigestError> {
        self.begin_compound(ValueKind::List)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<(), DigestError> {
        // The type name of `I` identifies a hash set even if `visit` saw only a wrapper, such as a
        // lock or a type with a hand-written `Serialize`.
        if self.order.depends_on_type() {
            self.visited_type = Some(type_name::<I>());
        }
        let mut list = self.begin_compound(ValueKind::List)?;
        items.into_iter().try_for_each(|item| list.add_element(&item))?;
        list.finish();
        Ok(())
    }

    fn serialize_tuple(self, _len: usize) -> Result<CompoundHasher<'a>, DigestError> {
        self.begin_compound(ValueKind::Fields)
    }

    fn serialize_tuple_struct(
        self,
        name: &'static str,
        count: usize,
    ) -> Result<CompoundHasher<'a>, DigestError> {
        if let HashCollector::Schema(schema) = &mut self.collector {
            // Record the field count under the empty name, to detect an appended field.
            schema.record_index([name, ""], "", u32::try_from(count).unwrap_or(u32::MAX));
        }
        self.begin_compound(ValueKind::Fields)
    }

    fn serialize_tuple_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        _len: usize,
    ) -> Result<CompoundHasher<'a>, DigestError> {
        self.add_variant(name, index, variant);
        self.begin_compound(ValueKind::Fields)
    }

    fn serialize_map(self, _len: Option<usize>) -> Result<CompoundHasher<'a>, DigestError> {
        self.begin_compound(ValueKind::Map)
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self,
        entries: I,
    ) -> Result<(), DigestError> {
        if self.order.depends_on_type() {
            self.visited_type = Some(type_name::<I>());
        }
        let mut map = self.begin_compound(ValueKind::Map)?;
        for (key, value) in entries {
            ser::SerializeMap::serialize_entry(&mut map, &key, &value)?;
        }
        map.finish();
        Ok(())
    }

    fn serialize_struct(
        self,
        name: &'static str,
        _len: usize,
    ) -> Result<CompoundHasher<'a>, DigestError> {
        Ok(self.begin_compound(ValueKind::Fields)?.with_owner([name, ""]))
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        _len: usize,
    ) -> Result<CompoundHasher<'a>, DigestError> {
        self.add_variant(name, index, variant);
        Ok(self.begin_compound(ValueKind::Fields)?.with_owner([name, variant]))
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Result<(), DigestError> {
        self.serialize_str(&value.to_string())
    }
}

/// Implements serde's traits for compound values with unnamed elements.
macro_rules! impl_unnamed_elements {
    ($($trait:ident, $method:ident;)*) => {$(
        impl ser::$trait for CompoundHasher<'_> {
            type Ok = ();
            type Error = DigestError;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), DigestError> {
                self.add_element(value)
            }

            fn end(self) -> Result<(), DigestError> {
                self.finish();
                Ok(())
            }
        }
    )*};
}

impl_unnamed_elements! {
    SerializeSeq, serialize_element;
    SerializeTuple, serialize_element;
    SerializeTupleStruct, serialize_field;
    SerializeTupleVariant, serialize_field;
}

/// Implements serde's traits for compound values with named fields.
macro_rules! impl_named_fields {
    ($($trait:ident)*) => {$(
        impl ser::$trait for CompoundHasher<'_> {
            type Ok = ();
            type Error = DigestError;

            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                name: &'static str,
                value: &T,
            ) -> Result<(), DigestError> {
                self.count += 1;
                self.field_index += 1;
                self.hasher.visit_field(self.owner, self.field_index, name, value)
            }

            fn skip_field(&mut self, name: &'static str) -> Result<(), DigestError> {
                self.field_index += 1;
                self.hasher.add_token(ValueKind::Skipped, self.count);
                if let HashCollector::Schema(schema) = &mut self.hasher.collector {
                    schema.record_index(self.owner, name, self.field_index);
                }
                Ok(())
            }

            fn end(self) -> Result<(), DigestError> {
                if let HashCollector::Schema(schema) = &mut self.hasher.collector {
                    // Record the field count under the empty name, to detect an appended field.
                    schema.record_index(self.owner, "", self.field_index);
                }
                self.finish();
                Ok(())
            }
        }
    )*};
}

impl_named_fields! { SerializeStruct SerializeStructVariant }

impl ser::SerializeMap for CompoundHasher<'_> {
    type Ok = ();
    type Error = DigestError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), DigestError> {
        self.count += 1;
        if self.is_unordered {
            // Hash each entry from zero. `serialize_value` adds the result to the sum.
            self.hasher.hash = 0;
        }
        self.hasher.visit_child(None, key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), DigestError> {
        self.hasher.visit_child(None, value)?;
        self.sum = self.sum.wrapping_add(self.hasher.hash);
        Ok(())
    }

    fn end(self) -> Result<(), DigestError> {
        self.finish();
        Ok(())
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_types, reason = "application types may contain hash maps")]
mod tests {
    use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

    use super::*;

    fn hash<T: Serialize>(value: T) -> u64 {
        digest(&value, ListOrder::Significant, usize::MAX).unwrap()
    }

    /// Members compare digests, and may run different sixbells builds.
    #[test]
    fn golden_digests() {
        let value = (7_u16, Some("ab"), BTreeMap::from([(1, 2.5)]), [Ok::<_, ()>(())]);
        assert_eq!(digest(&value, ListOrder::IgnoredInSets, usize::MAX).unwrap(), GOLDEN);
        assert_eq!(hash(value), GOLDEN);
    }
    const GOLDEN: u64 = 1_844_517_148_362_483_579;

    #[test]
    fn distinct_values_have_distinct_digests() {
        #[derive(Serialize)]
        struct Skips {
            #[serde(skip_serializing_if = "Option::is_none")]
            one: Option<u8>,
            #[serde(skip_serializing_if = "Option::is_none")]
            other: Option<u8>,
        }
        let digests = [
            hash(None::<Option<()>>),
            hash(Some(None::<()>)),
            hash(Some(Some(()))),
            hash(vec![1, 2]),
            hash(vec![2, 1]),
            hash(vec![vec![1], vec![2]]),
            hash(vec![vec![1, 2], vec![]]),
            hash("ab"),
            hash("ab\0"),
            hash("long".repeat(50)),
            hash("gnol".repeat(50)),
            hash(u128::from(u64::MAX) + 1),
            hash(1.0),
            hash(BTreeMap::from([(1, 2), (3, 4)])),
            hash(BTreeMap::from([(1, 4), (3, 2)])),
            hash(Skips { one: Some(5), other: None }),
            hash(Skips { one: None, other: Some(5) }),
        ];
        assert_eq!(BTreeSet::from(digests).len(), digests.len(), "{digests:?}");
    }

    #[test]
    fn estimates_memory_size() {
        let estimate = |value: &dyn Fn(&mut HashingSerializer)| {
            let mut hasher = HashingSerializer::new(ListOrder::Significant, usize::MAX);
            value(&mut hasher);
            hasher.estimated_bytes
        };
        let all = [
            estimate(&|hasher| (7_u64, "x".repeat(100)).serialize(hasher).unwrap()),
            estimate(&|hasher| vec![1_u8; 1_000].serialize(hasher).unwrap()),
        ];
        assert_eq!(all, [VALUE_BYTES + 100 + VALUE_BYTES, 1_000]);
    }

    #[test]
    fn ignores_map_order_and_optionally_set_order() {
        let maps = || (0..100).map(|n| (n, n * n)).collect::<HashMap<i32, i32>>();
        assert_eq!(hash(maps()), hash(maps()));
        let sets = || (0..100).collect::<HashSet<i32>>();
        let any = |set| digest(&set, ListOrder::Ignored, usize::MAX).unwrap();
        assert_eq!(any(sets()), any(sets()));
    }

    #[test]
    fn watch_hash_ignores_only_the_order_of_hash_collections() {
        struct InsertionOrder([(u8, u8); 2]);
        impl Serialize for InsertionOrder {
            fn serialize<S: ser::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
                out.collect_map(self.0)
            }
        }
        fn hash(value: impl Serialize) -> u64 {
            digest(&value, ListOrder::IgnoredInHashCollections, usize::MAX).unwrap()
        }

        assert_ne!(hash(InsertionOrder([(1, 2), (3, 4)])), hash(InsertionOrder([(3, 4), (1, 2)])));
        let set = || (0..100).collect::<HashSet<i32>>();
        let map = || Some((0..100).map(|n| (n, set())).collect::<HashMap<_, _>>());
        assert_eq!(hash(map()), hash(map()));
    }

    #[test]
    fn rejects_excessive_nesting() {
        #[derive(Serialize)]
        struct Deep(Vec<Deep>);
        let deep = |levels| (1..levels).fold(Deep(vec![]), |inner, _| Deep(vec![inner]));
        assert!(digest(&deep(128), ListOrder::Ignored, 128).is_ok());
        let error = digest(&deep(129), ListOrder::Ignored, 128).unwrap_err();
        assert!(error.to_string().contains("128 levels"), "{error}");
    }
}
