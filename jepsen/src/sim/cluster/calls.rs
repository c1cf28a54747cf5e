//! Direct calls from the harness into nodes, which bypass the simulated network.
//!
//! A call runs on the node's host, so it uses that host's clock and is cancelled if the host dies.
//! The result is the node's own view, and is not verified here.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use sixbells::{EventualStatus, Mode, Node, StateMachine, Status, runtime::AsyncRuntime};
use tokio::sync::oneshot;

use super::{Cluster, observer::Subject, process::RunningNode};
use crate::{
    machine::instrumented::{Answer, Question},
    sim::{Host, SimRuntime, world},
};

/// How long the harness waits for a call into a node.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

impl<S: StateMachine> Cluster<S> {
    /// Runs an async closure against a strong-mode node, on that node's host. Returns `None` if the
    /// node is down, dies during the call, or does not respond in time.
    #[doc(alias = "call")]
    pub async fn ask<T, A>(
        &self,
        node: Host,
        call: impl FnOnce(Arc<Node<Subject<S>>>) -> A,
    ) -> Option<T>
    where
        T: Send + 'static,
        A: Future<Output = T> + Send + 'static,
    {
        let strong = self.running(node)?.strong()?;
        self.ask_any(node, |_running| call(strong)).await
    }

    /// Like [`ask`](Self::ask), but for a node in either mode.
    pub async fn ask_any<T, A>(
        &self,
        node: Host,
        call: impl FnOnce(RunningNode<S>) -> A,
    ) -> Option<T>
    where
        T: Send + 'static,
        A: Future<Output = T> + Send + 'static,
    {
        let running = self.running(node)?;
        let (sender, receiver) = oneshot::channel();
        let future = world::on(node, || call(running));
        world::spawn_on(node, async move { drop(sender.send(future.await)) });
        SimRuntime::timeout(CALL_TIMEOUT, receiver).await.ok()?.ok()
    }

    /// Runs a synchronous closure against a running node, on that node's host.
    fn inspect<T>(&self, node: Host, read: impl FnOnce(&RunningNode<S>) -> Option<T>) -> Option<T> {
        let running = self.running(node)?;
        let result = world::on(node, || read(&running));
        world::on(node, || drop(running));
        result
    }

    /// Returns the status of a running strong-mode node.
    pub fn status(&self, node: Host) -> Option<Status> {
        self.inspect(node, RunningNode::status)
    }

    /// Whether a strong-mode node is running, and passes its readiness probe.
    pub fn is_ready(&self, node: Host) -> bool {
        self.inspect(node, |running| Some(running.clone().strong()?.ready().is_ok())) == Some(true)
    }

    /// Returns the status of a running eventual-mode node.
    pub fn eventual_status(&self, node: Host) -> Option<EventualStatus> {
        self.inspect(node, RunningNode::eventual_status)
    }

    /// Returns a node's number of applied commands, their hash chain, and its serialized state.
    pub async fn summary(&self, node: Host) -> Option<(u64, u64, Vec<u8>)> {
        match self.read_local(node, Question::Summary).await? {
            Answer::Summary { position, chain, machine } => Some((position, chain, machine)),
            Answer::Machine(_) | Answer::Order(_) => None,
        }
    }

    /// Returns the operation numbers of a node's applied commands, in apply order.
    pub async fn order(&self, node: Host) -> Option<Vec<u64>> {
        match self.read_local(node, Question::Order).await? {
            Answer::Order(order) => Some(order),
            Answer::Machine(_) | Answer::Summary { .. } => None,
        }
    }

    async fn read_local(&self, node: Host, query: Question<S>) -> Option<Answer<S>> {
        let result = self
            .ask_any(node, |running| async move { running.handle().read_local(query).await })
            .await;
        result?.ok()
    }

    /// Returns the node that claims leadership in the highest term.
    ///
    /// Eventual mode has no leader. The first running node is returned instead, so that faults
    /// aimed at the leader still have a target.
    pub fn leader(&self) -> Option<Host> {
        if self.mode() == Mode::Eventual {
            return self.active_nodes().into_iter().find(|node| self.is_up(*node));
        }
        let statuses = self.active_nodes().into_iter().filter_map(|node| self.status(node));
        let leaders = statuses.filter(|status| status.leader == Some(status.id));
        leaders.max_by_key(|status| status.term).map(|status| status.id)
    }

    /// Returns the voters according to the node with the highest applied log ID.
    pub fn voters(&self) -> BTreeSet<Host> {
        let statuses = self.active_nodes().into_iter().filter_map(|node| self.status(node));
        let latest = statuses.max_by_key(|status| status.applied);
        latest.map(|status| status.voters.into_keys().collect()).unwrap_or_default()
    }
}
