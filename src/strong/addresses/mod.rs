//! Where the members are: finding them through seed addresses, and following them when they move.

pub(super) mod seeds;
pub(super) mod tracker;
