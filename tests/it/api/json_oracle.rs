//! Compares the HTTP API and the converter of `sixbells call` with serde_json, on random values.
//!
//! The rustdoc of `sixbells::http` lists the intended differences.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    num::NonZeroU128,
    time::Duration,
};

use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{MapAccess, Visitor},
};
use serde_json::{Value, json, value::RawValue};
use sixbells::{AdminClient, JsonClient, http::Api};

use super::http::send;
use crate::support::TcpCluster;

/// Keeps the order of its entries, like an `IndexMap`.
#[derive(Clone, Debug, PartialEq)]
struct Ordered(Vec<(String, u8)>);

impl Serialize for Ordered {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_map(self.0.clone())
    }
}

impl<'de> Deserialize<'de> for Ordered {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Ordered {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(entry) = map.next_entry()? {
            self.0.push(entry);
        }
        Ok(self)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Unit;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Level {
    Low,
    #[serde(rename = "0")]
    Zero,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Internal {
    Idle,
    Job { id: i64, steps: Ordered },
    Rate { rate: f64 },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", content = "value")]
enum TagSortsFirst {
    Paid(u128),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", content = "data")]
enum Adjacent {
    Failed(Level, i64),
    Queued,
    Paid(u128, BTreeMap<u8, bool>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(i64),
    Text(String),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Flattened<T> {
    own: T,
    #[serde(flatten)]
    rest: Ordered,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Fraction {
    Plain(f64),
    Tagged(Internal),
    Flattened {
        #[serde(flatten)]
        rest: BTreeMap<String, f64>,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Sample {
    Empty,
    Small(u8, i16, bool),
    Wide(u64, i64),
    Widest(u128, i128, NonZeroU128),
    Single(f32),
    Double(f64),
    Text(String, char, IpAddr),
    Bytes(Bytes, Vec<u8>, [u8; 2]),
    Units((), Unit),
    Options(Option<Option<u128>>, Result<Level, String>),
    Struct { lease: Duration, tags: BTreeSet<String>, next: Option<Box<Sample>> },
    Keys(BTreeMap<u128, u8>, BTreeMap<i8, u8>, BTreeMap<bool, u8>, BTreeMap<Level, u8>),
    Ordered(Ordered),
    Internal(Internal),
    Adjacent(Adjacent),
    TagSortsFirst(TagSortsFirst),
    Untagged(Untagged),
    Flattened(Flattened<i64>),
    FlattenedWidest(Flattened<(u128, Level)>),
    Value(Value),
    Fraction(Fraction),
}

impl Sample {
    /// Whether `json`, which derives from this value, has an opaque part that needs the Rust type.
    fn needs_rust_types(&self, json: &str) -> bool {
        match self {
            Self::Adjacent(Adjacent::Paid(..)) | Self::FlattenedWidest(_) => true,
            Self::Adjacent(_) => json.contains(r#"{"Low":{}}"#),
            _ => false,
        }
    }

    /// Whether serde_json misreads numbers in this value, as it does with `arbitrary_precision`.
    /// `tests/types` runs this test with that feature.
    fn lacks_oracle(&self) -> bool {
        let has_feature = serde_json::from_str::<Value>("1e999").is_ok();
        has_feature && matches!(self, Self::Value(_) | Self::Fraction(_))
    }
}

fn pick<T: Clone>(rng: &mut StdRng, values: &[T]) -> T {
    values.choose(rng).unwrap().clone()
}

/// Returns an integer of any magnitude, and often an extreme one.
macro_rules! integer {
    ($rng:ident, $ty:ty) => {{
        let any = $rng.random::<$ty>() >> $rng.random_range(0..<$ty>::BITS);
        pick($rng, &[any, any, <$ty>::MIN, <$ty>::MAX])
    }};
}

/// Returns a random value of each kind.
fn samples(rng: &mut StdRng) -> Vec<Sample> {
    let texts = ["", "7", "null", "a=b&c+d", "\"\\\n\0", "é😀", "Err"].map(String::from);
    let ordered = Ordered(texts.sample(rng, 3).cloned().zip(0..).collect());
    let level = pick(rng, &[Level::Low, Level::Zero]);
    let single = f32::from_bits(rng.random_range(0..f32::MAX.to_bits()));
    let double = f64::from_bits(rng.random_range(0..f64::MAX.to_bits()));
    let bytes = Vec::from_iter((0..pick(rng, &[0, 3, 16])).map(|_| rng.random::<u8>()));

    vec![
        Sample::Empty,
        Sample::Small(integer!(rng, u8), integer!(rng, i16), rng.random()),
        Sample::Wide(integer!(rng, u64), integer!(rng, i64)),
        Sample::Widest(integer!(rng, u128), integer!(rng, i128), NonZeroU128::MAX),
        Sample::Single(pick(rng, &[single, -single, f32::MAX, -0.0])),
        Sample::Double(pick(rng, &[double, -double, f64::MAX, -0.0])),
        Sample::Text(pick(rng, &texts), rng.random(), rng.random::<[u8; 16]>().into()),
        Sample::Bytes(bytes.clone().into(), bytes, rng.random()),
        Sample::Units((), Unit),
        Sample::Options(Some(Some(integer!(rng, u128))), Ok(level)),
        Sample::Options(None, Err(pick(rng, &texts))),
        Sample::Struct {
            lease: Duration::from_nanos(rng.random()),
            tags: texts.sample(rng, 2).cloned().collect(),
            next: Some(Sample::Ordered(ordered.clone()).into()),
        },
        Sample::Keys(
            [(integer!(rng, u128), 1)].into(),
            [(integer!(rng, i8), 2)].into(),
            [(rng.random(), 3)].into(),
            [(level, 4)].into(),
        ),
        Sample::Internal(Internal::Idle),
        Sample::Internal(Internal::Job { id: integer!(rng, i64), steps: ordered.clone() }),
        Sample::Adjacent(Adjacent::Failed(level, integer!(rng, i64))),
        Sample::Adjacent(Adjacent::Queued),
        Sample::Adjacent(Adjacent::Paid(integer!(rng, u128), [(rng.random(), true)].into())),
        Sample::Untagged(Untagged::Number(integer!(rng, i64))),
        Sample::Untagged(Untagged::Text(pick(rng, &texts))),
        Sample::Flattened(Flattened { own: integer!(rng, i64), rest: ordered.clone() }),
        Sample::FlattenedWidest(Flattened { own: (integer!(rng, u128), level), rest: ordered }),
        Sample::Value(json!({ "1": [integer!(rng, u64), 0.5, null], "b": pick(rng, &texts) })),
        Sample::Fraction(Fraction::Plain(1.5)),
        Sample::Fraction(Fraction::Tagged(Internal::Rate { rate: -0.25 })),
        Sample::Fraction(Fraction::Flattened { rest: [("lat".into(), 9.99)].into() }),
    ]
}

/// Replacements for any part of a value.
const REPLACEMENTS: &str = r#"null true 0 -0 1 -1 256 1.0 0.5 1e2 1e999 18446744073709551616
    -9223372036854775809 "" "x" "Low" "Empty" "\ud800" [] [0] [-1] {} {"Low":null} {"Low":{}}
    {"-1":1} {"01":1} {"1\u0020":1} {"\"1\"":1} {"1.0":1} {"true":1} {"type":0}"#;

/// Returns `json` and all values inside it, as slices of it.
fn parts(json: &str) -> Vec<&str> {
    let children: Vec<&RawValue> = match serde_json::from_str::<BTreeMap<String, _>>(json) {
        Ok(object) => object.into_values().collect(),
        Err(_) => serde_json::from_str(json).unwrap_or_default(),
    };
    children.into_iter().flat_map(|child| parts(child.get())).chain([json]).collect()
}

fn mutate(rng: &mut StdRng, json: &str) -> String {
    let part = pick(rng, &parts(json));
    let start = part.as_ptr().addr() - json.as_ptr().addr();
    let replacement = pick(rng, &Vec::from_iter(REPLACEMENTS.split_whitespace()));
    [&json[..start], replacement, &json[start + part.len()..]].concat()
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Echo;

#[sixbells::state_machine]
impl Echo {
    pub(crate) fn touch(&mut self) {}

    /// `Debug` shows what has arrived, even if an error in the result would cancel out another.
    pub(crate) fn echo(&self, v: Sample) -> (String, Sample) {
        (format!("{v:?}"), v)
    }
}

enum Converter {
    Body(Api<Echo>),
    QueryString(Api<Echo>),
    Cli(Box<JsonClient>),
}

impl Converter {
    /// Returns the argument's `Debug` form and the result's JSON, or why the argument was rejected.
    async fn echo(&self, json: &str) -> Result<(String, Box<RawValue>), String> {
        let (status, reply) = match self {
            Self::Body(api) => send(api, "POST /echo", &format!(r#"{{"v":{json}}}"#)).await,
            Self::QueryString(api) => {
                let value = String::from_iter(form_urlencoded::byte_serialize(json.as_bytes()));
                send(api, &format!("GET /echo?v={value}"), "").await
            }
            Self::Cli(client) => {
                let query = client.query(&["echo".into(), format!("v:={json}")])?;
                match query.read().await {
                    Err(error) if error.refusal().is_some() => (400, error.to_string()),
                    reply => (200, reply.unwrap().unwrap()),
                }
            }
        };
        if status == 400 {
            return Err(reply);
        }
        Ok(serde_json::from_str(&reply).expect(&reply))
    }

    /// Checks that `json` is read as `expected`, and that the result is too. `None` means rejected.
    async fn check(&self, json: &str, expected: Option<&Sample>) -> Result<(), String> {
        match (self.echo(json).await, expected) {
            (Err(_), None) => Ok(()),
            (Ok((read, result)), Some(expected)) if read == format!("{expected:?}") => {
                match self.echo(result.get()).await {
                    Ok((again, _)) if again == read => Ok(()),
                    again => Err(format!("the result {result} of {json} is read as {again:?}")),
                }
            }
            (read, _) => Err(format!("{json} is read as {read:?} instead of {expected:?}")),
        }
    }
}

#[tokio::test]
async fn arguments_and_results_agree_with_serde_json() {
    let seed = std::env::var("SIXBELLS_SEED").map_or(1, |seed| seed.parse().unwrap());
    let is_long = std::env::var("SIXBELLS_LONG").is_ok_and(|value| value == "1");
    println!("replay: SIXBELLS_LONG=1 SIXBELLS_SEED={seed} cargo test --test it json_oracle");
    let rng = &mut StdRng::seed_from_u64(seed);

    let cluster = TcpCluster::<Echo>::new(1);
    let node = cluster.builder(1).start().await.unwrap();
    EchoHandle::from(node.handle()).touch().await.unwrap();
    let api = Api::new(node.handle(), ["echo"]).unwrap().never_quote_integers();
    let client =
        JsonClient::connect(&AdminClient::connect(&cluster.addrs, "").unwrap()).await.unwrap();
    let converters = [
        ("POST", Converter::Body(api.clone())),
        ("GET", Converter::QueryString(api)),
        ("CLI", Converter::Cli(client.into())),
    ];

    let rounds = if is_long { 20 } else { 1 };
    let mut differences = BTreeSet::new();
    for sample in Vec::from_iter((0..rounds).flat_map(|_| samples(rng))) {
        let json = serde_json::to_string(&sample).unwrap();
        let mut cases = vec![(json.clone(), Some(sample.clone()))];
        let mutations = if sample.lacks_oracle() { 0 } else { 10 };
        for _ in 0..mutations {
            let mutated = mutate(rng, &json);
            // serde_json lets a lone surrogate into `Bytes`, but we reject it everywhere.
            let is_unicode = !mutated.contains(r"\ud800");
            let expected = if is_unicode { serde_json::from_str(&mutated).ok() } else { None };
            cases.push((mutated, expected));
        }

        for (name, converter) in &converters {
            for (json, expected) in &cases {
                if matches!(converter, Converter::Cli(_)) && sample.needs_rust_types(json) {
                    continue;
                }
                if let Err(difference) = converter.check(json, expected.as_ref()).await {
                    differences.insert(format!("{name}: {difference}\n"));
                }
            }
        }
    }
    assert!(differences.is_empty(), "{}", String::from_iter(differences));

    for (_, converter) in &converters {
        let content_first = r#"{"TagSortsFirst":{"value":7,"kind":"Paid"}}"#;
        assert_eq!(converter.echo(content_first).await.unwrap().0, "TagSortsFirst(Paid(7))");
        for negative in
            [r#"{"Widest":[-1,1,1]}"#, r#"{"TagSortsFirst":{"kind":"Paid","value":-1}}"#]
        {
            converter.check(negative, None).await.unwrap();
        }
        let (read, _) =
            converter.echo(r#"{"TagSortsFirst":{"kind":"Paid","value":7}}"#).await.unwrap();
        assert_eq!(read, "TagSortsFirst(Paid(7))");
    }
}
