//! The log of a replica: what arrived, in that order, and what must outlive a crash beside it.
//!
//! Owns [`Operation`], which its [`Author`] and a sequence name, and the entries of the log, over the same
//! [`LogStore`] that strong mode uses. There the order of the log is the agreed order; here it is the
//! order of arrival, in which operations are sent on.
//!
//! In: operations and ceilings of the clock, each batch with a [`Done`] that is called once it is on
//! disk. Out: on opening, what was there.
//!
//! Invariants
//! - What survives a crash is a prefix of the order of arrival, and holds everything whose `Done` was
//!   called with `Ok`. So whatever an operation may depend on survives with it.
//! - Each opening is a new *incarnation*, durable before any operation of it. An author is a node and
//!   its incarnation: so a node that lost what it had not synced never names a second operation as it
//!   named the first. Incarnations grow by random steps, and the first is random. So this also holds if the disk was
//!   lost, or an older copy of it was put back.
//!
//! Does not: order operations, or interpret what they say.

pub(super) mod answer;
mod answers;
pub(super) mod letters;
mod reading;
pub(crate) mod revoked;
pub(super) mod unreplicated;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use self::{
    answer::{Answer, Answers, Given},
    letters::{Estate, Letters, Untrue},
    revoked::{Revocations, Revoked},
};
use super::{
    members::{ballot::Voted, list::Members},
    replica::stamp::Stamp,
};
use crate::{
    base::{codec, ids::LogId},
    command::applier::Outcome,
    facts::eventual::{Author, Vector},
    storage::{Done, LogStore, Record},
};

/// One operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Operation {
    /// The author that accepted it.
    pub(crate) author: Author,
    /// The author's how-manieth it is, from 1 and without gaps.
    pub(crate) sequence: u64,
    /// When: a reading of the author's hybrid logical clock.
    pub(crate) stamp: Stamp,
    /// What it says: the bytes of a proposal.
    pub(crate) payload: Bytes,
}

impl Operation {
    /// What it takes in a message, with its answer.
    pub(crate) fn bytes_told(&self, answers: &Answers) -> usize {
        let answer =
            answers.get(&(self.author, self.sequence)).map_or(0, |given| given.answer.len());
        self.payload.len() + size_of::<Self>() + answer
    }
}

/// What became final, and with which members. It is durable before a reader sees a final state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Finality {
    /// Nothing will come any more with a stamp up to this one.
    pub(crate) upto: Stamp,
    /// The members that took part in that, and the ids of their disks as far as they are known.
    pub(crate) disks: BTreeMap<u64, u64>,
    /// Disks that took part before, and without which the others have gone on.
    pub(crate) retired: BTreeSet<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Entry {
    Start {
        incarnation: u64,
    },
    Ceiling(Stamp),
    Operation(Operation),
    /// This and what follows are in no logs of `7b4ae0e` or before.
    Finality(Finality),
    /// The first incarnation that wrote down what it answered.
    Remembers {
        since: u64,
    },
    /// What this node answered to the operations from `first` on: a digest for each.
    Told {
        first: u64,
        digests: Vec<u64>,
    },
    Revoked(Revoked),
    Members(Members),
    /// As `Told`, but with the release of the program that answered. This and what follows are in no logs of `3820a58` or before.
    Answered {
        release: u32,
        first: u64,
        answers: Vec<Answer>,
    },
    /// The release that computed what came before the members agreed on one.
    Began(u32),
    /// The number of the cluster.
    Cluster(u64),
    Voted(Voted),
    /// The members have gone on without this node, and hold this. Nothing, if it is a member after all.
    LeftOut {
        held: Vector,
    },
    /// Revoked answers have higher numbers from now on.
    NumbersFrom(u64),
    /// An operation of another node, with its answer. This and what follows are in no logs of `0d115aa` or before.
    Heard(Operation, Given),
    Untrue(Untrue),
    Estate(Estate),
    Hashed(Hashed),
    Lead(Lead),
}

/// The hash of the final state after so many operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hashed {
    pub(crate) count: u64,
    pub(crate) hash: u64,
    /// The fingerprint of the state's types.
    pub(crate) types: u64,
}

/// From a stamp on, stamps are so far ahead of the clocks. It dates the writes of a node that does not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lead {
    pub(crate) from: Stamp,
    pub(crate) ms: u64,
}

/// Things of which the last one counts. They outlive a purge.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Kept {
    pub(crate) finality: Finality,
    /// No stamp up to this one may be given again.
    pub(crate) ceiling: Stamp,
    /// If they were changed while the nodes ran.
    pub(super) members: Option<Members>,
    /// The release that computed what came before the members agreed on one, where that is known.
    pub(crate) began: Option<u32>,
    /// The number of the cluster, or 0.
    pub(crate) cluster: u64,
    pub(super) voted: Option<Voted>,
    /// What the members held when they had gone on without this node.
    pub(crate) left_out: Option<Vector>,
    /// The least number of the next revoked answer, if an older copy of a disk goes on.
    pub(crate) numbers_from: u64,
    pub(crate) hashed: Option<Hashed>,
    pub(crate) lead: Option<Lead>,
}

impl Kept {
    pub(super) fn take(&mut self, entry: &Entry) {
        match entry {
            Entry::Ceiling(ceiling) => self.ceiling = *ceiling,
            Entry::Finality(finality) => self.finality.clone_from(finality),
            Entry::Members(members) => self.members = Some(members.clone()),
            Entry::Began(release) => self.began = Some(*release),
            Entry::Cluster(number) => self.cluster = *number,
            Entry::Voted(voted) => self.voted = Some(voted.clone()),
            Entry::LeftOut { held } => {
                self.left_out = Some(held.clone()).filter(|held| !held.is_empty());
            }
            Entry::NumbersFrom(from) => self.numbers_from = *from,
            Entry::Hashed(hashed) => self.hashed = Some(*hashed),
            Entry::Lead(lead) => self.lead = Some(*lead),
            Entry::Start { .. }
            | Entry::Heard(..)
            | Entry::Untrue(_)
            | Entry::Estate(_)
            | Entry::Operation(_)
            | Entry::Remembers { .. }
            | Entry::Told { .. }
            | Entry::Answered { .. }
            | Entry::Revoked(_) => {}
        }
    }

    /// As entries, to be written again.
    fn entries(&self) -> Vec<Entry> {
        let Self {
            finality,
            ceiling,
            members,
            began,
            cluster,
            voted,
            left_out,
            numbers_from,
            hashed,
            lead,
        } = self.clone();
        let always = [Entry::Ceiling(ceiling), Entry::Finality(finality)].into_iter();
        always
            .chain(members.map(Entry::Members))
            .chain(began.map(Entry::Began))
            .chain((cluster != 0).then_some(Entry::Cluster(cluster)))
            .chain(voted.map(Entry::Voted))
            .chain(left_out.map(|held| Entry::LeftOut { held }))
            .chain((numbers_from != 0).then_some(Entry::NumbersFrom(numbers_from)))
            .chain(hashed.map(Entry::Hashed))
            .chain(lead.map(Entry::Lead))
            .collect()
    }
}

impl Entry {
    fn operation(&self) -> Option<&Operation> {
        match self {
            Entry::Operation(operation) | Entry::Heard(operation, _) => Some(operation),
            _ => None,
        }
    }
}

/// What was there.
#[derive(Clone, Debug, Default)]
pub(crate) struct Found {
    /// The new incarnation, and the one before it; 0 if there was none.
    pub(crate) incarnation: u64,
    pub(crate) before: u64,
    pub(crate) kept: Kept,
    /// In order of arrival.
    pub(crate) operations: Vec<Operation>,
    /// What this node and others answered,
    pub(crate) told: Answers,
    /// and what became of this node's answers that were revoked.
    pub(crate) revoked: BTreeMap<(Author, u64), Outcome>,
}

/// See the module. Calls that write are made by one writer at a time.
#[derive(Debug)]
pub(crate) struct OperationLog {
    store: Arc<dyn LogStore>,
    me: Author,
    /// That of the program.
    release: u32,
    held: Mutex<Held>,
}

/// What the log holds.
#[derive(Debug, Default)]
struct Held {
    /// Index of the next entry.
    next: u64,
    kept: Kept,
    revocations: Revocations,
    letters: Letters,
    /// Whether a build that hears the answers of others has written this log.
    hears: bool,
    /// Which incarnations have written down what they answered: from this one on.
    remembers: Option<u64>,
    /// The entries that are operations, and the last of each run of others.
    entries: VecDeque<(LogId, Option<(Author, u64)>)>,
    /// Index of the first entry.
    first: u64,
    /// What the operations take, of those that came since the last purge.
    bytes: u64,
}

impl Held {
    fn note(&mut self, id: LogId, entry: &Entry) {
        let operation = entry.operation();
        match operation {
            Some(operation) => self.bytes += operation.payload.len() as u64 + OPERATION_BYTES,
            None => drop(self.entries.pop_back_if(|(_, operation)| operation.is_none())),
        }
        self.entries.push_back((id, operation.map(|it| (it.author, it.sequence))));
    }
}

/// What an operation takes beside its proposal, with its answer.
const OPERATION_BYTES: u64 = 256;

/// How many entries are worth a purge.
const PURGED_MIN: usize = 256;

impl Found {
    /// Whether there was never anything on this disk.
    pub(crate) fn is_new(&self) -> bool {
        let Kept { began, cluster, .. } = self.kept;
        self.operations.is_empty() && self.kept == Kept { began, cluster, ..Kept::default() }
    }
}

impl OperationLog {
    /// Reads all that is there, and begins a new incarnation. `drawn` is a random number below 2^63, and `release` that of the
    /// program.
    ///
    /// # Errors
    /// Damage (`InvalidData`) or an IO error.
    pub(crate) fn open(
        store: Arc<dyn LogStore>,
        node: u64,
        drawn: u64,
        release: u32,
    ) -> io::Result<(Self, Found)> {
        let (mut held, found) = reading::read(&*store, node, drawn)?;
        let incarnation = found.incarnation;
        held.kept = found.kept.clone();
        let me = Author { node, incarnation };
        let since = *held.remembers.get_or_insert(incarnation);
        let log = Self { store, me, release, held: Mutex::new(held) };
        // What is sent is synced before, and this with it.
        log.push(&[Entry::Start { incarnation }, Entry::Remembers { since }], Box::new(drop));
        Ok((log, found))
    }

    /// Appends operations in the order in which they arrived. Without any it is a barrier. `told` has the answers, if this node
    /// accepted them.
    pub(crate) fn append(&self, operations: Vec<Operation>, told: Vec<Answer>, done: Done) {
        let first = operations.first().map_or(0, |first| first.sequence);
        let mut entries: Vec<Entry> = operations.into_iter().map(Entry::Operation).collect();
        if !told.is_empty() {
            entries.push(Entry::Answered { release: self.release, first, answers: told });
        }
        self.push(&entries, done);
    }

    /// Appends operations that another member has sent, with the answers that came beside them.
    pub(crate) fn append_heard(&self, heard: Vec<(Operation, Option<Given>)>, done: Done) {
        let entries = heard.into_iter().map(|(operation, given)| match given {
            Some(given) => Entry::Heard(operation, given),
            None => Entry::Operation(operation),
        });
        self.push(&entries.collect::<Vec<_>>(), done);
    }

    /// Reads all that is in the log now. It blocks.
    pub(crate) fn read(&self) -> io::Result<Found> {
        reading::read(&*self.store, self.me.node, 0).map(|(_, found)| found)
    }

    /// What the operations take that came since the last purge.
    pub(crate) fn bytes(&self) -> u64 {
        self.held().bytes
    }

    /// The last hash of the final state that was written down.
    pub(crate) fn hashed(&self) -> Option<Hashed> {
        self.held().kept.hashed
    }

    /// Writes the lead down, if it has grown.
    pub(crate) fn keep_lead(&self, lead: Lead) {
        if lead.ms > 0 && self.held().kept.lead.is_none_or(|kept| kept.ms < lead.ms) {
            self.keep(Entry::Lead(lead), Box::new(drop));
        }
    }

    /// Saves a higher ceiling.
    pub(crate) fn save_ceiling(&self, ceiling: Stamp, done: Done) {
        self.keep(Entry::Ceiling(ceiling), done);
    }

    /// Saves something of which the last one counts.
    pub(super) fn keep(&self, entry: Entry, done: Done) {
        self.held().kept.take(&entry);
        self.push(&[entry], done);
    }

    /// The number of the cluster, or 0.
    pub(crate) fn cluster(&self) -> u64 {
        self.held().kept.cluster
    }

    /// The release that computed what came before the members agreed on one, where that is known.
    pub(crate) fn began(&self) -> Option<u32> {
        self.held().kept.began
    }

    /// What the members held when they had gone on without this node.
    pub(crate) fn left_out(&self) -> Option<Vector> {
        self.held().kept.left_out.clone()
    }

    /// How this node has voted for the next list of members.
    pub(super) fn voted(&self) -> Voted {
        self.held().kept.voted.clone().unwrap_or_default()
    }

    /// Others have heard of later answers of this node than this disk has. So their numbers are not given again.
    pub(crate) fn is_older_copy(&self, drawn: u64) {
        let from = self.held().revocations.skip(drawn);
        self.keep(Entry::NumbersFrom(from), Box::new(drop));
    }

    /// Operations of this node came from outside, so there were answers that are not written down here.
    pub(crate) fn lacks_answers(&self) {
        let since = self.me.incarnation;
        if self.held().remembers.replace(since) != Some(since) {
            self.push(&[Entry::Remembers { since }], Box::new(drop));
        }
    }

    /// Whether it is in this log, or was, what was answered under this name.
    pub(crate) fn remembers(&self, author: Author) -> bool {
        author.node == self.me.node
            && self.held().remembers <= Some(author.incarnation)
            && author.incarnation <= self.me.incarnation
    }

    fn push(&self, entries: &[Entry], done: Done) {
        let mut held = self.held();
        let mut records = Vec::with_capacity(entries.len());
        for entry in entries {
            let id = LogId { term: self.me.incarnation, index: held.next };
            held.next += 1;
            held.note(id, entry);
            records.push(Record { id, payload: codec::encode_tagged(entry).into() });
        }
        drop(held);
        self.store.append(records, done);
    }

    /// Removes the operations at the front that are in this vector, once they are many: a durable
    /// snapshot holds them, and no peer will ask for them. What stands between them goes, too.
    pub(crate) fn purge(&self, forgotten: &Vector) {
        let mut held = self.held();
        let gone = |operation: &Option<(Author, u64)>| {
            operation.is_none_or(|(author, sequence)| {
                forgotten.get(&author).is_some_and(|upto| sequence <= *upto)
            })
        };
        let count = held.entries.iter().take_while(|(_, operation)| gone(operation)).count();
        let Some(&(upto, _)) = count.checked_sub(1).and_then(|last| held.entries.get(last)) else {
            return;
        };
        // What stays is written again.
        let stay = held.revocations.len() + held.letters.all().len();
        let entries = usize::try_from(upto.index + 1 - held.first).unwrap_or(usize::MAX);
        let operations = held.entries.range(..count).filter(|(_, it)| it.is_some()).count();
        if entries < PURGED_MIN || (entries < 4 * stay && 2 * operations < stay) {
            return;
        }
        held.entries.drain(..count);
        (held.first, held.bytes) = (upto.index + 1, 0);
        give_back(&mut held.entries);
        let incarnation = self.me.incarnation;
        let since = held.remembers.unwrap_or(incarnation);
        let revoked = held.revocations.all().cloned().map(Entry::Revoked);
        let revoked = revoked.chain(held.letters.all().cloned().map(Entry::Untrue));
        let estate = Entry::Estate(held.letters.estate.clone());
        let last = [Entry::Start { incarnation }, Entry::Remembers { since }, estate];
        // These may be among what is removed.
        let kept: Vec<Entry> = last.into_iter().chain(held.kept.entries()).chain(revoked).collect();
        drop(held);
        self.push(&kept, Box::new(drop));
        self.store.purge(upto, Box::new(drop));
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Gives memory back. While a member is away, many operations wait for it.
pub(super) fn give_back<T>(waiting: &mut VecDeque<T>) {
    if waiting.capacity() > 8 * (waiting.len() + PURGED_MIN) {
        waiting.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MemoryLog;

    fn operation(sequence: u64) -> Operation {
        let author = Author { node: 1, incarnation: 7 };
        Operation { author, sequence, stamp: Stamp(sequence), payload: Bytes::from_static(b"x") }
    }

    fn open(store: &MemoryLog) -> (OperationLog, Found) {
        OperationLog::open(Arc::new(store.clone()), 1, 7, 0).unwrap()
    }

    /// Origin amnesia: a node that forgot operations it had not synced, and names new ones like them,
    /// has diverged for ever.
    #[test]
    fn each_start_is_a_new_incarnation_also_after_a_crash() {
        let store = MemoryLog::new();
        let (log, found) = open(&store);
        assert_eq!(found.incarnation, 7);
        let answer = Answer::of(&Outcome::Expired);
        log.append(vec![operation(1)], vec![answer.clone()], Box::new(drop));
        log.save_ceiling(Stamp(50), Box::new(drop));
        store.hold();
        log.append(vec![operation(2)], Vec::new(), Box::new(drop));
        let (_, found) = open(&store.crash());
        assert_eq!((found.incarnation > 7, found.kept.ceiling), (true, Stamp(50)));
        let given = Given { answer, release: Some(0) };
        assert_eq!(found.told, [((operation(1).author, 1), given)].into());
        assert_eq!(found.operations, [operation(1)]);
    }

    /// An operator restored an older copy of the directory. The node went on under a name that it had used before, and 50
    /// acknowledged writes vanished, for the others had writes of these names.
    #[test]
    fn an_older_copy_of_a_disk_goes_on_under_another_name() {
        let store = MemoryLog::new();
        drop(open(&store));
        let mut older = store.crash();
        let mut names = std::collections::BTreeSet::new();
        for drawn in 0..100 {
            older = older.crash();
            let copy = older.crash();
            let (_, found) = OperationLog::open(Arc::new(copy), 1, drawn * 7_919, 0).unwrap();
            assert!(names.insert(found.incarnation), "{}", found.incarnation);
        }
    }

    #[test]
    fn what_is_purged_takes_neither_incarnation_nor_ceiling_with_it() {
        let store = MemoryLog::new();
        let (log, _) = open(&store);
        log.save_ceiling(Stamp(50), Box::new(drop));
        let finality = Finality { upto: Stamp(40), disks: [(1, 11)].into(), retired: [12].into() };
        let revoked = Revoked {
            number: 0,
            author: operation(1).author,
            sequence: 1,
            stamp: Stamp(1),
            command: Bytes::new(),
            outcome: Outcome::Expired,
        };
        let untrue = vec![Untrue { revoked, name: Bytes::new(), is_repeat: false }];
        let verdicts = letters::Verdicts { untrue, unknown: Vector::new() };
        log.save_finality(finality.clone(), verdicts, Box::new(drop));
        log.keep(Entry::Began(3), Box::new(drop));
        log.keep(Entry::Cluster(9), Box::new(drop));
        log.append((1..=305).map(operation).collect(), Vec::new(), Box::new(drop));
        log.purge(&Vector::from([(operation(1).author, 303)]));
        let (log, found) = open(&store.crash());
        let kept =
            Kept { ceiling: Stamp(50), finality, began: Some(3), cluster: 9, ..Kept::default() };
        assert_eq!((found.incarnation > 7, found.kept), (true, kept));
        let author = operation(1).author;
        assert!(log.answers(|own, all| own.of(author, 1).and(all.of(author, 1)).is_some()));
        assert_eq!(found.operations, [operation(304), operation(305)]);
    }
}
