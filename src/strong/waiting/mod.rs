//! What a node keeps for the callers that wait: for a query's result to change
//! ([`watch_registry`]), for their turn ([`lines`]), or for the next commands ([`change_buffer`]).
//!
//! Applying an entry updates these, and the services in `requests` respond from them.

pub(super) mod change_buffer;
pub(super) mod lines;
pub(super) mod watch_registry;
