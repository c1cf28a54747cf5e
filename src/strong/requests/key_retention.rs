//! Decides which idempotency keys the members may evict, and refuses a new key if there is no room.
//!
//! The leader writes its limits into each keyed proposal, so that all members evict the same keys.

use crate::{
    command::{
        key_expiry::KeyRetention,
        proposal::{Proposal, ProposalKind},
    },
    config::Config,
    error::{Error, overloaded},
    runtime::Runtime,
    strong::context::NodeContext,
    transport::protocol_version::KEY_RETENTION_PROTOCOL,
};

/// Attaches the retention limits to a proposal with an idempotency key, once cluster time is
/// enabled, unless a member is known not to support them.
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
    let (retention_enabled, full_until, used_bytes, applied) =
        ctx.state.with_cached_summary(|state| {
            (state.has_key_retention, state.keys_full_until, state.keys_bytes, state.applied())
        })?;

    // A key that was first used while timers were paused looks older than it is, so evict none
    // until it has really expired. The keys that are kept for that get a budget of their own.
    let applied = applied.map_or(0, |id| id.index);
    let keeps_all =
        ctx.catches_panics && ctx.stale_entries.may_be_within(time, applied, ctx.uptime.now_us());
    let is_full = if keeps_all {
        used_bytes / 2 > bytes
    } else {
        // `full_until` is the cluster time at which keys will expire and make room again.
        full_until.is_some_and(|until| ctx.clock.peek(ctx.uptime.now_us()) < until)
    };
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

    // Do not wait for a member that is down, or a retry could be applied twice meanwhile. Cluster
    // time shows that every member is recent, and every release that has it also retains keys.
    if !retention_enabled && ctx.peers_support(KEY_RETENTION_PROTOCOL) == Some(false) {
        return Ok(proposal);
    }
    if keeps_all {
        let unlimited = proposal.with_limits(ctx.config.sessions_max, u64::MAX);
        let retention = KeyRetention { period: time, bytes_max: u64::MAX };
        return Ok(unlimited.with_key_retention(retention));
    }
    Ok(proposal.with_key_retention(KeyRetention { period: time, bytes_max: bytes }))
}
