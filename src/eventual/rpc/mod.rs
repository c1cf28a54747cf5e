//! The entry points for requests: `dispatch` for RPCs, and `local` for handles.

pub(super) mod dispatch;
mod incoming;
mod local;
