//! Checks that `types::check` predicts the outcome of a real upgrade for each kind of schema
//! change.
//!
//! The changed type is stored as a command in the log, as state in a snapshot, or as a table row.
//! The upgraded node must either read the value intact or reject it with an error that names the
//! incompatible part. `types::check` must fail for exactly the rejected changes.
//!
//! Its dozens of state machine types are slow to compile, so only `.ci/long` builds this target.

#![expect(clippy::unwrap_used, reason = "a test should panic on an unexpected result")]

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    marker::PhantomData,
    num::NonZeroU32,
    panic::catch_unwind,
    path::Path,
    time::Duration,
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sixbells::{Config, Node, StateMachine, Table};
use sixbells_jepsen::types::check;

trait Value: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static {}
impl<T: Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static> Value for T {}

/// A state machine whose query returns the `Debug` output of the last command.
#[derive(Clone, Serialize, Deserialize)]
#[serde(bound = "", transparent)]
struct Log<T> {
    shown: String,
    #[serde(skip)]
    commands: PhantomData<T>,
}

impl<T> Default for Log<T> {
    fn default() -> Self {
        Self { shown: String::new(), commands: PhantomData }
    }
}

impl<T: Value> StateMachine for Log<T> {
    type Command = T;
    type Response = ();
    type Query = ();
    type Answer = String;

    fn apply(&mut self, value: T) {
        self.shown = format!("{value:?}");
    }

    fn query(&self, (): ()) -> String {
        self.shown.clone()
    }
}

/// Stores a value in a `BTreeMap` or a `Table`. A command is JSON that replaces the whole map.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(bound = "")]
struct Shelf<M: Value + Default> {
    rows: M,
}

impl<M: Value + Default> StateMachine for Shelf<M> {
    type Command = String;
    type Response = ();
    type Query = ();
    type Answer = String;

    fn apply(&mut self, json: String) {
        self.rows = serde_json::from_str(&json).unwrap();
    }

    fn query(&self, (): ()) -> String {
        format!("{:?}", self.rows).trim_start_matches("{1: ").strip_suffix('}').unwrap().to_owned()
    }
}

type InState<T> = Shelf<BTreeMap<u8, T>>;
type InRow<T> = Shelf<Table<u8, T>>;

async fn start<S: StateMachine>(dir: &Path) -> Result<Node<S>, String> {
    let heartbeat = Duration::from_millis(10);
    let config = Config {
        heartbeat,
        election_timeout: 3 * heartbeat..6 * heartbeat,
        request_timeout: Duration::from_mins(1),
        // `Log` stores how its command type prints, so the replay check would refuse any change.
        state_hash_entries: 0,
        ..Config::default()
    };
    let node = Node::<S>::builder(1).peers([(1, "127.0.0.1:1")]).listen("127.0.0.1:0");
    node.config(config).data_dir(dir).start().await.map_err(|refused| refused.to_string())
}

/// Writes a command as `Old` and restarts the node as `New`. Returns the value that `New` reads, or
/// its error message.
async fn upgrade<Old: StateMachine, New: StateMachine<Query = (), Answer = String>>(
    command: Old::Command,
    takes_snapshot: bool,
) -> Result<String, String> {
    let dir = tempfile::tempdir().unwrap();
    let old = start::<Old>(dir.path()).await.unwrap();
    old.handle().write(command).await.unwrap();
    if takes_snapshot {
        old.snapshot().await.unwrap();
    }
    old.shutdown().await;
    let new = start::<New>(dir.path()).await?;
    let read = new.handle().read(()).await.map_err(|stopped| stopped.to_string());
    new.shutdown().await;
    read
}

/// Whether `types::check` accepts `New` against the recorded schema of `Old`.
fn schema_check_passes<Old: StateMachine, New: StateMachine>() -> bool {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("types.json");
    assert!(
        catch_unwind(|| check::<Old>(&file)).is_err(),
        "recording a new schema should fail the check"
    );
    catch_unwind(|| check::<New>(&file)).is_ok()
}

/// Runs both the schema check and the upgrade. `expected` is the `Debug` output of the upgraded
/// value, or a fragment of the error message.
async fn assert_upgrade<Old: StateMachine, New: StateMachine<Query = (), Answer = String>>(
    put: Old::Command,
    takes_snapshot: bool,
    expected: Result<&str, &str>,
) {
    assert_eq!(schema_check_passes::<Old, New>(), expected.is_ok(), "`types::check`");
    match (expected, upgrade::<Old, New>(put, takes_snapshot).await) {
        (Ok(expected), Ok(found)) => assert_eq!(found, expected),
        (Err(part), Err(refusal)) => assert!(refusal.contains(part), "{refusal}"),
        (_, found) => panic!("expected {expected:?}, got {found:?}"),
    }
}

fn json<T: Value>(value: &T) -> String {
    serde_json::json!({ "1": value }).to_string()
}

/// Defines one test per `name in [extra locations]: { old types } value => { new types }
/// expected;`.
macro_rules! changes {
    ($($name:ident in [$($place:ident),*]: { $($old:item)* } $value:expr => { $($new:item)* } $expected:expr;)*) => {$(
        mod $name {
            mod old {
                #![expect(unreachable_pub, reason = "a macro cannot add a visibility")]
                use super::super::*;
                $(#[derive(Clone, Debug, Serialize, Deserialize)] $old)*
                pub fn value() -> T { $value }
            }
            mod new {
                #![expect(unreachable_pub, reason = "a macro cannot add a visibility")]
                use super::super::*;
                $(#[derive(Clone, Debug, Serialize, Deserialize)] $new)*
            }
            const EXPECTED: Result<&str, &str> = $expected;
            #[tokio::test]
            async fn schema_check_agrees_with_upgrade() {
                use super::*;
                assert_upgrade::<Log<old::T>, Log<new::T>>(old::value(), false, EXPECTED).await;
                $(assert_upgrade::<$place<old::T>, $place<new::T>>(json(&old::value()), true, EXPECTED).await;)*
            }
        }
    )*};
}

// Every change is tested as a command. Only some are also tested in a snapshot or a table, because
// each state machine type takes seconds to compile.
changes! {
    grown in [InState, InRow]: { pub struct T { a: u32, on: On, sum: u8, text: Vec<u8> } pub enum On { B(u8), C } }
        T { a: 1, on: On::B(3), sum: 4, text: vec![5] }
        => { pub struct T { on: On, a: Option<u64>, #[serde(alias = "sum")] total: f64, text: bytes::Bytes } pub enum On { A, C, B(u8) } }
        Ok("T { on: B(3), a: Some(1), total: 4.0, text: b\"\\x05\" }");
    longer in [InState]: { pub struct T { pair: Pair, way: Way } pub struct Pair(u8, u8); pub struct Way { x: u8 } } T { pair: Pair(1, 2), way: Way { x: 3 } }
        => { pub struct T { pair: Pair, #[serde(default)] b: u8, way: Way } pub struct Pair(u8, u8, #[serde(default)] u8);
             pub struct Way { #[serde(flatten)] at: At } pub struct At { x: u8 } }
        Ok("T { pair: Pair(1, 2, 0), b: 0, way: Way { at: At { x: 3 } } }");
    renamed in [InState, InRow]: { pub struct T { my_sum: u8 } } T { my_sum: 1 }
        => { #[serde(rename_all = "camelCase")] pub struct T { #[serde(default)] my_sum: u8 } } Err("`T.my_sum`");
    removed in [InState, InRow]: { pub struct T { a: u8, gone: u8 } } T { a: 1, gone: 2 } => { pub struct T { a: u8 } } Err("`T.gone`");
    required in [InRow]: { pub struct T { a: u8 } } T { a: 1 } => { pub struct T { a: u8, more: u8 } } Err("more");
    none in []: { pub struct T { age: Option<u8> } } T { age: None } => { pub struct T { age: u8 } } Err(".age`");
    narrower in [InState]: { pub struct T { sum: u64 } } T { sum: 1 << 40 } => { pub struct T { sum: u32 } } Err(".sum`");
    nonzero in []: { pub struct T { sum: u32 } } T { sum: 0 } => { pub struct T { sum: NonZeroU32 } } Err(".sum`");
    float in [InState]: { pub struct T { sum: u64 } } T { sum: (1 << 53) + 1 } => { pub struct T { sum: f64 } } Err("`T.sum` would lose");
    set in [InState]: { pub struct T { ids: Vec<u8> } } T { ids: vec![1, 1] } => { pub struct T { ids: BTreeSet<u8> } } Err("`T.ids` would lose");
    map in []: { pub struct T { ids: Vec<(u8, u8)> } } T { ids: vec![(1, 1)] } => { pub struct T { ids: BTreeMap<u8, u8> } } Err(".ids`");
    text in []: { pub struct T { color: String } } T { color: "Green".into() } => { pub struct T { color: Color } pub enum Color { Red } } Err("color");
    dropped in [InRow]: { pub enum T { Pay, Gift } } T::Gift => { pub enum T { Pay } } Err("Gift");
    other in []: { pub enum T { Pay, Gift } } T::Gift => { pub enum T { Pay, #[serde(other)] Unknown } } Err("`T::Gift` would lose");
    tagged in []: { pub struct T { kind: Kind } pub enum Kind { Pay { n: u8 } } } T { kind: Kind::Pay { n: 1 } }
        => { pub struct T { kind: Kind } #[serde(tag = "type")] pub enum Kind { Pay { n: u8 } } } Err(".kind`");
    strict in []: { pub struct T { a: u8, gone: u8 } } T { a: 1, gone: 2 } => { #[serde(deny_unknown_fields)] pub struct T { a: u8 } } Err("gone");
}

/// If the change were accepted, `len` would count the old rows but `get` would not find them.
#[tokio::test]
async fn widening_a_table_key_is_rejected() {
    let refused = Err("the table `Shelf.rows` has a different key type");
    assert_upgrade::<InRow<u8>, Shelf<Table<u64, u8>>>(json(&7_u8), true, refused).await;
}

#[test]
fn schema_check_detects_skipped_command_field() {
    #[derive(Clone, Debug, Serialize, Deserialize)]
    struct Pay {
        amount: u8,
    }
    mod new {
        #[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
        pub(super) struct Pay {
            #[serde(skip)]
            #[expect(dead_code, reason = "only read through `Debug`")]
            amount: u8,
        }
    }
    assert!(!schema_check_passes::<Log<Pay>, Log<new::Pay>>());
}
