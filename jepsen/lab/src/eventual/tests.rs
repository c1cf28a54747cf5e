//! Tests that each checker detects its anomaly and accepts histories without it.

use sixbells_jepsen::internal::replay::{Act, Typed};

use super::*;
use crate::machine::{Answer, Command, Query, Response, Workbench, bank};

type Times = (u64, u64);

fn typed(number: u64, process: u64, times: Times, act: Act<Workbench>) -> Typed<Workbench> {
    let ((invoked, returned), node) = (times, Some(process.to_string()));
    Typed { process, number, node, invoked, returned: Some(returned), act }
}

fn write(
    number: u64,
    process: u64,
    times: Times,
    command: Command,
    response: Response,
) -> Typed<Workbench> {
    typed(number, process, times, Act::Write { command, response: Some(response) })
}

fn read(number: u64, process: u64, times: Times, query: Query, answer: Answer) -> Typed<Workbench> {
    typed(number, process, times, Act::Read { query, answer: Some(answer) })
}

fn append(number: u64, process: u64, at: u64) -> Typed<Workbench> {
    let value = i64::try_from(number).unwrap();
    write(number, process, (at, at + 1), Command::Append { key: 1, value }, Response::Done)
}

fn list(number: u64, process: u64, at: u64, seen: &[i64]) -> Typed<Workbench> {
    read(number, process, (at, at + 1), Query::List(1), Answer::List(seen.to_vec()))
}

fn pay(number: u64, process: u64, at: u64, response: bank::Response) -> Typed<Workbench> {
    let pay = bank::Command::Pay { from: 1, to: 2, amount: 7 };
    write(number, process, (at, at + 1), Command::Bank(pay), Response::Bank(response))
}

fn open(number: u64, account: u64) -> Typed<Workbench> {
    let open = bank::Command::Open { account, deposit: 10 };
    write(number, 9, (number, number), Command::Bank(open), Response::Bank(bank::Response::Done))
}

#[test]
fn detects_lost_duplicate_and_unknown_commands() {
    let operations = [append(1, 1, 0), append(2, 2, 5), list(3, 1, 9, &[1, 2])];
    assert_eq!(settled(&operations, &[2, 1]), Ok(()));
    let (guarantee, message) = settled(&operations, &[2]).unwrap_err();
    assert_eq!(guarantee, DURABILITY);
    assert!(message.contains("#1 process 1"), "{message}");
    assert_eq!(settled(&operations, &[1, 2, 1]).unwrap_err().0, EXACTLY_ONCE);
    assert_eq!(settled(&operations, &[1, 2, 4]).unwrap_err().0, EXACTLY_ONCE);
    assert_eq!(settled(&operations, &[1, 2, 3]).unwrap_err().0, EXACTLY_ONCE, "3 is a read");
}

#[test]
fn unacknowledged_write_is_optional() {
    let unknown = Typed { returned: None, ..append(1, 1, 0) };
    assert_eq!(settled(std::slice::from_ref(&unknown), &[1]), Ok(()));
    assert_eq!(settled(&[unknown], &[]), Ok(()));
}

/// The final balances are consistent, so only the revoked response reveals the double spend.
#[test]
fn double_spend_is_a_revocation() {
    let done = bank::Response::Done;
    let operations = [open(1, 1), open(2, 2), pay(3, 1, 10, done.clone()), pay(4, 2, 10, done)];
    let (machine, revoked) = revocations(&operations, &[1, 2, 4, 3]);
    assert_eq!(machine.bank().total(), 20);
    assert_eq!(revoked.len(), 1);
    assert_eq!(revoked[0].number, 3);
    assert_eq!(revoked[0].final_response, Response::Bank(bank::Response::Insufficient(3)));
    let (_, none) = revocations(&operations[..3], &[1, 2, 3]);
    assert!(none.is_empty());
}

#[test]
fn staleness_is_measured_from_latest_acknowledged_write() {
    let operations = [
        append(1, 1, 0),
        append(2, 1, 10),
        list(3, 2, 2_000_000, &[1]),
        list(4, 2, 3_000_000, &[1, 2]),
    ];
    let visibility = Visibility::new(&operations, &[1, 2]);
    let found = staleness(&visibility);
    assert_eq!((found.ages.len(), found.stale()), (2, 1));
    let worst = found.worst().unwrap();
    assert_eq!((worst.read, worst.missed, worst.since), (2, 1, 2_000_000 - 11));
    assert_eq!(found.curve(), [(1, 0.5)]);
}

#[test]
fn rejected_write_does_not_make_reads_stale() {
    let cas = |number, to| {
        let command = Command::Cas { key: 1, from: None, to };
        write(number, number, (0, 1), command, Response::Done)
    };
    let seen = |value| read(3, 3, (5, 6), Query::Register(1), Answer::Register(value));
    let staleness_of = |value, order: &[u64]| {
        let operations = [cas(1, 10), cas(2, 20), seen(value)];
        staleness(&Visibility::new(&operations, order)).stale()
    };
    assert_eq!(staleness_of(Some(10), &[1, 2]), 0);
    assert_eq!(staleness_of(None, &[1, 2]), 1);
    // Reading a revoked value does not count as a stale read.
    assert_eq!(staleness_of(Some(20), &[1, 2]), 0);
}

#[test]
fn detects_read_your_writes_and_monotonic_read_violations() {
    let own = [append(1, 7, 0), list(2, 7, 5, &[])];
    let result = guarantees(&Visibility::new(&own, &[1]), |_| true);
    assert_eq!(result.lapses, [SessionViolation { read: 1, write: 0, own: true }]);
    let observed = [append(1, 8, 0), list(2, 7, 5, &[1]), list(3, 7, 9, &[])];
    let result = guarantees(&Visibility::new(&observed, &[1]), |operation| operation.process == 7);
    assert_eq!(result.lapses, [SessionViolation { read: 2, write: 0, own: false }]);
    // A third process has not observed the write, so it may miss it.
    let others = [append(1, 8, 0), list(2, 7, 5, &[1]), list(3, 6, 9, &[])];
    let result = guarantees(&Visibility::new(&others, &[1]), |_| true);
    assert!(result.lapses.is_empty() && result.judged == 0);
}

/// Process 8 times out and retries on another node, which assigns a later timestamp. On that node,
/// the retry overwrites process 7's write, although the final order keeps only the first attempt.
#[test]
fn retried_write_may_hide_later_write() {
    let to = |value| Command::Write { key: 1, value };
    let seen = read(3, 7, (50, 51), Query::Register(1), Answer::Register(Some(10)));
    let violations = |returned| {
        let operations = [
            write(1, 8, (0, returned), to(10), Response::Done),
            write(2, 7, (20, 21), to(20), Response::Done),
            seen.clone(),
        ];
        guarantees(&Visibility::new(&operations, &[1, 2]), |_| true).lapses.len()
    };
    assert_eq!((violations(40), violations(10)), (0, 1));
}

#[test]
fn insertion_before_observed_element_is_a_reordering() {
    let grown = [list(1, 3, 0, &[1]), list(2, 3, 5, &[1, 2])];
    assert!(reorderings(&grown).is_empty());
    let changed = [list(1, 3, 0, &[1, 3]), list(2, 3, 5, &[1, 2, 3])];
    let found = Reordering { before: 0, after: 1, came: 2, shown: 3 };
    assert_eq!(reorderings(&changed), [found]);
    let elsewhere = [list(1, 3, 0, &[1, 3]), list(2, 4, 5, &[1, 2, 3])];
    assert!(reorderings(&elsewhere).is_empty());
}

/// A wrong clock puts process 9's write before the one that process 7 has already read. Process 7
/// never observed it, so its second read is a violation only if process 8 cannot have retried.
#[test]
fn register_read_does_not_observe_every_earlier_write() {
    let to = |value| Command::Write { key: 1, value };
    let seen = |number, times, value| {
        read(number, 7, times, Query::Register(1), Answer::Register(Some(value)))
    };
    let violations = |returned| {
        let operations = [
            write(1, 8, (0, returned), to(10), Response::Done),
            write(2, 6, (20, 21), to(20), Response::Done),
            seen(3, (30, 31), 20),
            seen(4, (50, 51), 10),
            write(5, 9, (60, 61), to(50), Response::Done),
        ];
        guarantees(&Visibility::new(&operations, &[1, 5, 2]), |_| true).lapses
    };
    assert_eq!(violations(40), []);
    assert_eq!(violations(10), [SessionViolation { read: 3, write: 1, own: false }]);
}
