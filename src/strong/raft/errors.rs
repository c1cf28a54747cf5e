//! Translates openraft's errors into messages for operators.
//!
//! openraft formats its errors with `Debug` output of its internal types, such as "has to forward
//! request to: None, None". Every openraft error that can reach a user goes through this module.

use openraft::{
    StorageError,
    errors::{
        ChangeMembershipError, ClientWriteError, Fatal, ForwardToLeader, InitializeError, RaftError,
    },
};

use super::types::TypeConfig;
use crate::{error::Error, runtime::Runtime};

/// The reason given when the Raft task has ended without a fault.
pub(crate) const SHUT_DOWN: &str = "Raft has shut down";

/// Describes why Raft has stopped.
pub(crate) fn describe_fatal<R: Runtime>(fatal: &Fatal<TypeConfig<R>>) -> String {
    match fatal {
        Fatal::StorageError(error) => describe_storage(error),
        Fatal::Panicked => "the Raft task panicked; see the node's log".into(),
        Fatal::Stopped => SHUT_DOWN.into(),
    }
}

/// Converts openraft's redirect into `NotLeader`, with the leader's ID and address if known.
pub(crate) fn not_leader<R: Runtime>(forward: ForwardToLeader<TypeConfig<R>>) -> Error {
    let ForwardToLeader { leader_id, leader_node, .. } = forward;
    Error::NotLeader { leader: leader_id.zip(leader_node.map(|member| member.addr)) }
}

/// Extracts the error of an openraft call that can only fail fatally.
pub(crate) fn into_fatal<R: Runtime>(error: RaftError<TypeConfig<R>>) -> Fatal<TypeConfig<R>> {
    let RaftError::Fatal(fatal) = error;
    fatal
}

/// Names the component that failed, followed by the message of the underlying I/O error.
fn describe_storage<R: Runtime>(error: &StorageError<TypeConfig<R>>) -> String {
    // The fields are private and have no accessors, so serde is the only way to read them.
    let fields = serde_json::to_value(error).unwrap_or_default();
    let Some(message) = fields["source"]["inner"]["msg"].as_str() else {
        return error.to_string();
    };
    let subject = &fields["subject"];
    let variant = subject.as_object().and_then(|object| object.keys().next());
    let component = match variant.map(String::as_str).or(subject.as_str()) {
        Some("Vote" | "Logs" | "Log" | "LogIndex") => "Raft log",
        Some("Apply" | "StateMachine") => "state machine",
        Some("Snapshot") => "snapshot",
        _ => "storage",
    };
    format!("{component} error: {message}")
}

/// Describes why a write or a membership change failed.
pub(crate) fn describe_write<R: Runtime>(error: &ClientWriteError<TypeConfig<R>>) -> &'static str {
    match error {
        ClientWriteError::ForwardToLeader(_) => "this node is no longer the leader",
        ClientWriteError::LogEntryDiscarded(_) => {
            "leadership was lost after the entry was appended to the log"
        }
        ClientWriteError::PreconditionFailed(_) => {
            "the leader or the membership changed while the request was in progress"
        }
        ClientWriteError::ChangeMembershipError(error) => match error {
            ChangeMembershipError::InProgress(_) => "another membership change is in progress",
            ChangeMembershipError::EmptyMembership(_) => "the cluster would have no voters",
            ChangeMembershipError::LearnerNotFound(_) => {
                "the node being promoted cannot become a voter because it is not currently a \
                 learner"
            }
            ChangeMembershipError::UnsupportedMembershipTransition(_) => {
                "the requested set of voters cannot be reached in a single membership change"
            }
            ChangeMembershipError::UncommittedLeaderLog(_) => {
                "the leader has not committed an entry in its term yet"
            }
            ChangeMembershipError::NodeMetadataChanged(_) => {
                "the change would alter an existing member's address or disk"
            }
            ChangeMembershipError::UnprovenReadWriteIntersection(_)
            | ChangeMembershipError::WriteVoterWithoutReceiveLogs(_)
            | ChangeMembershipError::UserDefined(_) => "the new membership is invalid",
        },
    }
}

/// Returns the error for a failed membership change. The outcome is unknown because the joint
/// configuration may already have been committed.
pub(crate) fn membership_change_failed<R: Runtime>(
    error: &RaftError<TypeConfig<R>, ClientWriteError<TypeConfig<R>>>,
) -> Error {
    let reason = match error {
        RaftError::APIError(error) => describe_write(error).into(),
        RaftError::Fatal(fatal) => describe_fatal(fatal),
    };
    Error::unknown(format!(
        "the membership change may be incomplete: {reason}. Check `sixbells members`, then retry \
         the change"
    ))
}

/// Returns the error for a failed cluster bootstrap.
pub(crate) fn bootstrap_failed<R: Runtime>(
    error: &RaftError<TypeConfig<R>, InitializeError<TypeConfig<R>>>,
) -> Error {
    match error {
        RaftError::APIError(InitializeError::NotAllowed(_)) => Error::invalid(
            "cannot bootstrap a cluster, because this node has already voted or received log \
             entries",
        ),
        RaftError::APIError(InitializeError::NotInMembers(_)) => Error::invalid(
            "cannot bootstrap a cluster, because the node's own ID is not listed in `peers`. Add \
             its ID and address to `peers`",
        ),
        RaftError::APIError(InitializeError::InvalidMembership(_)) => {
            Error::invalid("cannot bootstrap a cluster, because `peers` is not a valid membership")
        }
        RaftError::Fatal(fatal) => Error::invalid(describe_fatal(fatal)),
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use openraft::{ErrorSubject, ErrorVerb, errors::ForwardToLeader};

    use super::*;
    use crate::runtime::TokioRuntime;

    #[test]
    fn losing_leadership_during_a_membership_change_is_reported_without_debug_text() {
        let forward = ClientWriteError::ForwardToLeader(ForwardToLeader::empty());
        let error = membership_change_failed::<TokioRuntime>(&RaftError::APIError(forward));
        let expected = "the membership change may be incomplete: this node is no longer the \
             leader. Check `sixbells members`, then retry the change";
        assert_eq!(error, Error::Unknown(expected.into()));
    }

    #[test]
    fn a_storage_error_keeps_its_cause_and_drops_the_debug_text() {
        for (subject, expected) in [
            (ErrorSubject::Logs, "Raft log error: No space left"),
            (ErrorSubject::Snapshot(None), "snapshot error: No space left"),
        ] {
            let cause = io::Error::other("No space left");
            let error = StorageError::from_io_error(subject, ErrorVerb::Write, cause);
            assert_eq!(describe_fatal::<TokioRuntime>(&Fatal::StorageError(error)), expected);
        }
    }
}
