//! What was answered to the operations of the tail, and whether that is still true.
//!
//! In: the answers of this node and of others. Out: those that are untrue in the final order.
//!
//! Does not: decide which node tells the customer; `log::letters` does.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
};

use bytes::Bytes;

use super::{Entry, Place, Tail};
use crate::{
    base::{codec, payload::likeness},
    command::{applier::Outcome, proposal::Origin},
    eventual::{
        log::{
            answer::{Answer, Answers},
            letters::{Untrue, Verdicts},
            revoked::Revoked,
        },
        replica::stamp::Stamp,
    },
    facts::eventual::Author,
};

impl Tail {
    /// The first operation of this `node` up to `upto` that this program answers otherwise than it was final before. `revoked` has the final
    /// answers that were not those that were told. Whether a session had expired is not asked of the program.
    pub(in crate::eventual::replica) fn rewritten(
        &self,
        (node, upto): (u64, Stamp),
        answers: &Answers,
        revoked: &BTreeMap<(Author, u64), Outcome>,
    ) -> Option<(Author, u64)> {
        let entries = self.entries.iter().take_while(|(place, _)| place.0 <= upto);
        let mut entries = entries.filter(|(place, _)| place.1.node == node);
        let differs = |(place, entry): &(&Place, &Entry)| {
            let Some(now @ Outcome::Response(_)) = &entry.outcome else { return false };
            let told = answers.get(&(place.1, entry.sequence)).map(|told| told.answer.plain());
            match (revoked.get(&(place.1, entry.sequence)), told) {
                (Some(before @ Outcome::Response(_)), _) => {
                    !Answer::Whole(before.clone()).is_part_of(now)
                }
                (None, Some(told @ (Answer::Whole(Outcome::Response(_)) | Answer::Digest(_)))) => {
                    !told.is_part_of(now)
                }
                _ => false,
            }
        };
        entries.find(differs).map(|(place, entry)| (place.1, entry.sequence))
    }

    /// What becomes of the answers up to `upto` that are not final yet.
    pub(in crate::eventual::replica) fn verdicts(
        &self,
        upto: Stamp,
        answers: &Answers,
    ) -> Verdicts {
        let (applier, mut verdicts) = (&self.current.applier, Verdicts::default());
        let entries = self.entries.range((self.frontier.map_or(Unbounded, Excluded), Unbounded));
        for (&(stamp, author), entry) in entries.take_while(|(place, _)| place.0 <= upto) {
            let Entry { sequence, proposal, outcome: Some(outcome), is_retry } = entry else {
                continue;
            };
            let Some(told) = answers.get(&(author, *sequence)) else {
                verdicts.unknown.insert(author, *sequence);
                continue;
            };
            let is_lost = *is_retry
                && matches!(told.answer, Answer::Checked(_))
                && applier.sessions().is_reused(proposal);
            let outcome = if is_lost { &Outcome::Expired } else { outcome };
            if told.stands(outcome, applier.program()) {
                continue;
            }
            let name = match proposal.origin() {
                // A copy of a command that its client repeated elsewhere. It had its answer from there.
                Origin::Session { session, .. }
                    if *outcome == Outcome::Expired && applier.sessions().knows(session) =>
                {
                    continue;
                }
                Origin::Session { session, sequence, .. } => {
                    codec::encode(&Ok::<_, ()>((session, sequence)))
                }
                Origin::Once { key, .. } if is_lost => {
                    codec::encode(&Err::<(), _>((key, likeness(proposal.command()))))
                }
                Origin::Once { key, .. } => codec::encode(&Err::<(), _>(key)),
                // These have no customer.
                Origin::Open { .. }
                | Origin::Agree(_)
                | Origin::Begin { .. }
                | Origin::Lead { .. }
                | Origin::Reader { .. } => {
                    continue;
                }
            };
            let (command, outcome) = (Bytes::copy_from_slice(proposal.command()), outcome.clone());
            let revoked =
                Revoked { number: 0, author, sequence: *sequence, stamp, command, outcome };
            verdicts.untrue.push(Untrue { revoked, name: name.into(), is_repeat: *is_retry });
        }
        verdicts
    }
}
