//! Selects the model named on the command line, and checks a history against it.
//!
//! The result has the verdicts and the algorithms that reached them. For `--html` and `--explain`,
//! it also has the linearization, with the state after each step.

use super::counter::OffsetCounter;
use super::evidence::{self, Evidence};
use crate::budget::{Budget, Exhausted};
use crate::call::Call;
use crate::faults::FaultInterval;
use crate::history::{Clock, Operation, Value};
use crate::linearizable::{self, LocatedVerdict, Progress, Verdict, Witness};
use crate::model::{
    Action, AddAndGetCounter, AppendList, Calls, Counter, FencedMutex, HistoryModel, KeyValue,
    Keyed, Model, Mutex, Queue, Register, Set,
};
use crate::page::Step;
use crate::plural::counted;
use crate::report::Check;
use crate::time_format::format_time;
use crate::transactions::Workload;
use crate::{OpError, set, tags};
use clap::ValueEnum;

/// The maximum number of steps that `--explain` prints.
const EXPLAIN_STEPS_MAX: usize = 40;

/// The hint appended when the check of a counter is inconclusive.
const EQUAL_DELTAS_HINT: &str =
    "; a counter can be checked without a search if every add uses the same amount";

/// A model's name on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum ModelName {
    /// One register: read, write.
    Register,
    /// One register: read, write, cas.
    CasRegister,
    /// A key-value store with get, put, delete, and either cas or append. Values are [key value].
    Kv,
    /// A key-value store whose versions count each key's writes. The `version` field holds the
    /// result of a get, or the condition of a put, cas or delete.
    VersionedKv,
    /// A set: add, remove, contains, read all. No added element may be lost.
    Set,
    /// A first-in, first-out queue: enqueue, dequeue, drain.
    Queue,
    /// A counter: add, read. If any add returns something other than its argument, all add results
    /// are treated as the new total.
    Counter,
    /// A list: append, read all. Elle's transactions are accepted if they have one operation.
    Append,
    /// A lock: acquire, release.
    Mutex,
    /// A lock with fencing tokens: acquire returns an increasing token, and release takes it.
    FencedMutex,
    /// Transactions over lists: [[:append 7 3] [:r 8 [1 2]]]. See --consistency.
    #[value(alias = "txn-list-append")]
    ListAppend,
    /// Transactions over registers: [[:w 7 3] [:r 8 2]]. See --consistency.
    #[value(alias = "txn-rw-register")]
    RwRegister,
    /// The user's own model, from `--model-command` or [`main_with`](super::main_with).
    #[value(skip)]
    Custom,
}

impl ModelName {
    pub(super) fn checks_refusals(self) -> bool {
        matches!(self, Self::CasRegister | Self::Kv | Self::VersionedKv)
    }

    /// Returns the transaction workload, or `None` if this is a linearizability model.
    pub(super) fn transaction_workload(self) -> Option<Workload> {
        match self {
            ModelName::ListAppend => Some(Workload::ListAppend),
            ModelName::RwRegister => Some(Workload::RwRegister),
            _ => None,
        }
    }
}

/// A model and its options.
#[derive(Clone, Debug)]
pub(super) struct ModelConfig {
    pub(super) name: ModelName,
    /// Whether each key is an independent object.
    pub(super) keyed: bool,
    /// The initial value of a register or counter.
    pub(super) initial: Value,
    /// Whether a read of nil means that the value is unknown.
    pub(super) nil_unknown: bool,
    /// Whether the history reads entire sets, which prevents partitioning by element.
    pub(super) reads_whole_set: bool,
    /// Whether counter updates return the new total.
    pub(super) add_returns_total: bool,
    /// Whether the history is known not to need [`KeyValue`], which is slower than [`Register`].
    pub(super) is_plain_register: bool,
}

/// A callback that is generic over the model type, which a closure cannot be.
pub(super) trait ModelVisitor {
    type Result;
    fn visit<M: HistoryModel + 'static>(self, model: M) -> Self::Result;
}

impl ModelConfig {
    /// Whether values are `[key value]`.
    pub(super) fn has_keys(&self) -> bool {
        self.keyed || matches!(self.name, ModelName::Kv | ModelName::VersionedKv)
    }

    /// Splits an argument or result into its key, if any, and its value without a version.
    pub(super) fn split_key<'v>(&self, value: &'v Value) -> (Option<&'v Value>, &'v Value) {
        let (key, value) = self.split_key_keeping_tag(value);
        (key, value.untagged())
    }

    fn split_key_keeping_tag<'v>(&self, value: &'v Value) -> (Option<&'v Value>, &'v Value) {
        match value.as_pair() {
            Some((key, value)) if self.name == ModelName::VersionedKv => {
                (Some(key), value.as_pair().map_or(value, |(_, value)| value))
            }
            Some((key, value)) if self.has_keys() => (Some(key), value),
            _ => (None, value),
        }
    }

    /// Splits an argument or result of `f` into its key, and the values whose tags are ignored.
    fn compared_values<'v>(
        &self,
        f: &str,
        value: &'v Value,
    ) -> (Option<&'v Value>, Vec<&'v Value>) {
        let micro_op = value.items().filter(|_| f == "txn").and_then(|ops| ops.first()?.items());
        let (f, (key, value)) = match micro_op.as_deref() {
            Some(&[f, key, value]) => (f.to_name(), (Some(key), value)),
            _ => (f.to_owned(), self.split_key_keeping_tag(value)),
        };
        let has_elements = match (self.name, f.as_str()) {
            (ModelName::Counter | ModelName::Mutex | ModelName::FencedMutex, _) => {
                return (key, Vec::new());
            }
            (_, "add" | "insert" | "remove" | "delete" | "del" | "append" | "push" | "conj") => {
                false
            }
            (ModelName::Set | ModelName::Append, _) | (_, "cas" | "drain") => true,
            _ => false,
        };
        (key, value.items().filter(|_| has_elements).unwrap_or_else(|| vec![value]))
    }

    /// Returns the version in an argument or result of `versioned-kv`.
    pub(super) fn version(&self, value: &Value) -> Option<u64> {
        if self.name != ModelName::VersionedKv {
            return None;
        }
        let (version, _) = value.as_pair()?.1.as_pair()?;
        KeyValue::parse_version(version)
    }

    /// Rewrites the `[key from to]` of a compare-and-set as `[key [from to]]`. With versions, the
    /// middle element could be one, so that form stays an error.
    pub(super) fn nest_cas(&self, operation: &mut Operation) {
        let has_keyed_cas =
            self.name == ModelName::Kv || self.name == ModelName::CasRegister && self.keyed;
        if !has_keyed_cas || operation.f != "cas" {
            return;
        }
        for value in [&mut operation.input, &mut operation.value] {
            if let Value::Vector(items) | Value::List(items) = value
                && items.len() == 3
            {
                let change = items.split_off(1);
                items.push(Value::Vector(change));
            }
        }
    }

    /// Whether `operation` requires its key to have a certain value or version.
    pub(super) fn is_conditional(&self, operation: &Operation) -> bool {
        operation.f == "cas" || self.version(&operation.input).is_some()
    }

    /// Returns `operation` without its key and versions.
    pub(super) fn action<'o>(&self, operation: &'o Operation) -> Action<'o> {
        let input = self.split_key(&operation.input).1;
        let value = self.split_key(&operation.value).1;
        Action { input, value, ..Action::of(operation) }
    }

    /// Whether `operation` is an update that had no effect because its condition did not hold.
    pub(super) fn is_refusal(&self, operation: &Operation) -> bool {
        self.action(operation).condition_held() == Some(false)
    }

    /// Builds the model and passes it to `visitor`.
    pub(super) fn with_model<U: ModelVisitor>(&self, visitor: U) -> U::Result {
        let configure = |register: Register| {
            let register = register.with_initial(&self.initial);
            if self.nil_unknown { register.with_nil_unknown() } else { register }
        };

        match self.name {
            ModelName::Register => self.visit_keyed(configure(Register::plain()), visitor),
            ModelName::CasRegister if self.is_plain_register => {
                self.visit_keyed(configure(Register::with_cas()), visitor)
            }
            ModelName::CasRegister => {
                self.visit_keyed(KeyValue::new(configure(Register::with_cas())), visitor)
            }
            ModelName::Kv if self.is_plain_register => {
                visitor.visit(Keyed::of("kv", configure(Register::with_cas())))
            }
            ModelName::Kv => {
                visitor.visit(Keyed::of("kv", KeyValue::new(configure(Register::with_cas()))))
            }
            ModelName::VersionedKv => {
                let key = KeyValue::versioned(configure(Register::with_cas()));
                visitor.visit(Keyed::of("versioned-kv", key))
            }
            ModelName::Set if self.reads_whole_set => self.visit_keyed(Set::whole(), visitor),
            ModelName::Set => self.visit_keyed(Set::by_element(), visitor),
            ModelName::Queue => self.visit_keyed(Queue::new(), visitor),
            ModelName::Counter if self.add_returns_total => {
                self.visit_keyed(self.offset(AddAndGetCounter::new()), visitor)
            }
            ModelName::Counter => self.visit_keyed(self.offset(Counter::new()), visitor),
            // Callers handle transactions and custom models earlier, so this is `Append`.
            ModelName::Append
            | ModelName::ListAppend
            | ModelName::RwRegister
            | ModelName::Custom => self.visit_keyed(AppendList::new(), visitor),
            ModelName::Mutex => self.visit_keyed(Mutex::new(), visitor),
            ModelName::FencedMutex => self.visit_keyed(FencedMutex::new(), visitor),
        }
    }

    /// The initial value of a counter.
    pub(super) fn initial_total(&self) -> i64 {
        if let Value::Int(total) = self.initial { total } else { 0 }
    }

    fn offset<M>(&self, inner: M) -> OffsetCounter<M> {
        OffsetCounter { inner, initial: self.initial_total(), nil_unknown: self.nil_unknown }
    }

    fn visit_keyed<M: HistoryModel + 'static, U: ModelVisitor>(
        &self,
        model: M,
        visitor: U,
    ) -> U::Result {
        visitor.visit(self.with_keys(model))
    }

    /// Gives `model` one object per key, if the history has keys.
    pub(super) fn with_keys<M: Model>(&self, model: M) -> Keyed<M> {
        if self.keyed {
            Keyed::of(&format!("keyed {}", model.name()), model)
        } else {
            Keyed::alone(model)
        }
    }
}

/// Converts a name such as `Put` to the spelling of the built-in models. The parsers keep the case,
/// because a custom model may depend on it.
pub(super) fn lowercase_name(operation: &mut Operation) {
    if operation.f.bytes().any(|byte| byte.is_ascii_uppercase()) {
        operation.f = operation.f.to_ascii_lowercase().into();
    }
}

/// The settings for checking a complete history.
pub(super) struct OfflineCheck<'a> {
    pub(super) model: ModelConfig,
    pub(super) clock: Clock,
    pub(super) faults: &'a [FaultInterval],
    pub(super) budget: Budget,
    pub(super) progress: &'a Progress,
    /// Whether to return the linearization, for `--html`.
    pub(super) with_linearization: bool,
    /// Whether to format the first steps of the linearization, for `--explain`.
    pub(super) explain: bool,
}

/// The results of checking one history.
#[derive(Debug, Default)]
pub(super) struct CheckResults {
    pub(super) checks: Vec<Check>,
    /// The event position of the operation that a CI annotation points to.
    pub(super) culprit: Option<usize>,
    /// The operations that the page shows instead of a long list of culprits.
    pub(super) excerpt: Option<Vec<usize>>,
    /// The algorithms used, one per line.
    pub(super) methods: Vec<String>,
    /// The linearization if it was requested, or the longest valid order before a violation.
    pub(super) linearization: Option<Vec<Step>>,
    /// The lines that `--explain` prints about the linearization.
    pub(super) explain_lines: Vec<String>,
    pub(super) evidence: Evidence,
}

impl OfflineCheck<'_> {
    /// Checks `operations` against the user's own model.
    pub(super) fn run_custom<M: HistoryModel + 'static>(
        self,
        model: M,
        operations: &[Operation],
    ) -> Result<CheckResults, OpError> {
        self.model.clone().visit_keyed(model, CheckVisitor { check: self, operations })
    }

    /// Checks `operations` for linearizability. A grow-only set is also checked for lost elements.
    pub(super) fn run(mut self, operations: &[Operation]) -> Result<CheckResults, OpError> {
        tags::check(operations, |operation, value| {
            self.model.compared_values(&operation.f, value)
        })?;

        if self.model.name == ModelName::Queue {
            let operations = &Queue::expand_drains(operations, self.model.keyed)?;
            return self.model.clone().with_model(CheckVisitor { check: self, operations });
        }

        self.model.reads_whole_set = operations.iter().any(|operation| operation.f == "read");
        self.model.is_plain_register = super::kv::is_plain_register(&self.model, operations);
        if self.model.name == ModelName::Kv {
            let config = self.model.clone();
            return super::kv::with_model(
                config,
                operations,
                CheckVisitor { check: self, operations },
            )?;
        }
        self.model.add_returns_total = self.model.name == ModelName::Counter
            && operations.iter().any(AddAndGetCounter::is_answer);

        let is_set = self.model.name == ModelName::Set && !self.model.keyed;
        let only_adds = operations.iter().all(|o| matches!(&*o.f, "add" | "read"));
        let set_check = if is_set && self.model.reads_whole_set && only_adds {
            let report = set::check(operations)?;
            let details = serde_json::to_value(&report).unwrap_or_default();
            Some(Check { name: "set".to_owned(), verdict: report.verdict, details })
        } else {
            None
        };

        let config = self.model.clone();
        let mut results = config.with_model(CheckVisitor { check: self, operations })?;
        if config.name == ModelName::Counter
            && !config.add_returns_total
            && has_unequal_adds(operations)
        {
            for check in &mut results.checks {
                if let crate::Verdict::Unknown { why } = &mut check.verdict {
                    *why += EQUAL_DELTAS_HINT;
                }
            }
        }

        // The report leads with the set check, whose last culprit is the read at fault.
        if let Some(Check { verdict: crate::Verdict::Invalid { explanation }, .. }) = &set_check {
            results.culprit = explanation.culprits.last().copied().or(results.culprit);
            results.excerpt = None;
        }
        results.checks.splice(0..0, set_check);
        Ok(results)
    }
}

/// Whether the counter updates differ in amount or direction, across all keys.
fn has_unequal_adds(operations: &[Operation]) -> bool {
    let adds = operations.iter().filter(|add| !matches!(&*add.f, "read" | "r" | "get"));
    let mut deltas =
        adds.map(|add| (&add.f, add.input.as_pair().map_or(&add.input, |pair| pair.1)));
    deltas.next().is_some_and(|first| deltas.any(|delta| delta != first))
}

/// Runs the linearizability check once the model type is known.
struct CheckVisitor<'a> {
    check: OfflineCheck<'a>,
    operations: &'a [Operation],
}

impl ModelVisitor for CheckVisitor<'_> {
    type Result = Result<CheckResults, OpError>;

    fn visit<M: HistoryModel + 'static>(mut self, mut model: M) -> Self::Result {
        let located = self.check.search(&mut model, self.operations)?;
        self.check.describe(&mut model, located, self.operations)
    }
}

impl OfflineCheck<'_> {
    /// Decides whether `operations` are linearizable, with what is left of the budget.
    pub(super) fn search<M: HistoryModel>(
        &mut self,
        model: &mut M,
        operations: &[Operation],
    ) -> Result<LocatedVerdict, OpError> {
        let Self { clock, faults, budget, progress, .. } = self;
        linearizable::check_operations_and_locate(
            model, operations, *clock, faults, budget, progress,
        )
    }

    /// Collects what the reports say about a verdict.
    pub(super) fn describe<M: HistoryModel>(
        &self,
        model: &mut M,
        located: LocatedVerdict,
        operations: &[Operation],
    ) -> Result<CheckResults, OpError> {
        let Self { clock, with_linearization, explain, .. } = *self;
        let LocatedVerdict { mut verdict, subject: culprit, excerpt, partial_order, limits } =
            located;
        if let Verdict::Unknown { why } = &mut verdict {
            *why += limits_hint(&limits);
        }

        let mut results = CheckResults {
            culprit,
            excerpt,
            methods: describe_methods(&verdict),
            ..CheckResults::default()
        };
        if !partial_order.is_empty() {
            let steps =
                partial_order.into_iter().map(|(operation, state)| Step { operation, state });
            results.linearization = Some(steps.collect());
        }
        if self.model.name == ModelName::Custom
            && let Verdict::Linearizable { witness } = &verdict
        {
            results.evidence.stayed_initial = evidence::stays_initial(model, witness, operations)?;
        }
        if (with_linearization || explain)
            && let Verdict::Linearizable { witness } = &verdict
        {
            let calls = model.calls(operations)?;
            let steps = || replay_witness(&*model, witness, &calls, operations);
            results.linearization =
                with_linearization.then(|| steps().map(|(_, step)| step).collect());
            if explain {
                let count = witness.orders.iter().map(|order| order.calls.len()).sum();
                results.explain_lines = format_linearization(&*model, steps(), count, clock);
            }
        }

        let name = format!("linearizable ({})", model.name());
        let details = serde_json::json!({ "methods": results.methods });
        results.checks.push(Check { name, verdict: verdict.into(), details });
        Ok(results)
    }
}

/// Names the options that raise the `limits` that a check reached.
fn limits_hint(limits: &[Exhausted]) -> &'static str {
    let needs_time = limits.iter().any(|limit| matches!(limit, Exhausted::Time(_)));
    let needs_memory =
        limits.iter().any(|limit| matches!(limit, Exhausted::Memory(_) | Exhausted::Room));
    match (needs_time, needs_memory) {
        (true, true) => "; --timeout and --memory raise the limits",
        (true, false) => "; --timeout raises the limit",
        (false, true) => "; --memory raises the limit",
        (false, false) => "",
    }
}

fn describe_methods(verdict: &Verdict) -> Vec<String> {
    match verdict {
        Verdict::Linearizable { witness } => {
            let methods = witness.methods();
            methods
                .iter()
                .map(|(method, (objects, calls))| {
                    let name = method.name();
                    let description = method.describe();
                    let objects = counted(*objects, "object");
                    let calls = counted(*calls, "operation");
                    format!("decided by {name}: {objects}, {calls} ({description})")
                })
                .collect()
        }
        Verdict::Violation { method, .. } => {
            vec![format!("found by {} ({})", method.name(), method.describe())]
        }
        Verdict::Unknown { .. } => Vec::new(),
    }
}

/// A linearized call, with the resulting state.
type ReplayedCall<'a, M> = (&'a Call<<M as Model>::Input, <M as Model>::Output>, Step);

/// Replays the linearization of each object, yielding the state after every call.
fn replay_witness<'a, M: Model>(
    model: &'a M,
    witness: &'a Witness,
    (calls, sources): &'a Calls<M>,
    operations: &'a [Operation],
) -> impl Iterator<Item = ReplayedCall<'a, M>> {
    let step = move |state: &mut Option<M::State>, source: &u32| {
        let call = &calls[sources.binary_search(&(*source as usize)).ok()?];
        let previous = state.take()?;
        let state = state.insert(model.step_owned(previous, &call.input, call.answer())?);
        let key = model.key_words(&model.key(&call.input));
        let key = key.map_or(String::new(), |key| format!("key {key}: "));
        let state = format!("{key}{}", model.state_words(state));
        Some((call, Step { operation: operations[*source as usize].index, state }))
    };
    witness
        .orders
        .iter()
        .flat_map(move |order| order.calls.iter().scan(Some(model.initial()), step))
}

/// Whether the model accepts every step of `witness`.
pub(super) fn replays<M: HistoryModel>(
    model: &mut M,
    witness: &Witness,
    operations: &[Operation],
) -> Result<bool, OpError> {
    let calls = model.calls(operations)?;
    let count: usize = witness.orders.iter().map(|order| order.calls.len()).sum();
    Ok(replay_witness(&*model, witness, &calls, operations).count() == count)
}

/// Formats up to [`EXPLAIN_STEPS_MAX`] of the `count` steps of a linearization.
fn format_linearization<'a, M: Model + 'a>(
    model: &M,
    steps: impl Iterator<Item = ReplayedCall<'a, M>>,
    count: usize,
    clock: Clock,
) -> Vec<String> {
    let mut lines = vec!["a valid linearization (`=>` shows the resulting state):".to_owned()];
    for (number, (call, Step { state, .. })) in (1..=EXPLAIN_STEPS_MAX).zip(steps) {
        let from = format_time(clock, call.invoked);
        let times = match call.returned {
            Some(returned) => format!("{from} to {}", format_time(clock, returned)),
            None => format!("called at {from}, outcome unknown"),
        };
        let process = call.process;
        let verb = model.words(&call.input, call.answer()).verb;
        lines.push(format!("  {number}. process {process} {verb} ({times}) => {state}"));
    }
    if count > EXPLAIN_STEPS_MAX {
        lines.push(format!("  and {} more: --html shows them all", count - EXPLAIN_STEPS_MAX));
    }
    lines
}
