//! Parses transactions into a compact history.
//!
//! Storing every list read would take quadratic space. Each read is instead compared with the key's
//! longest read so far, and only its length and last element are kept, unless the two disagree.
//! Anomalies within a single transaction are detected here too.
//!
//! Only the reads of `ok` transactions are used, because an aborted transaction may have read
//! anything. Each value must be written to a key at most once. Otherwise the checker cannot tell
//! which write a read observed, and the verdict is unknown.

use std::collections::BTreeMap;

use super::level::Fault;
use crate::collection::Map;
use crate::datum::{Datum, Dictionary};
use crate::history::{Operation, Outcome, Value};

/// The data type that the transactions operate on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Lists, to which elements are appended: `[:append 7 3]`, `[:r 7 [1 2]]`.
    ListAppend,
    /// Registers: `[:w 7 3]`, `[:r 7 2]`.
    RwRegister,
}

/// The return time of a transaction that did not complete with `ok`.
pub(super) const NEVER: u64 = u64::MAX;
/// The absence of a position or transaction.
pub(super) const NO_INDEX: u32 = u32::MAX;

/// The maximum number of anomalies recorded per type.
const ANOMALIES_PER_TYPE_MAX: usize = 4;

#[derive(Clone, Copy, Debug)]
pub(super) struct Txn {
    pub(super) process: u64,
    pub(super) invoked: u64,
    /// [`NEVER`] unless the outcome is `ok`.
    pub(super) returned: u64,
    /// The index of its invocation in the history.
    pub(super) index: usize,
    pub(super) outcome: Outcome,
    /// The offset of its first micro-operation.
    first_op: u32,
}

/// A micro-operation: one read or write within a transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct MicroOp {
    pub(super) key: u32,
    pub(super) kind: AccessKind,
    /// The length of the list, for a list read.
    pub(super) length: u32,
    /// The value written or read. For a list read, this is the last element.
    pub(super) value: Datum,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AccessKind {
    /// An external read: the transaction's first access to the key. Later reads are not stored if
    /// they are consistent with the transaction's earlier operations.
    ExternalRead,
    /// A later read that contradicts the transaction's earlier operations.
    InconsistentRead,
    /// A write that is followed by another write to the key in the same transaction.
    IntermediateWrite,
    /// The transaction's last write to the key.
    FinalWrite,
}

impl AccessKind {
    pub(super) fn is_write(self) -> bool {
        matches!(self, AccessKind::IntermediateWrite | AccessKind::FinalWrite)
    }
}

/// The transaction that wrote a value.
#[derive(Clone, Copy, Debug)]
pub(super) struct ValueWriter {
    pub(super) txn: u32,
    /// Whether this was the transaction's last write to the key.
    pub(super) is_final: bool,
    /// The element's position in the longest read, or [`NO_INDEX`].
    pub(super) position: u32,
}

/// An occurrence of a non-cycle anomaly.
#[derive(Clone, Debug)]
pub(super) struct DirectAnomaly {
    pub(super) fault: Fault,
    pub(super) txns: Vec<u32>,
    /// The message, with the placeholders `{0}` and `{1}` for the transactions.
    pub(super) template: String,
}

/// The longest of several reads of a list, which are all prefixes of it.
#[derive(Clone, Debug)]
pub(super) struct LongestRead {
    pub(super) elements: Vec<Datum>,
    pub(super) reader: u32,
}

impl Default for LongestRead {
    fn default() -> Self {
        Self { elements: Vec::new(), reader: NO_INDEX }
    }
}

/// The transactions of a history, indexed by key and written value.
#[derive(Debug)]
pub(super) struct TxnHistory {
    pub(super) workload: Workload,
    pub(super) txns: Vec<Txn>,
    ops: Vec<MicroOp>,
    dictionary: Dictionary,
    key_ids: Map<Datum, u32>,
    /// The keys, indexed by key ID.
    pub(super) keys: Vec<Datum>,
    pub(super) writers: Map<(u32, Datum), ValueWriter>,
    pub(super) longest_reads: Vec<LongestRead>,
    /// For each key, the reads that disagree with its longest read.
    pub(super) forks: BTreeMap<u32, Vec<LongestRead>>,
    /// The first reads of a list that follow the transaction's own append to it, as `(transaction,
    /// key, length)`. They add no dependency, but show which transactions were visible.
    pub(super) reads_after_append: Vec<(u32, u32, u32)>,
    pub(super) anomalies: Vec<DirectAnomaly>,
    /// The reason why the history cannot be checked, if there is one.
    pub(super) uncheckable: Option<String>,
}

impl TxnHistory {
    pub(super) fn new(workload: Workload) -> Self {
        Self {
            workload,
            txns: Vec::new(),
            ops: Vec::new(),
            dictionary: Dictionary::default(),
            key_ids: Map::default(),
            keys: Vec::new(),
            writers: Map::default(),
            longest_reads: Vec::new(),
            forks: BTreeMap::new(),
            reads_after_append: Vec::new(),
            anomalies: Vec::new(),
            uncheckable: None,
        }
    }

    pub(super) fn ops(&self, txn: u32) -> &[MicroOp] {
        let next =
            self.txns.get(txn as usize + 1).map_or(self.ops.len(), |next| next.first_op as usize);
        &self.ops[self.txns[txn as usize].first_op as usize..next]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &Txn, &[MicroOp])> {
        (0..).zip(&self.txns).map(|(index, txn)| (index, txn, self.ops(index)))
    }

    pub(super) fn value(&self, datum: Datum) -> Value {
        self.dictionary.value(datum)
    }

    pub(super) fn format_key(&self, key: u32) -> String {
        match self.value(self.keys[key as usize]) {
            Value::Int(number) => format!("key {number}"),
            other => other.to_string(),
        }
    }

    pub(super) fn report(&mut self, fault: Fault, txns: Vec<u32>, template: String) {
        if self.anomalies.iter().filter(|anomaly| anomaly.fault == fault).count()
            < ANOMALIES_PER_TYPE_MAX
        {
            self.anomalies.push(DirectAnomaly { fault, txns, template });
        }
    }

    fn intern_key(&mut self, value: &Value) -> u32 {
        let datum = self.dictionary.datum(value);
        let next = u32::try_from(self.keys.len()).unwrap_or(NO_INDEX);
        let id = *self.key_ids.entry(datum).or_insert(next);
        if id == next {
            self.keys.push(datum);
            self.longest_reads.push(LongestRead::default());
        }
        id
    }

    /// Adds a finished transaction.
    ///
    /// # Errors
    /// Fails if the operation is not a well-formed transaction of this workload.
    pub(super) fn push(&mut self, operation: &Operation) -> Result<(), String> {
        let Operation { process, invoked, returned, index, outcome, input, value, .. } = operation;
        let is_ok = *outcome == Outcome::Ok;
        // A completion without a value has no read results.
        let has_results = is_ok && *value != Value::Nil;
        let body = if has_results { value } else { input };
        let micro_ops = body.ordered_items("the transaction")?.ok_or_else(|| {
            format!(
                "a transaction must be a vector of micro-operations, [[f key value] ..], not \
                 {body}"
            )
        })?;
        let micro_ops: Result<Vec<[&Value; 3]>, String> =
            micro_ops.into_iter().map(|op| parse_micro_op(op, has_results)).collect();
        let micro_ops = micro_ops?;
        if has_results {
            check_completion_matches(input, &micro_ops)?;
        }

        let to_u32 =
            |number| u32::try_from(number).ok().ok_or_else(|| "too many transactions".to_owned());
        let txn_id = to_u32(self.txns.len())?;
        let first_op = to_u32(self.ops.len())?;
        let returned = returned.filter(|_| is_ok).unwrap_or(NEVER);
        let process = *process;
        let invoked = *invoked;
        let index = *index;
        let outcome = *outcome;
        self.txns.push(Txn { process, invoked, returned, index, outcome, first_op });

        let mut accesses: Vec<KeyAccess> = Vec::new();
        let mut positions: Map<u32, usize> = Map::default();
        for (op_index, [f, name, value]) in micro_ops.iter().copied().enumerate() {
            let key = self.intern_key(name);
            let position = *positions.entry(key).or_insert_with(|| {
                accesses.push(KeyAccess { key, ..KeyAccess::default() });
                accesses.len() - 1
            });
            let access = &mut accesses[position];
            // The transaction's later writes to this key.
            let later_writes = || {
                micro_ops[op_index + 1..].iter().filter(|[f, key, _]| *key == name && !is_read(f))
            };

            match (f.to_name().as_str(), self.workload) {
                ("r" | "read", _) if !has_results => {}
                ("r" | "read", Workload::ListAppend) => {
                    let elements =
                        match value.untagged() {
                            Value::Nil => Vec::new(),
                            list => list.ordered_items("the result of a list read")?.ok_or_else(
                                || format!("a list read must return a list, not {value}"),
                            )?,
                        };
                    let future =
                        later_writes().map(|part| part[2]).find(|value| elements.contains(value));
                    self.read_list(txn_id, access, &elements, future);
                }
                ("r" | "read", Workload::RwRegister) => {
                    let future = later_writes().any(|part| part[2] == value);
                    self.read_register(txn_id, access, value, future);
                }
                ("append", Workload::ListAppend) | ("w" | "write", Workload::RwRegister) => {
                    self.write(txn_id, access, value);
                }
                (other, Workload::ListAppend) => {
                    return Err(format!(
                        "list-append transactions support `r` and `append`, not `{other}`"
                    ));
                }
                (other, Workload::RwRegister) => {
                    return Err(format!(
                        "rw-register transactions support `r` and `w`, not `{other}`"
                    ));
                }
            }
        }
        Ok(())
    }

    fn write(&mut self, txn_id: u32, access: &mut KeyAccess, value: &Value) {
        let key = access.key;
        let datum = self.dictionary.datum(value);
        if datum == Datum::NIL && self.workload == Workload::RwRegister {
            let key = self.format_key(key);
            let reason =
                "which cannot be distinguished from the initial state. Write only non-nil values";
            self.uncheckable.get_or_insert(format!("nil was written to {key}, {reason}"));
        }

        if let Some(previous) = access.last_written.replace(datum) {
            // The previous write turns out to be an intermediate one.
            if let Some(writer) = self.writers.get_mut(&(key, previous)) {
                writer.is_final = false;
            }
            let ops = &mut self.ops[self.txns[txn_id as usize].first_op as usize..];
            if let Some(op) =
                ops.iter_mut().find(|op| op.key == key && op.kind == AccessKind::FinalWrite)
            {
                op.kind = AccessKind::IntermediateWrite;
            }
        }

        access.written.push(datum);
        let writer = ValueWriter { txn: txn_id, is_final: true, position: NO_INDEX };
        if let Some(other) = self.writers.insert((key, datum), writer) {
            let [one, two] = [other.txn, txn_id].map(|txn| self.txns[txn as usize].index);
            let key = self.format_key(key);
            self.uncheckable.get_or_insert(format!(
                "{value} was written to {key} twice, by the transactions at events {one} and \
                 {two}, so the checker cannot tell which write a read observed. Use unique values \
                 for each key"
            ));
        }
        self.ops.push(MicroOp { key, kind: AccessKind::FinalWrite, length: 0, value: datum });
    }

    fn read_register(
        &mut self,
        txn_id: u32,
        access: &mut KeyAccess,
        value: &Value,
        is_future_read: bool,
    ) {
        let key = access.key;
        let datum = self.dictionary.datum(value);
        let expected = access.written.last().copied().or(access.read.as_ref().map(|read| read[0]));

        let key_name = self.format_key(key);
        if is_future_read {
            let text =
                format!("{{0}} read {value} from {key_name} before writing that value itself");
            self.report(Fault::FutureRead, vec![txn_id], text);
        } else if let Some(expected) = expected.filter(|expected| *expected != datum) {
            let expected = self.value(expected);
            let text = format!(
                "{{0}} read {value} from {key_name}, but had just read or written {expected} there"
            );
            self.report(Fault::Internal, vec![txn_id], text);
        }

        if expected.is_none_or(|expected| expected != datum) {
            let kind = if expected.is_none() {
                AccessKind::ExternalRead
            } else {
                AccessKind::InconsistentRead
            };
            self.ops.push(MicroOp { key, kind, length: 0, value: datum });
        }
        access.read = Some(vec![datum]);
        access.written = Vec::new();
    }

    fn read_list(
        &mut self,
        txn_id: u32,
        access: &mut KeyAccess,
        elements: &[&Value],
        future: Option<&Value>,
    ) {
        let key = access.key;
        let list: Vec<Datum> = elements.iter().map(|value| self.dictionary.datum(value)).collect();

        // The list must be the previous read, if any, followed by the transaction's own appends
        // since then.
        let own_start = list.len().checked_sub(access.written.len());
        let own_start = own_start.filter(|own_start| list[*own_start..] == access.written[..]);
        let is_consistent = own_start.is_some_and(|own_start| {
            access.read.as_ref().is_none_or(|read| list[..own_start] == read[..])
        });
        let key_name = self.format_key(key);
        if let Some(value) = future {
            let text =
                format!("{{0}} read {value} in {key_name} before appending that element itself");
            self.report(Fault::FutureRead, vec![txn_id], text);
        } else if !is_consistent {
            let text = format!(
                "{{0}} read {} in {key_name}, which contradicts its own earlier reads and appends",
                format_tail(elements)
            );
            self.report(Fault::Internal, vec![txn_id], text);
        }

        let is_first = access.read.is_none() && access.last_written.is_none();
        let length = u32::try_from(list.len()).unwrap_or(NO_INDEX);
        if is_first || !is_consistent {
            let kind =
                if is_first { AccessKind::ExternalRead } else { AccessKind::InconsistentRead };
            let value = list.last().copied().unwrap_or(Datum::NIL);
            self.ops.push(MicroOp { key, kind, length, value });
        } else if access.read.is_none() {
            self.reads_after_append.push((txn_id, key, length));
        }

        self.merge_into_longest(txn_id, key, &list);
        access.read = Some(list);
        access.written = Vec::new();
    }

    /// Checks that `list` and the key's longest read agree on their common prefix, and keeps the
    /// longer one.
    fn merge_into_longest(&mut self, txn_id: u32, key_id: u32, list: &[Datum]) {
        let longest = &mut self.longest_reads[key_id as usize];
        let common = longest.elements.len().min(list.len());
        let differs = longest.elements.iter().zip(list).position(|(one, other)| one != other);
        if let Some(index) = differs {
            let one = longest.elements[index];
            let other = list[index];
            let reader = longest.reader;
            let one = self.value(one);
            let other = self.value(other);
            let key = self.format_key(key_id);
            let text = format!(
                "{{0}} read {one} as element {} of {key}, but {{1}} read {other} at that position",
                index + 1
            );
            self.report(Fault::IncompatibleOrder, vec![reader, txn_id], text);
            self.add_fork(txn_id, key_id, list);
        } else if list.len() > common {
            longest.elements.extend_from_slice(&list[common..]);
            longest.reader = txn_id;
        }
    }

    /// Keeps a read that disagrees with the longest one. Successive reads of one fork are merged,
    /// so that a list that forks early does not take quadratic space.
    fn add_fork(&mut self, reader: u32, key: u32, list: &[Datum]) {
        let forks = self.forks.entry(key).or_default();
        if forks.last().is_some_and(|last| last.elements.starts_with(list)) {
            return;
        }
        forks.pop_if(|last| list.starts_with(&last.elements));
        forks.push(LongestRead { elements: list.to_vec(), reader });
    }

    /// Iterates over the key, element and reader of every element of the [`forks`](Self::forks).
    pub(super) fn forked_elements(&self) -> impl Iterator<Item = (u32, Datum, u32)> {
        self.forks.iter().flat_map(|(key, forks)| {
            forks
                .iter()
                .flat_map(|fork| fork.elements.iter().map(|element| (*key, *element, fork.reader)))
        })
    }
}

/// A transaction's accesses to one key so far.
#[derive(Debug, Default)]
struct KeyAccess {
    key: u32,
    /// The result of the last read.
    read: Option<Vec<Datum>>,
    /// The values written since that read.
    written: Vec<Datum>,
    last_written: Option<Datum>,
}

/// Checks that a completion repeats the micro-operations of its invocation. Otherwise it is unclear
/// what was written.
fn check_completion_matches(input: &Value, completed: &[[&Value; 3]]) -> Result<(), String> {
    let Some(invoked) = input.ordered_items("the transaction")? else { return Ok(()) };
    let invoked: Result<Vec<[&Value; 3]>, String> =
        invoked.into_iter().map(|op| parse_micro_op(op, false)).collect();
    let invoked = invoked?;
    if invoked.len() != completed.len() {
        let counts = [completed.len(), invoked.len()];
        return Err(format!(
            "the completion has {} micro-operations, but its invocation has {}",
            counts[0], counts[1]
        ));
    }
    let differs = |(one, other): &(&[&Value; 3], &[&Value; 3])| {
        one[..2] != other[..2] || !is_read(one[0]) && one[2] != other[2]
    };
    match invoked.iter().zip(completed).find(differs) {
        None => Ok(()),
        Some(([f, key, value], [g, other, completed_value])) => Err(format!(
            "the invocation has [{f} {key} {value}] where its completion has [{g} {other} {completed_value}]"
        )),
    }
}

fn is_read(f: &Value) -> bool {
    matches!(f.to_name().as_str(), "r" | "read")
}

/// Parses `[f key value]`. A read may omit its value, unless the transaction `has_results`.
fn parse_micro_op(value: &Value, has_results: bool) -> Result<[&Value; 3], String> {
    let items = value.ordered_items("a micro-operation")?.unwrap_or_default();
    match items[..] {
        [f, key, value] => Ok([f, key, value]),
        [f, key] if is_read(f) && !has_results => Ok([f, key, &Value::Nil]),
        _ => Err(format!("a micro-operation must be [f key value], not {value}")),
    }
}

/// Formats a list, showing only its last few elements.
fn format_tail(elements: &[&Value]) -> String {
    const SHOWN: usize = 5;
    let shown = &elements[elements.len().saturating_sub(SHOWN)..];
    let words: Vec<String> = shown.iter().map(|value| value.to_string()).collect();
    let more = if elements.len() > SHOWN { ".. " } else { "" };
    format!("[{more}{}]", words.join(" "))
}
