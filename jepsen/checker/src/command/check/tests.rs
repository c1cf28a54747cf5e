//! Tests the whole path from a file to its verdict, including every rewrite and guess on the way.
//!
//! [`history`] generates histories, and [`notation`] writes each one in a random format, with random
//! names. Small histories are compared with the brute-force oracles in [`objects`] and
//! [`transactions`], which share no code with the checker. Larger ones are tested for properties that
//! need no oracle. With `SIXBELLS_LONG=1`, the oracles judge a million histories.

mod history;
mod notation;
mod objects;
mod transactions;

use std::collections::BTreeMap;

use clap::Parser;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use self::notation::Notation;
use self::objects::Object;
use self::transactions::{Database, LEVELS, WEAKER_LEVELS};
use super::{CheckArgs, HistorySource};
use crate::linearizable::Method;
use crate::report::{Exit, Report};
use crate::test_scale::case_count;

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    check: CheckArgs,
}

/// Runs `check` in this process. It keeps parsed command lines, because parsing one costs more than
/// checking a small history.
#[derive(Default)]
struct Checker {
    parsed: BTreeMap<String, CheckArgs>,
    /// What to print if the last check had the wrong result.
    context: String,
    replay: String,
}

impl Checker {
    /// Checks `file`. The `options` are separated by tabs.
    fn check(&mut self, file: &str, options: &str) -> Report {
        let args = self.parsed.entry(options.to_owned()).or_insert_with(|| {
            // The oracles judge consistency, also of histories that are too short to be evidence.
            let command = ["check", "history", "--require-evidence=false"];
            Cli::parse_from(command.into_iter().chain(options.split('\t'))).check
        });
        let source = HistorySource::Bytes("history".to_owned(), file.as_bytes().to_vec());
        let result = args.check_source(&source, None);

        self.context = format!("{}\n{options}\n{file}", self.replay);
        let report = result.unwrap_or_else(|error| panic!("{error:#}\n{}", self.context)).report;
        self.context += &report.verdict();
        report
    }
}

/// Runs `test` with each seed, and returns whether all of them ran.
fn for_each_seed(count: u64, mut test: impl FnMut(&mut SmallRng, &mut Checker)) -> bool {
    let fixed_seed = std::env::var("SIXBELLS_SEED").ok().map(|seed| seed.parse::<u64>().unwrap());
    let name = std::thread::current().name().unwrap_or_default().to_owned();
    let mut checker = Checker::default();
    for seed in fixed_seed.map_or(0..count, |seed| seed..seed + 1) {
        checker.replay = format!(
            "replay: SIXBELLS_SEED={seed} cargo test -p sixbells-checker --lib {name} -- \
             --include-ignored"
        );
        test(&mut SmallRng::seed_from_u64(seed), &mut checker);
    }
    fixed_seed.is_none()
}

/// Asserts that each subject had enough invalid and valid histories for the test to mean something.
fn assert_balanced<K: std::fmt::Debug>(counts: &BTreeMap<K, [u64; 2]>) {
    let is_balanced = |[invalid, valid]: &[u64; 2]| 20 * invalid.min(valid) > invalid + valid;
    assert!(counts.values().all(is_balanced), "{counts:?}");
}

fn exit_for(is_valid: bool) -> Exit {
    if is_valid { Exit::Valid } else { Exit::Invalid }
}

#[test]
fn linearizability_verdicts_agree_with_brute_force() {
    let mut counts: BTreeMap<_, [u64; 2]> = BTreeMap::new();
    let ran_all = for_each_seed(case_count(2_000, 970_000), |rng, checker| {
        let mut object = Object::random(rng);
        let count = rng.random_range(2..10);
        let history = object.history(rng, count);
        let notation = Notation::random(rng, &history);
        let report = checker.check(&notation.write(&history), &object.options(&notation));

        let is_valid = object.is_linearizable(&history);
        let expected = if is_valid && object.lacks_evidence(&history) {
            Exit::Unknown
        } else {
            exit_for(is_valid)
        };
        assert_eq!(report.exit(), expected, "{}", checker.context);
        counts.entry(object.kind).or_default()[usize::from(is_valid)] += 1;
    });
    if ran_all {
        assert_balanced(&counts);
    }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn transaction_verdicts_agree_with_brute_force_at_every_level() {
    let mut counts: BTreeMap<_, [u64; 2]> = BTreeMap::new();
    let ran_all = for_each_seed(case_count(300, 30_000), |rng, checker| {
        let mut database = Database::random(rng);
        let count = rng.random_range(2..6);
        let mut history = database.history(rng, count);
        let notation = Notation::random(rng, &history);
        let file = notation.write(&history);
        if !notation.has_times() {
            // The whole file is one tick, so an unknown outcome does not end a client's process.
            history.iter_mut().for_each(|txn| txn.process = txn.client.unwrap_or(txn.process));
        }

        for level in &LEVELS {
            let report = checker.check(&file, &database.options(level.name));
            let verdict = database.satisfies(&history, level, notation.has_times());
            assert_eq!(
                report.exit(),
                verdict.map_or(Exit::Unknown, exit_for),
                "{}",
                checker.context
            );
            if let Some(is_valid) = verdict {
                counts.entry(level.name).or_default()[usize::from(is_valid)] += 1;
            }
        }
    });
    if ran_all {
        assert_balanced(&counts);
    }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn history_that_passes_a_level_passes_every_weaker_one() {
    for_each_seed(case_count(35, 5_000), |rng, checker| {
        let mut database = Database::random(rng);
        let count = rng.random_range(4..16);
        let history = database.history(rng, count);
        let file = Notation::random(rng, &history).write(&history);

        let mut exits = BTreeMap::new();
        for level in &LEVELS {
            exits.insert(level.name, checker.check(&file, &database.options(level.name)).exit());
        }
        for (level, weaker_levels) in WEAKER_LEVELS {
            for weaker in weaker_levels {
                assert!(
                    exits[level] != Exit::Valid || exits[weaker] == Exit::Valid,
                    "{level} holds, but {weaker} does not\n{}",
                    checker.context
                );
            }
        }
    });
}

#[test]
fn names_and_formats_never_change_a_verdict() {
    for_each_seed(case_count(150, 40_000), |rng, checker| {
        let mut object = Object::random(rng);
        let mut database = Database::random(rng);
        let level = LEVELS[rng.random_range(0..LEVELS.len())].name;
        let is_transactional = rng.random_bool(0.3);
        let count = rng.random_range(8..16);
        let history = if is_transactional {
            database.history(rng, count)
        } else {
            object.history(rng, count)
        };

        let [(first, first_context), (second, second_context)] = [(); 2].map(|()| {
            let notation = Notation::random(rng, &history).with_times();
            let options =
                if is_transactional { database.options(level) } else { object.options(&notation) };
            (checker.check(&notation.write(&history), &options).exit(), checker.context.clone())
        });
        assert_eq!(first, second, "{first_context}\n\n{second_context}");
    });
}

/// A search may not decide such a history, so it must rarely be needed. It is needed only if the
/// algorithm for queues gives up on a clock tick that holds dozens of operations.
#[test]
#[ignore = "slow: run by .ci/run"]
fn long_histories_with_concurrent_drains_are_valid() {
    let count = case_count(12, 500);
    let mut searches = 0;
    let ran_all = for_each_seed(count, |rng, checker| {
        let history = Object::queue_history(rng, 1_000);
        let file = Notation::random(rng, &history).write(&history);
        let report = checker.check(&file, "--model\tqueue");
        assert_eq!(report.exit(), Exit::Valid, "{}", checker.context);

        let methods = report.checks[0].details["methods"].to_string();
        searches += u64::from(!methods.contains(Method::Procedure.describe()));
    });
    assert!(!ran_all || searches <= count / 100, "{searches} of {count} needed a search");
}
