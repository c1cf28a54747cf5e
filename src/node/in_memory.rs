//! Single-node clusters without a port or a data directory, for an application's tests.

use std::sync::Arc;

use super::{Node, builder::Builder, eventual::EventualNode, setup::Environment};
use crate::{
    config::mode::Mode,
    error::StartError,
    machine::StateMachine,
    runtime::{Runtime, TokioRuntime},
    storage::{MemoryDisk, MemoryLog},
    transport::memory::MemoryNetwork,
};

/// The node's address on its private network.
const ADDR: &str = "memory:1";

impl<S: StateMachine> Node<S> {
    /// Starts a single-node cluster that uses no port and no directory, for tests of code that
    /// takes a [`Handle`](crate::Handle). Each call creates an independent cluster.
    ///
    /// The node runs on the current tokio runtime. Keep it in a variable, because dropping it stops
    /// its handles and discards its data.
    ///
    /// # Errors
    /// Returns [`StartError::Config`] if the initial state cannot be serialized and read back.
    #[doc(alias = "test", alias = "mock", alias = "ephemeral")]
    pub async fn in_memory() -> Result<Self, StartError> {
        start_as_send(|| builder().start_on(environment())).await
    }
}

impl<S: StateMachine> EventualNode<S> {
    /// Like [`Node::in_memory`], in eventual mode.
    ///
    /// # Errors
    /// See [`Node::in_memory`].
    pub async fn in_memory() -> Result<Self, StartError> {
        let (setup, machine) = builder::<S>().into_parts(Mode::Eventual)?;
        let start = move || setup.start_eventual_on_tokio(machine, environment());
        start_as_send(start).await.map(Self::from_running)
    }
}

/// Polls a startup future on a blocking thread of the current runtime, because the compiler cannot
/// prove that it is `Send`. The node's tasks still run on that runtime.
///
/// The startup must not sleep, because a paused clock does not advance during blocking work.
async fn start_as_send<T: Send + 'static, F: Future<Output = Result<T, StartError>>>(
    start: impl FnOnce() -> F + Send + 'static,
) -> Result<T, StartError> {
    let runtime = tokio::runtime::Handle::current();
    let started = TokioRuntime::blocking(move || runtime.block_on(start())).await;
    started.map_err(|error| StartError::io("start the node", error))?
}

fn builder<S: StateMachine>() -> Builder<S> {
    Node::builder(1).peers([(1, ADDR)])
}

fn environment() -> Environment {
    Environment {
        disk: Arc::new(MemoryDisk::default()),
        log: Arc::new(MemoryLog::new()),
        transport: Box::new(|identity| {
            MemoryNetwork::default().node::<TokioRuntime>(ADDR, identity)
        }),
    }
}
