//! The part of the library's `types` module that the rules use.

#[path = "../../../src/types/affiliation.rs"]
pub(crate) mod affiliation;
#[path = "../../../src/types/quorum.rs"]
pub(crate) mod quorum;

/// The library's own file would bring in its runtime.
pub(crate) mod ids {
    pub(crate) type NodeId = u64;
    pub(crate) type DiskId = u64;
    pub(crate) type ClusterId = u64;
    pub(crate) type Term = u64;

    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub(crate) struct LogId {
        pub(crate) term: u64,
        pub(crate) index: u64,
    }
}
