//! Commands that come late, where places may still change.
//!
//! In: a late command, with those before and behind it. Out: whether it can be applied after all of them, and the table is then as if it had
//! been applied in its place.
//!
//! Does not: ask the machine whether the commands commute.

use super::{Session, Sessions, Verdict, WINDOW};
use crate::command::{
    applier::Late,
    proposal::{Origin, Proposal},
};

/// The name of a session that a proposal opens: it must be the same wherever the proposal stands.
#[expect(clippy::cast_possible_truncation, reason = "the lower half of random bits")]
pub(crate) fn session_of(proposal: &Proposal) -> u64 {
    proposal.request() as u64
}

impl Sessions {
    /// Whether the late command at this place of the `order` can be applied now. `before` are the sessions before all of them, and `far` is
    /// how many commands there are whose places may still change.
    ///
    /// While keys are forgotten, one of these could be a retry of the very command that is forgotten next.
    pub(crate) fn are_apart(
        &self,
        order: &[(&Proposal, Late)],
        place: usize,
        before: &Self,
        far: u64,
    ) -> bool {
        let (late, behind) = (order[place].0, &order[place + 1..]);
        let mut others = behind.iter().filter(|(_, late)| !late).map(|(other, _)| other.origin());
        let is_full = |keys_max: u64| (self.keys.len() + order.len()) as u64 > keys_max;
        let is_retry = |key| before.knows_key(key);
        match late.origin() {
            Origin::Session { session, sequence, floor } => {
                let mut goes_on = false;
                others.all(|other| match other {
                    Origin::Session { session: other, sequence: next, .. } if other == session => {
                        goes_on = true;
                        next != sequence && next >= floor
                    }
                    Origin::Session { .. } | Origin::Once { .. } => true,
                    Origin::Open { .. }
                    | Origin::Agree(_)
                    | Origin::Begin { .. }
                    | Origin::Lead { .. }
                    | Origin::Reader { .. } => false,
                }) && (!goes_on
                    || self.is_new_in_its_place((session, sequence), order, place, before))
            }
            Origin::Once { key, keys_max } => {
                (!is_full(keys_max) || keys_max > far && !is_retry(key))
                    && others.all(|other| match other {
                        Origin::Session { .. } => true,
                        Origin::Once { key: other, .. } => {
                            other != key && !(is_full(keys_max) && is_retry(other))
                        }
                        Origin::Open { .. }
                        | Origin::Agree(_)
                        | Origin::Begin { .. }
                        | Origin::Lead { .. }
                        | Origin::Reader { .. } => false,
                    })
            }
            Origin::Open { .. }
            | Origin::Agree(_)
            | Origin::Begin { .. }
            | Origin::Lead { .. }
            | Origin::Reader { .. } => false,
        }
    }

    /// Whether a command would have been applied in its place: its session was known there, and had not had this sequence.
    fn is_new_in_its_place(
        &self,
        (session, sequence): (u64, u64),
        order: &[(&Proposal, Late)],
        place: usize,
        before: &Self,
    ) -> bool {
        let own = |(other, _): &(&Proposal, Late)| match other.origin() {
            Origin::Session { session: other, sequence, floor } if other == session => {
                Some((sequence, floor))
            }
            _ => None,
        };
        let opens = |(other, _): &(&Proposal, Late)| {
            matches!(other.origin(), Origin::Open { .. }) && session_of(other) == session
        };
        let ahead = &order[..place];
        let count = order.iter().filter_map(own).count();
        let is_known = match before.open.get(&session) {
            None => ahead.iter().any(opens),
            Some(Session { floor, responses, .. }) => {
                *floor <= sequence
                    && responses.get(sequence).is_none()
                    && ((responses.0.len() + count) as u64) < WINDOW
            }
        };
        is_known
            && self.knows(session)
            && ahead
                .iter()
                .filter_map(own)
                .all(|(other, upto)| other != sequence && upto <= sequence)
    }

    /// As [`check`](Self::check), for a command of which [`are_apart`](Self::are_apart) was true. `at` is its place.
    pub(crate) fn check_late(&mut self, at: u64, origin: Origin<'_>) -> Verdict {
        if let Origin::Session { session, floor, .. } = origin
            && let Some(session) = self.open.get_mut(&session)
            && session.used > at
        {
            // The session has gone on, and may have said that it does not ask for this answer again.
            session.raise(floor);
            return Verdict::Apply;
        }
        self.check(at, origin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(table: &mut Sessions, at: u64, origin: Origin<'_>) {
        assert_eq!(table.check(at, origin), Verdict::Apply);
        table.record(at, (origin, b""), "ok".into(), None);
    }

    #[test]
    fn commands_that_share_a_key_are_not_apart() {
        let of = |origin| Proposal::new(1, origin, b"");
        let session = |session, sequence| of(Origin::Session { session, sequence, floor: 0 });
        let once = |key: &'static [u8]| of(Origin::Once { key, keys_max: 2 });
        let mut table = Sessions::default();
        apply(&mut table, 1, Origin::Once { key: b"old", keys_max: 2 });
        let before = table.clone();
        let apart = |table: &Sessions, late: &Proposal, other: &Proposal| {
            table.are_apart(&[(late, true), (other, false)], 0, &before, 1)
        };
        assert!(apart(&table, &session(1, 0), &session(2, 0)));
        assert!(apart(&table, &once(b"a"), &session(1, 1)));
        assert!(!apart(&table, &once(b"a"), &once(b"a")));
        assert!(!apart(&table, &once(b"a"), &of(Origin::Open { sessions_max: 9 })));
        apply(&mut table, 2, Origin::Once { key: b"b", keys_max: 2 });
        assert!(apart(&table, &once(b"c"), &once(b"d")));
        assert!(!apart(&table, &once(b"c"), &once(b"old")), "it is forgotten if c comes first");
        assert!(!apart(&table, &once(b"old"), &once(b"d")), "and here if d does");
    }

    /// A client wrote at one side of a partition, and then at the other.
    #[test]
    fn the_commands_of_a_session_are_apart_if_each_is_new_in_its_place() {
        let of = |sequence, floor| {
            Proposal::new(1, Origin::Session { session: 7, sequence, floor }, b"")
        };
        let mut before = Sessions::default();
        before.open(1, 7, 9);
        apply(&mut before, 2, Origin::Session { session: 7, sequence: 0, floor: 0 });
        let apart = |before: &Sessions, ahead: &Proposal, late: &Proposal, behind: &Proposal| {
            before.are_apart(&[(ahead, false), (late, true), (behind, false)], 1, before, 1)
        };
        assert!(apart(&before, &of(1, 1), &of(2, 2), &of(3, 3)));
        assert!(
            !apart(&Sessions::default(), &of(1, 1), &of(2, 2), &of(3, 3)),
            "it is not open yet"
        );
        assert!(!apart(&before, &of(1, 1), &of(0, 0), &of(3, 3)), "it was answered");
        assert!(!apart(&before, &of(2, 1), &of(2, 2), &of(3, 3)), "a retry");
        assert!(!apart(&before, &of(1, 1), &of(2, 2), &of(2, 2)), "a retry is behind it");
        assert!(!apart(&before, &of(4, 3), &of(2, 2), &of(5, 5)), "nobody asks for it any more");
        assert!(
            !apart(&before, &of(1, 1), &of(3, 3), &of(2, 2)),
            "then the other one is not applied"
        );
    }
}
