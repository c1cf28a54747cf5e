//! Tests that run openraft against the storage adapters.

pub(crate) mod storage_suite;
