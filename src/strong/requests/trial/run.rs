//! Runs one trial on another thread, and limits how long the leader waits for it.
//!
//! A leader that alone is slow or blocked hands over only once the followers get ahead, and they
//! need an entry for that. So a trial has two limits, each of `Config::request_timeout`:
//!
//! - If one command outlasts it, the whole entry is logged without a verdict.
//! - If the entry outlasts it, the submissions that have passed are logged, and the rest are
//!   rejected. The first submission is always tried to its end.

use std::{pin::pin, sync::Arc, time::Duration};

use super::state_copy::{StateCopy, Verdict};
use crate::{
    command::batch::{ProposalBatch, offset_in_entry},
    runtime::{Instant, Runtime},
    strong::{
        context::NodeContext,
        shared::{proposal_queue::InflightBatch, stats::apply_progress::RunningCall},
    },
    types::time::Time,
};

/// How often to look at which command is running.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

pub(super) async fn run<R: Runtime>(
    ctx: &NodeContext<R>,
    copy: StateCopy<R>,
    entry: &mut InflightBatch,
    time: Option<Time>,
) -> Verdict<R> {
    let call = Arc::new(RunningCall::default());
    let mut trial = pin!(apply(ctx, copy, entry.encode(time), call.clone()));

    let timeout = ctx.config.request_timeout;
    let started = R::Instant::now();
    let mut running_position = None;
    let mut running_since = started;
    let verdict = loop {
        if let Ok(verdict) = R::timeout(PROGRESS_INTERVAL, &mut trial).await {
            break verdict;
        }

        let now = R::Instant::now();
        match call.position() {
            Some(position) if Some(position) != running_position => {
                running_position = Some(position);
                running_since = now;
                if now - started >= timeout && entry.try_reject_from(offset_in_entry(position)) {
                    break Verdict::Inconclusive;
                }
            }
            _ if now - running_since >= timeout => break Verdict::Inconclusive,
            _ => {}
        }
    };

    // A shorter trial may have spent most of its time waiting for a thread.
    let elapsed = R::Instant::now() - started;
    if elapsed >= PROGRESS_INTERVAL {
        ctx.stats.apply_window.record_trial(entry.commands().count(), elapsed);
    }
    verdict
}

#[cfg_attr(
    not(any(test, feature = "plant")),
    expect(unused_variables, reason = "only a simulated cost depends on the node")
)]
async fn apply<R: Runtime>(
    ctx: &NodeContext<R>,
    copy: StateCopy<R>,
    batch: ProposalBatch,
    call: Arc<RunningCall>,
) -> Verdict<R> {
    #[cfg(any(test, feature = "plant"))]
    {
        use crate::{
            command::batch::position,
            runtime::test_hooks::apply_cost::{apply_cost, simulate_call},
        };

        if !apply_cost(ctx.identity.node).is_zero() {
            for (offset, proposal) in batch.proposals().enumerate() {
                if !proposal.command().is_empty() {
                    call.begin(position(copy.last.index + 1, offset));
                    simulate_call::<R>(apply_cost, ctx.identity.node).await;
                }
            }
            return copy.apply(batch, &call);
        }
    }

    R::blocking(move || copy.apply(batch, &call)).await.unwrap_or(Verdict::Inconclusive)
}
