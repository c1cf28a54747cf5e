//! Chooses the sequences of a new file.
//!
//! Plain random sequences repeat the common cases, and miss the rare ones. So three groups share
//! the file:
//!
//! 1. The shortest sequence for each [outcome](effect::Effect::outcome).
//! 2. Both sides of each of the [`limits`].
//! 3. Random continuations of the first group, which get the space that the others leave.

mod effect;
mod explorer;
mod limits;

use std::collections::{BTreeMap, BTreeSet};

use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use sixbells::StateMachine;

use self::{explorer::Explorer, limits::Limits};
use super::{
    file::{RuleFile, Sequence},
    replay::{Verdict, judge},
    runner::{Runner, Step, Steps, last_method, method_name},
};
use crate::sim::random::{
    Random,
    guard::catch,
    names::{snake_case, variants},
    values::Name,
};

/// How many calls the search for outcomes makes.
const SEARCH_CALLS: usize = 20_000;

/// How many outcomes of each method the search keeps.
const OUTCOMES_MAX: usize = 80;

/// How many sizes of counters and collections the search keeps.
const SIZES_MAX: usize = 500;

/// How many steps a find may have, in addition to the setup.
const FIND_STEPS_MAX: usize = 30;

/// How many outcomes are examined for limits.
const LIMIT_SEARCHES: usize = 120;

/// How many continuations are tried. A small state machine has too few to fill a file.
const CONTINUATIONS_MAX: usize = 1_000;

pub(super) struct Recorder<'a, S: StateMachine> {
    /// The commands that can be called under the current release.
    pub(super) methods: BTreeSet<Name>,
    explorer: Explorer<'a, S>,
    rng: SmallRng,
    /// The methods that a search has called without ever changing the state.
    ineffective: BTreeSet<Name>,
}

/// The results of a search.
struct Finds<S: StateMachine> {
    /// A sequence for each outcome.
    outcomes: Vec<Steps<S>>,
    /// A sequence for each size of a counter or collection. These lead to outcomes at a limit.
    sizes: Vec<Steps<S>>,
}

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
        Ok(Self { methods, explorer, rng, ineffective: BTreeSet::new() })
    }

    /// Records about `size` bytes. With `only`, each sequence calls one of those methods.
    pub(super) fn record(&mut self, only: Option<&BTreeSet<Name>>, size: usize) -> RuleFile {
        let Finds { mut outcomes, mut sizes } = self.search();
        if let Some(methods) = only {
            outcomes.retain(|steps| calls_any::<S>(steps, methods));
            sizes.retain(|steps| calls_any::<S>(steps, methods));
            self.ineffective.retain(|method| methods.contains(method));
        }
        let (outcomes, method_count) = interleave_methods::<S>(outcomes);
        let limits = Limits::find(&self.explorer, &outcomes[..outcomes.len().min(LIMIT_SEARCHES)]);

        let mut draft = Draft::new(self.explorer.runner);
        // However large the state is, every method must appear, or the next run would find it new.
        draft.add_until(usize::MAX, &outcomes[..method_count]);
        draft.add_until(draft.bytes + size / 3, &limits);
        draft.add_until(draft.bytes.midpoint(size), outcomes.iter().chain(&sizes));
        for _ in 0..CONTINUATIONS_MAX {
            let Some(prefix) = outcomes.choose(&mut self.rng) else { break };
            if draft.bytes >= size {
                break;
            }
            draft.add(&self.continuation(prefix));
        }
        RuleFile::new::<S>(draft.sequences)
    }

    /// Makes random calls, mostly after an earlier find, and keeps those with a new effect.
    fn search(&mut self) -> Finds<S> {
        let Self { explorer, rng, ineffective, .. } = self;
        let mut finds = Finds { outcomes: Vec::new(), sizes: Vec::new() };
        // The setup may be the only caller of an excluded method.
        if !explorer.setup.is_empty() {
            finds.outcomes.push(explorer.setup.clone());
        }
        ineffective.clone_from(&self.methods);

        let mut seen_outcomes = BTreeMap::<Name, BTreeSet<String>>::new();
        let mut seen_sizes = BTreeSet::new();
        let mut calls = 0;
        while calls < SEARCH_CALLS {
            let parents = if rng.random_bool(0.6) { &finds.outcomes } else { &finds.sizes };
            let mut steps = match parents.choose(rng) {
                Some(parent) if rng.random_bool(0.7) => parent.clone(),
                _ => explorer.setup.clone(),
            };
            let length = rng.random_range(5..25);
            calls += length;

            for (step, effect) in explorer.episode(&steps, length, rng) {
                if steps.len() >= explorer.setup.len() + FIND_STEPS_MAX {
                    break;
                }
                steps.push(step);

                let method = last_method::<S>(&steps);
                let outcomes = seen_outcomes.entry(method).or_default();
                if outcomes.len() < OUTCOMES_MAX && outcomes.insert(effect.outcome.clone()) {
                    finds.outcomes.push(explorer.shrink(&steps, |it| it.outcome == effect.outcome));
                } else if finds.sizes.len() < SIZES_MAX
                    && let Some(size) = effect.sizes.iter().find(|size| !seen_sizes.contains(*size))
                {
                    seen_sizes.insert(size.clone());
                    finds.sizes.push(explorer.shrink(&steps, |it| it.sizes.contains(size)));
                }

                if effect.has_changed {
                    ineffective.remove(method);
                } else {
                    steps.pop();
                }
            }
        }
        finds
    }

    /// Appends random steps to `prefix`, without most of those that change nothing.
    fn continuation(&mut self, prefix: &[Step<S::Command>]) -> Steps<S> {
        let rng = &mut self.rng;
        let length = if rng.random_bool(0.03) { 200 } else { rng.random_range(5..30) };
        let mut steps = prefix.to_vec();
        for (step, effect) in self.explorer.episode(prefix, length, rng) {
            if effect.has_changed || rng.random_bool(0.2) {
                steps.push(step);
            }
        }
        steps
    }

    /// Returns a line for each command that the recorder could not reach.
    pub(super) fn gaps(&self) -> String {
        let mut lines = String::new();
        for method in variants::<S::Command>().unwrap_or_default() {
            let method = snake_case(method);
            if self.explorer.random.impossible.contains(&method) {
                lines += &format!("  cannot be called (use `Test::arguments`): {method}\n");
            }
        }
        for method in &self.ineffective {
            let method = snake_case(method);
            lines += &format!(
                "  never changed the state (use `Test::setup` or `arguments`): {method}\n"
            );
        }
        lines
    }
}

fn calls_any<S: StateMachine>(steps: &[Step<S::Command>], methods: &BTreeSet<Name>) -> bool {
    steps.iter().any(|step| methods.contains(method_name::<S>(step.command.as_ref())))
}

/// Lets the methods take turns, each with its shortest sequence first, so that none crowds out the
/// others. Also returns the number of methods.
fn interleave_methods<S: StateMachine>(mut sequences: Vec<Steps<S>>) -> (Vec<Steps<S>>, usize) {
    sequences.sort_by_key(Vec::len);
    let mut turns = BTreeMap::<Name, usize>::new();
    let mut ranked = BTreeMap::new();
    for steps in sequences {
        let method = last_method::<S>(&steps);
        let turn = turns.entry(method).or_default();
        ranked.insert((*turn, method), steps);
        *turn += 1;
    }
    (ranked.into_values().collect(), turns.len())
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
        let verdict = judge(self.runner, &sequence.steps::<S>()?, &sequence, S::RELEASE);
        matches!(verdict, Verdict::Same).then_some(sequence)
    }
}
