//! The cluster version: the encoding and application version that all members have agreed on.
//!
//! The version is replicated state, so it changes at the same log position on every member. It is
//! proposed only once all members support it, which each mode determines in its own way. A new
//! cluster logs its version first. Builds up to commit `bff0375` logged no version, so a cluster
//! that one of them bootstrapped has none, and uses bincode.

use serde::{Deserialize, Serialize};

use crate::encoding::payload::Encoding;

/// The encoding and application version that are in effect across the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterVersion {
    /// The encoding of commands and states.
    pub(crate) encoding: Encoding,
    /// The minimum application version of all members. Eventual mode stores it plus one, so read it
    /// there with [`agreed_app_version`](Self::agreed_app_version).
    pub(crate) app_version: u32,
}

impl ClusterVersion {
    /// The implicit version of a cluster that has not logged one.
    pub(crate) const LEGACY: ClusterVersion =
        ClusterVersion { encoding: Encoding::Bincode, app_version: 0 };

    /// Creates a version for eventual mode, which stores `app_version + 1`. Zero means "not
    /// agreed", because older builds did not negotiate the application version in that mode, and
    /// always stored 0.
    pub(crate) fn with_agreed_app_version(encoding: Encoding, app_version: u32) -> Self {
        Self { encoding, app_version: app_version.saturating_add(1) }
    }

    /// Returns eventual mode's agreed application version, if there is one. This reverses
    /// [`with_agreed_app_version`](Self::with_agreed_app_version).
    pub(crate) fn agreed_app_version(self) -> Option<u32> {
        self.app_version.checked_sub(1)
    }

    /// Packs the version into a non-zero integer, for storage in an atomic. Bit 0 is always set,
    /// bit 1 is the encoding, and the high 32 bits are the application version.
    pub(crate) fn to_bits(self) -> u64 {
        let (encoding, app_version) = self.to_words();
        1 | encoding << 1 | app_version << 32
    }

    /// Unpacks the result of [`to_bits`](Self::to_bits). Returns `None` for 0.
    pub(crate) fn from_bits(bits: u64) -> Option<Self> {
        if bits == 0 { None } else { Self::from_words(bits >> 1 & 1, bits >> 32) }
    }

    /// Encodes the version as two words of a proposal's header.
    pub(crate) fn to_words(self) -> (u64, u64) {
        let encoding = match self.encoding {
            Encoding::Bincode => 0,
            Encoding::MessagePack => 1,
        };
        (encoding, self.app_version.into())
    }

    pub(crate) fn from_words(encoding: u64, app_version: u64) -> Option<Self> {
        let encoding = match encoding {
            0 => Encoding::Bincode,
            1 => Encoding::MessagePack,
            _ => return None,
        };
        Some(Self { encoding, app_version: app_version.try_into().ok()? })
    }
}

/// Returns an error message if this binary's application version is older than the cluster's.
pub(crate) fn too_old_reason(agreed: u32, local: u32) -> Option<String> {
    (local < agreed).then(|| {
        format!(
            "the cluster has been upgraded to application version {agreed}, but this binary is \
             version {local} (`StateMachine::RELEASE`). Start a newer version"
        )
    })
}
