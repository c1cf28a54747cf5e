//! The built-in objects as the README specifies them, and a brute-force test of linearizability.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;
use rand::rngs::SmallRng;

use super::history::{Data, EMPTY, Op, Store, corrupt_list, pick, precedes, run_clients};
use super::notation::Notation;
use crate::history::Outcome;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Register,
    CasRegister,
    Kv,
    /// `kv` with appends.
    Strings,
    GrowOnlySet,
    Set,
    /// A set without full reads.
    SetElements,
    Queue,
    Counter,
    Append,
    Mutex,
}

/// The elements of a collection. Any other object has one element, or none if it is missing.
type State = Vec<Data>;

/// A data type, the options of its check, and a correct implementation of it.
pub(super) struct Object {
    pub(super) kind: Kind,
    /// The number of keys, or 0 if operations have none.
    keys: usize,
    /// The number of distinct values, unless they are unique.
    values: Option<usize>,
    initial: Data,
    nil_unknown: bool,
    /// Whether a missing key reads as `""`, or an add returns the total.
    is_dialect: bool,
    last_value: usize,
    states: BTreeMap<Option<usize>, State>,
}

/// What the checker has to infer from the whole file.
struct Conventions {
    missing_is_empty: bool,
    /// Whether a stored `""` and a missing key never look alike.
    tells_empty_from_nil: bool,
    adds_return_totals: bool,
}

impl Object {
    pub(super) fn random(rng: &mut SmallRng) -> Self {
        use Kind::*;
        let kinds = [
            Register,
            CasRegister,
            Kv,
            Kv,
            Strings,
            GrowOnlySet,
            Set,
            SetElements,
            Queue,
            Queue,
            Queue,
            Counter,
            Append,
            Mutex,
        ];
        let kind = pick(rng, &kinds);
        let is_register = matches!(kind, Register | CasRegister);
        let initial = match kind {
            Register | CasRegister if rng.random_bool(0.2) => Data::Opaque(0),
            Counter if rng.random_bool(0.2) => Data::Amount(5),
            _ => Data::Nil,
        };
        Self {
            keys: if matches!(kind, Kv | Strings) {
                pick(rng, &[1, 1, 2])
            } else {
                pick(rng, &[0, 0, 0, 2])
            },
            values: pick(rng, &[None, None, Some(2), Some(3)]),
            nil_unknown: is_register && rng.random_bool(0.4),
            is_dialect: rng.random_bool(0.5),
            initial,
            ..Self::new(kind)
        }
    }

    fn new(kind: Kind) -> Self {
        Self {
            kind,
            keys: 0,
            values: None,
            initial: Data::Nil,
            nil_unknown: false,
            is_dialect: false,
            last_value: 0,
            states: BTreeMap::new(),
        }
    }

    /// Returns the command line, separated by tabs.
    pub(super) fn options(&self, notation: &Notation) -> String {
        let model = match self.kind {
            Kind::Register => "register",
            Kind::CasRegister => "cas-register",
            Kind::Kv | Kind::Strings => "kv",
            Kind::GrowOnlySet | Kind::Set | Kind::SetElements => "set",
            Kind::Queue => "queue",
            Kind::Counter => "counter",
            Kind::Append => "append",
            Kind::Mutex => "mutex",
        };
        let nil_unknown = if self.nil_unknown { "\t--nil-unknown" } else { "" };
        let initial = if self.initial == Data::Nil {
            "nil".to_owned()
        } else {
            notation.argument(&self.initial)
        };
        format!("--model\t{model}\t--initial\t{initial}{nil_unknown}")
    }

    /// Returns a valid history of a queue with unique elements.
    pub(super) fn queue_history(rng: &mut SmallRng, count: usize) -> Vec<Op> {
        run_clients(rng, &mut Self::new(Kind::Queue), count)
    }

    /// Returns a history of a correct object, in which some results may have been corrupted.
    pub(super) fn history(&mut self, rng: &mut SmallRng, count: usize) -> Vec<Op> {
        let mut history = run_clients(rng, self, count);
        for _ in 0..rng.random_range(0..4) {
            let index = rng.random_range(0..count);
            self.corrupt(rng, &mut history[index]);
        }
        history
    }

    fn corrupt(&self, rng: &mut SmallRng, op: &mut Op) {
        let id = rng.random_range(0..=self.values.unwrap_or(self.last_value));
        match (&mut op.result, op.f) {
            (Data::Bool(false), "cas" | "acquire") => op.result = Data::Done,
            (Data::Done, "cas") if self.may_refuse(&op.input) => op.result = Data::Bool(false),
            (Data::Done, _) if op.outcome == Outcome::Ok => op.outcome = Outcome::Fail,
            (Data::Done, _) => {}
            (Data::Bool(flag), _) => *flag = !*flag,
            (Data::Amount(total), _) => *total += pick(rng, &[-1, 1]),
            (Data::List(items), _) => corrupt_list(rng, items, &[Data::Opaque(id)]),
            (result, "get") => {
                let value =
                    if self.kind == Kind::Kv { Data::Opaque(id) } else { Data::Text(vec![id]) };
                *result = pick(rng, &[Data::Nil, EMPTY, value]);
            }
            (result, "read" | "dequeue") if op.outcome == Outcome::Ok => {
                let value =
                    if self.kind == Kind::Counter { Data::Amount(1) } else { Data::Opaque(id) };
                *result = pick(rng, &[Data::Nil, value]);
            }
            _ => {}
        }
    }

    /// Whether a refusal of a `cas` with this argument has a defined verdict. It has none if the key
    /// may be missing, or hold the value that a missing key reads as: stores differ on which of the
    /// two matches, and the history does not say whether the keys were loaded with that value.
    fn may_refuse(&self, argument: &Data) -> bool {
        let Some(expected) = argument.items().first() else { return true };
        let expects_initial = [&Data::Nil, &self.initial].contains(&expected);
        *expected != EMPTY && !(expects_initial && self.initial != Data::Nil)
    }

    fn new_id(&mut self, rng: &mut SmallRng) -> usize {
        self.last_value += 1;
        self.values.map_or(self.last_value, |count| rng.random_range(0..count))
    }

    fn new_value(&mut self, rng: &mut SmallRng) -> Data {
        let id = self.new_id(rng);
        match (self.kind, rng.random_range(0..8)) {
            (Kind::Kv | Kind::Strings, 0 | 1) => EMPTY,
            (Kind::Strings, _) => Data::Text(vec![id]),
            // With `--nil-unknown`, no read could show a written nil.
            (Kind::Register | Kind::CasRegister | Kind::Kv, 2) if !self.nil_unknown => Data::Nil,
            (Kind::GrowOnlySet | Kind::Append, 0) => pick(rng, &[Data::Nil, EMPTY]),
            _ => Data::Opaque(id),
        }
    }

    /// Applies an operation, and returns its result. Returns `None` if it cannot succeed.
    fn apply(&self, state: &mut State, op: &Op, missing_is_empty: bool) -> Option<Data> {
        let store =
            |value: &Data| if *value == Data::Nil { Vec::new() } else { vec![value.clone()] };
        let value = state.first().unwrap_or(&self.initial).clone();
        match (self.kind, op.f) {
            (Kind::GrowOnlySet | Kind::Set | Kind::Append, "read") => {
                return Some(Data::List(state.clone()));
            }
            (Kind::Counter, "read" | "add") => {
                let amount =
                    |data: &Data| if let Data::Amount(amount) = data { *amount } else { 0 };
                *state = vec![Data::Amount(amount(&value) + amount(&op.input))];
                return Some(state[0].clone());
            }
            (_, "read" | "get") => return Some(value),
            (_, "contains") => return Some(Data::Bool(state.contains(&op.input))),
            (_, "dequeue" | "drain") if state.is_empty() => return Some(Data::Nil),
            (_, "dequeue" | "drain") => return Some(state.remove(0)),
            (_, "write" | "put" | "delete") => *state = store(&op.input),
            (_, "cas") => {
                let [expected, new] = op.input.items() else { unreachable!() };
                let expected = if *expected == Data::Nil { &self.initial } else { expected };
                if *expected != value
                    && !(missing_is_empty && state.is_empty() && *expected == EMPTY)
                {
                    return Some(Data::Bool(false));
                }
                *state = store(new);
            }
            (Kind::Strings, "append") => {
                let pieces = |data: &Data| {
                    if let Data::Text(pieces) = data { pieces.clone() } else { Vec::new() }
                };
                *state = vec![Data::Text([pieces(&value), pieces(&op.input)].concat())];
            }
            (_, "enqueue" | "append") => state.push(op.input.clone()),
            (_, "add" | "remove") => {
                state.retain(|element| *element != op.input);
                state.extend((op.f == "add").then(|| op.input.clone()));
                state.sort();
            }
            (_, "acquire") if state.is_empty() => state.push(Data::Done),
            (_, "release") if !state.is_empty() => state.clear(),
            _ => return None,
        }
        Some(Data::Done)
    }

    /// Whether `op` can have recorded its result if the true one was `actual`.
    fn explains(&self, op: &Op, actual: &Data, conventions: &Conventions) -> bool {
        match (&op.result, op.f) {
            (Data::Nil, "read") if self.nil_unknown => true,
            (Data::Nil, "read") if self.initial == Data::Nil && self.kind == Kind::Counter => {
                *actual == Data::Amount(0)
            }
            (Data::Nil, "read") => *actual == self.initial,
            (result, "get") if *result == EMPTY && *actual == Data::Nil => {
                !conventions.tells_empty_from_nil
            }
            (result, "add") if *result == Data::Done || !conventions.adds_return_totals => true,
            (Data::List(items), "read") if self.kind != Kind::Append => {
                let mut sorted = items.clone();
                sorted.sort();
                sorted == actual.items()
            }
            (result, _) => result == actual,
        }
    }

    /// Whether each key is linearizable on its own. That is all that the checker promises: on a
    /// coarse clock, the orders of two keys can contradict each other within one tick.
    pub(super) fn is_linearizable(&self, history: &[Op]) -> bool {
        let has_result =
            |f, result| history.iter().any(|op| op.is_ok() && op.f == f && op.result == result);
        let may_write = |op: &&Op| {
            op.outcome != Outcome::Fail && !(op.is_ok() && op.result == Data::Bool(false))
        };
        let writes_empty = history
            .iter()
            .filter(may_write)
            .any(|op| *op.input.items().last().unwrap_or(&op.input) == EMPTY);
        let tells_empty_from_nil = writes_empty && has_result("get", Data::Nil);
        let conventions = Conventions {
            missing_is_empty: has_result("get", EMPTY) && !tells_empty_from_nil,
            tells_empty_from_nil,
            adds_return_totals: history.iter().any(|op| {
                op.is_ok() && op.f == "add" && op.result != Data::Done && op.result != op.input
            }),
        };

        let has_full_reads = history.iter().any(|op| op.f == "read" && op.outcome != Outcome::Fail);
        let mut objects: BTreeMap<_, Vec<Op>> = BTreeMap::new();
        for op in history.iter().filter(|op| !has_no_effect(op)) {
            let is_element =
                matches!(op.f, "add" | "remove" | "contains") && self.kind != Kind::Counter;
            let element = (is_element && !has_full_reads).then_some(&op.input);
            objects.entry((op.key, element)).or_default().extend(steps(op, history));
        }
        objects.values().all(|ops| {
            Search { object: self, conventions: &conventions, ops, seen: BTreeSet::new() }
                .finds_order(0, &Vec::new())
        })
    }

    /// Whether even a valid history gets the verdict unknown, because it could not have failed.
    pub(super) fn lacks_evidence(&self, history: &[Op]) -> bool {
        if history.iter().all(|op| !op.is_ok() || has_no_effect(op)) {
            return true;
        }
        let is_grow_only = matches!(self.kind, Kind::GrowOnlySet | Kind::Set)
            && self.keys == 0
            && history.iter().any(|op| op.f == "read")
            && history.iter().all(|op| matches!(op.f, "add" | "read"));
        let added = |element: &Data| {
            history.iter().any(|op| op.is_ok() && op.f == "add" && op.input == *element)
        };
        is_grow_only && !history.iter().any(|op| op.is_ok() && op.result.items().iter().any(added))
    }
}

fn has_no_effect(op: &Op) -> bool {
    op.outcome == Outcome::Fail || op.is_ok() && op.f == "acquire" && op.result == Data::Bool(false)
}

/// Returns the atomic steps of `op`. Those of a drain are ordered, because they share a process.
fn steps(op: &Op, history: &[Op]) -> Vec<Op> {
    if op.f != "drain" {
        return vec![op.clone()];
    }
    if !op.is_ok() {
        return vec![op.clone(); history.iter().filter(|other| other.f == "enqueue").count()];
    }
    let results = op.result.items().iter().chain([&Data::Nil]);
    results.map(|result| Op { result: result.clone(), ..op.clone() }).collect()
}

/// Tries every order of `ops`.
struct Search<'a> {
    object: &'a Object,
    conventions: &'a Conventions,
    ops: &'a [Op],
    seen: BTreeSet<(u128, State)>,
}

impl Search<'_> {
    fn finds_order(&mut self, done: u128, state: &State) -> bool {
        let Self { object, conventions, ops, .. } = *self;
        let remaining = || (0..ops.len()).filter(|index| done >> index & 1 == 0);
        if remaining().all(|index| !ops[index].is_ok()) {
            return true;
        }
        if !self.seen.insert((done, state.clone())) {
            return false;
        }

        remaining().any(|index| {
            let op = &ops[index];
            // The steps of a crashed drain are interchangeable, so they can be taken in order too.
            let is_same_drain = |other: &Op| {
                (other.f, other.key, other.process) == ("drain", op.key, op.process)
                    && op.f == "drain"
                    && !op.is_ok()
            };
            let is_blocked = remaining().any(|other| {
                precedes(ops, other, index) || other < index && is_same_drain(&ops[other])
            });
            let mut next = state.clone();
            !is_blocked
                && object
                    .apply(&mut next, op, conventions.missing_is_empty)
                    .is_some_and(|actual| !op.is_ok() || object.explains(op, &actual, conventions))
                && self.finds_order(done | 1 << index, &next)
        })
    }
}

impl Store for Object {
    fn request(&mut self, rng: &mut SmallRng) -> (&'static str, Option<usize>, Data) {
        let functions: &[&str] = match self.kind {
            Kind::Register => &["read", "write"],
            Kind::CasRegister => &["read", "write", "cas"],
            Kind::Kv => &["get", "get", "put", "put", "cas", "delete"],
            // Only an append makes the checker treat values as strings.
            Kind::Strings if self.last_value == 0 => &["append"],
            Kind::Strings => &["get", "get", "get", "put", "append", "delete"],
            Kind::GrowOnlySet | Kind::Counter => &["read", "add"],
            Kind::Set => &["read", "add", "add", "remove", "contains"],
            Kind::SetElements => &["add", "remove", "contains", "contains"],
            Kind::Queue => {
                &["enqueue", "enqueue", "enqueue", "enqueue", "dequeue", "drain", "drain"]
            }
            Kind::Append => &["read", "append"],
            Kind::Mutex => &["acquire", "release"],
        };
        let f = pick(rng, functions);
        let key = (self.keys > 0).then(|| rng.random_range(0..self.keys));
        let recent = Data::Opaque(rng.random_range(0..=self.values.unwrap_or(self.last_value)));
        let input = match f {
            "add" if self.kind == Kind::Counter => {
                Data::Amount(if self.values.is_some() { rng.random_range(-1..3) } else { 1 })
            }
            "write" | "put" | "append" | "add" | "enqueue" => self.new_value(rng),
            "remove" | "contains" => recent,
            "cas" => {
                let current = self.states.get(&key).and_then(|state| state.first()).cloned();
                let missing = if self.nil_unknown { recent.clone() } else { Data::Nil };
                let expected = pick(rng, &[current.unwrap_or(missing.clone()), missing, recent]);
                Data::List(vec![expected, self.new_value(rng)])
            }
            _ => Data::Nil,
        };
        (f, key, input)
    }

    fn execute(&mut self, rng: &mut SmallRng, op: &mut Op) -> bool {
        let mut state = self.states.remove(&op.key).unwrap_or_default();
        let result = self.apply(&mut state, op, false);
        self.states.insert(op.key, state);
        let is_blocked = result.is_none() && op.f == "release";

        op.result = match (result, op.f) {
            (Some(element), "drain") => {
                let is_last = element == Data::Nil;
                let taken = op.result.items().iter().cloned();
                op.result = Data::List(taken.chain((!is_last).then_some(element)).collect());
                return is_last;
            }
            (Some(Data::Nil), "get") if self.is_dialect => EMPTY,
            (Some(_), "read") if self.nil_unknown && rng.random_bool(0.4) => Data::Nil,
            (Some(_), "add") if !self.is_dialect || rng.random_bool(0.2) => Data::Done,
            (None, "acquire") => Data::Bool(false),
            (Some(result), _) => result,
            (None, _) => Data::Done,
        };

        let is_ambiguous = op.result == Data::Bool(false) && !self.may_refuse(&op.input);
        if op.is_ok() && (is_ambiguous || is_blocked) {
            op.outcome = Outcome::Fail;
        }
        true
    }
}
