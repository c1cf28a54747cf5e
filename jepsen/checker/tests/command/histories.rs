//! End-to-end tests of `check`, from history file to exit code.
//!
//! The files in `tests/histories` are named `<model>_<scenario>_<verdict>.<format>`, so adding one
//! needs no code. The verdict is `valid`, `invalid`, `unknown`, or `bad-input` for a file that must
//! be rejected. Both the text and the JSON output must agree with the exit code. A valid
//! history may be too short to be evidence.

use std::path::Path;
use std::process::{Command, Output};

fn check(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_sixbells-checker"))
        .arg("check")
        .args(arguments)
        .output()
        .unwrap()
}

fn fixture_paths() -> Vec<String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/histories");
    let files = std::fs::read_dir(folder).unwrap();
    let mut paths: Vec<_> = files.map(|f| f.unwrap().path().display().to_string()).collect();
    paths.sort();
    paths
}

/// The verdict in the file name, the exit code, the last line and the JSON all agree.
#[test]
fn every_recorded_history_gets_the_verdict_in_its_name() {
    assert!(fixture_paths().len() >= 12);
    for path in fixture_paths() {
        let stem = Path::new(&path).file_stem().unwrap().to_str().unwrap();
        let [model, _, expected] = stem.split('_').collect::<Vec<_>>()[..] else {
            panic!("{stem}")
        };
        let code = match expected {
            "valid" => 0,
            "invalid" => 1,
            "unknown" => 2,
            "bad-input" => 254,
            other => panic!("{other}"),
        };
        let arguments = [&path, "--model", model, "--require-evidence=false", "--json"];
        let output = check(&arguments[..4]);
        assert_eq!(output.status.code(), Some(code), "{path}: {output:?}");
        if code == 254 {
            let error = String::from_utf8(output.stderr).unwrap();
            let location =
                error.strip_prefix(&format!("{path}:")).unwrap_or_else(|| panic!("{error}"));
            assert!(location.starts_with(|digit: char| digit.is_ascii_digit()), "{error}");
            assert!(output.stdout.is_empty());
            continue;
        }
        let output = String::from_utf8(output.stdout).unwrap();
        let last = output.lines().last().unwrap();
        assert!(last.starts_with(&format!("{expected}: ")), "{path}: {last}");
        let json = check(&arguments);
        assert_eq!(json.status.code(), Some(code));
        let json: serde_json::Value = serde_json::from_slice(&json.stdout).unwrap();
        assert_eq!(json["verdict"], expected);
        assert_eq!(json["reports"][0]["words"], last);
    }
}

#[test]
fn bad_arguments_exit_254_and_help_exits_0() {
    for bad in [&[][..], &["x.edn"], &["x.edn", "--model", "heap"], &["/none.edn", "--model", "kv"]]
    {
        assert_eq!(check(bad).status.code(), Some(254), "{bad:?}");
    }
    assert_eq!(check(&["--help"]).status.code(), Some(0));
}

#[test]
fn summary_reports_worst_of_several_files() {
    let all = fixture_paths();
    let pick = |part: &str| all.iter().find(|p| p.contains(part)).unwrap().as_str();
    let good = pick("cas-register_chain_valid");
    let bad = pick("cas-register_lost-update_invalid");
    let output = check(&[good, bad, good, "--model", "cas-register"]);
    assert_eq!(output.status.code(), Some(1));
    let stdout = String::from_utf8(output.stdout).unwrap();
    let last = stdout.lines().last().unwrap();
    assert!(last.starts_with("3 histories, ") && last.contains("lost-update"), "{last}");
    assert!(stdout.contains("if they are one history, pass --merge"), "{stdout}");
}

/// Report files agree with stdout, and requesting them does not change stdout.
#[test]
fn html_and_junit_reports_match_stdout() {
    let all = fixture_paths();
    let pick = |part: &str| all.iter().find(|p| p.contains(part)).unwrap().as_str();
    let good = pick("cas-register_chain_valid");
    let bad = pick("cas-register_lost-update_invalid");
    let folder = tempfile::tempdir().unwrap();
    let path_for = |name: &str| folder.path().join(name).display().to_string();
    let page = path_for("page.html");
    let junit = path_for("junit.xml");
    let model = ["--model", "cas-register", "--junit", &junit];
    let plain = check(&[bad, "--model", "cas-register"]);
    let output = check(&[&[bad, "--html", &page], &model[..]].concat());
    assert_eq!((output.status.code(), &output.stdout), (Some(1), &plain.stdout));
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(!stdout.contains('\x1b'), "colour is for terminals");
    let html = std::fs::read_to_string(&page).unwrap();
    assert!(html.contains("<title>invalid: ") && html.contains("was stored only once"), "{stdout}");
    assert!(html.contains("\"culprits\":[0,1,2]"), "the report should highlight the violation");
    // An HTML report shows one history, whereas a JUnit report can hold several.
    let both = [good, bad];
    let rejected = check(&[&both[..], &["--html", &page], &model[..]].concat());
    assert_eq!(rejected.status.code(), Some(254));
    assert!(
        rejected.stdout.is_empty() && String::from_utf8_lossy(&rejected.stderr).contains("--html")
    );
    assert_eq!(check(&[&both[..], &model[..]].concat()).status.code(), Some(1));
    let xml = std::fs::read_to_string(&junit).unwrap();
    assert_eq!(xml.matches("<testsuite ").count(), 2, "{xml}");
    assert!(xml.starts_with("<?xml") && xml.contains("tests=\"2\" failures=\"1\""), "{xml}");
}

/// Runs `check` on `text`. Returns the exit code, and stdout followed by stderr.
fn check_text(text: &str, arguments: &str) -> (i32, String) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let path = [file.path().to_str().unwrap()];
    let output = check(&path.into_iter().chain(arguments.split(' ')).collect::<Vec<_>>());
    let report = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), report)
}

/// Formats a sequential history on one key from `(function, value)` pairs.
fn kv_history(operations: &[(&str, &str)]) -> String {
    let lines = |(f, value): &(&str, &str)| {
        let line = |kind, value| {
            format!("{{:process 0, :type :{kind}, :f :{f}, :key \"a\", :value {value}}}\n")
        };
        line("invoke", if *f == "get" { "nil" } else { value }) + &line("ok", value)
    };
    operations.iter().map(lines).collect()
}

#[test]
fn kv_model_supports_get_put_and_append() {
    let x = r#""x""#;
    let y = r#""y""#;
    let xy = r#""xy""#;
    let empty = r#""""#;
    let cases: [(&[(&str, &str)], i32); 9] = [
        (&[("get", empty), ("get", "nil"), ("put", x), ("append", y), ("get", xy)], 0),
        (&[("put", empty), ("append", y), ("get", y)], 0),
        (&[("put", x), ("append", y), ("get", x)], 1),
        (&[("append", x), ("append", y), ("append", y), ("get", xy)], 1),
        (&[("get", empty), ("get", "nil"), ("put", x), ("get", x)], 0),
        (&[("put", x), ("get", empty)], 1),
        (&[("put", empty), ("get", empty), ("put", "nil"), ("get", "nil")], 0),
        (&[("put", "7"), ("get", "7")], 0),
        (&[("append", "7"), ("get", "[7]")], 254),
    ];
    for (operations, expected) in cases {
        let (code, report) = check_text(&kv_history(operations), "--model kv");
        assert_eq!(code, expected, "{operations:?}: {report}");
    }
}

#[test]
fn real_time_levels_require_invocations() {
    let stale = "{:type :ok, :value [[:append :x 1]]}\n{:type :ok, :value [[:r :x []]]}\n";
    let (code, report) = check_text(stale, "--model list-append");
    assert!(
        code == 0
            && report.contains("only the order within a process")
            && !report.contains("strict"),
        "{report}"
    );
    let (code, report) = check_text(stale, "--model list-append --consistency strict-serializable");
    assert!(code == 2 && report.contains("needs real-time order"), "{report}");
    let (code, report) = check_text(stale, "--model append");
    assert!(code == 254 && report.contains("no start or end times"), "{report}");
    let session = "--model list-append --consistency strong-session-serializable";
    assert_eq!(check_text(&stale.replace('{', "{:process 3, "), session).0, 1);
    let cycle =
        "{:type :ok, :value [[:w :x 1] [:r :y 2]]}\n{:type :ok, :value [[:w :y 2] [:r :x 1]]}";
    let (code, report) = check_text(cycle, "--model rw-register");
    assert!(code == 1 && report.contains("G1c") && !report.contains("0 ns"), "{report}");
}

/// Formats a sequential history with one record per operation.
fn records(fields: &[&str]) -> String {
    let line = |(at, fields)| format!("{{{fields} :call {} :return {}}}\n", 2 * at, 2 * at + 1);
    fields.iter().enumerate().map(line).collect()
}

/// If an add has no result, its argument must not be mistaken for the running total. That would
/// make a correct counter appear invalid.
#[test]
fn an_add_without_a_result_has_no_sum() {
    let first = ":f :add :value 1 :result 1";
    let bare = ":f :add :value 1";
    for (last, code) in [(":f :add :value 1 :result 3", 0), (":f :add :value 1 :result 2", 1)] {
        assert_eq!(check_text(&records(&[first, bare, last]), "--model counter").0, code);
    }
}

#[test]
fn ignored_failed_reads_are_counted() {
    let text = records(&[":f :write :value 1", ":f :read :error :absent", ":f :read :err :late"]);
    let (_, report) = check_text(&text, "--model register");
    assert!(
        report.contains("ignored 2 reads that returned an error (first error: \"absent\")"),
        "{report}"
    );
}

#[test]
fn messages_omit_synthetic_times_and_other_models() {
    let session = "--model list-append --consistency strong-session-serializable";
    for (kind, seen) in [("ok", "[]"), ("fail", "[1]")] {
        let text = format!(
            "{{:process 0 :type :{kind} :value [[:append :x 1]]}}\n{{:process 0 :type :ok :value [[:r :x {seen}]]}}"
        );
        let (code, report) = check_text(&text, session);
        assert!(code == 1 && !report.contains("0 ns"), "{report}");
    }
    let x = r#""x""#;
    let (_, report) =
        check_text(&kv_history(&[("append", x), ("append", x), ("get", x)]), "--model kv");
    assert!(report.contains("led to a string that no read saw"), "{report}");
    let (_, report) = check_text(&kv_history(&[("scan", x)]), "--model kv");
    assert!(report.contains("no operation `scan`") && !report.contains("register"), "{report}");
}

#[test]
fn unsupported_bank_workload_is_identified() {
    let text = "{:process 0, :type :invoke, :f :transfer, :value {:from 1, :to 2, :amount 5}}";
    let (code, report) = check_text(text, "--model register");
    assert!(code == 254 && report.contains(":1: this is Jepsen's bank workload"), "{report}");
}

#[test]
fn html_report_has_extra_fields_process_names_and_nemesis_events() {
    let text = r#"{"process":"setup","type":"info","f":"begin","time":0,"zone":"none"}
        {"process":"ann","type":"invoke","f":"write","value":1,"time":1,"zone":"west"}
        {"process":"nemesis","type":"info","f":"n2 is leader","time":2}
        {"process":"ann","type":"ok","f":"write","value":1,"time":3,"zone":"west","tries":2}"#;
    let page = tempfile::NamedTempFile::new().unwrap();
    assert_eq!(
        check_text(
            text,
            &format!("--model register --require-evidence=false --html {}", page.path().display())
        )
        .0,
        0
    );
    let html = std::fs::read_to_string(&page).unwrap();
    for part in [r#""zone\t\"west\"\ntries\t2""#, r#":"ann"}"#, r#""name":"n2 is leader""#] {
        assert!(html.contains(part), "{part}");
    }
}
