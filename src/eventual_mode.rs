//! The eventually consistent mode, in which every node accepts writes, even during a partition.
//!
//! [`Builder::start_eventual`](crate::Builder::start_eventual) starts an [`EventualNode`]. A write
//! returns a tentative response at once. Its [`Receipt`] waits for the final one, and
//! [`RevokedAnswers`] reports the responses that have changed. An [`EventualSession`] provides
//! read-your-writes and monotonic reads. See [`docs/eventual.md`].
//!
//! These items can also be imported from the crate root.
//!
//! # Requests
//!
//! - Stable reads never go backwards on one node, but can if you switch nodes, especially to a new
//!   one.
//! - A reused idempotency key is detected at once only if the local node has the earlier command.
//!
//! # Monitoring
//!
//! The gauges `sixbells_alive` and `sixbells_ready` are updated only when you scrape `/metrics` or
//! call [`EventualNode::metrics`]. Slow calls of `apply` and `query` are not reported.
//!
//! # Memory and disk
//!
//! - The size limit on tentative operations is `Config::log_keep_bytes`, but at least 1 KiB times
//!   `Config::tentative_operations_max`. It does not count responses.
//! - Final operations stay in memory until the next snapshot.
//! - Besides its own notices, a node keeps a list of the same size for all members, in case it has
//!   to deliver the notices of a lost one. If writes conflict often, consume the notices even if
//!   you do not need them, or the log can grow to 2 GiB.
//! - The check for mutable data that clones of the state share needs memory for one more copy of a
//!   `BTreeMap`, and writes pause while that copy is made. The check skips the rows of a `Table`,
//!   although in this mode they can share data too.
//!
//! # Membership changes
//!
//! - A new node serves no requests until it has reached every member, and holds the earlier final
//!   writes only once it has caught up.
//! - `add` fails if the members that respond would then lack the votes to remove a lost one. If a
//!   member is lost while a new node is still waiting for it, and `remove` lacks the votes, call
//!   [`EventualNode::recover`].
//! - A new member passes on no commands until it has been in contact with every member. If members
//!   depend on a hub, replace the hub while all of them are up.
//!
//! # Upgrades
//!
//! A node rejects a command that sets a new field while any member that the node has contacted
//! lacks that field.
//!
//! If the replay check cannot cover the whole final state, a starting node compares its replayed
//! responses with the recorded ones. After a difference, it starts with a warning in its status.
//! For a response with a map, a set or an opaque type, it only logs that warning.
//!
//! # Relaying
//!
//! Each relaying member adds a delay of up to one heartbeat interval. A node's status and
//! `sixbells why` report the missing links.
//!
//! A failed link first delays commands by several heartbeats. If it drops packets silently,
//! finality pauses for about three seconds. A starting node looks for a relay for up to 500 ms
//! before it accepts writes. The checks for copied and replaced disks also work through a relay.
//!
//! - Every member needs a path to every other. A one-way link counts only for its direction.
//! - A path's round trip must take less than 500 ms, the handshake timeout.
//! - The members on a path must have the same address for its destination.
//! - The search at startup can miss a route if connections open slowly, or members start together.
//!   The node then treats the far end as down.
//!
//! # Merging after a partition
//!
//! A node merges a peer's backlog in the background, so the backlog appears in a few large steps.
//! With two similar backlogs, each node calls `apply` at most five times per merged command (`cargo
//! test --test costs eventual_merge -- --nocapture`). Backlogs beyond the node's own limit need
//! more replays.
//!
//! Requests wait while a node replays the writes that it accepted during a merge, or computes its
//! final state for a snapshot or `read_stable`. With a long backlog and a slow `apply`, that can
//! take seconds.
//!
//! # Restarts
//!
//! Each run that accepts a write permanently adds 24 bytes to the version vectors, so the CPU time
//! of each exchange grows with restarts. Traffic and session tokens do not grow, as long as writes
//! become final.
//!
//! # Clock skew
//!
//! Timestamps order conflicting commands, so nodes compare their clocks.
//!
//! | Situation | Behavior |
//! |---|---|
//! | One clock disagrees with the majority. | Its timestamps stay within `Config::clock_ahead_max` of the majority's time, even during a partition. `sixbells why` names the node. |
//! | The only two clocks disagree. | Both nodes follow the earlier one, unless it has jumped backwards. |
//! | An isolated node starts behind its last timestamp, or over a year ahead. | It continues from that timestamp until a peer responds, so its writes may be ordered too early. |
//! | An isolated node starts less than a year ahead. | Its writes get future timestamps. After it reconnects, `at.time()` jumps backwards. A member that is partitioned meanwhile has its writes ordered first. |
//! | Most clocks were fast, and are corrected. | `at.time()` may stand still until a reachable majority agrees on the time. |
//!
//! [`docs/eventual.md`]: https://docs.rs/crate/sixbells/latest/source/docs/eventual.md

pub use crate::eventual::{
    EventualSession, Receipt, ReceiptId, RevokedAnswer, RevokedAnswers, Settled, Token,
    UnreplicatedWrite, unreplicated_writes,
};
pub use crate::node::eventual::EventualNode;
pub use crate::status::eventual::{BlockedOn, EventualStatus, ReplicaId, VersionVector};
