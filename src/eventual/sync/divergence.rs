//! Stops a node whose final state has diverged from its peers'.
//!
//! A node stops only if its state hash is outvoted, so one faulty member cannot stop the others. It
//! first checks the disagreeing peers' application versions and schemas, and ignores peers where
//! those differ, because their state may legitimately hash differently. Diverged state is not
//! repaired.
//!
//! The *final state* includes only the writes whose position in the order can no longer change. A
//! hash is *outvoted* if more members report another hash after the same writes.

use std::{sync::Arc, time::Duration};

use crate::{
    encoding::{
        codec,
        payload::observed_schema::{SchemaSummary, first_conflict},
    },
    error::Error,
    eventual::{context::EventualContext, replica::divergence_error, store::ReplicaStore},
    runtime::Runtime,
    transport::{
        Kind, Message, Peer,
        rpc::{self, StatusRequest},
    },
};

/// Timeout for fetching a peer's schema.
const SCHEMA_TIMEOUT: Duration = Duration::from_secs(5);

/// Compares this node's state hash with those of its peers.
pub(in crate::eventual) struct DivergenceDetector<R: Runtime> {
    context: Arc<EventualContext<R>>,
    store: Arc<ReplicaStore<R>>,
}

impl<R: Runtime> DivergenceDetector<R> {
    pub(in crate::eventual) fn new(
        context: Arc<EventualContext<R>>,
        store: Arc<ReplicaStore<R>>,
    ) -> Self {
        Self { context, store }
    }

    /// Stops this node if peers with the same application version and schema outvote its state
    /// hash.
    pub(in crate::eventual) async fn stop_if_diverged(&self) -> Result<(), Error> {
        let Some((disagreeing, count)) =
            self.store.with_replica(|replica| Ok(replica.find_divergence()))?
        else {
            return Ok(());
        };
        for node in &disagreeing {
            match self.peer_runs_same_app(*node).await {
                Some(true) => {}
                Some(false) => {
                    tracing::info!(
                        node,
                        count,
                        "state hash differs from that of a peer running a different application \
                         version"
                    );
                    // The next check recounts the votes without this peer.
                    return self.store.with_replica(|replica| {
                        replica.ignore_state_hashes_of(*node);
                        Ok(())
                    });
                }
                // The next check retries.
                None => return Ok(()),
            }
        }
        let reason = divergence_error(disagreeing[0], count);
        self.context.halt(reason.clone());
        Err(Error::Stopped(reason.text))
    }

    /// Returns whether a peer has our application version and state schema, or `None` if it does
    /// not respond.
    async fn peer_runs_same_app(&self, node: u64) -> Option<bool> {
        if self.store.with_replica(|replica| Ok(replica.app_version_of(node))).ok()?
            != Some(self.context.machine.app_version)
        {
            return Some(false);
        }
        let addr = self.context.membership().members.nodes.get(&node)?.clone();
        let peer = Peer { addr, node: Some(node), disk: None };
        let fetch = async |query: StatusRequest| {
            let request =
                Message { kind: Kind::Status, request: 0, body: codec::encode(&query).into() };
            self.context.call_peer(&peer, request, SCHEMA_TIMEOUT).await.ok()
        };
        // An older build rejects this request.
        if rpc::read_reply::<Vec<u8>>(&fetch(StatusRequest::Schemas).await?)
            .is_ok_and(|schema| self.context.schemas.state_schema_differs(&schema))
        {
            return Some(false);
        }
        let reply = fetch(StatusRequest::SchemaSummary).await?;
        match rpc::read_reply::<SchemaSummary>(&reply) {
            Ok(theirs) => {
                Some(first_conflict(&self.schema_summary().await.ok()?, &theirs).is_none())
            }
            Err(Error::Refused(_)) => Some(false),
            Err(_) => None,
        }
    }

    /// Summarizes the fields and variants that occur in the final state.
    pub(in crate::eventual) async fn schema_summary(&self) -> Result<SchemaSummary, Error> {
        let state = self.store.with_replica(|replica| Ok(replica.final_state()?.0.capture()))?;
        let summary =
            R::aside(move || state.applier.schema_summary()).await.and_then(|summary| summary);
        summary.map_err(|error| Error::Unavailable(error.to_string()))
    }
}
