//! A transport wrapper that passes each call to a closure, and delegates the other methods that
//! the in-memory network implements.

use std::{fmt, sync::Arc, time::Duration};

use sixbells::{
    StartError,
    transport::{BoxFuture, Lane, Message, Peer, RpcError, Service, Transport},
};

/// A call that has not been sent yet.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    inner: Arc<dyn Transport>,
    cluster: u64,
    pub(crate) to: Peer,
    pub(crate) lane: Lane,
    pub(crate) request: Message,
    pub(crate) timeout: Duration,
}

impl Call {
    pub(crate) async fn send(&self) -> Result<Message, RpcError> {
        let request = self.request.clone();
        self.inner.call(self.cluster, &self.to, self.lane, request, self.timeout).await
    }
}

/// Wraps `inner`, so that `hook` decides when and whether to send each call.
pub(crate) fn intercept<F: Future<Output = Result<Message, RpcError>> + Send + 'static>(
    inner: Arc<dyn Transport>,
    hook: impl Fn(Call) -> F + Send + Sync + 'static,
) -> Arc<dyn Transport> {
    Arc::new(Interceptor { inner, hook: Box::new(move |call| Box::pin(hook(call))) })
}

struct Interceptor {
    inner: Arc<dyn Transport>,
    hook: Box<dyn Fn(Call) -> BoxFuture<'static, Result<Message, RpcError>> + Send + Sync>,
}

impl fmt::Debug for Interceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl Transport for Interceptor {
    fn call<'a>(
        &'a self,
        cluster: u64,
        to: &'a Peer,
        lane: Lane,
        request: Message,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Message, RpcError>> {
        (self.hook)(Call {
            inner: self.inner.clone(),
            cluster,
            to: to.clone(),
            lane,
            request,
            timeout,
        })
    }

    fn listen(&self, service: Arc<dyn Service>) -> BoxFuture<'_, Result<(), StartError>> {
        self.inner.listen(service)
    }

    fn close(&self) {
        self.inner.close();
    }
}
