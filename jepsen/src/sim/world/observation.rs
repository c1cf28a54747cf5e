//! The events that the [`oracle`](crate::sim::invariants::oracle)s check.
//!
//! Events come from the simulated log, disk, state machine and clients, so the oracles do not have
//! to trust a node's own view of its state. Each event is emitted at the instant at which it
//! happens, and the oracles see events in that order.

use std::collections::BTreeSet;

use sixbells::{
    At,
    storage::{LogId, LogState, Vote},
};

/// The ID of a simulated host, which runs a node, a client or the harness. A node's host ID equals
/// its node ID.
pub type Host = u64;

/// A summary of one log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedEntry {
    /// The entry's log ID.
    pub id: LogId,
    /// A hash of the payload.
    pub hash: u64,
    /// The voters, if this is a membership entry. A joint configuration has two sets.
    pub voters: Option<Vec<BTreeSet<Host>>>,
}

/// An event on a node or a client.
#[derive(Clone, Debug, PartialEq)]
pub enum Observation {
    /// A node started and recovered its log from disk.
    Started {
        /// The node.
        node: Host,
        /// The recovered log state.
        state: LogState,
        /// The recovered entries.
        log: Vec<LoggedEntry>,
    },
    /// A node was killed, shut down or lost power. Unsynced log writes may be lost, and the next
    /// `Started` event shows which survived.
    Ended {
        /// The node.
        node: Host,
    },
    /// A node stopped itself, refused to start, or otherwise misbehaved.
    Failed {
        /// The node.
        node: Host,
        /// A description of the failure.
        reason: String,
        /// Whether the simulation provoked the failure, for example with a disk fault.
        expected: bool,
    },
    /// A node's disk was erased, including all durable data.
    Wiped {
        /// The node.
        node: Host,
    },
    /// A vote was written to the log, but is not durable yet.
    Voted {
        /// The node.
        node: Host,
        /// The vote.
        vote: Vote,
    },
    /// Entries were appended to the log, but are not durable yet.
    Appended {
        /// The node.
        node: Host,
        /// The entries, with consecutive indexes.
        entries: Vec<LoggedEntry>,
    },
    /// The entries after `last` were removed from a log.
    Truncated {
        /// The node.
        node: Host,
        /// The last remaining entry.
        last: Option<LogId>,
    },
    /// The entries up to `upto` were removed from the front of a log.
    Purged {
        /// The node.
        node: Host,
        /// The last purged entry.
        upto: LogId,
    },
    /// The log actually became durable on the simulated disk, whatever it reported to its node.
    Synced {
        /// The node.
        node: Host,
        /// The state that would survive a power loss.
        state: LogState,
    },
    /// The log reported to its node that `state` is durable.
    Promised {
        /// The node.
        node: Host,
        /// The vote and the last entry that the node may rely on.
        state: LogState,
    },
    /// A node advanced its commit index.
    Committed {
        /// The node.
        node: Host,
        /// The last committed entry.
        upto: LogId,
    },
    /// A node's state machine applied a command.
    Applied {
        /// The node.
        node: Host,
        /// The number of commands applied, including this one.
        position: u64,
        /// The command's operation number.
        command: u64,
        /// A hash of all commands and responses so far, in order.
        chain: u64,
    },
    /// A node's state machine is about to apply a command with the context `at`.
    Placed {
        /// The node.
        node: Host,
        /// The number of commands applied, including this one.
        position: u64,
        /// The log index and cluster time, which must be identical on all nodes.
        at: At,
    },
    /// A node's state machine is about to run a timer tick.
    Ticked {
        /// The node.
        node: Host,
        /// The number of commands applied before the tick.
        position: u64,
        /// The log index and cluster time, which must be identical on all nodes.
        at: At,
    },
    /// A node loaded its state from a snapshot, either at startup or to catch up.
    Restored {
        /// The node.
        node: Host,
        /// The number of commands that the snapshot includes.
        position: u64,
        /// A hash of all commands and responses so far, in order.
        chain: u64,
    },
    /// A snapshot file was renamed to its final name.
    Snapshot {
        /// The node.
        node: Host,
        /// The file name.
        name: String,
        /// The last entry that the snapshot includes.
        last: LogId,
        /// A hash of the contents.
        hash: u64,
    },
    /// A client sent a command or a query.
    Invoked {
        /// The client.
        client: Host,
        /// The operation number, which is unique within the run.
        operation: u64,
        /// Whether the operation is a write.
        write: bool,
    },
    /// A client operation completed.
    Completed {
        /// The client.
        client: Host,
        /// The operation number.
        operation: u64,
        /// The outcome.
        end: OpOutcome,
    },
}

/// The outcome of an operation as its client saw it: Jepsen's `:ok`, `:fail` or `:info`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpOutcome {
    /// The operation took effect.
    Ok,
    /// The operation definitely did not take effect.
    Fail,
    /// The outcome is unknown.
    Info,
}

/// A summary of one replica's state in a healed, quiescent cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The node.
    pub node: Host,
    /// The number of commands applied.
    pub position: u64,
    /// A hash of all commands and responses so far, in order.
    pub chain: u64,
    /// A hash of the serialized state.
    pub state: u64,
    /// The last applied log entry. Always `None` in eventual mode.
    pub applied: Option<LogId>,
}
