//! Tests that run openraft against the storage adapters.

mod leader_restore;
pub(crate) mod storage_suite;
