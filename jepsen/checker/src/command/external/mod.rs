//! A model that another program implements, for `--model-command`. The README has the protocol.
//!
//! The program may return several next states, but [`Model::step`] returns one. A state of this
//! model is therefore the set of all states that the program could be in, and a call is impossible
//! if that set becomes empty.
//!
//! `step` cannot fail either. After a failure of the program, it rejects every call, which ends the
//! search quickly. The caller must then discard the verdict: see [`ExternalModel::confirm_replies`].

mod check;
mod merging;
mod program;
mod reply;

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::take;
use std::rc::Rc;
use std::time::Duration;

use self::merging::StateMerger;
use self::program::Program;
use self::reply::{CompactJson, Init};
use crate::abbreviate::{PHRASE_CHARS_MAX, VALUE_CHARS_MAX, abbreviate};
use crate::collection::Map;
use crate::history::{Outcome, SmolStr, Value};
use crate::linearizable::ALLOCATION_BYTES;
use crate::model::{Action, HistoryModel, Model, Read, Words};
use crate::terminal::escape_line;

const INIT_REQUEST: &str = r#"{"type":"init"}"#;
const INIT_FORMAT: &str = r#"{"state": STATE}, optionally with "keyed": true"#;
const STEP_FORMAT: &str = r#"{"states": [STATE, ..]}, optionally with "reason": STRING"#;

/// The time limit for a reply. The first may take longer, because the program may be compiling.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for a reply if the check itself gets even less.
const REPLY_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The cache and the merger may each use this fraction of the search's memory limit, in addition to
/// that limit.
const CACHE_FRACTION: usize = 4;

/// The time and memory limits of the check.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) timeout: Duration,
    pub(super) memory: usize,
}

/// The model. Its clones share one program.
#[derive(Clone)]
pub(super) struct ExternalModel {
    command: String,
    init: Rc<Init>,
    initial: CompactJson,
    session: Rc<RefCell<Session>>,
}

/// An operation, without its result.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ExternalInput {
    f: SmolStr,
    argument: CompactJson,
    key: Option<CompactJson>,
}

/// The conversation with the program.
struct Session {
    /// The program, or the reason why it was stopped.
    program: Result<Program, String>,
    reply_timeout: Duration,
    /// The replies to `step` requests. Both searches, the verification and the explanation ask
    /// largely the same questions.
    transitions: Map<String, Vec<CompactJson>>,
    transition_bytes: usize,
    transition_bytes_max: usize,
    merger: StateMerger,
    /// For each function that was tried with an unknown outcome, whether that ever led to a state.
    accepts_unknown: BTreeMap<SmolStr, bool>,
}

impl ExternalModel {
    /// Starts the program. Unless `initial` is nil, it replaces the program's initial state.
    pub(super) fn start(command: &str, initial: &Value, limits: Limits) -> Result<Self, String> {
        let mut session = Session {
            program: Program::start(command),
            reply_timeout: limits.timeout.max(REPLY_TIMEOUT_MIN),
            transitions: Map::default(),
            transition_bytes: 0,
            transition_bytes_max: limits.memory / CACHE_FRACTION,
            merger: StateMerger::new(limits.memory / CACHE_FRACTION),
            accepts_unknown: BTreeMap::new(),
        };
        let init = session
            .ask(INIT_REQUEST, reply::init, INIT_FORMAT)
            .map_err(|failure| format_failure(command, &failure))?;
        session.reply_timeout = session.reply_timeout.min(REPLY_TIMEOUT);

        let initial = match &init.state {
            Some(state) if *initial == Value::Nil => state.clone(),
            _ => initial.to_plain_json()?.into(),
        };
        let session = Rc::new(RefCell::new(session));
        Ok(Self { command: command.to_owned(), init: Rc::new(init), initial, session })
    }

    /// Fails unless all replies so far can be trusted. It repeats the first request, because one
    /// extra line would have shifted every later reply to the wrong request.
    pub(super) fn confirm_replies(&self) -> Result<(), String> {
        let mut session = self.session.borrow_mut();
        let parse = |line: &str| reply::init(line).filter(|init| *init == *self.init);
        let expected =
            "the same reply as at the start (it must print exactly one line for each request)";
        let confirmed = session.ask(INIT_REQUEST, parse, expected);
        confirmed.map(drop).map_err(|failure| format_failure(&self.command, &failure))
    }

    /// Returns a hint if, since the last call, the program never let some function take effect with
    /// an unknown outcome. That happens if it mistakes an absent `output` for `null`.
    pub(super) fn take_unknown_outcome_hint(&self) -> Option<String> {
        let functions = take(&mut self.session.borrow_mut().accepts_unknown);
        let (f, _) = functions.into_iter().find(|(_, is_accepted)| !is_accepted)?;
        Some(format!(
            "the model returned no state for any {f} whose outcome is unknown; if a request has no \
             `output`, the model must allow every result"
        ))
    }
}

impl Session {
    /// Sends `request` and parses the reply, which must look as `expected` says. After a failure,
    /// every request fails in the same way.
    fn ask<T>(
        &mut self,
        request: &str,
        parse: impl FnOnce(&str) -> Option<T>,
        expected: &str,
    ) -> Result<T, String> {
        let program = self.program.as_mut().map_err(|failure| failure.clone())?;
        let failure = match program.ask(&to_ascii(request), self.reply_timeout) {
            Ok(line) => match parse(&line) {
                Some(parsed) => return Ok(parsed),
                None => {
                    let line = abbreviate(line.trim_end().to_owned(), PHRASE_CHARS_MAX);
                    format!("printed `{}` instead of {expected}", escape_line(&line))
                }
            },
            Err(failure) => failure,
        };

        let request = abbreviate(request.to_owned(), PHRASE_CHARS_MAX);
        let failure = format!("{failure}. The request was {request}");
        self.program = Err(failure.clone());
        Err(failure)
    }

    /// Returns the states that a `step` request leads to, or `None` if the program has failed.
    fn next_states(&mut self, request: String) -> Option<Vec<CompactJson>> {
        self.program.as_ref().ok()?;
        if let Some(states) = self.transitions.get(&request) {
            return Some(states.clone());
        }
        let states = self.ask(&request, reply::step, STEP_FORMAT).ok()?.states;

        self.transition_bytes += request.len() + set_bytes(&states) + 2 * size_of::<String>();
        if self.transition_bytes > self.transition_bytes_max {
            self.transitions = Map::default();
            self.transition_bytes = 0;
        }
        self.transitions.insert(request, states.clone());
        Some(states)
    }
}

impl Model for ExternalModel {
    type Input = ExternalInput;
    type Output = CompactJson;
    /// The possible states, sorted and never empty.
    type State = Vec<CompactJson>;
    type Key = Option<CompactJson>;

    fn name(&self) -> &str {
        &self.command
    }

    fn initial(&self) -> Self::State {
        vec![self.initial.clone()]
    }

    fn step(
        &self,
        states: &Self::State,
        input: &ExternalInput,
        output: Option<&CompactJson>,
    ) -> Option<Self::State> {
        let mut session = self.session.borrow_mut();
        let mut next = Vec::new();
        for state in states {
            next.extend(session.next_states(step_request(state, input, output))?);
        }
        if output.is_none() {
            *session.accepts_unknown.entry(input.f.clone()).or_default() |= !next.is_empty();
        }
        next.iter_mut().for_each(|state| session.merger.merge(state));
        next.sort_unstable();
        next.dedup();
        (!next.is_empty()).then_some(next)
    }

    fn rejection_reason(
        &self,
        states: &Self::State,
        input: &ExternalInput,
        output: Option<&CompactJson>,
    ) -> Option<String> {
        // A search rejects many steps, so the cache does not keep their reasons.
        let mut session = self.session.borrow_mut();
        states.iter().find_map(|state| {
            let request = step_request(state, input, output);
            session
                .ask(&request, reply::step, STEP_FORMAT)
                .ok()?
                .reason
                .filter(|reason| !reason.is_empty())
        })
    }

    fn key(&self, input: &ExternalInput) -> Self::Key {
        input.key.clone()
    }

    fn key_words(&self, key: &Self::Key) -> Option<String> {
        key.as_deref().map(str::to_owned)
    }

    fn state_bytes(&self, states: &Self::State) -> usize {
        set_bytes(states)
    }

    fn state_words(&self, states: &Self::State) -> String {
        states.join(" or ")
    }

    fn words(&self, input: &ExternalInput, output: Option<&CompactJson>) -> Words {
        let shorten = |json: &str| abbreviate(json.to_owned(), VALUE_CHARS_MAX);
        let noun = match &*input.argument {
            "null" => input.f.to_string(),
            argument => format!("{} {}", input.f, shorten(argument)),
        };
        let verb = match output {
            Some(output) => format!("called {noun} and got {}", shorten(output)),
            None => format!("called {noun}"),
        };
        Words { verb, noun }
    }
}

impl HistoryModel for ExternalModel {
    fn read(&mut self, action: &Action<'_>) -> Result<Read<Self>, String> {
        let mut input = ExternalInput {
            f: action.f.into(),
            argument: action.input.to_plain_json()?.into(),
            key: None,
        };
        if self.init.is_keyed {
            let request = format!(r#"{{"type":"key",{}}}"#, call_fields(action.f, &input.argument));
            input.key =
                Some(self.session.borrow_mut().ask(&request, reply::key, r#"{"key": KEY}"#)?);
        }
        if action.outcome != Outcome::Ok {
            return Ok((input, None));
        }
        Ok((input, Some(action.value.to_plain_json()?.into())))
    }
}

fn step_request(state: &str, input: &ExternalInput, output: Option<&CompactJson>) -> String {
    let mut call = call_fields(&input.f, &input.argument);
    if let Some(output) = output {
        call += &format!(r#","output":{output}"#);
    }
    format!(r#"{{"type":"step",{call},"state":{state}}}"#)
}

/// Formats the fields of a request that identify the operation.
fn call_fields(f: &str, argument: &str) -> String {
    format!(r#""f":{},"input":{argument}"#, serde_json::Value::from(f))
}

/// Escapes the non-ASCII characters of `json`, so that the program can read it in any locale.
fn to_ascii(json: &str) -> Cow<'_, str> {
    if json.is_ascii() {
        return json.into();
    }
    let mut ascii = String::new();
    for unit in json.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii() => ascii.push(byte.into()),
            _ => ascii += &format!("\\u{unit:04x}"),
        }
    }
    ascii.into()
}

/// Estimates the memory that a set of states uses.
fn set_bytes(states: &[CompactJson]) -> usize {
    let overhead = size_of::<CompactJson>() + 2 * ALLOCATION_BYTES;
    size_of::<Vec<CompactJson>>() + states.iter().map(|state| state.len() + overhead).sum::<usize>()
}

fn format_failure(command: &str, failure: &str) -> String {
    format!("the model command `{command}` {failure}")
}
