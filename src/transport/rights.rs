//! Authorization: the [`Rights`] that a client has, and the [`RequiredAccess`] of each request.
//!
//! [`encryption`](super::encryption) authenticates callers as clients or members. Plaintext callers
//! have full rights.

use super::Kind;

/// A client's access level. Each level includes the previous ones.
#[doc(alias = "permissions", alias = "authorization")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rights {
    /// Run queries, read the status, and follow the change feed.
    Read,
    /// Also submit commands, and acknowledge revocation notices (eventual mode's reports that a
    /// response has changed).
    Write,
    /// Also change the membership, transfer leadership and take backups.
    Administer,
}

/// The authorization that a request requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredAccess {
    /// A client with at least these rights.
    Client(Rights),
    /// A member of the cluster.
    Member,
}

impl RequiredAccess {
    pub(crate) const READ: Self = Self::Client(Rights::Read);
    pub(crate) const WRITE: Self = Self::Client(Rights::Write);
    pub(crate) const ADMIN: Self = Self::Client(Rights::Administer);
    pub(crate) const MEMBER: Self = Self::Member;

    /// Returns the default requirement for a message kind. A request's body may require more.
    pub fn of(kind: Kind) -> Self {
        match kind {
            Kind::Read | Kind::ReadLocal | Kind::ReadStable | Kind::ReadAfter | Kind::Status => {
                Self::READ
            }
            Kind::Propose | Kind::ProposeAfter => Self::WRITE,
            Kind::Admin => Self::ADMIN,
            Kind::Append
            | Kind::Vote
            | Kind::PreVote
            | Kind::Snapshot
            | Kind::Transfer
            | Kind::ReadIndex
            | Kind::Probe
            | Kind::Sync
            | Kind::Hello
            | Kind::Welcome
            | Kind::Refused
            | Kind::Reply => Self::Member,
        }
    }
}

impl Rights {
    /// Returns the reason for denying a request, or `None` if these rights suffice.
    pub(super) fn denial_reason(self, required: RequiredAccess) -> Option<&'static str> {
        match required {
            RequiredAccess::Client(needed) if needed <= self => None,
            RequiredAccess::Client(Rights::Administer) => {
                Some("this client may not administer the cluster: it does not have admin rights")
            }
            RequiredAccess::Client(_) => {
                Some("this client may only read: it does not have write rights")
            }
            RequiredAccess::Member => Some(
                "only members of the cluster ask for this operation; clients may not request it",
            ),
        }
    }
}
