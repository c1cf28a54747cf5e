//! What a member knows of itself and of the others, and whom it tells.
//!
//! Does not: judge what is wrong; `why` does.

pub(super) mod agreement;
pub(super) mod asked;
mod catching_up;
pub(super) mod ending;
pub(super) mod flight;
pub(crate) mod metrics;
mod probes;
pub(super) mod reach;
pub(crate) mod report;
pub(super) mod slow;
mod status;
mod trace;
pub(super) mod vitals;
