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
        "`amount` of `C::Pay`",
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
fn earlier_removal_is_not_mistaken_for_rename() {
    let versions = [
        app_schema::<first::C>(0, &[]),
        app_schema::<fewer::C>(0, &[]),
        app_schema::<renamed::C>(0, &[]),
    ];
    assert_eq!(startup_rejection(&versions, &encoded_payment()), None);
}

#[test]
fn reintroduced_field_is_checked_again() {
    let [first, fewer] = [app_schema::<first::C>(0, &[]), app_schema::<fewer::C>(0, &[])];
    assert!(
        startup_rejection(
            &[first.clone(), fewer, first, app_schema::<renamed::C>(0, &[])],
            &encoded_payment()
        )
        .is_some()
    );
}

#[test]
fn new_parameter_needs_a_default_on_a_new_member_too() {
    let [fewer, first] = [app_schema::<fewer::C>(0, &[]), app_schema::<first::C>(0, &[])];
    let logged = encode(&fewer::C::Pay { to: 1 });

    let on_upgrade = startup_rejection(&[fewer.clone(), first.clone()], &logged).unwrap();
    assert!(on_upgrade.contains("`C::Pay.amount` has no default"), "{on_upgrade}");
    assert_eq!(first.rejection_reason(&fewer, &BTreeSet::new()), Some(on_upgrade));

    let declared = app_schema::<first::C>(0, &["C::Pay.amount"]);
    assert_eq!(startup_rejection(&[fewer, declared], &logged), None);
}

#[test]
fn parameter_that_returns_can_be_removed_again() {
    let mut lagging = SchemaHistory::default();
    lagging.record_start(&app_schema::<more::C>(0, &[]));
    let mut canary = lagging.clone();

    for release in 1..=4 {
        let is_back = release % 2 == 0;
        let version = if is_back { app_schema::<more::C> } else { app_schema::<first::C> };

        canary.record_start(&version(release, &[]));
        canary.merge_from_peer(1, 2, lagging.clone());
        lagging.merge_from_peer(2, 1, canary.clone());
        for history in [&canary, &lagging] {
            assert_eq!(history.is_removed_parameter("C::Pay.fee"), !is_back, "release {release}");
        }
        lagging.record_start(&version(release, &[]));
    }
}

#[test]
fn new_member_learns_version_order_from_peers() {
    let [first, more] = [app_schema::<first::C>(0, &[]), app_schema::<more::C>(0, &[])];
    let (mut old_member, mut new_member) = (SchemaHistory::default(), SchemaHistory::default());
    old_member.record_start(&first);
    old_member.record_start(&more);
    new_member.record_start(&more);
    new_member.merge_from_peer(2, 1, old_member);
    let with_fee = encode(&more::C::Pay { to: 1, amount: 100, fee: 30 });
    assert!(new_member.record_start(&first).rejection_reason(&first, Some(&with_fee)).is_some());
    assert!(
        first.rejection_reason(&more, &BTreeSet::new()).unwrap().contains("without `C::Pay.fee`"),
        "the older version must not be added as a member either"
    );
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
    let versions = [
        app_schema::<first::C>(0, &[]),
        app_schema::<more::C>(0, &[]),
        app_schema::<first::C>(0, &[]),
    ];
    let with_fee =
        |fee| startup_rejection(&versions, &encode(&more::C::Pay { to: 1, amount: 100, fee }));
    assert_eq!(with_fee(0), None);
    assert!(with_fee(30).unwrap().contains("`C::Pay.fee`"));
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
    let assumed = local.newer_command_fields(&first);

    peer.record_defaults(more.command_fingerprint(), &defaults::FieldDefaults::of::<more::C>());
    local.merge_from_peer(1, 2, peer);
    local.prune(|_| true);

    assert_ne!(local.newer_command_fields(&first), assumed);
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
    history.retired.removed_fields.insert("C::Pay.fee".into());
    assert_eq!(reads(&history, pay(3)), Readability::Readable);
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
    assert!(reported(&[first(), with_state::<fewer::C>(0), first()]).is_empty(), "a rollback");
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
