//! The `kafka` workload: one append-only log per key.
//!
//! Clients send messages, poll the logs, and commit and list offsets. The checker reports the first
//! violation of these properties:
//!
//! - Each offset holds one message, and each message has one offset.
//! - A poll returns, in order, every message from the requested offset to the last offset that it
//!   returns. Offsets need not be contiguous.
//! - Every client's final polls return every message that was polled earlier. As in Maelstrom, the
//!   newest messages may never be polled at all.
//! - A committed offset never regresses, unless an older commit may still be in flight.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;
use rand::rngs::SmallRng;
use serde_json::{Value as Json, json};
use sixbells_checker::Verdict;
use sixbells_checker::history::Value;
use sixbells_checker::report::Check;

use super::{ClientRequest, History, Workload, check, field, invalid};
use crate::message::{Body, body, to_history_value};

const KEYS: usize = 4;

/// An offset for each key.
type Offsets = BTreeMap<String, u64>;

/// Generates log operations, and checks most properties as the replies arrive.
#[derive(Debug, Default)]
pub(super) struct KafkaWorkload {
    sent: i64,
    /// The key and message of every invoked send, whatever its outcome.
    attempted_sends: BTreeSet<(String, String)>,
    /// The message observed at each key and offset.
    messages: BTreeMap<(String, u64), Json>,
    /// The offset observed for each key and message.
    message_offsets: BTreeMap<(String, String), u64>,
    acknowledged: Vec<(String, u64)>,
    consumers: BTreeMap<usize, Consumer>,
    polls: Vec<PollResult>,
    /// The number of polls recorded before the final polls started.
    polls_before_final: Option<usize>,
    /// The highest offset of each key that any client has tried to commit.
    attempted_commits: Offsets,
    committed: Offsets,
    /// Unacknowledged commits, by sequence number.
    pending_commits: BTreeMap<u64, Offsets>,
    commits: u64,
    violation: Option<String>,
}

/// One client's position in the logs.
#[derive(Debug, Default)]
struct Consumer {
    /// The offsets to poll from next.
    next_offsets: Offsets,
    /// The sequence number of this client's latest commit.
    last_commit: u64,
    /// Lower bounds for `list_committed_offsets`: the offsets committed when it was invoked.
    expected: Offsets,
    /// Whether the client has started its final pass, which rereads every log from the start.
    in_final_pass: bool,
    is_done: bool,
}

/// The offsets that one poll returned for one key.
#[derive(Debug)]
struct PollResult {
    key: String,
    from: u64,
    offsets: Vec<u64>,
    is_final: bool,
}

impl KafkaWorkload {
    fn poll_request(&self, client: usize) -> ClientRequest {
        let next = self.consumers.get(&client).map(|consumer| &consumer.next_offsets);
        let from = |key: String| {
            let from = next.and_then(|next| next.get(&key)).copied().unwrap_or(0);
            (key, from)
        };
        let offsets: Offsets = keys().map(from).collect();
        let body = body(json!({ "type": "poll", "offsets": offsets }));
        ClientRequest { f: "poll", value: to_history_value(&json!(offsets)), body }
    }

    fn record_violation(&mut self, describe: impl FnOnce() -> String) {
        if self.violation.is_none() {
            self.violation = Some(describe());
        }
    }

    /// Records a message's offset, and checks it against earlier observations.
    fn record_message(&mut self, key: &str, offset: u64, message: &Json) {
        let before = self.messages.insert((key.to_owned(), offset), message.clone());
        if let Some(before) = before.filter(|before| before != message) {
            self.record_violation(|| {
                format!("offset {offset} of {key} has two messages, {before} and {message}")
            });
        }
        let previous_offset =
            self.message_offsets.insert((key.to_owned(), message.to_string()), offset);
        if let Some(previous_offset) =
            previous_offset.filter(|previous_offset| *previous_offset != offset)
        {
            self.record_violation(|| {
                format!("message {message} appears twice in {key}, at offsets {previous_offset} and {offset}")
            });
        }
    }

    /// Checks and records the result of a poll. Fails if the reply is malformed.
    fn record_poll(&mut self, client: usize, messages: &Json) -> Result<(), String> {
        let Json::Object(messages) = messages else {
            return Err("`msgs` is not an object".to_owned());
        };
        let position = self.consumers.entry(client).or_default();
        let mut next = std::mem::take(&mut position.next_offsets);
        let in_final_pass = position.in_final_pass;
        let count =
            keys().filter_map(|key| Some(messages.get(&key)?.as_array()?.len())).sum::<usize>();
        // Polls may return partial results, so only an empty one marks the end of the logs.
        let is_final = in_final_pass && count == 0;

        for key in keys() {
            let list = messages.get(&key).and_then(Json::as_array).cloned().unwrap_or_default();
            let from = next.get(&key).copied().unwrap_or(0);
            let mut offsets = Vec::new();
            for pair in &list {
                let (Some(offset), Some(message)) = (pair[0].as_u64(), pair.get(1)) else {
                    return Err(format!("`msgs` contains {pair}, expected [offset, message]"));
                };
                if offsets.last().copied().map_or(offset < from, |last| offset <= last) {
                    self.record_violation(|| {
                        format!(
                            "a poll of {key} from offset {from} returned offsets out of order: \
                             {list:?}"
                        )
                    });
                }
                if !self.attempted_sends.contains(&(key.clone(), message.to_string())) {
                    self.record_violation(|| {
                        format!(
                            "a poll of {key} returned {message}, which no client sent to that key"
                        )
                    });
                }

                self.record_message(&key, offset, message);
                offsets.push(offset);
                next.insert(key.clone(), offset + 1);
            }
            self.polls.push(PollResult { key, from, offsets, is_final });
        }

        let has_violation = self.violation.is_some();
        let consumer = self.consumers.entry(client).or_default();
        // Stop the final pass after a violation, because a faulty node may never return an empty
        // poll.
        consumer.next_offsets = next;
        consumer.is_done = is_final || in_final_pass && has_violation;
        Ok(())
    }

    /// Describes a known message that a poll skipped over, if any.
    fn find_skipped(&self) -> Option<String> {
        self.polls.iter().find_map(|PollResult { key, from, offsets, is_final }| {
            let last = offsets.last().copied();
            let range = (key.clone(), *from)..=(key.clone(), last?);
            let ((_, offset), message) =
                self.messages.range(range).find(|((_, offset), _)| !offsets.contains(offset))?;
            let suffix = if *is_final { " during the final reads" } else { "" };
            Some(format!(
                "a poll of {key} from offset {from} to {} skipped offset {offset} (message \
                 {message}){suffix}",
                last?
            ))
        })
    }

    /// Returns the highest offset of each key among the first `polls` polls.
    fn highest_polled(&self, polls: usize) -> Offsets {
        let mut seen = Offsets::new();
        for poll in &self.polls[..polls] {
            if let Some(last) = poll.offsets.last() {
                let seen = seen.entry(poll.key.clone()).or_default();
                *seen = (*seen).max(*last);
            }
        }
        seen
    }

    /// Describes a message that was polled earlier but is missing from a final pass, if any.
    fn find_lost(&self) -> Option<String> {
        let seen = self.highest_polled(self.polls_before_final?);
        self.polls.iter().filter(|poll| poll.is_final).find_map(|PollResult { key, from, .. }| {
            let offset = seen.get(key).filter(|offset| *offset >= from)?;
            Some(format!(
                "the message at offset {offset} of {key} was read earlier, but is missing from the \
                 final poll"
            ))
        })
    }
}

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|key| format!("k{key}"))
}

impl Workload for KafkaWorkload {
    fn next_request(&mut self, client: usize, rng: &mut SmallRng) -> ClientRequest {
        match rng.random_range(0..10) {
            0..5 => {
                self.sent += 1;
                let key = format!("k{}", rng.random_range(0..KEYS));
                let sent = self.sent;
                self.attempted_sends.insert((key.clone(), sent.to_string()));
                let body = body(json!({ "type": "send", "key": key, "msg": sent }));
                ClientRequest {
                    f: "send",
                    value: Value::Vector(vec![Value::Text(key), Value::Int(sent)]),
                    body,
                }
            }
            5..8 => self.poll_request(client),
            8 => {
                let consumer = self.consumers.entry(client).or_default();
                let read = consumer
                    .next_offsets
                    .iter()
                    .filter_map(|(key, next)| Some((key, next.checked_sub(1)?)));
                // Only commit increasing offsets, so that the newest commit is always the highest.
                let is_new = |(key, offset): &(&String, u64)| {
                    self.attempted_commits.get(*key).is_none_or(|attempted| attempted < offset)
                };
                let offsets: Offsets =
                    read.filter(is_new).map(|(key, offset)| (key.clone(), offset)).collect();
                if offsets.is_empty() {
                    return self.poll_request(client);
                }

                self.commits += 1;
                consumer.last_commit = self.commits;
                self.attempted_commits.extend(offsets.clone());
                self.pending_commits.insert(self.commits, offsets.clone());
                let body = body(json!({ "type": "commit_offsets", "offsets": offsets }));
                ClientRequest {
                    f: "commit_offsets",
                    value: to_history_value(&json!(offsets)),
                    body,
                }
            }
            _ => {
                self.consumers.entry(client).or_default().expected = self.committed.clone();
                let keys: Vec<String> = keys().collect();
                let body = body(json!({ "type": "list_committed_offsets", "keys": keys }));
                ClientRequest {
                    f: "list_committed_offsets",
                    value: to_history_value(&json!(keys)),
                    body,
                }
            }
        }
    }

    fn reply_fields(&self, f: &str) -> &'static [&'static str] {
        match f {
            "send" => &["offset"],
            "poll" => &["msgs"],
            "list_committed_offsets" => &["offsets"],
            _ => &[],
        }
    }

    fn handle_reply(
        &mut self,
        client: usize,
        request: &ClientRequest,
        reply: &Body,
    ) -> Result<Value, String> {
        match request.f {
            "send" => {
                let offset = field(reply, "offset")?;
                let position = offset
                    .as_u64()
                    .ok_or_else(|| format!("`offset` is not a non-negative integer: {offset}"))?;
                let key =
                    request.body.get("key").and_then(Json::as_str).unwrap_or_default().to_owned();
                self.record_message(
                    &key,
                    position,
                    &request.body.get("msg").cloned().unwrap_or_default(),
                );
                // No poll follows the update that ends the test.
                if self.polls_before_final.is_none() {
                    self.acknowledged.push((key, position));
                }

                let mut result = request
                    .value
                    .items()
                    .unwrap_or_default()
                    .into_iter()
                    .cloned()
                    .collect::<Vec<_>>();
                result.push(to_history_value(offset));
                Ok(Value::Vector(result))
            }
            "poll" => {
                let messages = field(reply, "msgs")?;
                self.record_poll(client, messages)?;
                Ok(to_history_value(messages))
            }
            "commit_offsets" => {
                let commit = self.consumers.entry(client).or_default().last_commit;
                for (key, offset) in self.pending_commits.remove(&commit).unwrap_or_default() {
                    // Another pending commit of this key could still overwrite the offset.
                    if self.pending_commits.values().all(|pending| !pending.contains_key(&key)) {
                        let committed = self.committed.entry(key).or_default();
                        *committed = offset.max(*committed);
                    }
                }
                Ok(request.value.clone())
            }
            _ => {
                let offsets = field(reply, "offsets")?;
                let expected =
                    std::mem::take(&mut self.consumers.entry(client).or_default().expected);
                for (key, committed) in expected {
                    let result = offsets.get(&key).and_then(Json::as_u64);
                    if result.is_none_or(|result| result < committed) {
                        let result =
                            result.map_or("nothing".to_owned(), |result| result.to_string());
                        self.record_violation(|| {
                            format!(
                                "the committed offset of {key} regressed from {committed} to \
                                 {result}"
                            )
                        });
                    }
                }
                Ok(to_history_value(offsets))
            }
        }
    }

    fn next_final_request(&mut self, client: usize) -> Option<ClientRequest> {
        self.polls_before_final.get_or_insert(self.polls.len());
        let consumer = self.consumers.entry(client).or_default();
        if !consumer.in_final_pass {
            *consumer = Consumer { in_final_pass: true, ..Consumer::default() };
        }
        (!consumer.is_done).then(|| self.poll_request(client))
    }

    fn has_final_requests(&self) -> bool {
        true
    }

    fn check_history(&mut self, history: &History<'_>) -> Vec<Check> {
        let violation =
            self.violation.take().or_else(|| self.find_skipped()).or_else(|| self.find_lost());
        let seen = self.highest_polled(self.polls.len());
        let unseen =
            self.acknowledged.iter().filter(|(key, offset)| seen.get(key) < Some(offset)).count();
        let count = |key: &String| {
            self.acknowledged.iter().filter(|(acked_key, _)| acked_key == key).count()
        };
        let never_polled = keys()
            .find(|key| !seen.contains_key(key) && count(key) > usize::from(!seen.is_empty()));

        let verdict = match violation {
            Some(sentence) => invalid(sentence, []),
            None if !self.polls.iter().any(|poll| poll.is_final) => {
                Verdict::Unknown { why: "no final poll succeeded".to_owned() }
            }
            None if let Some(key) = never_polled => Verdict::Unknown {
                why: format!("none of the acknowledged messages of {key} was returned by a poll"),
            },
            None if unseen > KEYS && unseen * 2 > self.acknowledged.len() => Verdict::Unknown {
                why: format!(
                    "{unseen} of the {} acknowledged messages were never returned by a poll",
                    self.acknowledged.len()
                ),
            },
            None => Verdict::Valid { operations: history.operations.len(), partitions: KEYS },
        };

        let details = json!({ "acknowledged": self.acknowledged.len(), "unseen": unseen, "polls": self.polls.len() });
        vec![check("no message is lost, skipped or moved", verdict, details)]
    }
}

#[cfg(test)]
mod tests {
    use sixbells_checker::history::Clock;

    use super::*;

    /// Checks a log with three acknowledged messages, of which an initial poll returns the first
    /// `early`, and the final pass returns the first `late`.
    fn check_polls(early: usize, late: usize) -> Check {
        let mut workload = KafkaWorkload::default();
        let all: Vec<[u64; 2]> = (0..3).map(|offset| [offset, offset + 1]).collect();
        for [offset, message] in &all {
            workload.attempted_sends.insert(("k0".into(), message.to_string()));
            workload.acknowledged.push(("k0".into(), *offset));
        }
        workload.record_poll(0, &json!({ "k0": all[..early] })).unwrap();
        let mut remaining = &all[..late];
        while workload.next_final_request(0).is_some() {
            workload.record_poll(0, &json!({ "k0": std::mem::take(&mut remaining) })).unwrap();
        }
        workload
            .check_history(&History {
                operations: &[],
                clock: Clock::Nanoseconds,
                quiesced_at: 0,
                interrupted: &BTreeSet::new(),
            })
            .remove(0)
    }

    /// A node that only exposes a message once the next one is appended is still valid.
    #[test]
    fn unseen_tail_is_valid_but_losing_a_polled_message_is_not() {
        let verdicts =
            [(1, 2), (2, 1), (0, 0)].map(|(early, late)| check_polls(early, late).verdict.word());
        assert_eq!(verdicts, ["valid", "invalid", "unknown"]);
        assert_eq!(check_polls(1, 2).details["unseen"], 1);
    }
}
