//! The state machine that users implement.
//!
//! Owns [`StateMachine`], and [`At`], which tells a command when and for whom it runs. `erased` hides the user's types from the engine, and
//! `table/` has maps that live on disk.
//!
//! Invariant: `apply` runs alone. Queries may run at the same time as each other.

pub(crate) mod erased;
pub(crate) mod group;
pub(crate) mod table;

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Mutex, PoisonError},
};

use serde::{Serialize, de::DeserializeOwned};

use crate::base::{
    payload::{self, Encoding},
    time::Time,
};

/// Where a command stands, for [`StateMachine::apply_at`].
///
/// In unit tests, `At::default()` has the newest release, [`At::with_release`] an older one, and [`At::with_time`] a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct At {
    release: u32,
    index: Option<u64>,
    client: Option<&'static str>,
    time: Time,
    order: u64,
}

/// The name of a client, kept for ever, so that an [`At`] stays a plain value. There are as many as certificates.
fn kept(name: &str) -> &'static str {
    static NAMES: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    match names.get(name) {
        Some(known) => known,
        None => {
            let new: &'static str = Box::leak(name.into());
            names.insert(new);
            new
        }
    }
}

impl At {
    /// `order` is the number of the command's place.
    pub(crate) fn new(
        release: u32,
        index: Option<u64>,
        client: Option<&str>,
        time: Time,
        order: u64,
    ) -> Self {
        Self { release, index, client: client.map(kept), time, order }
    }

    /// A number that is higher for a later command, and the same on every member.
    ///
    /// In strong mode, use it for fencing tokens and ids: unlike a counter in your state, it goes on rising after a restore or a recovery.
    /// It begins anew with a cluster on empty disks, and with a backup of the other mode. In eventual mode it is neither unique nor
    /// always in the order in which commands are applied.
    pub fn order(&self) -> u64 {
        self.order
    }

    /// A place at this time, for unit tests.
    pub fn with_time(time: Time) -> Self {
        Self { time, ..Self::default() }
    }

    /// When this is, as the members have agreed. It is the same on every member, and when the log is replayed.
    ///
    /// In strong mode it never goes back, and the dates of most members have reached it. So one wrong clock does no harm. It stands at
    /// 1970 until every member runs a release of sixbells that knows time. In eventual mode it is when the command was accepted.
    /// There it goes back once a wrong date has been corrected.
    pub fn time(&self) -> Time {
        self.time
    }

    /// A place at which this client sent the command, for unit tests.
    pub fn with_client(name: &str) -> Self {
        Self { client: Some(kept(name)), ..Self::default() }
    }

    /// The client that sent the command: the first name in its certificate. `None` for a command from within a node, and for a
    /// client without a certificate of your own, see `docs/security.md`. It is the same on every member.
    pub fn client(&self) -> Option<&str> {
        self.client
    }

    /// A place at which the members have agreed on this release, for unit tests.
    pub fn with_release(release: u32) -> Self {
        Self { release, ..Self::default() }
    }

    /// The release on which all members have agreed. It is the same on every member, and after every restart.
    pub fn release(&self) -> u32 {
        self.release
    }

    /// The log entry with the command. Commands that were proposed together share one. `None` in eventual mode, where the
    /// place of a command may still change.
    pub fn index(&self) -> Option<u64> {
        self.index
    }
}

impl Default for At {
    fn default() -> Self {
        Self { release: u32::MAX, index: None, client: None, time: Time::default(), order: 0 }
    }
}

/// The state that your service replicates, and the commands that change it.
///
/// One implementation has three uses: strong mode, eventual mode, and the checker, which replays it as the
/// specification.
///
/// ```
/// # use serde::{Deserialize, Serialize};
/// # use sixbells::StateMachine;
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Counter(u64);
///
/// impl StateMachine for Counter {
///     type Command = u64;
///     type Response = u64;
///     type Query = ();
///     type Answer = u64;
///
///     fn apply(&mut self, n: u64) -> u64 {
///         self.0 += n;
///         self.0
///     }
///
///     fn query(&self, (): ()) -> u64 {
///         self.0
///     }
/// }
///
/// assert_eq!(Counter(4).apply(3), 7);
/// ```
///
/// # What you promise
/// - **`apply` is deterministic.** The same commands in the same order give the same state and the same responses, on
///   every node and in every later release. So use no clock, no random numbers, no IO and no iteration over a
///   `HashMap`. [`At::time`] is a time that all nodes agree on. Put random values into the command.
/// - **Equal states are serialized alike.** The nodes compare hashes of their states, and one that differs from the
///   others stops (see [`Config::state_hash_entries`](crate::Config::state_hash_entries)). So use a `BTreeMap` in the
///   state, not a `HashMap`.
/// - **`Default`** is the state before the first command. It is the same on every node.
/// - **`Clone` is fast.** Commands wait while the state is cloned for a snapshot. Keep it under about a millisecond.
///   Put large parts in a persistent map (such as `imbl`) or an `Arc`. Put large values in such a map in an `Arc`
///   too, because the first write after a clone copies all values of a leaf.
/// - **Later releases can read old data**, because the log and the snapshots hold it. With
///   [`Encoding::MessagePack`], types may grow as they may with JSON: give a new field `#[serde(default)]`.
///   `docs/upgrades.md` has the rules.
///
/// # What you get
/// `apply` never runs at the same time as another `apply`, a `query` or a `clone`.
///
/// A restarted node loads a snapshot and applies the commands after it again. Side effects in `apply` would happen
/// again too.
///
/// A panic in `apply` stops the node, and the command does not count as applied. But the command is in the log, so
/// **every** node reaches it, panics and stops, also after a restart. Only a release whose `apply` accepts the
/// command ends this. So refuse with a response. Panic only if going on would be worse than an outage.
pub trait StateMachine:
    Clone + Default + Serialize + DeserializeOwned + Send + Sync + 'static
{
    /// A request that changes the state.
    type Command: Clone + fmt::Debug + Serialize + DeserializeOwned + Send + Sync + 'static;
    /// What `apply` returns. A refusal ("insufficient funds") is a response like any other.
    type Response: Clone
        + fmt::Debug
        + PartialEq
        + Serialize
        + DeserializeOwned
        + Send
        + Sync
        + 'static;
    /// A question about the state.
    type Query: Clone + fmt::Debug + Serialize + DeserializeOwned + Send + Sync + 'static;
    /// What `query` returns.
    type Answer: Clone
        + fmt::Debug
        + PartialEq
        + Serialize
        + DeserializeOwned
        + Send
        + Sync
        + 'static;

    /// The encoding in which a new cluster keeps these types. A cluster that exists keeps the one that it has.
    const ENCODING: Encoding = Encoding::MessagePack;

    /// The release of your program. Raise it when `apply` changes. See `docs/upgrades.md`.
    const RELEASE: u32 = 0;

    /// Fields whose stored values may be lost, such as `"Account.amount"` or `"Command::Pay.note"`.
    ///
    /// A node does not start if a change of your types would lose values without an error: if a field seems to be renamed, or a list
    /// has become a set. Its error names the field. List it here if that is what you want.
    const MAY_LOSE: &'static [&'static str] = &[];

    /// Applies a command to the state.
    fn apply(&mut self, command: Self::Command) -> Self::Response;

    /// Applies a command to the state, with its place. By default it calls [`apply`](Self::apply).
    ///
    /// If a release changes what a command does, do the old thing while `at.release()` is lower. So all members change at
    /// one place of the log, although they are upgraded one after the other. Then write `apply` as
    /// `self.apply_at(command, &At::default())`.
    fn apply_at(&mut self, command: Self::Command, at: &At) -> Self::Response {
        let _ = at;
        self.apply(command)
    }

    /// When the machine next has something to do. Keep it quick: it is asked after each log entry.
    ///
    /// At that time, [`tick`](Self::tick) is called. Only strong mode has timers.
    fn due(&self) -> Option<Time> {
        None
    }

    /// Does what is due: ends a lease, begins a retry, forgets an old entry.
    ///
    /// It is called once [`At::time`] has reached [`due`](Self::due), on all members at the same place of the log. That is some
    /// milliseconds late, or as soon as there is a leader again. No command comes before it: none finds anything overdue.
    ///
    /// Do all that is due by `at.time()`, so that `due` is later afterwards. If it is not, `tick` is called again, soon.
    fn tick(&mut self, at: &At) {
        let _ = at;
    }

    /// Under which name the state is kept on disk and in backups. By default it is the name of the type, without its modules.
    ///
    /// Data of another name is refused, for it is another service's. If you rename the type, return its old name here.
    fn data_name() -> &'static str {
        let name = payload::short(std::any::type_name::<Self>());
        name.split('<').next().unwrap_or(name)
    }

    /// The first release that knows a command. Until every member runs it, the command is refused.
    fn since(command: &Self::Command) -> u32 {
        let _ = command;
        0
    }

    /// Whether two commands may change places. Only eventual mode asks.
    ///
    /// If you return `true`, you promise that from every state both orders lead to the same state, and that each of the two
    /// commands is answered the same in both. Then a command that arrives late is applied alone. Without that, those behind it are
    /// applied again, too. The simulator finds promises that are not kept: see `docs/testing.md`.
    fn commutes(one: &Self::Command, other: &Self::Command) -> bool {
        let _ = (one, other);
        false
    }

    /// Answers a query. Commands wait meanwhile, and the thread is blocked. Keep it under about a millisecond.
    fn query(&self, query: Self::Query) -> Self::Answer;
}
