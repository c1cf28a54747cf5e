//! Tests what the quick run reports about `At::wake` and `#[waits_for]`.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};
use sixbells::{At, Time};
use sixbells_jepsen::sim::Test;

use crate::simulation::panic_message;

/// Each of the [`BUGS`] is a method with one wrong hint. The others resemble mistakes.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Store {
    values: BTreeMap<u8, u64>,
    expiry: Option<Time>,
}

const BUGS: [&str; 3] = ["remove", "expire", "take_large"];

#[sixbells::state_machine]
impl Store {
    pub fn set(&mut self, key: u8, value: u64, at: &At) {
        self.values.insert(key, value);
        at.wake(key);
    }
    pub fn remove(&mut self, key: u8) {
        self.values.remove(&key);
    }
    pub fn expire(&mut self, at: &At) {
        self.expiry = Some(at.time() + Duration::from_secs(1));
    }
    /// The guard cannot foresee the invalid argument.
    #[waits_for(has)]
    pub fn take(&mut self, key: u8, worker: &str, at: &At) -> Option<u64> {
        if worker.is_empty() {
            return None;
        }
        at.wake(key);
        self.values.remove(&key)
    }
    #[waits_for(has)]
    pub fn take_large(&mut self, key: u8, at: &At) -> Option<u64> {
        self.values.get(&key).filter(|value| **value > 1)?;
        at.wake(key);
        self.values.remove(&key)
    }
    /// Succeeds without a change.
    #[waits_for(has)]
    pub fn confirm(&mut self, key: u8) -> bool {
        self.has(key)
    }
    pub fn has(&self, key: u8) -> bool {
        self.values.contains_key(&key)
    }
    /// Woken only by chance.
    pub fn count_from(&self, first: u8) -> usize {
        self.values.range(first..).count()
    }
    /// Never woken.
    pub fn count(&self) -> usize {
        self.values.len()
    }
    fn due(&self) -> Option<Time> {
        self.expiry
    }
    fn tick(&mut self, _at: &At) {
        *self = Self::default();
    }
}

fn store_with(bug: &str) -> Test<Store> {
    BUGS.into_iter().filter(|other| *other != bug).fold(Test::random(), Test::exclude)
}

/// Asserts that the quick run fails with `texts`, and shrinks the failure to `length` calls.
fn assert_finds(bug: &str, texts: [&str; 2], length: usize) {
    for seed in 0..crate::seed_count(2, 50) {
        let message = panic_message(|| store_with(bug).quick_run(seed));
        assert!(texts.iter().all(|text| message.contains(text)), "{message}");
        assert_eq!(message.matches("\n    state.").count(), length, "{message}");
    }
}

#[test]
fn finds_command_that_forgets_to_wake() {
    assert_finds("remove", ["`remove` forgets to wake `has`", "call `at.wake(&argument)`"], 3);
}

#[test]
fn finds_tick_that_forgets_to_wake() {
    assert_finds("expire", ["`tick` forgets to wake `has`", "from Has(true) to Has(false)"], 4);
}

#[test]
fn finds_guard_that_admits_a_refused_command() {
    assert_finds("take_large", ["`take_large` waits for a wrong guard", "Make `has` return 0"], 2);
}

#[test]
fn correct_hints_pass() {
    for seed in 0..crate::seed_count(1, 20) {
        store_with("none").quick_calls(20_000).quick_run(seed);
    }
}
