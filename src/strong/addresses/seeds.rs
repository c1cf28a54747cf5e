//! Finds the members and their leader through seed addresses, which come without node IDs.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;

use crate::{
    error::{Error, ErrorCode},
    status::strong::{QUORUM_ACK_TIMEOUT, Status},
    storage::Peers,
    transport::{
        Lane, Peer, RpcError, Transport, host_count,
        rpc::{self, Rpc},
    },
    types::ids::ClusterId,
};

const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of a status request. The inner error is the node's reply.
type Reply = Result<Result<Status, Error>, RpcError>;

/// Asks `peer` for its status. If its name has several hosts, asks each in turn until one knows a
/// leader. Such a name may list empty nodes, and the caller itself.
async fn ask(transport: &dyn Transport, cluster_id: ClusterId, peer: &Peer) -> Vec<(Peer, Reply)> {
    let mut replies = Vec::new();
    loop {
        let call =
            rpc::BareStatus.call_within(transport, cluster_id, peer, Lane::Client, STATUS_TIMEOUT);
        let reply = call.await;
        let knows_leader = matches!(&reply, Ok(Ok(status)) if status.leader.is_some());
        replies.push((peer.clone(), reply));

        if knows_leader
            || !transport.try_next_ip(peer)
            || replies.len() >= host_count(&transport.known_ips(&peer.addr))
        {
            return replies;
        }
    }
}

/// The responses to a status request that was sent to several addresses.
#[derive(Default)]
pub(crate) struct Survey {
    pub(super) statuses: Vec<(Peer, Status)>,
    errors: Vec<Error>,
    /// The IDs of the clusters that have a leader, as far as the transport knows them.
    clusters: BTreeSet<ClusterId>,
}

impl Survey {
    /// Asks `peers` for their status, provided that they belong to `cluster_id` (any if 0).
    pub(crate) async fn run(
        transport: &dyn Transport,
        cluster_id: ClusterId,
        peers: Vec<Peer>,
    ) -> Self {
        let calls = peers.iter().map(|peer| ask(transport, cluster_id, peer));
        let replies = join_all(calls).await;

        let mut survey = Self::default();
        for (peer, reply) in replies.into_iter().flatten() {
            let reply = reply.map_err(|error| Error::Unavailable(error.reason()));
            match reply.flatten() {
                Ok(status) => {
                    if let (Some(_), cluster_id @ 1..) =
                        (status.leader, transport.cluster_of(&peer))
                    {
                        survey.clusters.insert(cluster_id);
                    }
                    survey.statuses.push((peer, status));
                }
                Err(error) => survey.errors.push(error),
            }
        }
        survey
    }

    /// Whether a responder leads a majority.
    pub(crate) fn has_quorum(&self) -> bool {
        self.statuses.iter().any(|(_, status)| status.leads_a_quorum(QUORUM_ACK_TIMEOUT))
    }

    /// Returns the voters according to the most up-to-date responder.
    pub(crate) fn voters(&self) -> Peers {
        let statuses = self.statuses.iter().map(|(_, status)| status);
        let newest = statuses.max_by_key(|status| (status.applied, status.last_log_index));
        let voters = newest.into_iter().flat_map(|status| &status.voters);
        voters.map(|(node, voter)| (*node, voter.addr.clone())).collect()
    }

    /// Returns the leader of the highest term, and the status that names it.
    pub(crate) fn into_leader(self) -> Result<(Peer, Status), Error> {
        if self.clusters.len() > 1 {
            let problem =
                "the seeds belong to different clusters. List members of one cluster only";
            return Err(Error::refused(ErrorCode::Misconfigured, problem));
        }
        if self.statuses.is_empty()
            && let Some(error) =
                self.errors.into_iter().max_by_key(|error| error.refusal().is_some())
        {
            return Err(error);
        }

        // Prefer the address at which the leader responded to its registered one.
        let leaders = self.statuses.into_iter().filter_map(|(responder, status)| {
            let id = status.leader?;
            if id == status.id {
                return Some((responder, status));
            }
            let addr = status.voters.get(&id)?.addr.clone();
            Some((Peer { addr, node: Some(id), disk: None }, status))
        });
        leaders
            .max_by_key(|(_, status)| (status.term, status.leader == Some(status.id)))
            .ok_or_else(|| Error::Unavailable("there is no leader".into()))
    }
}
