//! Tests that `Test::random` finds a bug behind validation, time or chance, or says what it missed.

#![expect(clippy::disallowed_types, clippy::unwrap_used, reason = "the mistakes are deliberate")]

use std::{
    collections::{BTreeSet, HashSet},
    env,
    process::Command,
    time::{Duration, SystemTime},
};

use serde::{Deserialize, Serialize};
use sixbells::{At, Time};
use sixbells_jepsen::sim::Test;

use crate::simulation::panic_message;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "String")]
struct Sku(String);

impl TryFrom<String> for Sku {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.starts_with("SKU-") { Ok(Self(text)) } else { Err("no prefix") }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Ticket {
    id: u64,
    /// These push the ID out of the recent numbers.
    seats: [[u64; 4]; 2],
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Site {
    users: BTreeSet<String>,
    tickets: BTreeSet<u64>,
    queue: HashSet<u64>,
    stamp: u64,
    #[serde(skip)]
    visits: u64,
    deadline: Option<Time>,
    is_subscribed: bool,
}

#[sixbells::state_machine]
impl Site {
    pub fn sign_up(&mut self, login: String, password: &str, currency: &str) -> bool {
        login.contains('@') && password.len() >= 8 && currency == "EUR" && self.users.insert(login)
    }
    pub fn leave(&mut self, login: &str) {
        assert!(!self.users.contains(login), "nobody leaves");
    }
    pub fn issue(&mut self, at: &At) -> Ticket {
        self.tickets.insert(at.order());
        Ticket {
            id: at.order(),
            seats: [[1, 2, 3, 4], [5, 6, 7, 8]].map(|row| row.map(|n| at.order() * 100 + n)),
        }
    }
    pub fn refund(&mut self, ticket_id: Option<u64>) {
        assert!(ticket_id.is_none_or(|id| !self.tickets.contains(&id)), "no refunds");
    }
    pub fn discount(&mut self, percent: f64, fee: f64) {
        assert!((percent, fee) != (100.0, 0.1), "too generous");
    }
    pub fn stock(&mut self, _sku: Sku, is_urgent: bool) {
        assert!(!is_urgent, "no hurry");
    }
    pub fn redeem(&mut self, code: &str) -> Result<(), String> {
        if code == "MAGIC" { Ok(()) } else { Err("unknown code".into()) }
    }
    pub fn enqueue(&mut self, at: &At) {
        self.queue.insert(at.order());
        self.stamp = *self.queue.iter().next().unwrap();
    }
    pub fn stamp(&mut self) {
        self.stamp = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    }
    pub fn visit(&mut self) -> u64 {
        self.visits += 1;
        self.visits
    }
    pub fn document(&self) -> Option<serde_json::Value> {
        Some(serde_json::Value::Null)
    }
    pub fn subscribe(&mut self, at: &At) {
        self.deadline.get_or_insert(at.time() + Duration::from_hours(720));
        self.is_subscribed = true;
    }
    pub fn remind(&mut self, at: &At) {
        self.deadline.get_or_insert(at.time());
    }
    pub fn archive(&mut self, at: &At) {
        self.deadline = Some(at.time() + Duration::MAX);
    }
    fn due(&self) -> Option<Time> {
        self.deadline
    }
    fn tick(&mut self, _at: &At) {
        assert!(!self.is_subscribed, "no renewals");
    }
}

fn only(methods: &[&str]) -> Test<Site> {
    let all = "sign_up leave issue refund discount stock redeem enqueue stamp visit document \
               subscribe remind archive";
    all.split(' ').filter(|method| !methods.contains(method)).fold(Test::random(), Test::exclude)
}

/// Asserts that the quick run fails with `text`, and reports at most `calls_max` calls.
#[track_caller]
fn assert_finds(test: Test<Site>, text: &str, calls_max: usize) {
    let report = panic_message(|| test.quick_run(0));
    assert!(report.contains(text) && report.matches("    state.").count() <= calls_max, "{report}");
}

#[test]
fn gets_past_validation_and_reuses_values() {
    assert_finds(only(&["sign_up", "leave"]), "nobody leaves", 2);
    assert_finds(only(&["issue", "refund"]), "no refunds", 2);
    assert_finds(only(&["discount"]), "too generous", 1);

    assert_finds(only(&["stock"]), "Sku` rejected every value: no prefix", 0);
    let setup = [SiteCommand::Stock { sku: Sku("SKU-1".into()), is_urgent: false }];
    assert_finds(only(&["stock"]).setup(setup), "no hurry", 2);
}

#[test]
fn finds_and_shrinks_nondeterminism() {
    // The order of a `HashSet` is random, so shrinking may stop a little early.
    assert_finds(only(&["enqueue", "redeem"]), "the states differ in the field `stamp`", 8);
    assert_finds(only(&["visit", "redeem"]), "the last call returns Visit(1)", 2);
    assert_finds(only(&["stamp"]).quick_calls(10_000_000), "the system clock", 1);
}

#[test]
fn reaches_a_long_timer() {
    assert_finds(only(&["subscribe"]), "no renewals", 2);
}

#[test]
fn advises_a_result_for_an_optional_json_value() {
    let report = panic_message(|| only(&["document"]).quick_run(0));
    assert!(report.contains("JSON's null") && !report.contains("Bincode"), "{report}");
}

#[test]
fn a_passing_run_names_its_gaps() {
    if env::var_os("SIXBELLS_TEST_CHILD").is_some() {
        only(&["redeem", "archive", "stock"]).quick_calls(1_000).quick_run(0);
        return only(&["remind"]).quick_calls(1_000).quick_run(0);
    }
    let mut child = Command::new(env::current_exe().unwrap());
    let output =
        child.arg("a_passing_run_names_its_gaps").env("SIXBELLS_TEST_CHILD", "1").output().unwrap();

    let summaries = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{summaries}");
    for gap in [
        "never succeeded",
        r#"redeem, such as Redeem(Err("unknown code"))"#,
        "rejected every value",
        "never fired",
        "leaves a past deadline",
    ] {
        assert_eq!(summaries.matches(gap).count(), 1, "{gap}: {summaries}");
    }
}
