//! Differential test of the replay checker against a brute-force search without memoization.
//!
//! `SIXBELLS_SEED=7 cargo test --lib replay` replays one seed.

use std::collections::BTreeSet;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sixbells::StateMachine;

use super::*;
use crate::checker::machine_model::{MachineModel, to_calls};
use crate::checker::{Verdict, linearizable};

const HISTORIES: u64 = 4000;

/// A state machine for which random operations can be generated.
trait RandomOps: StateMachine {
    fn command(rng: &mut SmallRng) -> Self::Command;
    fn query(rng: &mut SmallRng) -> Self::Query;
}

impl RandomOps for Register {
    fn command(rng: &mut SmallRng) -> Change {
        let (one, other) = (rng.random_range(0..4), rng.random_range(0..4));
        match rng.random_range(0..4) {
            0..2 => Change::Set(one),
            2 => Change::Swap(one),
            _ => Change::Cas(Some(other).filter(|value| *value > 0), one),
        }
    }

    fn query(_rng: &mut SmallRng) -> Get {
        Get
    }
}

impl RandomOps for Bank {
    fn command(rng: &mut SmallRng) -> BankCommand {
        let (to, from, amount) =
            (rng.random_range(0..2), rng.random_range(0..3), rng.random_range(1..4));
        match rng.random_bool(0.5) {
            true => BankCommand::Deposit { to, amount },
            false => BankCommand::Move { from, to, amount },
        }
    }

    fn query(rng: &mut SmallRng) -> BankQuery {
        if rng.random_bool(0.2) {
            BankQuery::Total
        } else {
            BankQuery::Balance(rng.random_range(0..2))
        }
    }
}

/// A history and the log order of its writes.
struct GeneratedRun<S: StateMachine> {
    operations: Vec<Typed<S>>,
    order: Vec<u64>,
}

/// Generates a linearizable run. It includes equal timestamps, and crashed clients whose writes
/// take effect on time, late or never.
fn valid_run<S: RandomOps>(rng: &mut SmallRng) -> GeneratedRun<S> {
    let clients = rng.random_range(1..=4);
    let crashes = [0.0, 0.15, 0.4][rng.random_range(0..3)];
    let (longest, pause) = ([3, 8, 25][rng.random_range(0..3)], rng.random_range(1..4));
    let mut planned: Vec<(u64, Typed<S>)> = Vec::new();
    for client in 0..clients {
        let mut now: u64 = rng.random_range(0..6);
        for _ in 0..rng.random_range(1..=8 / clients) {
            let returned = now + rng.random_range(0..longest);
            let crashed = rng.random_bool(crashes);
            let latest = if crashed { returned + 20 } else { returned };
            let number = 100 - 7 * planned.len() as u64;
            let process = if crashed { number + 1000 } else { client };
            let act = match rng.random_bool(0.5) {
                true => Act::Write { command: S::command(rng), response: None },
                false => Act::Read { query: <S as RandomOps>::query(rng), answer: None },
            };
            let returned_if_known = (!crashed).then_some(returned);
            let operation = Typed {
                process,
                number,
                node: None,
                invoked: now,
                returned: returned_if_known,
                act,
            };
            planned.push((rng.random_range(now..=latest), operation));
            now = returned + rng.random_range(0..pause);
        }
    }
    let mut linearization: Vec<usize> = (0..planned.len()).collect();
    linearization.sort_by_key(|&index| planned[index].0);
    let mut machine: S = S::default();
    let mut order: Vec<u64> = Vec::new();
    for index in linearization {
        let operation = &mut planned[index].1;
        match &mut operation.act {
            Act::Write { command, response } => {
                if operation.returned.is_some() || rng.random_bool(0.6) {
                    let command: S::Command = command.clone();
                    *response = Some(machine.apply(command));
                    order.push(operation.number);
                }
            }
            Act::Read { query, answer } => *answer = Some(machine.query(query.clone())),
        }
    }
    let mut operations: Vec<_> = planned.into_iter().map(|(_, operation)| operation).collect();
    operations.sort_by_key(|operation| operation.invoked);
    GeneratedRun { operations, order }
}

/// Corrupts one result, one timestamp, or the log order.
fn mutate<S: RandomOps>(rng: &mut SmallRng, run: &mut GeneratedRun<S>) {
    let GeneratedRun { operations, order } = run;
    let index = rng.random_range(0..operations.len());
    let (one, other) =
        (rng.random_range(0..=order.len() + 1), rng.random_range(0..=order.len() + 1));
    let in_bounds = one.max(other) < order.len();
    match rng.random_range(0..9) {
        0..4 => {
            // Replace the result with the one from a random prefix of the log.
            let mut state = S::default();
            for number in order.iter().take(one) {
                let write = operations.iter().find(|o| o.number == *number).unwrap();
                // After an earlier mutation, the order may contain a read.
                let Act::Write { command, .. } = &write.act else { continue };
                state.apply(command.clone());
            }
            match &mut operations[index].act {
                Act::Write { command, response } => *response = Some(state.apply(command.clone())),
                Act::Read { query, answer } => *answer = Some(state.query(query.clone())),
            }
        }
        4 => operations[index].invoked = operations[index].returned.unwrap_or(0),
        5 => {
            let operation = &mut operations[index];
            operation.returned = operation.returned.map(|_| operation.invoked);
        }
        6 if in_bounds => order.swap(one, other),
        7 if in_bounds => drop(order.remove(one)),
        8 if in_bounds => order[one] = order[other],
        _ => order.insert(one.min(order.len()), operations[index].number),
    }
}

/// Searches all permutations for a linearization. `done` is a bit set of the operations that are
/// already placed. If `order` is given, only its writes may take effect, and only in that order.
fn has_linearization<S: StateMachine>(
    operations: &[Typed<S>],
    order: Option<&[u64]>,
    done: u32,
    state: &S,
) -> bool {
    let is_pending = |index: usize| done >> index & 1 == 0;
    let all = || 0..operations.len();
    if all().all(|index| !is_pending(index) || operations[index].returned.is_none()) {
        return true;
    }
    all().filter(|&index| is_pending(index)).any(|index| {
        let this = &operations[index];
        let blocked = all().filter(|&other| is_pending(other)).any(|other| {
            let before = other < index && operations[other].process == this.process;
            let completed_before = |end: u64| end < this.invoked || (before && end == this.invoked);
            operations[other].returned.is_some_and(completed_before)
        });
        let mut next = state.clone();
        let result_matches = match &this.act {
            Act::Write { command, response } => {
                let next_in_order = order.is_none_or(|order| {
                    let is_pending = |number: &&u64| {
                        operations
                            .iter()
                            .zip(0..)
                            .any(|(o, index)| o.number == **number && is_pending(index))
                    };
                    order.iter().find(is_pending) == Some(&this.number)
                });
                let actual = next.apply(command.clone());
                next_in_order && (this.returned.is_none() || response.as_ref() == Some(&actual))
            }
            Act::Read { query, answer } => {
                this.returned.is_some() && answer.as_ref() == Some(&state.query(query.clone()))
            }
        };
        result_matches && !blocked && has_linearization(operations, order, done | 1 << index, &next)
    })
}

/// Whether the order contains only writes, none of them twice, and every acknowledged write.
fn is_complete<S: StateMachine>(run: &GeneratedRun<S>) -> bool {
    let numbers: BTreeSet<u64> = run.order.iter().copied().collect();
    let writes = || run.operations.iter().filter(|o| o.is_write());
    let known: BTreeSet<u64> = writes().map(|o| o.number).collect();
    let acknowledged = writes().filter(|o| o.returned.is_some());
    numbers.len() == run.order.len()
        && numbers.is_subset(&known)
        && acknowledged.into_iter().all(|o| numbers.contains(&o.number))
}

/// Asserts that the reported counterexample is not linearizable, and that it is minimal.
fn assert_minimal<S: StateMachine>(operations: &[Typed<S>], replay: &str) {
    let mut budget = Budget::new(Duration::from_mins(1), 1 << 30);
    let spec = MachineModel::from_operations(operations);
    let (calls, sources) = to_calls(operations);
    let verdict = linearizable::check(&calls, &spec, &mut budget);
    let linearizable::Verdict::Violation { explanation, .. } = verdict else {
        panic!("expected a violation; {replay}");
    };
    let culprits: Vec<usize> = explanation.culprits.iter().map(|call| sources[*call]).collect();
    let subhistory = |without: Option<usize>| -> Vec<Typed<S>> {
        let keep = |index: &usize| culprits.contains(index) && Some(*index) != without;
        let relax = |index: usize| match keep(&index) || !operations[index].is_write() {
            true => operations[index].clone(),
            false => unknown(operations[index].clone()),
        };
        (0..operations.len())
            .filter(|index| keep(index) || operations[*index].is_write())
            .map(relax)
            .collect()
    };
    assert!(
        !has_linearization(&subhistory(None), None, 0, &S::default()),
        "no contradiction; {replay}"
    );
    for &one in &culprits {
        let rest = subhistory(Some(one));
        assert!(has_linearization(&rest, None, 0, &S::default()), "{one} is not needed; {replay}");
    }
}

#[derive(Debug, Default)]
struct VerdictCounts {
    invalid: u64,
    only_by_another_order: u64,
}

fn compare<S: RandomOps>(seed: u64, counts: &mut VerdictCounts) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut run = valid_run::<S>(&mut rng);
    let mutations = rng.random_range(0..3);
    for _ in 0..mutations {
        mutate(&mut rng, &mut run);
    }
    let GeneratedRun { operations, order } = &run;
    let replay =
        format!("replay: SIXBELLS_SEED={seed} cargo test --lib replay\n{operations:#?} {order:?}");
    let judgement = check_history(operations, order);
    let complete = is_complete(&run);
    let expected = complete && has_linearization(operations, Some(order), 0, &S::default());
    assert_eq!(judgement.witness.is_ok(), expected, "{:?}; {replay}", judgement.witness);
    assert!(expected || mutations > 0, "an unmutated run has an invalid log order; {replay}");
    let possible = has_linearization(operations, None, 0, &S::default());
    match judgement.verdict {
        Verdict::Valid { .. } => {
            assert!(possible, "valid, but has no order; {replay}");
            counts.only_by_another_order += u64::from(!expected);
        }
        Verdict::Invalid { .. } => {
            assert!(!possible, "invalid, but has an order; {replay}");
            assert_minimal(operations, &replay);
            counts.invalid += 1;
        }
        Verdict::Unknown { why } => {
            assert!(operations.iter().all(|o| o.returned.is_none()), "{why}; {replay}");
        }
    }
}

/// Both steps of the check must be sound and complete: the witness check for the log order, and the
/// search for any order.
#[test]
fn replay_agrees_with_brute_force_search() {
    let fixed_seed = std::env::var("SIXBELLS_SEED").ok().map(|seed| seed.parse::<u64>().unwrap());
    let seeds = fixed_seed.map_or(0..HISTORIES, |seed| seed..seed + 1);
    let (mut registers, mut banks) = (VerdictCounts::default(), VerdictCounts::default());
    for seed in seeds {
        compare::<Register>(seed, &mut registers);
        compare::<Bank>(seed, &mut banks);
    }
    println!("registers {registers:?}, banks {banks:?}, of {HISTORIES} each");
    // The test is only meaningful if the generator produces a mix of outcomes.
    for counts in [registers, banks] {
        let enough = HISTORIES / 20..HISTORIES / 2;
        assert!(fixed_seed.is_some() || enough.contains(&counts.invalid), "{counts:?}");
        assert!(
            fixed_seed.is_some() || enough.contains(&counts.only_by_another_order),
            "{counts:?}"
        );
    }
}
