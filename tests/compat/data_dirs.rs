//! Prepares data directories on the real file system.

use std::path::Path;

use sixbells::StateMachine;

use crate::support::{real_time, with_retries};

/// Forms a cluster of one node in `dir`, and stops it. The directory then has a log.
pub(crate) async fn found_single_node<S: StateMachine>(dir: impl AsRef<Path>) {
    let node = real_time::single_node::<S>(dir).start().await.unwrap();
    with_retries(async || node.read_with(|_| ()).await).await;
    node.shutdown().await;
}
