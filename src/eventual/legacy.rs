//! The extra steps of a replay whose log an early build wrote.
//!
//! Such a log may lack the initial application version, which must then be inferred. It may also
//! hold a hash of the final state, which is checked once. Either can make the replay run again.

use super::{
    log::{FinalStateHash, LoadedLog, LogMetadata, OperationLogEntry},
    protocol::{ProtocolError, ProtocolState},
};
use crate::state_checks::divergence::DIVERGED;

/// How many earlier application versions to try when replaying a log that does not record which
/// version wrote it.
const APP_VERSIONS_TO_TRY: u32 = 16;

/// Removes the state hash from `metadata`, unless the replay `may_check` it and the state's schema
/// is unchanged. Returns the entry that clears the hash in the log, if one is needed.
pub(super) fn prepare_state_hash(
    metadata: &mut LogMetadata,
    schema_fingerprint: u64,
    may_check: bool,
) -> Option<OperationLogEntry> {
    let logged = metadata.state_hash?;
    // The fingerprint is inverted if the state has sets.
    let is_same_schema =
        [schema_fingerprint, !schema_fingerprint].contains(&logged.schema_fingerprint);
    if !may_check || !is_same_schema {
        metadata.state_hash = None;
    }

    let cleared = FinalStateHash { op_count: 0, hash: 0, schema_fingerprint };
    (logged.op_count > 0).then_some(OperationLogEntry::StateHash(cleared))
}

/// Decides whether the replay must run again, and with which initial application version.
pub(super) struct ReplayAttempts {
    /// The version for the next replay.
    pub(super) initial_app_version: u32,
    /// A stack of the versions to try if a replay changes a response.
    versions_to_try: Vec<u32>,
    /// The state hash of an earlier replay that did not match the logged one.
    mismatched_hash: Option<u64>,
}

impl ReplayAttempts {
    /// Builds up to `3820a58` did not log the initial application version. It is inferred by
    /// replaying with successively older versions until the recorded responses match. If they never
    /// do, the last replay returns to the running `app_version`.
    pub(super) fn new(loaded: &LoadedLog, has_snapshot: bool, app_version: u32) -> Self {
        let logged_version = loaded.metadata.initial_app_version;
        let is_new = loaded.is_new() && !has_snapshot;

        let mut versions_to_try = Vec::new();
        if logged_version.is_none() && !is_new {
            versions_to_try.push(app_version);
            versions_to_try.extend(app_version.saturating_sub(APP_VERSIONS_TO_TRY)..app_version);
        }
        Self {
            initial_app_version: logged_version.unwrap_or(app_version),
            versions_to_try,
            mismatched_hash: None,
        }
    }

    /// Returns whether to replay again after the result `replayed`. Removes the state hash from
    /// `metadata` if two replays disagree on it.
    pub(super) fn should_repeat(
        &mut self,
        replayed: &Result<ProtocolState, ProtocolError>,
        metadata: &mut LogMetadata,
    ) -> bool {
        match replayed {
            Ok(protocol) if protocol.changed_response().is_some() => {
                let Some(app_version) = self.versions_to_try.pop() else { return false };
                self.initial_app_version = app_version;
                true
            }
            // Replay again to confirm a hash mismatch. If the same wrong hash appears twice,
            // startup fails. If the hashes differ, the state may contain a set whose iteration
            // order varies, so only warn and skip the check.
            Err(ProtocolError::FinalStateChanged { hash, .. })
                if self.mismatched_hash != Some(*hash) =>
            {
                if self.mismatched_hash.replace(*hash).is_some() {
                    tracing::warn!(
                        "replaying the log twice produced different states; {DIVERGED} that \
                         `apply` iterates over"
                    );
                    metadata.state_hash = None;
                }
                true
            }
            _ => false,
        }
    }
}
