//! Finds the numbers at which a call's outcome changes, so that a limit cannot move even by one.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use sixbells::{
    __encoding::{Token, from_msgpack, next_token, to_msgpack},
    StateMachine,
};

use super::{effect::Effect, explorer::Explorer};
use crate::sim::random::{
    Arguments,
    guard::catch,
    names::snake_case,
    quick::START,
    rules::runner::{Step, Steps, last_method},
};

/// The numbers that are tried first. A limit is sought between two with different outcomes.
const RUNGS: [u64; 10] = [0, 1, 10, 100, 255, 1_000, 5_000, 65_535, 10_000_000, 4_000_000_000];

/// The largest argument in a test without extremes.
const MODEST_MAX: u64 = 65_535;

/// How many integers of a command are varied.
const INTEGERS_MAX: usize = 4;

/// How many limits are sought between two rungs.
const LIMITS_PER_GAP: usize = 3;

/// A number in the last step of a sequence.
enum Variable {
    /// The milliseconds since the step before it.
    Delay,
    /// The integer in this range of the command's MessagePack, and its value.
    Argument(Range<usize>, i128),
}

impl Variable {
    /// Whether `rung` deserves a sequence even without a limit. Random calls cover small numbers.
    fn is_sampled_at(&self, rung: u64) -> bool {
        match self {
            Self::Delay => [65_535, 4_000_000_000].contains(&rung),
            Self::Argument(..) => rung >= 100 && RUNGS.contains(&rung),
        }
    }
}

pub(super) struct Limits<'a, S: StateMachine> {
    explorer: &'a Explorer<'a, S>,
    seen: BTreeSet<String>,
    /// The sequences on both sides of each limit.
    edges: Vec<Steps<S>>,
    /// Sequences that change the state with a large number. They catch a limit that is added later.
    samples: Vec<Steps<S>>,
}

impl<'a, S: StateMachine> Limits<'a, S> {
    /// Varies the last step of each sequence, and returns the most useful results first. Stops
    /// early once large states have cost as much as `calls` ordinary calls.
    pub(super) fn find(
        explorer: &'a Explorer<'a, S>,
        sequences: &[Steps<S>],
        calls: usize,
    ) -> Vec<Steps<S>> {
        let mut limits =
            Self { explorer, seen: BTreeSet::new(), edges: Vec::new(), samples: Vec::new() };
        let overhead_max = explorer.overhead.get() + calls;
        for steps in sequences {
            if explorer.overhead.get() > overhead_max {
                break;
            }
            for (position, variable) in limits.variables(steps).iter().enumerate() {
                limits.vary(steps, position, variable);
            }
        }
        [limits.edges, limits.samples].concat()
    }

    fn variables(&self, steps: &[Step<S::Command>]) -> Vec<Variable> {
        let Some(Step { command: Some(command), .. }) = steps.last() else { return Vec::new() };
        let mut variables = vec![Variable::Delay];

        // The user may have supplied or excluded a method because other arguments are harmful.
        let method = snake_case(last_method::<S>(steps));
        let is_invented = self.explorer.random.methods.iter().any(|(name, arguments)| {
            *name == method && matches!(arguments, Arguments::Invented { .. })
        });
        if !is_invented {
            return variables;
        }

        let bytes = to_msgpack(command).unwrap_or_default();
        let mut start = 0;
        while let Some((token, rest)) = next_token(&bytes[start..]) {
            let end = bytes.len() - rest.len();
            if let Token::Int(value) = token {
                variables.push(Variable::Argument(start..end, value));
            }
            start = end;
        }
        variables.truncate(1 + INTEGERS_MAX);
        variables
    }

    fn vary(&mut self, steps: &[Step<S::Command>], position: usize, variable: &Variable) {
        let mut rungs = BTreeSet::from(RUNGS);
        if let Variable::Argument(_, value) = variable {
            if self.explorer.random.values.is_modest {
                rungs.retain(|rung| *rung <= MODEST_MAX);
            }
            // The current value may lie in a range that is narrower than the gap between two rungs.
            rungs.extend(u64::try_from(*value));
        }

        let mut previous: Option<(u64, Option<String>)> = None;
        for rung in rungs {
            let varied = with_value::<S>(steps, variable, rung);
            let effect = varied.as_ref().and_then(|steps| self.explorer.last_effect(steps));
            if let Some(Effect { outcome, has_changed: true, .. }) = &effect
                && variable.is_sampled_at(rung)
                && self.seen.insert(format!("{outcome} {position} {rung}"))
            {
                self.samples.extend(varied);
            }

            let outcome = effect.map(|effect| effect.outcome);
            if let Some((low, below)) = previous.replace((rung, outcome.clone()))
                && below != outcome
                && self.seen.insert(format!("{position} {low} {below:?} {outcome:?}"))
            {
                self.bisect(steps, variable, low, rung);
            }
        }
    }

    /// Records both sides of the limits between `low` and `end`.
    fn bisect(&mut self, steps: &[Step<S::Command>], variable: &Variable, mut low: u64, end: u64) {
        let explorer = self.explorer;
        let outcome = |value| {
            let effect = explorer.last_effect(&with_value::<S>(steps, variable, value)?)?;
            Some(effect.outcome)
        };

        for _ in 0..LIMITS_PER_GAP {
            let below = outcome(low);
            if below == outcome(end) {
                return;
            }

            let mut high = end;
            while high - low > 1 {
                let middle = low.midpoint(high);
                if outcome(middle) == below { low = middle } else { high = middle }
            }
            let sides = [low, high].into_iter().filter(|value| outcome(*value).is_some());
            self.edges.extend(sides.filter_map(|value| with_value::<S>(steps, variable, value)));
            low = high;
        }
    }
}

/// Returns `steps` with `variable` set to `value`, or `None` if that is no valid command.
fn with_value<S: StateMachine>(
    steps: &[Step<S::Command>],
    variable: &Variable,
    value: u64,
) -> Option<Steps<S>> {
    let mut steps = steps.to_vec();
    let (last, earlier) = steps.split_last_mut()?;
    match variable {
        Variable::Delay => {
            let previous = earlier.last().map_or(START, |step| step.time);
            last.time = previous + Duration::from_millis(value);
        }
        Variable::Argument(range, _) => {
            let mut bytes = to_msgpack(last.command.as_ref()?)?;
            bytes.splice(range.clone(), to_msgpack(&value)?);
            let command = catch(|| from_msgpack(&bytes)).ok()??;
            if S::since(&command) > S::RELEASE {
                return None;
            }
            last.command = Some(command);
        }
    }
    Some(steps)
}
