//! A node's limits and timeouts.
//!
//! A node starts only if [`Config::check`] accepts its configuration, which then stays fixed. Nodes
//! may have different settings. Because `sessions_max` and `keys_max` affect the replicated state,
//! the proposing node writes its values to the log, and all members apply those.
//!
//! Some settings apply only to [eventual mode](crate::eventual).

pub(crate) mod address;
pub(crate) mod mode;
pub(crate) mod replicas;
pub(crate) mod shard_name;

use std::{ops::Range, path::PathBuf, time::Duration};

use crate::error::StartError;

pub(crate) const DEFAULT_CLUSTER_NAME: &str = "sixbells";

/// Limits and timeouts for a node.
///
/// The defaults suit three to seven nodes in one region, with disks that fsync within a few
/// milliseconds. See [`docs/configuration.md`] for an overview.
///
/// Eventual mode has no leader, so there the settings for a leader's replication apply to every
/// node.
///
/// [`docs/configuration.md`]: https://docs.rs/crate/sixbells/latest/source/docs/configuration.md
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The number of worker threads, not counting the log's writer threads. Default: 1.
    ///
    /// The node has its own runtime, so blocking code in your application cannot delay heartbeats.
    /// If `apply` or `query` blocks every worker, a spare thread takes over. One worker is enough
    /// for most write loads and causes fewer wakeups than two. Add workers if queries are expensive
    /// and the machine has spare cores.
    pub threads: usize,

    /// The interval between the leader's heartbeats. Default: 80 ms.
    ///
    /// Must be at most a third of `election_timeout.start`, so that one lost heartbeat does not
    /// trigger an election. A shorter interval allows faster failover, at the cost of more
    /// messages.
    ///
    /// In eventual mode, this is the interval at which idle members exchange their progress.
    pub heartbeat: Duration,

    /// The range from which a follower draws its random election timeout. Strong mode only.
    /// Default: 250 to 400 ms.
    ///
    /// The timeout starts when the leader's lease expires, `election_timeout.end` after the last
    /// heartbeat. The random wait is skipped if the leader's process is known to have exited. See
    /// [`docs/performance.md`] for measured failover times.
    ///
    /// A short timeout lets a slow disk or a busy machine cause unnecessary elections. A long one
    /// delays failover. Keep both bounds well above one round trip plus one fsync. If a round trip
    /// to a majority takes longer than `start`, no leader can be elected, and `Status::warnings`
    /// reports the problem.
    ///
    /// [`docs/performance.md`]: https://docs.rs/crate/sixbells/latest/source/docs/performance.md
    pub election_timeout: Range<Duration>,

    /// The time limit for a request. Default: 5 s.
    ///
    /// A request that times out fails with a definite error if its command was never proposed, and
    /// with [`Error::Unknown`](crate::Error::Unknown) otherwise.
    ///
    /// Must be greater than `election_timeout.end`. Keep it well above twice that value, so that
    /// requests can wait out a failover.
    pub request_timeout: Duration,

    /// How long the leader waits for a follower to acknowledge a batch of entries or a snapshot
    /// chunk before resending it. Default: 2 s.
    ///
    /// This includes the time the follower needs to fsync the batch and any batches ahead of it.
    ///
    /// After a timeout, batches shrink to fit the link's bandwidth, in both consistency modes. An
    /// entry that is too large to arrive in time gets a longer timeout, up to
    /// [`snapshot_timeout`](Self::snapshot_timeout). A link must carry more than 4 KiB within this
    /// timeout.
    pub append_timeout: Duration,

    /// How long a snapshot transfer may stall, and how long `Node::add` waits for a new member to
    /// catch up. Default: 10 minutes.
    ///
    /// A transfer that is making progress has no time limit. An interrupted transfer resumes where
    /// it stopped.
    pub snapshot_timeout: Duration,

    /// The maximum number of in-flight writes on this node, and separately of reads. Further
    /// requests fail with `Overloaded`. Default: 4,096.
    #[doc(alias = "backpressure")]
    pub in_flight_max: usize,

    /// The maximum total size of in-flight commands on this node, and separately of queries.
    /// Further requests fail with `Overloaded`. Default: 64 MiB.
    ///
    /// Must be at least `command_bytes_max`.
    pub in_flight_bytes_max: usize,

    /// The maximum size of an encoded command or query. Larger requests fail with `TooLarge`.
    /// Default: 1 MiB. Maximum: 16 MiB.
    pub command_bytes_max: usize,

    /// The maximum number of client connections. Further clients are rejected. Default: 10,000.
    ///
    /// Each client uses one connection. Connections from members are counted separately. The
    /// process's limit on open files can lower the effective maximum.
    pub connections_max: usize,

    /// The maximum number of sessions that the cluster keeps for deduplicating retries. When it is
    /// exceeded, the least recently used session expires. Default: 65,536.
    ///
    /// Each client and each node uses one session. The cluster may slightly exceed the limit while
    /// many old sessions are active.
    ///
    /// If the limit is too low, a client that pauses may find its session expired, and cannot learn
    /// the outcome of its last command. Each session, with its unacknowledged responses, takes
    /// space in memory and in snapshots; see [`docs/performance.md`].
    ///
    /// In eventual mode, an acknowledged command reopens its session if another node has evicted
    /// it. **A command that two nodes have accepted is applied twice** if this many other sessions
    /// are used between the two attempts.
    ///
    /// [`docs/performance.md`]: https://docs.rs/crate/sixbells/latest/source/docs/performance.md
    pub sessions_max: u64,

    /// The number of idempotency keys to retain. When it is exceeded, the oldest key is evicted,
    /// unless it is younger than [`keys_time`](Self::keys_time). Default: 100,000.
    ///
    /// A retry is deduplicated only while its key is retained. Each entry stores the key and the
    /// response, plus about 400 bytes of overhead.
    pub keys_max: u64,

    /// The minimum retention time of an idempotency key, regardless of
    /// [`keys_max`](Self::keys_max). Strong mode only. Default: 60 s.
    pub keys_time: Duration,

    /// The memory limit for idempotency keys. Strong mode only. Default: 256 MiB, which is sized
    /// for 20,000 keyed writes per second.
    ///
    /// When it is exceeded, the oldest keys are evicted. If all keys are younger than
    /// [`keys_time`](Self::keys_time), writes with a new key fail with `Overloaded` instead. Each
    /// key counts as 128 bytes, plus the key itself and its response. The writes in flight can
    /// exceed the limit.
    ///
    /// A key that was first used while timers were paused looks older than it is, so the leader
    /// keeps more keys for one `keys_time`:
    ///
    /// - After it restarts or installs a snapshot, which may hide a pause, the limit is twice as
    ///   high. If you deploy more often than `keys_time`, size the memory for that.
    /// - After it sees a pause, it evicts no key. It refuses new ones beyond twice the limit, or
    ///   three times if the pause began within `keys_time` of a restart.
    ///
    /// If the leader knows of a pause only through a snapshot, and the keys reach twice the limit,
    /// a key from the pause can be evicted early, by up to the length of the pause. A retry with
    /// that key then runs again.
    pub keys_bytes_max: u64,

    /// The number of applied log entries that triggers a snapshot, unless
    /// [`snapshot_bytes`](Self::snapshot_bytes) is reached first. Default: 50,000.
    ///
    /// An entry usually holds one command. Under load, up to 64 KiB of commands are batched into
    /// one entry. A state that is larger than `snapshot_bytes` waits for about three times as many
    /// entries, while they take less than half its size.
    ///
    /// To limit the replay at startup, a node in strong mode also takes a snapshot after it has
    /// spent 10 s in `apply` and `tick`, plus a second for each 10 MiB of its last snapshot.
    ///
    /// In eventual mode, this setting counts final operations. A node that has fewer new ones also
    /// takes a snapshot after logging its clock this many times, which it does twice a second.
    pub snapshot_entries: u64,

    /// The total size of applied commands that triggers a snapshot. Default: 64 MiB.
    ///
    /// If the previous snapshot was larger, its size is used as the threshold instead. A lower
    /// value gives faster restarts but more disk writes.
    ///
    /// In eventual mode, this setting counts final operations, which stay in memory until a
    /// snapshot covers them.
    pub snapshot_bytes: u64,

    /// The number of log entries to retain after a snapshot has covered them. Strong mode only.
    /// Default: 1,100,000, which is three hours at 100 entries per second.
    ///
    /// These entries let you undo a mistake with [`offline::rewind`](crate::offline::rewind), and
    /// let a follower catch up after an outage without a snapshot transfer. Four
    /// times as many are retained for a follower that is lagging but responsive. While a follower
    /// is receiving a snapshot, all later entries are retained, provided the disk has space for two
    /// snapshots plus 1 GiB. Retained entries are also read at startup.
    ///
    /// A follower may have [`snapshot_entries`](Self::snapshot_entries) unapplied entries, or if that
    /// is more, this many up to 10,000. Beyond that, the leader pauses replication to the follower,
    /// unless the majority depends on it.
    pub log_keep_entries: u64,

    /// The maximum total size of the entries retained for
    /// [`log_keep_entries`](Self::log_keep_entries). Default: 256 MiB.
    ///
    /// The larger of this setting and [`snapshot_bytes`](Self::snapshot_bytes) also limits the size
    /// of a follower's unapplied entries.
    ///
    /// In eventual mode, this limits the size of the [tentative
    /// operations](Self::tentative_operations_max).
    pub log_keep_bytes: u64,

    /// The memory for the latest commands and their responses, which the [change
    /// feed](crate::Handle::changes) serves. Strong mode only. Default: 64 MiB.
    ///
    /// A consumer that falls further behind loses changes. The default covers a burst of
    /// [`in_flight_bytes_max`](Self::in_flight_bytes_max). If nothing follows the feed, 0 saves
    /// this memory.
    pub feed_keep_bytes: usize,

    /// The maximum number of entries in one replication batch. Strong mode only. Default: 4,096.
    pub append_entries_max: u64,

    /// The maximum size of one replication batch. A single entry may exceed it. Default: 1 MiB.
    ///
    /// The leader starts with this many bytes in flight to each follower. While the follower
    /// acknowledges them quickly, the leader allows up to 16 times as many, but at most 16 MiB.
    /// Eventual mode keeps one batch in flight.
    pub append_bytes_max: u64,

    /// The maximum chunk size for snapshot transfers. Default and maximum: 16 MiB.
    ///
    /// Chunks start small. They exceed 1 MiB only on a fast link with a long round trip.
    pub snapshot_chunk_bytes: usize,

    /// The interval, in log entries, at which members compare state hashes. Set it to 0 to disable
    /// the check. Default: 10,000.
    ///
    /// The check detects a nondeterministic `apply`: a member that disagrees with the majority
    /// stops, and stays stopped after a restart. The order of maps and hash sets is ignored.
    /// Members with different state schemas, as in a rolling upgrade, are not compared.
    ///
    /// A clone of the state is hashed in the background. This costs about as much CPU as a snapshot
    /// and is capped at 10% of one core, so large states are compared less often. Members with
    /// different intervals compare at common multiples.
    ///
    /// Members also compare once a minute, and when they are idle. If no majority shares a hash in
    /// one of those comparisons, they only warn. In eventual mode, the interval counts final
    /// operations.
    ///
    /// The replay check and the check for shared mutable data each use up to 1% of a core more.
    ///
    /// A value of 0 disables the [replay check](crate::StartError::ReplayDiffers) too.
    pub state_hash_entries: u64,

    /// The maximum number of tentative operations in eventual mode. Further writes fail with
    /// `Overloaded`. Default: 100,000.
    ///
    /// An operation is tentative until every member has stored it, so this bounds the writes
    /// accepted during an outage, or ahead of a slow link.
    ///
    /// Tentative operations are held in memory, so their total size is limited too: to
    /// [`log_keep_bytes`](Self::log_keep_bytes), or to 1 KiB times this setting if that is more.
    pub tentative_operations_max: usize,

    /// The maximum clock skew in eventual mode: how far this node's timestamps may be ahead of or
    /// behind the majority's clocks. Default: 500 ms.
    ///
    /// If its wall clock is further off, the node follows the majority's time. Network delays and
    /// process pauses are not counted as skew.
    #[doc(alias = "clock skew")]
    pub clock_ahead_max: Duration,
}

impl Config {
    /// The maximum length of an idempotency key, in bytes. See
    /// [`Handle::write_once_checked`](crate::Handle::write_once_checked).
    pub const KEY_BYTES_MAX: usize = 256;
}

impl Default for Config {
    fn default() -> Self {
        Self {
            threads: 1,
            heartbeat: Duration::from_millis(80),
            election_timeout: Duration::from_millis(250)..Duration::from_millis(400),
            request_timeout: Duration::from_secs(5),
            append_timeout: Duration::from_secs(2),
            snapshot_timeout: Duration::from_mins(10),
            in_flight_max: 4_096,
            in_flight_bytes_max: 64 << 20,
            command_bytes_max: 1 << 20,
            connections_max: 10_000,
            sessions_max: 65_536,
            keys_max: 100_000,
            keys_time: Duration::from_mins(1),
            keys_bytes_max: 256 << 20,
            snapshot_entries: 50_000,
            snapshot_bytes: 64 << 20,
            log_keep_entries: 1_100_000,
            log_keep_bytes: 256 << 20,
            feed_keep_bytes: 64 << 20,
            append_entries_max: 4_096,
            append_bytes_max: 1 << 20,
            snapshot_chunk_bytes: 16 << 20,
            state_hash_entries: 10_000,
            tentative_operations_max: 100_000,
            clock_ahead_max: Duration::from_millis(500),
        }
    }
}

/// The lower bound for timeouts. No RPC that includes an fsync completes faster.
const DURATION_MIN: Duration = Duration::from_millis(1);

/// The longest duration for any setting, so that deadlines do not overflow.
pub(crate) const DURATION_MAX: Duration = Duration::from_hours(24);

/// The upper bound for commands and snapshot chunks, which also bounds the frame size.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 16 << 20;

impl Config {
    /// Validates the configuration. A node calls this at startup.
    ///
    /// # Errors
    /// Returns [`StartError::Config`] if a setting is out of range or conflicts with another. The
    /// message includes the setting, its value and the violated rule.
    pub fn check(&self) -> Result<(), StartError> {
        let violation = self.invalid_duration().or_else(|| self.conflicting_settings());
        violation
            .or_else(|| self.invalid_limit())
            .map_or(Ok(()), |violation| Err(StartError::Config(violation)))
    }

    /// Describes the first duration that is out of range, if any.
    fn invalid_duration(&self) -> Option<String> {
        let durations = [
            ("heartbeat", self.heartbeat),
            ("election_timeout.end", self.election_timeout.end),
            ("request_timeout", self.request_timeout),
            ("append_timeout", self.append_timeout),
            ("snapshot_timeout", self.snapshot_timeout),
        ];
        let invalid = durations
            .iter()
            .find(|(_, duration)| !(DURATION_MIN..=DURATION_MAX).contains(duration));
        invalid.map(|(name, duration)| {
            format!("{name} is {duration:?}; it must be between 1 ms and 1 day")
        })
    }

    /// Describes the first violated constraint between settings, if any.
    fn conflicting_settings(&self) -> Option<String> {
        let Range { start, end } = self.election_timeout;
        let Self {
            heartbeat,
            request_timeout,
            append_timeout,
            snapshot_timeout,
            in_flight_bytes_max,
            ..
        } = *self;
        let rules = [
            (
                heartbeat.saturating_mul(3) <= start,
                format!(
                    "heartbeat is {heartbeat:?}. It must be at most a third of \
                     election_timeout.start ({start:?}). Otherwise, a single lost heartbeat can \
                     trigger an election"
                ),
            ),
            (
                // openraft randomizes the timeout in whole milliseconds.
                start.as_millis() < end.as_millis(),
                format!(
                    "election_timeout is {start:?}..{end:?}. The range must end at least 1 ms \
                     after its start. Otherwise, all nodes start elections at the same time"
                ),
            ),
            (
                request_timeout > end,
                format!(
                    "request_timeout is {request_timeout:?}. It must be longer than election_timeout.end \
                     ({end:?}). Otherwise, every request fails during a failover"
                ),
            ),
            (
                snapshot_timeout >= append_timeout,
                format!(
                    "snapshot_timeout is {snapshot_timeout:?}; it must be at least append_timeout ({append_timeout:?})"
                ),
            ),
            (
                in_flight_bytes_max >= self.command_bytes_max,
                format!(
                    "in_flight_bytes_max is {in_flight_bytes_max}. It must be at least command_bytes_max ({}). \
                     Otherwise, the largest command is never accepted",
                    self.command_bytes_max
                ),
            ),
            (
                self.clock_ahead_max >= DURATION_MIN,
                format!(
                    "clock_ahead_max is {:?}; it must be at least 1 ms, because clocks are compared in milliseconds",
                    self.clock_ahead_max
                ),
            ),
        ];
        rules.into_iter().find(|(is_satisfied, _)| !is_satisfied).map(|(_, message)| message)
    }

    /// Describes the first count or size that is out of range, if any.
    fn invalid_limit(&self) -> Option<String> {
        const UNLIMITED: u64 = u64::MAX;
        const PAYLOAD_MAX: u64 = PAYLOAD_BYTES_MAX as u64;
        // Each row is `(name, value, maximum)`. The minimum is always 1.
        let limits = [
            ("threads", self.threads as u64, 1_024),
            ("in_flight_max", self.in_flight_max as u64, UNLIMITED),
            ("command_bytes_max", self.command_bytes_max as u64, PAYLOAD_MAX),
            ("connections_max", self.connections_max as u64, UNLIMITED),
            ("sessions_max", self.sessions_max, UNLIMITED),
            ("keys_max", self.keys_max, UNLIMITED),
            ("keys_bytes_max", self.keys_bytes_max, UNLIMITED),
            ("snapshot_entries", self.snapshot_entries, UNLIMITED),
            ("snapshot_bytes", self.snapshot_bytes, UNLIMITED),
            ("append_entries_max", self.append_entries_max, 65_536),
            ("append_bytes_max", self.append_bytes_max, PAYLOAD_MAX),
            ("snapshot_chunk_bytes", self.snapshot_chunk_bytes as u64, PAYLOAD_MAX),
            ("tentative_operations_max", self.tentative_operations_max as u64, UNLIMITED),
        ];
        let invalid = limits.iter().find(|(_, value, max)| !(1..=*max).contains(value));
        invalid.map(|(name, value, max)| match *max {
            UNLIMITED => format!("{name} is {value}; it must be at least 1"),
            max => format!("{name} is {value}; it must be between 1 and {max}"),
        })
    }
}

/// Makes a configured path independent of the working directory, which the application may change.
///
/// Symbolic links stay unresolved, because Kubernetes renews a certificate by replacing one. If the
/// path is invalid, it is kept, so that opening it reports the error.
pub(crate) fn absolute_path(path: PathBuf) -> PathBuf {
    std::path::absolute(&path).unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_config_is_valid() {
        Config::default().check().unwrap();
    }

    #[test]
    fn error_names_conflicting_settings() {
        let slow = Config { heartbeat: Duration::from_millis(200), ..Config::default() };
        let error = slow.check().unwrap_err().to_string();
        assert!(error.contains("heartbeat") && error.contains("election_timeout"), "{error}");
        let tight = Config { in_flight_bytes_max: 10, ..Config::default() };
        assert!(tight.check().unwrap_err().to_string().contains("command_bytes_max"));
    }
}
