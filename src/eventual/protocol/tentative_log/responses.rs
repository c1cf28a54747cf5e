//! Compares recorded responses with the outcomes in the tentative log.
//!
//! When an operation becomes final, a difference means that its response is revoked. At startup, a
//! difference in an operation that was already final suggests that `apply` has changed.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
};

use bytes::Bytes;

use super::{TentativeEntry, TentativeLog};
use crate::{
    command::{applier::Outcome, proposal::ProposalKind},
    encoding::{codec, payload::command_fingerprint},
    eventual::{
        log::{
            response::{LoggedResponses, TentativeResponse},
            revocation_feed::RevocationNotice,
            revocation_outbox::{RevocationBatch, RevokedResponse},
        },
        types::HlcTimestamp,
    },
    status::eventual::ReplicaId,
};

impl TentativeLog {
    /// Finds `node`'s first operation, up to `up_to`, whose response changed on replay. Returns its
    /// author and sequence number.
    ///
    /// The earlier response is looked up first in `corrected_outcomes`, which holds the final
    /// outcome of each operation whose response was revoked, and then in `responses`. A response
    /// that only gained fields counts as unchanged. Skips expired-session outcomes, which do not
    /// come from `apply`.
    pub(crate) fn find_changed_response(
        &self,
        node: u64,
        up_to: HlcTimestamp,
        responses: &LoggedResponses,
        corrected_outcomes: &BTreeMap<(ReplicaId, u64), Outcome>,
    ) -> Option<(ReplicaId, u64)> {
        for (&(timestamp, author), entry) in &self.entries {
            if timestamp > up_to {
                break;
            }
            if author.node != node {
                continue;
            }
            let Some(replayed @ Outcome::Response(_)) = &entry.outcome else { continue };

            let id = (author, entry.sequence);
            let corrected = corrected_outcomes.get(&id).cloned().map(TentativeResponse::Full);
            let recorded = responses.get(&id).map(|logged| logged.response.without_key_check());
            let Some(earlier) = corrected.as_ref().or(recorded) else { continue };

            let is_from_apply = matches!(
                earlier,
                TentativeResponse::Full(Outcome::Response(_)) | TentativeResponse::Hash(_)
            );
            if is_from_apply && !earlier.equals_ignoring_added_fields(replayed) {
                return Some(id);
            }
        }
        None
    }

    /// Returns the revocations that finalizing up to `up_to` would cause.
    pub(crate) fn revocations_up_to(
        &self,
        up_to: HlcTimestamp,
        responses: &LoggedResponses,
    ) -> RevocationBatch {
        let applier = &self.current.applier;
        let mut batch = RevocationBatch::default();
        let entries =
            self.entries.range((self.last_final_key.map_or(Unbounded, Excluded), Unbounded));
        for (&(timestamp, author), entry) in
            entries.take_while(|((timestamp, _), _)| *timestamp <= up_to)
        {
            let TentativeEntry { sequence, proposal, outcome: Some(outcome), was_deduplicated } =
                entry
            else {
                continue;
            };
            let Some(recorded) = responses.get(&(author, *sequence)) else {
                // Without the original response, this node cannot tell whether it was revoked.
                batch.unknown_up_to.insert(author, *sequence);
                continue;
            };

            // A checked write is discarded if a different command ends up owning its key. The
            // tentative log then holds that other command's response, because only strong mode
            // produces `Outcome::KeyReused`. Report `Expired` instead, which tells the application
            // that the write was discarded.
            let is_key_taken = *was_deduplicated
                && matches!(recorded.response, TentativeResponse::KeyChecked(_))
                && applier.sessions().is_key_reused(proposal);
            let outcome = if is_key_taken { &Outcome::Expired } else { outcome };
            if recorded.equals_across_versions(outcome, applier.running_app_version()) {
                continue;
            }

            // All attempts of a command share this ID, so the outbox can deduplicate their notices.
            // The ID is either a session and sequence number, or an idempotency key. Encoding the
            // first as `Ok` and the second as `Err` keeps the two kinds from colliding; `Err` does
            // not mean a failure. The ID is stored in the log, so its encoding must not change.
            let command_id = match proposal.kind() {
                // `Expired` means either that the session is gone, or that the sequence number is
                // below the session's retry floor. The session exists, so it is the latter: this is
                // a delayed attempt of a command that the client has stopped retrying. The client
                // got its response elsewhere, so there is nothing to revoke.
                ProposalKind::Session { session_id: session, .. }
                    if *outcome == Outcome::Expired
                        && applier.sessions().contains_session(session) =>
                {
                    continue;
                }
                ProposalKind::Session { session_id: session, sequence, .. } => {
                    codec::encode(&Ok::<_, ()>((session, sequence)))
                }
                ProposalKind::Keyed { key, .. } if is_key_taken => {
                    codec::encode(&Err::<(), _>((key, command_fingerprint(proposal.command()))))
                }
                ProposalKind::Keyed { key, .. } => codec::encode(&Err::<(), _>(key)),
                // Internal operations have no client to notify.
                ProposalKind::OpenSession { .. }
                | ProposalKind::SetVersion(_)
                | ProposalKind::StartLeaderTask { .. }
                | ProposalKind::SetHlcOffset { .. }
                | ProposalKind::MarkLearner { .. } => {
                    continue;
                }
            };

            let command = Bytes::copy_from_slice(proposal.command());
            let outcome = outcome.clone();
            let notice = RevocationNotice {
                // The feed assigns the number later.
                number: 0,
                author,
                sequence: *sequence,
                timestamp,
                command,
                outcome,
            };
            batch.revoked.push(RevokedResponse {
                notice,
                command_id: command_id.into(),
                is_duplicate: *was_deduplicated,
            });
        }
        batch
    }
}
