//! End-to-end tests of `cargo jepsen run`, with real node processes and faults.
//!
//! The runs are short, so they test the harness rather than the library: a valid run writes all its
//! results, an injected bug is detected, a run whose faults never fired does not pass, and no node
//! outlives the harness.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use tempfile::TempDir;

/// Long enough for a heavily loaded machine, since it only has to detect a hang.
const TIMEOUT: Duration = Duration::from_mins(1);

fn harness(store: &TempDir, arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells-lab"));
    command.arg("run").args(arguments.split_whitespace()).arg("--store").arg(store.path());
    command
}

fn last_line(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().last().unwrap_or_default().to_owned()
}

fn latest(store: &TempDir) -> PathBuf {
    store.path().join("latest")
}

/// The PIDs of all node processes that a run started, parsed from the harness log.
fn node_pids(folder: &Path) -> Vec<u32> {
    let log = fs::read_to_string(folder.join("harness.log")).unwrap_or_default();
    let started =
        log.lines().filter_map(|line| line.rsplit_once("started node=")?.1.split_once("pid="));
    started.map(|(_, pid)| pid.trim().parse().unwrap()).collect()
}

/// A zombie does not count, because a container without an init process never reaps orphans.
fn is_running(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

fn wait_for(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TIMEOUT, "timed out waiting until {description}");
        sleep(Duration::from_millis(50));
    }
}

/// Starts a run in the background and waits until its clients are sending requests.
fn spawn_and_wait_for_load(store: &TempDir, arguments: &str) -> Child {
    let mut command = harness(store, arguments);
    let child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let log = latest(store).join("harness.log");
    wait_for("the load begins", || {
        fs::read_to_string(&log).is_ok_and(|log| log.contains("running load"))
    });
    sleep(Duration::from_millis(500));
    child
}

fn signal(name: &str, pid: u32) {
    let status = Command::new("kill").args([name, &pid.to_string()]).status().unwrap();
    assert!(status.success(), "kill {name} {pid}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn valid_run_writes_all_results_and_stops_its_nodes() {
    let store = TempDir::new().unwrap();
    let arguments = "--workload set --nemesis kill,partition --nemesis-interval 1 \
                     --time-limit 20 --rate 40 --seed 5";
    let output = harness(&store, arguments).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(0), "{stdout}");
    let verdict = last_line(&output);
    assert!(verdict.starts_with("valid: ") && verdict.contains("linearizable (set)"), "{stdout}");
    assert!(stdout.contains("replay: cargo jepsen run --workload set"), "{stdout}");
    let folder = latest(&store);
    let files = ["run.json", "history.edn", "history.jsonl", "results.json", "harness.log"];
    let pages = ["junit.xml", "timeline.html", "latency.svg", "throughput.svg"];
    for file in files
        .iter()
        .chain(&pages)
        .map(|file| (*file).to_owned())
        .chain((1..=3).map(|node| format!("node-{node}.log")))
    {
        let size = fs::metadata(folder.join(&file)).unwrap_or_else(|e| panic!("{file}: {e}")).len();
        assert!(size > 0, "{file} is empty");
    }
    assert!(!folder.join("data").exists(), "a valid run keeps no data");
    let history = fs::read_to_string(folder.join("history.jsonl")).unwrap();
    assert!(history.contains("\"installed\"") && history.contains("\"healed\""));
    // The history records each node's role, and the timeline shows leader changes.
    assert!(history.contains("\"role\":\"leader\"") && history.contains("\"role\":\"silent\""));
    let page = fs::read_to_string(folder.join("timeline.html")).unwrap();
    assert!(page.contains("became leader of term ") && page.contains("\"name\":\"partition\""));
    assert!(!stdout.contains("no faults"), "{stdout}");
    let processes = node_pids(&folder);
    assert!(processes.len() > 3, "killed nodes should be restarted: {processes:?}");
    assert!(!processes.iter().any(|pid| is_running(*pid)), "{processes:?}");
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn injected_stale_reads_are_detected_and_explained() {
    let store = TempDir::new().unwrap();
    let arguments = "--workload register --nemesis partition,delay --time-limit 20 \
                     --seed 3 --plant local-reads";
    let output = harness(&store, arguments).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let verdict = last_line(&output);
    // The anomaly depends on timing. Most involve two operations and are explained in one sentence.
    // With a compare-and-set in between, the checker lists the possible states or the operations.
    let explained = ["but process", "lost update", "can only have led to", "valid for the"];
    let explained = explained.iter().any(|text| verdict.contains(text));
    let names_key = verdict.split(": ").nth(1).is_some_and(|headline| headline.contains("key "));
    assert!(verdict.starts_with("invalid: ") && names_key && explained, "{verdict}");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.matches("process ").count() >= 2, "{text}");
    assert!(latest(&store).join("data/node-1").exists(), "an invalid run should keep its data");
}

/// Runs the harness with `--json`, and returns its exit code and its report.
fn run_json(store: &TempDir, arguments: &str) -> (Option<i32>, serde_json::Value) {
    let output = harness(store, &format!("{arguments} --json")).output().unwrap();
    (output.status.code(), serde_json::from_str(&last_line(&output)).unwrap())
}

fn verdict_of<'a>(json: &'a serde_json::Value, name: &str) -> &'a str {
    let checks = json["checks"].as_array().unwrap();
    let check = checks.iter().find(|check| check["name"] == name);
    check.unwrap_or_else(|| panic!("no check {name}: {json:#}"))["verdict"].as_str().unwrap()
}

/// The replicas converge, but the run is invalid because an acknowledged payment was revoked.
#[test]
fn partitioned_eventual_bank_revokes_a_payment_but_converges() {
    let store = TempDir::new().unwrap();
    let (exit, json) = run_json(
        &store,
        "--mode eventual --workload bank --nemesis partition --nemesis-interval 1 --time-limit 12 \
         --seed 11",
    );
    assert_eq!(exit, Some(1), "{json:#}");
    for guarantee in ["convergence", "durability", "exactly once"] {
        assert_eq!(verdict_of(&json, guarantee), "valid", "{json:#}");
    }
    assert_eq!(verdict_of(&json, "revocation"), "invalid");
    let summary = json["words"].as_str().unwrap();
    assert!(summary.starts_with("invalid: process ") && summary.contains("received Done for Pay"));
    assert!(
        summary.contains("final response was Insufficient(") && summary.contains("overspent"),
        "{summary}"
    );
    assert!(json["replay"].as_str().unwrap().contains("--mode eventual"));
    let history = fs::read_to_string(latest(&store).join("history.jsonl")).unwrap();
    assert!(history.contains("\"role\":\"running\""));
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn partitioned_strong_bank_is_linearizable() {
    let store = TempDir::new().unwrap();
    let (exit, json) = run_json(
        &store,
        "--workload bank --nemesis partition --nemesis-interval 1 --time-limit 4 --seed 12",
    );
    assert_eq!(exit, Some(0), "{json:#}");
    assert_eq!(verdict_of(&json, "linearizable (bank)"), "valid");
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn run_is_valid_under_membership_changes_and_clock_skew() {
    // This seed schedules the clock fault first. A membership change can last the whole run.
    let store = TempDir::new().unwrap();
    let (exit, json) =
        run_json(&store, "--nemesis members,clock --nemesis-interval 0.3 --time-limit 8 --seed 1");
    assert_eq!(exit, Some(0), "{json:#}");
    let logs = (1..=3).map(|node| latest(&store).join(format!("node-{node}.log")));
    let logs: String = logs.map(|log| fs::read_to_string(log).unwrap()).collect();
    assert!(logs.contains("injected a wall clock offset"), "{logs}");
    assert!(["node=11", "node=12", "node=13"].iter().any(|new| logs.contains(new)), "{logs}");
}

/// Increments commute, so reordering them revokes no response, even if nodes are killed.
#[test]
fn eventual_counters_lose_no_increment() {
    let store = TempDir::new().unwrap();
    let (exit, json) = run_json(
        &store,
        "--mode eventual --workload counter --nemesis kill --nemesis-interval 1 --time-limit 12 \
         --rate 40 --seed 13",
    );
    assert_eq!(exit, Some(0), "{json:#}");
    for check in
        ["convergence", "durability", "exactly once", "revocation", "linearizable (counter)"]
    {
        assert_eq!(verdict_of(&json, check), "valid", "{json:#}");
    }
}

#[test]
fn bad_arguments_are_rejected_before_startup() {
    let store = TempDir::new().unwrap();
    for arguments in [
        "--mode later",
        "--nemesis earthquake",
        "--mode eventual --nemesis members",
        "--rate 0",
        "--log paper",
        "--nemesis-interval x",
        "--nemesis kill,pause,partition --time-limit 26",
        "--nemesis partition --nemesis-interval 0.5 --time-limit 1",
    ] {
        let output = harness(&store, arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(254), "{arguments}");
        assert!(!output.stderr.is_empty() && output.stdout.is_empty(), "{arguments}");
    }
    assert_eq!(fs::read_dir(store.path()).unwrap().count(), 0);
}

/// Passing would wrongly suggest that the cluster tolerated the requested fault.
#[test]
fn run_is_inconclusive_if_a_fault_never_fires() {
    let store = TempDir::new().unwrap();
    let arguments = "--workload set --nodes 1 --nemesis partition --nemesis-interval 0.5 \
                     --time-limit 2 --seed 7 --json";
    let output = harness(&store, arguments).output().unwrap();
    assert_eq!(output.status.code(), Some(255));
    let json: serde_json::Value = serde_json::from_str(&last_line(&output)).unwrap();
    assert_eq!(json["verdict"], "not evidence");
    assert!(json["gaps"][0].as_str().unwrap().contains("partition was requested but never fired"));
}

/// A crash that the nemesis did not cause indicates a bug, so it must be reported.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn unexpected_node_exit_fails_the_run() {
    let store = TempDir::new().unwrap();
    let run = spawn_and_wait_for_load(&store, "--workload set --time-limit 30 --seed 8");
    let processes = node_pids(&latest(&store));
    signal("-ABRT", processes[1]);
    let output = run.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let verdict = last_line(&output);
    assert!(
        verdict.starts_with("invalid: node 2 terminated unexpectedly with signal 6"),
        "{verdict}"
    );
    assert!(!processes.iter().any(|pid| is_running(*pid)), "{processes:?}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn sigint_saves_history_and_sigkill_leaves_no_orphans() {
    let store = TempDir::new().unwrap();
    let run = spawn_and_wait_for_load(&store, "--workload set --time-limit 60 --seed 9");
    let processes = node_pids(&latest(&store));
    assert!(processes.len() == 3 && processes.iter().all(|pid| is_running(*pid)));
    signal("-INT", run.id());
    let output = run.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(255));
    assert_eq!(last_line(&output), "not evidence: the run was interrupted");
    assert!(!processes.iter().any(|pid| is_running(*pid)), "{processes:?}");
    assert!(fs::metadata(latest(&store).join("history.edn")).unwrap().len() > 0);

    // A new store, because the first run's log would end the wait for the load too early.
    let store = TempDir::new().unwrap();
    let mut run = spawn_and_wait_for_load(&store, "--workload set --time-limit 60 --seed 10");
    let processes = node_pids(&latest(&store));
    // Even a paused node must be cleaned up when the harness is killed.
    signal("-STOP", processes[0]);
    signal("-KILL", run.id());
    run.wait().unwrap();
    wait_for("the orphans are gone", || !processes.iter().any(|pid| is_running(*pid)));
}

#[test]
fn a_run_without_faults_says_so_in_every_report() {
    let store = TempDir::new().unwrap();
    let output =
        harness(&store, "--workload set --nodes 1 --time-limit 5 --rate 40").output().unwrap();
    let verdict = last_line(&output);
    assert_eq!(output.status.code(), Some(0), "{verdict}");
    assert!(verdict.ends_with("(no faults were injected)"), "{verdict}");
    let read = |file| fs::read_to_string(latest(&store).join(file)).unwrap();
    let results: serde_json::Value = serde_json::from_str(&read("results.json")).unwrap();
    assert_eq!(results["words"], verdict);
    assert_eq!(results["nemesis"], serde_json::json!([]));
    assert!(read("junit.xml").contains(&verdict));
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    for claim in ["load and faults", "healed", "healing"] {
        assert!(!printed.contains(claim), "{printed}");
    }
}
