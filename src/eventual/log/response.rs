//! Records of tentative responses: those that clients received before the order was final.
//!
//! Every member records the response that each operation's client received, and compares it with
//! the final outcome to detect revocations. Short responses are stored in full, so that an
//! application version with additional response fields can still compare them. Long ones are
//! hashed.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{command::applier::Outcome, encoding::payload, status::eventual::ReplicaId};

/// Longer responses are stored as a hash.
const FULL_RESPONSE_BYTES_MAX: usize = 256;

/// The tentative response that a client received.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TentativeResponse {
    Full(Outcome),
    /// The hash of a long response. Builds up to commit `3820a58` do not log full responses, so
    /// they store every response this way.
    Hash(u64),
    /// A response to a write with a checked idempotency key. It is also revoked if the key belongs
    /// to a different command in the final order.
    KeyChecked(Box<TentativeResponse>),
}

impl TentativeResponse {
    pub(crate) fn from_outcome(outcome: &Outcome) -> Self {
        match outcome.response_len() <= FULL_RESPONSE_BYTES_MAX {
            true => Self::Full(outcome.clone()),
            false => Self::Hash(outcome.digest()),
        }
    }

    /// Returns the response without its `KeyChecked` wrapper.
    pub(crate) fn without_key_check(&self) -> &Self {
        if let Self::KeyChecked(response) = self { response } else { self }
    }

    /// Returns the number of response bytes stored, which is 0 for a hash.
    pub(crate) fn len(&self) -> usize {
        if let Self::Full(outcome) = self.without_key_check() { outcome.response_len() } else { 0 }
    }

    /// Returns whether `outcome` equals the recorded response.
    pub(crate) fn equals_exactly(&self, outcome: &Outcome) -> bool {
        match self {
            Self::Full(recorded) => recorded == outcome,
            Self::Hash(hash) => outcome.digest() == *hash,
            Self::KeyChecked(response) => response.equals_exactly(outcome),
        }
    }

    /// Like [`equals_exactly`](Self::equals_exactly), but allows `outcome` to have additional
    /// fields, as it may in another application version. A response that is stored as a hash must
    /// still be equal, because its fields are unknown.
    pub(crate) fn equals_ignoring_added_fields(&self, outcome: &Outcome) -> bool {
        match (self.without_key_check(), outcome) {
            (Self::Full(Outcome::Response(recorded)), Outcome::Response(current)) => {
                payload::only_adds_fields(current, recorded)
            }
            _ => self.equals_exactly(outcome),
        }
    }
}

/// A recorded response and, if known, the application version that computed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LoggedResponse {
    pub(crate) response: TentativeResponse,
    pub(crate) app_version: Option<u32>,
}

/// Recorded responses, keyed by the operation's author and sequence number.
pub(crate) type LoggedResponses = BTreeMap<(ReplicaId, u64), LoggedResponse>;

impl LoggedResponse {
    /// Returns whether the response equals `outcome`, which application version `app_version`
    /// computed. If another or an unknown version computed the response, and it is stored in full,
    /// either side may have additional fields.
    pub(crate) fn equals_across_versions(&self, outcome: &Outcome, app_version: u32) -> bool {
        match self.response.without_key_check() {
            TentativeResponse::Full(recorded) if self.app_version != Some(app_version) => {
                self.response.equals_ignoring_added_fields(outcome)
                    || TentativeResponse::Full(outcome.clone())
                        .equals_ignoring_added_fields(recorded)
            }
            response => response.equals_exactly(outcome),
        }
    }
}
