//! What both modes do with a command.
//!
//! | where | what |
//! |---|---|
//! | `proposal`, `sequencer` | a command with its origin, and who numbers it |
//! | `batch` | what one log entry carries: proposals that waited together |
//! | `session` | why a retry is never a second effect |
//! | `ages` | how old the keys are under which commands were sent |
//! | `applier` | the one place where a command meets state |
//! | `fencing` | the tokens of the leader's work |
//! | `version` | the encoding and the release that all members have agreed on |
//! | `state_hash` | whether the members' states are equal |
//! | `opinion` | who is wrong if they are not |
//! | `content` | what a log record says |

pub(crate) mod ages;
pub(crate) mod applier;
pub(crate) mod ascending;
pub(crate) mod batch;
pub(crate) mod content;
pub(crate) mod fencing;
pub(crate) mod opinion;
pub(crate) mod proposal;
pub(crate) mod sequencer;
pub(crate) mod session;
pub(crate) mod state_hash;
#[cfg(test)]
pub(crate) mod sum;
pub(crate) mod trailer;
pub(crate) mod version;
