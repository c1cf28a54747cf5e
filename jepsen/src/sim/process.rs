//! A node's process on a simulated host, in either mode.
//!
//! Owns [`Running`]: one handle for both kinds of node, so that the code that breaks, watches and uses a
//! cluster need not know the mode. In: an environment and a recipe. Out: the node's own answers.
//!
//! Invariant: whatever runs here, runs on its host; the [`cluster`](super::cluster) sees to that.
//!
//! Does not: start a node again, or judge it.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use sixbells::{
    Builder, Config, Environment, Error, EventualNode, EventualStatus, Handle, Mode, Node,
    StartError, StateMachine, Status,
    runtime::AsyncRuntime,
    storage::{Backup, Identity},
    transport::Transport,
};

use super::{
    Host, SimRuntime, bug::Bug, disk::SimDisk, log::SimLog, network::SimNetwork, witness::Subject,
};

/// The name of every simulated cluster.
pub const CLUSTER: &str = "simulated";

/// How a node is started, whichever release of the service it runs.
pub(super) struct Recipe {
    pub(super) node: Host,
    pub(super) listen: String,
    pub(super) config: Config,
    /// The initial members, if it is one of them.
    pub(super) peers: Vec<(Host, String)>,
    /// The backup that it begins with.
    pub(super) backup: Option<PathBuf>,
    /// The members that it goes on without.
    pub(super) lost: Vec<Host>,
    /// The member that it wants to lead.
    pub(super) preferred: Option<Host>,
}

impl Recipe {
    /// Turns the recipe into a builder of a node with the machine `S`.
    pub(super) fn builder<S: StateMachine>(self) -> Builder<S> {
        let Self { node, listen, config, peers, backup, lost, preferred } = self;
        let builder = Node::builder(node).cluster(CLUSTER).listen(listen).config(config);
        let builder = builder.peers(peers).recover(lost);
        let builder = preferred.into_iter().fold(builder, Builder::prefer_leader);
        match backup {
            Some(backup) => builder.restore(backup),
            None => builder,
        }
    }
}

/// A node that runs.
pub enum Running<S: StateMachine> {
    /// In strong mode.
    Strong(Arc<Node<Subject<S>>>),
    /// In eventual mode.
    Eventual(Arc<EventualNode<Subject<S>>>),
}

impl<S: StateMachine> Clone for Running<S> {
    fn clone(&self) -> Self {
        match self {
            Running::Strong(node) => Running::Strong(node.clone()),
            Running::Eventual(node) => Running::Eventual(node.clone()),
        }
    }
}

impl<S: StateMachine> fmt::Debug for Running<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Running::Strong(node) => node.fmt(f),
            Running::Eventual(node) => node.fmt(f),
        }
    }
}

/// What a node on this host sees of the world.
pub(super) fn environment(
    node: Host,
    address: String,
    disk: SimDisk,
    network: SimNetwork,
    bug: Option<Bug>,
) -> Result<Environment, StartError> {
    let log = Arc::new(SimLog::open(node, &disk, bug.and_then(Bug::of_log))?);
    let transport = Box::new(move |identity: &Identity| -> Arc<dyn Transport> {
        network.node(node, address, identity)
    });
    Ok(Environment { disk: Arc::new(disk), log, transport })
}

impl<S: StateMachine> Running<S> {
    /// Starts a node.
    pub(super) async fn start(
        recipe: Recipe,
        environment: Environment,
        mode: Mode,
    ) -> Result<Self, StartError> {
        let builder = recipe.builder::<Subject<S>>();
        Ok(match mode {
            Mode::Strong => {
                Running::Strong(Arc::new(builder.start_with::<SimRuntime>(environment).await?))
            }
            Mode::Eventual => {
                let node = builder.start_eventual_with::<SimRuntime>(environment).await?;
                Running::Eventual(Arc::new(node))
            }
        })
    }

    /// Reads and writes through it.
    pub fn handle(&self) -> Handle<Subject<S>> {
        match self {
            Running::Strong(node) => node.handle(),
            Running::Eventual(node) => node.handle(),
        }
    }

    /// Waits until it has stopped by itself, and says why.
    pub async fn stopped(&self) -> String {
        match self {
            Running::Strong(node) => node.stopped().await,
            Running::Eventual(node) => node.stopped().await,
        }
    }

    /// Its letters in eventual mode: the number of each, and that of its command.
    pub(super) async fn revoked(&self) -> Vec<(u64, u64)> {
        let mut revoked = Vec::new();
        if let Running::Eventual(node) = self {
            let mut answers = node.revoked_answers(0);
            // It waits for more.
            while let Ok(Ok(next)) =
                SimRuntime::timeout(Duration::from_millis(50), answers.next()).await
            {
                revoked.push((next.number, next.command.number));
            }
        }
        revoked
    }

    /// Writes a backup.
    pub(super) async fn backup(&self, path: &Path) -> Result<Backup, Error> {
        match self {
            Running::Strong(node) => node.backup(path).await,
            Running::Eventual(node) => node.backup(path).await,
        }
    }

    /// Shuts it down in good order.
    pub async fn shutdown(&self) {
        match self {
            Running::Strong(node) => node.shutdown().await,
            Running::Eventual(node) => node.shutdown().await,
        }
    }

    /// The node, if it is in strong mode.
    pub fn strong(self) -> Option<Arc<Node<Subject<S>>>> {
        match self {
            Running::Strong(node) => Some(node),
            Running::Eventual(_) => None,
        }
    }

    /// The node, if it is in eventual mode.
    pub(super) fn eventual(self) -> Option<Arc<EventualNode<Subject<S>>>> {
        match self {
            Running::Strong(_) => None,
            Running::Eventual(node) => Some(node),
        }
    }

    /// How it is, in strong mode.
    pub fn status(&self) -> Option<Status> {
        match self {
            Running::Strong(node) => Some(node.status()),
            Running::Eventual(_) => None,
        }
    }

    /// How it is, in eventual mode.
    pub fn eventual_status(&self) -> Option<EventualStatus> {
        match self {
            Running::Strong(_) => None,
            Running::Eventual(node) => Some(node.status()),
        }
    }
}
