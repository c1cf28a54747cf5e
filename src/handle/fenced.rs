//! The backend of a leader task's [`Handle`](crate::Handle).
//!
//! Every write is fenced to one run of the task, and all other requests go to the node unchanged.
//! The node's batches are not fenced, so this backend sends commands one at a time.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::sync::Semaphore;

use super::{
    backend::{Aged, Backend, WaitTimer},
    leadership_backend::{LeadershipBackend, TermGuard},
};
use crate::{
    command::proposal::IdempotencyKey,
    encoding::payload::Payload,
    error::Error,
    machine::erased::StateReader,
    runtime::BoxFuture,
    status::watch::{AppliedCommand, WatchCursor, WatchEvent},
    types::ids::RequestId,
};

/// A node's backend, with its writes restricted by `term_guard`.
pub(super) struct FencedBackend {
    pub(super) node: Arc<dyn Backend>,
    pub(super) leadership: Arc<dyn LeadershipBackend>,
    pub(super) term_guard: TermGuard,
}

impl Backend for FencedBackend {
    fn write<'a>(
        &'a self,
        key: Option<IdempotencyKey>,
        command: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<Bytes, Error>> {
        self.leadership.write_as_leader(&self.term_guard, key, command)
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        self.node.sleep(time)
    }

    fn cluster_name(&self) -> &str {
        self.node.cluster_name()
    }

    #[cfg(feature = "http")]
    fn command_bytes_max(&self) -> usize {
        self.node.command_bytes_max()
    }

    #[cfg(feature = "http")]
    fn ensure_running(&self) -> Result<(), Error> {
        self.node.ensure_running()
    }

    fn read<'a>(&'a self, query: &'a dyn Payload) -> BoxFuture<'a, Result<Bytes, Error>> {
        self.node.read(query)
    }

    fn read_with<'a>(&'a self, read: StateReader<'a>) -> BoxFuture<'a, Result<(), Error>> {
        self.node.read_with(read)
    }

    fn read_within<'a>(
        &'a self,
        age: Duration,
        query: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<Bytes, Error>> {
        self.node.read_within(age, query)
    }

    fn read_local<'a>(&'a self, query: &'a dyn Payload) -> BoxFuture<'a, Result<Bytes, Error>> {
        self.node.read_local(query)
    }

    fn read_with_age<'a>(
        &'a self,
        query: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<Aged<Bytes>, Error>> {
        self.node.read_with_age(query)
    }

    fn watch<'a>(
        &'a self,
        query: &'a dyn Payload,
        cursor: Option<WatchCursor>,
        timer: &'a mut WaitTimer,
    ) -> BoxFuture<'a, Result<WatchEvent, Error>> {
        self.node.watch(query, cursor, timer)
    }

    fn changes<'a>(
        &'a self,
        from: u64,
        timer: &'a mut WaitTimer,
    ) -> BoxFuture<'a, Result<Vec<AppliedCommand>, Error>> {
        self.node.changes(from, timer)
    }

    fn wait_for_turn<'a>(
        &'a self,
        id: RequestId,
        command: &'a dyn Payload,
        key: Option<Bytes>,
        limit: Duration,
    ) -> BoxFuture<'a, Result<(), Error>> {
        self.node.wait_for_turn(id, command, key, limit)
    }

    fn random_id(&self) -> RequestId {
        self.node.random_id()
    }

    fn turn_permits(&self) -> Option<&Semaphore> {
        self.node.turn_permits()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.node.spawn(task);
    }

    fn annotate_error(&self, error: Error) -> Error {
        match error {
            // The fence has rejected the write. The node would report that there is no leader.
            Error::NotLeader { .. } => error,
            error => self.node.annotate_error(error),
        }
    }

    fn annotate_read_error(&self, error: Error) -> Error {
        self.node.annotate_read_error(error)
    }
}

impl fmt::Debug for FencedBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fenced")
            .field("node", &self.node)
            .field("term", &self.term_guard.term)
            .finish_non_exhaustive()
    }
}
