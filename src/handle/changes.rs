//! The consumer side of change feeds.
//!
//! [`Changes`] keeps a position and polls the backend with it. It never skips a change, or a value
//! in a command. It fails instead.

use std::{collections::BTreeSet, fmt, marker::PhantomData, sync::Arc};

use futures_util::Stream;

use super::{
    backend::{Backend, WaitTimer},
    pending_poll::PendingPoll,
    stream,
    watch::{Polled, check_same_cluster},
};
use crate::{
    command::opaque_check::OpaqueCheck,
    encoding::payload::{self, take_unknown_field_flag},
    error::{Error, ErrorCode, Note},
    machine::{StateMachine, erased::TypedMachine},
    runtime::BoxFuture,
    status::watch::AppliedCommand,
    types::time::Time,
};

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
///
/// A client follows the feed at a random node, and fetches up to 16 MiB in each round trip. An idle
/// consumer costs no more than an idle watch. A client notices that its cluster was replaced by a
/// new one only if it was already running.
pub struct Changes<S> {
    backend: Arc<dyn Backend>,
    /// The position after which the feed continues.
    after_position: u64,
    /// The ID of the cluster that issued the position, or 0 if unknown.
    cluster_id: u64,
    buffered: std::vec::IntoIter<AppliedCommand>,
    timer: WaitTimer,
    pending: PendingPoll<Polled<Vec<AppliedCommand>>>,
    /// Whether the command type has an opaque part, in which only a round trip shows a dropped field.
    has_opaque_commands: bool,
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
            has_opaque_commands: (TypedMachine::<S>::VTABLE.app_schema)().command.hides_fields(),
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
    /// # Errors
    /// | Error | Cause | What to do |
    /// |---|---|---|
    /// | [Retryable](Error::is_retryable) | An outage, or only an unreachable node may have the change. | Call `next` again. |
    /// | [`Gone`](crate::Refusal::Gone) | The change is lost for good. | Read the current state, and resume from its position. [`Error::resume_from`] skips only the lost changes. |
    /// | [`Misconfigured`](crate::Refusal::Misconfigured) | This application version lacks the command, or would drop one of its values. | Upgrade the consumer, and resume from the same position. |
    ///
    /// If only an unreachable node may have the change, the error becomes `Gone` once that node has
    /// failed the retries for 30 s. `Gone` also stands for a change that cannot be delivered,
    /// because its response could not be serialized, or it exceeds a client's 32 MiB message limit.
    /// After all nodes have restarted, a retry of the last command can pass for a lost change.
    pub async fn next(&mut self) -> Result<Change<S>, Error> {
        let applied = loop {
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

        let change = self.decode(&applied);
        match change {
            Ok(_) => self.after_position = applied.position,
            Err(_) => self.buffered = Vec::new().into_iter(),
        }
        change
    }

    fn decode(&self, applied: &AppliedCommand) -> Result<Change<S>, Error> {
        let AppliedCommand { position, time, .. } = *applied;
        let outdated = |problem: String| {
            let text = format!(
                "the change at position {position} is still retained, but this consumer {problem}. \
                 Upgrade this consumer to the cluster's application version, and resume from its \
                 last position"
            );
            Error::refused(ErrorCode::Misconfigured, text)
        };
        let undecodable = |error| outdated(format!("cannot decode it: {error}"));

        let command = payload::read(&applied.command).map_err(undecodable)?;
        let has_unknown_field = take_unknown_field_flag();
        let response = match payload::read(&applied.response) {
            Ok(response) => response,
            Err(error) if payload::is_error_placeholder(&applied.response) => {
                let text = format!(
                    "the next change has no response: {error}. Read the current state again, or \
                     skip that change"
                );
                let reason = ErrorCode::NoLongerKept.with_message(text);
                return Err(Error::Refused(reason.with_note(Note::ResumeFrom(position))));
            }
            Err(error) => return Err(undecodable(error)),
        };

        // A node applies its commands with the same types, and checks that it loses nothing.
        let is_client = self.backend.poll_spawner().is_some();
        if is_client && let Some(field) = self.dropped_field(&applied.command, has_unknown_field) {
            return Err(outdated(format!(
                "would drop its field `{field}`, which is not in `StateMachine::MAY_LOSE`"
            )));
        }
        Ok(Change { position, time, command, response })
    }

    /// Returns a field of `command` whose value `S` would lose, although it does not declare that.
    fn dropped_field(&self, command: &[u8], has_unknown_field: bool) -> Option<String> {
        if !has_unknown_field && !self.has_opaque_commands {
            return None;
        }
        let machine = TypedMachine::<S>::VTABLE;
        let schema = (machine.app_schema)();
        let ignored = schema.command.check_value(command).ignored_fields;
        match ignored.iter().find(|it| !it.is_nil && !schema.may_lose.contains(&it.path)) {
            Some(field) => Some(field.path.clone()),
            None if self.has_opaque_commands => {
                let traced = || ignored.into_iter().map(|field| field.path).collect();
                OpaqueCheck::new(Some(BTreeSet::new())).dropped_parameter(machine, command, traced)
            }
            None => None,
        }
    }
}

impl<S> fmt::Debug for Changes<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").field("from", &self.after_position).finish_non_exhaustive()
    }
}
