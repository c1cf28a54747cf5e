//! Turns the record of a run into a sequence of calls to the state machine.

use std::{
    collections::BTreeMap,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
};

use sixbells::{At, StateMachine};

use crate::{
    checker::replay::ApplyTimeline,
    generator::Op,
    sim::{OpOutcome, run::RunRecord, world::runtime::panic_message},
};

/// One call to the state machine.
pub(super) enum Step<'a, S: StateMachine> {
    Tick(At),
    Operation { number: u64, op: &'a Op<S>, at: At },
}

/// What a [`Step`] returned.
#[derive(Debug, PartialEq)]
pub(super) enum Output<R, A> {
    Ticked,
    Response(R),
    Answer(A),
    Panic(String),
}

pub(super) type OutputOf<S> = Output<<S as StateMachine>::Response, <S as StateMachine>::Answer>;

impl<S: StateMachine> Step<'_, S> {
    pub(super) fn is_query(&self) -> bool {
        matches!(self, Self::Operation { op: Op::Read(_), .. })
    }

    pub(super) fn run(&self, state: &mut S) -> OutputOf<S> {
        let call = AssertUnwindSafe(|| match self {
            Self::Tick(at) => {
                state.tick(at);
                Output::Ticked
            }
            Self::Operation { op: Op::Write(command), at, .. } => {
                Output::Response(state.apply_at(command.clone(), at))
            }
            Self::Operation { op: Op::Read(query), .. } => {
                Output::Answer(state.query(query.clone()))
            }
        });
        catch_unwind(call).unwrap_or_else(|panic| Output::Panic(panic_message(&*panic)))
    }
}

impl<S: StateMachine> fmt::Display for Step<'_, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tick(at) => write!(f, "the `tick` at {:?}", at.time()),
            Self::Operation { number, op, .. } => write!(f, "operation {number}, {op:?}"),
        }
    }
}

/// Returns the commands and timer ticks in log order. Each query follows the commands that had
/// been applied when it was invoked. Returns `None` if the order has an unknown command.
pub(super) fn applied<'a, S: StateMachine>(
    run: &'a RunRecord<S>,
    timeline: &ApplyTimeline,
) -> Option<Vec<Step<'a, S>>> {
    let (reads, writes): (Vec<_>, Vec<_>) =
        run.entries.iter().partition(|entry| matches!(entry.op, Op::Read(_)));
    let writes: BTreeMap<_, _> = writes.iter().map(|entry| (entry.number, &entry.op)).collect();
    let mut reads = reads.into_iter().peekable();

    let mut steps = Vec::new();
    for position in 0..=run.order.len() {
        let number = run.order.get(position).copied();
        let at = timeline.at(position);
        let applied_at = number.and_then(|number| run.applied.get(&number)?.values().min());
        let applied_ns = applied_at.map_or(u128::MAX, |time| time.as_nanos());

        while let Some(read) = reads.next_if(|read| u128::from(read.invoked) < applied_ns) {
            steps.push(Step::Operation { number: read.number, op: &read.op, at });
        }
        steps.extend(timeline.ticks_before(position).iter().copied().map(Step::Tick));
        if let Some(number) = number {
            steps.push(Step::Operation { number, op: writes.get(&number)?, at });
        }
    }
    Some(steps)
}

/// If a node started to apply a command and never finished, returns the commands that it may have
/// been. Those that were still in flight come first.
pub(super) fn unfinished<'a, S: StateMachine>(
    run: &'a RunRecord<S>,
    timeline: &ApplyTimeline,
) -> Vec<Step<'a, S>> {
    // A command's context is recorded before `apply` is called, and its number afterwards.
    let at = timeline.at(run.order.len());
    if at.index().is_none() {
        return Vec::new();
    }

    let mut pending: Vec<_> = run
        .entries
        .iter()
        .filter(|entry| matches!(entry.op, Op::Write(_)) && entry.end() == OpOutcome::Info)
        .filter(|entry| !run.applied.contains_key(&entry.number))
        .collect();
    pending.sort_by_key(|entry| entry.ended.is_some());
    pending
        .iter()
        .map(|entry| Step::Operation { number: entry.number, op: &entry.op, at })
        .collect()
}
