//! Request validation and admission control.
//!
//! At most `Config::in_flight_max` writes and `Config::in_flight_bytes_max` bytes (rounded up to
//! whole KiB) are in flight. Excess requests are rejected immediately, with a
//! [definite](Error::is_definite) error. Reads have the same limits, but their own permits, so that
//! waiting writes cannot crowd them out. So do the writes of leader tasks, with the session
//! openings that they may depend on.
//!
//! These limits bound memory. In strong mode, the leader's proposal queue also bounds the time that
//! a write waits.
//!
//! A command is also validated before it is proposed, because every member must be able to apply it
//! once it is in the log. It is checked against the [`ClusterVersion`]: the encoding and the
//! application version (`StateMachine::RELEASE`) that the members have agreed on.

pub(crate) mod disk_quota;
mod field_defaults;
pub(crate) mod limiter;
pub(crate) mod pending;
pub(crate) mod schema_registry;
mod value_checks;

use std::sync::Arc;

use self::{
    limiter::{ConcurrencyLimit, LimitPermit},
    schema_registry::SchemaRegistry,
};
use crate::{
    command::{
        proposal::{Proposal, ProposalKind},
        version::ClusterVersion,
    },
    config::Config,
    encoding::payload::{Encoding, encoding_of, take_unknown_field_flag},
    error::{Error, ErrorCode, overloaded},
    machine::{erased::ValidateCommand, shard::Shard},
    runtime::sync::Mutex,
};

/// A node's limits on incoming commands and queries.
#[derive(Debug)]
pub(crate) struct Admission {
    writes: Limits,
    priority_writes: Limits,
    reads: Limits,
    command_bytes_max: usize,
    /// The limit on client sessions. It is copied into proposals, so that all members evict the
    /// same sessions even if their configurations differ.
    sessions_max: u64,
    /// The limit on idempotency keys, which is also copied into proposals.
    keys_max: u64,
    rejections: Arc<Mutex<Rejections>>,
    schemas: Option<Arc<SchemaRegistry>>,
    /// The shard that this cluster stores, if the state is sharded.
    shard: Option<Shard>,
}

/// The requests that were rejected because of overload.
#[derive(Debug, Default)]
struct Rejections {
    count: u64,
    last_limit: Option<&'static str>,
}

/// The limits on one class of requests.
#[derive(Debug)]
struct Limits {
    /// One permit per in-flight request.
    requests: ConcurrencyLimit,
    /// One permit per KiB of in-flight payload.
    kib: ConcurrencyLimit,
}

impl Limits {
    fn new(config: &Config) -> Self {
        Self {
            requests: ConcurrencyLimit::new(config.in_flight_max),
            kib: ConcurrencyLimit::new(kib(config.in_flight_bytes_max)),
        }
    }
}

/// The capacity held by an admitted request, released on drop.
#[derive(Debug)]
pub(crate) struct AdmissionPermit<'a> {
    _request: LimitPermit<'a>,
    _kib: LimitPermit<'a>,
}

impl Admission {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            writes: Limits::new(config),
            priority_writes: Limits::new(config),
            reads: Limits::new(config),
            command_bytes_max: config.command_bytes_max,
            sessions_max: config.sessions_max,
            keys_max: config.keys_max,
            rejections: Arc::default(),
            schemas: None,
            shard: None,
        }
    }

    /// Adds its rejections to those of `other`.
    pub(crate) fn reporting_to(self, other: &Self) -> Self {
        Self { rejections: other.rejections.clone(), ..self }
    }

    /// Also rejects commands and queries with fields that this node would ignore.
    pub(crate) fn with_schemas(self, schemas: Arc<SchemaRegistry>) -> Self {
        Self { schemas: Some(schemas), ..self }
    }

    /// Also rejects commands and queries whose keys belong to another shard.
    pub(crate) fn with_shard(self, shard: Option<Shard>) -> Self {
        Self { shard, ..self }
    }

    /// Rejects a query whose key belongs to another shard.
    pub(crate) fn check_query_shard(&self, query: &[u8]) -> Result<(), Error> {
        self.shard.as_ref().map_or(Ok(()), |shard| shard.check_query(query))
    }

    /// Rejects a command whose key belongs to another shard.
    pub(crate) fn check_command_shard(&self, command: &[u8]) -> Result<(), Error> {
        self.shard.as_ref().map_or(Ok(()), |shard| shard.check_command(command))
    }

    /// Rejects a payload that exceeds the command size limit.
    pub(crate) fn check_size(&self, payload_kind: &str, bytes: &[u8]) -> Result<(), Error> {
        check_size(payload_kind, bytes.len(), self.command_bytes_max)
    }

    /// Validates the size, shard and schema of a remote query.
    ///
    /// A cluster that uses MessagePack rejects bincode. Bincode has no field names, so after a
    /// schema change it could silently decode as a different query.
    pub(crate) fn validate_query(
        &self,
        query: &[u8],
        version: Option<ClusterVersion>,
    ) -> Result<(), Error> {
        self.check_size("query", query)?;
        self.check_query_shard(query)?;
        match (encoding_of(query), version) {
            (Encoding::Bincode, Some(ClusterVersion { encoding: Encoding::MessagePack, .. })) => {
                Err(encoding_mismatch("queries", Encoding::MessagePack))
            }
            _ => self.schemas.as_ref().map_or(Ok(()), |schemas| schemas.validate_query(query)),
        }
    }

    /// Validates a proposal, attaches this node's session and key limits, and admits it.
    pub(crate) fn admit_proposal(
        &self,
        proposal: Proposal,
        validate: ValidateCommand,
        version: ClusterVersion,
    ) -> Result<(Proposal, AdmissionPermit<'_>), Error> {
        let proposal = self.validate_proposal(proposal, validate, version)?;
        let permit = self.admit(proposal.command().len())?;
        Ok((proposal, permit))
    }

    /// Like [`admit_proposal`](Self::admit_proposal), but takes no permit.
    #[inline]
    pub(crate) fn validate_proposal(
        &self,
        proposal: Proposal,
        validate: ValidateCommand,
        version: ClusterVersion,
    ) -> Result<Proposal, Error> {
        self.check_size("command", proposal.command())?;
        let proposal = proposal.with_limits(self.sessions_max, self.keys_max);

        // Clients may only open sessions and submit commands. The other kinds are internal.
        match proposal.kind() {
            ProposalKind::OpenSession { .. } => {}
            ProposalKind::SetVersion(_)
            | ProposalKind::SetHlcOffset { .. }
            | ProposalKind::MarkLearner { .. } => {
                return Err(Error::invalid("only members may propose internal log entries"));
            }
            ProposalKind::StartLeaderTask { .. } => {
                return Err(Error::invalid("only members may start a leader task"));
            }
            ProposalKind::Session { .. }
                if proposal.session_to_reopen().is_some() || proposal.is_known_retry() =>
            {
                return Err(Error::invalid("only members may set a session command's flags"));
            }
            ProposalKind::Session { .. } | ProposalKind::Keyed { .. } => {
                if let Some(masked) = self.check_command(proposal.command(), validate, version)? {
                    return Ok(proposal.with_command(&masked));
                }
            }
        }
        Ok(proposal)
    }

    /// Checks that every member can apply `command`, and that it belongs to this shard. Returns
    /// the command to log in its place, if a field must be masked.
    fn check_command(
        &self,
        command: &[u8],
        validate: ValidateCommand,
        version: ClusterVersion,
    ) -> Result<Option<Vec<u8>>, Error> {
        // Reject any other encoding. Bincode has no field names, so after a schema change
        // it could decode as a different command.
        if encoding_of(command) != version.encoding {
            return Err(encoding_mismatch("commands", version.encoding));
        }

        let min_app_version = validate(command).map_err(|error| {
            Error::refused(ErrorCode::Unreadable, format!("not a command of this machine: {error}"))
        })?;
        if min_app_version > version.app_version {
            return Err(Error::refused(
                ErrorCode::OlderRelease,
                format!(
                    "this command needs release {min_app_version} of the application, \
                     but not every member runs that release yet. Finish the rolling \
                     upgrade first; the release becomes active a few seconds later"
                ),
            ));
        }

        // `validate` sets this flag if it skipped an unknown field while decoding.
        // Only then is the slower schema check needed.
        let mut masked = None;
        if let Some(schemas) = &self.schemas {
            if take_unknown_field_flag() {
                masked = schemas.validate_command(command)?;
            }
            schemas.validate_opaque_values(command)?;
            if schemas.schemas_differ() {
                masked =
                    Some(schemas.mask_unrecorded_defaults(masked.as_deref().unwrap_or(command)));
            }
        }
        self.check_command_shard(command)?;
        Ok(masked)
    }

    /// The number of requests in flight.
    pub(crate) fn in_flight(&self) -> usize {
        self.writes.requests.in_use()
            + self.priority_writes.requests.in_use()
            + self.reads.requests.in_use()
    }

    /// The total number of requests rejected because of overload.
    pub(crate) fn rejected_count(&self) -> u64 {
        self.rejections.lock().count
    }

    /// The limit that caused the latest rejection.
    pub(crate) fn last_limit_reached(&self) -> Option<&'static str> {
        self.rejections.lock().last_limit
    }

    /// Counts a request that was rejected because of overload. Operators are shown the `limit`.
    #[cold]
    pub(crate) fn count_rejection(&self, limit: &'static str) {
        let mut rejections = self.rejections.lock();
        rejections.count += 1;
        rejections.last_limit = Some(limit);
    }

    /// Reserves capacity for one write with a payload of `bytes`, or fails with `Overloaded`.
    pub(crate) fn admit(&self, bytes: usize) -> Result<AdmissionPermit<'_>, Error> {
        self.acquire(&self.writes, bytes)
    }

    /// Like [`admit`](Self::admit), for a write that other writes must not crowd out.
    pub(crate) fn admit_priority(&self, bytes: usize) -> Result<AdmissionPermit<'_>, Error> {
        self.acquire(&self.priority_writes, bytes)
    }

    /// Like [`admit`](Self::admit), for a read.
    pub(crate) fn admit_read(&self, bytes: usize) -> Result<AdmissionPermit<'_>, Error> {
        self.acquire(&self.reads, bytes)
    }

    fn acquire<'a>(&self, limits: &'a Limits, bytes: usize) -> Result<AdmissionPermit<'a>, Error> {
        let reject = |resource: &'static str, limit| {
            self.count_rejection(limit);
            overloaded(resource, format!("too many {resource} in flight"))
        };
        let request = limits
            .requests
            .try_acquire(1)
            .ok_or_else(|| reject("requests", "`Config::in_flight_max`"))?;
        let kib = limits
            .kib
            .try_acquire(kib(bytes))
            .ok_or_else(|| reject("bytes", "`Config::in_flight_bytes_max`"))?;
        Ok(AdmissionPermit { _request: request, _kib: kib })
    }
}

/// Returns `TooLarge` if `size` exceeds `limit`.
pub(crate) fn check_size(payload_kind: &str, size: usize, limit: usize) -> Result<(), Error> {
    if size <= limit {
        return Ok(());
    }
    let mut reason = format!("{payload_kind} of {size} bytes exceeds the limit of {limit} bytes");
    if payload_kind == "key" {
        return Err(Error::TooLarge(reason.into()));
    }

    reason += ", which `command_bytes_max` sets";
    // Halving a larger payload would not be enough.
    if size / 2 <= limit {
        reason += ". A `&[u8]` or `Vec<u8>` can take twice its size, so use `bytes::Bytes` instead";
    }
    Err(Error::TooLarge(reason.into()))
}

/// Builds the error for a payload that is not in the cluster's `encoding`.
fn encoding_mismatch(payload_kind: &str, encoding: Encoding) -> Error {
    Error::refused(
        ErrorCode::Misconfigured,
        format!(
            "this cluster takes {payload_kind} in {encoding} encoding, but the client sent a \
             different encoding. If the client is still using the encoding of another cluster, \
             reconnect the client"
        ),
    )
}

fn kib(bytes: usize) -> usize {
    bytes.div_ceil(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_until_capacity_is_released() {
        let config = Config { in_flight_max: 2, in_flight_bytes_max: 3 << 10, ..Config::default() };
        let admission = Admission::new(&config);
        let first = admission.admit(2_000).unwrap();
        let refused = admission.admit(2_000).unwrap_err();
        assert!(refused.is_definite() && refused.to_string().contains("bytes"), "{refused}");
        let _second = admission.admit(1).unwrap();
        assert!(admission.admit(0).unwrap_err().to_string().contains("requests"));
        admission.admit_read(3_000).unwrap();
        drop(first);
        admission.admit(2_000).unwrap();
    }
}
