//! Traces a request through the cluster.
//!
//! Each member finds the request's entry in its log, and looks up the entry's timings in its flight
//! recorder. [`Trace`] merges the results. A trace completes within a few seconds, whichever
//! members are down.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::{join, join_all};
use openraft::EntryPayload;

use super::{HealthMonitor, report::REPORT_TIMEOUT};
use crate::{
    command::proposal::{Proposal, ProposalKind},
    runtime::Runtime,
    status::trace::{NodeTrace, Step, TimedStep, Trace},
    storage::LogStore,
    strong::{
        raft::types::to_entry,
        stats::flight_recorder::{self, EntrySpan},
    },
    transport::{Peer, rpc},
    types::ids::{LogId, RequestId},
};

impl<R: Runtime> HealthMonitor<R> {
    /// Returns this node's timings for a request. If `entry` is given, the log search is skipped.
    pub(crate) async fn local_trace(
        &self,
        request_id: RequestId,
        entry: Option<LogId>,
    ) -> Option<NodeTrace> {
        let search = async {
            // Run one search at a time, because each may read much of the log.
            let guard = self.report_cache.search_lock.clone().lock_owned().await;
            // Dropping this token, as happens on a timeout, cancels the blocking search.
            let alive = Arc::new(());
            let log = self.ctx.log.clone();
            let weak_alive = Arc::downgrade(&alive);
            let searched = R::blocking(move || {
                let found = search_log::<R>(&log, request_id, entry, &weak_alive);
                drop(guard);
                found
            });
            let found = searched.await.ok()?;
            drop(alive);
            found
        };

        let found = R::timeout(SEARCH_TIMEOUT, search).await.ok().flatten();
        // If the entry was purged, its number of commands is unknown and reported as 0.
        let (entry, commands) = found.or(entry.map(|entry| (entry, 0)))?;

        let steps = self.ctx.stats.flight_recorder.spans_for(entry.index);
        let steps = steps.into_iter().map(
            |EntrySpan { step, start_us: from_us, end_us: to_us, .. }| {
                let step = match step {
                    flight_recorder::EntryStep::Queued => Step::Waited,
                    flight_recorder::EntryStep::Proposed => Step::Proposed,
                    flight_recorder::EntryStep::Logged => Step::Disk,
                    flight_recorder::EntryStep::Replicated(node) => Step::Sent(node),
                    flight_recorder::EntryStep::Applied => Step::Applied,
                };
                TimedStep { step, from_us, to_us }
            },
        );

        let majority = self.ctx.membership().voter_ids().count() as u64 / 2 + 1;
        let node = self.ctx.identity.node;
        let steps = steps.collect();
        Some(NodeTrace { node, entry, commands, majority, steps })
    }

    /// Collects the timings of a request from all members.
    pub(crate) async fn trace(&self, request_id: RequestId) -> Trace {
        let fetch = async |peer: Peer, entry| {
            let request = rpc::Trace { request_id, entry };
            let found = self.call_peer(&peer, request, REPORT_TIMEOUT).await.ok()?.ok()?;
            Some((peer, found))
        };

        let remote = self.peers().into_iter().map(|(_, peer)| fetch(peer, None));
        let (local, remote) = join(self.local_trace(request_id, None), join_all(remote)).await;
        let mut found = Vec::from_iter(local);
        let mut not_found = Vec::new();
        for (peer, node_trace) in remote.into_iter().flatten() {
            match node_trace {
                Some(node_trace) => found.push(node_trace),
                None => not_found.push(peer),
            }
        }

        // A member that has purged the entry cannot find the request, but may still have the
        // entry's timings, so ask it again by log ID. If the request is in several entries, use
        // the latest.
        if let Some(entry) = found.iter().map(|node_trace| node_trace.entry).max() {
            let retried =
                join_all(not_found.into_iter().map(|peer| fetch(peer, Some(entry)))).await;
            found.extend(retried.into_iter().flatten().filter_map(|(_, node_trace)| node_trace));
            if found.iter().all(|node_trace| node_trace.node != self.ctx.identity.node) {
                found.extend(self.local_trace(request_id, Some(entry)).await);
            }
        }

        Trace::assemble(request_id, found)
    }
}

/// The time limit for a log search.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(2_500);

/// The number of entries to read at a time during a search.
const SEARCH_BATCH_ENTRIES: u64 = 16;

/// Searches the log backwards for a request, and returns its entry with the number of commands in
/// it. If `entry` is given, reads only that entry. The search ends early once the caller drops the
/// token behind `caller_alive`.
fn search_log<R: Runtime>(
    log: &Weak<dyn LogStore>,
    request_id: RequestId,
    entry: Option<LogId>,
    caller_alive: &Weak<()>,
) -> Option<(LogId, u64)> {
    let state = log.upgrade()?.state();
    let first_index = state.purged.map_or(0, |purged| purged.index + 1);
    let mut end_index = state.last?.index + 1;
    if let Some(entry) = entry {
        let known = log.upgrade()?.read(entry.index..entry.index + 1, u64::MAX).ok()?.pop()?;
        let count = count_commands::<R>(known, None)?;
        return Some((entry, count));
    }

    while end_index > first_index && caller_alive.strong_count() > 0 {
        let start_index = end_index.saturating_sub(SEARCH_BATCH_ENTRIES).max(first_index);
        // Hold the log only briefly, so that a search does not keep a stopped node's files open.
        let records = log.upgrade()?.read(start_index..end_index, u64::MAX).ok()?;
        let found = records.into_iter().rev().find_map(|record| {
            let id = record.id;
            count_commands::<R>(record, Some(request_id)).map(|count| (id, count))
        });
        if found.is_some() {
            return found;
        }
        end_index = start_index;
    }
    None
}

/// Counts the commands in a record, or returns `None` if `required_request_id` is not among them.
/// Opening a session does not count, although it has the request ID of the command that needed the
/// session.
fn count_commands<R: Runtime>(
    record: crate::storage::Record,
    required_request_id: Option<RequestId>,
) -> Option<u64> {
    let EntryPayload::Normal(batch) = to_entry::<R>(record).ok()?.payload else { return None };
    let is_command = |proposal: &Proposal| {
        !matches!(proposal.kind(), ProposalKind::OpenSession { .. } | ProposalKind::SetVersion(_))
    };
    let commands = || batch.proposals().filter(is_command);
    required_request_id
        .is_none_or(|required_request_id| {
            commands().any(|proposal| proposal.request_id() == required_request_id)
        })
        .then(|| commands().count() as u64)
}
