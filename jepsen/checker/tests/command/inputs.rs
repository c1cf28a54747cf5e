//! End-to-end tests of histories as other tools export them.

use std::fs::{self, File};
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::UNIX_EPOCH;

use crate::findings;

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
    let printed = assert_check(
        history,
        "register --require-evidence=false",
        0,
        "write: 0 ok, 0 fail, 1 info",
    );
    assert!(!printed.contains("unknown field"), "{printed}");
    let setting = r#"{"client":2,"f":"read","value":2,"call":5,"return":6,"timeout":5}"#;
    assert_check(&format!("{history}{setting}"), "register", 1, "unknown field: timeout");
    let only_ones = history.replace(r#","timeout":0"#, "");
    let printed = assert_check(&only_ones, "register", 1, "write: 1 ok");
    let note = "`timeout` is 1 wherever it is set";
    assert!(printed.lines().last().unwrap().contains(note), "{printed}");
    let one_or_empty = "f,value,call,return,timeout\nwrite,1,1,2,1\nread,,3,4,\n";
    assert_check(one_or_empty, "register", 1, note);
    assert_check(
        &only_ones.replace("timeout", "timed_out"),
        "register --require-evidence=false",
        0,
        "1 info",
    );
}

/// A history that is valid if `READ` is replaced with 2, and has a stale read with 1.
const OPERATION_ROWS: &str = "client,f,value,call,return,timeout
1,read,,1,2,0
0,write,1,10,20,0
0,write,2,30,40,0
2,write,3,41,42,1
1,read,READ,50,60,0
";

/// Like [`OPERATION_ROWS`], but with one row per event. Only the timestamps reveal the stale read.
const EVENT_ROWS: &str = "process,type,f,value,time
0,invoke,write,1,10
0,ok,write,1,20
0,invoke,read,,50
0,ok,read,READ,60
1,invoke,write,2,30
1,ok,write,2,40
";

#[test]
fn csv_dialects_give_the_same_report() {
    for (table, read, code) in [
        (OPERATION_ROWS, "2", 0),
        (OPERATION_ROWS, "1", 1),
        (EVENT_ROWS, "2", 0),
        (EVENT_ROWS, "1", 1),
    ] {
        let csv = table.replace("READ", read);
        let expected = assert_check(&csv, "register", code, "");
        let header = csv.lines().next().unwrap();
        for dialect in [
            csv.replace(',', ";").replace('\n', "\r\n"),
            csv.replace(",,", ",\\N,").replace(',', "\t"),
            csv.replace(',', " | ").replace('\n', "\r"),
            csv.replace(",0\n", ",f\n").replace(",1\n", ",t\n").replace("write,2", "write,2.0"),
            format!("\u{feff}{}", csv.to_uppercase()),
            format!("\"{}\"", csv.trim_end().replace(',', "\",\"").replace('\n', "\"\n\"")),
            format!("Run 7, by client\n\n{}", csv.replace('\n', "\n,,,,\n\n")),
            format!("{csv}\u{feff}{header}\n"),
        ] {
            assert_check(&dialect, "register", code, expected.lines().last().unwrap());
        }
    }
}

#[test]
fn malformed_csv_is_rejected_with_line_and_cause() {
    let csv = OPERATION_ROWS.replace("READ", "1");
    for (from, to, expected) in [
        ("0,write,2,", "\r\n\n0,cas,[1,2],", ":6: the header has 6 columns, but this row has 7"),
        (",60,0", "", ":6: the header has 6 columns, but this row has 4"),
        ("40,0", "40,\"0", ":4: a quoted cell has no closing quote"),
        ("timeout", "Value", ":1: the header has two columns named `value`"),
        (",,1,", ",,1/2/2026,", ":2: call \"1/2/2026\" is neither a number nor a date"),
        ("30", "1.767E+12", ":4: call 1.767E+12 may have been rounded"),
        ("42,1", "42,WAHR", ":5: timeout WAHR is not a boolean"),
        ("42,1", "42,\"a\nb\"", ":5: timeout a\\nb is not a boolean"),
        ("timeout\n", "timeout\n-,-,-,,,\n", ":2: this row holds units"),
        ("timeout\n", "timeout\n-,-,-,ms,[ms],-\n", ":2: this row holds units"),
        ("client", "3,read,9,1,2,0\nclient", ":1: this row looks like data"),
        ("client,f,value,call,return,timeout\n", "", ":1: the input looks like CSV"),
        ("call,return", "from,to", ":2: the row has no type"),
        ("value", "v", ": the record has no value"),
    ] {
        assert_check(&csv.replace(from, to), "register", 254, expected);
    }
    assert_check("f;value;call;return\nwrite;1;900;1.500", "register", 254, "1.500 is ambiguous");
}

#[test]
fn rust_system_times_are_read() {
    let time = |nanos| format!(r#"{{"secs_since_epoch":1800000000,"nanos_since_epoch":{nanos}}}"#);
    let record = |f, value, call| {
        let (call, returned) = (time(call), time(call + 1));
        format!(r#"{{"f":"{f}","value":{value},"call":{call},"return":{returned}}}"#)
    };
    for (read, exit_code) in [(2, 0), (1, 1)] {
        let records = [record("read", read, 50), record("write", 2, 30), record("write", 1, 10)];
        assert_check(&records.join("\n"), "register", exit_code, "");
    }
}

#[test]
fn csv_cells_hold_lists_and_strings() {
    for cas in [r#"["a","2"]"#, "('a', 2)", "[a 2]"] {
        let csv = format!("Op;Value;Start Time;End Time\nwrite;a;0,5;1\ncas;{cas};2;3\nread;2;4;5");
        assert_check(&csv, "cas-register", 0, "max 500 ms");
    }
    assert_check("f,value,call,return\nwrite,007,1,2\nread,7,3,4", "register", 1, "");
    let appends = "f,key,input,output,call,return,zone\nget,k,,,0,0,x\nappend,k,a ,,1,2,x\n\
                   append,k,b,,3,4,x\nget,k,,a b,5,6,x";
    assert_check(appends, "kv", 0, "");
    let transactions = "f,value,call,return\ntxn,[[:append 1 7]],1,2\ntxn,[[:r 1 []]],3,4";
    assert_check(transactions, "list-append", 1, "");
}

#[test]
fn edn_comment_is_not_a_csv_header() {
    let edn = include_str!("../histories/queue_drain_valid.edn");
    assert_check(&format!("; process, type, f, value\n{edn}"), "queue", 0, "");
}

#[test]
fn both_remedies_for_a_time_in_the_fifth_column_work() {
    let text = include_str!("../histories/register_time-in-fifth-column_bad-input.tsv");
    assert_check(text, "register", 254, ":1: the fifth column (10) looks like a timestamp");
    assert_check(&format!("process\ttype\tf\tvalue\ttime\n{text}"), "register", 1, "");
    assert_check(text, "register --time-field none", 0, "ordered by line");
}

#[test]
fn unix_time_is_shown_relative_to_the_start() {
    let history = include_str!("../histories/register_unix-milliseconds_invalid.jsonl");
    let printed = assert_check(history, "register", 1, "250 ms");
    assert!(printed.contains("(300 ms to 320 ms)"), "{printed}");
    assert!(printed.contains("first operation, at 2025-12-29T09:20:00.100Z"), "{printed}");
    let folder = tempfile::tempdir().unwrap();
    let with_page = format!("register --html {}/page.html", folder.path().display());
    assert_check(history, &with_page, 1, &printed);
    assert_check(history, "register --time-unit ns", 1, "250 ns");
    assert_check(history, "register --time-unit s", 254, "too large for its unit");
    let transactions = "{:process 0 :type :invoke :value [[:r 1]] :time 1767000000100}
        {:process 0 :type :ok :value [[:r 1 [7]]] :time 1767000000350}\n";
    assert_check(transactions, "list-append", 1, "to 250 ms");
}

#[test]
fn time_unit_comes_from_flag_field_name_or_magnitude() {
    for (columns, times, flag, expected) in [
        ("call,return", "100,350", "", "max 250 ns"),
        ("call,return", "100,350", " --time-unit ms", "max 250 ms"),
        ("call,return", "100,100.5", " --time-unit ms", "max 500 µs"),
        ("start_us,end_us", "100,350", "", "max 250 µs"),
        ("call,return", "1767000000,1767000012", "", "max 12 s"),
        ("call,return", "1767000000000100,1767000000000350", "", "max 250 µs"),
        // A monotonic nanosecond clock, half an hour after boot.
        ("call,return", "1767000000000,1767000250000", "", "max 250 µs"),
        ("call,return", "2024-02-29 23:59:59,2024-03-01 00:00:00", "", "2024-02-29T23:59:59.000Z"),
    ] {
        let history = format!("f,value,{columns}\nwrite,1,{times}\n");
        assert_check(&history, &format!("register --require-evidence=false{flag}"), 0, expected);
    }
}

/// JavaScript prints a timestamp without a fraction as an integer, so a history has both kinds.
#[test]
fn fractional_unix_time_may_be_in_milliseconds_or_microseconds() {
    for (epoch, gap) in [("1767000000", "250 ms before"), ("1767000000000", "250 µs before")] {
        let records = format!(
            "client,f,value,call,return\n1,read,,{epoch}450.25,{epoch}500\n\
             1,write,1,{epoch}100,{epoch}200.25\n"
        );
        assert_check(&records, "register", 1, gap);
        assert_check(&records.replace("read,", "read,1"), "register", 0, "2025-12-29T09:20:00");
        let events = format!(
            r#"{{"process":0,"type":"invoke","f":"write","value":1,"time":{epoch}100}}
            {{"process":0,"type":"ok","f":"write","value":1,"time":{epoch}200.25}}
            {{"process":1,"type":"invoke","f":"read","time":{epoch}450.25}}
            {{"process":1,"type":"ok","f":"read","value":null,"time":{epoch}500}}"#
        );
        assert_check(&events, "register", 1, gap);
    }
    let mixed_units = "f,value,call,return\nwrite,1,1767000000.5,1767000000600";
    assert_check(mixed_units, "register", 254, "too large for their unit");
}

#[test]
fn pandas_and_psql_exports_are_read() {
    for (rows, model, code, part) in [
        ("write,1,10:00:00,NaT,\nread,1,10:00:01,10:00:02,", "register", 0, "1 info"),
        ("read,<NA>,1,2,<NA>\nread,nan,3,4,nan", "register", 0, "2 ok"),
        ("write,1,5e-05,0.0003,", "register --require-evidence=false", 0, "max 250 µs"),
        ("write,1,1767000000123456789,1.7670000001254568e+18,", "register", 254, "Int64"),
        ("write,1,1,2,f\nwrite,2,1,2,t\nread,,3,4,f", "register", 1, "2 ok, 0 fail, 1 info"),
        ("write,1,1,2,\nread,,3,4,\n(2 rows)", "register", 1, "2 ok"),
        ("----+----+----", "register", 254, "psql --csv"),
        ("write,1,1,2,\ncas,\"{1,2}\",3,4,\nread,2,5,6,", "cas-register", 0, "3 ok"),
        ("read,{},1,2,\nread,set(),1,2,\nadd,a,3,4,\nread,{a},5,6,", "set", 0, "4 ok"),
        ("add,1,1,2,\nadd,2,3,4,\nread,{1},5,6,", "set", 1, "3 ok"),
        // Maps are not lists, and `{}` is how Go writes an error.
        ("cas,{1 2},1,2,", "cas-register", 254, "not {1 2}"),
        ("write,1,1,2,{}\nread,,3,4,", "register --require-evidence=false", 0, "1 info"),
    ] {
        assert_check(&format!("f,value,call,return,error\n{rows}\n"), model, code, part);
    }
}

#[test]
fn messages_about_outcome_columns_are_accurate() {
    let table = |column: &str, write: &str, read: &str| {
        format!("f,value,call,return,{column}\nwrite,1,1,2,{write}\nread,,3,4,{read}\n")
    };
    for column in ["timeout", "timed_out"] {
        let printed = assert_check(
            &table(column, "True", "False"),
            "register --require-evidence=false",
            0,
            "1 info",
        );
        assert!(!printed.contains("unknown field"), "{printed}");
    }
    assert_check(&table("success", "0", "1"), "register", 254, "(success is false)");
    assert_check(&table("status", "timeout", "ok"), "register", 254, "as after a timeout");
}

#[test]
fn kind_names_the_operation_unless_another_field_does() {
    for history in [
        r#"{"Kind":"Put","Key":"a","Value":1,"Call":1,"Return":2}"#,
        r#"{"f":"put","kind":"slow","key":"a","value":1,"call":1,"return":2}"#,
        r#"{"type":"put","kind":"slow","key":"a","value":1,"call":1,"return":2}"#,
        "kind,key,value,call,return\nput,a,1,1,2\n",
    ] {
        findings::check(history, "kv --require-evidence=false")
            .assert_verdict(0, "holds for 1 operation");
    }
}

#[test]
fn initial_value_may_be_negative() {
    let history = r#"{"f":"read","value":-1,"call":1,"return":2}"#;
    findings::check(history, "register --initial -1").assert_verdict(0, "holds");
}

#[test]
fn first_record_may_exceed_the_detection_window() {
    let value = "x".repeat(1 << 20);
    for history in [
        format!(r#"{{"f":"write","value":"{value}","call":1,"return":2}}"#),
        format!(r#"{{:f :write :value "{value}" :call 1 :return 2}}"#),
    ] {
        findings::check(&history, "register --require-evidence=false")
            .assert_verdict(0, "holds for 1 operation");
    }
}

/// This does not measure time: quadratic work would make it hang.
#[test]
fn deeply_nested_objects_are_rejected() {
    let value = r#"{"a":"#.repeat(200_000) + "1" + &"}".repeat(200_000);
    let history = format!(r#"{{"process":0,"type":"invoke","f":"write","value":{value}}}"#) + "\n";
    findings::check(&history, "register").assert_verdict(254, "history:1: not JSON");
}

#[test]
fn merged_files_are_one_history_even_if_a_writer_was_killed() {
    let write = r#"{"client":0,"f":"write","value":"}","call":1,"return":2}"#;
    let read = r#"{"client":1,"f":"read","value":"}","call":3,"return":4}"#;
    let check = |first: &str, second: &str| {
        let arguments = ["a", "b", "--merge", "--model", "register", "--github", "--html", "page"];
        findings::check_files(&[("a", first), ("b", second)], &arguments)
    };

    for cut in 0..write.len() {
        let run = check(&format!("{write}\n{}", &write[..cut]), &format!("\u{feff}[{read}]"));
        run.assert_verdict(0, "holds for 2 operations");
        assert_eq!(run.output.contains("incomplete last record of a"), cut > 0, "{}", run.output);
    }

    let run = check(write, &format!("\n{}", read.replace(r#""}""#, "null")));
    run.assert_verdict(1, "process 1 read nil");
    assert!(run.output.starts_with("::error file=b,line=2,"), "{}", run.output);
    check(write, &format!("{{\"client\":\n{read}\n{read}")).assert_verdict(254, "b:1: not JSON");
}

#[test]
fn violation_points_out_a_lost_operation_record() {
    let read = r#"{"client":1,"f":"read","value":9,"call":5,"return":6}"#;
    let write = r#"{"client":0,"f":"write","value":9,"call":3,"ret"#;
    let hint = "Hint: an incomplete record was skipped";
    findings::check(&format!("{read}\n{write}"), "register").assert_verdict(1, hint);
    let arguments = ["a", "b", "--merge", "--model", "register"];
    findings::check_files(&[("a", write), ("b", read)], &arguments).assert_verdict(1, hint);

    let run = findings::check_files(&[("a", "\n"), ("b", read)], &arguments);
    run.assert_verdict(1, "never written");
    assert!(!run.output.contains(hint), "{}", run.output);
}

#[test]
fn merging_events_with_operation_records_names_the_cause() {
    let event = r#"{"time":1,"process":0,"type":"invoke","f":"write","value":1}"#;
    let record = r#"{"client":1,"f":"read","value":1,"call":5,"return":6}"#;
    let arguments = ["a", "b", "--merge", "--model", "register"];
    findings::check_files(&[("a", event), ("b", record)], &arguments)
        .assert_verdict(254, "b:1: this record is a whole operation");
}

#[test]
fn events_accept_the_field_names_of_records() {
    let steps = [("write", "1", "true"), ("write", "2", "\"ok\""), ("read", "0", "1")];
    for (header, layout) in [
        (
            "",
            r#"{"ClientId":0,"status":"invoke","op":"F","input":IN} {"ClientId":0,"status":"ok","op":"F","input":IN,"result":OUT}"#,
        ),
        (
            "",
            r#"{"process":0,"type":"invoke","f":"F","value":null,"input":IN} {"process":0,"type":"ok","f":"F","value":null,"output":OUT}"#,
        ),
        (
            "",
            "{:process 0 :type :invoke :f :F :value nil :input IN} {:process 0 :type :ok :f :F :value nil :output OUT}",
        ),
        ("client,type,f,input,output\n", "0,invoke,F,IN,\n0,ok,F,,OUT"),
    ] {
        let lines = steps.map(|(f, input, output)| {
            layout.replace('F', f).replace("IN", input).replace("OUT", output)
        });
        let run = findings::check(&format!("{header}{}\n", lines.join("\n")), "register");
        run.assert_verdict(1, "stale read: process 0 read 1");
        assert!(!run.output.contains("skipped"), "{}", run.output);
    }
}

/// Expands `put :value 1; get :value 1` into sequential records.
fn records(operations: &str) -> String {
    (0..)
        .zip(operations.split("; "))
        .map(|(time, fields)| format!("{{:call {time} :return {time} :f :{fields}}}\n"))
        .collect()
}

#[test]
fn results_of_updates_are_accepted_or_come_with_advice() {
    for (operations, model, code, part) in [
        ("acquire; release :result false; release", "mutex", 0, "holds"),
        ("acquire; release :result false; acquire", "mutex", 1, "invalid"),
        ("offer :input 1 :output true; poll :output 1", "queue", 0, "holds"),
        ("offer :input 1 :output false", "queue", 254, "set its type to `fail`"),
        ("put :input 1; put :input 2 :output 1", "register", 254, "`cas-register` or `kv`"),
        ("put :key 7 :input 2 :output 1", "kv", 254, "[previous, new]"),
    ] {
        findings::check(&records(operations), model).assert_verdict(code, part);
    }
}

#[test]
fn first_read_of_an_unwritten_value_suggests_an_initial_value() {
    let history = records("read :value 0; write :value 1; read :value 1");
    findings::check(&history, "register").assert_verdict(1, "pass --initial 0");
    findings::check(&history, "register --initial 0").assert_verdict(0, "holds");
    findings::check(&records(r#"get :key 1 :value "a""#), "kv")
        .assert_verdict(1, r#"--initial '"a"'"#);

    let run = findings::check(&records("write :value 1; read :value 0"), "register");
    assert!(!run.output.contains("--initial"), "{}", run.output);
}

#[test]
fn suggested_initial_value_makes_the_history_valid() {
    for (operations, model, initial) in [
        ("read :value 5; add :value 1; read :value 6", "counter", "5"),
        ("get :key 1 :value 5; get :key 2 :value 5", "kv", "5"),
    ] {
        let history = records(operations);
        findings::check(&history, model).assert_verdict(1, &format!("pass --initial {initial}"));
        findings::check(&history, &format!("{model} --initial {initial}"))
            .assert_verdict(0, "holds");
    }
    findings::check(&records("get :key 1 :value 5; get :key 2 :value 6"), "kv")
        .assert_verdict(1, "if the keys start with different values");
}

#[test]
fn status_in_result_does_not_replace_a_null_value() {
    for layout in [
        r#"{"process":0,"type":"TYPE","f":"read","value":null,"result":STATUS}"#,
        "{:process 0 :type :TYPE :f :read :value nil :result STATUS}",
    ] {
        for status in [r#""ok""#, r#""not found""#, "404", "true"] {
            let events = [("invoke", "0"), ("ok", status)]
                .map(|(kind, status)| layout.replace("TYPE", kind).replace("STATUS", status));
            findings::check(&events.join("\n"), "register").assert_verdict(0, "holds");
        }
    }
}

#[test]
fn violation_says_where_a_skipped_result_belongs() {
    let history = "{:process 0 :type :invoke :f :cas :value [5 6]}\n\
        {:process 0 :type :ok :f :cas :value [5 6] :result false}\n";
    findings::check(history, "cas-register")
        .assert_verdict(1, "put it in the completion's `value`");
}

fn merge(first: &str, second: &str, model: &str) -> findings::Run {
    let arguments = format!("a b --merge --github --model {model}");
    findings::check_files(&[("a", first), ("b", second)], &arguments.split(' ').collect::<Vec<_>>())
}

#[test]
fn merging_needs_timestamps_if_real_time_matters() {
    let events = |process: u8, fields: &str| {
        ["invoke", "ok"]
            .map(|kind| format!("{{:process {process} :type :{kind} {fields}}}\n"))
            .concat()
    };
    let write = events(1, ":f :write :value 1");
    merge(&events(0, ":f :read :value 1"), &write, "register")
        .assert_verdict(254, "a: --merge needs a timestamp");
    merge("", &write, "register --require-evidence=false").assert_verdict(0, "holds");
    findings::check(&write, "register --merge --require-evidence=false").assert_verdict(0, "holds");

    let read = events(0, ":f :txn :value [[:r 1 1]]");
    let write = events(1, ":f :txn :value [[:w 1 1]]");
    merge(&read, &write, "rw-register").assert_verdict(254, "needs a timestamp");
    merge(&read, &write, "rw-register --consistency serializable").assert_verdict(0, "holds");
}

#[test]
fn merging_points_out_different_clocks() {
    let record =
        |f: &str, call: u64| format!("{{:f :{f} :value 1 :call {call} :return {}}}\n", call + 10);
    let now = 1_767_190_000_000;
    merge(&record("write", now * 1_000_000), &record("read", now), "register")
        .assert_verdict(254, "in nanoseconds, but those of b are in milliseconds");

    let run = merge(&record("write", now), &record("read", now + 11), "register");
    run.assert_verdict(0, "do not overlap in time: a ends before b starts");
    assert!(run.output.starts_with("::warning"), "{}", run.output);
    let run = merge(&record("write", now), &record("read", now + 10), "register");
    assert!(run.output.starts_with("::notice"), "{}", run.output);
}

/// One element is delivered twice, which only a second enqueue can explain.
#[test]
fn file_that_is_named_twice_is_merged_once() {
    let check = |other: &str| {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        for name in ["producer", "copy"] {
            let mut file = File::create(path(name)).unwrap();
            file.write_all(b"{:f :enqueue :value 1 :call 1 :return 4}\n").unwrap();
            file.set_modified(UNIX_EPOCH).unwrap();
        }
        fs::write(path("consumer"), "{:f :dequeue :value 1 :call 2 :return 3}\n".repeat(2))
            .unwrap();
        fs::hard_link(path("producer"), path("hard-link")).unwrap();
        #[cfg(unix)]
        std::os::unix::fs::symlink("producer", path("symlink")).unwrap();
        findings::check_in(folder, &["producer", "consumer", other, "--merge", "--model", "queue"])
    };

    for alias in [
        "producer",
        "./producer",
        "hard-link",
        #[cfg(unix)]
        "symlink",
    ] {
        let run = check(alias);
        run.assert_verdict(1, "dequeue");
        assert!(run.output.starts_with("producer and 1 more file\n"), "{}", run.output);
    }
    check("copy").assert_verdict(0, "holds for 4 operations");
    check("missing").assert_verdict(254, "missing");
}

#[test]
fn merging_a_file_with_itself_needs_no_timestamps() {
    let history = findings::sequential("add 1; read 1");
    findings::check(&history, "counter --merge ./history")
        .assert_verdict(0, "holds for 2 operations");
}

/// Windows PowerShell's `>` writes UTF-16, in which a line does not end with the byte of `\n`.
#[test]
fn follow_confirms_a_violation_in_utf16() {
    let history = "\u{feff}{:process 0, :type :invoke, :f :read, :value nil}\r\n\
                   {:process 0, :type :ok, :f :read, :value 7}\r\n{:process 0, :ty";
    let file = tempfile::NamedTempFile::new().unwrap();

    for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
        let bytes: Vec<u8> = history.encode_utf16().flat_map(to_bytes).collect();
        fs::write(&file, bytes).unwrap();
        let path = file.path().display();
        let (code, printed) = run(b"", &format!("{path} --model register --follow --idle 60"));
        assert_eq!(code, 1, "{printed}");
    }
}

#[test]
fn directory_is_rejected_with_advice() {
    let (code, printed) = run(b"", ". --model register");
    assert!(code == 254 && printed.contains("name the history files in it"), "{printed}");
}

#[test]
fn set_is_rejected_where_order_matters() {
    for (model, operations, reason) in [
        (
            "list-append",
            "txn [[:append :x 2] [:append :x 1]]; txn [[:r :x #{2 1}]]",
            "list read is a set",
        ),
        ("list-append", "txn []; txn #{[:r :x []] [:append :x 1]}", "transaction is a set"),
        ("rw-register", "txn []; txn #{[:w :x 1] [:r :x 1]}", "transaction is a set"),
        ("rw-register", "txn []; txn [#{:w :y :x}]", "micro-operation is a set"),
        ("append", "append 1; txn [#{:append :y :x}]", "micro-operation is a set"),
        ("append", "append 1; read #{2 1}", "not #{1 2}"),
        ("queue", "enqueue 1; drain #{2 1}", "not #{1 2}"),
        ("cas-register", "write 2; cas #{2 1}", "not #{1 2}"),
    ] {
        let run = findings::check(&findings::sequential(operations), model);
        run.assert_verdict(254, reason);
        run.assert_verdict(254, "history:3:");
    }
}

#[test]
fn set_of_at_most_one_element_is_a_list_in_a_transaction() {
    let history =
        findings::sequential("txn [[:r :x #{}]]; txn #{[:append :x 1]}; txn [[:r :x #{1}]]");
    findings::check(&history, "list-append").assert_verdict(0, "holds");
}

#[test]
fn report_overwrites_an_earlier_report_but_no_history() {
    let check = |output| {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        fs::write(path("history"), findings::sequential("write 1; read 1")).unwrap();
        fs::copy(path("history"), path("other-history")).unwrap();
        fs::hard_link(path("history"), path("link.html")).unwrap();
        fs::write(path("report"), "<!doctype html>").unwrap();
        findings::check_in(folder, &["--model", "register", "--html", output, "history"])
    };

    check("link.html").assert_verdict(254, "refusing to overwrite");
    check("other-history").assert_verdict(254, "refusing to overwrite");
    check("report").assert_verdict(0, "holds");
}

/// Returns transactions with a stale read, which only their times reveal.
fn stale_transactions(zone: &str) -> String {
    let steps = [r#"["append",1,1]"#, r#"["r",1,[]]"#, r#"["r",1,[1]]"#];
    let record = |(n, step)| {
        let times =
            format!(r#""start":"2027-01-05 10:0{n}:00{zone}","end":"2027-01-05 10:0{n}:01{zone}""#);
        format!(r#"{{"process":{n},"type":"ok","value":[{step}],{times}}}"#) + "\n"
    };
    steps.into_iter().enumerate().map(record).collect()
}

#[test]
fn times_of_transactions_are_used_or_rejected() {
    for zone in ["Z", " UTC", " +0000 UTC"] {
        assert_check(&stale_transactions(zone), "list-append", 1, "realtime");
    }
    assert_check(&stale_transactions(" CST"), "list-append", 254, "10:00:00 CST");

    let timed = stale_transactions("Z");
    let write = r#"{"process":9,"type":"info","value":[["append",2,1]]"#;
    let never_returned = format!("{write},\"start\":\"2027-01-05T09:00Z\"}}\n{timed}");
    assert_check(&never_returned, "list-append", 1, "realtime");
    assert_check(&format!("{write}}}\n{timed}"), "list-append", 254, "add the times to every");
}

#[test]
fn malformed_time_is_quoted_in_every_format() {
    let time = "2024-02-31T00:00:00Z";
    for history in [
        format!(r#"{{"f":"write","value":1,"call":"{time}","return":"{time}"}}"#),
        format!(r#"{{"f":"write","value":1,"call":"{time}"}}"#),
        format!(r#"{{:f :write :value 1 :call "{time}" :return "{time}"}}"#),
        format!(r#"{{"process":0,"type":"invoke","f":"write","value":1,"time":"{time}"}}"#),
        format!("f,value,call,return\nwrite,1,{time},{time}\n"),
        format!("type,value,start,end\nok,[[:w 1 1]],{time},{time}\n"),
    ] {
        for model in ["register", "rw-register"] {
            assert_check(&history, model, 254, time);
        }
    }
}

/// Each client has its own replica, and the replicas never synchronize.
#[test]
fn files_of_single_clients_need_merge_or_each() {
    let file = |client: &str, value: u8| {
        let record = |fields: &str, step: u8| {
            let call = 10 * step + value;
            format!("{{{client} {fields} :call {call} :return {call}}}\n")
        };
        record(&format!(":f :txn :value [[:append 1 {value}]]"), 1)
            + &record(":f :txn :value [[:r 1 nil]] :type :info", 2)
            + &record(&format!(":f :txn :value [[:r 1 [{value}]]]"), 3)
    };
    let check = |first: &str, second: &str, options: &str| {
        let arguments = format!("a b --model {options}");
        let arguments: Vec<_> = arguments.split(' ').collect();
        findings::check_files(&[("a", first), ("b", second)], &arguments)
    };

    for model in ["append", "list-append"] {
        for [a, b] in [[file(":client 1", 1), file(":client 2", 2)], [file("", 1), file("", 2)]] {
            check(&a, &b, model)
                .assert_verdict(254, "--merge if the files are one history, or --each");
            check(&a, &b, &format!("{model} --merge")).assert_verdict(1, "invalid");
            check(&a, &b, &format!("{model} --each")).assert_verdict(0, "2 histories");
        }
        let whole = findings::sequential("txn [[:append 1 1]]; txn [[:r 1 [1]]]");
        check(&whole, &whole, model).assert_verdict(0, "2 histories");
    }
}

/// This does not measure time: quadratic work would make it hang.
#[test]
#[ignore = "slow: run by .ci/run"]
fn many_distinct_unknown_fields_are_skipped() {
    let fields = |field: fn(usize) -> String| (0..100_000).map(field).collect::<String>();
    let json = fields(|n| format!(r#","k{n}":1"#));
    let edn = fields(|n| format!(" :k{n} 1"));
    let columns = fields(|n| format!(",k{n}"));
    for (header, event) in [
        (String::new(), format!(r#"{{"process":0,"type":"TYPE","f":"write","value":1{json}}}"#)),
        (String::new(), format!("{{:process 0 :type :TYPE :f :write :value 1{edn}}}")),
        (
            format!("process,type,f,value{columns}"),
            format!("0,TYPE,write,1{}", ",1".repeat(100_000)),
        ),
    ] {
        let history = [header, event.replace("TYPE", "invoke"), event.replace("TYPE", "ok")];
        let run = findings::check(&history.join("\n"), "register --html page");
        assert!(run.output.contains("skipped 100000 unknown fields"), "{}", run.output);
    }
}

#[test]
fn duplicate_among_many_unknown_fields_is_rejected() {
    let fields: String = (0..40).map(|n| format!(r#","k{}":1"#, n % 39)).collect();
    let event = format!(r#"{{"process":0,"type":"invoke","f":"read"{fields}}}"#);
    assert_check(&event, "register", 254, "duplicate object key");
}

/// Parsing one of these values would take more than the 1 GiB that the process may have.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "slow: run by .ci/run"]
fn oversized_value_is_rejected_before_it_is_built() {
    let elements = "1,".repeat(33 << 20);
    let read = r#"{"process":0,"type":"invoke","f":"read"}"#;
    for start in ["{:f :write :call 1 :return 2 :value", &format!("{read}\n{{\"value\":")] {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, format!("{start} [{elements}1]}}\n")).unwrap();
        let output = Command::new("sh")
            .args(["-c", r#"ulimit -v 1048576 && exec "$0" check "$1" --model register"#])
            .arg(env!("CARGO_BIN_EXE_sixbells-checker"))
            .arg(file.path())
            .env("MALLOC_ARENA_MAX", "1")
            .output()
            .unwrap();
        let error = String::from_utf8_lossy_owned(output.stderr);
        assert!(output.status.code() == Some(254) && error.contains("64 MiB"), "{error}");
    }
}
