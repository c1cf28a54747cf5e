//! Decides which idempotency keys the members may evict, and refuses a new key if there is no room.
//!
//! The leader writes its limits into each keyed proposal, so that all members evict the same keys.
//! It turns its byte limit into a count, because a response's size depends on the application
//! version. The count is based on the applied keys, so the writes in flight can exceed the limit.
//!
//! A key that was first used while timers were paused looks older than it is. So the limits depend on
//! what the leader [knows of a recent pause](RecentPause):
//!
//! | Pause | Keys that look expired are evicted | New keys are refused |
//! |---|---|---|
//! | None | Beyond `keys_max` or `keys_bytes_max` | If young keys exceed `keys_bytes_max` |
//! | Possible | Beyond twice `keys_bytes_max` | If young keys exceed twice that |
//! | Seen | Never | Beyond one more `keys_bytes_max` than was allowed before the pause |
//!
//! A key from a pause can thus be evicted early, if the leader has only a snapshot of that pause and
//! the keys have reached twice their limit. Refusing writes instead would let frequent restarts alone
//! stop them for good.

use crate::{
    command::{
        key_expiry::{KeyRetention, sample_expiry},
        proposal::{Proposal, ProposalKind},
    },
    config::Config,
    error::{Error, overloaded},
    runtime::Runtime,
    strong::{clock::stale_entries::RecentPause, context::NodeContext, raft::state::StateSummary},
};

/// The limits on all keys together.
struct Limits {
    /// The count and size beyond which keys that look expired are evicted.
    evict_at_count: u64,
    evict_at_bytes: u64,
    /// The size beyond which new keys are refused, if no key can be evicted.
    refuse_at_bytes: u64,
}

impl Limits {
    fn new(config: &Config, pause: RecentPause) -> Self {
        let budgets = |count| config.keys_bytes_max.saturating_mul(count);
        let (evict_at_count, evict_at_bytes, refuse_at_bytes) = match pause {
            RecentPause::No => (config.keys_max, budgets(1), budgets(1)),
            RecentPause::Possible => (u64::MAX, budgets(2), budgets(2)),
            RecentPause::Seen { was_possible: false } => (u64::MAX, u64::MAX, budgets(2)),
            RecentPause::Seen { was_possible: true } => (u64::MAX, u64::MAX, budgets(3)),
        };
        Self { evict_at_count, evict_at_bytes, refuse_at_bytes }
    }
}

/// Attaches the retention limits to a proposal with an idempotency key, once cluster time is
/// enabled.
///
/// # Errors
/// `Overloaded` if the key is new and the key table is full.
pub(super) fn attach<R: Runtime>(
    ctx: &NodeContext<R>,
    proposal: Proposal,
) -> Result<Proposal, Error> {
    let key = match proposal.kind() {
        ProposalKind::Keyed { key, .. } if ctx.state.cluster_time().is_some() => key,
        _ => return Ok(proposal),
    };

    let Config { keys_time: time, keys_bytes_max: bytes, .. } = *ctx.config;
    let applied = ctx.state.with_cached_summary(StateSummary::applied)?;
    let now_us = ctx.uptime.now_us();
    let pause = if ctx.catches_panics {
        ctx.stale_entries.recent_pause(applied.map_or(0, |id| id.index), now_us)
    } else {
        RecentPause::No
    };
    let limits = Limits::new(&ctx.config, pause);

    let (used_bytes, count_within_bytes, retained_since) =
        ctx.state.with_cached_summary(|state| {
            let sizes = &state.key_sizes;
            (sizes.total(), sizes.count_within(limits.evict_at_bytes), state.keys_retained_since)
        })?;
    let cannot_evict = matches!(pause, RecentPause::Seen { .. })
        || retained_since.is_some_and(|since| ctx.clock.peek(now_us) < sample_expiry(since, time));
    let is_full = cannot_evict && used_bytes > limits.refuse_at_bytes;
    // A retry with a known key uses no additional space.
    if is_full && !ctx.state.with_state(|state| state.has_idempotency_key(key))? {
        return Err(overloaded(
            "keys",
            format!(
                "idempotency keys from the last {time:?} use {} MiB and have reached the \
                 limit, so commands with a new key are rejected. Retry later, or raise \
                 Config::keys_bytes_max",
                bytes >> 20
            ),
        ));
    }

    let keys_max = limits.evict_at_count.min(count_within_bytes.unwrap_or(u64::MAX));
    let proposal = proposal.with_limits(ctx.config.sessions_max, keys_max);
    Ok(proposal.with_key_retention(KeyRetention { period: time, bytes_max: u64::MAX }))
}
