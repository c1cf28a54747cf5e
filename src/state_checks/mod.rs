//! Checks that catch mistakes in the application's state machine, in both modes.
//!
//! | Check | Detects | Runs | Effect |
//! |---|---|---|---|
//! | [`state_hash`] | Members with different states | Every `state_hash_entries` entries, or less often if hashing cannot keep up | Stops an outvoted node |
//! | [`timed_hashes`] | The same, in a quiet cluster | Each minute with writes, and once idle | Stops a node that a majority opposes, or else warns |
//! | [`divergence`] | A stopped node whose state still differs | At startup | Keeps the node stopped |
//! | [`replay_check`] | A build that replays the log to another state | At startup, and before a replay replaces a corrupt snapshot | Fails the start. The startup check only warns if `apply` is nondeterministic |
//! | [`state_monitor`] | Sequences in an arbitrary order | Periodically, while the state changes and is small | Warns |
//! | [`memory_monitor`] | A state that is outgrowing the memory limit | With `state_monitor` | Warns |
//! | [`clone_check`](crate::machine::clone_check) | Clones that share mutable data | With `state_monitor`, snapshots and hashes | Warns, and switches to deep copies |
//! | [`value_check`](crate::machine::value_check) | A value that serialization changes | When a table row or message is encoded; plain message types get spot checks | Rejects the value, or warns |
//!
//! The last two are in `machine/`, because it runs them itself.
//!
//! Each mode decides whether a node has diverged, and shuts it down: see `stop_diverged` in
//! `strong/health/consistency_check.rs` and `eventual/sync/divergence.rs`.

pub(crate) mod divergence;
mod memory_monitor;
pub(crate) mod replay_check;
pub(crate) mod state_hash;
pub(crate) mod state_monitor;
pub(crate) mod timed_hashes;
