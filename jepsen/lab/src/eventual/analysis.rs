//! The checks that apply to every workload in eventual mode.
//!
//! Given the clients' operations and the final order that the members agreed on, this module
//! reports:
//!
//! 1. The mode's guarantees: [`DURABILITY`] and [`EXACTLY_ONCE`].
//! 2. Revoked responses ([`REVOCATION`]). Eventual mode allows them, but they make the verdict
//!    invalid because a client received a response that turned out to be wrong. The worst case is
//!    listed first; for the bank, that is the largest confirmed payment.
//! 3. Measurements of staleness, session guarantees and reordering, which do not affect the
//!    verdict.
//!
//! Convergence is checked in [`convergence`](crate::processes::convergence).

use std::collections::BTreeMap;

use serde_json::json;
use sixbells_checker::{
    Explanation, Verdict,
    history::Clock,
    report::Check,
    time_format::{duration, format_time},
};
use sixbells_jepsen::internal::replay::{Typed, debug_truncated};

use super::{
    DURABILITY, EXACTLY_ONCE, Guarantees, Revocation, Staleness, Visibility, guarantees,
    reorderings, revocations, settled, staleness,
};
use crate::machine::{Command, Response, Workbench, bank};

/// The name of the check that no response is revoked, which eventual mode does not guarantee.
pub(crate) const REVOCATION: &str = "revocation";
/// The maximum number of revocations listed in a report.
const LISTED_MAX: usize = 20;

/// Checks the operations against the final order that the members agreed on.
pub(crate) fn checks(operations: &[Typed<Workbench>], order: &[u64], clock: Clock) -> Vec<Check> {
    let mut checks = check_guarantees(operations, order);
    checks.push(check_revocations(operations, order, clock));
    checks
}

/// Checks durability and exactly-once execution. Checking stops at the first violation, which
/// leaves the other verdict unknown.
fn check_guarantees(operations: &[Typed<Workbench>], order: &[u64]) -> Vec<Check> {
    let acknowledged = operations.iter().filter(|o| o.is_write() && o.returned.is_some()).count();
    let violation = settled(operations, order).err();
    let check = |name: &str, checked: usize| {
        let verdict = match &violation {
            Some((guarantee, sentence)) if *guarantee == name => {
                invalid(sentence.clone(), Vec::new())
            }
            Some((_, sentence)) => Verdict::Unknown {
                why: format!("skipped because another check failed: {sentence}"),
            },
            None => Verdict::Valid { operations: checked, partitions: 1 },
        };
        Check { name: name.to_owned(), verdict, details: serde_json::Value::Null }
    };
    vec![check(DURABILITY, acknowledged), check(EXACTLY_ONCE, order.len())]
}

fn check_revocations(operations: &[Typed<Workbench>], order: &[u64], clock: Clock) -> Check {
    let (_, mut revoked) = revocations(operations, order);
    let acknowledged = operations.iter().filter(|o| o.is_write() && o.returned.is_some()).count();
    revoked.sort_by_key(|revoked| std::cmp::Reverse(severity(revoked)));
    let overspent_amounts: Vec<u64> = revoked.iter().filter_map(overspent).collect();
    let payments = overspent_amounts.len();
    let money: u64 = overspent_amounts.iter().sum();
    let details = json!({
        "answers": acknowledged, "revoked": revoked.len(), "payments": payments, "overspent": money,
    });

    let by_number: BTreeMap<u64, &Typed<Workbench>> =
        operations.iter().map(|operation| (operation.number, operation)).collect();
    let mut lines: Vec<String> = revoked
        .iter()
        .take(LISTED_MAX)
        .filter_map(|revoked| {
            let operation = by_number.get(&revoked.number)?;
            Some(describe_revocation(operation, revoked, clock))
        })
        .collect();

    let verdict = match lines.first().cloned() {
        None => Verdict::Valid { operations: acknowledged, partitions: 1 },
        Some(worst) => {
            let money = match payments {
                0 => String::new(),
                _ => format!(
                    "; {payments} of these were confirmed payments, which overspent {money} in \
                     total"
                ),
            };
            let count = revoked.len();
            let sentence =
                format!("{worst}: {count} of {acknowledged} responses were revoked{money}");
            if count > lines.len() {
                lines.push(format!("and {} more", count - lines.len()));
            }
            invalid(sentence, lines)
        }
    };
    Check { name: REVOCATION.to_owned(), verdict, details }
}

/// Describes a revocation. The node shown is the client's preferred node, which served the request
/// unless it was unreachable.
fn describe_revocation(
    operation: &Typed<Workbench>,
    revoked: &Revocation<Workbench>,
    clock: Clock,
) -> String {
    let Typed { process, node, returned, .. } = operation;
    let Revocation { command, tentative, final_response, .. } = revoked;
    let command = match command {
        Command::Bank(command) => debug_truncated(command),
        command => debug_truncated(command),
    };
    let node = node.as_deref().map_or(String::new(), |node| format!(" (a client of node {node})"));
    let at = returned.map_or(String::new(), |at| format!(" at {}", format_time(clock, at)));
    let tentative = format_response(tentative);
    let final_response = format_response(final_response);
    format!(
        "process {process}{node} received {tentative} for {command}{at}, but the final response was \
         {final_response}"
    )
}

fn format_response(response: &Response) -> String {
    match response {
        Response::Bank(response) => debug_truncated(response),
        response => debug_truncated(response),
    }
}

/// Returns the amount of a payment that was confirmed but finally rejected. Payments from an
/// account to itself are ignored.
pub(crate) fn overspent(revoked: &Revocation<Workbench>) -> Option<u64> {
    match &revoked.command {
        Command::Bank(bank::Command::Pay { from, to, amount })
            if from != to && revoked.tentative.is_done() && !revoked.final_response.is_done() =>
        {
            Some(*amount)
        }
        _ => None,
    }
}

/// Ranks a revocation by the amount overspent, then by whether it revokes a success.
fn severity(revoked: &Revocation<Workbench>) -> (u64, bool) {
    (overspent(revoked).unwrap_or(0), revoked.tentative.is_done())
}

/// Returns report lines on staleness, session guarantees and reordering.
pub(crate) fn notes(operations: &[Typed<Workbench>], order: &[u64], clock: Clock) -> Vec<String> {
    let visibility = Visibility::new(operations, order);
    let staleness = staleness(&visibility);
    let mut notes = Vec::new();
    if !staleness.ages.is_empty() {
        notes.extend(staleness_notes(&staleness, operations, clock));
    }
    let guarantees = guarantees(&visibility, |_| true);
    if guarantees.judged > 0 {
        notes.push(session_note(&guarantees));
    }
    let reordered = reorderings(operations);
    if let Some(first) = reordered.first() {
        let later = &operations[first.after];
        let earlier = &operations[first.before];
        notes.push(format!(
            "{} list reads returned two elements in a different order than the previous read; the \
             first was by process {} at {}, after a read by process {} at {}",
            reordered.len(),
            later.process,
            format_time(clock, later.invoked),
            earlier.process,
            format_time(clock, earlier.invoked),
        ));
    }
    notes
}

fn staleness_notes(
    staleness: &Staleness,
    operations: &[Typed<Workbench>],
    clock: Clock,
) -> impl Iterator<Item = String> {
    let stale = staleness.stale();
    let all = staleness.ages.len();
    let worst = staleness.worst().map_or(String::new(), |age| {
        format!(
            "; the stalest, by process {} at {}, missed {} writes, the latest of which was \
             acknowledged {} earlier",
            operations[age.read].process,
            format_time(clock, age.called),
            age.missed,
            duration(age.since)
        )
    });
    let share =
        |(bucket_ms, share): (u64, f64)| format!("{:.1} % after {bucket_ms} ms", share * 100.0);
    let curve: Vec<String> = staleness.curve().into_iter().map(share).collect();
    [
        format!("{stale} of {all} reads were stale{worst}"),
        format!("stale reads by time since the latest acknowledged write: {}", curve.join(", ")),
    ]
    .into_iter()
}

fn session_note(guarantees: &Guarantees) -> String {
    let Guarantees { judged, lapses } = guarantees;
    let read_your_writes = lapses.iter().filter(|violation| violation.own).count();
    format!(
        "without session tokens, {read_your_writes} of {judged} reads violated read-your-writes, and {} \
         violated monotonic reads",
        lapses.len() - read_your_writes
    )
}

fn invalid(sentence: String, operations: Vec<String>) -> Verdict {
    let explanation = Explanation { sentence, operations, ..Explanation::default() };
    Verdict::Invalid { explanation }
}

#[cfg(test)]
mod tests {
    use sixbells_jepsen::internal::replay::Act;

    use super::*;

    fn pay(number: u64, amount: u64, response: bank::Response) -> Typed<Workbench> {
        let command = Command::Bank(bank::Command::Pay { from: 1, to: 2, amount });
        write(number, command, response)
    }

    fn write(number: u64, command: Command, response: bank::Response) -> Typed<Workbench> {
        let act = Act::Write { command, response: Some(Response::Bank(response)) };
        let (node, returned) = (Some("3".to_owned()), Some(number * 1_000_000_000 + 1));
        let invoked = number * 1_000_000_000;
        Typed { process: number, number, node, invoked, returned, act }
    }

    fn open(account: u64) -> Typed<Workbench> {
        let command = Command::Bank(bank::Command::Open { account, deposit: 10 });
        write(account, command, bank::Response::Done)
    }

    #[test]
    fn largest_revoked_payment_is_reported_first() {
        use bank::Response::{Done, Insufficient};
        let operations = [
            open(1),
            open(2),
            pay(3, 9, Done),
            pay(4, 2, Done),
            pay(5, 7, Done),
            pay(6, 1, Insufficient(0)),
        ];
        let checks = checks(&operations, &[1, 2, 3, 4, 5, 6], Clock::Nanoseconds);
        let verdicts: Vec<_> = checks.iter().map(|c| (c.name.as_str(), c.verdict.word())).collect();
        assert_eq!(
            verdicts,
            [(DURABILITY, "valid"), (EXACTLY_ONCE, "valid"), (REVOCATION, "invalid")]
        );
        let Verdict::Invalid { explanation } = &checks[2].verdict else { panic!("{checks:?}") };
        assert_eq!(
            explanation.sentence,
            "process 5 (a client of node 3) received Done for Pay { from: 1, to: 2, amount: 7 } \
             at 5.000 s, but the final response was Insufficient(1): 3 of 6 responses were \
             revoked; 2 of these were confirmed payments, which overspent 9 in total"
        );
        assert_eq!(explanation.operations.len(), 3);
        assert_eq!(checks[2].details["overspent"], 9);
    }

    #[test]
    fn lost_and_duplicate_commands_fail_the_matching_check() {
        let operations = [open(1), open(2)];
        let verdicts = |order: &[u64]| {
            let checks = checks(&operations, order, Clock::Nanoseconds);
            (checks[0].verdict.word(), checks[1].verdict.word())
        };
        assert_eq!(verdicts(&[1, 2]), ("valid", "valid"));
        assert_eq!(verdicts(&[1]), ("invalid", "unknown"));
        assert_eq!(verdicts(&[1, 2, 1]), ("unknown", "invalid"));
    }
}
