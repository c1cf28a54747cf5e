//! Runs the steps of a sequence on a plain state, as a node would.

use std::{
    sync::{Mutex, MutexGuard, PoisonError, atomic::Ordering::Relaxed},
    time::Duration,
};

use sixbells::{At, StateMachine, Time};

use crate::{
    checker::replay::debug_truncated,
    sim::random::{
        guard::{Failure, HANG_TIMEOUT, Progress, catch},
        names::variant_of,
        quick::START,
        values::Name,
    },
};

/// A tick, if one is due, and then a command, if there is one.
#[derive(Clone)]
pub(super) struct Step<C> {
    pub(super) time: Time,
    /// The `At::order` of the command. The tick has the number before it.
    pub(super) order: u64,
    pub(super) command: Option<C>,
}

pub(super) type Steps<S> = Vec<Step<<S as StateMachine>::Command>>;

/// Returns the stored name of a command's variant.
pub(super) fn method_name<S: StateMachine>(command: Option<&S::Command>) -> Name {
    command.map_or("tick", |command| variant_of(command).unwrap_or("apply"))
}

/// Returns the method of the last step.
pub(super) fn last_method<S: StateMachine>(steps: &[Step<S::Command>]) -> Name {
    method_name::<S>(steps.last().and_then(|step| step.command.as_ref()))
}

/// Writes one line per step, with a comment wherever time passes.
pub(super) fn render<S: StateMachine>(steps: &[Step<S::Command>]) -> String {
    let mut text = String::new();
    let mut now = START;
    for step in steps {
        if step.time - now > Duration::ZERO {
            text += &format!("    // {:?} later:\n", step.time - now);
            now = step.time;
        }
        text += &format!("    {}\n", render_call::<S>(step.command.as_ref()));
    }
    text
}

fn render_call<S: StateMachine>(command: Option<&S::Command>) -> String {
    command.map_or("tick".into(), debug_truncated)
}

/// Makes all calls of the state machine, so that another thread can tell which one hangs.
pub(super) struct Runner<S: StateMachine> {
    pub(super) progress: Progress,
    /// The latest call. `None` for a tick.
    latest: Mutex<Option<S::Command>>,
}

impl<S: StateMachine> Runner<S> {
    pub(super) fn new() -> Self {
        Self { progress: Progress::default(), latest: Mutex::new(None) }
    }

    /// Returns the state after `steps`, or their panic.
    pub(super) fn play(&self, steps: &[Step<S::Command>], release: u32) -> Result<S, Failure> {
        catch(|| {
            let mut state = S::default();
            for step in steps {
                self.run(&mut state, step, release);
            }
            state
        })
    }

    pub(super) fn run(
        &self,
        state: &mut S,
        step: &Step<S::Command>,
        release: u32,
    ) -> Option<S::Response> {
        self.tick_if_due(state, step, release);
        self.apply(state, step, release)
    }

    pub(super) fn tick_if_due(&self, state: &mut S, step: &Step<S::Command>, release: u32) {
        self.progress.calls.fetch_add(1, Relaxed);
        if state.due().is_some_and(|due| due <= step.time) {
            *self.latest() = None;
            let order = step.order.saturating_sub(1);
            state.tick(&At::with_time(step.time).and_order(order).and_release(release));
        }
    }

    pub(super) fn apply(
        &self,
        state: &mut S,
        step: &Step<S::Command>,
        release: u32,
    ) -> Option<S::Response> {
        let command = step.command.clone()?;
        *self.latest() = Some(command.clone());
        let at = At::with_time(step.time).and_order(step.order).and_release(release);
        Some(state.apply_at(command, &at))
    }

    pub(super) fn describe_hang(&self) -> String {
        format!(
            "`{}` did not return within {HANG_TIMEOUT:?}. Fix the method, or keep it from being \
             recorded with such arguments: use `Test::arguments` or `Test::exclude`",
            render_call::<S>(self.latest().as_ref())
        )
    }

    fn latest(&self) -> MutexGuard<'_, Option<S::Command>> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
