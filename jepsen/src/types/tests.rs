//! Tests of compatible and incompatible schema changes.

use std::collections::BTreeSet;

use super::*;

macro_rules! release {
    ($name:ident $release:literal { $($state:tt)* } { $($command:tt)* }) => {
        mod $name {
            use super::*;

            #[derive(Clone, Debug, Default, Serialize, Deserialize)]
            pub(super) struct Shop { $($state)* }

            #[derive(Clone, Debug, Serialize, Deserialize)]
            pub(super) enum Command { $($command)* }

            impl StateMachine for Shop {
                const RELEASE: u32 = $release;
                type Command = Command;
                type Response = u64;
                type Query = ();
                type Answer = u64;
                fn apply(&mut self, _: Command) -> u64 { 0 }
                fn query(&self, (): ()) -> u64 { 0 }
            }
        }
    };
}

release!(first 4
    { sold: u32, paid: BTreeMap<String, Vec<Item>>, old: Option<u8> }
    { Sell(u32), Paint { color: String, age: Option<u8> }, Clear, Group(Vec<Command>) });
release!(second 5
    { #[serde(alias = "sold")] worth: u64, paid: BTreeMap<String, Vec<Item>>, old: Option<u8>, #[serde(default)] notes: BTreeSet<u8> }
    { Group(Vec<Command>), Clear, Sell(u64), Refund(u8),
      Paint { color: String, age: Option<u8>, #[serde(default)] note: String } });
release!(broken 4
    { sold: u32, paid: BTreeMap<String, Vec<Item>>, notes: Vec<u8> }
    { Sell(u16), Paint { color: Color, age: u8, #[serde(default)] note: String }, Group(Vec<Command>) });

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Item {
    price: i64,
    from: std::net::IpAddr,
    parts: Vec<Item>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Color {
    Red,
}

fn compare_versions<A: StateMachine, B: StateMachine>() -> (String, String) {
    compare::<B>(&SchemaFile::for_machine::<A>())
}

#[test]
fn accepts_compatible_changes() {
    assert_eq!(compare_versions::<first::Shop, first::Shop>(), Default::default());
    let (errors, notes) = compare_versions::<first::Shop, second::Shop>();
    assert_eq!(errors, "", "{notes}");
    for expected in
        ["Refund", "`Command::Paint.note`", "snapshot", "not every `u64` fits into `u32`"]
    {
        assert!(notes.contains(expected), "{expected}: {notes}");
    }
}

#[test]
fn reports_incompatible_changes() {
    let (errors, _) = compare_versions::<first::Shop, broken::Shop>();
    for expected in [
        "`Command::Clear`: unknown variant",
        "stop its callers",
        "`Command::Sell`: not every `u32` fits into `u16`",
        "`Command::Paint.color`: the string might not be the name of an enum variant",
        "`Command::Paint.age`: the value may be `None`",
        "`Shop.notes`: this field is missing and has no default",
    ] {
        assert!(errors.contains(expected), "{expected}: {errors}");
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Empty {}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Notes<T: Default> {
    #[serde(default)]
    notes: T,
}

#[test]
fn reports_a_field_that_has_moved() {
    release!(flat 4 { notes: Vec<u8>, inner: Empty } {});
    release!(moved 4 { inner: Notes<Vec<u8>> } {});
    release!(deeper 4 { inner: Notes<Option<Notes<Vec<u8>>>> } {});

    assert!(compare_versions::<flat::Shop, moved::Shop>().0.contains(r#"list "Shop.notes""#));
    assert!(compare_versions::<flat::Shop, deeper::Shop>().0.contains(r#"list "Shop.notes""#));
    assert!(compare_versions::<deeper::Shop, flat::Shop>().0.contains(r#"list "Empty.notes""#));
}

#[test]
fn field_that_may_hold_a_nested_null_is_only_noted() {
    release!(nullable 4 { spec: Option<serde_json::Value> } {});
    let (errors, notes) = compare_versions::<nullable::Shop, nullable::Shop>();
    assert!(errors.is_empty() && notes.contains("`Shop.spec` may hold"), "{errors}{notes}");
}

/// The defaults of fields that follow an opaque field must still be detected.
#[test]
fn opaque_field_does_not_hide_later_defaults() {
    release!(opaque 4 { sold: u32, any: serde_json::Value } {});
    release!(later 4 { sold: u32, any: serde_json::Value, #[serde(default)] notes: Vec<u8> } {});
    assert_eq!(compare_versions::<opaque::Shop, later::Shop>().0, "");
}

#[test]
fn missing_schema_file_is_created_then_checked() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("types/4.json");
    let panic_message = |check: fn(&Path)| {
        let failed = std::panic::catch_unwind(|| check(&file)).err()?;
        Some(failed.downcast_ref::<String>().unwrap().clone())
    };
    assert!(panic_message(|file| check::<first::Shop>(file)).unwrap().contains("Commit the file"));
    assert_eq!(panic_message(|file| check::<first::Shop>(file)), None);
    assert_eq!(panic_message(|file| check::<second::Shop>(file)), None);
    assert!(panic_message(|file| check::<broken::Shop>(file)).unwrap().contains("::Clear`"));
}

/// An old client never calls a new method, so it never has to decode that method's reply.
#[test]
fn added_method_does_not_require_upgrading_clients_first() {
    macro_rules! methods {
        ($name:ident $($methods:tt)*) => {
            mod $name {
                #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
                pub(super) struct Shop;

                #[sixbells::state_machine]
                impl Shop { $($methods)* }
            }
        };
    }
    methods!(old pub fn sell(&mut self) -> u32 { 0 });
    methods!(added pub fn sell(&mut self) -> u32 { 0 } pub fn buy(&mut self) {} pub fn sum(&self) {});
    methods!(widened pub fn sell(&mut self) -> u64 { 0 });

    assert_eq!(compare_versions::<old::Shop, old::Shop>(), Default::default());

    let (errors, notes) = compare_versions::<old::Shop, added::Shop>();
    assert_eq!(errors, "");
    assert!(notes.contains("`Command::Buy`") && !notes.contains("upgrade clients"), "{notes}");

    let (_, notes) = compare_versions::<old::Shop, widened::Shop>();
    assert!(notes.contains("upgrade clients first"), "{notes}");

    methods!(fallible pub fn sell(&mut self) -> Result<u32, String> { Ok(0) });
    let (_, notes) = compare_versions::<old::Shop, fallible::Shop>();
    assert!(notes.contains("no upgrade order"), "{notes}");
}
