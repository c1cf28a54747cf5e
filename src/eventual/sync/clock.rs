//! The task that maintains the hybrid logical clock (HLC).
//!
//! A node assigns timestamps only below a durable ceiling, so it never reuses one after a restart.

use std::{sync::Arc, time::Duration};

use crate::{
    error::Error,
    eventual::{
        context::EventualContext,
        health::monitor::EventualHealth,
        propose::Proposer,
        store::{ProtocolStore, log_write_error},
        types::{GRACE_PERIOD, HlcTimestamp},
    },
    runtime::Runtime,
};

/// How far ahead of the HLC the ceiling is persisted.
const CEILING_AHEAD_MS: u64 = 1_000;

/// Advances the HLC ceiling and the closed timestamp as time passes.
pub(crate) struct ClockDriver<R: Runtime> {
    ctx: Arc<EventualContext<R>>,
    store: Arc<ProtocolStore<R>>,
    health: Arc<EventualHealth<R>>,
    proposer: Arc<Proposer<R>>,
}

impl<R: Runtime> ClockDriver<R> {
    pub(crate) fn new(
        ctx: Arc<EventualContext<R>>,
        store: Arc<ProtocolStore<R>>,
        health: Arc<EventualHealth<R>>,
        proposer: Arc<Proposer<R>>,
    ) -> Self {
        Self { ctx, store, health, proposer }
    }

    /// Keeps the durable ceiling, the upper bound on this node's timestamps, ahead of the HLC. Also
    /// handles wall-clock steps and advances the closed timestamp.
    pub(crate) async fn clock_loop(self: Arc<Self>) {
        let mut was_far_ahead = false;
        while let Ok(next_ceiling) = self.tick(&mut was_far_ahead) {
            self.ctx.finality_wakeup.notify_one();
            if let Some(ceiling) = next_ceiling {
                if let Err(error) = self.save_ceiling(ceiling).await {
                    return self.ctx.halt(log_write_error(&error));
                }
                continue;
            }
            R::sleep(self.ctx.config.heartbeat).await;
        }
    }

    /// Updates the clock, and returns a new ceiling if one must be persisted. Also logs the
    /// acknowledgements of revocation notices, which may wait for one heartbeat.
    fn tick(&self, was_far_ahead: &mut bool) -> Result<Option<HlcTimestamp>, Error> {
        self.store.with_protocol(|protocol| {
            let step = self.ctx.wall_clock.pending_step();
            if let Some(step_ms) = protocol.accept_clock_step(step, self.ctx.wall_clock.now_ms()) {
                protocol.on_clock_step(self.ctx.wall_clock.now_ms(), step_ms);
                self.ctx.wall_clock.apply_step(step_ms);
                protocol.correct_implausible_clock(self.ctx.wall_clock.now_ms());
            }

            let now_ms = self.ctx.wall_clock.now_ms();
            self.proposer.update_hlc_offset(protocol, now_ms)?;

            // How far the latest timestamp is ahead of physical time.
            let lead = protocol
                .last_timestamp()
                .wall_ms()
                .saturating_sub(protocol.hlc_physical_ms(now_ms));
            let lead = Duration::from_millis(lead);
            // Allow some slack, because after each crash the HLC resumes from its ceiling, up
            // to a second further ahead.
            let is_far_ahead = lead > self.ctx.config.clock_ahead_max + 3 * GRACE_PERIOD;
            if is_far_ahead && !*was_far_ahead {
                tracing::warn!(
                    node = self.ctx.identity.node,
                    ?lead,
                    "an operation has a timestamp far in the future because a member's clock \
                     was wrong. Until this node has compared its clock with those of a \
                     majority of the members, it orders new operations by their arrival rather \
                     than by wall-clock time"
                );
            }
            *was_far_ahead = is_far_ahead;

            if let Some(log) = self.store.log() {
                log.flush_acks();
            }
            protocol.close_timestamp(now_ms);
            Ok(protocol.next_ceiling(now_ms, CEILING_AHEAD_MS))
        })
    }

    /// Persists a new ceiling, then lets writes use it.
    async fn save_ceiling(&self, ceiling: HlcTimestamp) -> std::io::Result<()> {
        // A node that awaited init has not logged its membership yet.
        let is_joining = self.store.protocol().is_joining();
        if is_joining && let Some(log) = self.store.log() {
            let members = self.ctx.membership().members.clone();
            log.save_founders(members);
        }

        // This runs twice a second, so it detects a hung disk even when there are no writes.
        self.health.on_fsync_started();
        let saved =
            self.store.persist(|log, on_durable| log.save_ceiling(ceiling, on_durable)).await;
        self.health.on_fsync_finished();
        saved?;
        self.store.protocol().raise_ceiling(ceiling);
        self.ctx.writes_unblocked.notify_waiters();
        Ok(())
    }
}
