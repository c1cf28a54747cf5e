//! Downgrades a command to the oldest application version in the cluster.
//!
//! The application version is `StateMachine::RELEASE`, which messages call the "release". During a
//! rolling upgrade, a newer version may create a command with fields that older members do not
//! know. The member with the oldest version then decodes and re-encodes the command, which drops
//! those fields. If the result still decodes to the original command, it is submitted in place of
//! the original, so that all members interpret it identically. Otherwise the command is rejected.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Payload;
use crate::error::{Error, ErrorCode};

/// A command re-encoded by the member with the oldest application version.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DowngradedCommand {
    pub(crate) command: Bytes,
    /// The member that re-encoded the command.
    pub(crate) node_id: u64,
    /// That member's application version.
    pub(crate) app_version: u32,
}

impl DowngradedCommand {
    /// Returns the bytes to submit in place of `command`. Fails if the downgrade lost information.
    pub(crate) fn into_replacement_for(self, command: &dyn Payload) -> Result<Bytes, Error> {
        let Self { command: downgraded, node_id: node, app_version: release } = self;
        if command.matches_encoded(&downgraded) {
            Ok(downgraded)
        } else {
            Err(Error::refused(
                ErrorCode::OlderRelease,
                format!(
                    "this command needs release {} of the application, but node {node} runs \
                     release {release} and would ignore part of the command",
                    command.app_version()
                ),
            ))
        }
    }
}
