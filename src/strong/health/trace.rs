//! Where a request has been: what this member remembers, and the question to all others.
//!
//! Invariant: the question is answered within some seconds, whichever members are down.
//!
//! Does not: put the steps together; [`Trace`] does.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::{join, join_all};
use openraft::EntryPayload;

use super::{
    flight::{self, Span},
    report::REPORT_WAIT,
};
use crate::{
    base::{
        ids::{LogId, RequestId},
        runtime::Runtime,
    },
    command::proposal::{Origin, Proposal},
    facts::trace::{Sighting, Step, Timed, Trace},
    storage::LogStore,
    strong::{Strong, raft::types::to_entry},
    transport::{
        Peer,
        rpc::{Question, read_named},
    },
};

impl<R: Runtime> Strong<R> {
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
}

/// How long a member searches its log.
const SEARCH_WAIT: Duration = Duration::from_millis(2_500);

/// Entries of the log that are searched at once for a request.
const SEARCHED: u64 = 16;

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
