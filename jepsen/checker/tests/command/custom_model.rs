//! Tests `--model-command`, with shell scripts and the Python example as models.

#[path = "../../examples/priority_queue.rs"]
#[expect(dead_code, reason = "only the example's model is used")]
mod rust_twin;

use std::process::Command;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use sixbells_checker::Verdict;
use sixbells_checker::budget::Budget;
use sixbells_checker::history::{Format, Operations};
use sixbells_checker::linearizable::check_operations;

use crate::findings::{Run, check_files};

const PYTHON_MODEL: &str = include_str!("../../examples/priority_queue.py");

/// Checks sequential operations against a shell script. `cases` are the arms of a `case` statement
/// on each request, in which `states` prints a reply.
fn check_with_script(cases: &str, operations: &[Value], flags: &[&str]) -> Run {
    let script = format!(
        r#"states() {{ echo "{{\"states\":[$1]}}"; }}
        while read -r request; do case $request in
            {cases}
            *'"init"'*) echo '{{"state":0}}' ;;
            *) states ;;
        esac; done"#
    );
    let mut history = String::new();
    for (number, operation) in operations.iter().enumerate() {
        let mut record = json!({"client": "c", "call": 2 * number, "return": 2 * number + 1});
        record.as_object_mut().unwrap().extend(operation.as_object().unwrap().clone());
        history += &format!("{record}\n");
    }
    let arguments = [&["history", "--model-command", "sh 'my model'"], flags].concat();
    check_files(&[("history", &history), ("my model", &script)], &arguments)
}

#[test]
fn model_may_return_several_states() {
    let coin = r#"*'"toss"'*) states 1,2 ;;
                  *'"output":1,"state":1}') states 1 ;;
                  *'"output":2,"state":2}') states 2 ;;"#;
    let toss = || json!({"f": "toss"});
    let look = |side: u8| json!({"f": "look", "output": side});
    check_with_script(coin, &[toss(), look(2), toss(), look(1)], &[])
        .assert_verdict(0, "holds for 4 operations");
    check_with_script(coin, &[toss(), look(2), look(1)], &[])
        .assert_verdict(1, "process c called look and got 1");
    check_with_script(coin, &[look(2)], &["--initial", "2", "--require-evidence=false"])
        .assert_verdict(0, "holds");
}

#[test]
fn unknown_result_differs_from_null() {
    let cases = r#"*'"f":"Put","input":5,"state":0}') states 1 ;;
                   *'"f":"get","input":null,"output":1,"state":1}') states 1 ;;"#;
    let get = json!({"f": "get", "output": 1});
    let timed_out = json!({"f": "Put", "input": 5, "error": "timeout"});
    check_with_script(cases, &[timed_out, get.clone()], &[]).assert_verdict(0, "holds");
    let returned_null = json!({"f": "Put", "input": 5, "output": null});
    check_with_script(cases, &[returned_null, get], &[]).assert_verdict(1, "invalid");
}

#[test]
fn violation_points_out_a_model_that_rejects_unknown_outcomes() {
    let operations = [json!({"f": "add", "error": "timeout"}), json!({"f": "get", "output": 1})];
    check_with_script("", &operations, &[]).assert_verdict(1, "no state for any add whose outcome");

    let run = check_with_script(r#"*'"add"'*) states 2 ;;"#, &operations, &[]);
    run.assert_verdict(1, "called get and got 1");
    assert!(!run.output.contains("Hint"), "{}", run.output);
}

#[test]
fn get_with_an_error_may_take_effect() {
    let cases = r#"*'"get"'*|*'"state":1}') states 1 ;;"#;
    let operations = [json!({"f": "get", "error": "timeout"}), json!({"f": "is-empty"})];
    let run = check_with_script(cases, &operations, &[]);
    run.assert_verdict(0, "holds");
    assert!(!run.output.contains("ignored"), "{}", run.output);
}

#[test]
fn results_reach_the_model_unchanged() {
    for (f, output) in [("put", json!("ok")), ("write", json!(false)), ("acquire", json!(false))] {
        let cases = format!(r#"*'"input":1,"output":{output},'*) states 0 ;;"#);
        check_with_script(
            &cases,
            &[json!({"f": f, "input": 1, "output": output})],
            &["--require-evidence=false"],
        )
        .assert_verdict(0, "holds for 1 operation");
    }
}

#[test]
fn model_may_partition_the_history() {
    let claim_once = r#"*'"init"'*) echo '{"state":0,"keyed":true}' ;;
                        '{"type":"key"'*) echo "{\"key\":${request##*:}" ;;
                        *'"state":0}') states 1 ;;"#;
    let claim = |name: &str| json!({"f": "claim", "input": name});
    check_with_script(claim_once, &[claim("a"), claim("b")], &[]).assert_verdict(0, "on 2 keys");
    check_with_script(claim_once, &[claim("a"), claim("b"), claim("b")], &[])
        .assert_verdict(1, r#"key "b": "#);
}

#[test]
fn broken_model_gives_an_error_and_no_verdict() {
    let operations = [json!({"f": "a"}), json!({"f": "b"})];
    for (cases, error) in [
        (r#"*'"init"'*) exit 3 ;;"#, "ended without a reply (exit status: 3)"),
        (r#"*'"step"'*) exit 0 ;;"#, r#"The request was {"type":"step","f":"a""#),
        (r#"*'"step"'*) echo '[0]' ;;"#, r#"printed `[0]` instead of {"states""#),
        (r#"*'"step"'*) printf '\377\n' ;;"#, "not UTF-8"),
        (r#"*'"step"'*) states 0; states ;;"#, "exactly one line for each request"),
    ] {
        let run = check_with_script(cases, &operations, &["--junit", "junit"]);
        run.assert_verdict(254, error);
        assert!(!run.output.contains("valid"), "{}", run.output);
        assert!(run.file("junit").contains("the model command"));
    }

    check_with_script(r#"*'"step"'*) ;;"#, &operations, &["--timeout", "1"])
        .assert_verdict(254, "did not reply within 1 s");
    check_files(&[("history", "")], &["history", "--model-command", "./missing"])
        .assert_verdict(254, "`./missing` cannot be started");
}

/// Records a priority queue whose calls overlap and time out, and that may deliver a job twice.
fn priority_queue_history(rng: &mut SmallRng) -> String {
    let mut jobs: Vec<(u64, u64)> = Vec::new();
    let mut history = String::new();
    for id in 0..rng.random_range(4..12) {
        let point = 10 + 2 * id;
        let mut record = json!({
            "call": point - rng.random_range(0..4),
            "return": point + rng.random_range(0..4),
        });
        if rng.random_bool(0.65) {
            let job = (rng.random_range(0..3), id);
            record["f"] = json!("push");
            record["input"] = json!(job);
            record["output"] = json!(if jobs.len() == 8 { "full" } else { "stored" });
            if jobs.len() < 8 {
                jobs.push(job);
                jobs.sort_unstable();
            }
        } else {
            record["f"] = json!("pop");
            record["output"] = json!(jobs.first().map(|job| job.1));
            if !jobs.is_empty() && rng.random_bool(0.4) {
                jobs.remove(0);
            }
        }
        if rng.random_bool(0.05) {
            record["type"] = json!("info");
        }
        history += &format!("{record}\n");
    }
    history
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn python_model_agrees_with_its_rust_twin() {
    if Command::new("python3").arg("--version").output().is_err() {
        eprintln!("skipped, because python3 is not installed");
        return;
    }
    let is_long = std::env::var("SIXBELLS_LONG").is_ok_and(|long| long == "1");
    let seeds = 0..if is_long { 1000 } else { 100 };
    let histories: Vec<(String, String)> = seeds
        .map(|seed| {
            (format!("seed-{seed}"), priority_queue_history(&mut SmallRng::seed_from_u64(seed)))
        })
        .collect();

    let mut files = vec![("model.py", PYTHON_MODEL)];
    let mut arguments =
        vec!["--json", "--each", "--require-evidence=false", "--model-command", "python3 model.py"];
    for (name, history) in &histories {
        files.push((name, history));
        arguments.push(name);
    }
    let run = check_files(&files, &arguments);
    let summary: Value = serde_json::from_str(run.output.lines().next().unwrap()).unwrap();

    let mut valid = 0;
    for (index, (name, history)) in histories.iter().enumerate() {
        let Operations { operations, clock, .. } =
            Operations::parse(name, history, Format::Auto).unwrap();
        let budget = &mut Budget::new(Duration::MAX, 1 << 28).explaining_for(Duration::ZERO);
        let twin = check_operations(&mut rust_twin::model(), &operations, clock, &[], budget);
        let expected = Verdict::from(twin.unwrap()).word();
        assert_eq!(summary["reports"][index]["verdict"], expected, "{name}:\n{history}");
        valid += usize::from(expected == "valid");
    }
    let count = histories.len();
    assert!((count / 5..count * 4 / 5).contains(&valid), "{valid} of {count} are valid");
}

#[test]
fn readme_shows_the_python_model() {
    let program = &PYTHON_MODEL[PYTHON_MODEL.find("import json").unwrap()..];
    assert!(include_str!("../../README.md").contains(program));
}

/// A map in insertion order. `put` adds a key, and `oldest` returns the first one.
const ORDERED_MAP: &str = r#"*'"init"'*) echo '{"state":{"z":0}}' ;;
    *'"put"'*) key=${request#*'"input":'}; state=${request#*'"state":'}
               states "${state%??},${key%%,*}:0}" ;;
    *'"output":"a","state":{"z":0,"a"'*|*'"output":"b","state":{"z":0,"b"'*) states 0 ;;"#;

/// Puts each key during its interval, then finds that `oldest` is the oldest key.
fn check_ordered_map(puts: &[(char, u8, u8)], oldest: char, flags: &[&str]) -> Run {
    let mut operations: Vec<Value> = puts.iter().map(|(key, call, end)| json!({"client": key, "f": "put", "input": key, "call": call, "return": end})).collect();
    operations.push(json!({"f": "oldest", "output": oldest, "call": 98, "return": 99}));
    check_with_script(ORDERED_MAP, &operations, flags)
}

#[test]
fn state_keeps_the_order_of_its_keys() {
    let sequential = [('b', 1, 2), ('a', 3, 4)];
    check_ordered_map(&sequential, 'b', &[]).assert_verdict(0, "holds");
    check_ordered_map(&sequential, 'a', &[]).assert_verdict(1, r#"{"z":0,"b":0,"a":0}"#);
    for oldest in ['a', 'b'] {
        check_ordered_map(&[('b', 1, 3), ('a', 2, 4)], oldest, &[]).assert_verdict(0, "holds");
    }
}

#[test]
fn linearization_that_needs_merged_states_is_rejected() {
    // The second object reaches the state of the first, with its keys in the other order.
    let operations = [(1, "a", "b"), (2, "b", "a")].map(|(key, first, second)| {
        [
            json!({"key": key, "f": "put", "input": first}),
            json!({"key": key, "f": "put", "input": second}),
            json!({"key": key, "f": "oldest", "output": "a"}),
        ]
    });
    check_with_script(ORDERED_MAP, operations.as_flattened(), &[]).assert_verdict(1, "key 2: ");
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn violation_states_its_assumption_if_only_merging_decides() {
    let puts: Vec<_> = ('a'..='g').map(|key| (key, 1, 2)).collect();
    check_ordered_map(&puts, 'x', &["--memory", "1"])
        .assert_verdict(1, "assuming that the model does not depend on the order");
}

#[test]
fn evidence_needs_a_change_of_state() {
    let cases = r#"*'"set"'*|*'"output":1,"state":1}') states 1 ;;
                   *'"output":0,"state":0}') states 0 ;;"#;
    for (outcome, seen, code, part) in [
        ("fail", 0, 2, "no operation changed the state"),
        ("info", 0, 2, "no operation changed the state"),
        ("info", 1, 0, "holds"),
    ] {
        let operations =
            [json!({"f": "set", "type": outcome}), json!({"f": "look", "output": seen})];
        check_with_script(cases, &operations, &[]).assert_verdict(code, part);
    }
}

#[test]
fn verdict_quotes_the_reason_of_the_model() {
    let cases = r#"*'"state":0}') echo '{"states":[1],"reason":null}' ;;
                   *'"state":1}') echo '{"states":[],"reason":"sold out"}' ;;"#;
    let run = check_with_script(cases, &[json!({"f": "buy"}), json!({"f": "buy"})], &[]);
    run.assert_verdict(1, r#"in the state 1, the model says "sold out""#);
    assert!(
        run.output.contains("1. process c called buy and got null (0 ns to 1 ns) => 1"),
        "{}",
        run.output
    );
}
