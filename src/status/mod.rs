//! Plain data types that describe a node: its status, health, diagnostic report and request traces.
//!
//! Both modes produce them, and clients, the admin page and the diagnosis rules consume them. The
//! messages of watches, change feeds and skips are defined here too.

pub(crate) mod cause;
pub(crate) mod eventual;
pub(crate) mod healing;
pub(crate) mod health;
pub(crate) mod log_reach;
pub(crate) mod report;
pub(crate) mod skip;
pub(crate) mod state_hash;
pub(crate) mod strong;
pub(crate) mod tls;
pub(crate) mod trace;
pub(crate) mod watch;
