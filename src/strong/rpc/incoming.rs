//! Decodes incoming messages into typed requests, and defines who may send each one.
//!
//! A message's [`Kind`] does not always identify the request. Older builds close the connection on
//! an unknown kind, so newer requests travel inside existing ones: some writes as `Admin`, and
//! watches and several peer RPCs as `Status`. [`StrongRequest::decode`] undoes that. Authorization,
//! client identification and dispatch all use it, so they cannot disagree about a message.

use std::{ops::Range, time::Duration};

use bytes::Bytes;

use crate::{
    command::proposal::Proposal,
    config::mode::Mode,
    encoding::codec,
    error::Error,
    status::watch::WatchCursor,
    storage::skip_files::CommandId,
    strong::shared::decode::decode,
    transport::{
        Kind, Message, RequiredAccess, Rights,
        rpc::{self, AdminRequest, StatusRequest},
    },
    types::ids::{LogId, RequestId},
};

/// A request to a node in strong mode.
///
/// The variants without fields are identified by their [`Kind`] alone. Their payload stays in the
/// message body, so that the most frequent requests are authorized without parsing or copying it.
pub(super) enum StrongRequest {
    Propose,
    Read,
    ReadLocal,
    ReadIndex,
    /// An append, vote, pre-vote, leadership transfer or snapshot chunk.
    Raft,
    Probe,
    Write(WriteRpc),
    Query(QueryRpc),
    Diagnostic(DiagnosticRpc),
    Operator(OperatorRpc),
    Peer(PeerRpc),
}

/// A request on the write path other than a plain proposal.
pub(super) enum WriteRpc {
    /// A proposal to pass on to the leader, from a client that cannot reach it.
    Forward { proposal: Bytes },
    /// One caller's proposals, to append as one entry. `forwarded` is set if a follower has passed
    /// them on.
    ProposeMany { proposals: Vec<Bytes>, forwarded: bool },
    /// Downgrades a command by re-encoding it on the member with the oldest application version,
    /// or on the receiver if `local` is set.
    Reencode { command: Bytes, local: bool },
}

/// A watch, a read with a staleness bound, or a change feed request. [`StatusRequest`] documents
/// the fields.
pub(super) enum QueryRpc {
    Watch { query: Bytes, cursor: Option<WatchCursor> },
    ReadWithin { query: Bytes, max_age: Duration },
    ReadWithAge { query: Bytes },
    Changes { from: u64 },
    ChangesFromPeers { from: u64 },
    RunningQueries,
}

/// A request for the health of the cluster or the progress of a write.
pub(super) enum DiagnosticRpc {
    Status,
    /// This node's diagnostic report.
    Report,
    /// A diagnosis of the whole cluster.
    Diagnosis,
    /// This node's timings for a request, with the request's log entry if that is known.
    Trace(RequestId, Option<LogId>),
    /// All members' timings for a request.
    TraceAll(RequestId),
}

/// An admin operation.
pub(super) enum OperatorRpc {
    /// The chunk at byte `offset` of the backup download `download_id`.
    Backup {
        download_id: u128,
        offset: u64,
    },
    Snapshot,
    /// A membership change or leadership transfer.
    Reconfigure(AdminRequest),
}

/// An RPC between members that is not part of Raft. Clients may not send these, because they
/// identify the sender as a node, expose internal state or speak for a cluster.
pub(super) enum PeerRpc {
    /// Lets the receiver record that node `from` can reach it.
    Ping { from: u64 },
    /// Asks whether the receiver can call node `from`.
    CallBack { from: u64 },
    /// Asks whether the receiver has the links that a leader needs.
    HasTwoWayQuorum,
    /// Reports that node `from` is replaying its log at startup.
    Replaying { from: u64, entries_left: u64 },
    /// Asks for the history of the application's schemas.
    Schemas,
    /// Asks for the fields and variants of the state's types.
    SchemaSummary,
    /// Asks for the hash of the state at a log index, to detect divergence.
    StateHash { index: u64 },
    /// Asks for recently applied commands, to refill the sender's change feed.
    ChangeBackfill { last_position: u64 },
    /// Asks for log entries, to repair the sender's corrupt log.
    FetchEntries { cluster_id: u64, range: Range<u64> },
    /// Asks for a chunk of a snapshot that includes the entry `must_cover`.
    FetchSnapshot { download_id: u128, offset: u64, must_cover: LogId },
    /// Reports that cluster `cluster_id` still has a leader, and lists `member_id` on `disk_id`.
    /// The receiver rejects writes if its own cluster conflicts with that one.
    SplitBrain { cluster_id: u64, member_id: u64, disk_id: u64 },
    /// Asks whether a command that panics in `apply` may be skipped.
    Skip { command: CommandId },
}

impl StrongRequest {
    /// Fails if the message is malformed, is not a request, or is meant for eventual mode.
    pub(super) fn decode(message: &Message) -> Result<Self, Error> {
        let Message { kind, body, .. } = message;
        match kind {
            Kind::Propose => Ok(Self::Propose),
            Kind::Read => Ok(Self::Read),
            Kind::ReadLocal => Ok(Self::ReadLocal),
            Kind::ReadIndex => Ok(Self::ReadIndex),
            Kind::Append | Kind::Vote | Kind::PreVote | Kind::Transfer | Kind::Snapshot => {
                Ok(Self::Raft)
            }
            Kind::Probe => Ok(Self::Probe),
            Kind::Admin => decode(body).map(Self::from_admin),
            Kind::Status => rpc::decode_status_request(Mode::Strong, body).map(Self::from_status),
            Kind::Sync | Kind::ReadStable | Kind::ProposeAfter | Kind::ReadAfter => {
                Err(rpc::mode_mismatch(Mode::Strong, *kind))
            }
            Kind::Hello | Kind::Welcome | Kind::Refused | Kind::Reply => {
                Err(Error::invalid(format!(
                    "protocol error: the node received a message of type `{kind:?}`, which is \
                     not a request type"
                )))
            }
        }
    }

    fn from_admin(request: AdminRequest) -> Self {
        use AdminRequest as Wire;
        match request {
            Wire::Forward { proposal } => Self::Write(WriteRpc::Forward { proposal }),
            Wire::ProposeBatch { proposals, forwarded } => {
                Self::Write(WriteRpc::ProposeMany { proposals, forwarded })
            }
            Wire::Reencode { command, local } => Self::Write(WriteRpc::Reencode { command, local }),
            Wire::FetchSnapshot { id, offset, entry } => {
                Self::Peer(PeerRpc::FetchSnapshot { download_id: id, offset, must_cover: entry })
            }
            Wire::Backup { id, offset } => {
                Self::Operator(OperatorRpc::Backup { download_id: id, offset })
            }
            Wire::Snapshot => Self::Operator(OperatorRpc::Snapshot),
            Wire::Add { .. }
            | Wire::Join { .. }
            | Wire::AddLearner { .. }
            | Wire::Remove { .. }
            | Wire::Replace { .. }
            | Wire::Recover { .. }
            | Wire::TransferLeadership { .. }
            | Wire::IfMembers { .. } => Self::Operator(OperatorRpc::Reconfigure(request)),
        }
    }

    fn from_status(request: StatusRequest) -> Self {
        use StatusRequest as Wire;
        match request {
            Wire::Watch { query, seen } => Self::Query(QueryRpc::Watch { query, cursor: seen }),
            Wire::ReadWithin { query, age } => {
                Self::Query(QueryRpc::ReadWithin { query, max_age: age })
            }
            Wire::ReadWithAge { query } => Self::Query(QueryRpc::ReadWithAge { query }),
            Wire::Changes { from } => Self::Query(QueryRpc::Changes { from }),
            Wire::ChangesFromPeers { from } => Self::Query(QueryRpc::ChangesFromPeers { from }),
            Wire::RunningQueries => Self::Query(QueryRpc::RunningQueries),
            Wire::Status | Wire::EventualStatus => Self::Diagnostic(DiagnosticRpc::Status),
            Wire::Report => Self::Diagnostic(DiagnosticRpc::Report),
            Wire::Diagnose => Self::Diagnostic(DiagnosticRpc::Diagnosis),
            Wire::Trace(id, entry) => Self::Diagnostic(DiagnosticRpc::Trace(id, entry)),
            Wire::TraceAll(id) => Self::Diagnostic(DiagnosticRpc::TraceAll(id)),
            Wire::Ping(from) => Self::Peer(PeerRpc::Ping { from }),
            Wire::CallBack { node } => Self::Peer(PeerRpc::CallBack { from: node }),
            Wire::HasTwoWayQuorum => Self::Peer(PeerRpc::HasTwoWayQuorum),
            Wire::Replaying { node, entries_left } => {
                Self::Peer(PeerRpc::Replaying { from: node, entries_left })
            }
            Wire::Skip { command, .. } => Self::Peer(PeerRpc::Skip { command }),
            Wire::Schemas => Self::Peer(PeerRpc::Schemas),
            Wire::StateHash { index } => Self::Peer(PeerRpc::StateHash { index }),
            Wire::SchemaSummary => Self::Peer(PeerRpc::SchemaSummary),
            Wire::ChangeBackfill { upto } => {
                Self::Peer(PeerRpc::ChangeBackfill { last_position: upto })
            }
            Wire::Entries { cluster, range } => {
                Self::Peer(PeerRpc::FetchEntries { cluster_id: cluster, range })
            }
            Wire::SplitBrain { cluster, member, disk } => Self::Peer(PeerRpc::SplitBrain {
                cluster_id: cluster,
                member_id: member,
                disk_id: disk,
            }),
        }
    }

    fn required_access(&self) -> RequiredAccess {
        match self {
            Self::Read | Self::ReadLocal | Self::Query(_) | Self::Diagnostic(_) => {
                RequiredAccess::Client(Rights::Read)
            }
            Self::Propose | Self::Write(_) => RequiredAccess::Client(Rights::Write),
            Self::Operator(_) => RequiredAccess::Client(Rights::Administer),
            Self::Raft | Self::ReadIndex | Self::Probe | Self::Peer(_) => RequiredAccess::Member,
        }
    }
}

/// Returns the access that `message` requires. A message that does not decode requires the default
/// for its kind, and is rejected on dispatch.
pub(super) fn required_access(message: &Message) -> RequiredAccess {
    match StrongRequest::decode(message) {
        Ok(request) => request.required_access(),
        Err(_) => RequiredAccess::of(message.kind),
    }
}

/// Whether `message` waits for a change, and can be answered with "no change yet".
pub(super) fn is_long_poll(message: &Message) -> bool {
    message.kind == Kind::Status
        && matches!(
            StrongRequest::decode(message),
            Ok(StrongRequest::Query(
                QueryRpc::Watch { cursor: Some(_), .. } | QueryRpc::Changes { .. }
            ))
        )
}

/// Stamps the proposals in `message` with the client's authenticated name, replacing any name that
/// the client supplied.
pub(super) fn attach_client_name(mut message: Message, client: Option<&str>) -> Message {
    if !message.kind.may_carry_command() {
        return message;
    }
    match StrongRequest::decode(&message) {
        Ok(StrongRequest::Propose) => {
            if let Some(proposal) = with_client(&message.body, client) {
                message.body = proposal;
            }
        }
        Ok(StrongRequest::Write(WriteRpc::Forward { proposal })) => {
            if let Some(proposal) = with_client(&proposal, client) {
                message.body = codec::encode(&AdminRequest::Forward { proposal }).into();
            }
        }
        Ok(StrongRequest::Write(WriteRpc::ProposeMany { proposals, forwarded })) => {
            let proposals = proposals
                .into_iter()
                .map(|proposal| with_client(&proposal, client).unwrap_or(proposal))
                .collect();
            message.body =
                codec::encode(&AdminRequest::ProposeBatch { proposals, forwarded }).into();
        }
        _ => {}
    }
    message
}

/// Sets or clears the client name in an encoded proposal. Returns `None` if there is no name to set
/// or clear, or if the proposal is malformed, in which case its handler rejects it.
fn with_client(proposal: &Bytes, client: Option<&str>) -> Option<Bytes> {
    if client.is_none() && !Proposal::has_client_flag(proposal) {
        return None;
    }
    let proposal = Proposal::from_bytes(proposal.clone()).ok()?;
    Some(proposal.with_client(client).into_bytes())
}

#[cfg(test)]
mod tests;
