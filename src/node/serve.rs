//! Runs a node beside the application's server, as the whole of a service's `main`.

use std::{io, pin::pin, sync::Arc, time::Duration};

use futures_util::{
    FutureExt,
    future::{Either, select},
};
use tokio::sync::Notify;

use super::{Node, builder::Builder};
use crate::{
    error::{StartError, stop_reason::StopReason},
    machine::StateMachine,
    runtime::{AsyncRuntime, TokioRuntime, platform::shutdown_signal},
};

/// How long the server gets to send its last responses, once the node has stopped.
const FLUSH_TIME: Duration = Duration::from_millis(200);

impl<S: StateMachine> Builder<S> {
    /// Starts the node, and runs `service` until Ctrl-C, SIGTERM or a fault of the node, or until
    /// `service` returns. End `main` with this call. Requires the feature `http`.
    ///
    /// The node shuts down as in [`Node::run_until`], and then `service` is dropped. Neither a replica
    /// that still waits for its peers nor a caller that pauses in mid-request can delay that.
    ///
    /// # Errors
    /// Returns the error of the start, the node's fault, or the error of `service`.
    #[doc(alias = "graceful shutdown", alias = "sigterm")]
    pub async fn serve<E>(
        self,
        service: impl AsyncFnOnce(Arc<Node<S>>) -> Result<(), E>,
    ) -> Result<(), E>
    where
        E: From<io::Error> + From<StartError> + From<StopReason>,
    {
        let signal = shutdown_signal()?.shared();
        let node = match select(pin!(self.start()), signal.clone()).await {
            Either::Left((node, _)) => Arc::new(node?),
            Either::Right(_) => return Ok(()),
        };

        let service_ended = Notify::new();
        let stop = select(signal.clone(), Box::pin(service_ended.notified()));
        match select(pin!(node.run_until(stop)), pin!(service(node.clone()))).await {
            Either::Left((stopped, service)) => {
                select(service, pin!(TokioRuntime::sleep(FLUSH_TIME))).await;
                Ok(stopped?)
            }
            Either::Right((served, stopped)) => {
                service_ended.notify_one();
                stopped.await?;
                // A shutdown makes the service's requests fail, which is no fault of the service.
                if signal.peek().is_some() { Ok(()) } else { served }
            }
        }
    }
}
