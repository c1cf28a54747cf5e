//! Shows that each check can pass, fail and go unexercised, and that failures reach the verdict.

use std::{assert_matches, time::Duration};

use sixbells::{Error, Mode};

use super::{
    ALICE, BOB, Customer, FAULT,
    analysis::{Analysis, Comparison, PartitionSide, Phase, Tally},
    guarantees::{Cell, Guarantee},
    history::History,
    recording::{
        Account, Action, Experiments, Partition, ReadMethod, Recording, Reply, Request, Settlement,
        SteadyWrites, Withdrawal, Write,
    },
};
use crate::contrast::Finding;

const PARTITION: Partition = Partition { isolated: 3, during: FAULT };

/// A request to the isolated node that takes 10 ms.
fn request(client: u64, ms: u64, action: Action, result: Result<Reply, Error>) -> Request {
    let start = Duration::from_millis(ms);
    Request { client, node: 3, action, start, end: start + Duration::from_millis(10), result }
}

fn increment(client: u64, ms: u64) -> Request {
    request(client, ms, Action::Increment, Ok(Reply::Done))
}

fn read(client: u64, ms: u64, value: i64) -> Request {
    request(client, ms, Action::Read, Ok(Reply::Value(value)))
}

fn timed_out(mut request: Request) -> Request {
    request.result = Err(Error::Unknown(String::new().into()));
    request
}

fn check(guarantee: Guarantee, requests: &[Request]) -> Cell {
    guarantee.check(&History::new(requests.to_vec(), &PARTITION).unwrap(), &PARTITION)
}

/// The positions of the events that a counterexample highlights.
fn culprits(cell: Cell) -> Vec<usize> {
    let Cell::Violated(explanation) = cell else { panic!("expected a violation: {cell:?}") };
    explanation.culprits
}

const HELD: Cell = Cell::Held { reads: 1 };

#[test]
fn linearizability_covers_the_writes_of_other_clients() {
    let check = |read| check(Guarantee::Linearizable, &[increment(1, 0), read]);
    assert_eq!(check(read(2, 20, 1)), HELD);
    assert_eq!(check(read(2, 5, 0)), HELD);
    assert!(culprits(check(read(2, 20, 0))).contains(&2));
    assert_eq!(check(timed_out(read(2, 20, 0))), Cell::NotExercised);
}

#[test]
fn read_your_writes_covers_only_the_clients_own_acknowledged_writes() {
    let check = |write, value| check(Guarantee::ReadYourWrites, &[write, read(1, 10, value)]);
    assert_eq!(check(increment(1, 0), 1), HELD);
    assert_eq!(culprits(check(increment(1, 0), 0)), [0, 2]);
    assert_eq!(check(increment(2, 0), 0), Cell::NotExercised);
    assert_eq!(check(timed_out(increment(1, 0)), 0), Cell::NotExercised);
}

#[test]
fn monotonic_reads_compares_the_successful_reads_of_one_client() {
    let check =
        |last| check(Guarantee::MonotonicReads, &[read(1, 0, 2), timed_out(read(1, 20, 0)), last]);
    assert_eq!(check(read(1, 40, 2)), HELD);
    assert_eq!(culprits(check(read(1, 40, 1))), [0, 4]);
    assert_eq!(check(read(2, 40, 1)), Cell::NotExercised);
}

#[test]
fn bounded_staleness_allows_a_read_to_miss_only_recent_writes() {
    let check =
        |read| check(Guarantee::BoundedStaleness, &[increment(1, 0), increment(1, 1_000), read]);
    assert_eq!(check(read(2, 4_010, 1)), HELD);
    assert_eq!(culprits(check(read(2, 4_011, 1))), [2, 4]);
    assert_eq!(check(read(2, 3_000, 0)), Cell::NotExercised);
}

#[test]
fn availability_covers_only_reads_at_the_isolated_node_during_the_partition() {
    let check = |request| check(Guarantee::AvailableInMinority, &[request]);
    assert_eq!(check(read(1, 6_000, 0)), HELD);
    assert_eq!(culprits(check(timed_out(read(1, 6_000, 0)))), [1]);
    let at_majority = Request { node: 1, ..read(1, 6_000, 0) };
    for irrelevant in [read(1, 4_995, 0), read(1, 14_995, 0), increment(1, 6_000), at_majority] {
        assert_eq!(check(irrelevant), Cell::NotExercised);
    }
}

fn settled(request: Request, ms: u64, is_revoked: bool) -> Write {
    Write { request, settled: Some(Settlement { at: Duration::from_millis(ms), is_revoked }) }
}

fn unanswered(request: Request) -> Write {
    Write { request: timed_out(request), settled: None }
}

fn withdraw(customer: Customer, ms: u64) -> Request {
    request(customer.wallet, ms, Action::Withdraw(customer.amount), Ok(Reply::Done))
}

/// A minimal recording of the expected behaviour.
fn recording(mode: Mode) -> Recording {
    let bob = withdraw(BOB, 8_000);
    let alice = Request { node: 1, ..withdraw(ALICE, 11_000) };
    let (bob, alice, account) = match mode {
        Mode::Strong => (
            unanswered(bob),
            settled(alice, 11_010, false),
            Account { balance: 20, paid: vec!["Alice"] },
        ),
        Mode::Eventual => (
            settled(bob, 15_100, false),
            settled(alice, 15_100, true),
            Account { balance: 40, paid: vec!["Bob"] },
        ),
    };
    let writes = vec![settled(increment(3, 6_000), 15_100, false), unanswered(increment(3, 7_000))];
    Recording {
        mode,
        partition: PARTITION,
        reads: vec![read(3, 50, 100), read(3, 14_995, account.balance)],
        local_reads: Vec::new(),
        withdrawals: vec![
            Withdrawal { customer: BOB, write: bob },
            Withdrawal { customer: ALICE, write: alice },
        ],
        steady: SteadyWrites { writes, count: Some(1) },
        states: [].into(),
        converged: Some(account),
        probes: Vec::new(),
        crash: None,
    }
}

fn compare(mode: Mode, change: fn(&mut Recording)) -> Comparison {
    let [mut strong, mut eventual] = [Mode::Strong, Mode::Eventual].map(recording);
    change(if mode == Mode::Strong { &mut strong } else { &mut eventual });
    let [strong, eventual] = [strong, eventual].map(|recording| {
        let idle = SteadyWrites { writes: Vec::new(), count: Some(0) };
        let experiments =
            Experiments { outage: idle.clone(), wide_area: idle, ..Experiments::default() };
        Analysis::new(recording, experiments).unwrap()
    });
    Comparison { testbed: "nodes", strong, eventual }
}

fn breaks(mode: Mode, change: fn(&mut Recording)) -> bool {
    matches!(compare(mode, change).outcome(), Finding::Broken(broken, _) if broken == mode)
}

fn set_revoked(write: &mut Write, is_revoked: bool) {
    write.settled.as_mut().unwrap().is_revoked = is_revoked;
}

#[test]
fn a_broken_guarantee_makes_the_run_invalid() {
    assert_eq!(compare(Mode::Strong, |_| {}).outcome(), Finding::AsExpected);
    assert!(breaks(Mode::Strong, |run| run.reads.push(read(3, 12_000, 100))));
    assert!(breaks(Mode::Strong, |run| run.crash = Some("node 1 panicked".to_owned())));
    assert!(breaks(Mode::Eventual, |run| run.converged = None));
    assert!(breaks(Mode::Eventual, |run| set_revoked(&mut run.withdrawals[1].write, false)));
    assert!(breaks(Mode::Eventual, |run| set_revoked(&mut run.withdrawals[0].write, true)));
    assert!(breaks(Mode::Eventual, |run| run.withdrawals[0].write.settled = None));
    assert!(breaks(Mode::Eventual, |run| {
        run.probes.push((ReadMethod::Session, vec![increment(1, 0), read(1, 20, 0)]));
    }));
}

#[test]
fn each_steady_write_must_take_effect_once_and_become_final_only_after_the_fault() {
    // One write was acknowledged, and the outcome of another is unknown.
    assert!(breaks(Mode::Strong, |run| run.steady.count = Some(0)));
    assert!(!breaks(Mode::Strong, |run| run.steady.count = Some(2)));
    assert!(breaks(Mode::Strong, |run| run.steady.count = Some(3)));
    assert!(breaks(Mode::Eventual, |run| run.steady.writes[0].settled = None));
    assert!(breaks(Mode::Eventual, |run| set_revoked(&mut run.steady.writes[0], true)));
    assert!(breaks(Mode::Eventual, |run| {
        run.steady.writes[0] = settled(increment(3, 6_000), 6_100, false);
    }));
}

#[test]
fn a_read_is_stale_if_it_misses_the_withdrawal_that_became_final() {
    let eventual = compare(Mode::Eventual, |_| {}).eventual;
    let is_stale = |ms, balance| eventual.is_stale(&read(1, ms, balance));
    assert!(!is_stale(7_000, 100));
    assert!(is_stale(9_000, 100));
    assert!(is_stale(12_000, 20));
    assert!(!is_stale(12_000, 40));
}

#[test]
fn the_double_withdrawal_is_blamed_instead_of_an_earlier_stale_read() {
    let comparison = compare(Mode::Eventual, |run| run.reads.push(read(1, 9_000, 100)));
    let culprits = comparison.eventual.double_withdrawal().unwrap().culprits;
    let events = &comparison.eventual.history.events;
    let starts: Vec<_> = culprits.iter().map(|index| events[*index].time).collect();
    assert_eq!(starts, [Some(8_000_000_000), Some(11_000_000_000)]);
    assert_eq!(comparison.strong.double_withdrawal(), None);
}

#[test]
fn a_tally_counts_only_what_started_and_succeeded_during_the_fault() {
    let writes = [
        settled(increment(1, 4_995), 5_005, false),
        settled(increment(1, 6_000), 6_010, false),
        settled(increment(1, 7_000), 15_100, false),
        unanswered(increment(1, 8_000)),
        settled(increment(1, 14_995), 15_005, false),
    ];
    let tallies = Tally::acknowledged_and_final(&writes, &FAULT);
    assert_eq!(tallies.map(|tally| tally.to_string()), ["2 of 4", "1 of 4"]);
}

#[test]
fn a_run_that_shows_too_little_does_not_pass() {
    assert_eq!(compare(Mode::Eventual, |run| run.withdrawals.truncate(1)).outcome(), Finding::Weak);
    let unexercised = compare(Mode::Strong, |run| run.probes.push((ReadMethod::Within, vec![])));
    assert_matches!(unexercised.outcome(), Finding::Undecided(_));
}

#[test]
fn straddling_reads_are_counted_separately_and_withdrawals_are_excluded() {
    let strong = compare(Mode::Strong, |run| {
        run.reads.extend([read(3, 4_995, 100), timed_out(read(3, 9_000, 0)), read(3, 16_000, 20)]);
    })
    .strong;
    let counts = |group| {
        let services = Phase::ALL.map(|(phase, _)| strong.client_stats(group, phase));
        services.map(|service| (service.succeeded, service.attempts))
    };
    assert_eq!(counts(PartitionSide::Majority), [(0, 0); 4]);
    assert_eq!(counts(PartitionSide::Minority), [(1, 1), (0, 1), (1, 1), (2, 2)]);
    assert_eq!(strong.failures(PartitionSide::Minority), [("no response", 1)].into());
}
