//! A member's answers to two questions: what is wrong, and where a request has been.
//!
//! Owns the member's own [`Report`] and [`Sighting`], and the questions to all others.
//!
//! Invariants
//! - Every question is answered within some seconds, no matter which members are down.
//! - Members of an older release are asked for what they know.
//!
//! Does not: judge; `why` and `trace` do.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError, Weak},
    time::Duration,
};

use futures_util::future::{join, join_all};
use openraft::{
    EntryPayload,
    async_runtime::{Instant, watch::WatchReceiver},
};
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;

use super::flight::{self, Span};
use crate::{
    codec,
    command::proposal::{Origin, Proposal, RequestId},
    error::Error,
    facts::{Explained, Fact},
    payload::{self, Encoding},
    runtime::Runtime,
    serve::{
        rpc::{self, Question},
        versioned,
    },
    status::Status,
    storage::{LogId, LogStore},
    strong::{
        Leader, Strong,
        leader::{
            clock::date_ms,
            heartbeat::{patience, round_trip_max},
        },
        raft::{network::peer, types::to_entry},
    },
    trace::{Sighting, Step, Timed, Trace},
    transport::{Kind, Lane, Message, Peer, Transport, Unanswered},
    why::{CHANGE_MS, Cause, Recovery, Report, Silent, Trouble, Why},
};

/// How long a member may take to say that it is there. It is asked twice.
const HERE_WAIT: Duration = Duration::from_millis(700);

/// How long a member may take for its report: it asks the others whether they are there.
const REPORT_WAIT: Duration = Duration::from_secs(3);

/// How long a member searches its log.
const SEARCH_WAIT: Duration = Duration::from_millis(2_500);

/// Entries of the log that are searched at once for a request.
const SEARCHED: u64 = 16;

/// An answer that is this old is given again: reports make all members talk to each other.
const FRESH: Duration = Duration::from_millis(500);

/// How long a member waits for a message of a leader that it cannot call.
const LEADER_WAIT: Duration = Duration::from_secs(1);

/// What was answered last, and who may ask now.
#[derive(Debug)]
pub(in crate::strong) struct Asked<R: Runtime> {
    report: Mutex<Option<(R::Instant, Report)>>,
    why: Mutex<Option<(R::Instant, Why)>>,
    search: Arc<Mutex<()>>,
    /// What the warning of a missing majority offers.
    recovery: std::sync::Mutex<Option<Recovery>>,
}

impl<R: Runtime> Default for Asked<R> {
    fn default() -> Self {
        Self {
            report: Mutex::default(),
            why: Mutex::default(),
            search: Arc::default(),
            recovery: std::sync::Mutex::default(),
        }
    }
}

impl<R: Runtime> Asked<R> {
    pub(super) fn offer(&self, recovery: Option<Recovery>) {
        *self.recovery.lock().unwrap_or_else(PoisonError::into_inner) = recovery;
    }

    fn offered(&self) -> Option<Recovery> {
        self.recovery.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl<R: Runtime> Strong<R> {
    /// For how long a change of the members has been half done, in milliseconds. An addition is, while a member that could vote may
    /// not.
    pub(super) fn changing(&self) -> Option<u64> {
        self.vitals.changing(self.is_changing() || !self.await_votes().is_empty())
    }

    /// What this member knows of itself, and whether it reaches the others.
    pub(crate) async fn report(&self) -> Report {
        let mut last = self.asked.report.lock().await;
        if let Some((at, report)) = last.as_ref()
            && R::Instant::now() - *at < FRESH
        {
            return Report { date_ms: date_ms::<R>(), ..report.clone() };
        }
        let report = self.look_at_itself().await;
        *last = Some((R::Instant::now(), report.clone()));
        report
    }

    async fn look_at_itself(&self) -> Report {
        let ways = self.members().into_iter().map(async |(node, peer)| {
            let mut way = self.asks_whether_here(&peer).await;
            // One may be lost, or slow because a connection had to be made.
            if way.as_ref().map_or(true, |us| *us > micros(round_trip_max(&self.config) / 2)) {
                let again = self.asks_whether_here(&peer).await;
                way = match (way, again) {
                    (Ok(first), Ok(second)) => Ok(first.min(second)),
                    (_, again) => again,
                };
            }
            (node, way)
        });
        let is_misplaced = async { self.living_leader().is_none() && self.is_misplaced().await };
        let (ways, is_misplaced) = join(join_all(ways), is_misplaced).await;
        let ways: BTreeMap<_, _> = ways.into_iter().collect();
        let follows = self.hears_uncalled_leader(&ways).await;
        let leads = matches!(self.leader(), Leader::Here);
        let members = self.membership();
        let needed = |node| leads && members.get_node(&node).is_some();
        let own = self.transport.warnings_explained().into_iter();
        let own = own.map(|warning| (Cause::of_warning(warning.fact), warning.text));
        let troubles = self.warnings.troubles().into_iter().chain(own);
        let is_unled = self.warnings.sentence(crate::warnings::Cause::NoLeader).is_some();
        let status = self.status();
        let report = Report {
            date_ms: date_ms::<R>(),
            up_ms: self.vitals.now_us() / 1_000,
            peers: self.belonging.peers.clone(),
            moved_to: self.moved_to().cloned(),
            follows,
            is_misplaced,
            recovery: self.asked.offered().filter(|_| is_unled),
            fault_fact: status.fault.as_ref().map(|_| self.fault_fact()),
            heard: self.vitals.heard_lately(),
            seconds: self.vitals.past(),
            log_waits_us: self.vitals.log_waits_us(),
            snapshots: self.vitals.not_arrived(needed),
            changing_ms: self.changing(),
            disk_free_bytes: self.vitals.room(),
            in_flight: self.admission.under_way() as u64,
            in_flight_max: self.config.in_flight_max as u64,
            round_trip_max_us: micros(round_trip_max(&self.config)),
            troubles: troubles.map(|(cause, text)| Trouble { cause, text }).collect(),
            ..Report::of(status)
        };
        report.with(ways, self.vitals.ended())
    }

    /// The leader, if this node has failed to call it, and has heard from it since. A leader that has just died sends nothing more.
    async fn hears_uncalled_leader(
        &self,
        ways: &BTreeMap<u64, Result<u64, Explained>>,
    ) -> Option<u64> {
        let uncalled =
            || self.living_leader().filter(|leader| ways.get(leader).is_some_and(Result::is_err));
        let before = self.vitals.catching_up.messages();
        let wait = self.config.election_timeout.start.min(LEADER_WAIT);
        uncalled()?;
        R::sleep(wait).await;
        uncalled().filter(|_| self.vitals.catching_up.messages() > before)
    }

    /// The other members; before the cluster has formed, the peers.
    fn members(&self) -> Vec<(u64, Peer)> {
        let membership = self.membership();
        let all: Vec<_> = match membership.get_joint_config().is_empty() {
            true => {
                let peers = self.belonging.peers.iter();
                let peers = peers.map(|(node, addr)| {
                    (*node, Peer { addr: addr.clone(), node: Some(*node), disk: None })
                });
                peers.collect()
            }
            false => membership.nodes().map(|(node, m)| (*node, peer(*node, m))).collect(),
        };
        all.into_iter().filter(|(node, _)| *node != self.identity.node).collect()
    }

    /// The round trip to a member in microseconds.
    async fn asks_whether_here(&self, to: &Peer) -> Result<u64, Explained> {
        let began = R::Instant::now();
        // Any reply shows that the member is there, even if its release does not know the question.
        let question = Question::Here(self.identity.node);
        self.question(to, &question, HERE_WAIT).await?;
        Ok(micros(R::Instant::now() - began))
    }

    async fn question(
        &self,
        to: &Peer,
        question: &Question,
        wait: Duration,
    ) -> Result<Message, Explained> {
        let body = codec::encode(question).into();
        let request = Message { kind: Kind::Status, request: versioned::ASK, body };
        let call = self.transport.call_explained(0, to, Lane::Client, request, wait);
        call.await.map_err(Unanswered::reason)
    }

    /// Asks all members what is wrong. Callers that come meanwhile get the same answer.
    pub(crate) async fn why(&self) -> Why {
        let mut last = self.asked.why.lock().await;
        if let Some((at, why)) = last.as_ref()
            && R::Instant::now() - *at < FRESH
        {
            return why.clone();
        }
        let why = self.ask_all().await;
        *last = Some((R::Instant::now(), why.clone()));
        why
    }

    async fn ask_all(&self) -> Why {
        let others = self.members().into_iter().map(async |(node, peer)| {
            let asked = R::wall();
            let report = self.report_of(&peer).await;
            let answered = R::wall();
            (
                node,
                peer,
                report.map(|report| Report {
                    ahead_ms: ahead(report.date_ms, asked, answered),
                    ..report
                }),
            )
        });
        let (own, others) = join(self.report(), join_all(others)).await;
        let (mut reports, mut silent) = (vec![own], BTreeMap::new());
        for (node, peer, report) in others {
            match report {
                Ok(report) => reports.push(report),
                Err(reason) => {
                    silent.insert(node, Silent::at(peer.addr, reason));
                }
            }
        }
        Why::of(self.identity.node, reports, silent)
    }

    async fn report_of(&self, to: &Peer) -> Result<Report, Explained> {
        let said = self.question(to, &Question::Report, REPORT_WAIT).await?;
        let report = match read_named::<Report>(&said) {
            Err(Error::Refused(_)) => {
                // An older release knows its status only.
                let status = self.question(to, &Question::Status, HERE_WAIT).await?;
                versioned::read_reply::<Status>(&status).map(Report::of)
            }
            report => report,
        };
        report.map_err(|error| Fact::Refused.because(error.to_string()))
    }

    /// What this member remembers of a request, or of the entry that it became.
    pub(crate) async fn sighting(
        &self,
        request: RequestId,
        entry: Option<LogId>,
    ) -> Option<Sighting> {
        // One search at a time: each reads much of the log.
        let found = async {
            let alone = self.asked.search.clone().lock_owned().await;
            let wanted = Arc::new(());
            let (log, watched) = (self.log.clone(), Arc::downgrade(&wanted));
            let searched = R::blocking(move || {
                let found = search::<R>(&log, request, entry, &watched);
                drop(alone);
                found
            });
            let found = searched.await.ok()?;
            drop(wanted);
            found
        };
        let found = R::timeout(SEARCH_WAIT, found).await.ok().flatten();
        let (entry, commands) = found.or(entry.map(|entry| (entry, 0)))?;
        let steps = self.vitals.flight.of(entry.index);
        let steps = steps.into_iter().map(|Span { step, from_us, to_us, .. }| {
            let step = match step {
                flight::Step::Waited => Step::Waited,
                flight::Step::Proposed => Step::Proposed,
                flight::Step::Logged => Step::Disk,
                flight::Step::Sent(node) => Step::Sent(node),
                flight::Step::Applied => Step::Applied,
            };
            Timed { step, from_us, to_us }
        });
        let majority = self.membership().voter_ids().count() as u64 / 2 + 1;
        let (node, steps) = (self.identity.node, steps.collect());
        Some(Sighting { node, entry, commands, majority, steps })
    }

    /// Asks all members where a request has been.
    pub(crate) async fn trace(&self, request: RequestId) -> Trace {
        let ask = async |peer: Peer, entry| {
            let asked = self.question(&peer, &Question::Trace(request, entry), REPORT_WAIT).await;
            let seen: Option<Sighting> = read_named(&asked.ok()?).ok()?;
            Some((peer, seen))
        };
        let others = self.members().into_iter().map(|(_, peer)| ask(peer, None));
        let (own, others) = join(self.sighting(request, None), join_all(others)).await;
        let (mut seen, mut rest) = (Vec::from_iter(own), Vec::new());
        for (peer, sighting) in others.into_iter().flatten() {
            match sighting {
                Some(sighting) => seen.push(sighting),
                None => rest.push(peer),
            }
        }
        // One that has purged it from its log may still remember the entry.
        if let Some(entry) = seen.iter().map(|sighting| sighting.entry).max() {
            let again = join_all(rest.into_iter().map(|peer| ask(peer, Some(entry)))).await;
            seen.extend(again.into_iter().flatten().filter_map(|(_, sighting)| sighting));
            if seen.iter().all(|sighting| sighting.node != self.identity.node) {
                seen.extend(self.sighting(request, Some(entry)).await);
            }
        }
        Trace::of(request, seen)
    }

    /// Answers a question about this node.
    pub(in crate::strong) async fn say(
        self: &Arc<Self>,
        id: u128,
        question: Question,
        deadline: R::Instant,
    ) -> Message {
        match question {
            Question::Status | Question::EventualStatus => versioned::reply(id, &Ok(self.status())),
            Question::Here(from) => {
                if self.members().iter().any(|(node, _)| *node == from) {
                    self.vitals.hears(from);
                }
                rpc::reply(id, &Ok(()))
            }
            Question::Report => named(id, &self.report().await),
            Question::Why => named(id, &self.why().await),
            Question::Trace(request, entry) => named(id, &self.sighting(request, entry).await),
            Question::TraceAll(request) => named(id, &self.trace(request).await),
            Question::Watch { query, seen } => {
                rpc::reply(id, &self.watch_for_client(id, query, seen, deadline).await)
            }
            Question::ReadWithin { query, age } => {
                let read = self.read_recent_for_client(id, age, &query, deadline).await;
                rpc::reply(id, &read.map_err(rpc::not_me))
            }
            Question::Changes { from } => {
                rpc::reply(id, &self.changes_for_client(id, from, deadline).await)
            }
            Question::Outline => rpc::reply(id, &self.outline().await),
        }
    }

    /// On the leader: warns of members that have been silent for long, before the cluster needs them, and of members without a vote.
    pub(super) fn warn_of_silent(&self, leads_for: Duration) {
        let long = 4 * patience(&self.config);
        let silent: Vec<(u64, Option<Duration>)> = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let Some(heard) = metrics.heartbeat.as_ref() else { return };
            let now = R::Instant::now();
            let age = |at: &R::Instant| now.saturating_duration_since(*at);
            let all = heard.iter().filter(|(node, _)| **node != self.identity.node);
            all.map(|(node, at)| (*node, at.as_ref().map(|at| age(at)))).collect()
        };
        let is_late = self.changing().is_some_and(|ms| ms >= CHANGE_MS);
        let voteless = if is_late { self.await_votes() } else { Vec::new() };
        for (node, age) in silent {
            // One that has not answered this leader yet may have answered the last one.
            let age = age.unwrap_or(leads_for);
            match self.membership().get_node(&node) {
                Some(member) if age > long => {
                    let text = format!(
                        "node {node} at {} has not answered for {} s",
                        member.addr,
                        age.as_secs()
                    );
                    self.warnings.raise(crate::warnings::Cause::Silent(node), text);
                }
                // Also something that keeps one member from counting, and that only the leader knows.
                Some(member) if voteless.contains(&node) => {
                    let text = format!(
                        "node {node} at {} has no vote, because the order to add it broke off; give that order again",
                        member.addr
                    );
                    self.warnings.raise(crate::warnings::Cause::Silent(node), text);
                }
                _ => self.warnings.clear(crate::warnings::Cause::Silent(node)),
            }
        }
    }
}

/// Finds the entry with a request, and counts its commands. The newest entries are searched first. The search ends when the caller
/// stops waiting, which drops `wanted`.
fn search<R: Runtime>(
    log: &Weak<dyn LogStore>,
    request: RequestId,
    entry: Option<LogId>,
    wanted: &Weak<()>,
) -> Option<(LogId, u64)> {
    let state = log.upgrade()?.state();
    let first = state.purged.map_or(0, |purged| purged.index + 1);
    let mut end = state.last?.index + 1;
    if let Some(entry) = entry {
        let known = log.upgrade()?.read(entry.index..entry.index + 1, u64::MAX).ok()?.pop()?;
        let count = commands::<R>(known, None)?;
        return Some((entry, count));
    }
    while end > first && wanted.strong_count() > 0 {
        let start = end.saturating_sub(SEARCHED).max(first);
        // Held only for a moment, so that a node that ends meanwhile lets go of its disk.
        let records = log.upgrade()?.read(start..end, u64::MAX).ok()?;
        let found = records.into_iter().rev().find_map(|record| {
            let id = record.id;
            commands::<R>(record, Some(request)).map(|count| (id, count))
        });
        if found.is_some() {
            return found;
        }
        end = start;
    }
    None
}

/// How many commands a record has, if this request is among them. The opening of a session is none, although it has the name of
/// the command that needed the session.
fn commands<R: Runtime>(record: crate::storage::Record, wanted: Option<RequestId>) -> Option<u64> {
    let EntryPayload::Normal(batch) = to_entry::<R>(record).ok()?.payload else { return None };
    let is_command = |proposal: &Proposal| !matches!(proposal.origin(), Origin::Open { .. });
    let commands = || batch.proposals().filter(is_command);
    let has = |wanted| commands().any(|proposal| proposal.request() == wanted);
    wanted.is_none_or(has).then(|| commands().count() as u64)
}

/// By how much a date is surely ahead of this node's own, in milliseconds. It was read between these two times.
fn ahead(date_ms: u64, asked: Duration, answered: Duration) -> i64 {
    let ms = |at: Duration| i64::try_from(at.as_millis()).unwrap_or(i64::MAX);
    let date = i64::try_from(date_ms).unwrap_or(i64::MAX);
    match date {
        0 => 0,
        date if date > ms(answered) => date - ms(answered),
        date if date < ms(asked) => date - ms(asked),
        _ => 0,
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// A reply whose fields have names, so that releases with more of them or fewer read it.
pub(crate) fn named<T: serde::Serialize + DeserializeOwned>(id: u128, value: &T) -> Message {
    let bytes = payload::write(value, Encoding::MessagePack);
    rpc::reply(id, &bytes.map_err(|unfit| Error::Unavailable(unfit.to_string())))
}

/// What such a reply says.
pub(crate) fn read_named<T: DeserializeOwned>(reply: &Message) -> Result<T, Error> {
    let bytes: bytes::Bytes = rpc::read_reply(reply)?;
    payload::read(&bytes).map_err(|e| Error::Unavailable(format!("unreadable: {e}")))
}
