//! Error codes for failed RPCs, rejected requests and node failures.
//!
//! Code branches on an [`ErrorCode`]. [`CodedError`](super::CodedError) adds a message, which is
//! for humans and may change. The cluster diagnosis in [`why`](crate::why) suggests remedies.
//!
//! | Carrier | Encoding of the code |
//! |---|---|
//! | A rejected handshake | Its number, in the frame header's request field |
//! | A report or status | Its name, in a field next to the message |
//! | An [`Error`](crate::Error) | Its name, as a suffix of the message |
//!
//! # Invariants
//!
//! - A code's number and name never change. An unrecognized number or name is not an error, since
//!   it may come from a newer build.
//! - An undetermined cause is [`ErrorCode::Unknown`]. A missing response alone does not imply a
//!   cause.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Declares [`ErrorCode`]. Each row is `number Variant "name";`, with a stable number and name.
macro_rules! error_codes {
    ($($(#[$doc:meta])* $number:literal $code:ident $name:literal;)*) => {
        /// A machine-readable code for the cause of a failure. Match on it instead of parsing error
        /// messages: the names of codes are stable, but messages may change.
        ///
        /// A code identifies why an RPC failed, a request was rejected or a node stopped.
        /// [`CodedError`](crate::CodedError) pairs it with a message. To diagnose a whole cluster,
        /// see [`why`](crate::why).
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum ErrorCode {
            $($(#[$doc])* $code = $number,)*
        }

        const NAMES: &[(ErrorCode, &str)] = &[$((ErrorCode::$code, $name),)*];

        impl ErrorCode {
            /// Returns the stable name used in reports and JSON.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$code => $name,)*
                }
            }
        }
    };
}

error_codes! {
    // RPC failures.
    /// The cause is unknown. An unresponsive node may be down, slow or partitioned.
    1 Unknown "unknown";
    /// The caller's deadline expired.
    2 Deadline "deadline";
    /// The host refused the connection, because no process is listening at the address.
    3 NotListening "not-listening";
    /// The host name could not be resolved.
    4 NameNotFound "name-not-found";
    /// The peer accepted the connection, then closed it without responding. It may be a proxy.
    5 HungUp "hung-up";
    /// The process at the address is not a sixbells node.
    6 NotANode "not-a-node";
    /// The request did not reach a leader, because the cluster has lost its quorum or is changing
    /// leaders.
    #[doc(alias = "quorum")]
    7 NoLeader "no-leader";
    /// The application has shut the node down, or dropped it.
    8 ShutDown "shut-down";

    // Rejected connections.
    /// The node rejected the caller for an unspecified reason.
    10 Refused "refused";
    /// The node has reached its connection limit.
    11 Full "full";
    /// The node has a different cluster name.
    12 OtherClusterName "other-cluster-name";
    /// The node belongs to another cluster of the same name.
    13 OtherCluster "other-cluster";
    /// The node at the address has a different ID than expected.
    14 OtherNode "other-node";
    /// The node's disk ID, which identifies its data directory, does not match the membership. This
    /// means that the node has lost its data.
    15 OtherDisk "other-disk";
    /// One side does not trust the other's secret or certificate authority.
    16 OtherSecret "other-secret";
    /// One side uses TLS, and the other does not.
    17 OneSidedTls "one-sided-tls";
    /// A certificate does not include the required host or node name.
    18 CertificateName "certificate-name";
    /// A secret or certificate is unusable or soon will be, for example because it expires.
    19 CertificateInvalid "certificate-invalid";
    /// The node denies access to this client or member.
    20 ShutOut "shut-out";
    /// The member was removed from the cluster.
    21 Removed "removed";
    /// Another process is running as this member, from a copied data directory or a later start.
    22 Replaced "replaced";
    /// Too many unauthenticated connections are preventing others from connecting.
    23 Strangers "strangers";

    // Rejected requests.
    /// The request is invalid.
    30 Invalid "invalid";
    /// The caller does not have the required rights.
    31 Forbidden "forbidden";
    /// The caller's mode, encoding or addresses do not match the cluster.
    32 Misconfigured "misconfigured";
    /// One side runs a sixbells build that is too old for the request or the connection.
    33 OlderBuild "older-build";
    /// A member runs an older application version.
    34 OlderRelease "older-release";
    /// The admin operation is not possible right now, because a member is unreachable, lagging or
    /// still running.
    35 NotNow "not-now";
    /// The requested changes or responses are no longer retained.
    36 NoLongerKept "no-longer-kept";
    /// The node ID has never been a member.
    37 NeverMember "never-member";
    /// The command was applied, but its response cannot be delivered.
    38 CarriedOut "carried-out";
    /// In eventual mode, the caller's operations are older than the finalized history.
    39 TooLate "too-late";
    /// The idempotency key was already used for a different command.
    40 KeyReused "key-reused";
    /// The membership does not match the admin operation's precondition.
    41 OtherMembers "other-members";
    /// The command panicked in `apply`, and an operator skipped it.
    42 Skipped "skipped";
    /// A command, key, query or query result exceeds its size limit.
    43 TooLarge "too-large";
    /// The state machine produced a query result or a table row that cannot be serialized.
    44 Unserializable "unserializable";

    // Fatal errors and warnings of a member.
    /// The member's state has diverged from its peers.
    50 Diverged "diverged";
    /// The member has lost entries that it had acknowledged.
    51 EntriesLost "entries-lost";
    /// The disk is full.
    52 DiskFull "disk-full";
    /// An fsync of the log has stalled.
    53 DiskHangs "disk-hangs";
    /// Data on disk is corrupt.
    54 Damaged "damaged";
    /// The member cannot decode a request, log entry or snapshot written by another version.
    55 Unreadable "unreadable";
    /// The member detected corruption at startup and is repairing it from its peers.
    56 Repairing "repairing";
    /// The member's state machine panicked.
    57 Panicked "panicked";
    /// In eventual mode, the member rejects writes until more of its operations are final. For a
    /// request that was not sent, the node has yet to answer too many earlier ones.
    58 BacklogFull "backlog-full";
    /// The member rejects writes, because both sides of a forced recovery are running.
    59 SplitBrain "split-brain";
    /// The member rejects reads and writes, because its cluster was formed by accident beside
    /// another one of the same name.
    60 SecondCluster "second-cluster";
    /// The member is close to its memory limit.
    61 LowMemory "low-memory";
    /// The member cannot take a snapshot, for a reason other than a full disk.
    62 SnapshotFailed "snapshot-failed";
    /// Clones of the member's state share mutable data.
    63 SharedState "shared-state";
    /// The same commands give different results, or equal states are serialized differently.
    64 Nondeterministic "nondeterministic";
    /// In eventual mode, the member's replay has changed a response that was already final.
    65 ChangedResponse "changed-response";
    /// An earlier application version has dropped fields that are not in `MAY_LOSE`.
    66 DroppedFields "dropped-fields";
    /// The member's settings are probably a mistake.
    67 Settings "settings";
}

impl ErrorCode {
    /// Returns the code's number on the wire, where it occupies the frame header's 128-bit request
    /// field.
    pub(crate) fn number(self) -> u128 {
        self as u128
    }

    pub(crate) fn from_number(number: u128) -> Option<Self> {
        NAMES.iter().map(|(code, _)| *code).find(|code| code.number() == number)
    }

    pub(super) fn from_name(name: &str) -> Option<Self> {
        NAMES.iter().find(|(_, known)| *known == name).map(|(code, _)| *code)
    }

    /// Whether this RPC failure suggests that the peer is still running with its data, in which
    /// case the peer must not be treated as lost.
    pub(crate) fn peer_may_be_alive(self) -> bool {
        // Unlisted codes count as alive, which is the safe default.
        !matches!(
            self,
            Self::Unknown
                | Self::Deadline
                | Self::NotListening
                | Self::NameNotFound
                | Self::NotANode
                | Self::OtherNode
                | Self::OtherDisk
        )
    }

    /// Whether a node has rejected the connection. A hang-up may come from a proxy instead.
    pub(crate) fn is_rejection(self) -> bool {
        self.peer_may_be_alive() && self != Self::HungUp
    }

    /// Whether the connection failed because of mismatched TLS settings, an unusable certificate or
    /// denied access.
    pub(crate) fn is_tls_error(self) -> bool {
        matches!(
            self,
            Self::OtherSecret
                | Self::OneSidedTls
                | Self::CertificateName
                | Self::CertificateInvalid
                | Self::ShutOut
        )
    }

    /// Whether retries will keep failing until an operator changes the configuration or a build.
    pub(crate) fn is_permanent(self) -> bool {
        // `CertificateInvalid` is excluded: a clock correction or a certificate reload may fix it.
        matches!(
            self,
            Self::OtherSecret
                | Self::OneSidedTls
                | Self::CertificateName
                | Self::OtherClusterName
                | Self::ShutOut
                | Self::OlderBuild
        )
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl Serialize for ErrorCode {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

impl<'de> Deserialize<'de> for ErrorCode {
    /// Decodes a code that only a newer build knows as [`ErrorCode::Unknown`].
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self::from_name(&String::deserialize(deserializer)?).unwrap_or(Self::Unknown))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds in a mixed cluster must agree on each code's number and name.
    #[test]
    fn numbers_and_names_are_stable() {
        let all: Vec<String> =
            NAMES.iter().map(|(code, name)| format!("{} {name}", code.number())).collect();
        let released = "1 unknown, 2 deadline, 3 not-listening, 4 name-not-found, 5 hung-up, 6 not-a-node, 7 no-leader, 8 shut-down, 10 refused, 11 full, \
            12 other-cluster-name, 13 other-cluster, 14 other-node, 15 other-disk, 16 other-secret, 17 one-sided-tls, \
            18 certificate-name, 19 certificate-invalid, 20 shut-out, 21 removed, 22 replaced, 23 strangers, 30 invalid, \
            31 forbidden, 32 misconfigured, 33 older-build, 34 older-release, 35 not-now, 36 no-longer-kept, 37 never-member, \
            38 carried-out, 39 too-late, 40 key-reused, 41 other-members, 42 skipped, 43 too-large, 44 unserializable, 50 diverged, 51 entries-lost, 52 disk-full, 53 disk-hangs, 54 damaged, 55 unreadable, 56 repairing, 57 panicked, 58 backlog-full, 59 split-brain, 60 second-cluster, \
            61 low-memory, 62 snapshot-failed, 63 shared-state, 64 nondeterministic, 65 changed-response, 66 dropped-fields, 67 settings";
        assert_eq!(all.join(", "), released);
    }

    #[test]
    fn code_from_newer_build_decodes_as_unknown() {
        let read = |json| serde_json::from_str::<ErrorCode>(json).unwrap();
        assert_eq!((read("\"full\""), read("\"on-fire\"")), (ErrorCode::Full, ErrorCode::Unknown));
        assert_eq!(
            (ErrorCode::from_number(11), ErrorCode::from_number(0)),
            (Some(ErrorCode::Full), None)
        );
    }
}
