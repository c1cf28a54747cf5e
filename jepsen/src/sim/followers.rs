//! A task for each node of a simulated cluster that follows the changes there.
//!
//! In: a cluster. Out: a [`Mirror`] that knows the commands of which they were told.
//!
//! Invariant: each goes on from where it was, also after its node was cut off or restarted.
//!
//! Does not: judge what they were told.

use std::{sync::Arc, time::Duration};

use sixbells::{Error, StateMachine, runtime::AsyncRuntime};

use super::{SimRuntime, cluster::Cluster, world};
use crate::{
    mirror::Mirror,
    subject::{Answer, Question},
};

/// How long one waits after an error, or for its node.
const PAUSE: Duration = Duration::from_millis(100);

/// Starts a task for each node that follows the changes there, up to the time `until`.
pub(super) fn begin<S: StateMachine>(
    cluster: &Arc<Cluster<S>>,
    mirror: &Mirror,
    (nodes, until): (u64, Duration),
) {
    for node in 1..=nodes {
        let (cluster, mirror) = (cluster.clone(), mirror.clone());
        world::spawn_on(world::HARNESS, async move {
            // How many commands it knows, and the position of the last one.
            let mut known = None;
            while world::now() < until {
                let Some((count, from)) = known else {
                    let state = cluster.ask(node, |node| async move {
                        let mut state = node.handle().watch(Question::Summary);
                        (state.next().await, state.position())
                    });
                    match state.await {
                        Some((Ok(Answer::Summary { position, .. }), at)) => {
                            known = Some((position, at));
                        }
                        _ => SimRuntime::sleep(PAUSE).await,
                    }
                    continue;
                };
                let change = cluster
                    .ask(node, |node| async move { node.handle().changes(from).next().await });
                match change.await {
                    Some(Ok(change)) => {
                        mirror.is_told(count, change.command.number);
                        known = Some((count + 1, change.position));
                    }
                    // The node no longer keeps the next changes.
                    Some(Err(Error::Refused(_))) => known = None,
                    _ => SimRuntime::sleep(PAUSE).await,
                }
            }
        });
    }
}
