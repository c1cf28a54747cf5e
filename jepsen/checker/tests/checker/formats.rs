//! Tests the parsing of history files in the formats that real tools produce.
//!
//! Many tests also run the checker on the result, because a parsing mistake can make an invalid
//! history appear valid.

use std::{assert_matches, io::Write};

use sixbells_checker::Verdict;
use sixbells_checker::history::follow::Follower;
use sixbells_checker::history::{Format, History, Operations, Outcome, Process, TimeField};
use sixbells_checker::model::{AppendList, HistoryModel, Keyed, Register};

use crate::verdict;

/// Parses `text` both at once and incrementally, and asserts that the results agree.
fn read(text: &str) -> Result<Operations, String> {
    let message = |error: &dyn std::error::Error| error.to_string();
    let history = History::parse("h", text, Format::Auto).map_err(|error| message(&error));
    let mut follower = Follower::new("h", Format::Auto);
    let mut followed = Vec::new();
    let pushed = text.as_bytes().chunks(7).try_for_each(|bytes| {
        followed.extend(follower.push(bytes)?);
        Ok(())
    });
    let keyed = follower.keyed();
    let names = follower.names().clone();
    let followed = pushed.and_then(|()| follower.finish()).map(|(last, skipped)| {
        followed.extend(last);
        (followed, skipped, keyed, names)
    });
    match &history {
        Ok(history) => {
            let (events, skipped, keyed, names) = followed.unwrap();
            assert_eq!(events, history.events);
            assert_eq!(skipped, history.skipped);
            assert_eq!((keyed, names), (history.keyed, history.names.clone()));
        }
        Err(error) => {
            assert_eq!(*error, followed.map(drop).map_err(|error| message(&error)).unwrap_err());
        }
    }
    history?;
    Operations::parse("h", text, Format::Auto).map_err(|error| message(&error))
}

/// A vector of events needs a second pass, for which a pipe cannot be reopened.
#[cfg(unix)]
#[test]
fn streaming_falls_back_on_a_pipe() {
    use sixbells_checker::history::stream::{StreamSource, fold};
    use std::os::fd::AsRawFd;

    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(b"[{:process 0 :type :invoke :f :read}]").unwrap();
    drop(writer);
    let path = format!("/dev/fd/{}", reader.as_raw_fd());
    let source = StreamSource::File(path.as_ref());
    let streamed = fold(source, Format::Auto, &TimeField::Unsaid, Vec::new, |all, operation| {
        all.push(operation.process);
        Ok(())
    });
    assert_eq!(streamed.unwrap().of, [0]);
}

/// Replays the saved corpus of the fuzzer in `tests/fuzz`.
#[test]
fn fuzz_corpus_is_parsed_or_rejected() {
    let corpus = include_str!("../../../../tests/fuzz/corpus/history.txt");
    let lines = corpus.lines().filter(|line| !line.starts_with('#'));
    let mut count = 0;
    for line in lines {
        let digits = line.as_bytes().chunks(2).map(|two| std::str::from_utf8(two).unwrap());
        let bytes: Vec<u8> = digits.map(|two| u8::from_str_radix(two, 16).unwrap()).collect();
        println!("{:?}", String::from_utf8_lossy(&bytes));
        let history = History::from_bytes("h", &bytes, Format::Auto);
        let operations = Operations::from_bytes("h", &bytes, Format::Auto);
        // Pairing may reject a history that parses, but never accepts one that does not.
        assert!(history.is_ok() || operations.is_err());
        count += 1;
    }
    assert!(count > 0, "the corpus is empty");
}

fn check_register(text: &str) -> Verdict {
    check_text(Register::with_cas(), text)
}

fn check_text(model: impl HistoryModel, text: &str) -> Verdict {
    verdict(model, &read(text).unwrap().operations)
}

/// Returns a history in which `process` reads a value that was never written.
fn invalid_history(process: &str) -> String {
    format!(
        r#"{{"process": 0, "type": "invoke", "f": "write", "value": 1}}
           {{"process": 0, "type": "ok", "f": "write", "value": 1}}
           {{"process": {process}, "type": "invoke", "f": "read", "value": null}}
           {{"process": {process}, "type": "ok", "f": "read", "value": 7}}"#
    )
}

#[test]
fn named_process_is_a_client() {
    for name in ["1", r#""1""#, r#""client-3""#, r#""7a1e3c1e-6d0f-4b6c-9a55-0d8a4e3b2f10""#] {
        let invalid = matches!(check_register(&invalid_history(name)), Verdict::Invalid { .. });
        assert!(invalid, "{name}");
    }
    // Jepsen writes process names as keywords.
    let text = "{:process :worker-1, :type :invoke, :f :write, :value 1}
        {:process :nemesis, :type :info, :f :kill, :value nil}
        {:process :setup, :type :info, :f :start, :value nil}
        {:process :worker-2, :type :invoke, :f :read, :value nil}
        {:process :worker-1, :type :ok, :f :write, :value 1}
        {:process :worker-2, :type :ok, :f :read, :value 7}";
    let read = read(text).unwrap();
    let processes: Vec<_> = read.operations.iter().map(|o| read.names.get(o.process)).collect();
    assert_eq!(processes, [Some("worker-1"), Some("worker-2")]);
    assert_eq!((read.skipped.nemesis_events, read.skipped.other_processes), (1, 1));
    assert_matches!(check_register(text), Verdict::Invalid { .. });
}

#[test]
fn process_names_are_distinct_from_ids_and_appear_in_errors() {
    let text = r#"{"process": "a", "type": "invoke", "f": "read"}
        {"process": 4503599627370496, "type": "invoke", "f": "read"}
        {"process": "7", "type": "invoke", "f": "read"}
        {"process": 7, "type": "ok", "f": "read"}"#;
    let history = History::parse("h", text, Format::Auto).unwrap();
    let processes: Vec<Process> = history.events.iter().map(|event| event.process).collect();
    assert_ne!(processes[0], processes[1]);
    assert_eq!(processes[2..], [Process::Client(7); 2]);
    let twice = r#"{"process": "a", "type": "invoke", "f": "read"}
{"process": "a", "type": "invoke", "f": "read"}"#;
    assert_eq!(read(twice).unwrap_err(), "h:2: process a already has an operation in flight");
}

/// A history of two registers, with the key in a separate `key` field.
const KEYED_HISTORY: &str = r#"{"process": 0, "type": "invoke", "f": "write", "key": "a", "value": 1}
{"process": 0, "type": "ok", "f": "write", "key": "a", "value": 1}
{"process": 0, "type": "invoke", "f": "write", "key": "b", "value": 2}
{"process": 0, "type": "ok", "f": "write", "value": 2}
{"process": 1, "type": "invoke", "f": "read", "key": "a", "value": null}
{"process": 1, "type": "ok", "f": "read", "value": 1}
{"process": 1, "type": "invoke", "f": "cas", "key": "b", "value": [2, 3]}
{"process": 1, "type": "ok", "f": "cas", "key": "b", "value": [2, 3]}
"#;

#[test]
fn key_field_makes_history_keyed() {
    // Convert to EDN. Commas count as whitespace, and the parser accepts strings for keywords.
    let edn = KEYED_HISTORY
        .replace("{\"", "{:")
        .replace(", \"", " :")
        .replace("\":", "")
        .replace("null", "nil");
    for text in [KEYED_HISTORY, &edn] {
        let read = read(text).unwrap();
        assert!(read.keyed, "{text}");
        assert_eq!(read.skipped.unknown_keys, 0);
        assert_eq!(read.operations[3].value.to_string(), "[\"b\" [2 3]]");
        assert_matches!(check_text(Keyed::kv(), text), Verdict::Valid { .. });
    }
    let stale = KEYED_HISTORY.replace(r#""read", "value": 1"#, r#""read", "value": 2"#);
    assert_matches!(check_text(Keyed::kv(), &stale), Verdict::Invalid { .. });
    assert!(!read(&stale.replace("key", "quay")).unwrap().keyed);
}

#[test]
fn inconsistent_keys_are_rejected() {
    let cases = [
        (
            KEYED_HISTORY.replacen(r#""key": "a", "#, "", 2),
            "h:3: process 0 has the key \"b\", but earlier operations have no key",
        ),
        (
            KEYED_HISTORY.replacen(r#""write", "key": "b""#, r#""write""#, 1),
            "h:3: process 0 has no key, but earlier operations have one",
        ),
        (
            KEYED_HISTORY.replacen(
                r#""ok", "f": "write", "key": "a""#,
                r#""ok", "f": "write", "key": "b""#,
                1,
            ),
            "h:2: process 0 invoked key \"a\" but completed key \"b\"",
        ),
    ];
    for (text, expected) in cases {
        assert_eq!(read(&text).unwrap_err(), expected);
    }
}

#[test]
fn incomplete_events_are_rejected_rather_than_skipped() {
    let cases = [
        (
            r#"{"process": 0, "type": "ok", "f": "read", "ret": 7}"#,
            "h:1: the event has no value, and `ret`",
        ),
        ("{:process 0, :type :ok, :f :read, :ret 7}", "h:1: the event has no :value, and :ret"),
        (
            r#"{"process": 0, "type": "ok", "f": "read", "got": 7}"#,
            "h:1: the event has no value, and `got`",
        ),
        (
            "{:process 0, :type :invoke, :f :write, :node :n1, :wrote 7}",
            "h:1: the event has no :value, and :wrote",
        ),
        (
            "INFO jepsen.util - 0\t:invoke\t:read\tnil\nINFO jepsen.util - 0\t:ok",
            "h:2: the event has no function",
        ),
    ];
    for (text, expected) in cases {
        let error = read(text).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }
}

/// Clamping negative timestamps to zero would make the operations concurrent and hide the stale
/// read.
#[test]
fn negative_timestamps_keep_their_order() {
    let text = "{:process 0, :type :invoke, :f :write, :value 1, :time -900}
        {:process 0, :type :ok, :f :write, :value 1, :time -800}
        {:process 1, :type :invoke, :f :read, :value nil, :time -700}
        {:process 1, :type :ok, :f :read, :value nil, :time -600}";
    assert_eq!(read(text).unwrap().skipped.early_times, 4);
    assert_matches!(check_register(text), Verdict::Invalid { .. });
}

/// Two clients' files are concatenated, and the second starts earlier. An incremental parser cannot
/// know the earliest timestamp while it reads the first file, so it must report an error.
#[test]
fn negative_timestamps_keep_order_in_concatenated_files() {
    let text = r#"{"process": 0, "type": "invoke", "f": "read", "time": -70}
        {"process": 0, "type": "ok", "f": "read", "value": null, "time": -60}
        {"process": 0, "type": "invoke", "f": "read", "time": 10}
        {"process": 0, "type": "ok", "f": "read", "value": 1, "time": 20}
        {"process": 1, "type": "invoke", "f": "write", "value": 1, "time": -90}
        {"process": 1, "type": "ok", "f": "write", "time": -80}"#;
    let check = |text: &str| {
        let operations = Operations::parse("h", text, Format::Auto).unwrap().operations;
        verdict(Register::plain(), &operations)
    };
    assert_matches!(check(text), Verdict::Invalid { .. });
    assert_matches!(check(&text.replace("-70", "-85")), Verdict::Valid { .. });
    let followed = Follower::new("h", Format::Auto).push(format!("{text}\n").as_bytes());
    assert_eq!(followed.unwrap().len(), 6);
    let mut follower = Follower::new("h", Format::Auto);
    let mut pushed = text.as_bytes().chunks(7).map(|bytes| follower.push(bytes));
    let error = pushed.find_map(Result::err).unwrap();
    assert!(error.to_string().starts_with("h:5: a negative timestamp precedes all"), "{error}");
}

/// Clojure's printer emits syntax beyond EDN, usually in ignored fields but sometimes in values.
#[test]
fn clojure_printed_edn_is_parsed() {
    let odd = r##":a #object[java.lang.Object 0x1f "x"], :b 1/3, :c #"\d}", :d #'a.b/c, :e #:x{:y 0x1F},
        :f2 123456789012345678901234567890N, :g 1.5M, :h ##Inf, :i #inst "2024-01-01", :j #_ gone '(1 2)"##;
    let event = |process, kind, f, value: &str| {
        format!(
            "^{{:line 1}} {{:process {process}, :type {kind}, :f {f}, :value {value}, {odd}}}\n"
        )
    };
    let history = |written: &str, read: &str| {
        event(0, ":invoke", ":write", written)
            + &event(0, ":ok", ":write", written)
            + &event(1, ":invoke", ":read", "nil")
            + &event(1, ":ok", ":read", read)
    };
    let large = "99999999999999999999";
    for (written, other) in [(large, "99999999999999999998"), ("1/3", "1/4"), ("31", "0x1e")] {
        assert_matches!(check_register(&history(written, written)), Verdict::Valid { .. });
        assert_matches!(
            check_register(&history(written, other)),
            Verdict::Invalid { .. },
            "{other}"
        );
    }
    assert_matches!(check_register(&history("0x1f", "31")), Verdict::Valid { .. });
    assert_matches!(check_register(&history("2/6", "1/3")), Verdict::Valid { .. });
}

/// Events may be wrapped in an EDN list or a JSON array, and may span several lines.
#[test]
fn arrays_lists_and_multiline_events_are_parsed() {
    let lines = KEYED_HISTORY.trim_end();
    let array = format!("[{}]", lines.replace('\n', ",\n"));
    let one_line = array.replace('\n', " ");
    let pretty = lines.replace(", ", ",\n  ").replace('{', "{\n  ").replace('}', "\n}");
    let expected = read(lines).unwrap();
    assert_eq!(read(&pretty).unwrap().operations, expected.operations);
    for text in [&array, &one_line, &format!("[{pretty}]\n")] {
        let history = History::parse("h", text, Format::Auto).unwrap();
        assert_eq!(history.into_operations().unwrap().operations, expected.operations, "{text}");
    }
    let event = "{:process 0, :type :invoke, :f :read, :value nil}";
    let list = History::parse("h", &format!("({event}\n)\n"), Format::Auto).unwrap();
    assert_eq!((list.events.len(), list.line(0)), (1, 1));
    let cases = [
        (
            format!("({event}"),
            "h:1: unexpected end of input: missing `)` for the bracket on line 1",
        ),
        (format!("({event}]"), "h:1: unmatched `]`"),
        (format!("({event})\n{event}"), "h:2: unexpected data after the list of events"),
        (format!("{array}\n{{}}"), "h:9: unexpected data after the array of events"),
        (array.replace("\"f\": \"cas\"", "\"f\": "), "h:7: not JSON: expected value (column 39)"),
        (pretty.replace("\"cas\"", ""), "h:41: not JSON: expected value (line 44, column 8)"),
    ];
    for (text, expected) in cases {
        let error = History::parse("h", &text, Format::Auto).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

/// A typical JSON parser would silently round large integers and drop duplicate keys.
#[test]
fn json_preserves_big_integers_and_rejects_duplicate_keys() {
    let write = |value: &str| {
        format!(r#"{{"process": 0, "type": "invoke", "f": "write", "value": {value}}}"#)
    };
    let read = |value: &str| History::parse("h", &write(value), Format::Auto);
    let value = |text: &str| read(text).unwrap().events[0].value.clone();
    for (one, other) in [
        ("99999999999999999999", "99999999999999999998"),
        ("18446744073709551615", "18446744073709551614"),
        ("[1, {\"a\": -99999999999999999999}]", "[1, {\"a\": -99999999999999999998}]"),
    ] {
        assert_eq!(value(one), value(one));
        assert_ne!(value(one), value(other));
    }
    for (twice, key) in [("1, \"value\": 2", "value"), ("{\"a\": 1, \"a\": 2}", "a")] {
        let error = read(twice).unwrap_err().to_string();
        assert!(error.contains(&format!("duplicate object key {key:?}")), "{error}");
    }
}

#[test]
fn gzip_and_utf_16_are_read_from_files_and_from_memory() {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(KEYED_HISTORY.as_bytes()).unwrap();
    let gzip = encoder.finish().unwrap();
    let utf16: Vec<u8> =
        format!("\u{feff}{KEYED_HISTORY}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let expected = read(KEYED_HISTORY).unwrap().operations;
    for bytes in [&gzip, &utf16, &KEYED_HISTORY.as_bytes().to_vec()] {
        let history = Operations::from_bytes("-", bytes, Format::Auto).unwrap();
        assert_eq!(history.operations, expected);
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        let history = History::read(file.path(), Format::Auto).unwrap();
        assert_eq!(history.into_operations().unwrap().operations, expected);
    }
    let error = Operations::from_bytes("-", &gzip[..40], Format::Auto).unwrap_err();
    assert!(error.to_string().starts_with("-: the gzip file is corrupt"), "{error}");
    let unmarked = Operations::from_bytes("-", &utf16[2..], Format::Auto).unwrap_err();
    assert!(unmarked.reason.contains("UTF-16 without a byte order mark"), "{unmarked}");
    let error = Follower::new("h", Format::Auto).push(&gzip).unwrap_err();
    assert!(error.to_string().starts_with("h: cannot check a gzip file"));
}

#[test]
fn only_errors_may_span_lines_in_history_txt() {
    let text = include_str!("../histories/register_two-line-error_valid.txt");
    let trace = text.replace("(second line)", "503 Service Unavailable\n\tat Client.write");
    assert_eq!(read(&trace).unwrap().skipped.other_lines, 2);
    for event in ["2 :invoked :read nil", "2 invoke read", "w1\t:okay\t:read", ":ok :read 1"] {
        let error = read(&text.replace("(second line)", event)).unwrap_err();
        assert!(error.starts_with("h:3: expected a process"), "{error}");
    }
    assert!(read(&format!("{text}(second line)\n")).is_err());
}

/// Jepsen writes `history.txt` alongside `history.edn`.
#[test]
fn a_history_txt_is_read() {
    let text = "0\t:invoke\t:write\t1\n0\t:ok\t:write\t1\n:nemesis\t:info\t:kill\t#object[\n\
        1\t:invoke\t:read\tnil\n2\t:invoke\t:read\tnil\n2\t:info\t:read\tnil\t:timeout\n1\t:ok\t:read\t7\n";
    assert_matches!(check_register(text), Verdict::Invalid { .. });
    assert_eq!(read(text).unwrap().operations[2].error(), Some("timeout"));
    assert!(History::parse("h", text, Format::Log).is_ok());
    // Unlike a log, this format contains only events, so a malformed line is an error.
    let error = read(&format!("{text}1 :invoked :read nil")).unwrap_err();
    assert_eq!(error, "h:8: expected a process, a :type, a function and a value");
}

/// In Elle's events, `:f` may be `:txn`, nil or absent.
#[test]
fn elle_transactions_are_parsed() {
    for f in [":f :txn, ", ":f nil, ", ""] {
        let event =
            |kind: &str, value: &str| format!("{{:process 0, :type {kind}, {f}:value {value}}}\n");
        let history = |seen: &str| {
            event(":invoke", "[[:append :x 1]]")
                + &event(":ok", "[[:append :x 1]]")
                + &event(":invoke", "[[:r :x nil]]")
                + &event(":ok", &format!("[[:r :x {seen}]]"))
        };
        assert_matches!(check_text(AppendList::new(), &history("[1]")), Verdict::Valid { .. });
        assert_matches!(check_text(AppendList::new(), &history("[]")), Verdict::Invalid { .. });
        let two = event(":invoke", "[[:append :x 1] [:r :x nil]]");
        let refused = AppendList::new().calls(&read(&two).unwrap().operations).map(drop);
        assert!(refused.unwrap_err().to_string().contains("--model list-append"));
    }
    let json = r#"{"process": 0, "type": "invoke", "value": [["w", "x", 1]]}"#;
    assert_eq!(read(json).unwrap().operations[0].f, "txn");
    let error = read("{:process 0, :type :invoke, :value [[1 2]]}").unwrap_err();
    assert_eq!(error, "h:1: the event has no :f");
}

/// Returns the concatenated files of three clients, with `numbers` in the field `name` of the six
/// events. The history is valid in line order, but the read is stale if it happened last.
fn stale_read_with_field(name: &str, numbers: [&str; 6]) -> String {
    let operations = [(0, "write", 1), (2, "read", 1), (1, "write", 2)];
    let events =
        operations.into_iter().flat_map(|operation| [("invoke", operation), ("ok", operation)]);
    let line = |((kind, (process, f, value)), number)| {
        format!(
            r#"{{"process":{process},"type":"{kind}","f":"{f}","value":{value},"{name}":{number}}}"#
        ) + "\n"
    };
    events.zip(numbers).map(line).collect()
}

/// Converts JSON that contains no arrays to EDN.
fn as_edn(json: &str) -> String {
    json.replace("{\"", "{:").replace(",\"", " :").replace("\":", " ").replace("null", "nil")
}

/// Timestamps in an unrecognized field must not be silently ignored, because falling back to line
/// order would hide the stale read.
#[test]
fn undeclared_timestamp_field_is_rejected() {
    let times = [
        ["100", "200", "500", "600", "300", "400"],
        ["0.1", "0.2", "0.5", "0.6", "0.3", "0.4"],
        // A coarse clock, on which one operation takes no time.
        ["10", "10", "50", "51", "30", "31"],
    ];
    for (name, times) in ["t", "ms", "epoch"].into_iter().zip(times) {
        for text in
            [stale_read_with_field(name, times), as_edn(&stale_read_with_field(name, times))]
        {
            let error = read(&text).unwrap_err();
            assert!(
                error.starts_with(&format!("h:5: no event has a time field, but {name}")),
                "{error}"
            );
            assert!(error.contains(&format!("`--time-field {name}`")), "{error}");
            let check_with = |field| {
                let field = TimeField::named(field);
                let read = Operations::from_bytes_with("h", text.as_bytes(), Format::Auto, &field);
                verdict(Register::plain(), &read.unwrap().operations)
            };
            assert_matches!(check_with(name), Verdict::Invalid { .. });
            assert_matches!(check_with("none"), Verdict::Valid { .. });
        }
    }
}

/// An undeclared timestamp is detected even if it is a string, is nested in a map, or has different
/// names in invocations and completions.
#[test]
fn suggested_time_field_works_for_every_timestamp_format() {
    let forms = [
        ("w", r#""w":"NOW""#, r#""w":"NOW""#),
        ("w", r#""w":"2026-01-01T10:00:NOWZ""#, r#""w":"2026-01-01T11:00:NOW+01:00""#),
        ("meta.ts", r#""meta":{"ts":NOW}"#, r#""meta":{"ts":NOW}"#),
        ("sent,back", r#""sent":NOW"#, r#""back":NOW"#),
        ("start,end", r#""start":NOW,"end":null"#, r#""start":CALL,"end":NOW"#),
    ];
    for (name, call, completion) in forms {
        let mut text = stale_read_with_field("n", ["0"; 6]);
        for now in [10, 50, 30] {
            for (form, time) in [(call, now), (completion, now + 5)] {
                let field =
                    form.replace("NOW", &time.to_string()).replace("CALL", &now.to_string());
                text = text.replacen(r#""n":0"#, &field, 1);
            }
        }
        let error = read(&text).unwrap_err();
        assert!(error.contains(&format!("`--time-field {name}`")), "{error}");
        let field = TimeField::named(name);
        let read = Operations::from_bytes_with("h", text.as_bytes(), Format::Auto, &field).unwrap();
        assert_matches!(verdict(Register::plain(), &read.operations), Verdict::Invalid { .. });
    }
}

#[test]
fn counter_and_latency_fields_are_not_timestamps() {
    for calls in [["1", "1", "1"], ["1", "2", "3"]] {
        let text = stale_read_with_field("n", [calls[0], "900", calls[1], "700", calls[2], "800"]);
        let text = ["900", "700", "800"].iter().fold(text, |text, latency| {
            text.replace(&format!("n\":{latency}"), &format!("took\":{latency}"))
        });
        assert_eq!(read(&text).unwrap().others, ["n", "took"]);
    }
}

/// A misspelt `--time-field` must not disable timestamp detection and hide the stale read.
#[test]
fn missing_time_field_is_rejected() {
    let text = stale_read_with_field("ms", ["10", "20", "50", "60", "30", "40"]);
    let field = TimeField::named("typo");
    let error =
        Operations::from_bytes_with("h", text.as_bytes(), Format::Auto, &field).unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("h:1: the event has no timestamp in `typo` (other fields: ms)"),
        "{error}"
    );
}

#[test]
fn non_timestamp_numbers_are_ignored() {
    for (what, numbers) in [
        ("a per-process event counter", ["1", "2", "1", "2", "1", "2"]),
        ("a thread ID", ["7", "7", "9", "9", "8", "8"]),
        ("consistent with line order", ["10", "20", "30", "40", "50", "60"]),
        ("decreases within a process", ["100", "200", "500", "600", "400", "300"]),
        ("not in all events", ["100", "200", "500", "600", "300", "null"]),
    ] {
        assert_eq!(read(&stale_read_with_field("n", numbers)).expect(what).others, ["n"]);
    }
    // Operation IDs, whether per process or global, are not timestamps either.
    let with_ids = |events: [(u8, &str, u8); 8]| {
        let line =
            |(process, kind, id)| format!("{{:process {process} :type :{kind} :f :x :id {id}}}\n");
        read(&events.map(line).concat())
    };
    let i = "invoke";
    let o = "ok";
    let per_process =
        [(0, i, 1), (0, o, 1), (0, i, 2), (0, o, 2), (1, i, 1), (1, o, 1), (1, i, 2), (1, o, 2)];
    let global =
        [(0, i, 1), (1, i, 2), (1, o, 2), (1, i, 3), (0, o, 1), (0, i, 4), (1, o, 3), (0, o, 4)];
    assert!(with_ids(per_process).is_ok() && with_ids(global).is_ok());
}

/// A large file is parsed in chunks. Only the last chunk shows that the field contradicts line
/// order.
#[test]
fn undeclared_timestamp_is_detected_across_chunks() {
    let line = |number: u64| {
        let process = number / 20_000;
        let kind = ["invoke", "ok"][usize::from(number % 2 == 1)];
        format!(
            "{{:process {process} :type :{kind} :f :read :value nil :t {}}}\n",
            number % 20_000 * 7
        )
    };
    let text: String = (0..20_002).map(line).collect();
    let error = Operations::parse("h", &text, Format::Auto).unwrap_err();
    assert!(error.to_string().starts_with("h:20001: no event has a time field, but t"), "{error}");
}

#[test]
fn time_may_be_a_date_or_numeric_string() {
    let json = r#"{"process":0,"type":"invoke","f":"read","time":TIME}"#;
    let edn = "{:process 0 :type :invoke :f :read :time TIME}";
    for event in [json, edn, &edn.replace("TIME", "#inst TIME")] {
        let with_time = |time: &str| read(&event.replace("TIME", &format!("{time:?}")));
        for time in ["1500000000", "1.5", "1970-01-01T00:00:01.5Z"] {
            assert_eq!(with_time(time).unwrap().operations[0].invoked, 1_500_000_000);
        }
        assert!(with_time("soon").unwrap_err().contains("neither a number nor a date"));
    }
}

#[test]
fn timestamps_may_mix_fractional_and_whole_seconds() {
    let epoch = [
        "1734900000.1",
        "1734900001",
        "1734900003",
        "1734900003.6",
        "1734900002.3",
        "1734900002.4",
    ];
    let json = stale_read_with_field("time", epoch);
    for text in [as_edn(&json), json] {
        let read = read(&text).unwrap();
        let first = &read.operations[0];
        assert_eq!(first.invoked, 1_734_900_000_100_000_000);
        assert_eq!(first.returned, Some(1_734_900_001_000_000_000));
        assert_eq!(read.skipped.unknown_keys, 0);
        assert_matches!(check_register(&text), Verdict::Invalid { .. });
    }
    let whole_first = stale_read_with_field("time", ["-1", "-0.5", "5", "6", "3", "4.5"]);
    let read_whole = Operations::parse("h", &whole_first, Format::Auto).unwrap();
    assert_eq!(read_whole.operations[1].invoked, 4_000_000_000);
    // This is not a Unix time, and overflows when read as seconds. Saturating would make all
    // timestamps equal and allow any order, so it is rejected.
    let error = read(&stale_read_with_field("time", ["173490000010.5"; 6])).unwrap_err();
    assert!(error.starts_with("h:1: time") && error.contains("too large for seconds"), "{error}");
}

#[test]
fn an_error_may_be_any_data() {
    for error in [r#"{"code":14}"#, r#"["timeout",3]"#, "true"] {
        let text = format!(
            r#"{{"process":0,"type":"invoke","f":"write","value":1}}
               {{"process":0,"type":"info","f":"write","value":1,"error":{error}}}"#
        );
        assert_eq!(read(&text).unwrap().operations[0].error(), Some(error));
    }
}

/// Parses `text` at once, for formats that cannot be parsed incrementally.
fn parse_complete(text: &str) -> Result<Operations, String> {
    Operations::parse("h", text, Format::Auto).map_err(|error| error.to_string())
}

/// A stale read, with one record per operation. The records are not in chronological order.
const RECORDS: &str = r#"{"client":"r","f":"read","value":1,"call":500,"return":600}
{"client":"w","f":"write","value":2,"call":300,"return":400}
{"client":"w","f":"write","value":1,"call":100,"return":200}
"#;

#[test]
fn operation_records_accept_field_aliases() {
    let renamed = |client, call, end| {
        RECORDS.replace("client", client).replace("call", call).replace("return", end)
    };
    for text in [
        RECORDS.to_owned(),
        as_edn(RECORDS),
        renamed("process", "start", "end"),
        renamed("client", "t0", "t1"),
        renamed("client", "start_ms", "end_ms"),
        renamed("ClientId", "Call", "Return"),
        renamed("no client", "start_time", "end_time"),
        RECORDS.replace("\"f\"", "\"type\""),
        RECORDS.replace("\"f\"", "\"status\":\"ok\",\"error\":\"\",\"timestamp\":7,\"op\""),
        RECORDS.replace("read\",\"value", "read\",\"output").replace("value", "input"),
        RECORDS.replace("00", ".5"),
        RECORDS.replace('{', "12:00 INFO {"),
        format!("[{}]", RECORDS.trim_end().replace('\n', ",").replace(',', ",\n")),
        format!(
            "{{\"process\":\"nemesis\",\"f\":\"kill\",\"time\":250}}\n{RECORDS}{{\"client\":\"w"
        ),
    ] {
        let check =
            |text: &str| verdict(Register::plain(), &parse_complete(text).expect(text).operations);
        assert_matches!(check(&text), Verdict::Invalid { .. }, "{text}");
        let earlier = text.replace("500", "350").replace("5.5", "3.7");
        assert_matches!(check(&earlier), Verdict::Valid { .. }, "{earlier}");
    }
    let keyed = parse_complete(&RECORDS.replace("\"f\"", "\"key\":\"a\",\"f\"")).unwrap();
    assert_matches!(verdict(Keyed::kv(), &keyed.operations), Verdict::Invalid { .. });
    assert_eq!(keyed.error_at(keyed.operations[0].index, "").line, 3);
    let followed = Follower::new("h", Format::Auto).push(RECORDS.as_bytes()).unwrap_err();
    assert!(followed.reason.ends_with("check the complete file"), "{followed}");
}

#[test]
fn indeterminate_record_is_info_and_client_continues() {
    for (end, outcome) in [
        (r#""return":null"#, Outcome::Info),
        (r#""return":200,"error":["timeout"]"#, Outcome::Info),
        (r#""return":200,"error":null,"err":"timeout""#, Outcome::Info),
        (r#""return":200,"exception":{}"#, Outcome::Info),
        (r#""return":200,"timeout":true"#, Outcome::Info),
        (r#""return":200,"timeout":500,"error":[],"err":"<nil>""#, Outcome::Ok),
        (r#""return":200,"type":"fail","swapped":false"#, Outcome::Fail),
        (r#""return":200,"error":"None","result":"OK""#, Outcome::Ok),
        (r#""return":200,"type":"info""#, Outcome::Info),
        (r#""return":200,"type":"fail","error":"refused""#, Outcome::Fail),
    ] {
        let read = parse_complete(&RECORDS.replace(r#""return":200"#, end)).unwrap();
        assert_eq!(read.operations[0].outcome, outcome, "{end}");
        let is_valid =
            matches!(verdict(Register::plain(), &read.operations), Verdict::Valid { .. });
        assert_eq!(is_valid, outcome == Outcome::Info, "{end}");
        assert_eq!(
            read.names.get(read.operations[1].process),
            Some(if is_valid { "w#2" } else { "w" })
        );
    }
}

#[test]
fn ambiguous_records_are_rejected() {
    for (from, to, expected) in [
        ("return", "took", "h:1: no record has a return time"),
        (r#""call":300,"#, "", "h:2: the record has no `call`"),
        (r#":400"#, r#":400,"ok":false"#, "h:2: ambiguous outcome (ok is false)"),
        (r#":400"#, r#":400,"swapped":false"#, "h:2: ambiguous outcome (swapped is false)"),
        (
            r#"return":400"#,
            r#"end_time":400"#,
            "h:2: the record has `end_time` instead of `return`",
        ),
        (r#":600"#, r#":600,"result":null"#, "h:1: the read has the value 1 and a result of null"),
        (r#"d","value":"#, r#"d","value":null,"response":"#, "h:1: the record has no value, and"),
        (r#":600"#, r#":600,"result":"ok""#, "h:1: the read has the value 1 and the result"),
        (r#":200"#, r#":200,"result":false"#, "h:3: the result of this write is false"),
        ("call", "from", "h:1: the event has no type. If it is a whole operation"),
        (r#":400"#, r#":400,"status":500"#, "h:2: status 500 is not one of ok, fail, info"),
        (r#":400"#, r#":null,"type":"ok""#, "h:2: the record has type ok, but no return time"),
        (r#"read","value"#, r#"read","got"#, "h:1: the record has no value, and `got`"),
        (r#""f""#, r#""what""#, "h:1: the record has no `f`"),
        (":400", ":250", "h:2: process w completed an operation before it invoked"),
        (
            ":300",
            ":150",
            "h:2: process w invoked an operation before its previous operation returned",
        ),
    ] {
        let error = parse_complete(&RECORDS.replace(from, to)).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }
}

/// The second client must not be counted as holding the lock.
#[test]
fn false_result_means_failed_acquire() {
    let records = r#"{"client":1,"f":"acquire","result":true,"start":1,"end":2}
{"client":2,"f":"acquire","result":false,"start":3,"end":4}"#;
    let outcomes =
        parse_complete(records).unwrap().operations.into_iter().map(|acquire| acquire.outcome);
    assert_eq!(outcomes.collect::<Vec<_>>(), [Outcome::Ok, Outcome::Fail]);
}

#[test]
fn info_event_with_start_and_end_does_not_select_record_format() {
    let events = r#"{"time":0,"type":"info","process":"setup","f":"boot","start":5,"end":9}
{"time":1,"process":0,"type":"invoke","f":"write","value":1}
{"time":2,"process":0,"type":"ok","f":"write","value":1}"#;
    assert_eq!(parse_complete(events).unwrap().operations.len(), 1);
}

#[test]
fn transactions_may_omit_invocations_or_processes() {
    let call = "{:type :invoke :value [[:r :x nil]]}\n";
    let completion = "{:type :ok :value [[:r :x [1]]]}\n";
    let spans = |text: &str| {
        let operations = parse_complete(text).unwrap().operations.into_iter();
        operations.map(|o| (o.process, o.invoked, o.returned)).collect::<Vec<_>>()
    };
    assert_eq!(spans(&completion.repeat(2)), [(0, 0, Some(0)), (1, 0, Some(0))]);
    let timed = completion.replace('}', " :process 4 :time 9}");
    assert_eq!(spans(&timed.repeat(2)), [(4, 0, Some(0)); 2]);
    assert_eq!(
        spans(&[call, completion, call, completion].concat()),
        [(0, 0, Some(1)), (1, 2, Some(3))]
    );
    // A history whose start was truncated must not be mistaken for one without invocations.
    let error = parse_complete(&[completion, call, completion].concat()).unwrap_err();
    assert_eq!(
        error,
        "h:2: this event is an invocation, but the operation on line 1 has no invocation. Either \
         the start of the history is missing, or the file mixes two formats"
    );
    let error = parse_complete(&[call, call, completion, completion].concat()).unwrap_err();
    assert!(error.starts_with("h:2: the event has no process, so each invocation must"), "{error}");
}

#[test]
fn unsupported_formats_are_identified() {
    let formats: [(&[u8], &str); 7] = [
        (br#"{"ClientId":3,"Input":{"Op":1},"Call":5,"Output":{},"Return":9}"#, "Porcupine"),
        (
            b"[\n{\n\"Input\": {\"Type\": \"range\", \"Range\": {}},\n\"Call\": 5, \"Return\": 9}]",
            "etcd",
        ),
        (br#"{"event":{"Start":"Read"},"client_id":1,"op_id":4}"#, "S2"),
        (br#"[[{"events":[],"committed":true}]]"#, "dbcop"),
        (br#"{"params":{},"data":[[]]}"#, "dbcop"),
        (b"w(1,5,0,0)\nr(1,5,1,1)\n", "IsoVista"),
        (b"JEPSEN\0\0\0\x01\xff\xfe", "history.edn"),
    ];
    for (bytes, name) in formats {
        let error = Operations::from_bytes("h", bytes, Format::Auto).unwrap_err();
        assert!(error.reason.contains("not supported") && error.reason.contains(name), "{error}");
    }
}

/// A skipped partial line is counted even if more lines follow it in the same chunk.
#[test]
fn follow_counts_truncated_line_within_chunk() {
    let call = |process| format!("{{\"process\":{process},\"type\":\"invoke\",\"f\":\"read\"}}\n");
    let text = format!("{}{{\"process\":1,\"ty{}", call(0), call(2));
    let mut follower = Follower::new("h", Format::Auto);
    assert_eq!(follower.push(text.as_bytes()).unwrap().len(), 2);
    assert_eq!(follower.finish().unwrap().1.other_lines, 1);
}

#[test]
fn aligned_tables_are_rejected_with_export_advice() {
    for table in [
        "f      value  call  return\n-----  -----  ----  ------\nwrite  1      1     2\n",
        "┌───┬───────┐\n│ f │ value │\n├───┼───────┤\n│ w │ 1     │\n└───┴───────┘\n",
    ] {
        let error = History::parse("h", table, Format::Auto).unwrap_err().to_string();
        assert!(error.starts_with("h:1: the table is aligned for display"), "{error}");
    }
}

#[test]
fn legacy_encoding_is_rejected_with_a_remedy() {
    let table = b"f;value;call;return;error\nwrite;1;1;2;Zeit\xfcberschreitung\n";
    let parsed = History::from_bytes_with("h", table, Format::Auto, &TimeField::default());
    let error = parsed.unwrap_err().to_string();
    assert!(error.starts_with("h:2: ") && error.contains("save it as \"CSV UTF-8\""), "{error}");
}

const LOG_START: &[u8] = b"12:00:00\tINFO\t[jepsen test runner] jepsen.core: Running test\n";

#[test]
fn log_needs_utf_8_only_where_the_verdict_depends_on_it() {
    let trace = b"Caused by: java.io.IOException: Datei f\xfcr das Diagramm fehlt\n";
    let log_with = |completion: &[u8]| {
        let invocation = b"INFO jepsen.util - 0\t:invoke\t:read\tnil\nINFO jepsen.util - 0\t";
        [LOG_START, trace, invocation, completion, b"\n", trace].concat()
    };
    let parse =
        |log: &[u8]| History::from_bytes_with("h", log, Format::Auto, &TimeField::default());

    for completion in [&b":ok\t:read\t1"[..], b":fail\t:read\tnil\t\"Zeit\xfcberschreitung\""] {
        let log = log_with(completion);
        assert_eq!(parse(&log).unwrap().events.len(), 2);
        assert_eq!(Follower::new("h", Format::Auto).push(&log).unwrap().len(), 2);
    }
    let error = parse(&log_with(b":ok\t:read\t\"\xfc\"")).unwrap_err().to_string();
    assert!(error.starts_with("h:4: ") && error.contains("not valid UTF-8"), "{error}");
}

#[test]
fn log_without_events_is_an_empty_history() {
    let history = History::from_bytes_with("h", LOG_START, Format::Auto, &TimeField::default());
    assert_eq!(history.unwrap().events.len(), 0);
}

#[test]
fn placeholder_return_times_are_rejected_with_a_remedy() {
    let parse = |start: &str, end: &str| {
        let record = format!(r#"{{"f":"write","value":1,"start":{start},"end":{end}}}"#);
        History::parse("h", &record, Format::Auto)
    };
    for (start, end) in [
        ("5", "0"),
        ("0", "-1"),
        ("0.5", "0.0"),
        (r#""2026-01-31T10:00:00Z""#, r#""0001-01-01T00:00:00Z""#),
    ] {
        let error = parse(start, end).unwrap_err().to_string();
        assert!(error.contains("leave the return time empty"), "{error}");
    }
    for (start, end) in [("0", "0"), ("-5", "-1")] {
        parse(start, end).unwrap();
    }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn event_beyond_the_size_limit_is_rejected_in_every_format() {
    let value = format!("[{}1]", format!("\"{}\",", "x".repeat(1 << 16)).repeat(1 << 10));
    for template in [
        r#"{"process":0,"type":"invoke","f":"write","value":VALUE}"#,
        "{\"f\":\"write\",\"call\":1,\"return\":2}\n{\"value\":VALUE}",
        "{:process 0 :type :invoke :f :write :value VALUE}",
        "INFO jepsen.util - 0 :invoke :write VALUE",
        "f;call;return;value\nwrite;1;2;VALUE",
    ] {
        let error = History::parse("h", &template.replace("VALUE", &value), Format::Auto).err();
        assert!(error.unwrap().reason.contains("the limit of 64 MiB"), "{template}");
    }
}
