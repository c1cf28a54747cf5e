//! Tests which types are checked, and which changes count as accidents.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use serde::{Deserialize, Deserializer};

use super::*;
use crate::{machine::table::Table, types::time::Time};

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Selector {
    All { tenant: u8 },
    One { tenant: u8, id: u8 },
}

const ALL: Selector = Selector::All { tenant: 1 };
const ONE: Selector = Selector::One { tenant: 1, id: 7 };

#[derive(Debug, Serialize)]
struct Panics(u8);

impl<'de> Deserialize<'de> for Panics {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let number = u8::deserialize(deserializer)?;
        assert_ne!(number, 7, "the test requested a panic");
        Ok(Self(number))
    }
}

fn changes<T: Message>(value: &T) -> Vec<Change> {
    message_changes(value, &payload::write(value, Encoding::MessagePack).unwrap()).unwrap()
}

#[test]
fn only_derived_and_well_known_types_are_plain() {
    #[derive(Serialize, Deserialize)]
    struct Id(u64);
    #[derive(Serialize, Deserialize)]
    enum Command {
        Clear,
        Move(Id, Option<Box<Command>>),
        Put { at: Time, ttl: Duration, from: IpAddr, data: Bytes, rows: Table<u8, [String; 2]> },
    }

    assert_eq!(Transparency::of::<Result<Option<Command>, ()>>(), Transparency::Plain);
    assert_eq!(Transparency::of::<Vec<Option<Panics>>>(), Transparency::Custom);
    assert_eq!(Transparency::of::<BTreeMap<u8, Selector>>(), Transparency::Opaque);
}

#[test]
fn plain_type_gets_only_spot_checks_for_each_variant() {
    let checks = |value: Result<u8, u8>, count| {
        (0..count).filter(|_| Schedule::next(&value).is_due(1)).count()
    };
    assert!((10..30).contains(&checks(Ok(1), 10_000)));
    assert_eq!(checks(Err(1), 1), 1);
}

#[test]
fn rejected_row_of_a_plain_type_is_rejected_on_every_retry() {
    #[derive(Serialize, Deserialize)]
    enum Row {
        Stored,
        #[serde(skip_deserializing)]
        Pending,
    }

    for _ in 0..100 {
        rows::encode(&Row::Pending, Encoding::MessagePack).unwrap_err();
        rows::encode(&Row::Stored, Encoding::MessagePack).unwrap();
    }
}

#[test]
fn finds_another_variant_inside_collections_despite_an_intended_change() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Delete {
        #[serde(skip_deserializing)]
        caller: u8,
        #[serde(flatten)]
        targets: Targets,
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Targets {
        by_zone: BTreeMap<String, Vec<Selector>>,
    }

    let by_zone = [("secret".into(), vec![ALL, ONE, ALL])].into();
    assert_eq!(
        changes(&Delete { caller: 1, targets: Targets { by_zone } }),
        [Change::Variant("by_zone".into()), Change::Value("caller".into())]
    );
}

#[test]
fn resetting_a_tagged_enum_is_not_an_accident() {
    #[derive(Debug, Default, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Caller {
        #[default]
        Anonymous,
        User {
            id: u8,
        },
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Login {
        #[serde(skip_deserializing)]
        caller: Caller,
    }

    let login = Login { caller: Caller::User { id: 1 } };
    assert_eq!(changes(&login), [Change::Value("caller".into())]);
}

#[test]
fn order_of_hash_collections_is_not_a_change() {
    let set: imbl::HashSet<u16> = (0..50_u16).collect();
    let map: imbl::HashMap<u16, imbl::HashSet<u16>> =
        (0..20_u16).map(|key| (key, set.clone())).collect();
    assert_eq!(changes(&map), []);
}

#[test]
fn order_of_a_hash_map_and_a_skipped_field_are_no_change_in_a_row() {
    #[derive(Serialize, Deserialize)]
    struct Row {
        counts: imbl::HashMap<u16, u16>,
        #[serde(skip)]
        _cache: u8,
    }

    let row = Row { counts: (0..50_u16).map(|key| (key, key)).collect(), _cache: 1 };
    for encoding in [Encoding::MessagePack, Encoding::Bincode] {
        assert!(!rows::round_trip(&row, encoding).unwrap().has_changed);
    }
}

#[test]
fn row_with_an_unrecognized_hash_set_can_be_saved() {
    #[derive(Serialize, Deserialize)]
    #[serde(transparent)]
    struct Tags(imbl::HashSet<u16>);

    rows::encode(&Tags((0..50_u16).collect()), Encoding::MessagePack).unwrap();
}

#[test]
fn response_keeps_its_bytes_whatever_the_check_finds() {
    let encoding = Encoding::MessagePack;
    let bytes = write_result("response", &ONE, encoding).unwrap();
    assert_eq!(bytes, payload::write(&ONE, encoding).unwrap());

    let bytes = write_result("response", &Panics(7), encoding).unwrap();
    assert_eq!(bytes, payload::write(&Panics(7), encoding).unwrap());
}

#[test]
fn query_is_checked_like_a_command() {
    ALL.encode(Encoding::MessagePack).unwrap();
    let error = ONE.encode(Encoding::MessagePack).unwrap_err().to_string();
    assert!(error.contains("another variant"), "{error}");

    let error = ALL.encode(Encoding::Bincode).unwrap_err().to_string();
    assert!(error.contains("bincode does not support"), "{error}");
}

#[test]
fn converting_an_untagged_variant_is_not_an_accident() {
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Ttl {
        Old { seconds: u32 },
        New { millis: u32 },
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Put {
        #[serde(deserialize_with = "in_millis")]
        ttl: Ttl,
    }
    fn in_millis<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Ttl, D::Error> {
        Ok(match Ttl::deserialize(deserializer)? {
            Ttl::Old { seconds } => Ttl::New { millis: seconds * 1_000 },
            new => new,
        })
    }

    assert_eq!(changes(&Put { ttl: Ttl::Old { seconds: 1 } }), [Change::Value("ttl".into())]);
}
