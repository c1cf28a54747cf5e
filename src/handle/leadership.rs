//! The public API for leader tasks and leadership notifications.
//!
//! A *leader task* is application code that runs only while its node is the Raft leader
//! (`Node::while_leading`). A [`LeaderTaskRun`] represents one run of that task, and a term can
//! have several runs. The task receives a [`Lead`], a leadership guard that becomes permanently
//! invalid when the run ends. The Raft node detects leadership changes, and exposes them through
//! [`LeadershipBackend`].

use std::{fmt, sync::Arc};

use futures_util::stream::{Stream, StreamExt, unfold};

use super::{
    Handle,
    backend::{decode_response, versioned_command},
    fenced::FencedBackend,
    leadership_backend::{LeaderTaskRun, Leadership, LeadershipBackend, TermGuard},
};
use crate::{error::Error, machine::StateMachine};

/// A subscription to leader changes, returned by [`Node::leadership`](crate::Node::leadership).
pub struct LeadershipChanges {
    node: Arc<dyn LeadershipBackend>,
    last: Option<Leadership>,
}

impl LeadershipChanges {
    pub(crate) fn new(node: Arc<dyn LeadershipBackend>) -> Self {
        Self { node, last: None }
    }

    /// Returns the current leadership on the first call, then waits for each change. Returns `None`
    /// once the node has stopped.
    ///
    /// A slow caller may skip intermediate changes, but always sees the latest one.
    pub async fn next(&mut self) -> Option<Leadership> {
        let next = self.node.next_leadership(self.last).await?;
        self.last = Some(next);
        self.last
    }

    /// Converts this into a stream of the results of [`next`](Self::next), which ends when the node
    /// stops.
    pub fn into_stream(self) -> impl Stream<Item = Leadership> + Send + Unpin {
        let changes = unfold(self, |mut feed| async move { Some((feed.next().await?, feed)) });
        Box::pin(changes.fuse())
    }
}

impl fmt::Debug for LeadershipChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeadershipChanges").field("last", &self.last).finish_non_exhaustive()
    }
}

/// The leadership guard passed to a leader task by
/// [`Node::while_leading`](crate::Node::while_leading).
///
/// It is valid for one run of the task.
pub struct Lead<S> {
    node: Arc<dyn LeadershipBackend>,
    term_guard: TermGuard,
    fencing_token: u64,
    handle: Handle<S>,
}

impl<S: StateMachine> Lead<S> {
    pub(crate) fn new(
        node: Arc<dyn LeadershipBackend>,
        handle: Handle<S>,
        run: &LeaderTaskRun,
    ) -> Self {
        let term_guard = run.term_guard();
        let handle = Handle::new(Arc::new(FencedBackend {
            node: handle.backend,
            leadership: node.clone(),
            term_guard: term_guard.clone(),
        }));
        Self { node, term_guard, fencing_token: run.fencing_token, handle }
    }

    /// Returns a [`Handle`] whose writes are fenced to this run of the task, and fail like
    /// [`write`](Self::write). Its reads and watches keep working after the run has ended.
    ///
    /// Its [`write_many`](Handle::write_many) sends one command at a time. For a write that must
    /// outlive the run, use [`Node::handle`](crate::Node::handle).
    pub fn handle(&self) -> Handle<S> {
        self.handle.clone()
    }

    /// Returns a fencing token that increases each time the leader task starts on any node.
    ///
    /// Include it in requests to external systems, and have them reject tokens lower than the
    /// highest they have seen. Two calls to `while_leading` get different tokens, even on the same
    /// leader, so track the highest token of each task separately.
    #[doc(alias = "fencing_token")]
    pub fn token(&self) -> u64 {
        self.fencing_token
    }

    /// Checks that this node is still the leader. This does not block and can be called from any
    /// thread.
    ///
    /// Call it immediately before each external side effect. The process can still be paused right
    /// after the check; only the fencing [`token`](Self::token) protects against that.
    ///
    /// # Errors
    /// Returns [`Error::NotLeader`] if this run of the task has ended, or if another leader could
    /// take over at any moment. The guard is then permanently invalid. If the node turns out to
    /// still be the leader, the task restarts with a new guard.
    pub fn check(&self) -> Result<(), Error> {
        if self.node.check_leadership(&self.term_guard) {
            Ok(())
        } else {
            Err(Error::NotLeader { leader: None })
        }
    }

    /// Waits until [`check`](Self::check) fails. Use this to stop tasks that the leader task has
    /// spawned, because they are not cancelled with it.
    pub async fn ended(&self) {
        self.node.wait_for_run_end(&self.term_guard).await;
    }

    /// Runs blocking code on a separate thread. A thread cannot be cancelled, so `work` must call
    /// [`check`](Self::check) between steps.
    ///
    /// ```no_run
    /// # fn print_invoice(_: u64) {}
    /// # use sixbells::{Error, StateMachine};
    /// # async fn example<S: StateMachine>(lead: sixbells::Lead<S>) -> Result<(), Error> {
    /// lead.run_blocking(|lead| {
    ///     for invoice in 1..=1_000 {
    ///         lead.check()?;
    ///         print_invoice(invoice);
    ///     }
    ///     Ok(())
    /// })
    /// .await
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the error from `work`, [`Error::NotLeader`] if leadership ended before `work`
    /// started, or `Unknown` if `work` panicked.
    pub async fn run_blocking<T, E>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<Error> + Send + 'static,
    {
        let guard = self.clone();
        let (result_tx, result_rx) = tokio::sync::oneshot::channel();
        let run = move || {
            drop(result_tx.send(guard.check().map_err(E::from).and_then(|()| work(&guard))));
        };

        let task_failed = |reason: &dyn fmt::Display| {
            Error::unknown(format!("the blocking task failed: {reason}"))
        };
        self.node.run_blocking(Box::new(run)).await.map_err(|e| task_failed(&e))?;
        result_rx.await.map_err(|e| task_failed(&e))?
    }

    /// Submits a command that is fenced to this run of the leader task. The command is either
    /// applied before the task next starts on any node, or never applied.
    ///
    /// Under overload, it overtakes other callers' writes, and has in-flight limits of its own.
    ///
    /// # Errors
    /// Returns [`Error::NotLeader`] if this run has ended; the command was not executed. After
    /// `Unknown`, the command may have been applied, but cannot be applied once the next run has
    /// started.
    pub async fn write(&self, command: S::Command) -> Result<S::Response, Error> {
        decode_response(&self.handle.backend.write(None, &versioned_command::<S>(&command)).await?)
    }
}

impl<S> Clone for Lead<S> {
    fn clone(&self) -> Self {
        Self {
            node: self.node.clone(),
            term_guard: self.term_guard.clone(),
            fencing_token: self.fencing_token,
            handle: self.handle.clone(),
        }
    }
}

impl<S> fmt::Debug for Lead<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lead").field("token", &self.fencing_token).finish_non_exhaustive()
    }
}
