//! Refuses to start a node whose data would be open to anyone, or lost with its container.
//!
//! Every check runs before the node writes to its data directory.

use std::path::Path;

use super::{locality, setup::NodeSetup};
use crate::{
    error::StartError,
    storage::{Identity, OsDisk, VolatileFileSystem},
    transport::tcp::resolve_listen_addr,
};

impl NodeSetup {
    /// Rejects TLS settings that the node would ignore, or that another cluster could satisfy.
    pub(super) fn check_tls_settings(&self) -> Result<(), &'static str> {
        let Some(encryption) = &self.encryption else { return Ok(()) };
        if self.has_custom_environment {
            return Err(
                "a node on a custom `Environment` cannot use `secret` or `tls`. Enable TLS \
                in its transport instead, or start the node with `start` or `start_eventual`",
            );
        }
        if encryption.uses_certificates() && !self.has_cluster_name {
            return Err(
                "TLS: with certificates, the cluster needs a name, or the nodes of another \
                cluster with the same CA could pass for its members. Set `cluster` \
                (SIXBELLS_CLUSTER) to a unique name, or to \"sixbells\" if the cluster already \
                exists without one",
            );
        }
        Ok(())
    }

    /// Returns whether a node that listens on `listen` is [local](locality).
    pub(super) async fn resolve_locality(&self, listen: &str) -> Result<bool, StartError> {
        let bound = resolve_listen_addr(listen).await?;
        // A replica's list is in `peers`.
        let listed = self.peers.values().chain(self.seeds.iter().flatten()).chain(&self.advertise);
        Ok(locality::is_local(&bound, listed.map(String::as_str)))
    }

    /// Checks what a node needs unless it is local.
    pub(super) fn check_network_requirements(&self, data_dir: &Path) -> Result<(), StartError> {
        if self.encryption.is_none() && !self.allows_plaintext {
            return Err(StartError::Config(format!(
                "node {} uses an address other than loopback without TLS, so set SIXBELLS_SECRET \
                 (`secret`) to a file from `sixbells secret`, or set SIXBELLS_ALLOW_PLAINTEXT=true \
                 (`allow_plaintext`) behind a service mesh or while a running cluster moves to TLS",
                self.id
            )));
        }

        // An existing directory may hold the last copy of a write, so it must open.
        if let Some(file_system) = VolatileFileSystem::of(data_dir)
            && Identity::is_missing(&OsDisk::inspect(data_dir))
        {
            return Err(StartError::Config(format!(
                "the data directory {} would be on {file_system}. Mount a persistent volume \
                 there, or set `data_dir` (SIXBELLS_DATA_DIR) to a directory on one",
                data_dir.display()
            )));
        }
        Ok(())
    }
}
