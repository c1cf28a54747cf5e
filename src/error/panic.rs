//! Keeps panic messages out of what a node reports over the network.
//!
//! A panic message often contains application data, and the admin port has no authentication. So
//! the reason that a node publishes names only the [`PanickedCommand`]. [`PanicMessage`] logs the
//! message, and adds it to the errors that the embedding program receives.

use std::{any::Any, fmt, sync::OnceLock};

use super::Error;
use crate::{
    error::{CodedError, ErrorCode},
    runtime::panics::catch_unwind,
    types::text::printable,
};

/// The published reason for a panic in the state machine.
pub(crate) const PANICKED: &str = "the state machine panicked (see the node's log)";

/// Returns the stop reason for a panic in a background task. Unlike after a panic in `apply`, a
/// restart is likely to help, so the code is not `Panicked`.
pub(crate) fn task_panicked() -> CodedError {
    ErrorCode::Unknown
        .with_message("a background task panicked (see the node's stderr); restart the node")
}

/// Describes a command that panicked in `apply`, without its data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PanickedCommand {
    /// The command's position in the total order.
    pub(crate) position: u64,
    pub(crate) variant: Option<&'static str>,
}

impl fmt::Display for PanickedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.variant {
            Some(variant) => write!(f, "the command `{variant}`"),
            None => f.write_str("a command"),
        }
    }
}

/// The payload with which a panic continues to unwind once it has left `apply`.
pub(crate) struct CommandPanic {
    pub(crate) command: PanickedCommand,
    pub(crate) payload: Box<dyn Any + Send>,
}

/// Returns the command that caused a panic, if the panic came from `apply`.
pub(crate) fn payload_command(payload: &(dyn Any + Send)) -> Option<PanickedCommand> {
    payload.downcast_ref::<CommandPanic>().map(|panic| panic.command)
}

/// Extracts the message from a panic's payload.
pub(crate) fn payload_message(payload: &(dyn Any + Send)) -> &str {
    let payload = payload.downcast_ref::<CommandPanic>().map_or(payload, |panic| &*panic.payload);
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

/// The message of the first panic in a node's state machine.
#[derive(Debug, Default)]
pub(crate) struct PanicMessage(OnceLock<(String, Option<PanickedCommand>)>);

impl PanicMessage {
    /// Logs a panic, and keeps its message if it is the first.
    pub(crate) fn record(&self, payload: &(dyn Any + Send)) {
        let message = printable(payload_message(payload));
        tracing::error!("the state machine panicked: {message}");
        let _ = self.0.set((message, payload_command(payload)));
    }

    /// Returns the command that caused the first panic, if that panic came from `apply`.
    pub(crate) fn command(&self) -> Option<PanickedCommand> {
        self.0.get()?.1
    }

    /// Appends the message, if any, to a stop reason. Never send the result over the network.
    pub(crate) fn append_to(&self, reason: String) -> String {
        match self.0.get() {
            Some((message, _)) => format!("{reason} (panic message: {message})"),
            None => reason,
        }
    }

    /// Appends the message, if any, to an [`Error::Stopped`] for the embedding program.
    pub(crate) fn append_to_error(&self, error: Error) -> Error {
        let Error::Stopped(mut reason) = error else { return error };
        reason.text = self.append_to(reason.text);
        Error::Stopped(reason)
    }
}

/// Runs user code, and converts a panic into an error message.
pub(crate) fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(run)
        .map_err(|panic| format!("the state machine panicked: {}", payload_message(&*panic)))
}
