//! Builds openraft's configuration from a validated [`Config`].
//!
//! Three choices are fixed:
//!
//! - Pre-vote is on, so a partitioned node does not depose the leader when it returns.
//! - openraft gets the longest heartbeat interval that it accepts, because our network adapter
//!   abandons a heartbeat after one interval. Our own heartbeat loop sets the actual rate.
//! - Leader restore is off. It makes a restarted leader campaign at once, without a pre-vote, which
//!   could depose the new leader. A restarted leader must also never resume its old term: the
//!   followers alone can commit an entry, so it could give that log ID to another command.

use std::time::Duration;

use openraft::SnapshotPolicy;

use crate::{config::Config, error::StartError, storage::Identity};

pub(crate) fn raft_config(
    identity: &Identity,
    config: &Config,
) -> Result<openraft::Config, StartError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    openraft::Config {
        cluster_name: identity.cluster.clone(),
        heartbeat_interval: millis(config.election_timeout.start) - 1,
        election_timeout_min: millis(config.election_timeout.start),
        election_timeout_max: millis(config.election_timeout.end),
        install_snapshot_timeout: millis(config.snapshot_timeout),
        max_payload_entries: config.append_entries_max,
        max_append_entries: Some(config.append_entries_max),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_entries),
        // The state machine reads no commands while it flushes its tables to disk. If this channel
        // filled up meanwhile, openraft would stop responding. The queued commands are tiny.
        state_machine_channel_size: Some(1 << 20),
        // Disable openraft's automatic purging in favour of our own log retention.
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    }
    .validate()
    .map_err(|_openraft_error| {
        StartError::Config(
            "Raft cannot run with these settings; check election_timeout and append_entries_max"
                .into(),
        )
    })
}
