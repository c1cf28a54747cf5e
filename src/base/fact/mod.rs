//! What happened, as a value: why a call has no answer, why a request was refused, why a node stopped.
//!
//! Owns [`Fact`], and [`Explained`], a fact with its sentence. Code decides by the fact. The sentence is for people, and may change.
//!
//! | way | the fact travels as |
//! |---|---|
//! | a refused handshake | its number, in the frame's `request` |
//! | a report or a status | its name, in a field beside the text |
//! | an [`Error`](crate::Error) | its name, as a code behind the text, because released programs fix the variants' fields |
//! | from an older build, or another program's `Transport` | words, which `words.rs` reads |
//!
//! Invariants
//! - A fact keeps its number and its name for ever. A number or a name that this build does not know is no error.
//! - What is not known is [`Fact::Unknown`]. No answer is not a cause.
//!
//! Does not: say what to do; [`why`](crate::why) does.

pub(crate) mod code;
pub(crate) mod words;

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Declares [`Fact`], each with its number and its name.
macro_rules! facts {
    ($($(#[$doc:meta])* $number:literal $fact:ident $name:literal;)*) => {
        /// What happened. See the module.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Fact {
            $($(#[$doc])* $fact = $number,)*
        }

        const NAMES: &[(Fact, &str)] = &[$((Fact::$fact, $name),)*];

        impl Fact {
            /// Its name in reports and in JSON.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$fact => $name,)*
                }
            }
        }
    };
}

facts! {
    // A call has no answer.
    /// Nothing is known. A node that does not answer may be dead, slow or cut off.
    1 Unknown "unknown";
    /// The caller's own time was over.
    2 Deadline "deadline";
    /// The machine says that no process listens at the address.
    3 NotListening "not-listening";
    /// The host's name cannot be resolved.
    4 NameNotFound "name-not-found";
    /// The other side accepted the connection, and closed it without a word. It may be a proxy.
    5 HungUp "hung-up";
    /// A program answers at the address that is no node.
    6 NotANode "not-a-node";

    // A connection is refused.
    /// A node refuses the caller, and the cause is not known.
    10 Refused "refused";
    /// The node has no place for another connection.
    11 Full "full";
    /// The node's cluster has another name.
    12 OtherClusterName "other-cluster-name";
    /// The node belongs to another cluster of the same name.
    13 OtherCluster "other-cluster";
    /// A node with another id answers at the address.
    14 OtherNode "other-node";
    /// The node has another disk than the membership says: it has lost its data.
    15 OtherDisk "other-disk";
    /// One side does not accept the other's secret, or the authority of its certificate.
    16 OtherSecret "other-secret";
    /// One side uses TLS, and the other does not.
    17 OneSidedTls "one-sided-tls";
    /// A certificate lacks the name of its host or of its node.
    18 CertificateName "certificate-name";
    /// A secret or a certificate cannot be used, or soon cannot. It may have expired.
    19 CertificateInvalid "certificate-invalid";
    /// The node does not let the client or member with this name in.
    20 ShutOut "shut-out";
    /// The member was removed from the cluster.
    21 Removed "removed";
    /// Another process runs as this member: a copy, or a later start.
    22 Replaced "replaced";
    /// Callers that do not say who they are keep others out.
    23 Strangers "strangers";

    // A request is refused.
    /// The request is wrong.
    30 Invalid "invalid";
    /// The caller lacks the right.
    31 Forbidden "forbidden";
    /// The caller's settings do not fit the cluster: its mode, its encoding or its addresses.
    32 Misconfigured "misconfigured";
    /// The node runs an older build of sixbells, which does not know the request.
    33 OlderBuild "older-build";
    /// A member runs an older release of the service.
    34 OlderRelease "older-release";
    /// The members do not allow the order now: one is away, is behind, or still runs.
    35 NotNow "not-now";
    /// The changes or answers that were asked for are no longer kept.
    36 NoLongerKept "no-longer-kept";
    /// The id never was a member.
    37 NeverMember "never-member";
    /// The command ran, but its response cannot be delivered.
    38 CarriedOut "carried-out";
    /// Eventual mode: the caller's own operations come before what is final.
    39 TooLate "too-late";
    /// The idempotency key belongs to another command.
    40 KeyReused "key-reused";
    /// The members are not those that the order expects.
    41 OtherMembers "other-members";

    // A member stops, or warns.
    /// The member's state differs from the others'.
    50 Diverged "diverged";
    /// The member has lost entries that it had acknowledged.
    51 EntriesLost "entries-lost";
    /// The disk has no room.
    52 DiskFull "disk-full";
    /// A sync of the log does not end.
    53 DiskHangs "disk-hangs";
    /// Bytes on the disk are not what was written.
    54 Damaged "damaged";
    /// The member's program cannot read a request, an entry or a snapshot that another release wrote.
    55 Unreadable "unreadable";
    /// The member has found damage at its start, and asks the others for what it has lost.
    56 Repairing "repairing";
}

impl Fact {
    /// This fact with a sentence for people.
    pub fn because(self, text: impl Into<String>) -> Explained {
        Explained { fact: self, text: text.into() }
    }

    /// Its number in a frame. Never 0, which older builds send.
    pub(crate) fn number(self) -> u128 {
        self as u128
    }

    pub(crate) fn numbered(number: u128) -> Option<Self> {
        NAMES.iter().map(|(fact, _)| *fact).find(|fact| fact.number() == number)
    }

    fn named(name: &str) -> Option<Self> {
        NAMES.iter().find(|(_, known)| *known == name).map(|(fact, _)| *fact)
    }

    /// Whether a member that was called and did not serve may still run with its data. Such a member is not lost.
    pub(crate) fn shows_life(self) -> bool {
        // A fact that is not listed counts as life, because that does no harm.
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

    /// Whether the two ends of a connection do not accept each other's TLS settings.
    pub(crate) fn is_about_tls(self) -> bool {
        matches!(
            self,
            Self::OtherSecret
                | Self::OneSidedTls
                | Self::CertificateName
                | Self::CertificateInvalid
                | Self::ShutOut
        )
    }

    /// Whether a call fails again until an operator changes a setting.
    pub(crate) fn lasts(self) -> bool {
        // A clock, or a file that is read again, may cure a certificate that is not valid.
        use Fact::{CertificateName, OneSidedTls, OtherClusterName, OtherSecret, ShutOut};
        matches!(self, OtherSecret | OneSidedTls | CertificateName | OtherClusterName | ShutOut)
    }
}

impl fmt::Display for Fact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl Serialize for Fact {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

impl<'de> Deserialize<'de> for Fact {
    /// A name of a newer build is [`Fact::Unknown`].
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self::named(&String::deserialize(deserializer)?).unwrap_or(Self::Unknown))
    }
}

/// What happened, and a sentence that explains it. [`Fact::because`] makes one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
#[non_exhaustive]
pub struct Explained {
    /// What happened.
    pub fact: Fact,
    /// The sentence, for people.
    pub text: String,
}

impl Explained {
    /// Puts these words before the sentence, and keeps the fact.
    pub(crate) fn after(self, words: impl fmt::Display) -> Self {
        self.fact.because(format!("{words}{}", self.text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds that run side by side read each other's numbers and names.
    #[test]
    fn a_fact_keeps_its_number_and_its_name() {
        let all: Vec<String> =
            NAMES.iter().map(|(fact, name)| format!("{} {name}", fact.number())).collect();
        let released = "1 unknown, 2 deadline, 3 not-listening, 4 name-not-found, 5 hung-up, 6 not-a-node, 10 refused, 11 full, \
            12 other-cluster-name, 13 other-cluster, 14 other-node, 15 other-disk, 16 other-secret, 17 one-sided-tls, \
            18 certificate-name, 19 certificate-invalid, 20 shut-out, 21 removed, 22 replaced, 23 strangers, 30 invalid, \
            31 forbidden, 32 misconfigured, 33 older-build, 34 older-release, 35 not-now, 36 no-longer-kept, 37 never-member, \
            38 carried-out, 39 too-late, 40 key-reused, 41 other-members, 50 diverged, 51 entries-lost, 52 disk-full, 53 disk-hangs, 54 damaged, 55 unreadable, 56 repairing";
        assert_eq!(all.join(", "), released);
    }

    #[test]
    fn a_fact_of_a_newer_build_is_unknown() {
        let read = |json| serde_json::from_str::<Fact>(json).unwrap();
        assert_eq!((read("\"full\""), read("\"on-fire\"")), (Fact::Full, Fact::Unknown));
        assert_eq!((Fact::numbered(11), Fact::numbered(0)), (Some(Fact::Full), None));
    }
}
