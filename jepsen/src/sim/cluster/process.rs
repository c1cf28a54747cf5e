//! A node process on a simulated host.
//!
//! [`RunningNode`] wraps a strong-mode or eventual-mode node, so that most of the simulator does
//! not depend on the mode. Its methods must run on the node's own host. The
//! `cluster` ensures that, and also handles restarts.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::future::LocalBoxFuture;
use sixbells::{
    Builder, Config, Environment, Error, ErrorCode, EventualNode, EventualStatus, Handle, Mode,
    Node, StartError, StateMachine, Status,
    runtime::AsyncRuntime,
    storage::{Backup, Identity},
    transport::Transport,
};

use super::{observer::Subject, replicas::ReplicaSettings};
use crate::sim::{
    Host, SimRuntime,
    world::{bug_kind::Bug, disk::SimDisk, log::SimLog, network::SimNetwork},
};

/// The name of every simulated cluster.
pub const CLUSTER: &str = "simulated";

/// The options for starting a node, independent of its application version.
pub struct StartOptions {
    pub node: Host,
    pub listen: String,
    pub config: Config,
    /// The founders. Empty for a node that joins later.
    pub peers: Vec<(Host, String)>,
    /// The addresses through which the node joins by itself.
    pub seeds: Option<Vec<String>>,
    /// The backup to restore.
    pub backup: Option<PathBuf>,
    /// The members to declare lost in a forced recovery.
    pub lost: Vec<Host>,
    /// The preferred leader.
    pub preferred_leader: Option<Host>,
    /// Identifies the executable. A node with another one than before checks its replay.
    pub executable: u64,
    /// Set if the node is a replica, which ignores `node` and `peers`.
    pub replica: Option<ReplicaSettings>,
}

impl StartOptions {
    /// Converts the options into a node builder for state machine `S`.
    pub(crate) fn into_builder<S: StateMachine>(self) -> Builder<S> {
        let Self {
            node,
            listen,
            config,
            peers,
            seeds,
            backup,
            lost,
            preferred_leader,
            executable,
            replica,
        } = self;
        let builder = match replica {
            Some(ReplicaSettings { list, may_bootstrap, heal_interval }) => {
                Node::replica(list).bootstrap(may_bootstrap).heal_interval(heal_interval)
            }
            None => Node::builder(node).peers(peers),
        };
        let builder = builder.cluster(CLUSTER).listen(listen).config(config);
        let builder = builder.recover(lost).simulate_executable(executable);
        let builder = builder.catch_panics(crate::sim::world::panics::are_enabled());
        let builder = seeds.into_iter().fold(builder, Builder::join);
        let builder = preferred_leader.into_iter().fold(builder, Builder::prefer_leader);
        match backup {
            Some(backup) => builder.restore(backup),
            None => builder,
        }
    }
}

/// A running node in either mode.
pub enum RunningNode<S: StateMachine> {
    /// A strong-mode node.
    Strong(Arc<Node<Subject<S>>>),
    /// An eventual-mode node.
    Eventual(Arc<EventualNode<Subject<S>>>),
}

impl<S: StateMachine> Clone for RunningNode<S> {
    fn clone(&self) -> Self {
        match self {
            RunningNode::Strong(node) => RunningNode::Strong(node.clone()),
            RunningNode::Eventual(node) => RunningNode::Eventual(node.clone()),
        }
    }
}

impl<S: StateMachine> fmt::Debug for RunningNode<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RunningNode::Strong(node) => node.fmt(f),
            RunningNode::Eventual(node) => node.fmt(f),
        }
    }
}

/// Builds a node's environment from the simulated disk, log and network.
pub fn environment(
    node: Host,
    address: String,
    disk: SimDisk,
    network: SimNetwork,
    bug: Option<Bug>,
) -> Result<Environment, StartError> {
    let log = Arc::new(SimLog::open(node, &disk, bug.and_then(Bug::as_log_bug))?);
    let transport = Box::new(move |identity: &Identity| -> Arc<dyn Transport> {
        network.node(node, address, identity)
    });
    Ok(Environment { disk: Arc::new(disk), log, transport })
}

pub(crate) type StartFuture<S> = LocalBoxFuture<'static, Result<RunningNode<S>, StartError>>;

/// Starts a node, whose clients use the types of `S`.
pub(crate) type StartFn<S> = fn(StartOptions, Environment) -> StartFuture<S>;

/// Returns the function that starts a node of state machine `M` in `mode`.
///
/// A user's test names `start_strong` instead, so that it does not compile eventual mode.
pub fn starter<S: StateMachine, M: StateMachine>(mode: Mode) -> StartFn<S> {
    match mode {
        Mode::Strong => start_strong::<S, M>,
        Mode::Eventual => start_eventual::<S, M>,
    }
}

pub(crate) fn start_strong<S: StateMachine, M: StateMachine>(
    options: StartOptions,
    environment: Environment,
) -> StartFuture<S> {
    Box::pin(async move {
        let builder = options.into_builder::<Subject<M>>();
        let node = builder.start_with::<SimRuntime>(environment).await?;
        Ok(RunningNode::Strong(Arc::new(node.spoken_to_as())))
    })
}

fn start_eventual<S: StateMachine, M: StateMachine>(
    options: StartOptions,
    environment: Environment,
) -> StartFuture<S> {
    Box::pin(async move {
        let builder = options.into_builder::<Subject<M>>();
        let node = builder.start_eventual_with::<SimRuntime>(environment).await?;
        Ok(RunningNode::Eventual(Arc::new(node.spoken_to_as())))
    })
}

impl<S: StateMachine> RunningNode<S> {
    /// Returns a handle for reading and writing through this node.
    pub fn handle(&self) -> Handle<Subject<S>> {
        match self {
            RunningNode::Strong(node) => node.handle(),
            RunningNode::Eventual(node) => node.handle(),
        }
    }

    /// Waits until the node stops, and returns the reason.
    pub async fn stopped(&self) -> String {
        match self {
            RunningNode::Strong(node) => node.stopped().await,
            RunningNode::Eventual(node) => node.stopped().await,
        }
    }

    /// Like [`stopped`](Self::stopped), but also returns the fault's code.
    pub async fn wait_for_exit(&self) -> NodeExit {
        let reason = self.stopped().await;
        let code = match self {
            RunningNode::Strong(node) => node.fault_code(),
            RunningNode::Eventual(node) => node.fault_code(),
        };
        NodeExit::Stopped { code, reason }
    }

    /// Consumes the pending revocation notices, and returns them as (notice number, operation
    /// number). Strong mode has none.
    pub async fn drain_revocations(&self) -> Vec<(u64, u64)> {
        let mut revoked = Vec::new();
        if let RunningNode::Eventual(node) = self {
            let mut notices = node.revoked_answers(0);
            // `next` waits for future notices, so a timeout marks the end of the pending ones.
            while let Ok(Ok(next)) =
                SimRuntime::timeout(Duration::from_millis(50), notices.next()).await
            {
                revoked.push((next.number, next.command.number));
            }
        }
        revoked
    }

    /// Writes a backup.
    pub async fn backup(&self, path: &Path) -> Result<Backup, Error> {
        match self {
            RunningNode::Strong(node) => node.backup(path).await,
            RunningNode::Eventual(node) => node.backup(path).await,
        }
    }

    /// Shuts the node down gracefully.
    pub async fn shutdown(&self) {
        match self {
            RunningNode::Strong(node) => node.shutdown().await,
            RunningNode::Eventual(node) => node.shutdown().await,
        }
    }

    /// Returns the node if it is in strong mode.
    pub fn strong(self) -> Option<Arc<Node<Subject<S>>>> {
        match self {
            RunningNode::Strong(node) => Some(node),
            RunningNode::Eventual(_) => None,
        }
    }

    /// Returns the node if it is in eventual mode.
    pub fn eventual(self) -> Option<Arc<EventualNode<Subject<S>>>> {
        match self {
            RunningNode::Strong(_) => None,
            RunningNode::Eventual(node) => Some(node),
        }
    }

    /// Returns the status of a strong-mode node.
    pub fn status(&self) -> Option<Status> {
        match self {
            RunningNode::Strong(node) => Some(node.status()),
            RunningNode::Eventual(_) => None,
        }
    }

    /// Returns the status of an eventual-mode node.
    pub fn eventual_status(&self) -> Option<EventualStatus> {
        match self {
            RunningNode::Strong(_) => None,
            RunningNode::Eventual(node) => Some(node.status()),
        }
    }
}

/// Why a node's process exited.
pub enum NodeExit {
    StartFailed(StartError),
    Stopped { code: Option<ErrorCode>, reason: String },
}

impl NodeExit {
    /// Returns the code of the fault that stopped the node, even if it was still joining.
    pub fn fault_code(&self) -> Option<ErrorCode> {
        match self {
            Self::Stopped { code, .. } => *code,
            Self::StartFailed(StartError::Join(error @ Error::Stopped(_))) => Some(error.code()),
            Self::StartFailed(_) => None,
        }
    }

    /// Whether the exit is that of a failed disk operation. Only a full disk has a code of its own.
    pub(crate) fn is_disk_error(&self) -> bool {
        matches!(self, Self::StartFailed(StartError::Io { .. }))
            || matches!(self.fault_code(), Some(ErrorCode::DiskFull | ErrorCode::Unknown))
    }

    pub(crate) fn is_corruption(&self) -> bool {
        matches!(self, Self::StartFailed(StartError::Damaged(_)))
            || self.fault_code() == Some(ErrorCode::Damaged)
    }
}

impl fmt::Display for NodeExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StartFailed(error) => error.fmt(f),
            Self::Stopped { reason, .. } => f.write_str(reason),
        }
    }
}
