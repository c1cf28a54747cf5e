//! Builds of one shop. They differ in their types, and in the [`Edit`]s that a test turns on.

#![expect(clippy::disallowed_types, reason = "hash order must not cause a false alarm")]

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use sixbells::{At, Table, Time};

/// A change to the shop's code. A number is the release in its guard, and 0 means no guard.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Edit {
    Fee(u32),
    LongerHold(u32),
    CountTicks(u32),
    FillNewField(u32),
    LargerGift,
    HigherLimit,
    RewordError,
    RewordStoredError,
    RegroupFloats,
    RefuseLongNames,
    Panic,
}

static EDITS: Mutex<Vec<Edit>> = Mutex::new(Vec::new());

/// Runs `work` with `edits` turned on. They are global, because the check has its own thread.
pub(super) fn with_edits<T>(edits: &[Edit], work: impl FnOnce() -> T) -> T {
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    *EDITS.lock().unwrap() = edits.to_vec();
    work()
}

fn has(edit: Edit) -> bool {
    EDITS.lock().unwrap().contains(&edit)
}

fn is_active(edit: fn(u32) -> Edit, at: &At) -> bool {
    (0..=at.release()).any(|guard| has(edit(guard)))
}

macro_rules! build {
    (
        $name:ident, $release:literal, $amount:ty, $orders:ty, $tags:ty,
        $(#[$field_alias:meta])* $balance:ident,
        $(#[$method_alias:meta])* $pay:ident($($parameter:tt)*),
        fields { $($field:tt)* }
        on_pay |$shop:pat_param, $at:ident| $on_pay:block
        methods { $($method:tt)* }
    ) => {
        pub(super) mod $name {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            struct Account {
                $(#[$field_alias])*
                $balance: $amount,
                tags: $tags,
                score: f64,
            }

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(crate) struct Shop {
                accounts: HashMap<String, Account>,
                orders: $orders,
                holds: BTreeMap<(String, u8), Time>,
                ticks: u64,
                last_error: String,
                $($field)*
            }

            #[sixbells::state_machine]
            impl Shop {
                const RELEASE: u32 = $release;

                pub(crate) fn deposit(&mut self, name: String, amount: $amount) -> bool {
                    if has(Edit::RefuseLongNames) && name.len() > 200 {
                        return false;
                    }
                    let account = self.accounts.entry(name).or_default();
                    account.$balance = account.$balance.saturating_add(amount);
                    true
                }

                pub(crate) fn rate(&mut self, name: String, tags: Vec<String>, points: f64) {
                    let account = self.accounts.entry(name).or_default();
                    account.tags.extend(tags);
                    account.score = if has(Edit::RegroupFloats) {
                        (account.score * 9.0 + points) / 10.0
                    } else {
                        account.score * 0.9 + points * 0.1
                    };
                }

                $(#[$method_alias])*
                pub(crate) fn $pay(
                    &mut self,
                    name: &str,
                    price: u32,
                    $($parameter)*
                    $at: &At,
                ) -> Result<u64, String> {
                    if !self.accounts.contains_key(name) {
                        let stored = if has(Edit::RewordStoredError) { "unknown" } else { "none" };
                        self.last_error = stored.into();
                        return Err(if has(Edit::RewordError) { "who?" } else { "no account" }.into());
                    }
                    assert!(!has(Edit::Panic), "the till is closed");

                    let has_fee = is_active(Edit::Fee, $at) && price >= 100;
                    let charged = u64::from(price) + u64::from(has_fee);
                    self.orders.insert($at.order(), charged);
                    let $shop = self;
                    $on_pay;
                    Ok(charged)
                }

                pub(crate) fn hold(&mut self, name: String, seat: u8, at: &At) {
                    if seat <= 173 + u8::from(has(Edit::HigherLimit)) {
                        let seconds = if is_active(Edit::LongerHold, at) { 900 } else { 600 };
                        self.holds.insert((name, seat), at.time() + Duration::from_secs(seconds));
                    }
                }

                pub(crate) fn ticks(&self) -> u64 {
                    self.ticks
                }

                fn due(&self) -> Option<Time> {
                    self.holds.values().min().copied()
                }

                fn tick(&mut self, at: &At) {
                    self.ticks += u64::from(is_active(Edit::CountTicks, at));
                    self.holds.retain(|_, until| *until > at.time());
                }

                $($method)*
            }
        }
    };
    // A build with the original field `visits`, and its method.
    ($name:ident, $release:literal, $amount:ty, $orders:ty, $tags:ty,
        $(#[$field_alias:meta])* $balance:ident, $(#[$method_alias:meta])* $pay:ident) => {
        build! {
            $name, $release, $amount, $orders, $tags,
            $(#[$field_alias])* $balance, $(#[$method_alias])* $pay(),
            fields { visits: u64 }
            on_pay |_, at| {}
            methods { pub(crate) fn visit(&mut self) { self.visits += 1 } }
        }
    };
}

type Orders = BTreeMap<u64, u64>;
type Tags = HashSet<String>;

build!(original, 1, u32, Orders, Tags, balance, pay);
build!(raised, 2, u32, Orders, Tags, balance, pay);
build!(widened, 1, u64, Orders, Tags, balance, pay);
build!(tabled, 1, u32, Table<u64, u64>, BTreeSet<String>, balance, pay);
build! {
    renamed, 1, u32, Orders, Tags, #[serde(alias = "balance")] credit, #[serde(alias = "Pay")] charge
}
build! {
    reduced, 1, u32, Orders, Tags, balance, pay(),
    fields {}
    on_pay |_, at| {}
    methods {}
}
build! {
    extended, 1, u32, Orders, Tags, balance, pay(#[serde(default)] _coupon: Option<String>,),
    fields { visits: u64, #[serde(default)] paid: u64 }
    on_pay |shop, at| { shop.paid += u64::from(is_active(Edit::FillNewField, at)) }
    methods {
        pub(crate) fn visit(&mut self) { self.visits += 1 }
        pub(crate) fn gift(&mut self, n: u8) {
            self.paid += u64::from(n) + u64::from(has(Edit::LargerGift));
        }
    }
}
build! {
    gated, 1, u32, Orders, Tags, balance, pay(),
    fields { visits: u64 }
    on_pay |_, at| {}
    methods {
        pub(crate) fn visit(&mut self) { self.visits += 1 }
        pub(crate) fn gift(&mut self) { self.visits += 1 + u64::from(has(Edit::LargerGift)) }
        fn since(command: &ShopCommand) -> u32 {
            if matches!(command, ShopCommand::Gift { .. }) { 2 } else { 0 }
        }
    }
}
