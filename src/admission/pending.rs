//! Batches of requests that wait for a shared result.
//!
//! [`admit_batch`] runs admission control on a batch, and [`wait_with_deadlines`] waits for the
//! result while enforcing each request's deadline. A request gets one response: the result or a
//! timeout. If application code panics while admitting a request, that request is dropped without a
//! response, and the rest of the batch continues.

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use serde::Serialize;

use super::AdmissionPermit;
use crate::{
    error::Error,
    runtime::{Instant, Runtime, panics::catch_unwind},
    transport::{Message, Request, rpc},
};

/// An admitted request that awaits its result. `I` is the runtime's instant type, and `A` is the
/// callback that delivers the response to the caller.
pub(crate) struct AdmittedRequest<'a, I, A = Box<dyn FnOnce(Message) + Send>> {
    pub(crate) request_id: u128,
    pub(crate) deadline: I,
    pub(crate) responder: A,
    pub(crate) _permit: AdmissionPermit<'a>,
}

impl<I> AdmittedRequest<'_, I> {
    pub(crate) fn reply<T: Serialize>(self, result: &Result<T, Error>) {
        (self.responder)(rpc::reply(self.request_id, result));
    }
}

/// A batch of waiting requests. A slot becomes `None` once its response is sent.
pub(crate) type AdmittedBatch<'a, I> = Vec<Option<AdmittedRequest<'a, I>>>;

/// Admits each request or responds with the error.
///
/// `admit` receives a request's body and the time left until its deadline. Returns the admitted
/// requests in arrival order, and the value that `admit` produced for each.
pub(crate) fn admit_batch<'a, R: Runtime, T>(
    requests: Vec<Request>,
    admit: impl Fn(Bytes, Duration) -> Result<(T, AdmissionPermit<'a>), Error>,
) -> (AdmittedBatch<'a, R::Instant>, Vec<T>) {
    let started = R::Instant::now();
    let mut batch = Vec::with_capacity(requests.len());
    let mut admitted = Vec::with_capacity(requests.len());
    for Request { message, remaining, answer: responder } in requests {
        let Message { request: request_id, body, .. } = message;
        match isolate_panic(|| admit(body, remaining)) {
            Some(Ok((value, _permit))) => {
                batch.push(Some(AdmittedRequest {
                    request_id,
                    deadline: started + remaining,
                    responder,
                    _permit,
                }));
                admitted.push(value);
            }
            Some(Err(error)) => responder(rpc::reply::<()>(request_id, &Err(error))),
            None => {}
        }
    }
    (batch, admitted)
}

/// Runs application code for one request. Returns `None` after a panic, which the panic hook has
/// already reported.
fn isolate_panic<T>(work: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(work).ok()
}

/// Awaits `future`, passing each request that times out to `on_timeout` along with its index.
/// Returns `None` if every request times out.
pub(crate) async fn wait_with_deadlines<'a, R: Runtime, T, A>(
    batch: &mut [Option<AdmittedRequest<'a, R::Instant, A>>],
    future: impl Future<Output = T> + Send,
    mut on_timeout: impl FnMut(usize, AdmittedRequest<'a, R::Instant, A>),
) -> Option<T> {
    let mut future = pin!(future);
    loop {
        let next_deadline = batch.iter().flatten().map(|request| request.deadline).min()?;
        if let Ok(output) = R::timeout_at(next_deadline, future.as_mut()).await {
            return Some(output);
        }
        let now = R::Instant::now();
        for (index, request) in batch.iter_mut().enumerate() {
            if let Some(request) = request.take_if(|request| request.deadline <= now) {
                on_timeout(index, request);
            }
        }
    }
}
