//! Decodes log records and messages for external tools and tests.
//!
//! [`content`] describes a [`Record`] read from a [`LogStore`](crate::storage::LogStore). It
//! understands every record that this sixbells build writes, and returns an error for anything
//! else. Application commands are not decoded.

use std::{io, time::Duration};

use crate::{
    encoding::codec,
    error::Error,
    runtime::TokioRuntime,
    storage::{ClusterMeta, Disk, Identity, Record},
    strong,
    transport::{
        Kind, Lane, Message, Peer, Transport,
        rpc::{self, AdminRequest, Rpc},
    },
    types::ids::LogId,
    why::Why,
};

pub use crate::command::entry_content::Content;

/// Decodes a Raft log record.
///
/// # Errors
/// Returns [`io::ErrorKind::InvalidData`] if the record is corrupt or has an unknown format.
pub fn content(record: &Record) -> io::Result<Content> {
    strong::record_content::<TokioRuntime>(record)
}

/// Returns the log entry that the sender of `request` cannot read.
///
/// A node that cannot read a committed entry fetches a snapshot that covers it from a peer. Returns
/// `None` unless `request` is the first message of such a fetch.
pub fn undecodable_entry(request: &Message) -> Option<LogId> {
    let admin = (request.kind == Kind::Admin).then(|| codec::decode(&request.body))?;
    match admin {
        Ok(AdminRequest::FetchSnapshot { entry, offset: 0, .. }) => Some(entry),
        _ => None,
    }
}

/// Returns the node ID that a data directory has stored, if it is readable. For the simulator.
#[doc(hidden)]
pub fn node_id(disk: &dyn Disk) -> Option<u64> {
    Some(Identity::read(disk).ok()??.node)
}

/// Returns the cluster ID that a data directory has stored, if it is readable. For the simulator.
#[doc(hidden)]
pub fn cluster_id(disk: &dyn Disk) -> Option<u64> {
    Some(ClusterMeta::read_id_and_boot_count(disk).ok()?.0)
}

/// Asks the node at `addr` for its diagnosis, as `sixbells why` does. For the simulator, because an
/// empty replica has no [`Node`](crate::Node) until it has joined.
#[doc(hidden)]
pub async fn why(transport: &dyn Transport, addr: String, timeout: Duration) -> Option<Why> {
    let peer = Peer { addr, node: None, disk: None };
    rpc::Diagnose.call(transport, &peer, Lane::Client, timeout).await.ok()?.ok()
}

/// Sends the requests of `sixbells init` to the node at `addr`. For tests on another transport than
/// TCP.
#[doc(hidden)]
pub async fn init(transport: &dyn Transport, addr: String) -> Result<(), Error> {
    let peer = Peer { addr, node: None, disk: None };
    let prepared = rpc::PrepareInit.call(transport, &peer, Lane::Client, rpc::INIT_TIMEOUT).await;
    let disks = prepared.map_err(|error| Error::Unavailable(error.reason()))??;
    let formed = rpc::Init { disks }.call(transport, &peer, Lane::Client, rpc::INIT_TIMEOUT).await;
    formed.map_err(|error| Error::unknown(error.to_string()))?
}
