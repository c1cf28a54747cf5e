//! Asks whichever node runs at an address who it is.
//!
//! The request names no disk ID, so a node of another cluster responds too. Unlike `Prober`, this
//! records nothing about the node, and works before Raft has started.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use openraft::Membership;

use super::rules::LostMemberProbe;
use crate::{
    error::ErrorCode,
    runtime::{Instant, Runtime},
    status::strong::Member,
    transport::{
        Lane, Peer, Transport,
        rpc::{self, NodeInfo, Rpc},
    },
    types::ids::NodeId,
};

/// The timeout and number of attempts for probing a lost member, which may only be slow.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_ATTEMPTS: u32 = 3;

/// Probes the node at `addr` once. If `node` is given, only a node with that ID responds.
pub(crate) async fn identify(
    transport: &dyn Transport,
    node: Option<u64>,
    addr: &str,
    timeout: Duration,
) -> Result<NodeInfo, ErrorCode> {
    let peer = Peer { addr: addr.to_owned(), node, disk: None };
    let reply = rpc::Probe(None).call(transport, &peer, Lane::Control, timeout).await;
    reply.map_err(|error| error.code)?.map_err(|_rejection| ErrorCode::Refused)
}

/// Returns the members whose ID responds at their address from another data directory.
pub(crate) async fn find_impostors(
    transport: &dyn Transport,
    membership: &Membership<NodeId, Member>,
) -> BTreeSet<NodeId> {
    let probes = membership.nodes().map(async |(node, member)| {
        let info = identify(transport, Some(*node), &member.addr, PROBE_TIMEOUT).await.ok()?;
        (info.disk_id != member.disk).then_some(*node)
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// Finds out what runs at the address of a member that appears to be lost.
pub(crate) async fn probe_lost_member<R: Runtime>(
    transport: &dyn Transport,
    node_id: u64,
    addr: &str,
) -> LostMemberProbe {
    match probe_member::<R>(transport, node_id, addr).await {
        Ok(info) => responded(&info),
        Err(code) => LostMemberProbe::Failed(code),
    }
}

/// Probes the member `node_id`, or whichever node has taken its address. Retries if the result is
/// inconclusive.
pub(crate) async fn probe_member<R: Runtime>(
    transport: &dyn Transport,
    node_id: u64,
    addr: &str,
) -> Result<NodeInfo, ErrorCode> {
    let mut code = ErrorCode::Unknown;
    for _ in 0..PROBE_ATTEMPTS {
        let next_attempt_at = R::Instant::now() + PROBE_TIMEOUT;
        code = match identify(transport, Some(node_id), addr, PROBE_TIMEOUT).await {
            Ok(info) => return Ok(info),
            // A restored cluster may use the same machines with other node IDs.
            Err(ErrorCode::OtherNode) => {
                let info = identify(transport, None, addr, PROBE_TIMEOUT).await;
                return info.map_err(|_code| ErrorCode::OtherNode);
            }
            Err(code) => code,
        };

        // Retry inconclusive failures: DNS may have failed briefly, or a proxy may have responded.
        if !matches!(code, ErrorCode::Unknown | ErrorCode::NameNotFound | ErrorCode::NotANode) {
            break;
        }
        // Wait out the transport's reconnect backoff, during which calls fail without an attempt.
        R::sleep_until(next_attempt_at).await;
    }
    Err(code)
}

fn responded(info: &NodeInfo) -> LostMemberProbe {
    let cluster_id = (info.initialized || info.cluster_id != 0).then_some(info.cluster_id);
    LostMemberProbe::Responded { disk_id: info.disk_id, cluster_id, applied: info.applied }
}
