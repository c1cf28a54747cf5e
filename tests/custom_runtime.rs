//! A complete custom runtime, implemented with only the library's public API.
//!
//! As a deterministic simulation requires, its random numbers come from a seed. Everything else
//! delegates to tokio.
//!
//! A new runtime compiles the whole node again, so only `.ci/long` builds this target.

#[path = "it/support/ledger.rs"]
mod ledger;
#[path = "it/support/tokio_delegate.rs"]
mod tokio_delegate;

use std::{cell::RefCell, future::Future, io, sync::Arc, time::Duration};

use rand::{SeedableRng, rngs::StdRng};
use sixbells::{
    Client, ClientConfig, Environment, Node,
    runtime::{AsyncRuntime, OptionalSend, Runtime, TokioRuntime},
    storage::{MemoryDisk, MemoryLog},
    transport::memory::MemoryNetwork,
};

use crate::{
    ledger::{Command, Ledger},
    tokio_delegate::delegate_to_tokio,
};

thread_local! {
    static RNG: RefCell<StdRng> = RefCell::new(StdRng::seed_from_u64(6));
}

#[derive(Debug)]
struct CustomRuntime;

impl AsyncRuntime for CustomRuntime {
    delegate_to_tokio!();

    type ThreadLocalRng = StdRng;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;

    fn thread_rng() -> StdRng {
        RNG.with_borrow_mut(StdRng::from_rng)
    }
}

impl Runtime for CustomRuntime {
    async fn blocking<T: Send + 'static>(
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        Ok(work())
    }

    fn wall() -> Duration {
        Duration::ZERO
    }
}

/// Implementing a runtime must not require any item that only openraft exports.
#[tokio::test(start_paused = true)]
async fn node_and_client_run_on_custom_runtime() {
    let network = MemoryNetwork::default();
    let environment = Environment {
        disk: Arc::new(MemoryDisk::default()),
        log: Arc::new(MemoryLog::new()),
        transport: {
            let network = network.clone();
            Box::new(move |identity| network.node::<CustomRuntime>("n1", identity))
        },
    };
    let builder = Node::<Ledger>::builder(1).peers([(1, "n1")]);
    let node = builder.start_with::<CustomRuntime>(environment).await.unwrap();

    let config = ClientConfig::default();
    let transport = network.client::<CustomRuntime>("client", config.cluster.clone());
    let client = Client::<Ledger>::with_transport::<CustomRuntime>(transport, ["n1"], config);
    let client = client.unwrap();
    assert_eq!(client.write(Command::Add(7, 5)).await, Ok(5));
    assert_eq!(client.read(7).await, Ok(5));
    assert_eq!(node.handle().read(7).await, Ok(5));
    node.shutdown().await;
}
