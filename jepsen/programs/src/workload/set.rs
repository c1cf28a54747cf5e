//! The `broadcast` and `g-set` workloads: every element must eventually reach every node.
//!
//! Clients add unique elements and read the set. The checker reports lost elements, elements that
//! were never added, and how long each element took to become visible to every read.
//!
//! Only a final read can show that an element is lost. Before that, it may still be propagating.

use std::collections::BTreeMap;

use rand::RngExt;
use rand::rngs::SmallRng;
use serde_json::{Value as Json, json};
use sixbells_checker::Verdict;
use sixbells_checker::history::{Operation, Outcome, Value};
use sixbells_checker::report::Check;

use super::{
    ClientRequest, FinalReads, History, Workload, check, describe_process, field, invalid,
    read_request,
};
use crate::message::{Body, body, to_history_value};

/// The maximum number of lost elements that the report lists.
const REPORTED_ELEMENTS_MAX: usize = 8;

/// Generates and checks operations on a grow-only set.
#[derive(Debug)]
pub(super) struct GSetWorkload {
    is_broadcast: bool,
    added: i64,
    final_reads: FinalReads,
}

/// The visibility of an element whose add succeeded or has an unknown outcome.
#[derive(Clone, Copy)]
struct Element<'a> {
    add: &'a Operation,
    /// When the add was acknowledged or a read first returned the element, whichever was earlier.
    known_at: u64,
    /// The invocation time of the last read that missed the element after it was known to exist.
    last_missed_at: Option<u64>,
}

impl GSetWorkload {
    pub(super) fn new() -> Self {
        Self { is_broadcast: false, added: 0, final_reads: FinalReads::default() }
    }

    pub(super) fn broadcast() -> Self {
        Self { is_broadcast: true, ..Self::new() }
    }
}

impl Workload for GSetWorkload {
    fn next_request(&mut self, _client: usize, rng: &mut SmallRng) -> ClientRequest {
        if rng.random_bool(0.5) {
            return read_request();
        }
        self.added += 1;
        let (f, body) = if self.is_broadcast {
            ("broadcast", body(json!({ "type": "broadcast", "message": self.added })))
        } else {
            ("add", body(json!({ "type": "add", "element": self.added })))
        };
        ClientRequest { f, value: Value::Int(self.added), body }
    }

    fn reply_fields(&self, f: &str) -> &'static [&'static str] {
        match (f, self.is_broadcast) {
            ("read", true) => &["messages"],
            ("read", false) => &["value"],
            _ => &[],
        }
    }

    fn handle_reply(
        &mut self,
        _client: usize,
        request: &ClientRequest,
        reply: &Body,
    ) -> Result<Value, String> {
        match self.reply_fields(request.f) {
            [name, ..] => match field(reply, name)? {
                Json::Array(elements) => {
                    Ok(Value::Vector(elements.iter().map(to_history_value).collect()))
                }
                other => Err(format!("`{name}` is not a list: {other}")),
            },
            [] => Ok(request.value.clone()),
        }
    }

    fn next_final_request(&mut self, client: usize) -> Option<ClientRequest> {
        self.final_reads.next_for(client)
    }

    fn has_final_requests(&self) -> bool {
        true
    }

    fn check_history(&mut self, history: &History<'_>) -> Vec<Check> {
        let mut elements: BTreeMap<&Value, Element<'_>> = BTreeMap::new();
        for add in history.operations.iter().filter(|add| add.f != "read") {
            if add.outcome != Outcome::Fail {
                let known = add.returned.unwrap_or(u64::MAX);
                elements.insert(&add.input, Element { add, known_at: known, last_missed_at: None });
            }
        }
        let mut reads: Vec<&Operation> = history
            .operations
            .iter()
            .filter(|o| o.f == "read" && o.outcome == Outcome::Ok)
            .collect();
        reads.sort_by_key(|read| read.returned);

        let mut lost = BTreeMap::new();
        let mut unexpected = None;
        for read in &reads {
            let mut seen = read.value.items().unwrap_or_default();
            seen.sort_unstable();
            for element in &seen {
                match elements.get_mut(element) {
                    Some(known) => {
                        known.known_at = known.known_at.min(read.returned.unwrap_or(u64::MAX));
                    }
                    None => unexpected = unexpected.or(Some((*read, *element))),
                }
            }
            for (value, element) in &mut elements {
                if element.known_at < read.invoked && seen.binary_search(value).is_err() {
                    element.last_missed_at = Some(read.invoked);
                    if read.invoked >= history.quiesced_at {
                        lost.entry(*value).or_insert((*element, *read));
                    }
                }
            }
        }

        let final_read_count =
            reads.iter().filter(|read| read.invoked >= history.quiesced_at).count();
        let mut stable_latencies: Vec<u64> = elements
            .values()
            .filter(|element| element.known_at != u64::MAX)
            .map(|element| {
                element.last_missed_at.map_or(0, |missed| missed - element.known_at) / 1_000_000
            })
            .collect();
        stable_latencies.sort_unstable();

        let verdict = if let Some((read, element)) = unexpected {
            let sentence =
                format!("{} read {element}, which no client had added", describe_process(read));
            invalid(sentence, [read])
        } else if let Some((value, (element, read))) = lost.first_key_value() {
            let more = match lost.len() {
                1 => String::new(),
                more => format!("; {} elements are missing in total", more),
            };
            let reader = describe_process(read);
            let writer = describe_process(element.add);
            let sentence = format!(
                "{reader} did not see {value} in its final read, although {writer} had added \
                 it{more}"
            );
            invalid(sentence, [element.add, *read])
        } else if final_read_count == 0 {
            Verdict::Unknown { why: "no final read succeeded".to_owned() }
        } else {
            Verdict::Valid { operations: elements.len() + reads.len(), partitions: 1 }
        };

        let lost_sample: Vec<String> =
            lost.keys().take(REPORTED_ELEMENTS_MAX).map(ToString::to_string).collect();
        let details = json!({
            "attempt-count": elements.len(),
            "lost-count": lost.len(),
            "lost": lost_sample,
            "stable-latencies": latency_quantiles(&stable_latencies),
        });
        vec![check("every element is everywhere", verdict, details)]
    }
}

/// Returns the quantiles of a sorted list of latencies in milliseconds.
fn latency_quantiles(sorted: &[u64]) -> Json {
    let at = |quantile: f64| {
        let mut rank = 0;
        while rank + 1 < sorted.len() && ratio(rank + 1, sorted.len()) < quantile {
            rank += 1;
        }
        sorted.get(rank).copied()
    };
    json!({ "0": at(0.0), "0.5": at(0.5), "0.95": at(0.95), "0.99": at(0.99), "1": at(1.0) })
}

fn ratio(count: usize, total: usize) -> f64 {
    let [count, total] = [count, total].map(|number| u32::try_from(number).unwrap_or(u32::MAX));
    f64::from(count) / f64::from(total.max(1))
}
