//! Maps commands and queries to shards. Each shard is a separate cluster, which the public API
//! calls a *group*.
//!
//! A key's shard depends only on the key's value and the shard count, and must be identical in
//! every build. [`Groups`](crate::Groups) routes requests, and each node rejects keys that belong
//! to another shard.

use serde::Serialize;

use super::StateMachine;
use crate::{
    config::shard_name,
    encoding::payload,
    error::{Error, ErrorCode, panic::catch_panic},
};

/// A state machine that is sharded by key across several clusters (groups).
///
/// See [`docs/groups.md`] for when sharding helps.
///
/// ```
/// # use serde::{Deserialize, Serialize};
/// # #[derive(Clone, Default, Serialize, Deserialize)]
/// # struct Bank;
/// # impl sixbells::StateMachine for Bank {
/// #     type Command = (u64, i64);
/// #     type Response = ();
/// #     type Query = Option<u64>;
/// #     type Answer = ();
/// #     fn apply(&mut self, _: (u64, i64)) {}
/// #     fn query(&self, _: Option<u64>) {}
/// # }
/// impl sixbells::Grouped for Bank {
///     type Key = u64;
///
///     fn key((account, _amount): &(u64, i64)) -> Option<u64> {
///         Some(*account)
///     }
///
///     fn asked(account: &Option<u64>) -> Option<u64> {
///         *account
///     }
/// }
/// ```
///
/// [`docs/groups.md`]: https://docs.rs/crate/sixbells/latest/source/docs/groups.md
#[doc(alias = "sharded")]
pub trait Grouped: StateMachine {
    /// The shard key, such as an account number or a name.
    ///
    /// **A key's serialized form must never change**, because its hash selects the shard. Even
    /// changes that are safe for stored data move keys to other shards, such as widening `u64` to
    /// `u128` or reordering a struct's fields. After an upgrade that changes the state machine's
    /// types or [`RELEASE`](StateMachine::RELEASE), a node refuses to start if a command since its
    /// last snapshot now belongs to another shard. For the other cases, pin
    /// [`group_of`](Self::group_of) in a test, with many shards, so that a changed hash is unlikely
    /// to go unnoticed. If you have moved the keys on purpose, take a snapshot with the previous
    /// version first.
    type Key: Serialize;

    /// Returns the shard key of a command, or `None` if any shard may apply it and the caller must
    /// choose one.
    fn key(command: &Self::Command) -> Option<Self::Key>;

    /// Returns the shard key that a query asks about, or `None` if every shard can serve it.
    #[doc(alias = "query_key")]
    fn asked(query: &Self::Query) -> Option<Self::Key>;

    /// Returns the zero-based index of the shard that owns `key`. Do not override this method.
    ///
    /// Doubling the number of shards splits each shard's keys between two new shards.
    ///
    /// # Errors
    /// Returns `Refused` if the key cannot be serialized or `groups` is 0.
    fn group_of(key: &Self::Key, groups: u32) -> Result<u32, Error> {
        let hash = payload::stable_hash(key)
            .map_err(|reason| Error::invalid(format!("the key cannot be serialized: {reason}")))?;
        let group = hash.checked_rem(groups.into()).and_then(|group| u32::try_from(group).ok());
        group.ok_or_else(|| Error::invalid("there are no groups"))
    }
}

/// Turns a panic in [`Grouped::key`] or [`Grouped::asked`] into a definite error. The error omits the
/// panic message, which may hold application data.
pub(crate) fn catch_key_panic<T>(find_key: impl FnOnce() -> T) -> Result<T, Error> {
    catch_panic(find_key).map_err(|_message| {
        Error::refused(
            ErrorCode::Panicked,
            "`Grouped::key` or `Grouped::asked` panicked, so the request was not executed. The \
             service's standard error has the panic message",
        )
    })
}

/// Computes the shard of an encoded command or query, given the shard count. Returns `None` if the
/// request has no key or cannot be decoded.
type ShardFn = fn(&[u8], u32) -> Option<Result<u32, Error>>;

/// The shard that a node serves.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shard {
    pub(crate) index: u32,
    pub(crate) count: u32,
    command_shard: ShardFn,
    query_shard: ShardFn,
}

impl Shard {
    pub(crate) fn new<S: Grouped>(index: u32, count: u32) -> Self {
        Self {
            index,
            count,
            command_shard: |bytes, count| {
                Some(S::group_of(&S::key(&payload::read(bytes).ok()?)?, count))
            },
            query_shard: |bytes, count| {
                Some(S::group_of(&S::asked(&payload::read(bytes).ok()?)?, count))
            },
        }
    }

    /// Rejects a backup from a cluster that does not hold all of this shard's keys. `cluster_name`
    /// is that cluster's name, which includes its shard index and count if it was sharded.
    ///
    /// Keys are assigned by hash modulo the shard count. One old shard therefore holds all of this
    /// shard's keys only if the new count is a multiple of the old one.
    pub(crate) fn check_backup(&self, cluster_name: &str) -> Result<(), String> {
        match shard_name::parse(cluster_name) {
            Some((_, count)) if !self.count.is_multiple_of(count) => Err(format!(
                "the backup is from {cluster_name:?}. That cluster has {count} groups, so its \
                 backups can only be restored into a multiple of {count} groups, not {}",
                self.count
            )),
            Some((index, count)) if self.index % count != index => Err(format!(
                "the backup is from {cluster_name:?}, which is the wrong group. This node is in \
                 group {} of {}, whose keys are in the backup of group {} of {count}",
                self.index,
                self.count,
                self.index % count
            )),
            _ => Ok(()),
        }
    }

    /// Returns why this build must not start, if it assigns `logged_command` to another shard. A
    /// command whose key cannot be computed proves nothing.
    pub(crate) fn moved_key_reason(&self, logged_command: &[u8]) -> Option<String> {
        let owner = catch_panic(|| (self.command_shard)(logged_command, self.count)).ok()??.ok()?;
        let Self { index, count, .. } = *self;
        (owner != index).then(|| {
            format!(
                "a command in the log of group {index} of {count} has a key that this application \
                 version assigns to group {owner}, so requests would go to a group that lacks their \
                 data. The data is untouched. Make `Grouped::key` return the same type and value as \
                 in the previous version. If the keys have moved on purpose, take a snapshot with \
                 the previous version first; see docs/groups.md"
            )
        })
    }

    pub(crate) fn check_command(&self, command: &[u8]) -> Result<(), Error> {
        self.check_owner("command", catch_key_panic(|| (self.command_shard)(command, self.count))?)
    }

    pub(crate) fn check_query(&self, query: &[u8]) -> Result<(), Error> {
        self.check_owner("query", catch_key_panic(|| (self.query_shard)(query, self.count))?)
    }

    /// Rejects a request whose key belongs to another shard. `owning_shard` is the result of a
    /// [`ShardFn`].
    fn check_owner(
        &self,
        request_kind: &str,
        owning_shard: Option<Result<u32, Error>>,
    ) -> Result<(), Error> {
        match owning_shard.transpose()? {
            None => Ok(()),
            Some(group) if group == self.index => Ok(()),
            Some(group) => Err(Error::refused(
                ErrorCode::Misconfigured,
                format!(
                    "the key of this {request_kind} belongs to group {group} of {}, but this is group \
                     {}; send it through `Groups`",
                    self.count, self.index
                ),
            )),
        }
    }
}
