//! Raft's `ReadIndex` protocol, on which linearizable reads and many admin operations rely.
//!
//! `barrier` implements the protocol. The other files make it cheaper: concurrent reads share a
//! read index (`batcher`), and a distant leader overlaps its heartbeats (`rounds`). A follower's
//! request confirms the leader (`confirmation`), is repeated if the response is late (`hedge`), and
//! tells the follower what is committed (`commit_index`). `rules` holds the decisions of a
//! follower's read, which a model checks.

pub(super) mod barrier;
mod batcher;
mod commit_index;
pub(super) mod confirmation;
mod hedge;
mod rounds;
mod rules;
