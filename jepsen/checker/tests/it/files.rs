//! History files as people have them.
//!
//! One story for each kind of file: what is read, and what a wrong history looks like afterwards.

use std::io::Write;

use sixbells_checker::Verdict;
use sixbells_checker::history::follow::Follower;
use sixbells_checker::history::{Format, History, Operations, Process};
use sixbells_checker::model::{AppendList, HistoryModel, Keyed, Register};

use crate::verdict;

/// Reads a text in all ways, which have to agree.
fn read(text: &str) -> Result<Operations, String> {
    let words = |error: &dyn std::error::Error| error.to_string();
    let history = History::parse("h", text, Format::Auto).map_err(|error| words(&error));
    let mut follower = Follower::new("h", Format::Auto);
    let mut followed = Vec::new();
    let pushed = text.as_bytes().chunks(7).try_for_each(|bytes| {
        followed.extend(follower.push(bytes)?);
        Ok(())
    });
    let (keyed, names) = (follower.keyed(), follower.names().clone());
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
            assert_eq!(*error, followed.map(drop).map_err(|error| words(&error)).unwrap_err());
        }
    }
    history?;
    Operations::parse("h", text, Format::Auto).map_err(|error| words(&error))
}

/// What a fuzzer made up and was kept. `tests/fuzz` searches for more.
#[test]
fn every_input_that_was_kept_is_read_or_refused() {
    let kept = include_str!("../../../../tests/fuzz/corpus/history.txt");
    let lines = kept.lines().filter(|line| !line.starts_with('#'));
    let mut count = 0;
    for line in lines {
        let digits = line.as_bytes().chunks(2).map(|two| std::str::from_utf8(two).unwrap());
        let bytes: Vec<u8> = digits.map(|two| u8::from_str_radix(two, 16).unwrap()).collect();
        println!("{:?}", String::from_utf8_lossy(&bytes));
        let history = History::from_bytes("h", &bytes, Format::Auto);
        let operations = Operations::from_bytes("h", &bytes, Format::Auto);
        // Pairing the events may find more faults than reading them did.
        assert!(history.is_ok() || operations.is_err());
        count += 1;
    }
    assert!(count > 0, "the corpus is empty");
}

fn register(text: &str) -> Verdict {
    judged(Register::with_cas(), text)
}

fn judged(model: impl HistoryModel, text: &str) -> Verdict {
    verdict(model, &read(text).unwrap().operations)
}

/// A stale read, with a process of this name.
fn stale(process: &str) -> String {
    format!(
        r#"{{"process": 0, "type": "invoke", "f": "write", "value": 1}}
           {{"process": 0, "type": "ok", "f": "write", "value": 1}}
           {{"process": {process}, "type": "invoke", "f": "read", "value": null}}
           {{"process": {process}, "type": "ok", "f": "read", "value": 7}}"#
    )
}

#[test]
fn a_process_with_a_name_is_a_client() {
    for name in ["1", r#""1""#, r#""client-3""#, r#""7a1e3c1e-6d0f-4b6c-9a55-0d8a4e3b2f10""#] {
        let invalid = matches!(register(&stale(name)), Verdict::Invalid { .. });
        assert!(invalid, "{name}");
    }
    // Jepsen's own, as keywords.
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
    assert!(matches!(register(text), Verdict::Invalid { .. }));
}

#[test]
fn a_name_is_no_number_and_errors_say_it() {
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
    assert_eq!(read(twice).unwrap_err(), "h:2: process a has an operation in flight already");
}

/// A client that writes and reads two registers, and says which in a field of its own.
const KEYS: &str = r#"{"process": 0, "type": "invoke", "f": "write", "key": "a", "value": 1}
{"process": 0, "type": "ok", "f": "write", "key": "a", "value": 1}
{"process": 0, "type": "invoke", "f": "write", "key": "b", "value": 2}
{"process": 0, "type": "ok", "f": "write", "value": 2}
{"process": 1, "type": "invoke", "f": "read", "key": "a", "value": null}
{"process": 1, "type": "ok", "f": "read", "value": 1}
{"process": 1, "type": "invoke", "f": "cas", "key": "b", "value": [2, 3]}
{"process": 1, "type": "ok", "f": "cas", "key": "b", "value": [2, 3]}
"#;

#[test]
fn a_key_in_a_field_of_its_own_is_a_key() {
    // EDN takes commas for blanks, and names in quotes for keywords.
    let edn =
        KEYS.replace("{\"", "{:").replace(", \"", " :").replace("\":", "").replace("null", "nil");
    for text in [KEYS, &edn] {
        let read = read(text).unwrap();
        assert!(read.keyed, "{text}");
        assert_eq!(read.skipped.unknown_keys, 0);
        assert_eq!(read.operations[3].value.to_string(), "[\"b\" [2 3]]");
        assert!(matches!(judged(Keyed::kv(), text), Verdict::Valid { .. }));
    }
    let stale = KEYS.replace(r#""read", "value": 1"#, r#""read", "value": 2"#);
    assert!(matches!(judged(Keyed::kv(), &stale), Verdict::Invalid { .. }));
    assert!(!read(&stale.replace("key", "quay")).unwrap().keyed);
}

#[test]
fn keys_that_only_some_have_are_refused() {
    let cases = [
        (
            KEYS.replacen(r#""key": "a", "#, "", 2),
            "h:3: process 0 has the key \"b\", but operations before it have no key",
        ),
        (
            KEYS.replacen(r#""write", "key": "b""#, r#""write""#, 1),
            "h:3: process 0 has no key, but operations before it have one",
        ),
        (
            KEYS.replacen(
                r#""ok", "f": "write", "key": "a""#,
                r#""ok", "f": "write", "key": "b""#,
                1,
            ),
            "h:2: process 0 invoked key \"a\" and completes key \"b\"",
        ),
    ];
    for (text, expected) in cases {
        assert_eq!(read(&text).unwrap_err(), expected);
    }
}

#[test]
fn what_would_be_skipped_and_make_a_wrong_history_valid_is_an_error() {
    let cases = [
        (
            r#"{"process": 0, "type": "ok", "f": "read", "output": 7}"#,
            "h:1: the event has no value, but output",
        ),
        (
            "{:process 0, :type :ok, :f :read, :output 7}",
            "h:1: the event has no :value, but :output",
        ),
        (
            r#"{"process": 0, "type": "ok", "f": "read", "got": 7}"#,
            "h:1: the event has no value, but got",
        ),
        (
            "{:process 0, :type :invoke, :f :write, :node :n1, :wrote 7}",
            "h:1: the event has no :value, but :wrote",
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

/// All of it happens before time 0, and still one thing after the other.
#[test]
fn a_history_that_begins_before_time_0_keeps_its_order() {
    let text = "{:process 0, :type :invoke, :f :write, :value 1, :time -900}
        {:process 0, :type :ok, :f :write, :value 1, :time -800}
        {:process 1, :type :invoke, :f :read, :value nil, :time -700}
        {:process 1, :type :ok, :f :read, :value nil, :time -600}";
    assert_eq!(read(text).unwrap().skipped.early_times, 4);
    assert!(matches!(register(text), Verdict::Invalid { .. }));
}

/// Two clients' files, one after the other. The second begins before the first, so a follower that reads them in pieces cannot
/// know the earliest time while it reads the first.
#[test]
fn times_before_0_keep_their_order_in_files_that_were_joined() {
    let text = r#"{"process": 0, "type": "invoke", "f": "read", "time": -70}
        {"process": 0, "type": "ok", "f": "read", "value": null, "time": -60}
        {"process": 0, "type": "invoke", "f": "read", "time": 10}
        {"process": 0, "type": "ok", "f": "read", "value": 1, "time": 20}
        {"process": 1, "type": "invoke", "f": "write", "value": 1, "time": -90}
        {"process": 1, "type": "ok", "f": "write", "time": -80}"#;
    let judged = |text: &str| {
        let operations = Operations::parse("h", text, Format::Auto).unwrap().operations;
        verdict(Register::plain(), &operations)
    };
    assert!(matches!(judged(text), Verdict::Invalid { .. }));
    assert!(matches!(judged(&text.replace("-70", "-85")), Verdict::Valid { .. }));
    let followed = Follower::new("h", Format::Auto).push(format!("{text}\n").as_bytes());
    assert_eq!(followed.unwrap().len(), 6);
    let mut follower = Follower::new("h", Format::Auto);
    let mut pushed = text.as_bytes().chunks(7).map(|bytes| follower.push(bytes));
    let error = pushed.find_map(Result::err).unwrap();
    assert!(error.to_string().starts_with("h:5: a negative time, earlier than all"), "{error}");
}

/// What Clojure prints stands in fields that mean nothing here, and sometimes in values.
#[test]
fn edn_as_clojure_prints_it_is_read() {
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
        assert!(matches!(register(&history(written, written)), Verdict::Valid { .. }));
        assert!(matches!(register(&history(written, other)), Verdict::Invalid { .. }), "{other}");
    }
    assert!(matches!(register(&history("0x1f", "31")), Verdict::Valid { .. }));
    assert!(matches!(register(&history("2/6", "1/3")), Verdict::Valid { .. }));
}

/// Events as one list, as one array, and over many lines.
#[test]
fn a_history_in_one_piece_is_read_like_lines() {
    let lines = KEYS.trim_end();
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
        (format!("({event}"), "h:1: the text ends before the `)` that closes line 1"),
        (format!("({event}]"), "h:1: `]` closes nothing"),
        (format!("({event})\n{event}"), "h:2: something follows the list of events"),
        (format!("{array}\n{{}}"), "h:9: something follows the array of events"),
        (array.replace("\"f\": \"cas\"", "\"f\": "), "h:7: not JSON: expected value (column 39)"),
        (pretty.replace("\"cas\"", ""), "h:41: not JSON: expected value (line 44, column 8)"),
    ];
    for (text, expected) in cases {
        let error = History::parse("h", &text, Format::Auto).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

/// No field is dropped, and no digit.
#[test]
fn json_keeps_what_its_reader_would_drop() {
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
    for twice in ["1, \"value\": 2", "{\"a\": 1, \"a\": 2}"] {
        assert!(read(twice).unwrap_err().to_string().ends_with("twice"));
    }
}

#[test]
fn gzip_and_utf_16_are_read_from_files_and_from_memory() {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(KEYS.as_bytes()).unwrap();
    let packed = encoder.finish().unwrap();
    let wide: Vec<u8> =
        format!("\u{feff}{KEYS}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let expected = read(KEYS).unwrap().operations;
    for bytes in [&packed, &wide, &KEYS.as_bytes().to_vec()] {
        let history = Operations::from_bytes("-", bytes, Format::Auto).unwrap();
        assert_eq!(history.operations, expected);
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        let history = History::read(file.path(), Format::Auto).unwrap();
        assert_eq!(history.into_operations().unwrap().operations, expected);
    }
    let error = Operations::from_bytes("-", &packed[..40], Format::Auto).unwrap_err();
    assert!(error.to_string().starts_with("-: the gzip file is broken"), "{error}");
    let mut follower = Follower::new("h", Format::Auto);
    assert_eq!(follower.push(&wide).unwrap().len(), 8);
    let error = Follower::new("h", Format::Auto).push(&packed).unwrap_err();
    assert!(error.to_string().starts_with("h: a gzip file cannot be followed"));
}

/// Jepsen writes `history.txt` beside `history.edn`.
#[test]
fn a_history_txt_is_read() {
    let text = "0\t:invoke\t:write\t1\n0\t:ok\t:write\t1\n:nemesis\t:info\t:kill\t#object[\n\
        1\t:invoke\t:read\tnil\n2\t:invoke\t:read\tnil\n2\t:info\t:read\tnil\t:timeout\n1\t:ok\t:read\t7\n";
    assert!(matches!(register(text), Verdict::Invalid { .. }));
    assert_eq!(read(text).unwrap().operations[2].error(), Some("timeout"));
    assert!(History::parse("h", text, Format::Log).is_ok());
    // It has no other lines that could be skipped.
    let error = read(&format!("{text}1 :invoked :read nil")).unwrap_err();
    assert_eq!(error, "h:8: an event is a process, a :type, a function and a value");
}

/// Elle's events, with their function, without it, and with none.
#[test]
fn transactions_of_elle_are_read() {
    for f in [":f :txn, ", ":f nil, ", ""] {
        let event =
            |kind: &str, value: &str| format!("{{:process 0, :type {kind}, {f}:value {value}}}\n");
        let history = |seen: &str| {
            event(":invoke", "[[:append :x 1]]")
                + &event(":ok", "[[:append :x 1]]")
                + &event(":invoke", "[[:r :x nil]]")
                + &event(":ok", &format!("[[:r :x {seen}]]"))
        };
        assert!(matches!(judged(AppendList::new(), &history("[1]")), Verdict::Valid { .. }));
        assert!(matches!(judged(AppendList::new(), &history("[]")), Verdict::Invalid { .. }));
        let two = event(":invoke", "[[:append :x 1] [:r :x nil]]");
        let refused = AppendList::new().calls(&read(&two).unwrap().operations).map(drop);
        assert!(refused.unwrap_err().to_string().contains("--model list-append"));
    }
    let json = r#"{"process": 0, "type": "invoke", "value": [["w", "x", 1]]}"#;
    assert_eq!(read(json).unwrap().operations[0].f, "txn");
    let error = read("{:process 0, :type :invoke, :value [[1 2]]}").unwrap_err();
    assert_eq!(error, "h:1: the event has no :f");
}
