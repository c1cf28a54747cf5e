//! Tests that stored schemas stay the same, and that `types::check` sees more than they do.

use std::{collections::BTreeMap, panic::catch_unwind};

use serde::{Deserialize, Deserializer, Serialize, de::Error};
use serde_json::value::RawValue;
use sixbells::{StateMachine, schema::Schema};
use sixbells_jepsen::types::check;

use crate::{
    billing::{Account, old::Billing},
    orders::{Discount, Line, Orders, Payment, Sku, Weight},
};

/// A fingerprint hashes a schema's serialized form, so this compares the text, with its order.
fn assert_unchanged<S: StateMachine>(file: &str) {
    let text = std::fs::read_to_string(file).unwrap();
    let saved: BTreeMap<&str, &RawValue> = serde_json::from_str(&text).unwrap();
    for (role, schema) in [
        ("command", Schema::of::<S::Command>()),
        ("response", Schema::of::<S::Response>()),
        ("query", Schema::of::<S::Query>()),
        ("answer", Schema::of::<S::Answer>()),
        ("state", Schema::of::<S>()),
    ] {
        assert_eq!(serde_json::to_string(&schema).unwrap(), saved[role].get(), "{role}");
    }
    check::<S>(file);
}

/// A released build wrote the files. Never regenerate them: if this test fails, a library update
/// would look like an application upgrade.
#[test]
fn stored_schemas_are_those_of_released_builds() {
    assert_unchanged::<Billing>("billing.json");
    assert_unchanged::<Orders>("orders.json");
}

macro_rules! version {
    ($name:ident { $($fields:tt)* }) => {
        mod $name {
            use super::*;

            #[derive(Clone, Serialize, Deserialize)]
            struct Row { $($fields)* }

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub struct Rows(Vec<Row>);

            #[sixbells::state_machine]
            impl Rows {}
        }
    };
}

/// Returns why `check` rejects the upgrade from `Old` to `New`, or an empty string.
fn rejection<Old: StateMachine, New: StateMachine>() -> String {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("old.json");
    catch_unwind(|| check::<Old>(&file)).unwrap_err();
    let panic = catch_unwind(|| check::<New>(&file)).err();
    panic.map(|panic| *panic.downcast().unwrap()).unwrap_or_default()
}

#[derive(Clone, Serialize, Deserialize)]
struct Awkward(Account, Line, (Payment, Discount, Weight), Parsed);

#[derive(Clone, Serialize, Deserialize)]
struct Parsed(#[serde(deserialize_with = "parse_version")] semver::Version);

fn parse_version<'de, D: Deserializer<'de>>(input: D) -> Result<semver::Version, D::Error> {
    String::deserialize(input)?.parse().map_err(D::Error::custom)
}

#[test]
fn check_decides_a_field_after_opaque_and_parsed_ones() {
    version!(old { first: Awkward });
    version!(required { first: Awkward, count: u32 });
    version!(defaulted {
        first: Awkward,
        #[serde(default)]
        count: u32
    });

    let errors = rejection::<old::Rows, required::Rows>();
    assert!(errors.contains("`Row.count`: this field is missing"), "{errors}");
    assert_eq!(rejection::<old::Rows, defaulted::Rows>(), "");
}

#[test]
fn check_reports_a_new_field_that_stays_undecided() {
    version!(old { sku: Sku, name: String });
    version!(last {
        sku: Sku,
        name: String,
        #[serde(default)]
        count: u32
    });
    version!(first {
        #[serde(default)]
        count: u32,
        sku: Sku,
        name: String
    });
    version!(option { sku: Sku, name: String, count: Option<u32> });
    version!(custom { sku: Sku, name: String, #[serde(with = "Option")] count: Option<u32> });

    for errors in [rejection::<old::Rows, last::Rows>(), rejection::<old::Rows, custom::Rows>()] {
        assert!(errors.contains("`Row.count` is new, and may lack a default"), "{errors}");
    }
    assert_eq!(rejection::<old::Rows, first::Rows>(), "");
    assert_eq!(rejection::<old::Rows, option::Rows>(), "");
    assert_eq!(rejection::<last::Rows, last::Rows>(), "");
}
