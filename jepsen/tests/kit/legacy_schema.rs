//! Tests a schema file in the earliest format, in which all schemas share one type table.

use std::collections::BTreeMap;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Bank {
    balances: BTreeMap<u64, u64>,
}

#[sixbells::state_machine]
impl Bank {
    pub fn open(&mut self, _account: u64, _deposit: u64) {}
    pub fn transfer(&mut self, _from: u64, _to: u64, _amount: u64) {}
}

#[test]
fn reports_only_the_removed_queries() {
    let check = || sixbells_jepsen::types::check::<Bank>("tests/kit/legacy_schema.json");
    let message = crate::simulation::panic_message(check);
    let errors: Vec<_> = message.lines().skip(1).collect();
    assert!(!errors.is_empty() && errors.iter().all(|it| it.contains("Query")), "{message}");
}
