//! Session checks for commands that arrive out of order in eventual mode.
//!
//! A *late* command belongs before commands that have already been applied. Applying it on top of
//! them avoids a rollback, but is correct only if the session table ends up as it would have in the
//! proper order. This module checks that. The applier separately asks the state machine whether the
//! commands commute.

use super::{DedupResult, SEQUENCE_WINDOW, Session, SessionTable};
use crate::command::{
    applier::IsLate,
    proposal::{Proposal, ProposalKind},
};

/// Returns the ID of the session that `proposal` opens in eventual mode. It derives from the
/// request ID, because the proposal's position may change.
#[expect(clippy::cast_possible_truncation, reason = "the lower half of random bits")]
pub(crate) fn stable_session_id(proposal: &Proposal) -> u64 {
    proposal.request_id() as u64
}

impl SessionTable {
    /// Returns whether the late command `order[index]` can be applied out of order. `order` lists
    /// proposals in their proper order, each with whether it is late. `table_before` is the table
    /// that precedes `order`, and `tentative_count` is the number of commands that can still be
    /// reordered.
    ///
    /// A full key table needs extra care, because each new idempotency key evicts the oldest one. A
    /// retry that uses the oldest key is deduplicated if it comes before the new key, and is
    /// applied again if it comes after.
    pub(crate) fn is_independent(
        &self,
        order: &[(&Proposal, IsLate)],
        index: usize,
        table_before: &Self,
        tentative_count: u64,
    ) -> bool {
        let late = order[index].0;
        let following = &order[index + 1..];
        // The commands that belong after `late`, but have already been applied.
        let mut others = following.iter().filter(|(_, late)| !late).map(|(other, _)| other.kind());
        let is_full = |keys_max: u64| (self.keys.len() + order.len()) as u64 > keys_max;
        let is_retry = |key| table_before.contains_key(key);

        match late.kind() {
            // The order decides which command reopens the session, and which ones find it expired.
            ProposalKind::Session { session_id, .. }
                if late.is_known_retry() || table_before.may_reopen(session_id, order, index) =>
            {
                false
            }
            ProposalKind::Session { session_id: session, sequence, retry_floor } => {
                // An applied command of the same session conflicts if it is a retry of this one, or
                // if this one's floor would have rejected it.
                let mut has_later_command = false;
                others.all(|other| match other {
                    ProposalKind::Session {
                        session_id: other, sequence: other_sequence, ..
                    } if other == session => {
                        has_later_command = true;
                        other_sequence != sequence && other_sequence >= retry_floor
                    }
                    ProposalKind::Session { .. } | ProposalKind::Keyed { .. } => true,
                    ProposalKind::OpenSession { .. }
                    | ProposalKind::SetVersion(_)
                    | ProposalKind::StartLeaderTask { .. }
                    | ProposalKind::SetHlcOffset { .. }
                    | ProposalKind::MarkLearner { .. } => false,
                }) && (!has_later_command
                    || self.would_apply_in_order(session, sequence, order, index, table_before))
            }
            ProposalKind::Keyed { key, keys_max } => {
                // If the table may evict keys, it must be able to hold those of all tentative
                // commands, and neither this command nor an applied one may be a retry.
                let is_safe_from_eviction =
                    !is_full(keys_max) || (keys_max > tentative_count && !is_retry(key));
                // Commands with the same key conflict, because only the first is applied.
                is_safe_from_eviction
                    && others.all(|other| match other {
                        ProposalKind::Session { .. } => true,
                        ProposalKind::Keyed { key: other, .. } => {
                            other != key && !(is_full(keys_max) && is_retry(other))
                        }
                        ProposalKind::OpenSession { .. }
                        | ProposalKind::SetVersion(_)
                        | ProposalKind::StartLeaderTask { .. }
                        | ProposalKind::SetHlcOffset { .. }
                        | ProposalKind::MarkLearner { .. } => false,
                    })
            }
            ProposalKind::OpenSession { .. }
            | ProposalKind::SetVersion(_)
            | ProposalKind::StartLeaderTask { .. }
            | ProposalKind::SetHlcOffset { .. }
            | ProposalKind::MarkLearner { .. } => false,
        }
    }

    /// Returns whether a command in `order` may reopen `session`, to which `order[index]` belongs.
    /// This table must be the one that precedes `order`.
    fn may_reopen(&self, session: u64, order: &[(&Proposal, IsLate)], index: usize) -> bool {
        let size_max = (self.sessions.len() + order.len()) as u64;
        let mut is_open = self.contains_session(session);
        for (other, _) in &order[..index] {
            if let ProposalKind::OpenSession { sessions_max } = other.kind() {
                let may_evict = size_max > sessions_max;
                is_open = !may_evict && (is_open || stable_session_id(other) == session);
            }
        }
        !is_open && order.iter().any(|(other, _)| other.session_to_reopen() == Some(session))
    }

    /// Returns whether the command would have been applied at its proper position: its session
    /// existed there, and had neither seen nor passed its sequence number.
    fn would_apply_in_order(
        &self,
        session: u64,
        sequence: u64,
        order: &[(&Proposal, IsLate)],
        index: usize,
        table_before: &Self,
    ) -> bool {
        let in_session = |(other, _): &(&Proposal, IsLate)| match other.kind() {
            ProposalKind::Session { session_id: other, sequence, retry_floor }
                if other == session =>
            {
                Some((sequence, retry_floor))
            }
            _ => None,
        };
        let opens_session = |(other, _): &(&Proposal, IsLate)| {
            matches!(other.kind(), ProposalKind::OpenSession { .. })
                && stable_session_id(other) == session
        };

        let preceding = &order[..index];
        let session_command_count = order.iter().filter_map(in_session).count();
        let is_new_in_open_session = match table_before.sessions.get(&session) {
            None => preceding.iter().any(opens_session),
            Some(Session { retry_floor, responses, .. }) => {
                *retry_floor <= sequence
                    && responses.get(sequence).is_none()
                    && ((responses.0.len() + session_command_count) as u64) < SEQUENCE_WINDOW
            }
        };

        is_new_in_open_session
            && self.contains_session(session)
            && preceding
                .iter()
                .filter_map(in_session)
                .all(|(other, other_floor)| other != sequence && other_floor <= sequence)
    }

    /// Like [`check`](Self::check), for a late command that passed
    /// [`is_independent`](Self::is_independent). `position` is its proper position.
    pub(crate) fn check_late(&mut self, position: u64, kind: ProposalKind<'_>) -> DedupResult {
        if let ProposalKind::Session { session_id: session, retry_floor, .. } = kind
            && let Some(session) = self.sessions.get_mut(&session)
            && session.last_used > position
        {
            // Later commands may have raised the floor past this command's sequence number, but
            // `is_independent` has shown that it would have been applied at its proper position.
            session.raise_retry_floor(retry_floor);
            return DedupResult::Apply;
        }
        self.check(position, kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(table: &mut SessionTable, position: u64, kind: ProposalKind<'_>) {
        assert_eq!(table.check(position, kind), DedupResult::Apply);
        table.record(position, kind, b"", "ok".into(), None);
    }

    #[test]
    fn commands_with_same_key_conflict() {
        let proposal = |kind| Proposal::new(1, kind, b"");
        let session = |session, sequence| {
            proposal(ProposalKind::Session { session_id: session, sequence, retry_floor: 0 })
        };
        let once = |key: &'static [u8]| proposal(ProposalKind::Keyed { key, keys_max: 2 });
        let mut table = SessionTable::default();
        apply(&mut table, 1, ProposalKind::Keyed { key: b"old", keys_max: 2 });
        let before = table.clone();
        let independent = |table: &SessionTable, late: &Proposal, other: &Proposal| {
            table.is_independent(&[(late, true), (other, false)], 0, &before, 1)
        };
        assert!(independent(&table, &session(1, 0), &session(2, 0)));
        assert!(independent(&table, &once(b"a"), &session(1, 1)));
        assert!(!independent(&table, &once(b"a"), &once(b"a")));
        assert!(!independent(
            &table,
            &once(b"a"),
            &proposal(ProposalKind::OpenSession { sessions_max: 9 })
        ));
        apply(&mut table, 2, ProposalKind::Keyed { key: b"b", keys_max: 2 });
        assert!(independent(&table, &once(b"c"), &once(b"d")));
        assert!(!independent(&table, &once(b"c"), &once(b"old")), "c would evict the old key");
        assert!(!independent(&table, &once(b"old"), &once(b"d")), "d would evict the old key");
    }

    #[test]
    fn late_command_that_may_reopen_its_session_is_applied_in_order() {
        let kind = ProposalKind::Session { session_id: 7, sequence: 0, retry_floor: 0 };
        let late = Proposal::new(1, kind, b"").with_session_reopening();
        let mut before = SessionTable::default();
        before.open(1, 7, 9);

        for (sessions_max, is_independent) in [(1, false), (9, true)] {
            let open = Proposal::new(8, ProposalKind::OpenSession { sessions_max }, b"");
            let mut table = before.clone();
            table.open(2, 8, sessions_max);
            let order = [(&open, false), (&late, true)];
            assert_eq!(table.is_independent(&order, 1, &before, 2), is_independent);
        }
    }

    /// A client writes on one side of a partition, and then on the other.
    #[test]
    fn late_session_command_must_be_new() {
        let proposal = |sequence, retry_floor| {
            Proposal::new(1, ProposalKind::Session { session_id: 7, sequence, retry_floor }, b"")
        };
        let mut before = SessionTable::default();
        before.open(1, 7, 9);
        apply(&mut before, 2, ProposalKind::Session { session_id: 7, sequence: 0, retry_floor: 0 });
        let independent =
            |before: &SessionTable, preceding: &Proposal, late: &Proposal, following: &Proposal| {
                before.is_independent(
                    &[(preceding, false), (late, true), (following, false)],
                    1,
                    before,
                    1,
                )
            };
        assert!(independent(&before, &proposal(1, 1), &proposal(2, 2), &proposal(3, 3)));
        assert!(
            !independent(
                &SessionTable::default(),
                &proposal(1, 1),
                &proposal(2, 2),
                &proposal(3, 3)
            ),
            "the session is not open yet"
        );
        assert!(
            !independent(&before, &proposal(1, 1), &proposal(0, 0), &proposal(3, 3)),
            "already applied"
        );
        assert!(
            !independent(&before, &proposal(2, 1), &proposal(2, 2), &proposal(3, 3)),
            "a retry"
        );
        assert!(
            !independent(&before, &proposal(1, 1), &proposal(2, 2), &proposal(2, 2)),
            "its retry follows"
        );
        assert!(
            !independent(&before, &proposal(4, 3), &proposal(2, 2), &proposal(5, 5)),
            "below the floor"
        );
        assert!(
            !independent(&before, &proposal(1, 1), &proposal(3, 3), &proposal(2, 2)),
            "its floor would reject the next command"
        );
    }
}
