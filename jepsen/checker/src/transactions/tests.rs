//! Tests with known verdicts, and differential tests of small random histories against brute-force
//! oracles. The tests of `command::check` cover every level, starting from a file.

use std::collections::BTreeSet;
use std::path::Path;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::cycles::implies;
use super::*;
use crate::history::{Format, Operations, Outcome};

fn check_text(text: &str, workload: Workload, level: Level) -> Judgement {
    let Operations { operations, clock, .. } = Operations::parse("h", text, Format::Auto).unwrap();
    let mut transactions = Transactions::new(workload);
    operations.iter().for_each(|operation| transactions.push(operation).unwrap());
    transactions.check(level, clock)
}

/// Each line of `VERDICTS.txt` is a test case: `file; workload; level; verdict; source`.
#[test]
fn known_histories_get_their_verdicts() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/transactions");
    let cases = std::fs::read_to_string(folder.join("VERDICTS.txt")).unwrap();
    let mut wrong = Vec::new();
    let mut count = 0;
    for case in cases.lines().filter(|line| !line.starts_with('#') && !line.is_empty()) {
        let [file, workload, level, expected, ..] = case.split("; ").collect::<Vec<_>>()[..] else {
            panic!("{case}")
        };
        let workload =
            if workload.starts_with("list") { Workload::ListAppend } else { Workload::RwRegister };
        let text = std::fs::read_to_string(folder.join(file)).unwrap();
        let found = check_text(&text, workload, level.parse().unwrap());
        let names: BTreeSet<String> = found.anomalies.iter().map(Anomaly::to_string).collect();
        let is_expected = expected.split(" or ").any(|expected| match (expected, &found.verdict) {
            ("valid", Verdict::Valid { .. }) | ("unknown", Verdict::Unknown { .. }) => true,
            (names_expected, Verdict::Invalid { .. }) => {
                names == names_expected.split(' ').map(str::to_owned).collect()
            }
            _ => false,
        });
        count += 1;
        if !is_expected {
            wrong.push(format!(
                "{file} at {level}: {expected} expected, {names:?} found, {:?}",
                found.verdict
            ));
        }
    }
    assert!(count >= 100, "{count}");
    assert!(wrong.is_empty(), "{} of {count}:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn severe_cycles_imply_milder_ones() {
    let cycle = Anomaly::Cycle;
    assert!(implies(cycle(Cycle::G0, Order::None), cycle(Cycle::G1c, Order::RealTime)));
    assert!(implies(cycle(Cycle::Single, Order::None), cycle(Cycle::G2, Order::None)));
    assert!(!implies(cycle(Cycle::G1c, Order::None), cycle(Cycle::G2, Order::None)));
    assert!(!implies(cycle(Cycle::Single, Order::RealTime), cycle(Cycle::Single, Order::None)));
}

/// A transaction in a generated history.
#[derive(Clone, Debug)]
struct TestTxn {
    process: u64,
    invoked: u64,
    returned: u64,
    outcome: Outcome,
    /// The micro-operations, each with its key.
    ops: Vec<(usize, TestOp)>,
}

#[derive(Clone, Debug)]
enum TestOp {
    Write(i64),
    /// The result of a read, which has at most one value for a register.
    Read(Vec<i64>),
}

const KEYS: usize = 2;

/// Generates a few transactions whose reads return arbitrary written values.
fn random_txns(rng: &mut SmallRng, workload: Workload) -> Vec<TestTxn> {
    let mut value = 0;
    let mut written = [const { Vec::new() }; KEYS];
    let mut all: Vec<TestTxn> = Vec::new();
    for number in 0..rng.random_range(2..5_u64) {
        let ops = (0..rng.random_range(1..4)).map(|_| {
            let key = rng.random_range(0..KEYS);
            if rng.random_bool(0.5) {
                value += 1;
                written[key].push(value);
                (key, TestOp::Write(value))
            } else {
                (key, TestOp::Read(Vec::new()))
            }
        });
        let ops = ops.collect();
        let process = rng.random_range(0..3);
        let previous_returns =
            all.iter().filter(|other| other.process == process).map(|other| other.returned);
        let invoked = previous_returns.max().unwrap_or(0) + rng.random_range(1..5);
        let outcome = match rng.random_range(0..8) {
            0 => Outcome::Info,
            1 => Outcome::Fail,
            _ => Outcome::Ok,
        };
        // A process makes no more calls after a crash.
        let process = if outcome == Outcome::Info { 100 + number } else { process };
        all.push(TestTxn {
            process,
            invoked,
            returned: invoked + rng.random_range(1..12),
            outcome,
            ops,
        });
    }
    for txn in &mut all {
        let mut own: [Vec<i64>; KEYS] = Default::default();
        for (key, access) in &mut txn.ops {
            match access {
                TestOp::Write(value) if workload == Workload::ListAppend => own[*key].push(*value),
                TestOp::Write(value) => own[*key] = vec![*value],
                TestOp::Read(seen) => {
                    // Include the transaction's own writes, so that most reads are internally
                    // consistent.
                    let others = written[*key].iter().copied().filter(|_| rng.random_bool(0.5));
                    let others: Vec<i64> =
                        others.filter(|value| !own[*key].contains(value)).collect();
                    *seen = match workload {
                        Workload::ListAppend => {
                            others.into_iter().chain(own[*key].iter().copied()).collect()
                        }
                        Workload::RwRegister if own[*key].is_empty() => {
                            others.into_iter().take(1).collect()
                        }
                        Workload::RwRegister => own[*key].clone(),
                    };
                    if workload == Workload::RwRegister && own[*key].is_empty() {
                        own[*key] = seen.clone();
                    }
                }
            }
        }
    }
    all
}

fn to_edn(all: &[TestTxn], workload: Workload) -> String {
    let mut events = Vec::new();
    for txn in all {
        let body = |has_results: bool| {
            let op = |(key, access): &(usize, TestOp)| match (access, workload) {
                (TestOp::Write(value), Workload::ListAppend) => format!("[:append {key} {value}]"),
                (TestOp::Write(value), Workload::RwRegister) => format!("[:w {key} {value}]"),
                (TestOp::Read(_), _) if !has_results => format!("[:r {key} nil]"),
                (TestOp::Read(seen), Workload::ListAppend) => {
                    format!("[:r {key} {seen:?}]").replace(',', "")
                }
                (TestOp::Read(seen), Workload::RwRegister) => {
                    format!("[:r {key} {}]", seen.first().map_or("nil".into(), i64::to_string))
                }
            };
            txn.ops.iter().map(op).collect::<Vec<_>>().join(" ")
        };
        let event = |kind: &str, time: u64, body: &str| {
            format!(
                "{{:process {}, :type :{kind}, :f :txn, :value [{body}], :time {time}}}\n",
                txn.process
            )
        };
        let end = match txn.outcome {
            Outcome::Ok => "ok",
            Outcome::Fail => "fail",
            Outcome::Info => "info",
        };
        let has_results = txn.outcome == Outcome::Ok;
        events.push((txn.invoked, 1, event("invoke", txn.invoked, &body(false))));
        events.push((txn.returned, 0, event(end, txn.returned, &body(has_results))));
    }
    events.sort();
    events.into_iter().map(|(.., event)| event).collect()
}

/// Executes a transaction on `state`. Returns `false` if a read does not match.
fn execute(txn: &TestTxn, state: &mut [Vec<i64>; KEYS], workload: Workload) -> bool {
    txn.ops.iter().all(|(key, access)| match access {
        TestOp::Write(value) if workload == Workload::ListAppend => {
            state[*key].push(*value);
            true
        }
        TestOp::Write(value) => {
            state[*key] = vec![*value];
            true
        }
        TestOp::Read(seen) => txn.outcome != Outcome::Ok || state[*key] == *seen,
    })
}

/// The serializability oracle: tries every serial order. Crashed transactions are optional.
fn is_serializable(
    remaining: &[TestTxn],
    state: &[Vec<i64>; KEYS],
    order: Order,
    workload: Workload,
) -> bool {
    if remaining.iter().all(|txn| txn.outcome != Outcome::Ok) {
        return true;
    }
    let precedes = |one: &TestTxn, other: &TestTxn| {
        one.outcome == Outcome::Ok
            && match order {
                Order::None => false,
                Order::Process => one.process == other.process && one.invoked < other.invoked,
                Order::RealTime => {
                    one.returned < other.invoked
                        || one.process == other.process && one.invoked < other.invoked
                }
            }
    };
    remaining.iter().enumerate().filter(|(_, txn)| txn.outcome != Outcome::Fail).any(
        |(index, next)| {
            let mut rest = remaining.to_vec();
            rest.remove(index);
            let mut after = state.clone();
            !rest.iter().any(|other| precedes(other, next))
                && execute(next, &mut after, workload)
                && is_serializable(&rest, &after, order, workload)
        },
    )
}

/// A running transaction, its view of the state, and the keys that others have committed since it
/// started.
type RunningTxn = (TestTxn, [Vec<i64>; KEYS], Vec<usize>);

/// The snapshot isolation oracle: tries every interleaving of starts and commits. Each transaction
/// reads the state at its start, and concurrent transactions must write disjoint keys.
fn satisfies_snapshot_isolation(
    remaining: &[TestTxn],
    running: &[RunningTxn],
    state: &[Vec<i64>; KEYS],
    workload: Workload,
) -> bool {
    let is_optional = |txn: &TestTxn| txn.outcome != Outcome::Ok;
    if remaining.iter().all(is_optional) && running.iter().all(|(txn, ..)| is_optional(txn)) {
        return true;
    }
    let by_starting =
        remaining.iter().enumerate().filter(|(_, txn)| txn.outcome != Outcome::Fail).any(
            |(index, next)| {
                let mut rest = remaining.to_vec();
                rest.remove(index);
                let mut view = state.clone();
                execute(next, &mut view, workload) && {
                    let mut running = running.to_vec();
                    running.push((next.clone(), view, Vec::new()));
                    satisfies_snapshot_isolation(&rest, &running, state, workload)
                }
            },
        );
    by_starting
        || running.iter().enumerate().any(|(index, (txn, view, committed_keys))| {
            let writes = |key: &usize| {
                txn.ops.iter().any(|(k, access)| k == key && matches!(access, TestOp::Write(_)))
            };
            let written: Vec<usize> = (0..KEYS).filter(writes).collect();
            if written.iter().any(|key| committed_keys.contains(key)) {
                return false;
            }
            let mut running = running.to_vec();
            let mut state = state.clone();
            running.remove(index);
            for key in &written {
                state[*key] = view[*key].clone();
            }
            running.iter_mut().for_each(|(.., committed_keys)| committed_keys.extend(&written));
            satisfies_snapshot_isolation(remaining, &running, &state, workload)
        })
}

/// Returns the verdict for `all`, given whether an oracle found an order. A history without a
/// successful transaction proves nothing.
fn expected_verdict(all: &[TestTxn], has_order: bool) -> &'static str {
    if all.iter().all(|txn| txn.outcome != Outcome::Ok) {
        return "unknown";
    }
    if has_order { "valid" } else { "invalid" }
}

/// Builds a history with one concurrent transaction per line. Lines that start with `then` run
/// sequentially afterwards.
fn concurrent_history(lines: &str) -> String {
    let mut events = Vec::new();
    for (process, line) in (0..).zip(lines.lines().map(str::trim).filter(|line| !line.is_empty())) {
        let (from, to, line) = match line.strip_prefix("then ") {
            Some(line) => (1_000 + 10 * process, 1_005 + 10 * process, line),
            None => (process, 500 + process, line),
        };
        let event = |kind: &str, time: i32| {
            format!(
                "{{:process {process}, :type :{kind}, :f :txn, :value [{line}], :time {time}}}\n"
            )
        };
        events.extend([(from, event("invoke", from)), (to, event("ok", to))]);
    }
    events.sort();
    events.into_iter().map(|(_, event)| event).collect()
}

/// Edge cases of the weak levels: fractured reads, garbage reads and inconsistent reads that close
/// a cycle are violations, but version orders must not be inferred up to read committed.
#[test]
fn weak_level_edge_cases() {
    use Workload::{ListAppend, RwRegister};
    let cases = [
        (
            ListAppend,
            "read-atomic causal",
            false,
            "[:append 1 1]\n[:append 1 2] [:append 2 2]\n[:r 1 []] [:r 2 [2]]\n[:r 1 [1 2]]",
        ),
        (
            RwRegister,
            "read-atomic causal",
            false,
            "[:r 1 nil] [:w 1 1] [:w 3 1]\n[:r 1 nil] [:w 1 2] [:w 2 2]\n[:r 1 1] [:r 2 2]\n[:r 1 2] [:r 3 1]",
        ),
        (
            ListAppend,
            "read-atomic causal",
            false,
            "[:r 1 []] [:append 1 1]\n[:r 1 []] [:append 1 2]\n[:r 1 []] [:append 1 3] [:r 2 [9]]\n[:append 1 9] [:append 2 9]",
        ),
        (
            ListAppend,
            "read-committed",
            false,
            "[:r 1 [1]] [:append 2 1] [:r 1 [1 2]]\n[:r 2 [1]] [:append 1 2]\n[:append 1 1]",
        ),
        (RwRegister, "read-uncommitted read-committed", false, "[:r 1 nil] [:r 1 77]"),
        (
            ListAppend,
            "read-uncommitted",
            false,
            "[:append 1 1] [:append 1 2]\n[:r 1 [1 2]]\n[:r 1 [9]]",
        ),
        (
            RwRegister,
            "strong-session-read-committed strong-read-committed",
            true,
            "[:w 1 1]\n[:w 1 2]\nthen [:r 1 1]\nthen [:r 1 2]\nthen [:r 1 1]",
        ),
        (
            RwRegister,
            "read-uncommitted",
            true,
            "[:r 2 2] [:w 2 1] [:w 1 1]\n[:r 1 1] [:w 1 2] [:w 2 2]",
        ),
    ];
    for (workload, levels, is_valid, lines) in cases {
        for level in levels.split(' ') {
            let found = check_text(&concurrent_history(lines), workload, level.parse().unwrap());
            let expected = if is_valid { "valid" } else { "invalid" };
            assert_eq!(found.verdict.word(), expected, "{level}: {:?}\n{lines}", found.verdict);
        }
    }
}

/// Thousands of permitted write skews must not exhaust the search limit and hide a read skew.
#[test]
#[ignore = "slow: run by .ci/run"]
fn write_skews_do_not_hide_read_skew() {
    let mut lines = String::new();
    for index in 0..5_000 {
        lines += &format!("[:r {index} []] [:append {} 1]\n", index + 1);
        lines += &format!("[:r {} []] [:append {index} 2]\n", index + 1);
    }
    let level: Level = "snapshot-isolation".parse().unwrap();
    assert_eq!(
        check_text(&concurrent_history(&lines), Workload::ListAppend, level).verdict.word(),
        "valid"
    );
    lines += "[:append a 1] [:append b 1]\n[:r a []] [:r b [1]]\n";
    let found = check_text(&concurrent_history(&lines), Workload::ListAppend, level);
    assert_eq!(found.anomalies, [Anomaly::Cycle(Cycle::Single, Order::None)], "{found:?}");
}

/// The parallel snapshot isolation oracle: tries every order and visibility relation. Visibility
/// must be transitive, and must include all earlier writers of the keys that a transaction writes.
/// `done` pairs each executed transaction with a bitmask of those visible to it.
fn satisfies_psi(remaining: &[TestTxn], done: &[(TestTxn, u32)], workload: Workload) -> bool {
    if remaining.iter().all(|txn| txn.outcome != Outcome::Ok) {
        return true;
    }
    let writes = |txn: &TestTxn, key: usize| {
        txn.ops.iter().any(|(k, access)| *k == key && matches!(access, TestOp::Write(_)))
    };
    remaining.iter().enumerate().filter(|(_, txn)| txn.outcome != Outcome::Fail).any(
        |(index, next)| {
            let mut rest = remaining.to_vec();
            rest.remove(index);
            (0..1_u32 << done.len()).any(|visible| {
                let mut state: [Vec<i64>; KEYS] = Default::default();
                for (bit, (other, visible_to_other)) in done.iter().enumerate() {
                    if visible >> bit & 1 == 0 {
                        if (0..KEYS).any(|key| writes(other, key) && writes(next, key)) {
                            return false;
                        }
                    } else if visible_to_other & !visible != 0 {
                        return false;
                    } else {
                        execute(
                            &TestTxn { outcome: Outcome::Info, ..other.clone() },
                            &mut state,
                            workload,
                        );
                    }
                }
                let done = [done, &[(next.clone(), visible)]].concat();
                execute(next, &mut state, workload) && satisfies_psi(&rest, &done, workload)
            })
        },
    )
}

/// Simulates a store with transitive visibility, in which a transaction may miss some of the most
/// recent ones. With `detect_conflicts`, it always observes earlier writers of the keys that it
/// writes, which gives parallel snapshot isolation.
fn forking_txns(
    rng: &mut SmallRng,
    workload: Workload,
    count: usize,
    detect_conflicts: bool,
) -> Vec<TestTxn> {
    const RECENT: usize = 6;
    let (mut all, mut visibility): (Vec<TestTxn>, Vec<BTreeSet<usize>>) = (Vec::new(), Vec::new());
    let mut value = 0;
    for index in 0..count {
        let op = |_| {
            value += 1;
            let access =
                if rng.random_bool(0.4) { TestOp::Write(value) } else { TestOp::Read(Vec::new()) };
            (rng.random_range(0..KEYS), access)
        };
        let mut ops: Vec<(usize, TestOp)> = (0..2 + index % 2).map(op).collect();
        let written = |ops: &[(usize, TestOp)]| -> BTreeSet<usize> {
            ops.iter()
                .filter(|(_, access)| matches!(access, TestOp::Write(_)))
                .map(|op| op.0)
                .collect()
        };
        let mut visible: BTreeSet<usize> = (0..index.saturating_sub(RECENT)).collect();
        for other in index.saturating_sub(RECENT)..index {
            let clash = !written(&ops).is_disjoint(&written(&all[other].ops));
            if clash && (detect_conflicts || rng.random_bool(0.7)) || rng.random_bool(0.3) {
                visible.extend(visibility[other].iter().chain([&other]));
            }
        }
        let mut state: [Vec<i64>; KEYS] = Default::default();
        for other in &visible {
            execute(
                &TestTxn { outcome: Outcome::Info, ..all[*other].clone() },
                &mut state,
                workload,
            );
        }
        for (key, access) in &mut ops {
            match access {
                TestOp::Read(seen) => seen.clone_from(&state[*key]),
                TestOp::Write(value) if workload == Workload::ListAppend => {
                    state[*key].push(*value);
                }
                TestOp::Write(value) => state[*key] = vec![*value],
            }
        }
        // Add jitter, so that timestamps reveal little about the order.
        let invoked = 10 * index as u64 + rng.random_range(0..40);
        let process = index as u64;
        let returned = invoked + rng.random_range(1..40);
        all.push(TestTxn { process, invoked, returned, outcome: Outcome::Ok, ops });
        visibility.push(visible);
    }
    all
}

/// Compares parallel snapshot isolation with the oracle. This includes histories whose write order
/// is fully determined but closes a forbidden cycle.
#[test]
#[ignore = "slow: run by .ci/run"]
fn parallel_snapshot_isolation_agrees_with_brute_force() {
    let fixed_seed = std::env::var("SIXBELLS_SEED").ok().map(|seed| seed.parse().unwrap());
    let seeds = fixed_seed
        .map_or(0..crate::test_scale::case_count(6_000, 200_000), |seed: u64| seed..seed + 1);
    // Invalid, valid, and valid only with a long fork.
    let mut counts = [0; 3];
    for seed in seeds {
        println!(
            "replay: SIXBELLS_SEED={seed} cargo test -p sixbells-checker --lib parallel_snap -- --ignored"
        );
        let rng = &mut SmallRng::seed_from_u64(seed);
        let workload = if seed % 2 == 0 { Workload::ListAppend } else { Workload::RwRegister };
        let all = match seed % 6 {
            0 | 1 => random_txns(rng, workload),
            _ => forking_txns(rng, workload, 3 + usize::try_from(seed / 6 % 3).unwrap(), false),
        };
        let text = to_edn(&all, workload);
        let exists = satisfies_psi(&all, &[], workload);
        let found = check_text(&text, workload, "parallel-snapshot-isolation".parse().unwrap());
        assert_eq!(found.verdict.word(), expected_verdict(&all, exists), "{found:?}\n{text}");
        let found = check_text(&text, workload, "snapshot-isolation".parse().unwrap());
        let has_fork = exists && found.verdict.word() == "invalid";
        if has_fork {
            assert_eq!(
                found.anomalies,
                [Anomaly::Cycle(Cycle::Nonadjacent, Order::None)],
                "{text}"
            );
        }
        counts[usize::from(exists) + usize::from(has_fork)] += 1;
    }
    assert!(fixed_seed.is_some() || counts.iter().all(|count| *count > 5), "{counts:?}");
}

/// A valid history with both blind writes and long forks must be proved valid, not left unknown.
#[test]
#[ignore = "slow: run by .ci/run"]
fn psi_accepts_blind_writes_with_long_forks() {
    let mut forks = 0;
    for seed in 0..40 {
        let workload = if seed % 2 == 0 { Workload::ListAppend } else { Workload::RwRegister };
        let text = to_edn(
            &forking_txns(&mut SmallRng::seed_from_u64(seed), workload, 150, true),
            workload,
        );
        let found = check_text(&text, workload, "parallel-snapshot-isolation".parse().unwrap());
        assert_eq!(found.verdict.word(), "valid", "seed {seed}: {found:?}");
        let found = check_text(&text, workload, "snapshot-isolation".parse().unwrap());
        forks += u32::from(found.verdict.word() == "invalid");
    }
    assert!(forks > 10, "{forks}");
}

/// Returns the explanation of why the concurrent transactions in `lines` violate `level`.
fn explain_violation(lines: &str, workload: Workload, level: &str) -> String {
    match check_text(&concurrent_history(lines), workload, level.parse().unwrap()).verdict {
        Verdict::Invalid { explanation } => explanation.operations.join("\n"),
        other => panic!("{level}: {other:?}\n{lines}"),
    }
}

/// The first transaction found key 1 empty before writing it, so the second writer comes later and
/// must observe all of the first one's writes.
#[test]
fn psi_blind_write_must_observe_previous_writer() {
    for (workload, lines) in [
        (Workload::ListAppend, "[:append 0 1] [:r 1 []] [:append 1 1]\n[:append 1 2] [:r 0 []]"),
        (Workload::RwRegister, "[:w 0 1] [:r 1 nil] [:w 1 1]\n[:w 1 2] [:r 0 nil]"),
    ] {
        let message = explain_violation(lines, workload, "parallel-snapshot-isolation");
        assert!(message.contains("missed a write that it had to see"), "{message}");
        assert!(message.contains("process 0's") && message.contains("process 1's"), "{message}");
    }
}

/// An explanation must not claim that an empty read observed a write, or that a read preceded the
/// write that it observed.
#[test]
fn explanations_describe_reads_accurately() {
    let lines = "[:r 1 []] [:append 0 1]\n[:append 1 1] [:r 0 []] [:append 0 3]";
    let message = explain_violation(lines, Workload::ListAppend, "snapshot-isolation");
    assert!(message.starts_with("in every possible write order"), "{message}");
    let lines =
        "[:r 0 []] [:append 0 1]\n[:r 1 []] [:append 0 2] [:append 1 2]\n[:append 1 1] [:r 0 [1]]";
    let message = explain_violation(lines, Workload::ListAppend, "snapshot-isolation");
    assert!(
        message.contains("found nothing in a key") && !message.contains("whose write"),
        "{message}"
    );
    let message = explain_violation(
        "[:r 1 5] [:r 2 nil]\n[:w 1 5] [:w 2 6]",
        Workload::RwRegister,
        "serializable",
    );
    assert!(message.contains("T1 read nil from key 2, and T2 later wrote 6"), "{message}");
}

/// Unlike serializability, repeatable read allows a transaction to miss its own write.
#[test]
fn repeatable_read_allows_missed_own_write_but_not_fuzzy_read() {
    use Workload::{ListAppend, RwRegister};
    let level: Level = "repeatable-read".parse().unwrap();
    for (workload, lines) in
        [(ListAppend, "[:append 1 1] [:r 1 []]"), (RwRegister, "[:w 1 1] [:r 1 nil]")]
    {
        assert_eq!(
            check_text(&concurrent_history(lines), workload, level).verdict.word(),
            "valid",
            "{lines}"
        );
        assert!(
            explain_violation(lines, workload, "serializable").starts_with("internal"),
            "{lines}"
        );
    }
    for (workload, lines) in [
        (ListAppend, "[:r 1 []] [:r 1 [1]]\n[:append 1 1]"),
        (ListAppend, "[:append 1 1] [:r 1 []] [:r 2 [1]]\n[:append 1 2] [:append 2 1]"),
        (RwRegister, "[:r 1 nil] [:r 1 1]\n[:w 1 1]"),
        (RwRegister, "[:r 1 1] [:r 1 nil]\n[:w 1 1]"),
    ] {
        let found = check_text(&concurrent_history(lines), workload, level);
        assert_eq!(found.anomalies, [Anomaly::Cycle(Cycle::Single, Order::None)], "{lines}");
    }
}

/// The verdicts for serializability and snapshot isolation match the oracles in both directions.
#[test]
#[ignore = "slow: run by .ci/run"]
fn verdict_is_valid_iff_an_order_exists() {
    let fixed_seed = std::env::var("SIXBELLS_SEED").ok().map(|seed| seed.parse().unwrap());
    let seeds = fixed_seed
        .map_or(0..crate::test_scale::case_count(6_000, 200_000), |seed: u64| seed..seed + 1);
    let levels: [(&str, Option<Order>); 4] = [
        ("serializable", Some(Order::None)),
        ("strong-session-serializable", Some(Order::Process)),
        ("strict-serializable", Some(Order::RealTime)),
        ("snapshot-isolation", None),
    ];
    let mut valid = [0; 4];
    for seed in seeds {
        println!(
            "replay: SIXBELLS_SEED={seed} cargo test -p sixbells-checker --lib an_order_exists -- --ignored"
        );
        let rng = &mut SmallRng::seed_from_u64(seed);
        let workload = if seed % 2 == 0 { Workload::ListAppend } else { Workload::RwRegister };
        let all = random_txns(rng, workload);
        let text = to_edn(&all, workload);
        for (index, (level, order)) in levels.iter().enumerate() {
            let initial: [Vec<i64>; KEYS] = Default::default();
            let exists = match order {
                Some(order) => is_serializable(&all, &initial, *order, workload),
                None => satisfies_snapshot_isolation(&all, &[], &initial, workload),
            };
            let found = check_text(&text, workload, level.parse().unwrap());
            let expected = expected_verdict(&all, exists);
            assert_eq!(found.verdict.word(), expected, "{level}: {found:?}\n{text}");
            valid[index] += u32::from(exists);
        }
    }
    assert!(fixed_seed.is_some() || valid.iter().all(|count| *count > 500), "{valid:?}");
}
