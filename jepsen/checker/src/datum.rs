//! Interned 64-bit values, which models can compare cheaply.
//!
//! Nil and integers of up to 62 bits are stored inline. Other values are indexes into a
//! [`Dictionary`], which never shrinks. Two [`Datum`]s from one dictionary are equal exactly when
//! their values are equal, but they do not preserve the order of values.

use std::fmt;

use crate::collection::Map;
use crate::history::Value;

/// An interned value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Datum(u64);

/// The number of low bits that hold the type tag.
const TAG_BITS: u32 = 2;
const TAG_INTEGER: u64 = 0;
const TAG_NIL: u64 = 1;
const TAG_INTERNED: u64 = 2;

impl Datum {
    /// No value.
    pub const NIL: Datum = Datum(TAG_NIL);

    /// Returns the raw 64-bit representation.
    pub fn bits(self) -> u64 {
        self.0
    }

    /// Stores `number` inline, if it fits in 62 bits.
    fn from_integer(number: i64) -> Option<Self> {
        let shifted = number << TAG_BITS;
        (shifted >> TAG_BITS == number).then_some(Datum(shifted.cast_unsigned() | TAG_INTEGER))
    }

    fn as_integer(self) -> Option<i64> {
        let tag = self.0 & ((1 << TAG_BITS) - 1);
        (tag == TAG_INTEGER).then_some(self.0.cast_signed() >> TAG_BITS)
    }
}

impl From<i32> for Datum {
    fn from(number: i32) -> Self {
        Datum(i64::from(number).cast_unsigned() << TAG_BITS)
    }
}

impl From<Option<i32>> for Datum {
    fn from(number: Option<i32>) -> Self {
        number.map_or(Datum::NIL, Datum::from)
    }
}

impl fmt::Debug for Datum {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.as_integer() {
            Some(number) => write!(out, "{number}"),
            None if *self == Datum::NIL => out.write_str("nil"),
            None => write!(out, "value #{}", self.0 >> TAG_BITS),
        }
    }
}

/// Stores the values that do not fit inline in a [`Datum`].
#[derive(Clone, Debug, Default)]
pub struct Dictionary {
    indexes: Map<Value, u64>,
    values: Vec<Value>,
}

impl Dictionary {
    /// Interns `value`.
    pub fn datum(&mut self, value: &Value) -> Datum {
        let inline = match value {
            Value::Nil => Some(Datum::NIL),
            Value::Int(number) => Datum::from_integer(*number),
            _ => None,
        };
        inline.unwrap_or_else(|| self.intern(value))
    }

    fn intern(&mut self, value: &Value) -> Datum {
        let next = self.values.len() as u64;
        let index = match self.indexes.get(value) {
            Some(index) => *index,
            None => {
                self.indexes.insert(value.clone(), next);
                self.values.push(value.clone());
                next
            }
        };
        Datum(index << TAG_BITS | TAG_INTERNED)
    }

    /// Resolves a datum that this dictionary interned.
    pub fn value(&self, datum: Datum) -> Value {
        match datum.as_integer() {
            Some(number) => Value::Int(number),
            None if datum == Datum::NIL => Value::Nil,
            None => {
                let index = usize::try_from(datum.0 >> TAG_BITS).unwrap_or(usize::MAX);
                self.values.get(index).cloned().unwrap_or_default()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_and_intern_uniquely() {
        let mut dictionary = Dictionary::default();
        let values = [
            Value::Nil,
            Value::Int(0),
            Value::Int(-7),
            Value::Int(i64::MAX),
            Value::Int(i64::MIN),
            Value::Int(1 << 61),
            Value::Text("7".to_owned()),
            Value::pair(1, 2),
        ];
        let datums: Vec<Datum> = values.iter().map(|value| dictionary.datum(value)).collect();
        for (index, (value, datum)) in values.iter().zip(&datums).enumerate() {
            assert_eq!(dictionary.value(*datum), *value);
            assert_eq!(dictionary.datum(value), *datum);
            assert!(datums[..index].iter().all(|other| other != datum));
        }
        assert_eq!(Datum::from(-7), datums[2]);
        assert_eq!(Datum::from(None), Datum::NIL);
    }
}
