//! The smallest histories on which a shortcut or a guess could give the wrong verdict.

use crate::findings::check;

const VALID: i32 = 0;
const INVALID: i32 = 1;
const UNKNOWN: i32 = 2;
const REJECTED: i32 = 254;

/// Expands transactions that are separated by `;`, each of its own process and without times. One
/// that starts with `:fail` or `:info` has that outcome.
fn transactions(bodies: &str) -> String {
    let record = |(process, body): (usize, &str)| {
        let (outcome, body) = body.split_at(body.find('[').unwrap());
        let outcome = if outcome.trim().is_empty() { ":ok" } else { outcome };
        format!("{{:process {process} :type {outcome} :f :txn :value [{body}]}}\n")
    };
    bodies.split(';').enumerate().map(record).collect()
}

/// Expands `a 1 5 read 2; ..` into records with a client, two times, a function and a value.
fn records(operations: &str) -> String {
    let record = |operation: &str| {
        let parts: Vec<&str> = operation.trim().splitn(5, ' ').collect();
        let [client, call, end, f, rest] = parts[..] else { panic!("{operation}") };
        format!("{{:client {client} :call {call} :return {end} :f :{f} :value {rest}}}\n")
    };
    operations.split(';').map(record).collect()
}

/// Expands `put 1; get 1` into sequential records on one key.
fn on_one_key(operations: &str) -> String {
    let timed = |(index, operation): (usize, &str)| {
        format!("a {} {} {operation} :key 7", 2 * index, 2 * index + 1)
    };
    records(&operations.split("; ").enumerate().map(timed).collect::<Vec<_>>().join(";"))
}

#[test]
fn read_atomic_forbids_long_cycles_without_anti_dependencies() {
    let cycle = "[:r x 3] [:w x 1]; [:r x 1] [:w x 2]; [:r x 2] [:w x 3]";
    check(&transactions(cycle), "rw-register --consistency read-atomic")
        .assert_verdict(INVALID, "G1c");

    let dirty_write = "[:append x 1] [:append z 6] [:r z [5 6]];
        [:append y 3] [:append x 2] [:r x [1 2]];
        [:append z 5] [:append y 4] [:r y [3 4]]";
    check(&transactions(dirty_write), "list-append --consistency read-atomic")
        .assert_verdict(INVALID, "G0");
}

#[test]
fn list_read_observes_the_writers_of_all_its_elements() {
    for (history, code) in [
        ("[:append x 1] [:append y 1]; [:append x 2]; [:r x [1 2]] [:r y []]", INVALID),
        ("[:append x 1] [:append y 1]; [:append x 2] [:r x [1 2]] [:r y []]", INVALID),
        ("[:append x 1] [:append y 1]; [:append x 2] [:append z 2]; [:r z [2]] [:r y []]", VALID),
        ("[:append x nil] [:append y 1]; [:r x []] [:r y []]", VALID),
    ] {
        for level in ["read-atomic", "causal"] {
            check(&transactions(history), &format!("list-append --consistency {level}"))
                .assert_verdict(code, "");
        }
    }
}

#[test]
fn read_uncommitted_blames_exactly_the_committed_appends() {
    let forked = |one, other| {
        format!(
            "[:append p {one}] [:append q 52]; [:append p {other}] [:append q 51]; [:r p [41]]; [:r p [42]]; [:r q [51 52]]"
        )
    };
    for (history, code, part) in [
        ("[:append x 1] [:append x 2]; [:r x [1 2]]; [:r x [2 2]]", INVALID, "duplicate-elements"),
        (
            "[:append p 41] [:append q 52]; :fail [:append p 42]; [:append p 43] [:append q 51];
             [:r p [41 42 43]] [:r q [51 52]]",
            INVALID,
            "G0",
        ),
        // The first read of `p` disagrees with the second only in an aborted append.
        (
            "[:append p 41] [:append q 52]; :fail [:append p 42]; [:append p 43] [:append q 51];
             [:r p [42]]; [:r p [41 43]] [:r q [51 52]]",
            INVALID,
            "G0",
        ),
        ("[:append p 41] [:r p [42 41]]; :info [:append p 42] [:append p 43]", VALID, "holds"),
        (&forked(41, 42), UNKNOWN, "only some of the orders"),
        (&forked(42, 41), UNKNOWN, "only some of the orders"),
        (
            "[:append p 1] [:append q 1]; [:append p 2] [:append q 2];
             [:r p [1 2]] [:r q [2 1]]; [:r p [2]]",
            UNKNOWN,
            "only some of the orders",
        ),
    ] {
        check(&transactions(history), "list-append --consistency read-uncommitted")
            .assert_verdict(code, part);
    }
}

#[test]
fn too_many_forked_lists_make_read_uncommitted_unknown() {
    // Either order of `p` is a dirty write, and the other keys multiply the choices.
    let mut history = "[:append p 1] [:append q 1]; [:append p 2] [:append q 2]; [:r q [1 2]];
        [:append p 3]; [:r p [2 1]]; [:r p [3 2 1]]"
        .to_owned();
    check(&transactions(&history), "list-append --consistency read-uncommitted")
        .assert_verdict(INVALID, "G0");

    for key in 0..40 {
        history += &format!("; [:append {key} 1] [:r {key} [1]]; [:append {key} 2] [:r {key} [2]]");
    }
    check(&transactions(&history), "list-append --consistency read-uncommitted")
        .assert_verdict(UNKNOWN, "too many lists");
}

#[test]
fn unknown_read_keeps_the_order_of_its_process() {
    let history = "a 1 5 read 2; a 5 5 read nil; a 5 6 write 2; b 4 5 write 3; b 5 6 write 3";
    check(&records(history), "register --nil-unknown").assert_verdict(INVALID, "");
}

#[test]
fn overlapped_drain_keeps_its_order() {
    for (drained, second, code) in [
        ("[3]", 2, INVALID),
        ("[3 2]", 2, VALID),
        ("[2 3]", 2, VALID),
        // A repeated element needs a search.
        ("[3]", 3, INVALID),
        ("[3 3]", 3, VALID),
    ] {
        let history = format!(
            "d 1 20 drain {drained}; a 2 3 enqueue 1; a 4 5 enqueue {second}; b 4 5 enqueue 3; a 6 7 dequeue 1"
        );
        check(&records(&history), "queue").assert_verdict(code, "");
    }

    let reordered = "d 1 20 drain [2 1]; a 2 3 enqueue 1; a 4 5 enqueue 2";
    check(&records(reordered), "queue").assert_verdict(INVALID, "as part of a drain");
}

#[test]
fn any_crashed_drain_of_a_tick_may_have_taken_an_element() {
    let history = "a 1 1 enqueue 1; a 1 1 dequeue nil; a 1 nil drain nil; b 1 nil drain nil";
    check(&records(history), "queue").assert_verdict(VALID, "holds");
}

#[test]
fn stored_empty_string_is_not_a_missing_key() {
    for (history, code) in [
        (r#"put ""; get ""; get nil"#, INVALID),
        (r#"put ""; get ""; cas [nil 1]"#, INVALID),
        (r#"get ""; cas [nil 1] :result false; put """#, INVALID),
        (r#"append "a"; put ""; get nil"#, INVALID),
        (r#"get nil; put ""; get ""; append "a"; delete nil; get nil"#, VALID),
        (r#"get ""; get nil; cas [nil 1]; get 1"#, VALID),
        (r#"get ""; cas [nil ""]; get """#, VALID),
        (r#"cas [nil 1]; put ""; get ""; cas ["" 2]"#, VALID),
    ] {
        check(&on_one_key(history), "kv").assert_verdict(code, "");
    }
}

#[test]
fn record_without_a_return_time_keeps_its_place() {
    for end in [5, 6] {
        let history = format!("a 5 nil write 1 :error :reset; a 5 {end} read 1");
        check(&records(&history), "register").assert_verdict(VALID, "holds");
    }
}

#[test]
fn made_up_process_is_never_a_client() {
    for history in [
        "1 1 5 write 1; nil 5 9 read nil",
        r#""a" 1 nil read nil; "a" 2 5 write 1; "a#2" 5 9 read nil"#,
    ] {
        check(&records(history), "register").assert_verdict(VALID, "holds");
    }
}

#[test]
fn tagged_value_matches_itself() {
    let uuid = r#"#uuid "0b0e3f1c""#;
    for history in [
        format!("a 1 2 add {uuid}; a 3 4 read #{{{uuid}}}"),
        format!("a 1 2 add {uuid}; a 3 4 contains [{uuid} true]"),
        format!("a 1 2 add {uuid}; a 3 4 contains {uuid} :result [{uuid} true]"),
    ] {
        check(&records(&history), "set").assert_verdict(VALID, "holds");
    }
    check(&records(&format!("a 1 2 read {uuid}")), r#"register --initial #uuid"0b0e3f1c""#)
        .assert_verdict(VALID, "holds");
}

#[test]
fn csv_numeral_keeps_its_spelling_in_a_list() {
    for (written, expected, code) in
        [("10.50", "10.50", VALID), ("007", "007", VALID), ("1.1", "1.10", INVALID)]
    {
        let history = format!(
            "client,f,value,call,return\na,write,{written},1,2\na,cas,\"[{expected},11.25]\",3,4\n"
        );
        check(&history, "cas-register").assert_verdict(code, "");
    }
}

#[test]
fn update_may_return_ok() {
    for (history, model) in [
        ("a 1 2 add 1 :result \"ok\"; a 3 4 read [1]", "set"),
        ("a 1 2 add 1 :result \"ok\"; a 3 4 read 1", "counter"),
        ("a 1 2 add 1 :result true; a 3 4 add 1 :result 2", "counter"),
        ("a 1 2 add [7 1] :result \"ok\"; a 3 4 read [7 1]", "counter --keyed"),
    ] {
        check(&records(history), model).assert_verdict(VALID, "holds");
    }
}

#[test]
fn lock_names_in_values_get_a_hint() {
    check(&records("a 1 2 acquire x; b 3 4 acquire y"), "mutex")
        .assert_verdict(INVALID, "record them in the field `key`");
}

#[test]
fn values_that_differ_only_in_their_tags_are_rejected() {
    for (history, model) in [
        ("a 1 2 add #user 1; a 3 4 add #order 1; a 5 6 read [#user 1]", "set"),
        ("a 1 2 add 1; a 5 6 read [#order 1]", "set"),
        ("a 1 2 write #user 1; a 3 4 write #order 1; a 5 6 read #user 1", "register"),
        ("a 1 2 put #user 1 :key 7; a 3 4 cas [#order 1 2] :key 7", "kv"),
        ("a 1 2 enqueue #user 1; a 3 4 drain [#order 1]", "queue"),
        ("a 1 2 append #user 1; a 3 4 read [#order 1]", "append"),
    ] {
        check(&records(history), model).assert_verdict(REJECTED, "#order 1 differ only");
    }
    for (history, model) in [
        (r#"a 1 2 add #uuid "0b"; a 3 4 read ["0b"]"#, "set"),
        ("a 1 2 put #user 1 :key 1; a 3 4 put #order 1 :key 2; a 5 6 get #user 1 :key 1", "kv"),
        ("a 1 2 add [#user 1]; a 3 4 add [#order 1]; a 5 6 read [[#user 1] [#order 1]]", "set"),
    ] {
        check(&records(history), model).assert_verdict(VALID, "holds");
    }
}

#[test]
fn empty_string_that_was_never_stored_means_a_missing_key() {
    for update in [r#"put "" :type :fail"#, r#"cas [1 ""] :result false"#] {
        check(&on_one_key(&format!(r#"{update}; get ""; get nil"#)), "kv --require-evidence=false")
            .assert_verdict(VALID, "holds");
    }
}

#[test]
fn delete_excuses_a_refusal_only_while_the_key_is_missing() {
    for (history, code) in [
        (r#"put ""; get ""; cas ["" 1] :result false; delete nil"#, INVALID),
        (r#"put ""; get ""; delete nil; cas ["" 1] :result false"#, VALID),
        (r#"put ""; get ""; put 2; cas ["" 1] :result false; delete nil"#, VALID),
    ] {
        check(&on_one_key(history), "kv").assert_verdict(code, "");
    }
}

#[test]
fn read_of_a_missing_key_is_reported_as_nil() {
    let run = check(&on_one_key(r#"append "x"; put ""; get nil"#), "kv");
    assert!(run.output.contains("read nil"), "{}", run.output);
}

#[test]
fn unknown_outcome_never_loses_the_order_of_a_client() {
    for (history, code, part) in [
        ("a 4 5 read 1; a 5 5 read nil :error :reset; a 5 6 write 1", INVALID, ""),
        ("a 4 5 write 1; a 5 5 read nil :error :reset; a 5 6 read 1", VALID, "holds"),
        ("a 4 5 read 1; a 5 nil write 2 :error :reset; a 5 6 write 1", INVALID, ""),
        ("a 4 5 read 2; a 5 nil write 2 :error :reset; a 5 6 write 1", INVALID, ""),
        (
            "a 4 5 write 1; a 5 nil write 2 :error :reset; a 5 6 read 1; a 7 8 read 2",
            VALID,
            "holds",
        ),
        ("a 4 5 write 1; a 5 nil write 2 :error :reset; a 6 7 read 1", VALID, "holds"),
    ] {
        check(&records(history), "register").assert_verdict(code, part);
    }
}

#[test]
fn drained_nil_is_rejected() {
    check(&records("a 1 2 enqueue 1; a 3 4 drain [1 nil]"), "queue")
        .assert_verdict(REJECTED, "cannot return the element nil");
}

#[test]
fn unknown_read_is_no_evidence() {
    check(&records("a 1 2 write 1; a 3 4 read nil"), "register --nil-unknown")
        .assert_verdict(UNKNOWN, "");
}
