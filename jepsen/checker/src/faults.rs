//! Derives fault intervals from the nemesis events of a history.
//!
//! The intervals annotate reports, and never affect a verdict. Three conventions are recognized:
//!
//! - The sixbells test kit logs one event per step, whose `"result"` is `"installed"`, `"healed"`,
//!   `"skipped"` or `"failed"`.
//! - Jepsen uses pairs such as `:start-partition` and `:stop-partition`, `:kill` and `:start`, or
//!   `:pause` and `:resume`. It logs each step twice, at its invocation and its completion.
//! - Any other event is treated as instantaneous, because we cannot tell which event ends it.
//!
//! An interval always covers the real fault: it runs from the invocation of the fault to the
//! completion of its repair, and stays open if there was none. [`STATUS`] events are not faults.

use crate::history::{Clock, Event, Process, Value};

/// The maximum length of a fault's description.
const DETAIL_CHARS_MAX: usize = 200;

/// `(start, end)` function names for faults that do not use a `start-` or `stop-` affix.
const START_END_PAIRS: [(&str, &str); 10] = [
    ("kill", "start"),
    ("kill", "restart"),
    ("crash", "restart"),
    ("pause", "resume"),
    ("freeze", "thaw"),
    ("bump-clock", "reset-clock"),
    ("strobe-clock", "reset-clock"),
    ("partition", "heal"),
    ("isolate", "heal"),
    ("start", "stop"),
];

/// The function name of the nemesis events that record a node's role and term.
pub const STATUS: &str = "status";

/// The interval during which a fault was active.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FaultInterval {
    /// The kind of fault, such as `"partition"`.
    pub name: String,
    /// A description taken from the event's value.
    pub detail: String,
    /// The affected nodes, if the history names them.
    pub nodes: Vec<String>,
    /// The start time, on the history's clock.
    pub from: u64,
    /// The end time, or `None` if the fault was never healed. Equals the start time for an
    /// instantaneous event.
    pub to: Option<u64>,
}

/// The effect of a nemesis event on the active faults.
enum NemesisStep {
    Start(String),
    /// Ends the most recent active fault that has one of these names.
    End(Vec<String>),
    Instantaneous,
    Skipped,
}

/// Returns the fault intervals of a history, in the order in which they started.
pub fn intervals(events: &[Event], clock: Clock) -> Vec<FaultInterval> {
    let mut intervals: Vec<FaultInterval> = Vec::new();
    let mut active: Vec<usize> = Vec::new();
    // Jepsen logs each step twice, so a repeat of the event that ended an interval extends it.
    let mut just_ended: Option<(&str, usize)> = None;

    for (event, time) in nemesis_events(events, clock).filter(|(event, _)| event.f != STATUS) {
        let f = event.f.as_str();
        // Only one repeat is the completion. A third occurrence is a new step.
        if let Some((previous_f, interval)) = just_ended.take()
            && previous_f == f
        {
            intervals[interval].to = Some(time);
            continue;
        }

        let step = classify(f, &event.value, |name| {
            active.iter().any(|index| intervals[*index].name == name)
        });
        match step {
            NemesisStep::Skipped => {}
            NemesisStep::Start(name) => {
                let existing = active.iter().copied().find(|index| intervals[*index].name == name);
                let interval = existing.unwrap_or(intervals.len());
                if existing.is_none() {
                    intervals.push(FaultInterval { name, from: time, ..FaultInterval::default() });
                    active.push(interval);
                }
                update_details(&mut intervals[interval], &event.value);
            }
            NemesisStep::End(names) => {
                if let Some(index) =
                    active.iter().rposition(|index| names.contains(&intervals[*index].name))
                {
                    let interval = active.remove(index);
                    intervals[interval].to = Some(time);
                    // The test kit logs each step once, so a repeat would start a new fault.
                    just_ended = field(&event.value, "result").is_none().then_some((f, interval));
                }
            }
            NemesisStep::Instantaneous => {
                let to = Some(time);
                intervals.push(FaultInterval {
                    name: f.to_owned(),
                    from: time,
                    to,
                    ..FaultInterval::default()
                });
                let interval = intervals.len() - 1;
                update_details(&mut intervals[interval], &event.value);
                just_ended = Some((f, interval));
            }
        }
    }
    intervals
}

/// Returns the nemesis events with their times. A missing timestamp defaults to the previous one.
pub(crate) fn nemesis_events(
    events: &[Event],
    clock: Clock,
) -> impl Iterator<Item = (&Event, u64)> + use<'_> {
    let mut now = 0;
    let timed = events.iter().enumerate().map(move |(position, event)| {
        now = match clock {
            Clock::Nanoseconds => event.time.unwrap_or(now),
            Clock::Positions => position as u64,
        };
        (event, now)
    });
    timed.filter(|(event, _)| event.process == Process::Nemesis)
}

fn classify(f: &str, value: &Value, is_active: impl Fn(&str) -> bool) -> NemesisStep {
    match field(value, "result").map(Value::to_name).as_deref() {
        Some("installed") => return NemesisStep::Start(f.to_owned()),
        Some("healed") => return NemesisStep::End(vec![f.to_owned()]),
        Some("skipped") => return NemesisStep::Skipped,
        Some("failed") => return NemesisStep::Instantaneous,
        _ => {}
    }
    let strip_affix = |start: &str, end: &str| {
        f.strip_prefix(start).or_else(|| f.strip_suffix(end)).map(str::to_owned)
    };
    if let Some(name) = strip_affix("start-", "-start") {
        return NemesisStep::Start(name);
    }
    if let Some(name) = strip_affix("stop-", "-stop") {
        return NemesisStep::End(vec![name]);
    }
    let ended =
        START_END_PAIRS.iter().filter(|(_, end)| *end == f).map(|(begin, _)| (*begin).to_owned());
    let ended: Vec<String> = ended.collect();
    // `:start` is ambiguous. It ends an active `:kill`, and otherwise pairs with a later `:stop`.
    let begins = START_END_PAIRS.iter().any(|(begin, _)| *begin == f);
    if begins && !ended.iter().any(|name| is_active(name)) {
        return NemesisStep::Start(f.to_owned());
    }
    if ended.is_empty() { NemesisStep::Instantaneous } else { NemesisStep::End(ended) }
}

fn field<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
    let Value::Map(fields) = value.untagged() else { return None };
    fields.iter().find(|(key, _)| key.to_name() == name).map(|(_, value)| value)
}

/// Copies the nodes and description from an event. A later event overrides an earlier one, because
/// the completion has more detail than the invocation.
fn update_details(interval: &mut FaultInterval, value: &Value) {
    let nodes: Vec<String> = match (field(value, "nodes"), value.untagged()) {
        (Some(nodes), _) => node_names(nodes),
        (None, Value::Map(fields)) if field(value, "result").is_none() => {
            fields.keys().map(Value::to_name).collect()
        }
        (None, Value::Vector(_) | Value::List(_) | Value::Set(_)) => node_names(value),
        _ => Vec::new(),
    };
    if !nodes.is_empty() {
        interval.nodes = nodes;
    }
    let detail = match (field(value, "variant"), field(value, "why")) {
        (_, Some(why)) => why.to_name(),
        (Some(variant), None) => variant.to_name(),
        (None, None) if *value == Value::Nil => return,
        (None, None) => value.to_name(),
    };
    interval.detail = detail.chars().take(DETAIL_CHARS_MAX).collect();
}

/// Parses a collection of node names. Returns an empty list for any other value.
fn node_names(value: &Value) -> Vec<String> {
    let items = value.items().unwrap_or_default();
    items
        .into_iter()
        .map(|item| {
            matches!(item, Value::Int(_) | Value::Text(_) | Value::Symbol(_))
                .then(|| item.to_name())
        })
        .collect::<Option<Vec<_>>>()
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Format, History};

    fn parse_intervals(text: &str) -> Vec<(String, u64, Option<u64>)> {
        let history = History::parse("test", text, Format::Edn).unwrap();
        let bands = intervals(&history.events, Clock::Nanoseconds);
        bands.into_iter().map(|fault| (fault.name, fault.from, fault.to)).collect()
    }

    fn event(f: &str, time: u64, value: &str) -> String {
        format!("{{:process :nemesis :type :info :f :{f} :time {time} :value {value}}}\n")
    }

    fn interval(name: &str, from: u64, to: impl Into<Option<u64>>) -> (String, u64, Option<u64>) {
        (name.to_owned(), from, to.into())
    }

    #[test]
    fn kit_events_become_intervals_unless_skipped() {
        let text = event("kill", 1, r#"{"variant" "one" "result" "installed" "nodes" [2]}"#)
            + &event("kill", 5, r#"{"variant" "one" "result" "healed" "nodes" [2]}"#)
            + &event("partition", 7, r#"{"variant" "third" "result" "skipped" "why" "few"}"#)
            + &event("status", 8, r#"{"node" 1 "role" "leader" "term" 3}"#)
            + &event("pause", 9, r#"{"variant" "all" "result" "installed" "nodes" [1 2]}"#);
        assert_eq!(parse_intervals(&text), [interval("kill", 1, 5), interval("pause", 9, None)]);
        let history = History::parse("test", &text, Format::Edn).unwrap();
        let bands = intervals(&history.events, Clock::Nanoseconds);
        assert_eq!(
            (bands[0].detail.as_str(), &bands[1].nodes),
            ("one", &vec!["1".into(), "2".into()])
        );
    }

    /// Jepsen logs each step twice, and the interval must cover all four events.
    #[test]
    fn jepsen_interval_spans_invocation_to_completion() {
        let text = event("start-partition", 10, ":majority")
            + &event("start-partition", 12, r#"[:isolated {"n1" #{"n2"}}]"#)
            + &event("kill", 14, ":one")
            + &event("kill", 15, r#"{"n3" :killed}"#)
            + &event("stop-partition", 20, "nil")
            + &event("stop-partition", 23, ":network-healed")
            + &event("start", 30, ":all")
            + &event("start", 31, r#"{"n3" :started}"#);
        assert_eq!(
            parse_intervals(&text),
            [interval("partition", 10, 23), interval("kill", 14, 31)]
        );
    }

    #[test]
    fn handles_start_stop_pairs_and_unknown_faults() {
        let text = event("stop", 1, "nil")
            + &event("start", 2, "nil")
            + &event("start", 3, "nil")
            + &event("stop", 4, "nil")
            + &event("stop", 5, "nil")
            + &event("bump-clock", 6, "{}")
            + &event("reset-clock", 8, "nil")
            + &event("shake", 9, "nil")
            + &event("shake", 10, "nil")
            + &event("shake", 30, "nil");
        let expected = [
            interval("start", 2, 5),
            interval("bump-clock", 6, 8),
            interval("shake", 9, 10),
            interval("shake", 30, 30),
        ];
        assert_eq!(parse_intervals(&text), expected);
    }
}
