//! Tests the options of `check`: explanations, exit codes, `--follow` and report files.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

fn check_command() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells-checker"));
    command.arg("check");
    command
}

fn check(file: &Path, arguments: &str) -> Output {
    check_command().arg(file).args(arguments.split_whitespace()).output().unwrap()
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

fn fixture_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/histories").join(name)
}

/// Formats one event as a line of EDN.
fn line(time: u64, process: u64, event_type: &str, f: &str, value: &str) -> String {
    format!("{{:process {process} :type :{event_type} :f :{f} :value {value} :time {time}}}\n")
}

/// Formats a completed write of `written`, followed by a read that returns `seen`.
fn write_and_read(from: u64, written: u64, seen: &str) -> String {
    line(from, 0, "invoke", "write", &written.to_string())
        + &line(from + 1, 0, "ok", "write", &written.to_string())
        + &line(from + 2, 1, "invoke", "read", "nil")
        + &line(from + 3, 1, "ok", "read", seen)
}

#[test]
fn explain_reports_deciding_method() {
    let cases = [
        ("register_log-index_valid.jsonl", "register", "decided by log order"),
        ("register_log-index-lies_valid.jsonl", "register", "decided by zones"),
        ("queue_overtaken_invalid.edn", "queue", "found by procedure"),
        ("cas-register_lost-update_invalid.jsonl", "cas-register", "found by zones"),
    ];
    for (file, model, method) in cases {
        let output = check(&fixture_path(file), &format!("--model {model} --explain"));
        assert!(stdout(&output).contains(method), "{file}: {}", stdout(&output));
    }
    let folder = tempfile::tempdir().unwrap();
    let repeated = folder.path().join("repeated.edn");
    fs::write(&repeated, write_and_read(10, 1, "1") + &write_and_read(20, 1, "1")).unwrap();
    let output = check(&repeated, "--model register --explain");
    assert!(stdout(&output).contains("decided by search"), "{}", stdout(&output));
}

/// An unknown verdict fails both the exit code and the XML report, unless `--allow-unknown` is set.
#[test]
fn unknown_fails_unless_it_is_allowed() {
    let folder = tempfile::tempdir().unwrap();
    let history = folder.path().join("h.edn");
    let junit = folder.path().join("j.xml");
    // Repeated values force a search, which cannot run with a memory budget of zero.
    let text: String =
        (0..50).map(|i| write_and_read(i * 10, i % 2, &(i % 2).to_string())).collect();
    fs::write(&history, text).unwrap();
    let no_memory = format!("--model register --memory 0 --junit {}", junit.display());
    let output = check(&history, &no_memory);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(stdout(&output).lines().last().unwrap().starts_with("unknown: "));
    assert!(fs::read_to_string(&junit).unwrap().contains("<error"));
    let output = check(&history, &format!("{no_memory} --allow-unknown"));
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(stdout(&output).lines().last().unwrap().starts_with("unknown: "));
    assert!(fs::read_to_string(&junit).unwrap().contains("<skipped"));
}

#[test]
fn initial_and_keyed_flags_configure_model() {
    let folder = tempfile::tempdir().unwrap();
    let initialized = folder.path().join("begun.edn");
    fs::write(&initialized, line(1, 0, "invoke", "read", "nil") + &line(2, 0, "ok", "read", "0"))
        .unwrap();
    assert_eq!(check(&initialized, "--model register").status.code(), Some(1));
    assert_eq!(check(&initialized, "--model register --initial 0").status.code(), Some(0));
    assert_eq!(check(&initialized, "--model register --initial [").status.code(), Some(254));
    let keyed = folder.path().join("keyed.edn");
    let text = line(1, 0, "invoke", "enqueue", "[7 1]")
        + &line(2, 0, "ok", "enqueue", "[7 1]")
        + &line(3, 0, "invoke", "dequeue", "[8 nil]")
        + &line(4, 0, "ok", "dequeue", "[8 1]");
    fs::write(&keyed, text).unwrap();
    let output = check(&keyed, "--model queue --keyed");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(stdout(&output).contains("key 8"), "{}", stdout(&output));
    assert_eq!(check(&keyed, "--model queue").status.code(), Some(1));
}

/// Timestamps in an unrecognized field must not be silently ignored, because falling back to line
/// order can hide a stale read.
#[test]
fn time_field_flag_selects_timestamp() {
    let history = fixture_path("register_time-under-another-name_bad-input.jsonl");
    let rejected = check(&history, "--model register");
    let stderr = String::from_utf8_lossy(&rejected.stderr).into_owned();
    assert!(stderr.contains("--time-field timestamp"), "{stderr}");
    let check_with = |field| check(&history, &format!("--model register --time-field {field}"));
    assert_eq!(check_with("timestamp").status.code(), Some(1));
    let by_line = check_with("none");
    assert_eq!(by_line.status.code(), Some(1), "read before it was written");
    assert!(stdout(&by_line).contains("1 unknown field: timestamp"), "{}", stdout(&by_line));
    let followed = check(&history, "--model register --follow --idle 0 --time-field timestamp");
    assert_eq!(followed.status.code(), Some(1), "{followed:?}");
}

/// A read that returns nil counts as a read of the initial value, even with `--initial`.
#[test]
fn nil_read_matches_initial_value() {
    let history = fixture_path("register_nothing-was-there-yet_valid.jsonl");
    assert_eq!(check(&history, "--model register --initial 0").status.code(), Some(0));
}

/// An explanation uses the terms of the data type rather than checker internals, and lists the
/// operations needed to understand the violation.
#[test]
fn explanation_uses_model_terms_and_lists_related_operations() {
    let folder = tempfile::tempdir().unwrap();
    let explain = |name: &str, model: &str, operations: &[[&str; 3]]| {
        let path = folder.path().join(name);
        let event = |(at, [f, input, output]): (u64, &[&str; 3])| {
            line(at * 20, at, "invoke", f, input) + &line(at * 20 + 10, at, "ok", f, output)
        };
        fs::write(&path, (0..).zip(operations).map(event).collect::<String>()).unwrap();
        stdout(&check(&path, &format!("--model {model} --github")))
    };
    let lost = explain("lost.edn", "set", &[["add", "7", "7"], ["contains", "7", "false"]]);
    assert!(lost.contains("before that search began, and no process had removed it"), "{lost}");
    assert!(lost.contains("lost.edn,line=3"), "should point to the lookup, not the add: {lost}");
    let phantom = explain("ghost.edn", "set", &[["add", "7", "7"], ["contains", "9", "true"]]);
    assert!(phantom.contains("found 9 (20 ns to 30 ns), but no process had added it"), "{phantom}");
    let sum = explain(
        "sum.edn",
        "counter",
        &[["add", "2", "2"], ["add", "3", "3"], ["read", "nil", "3"]],
    );
    let sentence = "process 2 read 3 (40 ns to 50 ns), but by the time it returned, the other \
                    operations can only have led to the state 5\n";
    assert!(sum.ends_with(sentence), "{sum}");
    assert!(sum.contains("related: process 1 added 3"), "{sum}");
}

/// A completion with a key but no value must not be mistaken for a running total. Otherwise the
/// results of all other adds would be read as totals too.
#[test]
fn keyed_counter_add_may_echo_or_omit_amount() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("h.edn");
    let code = |results: [&str; 3]| {
        let add = |(at, result): (u64, &str)| {
            line(at * 20, 0, "invoke", "add", "[7 2]") + &line(at * 20 + 10, 0, "ok", "add", result)
        };
        fs::write(&path, (0..).zip(results).map(add).collect::<String>()).unwrap();
        check(&path, "--model counter --keyed --require-evidence=false").status.code()
    };
    assert_eq!(code(["[7 2]", "[7 2]", "[7 nil]"]), Some(0));
    assert_eq!(code(["[7 2]", "[7 nil]", "[7 6]"]), Some(0), "sums");
    assert_eq!(code(["[7 2]", "[7 nil]", "[7 4]"]), Some(1), "an add was lost");
}

#[test]
fn undecided_counter_suggests_equal_increments() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("h.edn");
    let add = |at: u64| {
        let step = at.to_string();
        line(at * 20, 0, "invoke", "add", &step) + &line(at * 20 + 10, 0, "ok", "add", &step)
    };
    fs::write(&path, (1..50).map(add).collect::<String>()).unwrap();
    let report = stdout(&check(&path, "--model counter --memory 0"));
    assert!(report.ends_with("without a search if every add uses the same amount\n"), "{report}");
}

/// The linearization differs from invocation order here: the read was invoked first.
#[test]
fn explain_prints_linearization() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("h.edn");
    let first = line(1, 1, "invoke", "read", "nil").replace(":process 1", ":process :reader")
        + &line(2, 0, "invoke", "write", "7")
        + &line(3, 1, "ok", "read", "7").replace(":process 1", ":process :reader");
    fs::write(&path, first).unwrap();
    let report = stdout(&check(&path, "--model register --explain"));
    let order = "    1. process 0 wrote 7 (called at 2 ns, outcome unknown) => 7\n    \
                 2. process reader read 7 (1 ns to 3 ns) => 7\n";
    assert!(report.contains(order), "{report}");
    assert!(!stdout(&check(&path, "--model register")).contains("=>"));
    let long: String = (1..=50).map(|at| write_and_read(at * 10, at, &at.to_string())).collect();
    fs::write(&path, long).unwrap();
    let report = stdout(&check(&path, "--model register --explain"));
    assert!(report.contains("=> 20\n    and 60 more: --html shows them all\n"), "{report}");
    assert!(report.lines().last().unwrap().starts_with("valid: "), "{report}");
}

/// The report for a valid history lists the linearization, with the state after each step.
#[test]
fn html_report_shows_linearization() {
    let folder = tempfile::tempdir().unwrap();
    let page = folder.path().join("page.html");
    let history = fixture_path("kv_two-keys_valid.jsonl");
    let output = check(&history, &format!("--model kv --html {}", page.display()));
    assert_eq!(output.status.code(), Some(0));
    assert!(fs::read_to_string(page).unwrap().contains("key 1: "));
}

/// `--follow` keeps running while the history is valid, and exits at the first violation.
#[test]
fn follow_stops_at_first_violation() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("growing.edn");
    let mut file = File::create(&path).unwrap();
    let mut child = check_command()
        .arg(&path)
        .args(["--model", "register", "--follow", "--idle", "60"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    for round in 0..400_u64 {
        let value = round + 1;
        let text = write_and_read(round * 10, value, &value.to_string());
        // Split the write so that the checker may see a partial line.
        let (first, second) = text.split_at(text.len() / 3);
        file.write_all(first.as_bytes()).unwrap();
        file.flush().unwrap();
        file.write_all(second.as_bytes()).unwrap();
    }
    assert!(child.try_wait().unwrap().is_none(), "the checker exited before any violation");
    // The violation must be detected even though no event follows it.
    file.write_all(write_and_read(10_000, 1000, "7").as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let report = stdout(&output);
    assert!(
        report.lines().last().unwrap().starts_with("invalid: stale read: process 1 read 7 "),
        "{report}"
    );
}

#[test]
fn follow_stops_after_idle_timeout() {
    let folder = tempfile::tempdir().unwrap();
    let missing = check(&folder.path().join("none.edn"), "--model register --follow --idle 0");
    assert_eq!(missing.status.code(), Some(2), "{missing:?}");
    for (file, model, code) in [
        ("kv_two-keys_valid.jsonl", "kv", 0),
        ("kv_one-key-of-two_invalid.jsonl", "kv", 1),
        ("queue_overtaken_invalid.edn", "queue", 1),
        ("mutex_handed-over_valid.log", "mutex", 0),
        ("register_any-value_valid.edn", "register", 0),
        ("register_crashed-write-appears-late_valid.edn", "register", 254),
        ("register_two-in-flight_bad-input.jsonl", "register", 254),
        ("append_elle_valid.edn", "append", 254),
    ] {
        let output = check(&fixture_path(file), &format!("--model {model} --follow --idle 0"));
        assert_eq!(output.status.code(), Some(code), "{file}: {output:?}");
    }
}

/// A mistyped output path must not overwrite the history or another report.
#[test]
fn a_history_is_not_overwritten() {
    let folder = tempfile::tempdir().unwrap();
    let history = folder.path().join("h.edn");
    let text = write_and_read(10, 1, "1");
    fs::write(&history, &text).unwrap();
    let page = folder.path().join("p");
    let twice = format!("--model register --html {0} --junit {0}", page.display());
    for arguments in [format!("--model register --html {}", history.display()), twice] {
        let output = check(&history, &arguments);
        assert_eq!(output.status.code(), Some(254), "{output:?}");
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("refusing to overwrite"),
            "{output:?}"
        );
    }
    assert_eq!(fs::read_to_string(&history).unwrap(), text);
}

#[test]
fn verdict_is_printed_despite_io_errors() {
    let folder = tempfile::tempdir().unwrap();
    let history = folder.path().join("h.edn");
    fs::write(&history, write_and_read(10, 1, "2")).unwrap();
    let unwritable = history.join("j.xml");
    let output = check(&history, &format!("--model register --junit {}", unwritable.display()));
    assert_eq!(output.status.code(), Some(255), "{output:?}");
    assert!(stdout(&output).contains("no process wrote 2"), "{output:?}");
    // One of the two history files is missing.
    let output =
        check(&folder.path().join("none.edn"), &format!("{} --model register", history.display()));
    assert_eq!(output.status.code(), Some(254), "{output:?}");
    assert!(stdout(&output).contains("no process wrote 2"), "{output:?}");
}

#[test]
fn follow_writes_html_report() {
    let folder = tempfile::tempdir().unwrap();
    let history = folder.path().join("h.edn");
    let page = folder.path().join("p.html");
    fs::write(&history, write_and_read(10, 1, "1")).unwrap();
    let followed = "--model register --follow --idle 0";
    let output = check(&history, &format!("{followed} --html {}", page.display()));
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(fs::read_to_string(&page).unwrap().contains("</html>"));
    let output = check(&history, followed);
    assert!(!stdout(&output).contains("0 operations"), "{}", stdout(&output));
    let output = check(folder.path(), followed);
    assert_eq!(output.status.code(), Some(254), "{output:?}");
}

/// Write skew violates serializability, but snapshot isolation allows it.
#[test]
fn transactions_are_checked_at_requested_level() {
    let skew =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/transactions/la-10-write-skew.edn");
    let page = tempfile::tempdir().unwrap().path().with_extension("html");
    let output = check(&skew, &format!("--model list-append --html {}", page.display()));
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let report = stdout(&output);
    assert!(report.ends_with("snapshot-isolation holds: G2-item (write skew)\n"), "{report}");
    assert!(fs::read_to_string(&page).unwrap().contains("T1 came before T2: T1 saw"));
    fs::remove_file(&page).unwrap();
    // `txn-list-append` is Maelstrom's name for this workload.
    let output = check(&skew, "--model txn-list-append --consistency snapshot-isolation");
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    for wrong in [
        "--model list-append --keyed",
        "--model list-append --consistency eventual",
        "--model set --consistency causal",
    ] {
        assert_eq!(check(&skew, wrong).status.code(), Some(254), "{wrong}");
    }
}
