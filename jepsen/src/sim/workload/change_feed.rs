//! A workload that consumes the change feed on every node.
//!
//! Each consumer resumes from its last position, even after a partition or a restart of its node.
//! It records the commands that it receives in a [`Mirror`], which is checked against the apply
//! order at the end of the run.

use std::{sync::Arc, time::Duration};

use sixbells::{Error, StateMachine, runtime::AsyncRuntime};

use crate::{
    client::watcher::Mirror,
    machine::instrumented::{Answer, Question},
    sim::{SimRuntime, cluster::Cluster, world},
};

/// The retry delay after an error, or while the node is down.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Spawns one change feed consumer per initial node. The consumers stop at the deadline.
pub(crate) fn spawn<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    mirror: &Mirror,
    nodes: u64,
    deadline: Duration,
) {
    for node in 1..=nodes {
        let cluster = cluster.clone();
        let mirror = mirror.clone();
        world::spawn_on(world::HARNESS, async move {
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

                let change = cluster
                    .ask(node, |node| async move { node.handle().changes(from).next().await });
                match change.await {
                    Some(Ok(change)) => {
                        mirror.record_change(count, change.command.number);
                        cursor = Some((count + 1, change.position));
                    }
                    // The node has discarded the next changes, so start over from its current
                    // state.
                    Some(Err(Error::Refused(_))) => cursor = None,
                    _ => SimRuntime::sleep(RETRY_DELAY).await,
                }
            }
        });
    }
}
