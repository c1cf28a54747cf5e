//! Applies proposals to the state machine, in both strong (Raft) and eventual mode.
//!
//! [`Applier`] holds the state machine, the session table and the replicated cluster settings. They
//! change together and are saved together. Otherwise, a node restored from a snapshot would apply a
//! retry that the other nodes recognize as a duplicate. Ordering, locking and disk access are the
//! caller's job.
//!
//! # Invariants
//!
//! - Each [`Outcome`] and the resulting state depend only on the proposals so far.
//! - A duplicate never reaches the state machine.
//!
//! # Serialized state
//!
//! A saved state consists of a header, the state machine and a [`StateTrailer`]. The header has
//! optional tagged sections, followed by the session table. A section is written only once its
//! feature is in use, so that older builds can read the state until then.

mod copies;

use std::{
    borrow::Cow,
    collections::BTreeSet,
    io,
    panic::{self, AssertUnwindSafe},
    sync::Arc,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    batch, fencing,
    key_expiry::{ExpiryIndex, KeyRetention},
    proposal::{Proposal, ProposalKind},
    session::{DedupResult, KeyEviction, SessionTable},
    stored_state,
    trailer::{IncompatibleState, StateTrailer},
    version::{ClusterVersion, too_old_reason},
};
use crate::{
    encoding::{
        codec::{self, CodecError},
        payload::{
            Encoding, SKIPPED_RESPONSE, hasher, observed_schema::SchemaSummary, sampler::Sampler,
        },
    },
    error::{
        Error, overloaded,
        panic::{CommandPanic, PanickedCommand},
    },
    error_code::ErrorCode,
    machine::{
        At,
        clone_check::{CloneCheck, CloneGuard},
        erased::DynStateMachine,
    },
    storage::{ChecksumWriter, ReadBackCheck, SnapshotLayout},
    telemetry::metric,
    test_hooks::injected_bugs::{Bug, bug_injected},
    types::time::Time,
};

/// Whether a proposal is *late*: in eventual mode, it arrived after proposals that follow it in the
/// order had been applied.
pub(crate) type IsLate = bool;

/// The result of applying a proposal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// The state machine's response. For a duplicate, this is the original response.
    Response(Bytes),
    /// The ID of a new session, or the fencing token of a new leader task (`Node::while_leading`).
    Opened(u64),
    /// Not applied: the session has expired.
    Expired,
    /// Not applied: the session has too many commands in flight.
    WindowFull,
    /// The proposal changed a cluster setting, and has no result.
    NoResult,
    /// Not applied: the idempotency key was used by a different command, which had this response.
    /// [`for_caller`](Self::for_caller) converts this variant, so it is never sent over the wire.
    KeyReused(Bytes),
}

/// Builds the error for an idempotency key that was used by a different command.
pub(crate) fn key_reused_error() -> Error {
    Error::refused(
        ErrorCode::KeyReused,
        "this idempotency key was already used for a different command. If this is a retry, the \
         original command has been applied, so do not resend it under a new key",
    )
}

/// Builds the error for a retry of a command that an operator skipped.
fn skipped_error() -> Error {
    Error::refused(
        ErrorCode::Skipped,
        "the command panicked in `apply`, and an operator skipped it. Do not send it again until \
         `apply` is fixed",
    )
}

impl Outcome {
    /// Whether this is the outcome of a command that an operator skipped because it panicked, or of
    /// a retry of one.
    pub(crate) fn is_skipped(&self) -> bool {
        matches!(self, Self::Response(bytes) | Self::KeyReused(bytes) if bytes == SKIPPED_RESPONSE)
    }

    /// Like [`for_caller`](Self::for_caller), for one of several outcomes in a reply. It never
    /// fails, because an error would reject the other commands too. A skipped command therefore
    /// keeps its `SKIPPED_RESPONSE`, which the receiver turns into an error in `into_response`.
    pub(crate) fn for_batch_caller(self) -> Self {
        match self {
            Outcome::KeyReused(response) => Outcome::Response(response),
            outcome => outcome,
        }
    }

    /// Returns the size in bytes of a `Response`, or 0 for any other variant.
    pub(crate) fn response_len(&self) -> usize {
        if let Outcome::Response(bytes) = self { bytes.len() } else { 0 }
    }

    /// Converts the outcome for the caller that submitted the proposal. A skipped command is always
    /// an error. A reused key is an error only if `rejects_reuse` is set.
    pub(crate) fn for_caller(self, rejects_reuse: bool) -> Result<Self, Error> {
        match self {
            _ if self.is_skipped() => Err(skipped_error()),
            Outcome::KeyReused(_) if rejects_reuse => Err(key_reused_error()),
            outcome => Ok(outcome.for_batch_caller()),
        }
    }

    /// Returns a hash for comparing outcomes: a response's length and CRC, or a distinct constant
    /// for each other variant.
    pub(crate) fn digest(&self) -> u64 {
        match self {
            Outcome::Response(bytes) | Outcome::KeyReused(bytes) => {
                (bytes.len() as u64) << 32 | u64::from(crc32fast::hash(bytes))
            }
            Outcome::Opened(_) => u64::MAX,
            Outcome::Expired => u64::MAX - 1,
            Outcome::WindowFull => u64::MAX - 2,
            Outcome::NoResult => u64::MAX - 3,
        }
    }

    /// Returns a command's response, or the corresponding error.
    pub(crate) fn into_response(self) -> Result<Bytes, Error> {
        match self {
            _ if self.is_skipped() => Err(skipped_error()),
            Outcome::Response(bytes) | Outcome::KeyReused(bytes) => Ok(bytes),
            Outcome::Expired => Err(Error::SessionExpired),
            Outcome::WindowFull => {
                Err(overloaded("session", "too many commands in flight for this session"))
            }
            Outcome::Opened(_) | Outcome::NoResult => Err(Error::Unknown(format!(
                "internal error: a command returned the wrong kind of outcome ({self:?})"
            ))),
        }
    }
}

/// Tags the header section with the cluster version. An untagged header starts with the number of
/// sessions, which is never large enough to look like a tag.
const VERSION_TAG: [u8; 8] = *b"terms\xff\xff\xff";

/// Tags the section with the cluster time and version. It replaces the [`VERSION_TAG`] section.
const TIME_TAG: [u8; 8] = *b"timed\xff\xff\xff";

/// Tags the section with the last fencing token.
const TOKEN_TAG: [u8; 8] = *b"token\xff\xff\xff";

/// Tags the section with the expiry index of the idempotency keys.
const KEY_EXPIRY_TAG: [u8; 8] = *b"aged!\xff\xff\xff";

/// Tags the section with the offset of the hybrid logical clock (HLC).
const HLC_OFFSET_TAG: [u8; 8] = *b"lead!\xff\xff\xff";

/// Tags the section with the permanent learners.
const LEARNERS_TAG: [u8; 8] = *b"reads\xff\xff\xff";

/// The consistency mode of an [`Applier`].
#[derive(Clone, Copy, Debug)]
enum ApplyMode {
    Strong,
    Eventual {
        /// The application version that is in effect until the members agree on one. See
        /// `eventual::membership::version`.
        initial_app_version: u32,
    },
}

/// The replicated state: the application's state machine, its sessions, and cluster settings.
#[derive(Debug)]
pub(crate) struct Applier {
    machine: Box<dyn DynStateMachine>,
    sessions: SessionTable,
    /// The agreed encoding and application version, or `None` until the log has set them.
    version: Option<ClusterVersion>,
    /// The cluster time, or `None` until all members support it.
    cluster_time: Option<Time>,
    /// The last fencing token issued to a leader task, or 0 until all members support tokens.
    fencing_token: u64,
    /// Relates positions to cluster time, so that idempotency keys can expire by age.
    key_expiry: ExpiryIndex,
    /// If the idempotency keys exceed their memory budget, the time at which some will expire.
    keys_full_until: Option<Time>,
    /// The number of retries deduplicated since this process started. Not replicated.
    duplicate_count: u64,
    /// The positions of the retries deduplicated since the last `take_duplicate_positions`. Not
    /// replicated.
    duplicate_positions: Vec<u64>,
    /// The positions of the commands that an operator skipped. Not saved; see `strong::skip`.
    skipped_positions: Vec<u64>,
    mode: ApplyMode,
    /// How far the HLC runs ahead of the wall clock in eventual mode. See
    /// `eventual::replica::clock_skew`.
    hlc_offset_ms: u64,
    /// The IDs of all nodes ever added as permanent learners (read replicas that are not awaiting
    /// promotion). Node IDs are not reused, so none is removed.
    learner_ids: Arc<BTreeSet<u64>>,
    /// The schema information that is saved after the state machine.
    trailer: StateTrailer,
    /// Detects whether clones of the state machine share mutable data. Shared with all copies of
    /// this state, and not replicated.
    clones: Arc<CloneCheck>,
    /// Set on a copy that later commands could change through a shallow `Clone`. After the copy is
    /// saved or hashed, the guard verifies that they did not.
    guard: Option<CloneGuard>,
}

impl Applier {
    /// Creates an applier for eventual mode, where a proposal's position can change until all
    /// members agree on the order.
    pub(crate) fn new_eventual(
        machine: Box<dyn DynStateMachine>,
        initial_app_version: u32,
    ) -> Self {
        Self { mode: ApplyMode::Eventual { initial_app_version }, ..Self::new(machine) }
    }

    /// Creates an applier for strong mode.
    pub(crate) fn new(machine: Box<dyn DynStateMachine>) -> Self {
        Self {
            machine,
            sessions: SessionTable::default(),
            version: None,
            cluster_time: None,
            fencing_token: 0,
            key_expiry: ExpiryIndex::default(),
            keys_full_until: None,
            duplicate_count: 0,
            duplicate_positions: Vec::new(),
            skipped_positions: Vec::new(),
            mode: ApplyMode::Strong,
            hlc_offset_ms: 0,
            learner_ids: Arc::default(),
            trailer: StateTrailer::default(),
            clones: Arc::default(),
            guard: None,
        }
    }

    /// Allows loaded states to contain these fields, which were deliberately removed.
    pub(crate) fn with_removed_fields(mut self, removed_fields: BTreeSet<String>) -> Self {
        self.trailer.removed_fields = Arc::new(removed_fields);
        self
    }

    /// Loads states without checking their values for renamed fields.
    pub(crate) fn trusting_stored_values(mut self) -> Self {
        self.trailer.trusts_values = true;
        self
    }

    /// Advances the cluster time at `position`, and fires the state machine's timers that are due.
    /// Returns whether there were any. Time never moves backwards.
    pub(crate) fn advance_time(&mut self, position: u64, time: Time) -> bool {
        let now = self.cluster_time.map_or(time, |last| last.max(time));
        self.cluster_time = Some(now);
        let is_due = self.machine.next_deadline().is_some_and(|due| due <= now);
        if is_due {
            let context = self.apply_context(position, None);
            self.machine.tick(&context);
        }
        is_due
    }

    /// Returns when the state machine's next timer is due.
    pub(crate) fn next_timer_at(&self) -> Option<Time> {
        self.machine.next_deadline()
    }

    /// Returns the cluster time as of the last timestamped entry.
    pub(crate) fn time(&self) -> Option<Time> {
        self.cluster_time
    }

    /// Builds the [`At`] that tells the state machine a command's application version, log index,
    /// client and time. Strong mode only: the log index is the position without its low bits, which
    /// hold the proposal's offset in its entry.
    fn apply_context(&self, position: u64, client: Option<&str>) -> At {
        let app_version = if !bug_injected(Bug::ReleaseAhead) {
            self.version.unwrap_or(ClusterVersion::LEGACY).app_version
        } else {
            // Injected bug: uses this binary's version before the members have agreed on it.
            self.machine.app_version()
        };
        let time = self.cluster_time.unwrap_or_default();
        At::new(app_version, Some(position >> batch::POSITION_BITS), client, time, position)
    }

    /// Applies the proposal at `position` in strong mode. A new session's ID is that position.
    ///
    /// # Errors
    /// Fails without changing the state machine if this application version cannot decode the
    /// command, or is too old for the cluster. The node must not skip the entry, because other
    /// members may have applied it.
    pub(crate) fn apply(
        &mut self,
        position: u64,
        proposal: &Proposal,
    ) -> Result<Outcome, CodecError> {
        let dedup = self.deduplicate(position, proposal);
        let is_retry = matches!(dedup, DedupResult::Duplicate(_));

        Ok(match self.execute(position, position, None, proposal, dedup)? {
            Outcome::Response(original_response)
                if is_retry && self.sessions.is_key_reused(proposal) =>
            {
                Outcome::KeyReused(original_response)
            }
            outcome => outcome,
        })
    }

    /// Like [`apply`](Self::apply), but for eventual mode, where a position can still change and so
    /// cannot serve as a session ID. If the proposal opens a session, that session gets the ID
    /// `new_session_id`.
    pub(crate) fn apply_in_order(
        &mut self,
        position: u64,
        new_session_id: u64,
        accepted_at: Time,
        proposal: &Proposal,
    ) -> Result<Outcome, CodecError> {
        let dedup = self.deduplicate(position, proposal);
        self.execute(position, new_session_id, Some(accepted_at), proposal, dedup)
    }

    /// Applies a late proposal out of order. [`commutes`](Self::commutes) must have allowed this.
    pub(crate) fn apply_late(
        &mut self,
        position: u64,
        accepted_at: Time,
        proposal: &Proposal,
    ) -> Result<Outcome, CodecError> {
        let dedup = self.sessions.check_late(position, proposal.kind());
        let new_session_id = position;
        self.execute(position, new_session_id, Some(accepted_at), proposal, dedup)
    }

    /// Looks up a proposal that arrives in order in the session table.
    #[inline]
    fn deduplicate(&mut self, position: u64, proposal: &Proposal) -> DedupResult {
        match self.sessions.check(position, proposal.kind()) {
            // Injected bug: applies a retry a second time.
            DedupResult::Duplicate(_) if bug_injected(Bug::NoDedup) => DedupResult::Apply,
            dedup => dedup,
        }
    }

    /// Applies the proposal if `dedup` says that it is new. Otherwise returns the cached response
    /// or the rejection.
    ///
    /// `accepted_at` is when a node accepted the proposal in eventual mode. Without it, a command
    /// runs at the cluster time.
    fn execute(
        &mut self,
        position: u64,
        new_session_id: u64,
        accepted_at: Option<Time>,
        proposal: &Proposal,
        dedup: DedupResult,
    ) -> Result<Outcome, CodecError> {
        match dedup {
            DedupResult::Apply => {}
            DedupResult::Duplicate(response) => {
                self.duplicate_count += 1;
                self.duplicate_positions.push(position);
                metric::DEDUP_HITS.add(1);
                return Ok(Outcome::Response(response));
            }
            DedupResult::Expired => return Ok(Outcome::Expired),
            DedupResult::WindowFull => return Ok(Outcome::WindowFull),
        }

        Ok(match proposal.kind() {
            kind @ (ProposalKind::Session { .. } | ProposalKind::Keyed { .. }) => {
                let context = self.command_context(position, accepted_at, proposal.client());
                let response = self.run_command(position, proposal.command(), &context)?;
                self.cache_response(position, kind, proposal, &response);
                Outcome::Response(response)
            }
            ProposalKind::OpenSession { sessions_max } => {
                Outcome::Opened(self.sessions.open(position, new_session_id, sessions_max))
            }
            ProposalKind::StartLeaderTask { term } => {
                let now = self.cluster_time.unwrap_or_default();
                self.fencing_token = fencing::next_token(self.fencing_token, term, now);
                Outcome::Opened(self.fencing_token)
            }
            ProposalKind::SetVersion(version) => {
                self.raise_version(version)?;
                Outcome::NoResult
            }
            ProposalKind::SetHlcOffset { offset_ms } => {
                self.raise_hlc_offset(offset_ms);
                Outcome::NoResult
            }
            ProposalKind::MarkLearner { node_id } => {
                Arc::make_mut(&mut self.learner_ids).insert(node_id);
                Outcome::NoResult
            }
        })
    }

    /// Applies a proposed version. Several members may propose one, and an older one may arrive
    /// last, so the highest application version wins. The encoding stays as it was first set.
    fn raise_version(&mut self, version: ClusterVersion) -> Result<(), CodecError> {
        self.check_app_version(version)?;
        self.version = Some(self.version.map_or(version, |current| ClusterVersion {
            app_version: current.app_version.max(version.app_version),
            ..current
        }));
        Ok(())
    }

    /// Applies a proposed HLC offset. Several members may propose one, so the largest wins.
    fn raise_hlc_offset(&mut self, offset_ms: u64) {
        if offset_ms <= self.hlc_offset_ms {
            return;
        }
        self.hlc_offset_ms = offset_ms;

        // Eventual mode derives positions from timestamps. A clock far in the future may have
        // pushed them to their maximum, in which case they now restart lower. Renumber the stored
        // positions so that new ones sort after them.
        self.sessions = std::mem::take(&mut self.sessions).renumbered();
    }

    /// Builds the [`At`] for a command in either mode.
    #[inline]
    fn command_context(
        &self,
        position: u64,
        accepted_at: Option<Time>,
        client: Option<&str>,
    ) -> At {
        match accepted_at {
            None => self.apply_context(position, client),
            // Eventual mode has no log index to pass.
            Some(time) => At::new(self.effective_app_version(), None, client, time, position),
        }
    }

    /// Stores a command's response for its retries, and evicts expired idempotency keys.
    #[inline]
    fn cache_response(
        &mut self,
        position: u64,
        kind: ProposalKind<'_>,
        proposal: &Proposal,
        response: &Bytes,
    ) {
        let eviction =
            proposal.key_retention().map(|retention| self.advance_key_expiry(position, retention));
        self.sessions.record(position, kind, proposal.command(), response.clone(), eviction);

        if let Some(retention) = proposal.key_retention() {
            let is_full = self.sessions.keys_bytes() > retention.bytes_max;
            let next_expiry = self.key_expiry.next_expiry(retention.period);
            self.keys_full_until = next_expiry.filter(|_| is_full);
        }
    }

    /// Passes a command to the state machine, unless an operator has skipped it. A panic continues
    /// to unwind as a [`CommandPanic`].
    #[inline]
    fn run_command(
        &mut self,
        position: u64,
        command: &[u8],
        context: &At,
    ) -> Result<Bytes, CodecError> {
        if !self.skipped_positions.is_empty() && self.skipped_positions.contains(&position) {
            return Ok(Bytes::from_static(SKIPPED_RESPONSE));
        }
        let apply = AssertUnwindSafe(|| self.machine.apply(command, context));
        panic::catch_unwind(apply).unwrap_or_else(|payload| {
            let variant = self.machine.app_schema().command.variant_of(command);
            let command = PanickedCommand { position, variant };
            panic::resume_unwind(Box::new(CommandPanic { command, payload }))
        })
    }

    /// Makes the command at `position` fail instead of reaching the state machine.
    pub(crate) fn skip_command(&mut self, position: u64) {
        self.skipped_positions.push(position);
    }

    /// Returns how far the HLC runs ahead of the wall clock.
    pub(crate) fn hlc_offset_ms(&self) -> u64 {
        self.hlc_offset_ms
    }

    /// Returns all nodes that were ever added as permanent learners.
    pub(crate) fn learners(&self) -> &Arc<BTreeSet<u64>> {
        &self.learner_ids
    }

    /// Returns the application version of this binary.
    pub(crate) fn running_app_version(&self) -> u32 {
        self.machine.app_version()
    }

    /// Overrides the initial application version given to [`new_eventual`](Self::new_eventual).
    pub(crate) fn set_initial_app_version(&mut self, app_version: u32) {
        self.mode = ApplyMode::Eventual { initial_app_version: app_version };
    }

    /// Returns the application version under which eventual mode applies the next command.
    pub(crate) fn effective_app_version(&self) -> u32 {
        let agreed = self.version.and_then(ClusterVersion::agreed_app_version);
        agreed.unwrap_or_else(|| match self.mode {
            ApplyMode::Eventual { initial_app_version } => initial_app_version,
            ApplyMode::Strong => self.machine.app_version(),
        })
    }

    /// Returns whether the late proposals in `order` can be applied now, after all the others, with
    /// the same state, sessions and responses as if they had been applied in order.
    ///
    /// `state_before` is the state that precedes `order`, and `tentative_count` is the number of
    /// proposals that can still be reordered.
    pub(crate) fn commutes(
        &self,
        order: &[(&Proposal, IsLate)],
        state_before: &Self,
        tentative_count: u64,
    ) -> bool {
        let is_independent = |index: usize| {
            self.sessions.is_independent(order, index, &state_before.sessions, tentative_count)
        };
        // No late proposal may change how another one is deduplicated.
        if order.iter().enumerate().any(|(index, (_, late))| *late && !is_independent(index)) {
            return false;
        }

        // The application decides whether the commands themselves commute.
        let first_late_index = order.iter().position(|(_, late)| *late).unwrap_or(order.len());
        let order = &order[first_late_index..];
        let commands: Vec<_> =
            order.iter().map(|(proposal, late)| (proposal.command(), *late)).collect();
        self.machine.commutes(&commands)
    }

    /// Records the cluster time at `position`, and returns which idempotency keys may be evicted.
    fn advance_key_expiry(&mut self, position: u64, retention: KeyRetention) -> KeyEviction {
        let retain_from = self.key_expiry.advance(
            position,
            self.cluster_time.unwrap_or_default(),
            retention.period,
        );
        KeyEviction { retain_from, bytes_max: retention.bytes_max }
    }

    /// If the idempotency keys exceed their memory budget, returns when some will expire.
    pub(crate) fn keys_full_until(&self) -> Option<Time> {
        self.keys_full_until
    }

    /// Returns whether a command with a key retention policy has been applied, so that idempotency
    /// keys now expire by age.
    pub(crate) fn has_key_retention(&self) -> bool {
        self.key_expiry.is_active()
    }

    /// Returns the application's state.
    pub(crate) fn state(&self) -> &dyn std::any::Any {
        self.machine.state()
    }

    pub(crate) fn query(&self, query: &[u8]) -> Result<Bytes, CodecError> {
        self.machine.query(query)
    }

    /// Evaluates a watched query. Returns the result's hash, and also the encoded result if
    /// `is_hash_wanted` accepts that hash. See [`DynStateMachine::query_if_changed`].
    pub(crate) fn poll_watch(
        &self,
        query: &[u8],
        is_hash_wanted: &dyn Fn(u64) -> bool,
    ) -> Result<(u64, Option<Bytes>), CodecError> {
        self.machine.query_if_changed(query, is_hash_wanted)
    }

    /// Returns the positions of the duplicates detected since the last call.
    pub(crate) fn take_duplicate_positions(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.duplicate_positions)
    }

    /// Returns a point-in-time copy, which is normally a cheap clone. Call
    /// [`guarded`](Self::guarded) on it before saving or hashing it in the background.
    pub(crate) fn capture(&self) -> Self {
        let (machine, guard) = self.copy_for_capture();
        Self {
            machine,
            guard,
            clones: self.clones.clone(),
            sessions: self.sessions.clone(),
            version: self.version,
            cluster_time: self.cluster_time,
            fencing_token: self.fencing_token,
            key_expiry: self.key_expiry.clone(),
            keys_full_until: self.keys_full_until,
            duplicate_count: self.duplicate_count,
            duplicate_positions: Vec::new(),
            skipped_positions: self.skipped_positions.clone(),
            mode: self.mode,
            hlc_offset_ms: self.hlc_offset_ms,
            learner_ids: self.learner_ids.clone(),
            trailer: self.trailer.clone(),
        }
    }

    /// Returns a copy of only the state machine, for running queries.
    pub(crate) fn capture_for_query(&self) -> Self {
        Self::new(self.machine.capture())
    }

    /// Returns the initial state, keeping this node's settings and statistics.
    pub(crate) fn to_initial_state(&self) -> Self {
        Self {
            duplicate_count: self.duplicate_count,
            mode: self.mode,
            trailer: self.trailer.without_row_schemas(),
            clones: self.clones.successor(),
            ..Self::new(self.machine.initial_state())
        }
    }

    /// Returns the fields and variants of the state's types.
    pub(crate) fn schema_summary(&self) -> io::Result<SchemaSummary> {
        self.machine.schema_summary()
    }

    /// Returns the last fencing token, or 0 if none has been issued.
    pub(crate) fn fencing_token(&self) -> u64 {
        self.fencing_token
    }

    /// Returns the agreed encoding and application version, or `None` before the first proposal.
    pub(crate) fn version(&self) -> Option<ClusterVersion> {
        // Builds that predate cluster versions apply proposals without logging a version first.
        let has_applied = self.sessions.len() + self.sessions.key_count() > 0;
        self.version.or(has_applied.then_some(ClusterVersion::LEGACY))
    }

    /// Returns the application version that the members had agreed on in `version`.
    fn agreed_app_version(&self, version: ClusterVersion) -> u32 {
        // Strong mode stores the application version as it is. Eventual mode stores it plus one,
        // with 0 for "not agreed".
        if self.is_eventual() {
            version.agreed_app_version().unwrap_or(0)
        } else {
            version.app_version
        }
    }

    /// Fails if this binary's application version is older than the cluster's.
    fn check_app_version(&self, version: ClusterVersion) -> Result<(), CodecError> {
        let agreed = self.agreed_app_version(version);
        // This is not an encoding failure. Callers expect a `CodecError`, and `Unencodable` is the
        // only variant that displays `reason` verbatim.
        too_old_reason(agreed, self.machine.app_version())
            .map_or(Ok(()), |reason| Err(CodecError::Unencodable(reason)))
    }

    /// Moves the state into a new cluster with the given version. Cached responses are re-encoded
    /// now, because their types may change later. The old cluster's permanent learners and key
    /// expiry index are discarded.
    pub(crate) fn adopt_version(&mut self, version: ClusterVersion) -> Result<(), CodecError> {
        let machine = &self.machine;
        self.sessions
            .map_responses(|response| machine.transcode_response(response, version.encoding))?;
        self.sessions = std::mem::take(&mut self.sessions).recount_key_bytes();
        if version.encoding != self.encoding() {
            // Retries will be encoded differently, so they would no longer match the stored hashes
            // of the commands that used each key. Discard those hashes.
            self.sessions = std::mem::take(&mut self.sessions).with_fingerprints(&[]);
        }

        self.version = Some(version);
        // Some members of the new cluster may not support time-based key retention.
        self.key_expiry = ExpiryIndex::default();
        self.learner_ids = Arc::default();
        Ok(())
    }

    /// Enables cluster time from the first entry on. All members of the new cluster must support
    /// it.
    pub(crate) fn enable_time(&mut self) {
        self.cluster_time.get_or_insert_default();
    }

    /// Makes future fencing tokens exceed `min_token`. A restored cluster needs this, because it
    /// does not know the last tokens that the old cluster issued.
    pub(crate) fn raise_fencing_token(&mut self, min_token: u64) {
        // Injected bug: a restored cluster can issue lower tokens than the old cluster did.
        if !bug_injected(Bug::TokenFalls) {
            self.fencing_token = self.fencing_token.max(min_token);
        }
    }

    /// Converts an eventual-mode state to the strong-mode form, which backups also use.
    pub(crate) fn into_strong(self) -> Self {
        let app_version = self.effective_app_version();
        let version = self.version.map(|version| ClusterVersion { app_version, ..version });
        let sessions = self.sessions.renumbered();
        Self { version, sessions, mode: ApplyMode::Strong, hlc_offset_ms: 0, ..self }
    }

    /// Converts a strong-mode state for a new eventual-mode cluster that uses `encoding`.
    pub(crate) fn into_eventual(mut self, encoding: Encoding) -> Result<Self, CodecError> {
        let app_version = self.version.unwrap_or(ClusterVersion::LEGACY).app_version;
        self.adopt_version(ClusterVersion::with_agreed_app_version(encoding, app_version))?;
        Ok(Self {
            mode: ApplyMode::Eventual { initial_app_version: app_version },
            cluster_time: None,
            fencing_token: 0,
            ..self
        })
    }

    /// Returns the session table in the form that is saved and compared. In eventual mode, members
    /// agree on the order of proposals but not on their position numbers, so the positions are
    /// renumbered from 1.
    fn canonical_sessions(&self) -> Cow<'_, SessionTable> {
        match self.mode {
            ApplyMode::Strong => Cow::Borrowed(&self.sessions),
            ApplyMode::Eventual { .. } => Cow::Owned(self.sessions.clone().renumbered()),
        }
    }

    /// Returns the snapshot format for this state.
    pub(crate) fn layout(&self) -> SnapshotLayout {
        if self.version.is_some() { SnapshotLayout::Compressed } else { SnapshotLayout::Plain }
    }

    fn encoding(&self) -> Encoding {
        self.version.unwrap_or(ClusterVersion::LEGACY).encoding
    }

    /// Serializes the header, the state machine and the trailer.
    pub(crate) fn save(&self, out: &mut dyn io::Write) -> io::Result<()> {
        self.save_header(out)?;
        self.machine.save(self.encoding(), out)?;
        self.verify_copy()?;
        match self.version {
            Some(_) => self.trailer.write(&*self.machine, &self.sessions.fingerprints(), out),
            None => Ok(()),
        }
    }

    /// Serializes the header, including the session table.
    pub(crate) fn save_header(&self, out: &mut dyn io::Write) -> io::Result<()> {
        if !self.learner_ids.is_empty() {
            codec::write(&(LEARNERS_TAG, &*self.learner_ids), out)?;
        }
        if self.hlc_offset_ms != 0 {
            codec::write(&(HLC_OFFSET_TAG, self.hlc_offset_ms), out)?;
        }
        if self.key_expiry.is_active() {
            codec::write(&(KEY_EXPIRY_TAG, &self.key_expiry), out)?;
        }
        if self.fencing_token != 0 {
            codec::write(&(TOKEN_TAG, self.fencing_token), out)?;
        }

        match (self.cluster_time, &self.version) {
            (Some(time), version) => codec::write(&(TIME_TAG, time, version), out)?,
            (None, Some(version)) => codec::write(&(VERSION_TAG, version), out)?,
            (None, None) => {}
        }

        if !bug_injected(Bug::SnapshotWithoutSessions) {
            codec::write(&*self.canonical_sessions(), out)
        } else {
            // Injected bug: omits the sessions, so retries are applied again after a restore.
            codec::write(&SessionTable::default(), out)
        }
    }

    /// Resets the state machine to release its resources, and keeps everything else.
    pub(crate) fn without_machine(self) -> Self {
        Self {
            machine: self.machine.initial_state(),
            clones: self.clones.successor(),
            guard: None,
            ..self
        }
    }

    /// Copies the state machine and the trailer of a serialized state, and skips its header.
    pub(crate) fn copy_machine(
        saved: &mut dyn io::Read,
        out: &mut dyn io::Write,
    ) -> io::Result<()> {
        let _ = load_header(saved)?;
        io::copy(saved, out).map(drop)
    }

    /// Consumes the state, and returns a check that the output of [`save`](Self::save) loads back
    /// as the same state.
    pub(crate) fn into_read_back_check(self) -> io::Result<ReadBackCheck> {
        let check = self.machine.round_trip_check(self.encoding())?;
        Ok(Box::new(move |saved| {
            let _ = load_header(saved)?;
            check(saved)
        }))
    }

    /// Adds the path of the offending field to an error from [`load`](Self::load). `reread` must
    /// read the snapshot or backup a second time.
    pub(crate) fn with_field_path(
        &self,
        error: io::Error,
        reread: impl FnOnce(&mut dyn FnMut(&mut dyn io::Read) -> io::Result<()>) -> io::Result<()>,
    ) -> io::Error {
        if error.kind() != io::ErrorKind::InvalidData || IncompatibleState::is_cause_of(&error) {
            return error;
        }

        let mut path = String::new();
        // Keep the original error even if this second pass fails.
        let _ = reread(&mut |input| {
            // Skip the IDs of removed nodes, which precede the state in the file.
            let _removed_node_ids: BTreeSet<u64> = codec::read(input)?;
            let version = load_header(input)?.version.unwrap_or(ClusterVersion::LEGACY);
            path = self.machine.decode_error_path(version.encoding, input);
            Ok(())
        });

        match path.as_str() {
            "" => error,
            path => io::Error::new(
                error.kind(),
                format!(
                    "{error}, at `{path}`. Run an application version that can read this field; \
                     see docs/upgrades.md for the schema evolution rules"
                ),
            ),
        }
    }

    /// Hashes the whole state for comparison between members. This is slow.
    pub(crate) fn hash(&self) -> io::Result<u64> {
        if self.version.is_some() {
            let sessions = self.canonical_sessions();
            let sessions =
                hasher::digest(&sessions.hash_input(), hasher::ListOrder::Significant, usize::MAX);
            let time = self.cluster_time.unwrap_or_default().as_millis().rotate_left(32);
            return Ok(self.machine.digest()? ^ sessions.map_err(io::Error::other)? ^ time);
        }

        // This must match the hash computed by builds that predate cluster versions.
        let mut out = ChecksumWriter::buffered(io::sink());
        self.save(&mut out)?;
        let (_, bytes, crc) = ChecksumWriter::finish(out)?;
        Ok(bytes << 32 | u64::from(crc))
    }

    /// Replaces the state with one that [`Applier::save`] wrote. On error the state is unchanged.
    pub(crate) fn load(&mut self, input: &mut dyn io::Read) -> io::Result<()> {
        let StateHeader {
            learner_ids: learners,
            hlc_offset_ms,
            key_expiry,
            fencing_token,
            time,
            version,
            sessions,
        } = load_header(input)?;
        self.check_app_version(version.unwrap_or(ClusterVersion::LEGACY))?;
        if time.is_none() && version.is_none() && sessions.len() + sessions.key_count() == 0 {
            // Nothing has been applied and no encoding has been agreed on. Skip the saved initial
            // state: it is in bincode, which cannot be decoded if the schema has evolved since.
            io::copy(input, &mut io::sink())?;
            self.fencing_token = fencing_token;
            self.learner_ids = Arc::new(learners);
            return Ok(());
        }

        let saved_version = version.unwrap_or(ClusterVersion::LEGACY);
        let encoding = saved_version.encoding;
        let checks_values = !self.trailer.trusts_values
            && encoding == Encoding::MessagePack
            && self.agreed_app_version(saved_version) < self.machine.app_version();
        let (machine, sample) = if checks_values {
            let mut sampler = Sampler::new(input, stored_state::SAMPLE_BYTES);
            (self.machine.read(encoding, &mut sampler)?, Some(sampler.into_sample()))
        } else {
            (self.machine.read(encoding, input)?, None)
        };

        // `fingerprints` are the hashes of the commands that used each idempotency key.
        let (trailer, fingerprints) =
            self.trailer.read(&*machine, sample.as_deref(), encoding, input)?;

        self.machine = machine;
        self.trailer = trailer;
        self.clones = self.clones.successor();
        self.start_clone_check();
        self.learner_ids = Arc::new(learners);
        self.hlc_offset_ms = hlc_offset_ms;
        self.key_expiry = key_expiry;
        self.fencing_token = fencing_token;
        self.cluster_time = time;
        self.version = version;
        self.sessions = sessions.with_fingerprints(&fingerprints).recount_key_bytes();
        Ok(())
    }

    pub(crate) fn sessions(&self) -> &SessionTable {
        &self.sessions
    }

    /// Returns the number of duplicates detected since this process started.
    pub(crate) fn duplicate_count(&self) -> u64 {
        self.duplicate_count
    }
}

/// The part of a serialized state that precedes the state machine.
struct StateHeader {
    learner_ids: BTreeSet<u64>,
    hlc_offset_ms: u64,
    key_expiry: ExpiryIndex,
    fencing_token: u64,
    time: Option<Time>,
    version: Option<ClusterVersion>,
    sessions: SessionTable,
}

/// Reads the output of [`Applier::save_header`]. The optional sections have a fixed order, so `tag`
/// always holds the next eight bytes to interpret.
fn load_header(input: &mut dyn io::Read) -> io::Result<StateHeader> {
    let mut learners = BTreeSet::new();
    let mut hlc_offset_ms = 0;
    let mut key_expiry = ExpiryIndex::default();
    let mut fencing_token = 0;

    let mut tag = codec::read(input)?;
    if tag == LEARNERS_TAG {
        learners = codec::read(input)?;
        tag = codec::read(input)?;
    }
    if tag == HLC_OFFSET_TAG {
        hlc_offset_ms = codec::read(input)?;
        tag = codec::read(input)?;
    }
    if tag == KEY_EXPIRY_TAG {
        key_expiry = codec::read(input)?;
        tag = codec::read(input)?;
    }
    if tag == TOKEN_TAG {
        fencing_token = codec::read(input)?;
        tag = codec::read(input)?;
    }

    let (time, version) = match tag {
        TIME_TAG => (Some(codec::read(input)?), codec::read(input)?),
        VERSION_TAG => (None, Some(codec::read(input)?)),
        tag => {
            // These bytes are not a tag, but the start of the session table.
            let sessions = codec::read(&mut io::Read::chain(&tag[..], input))?;
            return Ok(StateHeader {
                learner_ids: learners,
                hlc_offset_ms,
                key_expiry,
                fencing_token,
                time: None,
                version: None,
                sessions,
            });
        }
    };
    Ok(StateHeader {
        learner_ids: learners,
        hlc_offset_ms,
        key_expiry,
        fencing_token,
        time,
        version,
        sessions: codec::read(input)?,
    })
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::{
        command::test_machine::Sum,
        machine::{StateMachine, erased::TypedMachine},
    };

    fn add(session: u64, sequence: u64, n: u64) -> Proposal {
        let kind = ProposalKind::Session { session_id: session, sequence, retry_floor: 0 };
        Proposal::new(1, kind, &codec::encode(&n))
    }

    fn response(n: u64) -> Outcome {
        Outcome::Response(codec::encode(&n).into())
    }

    /// A payment's response is lost, the node restarts from a snapshot, and the client retries. If
    /// the snapshot lacked the sessions, the payment would be charged twice.
    #[test]
    fn retry_is_deduplicated_after_snapshot_restore() {
        let mut before = Applier::new(TypedMachine::<Sum>::boxed());
        let open = Proposal::new(0, ProposalKind::OpenSession { sessions_max: 8 }, &[]);
        assert_eq!(before.apply(3, &open).unwrap(), Outcome::Opened(3));
        assert_eq!(before.apply(4, &add(3, 0, 10)).unwrap(), response(10));

        let mut saved = Vec::new();
        before.capture().save(&mut saved).unwrap();
        let mut after = Applier::new(TypedMachine::<Sum>::boxed());
        after.load(&mut &saved[..]).unwrap();

        assert_eq!(after.apply(5, &add(3, 0, 10)).unwrap(), response(10));
        assert_eq!(after.apply(6, &add(3, 1, 5)).unwrap(), response(15));
        assert_eq!(after.duplicate_count(), 1);
    }

    /// Two runs of the leader task in one term need different tokens, even across a snapshot, so
    /// that an external system can tell them apart.
    #[test]
    fn fencing_tokens_increase_across_snapshots() {
        let mut applier = Applier::new(TypedMachine::<Sum>::boxed());
        let mut last = 3;
        for position in 1..=4 {
            applier.advance_time(position, Time::from_millis(1_000));
            let begin = Proposal::new(1, ProposalKind::StartLeaderTask { term: 3 }, &[]);
            let Outcome::Opened(token) = applier.apply(position, &begin).unwrap() else { panic!() };
            assert!(token > last, "{token} after {last}");
            last = token;
            let mut saved = Vec::new();
            applier.save(&mut saved).unwrap();
            applier = Applier::new(TypedMachine::<Sum>::boxed());
            applier.load(&mut &saved[..]).unwrap();
        }
    }

    /// Timers must fire before the next command, or a request could be rejected because of a lease
    /// that has already expired.
    #[test]
    fn timers_fire_once_before_next_command() {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct Alarm(Option<Time>, u64);
        impl StateMachine for Alarm {
            type Command = u64;
            type Response = u64;
            type Query = ();
            type Answer = ();
            fn apply(&mut self, _: u64) -> u64 {
                self.1
            }
            fn apply_at(&mut self, ms: u64, at: &At) -> u64 {
                self.0 = Some(at.time() + std::time::Duration::from_millis(ms));
                self.1
            }
            fn due(&self) -> Option<Time> {
                self.0
            }
            fn tick(&mut self, at: &At) {
                assert!(self.0.take() <= Some(at.time()));
                self.1 += 1;
            }
            fn query(&self, (): ()) {}
        }
        let mut applier = Applier::new(TypedMachine::<Alarm>::boxed());
        let mut at = 0;
        let mut set_alarm = |ms, alarm_ms: u64| {
            at += 1;
            applier.advance_time(at, Time::from_millis(ms));
            let key = at.to_le_bytes();
            let kind = ProposalKind::Keyed { key: &key, keys_max: 99 };
            let set = Proposal::new(at.into(), kind, &codec::encode(&alarm_ms));
            match applier.apply(at, &set).unwrap() {
                Outcome::Response(fired) => codec::decode::<u64>(&fired).unwrap(),
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(set_alarm(1_000, 10), 0);
        assert_eq!(set_alarm(1_009, 10), 0, "rescheduled before it was due");
        assert_eq!(set_alarm(1_019, 50), 1);
        assert_eq!(set_alarm(1_020, 20), 1, "fires only once");
        assert_eq!(set_alarm(900, 0), 1, "time is monotonic, so it is still 1020");
        assert_eq!(set_alarm(900, 0), 2);
    }

    /// A snapshot taken before the first command must still load after a schema change.
    #[test]
    fn schema_can_evolve_before_first_command() {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct Grown(u64, String);
        impl StateMachine for Grown {
            type Command = u64;
            type Response = ();
            type Query = ();
            type Answer = String;
            fn apply(&mut self, _: u64) {}
            fn query(&self, (): ()) -> String {
                self.1.clone()
            }
        }
        let mut saved = Vec::new();
        Applier::new(TypedMachine::<Sum>::boxed()).save(&mut saved).unwrap();
        let mut grown = Applier::new(TypedMachine::<Grown>::boxed());
        grown.load(&mut &saved[..]).unwrap();
        assert!(grown.query(&codec::encode(&())).is_ok());
    }

    #[test]
    fn undecodable_command_changes_nothing() {
        let mut applier = Applier::new(TypedMachine::<Sum>::boxed());
        let bad = Proposal::new(1, ProposalKind::Keyed { key: b"k", keys_max: 9 }, b"not a u64");
        assert!(TypedMachine::<Sum>::validate_command(bad.command()).is_err());
        assert!(applier.apply(1, &bad).is_err());
        assert_eq!(applier.query(&[]).unwrap(), codec::encode(&0_u64));
        assert_eq!(applier.sessions().key_count(), 0);
    }

    #[test]
    fn failed_load_leaves_state_unchanged() {
        let mut applier = Applier::new(TypedMachine::<Sum>::boxed());
        let once = Proposal::new(
            1,
            ProposalKind::Keyed { key: b"k", keys_max: 9 },
            &codec::encode(&7_u64),
        );
        applier.apply(1, &once).unwrap();
        let mut saved = Vec::new();
        applier.save(&mut saved).unwrap();
        for cut in 0..saved.len() {
            assert!(applier.load(&mut &saved[..cut]).is_err(), "cut at {cut}");
            assert_eq!(applier.apply(2, &once).unwrap(), response(7));
        }
    }
}
