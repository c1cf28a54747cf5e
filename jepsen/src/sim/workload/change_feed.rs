//! A workload that consumes the change feed on every node.
//!
//! Each consumer resumes from its last position, even after a partition or a restart of its node.
//! It records the commands that it receives in a [`Mirror`], which is checked against the apply
//! order at the end of the run. If its node reports a change as gone, no other member may have it.

use std::{sync::Arc, time::Duration};

use sixbells::{Refusal, StateMachine, runtime::AsyncRuntime};

use crate::{
    machine::instrumented::{Answer, Question},
    sim::{Host, SimRuntime, client::watcher::Mirror, cluster::Cluster, world},
};

/// The retry delay after an error, or while the node is down.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long the consumers can count on a node to wait for an unreachable member. That is less than the
/// node's limit, because a client may have started the wait.
const SEARCH_TIME_MIN: Duration = Duration::from_secs(25);

/// Spawns one change feed consumer per initial node. The consumers stop at the deadline.
pub(crate) fn spawn<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    mirror: &Mirror,
    nodes: u64,
    deadline: Duration,
) {
    for node in 1..=nodes {
        let consumer = consume_loop(cluster.clone(), mirror.clone(), node, deadline);
        world::spawn_on(world::HARNESS, consumer);
    }
}

async fn consume_loop<S: StateMachine>(
    cluster: Arc<Cluster<S>>,
    mirror: Mirror,
    node: Host,
    deadline: Duration,
) {
    let started = world::now();
    // The number of commands seen so far, and the feed position of the last one.
    let mut cursor = None;
    while world::now() < deadline {
        let Some((count, from)) = cursor else {
            let state = cluster.ask(node, |node| async move {
                let mut state = node.handle().watch(Question::Summary);
                (state.next().await, state.position())
            });
            match state.await {
                Some((Ok(Answer::Summary { position, .. }), at)) => {
                    cursor = Some((position, at));
                }
                _ => SimRuntime::sleep(RETRY_DELAY).await,
            }
            continue;
        };

        let change =
            cluster.ask(node, |node| async move { node.handle().changes(from).next().await });
        match change.await {
            Some(Ok(change)) => {
                mirror.record_change(count, change.command.number);
                cursor = Some((count + 1, change.position));
            }
            Some(Err(error)) if let Some(refusal) = error.refusal() => {
                if refusal == Refusal::Gone
                    && world::now() - started < SEARCH_TIME_MIN
                    && let Some(peer) = find_change(&cluster, node, from).await
                {
                    mirror.record_violation(format!(
                        "node {node} reported a change as gone, although node {peer} has it: {error}"
                    ));
                }
                // Start over from the current state.
                cursor = None;
            }
            _ => SimRuntime::sleep(RETRY_DELAY).await,
        }
    }
}

/// Returns a peer of `node` that delivers the change after position `from`.
async fn find_change<S: StateMachine>(cluster: &Cluster<S>, node: Host, from: u64) -> Option<Host> {
    let status = cluster.status(node)?;
    for peer in status.voters.into_keys().filter(|peer| *peer != node) {
        let change = cluster
            .ask(peer, |peer| async move { peer.handle().changes(from).next().await.is_ok() });
        if change.await == Some(true) {
            return Some(peer);
        }
    }
    None
}
