//! The builds of a shop, between which the matrix upgrades and rolls back.
//!
//! Each build lists its state as *facts*, such as `pay 7`, so that different builds can be compared.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

use serde::{Deserialize, Serialize};
use sixbells::{At, Table};

/// Defines a build from the fields that it adds to `Shop`, its items, and the facts in those fields.
/// It has a plain `pay` command, unless its definition starts with `own_pay`.
macro_rules! build {
    ($name:ident { $($field:tt)* } { $($item:tt)* } $facts:expr) => {
        build!(own_pay $name { $($field)* } {
            $($item)*
            pub fn pay(&mut self, id: u32) { self.paid.insert(id); }
        } $facts);
    };
    (own_pay $name:ident { $($field:tt)* } { $($item:tt)* } $facts:expr) => {
        pub(super) mod $name {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(crate) struct Shop { paid: BTreeSet<u32>, $($field)* }

            #[sixbells::state_machine]
            impl Shop {
                $($item)*

                pub fn facts(&self) -> Vec<String> {
                    let more_facts: fn(&Shop) -> Vec<String> = $facts;
                    [facts("pay", &self.paid), more_facts(self)].concat()
                }
            }
        }
    };
}

fn facts<T: Display>(kind: &str, items: impl IntoIterator<Item = T>) -> Vec<String> {
    items.into_iter().map(|item| format!("{kind} {item}")).collect()
}

build!(base {} {} |_| Vec::new());

build!(base_losing_extra {} {
    const MAY_LOSE: &[&str] = &["Shop.extra", "Command::Pay.extra"];
} |_| Vec::new());

// A field that `apply` fills needs a new `RELEASE` and a release guard.
build!(own_pay with_field { #[serde(default)] extra: BTreeSet<u32> } {
    const RELEASE: u32 = 1;
    pub fn pay(&mut self, id: u32, at: &At) {
        self.paid.insert(id);
        if at.release() >= 1 { self.extra.insert(id); }
    }
} |shop| facts("extra", &shop.extra));

build!(own_pay with_parameter { #[serde(default)] extra: BTreeSet<u32> } {
    pub fn pay(&mut self, id: u32, #[serde(default)] extra: Option<u32>) {
        self.paid.insert(id);
        self.extra.extend(extra);
    }
} |shop| facts("extra", &shop.extra));

// Reverts the parameter of `with_parameter`, and keeps its field.
build!(parameter_reverted { #[serde(default)] extra: BTreeSet<u32> } {
    const MAY_LOSE: &[&str] = &["Command::Pay.extra"];
} |shop| facts("extra", &shop.extra));

// Brings the parameter back, along with another change.
build!(own_pay parameter_relanded { #[serde(default)] extra: BTreeSet<u32> } {
    pub fn pay(&mut self, id: u32, #[serde(default)] extra: Option<u32>) {
        self.paid.insert(id);
        self.extra.extend(extra);
    }
    pub fn payment_count(&self) -> usize { self.paid.len() }
} |shop| facts("extra", &shop.extra));

build!(own_pay without_default {} {
    pub fn pay(&mut self, id: u32, tip: u32) { self.paid.insert(id + tip); }
} |_| Vec::new());

build!(with_method { #[serde(default)] extra: BTreeSet<u32> } {
    pub fn add(&mut self, id: u32) { self.extra.insert(id); }
} |shop| facts("extra", &shop.extra));

// Another change, without and with the method of `with_method`.
build!(with_query {} { pub fn one(&self) -> u32 { 1 } } |_| Vec::new());
build!(with_query_and_method { #[serde(default)] extra: BTreeSet<u32> } {
    pub fn one(&self) -> u32 { 1 }
    pub fn add(&mut self, id: u32) { self.extra.insert(id); }
} |shop| facts("extra", &shop.extra));

// Eventual mode needs `since` for a new command.
build!(with_method_since { #[serde(default)] extra: BTreeSet<u32> } {
    const RELEASE: u32 = 1;
    fn since(command: &ShopCommand) -> u32 { matches!(command, ShopCommand::Add { .. }).into() }
    pub fn add(&mut self, id: u32) { self.extra.insert(id); }
} |shop| facts("extra", &shop.extra));

build!(with_table { #[serde(default)] extra: Table<u32, u32> } {
    pub fn add(&mut self, id: u32) { self.extra.insert(id, id); }
} |shop| facts("extra", shop.extra.iter().map(|(id, _)| id)));

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename = "Kind")]
pub(crate) enum OneKind {
    Plain,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename = "Kind")]
pub(crate) enum TwoKinds {
    Plain,
    Gold,
}

macro_rules! build_with_kinds {
    ($name:ident, $kind:ident) => {
        build!($name { kinds: BTreeMap<u32, $kind> } {
            pub fn mark(&mut self, id: u32, kind: $kind) { self.kinds.insert(id, kind); }
        } |shop| shop.kinds.iter().map(|(id, kind)| format!("{kind:?} {id}")).collect());
    };
}
build_with_kinds!(one_kind, OneKind);
build_with_kinds!(two_kinds, TwoKinds);

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename = "Row")]
struct NarrowRow {
    visits: u32,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename = "Row")]
struct WideRow {
    visits: u32,
    #[serde(default)]
    extra: Option<u32>,
}

/// Defines a build with rows, all of which `visit` rewrites.
macro_rules! build_with_rows {
    ($name:ident, $rows:ty, { $($put:tt)* } $facts:expr) => {
        build!($name { rows: $rows } {
            $($put)*
            pub fn visit(&mut self) {
                let ids: Vec<u32> = self.rows.iter().map(|(id, _)| id.to_owned()).collect();
                for id in ids {
                    let mut row = self.rows.remove(&id).unwrap();
                    row.visits += 1;
                    self.rows.insert(id, row);
                }
            }
        } $facts);
    };
}

/// Defines two builds whose rows are in a `$map`. The second adds a field to the rows.
macro_rules! narrow_and_wide {
    ($narrow:ident, $wide:ident, $map:ident) => {
        build_with_rows!($narrow, $map<u32, NarrowRow>, {
            pub fn put(&mut self, id: u32) { self.rows.insert(id, NarrowRow { visits: 0 }); }
        } |shop| facts("row", shop.rows.iter().map(|(id, _)| id)));

        build_with_rows!($wide, $map<u32, WideRow>, {
            pub fn put(&mut self, id: u32, #[serde(default)] extra: Option<u32>) {
                self.rows.insert(id, WideRow { visits: 0, extra });
            }
        } |shop| {
            let extra = facts("extra", shop.rows.iter().filter_map(|(_, row)| row.extra));
            [facts("row", shop.rows.iter().map(|(id, _)| id)), extra].concat()
        });
    };
}
narrow_and_wide!(narrow_table, wide_table, Table);
narrow_and_wide!(narrow_map, wide_map, BTreeMap);

// Every payment fills this field, so only the log implies its value.
build!(own_pay counting { #[serde(default)] payments: u32 } {
    pub fn pay(&mut self, id: u32) {
        self.paid.insert(id);
        self.payments += 1;
    }
} |shop| facts("count", [shop.payments]));

build!(base_losing_payments {} { const MAY_LOSE: &[&str] = &["Shop.payments"]; } |_| Vec::new());

build!(with_tips {} { pub fn tip(&mut self, id: u32) { self.paid.insert(id); } } |_| Vec::new());
build!(without_tips {} { const MAY_LOSE: &[&str] = &["Command::Tip"]; } |_| Vec::new());

macro_rules! build_with_name {
    ($name:ident, #[$attribute:meta] $field:ident) => {
        build!($name { #[$attribute] $field: BTreeSet<u32> } {
            pub fn add(&mut self, id: u32) { self.$field.insert(id); }
        } |shop| facts("extra", &shop.$field));
    };
}
build_with_name!(
    old_name,
    #[serde(default)]
    before
);
build_with_name!(
    both_names,
    #[serde(default, rename = "before", alias = "after")]
    after
);
build_with_name!(
    new_name,
    #[serde(default, alias = "before")]
    after
);

macro_rules! build_with_sums {
    ($name:ident, $map:ident<$sum:ident>, release $release:literal) => {
        build!($name { sums: $map<u32, $sum> } {
            const RELEASE: u32 = $release;
            pub fn set(&mut self, id: u32, sum: $sum) { self.sums.insert(id, sum); }
        } |shop| shop.sums.iter().map(|(id, sum)| format!("sum {id}={sum}")).collect());
    };
}
build_with_sums!(small_sums, BTreeMap<u32>, release 0);
build_with_sums!(large_sums, BTreeMap<u64>, release 0);
build_with_sums!(table_of_sums, Table<u32>, release 0);
build_with_sums!(table_of_sums_in_release_1, Table<u32>, release 1);

build!(own_pay with_guarded_rule {} {
    const RELEASE: u32 = 1;
    pub fn pay(&mut self, id: u32, at: &At) {
        self.paid.insert(id);
        if at.release() >= 1 { self.paid.insert(id + 1_000_000); }
    }
} |_| Vec::new());

// The following builds are mistakes, or the builds that mistakes replace.
build!(base_in_release_2 {} { const RELEASE: u32 = 2; } |_| Vec::new());
build!(with_refund {} { pub fn refund(&mut self, payment: u32) { self.paid.remove(&payment); } } |_| Vec::new());

build!(skipping_extra { #[serde(skip)] extra: BTreeSet<u32> } {
    pub fn add(&mut self, id: u32) { self.extra.insert(id); }
} |shop| facts("extra", &shop.extra));

build!(with_list { #[serde(default)] extra: Vec<u32> } {
    pub fn add(&mut self, id: u32) { self.extra.push(id); }
} |shop| facts("extra", &shop.extra));

build!(list_made_a_set { #[serde(default)] extra: BTreeSet<u32> } {
    const MAY_LOSE: &[&str] = &["Shop.extra"];
    pub fn add(&mut self, id: u32) { self.extra.insert(id); }
} |shop| facts("extra", &shop.extra));

/// Defines a build that stores the argument of `keep`.
macro_rules! build_keeping {
    ($name:ident, $value:ty) => {
        build!($name { kept: BTreeMap<u32, $value> } {
            pub fn keep(&mut self, id: u32, value: $value) { self.kept.insert(id, value); }
        } |shop| facts("kept", shop.kept.values().map(|value| serde_json::json!(value))));
    };
}
build_keeping!(keeping_sets, BTreeSet<u32>);
build_keeping!(keeping_lists, Vec<u32>);
build_keeping!(keeping_f32, f32);
build_keeping!(keeping_f64, f64);
build_keeping!(keeping_old_tiers, OldTier);
build_keeping!(keeping_new_tiers, NewTier);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename = "Tier")]
pub(crate) enum OldTier {
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename = "Tier")]
pub(crate) enum NewTier {
    Gold,
    #[serde(other)]
    Unknown,
}

/// Defines a struct with a serialized name of its own.
macro_rules! renamed_struct {
    ($name:ident as $stored:literal { $($field:tt)* }) => {
        #[derive(Clone, Default, Serialize, Deserialize)]
        #[serde(rename = $stored)]
        struct $name { $($field)* }
    };
}
renamed_struct!(BareTerms as "Terms" {});
renamed_struct!(TermsWithFee as "Terms" { #[serde(default)] fee: u32 });
renamed_struct!(BareOffer as "Offer" {});
renamed_struct!(OfferWithFee as "Offer" { #[serde(default)] fee: u32 });

build!(fee_outside { terms: BareTerms, #[serde(default)] fee: u32 } {
    pub fn add(&mut self, id: u32) { self.fee = id; }
} |shop| facts("extra", [shop.fee]));

macro_rules! build_with_fee_in {
    ($name:ident, $terms:ident) => {
        build!($name { terms: $terms } {
            pub fn add(&mut self, id: u32) { self.terms.fee = id; }
        } |shop| facts("extra", [shop.terms.fee]));
    };
}
build_with_fee_in!(fee_in_terms, TermsWithFee);
build_with_fee_in!(fee_in_offer, OfferWithFee);

macro_rules! build_without_fee_in {
    ($name:ident, $terms:ident) => {
        build!($name { terms: $terms } {
            const MAY_LOSE: &[&str] = &["Terms.fee"];
            pub fn add(&mut self, id: u32) { self.paid.insert(id); }
        } |_| Vec::new());
    };
}
build_without_fee_in!(terms_losing_fee, BareTerms);
build_without_fee_in!(offer_losing_fee, BareOffer);

// A default other than zero, next to a required opaque field.
renamed_struct!(OldJob as "Job" { spec: serde_json::Value });
renamed_struct!(NewJob as "Job" { spec: serde_json::Value, #[serde(default = "three")] retries: u32 });

fn three() -> u32 {
    3
}

build!(old_jobs { jobs: Vec<OldJob> } {} |_| Vec::new());
build!(new_jobs { jobs: Vec<NewJob> } {
    pub fn add(&mut self, id: u32) { self.jobs.push(NewJob { spec: id.into(), retries: 0 }); }
} |shop| facts("extra", shop.jobs.iter().filter(|job| job.retries == 0).map(|job| &job.spec)));
