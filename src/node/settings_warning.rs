//! Warnings about settings that are probably mistakes.
//!
//! These settings do not prevent startup, because a node must be able to reopen its own data, and
//! tests may use them on purpose.

use super::setup::NodeSetup;
use crate::{
    config::{address::is_wildcard, mode::Mode, shard_name},
    machine::erased::MachineVtable,
    storage::VolatileFileSystem,
};

impl NodeSetup {
    /// Describes the problems with this node's settings, if any. The data directory must already
    /// exist.
    pub(super) fn settings_warning(&self, mode: Mode, machine: &MachineVtable) -> Option<String> {
        let mut problems = Vec::new();
        if self.has_custom_environment {
            problems.extend(self.ignored_settings());
        } else {
            problems.extend(self.volatile_data_dir());
            problems.extend(self.wildcard_peer());
        }
        if mode == Mode::Strong && machine.shard.is_none() {
            problems.extend(self.name_of_a_shard());
        }
        (!problems.is_empty()).then(|| problems.join(". Also, "))
    }

    fn name_of_a_shard(&self) -> Option<String> {
        let (index, count) = shard_name::parse(&self.cluster)?;
        Some(format!(
            "the cluster {:?} is named like a shard, but accepts the keys of every shard. Call \
             `.group({index}, {count})` on the builder, and remove the suffix from the name, which \
             `group` adds. First move any keys of other shards, which it will then refuse. If this \
             is no shard, restore a backup under another name; see docs/groups.md",
            self.cluster
        ))
    }

    /// This is only logged, because the node is otherwise healthy.
    pub(super) fn warn_that_eventual_mode_catches_no_panics(&self) {
        if self.catches_panics == Some(true) {
            tracing::warn!(
                "eventual mode ignores `catch_panics` (SIXBELLS_CATCH_PANICS), so a panic in \
                 `apply` stops the node. Remove the setting, and see docs/eventual.md"
            );
        }
    }

    fn ignored_settings(&self) -> Option<String> {
        let settings = [
            ("`admin`", self.admin_addr.is_some()),
            ("`data_dir`", self.data_dir.is_some()),
            ("`route`", !self.routes.is_empty()),
        ];
        let ignored: Vec<_> =
            settings.into_iter().filter_map(|(name, is_set)| is_set.then_some(name)).collect();
        if ignored.is_empty() {
            return None;
        }
        Some(format!(
            "the node runs on a custom `Environment`, so it ignores these settings: {}. \
             Remove the ignored settings, or start the node with `start` or `start_eventual`",
            ignored.join(", ")
        ))
    }

    fn volatile_data_dir(&self) -> Option<String> {
        let dir = self.data_dir.as_ref()?;
        let file_system = VolatileFileSystem::of(dir)?;
        // A development container has no other file system.
        if self.is_local && file_system == VolatileFileSystem::ContainerLayer {
            return None;
        }
        Some(format!(
            "the data directory {} is on {file_system}. Stop the node, and move the directory to \
             a persistent volume",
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
