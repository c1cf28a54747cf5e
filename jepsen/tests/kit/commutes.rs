//! Tests that a `commutes` declaration is judged correctly.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use sixbells::{At, Time};
use sixbells_jepsen::sim::Test;

use crate::simulation::panic_message;

/// Selects the one declaration that the shop makes.
static DECLARED: AtomicUsize = AtomicUsize::new(0);

const REVIEWS: usize = 0;
const VIEWS: usize = 1;
const SALES: usize = 2;
const RESTOCK_AND_SALE: usize = 3;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Shop {
    stock: BTreeMap<String, u64>,
    reviews: BTreeMap<u64, String>,
    views: Vec<Time>,
}

#[sixbells::state_machine]
impl Shop {
    pub fn restock(&mut self, item: String, count: u32) {
        *self.stock.entry(item).or_default() += u64::from(count);
    }
    pub fn sell(&mut self, item: &str, count: u32) -> bool {
        let stock = self.stock.get_mut(item).filter(|stock| **stock >= count.into());
        stock.map(|stock| *stock -= u64::from(count)).is_some()
    }
    pub fn review(&mut self, text: String, at: &At) {
        self.reviews.insert(at.order(), text);
    }
    pub fn view(&mut self, at: &At) {
        self.views.push(at.time());
    }
    fn commutes(one: &ShopCommand, other: &ShopCommand) -> bool {
        use ShopCommand::{Restock, Review, Sell, View};
        matches!(
            (DECLARED.load(Relaxed), one, other),
            (REVIEWS, Review { .. }, Review { .. })
                | (VIEWS, View { .. }, View { .. })
                | (SALES, Sell { .. }, Sell { .. })
                | (RESTOCK_AND_SALE, Restock { .. }, Sell { .. })
        )
    }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn wrong_declarations_fail_and_ids_from_the_order_pass() {
    let test = Test::<Shop>::random().quick_calls(10_000).nodes([3]);
    test.lasting(Duration::from_secs(2)).simulate(0..2);

    for declared in [VIEWS, SALES, RESTOCK_AND_SALE] {
        DECLARED.store(declared, Relaxed);
        let message = panic_message(|| Test::<Shop>::random().quick_run(0));
        assert!(message.contains("swapping them changes"), "{message}");
        assert!(message.matches("    state.").count() <= 4, "{message}");
    }
}
