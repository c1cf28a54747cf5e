//! Deterministic simulation of your own state machine in a `#[test]`.
//!
//! Give [`Test`] your [`StateMachine`] and any invariants. It simulates one cluster per seed under
//! faults, and panics if a check fails. [`Test::random`] invents the clients' operations, and
//! [`Test::new`] takes a generator of your own.
//!
//! ```
//! use sixbells_jepsen::sim::Test;
//!
//! #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
//! struct Counter(u64);
//!
//! #[sixbells::state_machine]
//! impl Counter {
//!     pub fn add(&mut self, n: u64) -> u64 {
//!         self.0 = self.0.saturating_add(n);
//!         self.0
//!     }
//!
//!     pub fn get(&self) -> u64 {
//!         self.0
//!     }
//! }
//!
//! Test::<Counter>::random().simulate(0..1);
//! ```
//!
//! # Choosing the number of seeds
//!
//! The example runs a single seed. For `cargo test`, use about four seeds
//! [lasting](Test::lasting) 5 simulated seconds each, which takes a few seconds. Set
//! `SIXBELLS_SEEDS=1000` to run more in a nightly job.
//!
//! Add this to your workspace's root `Cargo.toml`:
//!
//! ```toml
//! # Some of openraft's debug assertions fail on a valid snapshot, which would panic a follower.
//! [profile.dev.package.openraft]
//! debug-assertions = false
//!
//! # Turns off openraft's internal state validation, which doubles the run time.
//! [profile.dev.package.validit]
//! debug-assertions = false
//! ```
//!
//! For long runs, also set `opt-level = 1` for the packages `sixbells` and `sixbells-jepsen`, at
//! the cost of a longer first build.
//!
//! # What is checked
//!
//! - The history is linearizable, with your state machine as the specification.
//! - No acknowledged command is lost, and no command is applied twice.
//! - All replicas end in the same state. As in a real cluster, states are compared by their
//!   serialized content, ignoring the order of maps and hash sets.
//! - A clone of the state does not change when later commands are applied to the original.
//! - Requests, results and the state can be serialized, and a node that loads a snapshot returns
//!   the same results as one that does not. The check decodes the state again after each command,
//!   or less often if the state is larger than 4 KiB.
//! - Raft's safety properties hold.
//! - The cluster becomes available again after all faults have healed.
//!
//! Simulation does not exercise a real network, disk or operating system. The sixbells project
//! tests the library on those.
//!
//! # Writing a generator
//!
//! - Use only a few keys or accounts, so that clients contend for them.
//! - Write distinct values, so that each read identifies the write that it observed.
//! - Read about as often as you write, because only a read can reveal a stale value.
//! - Include commands that your state machine rejects, such as overdrafts.
//! - If the next operation depends on earlier responses, implement [`Generator`] and use
//!   [`Test::of`].
//! - Take all randomness from the `rng` argument. Otherwise a seed cannot reproduce its run.
//!
//! # Writing an invariant
//!
//! - It must hold after every command. "The total balance is conserved" is an invariant, but "every
//!   invoice is paid" is not.
//! - It only needs to inspect the state. The checker verifies the responses that clients received.
//! - Confirm that it works by temporarily introducing the bug that it should catch.
//!
//! # Reproducing a failure
//!
//! The panic message includes the violation, the seed and the command that reproduces it.
//!
//! The seed determines a *plan*: the number of nodes and clients, and the schedule of faults. After
//! a failure, the test searches for a smaller plan that fails the same check, and saves it in
//! `target/sixbells/` with its history and event trace.
//!
//! # Environment variables
//!
//! - `SIXBELLS_SEED=17` runs only seed 17.
//! - `SIXBELLS_SEEDS=1000` runs 1,000 seeds, from the start of the test's range.
//! - `SIXBELLS_PLAN=file` replays a saved plan.
//! - `SIXBELLS_TRACE=file` writes all events to a file. It requires `SIXBELLS_SEED` or
//!   `SIXBELLS_PLAN`.

mod example;
mod random;

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fmt, fs,
    io::{self, BufWriter, Write},
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::Duration,
};

use rand::rngs::SmallRng;
use sixbells::{Mode, StateMachine};

use super::{
    cluster::{BootstrapOptions, upgrade::OldVersion},
    plan::{Fault, FaultTarget, Kind, PartitionShape, Plan, PlanConstraints, Step, shrink::shrink},
    random::Options,
    run::{RunOptions, RunResult, TraceLog, run_and_check},
    scenarios::{
        Scenario,
        rolling_upgrade::check_upgrade,
        upgrade_under_load::{LoadAfterUpgrade, schedule_upgrades},
    },
    seeds,
    summary::{Condition, Summary},
};
use crate::{
    generator::{Generator, Op, Suite},
    history::{Format, file},
};

/// The maximum number of candidate plans tried when shrinking a failure.
const SHRINK_ATTEMPTS: u32 = 150;

/// A simulation test of state machine `S` in strong mode. See the [module documentation](self) for
/// an example.
#[doc(alias("deterministic simulation", "fault injection"))]
pub struct Test<S: StateMachine> {
    suite: Suite<S>,
    constraints: PlanConstraints,
    old_version: Option<OldVersion<S>>,
    /// The application version on which a cluster starts.
    first_release: u32,
    /// `None` if the test has a generator of its own.
    random: Option<Options<S>>,
    /// The conditions that must each hold at least once, by name.
    sometimes: BTreeMap<String, Condition<S>>,
}

impl<S: StateMachine> fmt::Debug for Test<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Test").field("constraints", &self.constraints).finish_non_exhaustive()
    }
}

impl<S: StateMachine> Test<S> {
    /// Creates a test whose clients call `generator` to pick each operation.
    ///
    /// Clients run concurrently, and each has one operation in flight at a time.
    pub fn new(generator: impl Fn(&mut SmallRng) -> Op<S> + Clone + Send + Sync + 'static) -> Self {
        Self::of(move || generator.clone())
    }

    /// Creates a test that calls `generator` to make a stateful [`Generator`] for each client.
    ///
    /// Use this instead of [`new`](Self::new) when operations depend on earlier responses or on the
    /// simulated time, for example to release a lock that the client acquired.
    pub fn of<G: Generator<S> + 'static>(
        generator: impl Fn() -> G + Send + Sync + 'static,
    ) -> Self {
        let suite = Suite {
            setup: Vec::new(),
            generator: Arc::new(move || Box::new(generator())),
            invariants: Vec::new(),
            final_reads: Vec::new(),
            is_user_machine: true,
        };
        let mut constraints = PlanConstraints::default();
        // These faults are slow, and test only the library rather than the user's state machine.
        let skipped = [Kind::RareBranches, Kind::Bandwidth, Kind::SlowApply, Kind::SlowQuery];
        constraints.faults.retain(|kind| !skipped.contains(kind));
        Self {
            suite,
            constraints,
            old_version: None,
            first_release: S::RELEASE,
            random: None,
            sometimes: BTreeMap::new(),
        }
    }

    /// Adds commands that run in order before the first fault.
    ///
    /// The commands should be idempotent, because a command is sent again if its outcome is
    /// unknown.
    pub fn setup(mut self, commands: impl IntoIterator<Item = S::Command>) -> Self {
        self.suite.setup.extend(commands);
        self
    }

    /// Adds a condition on the state that must hold after every command and timer tick. `name`
    /// identifies it in the failure message.
    pub fn invariant(
        mut self,
        name: &str,
        holds: impl Fn(&S) -> bool + Send + Sync + 'static,
    ) -> Self {
        let check = move |machine: &S| {
            holds(machine).ok_or_else(|| "the predicate returned false".to_owned())
        };
        self.suite.invariants.push((name.to_owned(), Arc::new(check)));
        self
    }

    /// Adds a condition that must hold after at least one command, in any seed. It receives the
    /// state after the command, and the command's response.
    ///
    /// Use this to prove that the generator reaches the interesting cases, such as an overdraft.
    /// The requirement does not apply when you replay a single seed or plan.
    ///
    /// # Panics
    ///
    /// Panics if another condition has the same `name`.
    #[doc(alias("coverage", "reachability"))]
    pub fn sometimes(
        mut self,
        name: &str,
        holds: impl Fn(&S, &S::Response) -> bool + Send + Sync + 'static,
    ) -> Self {
        let previous = self.sometimes.insert(name.to_owned(), Box::new(holds));
        assert!(previous.is_none(), "two `sometimes` conditions are named {name:?}");
        self
    }

    /// Sets the cluster sizes, of which each seed picks one. Default: 1 to 7, most often 3.
    pub fn nodes(mut self, choice: impl IntoIterator<Item = u64>) -> Self {
        self.constraints.nodes = choice.into_iter().collect();
        self
    }

    /// Sets the maximum number of concurrent clients. Default: 6.
    pub fn clients(mut self, max: u64) -> Self {
        self.constraints.clients = max;
        self
    }

    /// Selects the faults to inject. Default: a random subset for each seed. The seeds also take
    /// turns to add a power loss, a partition or clock skew.
    ///
    /// Every seed injects the selected faults frequently. The test fails if one of them does not
    /// fire in any seed.
    pub fn nemesis(mut self, faults: impl IntoIterator<Item = Kind>) -> Self {
        self.constraints.faults = faults.into_iter().collect();
        self.constraints.uses_all_faults = true;
        self
    }

    /// Tests a rolling upgrade from `M` to `S` under load and faults.
    ///
    /// Every seed upgrades the nodes one by one while the clients run. After the faults have
    /// healed and the new version is active, the clients run again for a third of the
    /// [duration](Self::lasting).
    ///
    /// `M` is the state machine of your previous application version. Keep a copy of it and its
    /// types in a test module.
    ///
    /// Clients use the new types. Operations that only the new version supports fail until all
    /// nodes are upgraded, so [`setup`](Self::setup) commands must be valid in the old version.
    /// Both versions must return the same results until all members have agreed on the new one.
    ///
    /// The test also runs one upgrade without faults, in which old clients send a synthetic command
    /// of every variant and one member is rolled back. That member may reject the rollback, so
    /// a pass does not prove that a rollback is possible.
    pub fn upgrade_from<M: StateMachine>(mut self) -> Self {
        self.old_version = Some(OldVersion::release::<M>());
        self.first_release = M::RELEASE;
        self
    }

    /// Sets how long faults are injected, in simulated time. Default: 15 s, or 5 s for a
    /// [`random`](Self::random) test.
    pub fn lasting(mut self, simulated: Duration) -> Self {
        self.constraints.active = simulated;
        self
    }

    /// Runs one simulation per seed, in parallel on all cores. [Environment
    /// variables](self#environment-variables) can override `seeds`. A [`random`](Self::random) test
    /// starts with a [quick run](Self::quick_run) from the first seed.
    ///
    /// On success, this prints a summary of the calls per method, timer ticks and faults to
    /// standard error.
    ///
    /// # Panics
    ///
    /// Panics if a seed fails, with the violation, the seed and the command that reproduces it.
    /// Also panics if `seeds` is empty, or if a fault selected with [`nemesis`](Self::nemesis)
    /// never fired, or if a [`sometimes`](Self::sometimes) condition never held.
    pub fn simulate(mut self, seeds: Range<u64>) {
        let random = self.prepare_generator();
        if let Some(plan) = env::var_os("SIXBELLS_PLAN") {
            let plan = fs::read(&plan).map_err(|error| error.to_string()).and_then(|bytes| {
                let plan: Plan = serde_json::from_slice(&bytes).map_err(|e| e.to_string())?;
                if plan.mode != Mode::Strong {
                    return Err("a test can run only in strong mode".to_owned());
                }
                plan.check().map(|()| plan)
            });
            match plan {
                Ok(plan) => self.replay(&plan),
                Err(error) => panic!("SIXBELLS_PLAN: {error}"),
            }
        } else if let Some(seed) = env_u64("SIXBELLS_SEED") {
            self.check_quickly(&random, seed);
            self.replay(&self.plan(seed));
        } else {
            let count = env_u64("SIXBELLS_SEEDS").unwrap_or(seeds.end.saturating_sub(seeds.start));
            let summary = self.check_quickly(&random, seeds.start);
            self.sweep(seeds.start..seeds.start.saturating_add(count), summary);
        }
    }

    /// Generates the plan for `seed`, with the upgrade if this test has one.
    fn plan(&self, seed: u64) -> Plan {
        let mut plan = draw_plan(seed, &self.constraints);
        if self.old_version.is_some() {
            schedule_upgrades(&mut plan);
        }
        plan
    }

    /// Runs one plan, and adds it to `summary` if it passes.
    fn run(&self, plan: &Plan, summary: &Mutex<Summary>, log: Option<TraceLog>) -> RunResult {
        let old_version = self.old_version;
        let scenarios: &[&dyn Scenario<S>] =
            if old_version.is_some() { &[&LoadAfterUpgrade] } else { &[] };
        let bootstrap = BootstrapOptions { old_version, ..BootstrapOptions::strong() };
        let options = RunOptions { bootstrap, scenarios, bug: None, log };

        run_and_check(plan, &self.suite, options, &|run| {
            let mut summary = summary.lock().unwrap_or_else(PoisonError::into_inner);
            summary.add_run(run);
            summary.add_conditions(&self.sometimes, run);
        })
    }

    /// Runs one plan. Writes its trace if `SIXBELLS_TRACE` is set.
    #[expect(clippy::print_stderr, reason = "the test harness captures only this macro")]
    fn replay(&self, plan: &Plan) {
        let trace = env::var_os("SIXBELLS_TRACE").map(|path| {
            let file = fs::File::create(&path).unwrap_or_else(|e| panic!("SIXBELLS_TRACE: {e}"));
            trace_writer(file)
        });
        let outcome = self.run(plan, &Mutex::default(), trace);
        if let Some(violation) = &outcome.violation {
            panic!("{violation}\nwhile replaying seed {}", plan.seed);
        }
        self.check_upgrade(plan.seed);
        eprintln!("seed {} passed; trace hash {:016x}", plan.seed, outcome.stats.hash);
    }

    fn check_upgrade(&self, seed: u64) {
        let Some(old_version) = self.old_version else { return };
        let skipped = self.random.as_ref().map(Options::overridden).unwrap_or_default();
        if let Err(error) = check_upgrade(old_version, &self.suite, &skipped, seed) {
            panic!("the fault-free upgrade test failed with seed {seed}: {error}");
        }
    }

    fn sweep(&self, seeds: Range<u64>, summary: Summary) {
        assert!(!seeds.is_empty(), "the seed range is empty, so nothing was tested");

        let first = seeds.start;
        let fired = Mutex::new(BTreeSet::new());
        let summary = Mutex::new(summary);
        let failing_oracle = |plan: &Plan| {
            let outcome = self.run(plan, &summary, None);
            let mut fired = fired.lock().unwrap_or_else(PoisonError::into_inner);
            fired.extend(outcome.stats.reached.into_keys());
            Some(outcome.violation?.oracle)
        };
        let results = seeds::each(
            seeds,
            seeds::cores(),
            |seed| failing_oracle(&self.plan(seed)),
            |_, failure| failure.is_some(),
        );

        if let Some((seed, failure)) = results.iter().find(|(_, failure)| failure.is_some()) {
            let plan = self.plan(*seed);
            let minimized = shrink(&plan, SHRINK_ATTEMPTS, |plan| failing_oracle(plan) == *failure);
            panic!("{}", self.report(&minimized));
        }
        self.check_upgrade(first);

        let fired = fired.into_inner().unwrap_or_else(PoisonError::into_inner);
        // `Kind::ALL` includes `Upgrade`, which cannot fire without an old version. Tolerate that,
        // unless it is the only requested fault.
        let faults = &self.constraints.faults;
        let can_fire = |kind: &&Kind| {
            self.old_version.is_some() || **kind != Kind::Upgrade || faults.len() == 1
        };
        let requested = faults.iter().filter(|_| self.constraints.uses_all_faults).filter(can_fire);
        let never_fired: Vec<_> =
            requested.filter(|kind| !fired.contains(kind.coverage_point())).collect();
        assert!(
            never_fired.is_empty(),
            "requested faults never fired in any seed: {never_fired:?}; run more seeds, or check that \
             the cluster is large enough for these faults"
        );

        let summary = summary.into_inner().unwrap_or_else(PoisonError::into_inner);
        let never_held: Vec<_> =
            self.sometimes.keys().filter(|name| !summary.has_held(name)).collect();
        assert!(
            never_held.is_empty(),
            "`sometimes` conditions never held in any seed: {never_held:?}; change the generator \
             so that it reaches them, or run more seeds\n{summary}"
        );

        announce(&format!("simulated {}\n{summary}", test_name()));
    }

    /// Reruns a failing plan and saves it with its history and trace. Returns the failure message.
    fn report(&self, plan: &Plan) -> String {
        let seed = plan.seed;
        let file = |suffix: &str| artifact_path(&format!("{seed}-{suffix}"));

        let trace_file = create_artifact(&file("trace.txt"));
        let outcome = self.run(plan, &Mutex::default(), trace_file.ok().map(trace_writer));
        let violation = match &outcome.violation {
            Some(violation) => violation.to_string(),
            None => "the failure did not recur when the minimized plan was replayed; check the \
                 generator and the state machine for nondeterminism"
                .into(),
        };

        let path = file("plan.json");
        let plan_summary =
            format!("{} nodes, {} clients, {} faults", plan.nodes, plan.clients, plan.steps.len());
        let name = test_selector();
        let message = format!(
            "{violation}\nseed {seed} failed; to reproduce: {} cargo test \
             {name}\nminimized plan ({plan_summary}): {} cargo test {name}",
            set_variable("SIXBELLS_SEED", seed),
            set_variable("SIXBELLS_PLAN", path.display())
        );

        let history = file("history.edn");
        match save_failure(&path, &history, plan, &outcome) {
            Ok(()) => format!("{message}\nhistory: {}", history.display()),
            Err(error) => format!("{message}\nfailed to save the minimized plan: {error}"),
        }
    }
}

/// Generates the plan for `seed`. Unless the user has selected the faults, it also gets one of
/// three basic faults, which a few random plans could all lack.
fn draw_plan(seed: u64, constraints: &PlanConstraints) -> Plan {
    let mut plan = Plan::draw(seed, constraints);
    if constraints.uses_all_faults {
        return plan;
    }

    let (at, fault) = match seed % 3 {
        0 => (plan.active / 2, Fault::Blackout),
        1 => (plan.active / 2, Fault::Partition(PartitionShape::Halves(seed))),
        // This fault needs a running node, so it precedes the random faults.
        _ => (
            Duration::from_millis(190).min(plan.active / 2),
            Fault::WrongDate(FaultTarget::Follower(seed), Duration::from_mins(1)),
        ),
    };
    plan.steps.push(Step { at, lasting: plan.active / 5, fault });
    plan.steps.sort_by_key(|step| step.at);
    plan
}

/// Returns what to type before a command to run it with an environment variable.
fn set_variable(name: &str, value: impl fmt::Display) -> String {
    if cfg!(windows) { format!("$env:{name}='{value}';") } else { format!("{name}={value}") }
}

fn env_u64(variable: &str) -> Option<u64> {
    let text = env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|error| panic!("{variable}={text}: {error}")))
}

/// Writes to standard error. The test harness would hide `eprint!` in a test that passes or aborts.
fn announce(text: &str) {
    drop(io::stderr().write_all(text.as_bytes()));
}

fn test_name() -> String {
    thread::current().name().unwrap_or_default().to_owned()
}

/// Returns the arguments with which `cargo test` runs the current test.
fn test_selector() -> String {
    match env::current_exe().ok().and_then(|program| example::example_name(&program)) {
        Some(example) => format!("--example {example} {}", test_name()),
        None => test_name(),
    }
}

/// Returns the directory for failure artifacts: `sixbells` in Cargo's target directory.
fn artifact_dir() -> PathBuf {
    let program = env::current_exe().unwrap_or_default();
    let target = program.ancestors().find(|folder| folder.join("CACHEDIR.TAG").is_file());
    target.map_or_else(env::temp_dir, PathBuf::from).join("sixbells")
}

fn artifact_path(suffix: &str) -> PathBuf {
    let prefix = test_name().replace(|c: char| !c.is_alphanumeric(), "-");
    artifact_dir().join(format!("{prefix}-{suffix}"))
}

fn create_artifact(path: &Path) -> io::Result<fs::File> {
    fs::create_dir_all(artifact_dir())?;
    fs::File::create(path)
}

/// Returns a trace sink that writes to `file`. Write errors are ignored, so they cannot fail a
/// test.
fn trace_writer(file: fs::File) -> TraceLog {
    let mut file = BufWriter::new(file);
    Box::new(move |line| drop(writeln!(file, "{line}")))
}

fn save_failure(
    plan_path: &Path,
    history: &Path,
    plan: &Plan,
    outcome: &RunResult,
) -> io::Result<()> {
    fs::write(plan_path, serde_json::to_vec_pretty(plan)?)?;
    let mut history = BufWriter::new(fs::File::create(history)?);
    file::write(&mut history, &outcome.history, Format::Edn)
}
