//! A node: how it is configured, and what a program does with it apart from reading and writing.
//!
//! Owns [`Node`]: membership, leadership, snapshots, status, and shutdown. [`builder`] has the user's settings,
//! `checks` refuses wrong ones, `recovery` reads the disk, `setup` connects the parts. `eventual` has the node of the other mode.
//!
//! Invariants
//! - When `shutdown` returns, the data directory and the port are free, unless the disk hangs or it has taken 20 s.
//! - A dropped node serves nothing, and its handles return `Stopped`.

pub(crate) mod builder;
mod checks;
pub(crate) mod eventual;
pub(crate) mod if_members;
mod recovery;
pub(crate) mod running;
pub(crate) mod setup;
mod strong;

use std::{fmt, path::Path, pin::pin};

use futures_util::future::{Either, select};

use self::strong::RunningStrong;
use crate::{
    base::error::Error,
    facts::{health::Health, status::Status},
    handle::{
        Handle,
        leadership::{Lead, LeadershipChanges},
    },
    machine::StateMachine,
    storage::Backup,
    transport::rpc::Admin,
    why::Why,
};

/// A running node.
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
/// // Node 2 runs already. It was started with an empty data directory and without peers.
/// node.add(2, "127.0.0.1:7002").await?;
///
/// node.shutdown().await;
/// # Ok(())
/// # }
/// ```
///
/// [`shutdown`](Self::shutdown) frees the port and the data directory before it returns. Dropping the node instead
/// stops it at once, and it does not hand over the leadership. Port and directory are then free a moment after the
/// last [`Handle`] is dropped too.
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
    pub(crate) fn of(running: RunningStrong) -> Self {
        Self { handle: Handle::new(running.control.clone()), running }
    }

    /// Gives this node the types of another release of its machine. For the test kit: a client would do.
    #[doc(hidden)]
    pub fn spoken_to_as<T: StateMachine>(self) -> Node<T> {
        Node::of(self.running)
    }

    /// A handle that reads and writes through this node.
    pub fn handle(&self) -> Handle<S> {
        self.handle.clone()
    }

    /// The node's status.
    pub fn status(&self) -> Status {
        self.running.control.status()
    }

    /// Whether this node works at all. It depends on no other node: end the process if this is not
    /// [`ok`](Health::is_ok).
    pub fn alive(&self) -> Health {
        self.running.control.alive()
    }

    /// Whether this node can serve requests: it is a member, knows a leader, and has caught up.
    pub fn ready(&self) -> Health {
        self.running.control.ready()
    }

    /// All metrics of this process in the text format of Prometheus. No recorder is needed.
    pub fn metrics(&self) -> String {
        self.running.control.metrics()
    }

    /// What is wrong with the cluster, and what to do about it. Asks all members, and takes up to 3 s if one is down. The answer
    /// may be half a second old, for callers that ask at the same time share one answer.
    pub async fn why(&self) -> Why {
        self.running.control.why().await
    }

    /// Adds a node to the cluster. Start that node first, with an empty data directory and without peers.
    ///
    /// It begins as a learner. It gets a vote once its own state has caught up. Calling this again is harmless.
    ///
    /// # Errors
    /// `Refused` if the id was ever used with another disk. `Unknown` if the node did not catch up within
    /// `Config::snapshot_timeout`. It is a learner then, and calling this again continues from there.
    pub async fn add(&self, id: u64, addr: impl Into<String>) -> Result<(), Error> {
        self.running.order(Admin::Add { node: id, addr: addr.into() }).await
    }

    /// Adds a member without a vote. It follows the log, and answers `read_local` and `read_within` near its callers. No write waits for
    /// it, and no upgrade while it is away. Start it as for [`add`](Self::add), which later gives it a vote if you want that.
    ///
    /// # Errors
    /// As [`add`](Self::add). `Refused` for a voter, and for a cluster's first reader unless every member answers and runs this build.
    pub async fn add_reader(&self, id: u64, addr: impl Into<String>) -> Result<(), Error> {
        self.running.order(Admin::AddReader { node: id, addr: addr.into() }).await
    }

    /// For an order that is refused unless these are the members, with and without a vote. So two operators or scripts do not undo
    /// each other: `node.if_members([1, 2, 3]).replace(3, 5, addr)`. The order's own steps are no other change, so it may be repeated.
    pub fn if_members(&self, members: impl IntoIterator<Item = u64>) -> if_members::IfMembers<'_> {
        if_members::IfMembers { running: &self.running, members: members.into_iter().collect() }
    }

    /// Removes a member. Its id can never be used again. If there is no such member, nothing happens.
    ///
    /// # Errors
    /// `Refused` for the last voter.
    pub async fn remove(&self, id: u64) -> Result<(), Error> {
        self.running.order(Admin::Remove { node: id }).await
    }

    /// Replaces a member that lost its disk, or whose disk is damaged, with a new node under a new id.
    ///
    /// The new node catches up first. Then both change places in one step, so the majority never shrinks.
    ///
    /// # Errors
    /// `Refused` if the new id was used before.
    pub async fn replace(&self, lost: u64, id: u64, addr: impl Into<String>) -> Result<(), Error> {
        self.running.order(Admin::Replace { lost, node: id, addr: addr.into() }).await
    }

    /// Hands the leadership over to another voter. Returns once that node leads.
    ///
    /// # Errors
    /// `Refused` if the node is not a voter, cannot be reached, or lacks entries. `Unknown` if it does not lead
    /// within `Config::request_timeout`, or if another node was elected. Nothing is lost then, and some node will
    /// lead.
    pub async fn transfer_leadership(&self, to: u64) -> Result<(), Error> {
        self.running.order(Admin::TransferLeadership { to }).await
    }

    /// Takes a snapshot of this node's state. Returns once it is durable.
    ///
    /// # Errors
    /// `Overloaded` if the disk has no room for it. `Stopped` if the node has stopped.
    pub async fn snapshot(&self) -> Result<(), Error> {
        self.running.control.snapshot().await
    }

    /// Writes the cluster's state to a file, while it is in use. The backup has every write that was acknowledged before
    /// this was called. It was read back when this returns. A file of that name is then replaced.
    ///
    /// [`Builder::restore`](crate::Builder::restore) begins a new cluster with it.
    ///
    /// # Errors
    /// `Refused` if the file cannot be written. `Unavailable` without a leader.
    pub async fn backup(&self, path: impl AsRef<Path>) -> Result<Backup, Error> {
        self.backup_with(path, |_, _| {}).await
    }

    /// As [`backup`](Self::backup), but `progress` is told how many bytes there are, and how many there will be.
    ///
    /// # Errors
    /// As [`backup`](Self::backup).
    pub async fn backup_with(
        &self,
        path: impl AsRef<Path>,
        progress: impl Fn(u64, u64) + Send + Sync,
    ) -> Result<Backup, Error> {
        self.running.backup(path.as_ref(), &progress).await
    }

    /// Does work that one member at a time is to do: call this on every member. The work begins when this node leads, and is dropped
    /// at its next `await` when it does no more. If it ends by itself, it begins again with the next leadership of this node. This
    /// returns once the node has stopped.
    ///
    /// Work that blocks goes on beside the next leader, and so does a task that it has spawned. Use [`Lead::run_blocking`],
    /// [`Lead::check`] and [`Lead::ended`] there.
    ///
    /// Two members may also overlap for a moment, if one stood still or its clock is slow. What the work does through [`Lead::write`]
    /// is safe even then. Systems outside can refuse the older one by its [`token`](Lead::token).
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn send_reminders() -> u64 { 7 }
    /// # async fn example<S: sixbells::StateMachine<Command = u64>>(node: sixbells::Node<S>) {
    /// node.while_leading(|lead| async move {
    ///     loop {
    ///         let sent = send_reminders().await;
    ///         if let Err(error) = lead.write(sent).await {
    ///             eprintln!("not written down: {error}");
    ///         }
    ///         tokio::time::sleep(Duration::from_secs(60)).await;
    ///     }
    /// })
    /// .await;
    /// # }
    /// ```
    pub async fn while_leading<W: Future<Output = ()>>(&self, work: impl Fn(Lead<S>) -> W) {
        let node = &self.running.control;
        while let Some(begun) = node.until_leading().await {
            let tenure = begun.tenure();
            let deposed = node.until_over(&tenure);
            let work = pin!(work(Lead::new(node.clone(), &begun)));
            if let Either::Left(((), deposed)) = select(work, deposed).await {
                deposed.await;
            }
        }
    }

    /// The current leader, and each change of leadership.
    pub fn leadership(&self) -> LeadershipChanges {
        LeadershipChanges::new(self.running.control.clone())
    }

    /// Waits until the node stops because of a fault, such as a failed sync, damage, or a panic in the state machine.
    /// Returns the reason, after the other members have had the time to ask for it: one to two seconds with the default
    /// timeouts. If your process runs one node, end it then, with an error.
    pub async fn stopped(&self) -> String {
        self.running.control.stopped().await
    }

    /// Stops the node, and frees the port and the data directory. A leader first hands over the leadership. Remaining
    /// handles return [`Error::Stopped`].
    ///
    /// It waits until the disk has hung for 5 s, and 20 s at most. The directory then stays locked until the disk answers, or the
    /// process ends.
    pub async fn shutdown(&self) {
        let running = &self.running;
        running.shut_down(running.control.clone().shutdown(running.held.clone())).await;
    }
}
