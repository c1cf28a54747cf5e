//! The state machine of the fixtures in `tests/compat/data`, which every later build must be able to
//! read. Its type, field and variant names are stored in those fixtures.
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sixbells::{Handle, StateMachine};

#[derive(Clone, Default, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Shop {
    pub(crate) stock: BTreeMap<String, i64>,
    pub(crate) orders: Vec<(u64, Option<String>)>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Put { item: String, count: i64 },
    Take(String, i64),
    Note(Vec<u8>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Reply {
    Count(i64),
    Refused { have: i64 },
    Noted(usize),
}

impl StateMachine for Shop {
    type Command = Command;
    type Response = Reply;
    type Query = ();
    type Answer = (u64, i64, usize);

    fn apply(&mut self, command: Command) -> Reply {
        match command {
            Command::Put { item, count } => {
                let have = self.stock.entry(item).or_default();
                *have += count;
                Reply::Count(*have)
            }
            Command::Take(item, count) => {
                let have = self.stock.entry(item.clone()).or_default();
                if *have < count {
                    return Reply::Refused { have: *have };
                }
                *have -= count;
                self.orders.push((count as u64, Some(item)));
                Reply::Count(*have)
            }
            Command::Note(bytes) => {
                self.orders.push((bytes.len() as u64, None));
                Reply::Noted(bytes.len())
            }
        }
    }

    fn query(&self, (): ()) -> (u64, i64, usize) {
        (self.stock.len() as u64, self.stock.values().sum(), self.orders.len())
    }
}

/// The query result after the 300 rounds of the workload: (items, total stock, orders).
pub(crate) const EXPECTED: (u64, i64, usize) = (7, EXPECTED_STOCK, EXPECTED_ORDERS);
const EXPECTED_STOCK: i64 = 300 * 5 - 300 * 2;
const EXPECTED_ORDERS: usize = 300 + 60;

/// Checks that the state is complete, a retry is deduplicated, and new writes succeed.
pub(crate) async fn check_state(shop: &Handle<Shop>) {
    assert_eq!(shop.read(()).await, Ok(EXPECTED));
    shop.write_once_checked("order 299", Command::Take("item 5".into(), 2)).await.unwrap();
    assert_eq!(shop.read(()).await, Ok(EXPECTED), "the retry was applied again");
    assert_eq!(shop.write(Command::Note(vec![1])).await, Ok(Reply::Noted(1)));
}
