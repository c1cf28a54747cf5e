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
//! - A position heals only if a majority of the voters confirm that they have not healed recently.
//!   However a rollout goes wrong, a majority thus stays on its older volumes.
//! - No claim is accepted while state hashes disagree, because the replica would copy the leader's
//!   state and then vote for it.

mod claimant;
mod leader;
mod rules;
