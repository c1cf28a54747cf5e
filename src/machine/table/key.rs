//! An order-preserving encoding for table keys.
//!
//! Encoded keys are compared lexicographically, so integers are big-endian, and strings end with a
//! terminator that sorts below any content.
//!
//! | Type | Encoding |
//! |---|---|
//! | Unsigned integer | Big-endian |
//! | Signed integer | Big-endian, with the sign bit flipped |
//! | `Option` | `00`, or `01` and the value |
//! | String, bytes | `00` escaped as `00 ff`, terminated by `00 00` |
//! | List, map | `01` before each element, terminated by `00` |
//! | Enum | The variant index (`ff` and four bytes from 255 on), then the fields |
//!
//! The byte order matches a derived `Ord`, but may differ for a hand-written `Ord` or an enum with
//! explicit discriminants. Inserts check for such a mismatch.

use std::fmt::Display;

use serde::{
    Deserializer, Serialize, Serializer,
    de::{self, DeserializeOwned, DeserializeSeed, IntoDeserializer, Visitor},
    ser,
};

/// An error encoding or decoding a key.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct KeyCodecError(String);

impl ser::Error for KeyCodecError {
    fn custom<T: Display>(reason: T) -> Self {
        Self(reason.to_string())
    }
}

impl de::Error for KeyCodecError {
    fn custom<T: Display>(reason: T) -> Self {
        Self(reason.to_string())
    }
}

/// Introduces a four-byte variant index. Smaller indexes take one byte.
const WIDE_VARIANT: u8 = 0xff;

/// Marks `None`, or the end of a list or map.
const NONE: u8 = 0;
/// Precedes the value of a `Some`, and each element of a list or map.
const SOME: u8 = 1;

/// Encodes a key.
pub(super) fn encode<K: Serialize + ?Sized>(key: &K) -> Result<Vec<u8>, KeyCodecError> {
    let mut writer = KeySerializer(Vec::with_capacity(16));
    key.serialize(&mut writer)?;
    Ok(writer.0)
}

/// Decodes a key, rejecting trailing bytes.
pub(super) fn decode<K: DeserializeOwned>(bytes: &[u8]) -> Result<K, KeyCodecError> {
    let mut reader = KeyDeserializer(bytes);
    let key = K::deserialize(&mut reader)?;
    if reader.0.is_empty() {
        Ok(key)
    } else {
        Err(KeyCodecError("trailing bytes after the key".into()))
    }
}

/// A serializer that appends the encoded key to its buffer.
struct KeySerializer(Vec<u8>);

impl KeySerializer {
    fn write_variant_index(&mut self, index: u32) {
        match u8::try_from(index) {
            Ok(index) if index < WIDE_VARIANT => self.0.push(index),
            _ => {
                self.0.push(WIDE_VARIANT);
                self.0.extend_from_slice(&index.to_be_bytes());
            }
        }
    }
}

/// Defines the macros `write_numbers!` and `read_numbers!`, which implement the integer methods of
/// the serializer and deserializer. `$flip` is XORed into the value. For a signed type it is the
/// sign bit, so that negative numbers sort first.
macro_rules! numbers {
    ($($write:ident $read:ident $visit:ident $type:ident $flip:expr;)*) => {
        /// Integers are fixed-width.
        macro_rules! write_numbers { () => {$(
            fn $write(self, value: $type) -> Result<(), KeyCodecError> {
                self.0.extend_from_slice(&(value ^ $flip).to_be_bytes());
                Ok(())
            }
        )*}; }
        macro_rules! read_numbers { () => {$(
            fn $read<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyCodecError> {
                visitor.$visit($type::from_be_bytes(self.read_array()?) ^ $flip)
            }
        )*}; }
    };
}

numbers! {
    serialize_u8 deserialize_u8 visit_u8 u8 0;
    serialize_u16 deserialize_u16 visit_u16 u16 0;
    serialize_u32 deserialize_u32 visit_u32 u32 0;
    serialize_u64 deserialize_u64 visit_u64 u64 0;
    serialize_u128 deserialize_u128 visit_u128 u128 0;
    serialize_i8 deserialize_i8 visit_i8 i8 i8::MIN;
    serialize_i16 deserialize_i16 visit_i16 i16 i16::MIN;
    serialize_i32 deserialize_i32 visit_i32 i32 i32::MIN;
    serialize_i64 deserialize_i64 visit_i64 i64 i64::MIN;
    serialize_i128 deserialize_i128 visit_i128 i128 i128::MIN;
}

impl<'a> Serializer for &'a mut KeySerializer {
    type Ok = ();
    type Error = KeyCodecError;
    type SerializeSeq = SeqEncoder<'a>;
    type SerializeTuple = TupleEncoder<'a>;
    type SerializeTupleStruct = TupleEncoder<'a>;
    type SerializeTupleVariant = TupleEncoder<'a>;
    type SerializeMap = SeqEncoder<'a>;
    type SerializeStruct = TupleEncoder<'a>;
    type SerializeStructVariant = TupleEncoder<'a>;

    write_numbers!();

    fn is_human_readable(&self) -> bool {
        false
    }

    fn serialize_bool(self, value: bool) -> Result<(), KeyCodecError> {
        self.serialize_u8(value.into())
    }

    /// Sets the sign bit of positive floats and inverts negative ones, so that they sort
    /// numerically.
    fn serialize_f64(self, value: f64) -> Result<(), KeyCodecError> {
        // Adding zero normalizes -0.0 to 0.0.
        let bits = (value + 0.0).to_bits();
        let negative = bits >> 63 == 1;
        self.serialize_u64(if negative { !bits } else { bits | 1 << 63 })
    }

    fn serialize_f32(self, value: f32) -> Result<(), KeyCodecError> {
        self.serialize_f64(value.into())
    }

    fn serialize_char(self, value: char) -> Result<(), KeyCodecError> {
        self.serialize_u32(value.into())
    }

    fn serialize_str(self, value: &str) -> Result<(), KeyCodecError> {
        self.serialize_bytes(value.as_bytes())
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<(), KeyCodecError> {
        for (nth, part) in value.split(|byte| *byte == 0).enumerate() {
            if nth > 0 {
                self.0.extend_from_slice(&[0, 0xff]);
            }
            self.0.extend_from_slice(part);
        }
        self.0.extend_from_slice(&[0, 0]);
        Ok(())
    }

    fn serialize_none(self) -> Result<(), KeyCodecError> {
        self.serialize_u8(NONE)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), KeyCodecError> {
        self.0.push(SOME);
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result<(), KeyCodecError> {
        Ok(())
    }

    fn serialize_unit_struct(self, _name: &'static str) -> Result<(), KeyCodecError> {
        Ok(())
    }

    fn serialize_unit_variant(
        self,
        _name: &'static str,
        index: u32,
        _variant: &'static str,
    ) -> Result<(), KeyCodecError> {
        self.write_variant_index(index);
        Ok(())
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _name: &'static str,
        value: &T,
    ) -> Result<(), KeyCodecError> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _name: &'static str,
        index: u32,
        _variant: &'static str,
        value: &T,
    ) -> Result<(), KeyCodecError> {
        self.write_variant_index(index);
        value.serialize(self)
    }

    fn serialize_seq(self, _len: Option<usize>) -> Result<SeqEncoder<'a>, KeyCodecError> {
        Ok(SeqEncoder(self))
    }

    fn serialize_tuple(self, _len: usize) -> Result<TupleEncoder<'a>, KeyCodecError> {
        Ok(TupleEncoder(self))
    }

    fn serialize_tuple_struct(
        self,
        _: &'static str,
        _: usize,
    ) -> Result<TupleEncoder<'a>, KeyCodecError> {
        Ok(TupleEncoder(self))
    }

    fn serialize_tuple_variant(
        self,
        _name: &'static str,
        index: u32,
        _variant: &'static str,
        _len: usize,
    ) -> Result<TupleEncoder<'a>, KeyCodecError> {
        self.write_variant_index(index);
        Ok(TupleEncoder(self))
    }

    fn serialize_map(self, _len: Option<usize>) -> Result<SeqEncoder<'a>, KeyCodecError> {
        Ok(SeqEncoder(self))
    }

    fn serialize_struct(
        self,
        _: &'static str,
        _: usize,
    ) -> Result<TupleEncoder<'a>, KeyCodecError> {
        Ok(TupleEncoder(self))
    }

    fn serialize_struct_variant(
        self,
        _name: &'static str,
        index: u32,
        _variant: &'static str,
        _len: usize,
    ) -> Result<TupleEncoder<'a>, KeyCodecError> {
        self.write_variant_index(index);
        Ok(TupleEncoder(self))
    }
}

/// Serializes a variable-length list or map.
struct SeqEncoder<'a>(&'a mut KeySerializer);

impl ser::SerializeSeq for SeqEncoder<'_> {
    type Ok = ();
    type Error = KeyCodecError;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), KeyCodecError> {
        self.0.serialize_some(value)
    }

    fn end(self) -> Result<(), KeyCodecError> {
        self.0.serialize_none()
    }
}

impl ser::SerializeMap for SeqEncoder<'_> {
    type Ok = ();
    type Error = KeyCodecError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), KeyCodecError> {
        self.0.serialize_some(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), KeyCodecError> {
        value.serialize(&mut *self.0)
    }

    fn end(self) -> Result<(), KeyCodecError> {
        self.0.serialize_none()
    }
}

/// Serializes a tuple or struct, whose fixed length needs no markers.
struct TupleEncoder<'a>(&'a mut KeySerializer);

/// Implements serde's tuple and struct traits by concatenating the fields without their names.
macro_rules! fields {
    ($($trait:ident $method:ident $($name:ident)?;)*) => {$(
        impl ser::$trait for TupleEncoder<'_> {
            type Ok = ();
            type Error = KeyCodecError;

            fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($name: &'static str,)?
                value: &T,
            ) -> Result<(), KeyCodecError> {
                value.serialize(&mut *self.0)
            }

            fn end(self) -> Result<(), KeyCodecError> {
                Ok(())
            }
        }
    )*};
}

fields! {
    SerializeTuple serialize_element;
    SerializeTupleStruct serialize_field;
    SerializeTupleVariant serialize_field;
    SerializeStruct serialize_field _name;
    SerializeStructVariant serialize_field _name;
}

/// A deserializer over the unread bytes of a key.
struct KeyDeserializer<'de>(&'de [u8]);

impl KeyDeserializer<'_> {
    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], KeyCodecError> {
        let (array, rest) = self.0.split_first_chunk().ok_or_else(unexpected_end)?;
        self.0 = rest;
        Ok(*array)
    }

    fn read_byte(&mut self) -> Result<u8, KeyCodecError> {
        self.read_array().map(|[byte]| byte)
    }

    /// Reads a byte string up to its `00 00` terminator, unescaping `00 ff` to `00`.
    fn read_bytes(&mut self) -> Result<Vec<u8>, KeyCodecError> {
        let mut bytes = Vec::new();
        loop {
            let length = self.0.iter().position(|byte| *byte == 0).ok_or_else(unexpected_end)?;
            bytes.extend_from_slice(&self.0[..length]);
            let escape_byte = *self.0.get(length + 1).ok_or_else(unexpected_end)?;
            self.0 = &self.0[length + 2..];
            match escape_byte {
                0 => return Ok(bytes),
                _ => bytes.push(0),
            }
        }
    }

    fn read_string(&mut self) -> Result<String, KeyCodecError> {
        String::from_utf8(self.read_bytes()?).map_err(de::Error::custom)
    }

    /// Reads a [`NONE`] or [`SOME`] marker, and returns whether a value follows.
    fn read_presence(&mut self) -> Result<bool, KeyCodecError> {
        Ok(self.read_byte()? != NONE)
    }
}

fn unexpected_end() -> KeyCodecError {
    KeyCodecError("unexpected end of key".into())
}

impl<'de> Deserializer<'de> for &mut KeyDeserializer<'de> {
    type Error = KeyCodecError;

    read_numbers!();

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, KeyCodecError> {
        Err(KeyCodecError("key types cannot use `untagged`, `tag` or `flatten`".into()))
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyCodecError> {
        visitor.visit_bool(self.read_byte()? == 1)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyCodecError> {
        let bits = u64::from_be_bytes(self.read_array()?);
        let positive = bits >> 63 == 1;
        visitor.visit_f64(f64::from_bits(if positive { bits ^ 1 << 63 } else { !bits }))
    }

    #[expect(clippy::cast_possible_truncation, reason = "it was an `f32`")]
    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyCodecError> {
        use serde::Deserialize as _;
        visitor.visit_f32(f64::deserialize(self)? as f32)
    }

    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyCodecError> {
        let char = char::from_u32(u32::from_be_bytes(self.read_array()?));
        visitor.visit_char(char.ok_or_else(|| KeyCodecError("invalid character".into()))?)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyCodecError> {
        visitor.visit_string(self.read_string()?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyCodecError> {
        visitor.visit_string(self.read_string()?)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyCodecError> {
        visitor.visit_byte_buf(self.read_bytes()?)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyCodecError> {
        visitor.visit_byte_buf(self.read_bytes()?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyCodecError> {
        if self.read_presence()? { visitor.visit_some(self) } else { visitor.visit_none() }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyCodecError> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, KeyCodecError> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, KeyCodecError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyCodecError> {
        visitor.visit_seq(ElementDecoder(self, None))
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, KeyCodecError> {
        visitor.visit_seq(ElementDecoder(self, Some(len)))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, KeyCodecError> {
        visitor.visit_seq(ElementDecoder(self, Some(len)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyCodecError> {
        visitor.visit_map(ElementDecoder(self, None))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, KeyCodecError> {
        visitor.visit_seq(ElementDecoder(self, Some(fields.len())))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, KeyCodecError> {
        visitor.visit_enum(self)
    }

    fn deserialize_identifier<V: Visitor<'de>>(
        self,
        visitor: V,
    ) -> Result<V::Value, KeyCodecError> {
        self.deserialize_any(visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(
        self,
        visitor: V,
    ) -> Result<V::Value, KeyCodecError> {
        self.deserialize_any(visitor)
    }
}

/// Deserializes a fixed number of elements, or up to the terminator if the count is `None`.
struct ElementDecoder<'a, 'de>(&'a mut KeyDeserializer<'de>, Option<usize>);

impl ElementDecoder<'_, '_> {
    /// Moves to the next element, and returns whether there is one.
    fn advance(&mut self) -> Result<bool, KeyCodecError> {
        match &mut self.1 {
            None => self.0.read_presence(),
            Some(0) => Ok(false),
            Some(left) => {
                *left -= 1;
                Ok(true)
            }
        }
    }
}

impl<'de> de::SeqAccess<'de> for ElementDecoder<'_, 'de> {
    type Error = KeyCodecError;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, KeyCodecError> {
        if self.advance()? { seed.deserialize(&mut *self.0).map(Some) } else { Ok(None) }
    }

    fn size_hint(&self) -> Option<usize> {
        self.1
    }
}

impl<'de> de::MapAccess<'de> for ElementDecoder<'_, 'de> {
    type Error = KeyCodecError;

    fn next_key_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, KeyCodecError> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<T::Value, KeyCodecError> {
        seed.deserialize(&mut *self.0)
    }
}

impl<'de> de::EnumAccess<'de> for &mut KeyDeserializer<'de> {
    type Error = KeyCodecError;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(
        self,
        seed: T,
    ) -> Result<(T::Value, Self), KeyCodecError> {
        let index = match self.read_byte()? {
            WIDE_VARIANT => u32::from_be_bytes(self.read_array()?),
            byte => byte.into(),
        };
        let index: de::value::U32Deserializer<KeyCodecError> = index.into_deserializer();
        Ok((seed.deserialize(index)?, self))
    }
}

impl<'de> de::VariantAccess<'de> for &mut KeyDeserializer<'de> {
    type Error = KeyCodecError;

    fn unit_variant(self) -> Result<(), KeyCodecError> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(
        self,
        seed: T,
    ) -> Result<T::Value, KeyCodecError> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(
        self,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, KeyCodecError> {
        visitor.visit_seq(ElementDecoder(self, Some(len)))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, KeyCodecError> {
        visitor.visit_seq(ElementDecoder(self, Some(fields.len())))
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, fmt::Debug, net::IpAddr};

    use serde::Deserialize;

    use super::*;

    /// Asserts that every key round-trips, and that every pair sorts like its encodings.
    fn assert_order_preserved<K: Ord + Debug + Serialize + DeserializeOwned>(keys: &[K]) {
        for one in keys {
            let bytes = encode(one).unwrap();
            assert_eq!(decode::<K>(&bytes).unwrap(), *one);
            for cut in 0..bytes.len() {
                // A truncated key may decode as another key, but must not panic.
                let _ = decode::<K>(&bytes[..cut]);
            }
            for other in keys {
                assert_eq!(bytes.cmp(&encode(other).unwrap()), one.cmp(other), "{one:?} {other:?}");
            }
        }
    }

    #[test]
    fn encoding_preserves_order() {
        assert_order_preserved(&[0, 1, 255, 256, u64::MAX]);
        assert_order_preserved(&[i64::MIN, -256, -1, 0, 1, i64::MAX]);
        assert_order_preserved(&[i128::MIN, -1, 0, 1 << 100]);
        assert_order_preserved(
            &["", "a", "a\0", "a\0b", "a\u{1}", "ab", "b", "ä"].map(String::from),
        );
        assert_order_preserved(&[vec![], vec![0_u8], vec![0, 0], vec![1], vec![255, 255]]);
        assert_order_preserved(&[None, Some((-1, 'x')), Some((-1, 'y')), Some((0, 'a'))]);
        assert_order_preserved(&[
            ("a".to_owned(), 2_u16),
            ("a".to_owned(), 300),
            ("aa".to_owned(), 1),
        ]);
        assert_order_preserved(&[
            BTreeMap::new(),
            BTreeMap::from([(1, 2)]),
            BTreeMap::from([(1, 2), (3, 0)]),
        ]);
        let addresses = ["9.0.0.1", "10.0.0.1", "10.0.0.2", "::1", "fe80::2"];
        assert_order_preserved::<IpAddr>(&addresses.map(|addr| addr.parse().unwrap()));
    }

    #[test]
    fn enums_and_structs_sort_as_derived() {
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        enum Id {
            Unknown,
            Number(u32),
            Named { shop: String, number: Option<i8> },
            Both(bool, ()),
        }
        let named = |shop: &str, number| Id::Named { shop: shop.into(), number };
        assert_order_preserved(&[
            Id::Unknown,
            Id::Number(7),
            Id::Number(70_000),
            named("", None),
            named("a", None),
            named("a", Some(-3)),
            named("a", Some(3)),
            Id::Both(false, ()),
            Id::Both(true, ()),
        ]);
    }

    #[test]
    fn floats_sort_numerically() {
        let keys = [f64::NEG_INFINITY, -1.5, -0.1, 0.0, 0.1, 2.0, f64::INFINITY];
        let written = keys.map(|key| encode(&key).unwrap());
        assert!(written.is_sorted());
        assert_eq!(encode(&-0.0).unwrap(), encode(&0.0).unwrap());
        assert!(
            keys.iter().zip(&written).all(|(key, bytes)| decode::<f64>(bytes).unwrap() == *key)
        );
    }
}
