//! What a node presents and trusts on its connections.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// A node's active TLS settings.
///
/// Secrets and certificate authorities (CAs) appear as *fingerprints* of eight hexadecimal digits,
/// which reveal no secret. A CA's fingerprint is a hash of its public key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
// Eventual mode encodes this by position, so a new field belongs in `EventualStatus` instead.
pub struct TlsStatus {
    /// The secret with which the node authenticates, or the CA that has issued its certificate.
    /// `None` without TLS.
    pub presents: Option<String>,
    /// The secrets or CAs that the node trusts. Empty without TLS.
    pub trusts: BTreeSet<String>,
    /// The names that the node refuses.
    pub refuses: BTreeSet<String>,
    /// How long `trusts` and `refuses` have been unchanged in this process, in milliseconds.
    pub(crate) unchanged_ms: u64,
    pub(crate) accepts_plaintext: bool,
    /// Whether a certificate without a grant may write.
    pub(crate) admits_ungranted: bool,
}

impl TlsStatus {
    pub(crate) fn off() -> Self {
        Self { accepts_plaintext: true, ..Self::default() }
    }

    pub(crate) fn is_on(&self) -> bool {
        !self.trusts.is_empty()
    }
}
