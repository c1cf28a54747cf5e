//! RPCs to other members, and the deadlines and backoff for retrying them.

use std::{pin::pin, time::Duration};

use futures_util::future::{Either, select};
use serde::de::DeserializeOwned;

use super::{NodeContext, liveness::round_trip_max};
use crate::{
    error::{CodedError, Error, overloaded},
    runtime::{BoxFuture, Instant, Runtime},
    status::strong::{Member, Status},
    strong::raft::types::to_peer,
    transport::{
        ANY_CLUSTER_ID, Lane, Message, Peer, RpcError, Transport,
        rpc::{self, Rpc},
    },
};

/// The range of the random delay between attempts.
const RETRY_JITTER_MS: u64 = 50;

impl<R: Runtime> NodeContext<R> {
    /// Sends an RPC to the leader, and stops waiting if that node loses leadership.
    ///
    /// A partitioned leader may never respond, whereas a new leader can resolve a retry. The
    /// future is boxed to keep the futures of locally served requests small.
    pub(crate) fn call_leader<'a, T: DeserializeOwned + Send + 'a>(
        &'a self,
        id: u64,
        member: &'a Member,
        request: Message,
        deadline: R::Instant,
    ) -> BoxFuture<'a, Result<T, Error>> {
        let deposed = self.wait_until_deposed(id);
        let call = self.send_to_member(id, member, request, deadline);
        Box::pin(async move {
            match select(pin!(call), pin!(deposed)).await {
                Either::Left((reply, _)) => rpc::read_reply(&reply?),
                Either::Right(_) => {
                    Err(Error::unknown(format!("node {id} is no longer the leader")))
                }
            }
        })
    }

    /// Sends an RPC to a member and decodes the response.
    pub(crate) async fn call_member<Q: Rpc>(
        &self,
        id: u64,
        member: &Member,
        request: Q,
        deadline: R::Instant,
    ) -> Result<Q::Reply, Error> {
        Q::read_reply(&self.send_to_member(id, member, request.message(), deadline).await?)
    }

    /// Like [`call_member`](Self::call_member), for a message with its own header field.
    pub(crate) async fn send_to_member(
        &self,
        id: u64,
        member: &Member,
        request: Message,
        deadline: R::Instant,
    ) -> Result<Message, Error> {
        let peer = to_peer(id, member);
        let remaining = deadline - R::Instant::now();
        let call = self.transport.call(ANY_CLUSTER_ID, &peer, Lane::Client, request, remaining);
        match call.await {
            Ok(reply) => Ok(reply),
            Err(failure) if failure.is_backlog() => {
                Err(overloaded("backlog", failure.reason().text))
            }
            Err(failure) => Err(failure.error.into()),
        }
    }

    /// Fetches a member's status. Returns `None` if the member responds with an error.
    pub(crate) async fn fetch_status(
        &self,
        node_id: u64,
        member: &Member,
    ) -> Result<Option<Status>, RpcError> {
        let to = to_peer(node_id, member);
        let timeout = self.config.append_timeout;
        Ok(rpc::BareStatus.call(&*self.transport, &to, Lane::Control, timeout).await?.ok())
    }

    /// Measures the round-trip time to `peer` with an empty probe RPC, whichever cluster it is in.
    pub(crate) async fn measure_rtt(&self, peer: &Peer) -> Result<Duration, CodedError> {
        let mut rtt = Duration::MAX;
        // The first RPC may include connection setup, so measure again if it was slow.
        for _ in 0..2 {
            if rtt > round_trip_max(&self.config) {
                let started = R::Instant::now();
                // The reply is not decoded, so the peer need not learn our protocol version.
                let probe = rpc::Probe(None).with_header(0);
                let timeout = self.config.append_timeout;
                let call = self.transport.call(ANY_CLUSTER_ID, peer, Lane::Control, probe, timeout);
                call.await.map_err(RpcError::reason)?;
                rtt = R::Instant::now() - started;
            }
        }
        Ok(rtt)
    }

    /// Caps `deadline` at the request timeout, for steps that transfer no bulk data.
    pub(crate) fn request_deadline(&self, deadline: R::Instant) -> R::Instant {
        deadline.min(R::Instant::now() + self.config.request_timeout)
    }

    /// Sleeps for a random delay before a retry. Returns `false` immediately if the delay would
    /// pass the deadline.
    pub(crate) async fn back_off(&self, deadline: R::Instant) -> bool {
        let delay = Duration::from_millis(5 + R::random_below(RETRY_JITTER_MS));
        let in_time = R::Instant::now() + delay < deadline;
        if in_time {
            R::sleep(delay).await;
        }
        in_time
    }
}
