//! The openraft integration: type configuration, settings, and the log, state machine and network
//! adapters.
//!
//! In openraft, a *vote* is a term with the node voted for. It is *committed* once that node has
//! won the election. A leader sends its own vote with each request, so that vote identifies the
//! leader and its term.

pub(super) mod config;
mod covered_entries;
pub(super) mod errors;
pub(super) mod log;
pub(super) mod match_index;
pub(super) mod network;
pub(super) mod panic_journal;
pub(super) mod peer_client;
pub(super) mod peer_fetch;
pub(super) mod pipeline;
pub(super) mod pre_vote;
mod read_ahead;
mod slow_vote;
pub(super) mod state;
pub(super) mod state_machine;
#[cfg(test)]
pub(super) mod tests;
pub(crate) mod types;
pub(super) mod wire;
