//! Replays a recorded file with today's state machine, and explains a difference.
//!
//! The recorded state is decoded with today's type before it is compared. Aliases, defaults,
//! removed fields, hash order and tables therefore need no special case.

use std::{collections::BTreeSet, fmt};

use sixbells::{ContentHash, StateMachine};

use super::{
    file::{RuleFile, Sequence, Undecodable},
    runner::{Runner, Step, Steps, last_method, method_name, render},
    tree::{Difference, Tree},
};
use crate::{
    checker::replay::debug_truncated,
    sim::random::{
        guard::{Failure, catch},
        values::Name,
    },
};

/// How many differing fields a message shows.
const DIFFERENCES_SHOWN: usize = 3;

/// How often a failing sequence is repeated, to tell a changed rule from a nondeterministic one.
const REPEATS: usize = 20;

pub(super) enum Verdict {
    Same,
    Panics(Failure),
    /// Says how the states differ.
    Differs(String),
    /// Says why today's type cannot decode the recorded state.
    Unreadable(String),
}

/// The methods that some sequences exercise, under today's names.
#[derive(Default)]
pub(super) struct Coverage {
    pub(super) called: BTreeSet<Name>,
    /// The commands that have changed the state.
    pub(super) effective: BTreeSet<Name>,
}

/// The result of a file without a failing sequence.
#[derive(Default)]
pub(super) struct Passed {
    pub(super) coverage: Coverage,
    replayed: usize,
    with_removed_method: usize,
    debug_panics: usize,
}

/// The shortest failing sequence of a file.
pub(super) enum Change<S: StateMachine> {
    Rule { steps: Steps<S>, detail: String, is_deterministic: bool },
    Decoding { method: Option<String>, error: String },
    State { error: String },
}

/// Checks that `file`, whose `name` gives its `release`, is a record of this state machine's past.
pub(super) fn check_origin<S: StateMachine>(
    file: &RuleFile,
    name: &str,
    release: u32,
) -> Result<(), String> {
    let header = &file.header;
    if header.data_name != S::data_name() {
        return Err(format!(
            "{name} was recorded for `{}`, not for `{}`. Give each state machine its own folder. If \
             you renamed the type, return the old name from `StateMachine::data_name`",
            header.data_name,
            S::data_name()
        ));
    }
    if header.release != release {
        let recorded = header.release;
        return Err(format!("{name} was recorded under release {recorded}. Restore its name"));
    }
    if release > S::RELEASE {
        return Err(format!(
            "`RELEASE` has decreased from {release} to {}. To undo a rule, raise it instead. Only if \
             no cluster has run release {release}, delete {name}.",
            S::RELEASE
        ));
    }
    Ok(())
}

pub(super) fn replay<S: StateMachine>(
    runner: &Runner<S>,
    file: &RuleFile,
) -> Result<Passed, Change<S>> {
    let release = file.header.release;
    // An overflow that wrapped during the recording panics in this build.
    let expects_panics = cfg!(debug_assertions) && !file.header.debug;

    let mut sequences: Vec<_> = file.sequences.iter().collect();
    sequences.sort_by_key(|sequence| sequence.complexity());

    let mut passed = Passed::default();
    for sequence in sequences {
        let steps = match sequence.steps::<S>() {
            Ok(steps) => steps,
            // The schemas decide whether a method may be removed.
            Err(Undecodable::MethodRemoved) => {
                passed.with_removed_method += 1;
                continue;
            }
            Err(Undecodable::Rejected { method, error }) => {
                return Err(Change::Decoding { method, error });
            }
        };

        match judge(runner, &steps, sequence, release) {
            Verdict::Same => {
                passed.replayed += 1;
                passed.coverage.add(runner, &steps, release);
            }
            Verdict::Panics(_) if expects_panics => passed.debug_panics += 1,
            Verdict::Panics(Failure { what, detail }) => {
                let detail = format!("this build has {what}: {detail}");
                return Err(Change::Rule { steps, detail, is_deterministic: true });
            }
            Verdict::Unreadable(error) => return Err(Change::State { error }),
            Verdict::Differs(detail) => {
                let is_deterministic = is_deterministic(runner, &steps, release);
                return Err(Change::Rule { steps, detail, is_deterministic });
            }
        }
    }
    Ok(passed)
}

/// Compares the state after `steps` with the one in `sequence`.
pub(super) fn judge<S: StateMachine>(
    runner: &Runner<S>,
    steps: &[Step<S::Command>],
    sequence: &Sequence,
    release: u32,
) -> Verdict {
    let compared = runner.play(steps, release).and_then(|state| {
        catch(|| match sequence.state::<S>() {
            Ok(recorded) => {
                describe_difference(&recorded, &state).map_or(Verdict::Same, Verdict::Differs)
            }
            Err(error) => Verdict::Unreadable(error.to_string()),
        })
    });
    compared.unwrap_or_else(Verdict::Panics)
}

fn is_deterministic<S: StateMachine>(
    runner: &Runner<S>,
    steps: &[Step<S::Command>],
    release: u32,
) -> bool {
    let states = (0..REPEATS).filter_map(|_| runner.play(steps, release).ok());
    states.map(|state| ContentHash::of(&state).value()).collect::<BTreeSet<_>>().len() == 1
}

/// Returns `None` if a node would consider the states equal.
fn describe_difference<S: StateMachine>(recorded: &S, state: &S) -> Option<String> {
    let field = ContentHash::of(state).difference(&ContentHash::of(recorded))?;
    let (Some(old), Some(new)) = (Tree::of(recorded), Tree::of(state)) else {
        return Some(format!("the state cannot be serialized{field}"));
    };

    let mut differences = old.differences(&new);
    if !differences.iter().all(Difference::is_reordering) {
        differences.retain(|difference| !difference.is_reordering());
    }
    let lines: Vec<_> = differences.iter().take(DIFFERENCES_SHOWN).map(describe_part).collect();
    Some(if lines.is_empty() { format!("the states differ{field}") } else { lines.join("\n") })
}

fn describe_part(Difference { path, old, new }: &Difference<'_>) -> String {
    let keys = path.iter().map(|key| debug_truncated(key).replace('"', ""));
    let place = match keys.collect::<Vec<_>>().join(".") {
        _ if path.is_empty() => "the state".into(),
        path => format!("`{path}`"),
    };
    let [old, new] = [old, new].map(|part| part.map_or("absent".into(), debug_truncated));
    format!("{place} was {old}, and is now {new}")
}

impl<S: StateMachine> Change<S> {
    /// Writes the test's message. `release` is that of the file called `name`, and `remedy` says
    /// what to do if a rule has changed.
    pub(super) fn describe(&self, name: &str, release: u32, remedy: &str) -> String {
        let (steps, detail, is_deterministic) = match self {
            Self::Rule { steps, detail, is_deterministic } => (steps, detail, is_deterministic),
            Self::State { error } => {
                return format!(
                    "a recorded state no longer decodes: {error}\n\
                     A node with such a snapshot or table row would not start, and a release guard \
                     cannot help. Give a new field `#[serde(default)]`, or restore the old type.\n\
                     Only if no cluster has such a state, delete {name}."
                );
            }
            Self::Decoding { method, error } => {
                let call = method.as_ref().map_or("command".into(), |it| format!("call of `{it}`"));
                return format!(
                    "a recorded {call} no longer decodes: {error}\n\
                     A node with such a call in its log would not start. Give a new parameter \
                     `#[serde(default)]`, and enforce a tighter limit in the method, behind a \
                     release guard.\n\
                     Only if no cluster has such a call in its log or its state, delete {name}."
                );
            }
        };

        // The last call is the culprit more often than the last writer of the differing field.
        let method = last_method::<S>(steps);
        let evidence = format!("After\n{}{detail}", render::<S>(steps));
        if !is_deterministic {
            return format!(
                "a rule is not deterministic, probably in `{method}`. {evidence}\n\
                 Repeating these calls gives different states. See \
                 docs/service.md#keep-it-deterministic"
            );
        }
        format!(
            "a rule has changed since release {release}, probably in `{method}`. {evidence}\n{remedy}"
        )
    }
}

impl Coverage {
    pub(super) fn extend(&mut self, other: Self) {
        self.called.extend(other.called);
        self.effective.extend(other.effective);
    }

    /// Adds a sequence that has passed.
    fn add<S: StateMachine>(
        &mut self,
        runner: &Runner<S>,
        steps: &[Step<S::Command>],
        release: u32,
    ) {
        let commands = steps.iter().filter_map(|step| step.command.as_ref());
        let methods: BTreeSet<_> = commands.map(|it| method_name::<S>(Some(it))).collect();
        self.called.extend(&methods);
        if methods.is_subset(&self.effective) {
            return;
        }

        drop(catch(|| {
            let mut state = S::default();
            for step in steps {
                runner.tick_if_due(&mut state, step, release);
                let method = method_name::<S>(step.command.as_ref());
                if step.command.is_none() || self.effective.contains(method) {
                    runner.apply(&mut state, step, release);
                    continue;
                }

                let before = ContentHash::of(&state).value();
                runner.apply(&mut state, step, release);
                if ContentHash::of(&state).value() != before {
                    self.effective.insert(method);
                }
            }
        }));
    }
}

impl Passed {
    pub(super) fn is_mostly_skipped(&self) -> bool {
        self.with_removed_method + self.debug_panics > self.replayed
    }
}

impl fmt::Display for Passed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} sequences passed", self.replayed)?;
        if self.with_removed_method > 0 {
            write!(f, "; skipped {} that call a removed method", self.with_removed_method)?;
        }
        if self.debug_panics > 0 {
            let count = self.debug_panics;
            write!(
                f,
                "; skipped {count} that a release build recorded, and that panic in this one"
            )?;
        }
        Ok(())
    }
}
