//! Requests that arrived together, and wait for the same.
//!
//! Owns [`Pending`], what is left of a request while it waits, their admission ([`admitted`]) and the wait of all of
//! them ([`all`]).
//!
//! Invariants
//! - Each is answered once: with what all of them waited for, or that it was late.
//! - A panic of the user's code at admission loses the reply of its own request, and of no other ([`alone`]).
//!
//! Does not: know what is waited for.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    pin::pin,
    time::Duration,
};

use bytes::Bytes;
use serde::Serialize;

use super::limits::Permit;
use crate::{
    base::{
        error::Error,
        runtime::{Instant, Runtime},
    },
    transport::{Message, Request, rpc},
};

/// A request that waits. `A` leads to its caller.
pub(crate) struct Pending<'a, I, A = Box<dyn FnOnce(Message) + Send>> {
    pub(crate) id: u128,
    pub(crate) deadline: I,
    pub(crate) answer: A,
    pub(crate) _permit: Permit<'a>,
}

impl<I> Pending<'_, I> {
    pub(crate) fn reply<T: Serialize>(self, result: &Result<T, Error>) {
        (self.answer)(rpc::reply(self.id, result));
    }
}

/// The requests that wait. A request that was answered already has left a `None`.
pub(crate) type All<'a, I> = Vec<Option<Pending<'a, I>>>;

/// Admits each of them, or tells it why not. What was admitted is in the order in which it came.
pub(crate) fn admitted<'a, R: Runtime, T>(
    requests: Vec<Request>,
    admit: impl Fn(Bytes, Duration) -> Result<(T, Permit<'a>), Error>,
) -> (All<'a, R::Instant>, Vec<T>) {
    let began = R::Instant::now();
    let mut asked = Vec::with_capacity(requests.len());
    let mut admitted = Vec::with_capacity(requests.len());
    for Request { message, remaining, answer } in requests {
        let Message { request: id, body, .. } = message;
        match alone(|| admit(body, remaining)) {
            Some(Ok((what, _permit))) => {
                asked.push(Some(Pending { id, deadline: began + remaining, answer, _permit }));
                admitted.push(what);
            }
            Some(Err(error)) => answer(rpc::reply::<()>(id, &Err(error))),
            None => {}
        }
    }
    (asked, admitted)
}

/// Runs the user's code for one request. After a panic, which the program's hook has told of, there is no reply.
fn alone<T>(work: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(work)).ok()
}

/// Waits for what all of them need; meanwhile each whose deadline passes is answered with `late`, which gets its place, too.
/// `None` if no request is left.
pub(crate) async fn all<'a, R: Runtime, T, A>(
    asked: &mut [Option<Pending<'a, R::Instant, A>>],
    needed: impl Future<Output = T> + Send,
    mut late: impl FnMut(usize, Pending<'a, R::Instant, A>),
) -> Option<T> {
    let mut needed = pin!(needed);
    loop {
        let soonest = asked.iter().flatten().map(|one| one.deadline).min()?;
        if let Ok(there) = R::timeout_at(soonest, needed.as_mut()).await {
            return Some(there);
        }
        let now = R::Instant::now();
        for (nth, one) in asked.iter_mut().enumerate() {
            if let Some(one) = one.take_if(|one| one.deadline <= now) {
                late(nth, one);
            }
        }
    }
}
