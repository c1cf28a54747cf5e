//! Replays a recorded file with today's state machine, and explains a difference.
//!
//! The recorded state is decoded with today's type before it is compared. Aliases, defaults,
//! removed fields, hash order and tables therefore need no special case.

use std::{collections::BTreeSet, fmt};

use sixbells::{ContentHash, StateMachine};

use super::{
    file::{RuleFile, Sequence},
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
}

/// The result of a file without a failing sequence.
#[derive(Default)]
pub(super) struct Passed {
    /// The methods that were called, under today's names.
    pub(super) methods: BTreeSet<Name>,
    replayed: usize,
    undecodable: usize,
    debug_panics: usize,
}

/// The shortest failing sequence of a file.
pub(super) struct Change<S: StateMachine> {
    steps: Steps<S>,
    detail: String,
    is_deterministic: bool,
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
        // `types::check` judges whether a command may stop decoding.
        let Ok(Some(steps)) = catch(|| sequence.steps::<S>()) else {
            passed.undecodable += 1;
            continue;
        };
        passed.methods.extend(steps.iter().map(|step| method_name::<S>(step.command.as_ref())));

        match judge(runner, &steps, sequence, release) {
            Verdict::Same => passed.replayed += 1,
            Verdict::Panics(_) if expects_panics => passed.debug_panics += 1,
            Verdict::Panics(Failure { what, detail }) => {
                let detail = format!("this build has {what}: {detail}");
                return Err(Change { steps, detail, is_deterministic: true });
            }
            Verdict::Differs(detail) => {
                let is_deterministic = is_deterministic(runner, &steps, release);
                return Err(Change { steps, detail, is_deterministic });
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
            Ok(recorded) => describe_difference(&recorded, &state),
            Err(error) => Some(format!("this build cannot read the recorded state: {error}")),
        })
    });
    match compared {
        Ok(None) => Verdict::Same,
        Ok(Some(detail)) => Verdict::Differs(detail),
        Err(panic) => Verdict::Panics(panic),
    }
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
    /// Writes the test's message. `release` is that of the file called `name`, and
    /// `is_current_recorded` says whether `RELEASE` has a file.
    pub(super) fn describe(&self, name: &str, release: u32, is_current_recorded: bool) -> String {
        // The last call is the culprit more often than the last writer of the differing field.
        let method = last_method::<S>(&self.steps);
        let evidence = format!("After\n{}{}", render::<S>(&self.steps), self.detail);
        if !self.is_deterministic {
            return format!(
                "a rule is not deterministic, probably in `{method}`. {evidence}\n\
                 Repeating these calls gives different states. See \
                 docs/service.md#keep-it-deterministic"
            );
        }

        let guard = if is_current_recorded {
            let next = S::RELEASE.saturating_add(1);
            format!("Set `RELEASE` to {next}, and guard the change with `at.release() >= {next}`.")
        } else {
            format!("Guard the change with `at.release() >= {}`.", S::RELEASE)
        };
        let exception = if release == S::RELEASE {
            "Only if no cluster has run the recorded rule"
        } else {
            "If you deleted a guard because `sixbells status` allowed it"
        };
        format!(
            "a rule has changed since release {release}, probably in `{method}`. {evidence}\n\
             {guard}\n{exception}, delete {name}."
        )
    }
}

impl fmt::Display for Passed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} sequences passed", self.replayed)?;
        if self.undecodable > 0 {
            write!(f, "; skipped {} that no longer decode", self.undecodable)?;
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
