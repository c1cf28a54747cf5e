//! Tests of the EDN parser: round trips, whitespace and syntax errors.

use std::assert_matches;

use super::*;

fn read(text: &str) -> Result<Vec<Value>, EdnError> {
    let mut reader = EdnReader::new(text);
    let mut forms = Vec::new();
    while let Some((_, form)) = reader.next_form()? {
        forms.push(form);
    }
    Ok(forms)
}

#[test]
fn all_forms_round_trip() {
    let text = r#"nil true false 0 -7 +3 12N 1.5 -2e3 3.25M ##Inf ##-Inf \a \newline \( \u0041
        "a \"quoted\" [text] \n\t\\ \u00e9 \ud83d\ude00" :key :ns/key sym (1 2) [] [1, [2 nil]]
        #{:a "b"} {:a 1, "b" [2], [3] {}} #inst "2024-01-01" #jepsen.history.Op{:f :read}"#;
    let forms = read(text).unwrap();
    assert_eq!(forms.len(), 27);
    let written: Vec<String> = forms.iter().map(Value::to_string).collect();
    assert_eq!(read(&written.join("\n")).unwrap(), forms);
    assert_matches!(&forms[16], Value::Text(text) if text.ends_with("é 😀"));
}

#[test]
fn clojure_forms_round_trip_and_stay_distinct() {
    let text = r##"#object[java.lang.Object 0x1f "java.lang.Object@1f"] #"\d+\"}" #"\d" #'a.b/c #'a.b/d 'x '(1)
        @x `(a ~b ~@c) #(+ % 1) #=(f) #<Atom@1f: {:a->b 1}> #<Atom> 1/3 2/3 99999999999999999999
        99999999999999999998 #error {:cause "x" :trace [[a.b$c <init> "d.clj" 12]]} {:a/b 1 :c 2}"##;
    let forms = read(text).unwrap();
    assert_eq!(forms.len(), 19);
    for (position, form) in forms.iter().enumerate() {
        assert_eq!(read(&form.to_string()).unwrap(), std::slice::from_ref(form));
        assert!(!forms[..position].contains(form), "{form}");
    }
    let same = [
        ("^{:doc \"x\"} ^String [1]", "[1]"),
        ("#^:x y", "y"),
        ("#:a{:b 1, :_/c 2}", "{:a/b 1, :c 2}"),
        ("(quote x)", "'x"),
    ];
    for (one, other) in same {
        assert_eq!(read(one).unwrap(), read(other).unwrap());
    }
}

#[test]
fn skips_comments_discards_and_commas() {
    let forms = read("; a note\n[1 #_ 2 #_#_ 3 [4] 5,,] #_{:gone 1} ; end").unwrap();
    assert_eq!(forms, vec![Value::Vector(vec![Value::Int(1), Value::Int(5)])]);
}

#[test]
fn errors_report_line_and_reason() {
    let cases = [
        ("1\n{:a}", 2, "without a value"),
        ("{:a 1\n :a 2}", 2, "duplicate"),
        ("[1\n\n2", 3, "bracket on line 1"),
        ("\n\"never", 2, "unterminated"),
        ("1/x", 1, "not a number"),
        ("#\"never", 1, "unterminated"),
        ("#<never", 1, "unterminated"),
        (")", 1, "unmatched"),
        ("\"\\q\"", 1, "invalid escape"),
        ("#_", 1, "form was expected"),
        ("^:meta", 1, "form was expected"),
    ];
    for (text, line, reason) in cases {
        let error = read(text).unwrap_err();
        assert_eq!(error.line, line, "{text}: {error}");
        assert!(error.reason.contains(reason), "{text}: {error}");
    }
    assert!(read(&"[".repeat(100_000)).unwrap_err().reason.contains("deeper"));
    assert!(read(&"'".repeat(100_000)).unwrap_err().reason.contains("deeper"));
    assert!(read(&"^".repeat(100_000)).unwrap_err().reason.contains("deeper"));
    assert!(read(&"#_".repeat(100_000)).unwrap_err().reason.contains("deeper"));
}
