//! Tries sequences on plain states, and reports the effect of their steps.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    time::Duration,
};

use rand::{RngExt, rngs::SmallRng};
use sixbells::{__encoding::to_msgpack, StateMachine, Time};

use super::{
    effect::{Effect, Vocabulary},
    growth::Growth,
};
use crate::{
    generator::{Generator, Op, OpResult},
    sim::random::{
        Random,
        guard::{Failure, catch},
        quick::{FIRST_ORDER, ORDERS_PER_STEP, START, advance, draw_jump_chance},
        rules::{
            runner::{Runner, Step, Steps, method_name},
            tree::Tree,
        },
        values::Name,
    },
};

/// How late a tick may be. A correct periodic job would seem to hang while it catches up on more.
const LATENESS_MAX: Duration = Duration::from_mins(1);

/// Encoding this much state takes about as long as the rest of a call.
const BYTES_PER_CALL: usize = 2_000;

/// How many calls of a method are drawn to find one that the current release may run.
const SURVEY_CALLS: usize = 50;

pub(super) struct Explorer<'a, S: StateMachine> {
    pub(super) runner: &'a Runner<S>,
    /// Calls only commands.
    pub(super) random: Random<S>,
    pub(super) setup: Steps<S>,
    /// The stored name of each method in `random`.
    pub(super) names: Vec<Name>,
    vocabulary: Vocabulary,
    growth: RefCell<Growth>,
    /// The time that large states have taken so far, as a number of ordinary calls.
    pub(super) overhead: Cell<usize>,
}

/// A state, with its last encoded form.
struct Observed<S> {
    state: S,
    bytes: Vec<u8>,
}

impl<S: StateMachine> Observed<S> {
    fn new(state: S) -> Option<Self> {
        Some(Self { bytes: to_msgpack(&state)?, state })
    }
}

impl<'a, S: StateMachine> Explorer<'a, S> {
    pub(super) fn new(
        runner: &'a Runner<S>,
        random: Random<S>,
        commands: Vec<S::Command>,
    ) -> Result<Self, String> {
        let mut setup = Vec::new();
        for command in commands.into_iter().filter(|command| S::since(command) <= S::RELEASE) {
            setup.push(Step { time: START, order: next_order(&setup), command: Some(command) });
        }
        if let Err(Failure { what, detail }) = runner.play(&setup, S::RELEASE) {
            return Err(format!("the setup has {what}: {detail}"));
        }
        Ok(Self {
            runner,
            random,
            setup,
            names: Vec::new(),
            vocabulary: Vocabulary::of::<S>(),
            growth: RefCell::default(),
            overhead: Cell::new(0),
        })
    }

    /// Drops the queries, and the commands that wait for a later release. Returns the others.
    pub(super) fn keep_commands(&mut self, rng: &mut SmallRng) -> BTreeSet<Name> {
        for method in (0..self.random.methods.len()).rev() {
            match (0..SURVEY_CALLS).find_map(|_| draw(&mut self.random, method, rng)) {
                Some(command) => self.names.insert(0, method_name::<S>(Some(&command))),
                None => drop(self.random.methods.remove(method)),
            }
        }
        self.names.iter().copied().collect()
    }

    /// Continues `prefix` with calls of `methods`, as the quick run would, and returns the new
    /// steps. They end before a panic.
    pub(super) fn episode(
        &self,
        prefix: &[Step<S::Command>],
        methods: &BTreeSet<Name>,
        length: usize,
        rng: &mut SmallRng,
    ) -> Vec<(Step<S::Command>, Effect)> {
        let mut random = self.generator_for(methods).for_episode(rng);
        let Ok(Some(mut observed)) = catch(|| self.resume(prefix, &mut random)) else {
            return Vec::new();
        };

        let jump_chance = draw_jump_chance(rng);
        let mut now = prefix.last().map_or(START, |step| step.time);
        let mut ticked_at = None;
        let mut steps = Vec::new();
        let orders = (0..).map(|number| next_order(prefix) + ORDERS_PER_STEP * number);
        for order in orders.take(length) {
            let Ok(due) = catch(|| observed.state.due()) else { break };
            now = advance(now, due, jump_chance, rng);
            random.values.now = now;

            // A tick has a step of its own, so that it is not blamed on the next command.
            let mut step = Step { time: now, order, command: None };
            if due.is_some_and(|due| due <= now) && ticked_at != Some(now) {
                ticked_at = Some(now);
            } else {
                let method = rng.random_range(0..random.methods.len());
                let Some(command) = draw(&mut random, method, rng) else { continue };
                step.command = Some(command);
            }

            let effect = catch(|| {
                let response = self.runner.run(&mut observed.state, &step, S::RELEASE);
                remember(&mut random, &step, response.clone());
                self.observe(&mut observed, &step, response.as_ref())
            });
            let Ok(Some(effect)) = effect else { break };
            steps.push((step, effect));
        }
        steps
    }

    fn generator_for(&self, methods: &BTreeSet<Name>) -> Random<S> {
        let named = self.names.iter().zip(&self.random.methods);
        let chosen = named.filter(|(name, _)| methods.contains(*name));
        Random {
            values: self.random.values.clone(),
            methods: chosen.map(|(_, method)| method.clone()).collect(),
            ..Random::default()
        }
    }

    /// Runs `prefix`, so that `random` can reuse its arguments and results.
    fn resume(&self, prefix: &[Step<S::Command>], random: &mut Random<S>) -> Option<Observed<S>> {
        let mut state = S::default();
        for step in prefix {
            remember(random, step, self.runner.run(&mut state, step, S::RELEASE));
        }
        Observed::new(state)
    }

    /// Returns the effect of the last step, or `None` if the steps must not be recorded.
    pub(super) fn last_effect(&self, steps: &[Step<S::Command>]) -> Option<Effect> {
        let last = steps.last()?;
        let effect = catch(|| {
            let mut state = S::default();
            for [step, next] in steps.array_windows() {
                self.runner.run(&mut state, step, S::RELEASE);
                if is_late(state.due(), step.time, next.time) {
                    return None;
                }
            }

            // What a tick does is not part of the next command's effect.
            if last.command.is_some() {
                self.runner.tick_if_due(&mut state, last, S::RELEASE);
            }
            let mut observed = Observed::new(state)?;
            if last.command.is_none() {
                self.runner.tick_if_due(&mut observed.state, last, S::RELEASE);
            }
            let response = self.runner.apply(&mut observed.state, last, S::RELEASE);
            self.observe(&mut observed, last, response.as_ref())
        });
        effect.ok()?
    }

    /// Classifies the change that `step` has just made to `observed.state`.
    fn observe(
        &self,
        observed: &mut Observed<S>,
        step: &Step<S::Command>,
        response: Option<&S::Response>,
    ) -> Option<Effect> {
        let method = method_name::<S>(step.command.as_ref());
        self.overhead.update(|calls| calls + observed.bytes.len() / BYTES_PER_CALL);
        let bytes = to_msgpack(&observed.state)?;
        if bytes == observed.bytes {
            return Some(self.vocabulary.classify(method, response, &[], &Tree::Nil));
        }
        if !self.growth.borrow_mut().admits(method, observed.bytes.len(), bytes.len()) {
            return None;
        }

        let (old, new) = Tree::parse_changes(&observed.bytes, &bytes)?;
        let effect = self.vocabulary.classify(method, response, &old.differences(&new), &new);
        observed.bytes = bytes;
        Some(effect)
    }

    /// Removes the steps and delays that the last step does not need for an effect that `is_wanted`.
    pub(super) fn shrink(
        &self,
        steps: &[Step<S::Command>],
        is_wanted: impl Fn(&Effect) -> bool,
    ) -> Steps<S> {
        let mut steps = steps.to_vec();
        // Remove long runs first, because most steps are not needed.
        let mut width = steps.len();
        while width > 0 {
            let mut end = steps.len() - 1;
            while end > 0 {
                let start = end.saturating_sub(width);
                let shorter = [&steps[..start], &steps[end..]].concat();
                if self.last_effect(&shorter).is_some_and(|effect| is_wanted(&effect)) {
                    steps = shorter;
                }
                end = start;
            }
            width = if width == 1 { 0 } else { (width.min(steps.len()) / 3).max(1) };
        }

        let at_once: Vec<_> =
            steps.iter().map(|step| Step { time: START, ..step.clone() }).collect();
        if self.last_effect(&at_once).is_some_and(|effect| is_wanted(&effect)) {
            return at_once;
        }
        steps
    }
}

/// Draws a call of `method`, if that is a command which the current release may run.
fn draw<S: StateMachine>(
    random: &mut Random<S>,
    method: usize,
    rng: &mut SmallRng,
) -> Option<S::Command> {
    match random.call(method, rng) {
        Op::Write(command) if S::since(&command) <= S::RELEASE => Some(command),
        _ => None,
    }
}

fn remember<S: StateMachine>(
    random: &mut Random<S>,
    step: &Step<S::Command>,
    response: Option<S::Response>,
) {
    if let (Some(command), Some(response)) = (&step.command, response) {
        random.observe(&Op::Write(command.clone()), &OpResult::Response(response));
    }
}

/// Leaves a number between two commands for a tick.
fn next_order<C>(steps: &[Step<C>]) -> u64 {
    steps.last().map_or(FIRST_ORDER, |step| step.order + ORDERS_PER_STEP)
}

/// Whether a jump from `now` to `next` would make a tick too late.
fn is_late(due: Option<Time>, now: Time, next: Time) -> bool {
    due.is_some_and(|due| next - due.max(now) > LATENESS_MAX)
}
