//! Dispatches the calls of a local [`Handle`](crate::Handle), causal session or receipt to the
//! node's components.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    command::proposal::IdempotencyKey,
    encoding::payload::Payload,
    error::Error,
    eventual::{
        Eventual,
        log::revocation_feed::RevocationNotice,
        propose::{ReceiptId, Token},
        requests::{
            receipt::{ReceiptBackend, ReceiptOutcome},
            session::CausalSessionBackend,
        },
    },
    handle::{
        backend::{Backend, bounded_staleness_unsupported},
        require_runtime,
    },
    machine::erased::StateReader,
    runtime::{BoxFuture, Instant, Runtime},
    types::ids::random_request_id,
};

impl<R: Runtime> Backend for Eventual<R> {
    fn write<'a>(
        &'a self,
        key: Option<IdempotencyKey>,
        command: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(self.writes.write_local(random_request_id::<R>(), key, command))
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async move { R::sleep(time).await })
    }

    #[cfg(feature = "http")]
    fn is_eventual(&self) -> bool {
        true
    }

    fn cluster_name(&self) -> &str {
        &self.ctx.identity.cluster
    }

    fn read<'a>(&'a self, query: &'a dyn Payload) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(async move {
            // A read may complete without ever yielding, so a loop of reads would starve other
            // tasks.
            crate::runtime::yield_now().await;
            self.reads.read_when_ready(query).await
        })
    }

    fn read_with<'a>(&'a self, read: StateReader<'a>) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(self.reads.read_with(read))
    }

    fn read_within<'a>(
        &'a self,
        _age: Duration,
        _query: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(async { Err(bounded_staleness_unsupported()) })
    }

    fn read_local<'a>(&'a self, query: &'a dyn Payload) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(self.reads.read_when_ready(query))
    }

    fn annotate_error(&self, error: Error) -> Error {
        match (&error, self.ctx.stop_reason()) {
            (Error::Stopped(_), Some(reason)) => error.or_code(reason.code),
            _ => error,
        }
    }
}

impl<R: Runtime> CausalSessionBackend for Eventual<R> {
    fn write_after<'a>(
        &'a self,
        mut token: Token,
        command: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<(Bytes, Token), Error>> {
        Box::pin(async move {
            require_runtime::<R>()?;
            let deadline = R::Instant::now() + self.ctx.config.request_timeout;
            self.reads.wait_for_token(&token, deadline).await?;
            let request_id = random_request_id::<R>();
            let command = self.versions.encode_command(command, deadline).await?;
            let (response, _) =
                self.writes.write_in_session(request_id, &command, &mut token, deadline).await?;
            Ok((response, token))
        })
    }

    fn read_after<'a>(
        &'a self,
        token: Token,
        query: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<(Bytes, Token), Error>> {
        Box::pin(self.reads.read_after(token, query))
    }
}

impl<R: Runtime> ReceiptBackend for Eventual<R> {
    fn write_for_receipt<'a>(
        &'a self,
        command: &'a dyn Payload,
    ) -> BoxFuture<'a, Result<(Bytes, ReceiptId), Error>> {
        Box::pin(async move {
            let deadline = R::Instant::now() + self.ctx.config.request_timeout;
            let command = self.versions.encode_command(command, deadline).await?;
            let request_id = random_request_id::<R>();
            let mut token = Token::default();
            self.writes.write_in_session(request_id, &command, &mut token, deadline).await
        })
    }

    fn final_outcome(&self, receipt: ReceiptId) -> BoxFuture<'_, Result<ReceiptOutcome, Error>> {
        Box::pin(async move {
            let outcome = self
                .receipts
                .poll_on_finality(None, || self.receipts.receipt_outcome(receipt))
                .await?;
            // Without a deadline, the poll always returns `Some`.
            Ok(outcome.unwrap_or_default())
        })
    }

    fn next_notices<'a>(
        &'a self,
        _addr: Option<&'a str>,
        after: u64,
    ) -> BoxFuture<'a, Result<Vec<RevocationNotice>, Error>> {
        Box::pin(async move {
            self.receipts.acknowledge_notices(after);
            // Fetch one at a time, so that each call acknowledges exactly what was processed.
            let notices = self
                .receipts
                .poll_on_finality(None, || self.receipts.notices_after(after, 1))
                .await?;
            Ok(notices.unwrap_or_default())
        })
    }
}
