//! Checks which guarantees held for the reads in a history.
//!
//! The history is that of a counter with a single writer, so a read that returns less than `n`
//! must have missed one of the first `n` acknowledged increments.
//!
//! A check only counts reads that could have violated it. Without any, the guarantee is reported as
//! not exercised rather than as held.

use sixbells_checker::{Explanation, Verdict, model::Counter};

use super::{
    STALENESS_BOUND,
    history::History,
    recording::{Action, Partition, ReadMethod, Request, error_kind},
    seconds,
};

/// One column of the matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Guarantee {
    Linearizable,
    ReadYourWrites,
    MonotonicReads,
    BoundedStaleness,
    AvailableInMinority,
}

/// One cell of the matrix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Cell {
    Held {
        reads: usize,
    },
    Violated(Explanation),
    NotExercised,
    /// The linearizability checker gave up, for this reason.
    Undecided(String),
}

/// The result of checking one relevant read.
type Checked = Result<(), Explanation>;

impl Guarantee {
    pub(super) const ALL: [Self; 5] = [
        Self::Linearizable,
        Self::ReadYourWrites,
        Self::MonotonicReads,
        Self::BoundedStaleness,
        Self::AvailableInMinority,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Linearizable => "linearizable",
            Self::ReadYourWrites => "read-your-writes",
            Self::MonotonicReads => "monotonic reads",
            Self::BoundedStaleness => "bounded staleness",
            Self::AvailableInMinority => "available in minority",
        }
    }

    /// Whether the library documents this safety guarantee for `method`. This affects the verdict
    /// of the run and a cell's label, never the check.
    pub(super) fn is_required_of(self, method: ReadMethod) -> bool {
        match method {
            ReadMethod::Linearizable => self != Self::AvailableInMinority,
            ReadMethod::Within => self == Self::BoundedStaleness,
            ReadMethod::Session => matches!(self, Self::ReadYourWrites | Self::MonotonicReads),
            ReadMethod::Local | ReadMethod::Eventual | ReadMethod::Stable => false,
        }
    }

    pub(super) fn check(self, history: &History, partition: &Partition) -> Cell {
        match self {
            Self::Linearizable => linearizable(history),
            Self::ReadYourWrites => check_reads(history, |read| {
                includes_writes(history, read, |write, read| {
                    write.client == read.client && write.end <= read.start
                })
            }),
            Self::MonotonicReads => check_reads(history, |read| monotonic(history, read)),
            Self::BoundedStaleness => check_reads(history, |read| {
                includes_writes(history, read, |write, read| {
                    write.end + STALENESS_BOUND < read.start
                })
            }),
            Self::AvailableInMinority => {
                check_reads(history, |read| available(history, read, partition))
            }
        }
    }
}

impl Cell {
    /// Only a property that the library guarantees can be "violated".
    pub(super) fn label(&self, is_guaranteed: bool) -> &'static str {
        match self {
            Self::Held { .. } if is_guaranteed => "held, guaranteed",
            Self::Held { .. } => "held in this run",
            Self::Violated(_) if is_guaranteed => "VIOLATED",
            Self::Violated(_) => "did not hold",
            Self::NotExercised => "not exercised",
            Self::Undecided(_) => "undecided",
        }
    }
}

fn linearizable(history: &History) -> Cell {
    let reads = history.requests.iter().filter_map(Request::value).count();
    if reads == 0 {
        return Cell::NotExercised;
    }
    match history.check(Counter::new()) {
        Verdict::Valid { .. } => Cell::Held { reads },
        Verdict::Invalid { explanation } => Cell::Violated(explanation),
        Verdict::Unknown { why } => Cell::Undecided(why),
    }
}

/// Calls `check` with the index of each request. It returns `None` if the request is not relevant.
fn check_reads(history: &History, check: impl Fn(usize) -> Option<Checked>) -> Cell {
    let mut reads = 0;
    for checked in (0..history.requests.len()).filter_map(check) {
        if let Err(explanation) = checked {
            return Cell::Violated(explanation);
        }
        reads += 1;
    }
    if reads == 0 { Cell::NotExercised } else { Cell::Held { reads } }
}

/// Checks that a read reflects every acknowledged write for which `must_see(write, read)` holds.
fn includes_writes(
    history: &History,
    index: usize,
    must_see: fn(&Request, &Request) -> bool,
) -> Option<Checked> {
    let requests = &history.requests;
    let read = &requests[index];
    let value = read.value()?;
    let is_required =
        |at: &usize| requests[*at].is_acknowledged() && must_see(&requests[*at], read);
    let mut required = (1..).zip((0..index).filter(is_required)).peekable();
    required.peek()?;
    let Some((count, missed)) = required.find(|(count, _)| *count > value) else {
        return Some(Ok(()));
    };
    let write = &requests[missed];
    let sentence = format!(
        "{}, but increment {count} had been acknowledged to client {} at {}",
        describe(read, value),
        write.client,
        seconds(write.end)
    );
    Some(Err(explain(history, sentence, &[missed, index])))
}

/// Checks that a read returns at least as much as the same client's previous read.
fn monotonic(history: &History, index: usize) -> Option<Checked> {
    let requests = &history.requests;
    let read = &requests[index];
    let value = read.value()?;
    let previous = requests[..index].iter().rposition(|earlier| {
        earlier.client == read.client && earlier.end <= read.start && earlier.value().is_some()
    })?;
    let seen = requests[previous].value()?;
    if value >= seen {
        return Some(Ok(()));
    }
    let node = requests[previous].node;
    let sentence = format!("{}, after it had read {seen} from node {node}", describe(read, value));
    Some(Err(explain(history, sentence, &[previous, index])))
}

/// Checks that a read succeeded, if it ran at the isolated node entirely within the partition.
fn available(history: &History, index: usize, partition: &Partition) -> Option<Checked> {
    let Request { client, node, action, start, end, result } = &history.requests[index];
    let is_within = partition.during.contains(start) && partition.during.contains(end);
    if *action != Action::Read || *node != partition.isolated || !is_within {
        return None;
    }
    let Err(error) = result else { return Some(Ok(())) };
    let sentence = format!(
        "client {client} sent a read to the isolated node {node} at {}, and it failed ({})",
        seconds(*start),
        error_kind(error)
    );
    Some(Err(explain(history, sentence, &[index])))
}

fn describe(read: &Request, value: i64) -> String {
    format!(
        "client {} read {value} from node {} at {}",
        read.client,
        read.node,
        seconds(read.start)
    )
}

fn explain(history: &History, sentence: String, requests: &[usize]) -> Explanation {
    let culprits = requests.iter().map(|index| history.operations[*index].index).collect();
    Explanation { sentence, culprits, ..Explanation::default() }
}
