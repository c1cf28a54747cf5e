//! The consumer side of watches and change feeds.
//!
//! [`Watch`] and [`Changes`] keep a cursor and poll the backend with it. The node evaluates the
//! queries and buffers the changes.
//!
//! # Guarantees
//!
//! - A watch's results are monotonic, whichever node serves them. If a new cluster replaces the old
//!   one, the watch restarts from the new cluster's state.
//! - A watch may skip intermediate results, but never the latest one.
//! - A change feed never skips a change. It fails if the next one is no longer retained.

use std::{fmt, marker::PhantomData, sync::Arc};

use futures_util::Stream;

use super::{
    backend::{Backend, WaitTimer, decode_query_result, decode_response},
    pending_poll::PendingPoll,
    stream,
};
use crate::{
    encoding::payload::take_unknown_field_flag,
    error::{Error, ErrorCode},
    machine::{StateMachine, erased::TypedMachine},
    runtime::{
        BoxFuture,
        test_hooks::injected_bugs::{Bug, bug_injected},
    },
    status::watch::{AppliedCommand, WatchCursor, WatchEvent},
    telemetry::warn_once::warn_once,
    types::{text::format_list, time::Time},
};

/// The result of a poll, with the ID of the cluster that the backend was connected to by then.
type Polled<T> = Result<(T, u64), Error>;

/// A subscription to a query's result, returned by [`Handle::watch`](crate::Handle::watch).
pub struct Watch<S: StateMachine> {
    backend: Arc<dyn Backend>,
    query: S::Query,
    cursor: Option<WatchCursor>,
    /// The ID of the cluster that issued the cursor, or 0 if unknown.
    cluster_id: u64,
    last_result: Option<S::Answer>,
    timer: WaitTimer,
    pending: PendingPoll<Polled<WatchEvent>>,
}

impl<S: StateMachine> Watch<S> {
    pub(crate) fn new(backend: Arc<dyn Backend>, query: S::Query) -> Self {
        Self {
            backend,
            query,
            cursor: None,
            cluster_id: 0,
            last_result: None,
            timer: WaitTimer::default(),
            pending: PendingPoll::default(),
        }
    }

    /// Returns the current result on the first call, then waits for each new result.
    ///
    /// The first result reflects every previously acknowledged write. Results never go back in
    /// time, even after a failover. A slow caller may skip intermediate results, but always sees
    /// the latest one. This method is cancel safe, so it can be used in `tokio::select!`.
    /// Cancelling it does not keep the watch from noticing that its node has failed. A client's
    /// request stays in flight, and the next call gets its result.
    ///
    /// # Errors
    /// If the error [is retryable](Error::is_retryable), call `next` again to resume. Otherwise the
    /// watch cannot continue, for example because the node has stopped or is in eventual mode.
    pub async fn next(&mut self) -> Result<S::Answer, Error> {
        loop {
            // Do not send a cursor to a cluster that did not issue it.
            let event = match check_same_cluster(self.cluster_id, self.backend.cluster_id()) {
                Err(replaced) if self.cursor.is_some() => Err(replaced),
                _ => self.poll().await,
            };
            let (event, cluster_id) = match event {
                // The cluster that issued the cursor has been replaced, so start over.
                // Injected bug: keeps the stale cursor, so the watch never resumes.
                Err(error)
                    if error.code() == ErrorCode::NoLongerKept
                        && self.cursor.is_some()
                        && !bug_injected(Bug::WatchDeaf) =>
                {
                    self.cursor = None;
                    self.pending = PendingPoll::default();
                    continue;
                }
                event => event.map_err(|error| self.backend.annotate_read_error(error))?,
            };

            let next: S::Answer = decode_query_result(&event.query_result)?;
            self.cursor = Some(event.cursor);
            self.cluster_id = cluster_id;

            // Compare decoded values, because equal ones may encode differently (`HashSet`).
            if self.last_result.as_ref() != Some(&next) {
                self.last_result = Some(next.clone());
                return Ok(next);
            }
        }
    }

    async fn poll(&mut self) -> Polled<WatchEvent> {
        let Self { backend, query, cursor, timer, pending, .. } = self;
        let Some(spawn) = backend.poll_spawner() else {
            return Ok((backend.watch(query, *cursor, timer).await?, backend.cluster_id()));
        };

        let start = || -> BoxFuture<'static, _> {
            let (backend, query, cursor) = (backend.clone(), query.clone(), *cursor);
            Box::pin(async move {
                let event = backend.watch(&query, cursor, &mut WaitTimer::default()).await?;
                Ok((event, backend.cluster_id()))
            })
        };
        pending.wait(spawn, start).await
    }

    /// Converts this into a stream of the results of [`next`](Self::next).
    ///
    /// The stream yields every error. It resumes after a short delay if the error [is
    /// retryable](Error::is_retryable), and otherwise ends.
    pub fn into_stream(self) -> impl Stream<Item = Result<S::Answer, Error>> + Send + Unpin {
        stream::from_feed(self.backend.clone(), self, |feed| Box::pin(feed.next()))
    }

    /// Returns the position of the latest result in the command sequence, or 0 before the first
    /// result.
    ///
    /// Pass it to [`changes`](crate::Handle::changes) to receive the commands that the result does
    /// not yet reflect.
    pub fn position(&self) -> u64 {
        self.cursor.map_or(0, |cursor| cursor.position)
    }
}

impl<S: StateMachine> fmt::Debug for Watch<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("query", &self.query).finish_non_exhaustive()
    }
}

/// An applied command and its response, yielded by [`Changes`].
#[derive(Clone)]
#[non_exhaustive]
pub struct Change<S: StateMachine> {
    /// The position in the command sequence. Save it after processing the change, so that you can
    /// resume from it.
    pub position: u64,
    /// The [cluster time](crate::At::time) at which the command was applied.
    pub time: Time,
    /// The command.
    pub command: S::Command,
    /// The state machine's response.
    pub response: S::Response,
}

impl<S: StateMachine> fmt::Debug for Change<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { position, time, command, response } = self;
        let mut out = f.debug_struct("Change");
        out.field("position", position).field("time", time);
        out.field("command", command).field("response", response).finish()
    }
}

/// An ordered feed of applied commands, returned by [`Handle::changes`](crate::Handle::changes).
pub struct Changes<S> {
    backend: Arc<dyn Backend>,
    /// The position after which the feed continues.
    after_position: u64,
    /// The ID of the cluster that issued the position, or 0 if unknown.
    cluster_id: u64,
    buffered: std::vec::IntoIter<AppliedCommand>,
    timer: WaitTimer,
    pending: PendingPoll<Polled<Vec<AppliedCommand>>>,
    machine: PhantomData<fn() -> S>,
}

impl<S: StateMachine> Changes<S> {
    pub(crate) fn new(backend: Arc<dyn Backend>, from: u64) -> Self {
        Self {
            cluster_id: backend.cluster_id(),
            backend,
            after_position: from,
            buffered: Vec::new().into_iter(),
            timer: WaitTimer::default(),
            pending: PendingPoll::default(),
            machine: PhantomData,
        }
    }

    async fn poll(&mut self) -> Polled<Vec<AppliedCommand>> {
        let Self { backend, timer, pending, .. } = self;
        let position = self.after_position;
        let Some(spawn) = backend.poll_spawner() else {
            return Ok((backend.changes(position, timer).await?, backend.cluster_id()));
        };

        let start = || -> BoxFuture<'static, _> {
            let backend = backend.clone();
            Box::pin(async move {
                let changes = backend.changes(position, &mut WaitTimer::default()).await?;
                Ok((changes, backend.cluster_id()))
            })
        };
        pending.wait(spawn, start).await
    }

    /// Converts this into a stream of the results of [`next`](Self::next).
    ///
    /// The stream yields every error. It resumes after a short delay if the error [is
    /// retryable](Error::is_retryable), and otherwise ends.
    pub fn into_stream(self) -> impl Stream<Item = Result<Change<S>, Error>> + Send + Unpin {
        stream::from_feed(self.backend.clone(), self, |feed| Box::pin(feed.next()))
    }

    /// Waits for the next applied command. This method is cancel safe.
    ///
    /// If a newer application version has added a field to the command, the result lacks that
    /// field. The first time that the field is not `None`, this logs a warning.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with [`Refusal::Gone`](crate::Refusal::Gone) if the next change
    /// is no longer retained, or this application version cannot decode it. Read the current state
    /// and resume from its position. After a [retryable](Error::is_retryable) error, call `next`
    /// again.
    pub async fn next(&mut self) -> Result<Change<S>, Error> {
        let AppliedCommand { position, time, command, response } = loop {
            match self.buffered.next() {
                Some(next) => break next,
                None => {
                    check_same_cluster(self.cluster_id, self.backend.cluster_id())?;
                    let polled = self.poll().await;
                    let (more, cluster_id) =
                        polled.map_err(|error| self.backend.annotate_read_error(error))?;
                    self.buffered = more.into_iter();
                    self.cluster_id = cluster_id;
                }
            }
        };

        // `decode_query_result` decodes any payload, so it serves for the command too.
        match (decode_query_result(&command), decode_response(&response)) {
            (Ok(decoded), Ok(response)) => {
                if take_unknown_field_flag() {
                    warn_about_dropped_fields::<S>(&command);
                }
                self.after_position = position;
                Ok(Change { position, time, command: decoded, response })
            }
            (Err(error), _) | (_, Err(error)) => {
                self.buffered = Vec::new().into_iter();
                Err(Error::refused(
                    ErrorCode::NoLongerKept,
                    format!(
                        "the next change cannot be decoded. Upgrade this consumer if the cluster \
                         runs a newer version. To skip this change instead, read the \
                         current state and resume from the position of that read. Cause: {}",
                        error.to_coded()
                    ),
                ))
            }
        }
    }
}

impl<S> fmt::Debug for Changes<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").field("from", &self.after_position).finish_non_exhaustive()
    }
}

/// Warns about the fields of `command` that `S` lacks. A mirror that ignores one goes wrong.
#[cold]
fn warn_about_dropped_fields<S: StateMachine>(command: &[u8]) {
    let schema = (TypedMachine::<S>::VTABLE.app_schema)();
    for field in schema.command.check_value(command).ignored_fields {
        let path = field.path;
        if field.is_nil || schema.may_lose.contains(&path) {
            continue;
        }
        warn_once(
            format!("change feed {path}"),
            format_args!(
                "the change feed has a command with the field `{path}`, which this application \
                 version drops. Upgrade this consumer, and rebuild what it derives from the feed"
            ),
        );
    }
}

/// Fails if the cluster that issued a position is not the current one. Both arguments are cluster
/// IDs. An `issuer` of 0 means unknown, and is accepted.
pub(crate) fn check_same_cluster(issuer: u64, current: u64) -> Result<(), Error> {
    if issuer == 0 || issuer == current {
        Ok(())
    } else {
        Err(Error::refused(
            ErrorCode::NoLongerKept,
            "this position comes from a cluster that has since been replaced by a new cluster. To \
             continue, read the current state and resume from the position of that read",
        ))
    }
}

/// Builds the error for changes that no responding member retains.
///
/// The error is permanent if a majority responded, because the `unreachable` members may never
/// return. Otherwise it is retryable, because the caller itself may be partitioned.
pub(crate) fn missing_changes_error(
    reason: &str,
    unreachable: &[impl fmt::Display],
    member_count: usize,
) -> Error {
    if unreachable.is_empty() {
        return Error::refused(ErrorCode::NoLongerKept, reason);
    }
    let text = format!(
        "{reason}. The following nodes may still have the missing changes, but are not \
         responding: {}",
        format_list(unreachable)
    );
    if unreachable.len() * 2 < member_count {
        Error::refused(ErrorCode::NoLongerKept, text)
    } else {
        Error::unavailable(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A permanent error makes the consumer skip ahead, so it would lose changes that still exist.
    #[test]
    fn missing_changes_are_retryable_without_majority() {
        let is_permanent = |unreachable: &[u64], members| {
            matches!(
                missing_changes_error("they are gone", unreachable, members),
                Error::Refused(_)
            )
        };
        assert!(is_permanent(&[], 1), "no member retains them");
        assert!(is_permanent(&[3], 3), "a majority lacks them");
        assert!(!is_permanent(&[2, 3], 3));
        assert!(!is_permanent(&[2], 2));
        assert!(is_permanent(&[4, 5], 5));
    }
}
