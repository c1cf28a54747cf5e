//! Client-side routing for sharded state machines.
//!
//! [`Groups`] holds exactly one handle per shard, in index order, and forwards each request to the
//! shard that owns its key. It does not know where shards run, and nothing is atomic across shards.
//!
//! The public API calls a [shard](crate::machine::shard) a group.

use std::{fmt, sync::Arc, time::Duration};

use futures_util::future::{join_all, try_join_all};

use super::{Handle, backend::Aged, watch::Watch};
use crate::{
    config::shard_name::suffix,
    error::{Error, StartError},
    machine::shard::{Grouped, catch_key_panic},
};

/// Routes requests to the shards (groups) of a sharded state machine.
///
/// Each shard is an independent Raft cluster. A request goes to the shard that owns its key, and
/// has the guarantees of the corresponding [`Handle`] method within that shard. Clones are cheap.
/// See [`docs/groups.md`] for the setup.
///
/// A shard's cluster name includes the shard count, as in `bank-3-of-8`, so a client with the wrong
/// count cannot connect. One certificate may list the names of all the nodes on a machine, and a
/// shared secret needs no extra setup. Each node logs inside a span such as
/// `shard{name=bank-3-of-8}`, provided that your subscriber is installed before the node starts.
///
/// To move a shard's node to another machine, start one with a new ID there, run `sixbells members
/// replace` with `--if-members` against that shard, and shut down the old node.
///
/// ```no_run
/// # use sixbells::{Client, ClientConfig, Grouped, Groups};
/// # async fn connect<Bank: Grouped>(addrs: [Vec<String>; 8]) -> anyhow::Result<()> {
/// let mut clients = Vec::new();
/// for (index, addrs) in (0..).zip(addrs) {
///     let config = ClientConfig::default().group(index, 8);
///     clients.push(Client::<Bank>::connect(addrs, config).await?);
/// }
/// let bank = Groups::of(clients)?;
/// # Ok(())
/// # }
/// ```
///
/// [`docs/groups.md`]: https://docs.rs/crate/sixbells/latest/source/docs/groups.md
#[doc(alias = "shards", alias = "sharding", alias = "multi-raft")]
pub struct Groups<S> {
    shards: Arc<[Handle<S>]>,
    shard_count: u32,
}

impl<S> Clone for Groups<S> {
    fn clone(&self) -> Self {
        Self { shards: self.shards.clone(), shard_count: self.shard_count }
    }
}

impl<S> fmt::Debug for Groups<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.shards.iter()).finish()
    }
}

impl<S: Grouped> Groups<S> {
    /// Creates a router from one [`Client`](crate::Client) or [`Handle`] per shard, in index order.
    ///
    /// # Errors
    /// Returns [`StartError::Config`] if a shard is missing, duplicated or out of order.
    #[doc(alias = "new")]
    pub fn of(groups: impl IntoIterator<Item = impl Into<Handle<S>>>) -> Result<Self, StartError> {
        let shards: Arc<[Handle<S>]> = groups.into_iter().map(Into::into).collect();
        let count = u32::try_from(shards.len()).ok().filter(|count| *count > 0);
        let count = count
            .ok_or_else(|| StartError::Config("groups: at least one handle is required".into()))?;

        // Each cluster name must be the same service name followed by the shard's suffix.
        let mut service_name = None;
        for (index, handle) in (0..).zip(shards.iter()) {
            let name = handle.backend.cluster_name();
            let suffix = suffix(index, count);
            let prefix = name.strip_suffix(&suffix);
            if prefix.is_none() || prefix != *service_name.get_or_insert(prefix) {
                return Err(StartError::Config(format!(
                    "groups: expected group {index} of {count}, but found the cluster {name:?}. \
                     The {count} handles must be the groups of one service, in index order"
                )));
            }
        }
        Ok(Self { shards, shard_count: count })
    }

    /// Returns the handles of all shards in index order. Use them for change feeds and for commands
    /// without a shard key.
    pub fn all(&self) -> &[Handle<S>] {
        &self.shards
    }

    /// Returns the handle of the shard that owns `key`.
    ///
    /// # Errors
    /// Returns `Refused` if the key cannot be serialized.
    pub fn group(&self, key: &S::Key) -> Result<&Handle<S>, Error> {
        self.shard_index(key).map(|index| &self.shards[index])
    }

    fn shard_index(&self, key: &S::Key) -> Result<usize, Error> {
        Ok((S::group_of(key, self.shard_count)? % self.shard_count) as usize)
    }

    fn command_shard_index(&self, command: &S::Command) -> Result<usize, Error> {
        let key = catch_key_panic(|| S::key(command))?.ok_or_else(|| {
            Error::invalid(
                "this command has no key, so it cannot be routed to a shard. Send the command to \
                 one of the shards that `Groups::all` returns",
            )
        })?;
        self.shard_index(&key)
    }

    fn route_command(&self, command: &S::Command) -> Result<&Handle<S>, Error> {
        self.command_shard_index(command).map(|index| &self.shards[index])
    }

    /// Returns the shard that owns the query's shard key, which `Grouped::asked` extracts.
    fn route_query(&self, query: &S::Query) -> Result<&Handle<S>, Error> {
        let key = catch_key_panic(|| S::asked(query))?.ok_or_else(|| {
            Error::invalid(
                "this query has no key, so it cannot be routed to a shard. Use `read_all`, or \
                 send the query to one of the shards that `Groups::all` returns",
            )
        })?;
        self.group(&key)
    }

    /// Submits a command to its shard.
    ///
    /// # Errors
    /// Fails like [`Handle::write`], or with `Refused` if the command has no shard key.
    pub async fn write(&self, command: S::Command) -> Result<S::Response, Error> {
        self.route_command(&command)?.write(command).await
    }

    /// Submits a command to its shard with an idempotency key. Each shard tracks idempotency keys
    /// separately.
    ///
    /// # Errors
    /// Fails like [`Handle::write_once_checked`], or with `Refused` if the command has no shard
    /// key.
    pub async fn write_once_checked(
        &self,
        key: impl AsRef<[u8]>,
        command: S::Command,
    ) -> Result<S::Response, Error> {
        self.route_command(&command)?.write_once_checked(key, command).await
    }

    /// Submits commands to their shards and returns the results in input order. Shards run
    /// concurrently, and each applies its own commands in order. See [`Handle::write_many`].
    pub async fn write_many(
        &self,
        commands: impl IntoIterator<Item = S::Command>,
    ) -> Vec<Result<S::Response, Error>> {
        // Split the commands by shard, and remember each command's shard in `indexes`.
        let mut batches: Vec<Vec<S::Command>> = self.shards.iter().map(|_| Vec::new()).collect();
        let indexes: Vec<_> = commands
            .into_iter()
            .map(|command| {
                self.command_shard_index(&command).inspect(|index| batches[*index].push(command))
            })
            .collect();

        let results =
            join_all(self.shards.iter().zip(batches).map(|(shard, batch)| shard.write_many(batch)))
                .await;

        // Restore the input order by taking the next result from each command's shard.
        let mut results: Vec<_> = results.into_iter().map(Vec::into_iter).collect();
        indexes
            .into_iter()
            .map(|index| results[index?].next().expect("invariant: each command has a result"))
            .collect()
    }

    /// Performs a linearizable read on the query's shard.
    ///
    /// # Errors
    /// Fails like [`Handle::read`], or with `Refused` if the query has no shard key.
    pub async fn read(&self, query: S::Query) -> Result<S::Answer, Error> {
        self.route_query(&query)?.read(query).await
    }

    /// Runs a query that has no shard key on every shard, and returns the results in index order.
    ///
    /// Each result is linearizable, but **together they are not a consistent snapshot**.
    ///
    /// # Errors
    /// Returns the first error from any shard, or `Refused` if the query has a shard key.
    pub async fn read_all(&self, query: S::Query) -> Result<Vec<S::Answer>, Error>
    where
        S::Query: Clone,
    {
        if catch_key_panic(|| S::asked(&query))?.is_some() {
            return Err(Error::invalid(
                "this query has a key, so it belongs to a single group; use `read`",
            ));
        }
        try_join_all(self.shards.iter().map(|shard| shard.read(query.clone()))).await
    }

    /// Performs a bounded-staleness read on the query's shard.
    ///
    /// # Errors
    /// Fails like [`Handle::read_within`], or with `Refused` if the query has no shard key.
    pub async fn read_within(&self, age: Duration, query: S::Query) -> Result<S::Answer, Error> {
        self.route_query(&query)?.read_within(age, query).await
    }

    /// Performs a possibly stale read on the query's shard.
    ///
    /// # Errors
    /// Fails like [`Handle::read_local`], or with `Refused` if the query has no shard key.
    pub async fn read_local(&self, query: S::Query) -> Result<S::Answer, Error> {
        self.route_query(&query)?.read_local(query).await
    }

    /// Performs a local read on the query's shard, and reports a bound on its staleness.
    ///
    /// # Errors
    /// Fails like [`Handle::read_with_age`], or with `Refused` if the query has no shard key.
    pub async fn read_with_age(&self, query: S::Query) -> Result<Aged<S::Answer>, Error> {
        self.route_query(&query)?.read_with_age(query).await
    }

    /// Watches a query on its shard. See [`Handle::watch`].
    ///
    /// # Errors
    /// Returns `Refused` if the query has no shard key.
    pub fn watch(&self, query: S::Query) -> Result<Watch<S>, Error> {
        Ok(self.route_query(&query)?.watch(query))
    }
}
