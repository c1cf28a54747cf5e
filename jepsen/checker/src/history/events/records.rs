//! Converts histories that lack separate invocations or processes to ordinary events.
//!
//! The first record determines the [`RecordLayout`] of the file, which may be EDN, JSON or CSV:
//!
//! ```text
//! {"client":"w1","f":"read","value":7,"call":1000,"return":4000}   one record per operation
//! {:type :ok, :value [[:append :x 1] [:r :y [1]]]}                 transactions, no invocations
//! {:type :invoke, :value [[:append :x 1]]}                         transactions, no processes
//! ```
//!
//! - The conversion never invents an ordering. A record without a client gets its own process.
//!   Transactions without invocations all get time 0, so only process order constrains them.
//! - A record with no return time, or with an error but no explicit outcome, has an unknown
//!   outcome. So does one that returns at 2^63-1. Its client continues as a new process.
//! - A field that could affect the outcome or result is interpreted or rejected, never ignored.
//! - Records with start and end times may appear in any order. Those with equal times keep their
//!   order, and a missing return time counts as the call time.
//!
//! These files are parsed on one thread. They cannot be followed, because an operation in flight has
//! no record yet.

use smol_str::{SmolStr, StrExt};

use super::flags::{TimeoutColumn, parse_flag};
use super::hints::InputHints;
use super::parse_error::ParseError;
use super::parsed_event::{self, Fields, ParsedEvent};
use super::process_names::RawProcess;
use super::record_fields::{RecordFields, field_index, matches_name};
use super::timestamp::{RawTimestamp, TIME_FIELD, is_infinite, numeric_value};
use super::{aliases, clients};
use crate::history::{Details, Event, EventType, Process, Value};

// Accepted field names, which are matched ignoring case, `_` and `-`.
pub(super) const CLIENT_FIELDS: [&str; 5] = ["process", "client", "clientid", "worker", "thread"];
const FUNCTION_FIELDS: [&str; 3] = ["f", "op", "operation"];
pub(super) const OUTCOME_FIELDS: [&str; 3] = ["type", "outcome", "status"];
const OUTPUT_FIELDS: [&str; 4] = ["output", "result", "return", "ret"];
pub(super) const ERROR_FIELDS: [&str; 5] = ["error", "err", "exception", "errormessage", "errmsg"];

/// Fields that may hold the result of a read, but are too ambiguous to interpret.
const AMBIGUOUS_RESULT_FIELDS: [&str; 9] =
    ["response", "resp", "res", "reply", "answer", "got", "observed", "seen", "out"];

/// Boolean fields, each with the value that suggests that the operation did not succeed.
const FAILURE_FLAGS: [(&str, bool); 8] = [
    ("swapped", false),
    ("applied", false),
    ("succeeded", false),
    ("committed", false),
    ("acked", false),
    ("acknowledged", false),
    ("failed", true),
    ("aborted", true),
];

/// How to record an operation that did not simply succeed.
const OUTCOME_ADVICE: &str = "set type to fail if the operation had no effect, or to info if it \
    may have had one. To check the refusal of a cas, or of an update that has a `version`, record \
    it only as `result: false`";

/// Counter updates, which may return the new total.
const COUNTER_UPDATES: [&str; 5] = ["add", "increment", "inc", "decrement", "dec"];

/// Functions whose result can only report success or failure.
const ACK_ONLY_FUNCTIONS: [&str; 7] =
    ["write", "put", "append", "cas", "enqueue", "acquire", "release"];

/// Accepted pairs of field names for the invocation time and return time.
const INTERVAL_FIELDS: [(&str, &str); 12] = [
    ("call", "return"),
    ("calltime", "returntime"),
    ("callns", "returnns"),
    ("start", "end"),
    ("starttime", "endtime"),
    ("startns", "endns"),
    ("startus", "endus"),
    ("startms", "endms"),
    ("t0", "t1"),
    ("begin", "end"),
    ("invoke", "complete"),
    ("invoked", "returned"),
];

/// What a known field holds. CSV needs this to find its header and to infer the types of cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FieldKind {
    /// The name of a function or outcome.
    Name,
    /// An argument or result.
    Value,
    Time,
    /// A boolean that indicates success or failure.
    Flag,
    /// A boolean or a duration.
    Timeout,
    /// A description of an error, or a boolean.
    Error,
    Other,
}

impl FieldKind {
    /// Classifies the field `name`. Returns `None` if it is unknown.
    pub(crate) fn of(name: &str) -> Option<Self> {
        let is_in = |names: &[&str]| names.iter().any(|wanted| matches_name(name, wanted));
        if is_in(&FUNCTION_FIELDS) || is_in(&OUTCOME_FIELDS) {
            Some(Self::Name)
        } else if is_in(&[TIME_FIELD])
            || INTERVAL_FIELDS.iter().any(|(call, end)| is_in(&[call, end]))
        {
            Some(Self::Time)
        } else if is_in(&["value", "input"]) || is_in(&OUTPUT_FIELDS) {
            Some(Self::Value)
        } else if is_in(&["ok", "success"]) || is_in(&FAILURE_FLAGS.map(|(name, _)| name)) {
            Some(Self::Flag)
        } else if is_in(&["timeout", "timedout"]) {
            Some(Self::Timeout)
        } else if is_in(&ERROR_FIELDS) {
            Some(Self::Error)
        } else {
            (is_in(&CLIENT_FIELDS) || is_in(&["key", "logindex"])).then_some(Self::Other)
        }
    }
}

/// How a file represents operations, if it does not use ordinary events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordLayout {
    /// One record per operation, with its start and end time in the two named fields.
    Intervals(&'static str, &'static str),
    /// Transaction completions without invocations.
    CompletionsOnly,
    /// Transactions without processes. Each invocation is directly followed by its completion.
    Alternating,
}

impl RecordLayout {
    /// Detects the layout from the first client record. Returns `None` for ordinary events.
    pub(crate) fn detect(mut records: impl Iterator<Item = Fields>) -> Option<Self> {
        Self::from_record(&records.find(Self::is_client_record)?)
    }

    /// Whether a record belongs to a client, and so reveals the layout.
    pub(crate) fn is_client_record(fields: &Fields) -> bool {
        let is_nemesis = get_field(fields, &CLIENT_FIELDS)
            .is_some_and(|raw_process| raw_process.to_name() == "nemesis");
        // An informational event in an ordinary history may also have a start and an end.
        let is_interval =
            || Self::from_record(fields).is_some() && get_field(fields, &[TIME_FIELD]).is_none();
        !is_nemesis && (event_type(fields) != Some(EventType::Info) || is_interval())
    }

    /// Returns the layout of a table that has columns for a start and an end time.
    pub(crate) fn from_columns(names: &[SmolStr]) -> Option<Self> {
        let has = |wanted| names.iter().any(|name| matches_name(name, wanted));
        let (call, end) = INTERVAL_FIELDS.into_iter().find(|(call, end)| has(call) && has(end))?;
        Some(RecordLayout::Intervals(call, end))
    }

    /// Detects the layout of a single record.
    pub(crate) fn from_record(fields: &Fields) -> Option<Self> {
        let value = get_field(fields, &["value"]);
        let is_transaction = value
            .is_some_and(|value| parsed_event::infer_function(EventType::Invoke, value).is_some());
        let kind = event_type(fields);
        if kind == Some(EventType::Invoke) {
            return (is_transaction && get_field(fields, &CLIENT_FIELDS).is_none())
                .then_some(RecordLayout::Alternating);
        }
        // The first operation may never have returned.
        let may_lack_end = kind.is_none() || is_transaction && kind != Some(EventType::Ok);
        match find_interval(fields, may_lack_end) {
            Some((call, end)) => Some(RecordLayout::Intervals(call, end)),
            None => (is_transaction && kind.is_some()).then_some(RecordLayout::CompletionsOnly),
        }
    }
}

/// Returns the names of a record's start and end time, preferring a start that is a timestamp. A
/// malformed one still counts, so that it is reported instead of ignored.
fn find_interval(fields: &Fields, may_lack_end: bool) -> Option<(&'static str, &'static str)> {
    let candidates = INTERVAL_FIELDS.into_iter().filter_map(|(call, end)| {
        let is_malformed = numeric_value(get_field(fields, &[call])?).is_none();
        let lacks_end = get_field(fields, &[end]).is_none();
        (may_lack_end || !lacks_end).then_some(((is_malformed, lacks_end), (call, end)))
    });
    candidates.min_by_key(|(defects, _)| *defects).map(|(_, names)| names)
}

/// Whether the field `name` holds the function of a record.
pub(crate) fn is_function_field(name: &str) -> bool {
    FUNCTION_FIELDS.iter().any(|function| matches_name(name, function))
}

/// How to read the result of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Results {
    /// As the built-in models expect it. For example, `"ok"` only acknowledges a write.
    Interpreted,
    /// Unchanged, because only a custom model knows what its operations return.
    Verbatim,
}

/// Converts the records of one file to events.
#[derive(Debug)]
pub(crate) struct RecordConverter {
    layout: RecordLayout,
    results: Results,
    /// The number of operations so far.
    count: u64,
    /// The line of the first operation.
    first_line: usize,
    /// Operations that are buffered until the end of the input, so that they can be sorted.
    pending: Vec<OperationRecord>,
    /// Whether the previous event was an invocation. Only used with [`RecordLayout::Alternating`].
    awaits_completion: bool,
    /// Whether any counter update has separate input or output fields, and so may return a total.
    has_totals: bool,
    /// Whether any record names its client.
    has_clients: bool,
    /// Whether any record has a return time, even an infinite one.
    has_return_times: bool,
    timeouts: TimeoutColumn,
    /// Records with a `timeout` of 1, which cannot be interpreted until the end of the input.
    deferred: Vec<RawRecord>,
}

/// A client's record before its fields are interpreted.
#[derive(Debug)]
struct RawRecord {
    line: usize,
    /// The number of operations before this one in the file.
    sequence: u64,
    /// The client, unless the record is anonymous.
    raw_process: Option<RawProcess>,
    fields: RecordFields,
}

/// One operation, with both its invocation and completion.
#[derive(Debug)]
pub(crate) struct OperationRecord {
    pub(crate) line: usize,
    /// The number of operations before this one in the file.
    sequence: u64,
    /// Whether the record has no client. Its process is then only a suggestion.
    pub(super) is_anonymous: bool,
    /// The completion, which carries all remaining fields of the record.
    pub(crate) completion: ParsedEvent,
    pub(crate) input: Value,
    /// Whether this is a counter update whose value is only the delta, not the new total.
    is_delta_only: bool,
    pub(crate) invoked: RawTimestamp,
    pub(crate) returned: Option<RawTimestamp>,
}

impl RecordConverter {
    pub(crate) fn new(layout: RecordLayout, results: Results) -> Self {
        Self {
            layout,
            results,
            count: 0,
            first_line: 0,
            pending: Vec::new(),
            awaits_completion: false,
            has_totals: false,
            has_clients: false,
            has_return_times: false,
            timeouts: TimeoutColumn::default(),
            deferred: Vec::new(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Adds the next record. Returns its event, unless the record is buffered for sorting.
    pub(crate) fn push(
        &mut self,
        line: usize,
        fields: Fields,
    ) -> Result<Option<ParsedEvent>, String> {
        let mut fields = RecordFields::new(fields);
        let raw_process = fields
            .take(&CLIENT_FIELDS)
            .map(|raw_process| RawProcess::from_name(&raw_process.as_name()));
        if raw_process == Some(RawProcess::Resolved(Process::Nemesis)) {
            return self.push_nemesis(line, fields);
        }

        if self.is_empty() {
            self.first_line = line;
        }
        if self.layout == RecordLayout::Alternating {
            return match raw_process {
                None => self.convert_alternating(fields).map(Some),
                Some(_) => Err("the event has a process, but earlier events do not".to_owned()),
            };
        }

        self.has_clients |= raw_process.is_some();
        let record = RawRecord { line, sequence: self.count, raw_process, fields };
        self.count += 1;
        let timeout = record.fields.get(&["timeout"]);
        if timeout.is_some_and(|timeout| self.timeouts.observe(timeout)) {
            self.deferred.push(record);
        } else {
            let timed_out = timeout.and_then(parse_flag) == Some(true);
            self.convert_operation(record, timed_out)?;
        }
        Ok(None)
    }

    /// Interprets a record and buffers its operation. `timed_out` is the meaning of its `timeout`.
    fn convert_operation(&mut self, record: RawRecord, timed_out: bool) -> Result<(), String> {
        let RawRecord { line, sequence, raw_process, mut fields } = record;
        let mut never_returned = false;
        let (invoked, returned) = match self.layout {
            RecordLayout::Intervals(call, end) => {
                let invoked = take_time(&mut fields, call)?;
                let invoked =
                    invoked.ok_or_else(|| format!("the record has no `{call}` timestamp"))?;
                let returned = take_return_time(&mut fields, end)?;
                self.has_return_times |= returned != Value::Nil;
                never_returned = is_infinite(&returned);
                if never_returned {
                    (invoked, None)
                } else {
                    (invoked, parse_return_time(end, &returned, invoked)?)
                }
            }
            RecordLayout::CompletionsOnly | RecordLayout::Alternating => {
                if let Some((call, end)) = find_interval(&fields, false) {
                    return Err(format!(
                        "this record has `{call}` and `{end}`, but the one on line {} does not: \
                         add the times to every record",
                        self.first_line
                    ));
                }
                (RawTimestamp::default(), Some(RawTimestamp::default()))
            }
        };

        normalize_error(&mut fields, timed_out);
        let outcome = match take_outcome(&mut fields)? {
            Some(EventType::Invoke) => {
                let first = self.first_line;
                return Err(format!(
                    "this event is an invocation, but the operation on line {first} has no \
                     invocation. Either the start of the history is missing, or the file mixes two \
                     formats"
                ));
            }
            Some(EventType::Ok) if never_returned => EventType::Info,
            Some(EventType::Ok) if returned.is_none() => {
                return Err("the record has type ok, but no return time".to_owned());
            }
            Some(outcome) => outcome,
            None if returned.is_none() || fields.get(&["error"]).is_some_and(is_error) => {
                EventType::Info
            }
            None => EventType::Ok,
        };

        if self.layout == RecordLayout::CompletionsOnly {
            fields.take(&FUNCTION_FIELDS);
            fields.push("f", Value::from("txn"));
        }
        // `kind` is only a fallback, because a record with `f` may use it for something else.
        if fields.get(&FUNCTION_FIELDS).is_none()
            && let Some(kind) = fields.take(&["kind"])
        {
            fields.push("f", kind);
        }
        let input = fields.remove(&["input"]);
        let output = fields.remove(&OUTPUT_FIELDS);
        // The rules below apply to the function names of the built-in models.
        let f = match fields.get(&FUNCTION_FIELDS) {
            Some(f) if self.results != Results::Verbatim => {
                f.as_name().to_ascii_lowercase_smolstr()
            }
            _ => SmolStr::default(),
        };
        let (outcome, output) = interpret_ack(&f, &fields, outcome, output)?;

        let is_read = parsed_event::is_read(&f);
        let is_counter_update = COUNTER_UPDATES.contains(&&*f);
        let is_delta_only = is_counter_update && input.is_none() && output.is_none();
        self.has_totals |= is_counter_update && !is_delta_only;
        if is_read && outcome == EventType::Ok {
            check_read_result(&fields, output.as_ref())?;
        }

        let has_value = output.is_some() || input.is_some() && !is_read;
        let is_anonymous = raw_process.is_none();
        let raw_process = raw_process.unwrap_or(RawProcess::from_id(sequence));
        let mut completion = build_event(raw_process, outcome, fields, has_value)?;
        let value = &mut completion.event.value;
        // The result of a read is not copied to its invocation, unless it is a pair or a
        // transaction. Those contain keys, which the invocation needs.
        let is_result = is_read && f != "txn" && value.as_pair().is_none();
        let input = input.unwrap_or_else(|| if is_result { Value::Nil } else { value.clone() });
        if let Some(output) = output.filter(|output| *output != Value::Nil || !is_result) {
            *value = output;
        }

        self.pending.push(OperationRecord {
            line,
            sequence,
            is_anonymous,
            completion,
            input,
            is_delta_only,
            invoked,
            returned,
        });
        Ok(())
    }

    /// Adds a nemesis record, which becomes a single event.
    fn push_nemesis(
        &mut self,
        line: usize,
        mut fields: RecordFields,
    ) -> Result<Option<ParsedEvent>, String> {
        take_outcome(&mut fields)?;
        let invoked = match self.layout {
            RecordLayout::Intervals(call, _) => {
                take_time(&mut fields, call)?.or(take_time(&mut fields, TIME_FIELD)?)
            }
            RecordLayout::CompletionsOnly | RecordLayout::Alternating => None,
        };
        let completion =
            build_event(RawProcess::Resolved(Process::Nemesis), EventType::Info, fields, true)?;
        if self.layout == RecordLayout::Alternating {
            return Ok(Some(completion));
        }
        let invoked = invoked.unwrap_or_default();
        self.pending.push(OperationRecord {
            line,
            sequence: self.count,
            is_anonymous: false,
            completion,
            input: Value::Nil,
            is_delta_only: false,
            invoked,
            returned: None,
        });
        Ok(None)
    }

    fn convert_alternating(&mut self, mut fields: RecordFields) -> Result<ParsedEvent, String> {
        let kind = take_outcome(&mut fields)?.ok_or("the event has no type")?;
        let is_invocation = kind == EventType::Invoke;
        if std::mem::replace(&mut self.awaits_completion, is_invocation) == is_invocation {
            return Err(
                "the event has no process, so each invocation must be followed directly by its \
                 completion"
                    .into(),
            );
        }
        self.count += u64::from(is_invocation);
        build_event(RawProcess::from_id(self.count - 1), kind, fields, false)
    }

    /// Returns what the records so far reveal about their notation.
    pub(crate) fn hints(&self) -> InputHints {
        let nanos_per_tick = match self.layout {
            RecordLayout::Intervals("startms", _) => Some(1_000_000),
            RecordLayout::Intervals("startus", _) => Some(1000),
            RecordLayout::Intervals("startns" | "callns", _) => Some(1),
            _ => None,
        };
        let ambiguous_timeout = self.timeouts.is_ambiguous();
        let is_anonymous = !self.has_clients;
        InputHints { ambiguous_timeout, is_anonymous, nanos_per_tick, ..InputHints::default() }
    }

    /// Converts the records with a `timeout` of 1, now that the whole column is known.
    fn convert_deferred(&mut self) -> Result<(), ParseError> {
        if self.deferred.is_empty() {
            return Ok(());
        }
        let is_boolean = self.timeouts.is_boolean();
        for record in std::mem::take(&mut self.deferred) {
            let line = record.line;
            self.convert_operation(record, is_boolean)
                .map_err(|reason| ParseError { line, reason })?;
        }
        // Restore the file order, which decides between records with equal timestamps.
        self.pending.sort_by_cached_key(|record| record.sequence);
        Ok(())
    }

    /// Returns the buffered operations with their processes, sorted by invocation time.
    pub(crate) fn finish(mut self) -> Result<Vec<OperationRecord>, ParseError> {
        self.convert_deferred()?;
        if let RecordLayout::Intervals(call, end) = self.layout
            && !self.is_empty()
            && !self.has_return_times
        {
            let reason = format!(
                "no record has a return time: write it as `{end}`. If you recorded a duration, the \
                 return time is `{call}` plus that duration"
            );
            return Err(ParseError { line: self.first_line, reason });
        }
        // If other updates return totals, the model would mistake a delta for a total.
        for record in
            self.pending.iter_mut().filter(|record| self.has_totals && record.is_delta_only)
        {
            record.completion.event.value = Value::Nil;
        }
        self.pending.sort_by_cached_key(|record| {
            (record.invoked.sort_key(), record.returned.unwrap_or(record.invoked).sort_key())
        });
        clients::assign_processes(&mut self.pending);
        Ok(self.pending)
    }
}

/// Whether `fields` are those of an invocation event.
pub(crate) fn is_invocation(fields: &Fields) -> bool {
    event_type(fields) == Some(EventType::Invoke)
}

/// Converts a table row to an ordinary event. Its timestamp stays with the unknown fields.
pub(crate) fn event_from_row(mut fields: Fields) -> Result<ParsedEvent, String> {
    for (alias, standard) in aliases::renames(&fields) {
        let Some(index) = fields.iter().position(|(name, _)| *name == alias) else { continue };
        let (_, contents) = fields.remove(index);
        if let Some(standard) = standard {
            if let Some(index) = field_index(&fields, &[standard]) {
                fields.remove(index);
            }
            fields.push((standard.into(), contents));
        }
    }

    let mut fields = RecordFields::new(fields);
    let kind = take_outcome(&mut fields)?.ok_or(
        "the row has no type (invoke, ok, fail or info). If it is a whole operation, name its \
         timestamp columns `call` and `return`",
    )?;
    let process = fields
        .take(&CLIENT_FIELDS)
        .ok_or_else(|| format!("the row has no process: {}", parsed_event::NO_PROCESS_HINT))?;
    let is_read = fields.get(&FUNCTION_FIELDS).is_some_and(|f| parsed_event::is_read(&f.to_name()));
    if is_read && kind == EventType::Ok {
        check_read_result(&fields, None)?;
    }
    build_event(RawProcess::from_name(&process.as_name()), kind, fields, false)
}

/// Builds an event, without a timestamp, from the remaining fields of a record.
fn build_event(
    raw_process: RawProcess,
    kind: EventType,
    mut fields: RecordFields,
    has_value: bool,
) -> Result<ParsedEvent, String> {
    let mut take_name =
        |names: &[&str]| fields.take(names).map(|name| SmolStr::new(name.as_name()));
    let f: Option<SmolStr> = take_name(&FUNCTION_FIELDS);
    let node = take_name(&["node"]);
    let request = take_name(&["request"]);
    let error = fields.take(&["error"]).filter(is_error).map(|error| error.to_name().into());
    let log_index = match fields.take(&["logindex"]) {
        Some(Value::Int(number)) if number >= 0 => Some(number.unsigned_abs()),
        Some(other) => return Err(format!("log-index {other} is not a non-negative integer")),
        None => None,
    };
    fields.take(&["index"]);
    let key = fields.take(&["key"]);
    let value = fields.remove(&["value"]);

    let f = f.or_else(|| parsed_event::infer_function(kind, value.as_ref()?));
    let f = f.ok_or("the record has no `f` (the operation name, such as read or write)")?;
    let value_like = |name: &str| {
        [EventType::Invoke, kind].into_iter().any(|kind| parsed_event::may_be_value(kind, &f, name))
    };
    if value.is_none()
        && !has_value
        && let Some((name, _)) = fields.iter().find(|(name, _)| value_like(name))
    {
        let reason = "rename it to value, or add a null value if it is neither argument nor result";
        return Err(format!("the record has no value, and `{name}` would be ignored: {reason}"));
    }

    let unknown = fields.into_remaining();
    let details = Details { node, request, error }.boxed();
    let event = Event::new(Process::Nemesis, kind, &f, value.unwrap_or_default());
    let event = Event { log_index, details, ..event };
    Ok(ParsedEvent { raw_process, event, index: None, key, negative_time: None, unknown })
}

/// Removes and interprets the outcome fields. Fails if they are ambiguous or contradictory.
fn take_outcome(fields: &mut RecordFields) -> Result<Option<EventType>, String> {
    let has_function = fields.get(&FUNCTION_FIELDS).is_some();
    let mut outcome = None;
    for name in OUTCOME_FIELDS {
        let Some(value) = fields.take(&[name]) else { continue };
        match EventType::from_name(&value.to_name().to_ascii_lowercase()) {
            Some(kind) if outcome.is_none_or(|outcome| outcome == kind) => outcome = Some(kind),
            Some(_) => return Err(format!("{name} {value} contradicts the type of the record")),
            None if name == "type" && !has_function => fields.push("f", value),
            None => {
                return Err(format!(
                    "{name} {value} is not one of ok, fail, info: use fail if the operation had no \
                     effect, and info if it may have had one, as after a timeout"
                ));
            }
        }
    }

    let has_error = fields.get(&["error"]).is_some_and(is_error);

    if fields.get(&FAILURE_FLAGS.map(|(name, _)| name)).is_some() {
        remove_failure_flags(
            fields,
            outcome.map_or(!has_error, |outcome| outcome == EventType::Ok),
        )?;
    }

    let name = if fields.get(&["ok"]).is_some() { "ok" } else { "success" };
    match fields.take(&[name]) {
        Some(ok) if parse_flag(&ok) != Some(true) && outcome.is_none() && !has_error => {
            Err(format!("ambiguous outcome ({name} is {ok}): {OUTCOME_ADVICE}"))
        }
        _ => Ok(outcome),
    }
}

/// Removes the [`FAILURE_FLAGS`], so that they are not reported as skipped. Fails if one of them
/// contradicts that the operation `succeeded`.
fn remove_failure_flags(fields: &mut RecordFields, succeeded: bool) -> Result<(), String> {
    let suggests_failure =
        |(name, flag): &(&str, bool)| fields.get(&[name]).and_then(parse_flag) == Some(*flag);
    if succeeded && let Some((name, flag)) = FAILURE_FLAGS.into_iter().find(suggests_failure) {
        return Err(format!("ambiguous outcome ({name} is {flag}): {OUTCOME_ADVICE}"));
    }

    fields.retain(|(name, value)| {
        parse_flag(value).is_none()
            || !FAILURE_FLAGS.iter().any(|(flag, _)| matches_name(name, flag))
    });
    Ok(())
}

/// Removes the return time from the field `end_field`. Fails if it appears under another name.
fn take_return_time(fields: &mut RecordFields, end_field: &str) -> Result<Value, String> {
    let returned = fields.take(&[end_field]);
    let is_end = |(name, value): &&(SmolStr, Value)| {
        INTERVAL_FIELDS.iter().any(|(_, end_field)| matches_name(name, end_field))
            && numeric_value(value).is_some()
    };
    if returned.is_none()
        && let Some((name, _)) = fields.iter().find(is_end)
    {
        let advice = format!("if that is the return time, name it `{end_field}` in all records");
        return Err(format!("the record has `{name}` instead of `{end_field}`: {advice}"));
    }
    Ok(returned.unwrap_or_default())
}

/// Parses the return time in the field `name`. Rejects common placeholders for a missing time.
fn parse_return_time(
    name: &str,
    value: &Value,
    invoked: RawTimestamp,
) -> Result<Option<RawTimestamp>, String> {
    let parsed = RawTimestamp::parse(name, value);
    let is_placeholder = match &parsed {
        Ok(returned) => {
            returned.is_some_and(|returned| returned.sort_key() < invoked.sort_key())
                && matches!(&*value.to_name(), "0" | "0.0" | "-1" | "-1.0")
        }
        // The zero value of Go's `time.Time`.
        Err(_) => value.to_name().starts_with("0001-01-01"),
    };
    if is_placeholder {
        return Err(format!(
            "{name} {value} is before the operation was invoked: if the outcome is unknown, leave \
             the return time empty or null"
        ));
    }
    parsed
}

/// Merges the various error and timeout fields into a single `"error"` field.
fn normalize_error(fields: &mut RecordFields, timed_out: bool) {
    let mut error = None;
    for name in ERROR_FIELDS {
        if let Some(found) = fields.remove(&[name]).filter(is_error) {
            error.get_or_insert(found);
        }
    }
    // Unlike `timeout`, a field named `timed_out` cannot be a setting.
    let timeout = if timed_out {
        fields.remove(&["timeout"])
    } else if fields.get(&["timedout"]).and_then(parse_flag) == Some(true) {
        fields.remove(&["timedout"])
    } else {
        None
    };
    // A false flag was interpreted too, so do not report it as an unknown field.
    for name in ["timeout", "timedout"] {
        if fields.get(&[name]).and_then(parse_flag) == Some(false) {
            fields.remove(&[name]);
        }
    }
    let timeout = timeout.map(|_| Value::from("timeout"));
    if let Some(error) = error.or(timeout) {
        fields.push("error", error);
    }
}

/// Interprets a result such as `"ok"` or `false` as an outcome instead of a value.
fn interpret_ack(
    f: &str,
    fields: &RecordFields,
    outcome: EventType,
    output: Option<Value>,
) -> Result<(EventType, Option<Value>), String> {
    // A result that echoes the argument is data, because a register may store "ok" or false.
    if !ACK_ONLY_FUNCTIONS.contains(&f)
        || outcome != EventType::Ok
        || fields.get(&["value"]) == output.as_ref()
    {
        return Ok((outcome, output));
    }

    let is_conditional =
        || f == "cas" || fields.get(&["version"]).is_some_and(|version| *version != Value::Nil);
    match &output {
        // A refusal is a result for the model to check. Some stores send an error with it, but
        // then the outcome is only `ok` if the record says so.
        Some(Value::Bool(false)) if f != "acquire" && is_conditional() => Ok((outcome, output)),
        Some(Value::Bool(false)) if f == "acquire" || f == "release" => Ok((EventType::Fail, None)),
        Some(Value::Bool(false)) => {
            Err(format!("the result of this {f} is false: {OUTCOME_ADVICE}"))
        }
        Some(result) if *result == Value::Bool(true) || matches_name(&result.to_name(), "ok") => {
            Ok((outcome, None))
        }
        _ => Ok((outcome, output)),
    }
}

/// Rejects a read whose fields disagree on its result, or whose result may be in an ignored field.
fn check_read_result(fields: &RecordFields, output: Option<&Value>) -> Result<(), String> {
    let is_reply = |(name, value): &&(SmolStr, Value)| {
        let is_named = parsed_event::is_value_alias(name)
            || AMBIGUOUS_RESULT_FIELDS.iter().any(|reply| matches_name(name, reply));
        is_named && *value != Value::Nil
    };

    match (fields.get(&["value"]).unwrap_or(&Value::Nil), output) {
        (Value::Nil, None | Some(Value::Nil)) => match fields.iter().find(is_reply) {
            Some((name, _)) => Err(format!(
                "the record has no value, and `{name}` would be ignored: rename it to value if \
                 it is the result of the read, or remove it"
            )),
            None => Ok(()),
        },
        // A pair is allowed, because it may be the `[key value]` argument.
        (value, Some(Value::Nil)) if value.as_pair().is_none() => Err(format!(
            "the read has the value {value} and a result of null: keep only the field that holds \
             what was read"
        )),
        (value, Some(result))
            if *value != Value::Nil && value.items().is_none() && value != result =>
        {
            Err(format!(
                "the read has the value {value} and the result {result}: keep only the field \
                 that holds what was read"
            ))
        }
        _ => Ok(()),
    }
}

/// Whether an error field holds an actual error. Some programs write the field even on success.
fn is_error(error: &Value) -> bool {
    match error {
        Value::Nil | Value::Bool(false) | Value::Int(0) => false,
        // Common ways to print "no error".
        Value::Text(text) => {
            !["", "<nil>", "nil", "null", "none", "ok"].iter().any(|none| matches_name(text, none))
        }
        // Go writes most errors as `{}`.
        Value::Map(_) => true,
        other => other.items().is_none_or(|items| !items.is_empty()),
    }
}

fn event_type(fields: &Fields) -> Option<EventType> {
    EventType::from_name(&get_field(fields, &["type"])?.to_name())
}

fn take_time(fields: &mut RecordFields, name: &str) -> Result<Option<RawTimestamp>, String> {
    RawTimestamp::parse(name, &fields.take(&[name]).unwrap_or_default())
}

fn get_field<'a>(fields: &'a Fields, names: &[&str]) -> Option<&'a Value> {
    Some(&fields[field_index(fields, names)?].1)
}
