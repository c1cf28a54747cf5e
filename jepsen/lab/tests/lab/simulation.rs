//! End-to-end tests of `cargo jepsen sim`: runs are deterministic, injected bugs are caught, and
//! failures are shrunk.

use std::{fs, path::Path, process::Command, thread, time::Duration};

use sixbells::Mode;
use sixbells_lab::sim::{bug::BugSpec, campaign::Campaign, case::Case};

/// A campaign of short runs. In debug builds, openraft validates its state at every step, so even
/// these take about half a second each.
fn campaign() -> Campaign {
    let mut campaign = Campaign::new(Mode::Strong);
    campaign.constraints.active = Duration::from_secs(2);
    campaign
}

fn trace_hash(seed: u64) -> u64 {
    let outcome = campaign().case(seed).run(None);
    let violation = outcome.violation.map(|violation| violation.to_string());
    assert_eq!(violation, None, "seed {seed}");
    let exemption = "exempt: snapshot bytes were not compared";
    assert!(!outcome.stats.reached.contains_key(exemption), "only a user's state may vary");
    outcome.stats.hash
}

/// Replaying and shrinking depend on determinism. This catches random map iteration order, use of
/// the real clock, and tasks that run outside the simulator.
#[test]
#[ignore = "slow: run by .ci/run"]
fn seeds_are_deterministic_across_threads_and_runs() {
    let count = crate::seed_count(2, 8);
    let other_thread = thread::spawn(move || (0..count).map(trace_hash).collect::<Vec<u64>>());
    let hashes: Vec<u64> = (0..count).map(trace_hash).collect();
    assert_eq!(hashes, other_thread.join().unwrap());
    let rerun: Vec<u64> = (0..crate::seed_count(1, 3)).map(trace_hash).collect();
    assert_eq!(hashes[..rerun.len()], rerun);
    let mut distinct = hashes;
    distinct.sort_unstable();
    distinct.dedup();
    assert_eq!(distinct.len() as u64, count, "different seeds should produce different traces");
}

fn sim(arguments: &[&str]) -> (Option<i32>, String) {
    let store = tempfile::tempdir().unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_sixbells-lab"))
        .arg("sim")
        .args(arguments)
        .arg("--store")
        .arg(store.path())
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy_owned(output.stdout);
    (output.status.code(), stdout + &String::from_utf8_lossy(&output.stderr))
}

#[test]
fn bad_arguments_exit_with_254() {
    let folder = tempfile::tempdir().unwrap();
    let invalid_case = folder.path().join("case.json");
    let mut case = campaign().case(1);
    case.plan.nodes = 0;
    fs::write(&invalid_case, serde_json::to_vec(&case).unwrap()).unwrap();
    for arguments in [
        &["--seeds", "0"][..],
        &["--nemesis", "fire"],
        &["--nemesis", "slow-member", "--mode", "eventual"],
        &["--waiters", "--mode", "eventual"],
        &["--waiters", "--nemesis", "overload"],
        &["--plant", "no-such-bug"],
        &["--workload", "chess"],
        &["--nodes", "0"],
        &["--case", "no/such/file"],
        &["--case", "Cargo.toml"],
        &["--case", invalid_case.to_str().unwrap()],
        &["--seed", "18446744073709551615", "--seeds", "2"],
    ] {
        let (code, output) = sim(arguments);
        assert_eq!(code, Some(254), "{arguments:?}: {output}");
    }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn waiters_of_every_kind_are_simulated_deterministically() {
    let run = || sim(&["--waiters", "--seed=2", "--nodes=3", "--nemesis=kill", "--time-limit=8"]);
    let (code, output) = run();
    assert_eq!(code, Some(0), "{output}");
    for event in [
        "a client took",
        "a distant client took",
        "a handle took",
        "a worker died",
        "a worker cancelled",
        "a worker gave up",
        "a turn was dropped",
        "a turn was held",
        "a call",
    ] {
        assert!(output.contains(&format!("waiters: {event}")), "{event}: {output}");
    }
    assert_eq!(run().1, output);
}

#[test]
fn bug_that_too_few_seeds_catch_fails_the_search() {
    let search = |catches: &str| {
        let arguments = ["bugs", "nondeterministic-apply", "--quick", "--jobs=1", catches];
        Command::new(env!("CARGO_BIN_EXE_sixbells-lab")).args(arguments).output().unwrap()
    };
    assert_eq!(search("--catches=2").status.code(), Some(0));

    let beyond_the_budget = search("--catches=1000");
    assert_eq!(beyond_the_budget.status.code(), Some(255));
    assert!(String::from_utf8_lossy(&beyond_the_budget.stdout).contains("TOO FEW SEEDS"));
}

/// A failing case reproduces its violation on replay, and still fails the same check after it has
/// been shrunk and serialized.
#[test]
#[ignore = "slow: run by .ci/run"]
fn failure_replays_and_shrinks() {
    let mut campaign = Campaign::new(Mode::Strong);
    campaign.bug = BugSpec::named("nondeterministic-apply");
    let (case, outcome) = campaign.sweep(0..10, 2).failed.expect("the bug should be caught");
    let violation = outcome.violation.unwrap();
    assert_eq!(case.run(None).violation.as_ref(), Some(&violation));

    let written = serde_json::to_vec(&case.shrink(violation.oracle, 60)).unwrap();
    let shrunk: Case = serde_json::from_slice(&written).unwrap();
    assert!(shrunk.plan.steps.len() <= case.plan.steps.len() && shrunk.plan.clients == 1);
    let replayed = shrunk.run(None).violation.expect("the shrunk case should still fail");
    assert_eq!(replayed.oracle, violation.oracle);
}

/// Returns the coverage point of each public method in the library's source file `path`.
fn public_methods(type_name: &str, path: &str) -> Vec<String> {
    let source = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap();
    let signatures = source.lines().filter_map(|line| {
        line.strip_prefix("    pub fn ").or(line.strip_prefix("    pub async fn "))
    });
    let names = signatures.filter_map(|signature| signature.split(['(', '<']).next());
    names.map(|name| format!("{type_name}::{name}")).collect()
}

/// The simulator cannot find a bug in a method that it never calls. For a new method, extend
/// `sim/scenarios/callers/habits.rs`.
#[test]
#[ignore = "slow: run by .ci/run"]
fn simulator_calls_every_public_request_method() {
    let mut uncalled = public_methods("Handle", "../../src/handle/mod.rs");
    uncalled.extend(public_methods("Client", "../../src/client/mod.rs"));
    uncalled.extend(["Write::wait", "Write::turn", "Write::fenced"].map(str::to_owned));
    uncalled.extend(["Turn::send", "Turn::once", "Turn::fenced", "Lead::write"].map(str::to_owned));
    let constructors = ["Client::connect", "Client::connect_tls", "Client::with_transport"];
    uncalled.retain(|method| !constructors.contains(&method.as_str()));
    assert!(uncalled.len() >= 30, "only these methods were found: {uncalled:?}");

    // Waiting commands have a workload of their own.
    let waiters = ["--waiters", "--seed=2", "--nodes=3", "--nemesis=kill", "--time-limit=8"];
    let (code, coverage) = sim(&waiters);
    assert_eq!(code, Some(0), "{coverage}");
    uncalled.retain(|method| !coverage.split_whitespace().any(|point| point == method));

    for (seed, mode) in (0..100).zip([Mode::Strong, Mode::Eventual].into_iter().cycle()) {
        let mut campaign = Campaign::new(mode);
        campaign.constraints.nodes = vec![3];
        campaign.constraints.clients = 1;
        campaign.constraints.active = Duration::from_secs(5);
        campaign.constraints.faults.clear();
        let outcome = campaign.case(seed).run(None);
        assert_eq!(outcome.violation, None, "seed {seed}");

        uncalled.retain(|method| !outcome.stats.reached.contains_key(method.as_str()));
        if uncalled.is_empty() {
            return;
        }
    }
    panic!("the simulator never called {uncalled:?}");
}

/// A sweep must report a requested fault that never fired. Here, the only node cannot be removed.
#[test]
fn fault_that_never_fires_is_a_coverage_gap() {
    let (code, output) = sim(&["--seeds=3", "--nodes=1", "--nemesis=remove", "--time-limit=4"]);
    assert_eq!(code, Some(255), "{output}");
    assert!(output.contains("gap: remove never fired, although 3 plans included it"), "{output}");
    assert!(output.contains("fault: remove"), "{output}");
}

#[test]
fn requested_fault_that_cannot_fire_is_not_evidence() {
    for options in [
        ["--seeds=2", "--nodes=2", "--nemesis=fresh-start", "--time-limit=1"],
        ["--seed=1", "--nodes=1", "--nemesis=skew", "--time-limit=1"],
    ] {
        let (code, output) = sim(&options);
        assert!(code == Some(255) && output.contains(" never fire"), "{output}");
    }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn every_seed_of_a_passing_sweep_passes_alone() {
    let run = |seeds: &str| sim(&[seeds, "--nodes=1,3", "--nemesis=skew", "--time-limit=2"]);
    assert_eq!(run("--seeds=4").0, Some(0));

    let replays = Vec::from_iter((0..4).map(|seed| run(&format!("--seed={seed}"))));
    assert!(replays.iter().all(|(code, _)| *code == Some(0)), "{replays:?}");
    assert!(replays.iter().any(|(_, output)| output.contains("did not fire")), "{replays:?}");
}

/// Only a replica heals, so the simulator must not heal a node that has a fixed ID.
#[test]
fn corrupt_volume_does_not_turn_a_node_into_a_replica() {
    let (code, output) =
        sim(&["--seed", "0", "--nodes", "3", "--nemesis", "rot", "--time-limit", "2"]);
    assert_eq!(code, Some(0), "{output}");
    assert!(output.contains("fault: rot"), "{output}");
    assert!(!output.contains("replicas:"), "{output}");
}
