//! Tests what the quick run reports about `At::wake` and `#[waits_for]`.

use std::{collections::BTreeMap, env, process::Command, time::Duration};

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

const BUGS: [&str; 4] = ["remove", "expire", "take_large", "take_batch"];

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
    #[waits_for(has)]
    pub fn take_batch(&mut self, key: u8, at: &At) -> Vec<u64> {
        Vec::from_iter(self.take_large(key, at))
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
fn finds_guard_that_admits_an_empty_batch() {
    assert_finds("take_batch", ["`take_batch` waits for a wrong guard", "Make `has` return 0"], 2);
}

#[test]
fn correct_hints_pass() {
    for seed in 0..crate::seed_count(1, 20) {
        store_with("none").quick_calls(20_000).quick_run(seed);
    }
}

/// The holder of each lock. The methods in [`ACQUIRES`] differ in their guards and lines.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Locks(BTreeMap<u8, u8>);

const ACQUIRES: [&str; 4] = ["racing", "in_named_line", "when_free", "or_fail"];

#[sixbells::state_machine]
impl Locks {
    /// Each holder has a line of its own.
    #[waits_for(can_acquire)]
    pub fn racing(&mut self, lock: u8, holder: u8) -> bool {
        *self.0.entry(lock).or_insert(holder) == holder
    }
    #[waits_for(can_acquire, line = ("lock", lock))]
    pub fn in_named_line(&mut self, lock: u8, holder: u8) -> bool {
        self.racing(lock, holder)
    }
    /// Each lock has a line of its own.
    #[waits_for(is_free)]
    pub fn when_free(&mut self, lock: u8, holder: u8) -> bool {
        self.racing(lock, holder)
    }
    /// The guard lets the error through, so that the caller does not wait forever.
    #[waits_for(is_free)]
    pub fn or_fail(&mut self, lock: u8, holder: u8) -> Result<bool, String> {
        if self.0.len() > 1 {
            return Err("too many locks".into());
        }
        Ok(self.racing(lock, holder))
    }
    pub fn release(&mut self, lock: u8) {
        self.0.remove(&lock);
    }
    pub fn is_free(&self, lock: u8) -> bool {
        !self.0.contains_key(&lock)
    }
    pub fn can_acquire(&self, lock: u8, holder: u8) -> bool {
        self.0.get(&lock).is_none_or(|current| *current == holder)
    }
}

#[test]
#[ignore = "not a test: the child process of `warnings_about`"]
fn quick_run_of_locks() {
    let Ok(acquire) = env::var("SIXBELLS_TEST_CHILD") else { return };
    let others = ACQUIRES.into_iter().filter(|other| *other != acquire);
    others.fold(Test::<Locks>::random(), Test::exclude).quick_calls(5_000).quick_run(0);
}

/// Returns the warnings of a quick run with one of [`ACQUIRES`], which must pass.
fn warnings_about(acquire: &str) -> Vec<String> {
    let mut child = Command::new(env::current_exe().unwrap());
    child.args(["--ignored", "quick_run_of_locks"]).env("SIXBELLS_TEST_CHILD", acquire);
    let output = child.output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");

    let summary = String::from_utf8(output.stderr).unwrap();
    summary.lines().filter_map(|line| line.strip_prefix("  warning: ")).map(Into::into).collect()
}

#[test]
fn warns_about_lines_that_race() {
    let [warning] = warnings_about("racing").try_into().unwrap();
    assert!(warning.starts_with("`racing` can lower `can_acquire`"), "{warning}");
    assert!(warning.contains("line = key"), "{warning}");
}

#[test]
fn shared_and_independent_lines_cause_no_warning() {
    assert_eq!(warnings_about("in_named_line"), [""; 0]);
    assert_eq!(warnings_about("when_free"), [""; 0]);
}

#[test]
fn only_warns_about_guard_that_admits_an_error() {
    let [warning] = warnings_about("or_fail").try_into().unwrap();
    assert!(warning.starts_with("`or_fail` can return `Err` although `is_free`"), "{warning}");
}
