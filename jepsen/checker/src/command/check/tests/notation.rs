//! Writes a history in one of the many ways that the README allows.

use std::hash::BuildHasher;

use rand::RngExt;
use rand::rngs::SmallRng;
use rustc_hash::FxBuildHasher;

use super::history::{Data, EMPTY, Op, pick};
use crate::history::Outcome;

/// The names of clients. Some look like the processes that the checker makes up.
const CLIENT_NAMES: [[&str; 4]; 3] =
    [["0", "1", "2", "3"], ["a", "a#2", "b", "a#3"], ["1", "1#2", "w", "9"]];

const COLUMNS: [&str; 10] =
    ["client", "type", "f", "key", "value", "result", "time", "call", "return", "error"];

#[derive(Clone, Copy, PartialEq)]
enum Syntax {
    Json,
    Edn,
    Csv,
}

#[derive(Clone, Copy, PartialEq)]
enum Layout {
    Events,
    /// Events, with each process's own in one block.
    EventsByProcess,
    Records,
    /// Transactions without invocations or times.
    Completions,
}

/// How opaque values look.
#[derive(Clone, Copy, PartialEq)]
enum Spelling {
    Integer,
    String,
    /// Strings such as `2.50`, `2.500` and `007`, which CSV writes without quotes.
    Numeral,
    /// Tagged strings, in EDN.
    Uuid,
}

/// The fields of a line, in the syntax of the file.
type Line = Vec<(&'static str, String)>;

pub(super) struct Notation {
    syntax: Syntax,
    layout: Layout,
    spelling: Spelling,
    /// Permutes the opaque values and the clients.
    mask: usize,
    client_names: [&'static str; 4],
    /// Whether a record with an unknown outcome has an error in place of a type and a return time.
    omits_return_times: bool,
    /// Decides the order of records and the form of acknowledgements.
    salt: u64,
}

impl Notation {
    pub(super) fn random(rng: &mut SmallRng, history: &[Op]) -> Self {
        // CSV cannot tell `""` from null.
        let is_empty = |data: &Data| *data == EMPTY;
        let has_empty =
            history.iter().any(|op| op.input.any(&is_empty) || op.result.any(&is_empty));
        let syntaxes = [Syntax::Json, Syntax::Edn, Syntax::Csv];
        let layouts = [
            Layout::Events,
            Layout::EventsByProcess,
            Layout::Records,
            Layout::Records,
            Layout::Completions,
        ];
        let spellings = [Spelling::Integer, Spelling::String, Spelling::Numeral, Spelling::Uuid];
        // Without a success, a file cannot be told from one that lacks return times by mistake.
        let has_success = history.iter().any(Op::is_ok);
        Self {
            syntax: pick(rng, &syntaxes[..if has_empty { 2 } else { 3 }]),
            layout: pick(rng, &layouts[..if history[0].f == "txn" && has_success { 5 } else { 4 }]),
            spelling: pick(rng, &spellings),
            mask: rng.random_range(0..16),
            client_names: pick(rng, &CLIENT_NAMES),
            omits_return_times: has_success && rng.random_bool(0.5),
            salt: rng.random(),
        }
    }

    pub(super) fn has_times(&self) -> bool {
        self.layout != Layout::Completions
    }

    pub(super) fn with_times(self) -> Self {
        if self.has_times() { self } else { Self { layout: Layout::Records, ..self } }
    }

    /// Formats `data` as an argument on the command line, which is in EDN.
    pub(super) fn argument(&self, data: &Data) -> String {
        let formatted = self.format(data);
        let is_bare = self.syntax == Syntax::Csv && self.spelling != Spelling::Integer;
        if is_bare && matches!(data, Data::Opaque(_)) {
            format!("{formatted:?}")
        } else {
            formatted
        }
    }

    pub(super) fn write(&self, history: &[Op]) -> String {
        // An echoed amount would be taken for a total if other adds return one.
        let has_totals =
            history.iter().any(|op| op.f == "add" && matches!(op.result, Data::Amount(_)));
        let mut lines: Vec<(u64, Line)> = Vec::new();
        for (index, op) in history.iter().enumerate() {
            let result = self.result(index, op, has_totals);
            match self.layout {
                Layout::Events => {
                    lines
                        .extend([op.invoked, op.returned].into_iter().zip(self.events(op, result)));
                }
                Layout::EventsByProcess => {
                    lines.extend(self.events(op, result).map(|line| (self.hash(op.process), line)));
                }
                // Records may be in any order, unless one client made them in the same tick.
                Layout::Records => {
                    lines.push((self.hash((op.client, op.invoked)), self.record(op, result)));
                }
                Layout::Completions => lines.push((0, self.completion(op, result))),
            }
        }
        lines.sort_by_key(|(position, _)| *position);
        self.join(&lines.into_iter().map(|(_, line)| line).collect::<Vec<_>>())
    }

    fn hash(&self, value: impl std::hash::Hash) -> u64 {
        FxBuildHasher.hash_one((value, self.salt))
    }

    /// Returns the result of a successful operation, if it is recorded.
    fn result(&self, index: usize, op: &Op, has_totals: bool) -> Option<String> {
        if !op.is_ok() {
            return None;
        }
        match (&op.result, self.hash(index) % 4) {
            (Data::Done, 0) => Some("true".to_owned()),
            (Data::Done, 1) => Some(self.string("ok")),
            (Data::Done, 2) if !has_totals => Some(self.format(&op.input)),
            (Data::Done, _) => None,
            (result, _) => Some(self.format(result)),
        }
    }

    fn events(&self, op: &Op, result: Option<String>) -> [Line; 2] {
        let event = |kind: &str, value: String, time: u64| {
            let process = (op.process ^ self.mask).to_string();
            let mut line = vec![("client", process), ("type", self.name(kind))];
            line.extend(self.subject(op));
            line.extend([("value", value), ("time", time.to_string())]);
            line
        };
        let result = result.unwrap_or_else(|| self.format(&Data::Nil));
        [
            event("invoke", self.format(&op.input), op.invoked),
            event(type_name(op), result, op.returned),
        ]
    }

    fn record(&self, op: &Op, result: Option<String>) -> Line {
        let mut line: Line = self.client(op).into_iter().chain(self.subject(op)).collect();
        if matches!(op.f, "read" | "get" | "dequeue" | "drain" | "txn") {
            line.push(("value", result.unwrap_or_else(|| self.format(&op.input))));
        } else {
            line.push(("value", self.format(&op.input)));
            line.extend(result.map(|result| ("result", result)));
        }

        line.push(("call", op.invoked.to_string()));
        if op.outcome == Outcome::Info && self.omits_return_times {
            line.push(("error", self.string("reset")));
        } else {
            line.extend([("return", op.returned.to_string()), ("type", self.name(type_name(op)))]);
        }
        line
    }

    fn completion(&self, op: &Op, result: Option<String>) -> Line {
        let value = result.unwrap_or_else(|| self.format(&op.input));
        let fields = [("type", self.name(type_name(op))), ("value", value)];
        self.client(op).into_iter().chain(self.subject(op)).chain(fields).collect()
    }

    fn client(&self, op: &Op) -> Option<(&'static str, String)> {
        let name = self.client_names[(op.client? ^ self.mask) % 4];
        Some((
            "client",
            if name.parse::<u64>().is_ok() { name.to_owned() } else { self.string(name) },
        ))
    }

    /// Returns the function and key.
    fn subject(&self, op: &Op) -> Line {
        let key = op.key.map(|key| ("key", self.format(&Data::Opaque(key))));
        [("f", self.name(op.f))].into_iter().chain(key).collect()
    }

    fn name(&self, name: &str) -> String {
        if self.syntax == Syntax::Edn { format!(":{name}") } else { self.string(name) }
    }

    fn string(&self, text: &str) -> String {
        if self.syntax == Syntax::Csv { text.to_owned() } else { format!("{text:?}") }
    }

    fn format(&self, data: &Data) -> String {
        match data {
            Data::Nil | Data::Done if self.syntax == Syntax::Edn => "nil".to_owned(),
            Data::Nil | Data::Done => "null".to_owned(),
            Data::Bool(flag) => flag.to_string(),
            Data::Amount(amount) => amount.to_string(),
            Data::Opaque(id) => self.spell(id ^ self.mask),
            Data::Text(pieces) => {
                let pieces: Vec<String> =
                    pieces.iter().map(|id| format!("x{}", id ^ self.mask)).collect();
                self.string(&pieces.concat())
            }
            Data::Function(f) => self.name(f),
            Data::List(items) => {
                let items: Vec<String> = items.iter().map(|item| self.format(item)).collect();
                format!("[{}]", items.join(","))
            }
        }
    }

    fn spell(&self, id: usize) -> String {
        match self.spelling {
            Spelling::Integer => id.to_string(),
            Spelling::Numeral => {
                let whole = id / 3;
                self.string(
                    &[format!("{whole}.50"), format!("{whole}.500"), format!("00{whole}")][id % 3],
                )
            }
            Spelling::Uuid if self.syntax == Syntax::Edn => {
                format!("#uuid \"0b0e3f1c-6f0a-4c55-9d7e-{id:012x}\"")
            }
            Spelling::String | Spelling::Uuid => self.string(&format!("v{id}")),
        }
    }

    fn join(&self, lines: &[Line]) -> String {
        let is_used = |column: &&str| lines.iter().flatten().any(|(name, _)| name == column);
        let columns: Vec<&str> = COLUMNS.into_iter().filter(is_used).collect();
        let mut file =
            if self.syntax == Syntax::Csv { columns.join(",") + "\n" } else { String::new() };
        for line in lines {
            let cell = |column: &&str| {
                let field = line.iter().find(|(name, _)| name == column);
                field.map_or(String::new(), |(_, value)| format!("\"{value}\""))
            };
            let fields: Vec<String> = match self.syntax {
                Syntax::Json => {
                    line.iter().map(|(name, value)| format!("{name:?}:{value}")).collect()
                }
                Syntax::Edn => {
                    line.iter().map(|(name, value)| format!(":{name} {value}")).collect()
                }
                Syntax::Csv => columns.iter().map(cell).collect(),
            };
            let fields = fields.join(",");
            file +=
                &if self.syntax == Syntax::Csv { fields + "\n" } else { format!("{{{fields}}}\n") };
        }
        file
    }
}

fn type_name(op: &Op) -> &'static str {
    match op.outcome {
        Outcome::Ok => "ok",
        Outcome::Fail => "fail",
        Outcome::Info => "info",
    }
}
