//! `cargo jepsen contrast`: the scripted partition, random schedules, and the manual's figures.

use std::{assert_matches, fs, path::Path, process::Command, time::Duration};

use sixbells::{Config, Mode};
use sixbells_checker::Verdict;
use sixbells_jepsen::internal::plan::{Kind, Plan, RoutingPolicy};
use sixbells_lab::{
    contrast::{Finding, Setting, Side},
    sim::case::simulate,
    workload::Workload,
};

/// The manual's example of a random fault schedule.
const RANDOM_SCHEDULE: &str = "contrast --workload bank --seed 3 --time-limit 8";

fn setting(workload: Workload, seed: u64, seconds: u64) -> Setting {
    let (faults, active) = (vec![Kind::Partition], Duration::from_secs(seconds));
    Setting { workload, seed, nodes: 3, faults, active }
}

/// Runs the lab in `dir`, checks its exit code, and returns its standard output.
fn jepsen(dir: &Path, arguments: &str, exit: i32) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_sixbells-lab"))
        .args(arguments.split_whitespace())
        .current_dir(dir)
        .env("NO_COLOR", "1")
        .output()
        .unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(exit), "{stdout}{stderr}");
    stdout
}

/// Returns the words of a transcript with each number masked, because the figures and the column
/// widths change with the simulator's schedule.
fn wording(transcript: &str) -> Vec<&str> {
    let is_number = |word: &str| word.trim_matches(['(', ')', ',', '.']).parse::<f64>().is_ok();
    transcript.split_whitespace().map(|word| if is_number(word) { "#" } else { word }).collect()
}

#[test]
fn wording_ignores_only_figures_and_alignment() {
    assert_eq!(wording("p50   9.5 ms (of 20)."), wording("p50  104 ms (of 7)."));
    assert_ne!(wording("p50 9 ms"), wording("p99 9 ms"));
    assert_ne!(wording("9 served"), wording("9 failed"));
}

/// Compares the wording of a command's transcript in `page` with the leading paragraphs of its
/// `output`. With `UPDATE_DOCS=1`, rewrites the transcript instead.
fn assert_documented(page: &str, arguments: &str, output: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(page);
    let text = fs::read_to_string(&path).unwrap();
    let prompt = format!("$ cargo jepsen {arguments}\n");
    let (before, rest) = text.split_once(&prompt).expect("the page has no such transcript");
    let (documented, after) = rest.split_once("\n```").unwrap();
    let paragraphs: Vec<_> = output.split("\n\n").take(documented.split("\n\n").count()).collect();
    let actual = paragraphs.join("\n\n");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(path, format!("{before}{prompt}{actual}\n```{after}")).unwrap();
    } else {
        assert!(
            wording(documented) == wording(&actual),
            "{page} is stale; rerun with UPDATE_DOCS=1 to get:\n{actual}"
        );
    }
}

/// Returns the numbers in the strong and the eventual cell of a table row.
fn row(output: &str, label: &str) -> [Vec<f64>; 2] {
    let line = output.lines().find_map(|line| line.strip_prefix(&format!("{label}  "))).unwrap();
    let (strong, eventual) = line.trim().split_once("  ").unwrap();
    [strong, eventual].map(|cell| cell.split(' ').filter_map(|word| word.parse().ok()).collect())
}

/// Checks what the scenario must show on any testbed, and the files that it stores.
fn assert_shows_the_trade_off(dir: &Path, output: &str) {
    for expected in [
        "Strong mode stayed consistent and gave up availability on the minority side",
        "Alice's withdrawal was final.",
        "Acknowledged withdrawals total 80. All nodes ended with a balance of 20.",
        "Eventual mode stayed available on both sides and gave up consistency",
        "Bob's withdrawal was tentative, then final.",
        "Alice's withdrawal was tentative, then revoked.",
        "Acknowledged withdrawals total 140. All nodes ended with a balance of 40.",
    ] {
        assert!(output.contains(expected), "{expected}\n{output}");
    }
    let [strong, eventual] = row(output, "minority: write");
    assert!(strong[0] == 0.0 && eventual[0] > 0.0 && eventual[2] == 0.0, "{output}");
    let [strong, eventual] = row(output, "majority: write");
    assert!(strong[2] > 0.0 && eventual[0] > 0.0 && eventual[2] == 0.0, "{output}");
    let [strong, _] = row(output, "minority: read_local");
    assert!(strong[0] > 0.0, "{output}");

    let lines: Vec<_> = output.lines().collect();
    assert!(lines.len() <= 40, "{output}");
    let verdict = lines.iter().find(|line| line.starts_with("valid: ")).unwrap();
    assert!(verdict.ends_with("only strong mode promises linearizability"), "{output}");
    let [.., strong, eventual] = lines[..] else { panic!("{output}") };
    assert!(strong.starts_with("Choose strong") && eventual.starts_with("Choose eventual"));

    let folder = dir.join("store/latest");
    let strong = jepsen(&folder, "check --model cas-register strong.jsonl", 0);
    assert!(strong.contains("failed operations are not counted"), "{strong}");
    jepsen(&folder, "check --model cas-register eventual.jsonl", 1);
    jepsen(&folder, "check --model counter matrix/strong-read.jsonl", 0);
    jepsen(&folder, "check --model counter matrix/strong-read_local.jsonl", 1);
    let page = fs::read_to_string(folder.join("contrast.html")).unwrap();
    assert!(!page.contains("not exercised"));
    assert_eq!(page.matches(">counterexample</a>").count(), page.matches("did not hold").count());
    assert!(page.contains("to 50. At this load, the default of 100000 would last 2.8 hours."));
    assert!(page.contains("80 later revoked, leaving 40"));
    assert!(page.contains("<a href='eventual.html'>See the violation"));
    let violation = fs::read_to_string(folder.join("eventual.html")).unwrap();
    assert!(violation.contains("double withdrawal: Bob"));
    for rest in page.split("href='").skip(1) {
        let (link, _) = rest.split_once('\'').unwrap();
        assert!(folder.join(link).is_file(), "{link}");
    }
}

#[test]
fn scripted_partition_matches_its_transcript() {
    let dir = tempfile::tempdir().unwrap();
    let output = jepsen(dir.path(), "contrast", 0);
    assert_documented("docs/contrast.md", "contrast", &output);
    assert_shows_the_trade_off(dir.path(), &output);

    // With one node down, eventual mode finalizes nothing, and stops acknowledging at its limit.
    let [strong, eventual] = row(&output, "other nodes: write");
    assert_eq!(strong, [100.0; 3], "{output}");
    assert!((1.0..100.0).contains(&eventual[0]) && eventual[2] == 0.0, "{output}");
    let [strong, eventual] = row(&output, "writes rejected");
    assert!(strong.is_empty() && eventual[0] > 0.0, "{output}");

    // Only eventual mode's tentative response takes less than the round trip of 100 simulated ms.
    let [strong, eventual] = row(&output, "p50 to the response");
    assert!(strong[0] >= 100.0 && strong[1] >= 200.0 && eventual[0] < 10.0, "{output}");
    assert_eq!(row(&output, "p50 to finality")[0], strong);
    assert!(row(&output, "p50 to finality")[1][0] >= 100.0, "{output}");
}

#[test]
fn random_schedule_matches_its_transcript() {
    let dir = tempfile::tempdir().unwrap();
    let output = jepsen(dir.path(), RANDOM_SCHEDULE, 0);
    assert_documented("jepsen/lab/README.md", RANDOM_SCHEDULE, &output);

    let overspent = output.lines().find_map(|line| line.strip_prefix("money overspent")).unwrap();
    let overspent: Vec<u64> = overspent.split_whitespace().map(|n| n.parse().unwrap()).collect();
    assert!(overspent[0] == 0 && overspent[1] > 0, "{output}");
    assert!(output.contains("a payment of") && output.contains("was revoked"), "{output}");
    let page = fs::read_to_string(dir.path().join("store/latest/contrast.html")).unwrap();
    assert!(page.contains("</html>") && page.contains("<svg") && !page.contains("<script"));
    for debug_output in ["Partition(", "Pay {", "Bank(", "Some("] {
        assert!(!page.contains(debug_output), "{debug_output}");
    }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn the_scenario_shows_the_trade_off_on_real_processes() {
    let dir = tempfile::tempdir().unwrap();
    assert_shows_the_trade_off(dir.path(), &jepsen(dir.path(), "contrast --processes", 0));
}

#[test]
fn a_random_schedule_gives_both_modes_the_default_limits_and_the_same_faults() {
    for seed in 0..100 {
        let [strong, eventual] =
            [Mode::Strong, Mode::Eventual].map(|mode| setting(Workload::Bank, seed, 15).plan(mode));
        // The simulator fixes the snapshot timeout; it is not one of a plan's limits.
        let snapshot_timeout = strong.config().snapshot_timeout;
        assert_eq!(strong.config(), Config { snapshot_timeout, ..Config::default() });
        assert_eq!((strong.links.loss, strong.links.duplicate), (0.0, 0.0));
        assert_eq!(strong, Plan { mode: Mode::Strong, ..eventual });
    }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn commuting_commands_avoid_revocations_but_are_not_linearizable() {
    let dir = tempfile::tempdir().unwrap();
    let counter = jepsen(dir.path(), "contrast --workload counter --time-limit 5", 0);
    assert!(counter.contains("no response was revoked"), "{counter}");
    assert!(counter.contains("only because no client reads"), "{counter}");
    assert!(counter.contains("replay: cargo jepsen contrast --workload counter"), "{counter}");
    let set = setting(Workload::Set, 3, 4).run().eventual;
    assert!(set.revoked.is_empty());
    assert_matches!(set.linearizable, Verdict::Invalid { .. });
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn eventual_reads_are_stale_and_reordered_but_sessions_keep_their_guarantees() {
    let contrast = setting(Workload::Append, 3, 8).run();
    assert_eq!(contrast.outcome(), Finding::AsExpected);
    let side = &contrast.eventual;
    assert!(side.staleness.stale() > 0 && !side.reordered.is_empty());
    let [without, with] = &side.sessions;
    assert!(!without.lapses.is_empty() && with.judged > 0 && with.lapses.is_empty());
    assert!(contrast.strong.reordered.is_empty() && contrast.strong.staleness.stale() == 0);
}

#[test]
fn set_up_is_excluded_and_session_clients_are_recognized() {
    let setting = Setting { nodes: 2, faults: Vec::new(), ..setting(Workload::Bank, 1, 1) };
    let plan = setting.plan(Mode::Eventual);
    let suite = setting.workload.suite();

    let record = simulate(&plan, setting.workload);
    let side = Side::from_simulation(&suite, plan.mode, &record);

    assert!(record.entries.iter().any(|entry| entry.routing == RoutingPolicy::Session));
    for entry in &record.entries {
        let attempt = side.attempts.iter().find(|attempt| attempt.number == entry.number);
        assert_eq!(attempt.is_some(), entry.client != record.entries[0].client);
        if let Some(attempt) = attempt
            && entry.invoked < side.healed
        {
            let has_token = entry.routing == RoutingPolicy::Session;
            assert_eq!(attempt.is_from_session_client(&plan), has_token);
        }
    }
}

#[test]
fn a_run_that_shows_no_difference_does_not_pass() {
    let weak = Setting { nodes: 2, faults: vec![Kind::Loss], ..setting(Workload::Claim, 1, 2) };
    let mut contrast = weak.run();
    contrast.eventual.linearizable = Verdict::Valid { operations: 9, partitions: 1 };
    assert_eq!(contrast.outcome(), Finding::Weak);
    contrast.eventual.promises = Err("durability: planted".to_owned());
    assert_matches!(contrast.outcome(), Finding::Broken(Mode::Eventual, _));
}

#[test]
fn a_workload_that_only_strong_mode_supports_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    for command in ["contrast", "run --mode eventual", "sim --mode eventual"] {
        for workload in ["lease", "watch", "table"] {
            jepsen(dir.path(), &format!("{command} --workload {workload}"), 254);
        }
    }
}

#[test]
fn a_fault_that_only_strong_mode_supports_is_rejected() {
    jepsen(tempfile::tempdir().unwrap().path(), "contrast --nemesis transfer", 254);
}
