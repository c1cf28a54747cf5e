//! Compares two encoded values, ignoring any order that a hash set could have caused.

use std::{
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
};

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use crate::encoding::payload::{self, Encoding};

/// Whether two encoded values differ in more than the order within their lists, maps and strings.
/// bincode does not show where those begin and end, so there it ignores the order of all bytes.
pub(super) fn differ(one: &[u8], other: &[u8]) -> bool {
    if byte_counts(one) != byte_counts(other) {
        return true;
    }
    if payload::encoding_of(one) != Encoding::MessagePack {
        return false;
    }
    match (payload::read::<Digest>(one), payload::read::<Digest>(other)) {
        (Ok(one), Ok(other)) => one != other,
        _ => false,
    }
}

fn byte_counts(bytes: &[u8]) -> [usize; 256] {
    let mut counts = [0; 256];
    for byte in bytes {
        counts[usize::from(*byte)] += 1;
    }
    counts
}

/// The hash of any self-describing value, regardless of the order of its elements.
#[derive(Hash, PartialEq)]
struct Digest(u64);

impl Digest {
    fn of(value: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        Self(hasher.finish())
    }
}

impl<'de> Deserialize<'de> for Digest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(DigestVisitor)
    }
}

struct DigestVisitor;

impl<'de> Visitor<'de> for DigestVisitor {
    type Value = Digest;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E: Error>(self) -> Result<Digest, E> {
        Ok(Digest::of(()))
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Digest, E> {
        Ok(Digest::of(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Digest, E> {
        Ok(Digest::of(value))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Digest, E> {
        Ok(Digest::of(value))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Digest, E> {
        Ok(Digest::of(value.to_bits()))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Digest, E> {
        self.visit_bytes(value.as_bytes())
    }

    fn visit_bytes<E: Error>(self, value: &[u8]) -> Result<Digest, E> {
        let mut bytes = value.to_vec();
        bytes.sort_unstable();
        Ok(Digest::of(bytes))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Digest, A::Error> {
        let mut sum = 0_u64;
        while let Some(Digest(element)) = elements.next_element()? {
            sum = sum.wrapping_add(element);
        }
        Ok(Digest::of(sum))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Digest, A::Error> {
        let mut sum = 0_u64;
        while let Some(entry) = entries.next_entry::<Digest, Digest>()? {
            sum = sum.wrapping_add(Digest::of(entry).0);
        }
        Ok(Digest::of(sum))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::{Serialize, de::DeserializeOwned};

    use super::*;

    fn differs<T: Serialize + DeserializeOwned>(values: [T; 2]) -> bool {
        let [one, other] = values.map(|it| payload::write(&it, Encoding::MessagePack).unwrap());
        differ(&one, &other)
    }

    #[test]
    fn element_that_moves_to_another_place_is_a_difference() {
        assert!(differs([(1, vec![2, 3]), (2, vec![1, 3])]));
        assert!(differs([BTreeMap::from([(0, 5), (1, 6)]), BTreeMap::from([(0, 6), (1, 5)])]));
    }

    #[test]
    fn order_within_nested_lists_is_no_difference() {
        let nested = |lists: [[i32; 2]; 2]| (lists.map(Vec::from).to_vec(), Some(f64::NAN), ());
        assert!(!differs([nested([[1, -2], [300, 4]]), nested([[4, 300], [-2, 1]])]));
    }
}
