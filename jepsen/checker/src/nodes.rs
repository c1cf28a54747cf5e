//! Tracks the role and term of each node over the course of a history.
//!
//! A test records each change as a nemesis event with the function [`STATUS`] and a value built by
//! [`status()`]. [`lanes()`] turns these events into one timeline per node, and adds kills and
//! pauses.
//!
//! ```edn
//! {:process :nemesis, :type :info, :f :status, :value {"node" 1, "role" "leader", "term" 5}}
//! ```
//!
//! The spans of a node are ordered and do not overlap. Roles are self-reported, so two nodes can
//! both be leader at once, in different terms. Status events never affect a verdict.

use std::collections::BTreeMap;

use crate::collection::sort_by_u64_key;
use crate::faults::{self, FaultInterval};
use crate::history::{Clock, Event, Value};

pub use crate::faults::STATUS;
/// The role recorded for a node that does not respond.
#[doc(alias = "unreachable")]
pub const SILENT: &str = "silent";

/// The timeline of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeLane {
    /// The node's name.
    pub name: String,
    /// Its roles and terms over time.
    pub spans: Vec<Span>,
    /// Leadership changes and faults, in time order.
    pub events: Vec<NodeEvent>,
}

/// An interval during which a node's role and term did not change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The role, such as `"leader"`.
    pub role: String,
    /// The term, if known.
    pub term: Option<u64>,
    /// The start time, on the history's clock.
    pub from: u64,
    /// The end time, or `None` if the span lasts until the end of the history.
    pub to: Option<u64>,
}

/// A leadership change or fault on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeEvent {
    /// The time, on the history's clock.
    pub at: u64,
    /// A description, such as "became leader of term 5".
    pub text: String,
}

/// Builds the value of a [`STATUS`] event.
pub fn status(node: u64, role: &str, term: Option<u64>) -> Value {
    let number = |number: u64| i64::try_from(number).map_or(Value::Nil, Value::Int);
    let fields = [
        (Value::from("node"), number(node)),
        (Value::from("role"), Value::from(role)),
        (Value::from("term"), term.map_or(Value::Nil, number)),
    ];
    Value::Map(fields.into_iter().collect())
}

/// Returns a timeline for each node that reported a status or was killed or paused, sorted by name.
pub fn lanes(events: &[Event], clock: Clock, faults: &[FaultInterval]) -> Vec<NodeLane> {
    let mut lanes: BTreeMap<NodeSortKey, NodeLane> = BTreeMap::new();
    for (event, time) in
        faults::nemesis_events(events, clock).filter(|(event, _)| event.f == STATUS)
    {
        let Some((node, role, term)) = parse_status(&event.value) else { continue };
        let lane = lane_mut(&mut lanes, node);
        // Skip unreachable spans, so that a leader that reappears is not shown as newly elected.
        let previous = lane.spans.iter().rfind(|span| span.role != SILENT);
        let previous = previous.map(|span| (span.role.clone(), span.term));
        let term = term.or_else(|| lane.spans.last().and_then(|span| span.term));
        if let Some(last) = lane.spans.last_mut() {
            last.to = Some(time);
        }

        let was_leader = previous.as_ref().is_some_and(|(role, _)| role == "leader");
        if role == "leader" && previous != Some((role.clone(), term)) {
            let of_term = term.map_or(String::new(), |term| format!(" of term {term}"));
            lane.events.push(NodeEvent { at: time, text: format!("became leader{of_term}") });
        } else if was_leader && role != "leader" && role != SILENT {
            lane.events.push(NodeEvent { at: time, text: "lost leadership".to_owned() });
        }
        lane.spans.push(Span { role, term, from: time, to: None });
    }

    for fault in faults {
        let (begins, ends, role) = match fault.name.as_str() {
            "kill" | "crash" => ("killed", "restarted", "down"),
            "pause" | "freeze" => ("paused", "resumed", "paused"),
            _ => continue,
        };
        for node in &fault.nodes {
            let lane = lane_mut(&mut lanes, node.clone());
            let event = |index, text: &str| NodeEvent { at: index, text: text.to_owned() };
            lane.events.push(event(fault.from, begins));
            lane.events.extend(fault.to.map(|index| event(index, ends)));
            // Without status events, still show when the node was down or paused.
            if lane.spans.iter().all(|span| span.role == "down" || span.role == "paused") {
                let role = role.to_owned();
                lane.spans.push(Span { role, term: None, from: fault.from, to: fault.to });
            }
        }
    }

    let mut lanes: Vec<NodeLane> = lanes.into_values().collect();
    for lane in &mut lanes {
        sort_by_u64_key(&mut lane.events, |event| event.at);
    }
    lanes
}

/// Sorts names by length first, so that node 10 follows node 9.
type NodeSortKey = (usize, String);

fn lane_mut(lanes: &mut BTreeMap<NodeSortKey, NodeLane>, name: String) -> &mut NodeLane {
    let key = (name.len(), name.clone());
    lanes.entry(key).or_insert_with(|| NodeLane { name, ..NodeLane::default() })
}

fn parse_status(value: &Value) -> Option<(String, String, Option<u64>)> {
    let Value::Map(fields) = value.untagged() else { return None };
    let field = |name: &str| fields.iter().find(|(key, _)| key.to_name() == name);
    let term = field("term").and_then(|(_, term)| term.to_string().parse().ok());
    Some((field("node")?.1.to_name(), field("role")?.1.to_name(), term))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Recorder;

    #[test]
    fn builds_spans_and_events_from_statuses_and_faults() {
        let recorder = Recorder::new(1);
        recorder.nemesis(STATUS, status(10, "follower", Some(4)));
        recorder.nemesis(STATUS, status(2, "leader", Some(5)));
        recorder.nemesis(STATUS, status(2, SILENT, None));
        recorder.nemesis(STATUS, status(2, "leader", Some(5)));
        recorder.nemesis(STATUS, status(2, "follower", Some(6)));
        let bands = [FaultInterval {
            name: "kill".to_owned(),
            nodes: vec!["2".to_owned()],
            from: 1,
            ..FaultInterval::default()
        }];
        let lanes = lanes(&recorder.events(), Clock::Positions, &bands);
        let names: Vec<&str> = lanes.iter().map(|lane| lane.name.as_str()).collect();
        assert_eq!(names, ["2", "10"]);
        let spans: Vec<_> =
            lanes[0].spans.iter().map(|s| (s.role.as_str(), s.term, s.from, s.to)).collect();
        assert_eq!(spans[..2], [("leader", Some(5), 1, Some(2)), (SILENT, Some(5), 2, Some(3))]);
        assert_eq!(spans[3], ("follower", Some(6), 4, None));
        let texts: Vec<&str> = lanes[0].events.iter().map(|event| event.text.as_str()).collect();
        assert_eq!(texts, ["became leader of term 5", "killed", "lost leadership"]);
    }

    #[test]
    fn shows_downtime_without_status_events() {
        let bands = [FaultInterval {
            name: "kill".to_owned(),
            nodes: vec!["n1".to_owned()],
            from: 3,
            to: Some(9),
            ..FaultInterval::default()
        }];
        let lanes = lanes(&[], Clock::Positions, &bands);
        let down = Span { role: "down".to_owned(), term: None, from: 3, to: Some(9) };
        assert_eq!(lanes[0].spans, [down]);
    }
}
