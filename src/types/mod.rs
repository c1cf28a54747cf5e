//! Small value types used throughout the library: log and request IDs, cluster time, clock offsets,
//! quorums and sanitized text.

pub(crate) mod affiliation;
pub(crate) mod clock_offset;
pub(crate) mod ids;
pub(crate) mod quorum;
pub(crate) mod text;
pub(crate) mod time;
