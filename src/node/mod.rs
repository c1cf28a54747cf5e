//! Node configuration, startup and lifecycle.
//!
//! [`builder`] collects the settings, `validate` checks them, `safety` refuses unsafe ones, and
//! `setup` assembles the components. The result is a [`Node`], or its counterpart in `eventual`.
//!
//! When `shutdown` returns, the data directory and port have been released, unless the disk stalled
//! or the 20 s timeout expired. A dropped node serves no requests, and its handles return
//! `Stopped`.

pub(crate) mod admin;
pub(crate) mod builder;
pub(crate) mod eventual;
mod executor;
mod from_env;
pub(crate) mod if_members;
mod in_memory;
mod join;
mod locality;
pub(crate) mod memory_cluster;
pub(crate) mod offline;
mod replica;
pub(crate) mod running;
mod safety;
#[cfg(feature = "http")]
mod serve;
mod settings_warning;
pub(crate) mod setup;
mod strong;
mod validate;

use std::{fmt, path::Path, pin::pin};

use futures_util::future::{Either, select};

use self::strong::RunningStrong;
use crate::{
    error::{Error, stop_reason::StopReason},
    handle::{
        Handle,
        leadership::{Lead, LeadershipChanges},
    },
    machine::StateMachine,
    status::{health::Health, strong::Status},
    storage::Backup,
    transport::rpc::AdminRequest,
    why::Why,
};

/// A running member of a strongly consistent (Raft) cluster.
///
/// Start one with [`Node::replica`], and read and write through its [`handle`](Self::handle). The
/// node itself provides health checks, membership changes and backups.
///
/// ```no_run
/// # use serde::{Deserialize, Serialize};
/// # use sixbells::Node;
/// # #[derive(Clone, Default, Serialize, Deserialize)]
/// # struct Counter(u64);
/// # impl sixbells::StateMachine for Counter {
/// #     type Command = u64;
/// #     type Response = u64;
/// #     type Query = ();
/// #     type Answer = u64;
/// #     fn apply(&mut self, n: u64) -> u64 { self.0 += n; self.0 }
/// #     fn query(&self, (): ()) -> u64 { self.0 }
/// # }
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// let peers = [(1, "127.0.0.1:7001")];
/// let node = Node::<Counter>::builder(1).data_dir("data/1").peers(peers).start().await?;
/// println!("{}", node.status());
///
/// // Node 2 is already running, with an empty data directory and no peers.
/// node.add(2, "127.0.0.1:7002").await?;
///
/// node.shutdown().await;
/// # Ok(())
/// # }
/// ```
///
/// Use [`shutdown`](Self::shutdown) to stop gracefully. Dropping the node stops it immediately,
/// without a leadership transfer. The port and data directory are then released shortly after the
/// last [`Handle`] is dropped.
#[doc(alias = "raft", alias = "server")]
pub struct Node<S> {
    handle: Handle<S>,
    running: RunningStrong,
}

impl<S> fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Node").field(&self.running.control.status().id).finish()
    }
}

impl<S: StateMachine> Node<S> {
    pub(crate) fn from_running(running: RunningStrong) -> Self {
        Self { handle: Handle::new(running.control.clone()), running }
    }

    /// Reinterprets this node with the types of another application version. Used by the test kit.
    #[doc(hidden)]
    pub fn spoken_to_as<T: StateMachine>(self) -> Node<T> {
        Node::from_running(self.running)
    }

    /// Returns a handle for reading and writing through this node.
    pub fn handle(&self) -> Handle<S> {
        self.handle.clone()
    }

    /// Performs a linearizable read with a closure. See [`Handle::read_with`].
    ///
    /// # Errors
    /// Fails like [`Handle::read`], or with `Refused` if `read` panics.
    pub async fn read_with<T: Send>(&self, read: impl FnOnce(&S) -> T + Send) -> Result<T, Error> {
        self.handle.read_with(read).await
    }

    /// Returns this node's current status.
    pub fn status(&self) -> Status {
        self.running.control.status()
    }

    /// Runs the liveness check. Exit the process if the result is not [ok](Health::is_ok).
    ///
    /// The check fails if the node has stopped, or if one fsync has been pending for 60 s. It also
    /// fails if one `apply` call has run for 60 s, although another member applied that entry in
    /// half the time. The failure of another node never makes it fail.
    #[doc(alias = "liveness", alias = "health")]
    pub fn alive(&self) -> Health {
        self.running.control.liveness()
    }

    /// Runs the readiness check. A node is ready if it is a member, knows a leader, has caught up,
    /// and is not rejecting requests because of a split brain.
    #[doc(alias = "readiness")]
    pub fn ready(&self) -> Health {
        self.running.control.readiness()
    }

    /// Returns this node's gauges and the process's other sixbells metrics, in the Prometheus text
    /// format. No metrics recorder is required. See [`docs/monitoring.md`].
    ///
    /// [`docs/monitoring.md`]: https://docs.rs/crate/sixbells/latest/source/docs/monitoring.md
    #[doc(alias = "prometheus")]
    pub fn metrics(&self) -> String {
        self.running.control.metrics()
    }

    /// Diagnoses the cluster and suggests remedies.
    ///
    /// This contacts every member, and takes up to 3 s if one is down. Concurrent callers share a
    /// result, which may be up to half a second old.
    #[doc(alias = "diagnose")]
    pub async fn why(&self) -> Why {
        self.running.diagnose().await
    }

    /// Adds a voter to the cluster, or promotes a learner. This operation is idempotent.
    ///
    /// First start the new node with an empty data directory and no `peers`. It joins as a learner,
    /// and is promoted once it has caught up.
    ///
    /// # Errors
    /// - `Refused` if the ID was ever used with a different data directory.
    /// - `Unknown` if the node did not catch up within `Config::snapshot_timeout`. It remains a
    ///   learner, and calling `add` again resumes the operation.
    #[doc(alias = "add_voter", alias = "promote", alias = "change_membership")]
    pub async fn add(&self, id: u64, addr: impl Into<String>) -> Result<(), Error> {
        self.running.execute_admin(AdminRequest::Add { node: id, addr: addr.into() }).await
    }

    /// Adds a learner (non-voting reader).
    ///
    /// A learner replicates the log and can serve `read_local` and `read_within` close to its
    /// clients. Writes never wait for it, and it does not block a rolling upgrade while it is down.
    /// Start the node as described for [`add`](Self::add), which can also promote it later.
    ///
    /// # Errors
    /// Fails like [`add`](Self::add). Returns `Refused` if the node is a voter.
    #[doc(alias = "add_learner", alias = "learner", alias = "non-voter")]
    pub async fn add_reader(&self, id: u64, addr: impl Into<String>) -> Result<(), Error> {
        self.running.execute_admin(AdminRequest::AddLearner { node: id, addr: addr.into() }).await
    }

    /// Makes a membership change conditional on the current membership, including learners, being
    /// exactly `members`.
    ///
    /// This keeps concurrent operators or scripts from undoing each other's changes:
    /// `node.if_members([1, 2, 3]).replace(3, 5, addr)`. An operation's own steps do not violate
    /// its precondition, so it is safe to retry.
    pub fn if_members(&self, members: impl IntoIterator<Item = u64>) -> if_members::IfMembers<'_> {
        if_members::IfMembers { running: &self.running, members: members.into_iter().collect() }
    }

    /// Removes a member. Its ID can never be reused. Does nothing if there is no such member.
    ///
    /// # Errors
    /// Returns `Refused` if the member is the last voter.
    pub async fn remove(&self, id: u64) -> Result<(), Error> {
        self.running.execute_admin(AdminRequest::Remove { node: id }).await
    }

    /// Replaces the member `lost`, whose disk is gone or corrupt, with a new node that has a new
    /// ID.
    ///
    /// The new node catches up first. The two are then swapped in one membership change, so the
    /// quorum size never shrinks.
    ///
    /// # Errors
    /// Returns `Refused` if `id` has been used before.
    pub async fn replace(&self, lost: u64, id: u64, addr: impl Into<String>) -> Result<(), Error> {
        self.running
            .execute_admin(AdminRequest::Replace { lost, node: id, addr: addr.into() })
            .await
    }

    /// Transfers leadership to the voter `to`, and waits until it is the leader.
    ///
    /// Writes wait meanwhile. The target needs two-way links to a majority of the voters. It must
    /// receive the leader's log within two election timeouts, and apply it within two more. Unlike
    /// a membership change, a transfer works even if the leader is stuck in `apply`.
    ///
    /// # Errors
    /// - `Refused` if the target is not a voter, is unreachable, or lags in replicating or applying
    ///   the log.
    /// - `Unknown` if the target did not become leader within `Config::request_timeout`, or another
    ///   node was elected. No data is lost, and the cluster elects a leader as usual.
    #[doc(alias = "move_leader")]
    pub async fn transfer_leadership(&self, to: u64) -> Result<(), Error> {
        self.running.execute_admin(AdminRequest::TransferLeadership { to }).await
    }

    /// Takes a snapshot of this node's state, and waits until it is durable.
    ///
    /// # Errors
    /// Returns `Overloaded` if there is not enough disk space, `Unavailable` if the state cannot be
    /// saved for another reason, or `Stopped` if the node has stopped.
    pub async fn snapshot(&self) -> Result<(), Error> {
        let control = &self.running.control;
        control.snapshot().await.map_err(|error| control.annotate_if_stopped(error))
    }

    /// Writes an online backup of the cluster's state to `path`.
    ///
    /// The backup includes every write acknowledged before this call. It is read back and verified
    /// before it replaces any existing file. Use [`Builder::restore`](crate::Builder::restore) to
    /// start a new cluster from it.
    ///
    /// # Errors
    /// Returns `Refused` if the file cannot be written, or `Unavailable` if there is no leader.
    pub async fn backup(&self, path: impl AsRef<Path>) -> Result<Backup, Error> {
        self.backup_with(path, |_, _| {}).await
    }

    /// Like [`backup`](Self::backup), but calls `progress` with the bytes written so far and the
    /// total size.
    ///
    /// # Errors
    /// See [`backup`](Self::backup).
    pub async fn backup_with(
        &self,
        path: impl AsRef<Path>,
        progress: impl Fn(u64, u64) + Send + Sync,
    ) -> Result<Backup, Error> {
        self.running.backup(path.as_ref(), &progress).await
    }

    /// Runs a task whenever this node is the leader. Call this on every member. It returns when the
    /// node stops.
    ///
    /// The task starts when the node becomes leader, and is cancelled at its next `await` when
    /// leadership is lost. If the task finishes by itself, it runs again the next time this node
    /// becomes leader.
    ///
    /// Blocking code and spawned tasks are not cancelled, so they could overlap with the next
    /// leader's task. Guard them with [`Lead::run_blocking`], [`Lead::check`] and [`Lead::ended`].
    ///
    /// A process pause or a slow clock can also make two members' tasks overlap briefly.
    /// [`Lead::write`] is safe even then. External systems can reject the stale leader by its
    /// fencing [`token`](Lead::token).
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn send_reminders() -> u64 { 7 }
    /// # async fn example<S: sixbells::StateMachine<Command = u64>>(node: sixbells::Node<S>) {
    /// node.while_leading(|lead| async move {
    ///     loop {
    ///         let sent = send_reminders().await;
    ///         if let Err(error) = lead.write(sent).await {
    ///             eprintln!("write failed: {error}");
    ///         }
    ///         tokio::time::sleep(Duration::from_mins(1)).await;
    ///     }
    /// })
    /// .await;
    /// # }
    /// ```
    #[doc(alias = "leader election", alias = "singleton")]
    pub async fn while_leading<W: Future<Output = ()>>(&self, work: impl Fn(Lead<S>) -> W) {
        let node = &self.running.control;
        while let Some(run) = node.wait_for_leadership().await {
            let term_guard = run.term_guard();
            let run_ended = node.wait_for_run_end(&term_guard);
            let work = pin!(work(Lead::new(node.clone(), self.handle(), &run)));
            // A run is one period of leadership. If `work` finishes first, wait for the run to end,
            // so that `work` is not restarted within it.
            if let Either::Left(((), run_ended)) = select(work, run_ended).await {
                run_ended.await;
            }
        }
    }

    /// Subscribes to leader changes, starting with the current leader.
    pub fn leadership(&self) -> LeadershipChanges {
        LeadershipChanges::new(self.running.control.clone())
    }

    /// Serves until `signal` completes or a fault stops the node, then shuts down. End `main` with
    /// this call, so that the process exits with an error after a fault.
    ///
    /// `signal` is any future, such as `tokio::signal::ctrl_c()`. Its output is ignored. Requests
    /// in flight get up to a second to finish. Then the node performs a
    /// [`shutdown`](Self::shutdown), which ends its watches and releases its ports and data
    /// directory. A call to `shutdown` from another task has the same result as the signal.
    ///
    /// # Errors
    /// Returns the fault, if one stopped the node before the shutdown started.
    #[doc(alias = "graceful shutdown", alias = "sigterm", alias = "serve")]
    pub async fn run_until(&self, signal: impl Future) -> Result<(), StopReason> {
        self.running.run_until(signal, self.shutdown()).await
    }

    /// Waits until the node stops after a fault, such as a failed fsync, corruption or a panic in
    /// the state machine, and returns the reason.
    ///
    /// This returns after a short delay (one to two seconds with the default timeouts), so that
    /// peers can fetch the reason for their diagnostics. It also returns after a shutdown. Prefer
    /// [`run_until`](Self::run_until), which distinguishes the two cases.
    pub async fn stopped(&self) -> String {
        self.running.control.stopped().await
    }

    /// Returns the code of the fault that stopped the node, without shutting it down as
    /// [`run_until`](Self::run_until) does. For the simulator.
    #[doc(hidden)]
    pub fn fault_code(&self) -> Option<crate::error::ErrorCode> {
        Some(self.running.control.fault()?.code)
    }

    /// Shuts the node down gracefully and releases its ports and data directory. A leader transfers
    /// leadership first. Remaining handles return [`Error::Stopped`].
    ///
    /// Shutdown stops waiting once the disk has stalled for 5 s, or after 20 s in total. In that
    /// case, the directory stays locked until the disk responds or the process exits.
    pub async fn shutdown(&self) {
        let running = &self.running;
        running.shut_down(running.control.clone().shutdown(running.storage.clone())).await;
    }
}
