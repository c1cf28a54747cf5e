//! Bounds the memory and stack used to deserialize untrusted input.
//!
//! [`BoundedDeserializer`] wraps any deserializer and is transparent for ordinary values. It
//! enforces two limits:
//!
//! - It caps size hints, because some collections, such as `imbl`'s, preallocate for whatever
//!   length the input claims.
//! - It caps stack usage, because deeply nested input for a recursive type would otherwise overflow
//!   the stack and abort the process.

use std::{cell::Cell, fmt, marker::PhantomData};

use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use crate::runtime::platform;

/// The stack budget for decoding one value.
pub(crate) const STACK_BYTES: usize = platform::STACK_BUDGET_BYTES;

/// The largest size hint passed on to a collection.
const SIZE_HINT_MAX: usize = 1 << 16;
/// Each time stack usage grows by this many bytes, the size hint limit is halved. This bounds the
/// total memory that nested collections preallocate.
const HINT_HALVING_STACK_BYTES: usize = 1 << 12;

thread_local! {
    /// Whether the decoder has skipped a value, such as an unknown field. See
    /// [`take_unknown_field_flag`].
    static SKIPPED_UNKNOWN_FIELD: Cell<bool> = const { Cell::new(false) };
    /// The number of nested values that have failed to decode. See [`take_failed_levels`].
    static FAILED_LEVELS: Cell<usize> = const { Cell::new(0) };
}

/// Returns and resets the number of nested values that failed to decode on this thread. An error
/// fails every value around it, so this is the depth at which the error occurred.
pub(crate) fn take_failed_levels() -> usize {
    FAILED_LEVELS.replace(0)
}

#[cold]
fn count_failed_level() {
    FAILED_LEVELS.set(FAILED_LEVELS.get().wrapping_add(1));
}

/// Passes on the result of decoding a nested value, and counts a failure.
macro_rules! counting_failure {
    ($decode:expr) => {{
        let result = $decode;
        if result.is_err() {
            count_failed_level();
        }
        result
    }};
}

/// Returns whether this thread has skipped an unknown value since the last call, and resets the
/// flag.
pub(crate) fn take_unknown_field_flag() -> bool {
    SKIPPED_UNKNOWN_FIELD.replace(false)
}

/// Wraps a deserializer, visitor, seed or accessor to enforce the limits at every nesting level.
pub(crate) struct BoundedDeserializer<T> {
    inner: T,
    stack: StackBudget,
}

/// Tracks stack usage relative to a starting address.
#[derive(Clone, Copy)]
pub(crate) struct StackBudget {
    /// The stack address at which measuring started.
    base_address: usize,
    bytes_max: usize,
}

impl StackBudget {
    /// Starts measuring at the caller's frame.
    #[inline]
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { base_address: Self::current_address(), bytes_max }
    }

    #[inline]
    pub(crate) fn is_exhausted(self) -> bool {
        self.used_bytes() > self.bytes_max
    }

    /// Approximates the stack pointer by taking the address of a local variable.
    #[inline]
    fn current_address() -> usize {
        let here = 0_u8;
        std::ptr::from_ref(&here).addr()
    }

    /// Returns the bytes of stack used so far, whichever way the stack grows.
    #[inline]
    fn used_bytes(self) -> usize {
        Self::current_address().abs_diff(self.base_address)
    }

    #[inline]
    fn check<E: Error>(self) -> Result<(), E> {
        if self.is_exhausted() { Err(E::custom("the value is nested too deeply")) } else { Ok(()) }
    }

    /// Limits a size hint from the input. The deeper the nesting, the lower the limit.
    fn cap_size_hint(self, hint: Option<usize>) -> Option<usize> {
        let halvings =
            u32::try_from(self.used_bytes() / HINT_HALVING_STACK_BYTES).unwrap_or(u32::MAX);
        hint.map(|count| count.min(SIZE_HINT_MAX.checked_shr(halvings).unwrap_or(0)))
    }
}

/// Returns a seed that decodes a `T` using at most `stack_bytes` of stack.
pub(crate) fn bounded_seed<T>(stack_bytes: usize) -> BoundedDeserializer<PhantomData<T>> {
    let stack = StackBudget::new(stack_bytes);
    BoundedDeserializer { inner: PhantomData, stack }
}

/// Decodes a `T` with the default stack budget.
pub(crate) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    bounded_seed::<T>(STACK_BYTES).deserialize(deserializer)
}

impl<T> BoundedDeserializer<T> {
    fn wrap<U>(&self, inner: U) -> BoundedDeserializer<U> {
        BoundedDeserializer { inner, stack: self.stack }
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for BoundedDeserializer<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        let deserializer = self.wrap(deserializer);
        counting_failure!(self.inner.deserialize(deserializer))
    }
}

/// Implements `Deserializer` methods for scalars. They forward directly, since scalars cannot nest.
macro_rules! forward_scalars {
    ($($method:ident)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            self.inner.$method(visitor)
        }
    )*};
}

/// Implements `Deserializer` methods for types that can nest. Each checks the stack budget and
/// wraps the visitor, so that the limits also apply at the next level.
macro_rules! forward_compounds {
    ($($method:ident($($name:ident: $type:ty),*);)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, $($name: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            self.stack.check()?;
            let visitor = self.wrap(visitor);
            self.inner.$method($($name,)* visitor)
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for BoundedDeserializer<D> {
    type Error = D::Error;

    forward_scalars! {
        deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128 deserialize_f32
        deserialize_f64 deserialize_char deserialize_str deserialize_string deserialize_bytes
        deserialize_byte_buf deserialize_unit deserialize_identifier
    }

    forward_compounds! {
        deserialize_any();
        deserialize_option();
        deserialize_unit_struct(name: &'static str);
        deserialize_newtype_struct(name: &'static str);
        deserialize_seq();
        deserialize_tuple(len: usize);
        deserialize_tuple_struct(name: &'static str, len: usize);
        deserialize_map();
        deserialize_struct(name: &'static str, fields: &'static [&'static str]);
        deserialize_enum(name: &'static str, variants: &'static [&'static str]);
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.stack.check()?;
        SKIPPED_UNKNOWN_FIELD.set(true);
        let visitor = self.wrap(visitor);
        self.inner.deserialize_ignored_any(visitor)
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

/// Implements `Visitor` methods for scalars, which forward directly.
macro_rules! visit_scalars {
    ($($method:ident($type:ty);)*) => {$(
        #[inline]
        fn $method<E: Error>(self, value: $type) -> Result<V::Value, E> {
            self.inner.$method(value)
        }
    )*};
}

/// Implements `Visitor` methods for compound values. Each wraps the accessor through which the
/// visitor reads the nested values.
macro_rules! visit_compounds {
    ($($method:ident($access:ident);)*) => {$(
        #[inline]
        fn $method<A: $access<'de>>(self, parts: A) -> Result<V::Value, A::Error> {
            let parts = self.wrap(parts);
            self.inner.$method(parts)
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for BoundedDeserializer<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    visit_scalars! {
        visit_bool(bool); visit_i8(i8); visit_i16(i16); visit_i32(i32); visit_i64(i64); visit_i128(i128);
        visit_u8(u8); visit_u16(u16); visit_u32(u32); visit_u64(u64); visit_u128(u128); visit_f32(f32);
        visit_f64(f64); visit_char(char); visit_str(&str); visit_borrowed_str(&'de str);
        visit_string(String); visit_bytes(&[u8]); visit_borrowed_bytes(&'de [u8]);
        visit_byte_buf(Vec<u8>);
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.inner.visit_none()
    }

    fn visit_unit<E: Error>(self) -> Result<V::Value, E> {
        self.inner.visit_unit()
    }

    visit_compounds! {
        visit_some(Deserializer);
        visit_newtype_struct(Deserializer);
        visit_seq(SeqAccess);
        visit_map(MapAccess);
        visit_enum(EnumAccess);
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for BoundedDeserializer<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        let seed = self.wrap(seed);
        self.inner.next_element_seed(seed)
    }

    fn size_hint(&self) -> Option<usize> {
        self.stack.cap_size_hint(self.inner.size_hint())
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for BoundedDeserializer<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        let seed = self.wrap(seed);
        self.inner.next_key_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        let seed = self.wrap(seed);
        self.inner.next_value_seed(seed)
    }

    fn size_hint(&self) -> Option<usize> {
        self.stack.cap_size_hint(self.inner.size_hint())
    }
}

impl<'de, A: EnumAccess<'de>> EnumAccess<'de> for BoundedDeserializer<A> {
    type Error = A::Error;
    type Variant = BoundedDeserializer<A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), A::Error> {
        let seed = self.wrap(seed);
        let stack = self.stack;
        let (value, inner) = self.inner.variant_seed(seed)?;
        Ok((value, BoundedDeserializer { inner, stack }))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for BoundedDeserializer<A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        let seed = self.wrap(seed);
        self.inner.newtype_variant_seed(seed)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, A::Error> {
        let visitor = self.wrap(visitor);
        counting_failure!(self.inner.tuple_variant(len, visitor))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        let visitor = self.wrap(visitor);
        counting_failure!(self.inner.struct_variant(fields, visitor))
    }
}
