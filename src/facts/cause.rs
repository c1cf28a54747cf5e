//! The names of what can be wrong. `docs/runbook.md` has a section for each.
//!
//! Owns [`Cause`].
//!
//! Does not: find one; the rules of [`why`](crate::why) do.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use crate::base::fact::Fact;

/// Declares [`Cause`], each with the name of its section in the runbook.
macro_rules! causes {
    ($($(#[$doc:meta])* $cause:ident $name:literal;)*) => {
        /// What is wrong. The first ones explain the later ones, so they are named first.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        #[non_exhaustive]
        pub enum Cause {
            $($(#[$doc])* $cause,)*
        }

        impl Cause {
            /// All of them.
            pub const ALL: [Cause; [$($name),*].len()] = [$(Self::$cause),*];
        }

        impl fmt::Display for Cause {
            /// The name of its section in the runbook.
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self {
                    $(Self::$cause => $name,)*
                })
            }
        }
    };
}

causes! {
    /// Two clusters serve that were once one, or a member of an older cluster calls a new one.
    TwoClusters "two-clusters";
    /// A member's state differs from the others'.
    StateDiffers "state-differs";
    /// A disk is full.
    FullDisk "full-disk";
    /// Bytes on a member's disk are not what was written.
    DamagedDisk "damaged-disk";
    /// A member runs a release that cannot read what another one wrote.
    ReleasesDiffer "releases-differ";
    /// A member has stopped because of a fault.
    NodeStopped "node-stopped";
    /// A member came back without its data.
    LostDisk "lost-disk";
    /// A copy of a member, or an older state of its disk, was started.
    CopiedDisk "copied-disk";
    /// The members were not given the same `peers`, so no cluster forms.
    PeersDiffer "peers-differ";
    /// A secret or a certificate cannot be used, or members do not accept each other's.
    Certificates "certificates";
    /// Too few members answer.
    NoMajority "no-majority";
    /// A change of the members waits for its second half, or a new member for its vote.
    ChangeWaiting "change-waiting";
    /// Members do not reach each other, or in one direction only.
    BrokenLink "broken-link";
    /// A member does not answer. The others go on.
    MemberDown "member-down";
    /// A disk is slow, or does not answer.
    SlowDisk "slow-disk";
    /// The service's own `apply`, `tick` or `query` takes long.
    SlowCode "slow-code";
    /// The network between members is slow.
    SlowNetwork "slow-network";
    /// Leaders are elected again and again.
    ElectionStorm "election-storm";
    /// There is no leader, and nothing else explains it.
    NoLeader "no-leader";
    /// A snapshot does not arrive at a member.
    SnapshotStuck "snapshot-stuck";
    /// A member turns callers away, because it has too many connections.
    Connections "connections";
    /// The members get more requests than they can carry out.
    Overload "overload";
    /// Many commands are sent again, because their answers come too late.
    RetryStorm "retry-storm";
    /// A member lacks many entries.
    MemberBehind "member-behind";
    /// A node runs that is no member of the cluster.
    NotAMember "not-a-member";
    /// The dates of the members differ.
    ClocksApart "clocks-apart";
    /// The cluster's time is ahead of the members' dates, and runs at half speed.
    TimeAhead "time-ahead";
    /// None of these, or a cause that only a newer release of sixbells knows.
    #[serde(other)]
    Other "other";
}

impl Cause {
    /// What a warning with this fact is about.
    pub(crate) fn of_warning(fact: Fact) -> Self {
        match fact {
            Fact::Full | Fact::Strangers => Self::Connections,
            Fact::DiskHangs => Self::SlowDisk,
            Fact::DiskFull => Self::FullDisk,
            Fact::Damaged => Self::DamagedDisk,
            fact if fact.is_about_tls() => Self::Certificates,
            _ => Self::Other,
        }
    }
}

/// How often a lasting cause is logged again.
pub(crate) const REMINDER: Duration = Duration::from_secs(10 * 60);
