//! What an application needs to handle an [`Error`] without parsing its message.

use super::{Error, ErrorCode, Note, Refusal};

impl Error {
    /// Returns `true` if the same request may succeed later, through the same handle or client.
    ///
    /// This does not mean that a retry is safe. Unless the error [is definite](Self::is_definite),
    /// retry a write only with the same idempotency key.
    #[doc(alias = "transient", alias = "temporary")]
    pub fn is_retryable(&self) -> bool {
        if let Some(refusal) = self.refusal() {
            return refusal.is_temporary();
        }
        match self {
            Error::TooLarge(_) | Error::Refused(_) | Error::Stopped(_) => false,
            // The result could not be delivered (`CarriedOut`) or decoded (`Unreadable`), and a
            // retry would fail in the same way.
            Error::Unknown(_) => {
                !matches!(self.code(), ErrorCode::CarriedOut | ErrorCode::Unreadable)
            }
            Error::NotLeader { .. }
            | Error::Overloaded(_)
            | Error::NotYet(_)
            | Error::SessionExpired
            | Error::Unavailable(_) => true,
        }
    }

    /// Returns whether the command was applied, or `None` if that is not known.
    ///
    /// `Some(true)` means that only the response is missing, for example because it could not be
    /// decoded. `Some(false)` means that the error [is definite](Self::is_definite). It says
    /// nothing about an earlier call with the same idempotency key.
    pub fn was_applied(&self) -> Option<bool> {
        if self.is_definite() {
            return Some(false);
        }
        self.is_applied_without_response().then_some(true)
    }

    /// Marks the error of a write with an idempotency key, which may itself be a retry.
    pub(crate) fn of_keyed_write(mut self) -> Self {
        if let Error::Overloaded(reason) | Error::Unavailable(reason) = &mut self {
            reason.text += " (an earlier attempt with this idempotency key may still take effect, so keep \
                        the key)";
        }
        self
    }

    /// Returns the ID to pass to `sixbells trace` or
    /// [`AdminClient::trace`](crate::AdminClient::trace).
    ///
    /// In strong mode, a write that timed out or lost its connection has an ID. A command that
    /// [`write_many`](crate::Handle::write_many) did not send has the ID of the request that failed
    /// before it.
    pub fn request_id(&self) -> Option<&str> {
        match self.reason()?.note()? {
            Note::RequestId(id) => Some(id),
            _ => None,
        }
    }

    /// Returns the oldest retained position of a feed that is [`Gone`](Refusal::Gone).
    ///
    /// Pass it to [`changes`](crate::Handle::changes) to skip only the lost changes, or to
    /// [`revoked_answers`](crate::EventualNode::revoked_answers), whose notices may then be missing
    /// or repeated. It is `None` for a position that this cluster has not reached.
    pub fn resume_from(&self) -> Option<u64> {
        match self.reason()?.note()? {
            Note::ResumeFrom(number) => Some(*number),
            _ => None,
        }
    }

    /// Returns the status with which an HTTP service should report this error.
    ///
    /// | Status | Meaning |
    /// |---|---|
    /// | 400, 403, 409, 410, 413, 422 | The request was rejected, and must be changed. |
    /// | 500 | The service is misconfigured, its code panicked, or it cannot deliver the result. |
    /// | 503 | The request was not executed. Retry it later. |
    /// | 504 | The outcome is unknown. Retry a write only with the same idempotency key. |
    pub fn http_status(&self) -> u16 {
        match self.refusal() {
            Some(_) if matches!(self.code(), ErrorCode::Panicked | ErrorCode::Unserializable) => {
                500
            }
            Some(Refusal::Invalid) => 400,
            Some(Refusal::Forbidden) => 403,
            Some(Refusal::OtherMembers) => 409,
            Some(Refusal::Gone) => 410,
            Some(Refusal::KeyReused) => 422,
            Some(Refusal::Misconfigured) => 500,
            Some(Refusal::NotUpgraded | Refusal::NotNow) => 503,
            None => match self {
                Error::TooLarge(_) => 413,
                Error::Unknown(_) if !self.is_retryable() => 500,
                Error::Stopped(reason) if reason.note() == Some(&Note::Read) => 503,
                _ if self.is_definite() => 503,
                _ => 504,
            },
        }
    }
}
