//! Tests for schema tracing and the compatibility rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU32,
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    app_schema::AppSchema,
    history::{Readability, SchemaHistory},
    *,
};
use crate::encoding::payload::{self, Encoding};

/// Defines each version of a type in its own module, so that the versions can share a name.
macro_rules! types {
    ($($module:ident { $($item:item)* })*) => {$(
        mod $module {
            #![expect(unreachable_pub, reason = "a macro cannot add a visibility")]
            use super::*;
            $(#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)] $item)*
        }
    )*};
}

types! {
    first { pub enum C { Pay { to: u8, amount: u64 }, Clear } }
    renamed { pub enum C { Pay { to: u8, #[serde(default)] cents: u64 }, Clear } }
    aliased { pub enum C { Pay { to: u8, #[serde(default, alias = "amount")] cents: u64 }, Clear } }
    capped { pub enum C { Pay { to: u8, amount: u64, cap: Option<u64> }, Clear } }
    fewer { pub enum C { Pay { to: u8 } } }
    more { pub enum C { Pay { to: u8, amount: u64, #[serde(default)] fee: u64 }, Clear, Refund(u8) } }
}

fn app_schema<C: DeserializeOwned>(release: u32, may_lose: &[&str]) -> AppSchema {
    AppSchema::new(release, may_lose, [Schema::of::<C>(), Schema::default(), Schema::default()])
}

fn encode<C: Serialize + DeserializeOwned>(value: &C) -> Vec<u8> {
    payload::write(value, Encoding::MessagePack).unwrap().to_vec()
}

/// Starts each version in turn with `logged` in the log, and returns why the last is rejected.
fn startup_rejection(versions: &[AppSchema], logged: &[u8]) -> Option<String> {
    let mut history = SchemaHistory::default();
    versions
        .iter()
        .map(|version| history.record_start(version).rejection_reason(version, Some(logged)))
        .last()?
}

fn history_of(versions: &[&AppSchema]) -> SchemaHistory {
    let mut history = SchemaHistory::default();
    for version in versions {
        history.record_start(version);
    }
    history
}

fn encoded_payment() -> Vec<u8> {
    encode(&first::C::Pay { to: 1, amount: 100 })
}

fn fields<'a>(schema: &'a Schema, name: &str) -> &'a BTreeMap<String, Field> {
    let Type::Fields(fields) = &schema.types[name] else { panic!("{schema:?}") };
    fields
}

fn plain(name: &str) -> Type {
    Type::Plain(name.into())
}

#[test]
fn traces_type_structure() {
    types! { shop {
        pub struct Page<T> { rows: Vec<T> }
        pub enum Expr { Add(Box<Expr>, Box<Expr>), One(u8) }
        #[serde(tag = "type")] pub enum Tagged { A, B { n: u8 } }
        pub struct Deep(Vec<Deep>);
        pub struct Item {
            any: serde_json::Value, from: BTreeMap<std::net::IpAddr, i64>, ids: BTreeSet<NonZeroU32>, parts: Vec<Item>,
            a: Page<u8>, b: Page<String>, expr: (Expr, bool), tagged: Tagged, deep: Deep,
        }
        pub struct Order { at: std::net::IpAddr, expr: Expr, #[serde(alias = "sum")] total: u8, #[serde(default, alias = "a")] note: String }
    } }
    let schema = Schema::of::<shop::Item>();
    let field_type = |name: &str| fields(&schema, "Item")[name].value_type.clone();
    assert_eq!(field_type("any"), Type::Any);
    assert_eq!(field_type("from"), Type::Map(plain("text").into(), plain("i64").into()));
    assert_eq!(field_type("ids"), Type::Set(plain("nonzero u32").into()));
    assert_eq!(field_type("parts"), Type::List(Type::Named("Item".into()).into()));
    assert_eq!(fields(&schema, "Page#2")["rows"].value_type, Type::List(plain("text").into()));
    assert_eq!(field_type("expr"), Type::Tuple(vec![Type::Named("Expr".into()), plain("bool")]));
    assert_eq!(field_type("tagged"), Type::Tagged("type".into(), ["A".into(), "B".into()].into()));
    assert_eq!(field_type("deep"), Type::List(Type::Any.into()));

    let schema = Schema::of::<shop::Order>();
    let known = fields(&schema, "Order")
        .iter()
        .map(|(name, field)| (name.as_str(), field.optional, field.alias.as_deref()));
    let expected = [
        ("a", true, Some("note")),
        ("at", false, None),
        ("expr", false, None),
        ("note", true, None),
        ("sum", false, Some("total")),
        ("total", false, None),
    ];
    assert_eq!(known.collect::<Vec<_>>(), expected);
}

#[test]
fn panic_on_sample_does_not_hide_other_fields() {
    #[derive(Deserialize)]
    #[serde(from = "String")]
    struct Code;
    impl From<String> for Code {
        fn from(text: String) -> Self {
            panic!("{text} is not a valid code")
        }
    }
    #[derive(Deserialize)]
    #[expect(dead_code, reason = "it is only traced")]
    struct Row {
        code: Code,
        rows: BTreeMap<u8, (Code, u8)>,
        count: u32,
    }
    let schema = Schema::of::<Row>();
    assert_eq!(fields(&schema, "Row")["count"].value_type, plain("u32"));
    // With `panic = "abort"`, the tracer finds the same schema without causing a panic.
    let run = |run: &mut probe::TracerState| {
        Row::deserialize(probe::TracingDeserializer::new(run, None, std::any::type_name::<Row>()))
            .is_ok()
    };
    let mut state = probe::TracerState::default();
    state.panic_aborts = true;
    assert!(!run(&mut state));
    assert_eq!(Schema::trace::<Row>(true), schema);
}

/// The tracer must not traverse the whole type again for each variant and field.
#[test]
fn probe_count_is_linear_in_type_size() {
    thread_local!(static READS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) });
    struct Counted;
    impl<'de> Deserialize<'de> for Counted {
        fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            READS.set(READS.get() + 1);
            more::C::deserialize(from).map(|_| Self)
        }
    }
    assert_eq!(Schema::of::<Counted>(), Schema::of::<more::C>());
    let parts = 3 + 3;
    assert!(READS.get() <= 4 * parts, "{}", READS.get());
}

#[test]
fn renamed_field_fails_startup_with_both_remedies() {
    let old = app_schema::<first::C>(0, &[]);
    let error =
        startup_rejection(&[old.clone(), app_schema::<renamed::C>(0, &[])], &encoded_payment())
            .unwrap();
    for part in [
        "`C::Pay.amount`",
        "renamed to `cents`",
        "alias = \"amount\"",
        "\"C::Pay.amount\" in `StateMachine::MAY_LOSE`",
    ] {
        assert!(error.contains(part), "{error}");
    }
    assert_eq!(
        startup_rejection(&[old.clone(), app_schema::<aliased::C>(0, &[])], &encoded_payment()),
        None
    );
    assert_eq!(
        startup_rejection(
            &[old, app_schema::<renamed::C>(0, &["C::Pay.amount"])],
            &encoded_payment()
        ),
        None
    );
    assert_eq!(
        startup_rejection(&[app_schema::<renamed::C>(0, &[])], &encoded_payment()),
        None,
        "a directory without a schema history accepts any version"
    );
}

#[test]
fn removed_parameter_needs_its_entry_while_the_log_sets_it() {
    let first = app_schema::<first::C>(0, &[]);
    let declared = app_schema::<fewer::C>(0, &["C::Pay.amount"]);
    let undeclared = app_schema::<fewer::C>(0, &[]);
    let rejection = |versions: &[&AppSchema], logged: &[u8]| {
        startup_rejection(&Vec::from_iter(versions.iter().copied().cloned()), logged)
    };

    assert!(rejection(&[&first, &undeclared], &encoded_payment()).is_some());
    assert_eq!(rejection(&[&first, &declared], &encoded_payment()), None);
    assert!(rejection(&[&first, &declared, &undeclared], &encoded_payment()).is_some());
    let later = encode(&fewer::C::Pay { to: 1 });
    assert_eq!(rejection(&[&first, &declared, &undeclared], &later), None);
}

#[test]
fn new_parameter_needs_a_default_on_a_new_member_too() {
    let [fewer, first] = [app_schema::<fewer::C>(0, &[]), app_schema::<first::C>(0, &[])];
    let logged = encode(&fewer::C::Pay { to: 1 });

    let on_upgrade = startup_rejection(&[fewer.clone(), first.clone()], &logged).unwrap();
    assert!(on_upgrade.contains("`C::Pay.amount` has no default"), "{on_upgrade}");
    assert_eq!(history_of(&[&fewer]).joiner_refusal(&first), Some(on_upgrade));

    let declared = app_schema::<first::C>(0, &["C::Pay.amount"]);
    assert_eq!(startup_rejection(&[fewer, declared], &logged), None);
}

#[test]
fn new_member_must_know_or_declare_every_parameter() {
    let leader = history_of(&[&app_schema::<more::C>(0, &[])]);

    let refusal = leader.joiner_refusal(&app_schema::<first::C>(0, &[])).unwrap();
    assert!(refusal.contains("without `C::Pay.fee`"), "{refusal}");
    assert_eq!(leader.joiner_refusal(&app_schema::<first::C>(0, &["C::Pay.fee"])), None);
}

#[test]
fn alias_is_required_while_log_uses_it() {
    let versions = [
        app_schema::<first::C>(0, &[]),
        app_schema::<aliased::C>(0, &[]),
        app_schema::<renamed::C>(0, &[]),
    ];
    assert!(
        startup_rejection(&versions, &encoded_payment())
            .unwrap()
            .contains("a command in the log has the field `C::Pay.amount`")
    );
    assert_eq!(startup_rejection(&versions, &encode(&aliased::C::Pay { to: 1, cents: 5 })), None);
}

#[test]
fn rollback_is_rejected_only_if_log_sets_unknown_field() {
    let [first, more] = [app_schema::<first::C>(0, &[]), app_schema::<more::C>(0, &[])];
    let rejection = |history: &SchemaHistory, fee| {
        let logged = encode(&more::C::Pay { to: 1, amount: 100, fee });
        history.clone().record_start(&first).rejection_reason(&first, Some(&logged))
    };

    let mut history = history_of(&[&first, &more]);
    assert!(rejection(&history, 0).is_some(), "without a recorded default, 0 may be a value");

    history.record_defaults(more.command_fingerprint(), &defaults::FieldDefaults::of::<more::C>());
    assert_eq!(rejection(&history, 0), None);
    assert!(rejection(&history, 30).unwrap().contains("`C::Pay.fee`"));
}

#[test]
fn option_without_a_recorded_default_is_unset_only_if_it_is_none() {
    let first = app_schema::<first::C>(0, &[]);
    let versions = [first.clone(), app_schema::<capped::C>(0, &[]), first];
    let with_cap =
        |cap| startup_rejection(&versions, &encode(&capped::C::Pay { to: 1, amount: 100, cap }));
    assert_eq!(with_cap(None), None);
    assert!(with_cap(Some(0)).unwrap().contains("`C::Pay.cap`"));
}

#[test]
fn defaults_are_learned_from_peers() {
    let [first, more] = [app_schema::<first::C>(0, &[]), app_schema::<more::C>(0, &[])];
    let mut local = SchemaHistory::default();
    local.record_start(&first);
    let mut peer = local.clone();
    peer.record_start(&more);
    local.merge_from_peer(1, 2, peer.clone());
    let assumed = local.parameters_of_others(&first, &BTreeSet::new());

    peer.record_defaults(more.command_fingerprint(), &defaults::FieldDefaults::of::<more::C>());
    local.merge_from_peer(1, 2, peer);
    local.prune(|_| true);

    assert_ne!(local.parameters_of_others(&first, &BTreeSet::new()), assumed);
}

#[test]
fn unreachable_member_is_checked_against_last_known_schema() {
    let (mut history, old) = (SchemaHistory::default(), app_schema::<first::C>(0, &[]));
    // This node has never heard from member 2. Member 3 has.
    let (mut second, mut third) = (SchemaHistory::default(), SchemaHistory::default());
    second.record_start(&old);
    third.record_start(&app_schema::<more::C>(0, &[]));
    third.merge_from_peer(3, 2, second);
    history.merge_from_peer(1, 3, third);
    assert_eq!(history.member_fingerprints()[&2], old.command_fingerprint());
    let reads = |history: &SchemaHistory, command: more::C| {
        let is_same =
            |bytes: &[u8]| payload::read::<more::C>(bytes).is_ok_and(|read| read == command);
        history.readability(old.command_fingerprint(), &encode(&command), is_same)
    };
    let pay = |fee| more::C::Pay { to: 1, amount: 2, fee };
    assert_eq!(
        (reads(&history, pay(0)), reads(&history, more::C::Clear)),
        (Readability::Readable, Readability::Readable)
    );
    assert_eq!(reads(&history, pay(3)), Readability::IgnoresField("C::Pay.fee".into()));
    assert_eq!(
        reads(&history, more::C::Refund(1)),
        Readability::Unreadable("`C`: unknown variant `Refund`".into())
    );
    assert!(history.prune(|node| node == 3) && !history.record_member_schema(4, Some(7)));
    assert_eq!(history.readability(7, &encoded_payment(), |_| true), Readability::Unknown);
}

#[test]
fn value_check_names_undecodable_field() {
    types! { wide { pub enum C { Pay { to: u64, amount: u64 } } } }
    let decode_error =
        |to| Schema::of::<first::C>().check_value(&encode(&wide::C::Pay { to, amount: 1 })).error;
    assert_eq!(decode_error(255), None);
    assert_eq!(decode_error(256).unwrap(), "`C::Pay.to`: this value does not fit into `u8`");
}

#[test]
fn value_check_tolerates_corrupt_input() {
    let (schema, good) = (Schema::of::<more::C>(), encoded_payment());
    for (at, byte) in (8..good.len()).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
        let mut bytes = good.clone();
        bytes[at] = byte;
        for field in schema.check_value(&bytes).ignored_fields {
            field.mask_in(&mut bytes);
            assert!(bytes.contains(&b'?'), "{bytes:?}");
        }
    }
}

#[test]
fn table_key_may_only_append_variants() {
    use crate::Table;
    fn is_same<A: DeserializeOwned, B: DeserializeOwned>() -> bool {
        Schema::of::<B>()
            .differences(&Schema::of::<A>())
            .iter()
            .all(|found| found.harm != Incompatibility::Key)
    }
    macro_rules! keys {
        ($($module:ident { $item:item })*) => { types! { $($module { #[derive(Eq, PartialOrd, Ord)] $item })* } };
    }
    keys! {
        key { pub enum K { B(u8), A { x: u8, y: u8 } } }
        grown { pub enum K { B(u8), A { x: u8, y: u8 }, C } }
        moved { pub enum K { C, B(u8), A { x: u8, y: u8 } } }
        swapped { pub enum K { B(u8), A { y: u8, x: u8 } } }
    }
    assert!(is_same::<Table<key::K, u8>, Table<grown::K, u8>>());
    assert!(!is_same::<Table<key::K, u8>, Table<moved::K, u8>>());
    assert!(!is_same::<Table<key::K, u8>, Table<swapped::K, u8>>());
    assert!(!is_same::<Table<u32, u8>, Table<u64, u8>>());
    assert!(!is_same::<Table<String, u8>, Table<std::net::IpAddr, u8>>());
    assert!(is_same::<BTreeMap<u32, u8>, Table<u64, u8>>());
}

/// An unchanged program must reopen its data, even if an earlier upgrade has left old fields in it.
#[test]
fn stored_values_are_checked_only_when_the_version_increases() {
    let mut history = SchemaHistory::default();
    history.record_start(&app_schema::<serde_json::Value>(1, &[]));

    for (release, is_checked) in [(1, false), (2, true), (2, false), (1, false)] {
        let comparison = history.record_start(&app_schema::<serde_json::Value>(release, &[]));
        assert_eq!(comparison.checks_command_values, is_checked, "release {release}");
        assert_eq!(comparison.trusts_state_values, !is_checked, "release {release}");
    }
}

#[test]
fn new_state_field_is_reported_once_unless_the_version_increases() {
    fn with_state<S: DeserializeOwned>(release: u32) -> AppSchema {
        AppSchema::new(release, &[], [Schema::default(), Schema::default(), Schema::of::<S>()])
    }
    let reported = |versions: &[AppSchema]| {
        let mut history = SchemaHistory::default();
        let comparisons = versions.iter().map(|version| history.record_start(version));
        comparisons.flat_map(|comparison| comparison.unversioned_fields).collect::<Vec<_>>()
    };
    let first = || with_state::<first::C>(0);

    let upgrade_and_restart = [first(), with_state::<more::C>(0), with_state::<more::C>(0)];
    assert_eq!(reported(&upgrade_and_restart), ["C::Pay.fee"]);
    assert!(reported(&[first(), with_state::<more::C>(1)]).is_empty());
    let mut removal = with_state::<fewer::C>(0);
    removal.may_lose.insert("C::Pay.amount".into());
    assert!(reported(&[first(), removal, first()]).is_empty(), "a rollback");
}

types! {
    nulls {
        pub struct State {
            plain: Option<u8>,
            any: serde_json::Value,
            spec: Option<serde_json::Value>,
            rows: BTreeMap<u8, Vec<Option<Option<u8>>>>,
            step: Step,
        }
        pub enum Step { Done(Option<()>), Running { result: Option<Spec> } }
        pub struct Spec(serde_json::Value);
    }
}

#[test]
fn fields_that_may_hold_a_nested_null_are_named() {
    let note = Schema::of::<nulls::State>().nested_null_note().unwrap();
    let fields = "`State.rows`, `State.spec`, `Step::Done`, `Step::Running.result` may hold";
    assert!(note.starts_with(fields), "{note}");
    assert_eq!(Schema::of::<capped::C>().nested_null_note(), None);
}
