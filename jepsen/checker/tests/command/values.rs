//! Tests that values reach the models unchanged.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use sixbells_checker::history::{Format, History};

use crate::findings::{Run, check, check_files};

/// A model that accepts everything, and logs its requests.
const LOGGER: &str = r#"while read -r request; do case $request in
    '{"type":"init"}') echo '{"state":0}' ;;
    *) printf '%s\n' "$request" >>requests; echo '{"states":[0]}' ;;
esac; done"#;

fn log_requests(history: &str) -> Run {
    check_files(
        &[("history", history), ("model", LOGGER)],
        &["history", "--model-command", "sh model", "--require-evidence=false"],
    )
}

/// Returns a random value as JSON, as EDN, and as a model must receive it.
fn random_value(rng: &mut SmallRng, depth: u32) -> [String; 3] {
    let same = |text: String| [text.clone(), text.clone(), text];
    match rng.random_range(0..if depth == 0 { 7 } else { 10 }) {
        0 => ["null", "nil", "null"].map(String::from),
        1 => same(rng.random::<bool>().to_string()),
        2 => same((rng.random::<i128>() >> rng.random_range(0..128)).to_string()),
        3 => same(json!(rng.random_range(-100.0..100.0)).to_string()),
        4 => {
            let float = f64::from_bits(rng.random_range(0..f64::INFINITY.to_bits()));
            [format!("{float:.16E}"), format!("{float:e}"), json!(float).to_string()]
        }
        5 => {
            let decimal = format!("1.{:020}1", rng.random::<u64>());
            [format!("{decimal}00"), format!("{decimal}M"), decimal]
        }
        6 => {
            let parts = [
                ("é", r"\u00e9"),
                ("🔔", r"\ud83d\udd14"),
                (r#"\""#, r#"\""#),
                (r"\\", r"\\"),
                (r"\n", r"\n"),
                (" 1.5,]}:", " 1.5,]}:"),
            ];
            let (text, escaped): (String, String) = (0..rng.random_range(0..4))
                .map(|_| parts[rng.random_range(0..parts.len())])
                .unzip();
            [&text, &text, &escaped].map(|text| format!("\"{text}\""))
        }
        7 => {
            let [a, b] = [(); 2].map(|()| random_value(rng, depth - 1));
            [
                format!(r#"{{ "b" : {} , "a":{} }}"#, b[0], a[0]),
                format!(r#"{{"b" {} :a {}}}"#, b[1], a[1]),
                format!(r#"{{"a":{},"b":{}}}"#, a[2], b[2]),
            ]
        }
        _ => {
            let items: Vec<_> =
                (0..rng.random_range(0..4)).map(|_| random_value(rng, depth - 1)).collect();
            std::array::from_fn(|notation| {
                let items: Vec<&str> = items.iter().map(|item| &*item[notation]).collect();
                format!("[{}]", items.join(","))
            })
        }
    }
}

/// An operation `F` at time `T` whose argument and result are `V`, in JSON and in EDN.
const LAYOUTS: [[&str; 2]; 3] = [
    [
        r#"{"f":"F","input":V,"output":V,"call":T,"return":T}"#,
        "{:f :F :input V :output V :call T :return T}",
    ],
    [
        r#"{"process":0,"type":"invoke","f":"F","value":V} {"process":0,"type":"ok","f":"F","value":V}"#,
        "{:process 0 :type :invoke :f :F :value V} {:process 0 :type :ok :f :F :value V}",
    ],
    [
        r#"{"client":0,"type":"invoke","op":"F","input":V} {"client":0,"type":"ok","op":"F","output":V}"#,
        "{:client 0 :type :invoke :op :F :input V} {:client 0 :type :ok :op :F :output V}",
    ],
];

fn history<'a>(layout: &str, operations: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    (0..)
        .zip(operations)
        .map(|(time, (f, value))| {
            layout.replace('T', &format!("{time}")).replace('F', f).replace('V', value) + "\n"
        })
        .collect()
}

#[test]
fn random_values_reach_an_external_model_unchanged() {
    let seed = std::env::var("SIXBELLS_SEED").map_or(0, |seed| seed.parse().unwrap());
    let rng = &mut SmallRng::seed_from_u64(seed);
    let values: Vec<_> = (0..300).map(|_| random_value(rng, 3)).collect();

    for (notation, layout) in LAYOUTS.iter().flat_map(|layouts| layouts.iter().enumerate()) {
        println!("{layout}: replay with SIXBELLS_SEED={seed}");
        let run =
            log_requests(&history(layout, values.iter().map(|value| ("echo", &*value[notation]))));
        run.assert_verdict(0, "holds for 300 operations");
        let requests = run.file("requests");
        for [.., value] in &values {
            assert!(requests.contains(&format!(r#""input":{value},"output":{value},"#)), "{value}");
        }
    }
}

#[test]
fn close_numbers_differ_for_built_in_models() {
    for (old, new) in [
        ("98.18", "98.17999999999999"),
        ("1.000000000000000001", "1.000000000000000002"),
        ("100000000000000000000", "100000000000000000001"),
        ("0.0", "1e-400"),
    ] {
        for layout in LAYOUTS.as_flattened() {
            for (read, code) in [(old, 1), (new, 0)] {
                let history = history(layout, [("write", old), ("write", new), ("read", read)]);
                check(&history, "register").assert_verdict(code, "valid");
            }
        }
    }
}

#[test]
fn numbers_in_a_table_are_exact() {
    for number in ["98.17999999999999", "100000000000000000001", "1.000000000000000001"] {
        let run =
            log_requests(&format!("f,input,output,call,return\nadd,{number},[{number}],1,2\n"));
        let requests = run.file("requests");
        assert!(
            requests.contains(&format!(r#""input":{number},"output":[{number}]"#)),
            "{requests}"
        );
    }
}

#[test]
fn timestamps_may_have_more_digits_than_a_float() {
    for layout in [
        LAYOUTS[0][0],
        LAYOUTS[0][1],
        "{:process 0 :type :invoke :f :F :value V :time T} {:process 0 :type :ok :f :F :value V :time T}",
    ] {
        let layout = layout.replace('T', "176719000T.123456789");
        check(&history(&layout, [("write", "1"), ("write", "2"), ("read", "1")]), "register")
            .assert_verdict(1, "stale read");
    }
}

#[test]
fn values_that_json_lacks_are_not_dropped() {
    let run = log_requests(&history(LAYOUTS[0][1], [("put", "[##NaN ##-Inf]")]));
    assert!(run.file("requests").contains("[\"##NaN\",\"##-Inf\"]"));
    log_requests(&history(LAYOUTS[0][1], [("put", r#"{1 :a "1" :b}"#)]))
        .assert_verdict(254, "two keys of a map");
}

#[test]
fn rust_models_decode_numbers_exactly() {
    let text =
        history(LAYOUTS[0][0], [("a", "98.17999999999999"), ("b", "[100000000000000000001]")]);
    let events = History::parse("history", &text, Format::Auto).unwrap().events;
    assert_eq!(events[0].value.decode(), Ok(13.44 + 84.74));
    assert_eq!(events[2].value.decode(), Ok([100_000_000_000_000_000_001_u128]));
}
