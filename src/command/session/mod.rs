//! The replicated session table, which makes retries safe.
//!
//! [`SessionTable`] caches the responses of recent commands, by session and sequence number or by
//! idempotency key. A duplicate gets the cached response instead of being applied again. This
//! follows section 6.3 of Ongaro's dissertation, with a window of sequence numbers so that a client
//! can have many commands in flight. The client side is in `client_session`.
//!
//! The table uses positions as its logical clock, and discards the responses below a session's
//! [floor](super::client_session). A command's *fingerprint* is a hash that reveals when an
//! idempotency key is reused for a different command.
//!
//! # Invariants
//!
//! - The table is a function of the log alone. It reads no clock, and its limits come from the
//!   entries. Sessions do not time out; they are only evicted to make space.
//! - The table is bounded. Above `sessions_max`, the least recently used session is evicted. The
//!   search for it is limited, so the table may exceed `sessions_max` slightly; see
//!   `SLACK_DIVISOR`. Above `keys_max`, the oldest key past its retention period is evicted. A
//!   session holds at most [`SEQUENCE_WINDOW`] responses.
//! - A command is applied only if its session exists and its sequence number is at least the
//!   session's floor. Once its response is discarded, it can never be applied again.
//! - The exception is eventual mode, where a command that was new to the node that acknowledged it
//!   [reopens](SessionTable::reopen) its session. It is applied twice if another node's attempt and
//!   then the eviction both precede it, which takes `sessions_max` other sessions between the two.
//! - A key's command fingerprint affects only the caller's response. It may differ between members,
//!   because a state that an earlier build stored may lack it.
//! - Cloning is O(1), because no command can be applied while a snapshot is captured.

mod out_of_order;

pub(crate) use self::out_of_order::stable_session_id;

use std::{collections::VecDeque, ops::Bound};

use bytes::Bytes;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::proposal::{Proposal, ProposalKind};
use crate::{
    encoding::{codec, payload::command_fingerprint},
    runtime::test_hooks::injected_bugs::{Bug, bug_injected},
};

/// The maximum span of in-flight sequence numbers in a session. A client that needs more opens a
/// new session.
pub(crate) const SEQUENCE_WINDOW: u64 = 1_024;

/// How many sessions one eviction may examine. This bounds the delay for other commands.
const EVICTION_SCAN_MAX: usize = 1_000;

/// If an eviction scan finds only recently used sessions, the table may exceed its limit by
/// `limit / SLACK_DIVISOR` before one of those is evicted.
const SLACK_DIVISOR: usize = 64;

/// The result of checking a command for duplicates.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DedupResult {
    /// The command is new: apply it, and pass the response to [`SessionTable::record`].
    Apply,
    /// The command was already applied, with this response.
    Duplicate(Bytes),
    /// The session is unknown, or the sequence number is below its floor.
    Expired,
    /// The session has more than [`SEQUENCE_WINDOW`] commands in flight.
    WindowFull,
}

/// The cached responses of recent commands, by session or idempotency key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SessionTable {
    sessions: OrdMap<u64, Session>,
    /// Session IDs in approximate LRU order, keyed by a position no later than their last use. It
    /// is updated lazily during eviction, not on every command.
    lru: OrdMap<u64, u64>,
    /// The cached responses by idempotency key.
    keys: OrdMap<Bytes, KeyEntry>,
    /// The idempotency keys by the position of their command, so the oldest comes first.
    keys_by_age: OrdMap<u64, Bytes>,
    /// The estimated memory use of the keys. Recomputed after deserialization.
    #[serde(skip)]
    keys_bytes: u64,
}

/// The position and response of the command that used an idempotency key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct KeyEntry {
    position: u64,
    response: Bytes,
    /// The command's fingerprint, or 0 if unknown. It is saved in the state's trailer.
    #[serde(skip)]
    fingerprint: u64,
}

/// The estimated memory overhead of a key, on top of its bytes and its response.
const KEY_OVERHEAD_BYTES: u64 = 128;

fn key_entry_bytes(key: &[u8], response: &[u8]) -> u64 {
    KEY_OVERHEAD_BYTES + key.len() as u64 + response.len() as u64
}

/// The effect of the retention policy on key eviction at one point in time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyEviction {
    /// Keys at or after this position are never evicted, however many there are.
    pub(crate) retain_from: u64,
    /// Older keys are evicted while all keys together exceed this size. Only old entries limit it;
    /// see [`KeyRetention`](super::key_expiry::KeyRetention).
    pub(crate) bytes_max: u64,
}

/// The replicated state of one client session.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Session {
    /// The position of the session's latest proposal.
    last_used: u64,
    /// The lowest sequence number that the client may still retry.
    retry_floor: u64,
    responses: Responses,
}

/// Responses sorted by sequence number. Nearly all insertions are at the end, and a map would take
/// ten times the memory for an idle session's single response.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Responses(VecDeque<(u64, Bytes)>);

impl SessionTable {
    /// Opens session `id` at `position`, and returns `id`. Reopening an existing session only marks
    /// it as used.
    pub(crate) fn open(&mut self, position: u64, id: u64, sessions_max: u64) -> u64 {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.last_used = position;
        } else {
            self.sessions.insert(id, Session { last_used: position, ..Session::default() });
            self.lru.insert(position, id);
        }
        let max = usize::try_from(sessions_max.max(1)).unwrap_or(usize::MAX);
        while self.sessions.len() > max && self.evict_one(max) {}
        id
    }

    /// Opens session `id` again if it was evicted. This evicts no other session, so the table
    /// exceeds its limit until the next [`open`](Self::open).
    pub(crate) fn reopen(&mut self, position: u64, id: u64) {
        if !self.contains_session(id) {
            self.open(position, id, u64::MAX);
        }
    }

    /// Returns whether `kind` is a command that its open session has neither seen nor passed.
    pub(crate) fn is_new_in_session(&self, kind: ProposalKind<'_>) -> bool {
        let ProposalKind::Session { session_id, sequence, .. } = kind else { return false };
        self.sessions.get(&session_id).is_some_and(|session| {
            sequence >= session.retry_floor && session.responses.get(sequence).is_none()
        })
    }

    /// Tries to evict the least recently used session, and returns whether one was evicted.
    fn evict_one(&mut self, sessions_max: usize) -> bool {
        // The `(last_used, id)` of the least recently used session seen, as a fallback.
        let mut least_recent = None::<(u64, u64)>;
        for _ in 0..EVICTION_SCAN_MAX {
            let Some((lru_position, id)) = self.lru.get_min().copied() else { return false };
            let last_used =
                self.sessions.get(&id).map_or(lru_position, |session| session.last_used);
            self.lru.remove(&lru_position);
            if last_used == lru_position {
                self.sessions.remove(&id);
                return true;
            }
            // The session has been used since it was added to `lru`, so move it to its true
            // position.
            self.lru.insert(last_used, id);
            least_recent = least_recent.into_iter().chain([(last_used, id)]).min();
        }
        // Every session scanned had been used since it was added to `lru`. Evict the least recently
        // used of them only if the table is too far above its limit.
        let is_over_slack = self.sessions.len() > sessions_max + sessions_max / SLACK_DIVISOR;
        if let Some((last_used, id)) = least_recent.filter(|_| is_over_slack) {
            self.lru.remove(&last_used);
            self.sessions.remove(&id);
        }
        is_over_slack
    }

    /// Checks whether the command at position `position` is a duplicate. Also marks its session as
    /// used, and raises the session's floor.
    #[inline]
    pub(crate) fn check(&mut self, position: u64, kind: ProposalKind<'_>) -> DedupResult {
        match kind {
            ProposalKind::OpenSession { .. }
            | ProposalKind::SetVersion(_)
            | ProposalKind::StartLeaderTask { .. }
            | ProposalKind::SetHlcOffset { .. }
            | ProposalKind::MarkLearner { .. } => DedupResult::Apply,
            ProposalKind::Session { session_id: id, sequence, retry_floor } => {
                let Some(session) = self.sessions.get_mut(&id) else {
                    return if !bug_injected(Bug::ExpiredSessionApplies) {
                        DedupResult::Expired
                    } else {
                        // Injected bug: applies a command that can no longer be deduplicated.
                        DedupResult::Apply
                    };
                };
                session.last_used = position;
                session.check(sequence, retry_floor)
            }
            ProposalKind::Keyed { key, .. } => match self.keys.get(key) {
                Some(entry) => DedupResult::Duplicate(entry.response.clone()),
                None => DedupResult::Apply,
            },
        }
    }

    /// Caches the response of the command at position `position`, after [`DedupResult::Apply`].
    /// Without `eviction`, no retention period protects the keys, and the oldest are evicted above
    /// `keys_max`.
    #[inline]
    pub(crate) fn record(
        &mut self,
        position: u64,
        kind: ProposalKind<'_>,
        command: &[u8],
        response: Bytes,
        eviction: Option<KeyEviction>,
    ) {
        match kind {
            ProposalKind::OpenSession { .. }
            | ProposalKind::SetVersion(_)
            | ProposalKind::StartLeaderTask { .. }
            | ProposalKind::SetHlcOffset { .. }
            | ProposalKind::MarkLearner { .. } => {}
            ProposalKind::Session { session_id: session, sequence, .. } => {
                if let Some(session) = self.sessions.get_mut(&session)
                    && sequence >= session.retry_floor
                {
                    session.responses.insert(sequence, response);
                }
            }
            ProposalKind::Keyed { key, keys_max } => {
                let entry =
                    KeyEntry { position, response, fingerprint: command_fingerprint(command) };
                self.insert_key(key, entry);
                self.evict_keys(keys_max, eviction);
            }
        }
    }

    fn insert_key(&mut self, key: &[u8], entry: KeyEntry) {
        let key = Bytes::copy_from_slice(key);
        self.keys_by_age.insert(entry.position, key.clone());
        self.keys_bytes += key_entry_bytes(&key, &entry.response);
        self.keys.insert(key, entry);
    }

    fn evict_keys(&mut self, keys_max: u64, eviction: Option<KeyEviction>) {
        let KeyEviction { retain_from, bytes_max } =
            eviction.unwrap_or(KeyEviction { retain_from: u64::MAX, bytes_max: u64::MAX });
        while self.keys.len() as u64 > keys_max.max(1) || self.keys_bytes > bytes_max {
            let oldest = self.keys_by_age.get_min().cloned();
            let Some((inserted_at, key)) =
                oldest.filter(|(inserted_at, _)| *inserted_at < retain_from)
            else {
                break;
            };

            self.keys_by_age.remove(&inserted_at);
            let evicted = self.keys.remove(&key);
            let bytes = evicted.map_or(0, |entry| key_entry_bytes(&key, &entry.response));
            self.keys_bytes = self.keys_bytes.saturating_sub(bytes);
        }
    }

    /// Renumbers all stored positions from 1, preserving their order. Use this when the log's
    /// positions restart lower, or to compare tables regardless of their absolute positions.
    pub(crate) fn renumbered(self) -> Self {
        let Self { sessions, lru, keys, keys_by_age, keys_bytes } = self;
        let used = sessions.values().map(|session| session.last_used);
        let all = used.chain(lru.keys().copied()).chain(keys_by_age.keys().copied());
        let mut positions: Vec<u64> = all.collect();
        positions.sort_unstable();
        positions.dedup();
        let rank = |position: u64| positions.partition_point(|other| *other < position) as u64 + 1;
        Self {
            sessions: sessions
                .into_iter()
                .map(|(id, session)| {
                    (id, Session { last_used: rank(session.last_used), ..session })
                })
                .collect(),
            lru: lru.into_iter().map(|(position, id)| (rank(position), id)).collect(),
            keys: keys
                .into_iter()
                .map(|(key, entry)| (key, KeyEntry { position: rank(entry.position), ..entry }))
                .collect(),
            keys_by_age: keys_by_age
                .into_iter()
                .map(|(position, key)| (rank(position), key))
                .collect(),
            keys_bytes,
        }
    }

    /// Returns the part of the table that members compare. It excludes the responses, because two
    /// application versions may encode the same response differently.
    pub(crate) fn hash_input(&self) -> impl Serialize {
        let sessions = self.sessions.iter().map(|(id, session)| {
            let sequences = session.responses.0.iter().map(|(sequence, _)| *sequence);
            (*id, session.last_used, session.retry_floor, sequences.collect::<Vec<_>>())
        });
        let keys = self.keys.iter().map(|(key, entry)| (key.clone(), entry.position));
        (sessions.collect::<Vec<_>>(), keys.collect::<Vec<_>>())
    }

    /// Returns the size of the sessions and their responses in a saved state.
    pub(crate) fn saved_session_bytes(&self) -> u64 {
        codec::encoded_len(&(&self.sessions, &self.lru))
    }

    /// Returns the size of the idempotency keys and their responses in a saved state.
    pub(crate) fn saved_key_bytes(&self) -> u64 {
        codec::encoded_len(&(&self.keys, &self.keys_by_age))
    }

    /// Transforms every cached response.
    pub(crate) fn map_responses<E>(
        &mut self,
        rewrite: impl Fn(&[u8]) -> Result<Bytes, E>,
    ) -> Result<(), E> {
        let sessions = self.sessions.iter().map(|(id, session)| {
            let mut session = session.clone();
            for (_, response) in &mut session.responses.0 {
                *response = rewrite(response)?;
            }
            Ok((*id, session))
        });
        let keys = self.keys.iter().map(|(key, entry)| {
            Ok((key.clone(), KeyEntry { response: rewrite(&entry.response)?, ..*entry }))
        });
        let sessions = sessions.collect::<Result<_, E>>()?;
        let keys = keys.collect::<Result<_, E>>()?;

        self.sessions = sessions;
        self.keys = keys;
        Ok(())
    }

    /// Recomputes the memory use of the keys, which is not serialized.
    pub(crate) fn recount_key_bytes(mut self) -> Self {
        self.keys_bytes =
            self.keys.iter().map(|(key, entry)| key_entry_bytes(key, &entry.response)).sum();
        self
    }

    /// Returns the estimated memory use of the keys.
    pub(crate) fn keys_bytes(&self) -> u64 {
        self.keys_bytes
    }

    /// Returns the position and estimated memory use of each key from `from` on, oldest first.
    pub(crate) fn key_sizes(&self, from: Bound<u64>) -> impl Iterator<Item = (u64, u64)> {
        self.keys_by_age.range((from, Bound::Unbounded)).filter_map(|(position, key)| {
            Some((*position, key_entry_bytes(key, &self.keys.get(key)?.response)))
        })
    }

    /// Returns the position of the oldest key.
    pub(crate) fn oldest_key_position(&self) -> Option<u64> {
        self.keys_by_age.get_min().map(|(position, _)| *position)
    }

    /// Returns the position at which a session or a key was last used. Only a later use evicts one,
    /// so this never decreases.
    pub(crate) fn last_used(&self) -> Option<u64> {
        let newest_key = self.keys_by_age.get_max().map(|(position, _)| *position);
        self.sessions.values().map(|session| session.last_used).chain(newest_key).max()
    }

    /// Returns whether the table contains this session.
    pub(crate) fn contains_session(&self, id: u64) -> bool {
        self.sessions.contains_key(&id)
    }

    /// Returns whether the table contains this idempotency key.
    pub(crate) fn contains_key(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key)
    }

    /// Returns whether the proposal's key is known to have been used by a different command.
    pub(crate) fn is_key_reused(&self, proposal: &Proposal) -> bool {
        let ProposalKind::Keyed { key, .. } = proposal.kind() else { return false };
        self.keys.get(key).is_some_and(|entry| {
            entry.fingerprint != 0 && entry.fingerprint != command_fingerprint(proposal.command())
        })
    }

    /// Returns the command fingerprints in key order.
    pub(crate) fn fingerprints(&self) -> Vec<u64> {
        self.keys.values().map(|entry| entry.fingerprint).collect()
    }

    /// Restores the result of [`fingerprints`](Self::fingerprints). Clears all fingerprints if the
    /// count differs.
    pub(crate) fn with_fingerprints(mut self, fingerprints: &[u64]) -> Self {
        let fingerprints = if fingerprints.len() == self.keys.len() { fingerprints } else { &[] };
        let fingerprints = fingerprints.iter().copied().chain(std::iter::repeat(0));
        let keys = self.keys.into_iter().zip(fingerprints);
        self.keys = keys
            .map(|((key, entry), fingerprint)| (key, KeyEntry { fingerprint, ..entry }))
            .collect();
        self
    }

    /// Returns the number of sessions.
    pub(crate) fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Returns the number of idempotency keys.
    pub(crate) fn key_count(&self) -> usize {
        self.keys.len()
    }
}

impl Session {
    /// Discards the responses below `retry_floor`, which the client will never ask for again.
    fn raise_retry_floor(&mut self, retry_floor: u64) {
        if retry_floor > self.retry_floor {
            self.retry_floor = retry_floor;
            self.responses.discard_below(retry_floor);
        }
    }

    fn check(&mut self, sequence: u64, retry_floor: u64) -> DedupResult {
        self.raise_retry_floor(retry_floor);
        // Below the floor, this may be a delayed duplicate whose response was already discarded.
        // The injected bug applies it again.
        if sequence < self.retry_floor && !bug_injected(Bug::LateDuplicateApplied) {
            return DedupResult::Expired;
        }
        match self.responses.get(sequence) {
            Some(response) => DedupResult::Duplicate(response.clone()),
            None if self.responses.0.len() as u64 >= SEQUENCE_WINDOW => DedupResult::WindowFull,
            None => DedupResult::Apply,
        }
    }
}

impl Responses {
    fn get(&self, sequence: u64) -> Option<&Bytes> {
        let index = self.search(sequence).ok()?;
        Some(&self.0[index].1)
    }

    fn insert(&mut self, sequence: u64, response: Bytes) {
        if self.0.is_empty() {
            // Many sessions hold only one response, so avoid the default minimum capacity.
            self.0.reserve_exact(1);
        }
        match self.search(sequence) {
            Ok(index) => self.0[index].1 = response,
            Err(index) => self.0.insert(index, (sequence, response)),
        }
    }

    fn discard_below(&mut self, retry_floor: u64) {
        while self.0.pop_front_if(|(sequence, _)| *sequence < retry_floor).is_some() {}
        // Release the memory after a burst, because the session may stay idle for a long time.
        if self.0.capacity() > 8 && self.0.capacity() / 4 > self.0.len() {
            self.0.shrink_to(2 * self.0.len());
        }
    }

    /// Binary-searches for `sequence`, with a fast path for a new highest number.
    fn search(&self, sequence: u64) -> Result<usize, usize> {
        match self.0.back() {
            Some((last, _)) if *last < sequence => Err(self.0.len()),
            _ => self.0.binary_search_by_key(&sequence, |(sequence, _)| *sequence),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::{codec, payload};

    fn command(session: u64, sequence: u64, retry_floor: u64) -> ProposalKind<'static> {
        ProposalKind::Session { session_id: session, sequence, retry_floor }
    }

    fn apply(
        table: &mut SessionTable,
        position: u64,
        kind: ProposalKind<'_>,
        response: &'static str,
    ) {
        assert_eq!(table.check(position, kind), DedupResult::Apply);
        table.record(position, kind, b"", response.into(), None);
    }

    /// A response is lost and the command is resent. The retry gets the original response.
    #[test]
    fn retry_gets_cached_response() {
        let mut table = SessionTable::default();
        let id = table.open(5, 5, 10);
        apply(&mut table, 6, command(id, 0, 0), "paid");
        assert_eq!(table.check(7, command(id, 0, 0)), DedupResult::Duplicate("paid".into()));
    }

    /// Concurrent commands may arrive in any order, and each is applied once.
    #[test]
    fn sequences_may_arrive_out_of_order() {
        let mut table = SessionTable::default();
        let id = table.open(1, 1, 10);
        for (at, sequence) in [(2, 3), (3, 0), (4, 2), (5, 1)] {
            apply(&mut table, at, command(id, sequence, 0), "ok");
        }
        assert_eq!(table.check(9, command(id, 2, 0)), DedupResult::Duplicate("ok".into()));
    }

    /// Stored snapshots have a map here, and are loaded and compared byte for byte.
    #[test]
    fn responses_encode_like_a_map() {
        let mut responses = Responses::default();
        let map: std::collections::BTreeMap<u64, Bytes> =
            [(3, "c"), (1, "a"), (2, "b")].map(|(n, text)| (n, text.into())).into();
        for n in [3, 1, 2] {
            responses.insert(n, map[&n].clone());
        }
        assert_eq!(codec::encode(&responses), codec::encode(&map));
    }

    #[test]
    fn responses_shrink_after_burst() {
        let mut responses = Responses::default();
        (0..SEQUENCE_WINDOW).for_each(|n| responses.insert(n, "ok".into()));
        responses.discard_below(SEQUENCE_WINDOW - 1);
        assert_eq!((responses.0.len(), responses.get(SEQUENCE_WINDOW - 1).is_some()), (1, true));
        assert!(responses.0.capacity() <= 8, "{}", responses.0.capacity());
    }

    /// A delayed duplicate that arrives after the client has moved on must not be applied.
    #[test]
    fn rejects_sequence_below_floor() {
        let mut table = SessionTable::default();
        let id = table.open(1, 1, 10);
        apply(&mut table, 2, command(id, 1, 1), "ok");
        assert_eq!(table.check(3, command(id, 0, 0)), DedupResult::Expired);
    }

    /// In eventual mode, two nodes may receive the request to open the same session.
    #[test]
    fn opening_session_is_idempotent() {
        let mut table = SessionTable::default();
        let id = table.open(1, 77, 10);
        apply(&mut table, 2, command(id, 0, 0), "ok");
        assert_eq!(table.open(3, 77, 10), 77);
        assert_eq!(table.check(4, command(id, 0, 0)), DedupResult::Duplicate("ok".into()));
        assert_eq!(table.len(), 1);
    }

    #[test]
    fn evicts_least_recently_used_session() {
        let mut table = SessionTable::default();
        let (a, b) = (table.open(1, 1, 2), table.open(2, 2, 2));
        apply(&mut table, 3, command(a, 0, 0), "ok");
        let c = table.open(4, 4, 2);
        assert_eq!(table.check(5, command(b, 0, 0)), DedupResult::Expired);
        apply(&mut table, 6, command(a, 1, 1), "ok");
        apply(&mut table, 7, command(c, 0, 0), "ok");
        assert_eq!(table.len(), 2);
    }

    /// The oldest sessions are all active. Each eviction must examine only a bounded number of
    /// them, and must not evict one while idle sessions exist.
    #[test]
    fn evicts_idle_sessions_before_active_ones() {
        let mut table = SessionTable::default();
        let (busy, count) = (3 * EVICTION_SCAN_MAX as u64, 5 * EVICTION_SCAN_MAX as u64);
        for n in 0..count {
            table.open(n, n, count);
        }
        for n in 0..busy {
            table.check(count + n, command(n, 0, 0));
        }
        for n in 0..3 {
            table.open(2 * count + n, count + n, count);
            assert_eq!(table.len() as u64, count + 1 + n, "the search stops at its limit");
        }
        table.open(3 * count, 2 * count, count);
        assert_eq!((table.len(), table.lru.len()), (5 * EVICTION_SCAN_MAX, 5 * EVICTION_SCAN_MAX));
        let evicted = (0..count).filter(|id| !table.sessions.contains_key(id));
        assert!(evicted.eq(busy..busy + 4), "the least recently used sessions are evicted");
    }

    #[test]
    #[ignore = "slow: run by .ci/run"]
    fn table_is_bounded_when_all_sessions_are_active() {
        let mut table = SessionTable::default();
        let (count, mut position) = (2 * EVICTION_SCAN_MAX as u64, 0);
        for id in 0..2 * count {
            table.open(position, id, count);
            let open: Vec<u64> = table.sessions.keys().copied().collect();
            assert!(
                open.len() as u64 <= count + count / SLACK_DIVISOR as u64 && open.contains(&id)
            );
            for id in open.into_iter().filter(|_| id >= count) {
                position += 1;
                table.check(position, command(id, 0, 0));
            }
            position += 1;
        }
    }

    #[test]
    fn evicts_oldest_key_above_limit() {
        let mut table = SessionTable::default();
        let once = |key| ProposalKind::Keyed { key, keys_max: 2 };
        apply(&mut table, 1, once(b"a"), "1");
        apply(&mut table, 2, once(b"b"), "2");
        assert_eq!(table.check(3, once(b"a")), DedupResult::Duplicate("1".into()));
        apply(&mut table, 4, once(b"c"), "3");
        assert_eq!(
            table.check(5, once(b"a")),
            DedupResult::Apply,
            "the oldest of three was dropped"
        );
        assert_eq!(table.key_count(), 2);
    }

    #[test]
    fn key_reuse_requires_known_different_fingerprint() {
        let kind = ProposalKind::Keyed { key: b"k", keys_max: 9 };
        let [first, other] = [b"pay 5", b"pay 7"].map(|command| Proposal::new(1, kind, command));
        let mut table = SessionTable::default();
        assert!(!table.is_key_reused(&other));
        table.record(1, kind, first.command(), "ok".into(), None);
        assert!(table.is_key_reused(&other) && !table.is_key_reused(&first));
        let older: SessionTable = codec::decode(&codec::encode(&table)).unwrap();
        assert!(!older.is_key_reused(&other));
        assert_eq!(older.with_fingerprints(&table.fingerprints()).recount_key_bytes(), table);
    }

    /// Reordered or added fields must not make a retry look like a different command. The caller
    /// would get an error, and might pay again under a new key.
    #[test]
    fn fingerprint_survives_schema_evolution() {
        #[derive(Serialize, Deserialize)]
        enum Old {
            Pay { to: String, cents: Vec<u64> },
            Lock(u64),
            Open(u64),
        }
        #[derive(Serialize, Deserialize)]
        enum New {
            Pay { memo: Option<String>, cents: Vec<u64>, to: String },
        }
        fn fingerprint<C: Serialize + serde::de::DeserializeOwned>(command: &C) -> u64 {
            command_fingerprint(&payload::write(command, payload::Encoding::MessagePack).unwrap())
        }
        let old =
            |to: &str, cents: &[u64]| fingerprint(&Old::Pay { to: to.into(), cents: cents.into() });
        let new = |memo| fingerprint(&New::Pay { memo, cents: vec![5, 0], to: "ada".into() });
        assert_eq!(old("ada", &[5, 0]), new(None));
        let others = [
            old("bob", &[5, 0]),
            old("ada", &[0, 5]),
            old("ada", &[5]),
            new(Some("x".into())),
            fingerprint(&Old::Lock(0)),
            fingerprint(&Old::Open(0)),
            new(Some(String::new())),
        ];
        assert_eq!(
            std::collections::BTreeSet::from_iter(others.into_iter().chain([new(None)])).len(),
            8
        );
    }

    /// Under heavy load, a count limit alone would evict a key within a second, and a retry would
    /// be applied twice.
    #[test]
    fn retention_period_overrides_count_limit() {
        let mut table = SessionTable::default();
        let record = |table: &mut SessionTable, position: u64, retain_from, bytes_max| {
            let key = position.to_le_bytes();
            let eviction = Some(KeyEviction { retain_from, bytes_max });
            table.record(
                position,
                ProposalKind::Keyed { key: &key, keys_max: 2 },
                b"",
                "1".into(),
                eviction,
            );
        };
        (0..10).for_each(|position| record(&mut table, position, 0, u64::MAX));
        assert_eq!(table.key_count(), 10, "all are within the retention period");
        record(&mut table, 10, 5, u64::MAX);
        assert_eq!(table.key_count(), 6, "five have expired");
        record(&mut table, 11, 11, u64::MAX);
        assert_eq!(table.key_count(), 2, "expired keys are kept up to the count limit");
        record(&mut table, 12, 13, key_entry_bytes(&[0; 8], b"1"));
        assert_eq!((table.key_count(), table.keys_bytes()), (1, key_entry_bytes(&[0; 8], b"1")));
        assert_eq!(table.clone().recount_key_bytes(), table);
    }

    /// Two members apply the same commands at different positions, and compare their tables.
    #[test]
    fn renumbering_preserves_only_order() {
        let table = |positions: [u64; 5]| {
            let mut table = SessionTable::default();
            let [a, b] = [(0, 7), (1, 8)].map(|(index, id)| table.open(positions[index], id, 9));
            apply(&mut table, positions[2], command(a, 0, 0), "ok");
            apply(&mut table, positions[3], ProposalKind::Keyed { key: b"k", keys_max: 9 }, "ok");
            apply(&mut table, positions[4], command(b, 0, 0), "ok");
            table.renumbered()
        };
        assert_eq!(table([1, 2, 3, 4, 5]), table([9, 700, 701, 1 << 60, u64::MAX]));
        assert_ne!(table([1, 2, 3, 4, 5]), table([1, 2, 5, 4, 3]));
    }

    #[test]
    fn session_window_is_bounded() {
        let mut table = SessionTable::default();
        let id = table.open(1, 1, 1);
        for n in 0..SEQUENCE_WINDOW {
            apply(&mut table, 2 + n, command(id, n, 0), "ok");
        }
        assert_eq!(table.check(5_000, command(id, SEQUENCE_WINDOW, 0)), DedupResult::WindowFull);
        assert_eq!(table.check(5_001, command(id, SEQUENCE_WINDOW, 1)), DedupResult::Apply);
    }
}
