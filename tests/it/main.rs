//! The library's integration tests, with one topic per folder, built as a single binary.

mod api;
mod bad_input;
mod degraded;
mod eventual;
mod failures;
mod machine;
mod membership;
mod methods;
mod operations;
mod replication;
mod support;
mod tidy;
mod tour;
mod upgrades;
