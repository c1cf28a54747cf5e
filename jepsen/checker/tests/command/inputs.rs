//! End-to-end tests of histories as other tools export them.

use std::io::Write;
use std::process::{Command, Stdio};

/// Pipes `input` to `check`, and returns the exit code and everything that was printed.
fn run(input: &[u8], arguments: &str) -> (i32, String) {
    let mut child = Command::new(env!("CARGO_BIN_EXE_sixbells-checker"))
        .arg("check")
        .args(arguments.split(' '))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    let output = child.wait_with_output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), printed)
}

/// Asserts the exit code and a part of the output. `model` may be followed by other flags.
#[track_caller]
fn assert_check(input: &str, model: &str, code: i32, part: &str) -> String {
    let (actual, printed) = run(input.as_bytes(), &format!("- --model {model}"));
    assert!(actual == code && printed.contains(part), "{input}\nexit {actual}: {printed}");
    printed
}

/// A vector of events cannot be streamed, and `--github` needs a second pass for line numbers.
#[cfg(unix)]
#[test]
fn transactions_are_read_from_a_pipe() {
    let vector = b"[{:process 0 :type :invoke :f :txn :value [[:r 1 nil]]}
        {:process 0 :type :ok :f :txn :value [[:r 1 [7]]]}]";
    let (code, printed) = run(vector, "/dev/stdin --model list-append --github");
    assert!(code == 1 && printed.contains("line=1"), "{printed}");
}

#[test]
fn drain_exposes_lost_repeated_and_reordered_elements() {
    let enqueues = "0 :invoke :enqueue 1\n0 :ok :enqueue 1\n0 :invoke :enqueue 2\n0 :ok :enqueue 2";
    for (rest, code) in [
        ("1 :ok :drain [1 2]", 0),
        ("1 :ok :drain [1]", 1),
        ("1 :ok :drain [2 1]", 1),
        ("1 :ok :drain [1 2 2]", 1),
        ("1 :ok :drain 1", 254),
        // The drain took 1 before the other process took 2.
        ("2 :invoke :dequeue\n2 :ok :dequeue 2\n1 :ok :drain [1]", 0),
        ("2 :invoke :enqueue 3\n2 :ok :enqueue 3\n1 :ok :drain [1 2]", 0),
        ("2 :invoke :drain\n2 :ok :drain []\n1 :ok :drain [1]", 1),
        ("1 :info :drain\n2 :invoke :drain\n2 :ok :drain []", 0),
        ("1 :fail :drain\n2 :invoke :drain\n2 :ok :drain []", 1),
    ] {
        assert_check(&format!("{enqueues}\n1 :invoke :drain\n{rest}\n"), "queue", code, "");
    }
    let keyed =
        "0 :invoke :enqueue [:a 1]\n0 :ok :enqueue\n0 :invoke :drain [:a nil]\n0 :ok :drain";
    assert_check(&format!("{keyed} [:a [1]]"), "queue --keyed", 0, "");
    assert_check(&format!("{keyed} [:a []]"), "queue --keyed", 1, "");
}

#[test]
fn archives_are_named() {
    let tar = [&b"history.edn"[..], &[0; 246], b"ustar  \0"].concat();
    let mut tar_gz = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    tar_gz.write_all(&tar).unwrap();
    for (start, name) in [
        (&b"PK\x03\x04\xff"[..], "a zip archive"),
        (b"\xfd7zXZ\0", "with xz"),
        (b"BZh91AY&SY\xff", "with bzip2"),
        (b"\x28\xb5\x2f\xfd", "with zstd"),
        (&tar, "a tar archive"),
        (&tar_gz.finish().unwrap(), "a tar archive"),
    ] {
        let (code, printed) = run(start, "- --model register");
        assert!(code == 254 && printed.contains(name), "{printed}");
    }
}

#[test]
fn infinite_return_time_is_an_unknown_outcome() {
    let history = include_str!("../histories/register_return-at-infinity_invalid.jsonl");
    for time in ["9223372036854775807", "9223372036854776000", r#"9.223372e18,"type":"ok""#] {
        let history = history.replace("9223372036854775807", time);
        assert_check(&history, "register", 1, "write: 0 ok, 0 fail, 1 info\n");
    }
}

#[test]
fn timeout_is_a_boolean_only_if_it_holds_both_0_and_1() {
    let history = include_str!("../histories/register_timeout-as-0-and-1_valid.jsonl");
    let printed = assert_check(history, "register", 0, "write: 0 ok, 0 fail, 1 info");
    assert!(!printed.contains("unknown fields"), "{printed}");
    let setting = r#"{"client":2,"f":"read","value":2,"call":5,"return":6,"timeout":5}"#;
    assert_check(&format!("{history}{setting}"), "register", 1, "unknown fields: timeout");
    let only_ones = history.replace(r#","timeout":0"#, "");
    assert_check(&only_ones, "register", 1, "write: 1 ok");
    assert_check(&only_ones.replace("timeout", "timed_out"), "register", 0, "1 info");
}
