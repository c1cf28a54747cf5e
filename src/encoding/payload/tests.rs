//! Tests that serde attributes round-trip in each encoding, and that lossy values are rejected.

#![expect(clippy::disallowed_types, reason = "application types may contain hash maps")]

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fmt::Debug,
    net::IpAddr,
    time::Duration,
};

use serde_json::json;

use super::*;

/// Asserts that `value` round-trips both as a payload and as a state.
fn assert_round_trips<T>(value: &T, encoding: Encoding)
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    let bytes = write(value, encoding).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(encoding_of(&bytes), encoding);
    assert_eq!(read::<T>(&bytes).unwrap(), *value);
    let mut state = Vec::new();
    write_state(value, encoding, &mut state).unwrap();
    let decoded: T = read_state(encoding, &mut &state[..]).unwrap();
    check_round_trip(&field_hashes(value, encoding).unwrap(), &decoded, encoding).unwrap();
}

fn encode_error<T: Serialize + DeserializeOwned>(value: &T, encoding: Encoding) -> String {
    write(value, encoding).expect_err("a lossy value must be rejected").to_string()
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Attributes {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    skipped: Option<u32>,
    #[serde(rename = "fee")]
    renamed: u64,
    #[serde(flatten)]
    flat: Flat,
    tagged: Tagged,
    untagged: Vec<Untagged>,
    content: Adjacent,
    #[serde(with = "serde_bytes_as_text")]
    with: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Flat {
    from: IpAddr,
    #[serde(flatten)]
    inner: Tagged,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum Tagged {
    Nothing,
    Payment { amount: u64, memo: Option<String> },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(i64),
    Text(String),
    Pair(u8, Vec<u8>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "t", content = "c")]
enum Adjacent {
    One(u8),
    Many(Vec<Duration>),
}

mod serde_bytes_as_text {
    use serde::{Deserialize, Deserializer, Serializer};

    #[expect(clippy::ptr_arg, reason = "serde passes the field")]
    pub(super) fn serialize<S: Serializer>(bytes: &Vec<u8>, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&String::from_utf8_lossy(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        String::deserialize(from).map(String::into_bytes)
    }
}

fn attributes() -> Attributes {
    let payment = Tagged::Payment { amount: 7, memo: None };
    Attributes {
        skipped: None,
        renamed: 3,
        flat: Flat { from: IpAddr::from([10, 0, 0, 1]), inner: payment.clone() },
        tagged: Tagged::Nothing,
        untagged: vec![
            Untagged::Number(-5),
            Untagged::Text("x".into()),
            Untagged::Pair(1, vec![2]),
        ],
        content: Adjacent::Many(vec![Duration::from_millis(5)]),
        with: b"plain".to_vec(),
    }
}

#[test]
fn all_attributes_work_in_messagepack() {
    assert_round_trips(&attributes(), Encoding::MessagePack);
    assert_round_trips(&Adjacent::One(1), Encoding::MessagePack);

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Open {
        id: u64,
        #[serde(flatten)]
        rest: BTreeMap<String, serde_json::Value>,
    }
    let rest = BTreeMap::from([("note".into(), json!({"deep": [1, -2, 2.5, null]}))]);
    assert_round_trips(&Open { id: 1, rest }, Encoding::MessagePack);
    assert_round_trips(&json!({"a": [1, "b", null, {"c": 2.5}]}), Encoding::MessagePack);
}

#[test]
fn plain_types_work_in_both() {
    for encoding in [Encoding::MessagePack, Encoding::Bincode] {
        assert_round_trips(
            &(u64::MAX, i64::MIN, u128::MAX, f64::INFINITY, -0.0, 'x', ()),
            encoding,
        );
        assert_round_trips(
            &HashMap::from([((1, "a".to_owned()), Some(2)), ((3, String::new()), None)]),
            encoding,
        );
        assert_round_trips(&(0..500).collect::<HashSet<u16>>(), encoding);
        assert_round_trips(&vec![Ok(1_u8), Err("no".to_owned())], encoding);
        assert_round_trips(
            &(vec![0_u8; 300], [7_u8; 32], bytes::Bytes::from_static(b"payload")),
            encoding,
        );
        assert_round_trips(&(IpAddr::from([1, 2, 3, 4]), Duration::from_nanos(5)), encoding);
    }
}

/// bincode is positional, so a skipped field would silently corrupt the fields after it.
#[test]
fn bincode_rejects_lossy_values() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Shop {
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        coupons: Vec<u8>,
        accounts: Vec<u64>,
        fee: u64,
    }
    let shop = Shop { coupons: vec![], accounts: vec![1, 2, 3, 4, 5], fee: 3 };
    let error = encode_error(&shop, Encoding::Bincode);
    assert!(error.contains("Shop") && error.contains("skip_serializing_if"), "{error}");
    assert_round_trips(&shop, Encoding::MessagePack);
    assert!(encode_error(&attributes(), Encoding::Bincode).contains("Attributes"));
}

#[test]
fn omitted_field_without_a_default_gets_its_own_remedy() {
    #[derive(Serialize, Deserialize)]
    struct Note {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tags: Vec<u8>,
    }
    let error = encode_error(&Note { tags: vec![] }, Encoding::MessagePack);
    assert!(error.contains("`tags`") && error.contains("#[serde(default)]"), "{error}");
}

#[test]
fn messagepack_rejects_lossy_values() {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Order {
        id: u32,
        memo: Option<Option<String>>,
    }
    let error = encode_error(&Order { id: 1, memo: Some(None) }, Encoding::MessagePack);
    assert!(error.contains("Order") && error.contains("`memo`"), "{error}");
    assert!(error.contains("Encoding::Bincode"), "{error}");
    assert_round_trips(&Order { id: 1, memo: Some(None) }, Encoding::Bincode);
    assert_round_trips(&Order { id: 1, memo: Some(Some("x".into())) }, Encoding::MessagePack);
    encode_error(&Some(()), Encoding::MessagePack);

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Wide {
        Money { cents: u128 },
    }
    encode_error(&Wide::Money { cents: 5 }, Encoding::MessagePack);

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Deep(Vec<Deep>);
    let deep = |levels| (1..levels).fold(Deep(vec![]), |inner, _| Deep(vec![inner]));
    assert_round_trips(&deep(128), Encoding::MessagePack);
    let error = encode_error(&deep(5_000), Encoding::MessagePack);
    assert!(error.contains("128 levels"), "{error}");
}

#[test]
fn messagepack_supports_schema_evolution() {
    #[derive(Serialize, Deserialize)]
    enum Old {
        Pay { to: u32, amount: u64 },
        Close(u32),
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum New {
        Close(u64),
        Open,
        Pay {
            amount: u64,
            #[serde(default)]
            memo: Option<String>,
            to: u64,
        },
    }
    let old = |command: &Old| read::<New>(&write(command, Encoding::MessagePack).unwrap()).unwrap();
    assert_eq!(old(&Old::Pay { to: 7, amount: 5 }), New::Pay { to: 7, amount: 5, memo: None });
    assert_eq!(old(&Old::Close(3)), New::Close(3));
    let new = write(&New::Open, Encoding::MessagePack).unwrap();
    assert!(read::<Old>(&new).is_err(), "a variant that the old one does not have");
}

#[test]
fn unencodable_response_reports_reason() {
    let error = write(&Some(()), Encoding::MessagePack).unwrap_err();
    let message = read::<Option<()>>(&error_placeholder(&error)).unwrap_err().to_string();
    assert!(message.contains("Some(())"), "{message}");
}

/// Logs and snapshots outlive releases.
#[test]
fn golden_bytes() {
    #[derive(Serialize, Deserialize)]
    struct Pay {
        to: u16,
    }
    let bytes = write(&Pay { to: 300 }, Encoding::MessagePack).unwrap();
    assert_eq!(bytes[..], *b"\xff6BMP\xff\xff\xff\x81\xa2to\xcd\x01\x2c");
}

#[test]
fn command_name_is_its_variant() {
    #[derive(Debug, Serialize, Deserialize)]
    enum Command {
        Rebuild,
        Add(u64, u64),
        Move { from: u64 },
    }
    let name = |command: &Command| {
        variant_name(&write(command, Encoding::MessagePack).unwrap()).to_owned()
    };
    let all = [Command::Rebuild, Command::Add(1, 2), Command::Move { from: 3 }];
    assert_eq!(all.each_ref().map(name), ["Rebuild", "Add", "Move"]);
    assert_eq!(variant_name(&[1, 2, 3]), "");
}

/// A skipped 0 must not be applied as the field's default of 3.
#[test]
fn rejects_skipped_field_with_different_default() {
    fn three() -> u32 {
        3
    }

    fn is_zero(count: &u32) -> bool {
        *count == 0
    }

    #[derive(Clone, Debug, Serialize, Deserialize)]
    struct Order {
        item: u32,
        #[serde(default = "three", skip_serializing_if = "is_zero")]
        count: u32,
        last: u32,
    }

    let order = |count| Order { item: 1, count, last: 9 };
    write(&order(5), Encoding::MessagePack).unwrap();
    let error = write(&order(0), Encoding::MessagePack).unwrap_err().to_string();
    assert!(error.contains("count"), "{error}");
    let mismatch = check_round_trip(
        &field_hashes(&order(0), Encoding::MessagePack).unwrap(),
        &order(3),
        Encoding::MessagePack,
    );
    let mismatch = mismatch.unwrap_err().to_string();
    assert!(mismatch.contains("count") && !mismatch.contains("last"), "{mismatch}");
}
