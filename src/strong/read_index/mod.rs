//! Raft's `ReadIndex` protocol, on which linearizable reads and many admin operations rely.
//!
//! `barrier` implements the protocol. The other files make it cheaper: concurrent reads share a
//! read index (`batcher`), a distant leader overlaps its heartbeats (`rounds`), and a follower
//! repeats a request whose response is late (`hedge`).

pub(super) mod barrier;
mod batcher;
mod hedge;
mod rounds;
