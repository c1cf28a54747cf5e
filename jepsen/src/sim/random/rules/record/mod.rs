//! Chooses the sequences of a new file.
//!
//! Plain random sequences repeat the common cases, and miss the rare ones. So four groups share
//! the file:
//!
//! 1. The shortest sequence for each [outcome](effect::Effect::outcome).
//! 2. Both sides of each of the [`limits`].
//! 3. [`repetitions`] of the calls that make the state grow.
//! 4. Random continuations of the first group, which get the space that the others leave.
//!
//! Every budget is per method, so that a large service is covered as well as a small one.

mod effect;
mod explorer;
mod growth;
mod limits;
mod relations;
mod repetitions;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use rand::{
    RngExt, SeedableRng,
    rngs::SmallRng,
    seq::{IndexedRandom, IteratorRandom},
};
use sixbells::StateMachine;

use self::{explorer::Explorer, limits::Limits, relations::Relations};
use super::{
    file::{RuleFile, Sequence},
    replay::{Verdict, judge},
    runner::{Runner, Step, Steps, method_name},
};
use crate::sim::random::{
    Random,
    guard::catch,
    names::{snake_case, variants},
    values::Name,
};

/// A service with fewer methods gets as large a file as one with this many.
const METHODS_MIN: usize = 5;

/// How many calls the search for outcomes makes per method.
const SEARCH_CALLS: usize = 2_500;

/// How many calls the search makes at least.
const SEARCH_CALLS_MIN: usize = 20_000;

/// How many outcomes of each method the search keeps.
const OUTCOMES_MAX: usize = 80;

/// How many sizes of counters and collections the search keeps per method.
const SIZES_MAX: usize = 100;

/// How many steps a find may have, in addition to the setup.
const FIND_STEPS_MAX: usize = 30;

/// How many outcomes per method are examined for limits.
const LIMIT_SEARCHES: usize = 24;

/// How many continuations are tried per method. A simple method has too few to fill its share.
const CONTINUATIONS_MAX: usize = 200;

/// A method's share of a file. It is at the lower end, unless the states are large.
const METHOD_BYTES: RangeInclusive<usize> = 40_000..=200_000;

/// How many short sequences a method's share should have room for.
const METHOD_SEQUENCES: usize = 80;

pub(super) struct Recorder<'a, S: StateMachine> {
    /// The commands that can be called under the current release.
    pub(super) methods: BTreeSet<Name>,
    explorer: Explorer<'a, S>,
    relations: Relations,
    rng: SmallRng,
}

/// Sequences, by the method of their last command. A tick thus counts for the method that
/// probably set its timer.
struct Finds<S: StateMachine>(BTreeMap<Name, Vec<Steps<S>>>);

impl<'a, S: StateMachine> Recorder<'a, S> {
    pub(super) fn new(
        runner: &'a Runner<S>,
        random: Random<S>,
        setup: Vec<S::Command>,
    ) -> Result<Self, String> {
        let mut rng = SmallRng::seed_from_u64(0);
        let mut explorer = Explorer::new(runner, random, setup)?;
        let methods = explorer.keep_commands(&mut rng);
        if methods.is_empty() {
            return Err(format!(
                "no command can be called, so no rule was checked; supply `arguments`\n{}",
                explorer.random.rejections
            ));
        }
        Ok(Self { relations: Relations::new(explorer.names.clone()), methods, explorer, rng })
    }

    /// Records a file. With `only`, each sequence calls one of those methods.
    pub(super) fn record(&mut self, only: Option<&BTreeSet<Name>>) -> RuleFile {
        let (mut outcomes, mut sizes) = self.search();
        let mut shares = self.share_count();
        if let Some(methods) = only {
            outcomes.retain_callers(methods);
            sizes.retain_callers(methods);
            shares = methods.len();
        }
        let method_count = outcomes.0.len();
        let outcomes = outcomes.interleave();
        let examined = &outcomes[..outcomes.len().min(LIMIT_SEARCHES * shares.max(METHODS_MIN))];
        let limits = Limits::find(&self.explorer, examined, SEARCH_CALLS * shares);

        let mut draft = Draft::new(self.explorer.runner);
        let size = shares * draft.method_bytes(&outcomes);
        // However large the state is, every method must appear, or the next run would find it new.
        draft.add_until(usize::MAX, &outcomes[..method_count]);
        draft.add_until(draft.bytes + size / 3, &limits);
        // Long sequences get space of their own, so that they do not crowd out the rare outcomes.
        let before = draft.bytes;
        draft.add_until(before + size / 2, &repetitions::find(&self.explorer, &outcomes));
        let size = size + draft.bytes - before;
        draft.add_until(draft.bytes.midpoint(size), outcomes.iter().chain(&sizes.interleave()));
        for _ in 0..CONTINUATIONS_MAX * shares {
            let Some(prefix) = outcomes.choose(&mut self.rng) else { break };
            if draft.bytes >= size {
                break;
            }
            draft.add(&self.continuation(prefix));
        }
        RuleFile::new::<S>(draft.sequences)
    }

    /// Returns the factor for the budgets that are per method.
    fn share_count(&self) -> usize {
        self.methods.len().max(METHODS_MIN)
    }

    /// Makes random calls, mostly after an earlier find, and keeps those with a new effect.
    ///
    /// Returns a sequence for each outcome, and one for each size of a counter or collection. The
    /// latter lead to outcomes at a limit.
    fn search(&mut self) -> (Finds<S>, Finds<S>) {
        let calls_max = SEARCH_CALLS_MIN.max(SEARCH_CALLS * self.methods.len());
        let sizes_max = SIZES_MAX * self.share_count() / self.methods.len();
        let Self { explorer, relations, rng, .. } = self;
        let mut outcomes = Finds::<S>(BTreeMap::new());
        let mut sizes = Finds::<S>(BTreeMap::new());
        // The setup may be the only caller of an excluded method.
        if !explorer.setup.is_empty() {
            outcomes.push(explorer.setup.clone());
        }

        let mut seen_outcomes = BTreeSet::new();
        let mut seen_sizes = BTreeSet::new();
        let mut calls = 0;
        while calls + explorer.overhead.get() < calls_max {
            let parents = if rng.random_bool(0.6) { &outcomes } else { &sizes };
            let (mut steps, methods) = match parents.choose(rng) {
                Some(parent) if rng.random_bool(0.7) => {
                    (parent.clone(), relations.choose(&called::<S>(parent), rng))
                }
                _ => (explorer.setup.clone(), relations.choose(&[], rng)),
            };
            let length = rng.random_range(5..25);
            calls += length;

            for (step, effect) in explorer.episode(&steps, &methods, length, rng) {
                if steps.len() >= explorer.setup.len() + FIND_STEPS_MAX {
                    break;
                }
                let is_command = step.command.is_some();
                steps.push(step);

                if !seen_outcomes.contains(&effect.outcome) && outcomes.count(&steps) < OUTCOMES_MAX
                {
                    seen_outcomes.insert(effect.outcome.clone());
                    let find = explorer.shrink(&steps, |it| it.outcome == effect.outcome);
                    // One tick may serve the timers of unrelated methods.
                    if is_command {
                        relations.learn(&called::<S>(&find), &effect.fields);
                    }
                    outcomes.push(find);
                } else if let Some(size) = effect.sizes.iter().find(|it| !seen_sizes.contains(*it))
                    && sizes.count(&steps) < sizes_max
                {
                    seen_sizes.insert(size.clone());
                    sizes.push(explorer.shrink(&steps, |it| it.sizes.contains(size)));
                }

                if !effect.has_changed {
                    steps.pop();
                }
            }
        }
        (outcomes, sizes)
    }

    /// Appends random steps to `prefix`, without most of those that change nothing.
    fn continuation(&mut self, prefix: &[Step<S::Command>]) -> Steps<S> {
        let rng = &mut self.rng;
        let methods = self.relations.choose(&called::<S>(prefix), rng);
        let length = if rng.random_bool(0.03) { 200 } else { rng.random_range(5..30) };
        let mut steps = prefix.to_vec();
        for (step, effect) in self.explorer.episode(prefix, &methods, length, rng) {
            if effect.has_changed || rng.random_bool(0.2) {
                steps.push(step);
            }
        }
        steps
    }

    /// Returns a line for each command that cannot be called, or that is not among the `effective`.
    pub(super) fn gaps(&self, effective: &BTreeSet<Name>) -> String {
        let mut lines = String::new();
        for method in variants::<S::Command>().unwrap_or_default() {
            let name = snake_case(method);
            if self.explorer.random.impossible.contains(&name) && !effective.contains(method) {
                lines += &format!("  cannot be called (use `Test::arguments`): {name}\n");
            }
        }
        for method in self.methods.difference(effective) {
            let method = snake_case(method);
            lines += &format!(
                "  never changed the state (use `Test::setup` or `arguments`): {method}\n"
            );
        }
        lines
    }
}

/// Returns the method of each command in `steps`.
fn called<S: StateMachine>(steps: &[Step<S::Command>]) -> Vec<Name> {
    let commands = steps.iter().filter_map(|step| step.command.as_ref());
    commands.map(|command| method_name::<S>(Some(command))).collect()
}

impl<S: StateMachine> Finds<S> {
    fn key(steps: &[Step<S::Command>]) -> Name {
        method_name::<S>(steps.iter().rev().find_map(|step| step.command.as_ref()))
    }

    fn push(&mut self, steps: Steps<S>) {
        self.0.entry(Self::key(&steps)).or_default().push(steps);
    }

    /// Counts the finds of the method that `steps` belong to.
    fn count(&self, steps: &[Step<S::Command>]) -> usize {
        self.0.get(Self::key(steps)).map_or(0, Vec::len)
    }

    /// Picks a method first, so that one with many finds does not crowd out the others.
    fn choose(&self, rng: &mut SmallRng) -> Option<&Steps<S>> {
        self.0.values().choose(rng)?.choose(rng)
    }

    /// Keeps the sequences that call one of `methods`.
    fn retain_callers(&mut self, methods: &BTreeSet<Name>) {
        self.0.retain(|_, finds| {
            finds.retain(|steps| called::<S>(steps).iter().any(|it| methods.contains(it)));
            !finds.is_empty()
        });
    }

    /// Lets the methods take turns, each with its shortest sequence first.
    fn interleave(self) -> Vec<Steps<S>> {
        let mut ranked = Vec::new();
        for mut finds in self.0.into_values() {
            finds.sort_by_key(Vec::len);
            ranked.extend(finds.into_iter().enumerate());
        }
        ranked.sort_by_key(|(turn, _)| *turn);
        ranked.into_iter().map(|(_, steps)| steps).collect()
    }
}

/// The sequences that have been chosen so far.
struct Draft<'a, S: StateMachine> {
    runner: &'a Runner<S>,
    sequences: Vec<Sequence>,
    lines: BTreeSet<String>,
    bytes: usize,
}

impl<'a, S: StateMachine> Draft<'a, S> {
    fn new(runner: &'a Runner<S>) -> Self {
        Self { runner, sequences: Vec::new(), lines: BTreeSet::new(), bytes: 0 }
    }

    /// Returns a method's share of the file, from the median size of a sample of `finds`.
    fn method_bytes(&self, finds: &[Steps<S>]) -> usize {
        let sample = finds.iter().step_by(finds.len() / 50 + 1);
        let sequences = sample.filter_map(|steps| catch(|| self.seal(steps)).ok()?);
        let mut lengths: Vec<_> = sequences.map(|sequence| sequence.to_line().len()).collect();
        lengths.sort_unstable();

        let median = lengths.get(lengths.len() / 2).copied().unwrap_or_default();
        (METHOD_SEQUENCES * median).clamp(*METHOD_BYTES.start(), *METHOD_BYTES.end())
    }

    fn add_until<'b>(&mut self, bytes: usize, group: impl IntoIterator<Item = &'b Steps<S>>) {
        for steps in group {
            if self.bytes >= bytes {
                return;
            }
            self.add(steps);
        }
    }

    fn add(&mut self, steps: &[Step<S::Command>]) {
        let Ok(Some(sequence)) = catch(|| self.seal(steps)) else { return };
        let line = sequence.to_line();
        let length = line.len();
        if self.lines.insert(line) {
            self.bytes += length;
            self.sequences.push(sequence);
        }
    }

    /// Encodes `steps` with their final state, unless the result would fail its own replay.
    fn seal(&self, steps: &[Step<S::Command>]) -> Option<Sequence> {
        let state = self.runner.play(steps, S::RELEASE).ok()?;
        let sequence = Sequence::encode(steps, &state)?;
        let verdict = judge(self.runner, &sequence.steps::<S>().ok()?, &sequence, S::RELEASE);
        matches!(verdict, Verdict::Same).then_some(sequence)
    }
}
