//! Tells the other members that this node is replaying its log at startup.
//!
//! A node accepts no connections until it has applied the entries that it knows to be committed. To
//! its peers, that looks like a hung process, but a restart would only start the replay again.

use std::{sync::Arc, time::Duration};

use futures_util::future::{join, join_all};

use crate::{
    runtime::{
        Runtime,
        scoped_task::{TaskGuard, spawn_scoped},
    },
    strong::raft::state_machine::StateMachineStore,
    transport::{
        Lane, Peer, Transport,
        rpc::{self, Rpc},
    },
};

const NOTICE_INTERVAL: Duration = Duration::from_secs(1);

/// Reports the replay's progress to the other members, until the guard is dropped.
pub(crate) fn announce_replay<R: Runtime>(
    node: u64,
    store: &StateMachineStore<R>,
    transport: Arc<dyn Transport>,
) -> TaskGuard {
    let committed = store.log.state().committed.map_or(0, |id| id.index);
    // The task may briefly outlive a failed startup, and must not keep the table files open.
    let state = Arc::downgrade(&store.state);
    let progress = move || {
        let state = state.upgrade()?;
        state.with_cached_summary(|summary| (summary.applied(), summary.membership().clone())).ok()
    };

    spawn_scoped::<R>(async move {
        R::sleep(NOTICE_INTERVAL).await;
        tracing::info!(
            committed,
            "replaying the log; the node will serve requests once the replay has finished"
        );

        while let Some((applied, membership)) = progress() {
            let entries_left = committed.saturating_sub(applied.map_or(0, |id| id.index));
            let notice = rpc::Replaying { node, entries_left };

            // Connections are keyed by `Peer`, and Raft always sets `disk`. Leaving it out keeps
            // Raft from reusing a connection that was made before startup ended.
            let peers: Vec<Peer> = membership
                .nodes()
                .filter(|(id, _)| **id != node)
                .map(|(id, member)| Peer { addr: member.addr.clone(), node: Some(*id), disk: None })
                .collect();

            let calls = join_all(
                peers
                    .iter()
                    .map(|to| notice.clone().call(&*transport, to, Lane::Client, NOTICE_INTERVAL)),
            );
            join(calls, R::sleep(NOTICE_INTERVAL)).await;
        }
    })
}
