//! The steps and errors of `sixbells init` that both modes share.
//!
//! 1. The client asks any founder for the [`FounderDisks`]. The founder returns them only if all
//!    founders respond, and none knows of a cluster or has a backup.
//! 2. The client sends these disks back. The founder repeats the check, gives every founder a
//!    *permit* for these disks, and waits until the cluster has formed.
//!
//! Each mode decides what an empty founder is, and how a permit lets the cluster form.

use std::time::Duration;

use super::{
    Lane, Peer, Transport,
    rpc::{self, FounderDisks, Rpc},
};
use crate::{
    error::Error,
    storage::Identity,
    types::ids::{DiskId, NodeId},
};

/// How long `init` waits for founders that may still be starting.
pub(crate) const FOUNDERS_TIMEOUT: Duration = Duration::from_secs(10);

/// How long `init` waits for the cluster to form, once every founder has a permit.
pub(crate) const FORMATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Collects each founder's result. Fails with `Unavailable` only if no founder that responds rules
/// out an empty cluster.
pub(crate) fn collect_disks(
    mut disks: Vec<Result<(NodeId, DiskId), Error>>,
) -> Result<FounderDisks, Error> {
    disks.sort_by_key(|disk| matches!(disk, Err(Error::Unavailable(_))));
    disks.into_iter().collect()
}

/// Fails if the disks that were `found` are not those that the client has `seen` in the first step.
pub(crate) fn check_same_disks(found: &FounderDisks, seen: &FounderDisks) -> Result<(), Error> {
    if found != seen {
        return Err(Error::invalid(
            "a founder has restarted on another data directory since `sixbells init` began. \
             Check its volume, then run the command again",
        ));
    }
    Ok(())
}

/// Fails unless a permit for `disks` names the disk of `identity`.
pub(crate) fn check_permit(identity: &Identity, disks: &FounderDisks) -> Result<(), Error> {
    if disks.get(&identity.node) != Some(&identity.disk) {
        return Err(Error::invalid("it has restarted on another data directory"));
    }
    Ok(())
}

/// Gives the founder `node` a permit for `disks`.
pub(crate) async fn send_permit(
    transport: &dyn Transport,
    node: NodeId,
    addr: &str,
    disks: FounderDisks,
    timeout: Duration,
) -> Result<(), Error> {
    let peer = Peer { addr: addr.to_owned(), node: Some(node), disk: None };
    let request = rpc::PermitBootstrap { disks };
    let reply = request.call(transport, &peer, Lane::Control, timeout).await;
    reply.map_err(|error| Error::unavailable(error.to_string()))?
}

pub(crate) fn cluster_exists(evidence: &str) -> Error {
    Error::invalid(format!(
        "the cluster already exists: {evidence}. `sixbells init` is only for the first start. If \
         the cluster does not serve, run `sixbells why`"
    ))
}

pub(crate) fn founder_down(node: NodeId, addr: &str, cause: &str) -> Error {
    Error::unavailable(format!(
        "node {node} at {addr} does not respond, and a new cluster needs all its founders. Start \
         that node, then run `sixbells init` again. Cause: {cause}"
    ))
}

pub(crate) fn peers_differ(mismatch: &str) -> Error {
    Error::invalid(format!("{mismatch}. Give all founders the same list, then restart them"))
}

pub(crate) fn unconfirmed(node: NodeId, addr: &str, cause: &str) -> Error {
    unfinished(&format!("node {node} at {addr} did not confirm: {cause}"))
}

/// The error after the first permit, when the cluster may still form.
pub(crate) fn unfinished(cause: &str) -> Error {
    Error::unknown(format!("the cluster has not formed yet: {cause}. Run `sixbells init` again"))
}
