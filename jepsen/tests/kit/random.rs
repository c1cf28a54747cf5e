//! Tests `Test::random`, and what the simulator reports about a user's methods.

use std::{
    collections::BTreeMap,
    env, fs,
    net::SocketAddr,
    process::{self, Command},
    thread,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use sixbells::{At, Time};
use sixbells_jepsen::sim::{Kind, Op, Test};

use crate::simulation::panic_message;

/// Each of the [`BUGS`] is a method with one mistake.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Shop {
    total: u64,
    holds: BTreeMap<u64, String>,
    alarm: Option<Time>,
}

const BUGS: [&str; 11] = [
    "add", "owner", "nth", "split", "cancel", "initial", "find", "remind", "rate", "hang", "abort",
];

#[sixbells::state_machine]
impl Shop {
    pub fn hold(&mut self, owner: &str, at: &At) -> u64 {
        self.holds.insert(at.order(), owner.into());
        at.order()
    }
    pub fn clear(&mut self) {
        self.holds.clear();
    }
    pub fn add(&mut self, n: u64) -> u64 {
        self.total += n;
        self.total
    }
    pub fn owner(&self, id: u64) -> String {
        self.holds.get(&id).unwrap().clone()
    }
    pub fn nth(&mut self, items: Vec<u8>, index: usize) -> u8 {
        if index <= items.len() { items.into_boxed_slice()[index] } else { 0 }
    }
    pub fn split(&mut self, ways: u64) -> u64 {
        self.total / ways
    }
    pub fn cancel(&mut self, id: u64, owner: &str) {
        assert!(self.holds.remove(&id).is_none_or(|it| it != owner), "no refunds");
    }
    pub fn initial(&self, name: &str) -> String {
        name[..name.len().min(30)].into()
    }
    #[expect(deprecated, reason = "the result is ambiguous on purpose")]
    pub fn find(&mut self) -> Result<Option<()>, ()> {
        Ok(Some(()))
    }
    pub fn remind(&mut self, delay: Duration, at: &At) {
        self.alarm = Some(at.time() + delay + Duration::from_mins(10));
    }
    pub fn rate(&mut self, stars: f64) {
        assert!(!stars.is_nan());
    }
    pub fn hang(&mut self, id: u64) {
        while self.holds.contains_key(&id) {
            thread::park();
        }
    }
    /// Like an abort, this does not unwind, but it leaves no core dump.
    pub fn abort(&mut self) {
        process::exit(134);
    }
    fn due(&self) -> Option<Time> {
        self.alarm
    }
    fn tick(&mut self, _at: &At) {
        panic!("ring");
    }
}

fn shop_with(bug: &str) -> Test<Shop> {
    BUGS.into_iter().filter(|other| *other != bug).fold(Test::random(), Test::exclude)
}

/// Asserts that the quick run fails with `text`, and reports exactly the calls of `methods`.
fn assert_finds(test: Test<Shop>, seed: u64, text: &str, methods: &[&str]) {
    let message = panic_message(|| test.quick_run(seed));
    let calls =
        message.lines().filter_map(|line| line.strip_prefix("    state.")?.split('(').next());
    assert!(message.contains(text) && calls.eq(methods.iter().copied()), "{message}");
    assert!(message.contains(&format!("SIXBELLS_SEED={seed} cargo test")), "{message}");
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn query_that_panics_fails_a_test_with_its_own_generator() {
    let test = Test::<Shop>::new(|_| Op::Read(ShopQuery::Owner { id: 1 })).nemesis([Kind::Kill]);
    let message = panic_message(|| test.nodes([1]).lasting(Duration::from_secs(1)).simulate(0..1));
    assert!(message.contains("Owner { id: 1 }") && message.contains("fail the read"), "{message}");
}

#[test]
fn finds_and_shrinks_common_mistakes() {
    for seed in 0..crate::seed_count(2, 50) {
        let message = panic_message(|| shop_with("add").quick_run(seed));
        assert!(message.contains("add with overflow") && message.contains(file!()), "{message}");
        assert_finds(shop_with("owner"), seed, "`None` value", &["owner"]);
        assert_finds(shop_with("nth"), seed, "state.nth(vec![", &["nth"]);
        assert_finds(shop_with("split"), seed, "state.split(0);", &["split"]);
        assert_finds(shop_with("cancel"), seed, "no refunds", &["hold", "cancel"]);
        assert_finds(shop_with("initial"), seed, "char boundary", &["initial"]);
        assert_finds(shop_with("find"), seed, "cannot be sent", &["find"]);
        assert_finds(shop_with("remind"), seed, "remind(Duration::from_", &["remind", "tick"]);
        assert_finds(shop_with("rate").with_nan(), seed, "rate(NaN)", &["rate"]);
    }
}

#[test]
fn nan_and_extremes_are_optional() {
    shop_with("rate").quick_calls(5_000).quick_run(0);
    shop_with("add").without_extremes().quick_calls(20_000).quick_run(0);
}

#[test]
fn invariant_sees_the_setup_and_its_values_are_reused() {
    let test = shop_with("").exclude("clear").setup([ShopCommand::Hold { owner: "ada".into() }]);
    let test = test.invariant("ada has one hold", |shop| {
        shop.holds.values().filter(|owner| *owner == "ada").count() == 1
    });
    assert_finds(test, 0, "ada has one hold", &["hold", "hold"]);
}

#[test]
fn long_sequence_is_shrunk_to_the_calls_that_matter() {
    let test = shop_with("rate").invariant("few holds", |shop| shop.holds.len() < 120);
    assert_finds(test, 0, "default();\n    state.hold(", &["hold"; 120]);
}

#[test]
fn panic_in_an_invariant_is_not_blamed_on_the_last_call() {
    let test = shop_with("").invariant("first", |shop| shop.holds[&0].is_empty());
    let message = panic_message(|| test.quick_run(0));
    assert!(message.contains(r#"in the invariant "first""#), "{message}");
}

#[test]
fn arguments_can_be_supplied() {
    let test = shop_with("owner").arguments("owner", |_| Op::Read(ShopQuery::Owner { id: 77 }));
    assert_finds(test, 0, "state.owner(77);", &["owner"]);
}

#[test]
fn rejects_unknown_and_missing_methods() {
    let unknown = panic_message(|| shop_with("").exclude("sell").quick_run(0));
    assert!(unknown.contains(r#"no method "sell""#), "{unknown}");
    let none = panic_message(|| shop_with("").exclude("hold").exclude("clear").quick_run(0));
    assert!(none.contains("nothing was tested"), "{none}");
    let wrong = shop_with("").arguments("hold", |_| Op::Write(ShopCommand::Clear {}));
    let wrong = panic_message(|| wrong.quick_run(0));
    assert!(wrong.contains(r#"for "hold" returned"#), "{wrong}");
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn finds_and_shrinks_a_hang() {
    assert_finds(shop_with("hang"), 0, "a hang", &["hold", "hang"]);
}

#[test]
fn call_that_aborts_is_left_in_a_file() {
    if env::var_os("SIXBELLS_TEST_CHILD").is_some() {
        return shop_with("abort").quick_run(0);
    }
    let mut child = Command::new(env::current_exe().unwrap());
    child.arg("call_that_aborts_is_left_in_a_file").env("SIXBELLS_TEST_CHILD", "1");

    let output = String::from_utf8(child.output().unwrap().stderr).unwrap();

    let (_, path) = output.trim().split_once("see its calls in ").expect(&output);
    assert!(fs::read_to_string(path).unwrap().ends_with("Abort\n"));
    fs::remove_file(path).unwrap();
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Point { x: u8 },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Tree {
    Pair(Box<Tree>, Box<Tree>),
    Leaf(Time),
}

/// A correct state machine with awkward types, and NaN in every result.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Awkward {
    is_used: bool,
}

#[sixbells::state_machine]
impl Awkward {
    const RELEASE: u32 = 3;

    #[serde(alias = "Former")]
    pub fn put(&mut self, _to: Option<SocketAddr>, _tree: Tree, _memo: Option<Option<u8>>) -> f64 {
        self.is_used = true;
        f64::NAN
    }
    pub fn tagged(&mut self, _value: Tagged) {}
    pub fn tagged_list(&mut self, _values: Vec<Tagged>) {}
    pub fn forbidden(&mut self) {
        panic!("this method was to be excluded");
    }
    pub fn mean(&self) -> f64 {
        f64::NAN
    }
    fn commutes(_: &AwkwardCommand, _: &AwkwardCommand) -> bool {
        true
    }
}

/// Simulates `test`, and returns its summary. Only the last check fails, so that it is shown.
fn summary_of(test: Test<Awkward>) -> String {
    let test = test.nodes([3]).lasting(Duration::from_secs(2)).sometimes("never", |_, _| false);
    let message = panic_message(|| test.simulate(0..crate::seed_count(1, 12)));
    assert!(message.starts_with("`sometimes`"), "{message}");
    message
}

#[test]
fn simulation_starts_with_a_quick_run() {
    let message = panic_message(|| Test::<Awkward>::random().simulate(0..4));
    assert!(message.contains("state.forbidden();"), "{message}");
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn upgrade_passes_with_nan_and_the_summary_names_the_gaps() {
    let test = Test::random().exclude("forbidden").quick_calls(1_000).upgrade_from::<Awkward>();
    let summary = summary_of(test);
    for line in [
        "RELEASE: 3\n",
        "never called: forbidden, tagged\n",
        "(use `Test::arguments`): tagged\n",
        "only some values of: SocketAddr, Tagged\n",
        "no timer was ever set\n",
    ] {
        assert!(summary.contains(line), "{summary}");
    }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn generator_without_writes_passes() {
    let test = Test::new(|_| Op::Read(AwkwardQuery::Mean {})).nemesis([Kind::Partition]);
    let summary = summary_of(test);
    assert!(summary.contains("never called: forbidden, put, tagged, tagged_list\n"), "{summary}");
}

/// A second valid order panics, but no invented one is valid.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Strict(u64);

#[sixbells::state_machine]
impl Strict {
    pub fn order(&mut self, sku: &str) -> Result<u64, String> {
        sku.starts_with("SKU-").ok_or("unknown product")?;
        self.0 += 1;
        assert!(self.0 < 2, "a second order");
        Ok(self.0)
    }
}

#[test]
fn a_run_in_which_no_command_changes_the_state_fails() {
    let test = || Test::<Strict>::random().quick_calls(1_000);
    let message = panic_message(|| test().quick_run(0));
    assert!(
        message.contains("no command changed the state") && message.contains("`setup`"),
        "{message}"
    );

    let valid = StrictCommand::Order { sku: "SKU-1".into() };
    let message = panic_message(|| test().setup([valid]).quick_run(0));
    assert!(message.contains("a second order"), "{message}");
}
