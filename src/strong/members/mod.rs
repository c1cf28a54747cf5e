//! Which nodes belong to the cluster, where each member is, and what all have agreed on.
//!
//! `forming` begins a cluster, `membership` and `joining` change it, `moving` and `addresses` find members that have moved.
//! `releases` and `programs` say what the members' programs have in common.

pub(super) mod addresses;
mod expected;
pub(super) mod former;
pub(super) mod forming;
pub(super) mod joining;
pub(crate) mod membership;
pub(super) mod moving;
mod programs;
mod readers;
pub(super) mod refusals;
pub(super) mod releases;
pub(super) mod schism;
pub(super) mod version;
