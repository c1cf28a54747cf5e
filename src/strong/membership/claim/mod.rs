//! How a [replica](crate::Node::replica) becomes the voter at its position.
//!
//! The replica repeats one idempotent claim, across restarts and leader changes (`claimant`). The
//! leader works out which steps remain (`rules`), and runs them as ordinary admin operations
//! (`leader`). The voter that has the claimed address is the *predecessor*.
//!
//! # Invariants
//!
//! - A data directory changes its node ID only while it has no log.
//! - A voter is removed only in exchange for a replica that responds at its address and has caught
//!   up. Silence alone removes nobody, and the number of voters never shrinks.
//! - A voter is replaced only if a majority of the voters confirm that their disks are not recent,
//!   and no voter reports a recent one.
//! - No claim is accepted while state hashes disagree, because the replica would copy the leader's
//!   state and then vote for it.
//!
//! # Recent disks
//!
//! A replica cannot tell a new volume from a wrong data path. So every disk that joins by a claim is
//! *recent*, until its heal interval has passed and its replica then sees every voter respond from
//! the recorded disk. A rollout with a wrong path stalls at the second replica, whose disk is then
//! missing, so the first stays recent for as long as the rollout stalls.
//!
//! A majority can still end up on a wrong path in two ways:
//!
//! - A replica that outlasts the interval there, while all voters respond, is trusted.
//! - Additions never wait, so growth can move a majority, as from one replica to three.

mod claimant;
mod leader;
mod recent_disk;
mod rules;
