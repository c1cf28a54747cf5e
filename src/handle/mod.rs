//! The methods that users call: write, read, read locally, watch, and follow changes.
//!
//! Owns [`Handle`]. It hands commands and queries to an [`Engine`], which encodes them. That is this node's own
//! consensus or, inside a [`Client`](crate::Client), connections to a cluster.
//!
//! In: commands and queries for the user's machine. Out: its responses and answers, or an [`Error`] that says whether
//! the command may have run.
//!
//! Invariant: only this folder decodes responses. A command is not encoded here: the engine chooses the encoding.
//!
//! Does not: retry, queue, or know which engine it has.

pub(crate) mod engine;
pub(crate) mod groups;
pub(crate) mod leadership;
mod many;
pub(crate) mod watch;

use std::{fmt, marker::PhantomData, sync::Arc, time::Duration};

use bytes::Bytes;

use self::{
    engine::{Aged, Engine, answer, decode, of_release},
    watch::{Changes, Watch},
};
use crate::{
    base::{config::Config, error::Error, payload::Payload, runtime::yield_now},
    command::proposal::Key,
    machine::StateMachine,
    serve::limits::fits,
};

/// Reads and writes through a node in the same process. Clones are cheap and share the node's session.
///
/// A follower forwards writes to the leader. While no leader is known, writes wait for one, at most for
/// `Config::request_timeout`.
///
/// [`EventualNode::handle`](crate::EventualNode::handle) returns this type too. There the methods promise less: see
/// [`EventualNode`](crate::EventualNode).
///
/// ```no_run
/// # use serde::{Deserialize, Serialize};
/// # #[derive(Clone, Default, Serialize, Deserialize)]
/// # struct Counter(u64);
/// # impl sixbells::StateMachine for Counter {
/// #     type Command = u64;
/// #     type Response = u64;
/// #     type Query = ();
/// #     type Answer = u64;
/// #     fn apply(&mut self, n: u64) -> u64 { self.0 += n; self.0 }
/// #     fn query(&self, (): ()) -> u64 { self.0 }
/// # }
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let builder = sixbells::Node::<Counter>::builder(1).data_dir("data/1");
/// # let node = builder.peers([(1, "127.0.0.1:7001")]).start().await?;
/// let counter = node.handle();
/// println!("after adding 3: {}", counter.write(3).await?);
/// println!("now: {}", counter.read(()).await?);
///
/// // Two calls with one key: the command runs once, and both calls return its response.
/// counter.write_once("payment-17", 5).await?;
/// counter.write_once("payment-17", 5).await?;
/// # Ok(())
/// # }
/// ```
pub struct Handle<S> {
    engine: Arc<dyn Engine>,
    machine: PhantomData<fn() -> S>,
}

impl<S> Clone for Handle<S> {
    fn clone(&self) -> Self {
        Self::new(self.engine.clone())
    }
}

impl<S> fmt::Debug for Handle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Handle").field(&self.engine).finish()
    }
}

impl<S> Handle<S> {
    pub(crate) fn new(engine: Arc<dyn Engine>) -> Self {
        Self { engine, machine: PhantomData }
    }
}

impl<S: StateMachine> Handle<S> {
    /// Runs a command. `Ok` means that it was applied exactly once and is durable on a majority.
    ///
    /// If the leader dies meanwhile, the next leader gets the command, within `Config::request_timeout`.
    ///
    /// You may drop this future, as a web framework does when a caller hangs up. Treat that like `Unknown`: the
    /// command may still run. To be able to ask again, use [`write_once`](Self::write_once).
    ///
    /// # Errors
    /// After a definite error ([`Error::is_definite`]), the command did not run. After any other error, it may have
    /// run, or may run later.
    pub fn write(
        &self,
        command: S::Command,
    ) -> impl Future<Output = Result<S::Response, Error>> + Send + use<S> {
        let engine = self.engine.clone();
        async move {
            decode(
                &engine
                    .write(None, &of_release::<S>(&command))
                    .await
                    .map_err(|e| engine.explained(e))?,
            )
        }
    }

    /// Runs commands in their order, and says what became of each. Up to 512 share one entry of the log, so this is much faster than
    /// one [`write`](Self::write) after the other. In eventual mode it is not faster.
    ///
    /// It is no transaction. Other callers' commands may come between. A command that is refused or too large is left out, and the rest
    /// goes on. After any other error, the remaining commands are not sent, and are `Unavailable`. Each result says whether its command
    /// may have run, as that of `write` does. It begins with 16 commands, and takes more at once while they are quick and their responses
    /// are short. Commands that go together share one deadline, and 32 MiB for their responses.
    pub fn write_many<I: IntoIterator<Item = S::Command>>(
        &self,
        commands: I,
    ) -> impl Future<Output = Vec<Result<S::Response, Error>>> + Send + use<S, I> {
        let (engine, commands): (_, Vec<_>) = (self.engine.clone(), commands.into_iter().collect());
        async move {
            let commands: Vec<_> = commands.iter().map(of_release::<S>).collect();
            let commands: Vec<_> = commands.iter().map(|command| command as &dyn Payload).collect();
            let responses = many::write(&*engine, &commands).await;
            responses.into_iter().map(|response| decode(&response?)).collect()
        }
    }

    /// See [`Client::write_as`](crate::Client::write_as).
    pub(crate) async fn write_as<M: StateMachine>(
        &self,
        key: Option<Bytes>,
        command: M::Command,
    ) -> Result<S::Response, Error> {
        let key = key.map(|bytes| Key { bytes, is_checked: false });
        decode(&self.engine.write(key, &of_release::<M>(&command)).await?)
    }

    /// Runs a command under a `key` that your application chooses, such as a payment's number or a message's id.
    ///
    /// If the same key is written again, by any process, the command does not run again. Every call gets the first
    /// response, **also a call with another command**: see [`write_once_checked`](Self::write_once_checked). All callers share
    /// the keys, so put the customer's name into a key that a customer chooses. The cluster remembers the last `Config::keys_max` keys.
    ///
    /// # Errors
    /// As [`write`](Self::write), but after any error it is safe to write the same key again, as long as the cluster
    /// remembers it. [`Error::TooLarge`] if the key is longer than [`Config::KEY_BYTES_MAX`].
    pub fn write_once<K: AsRef<[u8]>>(
        &self,
        key: K,
        command: S::Command,
    ) -> impl Future<Output = Result<S::Response, Error>> + Send + use<S, K> {
        self.write_under(key.as_ref(), false, command)
    }

    /// As [`write_once`](Self::write_once), but refuses a key that was used for another command.
    ///
    /// A retry must be the same command. One with a new date, or with a `HashSet` in another order, is refused although the first one
    /// ran. The order of fields and of maps does not count, nor does a new field that is `None`. Any other new field does.
    ///
    /// A key without a hash gets the first response: one that an older build of sixbells has saved, or a restore into another encoding.
    /// A leader of an older build refuses the call. In eventual mode, two nodes may both accept a key. The later command is then
    /// not executed in the end, and its answer is [revoked](crate::Settled::Revoked).
    ///
    /// # Errors
    /// As [`write_once`](Self::write_once), and [`Refusal::KeyReused`](crate::Refusal::KeyReused).
    pub fn write_once_checked<K: AsRef<[u8]>>(
        &self,
        key: K,
        command: S::Command,
    ) -> impl Future<Output = Result<S::Response, Error>> + Send + use<S, K> {
        self.write_under(key.as_ref(), true, command)
    }

    fn write_under(
        &self,
        key: &[u8],
        is_checked: bool,
        command: S::Command,
    ) -> impl Future<Output = Result<S::Response, Error>> + Send + use<S> {
        let engine = self.engine.clone();
        let key = fits("key", key.len(), Config::KEY_BYTES_MAX)
            .map(|()| Key { bytes: Bytes::copy_from_slice(key), is_checked });
        async move {
            decode(
                &engine
                    .write(Some(key?), &of_release::<S>(&command))
                    .await
                    .map_err(|e| engine.explained(e))?,
            )
        }
    }

    /// Answers a query, linearizably. The answer includes every write that any node acknowledged before this call.
    ///
    /// This is Raft's ReadIndex (Ongaro's dissertation, section 6.4). It trusts no clock.
    ///
    /// # Errors
    /// After any error, it is safe to read again.
    pub fn read(
        &self,
        query: S::Query,
    ) -> impl Future<Output = Result<S::Answer, Error>> + Send + use<S> {
        let engine = self.engine.clone();
        async move { answer(&engine.read(&query).await.map_err(|e| engine.explained(e))?) }
    }

    /// Answers a query from a state that is no older than `age`: the answer includes every write that any node acknowledged
    /// longer ago than that.
    ///
    /// The node proves once in each `Config::election_timeout.end` that its state is current. With a longer `age`, this costs as much
    /// as [`read_local`](Self::read_local), and works without a leader until the last proof is that old. A [`Client`](crate::Client)
    /// asks the nearest node.
    ///
    /// # Errors
    /// As [`read`](Self::read). `Refused` in eventual mode, where no node knows how old its state is.
    pub fn read_within(
        &self,
        age: Duration,
        query: S::Query,
    ) -> impl Future<Output = Result<S::Answer, Error>> + Send + use<S> {
        let engine = self.engine.clone();
        async move {
            // This read and the next two may never wait, and a loop of them would keep other tasks from running.
            yield_now().await;
            answer(&engine.read_within(age, &query).await.map_err(|e| engine.explained(e))?)
        }
    }

    /// Answers a query from this node's state, which **may be old, by an unbounded time**. It may also be older than
    /// what the same caller saw on another node.
    ///
    /// # Errors
    /// After any error, it is safe to read again.
    pub fn read_local(
        &self,
        query: S::Query,
    ) -> impl Future<Output = Result<S::Answer, Error>> + Send + use<S> {
        let engine = self.engine.clone();
        async move {
            yield_now().await;
            answer(&engine.read_local(&query).await?)
        }
    }

    /// Answers a query at once, as [`read_local`](Self::read_local) does, and says how old the answer is at most. Use it for what is
    /// better old than missing, such as feature flags and prices.
    ///
    /// The age stays below about `Config::election_timeout.end` while the node has a leader, and grows while it is cut off. A
    /// [`Client`](crate::Client) asks the first address that it reaches.
    ///
    /// # Errors
    /// After any error, it is safe to read again.
    pub fn read_with_age(
        &self,
        query: S::Query,
    ) -> impl Future<Output = Result<Aged<S::Answer>, Error>> + Send + use<S> {
        let engine = self.engine.clone();
        async move {
            yield_now().await;
            let Aged { answer: bytes, age } = engine.read_with_age(&query).await?;
            Ok(Aged { answer: answer(&bytes)?, age })
        }
    }

    /// The answers to a query, as they change: first the current one, then each new one.
    ///
    /// ```no_run
    /// # use serde::{Deserialize, Serialize};
    /// # #[derive(Clone, Default, Serialize, Deserialize)]
    /// # struct Counter(u64);
    /// # impl sixbells::StateMachine for Counter {
    /// #     type Command = u64;
    /// #     type Response = u64;
    /// #     type Query = ();
    /// #     type Answer = u64;
    /// #     fn apply(&mut self, n: u64) -> u64 { self.0 += n; self.0 }
    /// #     fn query(&self, (): ()) -> u64 { self.0 }
    /// # }
    /// # async fn show(counter: sixbells::Handle<Counter>) -> anyhow::Result<()> {
    /// let mut sums = counter.watch(());
    /// loop {
    ///     println!("now: {}", sums.next().await?);
    /// }
    /// # }
    /// ```
    ///
    /// Waiting costs nothing. After a change, each query that is watched is evaluated once, however many watch it, and at most a
    /// tenth of the node's time goes into that: with thousands of different queries, news come later. Only in strong mode.
    pub fn watch(&self, query: S::Query) -> Watch<S> {
        Watch::new(self.engine.clone(), query)
    }

    /// All commands that are applied after a position, with their responses. The position is that of the last [`Change`] that you
    /// have dealt with, or of an answer ([`Watch::position`]). 0 is the beginning.
    ///
    /// A node keeps the last 16 MiB in memory. It asks the other members for what it lacks, such as after a
    /// restart. What the machine does in [`tick`](StateMachine::tick) is no command, so watch a query for that. Only in strong mode.
    ///
    /// [`Change`]: crate::Change
    pub fn changes(&self, from: u64) -> Changes<S> {
        Changes::new(self.engine.clone(), from)
    }
}
