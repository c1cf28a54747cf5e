//! Tests deletes, refusals and versions.

use std::assert_matches;

use sixbells_checker::budget::Budget;
use sixbells_checker::history::{Format, Operations};
use sixbells_checker::linearizable::{Verdict, check_operations};
use sixbells_checker::model::Keyed;

use crate::findings::check;

/// Expands `put 1; get 1 :version 1` into sequential records on key 7.
fn records(operations: &str) -> String {
    let record = |(number, operation): (usize, &str)| {
        let (f, rest) = operation.split_once(' ').unwrap();
        let call = 10 * number;
        format!("{{:call {call} :return {} :key 7 :f :{f} :value {rest}}}\n", call + 5)
    };
    operations.split("; ").enumerate().map(record).collect()
}

/// Expands `put 1; cas [1 2] -> false` into sequential events on key 7.
fn events(operations: &str) -> String {
    let pair = |operation: &str| {
        let (f, rest) = operation.split_once(' ').unwrap();
        let (input, result) = rest.split_once(" -> ").unwrap_or((rest, rest));
        format!(
            "{{:process 0 :type :invoke :key 7 :f :{f} :value {input}}}\n\
             {{:process 0 :type :ok :f :{f} :value {result}}}\n"
        )
    };
    operations.split("; ").map(pair).collect()
}

#[test]
fn deleted_key_reads_as_missing() {
    for (operations, model, code, part) in [
        ("put 1; delete nil; get nil", "kv", 0, "holds"),
        ("put 1; delete nil; get \"\"", "kv", 0, "holds"),
        ("put 1; delete nil; get nil; get 0", "kv --initial 0", 0, "holds"),
        ("put 1; delete nil; cas [nil 2]; get 2", "kv", 0, "holds"),
        ("put 1; delete nil :type :info; get 1; get nil", "kv", 0, "holds"),
        ("append \"a\"; delete nil; append \"b\"; get \"b\"", "kv", 0, "holds"),
        ("append \"a\"; delete nil; get \"a\"", "kv", 1, "invalid"),
        ("put \"\"; delete nil; get nil; get \"\"", "kv", 1, "deleted value"),
        ("put 1; delete nil; get 1", "kv", 1, "read of a deleted value of key 7"),
        ("put 1; delete nil :type :info; get nil; get 1", "kv", 1, "deleted value"),
        ("put 1; delete nil :result false", "kv", 254, "a delete that returns false"),
    ] {
        check(&records(operations), model).assert_verdict(code, part);
    }
}

#[test]
fn put_of_null_reads_as_missing() {
    check(&records("put 1; put nil; get nil"), "kv --initial 0").assert_verdict(0, "holds");
    check(&records("put 1; put nil; get \"\""), "kv").assert_verdict(0, "holds");
}

#[test]
fn only_explicit_refusals_are_checked() {
    for (operations, code, part) in [
        ("put 1; cas [1 2] :result false; get 1", 1, "false refusal on key 7"),
        ("put 1; cas [3 2] :result false; get 1", 0, "holds for 3"),
        ("put 1; cas [3 2] :result false; get 2", 1, "never written"),
        ("put 1; cas [3 2] :result false; put 4; get 1", 1, "stale read"),
        ("put 1; put 3 :type :info; cas [1 2] :result false", 0, "holds"),
        ("put 1; get 1; put 3 :type :info; cas [1 2] :result false; get 1", 1, "false refusal"),
        ("put 1; cas [1 2] :result false :type :fail; get 1", 0, "holds"),
        ("put 1; cas [1 2] :result false :error :timeout; get 2", 0, "holds"),
        ("put 1; cas [1 2] :swapped false; get 1", 254, "ambiguous outcome"),
    ] {
        for model in ["kv", "cas-register"] {
            check(&records(operations), model).assert_verdict(code, part);
        }
    }

    let keyed_values = records("put [7 1]; cas [7 [1 2]] :result false").replace(":key 7", "");
    check(&keyed_values, "kv").assert_verdict(1, "false refusal on key 7");
    check(&records("cas [0 1] :result false"), "kv --initial 0").assert_verdict(1, "false refusal");
    check(
        &records("delete nil; cas [0 1] :result false"),
        "kv --initial 0 --require-evidence=false",
    )
    .assert_verdict(0, "holds");
}

#[test]
fn refused_put_if_absent_is_checked_if_a_missing_key_reads_as_the_empty_string() {
    let refusal = "cas [nil 2] :result false";
    for (before, code, part) in [
        ("put 1; delete nil", 1, "false refusal"),
        ("put 1; cas [1 nil]", 1, "false refusal"),
        // The key is present, although a read cannot show that.
        ("put \"\"", 0, "holds"),
        ("delete nil; put \"\"", 0, "holds"),
    ] {
        check(&records(&format!("{before}; {refusal}; get \"\"")), "kv").assert_verdict(code, part);
    }

    // The key may have been loaded with its initial value.
    check(&records(&format!("{refusal}; delete nil")), "kv --initial 0 --require-evidence=false")
        .assert_verdict(0, "holds");
}

#[test]
fn register_model_of_the_library_ignores_refusals() {
    let text = records("put 1; cas [1 2] :result false; put 1; get 1");
    let history = Operations::parse("history", &text, Format::Auto).unwrap();
    let budget = &mut Budget::new(std::time::Duration::MAX, 1 << 20);
    let verdict =
        check_operations(&mut Keyed::kv(), &history.operations, history.clock, &[], budget);
    assert_matches!(verdict, Ok(Verdict::Linearizable { .. }));
}

#[test]
fn deletes_and_refusals_can_be_followed() {
    for (operations, code, part) in [
        ("put 1; cas [1 2] -> true; cas [1 3] -> false; delete nil; get nil", 0, "followed"),
        ("put 1; cas [1 2] -> false", 1, "false refusal"),
        ("put 1; delete nil; get 1", 1, "deleted value"),
    ] {
        check(&events(operations), "kv --follow --idle 0").assert_verdict(code, part);
    }
}

#[test]
fn versions_count_the_writes_of_a_key() {
    for (operations, code, part) in [
        ("get \"\" :version 0; put 5 :version 0; put 6; get 6 :version 2", 0, "holds"),
        ("put 5; delete nil :version 1; put 6 :version 0 :new-version 1", 0, "holds"),
        ("put 5; put 6 :version 0 :result false; get 5 :version 1", 0, "holds"),
        ("put 5 :type :info; put 6; get 6 :version 2", 0, "holds"),
        ("put 5 :version 0; put 6 :version 0", 1, "lost update of key 7"),
        ("put 5; put 6 :version 1 :result false", 1, "false refusal on key 7"),
        ("put 5; get 5 :version 2", 1, "version mismatch on key 7"),
        ("put 5; put 6 :version 1 :new-version 1", 1, "version mismatch"),
        ("put 5; put 6; get 5 :version 1", 1, "stale read"),
        ("put 5; delete nil :type :info; put 6 :version 0; get nil :version 0", 1, "stale read"),
        ("put 5 :version -1", 254, "not a non-negative integer"),
        ("put 5; get 5", 254, "has no version"),
        ("cas [nil 5]", 254, "without versions, use --model kv"),
    ] {
        check(&records(operations), "versioned-kv").assert_verdict(code, part);
    }

    for (operations, code, part) in [
        ("put 5 :version 0 -> nil; put 6 :version 0 -> false; get nil -> 5 :version 1", 0, "holds"),
        ("put 5 :version 0 -> 5 :version 1", 254, "as `new_version`"),
        ("write [nil 5] -> [1 5]; cas [nil [5 6]] -> [2 [5 6]]; read nil -> [2 6]", 0, "holds"),
        ("write [nil 5] -> [1 5]; write [nil 6] -> [1 6]", 1, "version mismatch"),
    ] {
        check(&events(operations), "versioned-kv").assert_verdict(code, part);
    }
}

#[test]
fn compare_and_delete_resets_the_version() {
    for (operations, code, part) in [
        ("put 5 :version 0; cas [5 nil]; get nil :version 0; put 6 :new-version 1", 0, "holds"),
        ("put 5; cas [5 nil] :type :info; put 6 :version 0", 0, "holds"),
        ("put 5; cas [5 nil]; put 6 :new-version 3", 1, "version mismatch"),
        ("put 5 :version 0; cas [5 nil] :result false", 1, "was refused a cas from 5 to nil"),
    ] {
        check(&records(operations), "versioned-kv").assert_verdict(code, part);
    }
}

#[test]
fn many_unknown_outcomes_do_not_hide_a_wrong_version() {
    let timeouts: String = (100..140).map(|value| format!("put {value} :type :info; ")).collect();
    for (version, code, part) in [(30, 0, "holds"), (42, 1, "version mismatch")] {
        let history = records(&format!("{timeouts}put 5; get 5 :version {version}"));
        check(&history, "versioned-kv --require-evidence=false").assert_verdict(code, part);
    }
}

/// Each round has a timed-out put that is read, and timed-out updates that nothing observes. A
/// search that tracks their combinations runs out of memory.
#[test]
fn late_violation_is_found_after_many_timeouts() {
    let round = |round: u32| {
        format!(
            "delete nil; put {round}0 :type :info; get {round}0 :version 1; put {round}1 :type :info; \
             put {round}2 :version {} :type :info; delete nil :type :info; put {round}3; \
             put {round}4 :version 0 :result false; ",
            round % 6
        )
    };
    let rounds: String = (1..=30).map(round).collect();
    for (end, code, part) in [
        ("put 5 :new-version 4; get 5 :version 4", 0, "holds"),
        ("put 5 :new-version 4; get 5 :version 5", 1, "version mismatch on key 7"),
        ("put 5; get 10 :version 1", 1, "of key 7: process"),
    ] {
        check(&records(&format!("{rounds}{end}")), "versioned-kv --memory 4 --timeout 600")
            .assert_verdict(code, part);
    }
}

#[test]
fn versions_are_checked_only_on_request() {
    let history = records("put 5 :version 0; put 6 :version 0; get 6");
    let run = check(&history, "kv");
    run.assert_verdict(0, "holds");
    assert!(run.output.contains("use --model versioned-kv"), "{}", run.output);
    assert!(!check(&history, "versioned-kv").output.contains("skipped"));
}

#[test]
fn timeline_shows_deletes_refusals_and_versions() {
    let history = records("put 5 :version 0; put 6 :version 0 :result false; delete nil");
    let page = check(&history, "versioned-kv --html p.html").file("p.html");
    for text in [r#""delete""#, r#""false""#, r"version\t0", "key 7: 5 at version 1"] {
        assert!(page.contains(text), "{text}");
    }
}

#[test]
fn late_false_refusal_is_shown_with_few_operations() {
    let rounds: String = (1..300).map(|value| format!("put {value}; get {value}; ")).collect();
    let history =
        records(&format!("put 0 :type :info; {rounds}cas [299 0] :result false; get 299"));
    let run = check(&history, "kv");
    run.assert_verdict(1, "false refusal");
    run.assert_verdict(1, "was refused a cas from 299 to 0");
    assert!(!run.output.contains(" more\n"), "{}", run.output);
}

#[test]
fn refusal_with_an_error_is_checked_if_its_type_is_ok() {
    let refusal = ":type :ok :result false :error :condition-failed";
    for (update, model) in [("cas [1 2]", "kv"), ("put 2 :version 1", "versioned-kv")] {
        check(&records(&format!("put 1; {update} {refusal}")), model)
            .assert_verdict(1, "false refusal");
    }
}

#[test]
fn report_says_whether_refusals_were_checked() {
    let in_result_field = events("put 1; cas [1 2] -> [1 2] :result false");
    for (history, model, part) in [
        (records("put 1; cas [3 2] :result false"), "kv", "include 1 refusal"),
        (records("put 1; cas [1 2] :error :mismatch"), "kv", "no refusal was checked"),
        (records("put 1 :version 0 :err :version"), "versioned-kv", "no refusal was checked"),
        (records("cas [1 2] :swapped false"), "kv", "`result: false`"),
        (records("put 1 :result false"), "versioned-kv", "has a `version`"),
        (in_result_field.clone(), "kv", "`result` was not checked"),
        (in_result_field, "kv --follow --idle 0", "`result` was not checked"),
        (events("cas [1 2] -> [1 2] :swapped false"), "kv", "`swapped` was not checked"),
    ] {
        let output = check(&history, model).output;
        assert!(output.contains(part), "{output}");
    }
}

#[test]
fn value_of_a_delete_is_not_ignored() {
    for (operations, code, part) in [
        ("put 1; delete 5 :result true; get nil", 254, "compare-and-delete"),
        ("append \"a\"; delete \"b\"", 254, "compare-and-delete"),
        ("put 1; delete \"\"; delete 0; get nil", 0, "holds"),
        ("put 1; cas [1 nil]; get nil", 0, "holds"),
        ("put 1; cas [5 nil]; get nil", 1, "never written"),
        ("put 1; delete nil :result 1", 254, "omit the result"),
    ] {
        check(&records(operations), "kv").assert_verdict(code, part);
    }
}

/// The later delete explains the missing key, and no delete can bring a value back.
#[test]
fn failed_delete_is_not_blamed_after_one_that_succeeded() {
    let operations = "delete nil :type :fail; put 1; delete nil; get nil; get 1";
    let output = check(&records(operations), "kv").output;
    assert!(output.contains("invalid") && !output.contains("recorded as `fail`"), "{output}");
}

#[test]
fn recording_mistakes_get_a_hint() {
    for (operations, model, part) in [
        ("put 5 :version 1", "versioned-kv", "wrote 5 conditional on version 1"),
        ("put 5 :version 1", "versioned-kv", "`new_version` is the result"),
        ("put 5; get 5 :version 17", "versioned-kv", "store-wide revisions"),
        ("put 5; delete nil; put 6 :new-version 3", "versioned-kv", "survive deletes"),
        ("put 5 :type :fail; put 6; get 6 :version 2", "versioned-kv", "recorded as `fail`"),
        ("put 5; delete nil :type :fail; get nil", "kv", "recorded as `fail`"),
        ("put 5 :version 0 :result false; get 5 :version 1", "versioned-kv", "client retried"),
        ("put 1; cas [1 2] :result false; get 2", "kv", "client retried"),
    ] {
        check(&records(operations), model).assert_verdict(1, part);
    }

    for operations in ["put 5 :version 0; put 6 :version 0", "put 5 :version 0 :result false"] {
        let output = check(&records(operations), "versioned-kv").output;
        assert!(!output.contains("Hint"), "{output}");
    }
}

#[test]
fn read_of_a_deleted_value_lists_the_delete() {
    let output = check(&records("put 1; delete nil :type :info; get nil; get 1"), "kv").output;
    assert!(output.contains("related: process 1 deleted the key"), "{output}");
}

#[test]
fn versions_may_be_numeric_strings() {
    check(&records(r#"put 5 :version "0"; get 5 :version "1""#), "versioned-kv")
        .assert_verdict(0, "holds");
}

#[test]
fn unsupported_notation_is_rejected_with_its_remedy() {
    let pairs = events("write [nil 5] -> [1 5]");
    for (history, model, part) in [
        (records("put [7 8]"), "kv", "record a list as a string"),
        (records("put 5 :version 0 :result false"), "kv", "--model versioned-kv"),
        (pairs.clone(), "cas-register", "--model versioned-kv"),
        (pairs.replace(":key 7", ""), "versioned-kv", "[key [version value]]"),
        (records("get 5 :version \"9b2c\""), "versioned-kv", "ETag"),
        (records("cas [5 2] :result 0"), "kv", "false for a refusal"),
        (records("put 5 :version 0 :result :ErrVersion"), "versioned-kv", "false for a refusal"),
    ] {
        check(&history, model).assert_verdict(254, part);
    }
}

#[test]
fn unknown_verdict_names_the_undecided_keys_and_the_option_to_raise() {
    let one_key = records("put 1 :type :info; put 2; put 1; cas [2 3] :result false; get 1");
    let history: String =
        (1..=7).map(|key| one_key.replace(":key 7", &format!(":key {key}"))).collect();
    let run = check(&history, "kv --memory 0");
    run.assert_verdict(2, "0 MiB at key 1 (5 operations, 1 with an unknown outcome), at key 2 (");
    run.assert_verdict(2, "and at 2 more keys; try fewer clients");
    run.assert_verdict(2, "--memory raises the limit");

    let history = records(&["put 1; put 2; cas [1 3] :result false"; 50].join("; "));
    check(&history, "kv --timeout 0").assert_verdict(2, "--timeout raises the limit");
}

/// The two writes are concurrent, so only the versions show that `x` is the older value.
#[test]
fn read_of_an_old_version_is_a_stale_read_and_shows_both_writers() {
    let history = |last_version: u64| {
        format!(
            r#"{{:call 10 :return 65 :key 7 :f :put :value "x" :new-version 1}}
               {{:call 30 :return 99 :key 7 :f :put :value "y" :new-version 2}}
               {{:call 50 :return 60 :key 7 :f :get :value "y" :version 2}}
               {{:call 70 :return 80 :key 7 :f :get :value "x" :version {last_version}}}
            "#
        )
    };
    let timed_out_delete = "{:call 1 :return 2 :key 7 :f :delete :type :info}";
    for (extra, reason) in [("", "not deleted in between"), (timed_out_delete, "no order of")] {
        let run = check(&(history(1) + extra), "versioned-kv --html p.html");
        run.assert_verdict(1, "stale read of key 7");
        run.assert_verdict(1, reason);

        let page = run.file("p.html");
        let culprits = page.split_once(r#""culprits":["#).unwrap().1.split_once(']').unwrap().0;
        assert_eq!(culprits.split(',').count(), 4, "{}", run.output);
        assert!(run.output.contains(r#"wrote "y""#) && !run.output.contains("related"));
    }

    check(&history(3), "versioned-kv").assert_verdict(1, "version mismatch");
}

#[test]
fn refusal_between_two_sightings_of_a_state_needs_no_search() {
    // Without memory, a search ends as unknown.
    for (operations, model, code) in [
        ("put 1; cas [1 2] :result false; get 1", "kv", 1),
        ("put 1 :type :info; get 1; cas [1 2] :result false; cas [1 3]", "kv", 1),
        ("put 1 :version 0; put 2 :version 1 :result false; get 1 :version 1", "versioned-kv", 1),
        // In each of these, the state may have changed and come back.
        ("put 1; put 1 :type :info; cas [1 2] :result false; get 1", "kv", 2),
        ("put 0; cas [0 2] :result false; get 0", "kv --initial 0", 2),
        (
            "put 1 :new_version 1; delete nil :type :info; put 2 :version 1 :result false; get 1 :version 1",
            "versioned-kv",
            2,
        ),
        // This refusal has a second condition.
        ("put 1; cas [1 2] :version 5 :result false; get 1", "versioned-kv", 2),
    ] {
        let part = if code == 1 { "false refusal on key 7" } else { "memory" };
        check(&records(operations), &format!("{model} --memory 0")).assert_verdict(code, part);
    }
}

#[test]
fn cas_may_be_written_as_key_from_to() {
    for options in ["kv", "cas-register --keyed", "kv --follow --idle 0"] {
        for (seen, code, part) in [(2, 0, "holds for 3"), (1, 1, "cas from 1 to 2")] {
            let operations = format!("write [7 1]; cas [7 1 2]; read [7 {seen}]");
            check(&crate::findings::sequential(&operations), options).assert_verdict(code, part);
        }
    }
}
