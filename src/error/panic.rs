//! Keeps panic messages out of what a node reports over the network.
//!
//! A panic message often contains application data, and the admin port has no authentication. So
//! the reason that a node publishes is only [`PANICKED`]. [`PanicMessage`] logs the message, and
//! adds it to the errors that the embedding program receives.

use std::{any::Any, sync::OnceLock};

use super::Error;
use crate::types::text::printable;

/// The published reason for a panic in the state machine.
pub(crate) const PANICKED: &str = "the state machine panicked (see the node's log)";

/// Extracts the message from a panic's payload.
pub(crate) fn payload_message(payload: &(dyn Any + Send)) -> &str {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

/// The message of the first panic in a node's state machine.
#[derive(Debug, Default)]
pub(crate) struct PanicMessage(OnceLock<String>);

impl PanicMessage {
    /// Logs a panic, and keeps its message if it is the first.
    pub(crate) fn record(&self, payload: &(dyn Any + Send)) {
        let message = printable(payload_message(payload));
        tracing::error!("the state machine panicked: {message}");
        let _ = self.0.set(message);
    }

    /// Appends the message, if any, to a stop reason. Never send the result over the network.
    pub(crate) fn append_to(&self, reason: String) -> String {
        match self.0.get() {
            Some(message) => format!("{reason}: {message}"),
            None => reason,
        }
    }

    /// Appends the message, if any, to an [`Error::Stopped`] for the embedding program.
    pub(crate) fn append_to_error(&self, error: Error) -> Error {
        if self.0.get().is_none() || !matches!(error, Error::Stopped(_)) {
            return error;
        }
        let reason = error.to_coded();
        Error::from_coded(Error::Stopped, reason.fact.because(self.append_to(reason.text)))
    }
}
