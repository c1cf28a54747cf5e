//! Adapts strong mode to the type-erased traits used by [`Node`](crate::Node) and the admin server.

use std::{path::PathBuf, sync::Arc, time::Duration};

use super::running::{NodeControl, RunningNode};
use crate::{
    error::{CodedError, Error, StartError},
    handle::leadership_backend::LeadershipBackend,
    node::admin::{self, AdminSource},
    runtime::{BoxFuture, Instant, Runtime, spawner::NodeSpawner},
    status::{health::Health, strong::Status, trace::Trace},
    storage::{Backup, data_dir::StorageHandles},
    strong::{Strong, ignore_never_member, metrics},
    transport::{Transport, rpc::AdminRequest, transfer::backup::Progress},
    why::Why,
};

/// A type-erased [`Node`](crate::Node).
pub(crate) type RunningStrong = RunningNode<dyn StrongControl, Arc<StorageHandles>>;

/// Node operations that are specific to strong mode.
pub(crate) trait StrongControl: NodeControl + LeadershipBackend {
    fn status(&self) -> Status;
    fn join<'a>(
        &'a self,
        client: Option<&'a dyn Transport>,
    ) -> BoxFuture<'a, Result<(), StartError>>;
    fn snapshot(&self) -> BoxFuture<'_, Result<(), Error>>;
    fn shutdown(self: Arc<Self>, storage: Arc<StorageHandles>) -> BoxFuture<'static, ()>;
}

impl<R: Runtime> StrongControl for Strong<R> {
    fn status(&self) -> Status {
        self.health.status()
    }

    fn join<'a>(
        &'a self,
        client: Option<&'a dyn Transport>,
    ) -> BoxFuture<'a, Result<(), StartError>> {
        Box::pin(async move {
            let joined = self.membership.join_or_claim(client).await;
            let Some(assignment) = joined.map_err(StartError::Join)? else { return Ok(()) };

            // Stop first, so that no entry can arrive under the old ID.
            self.stop().await;
            self.membership.store_assignment(assignment).await?;
            Err(StartError::Reassigned(assignment.node))
        })
    }

    fn snapshot(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.snapshots.snapshot())
    }

    fn shutdown(self: Arc<Self>, storage: Arc<StorageHandles>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.leadership.transfer_leader_before_shutdown().await;
            // Take no checkpoint here: it would hide recent commands from the next replay check.
            self.stop().await;
            storage.release::<R>().await;
        })
    }
}

impl<R: Runtime> NodeControl for Strong<R> {
    fn spawner(&self) -> &NodeSpawner {
        &self.ctx.spawner
    }

    fn execute_admin(&self, op: AdminRequest) -> BoxFuture<'_, Result<(), Error>> {
        let is_removal = matches!(op, AdminRequest::Remove { .. });
        let result =
            self.membership.run_admin_op(op, R::Instant::now() + self.ctx.config.snapshot_timeout);
        // Removing an unknown node counts as success. Map the result here, so that the audit log
        // records what the caller sees.
        Box::pin(async move {
            if is_removal { ignore_never_member(result.await) } else { result.await }
        })
    }

    fn backup<'a>(
        &'a self,
        path: PathBuf,
        progress: Progress<'a>,
    ) -> BoxFuture<'a, Result<Backup, Error>> {
        Box::pin(self.snapshots.backup(path, progress))
    }

    fn stopped(&self) -> BoxFuture<'_, String> {
        Box::pin(async move {
            let raft_reason = metrics::wait_for_stop::<R>(self.ctx.raft.metrics()).await;
            if !self.ctx.is_closed() {
                // Let peers fetch the stop reason first, because the caller may exit the process.
                self.lifecycle.linger_for_peers().await;
            }
            let reason = self.ctx.state.fault().unwrap_or(raft_reason);
            // Add the message of the application's panic, if there was one.
            self.ctx.state.panic.append_to(reason)
        })
    }

    fn fault(&self) -> Option<CodedError> {
        let text = self.ctx.state.panic.append_to(self.health.status().fault?);
        Some(self.ctx.fault_code().with_message(text))
    }

    fn is_busy(&self) -> bool {
        // Calls the inherent method of `Strong`, so this does not recurse.
        self.is_busy()
    }

    fn shutdown_stall_time(&self) -> Duration {
        // Report no stall until the node is closed, so that the leadership transfer can finish
        // even if the disk has stalled.
        if self.ctx.is_closed() { self.ctx.log_stall_time() } else { Duration::ZERO }
    }

    fn close(&self) {
        self.lifecycle.close();
    }
}

impl<R: Runtime> AdminSource for Strong<R> {
    fn liveness(&self) -> Health {
        self.health.alive()
    }

    fn readiness(&self) -> Health {
        self.health.ready()
    }

    fn metrics(&self) -> String {
        self.health.metrics()
    }

    fn status_json(&self) -> String {
        admin::to_json(&self.health.status())
    }

    fn member_addrs(&self) -> Vec<String> {
        let status = self.health.status();
        status.voters.into_values().chain(status.learners.into_values()).map(|m| m.addr).collect()
    }

    fn diagnose(&self) -> BoxFuture<'_, Why> {
        Box::pin(self.health.diagnose_cluster())
    }

    fn trace(&self, request: u128) -> Option<BoxFuture<'_, Trace>> {
        Some(Box::pin(self.health.trace(request)))
    }
}

/// Waits until a node without a log has joined, and shuts it down if it cannot.
pub(super) async fn join_or_shut_down(
    node: &RunningStrong,
    client: Option<&dyn Transport>,
) -> Result<(), StartError> {
    let Err(error) = node.control.join(client).await else { return Ok(()) };
    node.shut_down(node.control.clone().shutdown(node.storage.clone())).await;
    Err(error)
}
