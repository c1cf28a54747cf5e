//! Two versions of a state machine that has each of the types in its state, commands and results.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, SystemTime},
};

use chrono::{DateTime, NaiveDate, Utc};
use indexmap::IndexMap;
use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use uuid::Uuid;

bitflags::bitflags! {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub struct Rights: u8 {
        const READ = 1;
        const WRITE = 2;
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Account {
    seen: SystemTime,
    grace: Duration,
    opened: DateTime<Utc>,
    renewal: NaiveDate,
    pub balance: Decimal,
    webhook: url::Url,
    client: semver::Version,
    address: IpAddr,
    pub network: ipnet::IpNet,
    pub prices: IndexMap<String, Decimal>,
    rights: Rights,
    metadata: Value,
}

pub fn account_json() -> Value {
    json!({
        "seen": {"secs_since_epoch": 1_800_000_000, "nanos_since_epoch": 1},
        "grace": {"secs": 60, "nanos": 2},
        "opened": "2027-01-01T00:00:00.250Z",
        "renewal": "2028-02-29",
        "balance": "19.90",
        "webhook": "https://a.example/hook?x=1",
        "client": "1.10.0-rc.1",
        "address": "::1",
        "network": "10.0.0.0/8",
        "prices": {"disk": "0.10", "seat": "5"},
        "rights": "READ | WRITE",
        "metadata": {"tags": [null, 1.5, "a"]},
    })
}

macro_rules! version {
    ($name:ident $release:literal { $($added:tt)* }) => {
        pub mod $name {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub struct Billing {
                $($added)*
                pub accounts: BTreeMap<Uuid, Account>,
            }

            #[sixbells::state_machine]
            impl Billing {
                const RELEASE: u32 = $release;

                pub fn open(&mut self, id: Uuid, account: Account) -> Option<Account> {
                    self.accounts.insert(id, account)
                }

                /// Panics on overflow, after it has removed the account.
                pub fn charge(&mut self, id: Uuid, amount: Decimal) {
                    if let Some(mut account) = self.accounts.remove(&id) {
                        account.balance += amount;
                        self.accounts.insert(id, account);
                    }
                }

                pub fn account(&self, id: Uuid) -> Option<Account> {
                    self.accounts.get(&id).cloned()
                }
            }
        }
    };
}

version!(old 0 {});
version!(new 1 { #[serde(default)] backoff: Duration, });
