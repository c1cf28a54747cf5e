//! The part of the library's `types` module that the rules use.

#[path = "../../../src/types/affiliation.rs"]
pub(crate) mod affiliation;

/// The library's own file would bring in its runtime.
pub(crate) mod ids {
    pub(crate) type NodeId = u64;
    pub(crate) type DiskId = u64;
    pub(crate) type ClusterId = u64;
}
