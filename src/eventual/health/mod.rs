//! What a replica knows of itself and of the others, and whom it tells.
//!
//! Does not: judge what is wrong; [`why`](crate::why) does.

mod probes;
mod status;
pub(super) mod vitals;
pub(super) mod wall;
mod why;
