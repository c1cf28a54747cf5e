//! Polls each node's role and term during a run, so that the timeline can show the leader.
//!
//! The observations are written to the history, from which [`nodes`] reads them back. A leadership
//! that is shorter than the polling interval may be missed.
//!
//! # Invariants
//!
//! - An event is written only when a node's status or reachability changes, which keeps the history
//!   small.
//! - Events are attributed to the nemesis, so checkers ignore them.
//! - Nodes are polled independently, so a paused node does not delay observations of the others.

use std::time::Duration;

use futures_util::future::select_all;
use sixbells::Role;
use sixbells_checker::{history::Recorder, nodes};
use tokio::time::sleep;

use super::{Cluster, State};
use crate::processes::nemesis::Target;

/// The delay between status requests to a node. An election takes several times as long.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Polls all nodes indefinitely.
pub(crate) async fn observe(cluster: &Cluster, recorder: &Recorder) -> ! {
    let pollers =
        cluster.nodes().into_iter().map(|node| Box::pin(poll_loop(cluster, recorder, node)));
    select_all(pollers).await.0
}

async fn poll_loop(cluster: &Cluster, recorder: &Recorder, node: u64) -> ! {
    let mut previous = None;
    loop {
        let current = match cluster.state(node).await {
            Some(State::Strong(status)) => (role_name(status.role), Some(status.term)),
            // Eventual mode has no roles.
            Some(State::Eventual(_)) => ("running", None),
            None => (nodes::SILENT, None),
        };
        if previous != Some(current) {
            recorder.nemesis(nodes::STATUS, nodes::status(node, current.0, current.1));
            previous = Some(current);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
        Role::Stopped => "stopped",
        _ => "of a role that this build does not know",
    }
}
