//! MessagePack encoding of application types. No other module uses `rmp_serde` directly.
//!
//! As in JSON, structs are written with field names, and types use their human-readable form. The
//! parent module checks that values survive a round trip.
//!
//! Before a slice is decoded, it is checked to hold exactly one value within the nesting limit,
//! because `rmp_serde` enforces neither (3Hren/msgpack-rust#381).
//!
//! Every MessagePack value starts with a *marker* byte. The parsers below match on these:
//!
//! | Marker | Type |
//! |---|---|
//! | `00..=7f`, `e0..=ff` | Small integer, stored in the marker |
//! | `80..=8f`, `90..=9f`, `a0..=bf` | Short map, list or string; length in the low bits |
//! | `c0`, `c2`, `c3` | Nil, false, true |
//! | `c4..=c6`, `d9..=db` | Bytes or string, with a 1, 2 or 4-byte length |
//! | `ca`, `cb` | 32-bit or 64-bit float |
//! | `cc..=cf`, `d0..=d3` | Unsigned or signed integer of 1, 2, 4 or 8 bytes |
//! | `dc..=dd`, `de..=df` | List or map, with a 2 or 4-byte length |
//! | `c1`, `c7..=c9`, `d4..=d8` | Reserved and extension types, which are rejected |

use std::io;

use serde::{Serialize, de::DeserializeOwned};

use super::{Encoding, NestingLimit};
use super::{
    error_path::PathTracker,
    token::{DEPTH_MAX, Token, next_token, skip_value, split_container},
};
use crate::encoding::bounded_de;

/// The depth limit for a state or a table row. It is higher, because a state may embed a command's
/// content several levels deep.
pub(super) const STATE_DEPTH_MAX: usize = 2 * DEPTH_MAX;

pub(super) fn write<T: Serialize + ?Sized>(
    value: &T,
    out: impl io::Write,
) -> Result<(), rmp_serde::encode::Error> {
    let serializer = rmp_serde::Serializer::new(out);
    value.serialize(&mut serializer.with_struct_map().with_human_readable())
}

/// Decodes a slice that must hold exactly one value, within the depth limit that `nesting` selects.
pub(super) fn read_with_limit<T: DeserializeOwned>(
    bytes: &[u8],
    nesting: NestingLimit,
) -> Result<T, String> {
    let levels = nesting.depth_max(Encoding::MessagePack);
    if skip_value(bytes, levels).is_none_or(|rest| !rest.is_empty()) {
        return Err(format!(
            "expected exactly one MessagePack value, nested at most {levels} levels deep"
        ));
    }
    let mut deserializer = rmp_serde::Deserializer::from_read_ref(bytes).with_human_readable();
    bounded_de::deserialize(&mut deserializer).map_err(|e| e.to_string())
}

/// Decodes one value from a stream. Only the stack budget limits its depth.
pub(super) fn read<T: DeserializeOwned>(input: &mut dyn io::Read) -> io::Result<T> {
    let mut deserializer = rmp_serde::Deserializer::new(input).with_human_readable();
    bounded_de::deserialize(&mut deserializer)
        .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}

/// The path to the field at which [`read`] fails, or an empty string if it succeeds. This is much
/// slower than `read`, so call it only after an error.
pub(super) fn decode_error_path<T: DeserializeOwned>(input: &mut dyn io::Read) -> String {
    let mut tracker = PathTracker::new(input);
    bounded_de::take_failed_levels(); // Reset the count left by earlier errors.
    if read::<T>(&mut tracker).is_ok() {
        return String::new();
    }
    // An error such as a missing field belongs to a container of the last value that was read, so
    // cut the path at the level that failed. The outermost value has no segment.
    tracker.path(bounded_de::take_failed_levels().saturating_sub(1))
}

/// Whether `new` equals `old`, apart from additional fields at any depth.
pub(super) fn only_adds_fields(new: &[u8], old: &[u8]) -> bool {
    if new == old {
        return true;
    }
    match (split_container(new), split_container(old)) {
        // Two maps: every key-value pair of `old` must have a counterpart in `new`.
        (Some((Token::Map(_), new)), Some((Token::Map(_), old))) => {
            old.as_chunks().0.iter().all(|[key, old_value]| {
                let found = new.as_chunks().0.iter().find(|[new_key, _]| new_key == key);
                found.is_some_and(|[_, new_value]| only_adds_fields(new_value, old_value))
            })
        }
        // Two lists: the elements must correspond one to one.
        (Some((Token::List(_), new)), Some((Token::List(_), old))) => {
            new.len() == old.len()
                && new.iter().zip(old).all(|(new, old)| only_adds_fields(new, old))
        }
        _ => false,
    }
}

/// Hashes the first value, and returns the hash and the remaining input.
///
/// Map order and entries with a nil value are ignored, so reordering fields or adding a `None`
/// field does not change the hash. A map's only entry always counts, because it may be an enum
/// variant.
pub(super) fn schema_tolerant_hash(bytes: &[u8], depth_left: usize) -> Option<(u64, &[u8])> {
    let mix =
        |hash: u64, more: u64| (hash.rotate_left(23) ^ more).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let (token, mut rest) = next_token(bytes)?;
    let mut hash_next = || {
        let hash;
        (hash, rest) = schema_tolerant_hash(rest, depth_left.checked_sub(1)?)?;
        Some(hash)
    };

    // The seeds 1 to 4 distinguish lists, maps, map entries and scalars. Hash 0 stands for nil, so
    // `| 1` keeps lists and scalars nonzero.
    let hash = match token {
        Token::Nil => 0,
        Token::List(count) => {
            (0..count).try_fold(1, |hash, _| Some(mix(hash, hash_next()?) | 1))?
        }
        Token::Map(count) => (0..count).try_fold(2_u64, |sum, _| {
            let name = hash_next()?;
            let value = hash_next()?;
            let entry = mix(mix(3, name), value);
            Some(sum.wrapping_add(if value != 0 || count == 1 {
                mix(entry, entry >> 32)
            } else {
                0
            }))
        })?,
        _ => mix(4, crc32fast::hash(&bytes[..bytes.len() - rest.len()]).into()) | 1,
    };
    Some((hash, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_slice<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
        read_with_limit(bytes, NestingLimit::Message)
    }

    #[test]
    fn detects_changes_other_than_added_fields() {
        let written = |value: serde_json::Value| {
            let mut bytes = Vec::new();
            write(&value, &mut bytes).unwrap();
            bytes
        };
        let is_extension = |old, new| only_adds_fields(&written(new), &written(old));
        use serde_json::json;
        assert!(is_extension(json!({"Paid": {"left": 3}}), json!({"Paid": {"fee": 1, "left": 3}})));
        assert!(is_extension(json!([1, {"a": [2]}]), json!([1, {"b": null, "a": [2]}])));
        assert!(!is_extension(json!({"left": 3}), json!({"left": 4, "fee": 1})));
        assert!(!is_extension(json!({"left": 3}), json!({"fee": 3})));
        assert!(!is_extension(json!([1]), json!([1, 2])));
        assert!(!is_extension(json!("Paid"), json!({"Paid": 1})));
    }

    #[test]
    fn error_path_lists_sanitized_keys() {
        use std::collections::BTreeMap;
        let orders = |key: &str| {
            BTreeMap::from([(key.to_owned(), BTreeMap::from([(7_u64, vec![1_u64, 70_000])]))])
        };
        let path = |key: &str| {
            let mut bytes = Vec::new();
            write(&orders(key), &mut bytes).unwrap();
            assert_eq!(
                decode_error_path::<BTreeMap<String, BTreeMap<u64, Vec<u64>>>>(&mut &bytes[..]),
                ""
            );
            decode_error_path::<BTreeMap<String, BTreeMap<u64, Vec<u8>>>>(&mut &bytes[..])
        };
        assert_eq!(path("open"), "open.7.1");
        assert_eq!(path(&"ä".repeat(1_000)), format!("{}….7.1", "ä".repeat(40)));
        assert_eq!(path("a\n\x1b"), "a\\n\\u{1b}.7.1");
    }

    #[test]
    fn error_path_ends_at_the_value_that_failed() {
        #[derive(Serialize, serde::Deserialize)]
        enum Event {
            Paid { amount: u8, fee: Option<u8> },
        }
        let path = |event: serde_json::Value| {
            let mut bytes = Vec::new();
            write(&serde_json::json!([{"Paid": {"amount": 1}}, event]), &mut bytes).unwrap();
            decode_error_path::<Vec<Event>>(&mut &bytes[..])
        };
        assert_eq!(path(serde_json::json!({"Paid": {"amount": 1, "fee": 300}})), "1.Paid.fee");
        assert_eq!(path(serde_json::json!({"Paid": {"amount": [1]}})), "1.Paid.amount");
        assert_eq!(path(serde_json::json!({"Paid": {"fee": 1}})), "1.Paid");
        assert_eq!(path(serde_json::json!("Refunded")), "1");
    }

    #[test]
    fn rejects_malformed_and_oversized_input() {
        let mut good = Vec::new();
        write(&(1, "two", vec![3.5]), &mut good).unwrap();
        assert!(read_slice::<(u8, String, Vec<f64>)>(&good).is_ok());
        for cut in 0..good.len() {
            assert!(read_slice::<(u8, String, Vec<f64>)>(&good[..cut]).is_err(), "cut at {cut}");
        }
        let followed = [&good[..], &[0]].concat();
        assert!(read_slice::<(u8, String, Vec<f64>)>(&followed).is_err());
        // Five bytes that claim four billion elements, and 100,000 nested lists.
        assert!(read_slice::<Vec<u64>>(&[0xdd, 255, 255, 255, 255]).is_err());
        assert!(read_slice::<Vec<u64>>(&[0x91; 100_000]).is_err());
    }
}
