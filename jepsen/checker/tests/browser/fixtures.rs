//! Fixtures for the browser tests.
//!
//! A [`Fixture`] holds everything needed to render a report. Its history is handwritten or
//! generated from a fixed seed, so fixtures are deterministic. Most verdicts are hard-coded, since
//! only the rendering is under test. Times are in nanoseconds.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sixbells_checker::history::{Clock, EventType, Format, History, Operation, Value, pairing};
use sixbells_checker::nodes;
use sixbells_checker::page::{Page, Step};
use sixbells_checker::report::{Check, Report};
use sixbells_checker::stats::Stats;
use sixbells_checker::transactions::{CycleExplanation, Level, Transactions, Workload};
use sixbells_checker::{Explanation, Verdict};

const MS: u64 = 1_000_000;

/// A history with its verdict.
pub(crate) struct Fixture {
    history: History,
    operations: Vec<Operation>,
    clock: Clock,
    report: Report,
    order: Option<Vec<Step>>,
    cycles: Vec<CycleExplanation>,
}

impl Fixture {
    /// Builds a fixture from Jepsen EDN, which is more stable than the fields of the event type.
    fn new(name: &str, text: &str, verdict: impl Fn(&[Operation]) -> Verdict) -> Self {
        let history = History::parse(name, text, Format::Edn).expect("the fixture parses");
        let (clock, operations) = pairing::pair(&history.events).expect("a well-formed fixture");
        let check = Check {
            name: "linearizable (kv)".to_owned(),
            verdict: verdict(&operations),
            details: serde_json::Value::Null,
        };
        let report = Report {
            subject: name.to_owned(),
            checks: vec![check],
            stats: Stats::from_operations(&operations, clock),
            notes: vec!["served through every node 1043 ms after healing".to_owned()],
            ..Report::default()
        };
        Self { history, operations, clock, report, order: None, cycles: Vec::new() }
    }

    /// Renders the HTML report.
    pub(crate) fn html(&self) -> String {
        let page =
            Page::from_report(&self.report, &self.history.events, self.clock, &self.operations);
        Page { order: self.order.clone(), ..page }.html_of(&self.history, &self.cycles)
    }
}

/// Builds an EDN history from timestamped events, which may be added in any order.
#[derive(Default)]
struct HistoryBuilder {
    lines: Vec<(u64, String)>,
    extra_fields: String,
}

impl HistoryBuilder {
    fn event(&mut self, time: u64, process: &str, event_type: EventType, f: &str, value: &Value) {
        let name = event_type.name();
        let f = Value::from(f);
        let extra_fields = match event_type {
            EventType::Invoke => String::new(),
            EventType::Ok | EventType::Fail | EventType::Info => {
                std::mem::take(&mut self.extra_fields)
            }
        };
        let line = format!(
            "{{:process {process} :type :{name} :f {f} :value {value} :time {time}{extra_fields}}}\n"
        );
        self.lines.push((time, line));
    }

    /// Adds a field, such as `node` or `error`, to the next completion.
    fn add_field(&mut self, field: &str, text: &str) {
        self.extra_fields += &format!(" :{field} {}", Value::from(text));
    }

    /// Returns the events as EDN, sorted by time.
    fn into_edn(mut self) -> String {
        self.lines.sort_by_key(|(time, _)| *time);
        self.lines.into_iter().map(|(_, line)| line).collect()
    }

    fn nemesis(&mut self, time: u64, f: &str, value: &Value) {
        self.event(time, ":nemesis", EventType::Info, f, value);
    }

    /// Records the start and end of a fault in the format of the test kit's nemesis.
    fn fault(&mut self, from: u64, to: u64, f: &str, variant: &str, targets: &[i64]) {
        for (time, result) in [(from, "installed"), (to, "healed")] {
            let nodes = targets.iter().copied().map(Value::Int).collect();
            let fields = [
                ("variant", Value::from(variant)),
                ("result", Value::from(result)),
                ("nodes", Value::Vector(nodes)),
            ];
            let fields = fields.into_iter().map(|(name, value)| (Value::from(name), value));
            self.nemesis(time, f, &Value::Map(fields.collect()));
        }
    }

    fn role(&mut self, time: u64, node: u64, role: &str, term: u64) {
        self.nemesis(time, nodes::STATUS, &nodes::status(node, role, Some(term)));
    }

    fn operation(
        &mut self,
        process: u64,
        from: u64,
        end: Option<(u64, EventType)>,
        f: &str,
        io: &(Value, Value),
    ) {
        let process = process.to_string();
        self.event(from, &process, EventType::Invoke, f, &io.0);
        if let Some((to, event_type)) = end {
            self.event(to, &process, event_type, f, &io.1);
        }
    }
}

/// Returns an invalid verdict that blames the operations at the positions `picked`.
fn invalid_verdict(operations: &[Operation], picked: &[usize], sentence: &str) -> Verdict {
    let picked = picked.iter().filter_map(|at| operations.get(*at));
    let culprits = picked.map(|operation| operation.index).collect();
    let explanation =
        Explanation { sentence: sentence.to_owned(), culprits, ..Explanation::default() };
    Verdict::Invalid { explanation }
}

/// Write skew: each of two transactions reads a key and misses the other's append to it.
pub(crate) fn write_skew() -> Fixture {
    let text = include_str!("../transactions/la-10-write-skew.edn");
    let scene = Fixture::new("a write skew", text, |_| Verdict::Unknown { why: String::new() });
    let mut transactions = Transactions::new(Workload::ListAppend);
    for operation in &scene.operations {
        transactions.push(operation).expect("a well-formed fixture");
    }
    let result = transactions.check(Level::STRICT, scene.clock);
    let check = Check { verdict: result.verdict, ..scene.report.checks[0].clone() };
    let report = Report { checks: vec![check], ..scene.report };
    Fixture { report, cycles: result.cycles, ..scene }
}

/// A stale read during a partition. The violation involves three operations.
pub(crate) fn stale_read() -> Fixture {
    let mut builder = HistoryBuilder::default();
    for (node, role) in [(1, "leader"), (2, "follower"), (3, "follower")] {
        builder.role(0, node, role, 4);
    }
    let at = |ms: u64| ms * MS;
    let ok = |ms: u64| Some((at(ms), EventType::Ok));
    let write = |value: i64| (Value::Int(value), Value::Int(value));
    builder.operation(0, at(2), ok(14), "write", &write(16));
    builder.operation(1, at(6), ok(9), "read", &(Value::Nil, Value::Nil));
    builder.add_field("node", "1");
    builder.operation(2, at(18), ok(33), "write", &write(17));
    builder.operation(1, at(20), ok(30), "read", &(Value::Nil, Value::Int(16)));
    builder.operation(
        3,
        at(25),
        Some((at(41), EventType::Fail)),
        "cas",
        &(Value::pair(11, 12), Value::pair(11, 12)),
    );
    builder.fault(at(38), at(104), "partition", "majorities-ring", &[]);
    builder.role(at(58), 2, "candidate", 5);
    builder.role(at(63), 2, "leader", 5);
    builder.role(at(64), 3, "follower", 5);
    builder.operation(0, at(36), Some((at(70), EventType::Info)), "write", &write(99));
    builder.add_field("node", "2");
    builder.operation(2, at(66), ok(78), "write", &write(18));
    builder.add_field("node", "1");
    builder.operation(4, at(90), ok(93), "read", &(Value::Nil, Value::Int(17)));
    builder.operation(3, at(95), ok(101), "read", &(Value::Nil, Value::Int(18)));
    builder.role(at(110), 1, "follower", 5);
    builder.operation(1, at(112), ok(121), "cas", &(Value::pair(18, 19), Value::pair(18, 19)));
    let sentence = "process 4 read 17 (node 1, 90 ms to 93 ms), but process 2's write of 17 was \
                    followed 33 ms later by process 2's write of 18, which had finished 12 ms \
                    before that read began";
    let mut fixture = Fixture::new(
        "store/register-strong/20261123T201500.250Z",
        &builder.into_edn(),
        |operations| invalid_verdict(operations, &[2, 6, 7], sentence),
    );
    let step = |(slot, state): (usize, &str)| Step {
        operation: fixture.operations[slot].index,
        state: state.to_owned(),
    };
    let order = [(1, "nil"), (0, "16"), (3, "16"), (2, "17"), (6, "18"), (8, "18"), (9, "19")];
    fixture.order = Some(order.into_iter().map(step).collect());
    fixture
}

/// `length` operations by ten clients on twenty registers, with crashed clients, faults, leader
/// changes and a reported stale read.
pub(crate) fn long_run(length: usize) -> Fixture {
    let mut rng = SmallRng::seed_from_u64(7);
    let mut builder = HistoryBuilder::default();
    let mut clocks: Vec<(u64, u64)> = (0..10).map(|process| (process * MS, process)).collect();
    let mut count = 0;
    let mut end = 0;
    while count < length {
        let (now, process) = &mut clocks[count % 10];
        let key = rng.random_range(0..20);
        let value = i64::try_from(count).unwrap_or(0);
        let f = ["read", "read", "write", "cas"][rng.random_range(0..4)];
        let input = match f {
            "read" => Value::Nil,
            "write" => Value::Int(value),
            _ => Value::pair(value - 30, value),
        };
        let result = if f == "read" { Value::Int(value - 12) } else { input.clone() };
        let returned = *now + rng.random_range(MS / 2..8 * MS);
        let event_type = match rng.random_range(0..400) {
            0 => EventType::Info,
            1..40 if f == "cas" => EventType::Fail,
            _ => EventType::Ok,
        };
        let io = (Value::pair(key, input), Value::pair(key, result));
        builder.operation(*process, *now, Some((returned, event_type)), f, &io);
        *now = returned + rng.random_range(MS / 4..3 * MS);
        if event_type == EventType::Info {
            *process += 10;
        }
        end = end.max(*now);
        count += 1;
    }
    add_faults_and_elections(&mut builder, end);
    let name = "store/register-strong/20261123T201500.250Z/history.jsonl";
    let sentence = "key 7: process 4 read 17 (node 2, 12.204 s to 12.206 s), but process 2's write \
                    of 18 had finished 12 ms before that read began";
    let mut fixture = Fixture::new(name, &builder.into_edn(), |operations| {
        let near = operations.len() / 3;
        invalid_verdict(operations, &[near, near + 4, near + 11], sentence)
    });
    let steps = fixture.operations.iter().filter(|operation| operation.returned.is_some());
    let step = |operation: &Operation| Step {
        operation: operation.index,
        state: format!("{{{}}}", operation.value),
    };
    fixture.order = Some(steps.take(length / 2).map(step).collect());
    fixture
}

/// Adds faults and leader changes at regular intervals up to the time `end`.
fn add_faults_and_elections(builder: &mut HistoryBuilder, end: u64) {
    let step = end / 24;
    let leader = |round: u64| 1 + round % 5;
    for node in 1..=5 {
        builder.role(0, node, if node == 1 { "leader" } else { "follower" }, 1);
    }
    for round in 1..12 {
        let from = round * 2 * step;
        let to = round * 2 * step + step;
        let (kind, variant, targets) = [
            ("partition", "majority", &[][..]),
            ("kill", "leader", &[2][..]),
            ("pause", "minority", &[1, 4][..]),
        ][usize::try_from(round % 3).unwrap_or(0)];
        builder.fault(from, to, kind, variant, targets);
        builder.role(from + step / 9, leader(round), "candidate", round + 1);
        builder.role(from + step / 6, leader(round), "leader", round + 1);
        builder.role(from + step / 5, leader(round - 1), "follower", round + 1);
    }
}

/// A history with markup, scripts, control characters and bidirectional overrides in its strings.
pub(crate) fn untrusted_text() -> Fixture {
    let mut builder = HistoryBuilder::default();
    let long = "very long ".repeat(2000);
    let texts = [
        "</script><script>globalThis.owned = 1</script>",
        "<img src=x onerror=\"globalThis.owned = 1\">",
        "\"'`;globalThis.owned=1//",
        "\u{2028}\u{2029}\u{0}\u{7}\u{1b}[31m",
        "\u{202e}drawkcab\u{202c} \u{2066}isolated",
        "{{data}} ${globalThis.owned = 1} <!--",
        "javascript:globalThis.owned=1",
        &long,
    ];
    for (number, text) in texts.iter().enumerate() {
        let process = number as u64;
        let from = 1000 * number as u64;
        let value = || Value::Text((*text).to_owned());
        builder.add_field("node", text);
        builder.add_field("error", text);
        builder.operation(
            process,
            from,
            Some((from + 900, EventType::Ok)),
            text,
            &(value(), value()),
        );
        builder.fault(from, from + 500, text, text, &[1]);
        builder.nemesis(
            from,
            nodes::STATUS,
            &Value::Map(
                [
                    (Value::from("node"), value()),
                    (Value::from("role"), value()),
                    (Value::from("term"), Value::Int(1)),
                ]
                .into_iter()
                .collect(),
            ),
        );
    }
    let mut fixture = Fixture::new(&texts[..6].join(" "), &builder.into_edn(), |operations| {
        invalid_verdict(operations, &[0, 1, 2, 3, 4, 5, 6, 7], &texts[..6].join(" "))
    });
    fixture.report.notes.extend(texts.iter().map(|text| (*text).to_owned()));
    let step = |operation: &Operation| Step {
        operation: operation.index,
        state: operation.value.to_string(),
    };
    fixture.order = Some(fixture.operations.iter().map(step).collect());
    fixture
}

/// Wraps an arbitrary, possibly empty, EDN history with an unknown verdict.
pub(crate) fn from_edn(text: &str) -> Fixture {
    let why = "the history has no operations to check".to_owned();
    Fixture::new("history.edn", text, |_| Verdict::Unknown { why: why.clone() })
}

/// A history in which each of `processes` processes performs one write.
pub(crate) fn many_processes(processes: u64) -> Fixture {
    let mut builder = HistoryBuilder::default();
    for process in 0..processes {
        let from = process * 10;
        let value = Value::Int(i64::try_from(process).unwrap_or(0));
        let io = (value.clone(), value);
        builder.operation(process, from, Some((from + 500, EventType::Ok)), "write", &io);
    }
    Fixture::new("crowd", &builder.into_edn(), |operations| {
        invalid_verdict(operations, &[3, operations.len() - 1], "the first and the last disagree")
    })
}

/// A stale read whose bar is too short for its label.
pub(crate) fn brief_stale_read() -> Fixture {
    let history = "{:client 0 :f :write :key 7 :value 2004 :call 0 :return 400}
        {:client 0 :f :write :key 7 :value 2005 :call 500 :return 900}
        {:client 1 :f :read :key 7 :value 2004 :call 1000 :return 1030}";
    Fixture::new("brief.edn", history, |operations| {
        invalid_verdict(operations, &[0, 1, 2], "stale read of key 7: process 1 read 2004")
    })
}
