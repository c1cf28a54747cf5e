//! Warnings about settings that are probably mistakes.
//!
//! These settings do not prevent startup, because existing programs use them, and tests may do so
//! on purpose.

use super::setup::NodeSetup;
use crate::{config::address::is_wildcard, storage::is_volatile};

impl NodeSetup {
    /// Describes the problems with this node's settings, if any. The data directory must already
    /// exist.
    pub(super) fn settings_warning(&self) -> Option<String> {
        if self.has_custom_environment {
            return self.ignored_settings();
        }
        let problems: Vec<_> =
            self.volatile_data_dir().into_iter().chain(self.wildcard_peer()).collect();
        (!problems.is_empty()).then(|| problems.join(". Also, "))
    }

    fn ignored_settings(&self) -> Option<String> {
        let settings = [
            ("`secret` or `tls`", self.encryption.is_some()),
            ("`admin`", self.admin_addr.is_some()),
            ("`data_dir`", self.data_dir.is_some()),
            ("`route`", !self.routes.is_empty()),
        ];
        let ignored: Vec<_> =
            settings.into_iter().filter_map(|(name, is_set)| is_set.then_some(name)).collect();
        if ignored.is_empty() {
            return None;
        }
        let risk = if self.encryption.is_some() {
            " Unless the custom transport uses TLS, anyone who can connect can read and write."
        } else {
            ""
        };
        Some(format!(
            "the node runs on a custom `Environment`, so it ignores these settings: {}.{risk} \
             Remove the ignored settings, or start the node with `start` or `start_eventual`",
            ignored.join(", ")
        ))
    }

    fn volatile_data_dir(&self) -> Option<String> {
        let dir = self.data_dir.as_ref().filter(|dir| is_volatile(dir))?;
        Some(format!(
            "the data directory {} is on tmpfs or ramfs, so a reboot erases its data. Stop the \
             node, and move the directory to a disk",
            dir.display()
        ))
    }

    fn wildcard_peer(&self) -> Option<String> {
        let (node, addr) = self.peers.iter().find(|(_, addr)| is_wildcard(addr))?;
        Some(format!(
            "`peers` lists node {node} at {addr}, which other machines cannot connect to. List \
             the node's real address, and pass {addr} to `listen`"
        ))
    }
}

/// Logs a warning if panics cannot be caught. The warning is left out of `Status::warnings`,
/// because some applications abort by policy, and their alerts would fire forever.
pub(super) fn warn_if_panics_abort() {
    if cfg!(panic = "abort") {
        tracing::warn!(
            "this program was built with `panic = \"abort\"`, so a panic in `query` ends the \
             process. A client that retries the query can crash every node in turn. Remove `panic \
             = \"abort\"` from your Cargo profile"
        );
    }
}
