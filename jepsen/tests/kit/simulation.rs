//! The `Test` API finds and explains the bugs in a user's state machine.

use std::{
    collections::BTreeMap,
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use serde::{Deserialize, Serialize};
use sixbells::{At, StateMachine, Time};
use sixbells_jepsen::{
    rand::RngExt,
    sim::{Kind, Op, Test},
};

/// A counter with a choice of typical bugs. Each command selects the bug, because a type per bug
/// would instantiate the simulator once for each.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter {
    sum: u64,
    sums_by_addend: imbl::HashMap<u64, imbl::HashSet<u64>>,
    shared: Shared,
}

/// A number that clones share.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(from = "u64", into = "u64")]
struct Shared(Arc<AtomicU64>);

impl From<u64> for Shared {
    fn from(n: u64) -> Self {
        Self(Arc::new(n.into()))
    }
}

impl From<Shared> for u64 {
    fn from(shared: Shared) -> Self {
        shared.0.load(Ordering::Relaxed)
    }
}

static CALLS: AtomicU64 = AtomicU64::new(0);

const NO_BUG: u8 = 0;
const COUNTS_CALLS: u8 = 1;
const PANICS: u8 = 2;
const OVERFLOWS: u8 = 3;
/// Claims that commands commute, although their responses depend on the order.
const COMMUTES: u8 = 4;
/// Modifies data that clones share, but not in the first commands.
const SHARES: u8 = 5;

impl StateMachine for Counter {
    type Command = (u8, u64);
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn commutes((bug, _): &(u8, u64), _: &(u8, u64)) -> bool {
        *bug == COMMUTES
    }

    fn apply(&mut self, (bug, n): (u8, u64)) -> u64 {
        self.sum += n;
        match bug {
            COUNTS_CALLS => self.sum += CALLS.fetch_add(1, Ordering::Relaxed),
            PANICS => assert!(self.sum < 100, "too much"),
            OVERFLOWS => self.sum %= 64,
            SHARES if self.sum > 50 => self.shared.0.store(self.sum, Ordering::Relaxed),
            // Hash maps and hash sets are not a mistake.
            NO_BUG => {
                self.sums_by_addend.entry(n % 3).or_default().insert(self.sum % 4);
            }
            _ => {}
        }
        self.sum
    }

    fn query(&self, (): ()) -> u64 {
        self.sum
    }
}

/// Simulates a counter with the given bug. Returns the failure message if the test fails.
fn simulate_counter(bug: u8) -> Result<(), String> {
    let test = Test::<Counter>::new(move |rng| match rng.random_bool(0.7) {
        true => Op::Write((bug, rng.random_range(1..10))),
        false => Op::Read(()),
    })
    .nodes([3])
    .clients(3)
    .nemesis([Kind::Kill, Kind::Partition])
    .lasting(Duration::from_secs(4))
    .setup([(bug, 1)])
    .invariant("it only grows", |counter| counter.sum > 0);
    // A search for a mistake stops at the first seed that finds it.
    let seeds = if bug == NO_BUG { crate::seed_count(3, 12) } else { 12 };
    catch_unwind(AssertUnwindSafe(|| test.simulate(0..seeds))).map_err(|panic| {
        panic.downcast::<String>().map_or_else(|_| String::new(), |message| *message)
    })
}

#[test]
fn correct_state_machine_passes() {
    assert_eq!(simulate_counter(NO_BUG), Ok(()));
}

#[test]
fn detects_nondeterministic_apply() {
    let message = simulate_counter(COUNTS_CALLS).unwrap_err();
    let detected =
        message.starts_with("state machine safety") || message.contains("differs from a replay");
    assert!(detected, "{message}");
    assert!(message.contains("in the field `sum`"), "{message}");
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn detects_shallow_clone() {
    let message = simulate_counter(SHARES).unwrap_err();
    assert!(message.contains("share mutable data in the field `shared`"), "{message}");
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn detects_panic_in_apply() {
    let message = simulate_counter(PANICS).unwrap_err();
    assert!(message.contains("too much") || message.contains("panicked"), "{message}");
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn detects_false_commutativity_claim() {
    let message = simulate_counter(COMMUTES).unwrap_err();
    assert!(
        message.starts_with("commuting") && message.contains("swapping them changes"),
        "{message}"
    );
}

#[test]
fn invariant_violation_includes_reproduction_steps() {
    let message = simulate_counter(OVERFLOWS).unwrap_err();
    assert!(message.contains("it only grows: does not hold after operation"), "{message}");
    assert!(message.contains("to reproduce: SIXBELLS_SEED="), "{message}");
    let path = message.split("SIXBELLS_PLAN=").nth(1).and_then(|rest| rest.split(' ').next());
    let plan = fs::read_to_string(path.expect("the message should name the shrunk plan")).unwrap();
    assert!(plan.contains("\"steps\""), "{plan}");
    assert_eq!(message.matches("\n    after operation").count(), 5, "{message}");
    let (_, history) = message.split_once("\nhistory: ").expect(&message);
    assert!(fs::read_to_string(history).unwrap().contains(":invoke"));
}

/// A reminder service with a bug: `tick` drops each reminder that is due.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Forgetful {
    added: u64,
    waiting: Vec<Time>,
}

impl StateMachine for Forgetful {
    type Command = u64;
    type Response = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, ms: u64) {
        self.apply_at(ms, &At::default());
    }

    fn apply_at(&mut self, ms: u64, at: &At) {
        self.added += 1;
        self.waiting.push(at.time() + Duration::from_millis(ms));
    }

    fn due(&self) -> Option<Time> {
        self.waiting.iter().min().copied()
    }

    fn tick(&mut self, at: &At) {
        self.waiting.retain(|end| *end > at.time());
    }

    fn query(&self, (): ()) -> u64 {
        self.added
    }
}

/// The report must blame the `tick` that violated the invariant, rather than the next command.
#[test]
#[ignore = "slow: run by .ci/run"]
fn invariant_violation_is_attributed_to_the_tick() {
    let message = panic_message(|| {
        Test::<Forgetful>::new(|rng| Op::Write(rng.random_range(10..500)))
            .invariant("no reminder is lost", |all| all.added == all.waiting.len() as u64)
            .lasting(Duration::from_secs(2))
            .simulate(0..3);
    });
    assert!(
        message.contains("no reminder is lost: does not hold after the `tick` at"),
        "{message}"
    );
}

#[test]
fn invariants_are_checked_on_ticks_after_the_last_command() {
    // Each command leaves a reminder waiting, so only a tick can bring this to 0.
    static LAST_WAITING: AtomicU64 = AtomicU64::new(u64::MAX);
    Test::<Forgetful>::new(|_| Op::Write(1))
        .nodes([1])
        .clients(1)
        .invariant("records the last state checked", |all| {
            LAST_WAITING.store(all.waiting.len() as u64, Ordering::Relaxed);
            true
        })
        .lasting(Duration::from_secs(1))
        .simulate(0..1);
    assert_eq!(LAST_WAITING.load(Ordering::Relaxed), 0);
}

/// Runs `test`, which must panic, and returns the panic message.
pub(crate) fn panic_message(test: impl FnOnce()) -> String {
    let panic = catch_unwind(AssertUnwindSafe(test)).expect_err("the test should fail");
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string)).unwrap_or_default()
}

/// Users often put assertions in generators and invariants, and need the seed when one fails.
#[test]
#[ignore = "slow: run by .ci/run"]
fn panic_in_user_code_reports_the_seed() {
    let counter =
        || Test::<Counter>::new(|_| Op::Write((NO_BUG, 1))).lasting(Duration::from_secs(2));
    let generator = Test::<Counter>::new(|_| panic!("what now")).lasting(Duration::from_secs(2));
    let generator_message = panic_message(|| generator.simulate(3..4));
    let invariant = counter().invariant("none", |_| panic!("what now"));
    let invariant_message = panic_message(|| invariant.simulate(3..4));
    for message in [generator_message, invariant_message] {
        assert!(message.contains("panicked: what now"), "{message}");
        assert!(message.contains("SIXBELLS_SEED=3 cargo test"), "{message}");
    }
    counter().simulate(3..4);
}

#[test]
fn sometimes_condition_must_hold_at_least_once() {
    let test = Test::<Counter>::new(|_| Op::Write((NO_BUG, 2)))
        .nodes([1])
        .clients(1)
        .sometimes("the sum is four", |counter, response| (counter.sum, *response) == (4, 4))
        .sometimes("the sum is odd", |_, response| response % 2 == 1)
        .lasting(Duration::from_secs(1));
    let message = panic_message(|| test.simulate(0..1));
    assert!(message.contains(r#"never held in any seed: ["the sum is odd"]"#), "{message}");
    assert!(message.contains("sometimes the sum is four: 1\n"), "{message}");
}

#[test]
fn vacuous_test_fails() {
    let counter = || Test::<Counter>::new(|_| Op::Write((NO_BUG, 1)));
    assert!(panic_message(|| counter().simulate(5..5)).contains("nothing was tested"));
    let single_node = counter().nodes([1]).nemesis([Kind::Remove]).lasting(Duration::from_secs(2));
    assert!(
        panic_message(|| single_node.simulate(0..2)).contains("never fired in any seed: [Remove]")
    );
}

/// Two versions of an application. The new version adds notes and refunds, and charges a fee once
/// all members have been upgraded.
mod shop {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Serialize};
    use sixbells::{At, StateMachine};

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(super) struct Old {
        paid: BTreeMap<u32, u64>,
    }

    #[derive(Clone, Debug, Serialize, Deserialize)]
    pub(super) enum OldCommand {
        Pay { to: u32, amount: u64 },
    }

    impl StateMachine for Old {
        type Command = OldCommand;
        type Response = u64;
        type Query = u32;
        type Answer = u64;

        fn apply(&mut self, OldCommand::Pay { to, amount }: OldCommand) -> u64 {
            let paid = self.paid.entry(to).or_default();
            *paid += amount;
            *paid
        }

        fn query(&self, account: u32) -> u64 {
            self.paid.get(&account).copied().unwrap_or(0)
        }
    }

    /// The new version. With `UNGATED`, it has a bug: it charges the fee without checking
    /// `At::release`, so it diverges from members that still run the old version.
    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(super) struct New<const UNGATED: bool> {
        #[serde(default)]
        notes: Vec<String>,
        paid: BTreeMap<u32, u64>,
    }

    #[derive(Clone, Debug, Serialize, Deserialize)]
    pub(super) enum NewCommand {
        Refund(u32),
        Pay {
            to: u32,
            amount: u64,
            #[serde(default)]
            note: Option<String>,
        },
    }

    impl<const UNGATED: bool> StateMachine for New<UNGATED> {
        const RELEASE: u32 = 1;
        type Command = NewCommand;
        type Response = u64;
        type Query = u32;
        type Answer = u64;

        fn apply(&mut self, command: NewCommand) -> u64 {
            self.apply_at(command, &At::default())
        }

        fn apply_at(&mut self, command: NewCommand, at: &At) -> u64 {
            match command {
                NewCommand::Refund(account) => self.paid.remove(&account).unwrap_or(0),
                NewCommand::Pay { to, amount, note } => {
                    self.notes.extend(note);
                    let fee = u64::from(UNGATED || at.release() >= 1);
                    let paid = self.paid.entry(to).or_default();
                    *paid += amount - fee;
                    *paid
                }
            }
        }

        fn query(&self, account: u32) -> u64 {
            self.paid.get(&account).copied().unwrap_or(0)
        }
    }
}

/// The new version adds a field without a default, so it cannot decode the old version's commands.
#[test]
fn detects_command_that_new_version_cannot_decode() {
    #[derive(Clone, Debug, Serialize, Deserialize)]
    enum Command {
        Pay { to: u32, amount: u64, discount: u64 },
    }
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Careless {
        paid: BTreeMap<u32, u64>,
    }
    impl StateMachine for Careless {
        const RELEASE: u32 = 1;
        type Command = Command;
        type Response = u64;
        type Query = u32;
        type Answer = u64;
        fn apply(&mut self, Command::Pay { to, amount, discount }: Command) -> u64 {
            *self.paid.entry(to).or_default() += amount - discount;
            self.paid[&to]
        }
        fn query(&self, account: u32) -> u64 {
            self.paid.get(&account).copied().unwrap_or(0)
        }
    }
    let test = Test::<Careless>::new(|rng| {
        Op::Write(Command::Pay { to: 1, amount: rng.random_range(1..9), discount: 0 })
    });
    let test = test.upgrade_from::<shop::Old>().nodes([3]).nemesis([Kind::Upgrade]);
    let message = panic_message(|| test.lasting(Duration::from_secs(3)).simulate(0..3));
    assert!(message.contains("`Command::Pay.discount` has no default"), "{message}");
}

/// The new version decodes `Gift` as `Pay`. The generator only produces new commands, so it takes
/// the fault-free upgrade test, which sends old commands, to detect this.
#[test]
fn fault_free_upgrade_detects_misdecoded_old_command() {
    macro_rules! release {
        ($name:ident { $($variants:tt)* }) => {
            mod $name {
                use serde::{Deserialize, Serialize};

                #[derive(Clone, Debug, Serialize, Deserialize)]
                pub(super) enum Command { $($variants)* }

                #[derive(Clone, Default, Serialize, Deserialize)]
                pub(super) struct Shop(u64);

                impl sixbells::StateMachine for Shop {
                    type Command = Command;
                    type Response = ();
                    type Query = ();
                    type Answer = u64;
                    fn apply(&mut self, command: Command) { self.0 += format!("{command:?}").len() as u64 }
                    fn query(&self, (): ()) -> u64 { self.0 }
                }
            }
        };
    }
    release!(old { Pay, Gift });
    release!(new {
        #[serde(alias = "Gift")]
        Pay
    });
    let test = Test::<new::Shop>::new(|rng| match rng.random_bool(0.5) {
        true => Op::Write(new::Command::Pay),
        false => Op::Read(()),
    });
    let test = test.upgrade_from::<old::Shop>().nodes([3]).nemesis([Kind::Upgrade]);
    let message = panic_message(|| test.lasting(Duration::from_secs(3)).simulate(0..1));
    assert!(message.contains("after the upgrade of node 1"), "{message}");
    assert!(message.contains("this build would rewrite history"), "{message}");
}

fn upgrade<const UNGATED: bool>() {
    Test::<shop::New<UNGATED>>::new(|rng| {
        let (account, amount) = (rng.random_range(0..3), rng.random_range(1..50));
        let note = rng.random_bool(0.2).then(|| "thanks".to_owned());
        match rng.random_range(0..10) {
            0..3 => Op::Read(account),
            3 => Op::Write(shop::NewCommand::Refund(account)),
            _ => Op::Write(shop::NewCommand::Pay { to: account, amount, note }),
        }
    })
    .upgrade_from::<shop::Old>()
    .nodes([3])
    .clients(3)
    .nemesis([Kind::Upgrade, Kind::Kill, Kind::Backup, Kind::Recover])
    .lasting(Duration::from_secs(4))
    .simulate(0..if UNGATED { 8 } else { crate::seed_count(4, 8) });
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn rolling_upgrade_passes_under_load() {
    upgrade::<false>();
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn detects_behaviour_change_not_gated_on_release() {
    let message = panic_message(upgrade::<true>);
    // The upgraded node refuses to start, unless it has no record and diverges instead.
    let advice = ["`at.release()`", "change that is not gated on `At::release`"];
    assert!(advice.iter().any(|advice| message.contains(advice)), "{message}");
}

/// The default faults must not keep a test of a few seeds from reaching the new version.
#[test]
#[ignore = "slow: run by .ci/run"]
fn every_seed_runs_commands_under_the_new_version() {
    for seed in 0..4 {
        // Each payment goes to a new account, so the response shows whether the fee was charged.
        Test::<shop::New<false>>::new(|rng| {
            Op::Write(shop::NewCommand::Pay { to: rng.random(), amount: 1, note: None })
        })
        .upgrade_from::<shop::Old>()
        .clients(1)
        .sometimes("the fee takes the whole payment", |_, paid| *paid == 0)
        .lasting(Duration::from_secs(2))
        .simulate(seed..seed + 1);
    }
}

/// Two versions of a job scheduler that combines a table, a periodic timer and IDs from
/// `At::order`. The new version adds a field that `apply` and `tick` fill.
mod scheduler {
    use std::time::Duration;

    use serde::{Deserialize, Serialize};
    use sixbells::{At, StateMachine, Table, Time};

    /// Shorter than the minimum interval between timer entries, so that commands fire timers too.
    const PERIOD: Duration = Duration::from_millis(4);

    pub(super) trait Job:
        Clone + Default + Serialize + serde::de::DeserializeOwned + Send + Sync + 'static
    {
        const RELEASE: u32;
        fn new(is_periodic: bool, at: &At) -> Self;
    }

    #[derive(Clone, Default, Serialize, Deserialize)]
    #[serde(rename = "Job")]
    pub(super) struct Old {
        is_periodic: bool,
    }

    impl Job for Old {
        const RELEASE: u32 = 1;

        fn new(is_periodic: bool, _at: &At) -> Self {
            Self { is_periodic }
        }
    }

    #[derive(Clone, Default, Serialize, Deserialize)]
    #[serde(rename = "Job")]
    pub(super) struct New {
        pub(super) is_periodic: bool,
        #[serde(default)]
        pub(super) created: Option<Time>,
    }

    impl Job for New {
        const RELEASE: u32 = 2;

        fn new(is_periodic: bool, at: &At) -> Self {
            Self { is_periodic, created: (at.release() >= 2).then(|| at.time()) }
        }
    }

    #[derive(Clone, Default, Serialize, Deserialize)]
    #[serde(bound = "")]
    pub(super) struct Scheduler<J: Job> {
        pub(super) jobs: Table<u64, J>,
        pub(super) job_count: usize,
        next_run: Time,
        runs_left: u8,
    }

    impl<J: Job> Scheduler<J> {
        fn add_job(&mut self, is_periodic: bool, at: &At) {
            self.jobs.insert(at.order(), J::new(is_periodic, at));
            self.job_count += 1;
        }
    }

    impl<J: Job> StateMachine for Scheduler<J> {
        const RELEASE: u32 = J::RELEASE;
        /// Adds a job, and repeats it this many times.
        type Command = u8;
        /// The job's ID.
        type Response = u64;
        type Query = ();
        type Answer = usize;

        fn apply(&mut self, repeats: u8) -> u64 {
            self.apply_at(repeats, &At::default())
        }

        fn apply_at(&mut self, repeats: u8, at: &At) -> u64 {
            self.add_job(false, at);
            self.next_run = at.time() + PERIOD;
            self.runs_left = repeats;
            at.order()
        }

        fn due(&self) -> Option<Time> {
            (self.runs_left > 0).then_some(self.next_run)
        }

        fn tick(&mut self, at: &At) {
            self.add_job(true, at);
            self.next_run += PERIOD;
            self.runs_left -= 1;
        }

        fn query(&self, (): ()) -> usize {
            self.jobs.len()
        }
    }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn tables_timers_ids_and_an_upgrade_work_together() {
    Test::<scheduler::Scheduler<scheduler::New>>::new(|rng| {
        if rng.random_bool(0.7) { Op::Write(rng.random_range(0..6)) } else { Op::Read(()) }
    })
    .upgrade_from::<scheduler::Scheduler<scheduler::Old>>()
    .invariant("no job is overwritten", |state| state.jobs.len() == state.job_count)
    .sometimes("a tick fills the new field", |state, id| {
        let previous = state.jobs.range(..*id).next_back();
        previous.is_some_and(|(_, job)| job.is_periodic && job.created.is_some())
    })
    .nodes([3])
    .clients(3)
    .lasting(Duration::from_secs(3))
    .simulate(0..crate::seed_count(2, 8));
}

#[test]
fn summary_counts_timer_ticks() {
    let test = Test::<scheduler::Scheduler<scheduler::New>>::new(|_| Op::Write(1))
        .nodes([1])
        .clients(1)
        .sometimes("the summary is in the panic message", |_, _| false)
        .lasting(Duration::from_secs(1));

    let message = panic_message(|| test.simulate(0..1));

    let (_, ticks) = message.split_once("timer ticks: ").expect(&message);
    assert!(!ticks.starts_with('0') && !ticks.contains("no timer"), "{message}");
}
